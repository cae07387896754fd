//! Workloads for collection types, and the checks of their final state.
//!
//! | key prefix | commands | guarantee |
//! |---|---|---|
//! | `k` | SADD, SREM, SPOP, SMEMBERS, SCARD, DEL, SUNIONSTORE | acknowledged members remain until removed, and never reappear |
//! | `h` | HINCRBY, HGET, HLEN | each field's sum is exact |
//! | `g` | HSET, HDEL, HSETEX, HPEXPIRE, PEXPIRE | as `k`, and expired fields are gone: see [`super::hashes`] |
//! | `z`, `p` | ZINCRBY, ZRANK; ZADD, ZPOPMIN | sums are exact; members remain until popped: see [`super::zsets`] |
//! | `x` | XADD, XREADGROUP, XACK, XAUTOCLAIM | entries keep their order and all reach the group: see [`super::streams`] |
//! | `y` | RPUSH, LPOP, BLPOP, BLMPOP | elements remain until popped: see [`super::lists`] |
//! | `w` | SADD, HSET, SET, DEL on one key | replicas converge |
//!
//! Every member is added once, so a member identifies its SADD.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::clients::SimClient;
use super::history::{Deed, Op, SimKey, check_counter};
use super::lists::check_list;
use super::streams::check_stream;
use super::world::World;
use super::zsets::{check_queue, check_score};
use redynamo_base::id::{Db, Region};
use redynamo_base::kind::{Kind, RowTag};
use redynamo_commands::elements::member_of;
use redynamo_commands::stream::fields;
use redynamo_model::key_reader::PAGE_ROWS;
use redynamo_model::{Element, ElementRange, Fault, KeyReader, VisibleRow};
use redynamo_node::Node;
use redynamo_resp::Reply;

/// The names of the hash fields and sorted set members that simulated clients increment.
pub(super) const FIELDS: [&[u8]; 3] = [b"f", b"g", b"h"];

impl SimClient {
    /// Sends one random collection command.
    pub(super) async fn on_collections(&mut self) {
        let number = self.rng.below(self.world.config.keys);
        match self.rng.below(18) {
            14.. => self.on_list(format!("y{number}").into()).await,
            12.. => self.on_queue(format!("p{number}").into()).await,
            8.. => self.on_stream(format!("x{number}").into()).await,
            0..=3 => self.on_set(format!("k{number}").into()).await,
            4 => self.on_fields(format!("g{number}").into()).await,
            5 => self.on_counters(number).await,
            6 => self.on_scores(number).await,
            _ => self.on_many_kinds(&format!("w{number}").into()).await,
        }
    }

    async fn on_set(&mut self, key: SimKey) {
        let db = Db(0);
        match self.rng.below(20) {
            0..=8 => {
                let member = self.value();
                self.send(db, &[b"SADD", &key, &member], &key, |_| {
                    Deed::Join(member.clone())
                })
                .await;
            }
            9..=13 => {
                let Some(member) = self.member_of(&key).await else {
                    return;
                };
                let removed = |reply: &Reply| match reply {
                    Reply::Int(0) => Deed::Leave(BTreeSet::new()),
                    _ => Deed::Leave([member.clone()].into()),
                };
                self.send(db, &[b"SREM", &key, &member], &key, removed)
                    .await;
            }
            14..=15 => {
                let popped = |reply: &Reply| match reply {
                    Reply::Bulk(member) => Deed::Leave([member.clone()].into()),
                    Reply::Nil => Deed::Leave(BTreeSet::new()),
                    _ => Deed::Delete,
                };
                self.send(db, &[b"SPOP", &key], &key, popped).await;
            }
            16 => self.send(db, &[b"DEL", &key], &key, |_| Deed::Delete).await,
            17 => drop(self.ask(db, &[b"SCARD", &key]).await),
            18 => drop(self.ask(db, &[b"SRANDMEMBER", &key, b"3"]).await),
            // `SUNIONSTORE` is not recorded in the history. The only check of its result is that all replicas converge.
            _ => drop(
                self.ask(db, &[b"SUNIONSTORE", b"w-union", &key, b"k0"])
                    .await,
            ),
        }
    }

    /// Picks a member of the set with `SRANDMEMBER`.
    async fn member_of(&mut self, key: &SimKey) -> Option<Bytes> {
        match self.ask(Db(0), &[b"SRANDMEMBER", key]).await.reply {
            Reply::Bulk(member) => Some(member),
            _ => None,
        }
    }

    async fn on_counters(&mut self, number: u64) {
        let field = FIELDS[self.rng.below(FIELDS.len() as u64) as usize];
        let key: SimKey = format!("h{number}").into();
        // Each field has its own history.
        let name: SimKey = [&key[..], b".", field].concat().into();
        match self.rng.below(4) {
            0 => drop(self.ask(Db(0), &[b"HGET", &key, field]).await),
            1 => drop(self.ask(Db(0), &[b"HLEN", &key]).await),
            2 => {
                self.send(Db(0), &[b"HINCRBY", &key, field, b"-3"], &name, |_| {
                    Deed::Add(-3)
                })
                .await
            }
            _ => {
                self.send(Db(0), &[b"HINCRBY", &key, field, b"10"], &name, |_| {
                    Deed::Add(10)
                })
                .await
            }
        }
    }

    async fn on_many_kinds(&mut self, key: &SimKey) {
        let value = self.value();
        match self.rng.below(7) {
            6 => drop(self.ask(Db(0), &[b"ZADD", key, b"1", &value]).await),
            0 => drop(self.ask(Db(0), &[b"SET", key, &value]).await),
            1 => drop(self.ask(Db(0), &[b"HSET", key, b"f", &value]).await),
            2 => drop(self.ask(Db(0), &[b"DEL", key]).await),
            3 => drop(self.ask(Db(0), &[b"RENAME", key, b"w-renamed"]).await),
            _ => drop(self.ask(Db(0), &[b"SADD", key, &value]).await),
        }
    }
}

/// Checks the final state of a collection against its history.
pub fn check(world: &World, key: &SimKey, ops: &[Op]) -> Result<(), String> {
    let is_serial =
        world.config.is_calm() || world.config.all_follow() && world.config.reads_meet(0);
    match key.first() {
        Some(b'k') => {
            let there = elements(world, key, Kind::Set)?;
            check_set(ops, &there.iter().map(member_of).collect())
        }
        Some(b'g') => check_set(
            ops,
            &elements(world, key, Kind::Hash)?
                .iter()
                .map(member_of)
                .collect(),
        ),
        Some(b'x') => {
            let there: Vec<Bytes> = elements(world, key, Kind::Stream)?
                .iter()
                .flat_map(values_of)
                .collect();
            check_set(ops, &there.iter().cloned().collect())?;
            check_stream(ops, &there, world.config.all_follow(), is_serial)
        }
        Some(b'y') => {
            let there: Vec<Bytes> = elements(world, key, Kind::List)?
                .iter()
                .map(|element| element.visible_value(0))
                .collect();
            check_list(ops, &there, is_serial)
        }
        Some(b'h') => {
            let (hash, field) = key.split_at(key.len().saturating_sub(2));
            let there = elements(world, hash, Kind::Hash)?;
            let found = there
                .iter()
                .find(|element| member_of(element) == field[1..]);
            let text = found.map_or(Bytes::from_static(b"0"), |element| element.visible_value(0));
            let sum = std::str::from_utf8(&text)
                .ok()
                .and_then(|text| text.parse().ok());
            check_counter(ops, sum.ok_or(format!("{text:?} is no number"))?)
        }
        Some(b'z') => check_score(world, key, ops),
        Some(b'p') => check_queue(world, key, ops),
        _ => Ok(()),
    }
}

/// Returns the first field's value from each sibling of a stream entry. Concurrent `XADD`s that choose the same id create
/// siblings.
fn values_of(entry: &Element) -> Vec<Bytes> {
    let values = VisibleRow::from_versions(entry.cell.versions(), 0)
        .into_iter()
        .flat_map(|visible| visible.values().collect::<Vec<_>>());
    let values =
        values.filter_map(|(_, value)| fields(value.data.inline_bytes()).into_iter().nth(1));
    values
        .filter_map(|value| {
            if let Reply::Bulk(value) = value {
                Some(value)
            } else {
                None
            }
        })
        .collect()
}

/// Checks a set: its members were all added, acknowledged members that were not removed are there,
/// and members whose later removal was acknowledged are gone.
pub(crate) fn check_set(ops: &[Op], there: &BTreeSet<Bytes>) -> Result<(), String> {
    let mut joined = BTreeSet::new();
    let takes = |op: &&Op| matches!(op.deed, Deed::Leave(_) | Deed::Delete);
    let all_removals: Vec<&Op> = ops.iter().filter(takes).collect();
    for op in ops {
        let Deed::Join(member) = &op.deed else {
            continue;
        };
        if op.happened() {
            joined.insert(member.clone());
        }
        let after = |other: &&Op| other.happened() && !other.was_over(op.began);
        let mut removals = all_removals
            .iter()
            .copied()
            .filter(after)
            .filter(|other| match &other.deed {
                Deed::Leave(gone) => gone.contains(member),
                Deed::Delete => true,
                _ => false,
            });
        if op.is_acknowledged() && !there.contains(member) && removals.clone().next().is_none() {
            return Err(format!(
                "{member:?} was added, never removed, and is not there"
            ));
        }
        let received = |other: &Op| {
            other.is_acknowledged() && op.is_acknowledged() && op.was_over(other.began)
        };
        let removed =
            removals.find(|other| matches!(other.deed, Deed::Leave(_)) && received(other));
        if let Some(removed) = removed.filter(|_| there.contains(member)) {
            return Err(format!(
                "{member:?} was removed by {removed:?} and is there"
            ));
        }
    }
    match there.iter().find(|member| !joined.contains(*member)) {
        Some(strange) => Err(format!("{strange:?} was never added")),
        None => Ok(()),
    }
}

/// Returns a key's elements of type `kind` at its first owner.
pub(super) fn elements(world: &World, key: &[u8], kind: Kind) -> Result<Vec<Element>, String> {
    elements_of(world, key, kind, kind.tag())
}

/// Returns a key's element rows with `tag` at its first owner.
pub(super) fn elements_of(
    world: &World,
    key: &[u8],
    kind: Kind,
    tag: RowTag,
) -> Result<Vec<Element>, String> {
    let region = Region {
        db: Db(0),
        partition: world.config.partitions.of_key(key),
    };
    let nodes = || {
        (0..world.len())
            .filter_map(|at| world.node(at))
            .map(|(node, _)| node)
    };
    let view = nodes()
        .next()
        .ok_or("no node is up")?
        .executor
        .view()
        .load_full();
    let owners = view.ring.owners(region.partition);
    let owner = nodes()
        .find(|node: &std::sync::Arc<Node>| owners.first() == Some(&node.me))
        .ok_or("no owner")?;
    let mut found = Vec::new();
    let read = owner.replica().with_region_view(region, 0, |view| {
        let Some(held) = view.contents(key)?.collection(kind) else {
            return Ok(());
        };
        let mut from = Some(Bytes::new());
        while let Some(first) = from {
            let (page, next) = view.read_page_with_tag(
                key,
                held,
                tag,
                ElementRange {
                    from: &first,
                    to: None,
                },
                PAGE_ROWS,
            )?;
            found.extend(page);
            from = next;
        }
        if held.count == found.len() as u64 {
            Ok(())
        } else {
            Err(Fault::Store(format!(
                "{} elements are counted and {} are there",
                held.count,
                found.len()
            )))
        }
    });
    read.map(|()| found).map_err(|fault| fault.to_string())
}

#[cfg(test)]
mod tests {
    use super::super::history::Outcome;
    use super::*;

    fn op(at: u64, deed: Deed, outcome: Outcome) -> Op {
        Op {
            client: 0,
            began: 2 * at,
            ended: 2 * at + 1,
            deed,
            outcome,
            wrote: None,
        }
    }

    fn join(at: u64, member: &'static str) -> Op {
        op(at, Deed::Join(member.into()), Outcome::Done)
    }

    fn leave(at: u64, member: &'static str, outcome: Outcome) -> Op {
        op(at, Deed::Leave([Bytes::from(member)].into()), outcome)
    }

    fn set(members: &[&'static str]) -> BTreeSet<Bytes> {
        members.iter().map(|member| Bytes::from(*member)).collect()
    }

    #[test]
    fn set_checker_detects_lost_resurrected_and_never_added_members() {
        let ops = [join(1, "a"), join(2, "b"), leave(3, "b", Outcome::Done)];
        assert_eq!(check_set(&ops, &set(&["a"])), Ok(()));
        assert!(check_set(&ops, &set(&[])).is_err_and(|why| why.contains("never removed")));
        assert!(check_set(&ops, &set(&["a", "b"])).is_err_and(|why| why.contains("was removed")));
        assert!(check_set(&ops, &set(&["a", "c"])).is_err_and(|why| why.contains("never added")));
    }

    #[test]
    fn set_checker_accepts_either_result_of_an_operation_with_unknown_outcome() {
        let ops = [
            join(1, "a"),
            leave(2, "a", Outcome::Unknown),
            op(3, Deed::Join("b".into()), Outcome::Unknown),
        ];
        for there in [set(&[]), set(&["a"]), set(&["b"]), set(&["a", "b"])] {
            assert_eq!(check_set(&ops, &there), Ok(()));
        }
        let ops = [
            op(1, Deed::Delete, Outcome::Done),
            join(2, "a"),
            op(3, Deed::Delete, Outcome::NotDone),
        ];
        assert!(
            check_set(&ops, &set(&[])).is_err(),
            "what was over before does not excuse it"
        );
    }
}
