//! HyperLogLog commands, which estimate the number of distinct elements in at most 12 KB.
//!
//! A HyperLogLog is a string, as in Redis, so concurrent changes become siblings. These commands take the maximum of each
//! register across all siblings, so no added element is lost. The next write stores the merged value.

mod registers;

use bytes::Bytes;

use self::registers::{Encoding, Invalid, Registers};
use super::core::call::Call;
use super::core::errors::{Answer, CommandError};
use super::core::handling::Mark;
use super::core::notify::Events;
use super::core::spec::{Flags, Group, Handler, Keys, Spec, WriteFn};
use crate::core::call::int_reply;
use crate::core::kind;
use redynamo_causality::Cell;
use redynamo_model::ReadText;
use redynamo_model::{Draft, Ttl, View, VisibleRow};
use redynamo_resp::Reply;

pub const TABLE: &[Spec] = &[
    write("PFADD", "key [element [element ...]]", pfadd)
        .doc(
            "Adds elements to a HyperLogLog; creates the key if needed.",
            "2.8.9",
            "O(N), N the number of elements",
        )
        .kind(kind::merges)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "insert"]])
        .events(Events::Writes("pfadd")),
    Spec::new(
        "PFCOUNT",
        "key [key ...]",
        Group::Hyperloglog,
        Handler::Read(pfcount),
    )
    .doc(
        "Estimates the number of distinct elements in the union of HyperLogLogs.",
        "2.8.9",
        "O(N), N the number of keys",
    )
    .keys(Keys::ALL)
    .mark(Mark::CountsAsWrite),
    write("PFMERGE", "destkey [sourcekey [sourcekey ...]]", pfmerge)
        .doc(
            "Merges HyperLogLogs into one.",
            "2.8.9",
            "O(N), N the number of keys",
        )
        .kind(kind::decides)
        .flags(Flags::DENYOOM)
        .keys(Keys::ALL)
        .access(&[&["RW", "access", "insert"], &["RO", "access"]])
        .events(Events::Writes("pfadd")),
    write("PFDEBUG", "subcommand key", pfdebug)
        .doc("Shows the internal state of a HyperLogLog.", "2.8.9", "N/A")
        .kind(kind::decides)
        .flags(Flags::DENYOOM.and(Flags::ADMIN))
        .keys(Keys::at(2))
        .access(&[&["RW", "access"]])
        .internal()
        .events(Events::Writes("pfdebug")),
];

const fn write(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    Spec::new(name, syntax, Group::Hyperloglog, Handler::Write(run)).keys(Keys::FIRST)
}

/// Maximum size of the sparse encoding: Redis' default `hll-sparse-max-bytes` minus the header.
const SPARSE_BYTES: usize = 3000 - 16;

const NOT_ONE: &str = "WRONGTYPE Key is not a valid HyperLogLog string value.";
const DAMAGED: &str = "INVALIDOBJ Corrupted HLL object detected";

impl From<Invalid> for CommandError {
    fn from(invalid: Invalid) -> Self {
        match invalid {
            Invalid::Other => NOT_ONE.into(),
            Invalid::Damaged => DAMAGED.into(),
        }
    }
}

/// Returns the merged registers of a key's siblings, or `None` for a missing key. The sibling that `GET` returns must be a
/// HyperLogLog; other invalid siblings are ignored.
fn noted(cell: &Cell, now: u64) -> Result<Option<Registers>, CommandError> {
    let Some(visible) = VisibleRow::from_versions(cell.versions(), now) else {
        return Ok(None);
    };
    let shown = Registers::decode(visible.resolved_value().inline_bytes())?;
    let siblings = visible.values().filter(|_| cell.versions().len() > 1);
    let valid = siblings.filter_map(|(_, value)| Registers::decode(value.data.inline_bytes()).ok());
    Ok(Some(valid.fold(shown, Registers::merged)))
}

/// Returns the union of a key's siblings, if it is a HyperLogLog.
pub(crate) fn union_of_siblings(cell: &Cell, now: u64) -> Option<Bytes> {
    Some(noted(cell, now).ok()??.encode(SPARSE_BYTES).into())
}

fn noted_in(draft: &mut Draft, key: &[u8]) -> Result<Option<Registers>, CommandError> {
    let now = draft.now();
    // Fails with `WRONGTYPE` if the key is not a string.
    draft.string(key)?;
    let cell = draft.head_cell(key)?;
    noted(&*draft.load_large_values(cell)?, now)
}

fn put(draft: &mut Draft, key: &[u8], registers: &Registers) -> Result<(), CommandError> {
    Ok(draft.set(key, Bytes::from(registers.encode(SPARSE_BYTES)), Ttl::Keep)?)
}

fn pfadd(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let old = noted_in(draft, key)?;
    let mut changed = old.is_none();
    let mut registers = old.unwrap_or_default();
    for element in call.cursor(2).rest() {
        changed |= registers.add(element);
    }
    if changed {
        put(draft, key, &registers)?;
    }
    Ok(Reply::Int(changed.into()))
}

fn pfcount(call: &Call, view: &mut View) -> Answer {
    let mut all = Registers::default();
    for key in call.keys() {
        let now = view.now();
        view.string(key)?;
        let cell = view.cell(key)?;
        if let Some(registers) = noted(&*view.load_large_values(cell)?, now)? {
            all = all.merged(registers);
        }
    }
    Ok(int_reply(all.estimate()))
}

fn pfmerge(call: &Call, draft: &mut Draft) -> Answer {
    let mut all = Registers::default();
    for key in call.keys() {
        if let Some(registers) = noted_in(draft, key)? {
            all = all.merged(registers);
        }
    }
    put(draft, call.arg(1), &all)?;
    Ok(Reply::ok())
}

fn pfdebug(call: &Call, draft: &mut Draft) -> Answer {
    let (what, key) = (call.arg(1), call.arg(2));
    let mut registers = noted_in(draft, key)?.ok_or("ERR The specified key does not exist")?;
    let is = |name: &str| what.eq_ignore_ascii_case(name.as_bytes());
    let is_sparse = registers.encoding == Encoding::Sparse;
    if is("ENCODING") {
        return Ok(Reply::status(if is_sparse { "sparse" } else { "dense" }));
    }
    if !is("GETREG") && !is("TODENSE") {
        let what = String::from_utf8_lossy(what);
        return Err(format!("ERR Unknown PFDEBUG subcommand '{what}'").into());
    }
    // As in Redis, `GETREG` also converts to the dense encoding.
    registers.encoding = Encoding::Dense;
    if is_sparse {
        put(draft, key, &registers)?;
    }
    if is("TODENSE") {
        return Ok(Reply::Int(is_sparse.into()));
    }
    Ok(Reply::array(registers.to_vec().into_iter().map(int_reply)))
}

#[cfg(test)]
mod tests {
    use crate::harness::TestReplica;
    use redynamo_resp::Reply;

    #[test]
    fn concurrent_pfadds_all_count_and_the_next_write_merges_them() {
        let (mut one, mut other) = (TestReplica::new(1), TestReplica::new(2));
        one.run("PFADD seen a b c");
        other.run("PFADD seen c d");
        one.send_to(&mut other);
        other.send_to(&mut one);
        for side in [&mut one, &mut other] {
            assert_eq!(side.cell("seen").versions().len(), 2);
            assert_eq!(side.run("PFCOUNT seen"), Reply::Int(4));
            assert_eq!(side.run("PFADD seen a d"), Reply::Int(0));
        }
        assert_eq!(one.run("PFADD seen e"), Reply::Int(1));
        assert_eq!(one.cell("seen").versions().len(), 1);
        one.send_to(&mut other);
        assert_eq!(other.run("PFCOUNT seen"), Reply::Int(5));
    }

    #[test]
    fn pfcount_ignores_a_sibling_that_is_not_a_hyperloglog() {
        let (mut one, mut other) = (TestReplica::new(1), TestReplica::new(2));
        other.run("SET seen word");
        one.now += 1000;
        one.run("PFADD seen a b c");
        other.send_to(&mut one);
        assert_eq!(one.cell("seen").versions().len(), 2);
        assert_eq!(one.run("PFCOUNT seen"), Reply::Int(3));
    }
}
