//! Clients of sorted sets: some count with scores, others pop from a priority queue.
//!
//! Increments add up, member by member. What was queued and acknowledged is there unless a client
//! took or removed it; where nothing goes wrong no member is popped twice. And members are found
//! where their scores say.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::clients::SimClient;
use super::collections::{FIELDS, check_set, elements, elements_of};
use super::history::{Deed, Op, SimKey, check_counter};
use super::world::World;
use crate::base::id::Db;
use crate::base::kind::{Kind, Tag};
use crate::commands::elements::member_of;
use crate::commands::zset::{place_at, score_of};
use crate::model::Element;
use crate::model::score::place_of;
use crate::resp::Reply;

impl SimClient {
    pub(super) async fn on_scores(&mut self, number: u64) {
        let member = FIELDS[self.rng.below(FIELDS.len() as u64) as usize];
        let key: SimKey = format!("z{number}").into();
        // Each member is a history of its own.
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

/// What a pop took: one member or none. Without a proper reply it may have taken any.
fn taken(reply: &Reply) -> Deed {
    match reply {
        Reply::Array(parts) => match parts.first() {
            Some(Reply::Bulk(member)) => Deed::Leave([member.clone()].into()),
            _ => Deed::Leave(BTreeSet::new()),
        },
        _ => Deed::Delete,
    }
}

/// What must hold of a member's score. `key` is that of its history.
pub fn check_score(world: &World, key: &SimKey, ops: &[Op]) -> Result<(), String> {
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

/// What must hold of a queue.
pub fn check_queue(world: &World, key: &SimKey, ops: &[Op]) -> Result<(), String> {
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

/// The index has every member once, where its score says.
fn check_order(world: &World, key: &[u8], members: &[Element]) -> Result<(), String> {
    let mut wanted: Vec<Bytes> = members
        .iter()
        .map(|member| place_at(place_of(score_of(member, 0)), &member_of(member)))
        .collect();
    wanted.sort();
    let indexed = elements_of(world, key, Kind::Zset, Tag::ZSET_INDEX)?;
    let found: Vec<Bytes> = indexed.into_iter().map(|element| element.name).collect();
    if found == wanted {
        Ok(())
    } else {
        Err(format!(
            "members lie at {wanted:?} and are found at {found:?}"
        ))
    }
}
