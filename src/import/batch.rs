//! Write commands for the target cluster, and the scheduling of a batch across connections (lanes).

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};

use smallvec::SmallVec;

use super::state::{NEVER, Name};
use super::wire::Args;
use redynamo_base::sort::IndirectSort;
use redynamo_resp::client_side::{stream_command, write_command};
use redynamo_ring::slot::hashtag;

pub(crate) struct TargetCommand {
    pub(crate) db: u8,
    pub(crate) args: Args,
    /// The keys that the command writes, followed by those that it only reads.
    pub(crate) keys: SmallVec<Name, 1>,
    /// The number of keys that the command writes. They come first in `keys`.
    pub(crate) written: usize,
    /// The value of a `SET` that is too large for memory. It is sent as the third argument.
    pub(crate) value_file: Option<File>,
    /// Whether the key is deleted first, in the same transaction as the command.
    pub(crate) replaces: bool,
    /// The earliest time at which a key or field that the command depends on may expire in the target. If the reply does not
    /// arrive before then, the keys that the command wrote are treated as stale.
    pub(crate) valid_until: u64,
    pub(crate) on_error: OnError,
}

/// What an error reply means for the keys that a command writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnError {
    /// They are reported as left out.
    Omit,
    CopyAgain,
    /// They are named in the summary, with this reason why they may differ from the source.
    Doubt(&'static str),
}

impl TargetCommand {
    pub(crate) fn new(name: &Name, args: Args) -> TargetCommand {
        TargetCommand {
            db: name.db,
            args,
            keys: SmallVec::from([name.clone()]),
            written: 1,
            value_file: None,
            replaces: false,
            valid_until: NEVER,
            on_error: OnError::Omit,
        }
    }

    fn write(&self, out: &mut impl Write) -> io::Result<()> {
        if self.replaces {
            write_command(out, &[b"DEL", &self.keys[0].key[..]])?;
        }
        let Some(mut file) = self.value_file.as_ref() else {
            return write_command(out, &self.args);
        };
        file.rewind()?;
        let length = file.metadata()?.len();
        let words = self.args.iter().enumerate().map(|(at, word)| match at {
            2 => (length, Box::new(file) as Box<dyn Read>),
            _ => (word.len() as u64, Box::new(&word[..]) as Box<dyn Read>),
        });
        stream_command(out, words)
    }
}

/// The batch indexes of commands sent together: a single command, or a transaction on one hash tag.
pub(crate) type Unit = SmallVec<usize, 2>;

/// A key or hash tag with this many commands in a batch is written in `MULTI` transactions, to save replication round trips.
const BUSY: usize = 16;
const LONGEST_UNIT: usize = 128;

/// A key, or all keys with one hash tag: they have one coordinator and can share a transaction.
type Group<'a> = (u8, &'a [u8]);

fn group(name: &Name) -> Group<'_> {
    (name.db, hashtag(&name.key))
}

/// Returns the hash-tag groups of a command's keys, except the group of its first key.
fn other_groups(op: &TargetCommand) -> impl Iterator<Item = Group<'_>> {
    let groups = op.keys[1..].iter().map(group);
    groups.filter(|other| *other != group(&op.keys[0]))
}

/// Tracks on which connection, and in what order, a batch's commands for one key or hash tag are sent.
#[derive(Default, Clone, Copy)]
struct Place {
    ops: usize,
    lane: Option<usize>,
    /// The position in the sending order of the latest command for this key or hash tag. Commands are sent in numbered waves, and
    /// a command's wave follows those of earlier commands on its keys.
    wave: usize,
    /// The position, in the connection's send order, of the transaction to which further commands for this key or hash tag can be
    /// added, if any.
    open: Option<usize>,
}

/// Distributes `ops` over `lanes` connections, and returns the send order for each.
///
/// Commands on one key or hash tag (a group) stay in order on one connection. A repeated key stalls a node's pipeline until the
/// other replicas reply. So groups are interleaved round-robin, and a busy group's commands share transactions.
pub(crate) fn schedule(
    ops: &[TargetCommand],
    lanes: usize,
    lane_of: impl Fn(&Name) -> usize,
) -> Vec<Vec<Unit>> {
    let mut places: HashMap<Group, Place> = HashMap::with_capacity(ops.len());
    for op in ops {
        for name in &op.keys {
            let place = places.entry(group(name)).or_default();
            place.ops += 1;
            place.lane = place.lane.or(other_groups(op).next().map(|_| 0));
        }
    }
    let mut planned: Vec<Vec<(usize, Unit)>> = vec![Vec::new(); lanes];
    for (at, op) in ops.iter().enumerate() {
        let others = other_groups(op).map(|other| places[&other].wave).max();
        let place = places.entry(group(&op.keys[0])).or_default();
        let lane = &mut planned[*place.lane.get_or_insert_with(|| lane_of(&op.keys[0]))];
        let joins =
            place.ops >= BUSY && others.is_none() && !op.replaces && op.value_file.is_none();
        if joins
            && let Some(open) = place.open
            && lane[open].1.len() < LONGEST_UNIT
        {
            lane[open].1.push(at);
            continue;
        }
        let wave = place.wave.max(others.unwrap_or(0)) + 1;
        (place.wave, place.open) = (wave, joins.then_some(lane.len()));
        for other in other_groups(op) {
            places
                .entry(other)
                .and_modify(|other| (other.wave, other.open) = (wave, None));
        }
        lane.push((wave, SmallVec::from([at])));
    }
    planned
        .iter_mut()
        .for_each(|lane| lane.sort_indirect_by_key(|(wave, unit)| (*wave, ops[unit[0]].db)));
    planned
        .into_iter()
        .map(|lane| lane.into_iter().map(|(_, unit)| unit).collect())
        .collect()
}

/// Splits a connection's commands into consecutive runs on the same database. Each run needs a `SELECT`.
pub(crate) fn runs<'a>(
    ops: &'a [TargetCommand],
    lane: &'a [Unit],
) -> impl Iterator<Item = &'a [Unit]> {
    lane.chunk_by(|one, next| ops[one[0]].db == ops[next[0]].db)
}

/// Returns the number of commands between `MULTI` and `EXEC`, or `None` if `unit` needs no transaction.
pub(crate) fn queued(ops: &[TargetCommand], unit: &Unit) -> Option<usize> {
    Some(unit.len() + usize::from(ops[unit[0]].replaces)).filter(|count| *count > 1)
}

pub(crate) fn write_lane(
    mut out: impl Write,
    ops: &[TargetCommand],
    lane: &[Unit],
) -> io::Result<()> {
    for run in runs(ops, lane) {
        write_command(&mut out, &["SELECT", &ops[run[0][0]].db.to_string()])?;
        for unit in run {
            if queued(ops, unit).is_some() {
                write_command(&mut out, &["MULTI"])?;
                unit.iter().try_for_each(|at| ops[*at].write(&mut out))?;
                write_command(&mut out, &["EXEC"])?;
            } else {
                ops[unit[0]].write(&mut out)?;
            }
        }
    }
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_on_the_same_key_stay_ordered_on_one_connection() {
        let op = |keys: &str| {
            let keys: SmallVec<_, _> = keys
                .bytes()
                .map(|key| Name {
                    db: 0,
                    key: vec![key].into(),
                })
                .collect();
            TargetCommand {
                keys: keys.clone(),
                ..TargetCommand::new(&keys[0], Vec::new())
            }
        };
        let planned = |line: &str| {
            format!(
                "{:?}",
                schedule(&line.split(' ').map(op).collect::<Vec<_>>(), 2, |_| 1)
            )
        };
        assert_eq!(
            planned("a a ab b c c d ef"),
            "[[[0], [7], [1], [2], [3]], [[4], [6], [5]]]"
        );
        assert_eq!(
            planned("a a c a ba aaaa aaaa aaaa a"),
            "[[[0, 1, 3], [4], [5, 6, 7, 8]], [[2]]]"
        );
    }
}
