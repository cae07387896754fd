//! Long-lived data: a few large and small collections that are preloaded before the first fault and rarely change. They make
//! anti-entropy stop and resume in the middle of a collection.
//!
//! Clients add and remove single members, and every member that was not removed must remain. So must a string whose TTL was
//! successfully extended or removed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::clients::SimClient;
use super::history::{Deed, History, Op, Outcome, SimKey};
use super::world::World;
use redynamo_base::id::Db;
use redynamo_base::rng::Rng;
use redynamo_resp::Reply;

/// The maximum number of attempts for each preload command.
const TRIES: u32 = 100;
/// The number of members that each command adds when a collection is preloaded.
const AT_ONCE: u64 = 500;

/// Picks random initial sizes for the preloaded collections.
pub(crate) fn draw(rng: &mut Rng) -> Vec<u64> {
    let sizes: &[u64] = match rng.below(200) {
        0 if rng.clone().chance(0.25) => return vec![100_000, 1, 300],
        0 => &[20_000, 1_000, 3],
        1..=30 => &[3_000, 400, 40, 3],
        _ => &[800, 300, 300, 40, 3],
    };
    (0..2 + rng.below(4))
        .filter_map(|_| rng.pick(sizes).copied())
        .collect()
}

/// Returns the key of a preloaded collection. Even-numbered keys share a hash slot, and thus a Merkle tree leaf.
fn key(number: usize) -> SimKey {
    format!(
        "k-old{number}{}",
        if number.is_multiple_of(2) { "{s}" } else { "" }
    )
    .into()
}

/// Preloads the run's sets with their initial members, before any fault is injected.
pub(crate) async fn fill(world: &Arc<World>, history: &Arc<Mutex<History>>) -> Result<(), String> {
    let mut client = SimClient::new(world, history, 0);
    for (number, size) in world.config.old.iter().enumerate() {
        let key = key(number);
        for first in (0..*size).step_by(AT_ONCE as usize) {
            let members: Vec<Bytes> = (first..(first + AT_ONCE).min(*size))
                .map(|member| format!("old{member}").into())
                .collect();
            let words: Vec<&[u8]> = [&b"SADD"[..], &key]
                .into_iter()
                .chain(members.iter().map(|it| &it[..]))
                .collect();
            for tried in 0.. {
                let began = history.lock().moment();
                let received = client.ask(Db(0), &words).await;
                members.iter().for_each(|member| {
                    client.note(&key, began, Deed::Join(member.clone()), &received)
                });
                if !received.reply.is_error() {
                    break;
                }
                // Early attempts may fail while the nodes are still discovering each other.
                if tried == TRIES {
                    return Err(format!(
                        "nothing has gone wrong yet, and {:?}",
                        received.reply
                    ));
                }
            }
        }
    }
    Ok(())
}

/// Checks that a string still exists if its TTL was successfully extended or removed.
pub(crate) fn check_prolonged(ops: &[Op], last: &BTreeSet<Bytes>) -> Result<(), String> {
    let lost = |op: &&Op| match &op.deed {
        Deed::Set(value) => op.is_acknowledged() && !last.contains(value),
        _ => false,
    };
    ops.iter()
        .find(lost)
        .map_or(Ok(()), |op| Err(format!("it ended all the same: {op:?}")))
}

impl SimClient {
    /// Decides at random whether the next command targets the rarely changed keys, such as preloaded collections.
    pub(super) fn likes_old(&mut self) -> bool {
        !self.world.config.old.is_empty() && self.rng.chance(0.25)
    }

    /// Writes a string with a short TTL, then extends or removes the TTL before it expires.
    async fn prolong(&mut self) {
        let value = self.value();
        let time = 500 + self.rng.below(3_000);
        let key: SimKey = [b"b", &value[..]].concat().into();
        let until = time.to_string();
        if self
            .ask(Db(0), &[b"SET", &key, &value, b"PX", until.as_bytes()])
            .await
            .outcome
            != Outcome::Done
        {
            return;
        }
        sleep(Duration::from_millis(self.rng.below(time))).await;
        let ways: [&[&[u8]]; 3] = [
            &[b"PERSIST", &key],
            &[b"PEXPIRE", &key, b"90000000"],
            &[b"GETEX", &key, b"PERSIST"],
        ];
        let words = ways[self.rng.below(3) as usize];
        let stays = |reply: &Reply| match reply {
            Reply::Int(1) | Reply::Bulk(_) => Deed::Set(value.clone()),
            _ => Deed::Delete,
        };
        self.send(Db(0), words, &key, stays).await;
    }

    /// Adds or removes a member of a preloaded collection, or writes a string and extends its TTL.
    pub(super) async fn on_old(&mut self) {
        if self.rng.chance(0.3) {
            return self.prolong().await;
        }
        let key = key(self.rng.below(self.world.config.old.len() as u64) as usize);
        match self.rng.below(10) {
            0..=5 => {
                let member = self.value();
                self.send(Db(0), &[b"SADD", &key, &member], &key, |_| {
                    Deed::Join(member.clone())
                })
                .await;
            }
            6 | 7 => {
                let Reply::Bulk(member) = self.ask(Db(0), &[b"SRANDMEMBER", &key]).await.reply
                else {
                    return;
                };
                let removed = |reply: &Reply| match reply {
                    Reply::Int(0) => Deed::Leave(BTreeSet::new()),
                    _ => Deed::Leave([member.clone()].into()),
                };
                self.send(Db(0), &[b"SREM", &key, &member], &key, removed)
                    .await;
            }
            _ => drop(
                self.ask(Db(0), &[b"SMISMEMBER", &key, b"old0", b"old1"])
                    .await,
            ),
        }
    }
}
