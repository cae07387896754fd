//! The sorted set workloads: scores used as counters, and a priority queue.
//!
//! Each member's score must equal the sum of its increments. An acknowledged member must remain until it is popped or removed,
//! and without faults no member is popped twice. The score index must match the scores.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::clients::SimClient;
use super::collections::{FIELDS, check_set, elements, elements_of};
use super::history::{Deed, Op, SimKey, check_counter};
use super::world::World;
use redynamo_base::id::Db;
use redynamo_base::kind::{Kind, RowTag};
use redynamo_commands::elements::member_of;
use redynamo_commands::zset::{place_at, score_of};
use redynamo_model::Element;
use redynamo_model::score::to_sort_key;
use redynamo_resp::Reply;

impl SimClient {
    pub(super) async fn on_scores(&mut self, number: u64) {
        let member = FIELDS[self.rng.below(FIELDS.len() as u64) as usize];
        let key: SimKey = format!("z{number}").into();
        // Record the operations under the name `key.member`, so that each member's history is checked separately.
        let name: SimKey = [&key[..], b".", member].concat().into();
        match self.rng.below(6) {
            0 => drop(self.ask(Db(0), &[b"ZSCORE", &key, member]).await),
            1 => drop(self.ask(Db(0), &[b"ZRANK", &key, member]).await),
            2 => drop(
                self.ask(Db(0), &[b"ZRANGE", &key, b"0", b"-1", b"WITHSCORES"])
                    .await,
            ),
            3 => {
                self.send(Db(0), &[b"ZINCRBY", &key, b"-3", member], &name, |_| {
                    Deed::Add(-3)
                })
                .await
            }
            _ => {
                self.send(Db(0), &[b"ZINCRBY", &key, b"10", member], &name, |_| {
                    Deed::Add(10)
                })
                .await
            }
        }
    }

    pub(super) async fn on_queue(&mut self, key: SimKey) {
        let value = self.value();
        match self.rng.below(16) {
            0..=7 => {
                let score = self.rng.below(20).to_string();
                let add: [&[u8]; 4] = [b"ZADD", &key, score.as_bytes(), &value];
                self.send(Db(0), &add, &key, |_| Deed::Join(value.clone()))
                    .await;
            }
            8..=10 => self.send(Db(0), &[b"ZPOPMIN", &key], &key, taken).await,
            11 => self.send(Db(0), &[b"ZPOPMAX", &key], &key, taken).await,
            12 => {
                self.send(Db(0), &[b"DEL", &key], &key, |_| Deed::Delete)
                    .await
            }
            13 => drop(self.ask(Db(0), &[b"ZCOUNT", &key, b"5", b"15"]).await),
            _ => drop(self.ask(Db(0), &[b"ZRANGE", &key, b"0", b"2"]).await),
        }
    }
}

/// Returns the effect of a pop. Without a valid reply, any member may have been removed.
fn taken(reply: &Reply) -> Deed {
    match reply {
        Reply::Array(parts) => match parts.first() {
            Some(Reply::Bulk(member)) => Deed::Leave([member.clone()].into()),
            _ => Deed::Leave(BTreeSet::new()),
        },
        _ => Deed::Delete,
    }
}

/// Checks a member's final score. `key` has the form `<sorted set>.<member>`.
pub(crate) fn check_score(world: &World, key: &SimKey, ops: &[Op]) -> Result<(), String> {
    let (zset, member) = key.split_at(key.len().saturating_sub(2));
    let there = elements(world, zset, Kind::Zset)?;
    let found = there
        .iter()
        .find(|element| member_of(element) == member[1..]);
    check_counter(
        ops,
        found.map_or(0.0, |element| score_of(element, 0)) as i64,
    )?;
    check_order(world, zset, &there)
}

/// Checks the final state of a priority queue against its history.
pub(crate) fn check_queue(world: &World, key: &SimKey, ops: &[Op]) -> Result<(), String> {
    let there = elements(world, key, Kind::Zset)?;
    check_set(ops, &there.iter().map(member_of).collect())?;
    check_order(world, key, &there)?;
    let mut gone = BTreeSet::new();
    let taken = ops.iter().filter_map(|op| {
        if let Deed::Leave(members) = &op.deed {
            Some(members)
        } else {
            None
        }
    });
    match taken.flatten().find(|member| !gone.insert(*member)) {
        Some(member) if world.config.is_calm() => Err(format!("{member:?} was given to two")),
        _ => Ok(()),
    }
}

/// Checks that the score index lists every member exactly once, under its current score.
fn check_order(world: &World, key: &[u8], members: &[Element]) -> Result<(), String> {
    let mut wanted: Vec<Bytes> = members
        .iter()
        .map(|member| place_at(to_sort_key(score_of(member, 0)), &member_of(member)))
        .collect();
    wanted.sort();
    let indexed = elements_of(world, key, Kind::Zset, RowTag::ZSET_INDEX)?;
    let found: Vec<Bytes> = indexed.into_iter().map(|element| element.name).collect();
    if found == wanted {
        Ok(())
    } else {
        Err(format!(
            "members lie at {wanted:?} and are found at {found:?}"
        ))
    }
}
