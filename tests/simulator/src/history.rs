//! The history of client operations, and the checks of the final state against it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::oracle::Oracle;
use redynamo_base::id::Region;
use redynamo_causality::Dot;

/// The outcome of a command as its client knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// The command was refused and will never take effect.
    NotDone,
    /// The command may have taken effect, or may do so later.
    Unknown,
}

/// What a command did to a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Deed {
    /// Wrote a unique value, replacing all versions that the coordinator held.
    Set(Bytes),
    /// Wrote a value, replacing exactly the values in `seen`.
    Put {
        value: Bytes,
        /// The values that the client had read.
        seen: BTreeSet<Bytes>,
    },
    /// A conditional write whose condition failed. The value may have been visible briefly, until a concurrent write by another
    /// coordinator was discovered.
    Try(Bytes),
    /// The command deleted exactly these sibling values.
    Remove(BTreeSet<Bytes>),
    /// The command deleted all versions of the key that the coordinator held, or flushed its database.
    Delete,
    /// Added a unique member to a collection.
    Join(Bytes),
    /// The command removed exactly these members from a collection.
    Leave(BTreeSet<Bytes>),
    /// Received these stream entries as a consumer.
    Deliver(BTreeSet<Bytes>),
    /// Acknowledged a stream entry.
    Acknowledge(Bytes),
    /// Appended a unique token to a string.
    Append(Bytes),
    /// The command added this amount to a counter.
    Add(i64),
    /// Incremented a counter by 1 and received this result.
    Number(i64),
    /// Read and deleted a counter. Holds its value if a reply arrived.
    Take(Option<i64>),
    /// The command moved the value to another key, overwriting that key.
    Move,
    /// Copied the value to another key, overwriting that key.
    Copy,
    /// The command read these sibling values.
    Read(BTreeSet<Bytes>),
    /// Read the one value that `GET` selects among the siblings.
    Get(Option<Bytes>),
}

/// A command on one key.
#[derive(Debug, Clone)]
pub struct Op {
    pub client: usize,
    /// The logical time at which the command was sent.
    pub began: u64,
    /// The logical time at which the client learned the outcome.
    pub ended: u64,
    /// The command's effect, if it was executed.
    pub deed: Deed,
    pub outcome: Outcome,
    /// Identifies the last version that the command wrote, if the reply reported it.
    pub wrote: Option<(Region, Dot)>,
}

impl Op {
    /// The value that the command wrote.
    pub fn value(&self) -> Option<&Bytes> {
        match &self.deed {
            Deed::Set(value) | Deed::Put { value, .. } => Some(value),
            _ => None,
        }
    }

    pub(super) fn happened(&self) -> bool {
        self.outcome != Outcome::NotDone
    }

    /// Returns whether the command completed before `moment`. A command with an unknown outcome may take effect at any later
    /// time.
    pub(super) fn was_over(&self, moment: u64) -> bool {
        self.outcome != Outcome::Unknown && self.ended < moment
    }

    pub(super) fn is_acknowledged(&self) -> bool {
        self.outcome == Outcome::Done
    }

    /// Returns whether the command explicitly replaced or removed `value`.
    fn names(&self, value: &Bytes) -> bool {
        match &self.deed {
            Deed::Put { seen, .. } | Deed::Remove(seen) => seen.contains(value),
            _ => false,
        }
    }
}

/// A key: a letter that identifies the workload, followed by a number.
pub type SimKey = Bytes;

/// The operations of all clients.
#[derive(Debug, Default)]
pub struct History {
    moments: u64,
    /// The number of failed or indeterminate commands, by error text.
    refusals: BTreeMap<String, u64>,
    ops: BTreeMap<SimKey, Vec<Op>>,
}

impl History {
    /// Advances the logical time and returns it.
    pub fn moment(&mut self) -> u64 {
        self.moments += 1;
        self.moments
    }

    pub fn note(&mut self, key: &SimKey, op: Op) {
        self.ops.entry(key.clone()).or_default().push(op);
    }

    /// Returns every key with its operations.
    pub fn keys(&self) -> impl Iterator<Item = (&SimKey, &[Op])> {
        self.ops.iter().map(|(key, ops)| (key, ops.as_slice()))
    }

    /// Counts an error, ignoring the digits in its text.
    pub(crate) fn note_refusal(&mut self, why: &[u8]) {
        let mut words = String::from_utf8_lossy(why).into_owned();
        words.retain(|letter| !letter.is_ascii_digit());
        *self
            .refusals
            .entry(words.chars().take(80).collect())
            .or_default() += 1;
    }

    /// Returns the number of failed commands by error text.
    pub(crate) fn refusals(&self) -> &BTreeMap<String, u64> {
        &self.refusals
    }

    /// Returns the operations on one key.
    pub fn of(&self, key: &SimKey) -> &[Op] {
        self.ops.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns the total number of commands and the counts by outcome: done, not done, unknown.
    pub fn counts(&self) -> (usize, [usize; 3]) {
        let all = self.ops.values().flatten();
        (
            all.clone().count(),
            [Outcome::Done, Outcome::NotDone, Outcome::Unknown]
                .map(|outcome| all.clone().filter(|op| op.outcome == outcome).count()),
        )
    }
}

/// Checks a register written with causal contexts: the final siblings must be exactly the causally maximal writes.
pub fn check_contexts(ops: &[Op], last: &BTreeSet<Bytes>) -> Result<(), String> {
    only_what_was_written(ops, last, true)?;
    for op in ops {
        let Some(value) = op.value() else { continue };
        let named: Vec<&Op> = ops
            .iter()
            .filter(|by| by.happened() && by.names(value))
            .collect();
        if op.is_acknowledged() && !last.contains(value) && named.is_empty() {
            return Err(format!(
                "{value:?} was acknowledged, is gone, and nobody who had seen it wrote since"
            ));
        }
        if last.contains(value) && named.iter().any(|by| by.is_acknowledged()) {
            return Err(format!("{value:?} was replaced or deleted and is there"));
        }
    }
    Ok(())
}

/// Checks reads under overlapping quorums: a read must see earlier acknowledged values, and no replaced ones.
pub(crate) fn check_reads(ops: &[Op]) -> Result<(), String> {
    for (read, seen) in ops
        .iter()
        .filter(|op| op.is_acknowledged())
        .filter_map(|op| match &op.deed {
            Deed::Read(seen) => Some((op, seen)),
            _ => None,
        })
    {
        for write in ops
            .iter()
            .filter(|op| op.is_acknowledged() && op.ended < read.began)
        {
            let Some(value) = write.value() else { continue };
            let gone = |by: &&Op| by.happened() && by.began < read.ended && by.names(value);
            if !seen.contains(value) && !ops.iter().any(|by| gone(&by)) {
                return Err(format!(
                    "client {} read {seen:?} and missed {value:?}, acknowledged before",
                    read.client
                ));
            }
        }
        let gone_before = |by: &Op, value: &Bytes| {
            by.is_acknowledged() && by.ended < read.began && by.names(value)
        };
        if let Some(value) = seen
            .iter()
            .find(|value| ops.iter().any(|by| gone_before(by, value)))
        {
            return Err(format!(
                "client {} read {value:?}, which was gone before",
                read.client
            ));
        }
    }
    Ok(())
}

/// Checks a plain register: an acknowledged value must remain unless a command that may have seen it replaced or deleted it.
/// `meet` is whether read and write quorums overlap.
pub(crate) fn check_plain(
    ops: &[Op],
    last: &BTreeSet<Bytes>,
    oracle: &Oracle,
    meet: bool,
) -> Result<(), String> {
    only_what_was_written(ops, last, meet)?;
    for op in ops {
        let Some(value) = op.value() else { continue };
        if op.is_acknowledged()
            && !last.contains(value)
            && !ops.iter().any(|by| may_replace(by, op, oracle))
        {
            return Err(format!(
                "{value:?} was acknowledged, is gone, and nobody who may have seen it wrote since"
            ));
        }
        if last.contains(value) && has_been_replaced(op, ops, oracle) {
            return Err(format!("{value:?} was replaced and is there"));
        }
    }
    Ok(())
}

/// Returns whether command `by` may have overwritten or deleted the value that `op` wrote.
fn may_replace(by: &Op, op: &Op, oracle: &Oracle) -> bool {
    if !by.happened() || by.was_over(op.began) {
        return false;
    }
    match &by.deed {
        Deed::Delete => true,
        Deed::Set(value) if Some(value) != op.value() => {
            let places = op.value().map_or(&[][..], |value| oracle.places_of(value));
            // If no delta recorded which versions the write replaced, it may have replaced any.
            oracle.all_replaced_by(value).is_none_or(|replaced| {
                places.is_empty() || places.iter().any(|(_, dot)| replaced.contains(dot))
            })
        }
        _ => false,
    }
}

/// Returns whether acknowledged commands replaced every version that `op` wrote.
fn has_been_replaced(op: &Op, ops: &[Op], oracle: &Oracle) -> bool {
    let places = op.value().map_or(&[][..], |value| oracle.places_of(value));
    let by_others = ops
        .iter()
        .filter(|by| by.is_acknowledged() && by.value() != op.value());
    let sets = by_others
        .filter(|by| matches!(by.deed, Deed::Set(_)))
        .filter_map(Op::value);
    let replaced: BTreeSet<Dot> = sets.flat_map(|value| oracle.replaced_by(value)).collect();
    !places.is_empty() && places.iter().all(|(_, dot)| replaced.contains(dot))
}

/// Checks that every value that a client read, or that the key finally holds (`last`), was written by a client. As an exception,
/// a read may see the value of a failed conditional write while that write is in progress, or also afterwards if quorums do not
/// overlap (`meet` is false).
fn only_what_was_written(ops: &[Op], last: &BTreeSet<Bytes>, meet: bool) -> Result<(), String> {
    let written = |value: &Bytes| {
        ops.iter()
            .any(|op| op.happened() && op.value() == Some(value))
    };
    if let Some(value) = last.iter().find(|value| !written(value)) {
        return Err(format!("{value:?} is there and was never written"));
    }
    for read in ops.iter().filter(|op| op.is_acknowledged()) {
        let tried = |op: &Op| op.began < read.ended && (read.began < op.ended || !meet);
        let may_be_read = |value: &Bytes| {
            written(value)
                || ops
                    .iter()
                    .any(|op| matches!(&op.deed, Deed::Try(it) if it == value) && tried(op))
        };
        let mut seen: Box<dyn Iterator<Item = &Bytes>> = match &read.deed {
            Deed::Read(seen) => Box::new(seen.iter()),
            Deed::Get(found) => Box::new(found.iter()),
            _ => continue,
        };
        if let Some(value) = seen.find(|value| !may_be_read(value)) {
            return Err(format!(
                "{value:?} was read by client {} and was never written",
                read.client
            ));
        }
    }
    Ok(())
}

/// Checks the results of INCR: no number is given twice, and a later call gets a higher one.
pub(crate) fn check_numbers(ops: &[Op], last: i64) -> Result<(), String> {
    let number = |op: &Op| match op.deed {
        Deed::Number(number) => Some((number, op.began, op.ended)),
        _ => None,
    };
    let mut given: Vec<(i64, u64, u64)> = ops.iter().filter_map(number).collect();
    given.sort_unstable();
    let mut latest = 0;
    for pair in given.windows(2) {
        latest = latest.max(pair[0].1);
        if pair[0].0 == pair[1].0 {
            return Err(format!("{} was given twice", pair[0].0));
        }
        if pair[1].2 < latest {
            return Err(format!(
                "{} was given before a lower number was asked for",
                pair[1].0
            ));
        }
    }
    let most = ops.iter().filter(|op| op.happened()).count() as i64;
    let highest = given.last().map_or(0, |(number, ..)| *number);
    if highest <= last && last <= most {
        Ok(())
    } else {
        Err(format!("it stands at {last} after {given:?}"))
    }
}

/// Checks that the value read (`shown`) contains the text of every acknowledged `APPEND`. This holds only if writes are
/// serialized.
pub(crate) fn check_shown(ops: &[Op], shown: &[u8]) -> Result<(), String> {
    let words: BTreeSet<&[u8]> = shown.split_inclusive(|byte| *byte == b';').collect();
    for op in ops.iter().filter(|op| op.is_acknowledged()) {
        if let Deed::Append(word) = &op.deed
            && !words.contains(&word[..])
        {
            return Err(format!("{word:?} was appended and is not shown"));
        }
    }
    Ok(())
}

/// Checks appends. Every acknowledged token must remain, unless a later append to a sibling replaced it. No token may occur twice
/// in a value, or come from a refused command. `exact` means that there are no siblings.
pub fn check_appends(ops: &[Op], last: &BTreeSet<Bytes>, exact: bool) -> Result<(), String> {
    let mut all = BTreeSet::new();
    for value in last {
        let mut own = BTreeSet::new();
        for word in value.split_inclusive(|byte| *byte == b';') {
            if !own.insert(Bytes::copy_from_slice(word)) {
                return Err(format!("a word stands twice in {value:?}"));
            }
        }
        all.extend(own);
    }
    for op in ops {
        let Deed::Append(word) = &op.deed else {
            continue;
        };
        let later = |by: &Op| by.happened() && !by.was_over(op.began) && by.deed != op.deed;
        if op.is_acknowledged() && !all.contains(word) && (exact || !ops.iter().any(later)) {
            return Err(format!("{word:?} was appended and is gone"));
        }
        if !op.happened() && all.contains(word) {
            return Err(format!("{word:?} was refused and is there"));
        }
    }
    Ok(())
}

/// Checks a counter: acknowledged increments count once, indeterminate ones at most once, and deleted amounts are subtracted.
pub fn check_counter(ops: &[Op], last: i64) -> Result<(), String> {
    let mut least = 0i64;
    let mut most = 0i64;
    for op in ops.iter().filter(|op| op.happened()) {
        let certain = op.is_acknowledged();
        match op.deed {
            Deed::Add(by) => {
                least += if certain { by } else { by.min(0) };
                most += if certain { by } else { by.max(0) };
            }
            // Two concurrent `GETDEL`s may both return an amount that is deleted only once. So subtract it from the lower bound
            // on the final value, but not from the upper bound.
            Deed::Take(Some(taken)) => least -= taken,
            Deed::Take(None) if !certain => return Ok(()),
            _ => {}
        }
    }
    if least <= last && last <= most {
        Ok(())
    } else {
        Err(format!("{last} is not between {least} and {most}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(began: u64, ended: u64, deed: Deed) -> Op {
        Op {
            client: 0,
            began,
            ended,
            deed,
            outcome: Outcome::Done,
            wrote: None,
        }
    }

    #[test]
    fn checker_allows_reading_a_failed_conditional_write_while_it_is_in_flight() {
        let value = Bytes::from_static(b"a");
        let nothing = BTreeSet::new();
        let with = |read: (u64, u64)| {
            [
                op(2, 5, Deed::Try(value.clone())),
                op(read.0, read.1, Deed::Get(Some(value.clone()))),
            ]
        };
        assert_eq!(only_what_was_written(&with((3, 4)), &nothing, true), Ok(()));
        assert_eq!(
            only_what_was_written(&with((6, 7)), &nothing, false),
            Ok(())
        );
        assert!(
            only_what_was_written(&with((6, 7)), &nothing, true).is_err(),
            "later"
        );
        assert!(
            only_what_was_written(&with((0, 1)), &nothing, false).is_err(),
            "before it was sent"
        );
        assert!(
            only_what_was_written(&with((3, 4)), &[value.clone()].into(), false).is_err(),
            "it stays"
        );
    }
}
