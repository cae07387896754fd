//! The stream workload: clients add entries, read them in one consumer group, and acknowledge them.
//!
//! Each successfully added entry must exist exactly once, and in insertion order if writes are serialized. The group must receive
//! every entry. If writes are serialized, or without faults, no entry is redelivered after `XACK`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;

use super::clients::{ClientResult, SimClient, ask};
use super::history::{Deed, History, Op, SimKey};
use super::world::World;
use redynamo_base::id::Db;
use redynamo_resp::Reply;

/// The id and value of a stream entry.
type Entry = (Bytes, Bytes);

impl SimClient {
    pub(super) async fn on_stream(&mut self, key: SimKey) {
        let name = format!("c{}", self.number);
        match self.rng.below(16) {
            0..=6 => {
                let value = self.value();
                self.send(Db(0), &[b"XADD", &key, b"*", b"f", &value], &key, |_| {
                    Deed::Join(value.clone())
                })
                .await;
            }
            7 => drop(
                self.ask(
                    Db(0),
                    &[b"XGROUP", b"CREATE", &key, b"g", b"0", b"MKSTREAM"],
                )
                .await,
            ),
            8..=10 => {
                let read: [&[u8]; 9] = [
                    b"XREADGROUP",
                    b"GROUP",
                    b"g",
                    name.as_bytes(),
                    b"COUNT",
                    b"3",
                    b"STREAMS",
                    &key,
                    b">",
                ];
                self.receive(&key, &read).await;
            }
            11 => {
                let claim: [&[u8]; 8] = [
                    b"XAUTOCLAIM",
                    &key,
                    b"g",
                    name.as_bytes(),
                    b"0",
                    b"0",
                    b"COUNT",
                    b"2",
                ];
                self.receive(&key, &claim).await;
            }
            12..=14 => {
                let Some((id, value)) = self.received.get_mut(&key).and_then(Vec::pop) else {
                    return;
                };
                self.send(Db(0), &[b"XACK", &key, b"g", &id], &key, |_| {
                    Deed::Acknowledge(value)
                })
                .await;
            }
            _ => drop(self.ask(Db(0), &[b"XPENDING", &key, b"g"]).await),
        }
    }

    async fn receive(&mut self, key: &SimKey, args: &[&[u8]]) {
        let began = self.history.lock().moment();
        let received = self.ask(Db(0), args).await;
        let entries = entries_of(&received.reply);
        self.note(key, began, deliver(&entries), &received);
        self.received
            .entry(key.clone())
            .or_default()
            .extend(entries);
    }
}

fn deliver(entries: &[Entry]) -> Deed {
    Deed::Deliver(entries.iter().map(|(_, value)| value.clone()).collect())
}

/// Extracts the entries from an `XREADGROUP` or `XAUTOCLAIM` reply, at any nesting depth.
fn entries_of(reply: &Reply) -> Vec<Entry> {
    match reply {
        Reply::Array(parts) => match parts.as_slice() {
            [Reply::Bulk(id), Reply::Array(fields)] => match fields.as_slice() {
                [Reply::Bulk(_), Reply::Bulk(value)] => vec![(id.clone(), value.clone())],
                _ => fields.iter().flat_map(entries_of).collect(),
            },
            parts => parts.iter().flat_map(entries_of).collect(),
        },
        Reply::Named(streams) => streams
            .iter()
            .flat_map(|(_, entries)| entries_of(entries))
            .collect(),
        _ => Vec::new(),
    }
}

/// Reads all undelivered and unacknowledged entries of every stream after the faults have ended.
pub(crate) async fn drain(world: &World, history: &Mutex<History>) {
    let keys: Vec<SimKey> = history
        .lock()
        .keys()
        .map(|(key, _)| key.clone())
        .filter(|key| key.starts_with(b"x"))
        .collect();
    // Send the commands to a current member, since the cluster's original nodes may have left.
    let Some(at) = world.members().into_iter().next() else {
        return;
    };
    for key in keys {
        ask(world, at, Db(0), &[b"XGROUP", b"CREATE", &key, b"g", b"0"]).await;
        let read: [&[u8]; 7] = [
            b"XREADGROUP",
            b"GROUP",
            b"g",
            b"last",
            b"STREAMS",
            &key,
            b">",
        ];
        let claim: [&[u8]; 8] = [
            b"XAUTOCLAIM",
            &key,
            b"g",
            b"last",
            b"0",
            b"0",
            b"COUNT",
            b"100000",
        ];
        for args in [&read[..], &claim] {
            let began = history.lock().moment();
            let ClientResult {
                outcome,
                reply,
                wrote,
            } = ask(world, at, Db(0), args).await;
            let mut history = history.lock();
            let ended = history.moment();
            let deed = deliver(&entries_of(&reply));
            history.note(
                &key,
                Op {
                    client: usize::MAX,
                    began,
                    ended,
                    deed,
                    outcome,
                    wrote,
                },
            );
        }
    }
}

/// Checks a stream's final entries, `there`, against its history. `exact` forbids redelivery after `XACK`.
pub(crate) fn check_stream(
    ops: &[Op],
    there: &[Bytes],
    in_order: bool,
    exact: bool,
) -> Result<(), String> {
    let place: BTreeMap<&Bytes, usize> = there.iter().zip(0..).collect();
    if let Some((twice, _)) = there.iter().zip(0..).find(|(it, at)| place[it] != *at) {
        return Err(format!("{twice:?} was added once and is there twice"));
    }
    let added: Vec<(&Op, usize)> = ops
        .iter()
        .filter(|op| op.is_acknowledged())
        .filter_map(|op| match &op.deed {
            Deed::Join(value) => Some((op, place.get(value).copied()?)),
            _ => None,
        })
        .collect();
    let overtaken = |(op, at): &(&Op, usize)| {
        added
            .iter()
            .any(|(other, place)| other.was_over(op.began) && place >= at && other.deed != op.deed)
    };
    if let Some((op, _)) = added.iter().find(|added| in_order && overtaken(added)) {
        return Err(format!(
            "{op:?} stands before what had been added before it"
        ));
    }
    let delivered = |op: &Op| match &op.deed {
        Deed::Deliver(values) if op.is_acknowledged() => values.clone(),
        _ => BTreeSet::new(),
    };
    let had: BTreeSet<Bytes> = ops.iter().flat_map(delivered).collect();
    if let Some(missed) = there.iter().find(|value| !had.contains(*value)) {
        return Err(format!("{missed:?} was never delivered to the group"));
    }
    for op in ops.iter().filter(|op| exact && op.is_acknowledged()) {
        let Deed::Acknowledge(value) = &op.deed else {
            continue;
        };
        if let Some(again) = ops
            .iter()
            .find(|other| op.was_over(other.began) && delivered(other).contains(value))
        {
            return Err(format!(
                "{value:?} was acknowledged and is delivered once more by {again:?}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::history::Outcome;
    use super::*;

    fn op(at: u64, deed: Deed) -> Op {
        Op {
            client: 0,
            began: 2 * at,
            ended: 2 * at + 1,
            deed,
            outcome: Outcome::Done,
            wrote: None,
        }
    }

    fn join(at: u64, value: &'static str) -> Op {
        op(at, Deed::Join(value.into()))
    }

    fn give(at: u64, values: &[&'static str]) -> Op {
        op(
            at,
            Deed::Deliver(values.iter().map(|value| Bytes::from(*value)).collect()),
        )
    }

    #[test]
    fn stream_checker_detects_reordered_missed_and_redelivered_entries() {
        let there = |values: &[&'static str]| {
            values
                .iter()
                .map(|value| Bytes::from(*value))
                .collect::<Vec<_>>()
        };
        let mut ops = vec![
            join(1, "a"),
            join(2, "b"),
            give(3, &["a"]),
            op(4, Deed::Acknowledge("a".into())),
            give(5, &["b"]),
        ];
        assert_eq!(check_stream(&ops, &there(&["a", "b"]), true, true), Ok(()));
        assert!(
            check_stream(&ops, &there(&["b", "a"]), true, true)
                .is_err_and(|why| why.contains("stands before"))
        );
        assert_eq!(check_stream(&ops, &there(&["b", "a"]), false, true), Ok(()));
        assert!(
            check_stream(&ops, &there(&["a", "a", "b"]), false, false)
                .is_err_and(|why| why.contains("twice"))
        );
        ops.push(give(6, &["a"]));
        assert!(
            check_stream(&ops, &there(&["a", "b"]), true, true)
                .is_err_and(|why| why.contains("once more"))
        );
        assert_eq!(check_stream(&ops, &there(&["a", "b"]), true, false), Ok(()));
        ops.retain(|op| op.began != 10);
        assert!(
            check_stream(&ops, &there(&["a", "b"]), true, false)
                .is_err_and(|why| why.contains("never delivered"))
        );
    }

    #[test]
    fn entries_are_extracted_from_xreadgroup_and_xautoclaim_replies() {
        let entry = Reply::array([
            Reply::bulk("1-0"),
            Reply::array([Reply::bulk("f"), Reply::bulk("v")]),
        ]);
        let entries = Reply::array([entry.clone(), entry]);
        let read = Reply::Named(vec![(Reply::bulk("x1"), entries.clone())]);
        let claimed = Reply::array([Reply::bulk("0-0"), entries, Reply::Array(Vec::new())]);
        for reply in [read, claimed] {
            assert_eq!(
                entries_of(&reply),
                [("1-0".into(), "v".into()), ("1-0".into(), "v".into())],
                "{reply:?}"
            );
        }
        assert!(entries_of(&Reply::NilArray).is_empty());
    }
}
