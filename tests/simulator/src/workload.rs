//! The client workloads. A key's first letter selects its commands and the guarantee that is checked.
//!
//! | key prefix | commands | guarantee |
//! |---|---|---|
//! | `r` | DYNAMO.GET, PUT, DEL with contexts | siblings are exactly the causally maximal writes |
//! | `s` | SET variants, GETSET, MSET, MGET, DEL | an acknowledged value remains unless a write that saw it replaced it |
//! | `q` | SET, GET, DEL by one client through any node, some pipelined | under `strict`: as on a single Redis server |
//! | `l` | SET NX, released with a context | under `strict`: one holder at a time |
//! | `a` | APPEND | no token is duplicated or lost; under `strict`, GET shows all acknowledged tokens |
//! | `c`, `d` | INCR, DECR, INCRBY; INCR and GETDEL | sums are exact |
//! | `n` | INCR | under `strict`: each number is returned once, in order |
//! | `e` | SET PX, PEXPIRE | every key expires |
//! | `f` | SET, GET in a database that is flushed | as `s` |
//! | `m` | SET, RENAME, COPY by one client | each value ends up under the expected key |
//!
//! Clients move on to new keys after some seconds, since overwriting a key would hide a lost write.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use super::clients::{ClientResult, SimClient};
use super::history::{Deed, Outcome, SimKey};
use redynamo_base::id::{Db, Region};
use redynamo_causality::Dot;
use redynamo_resp::Reply;

/// The workload mix: each key prefix is repeated in proportion to its frequency.
const FAMILIES: &[u8] = b"rrssqqqllanccdeffm*";
/// The workload mix of a contended run, as key prefixes. It uses few keys, because the checks detect two competing coordinators
/// only if both write the same key at the same time.
const CONTENDED: &[u8] = b"nnnnal";

/// A hash tag that puts keys into one slot, and thus one Merkle tree leaf. Some of their values are so long that a few exceed one
/// anti-entropy message.
const CROWDED: &str = "{s}";
const LONG: usize = 12_000;

/// How often to check which nodes have the write that WAIT waits for.
const MOMENT: Duration = Duration::from_millis(1);

/// The interval after which clients switch to new keys.
const TIME_MS: u64 = 2_500;

impl SimClient {
    /// Performs one random operation of the workload: a command, or a short sequence of related commands.
    pub(super) async fn step(&mut self) {
        if self.likes_large() {
            self.draw_quorum(Db(0));
            return self.on_large().await;
        }
        if self.likes_old() {
            self.draw_quorum(Db(0));
            return self.on_old().await;
        }
        if self.world.config.collections && self.rng.chance(0.5) {
            self.draw_quorum(Db(0));
            return self.on_collections().await;
        }
        let families = if self.world.config.contended {
            CONTENDED
        } else {
            FAMILIES
        };
        let family = families[self.rng.below(families.len() as u64) as usize];
        let key: SimKey = format!(
            "{}{}",
            char::from(family),
            self.rng.below(self.world.config.keys)
        )
        .into();
        self.draw_quorum(Db(u8::from(family == b'f')));
        match family {
            b'r' => self.on_context_register(key).await,
            b's' => {
                let tag = if key.ends_with(b"0") || key.ends_with(b"3") {
                    CROWDED
                } else {
                    ""
                };
                let key = [&self.of_the_time(key)[..], tag.as_bytes()].concat().into();
                self.on_plain_register(key).await;
            }
            b'q' => {
                let key = self.of_the_time(format!("q{}", self.number).into());
                self.on_own_register(key).await;
            }
            b'l' => self.on_lock(key).await,
            b'a' => self.append(key).await,
            b'n' => self.take_number(key).await,
            b'c' => self.count(key).await,
            b'd' => self.count_and_take(key).await,
            b'e' => self.write_for_a_while(key).await,
            b'f' => self.on_flushed_database(key).await,
            b'm' => self.on_moved_register().await,
            _ => self.on_everything().await,
        }
    }

    /// Appends the number of the current time interval to `key`, or sometimes that of an earlier one. Older keys are thus written
    /// less and less, so that wrong values from early in a run can survive until they are checked.
    fn of_the_time(&mut self, key: SimKey) -> SimKey {
        let now = self.world.net.now_ms() / TIME_MS;
        let time = if self.rng.chance(0.6) {
            now
        } else {
            self.rng.below(now + 1)
        };
        [&key[..], format!("at{time}").as_bytes()].concat().into()
    }

    /// Picks the next command's quorums: occasionally larger than configured, never smaller.
    fn draw_quorum(&mut self, db: Db) {
        let (owners, read, write) = self.world.config.quorums_of(db);
        let owners = owners as u64;
        let more = |least: usize, rng: &mut redynamo_base::rng::Rng| {
            (rng.chance(0.1)).then(|| (least as u64 + rng.below(owners - least as u64 + 1)) as u8)
        };
        self.quorum.read = more(read, &mut self.rng);
        self.quorum.write = more(write, &mut self.rng);
        self.quorum.strict = Some(self.world.config.is_strict(self.number));
    }

    /// Reads a key with all its siblings, or writes it with a causal context.
    async fn on_context_register(&mut self, key: SimKey) {
        let context = self.contexts.get(&key).cloned();
        match (self.rng.below(10), context) {
            (0..=3, _) | (8.., None) => self.read_siblings(key).await,
            (4, _) => {
                let value = self.value();
                let deed = Deed::Put {
                    value: value.clone(),
                    seen: BTreeSet::new(),
                };
                self.send(Db(0), &[b"DYNAMO.PUT", &key, b"-", &value], &key, |_| deed)
                    .await;
            }
            (5..=7, Some((context, seen))) => {
                let value = self.value();
                let deed = Deed::Put {
                    value: value.clone(),
                    seen,
                };
                self.send(
                    Db(0),
                    &[b"DYNAMO.PUT", &key, &context, &value],
                    &key,
                    |_| deed,
                )
                .await;
            }
            (5..=7, None) => self.read_siblings(key).await,
            (_, Some((context, seen))) => {
                self.send(Db(0), &[b"DYNAMO.DEL", &key, &context], &key, |_| {
                    Deed::Remove(seen)
                })
                .await;
            }
        }
    }

    async fn read_siblings(&mut self, key: SimKey) {
        let mut read = None;
        let siblings = |reply: &Reply| {
            read = read_context(reply);
            Deed::Read(
                read.as_ref()
                    .map(|(_, seen)| seen.clone())
                    .unwrap_or_default(),
            )
        };
        self.send(Db(0), &[b"DYNAMO.GET", &key], &key, siblings)
            .await;
        if let Some(read) = read {
            self.contexts.insert(key, read);
        }
    }

    /// Sends a random single-key or multi-key string command.
    async fn on_plain_register(&mut self, key: SimKey) {
        let mut value = self.value();
        if key.ends_with(CROWDED.as_bytes()) && value.ends_with(b"1") {
            value = [&value[..], &[b'.'; LONG]].concat().into();
        }
        match self.rng.below(14) {
            0..=2 => {
                self.send(Db(0), &[b"GET", &key], &key, |reply| Deed::Get(bulk(reply)))
                    .await
            }
            3..=5 => {
                self.send(Db(0), &[b"SET", &key, &value], &key, |_| {
                    Deed::Set(value.clone())
                })
                .await
            }
            6 => {
                self.send(Db(0), &[b"SET", &key, &value, b"GET"], &key, |_| {
                    Deed::Set(value.clone())
                })
                .await
            }
            7 => {
                self.send(Db(0), &[b"SET", &key, &value, b"NX"], &key, |reply| {
                    set_unless_declined(reply, &value)
                })
                .await
            }
            8 => {
                self.send(Db(0), &[b"SET", &key, &value, b"XX"], &key, |reply| {
                    set_unless_declined(reply, &value)
                })
                .await
            }
            9 => {
                self.send(Db(0), &[b"GETDEL", &key], &key, |_| Deed::Delete)
                    .await
            }
            10 => {
                self.send(Db(0), &[b"DEL", &key], &key, |_| Deed::Delete)
                    .await
            }
            11 => {
                self.send(Db(0), &[b"GETSET", &key, &value], &key, |_| {
                    Deed::Set(value.clone())
                })
                .await
            }
            12 => self.read_many(key).await,
            _ => self.set_many(key, value).await,
        }
    }

    async fn set_many(&mut self, key: SimKey, value: Bytes) {
        let other: SimKey = format!("s{}", self.world.config.keys).into();
        let also = self.value();
        let began = self.history.lock().moment();
        // If `MSET` names a key twice, the last value wins.
        let received = self
            .ask(Db(0), &[b"MSET", &key, &also, &other, &also, &key, &value])
            .await;
        // `MSET` wrote two keys but reports only one dot, which could belong to either. Record both writes without a dot.
        let received = ClientResult {
            wrote: None,
            ..received
        };
        self.note(&key, began, Deed::Set(value), &received);
        self.note(&other, began, Deed::Set(also), &received);
    }

    async fn read_many(&mut self, key: SimKey) {
        let other: SimKey = format!("s{}", self.world.config.keys).into();
        let began = self.history.lock().moment();
        let received = self.ask(Db(0), &[b"MGET", &key, &other, &key]).await;
        let Reply::Array(values) = &received.reply else {
            return;
        };
        for (key, value) in [&key, &other, &key].into_iter().zip(values) {
            self.note(key, began, Deed::Get(bulk(value)), &received);
        }
    }

    /// Sends a random command on a key that only this client writes.
    async fn on_own_register(&mut self, key: SimKey) {
        if !self.world.config.unbatched && self.rng.chance(0.15) {
            return self.set_twice(&key).await;
        }
        let value = self.value();
        match self.rng.below(8) {
            0..=2 => {
                self.send(Db(0), &[b"GET", &key], &key, |reply| Deed::Get(bulk(reply)))
                    .await
            }
            3..=5 => {
                self.send(Db(0), &[b"SET", &key, &value], &key, |_| {
                    Deed::Set(value.clone())
                })
                .await
            }
            6 => {
                self.send(Db(0), &[b"DEL", &key], &key, |_| Deed::Delete)
                    .await
            }
            _ => {
                let began = self.history.lock().moment();
                let received = self.ask(Db(0), &[b"GETSET", &key, &value]).await;
                if received.outcome == Outcome::Done {
                    self.note(&key, began, Deed::Get(bulk(&received.reply)), &received);
                }
                self.note(&key, began, Deed::Set(value), &received);
            }
        }
    }

    /// Acquires or releases a lock, always with strict quorums. Acquiring uses `SET NX`; releasing uses a causal context, so that
    /// only the holder's own token is deleted.
    async fn on_lock(&mut self, key: SimKey) {
        self.quorum.strict = Some(true);
        let Some(token) = self.locks.get(&key).cloned() else {
            let token = self.value();
            let began = self.history.lock().moment();
            let received = self.ask(Db(0), &[b"SET", &key, &token, b"NX"]).await;
            if received.reply != Reply::Nil && received.outcome != Outcome::NotDone {
                self.locks.insert(key.clone(), token.clone());
                self.note(&key, began, Deed::Set(token), &received);
            }
            return;
        };
        let seen = self.ask(Db(0), &[b"DYNAMO.GET", &key]).await;
        let Some((context, values)) = read_context(&seen.reply) else {
            return;
        };
        // Release the lock only if this client's token is the key's only value. Otherwise try again later, since this client's
        // earlier `SET NX` may yet take effect.
        if values.len() == 1 && values.contains(&token) {
            let began = self.history.lock().moment();
            let received = self.ask(Db(0), &[b"DYNAMO.DEL", &key, &context]).await;
            self.note(&key, began, Deed::Remove(values), &received);
            if received.outcome == Outcome::Done {
                self.locks.remove(&key);
            }
        }
    }

    /// Sets, renames or copies a value between two keys that only this client writes.
    async fn on_moved_register(&mut self) {
        let [one, other] = ["a", "b"].map(|which| SimKey::from(format!("m{}{which}", self.number)));
        let value = self.value();
        let began = self.history.lock().moment();
        let (source, received, deed) = match self.rng.below(6) {
            0 => (
                &one,
                self.ask(Db(0), &[b"RENAME", &one, &other]).await,
                Deed::Move,
            ),
            1 => (
                &one,
                self.ask(Db(0), &[b"COPY", &one, &other, b"REPLACE"]).await,
                Deed::Copy,
            ),
            2 => {
                let received = self.ask(Db(0), &[b"GET", &other]).await;
                (
                    &other,
                    ClientResult {
                        wrote: None,
                        ..received
                    },
                    Deed::Get(None),
                )
            }
            _ => (
                &one,
                self.ask(Db(0), &[b"SET", &one, &value]).await,
                Deed::Set(value),
            ),
        };
        let deed = if let Deed::Get(_) = deed {
            Deed::Get(bulk(&received.reply))
        } else {
            deed
        };
        self.note(source, began, deed, &received);
    }

    /// Sends `DBSIZE`, `SCAN` or `WAIT`, and checks that `WAIT` does not overcount the replicas that have a write.
    async fn on_everything(&mut self) {
        match self.rng.below(4) {
            0 => drop(self.ask(Db(0), &[b"DBSIZE"]).await),
            1 => drop(self.ask(Db(0), &[b"SCAN", b"0", b"COUNT", b"50"]).await),
            _ => {
                let Some((region, dot)) = self.wrote else {
                    return;
                };
                let (received, had) = self.wait_for(region, dot).await;
                let Reply::Int(said) = received.reply else {
                    return;
                };
                let most = had.len().saturating_sub(1) as i64;
                if said > most && !self.world.config.forgets() {
                    let what = format!(
                        "WAIT says that {said} replicas have {dot} of {region}, at most {most} do"
                    );
                    self.world.oracle.lock().violate(what);
                }
            }
        }
    }

    /// Sends WAIT, and collects the nodes that had the write, or may have had it, at any moment
    /// meanwhile: a former owner may confirm the write and then forget it after handing it over.
    async fn wait_for(&mut self, region: Region, dot: Dot) -> (ClientResult, BTreeSet<usize>) {
        let world = self.world.clone();
        let mut had = world.may_have(region, dot);
        let mut asked = pin!(self.ask(Db(0), &[b"WAIT", b"2", b"200"]));
        loop {
            let received = timeout(MOMENT, &mut asked).await;
            had.extend(world.may_have(region, dot));
            if let Ok(received) = received {
                return (received, had);
            }
        }
    }

    async fn append(&mut self, key: SimKey) {
        let word: Bytes = [&self.value()[..], b";"].concat().into();
        self.send(Db(0), &[b"APPEND", &key, &word], &key, |_| {
            Deed::Append(word.clone())
        })
        .await;
    }

    async fn take_number(&mut self, key: SimKey) {
        let given = |reply: &Reply| match reply {
            Reply::Int(number) => Deed::Number(*number),
            _ => Deed::Add(1),
        };
        self.send(Db(0), &[b"INCR", &key], &key, given).await;
    }

    async fn count(&mut self, key: SimKey) {
        match self.rng.below(4) {
            0 => {
                self.send(Db(0), &[b"DECR", &key], &key, |_| Deed::Add(-1))
                    .await
            }
            1 => {
                self.send(Db(0), &[b"INCRBY", &key, b"10"], &key, |_| Deed::Add(10))
                    .await
            }
            _ => {
                self.send(Db(0), &[b"INCR", &key], &key, |_| Deed::Add(1))
                    .await
            }
        }
    }

    async fn count_and_take(&mut self, key: SimKey) {
        match self.rng.below(8) {
            0 => {
                let taken = |reply: &Reply| match reply {
                    Reply::Nil => Deed::Take(Some(0)),
                    reply => Deed::Take(
                        bulk(reply).and_then(|text| std::str::from_utf8(&text).ok()?.parse().ok()),
                    ),
                };
                self.send(Db(0), &[b"GETDEL", &key], &key, taken).await;
            }
            _ => {
                self.send(Db(0), &[b"INCR", &key], &key, |_| Deed::Add(1))
                    .await
            }
        }
    }

    /// Sends a random command on a key that is always written with a TTL.
    async fn write_for_a_while(&mut self, key: SimKey) {
        let value = self.value();
        let ms = (50 + self.rng.below(1_000)).to_string();
        match self.rng.below(4) {
            0 => {
                self.send(Db(0), &[b"GET", &key], &key, |reply| Deed::Get(bulk(reply)))
                    .await
            }
            1 => {
                self.send(Db(0), &[b"PEXPIRE", &key, ms.as_bytes()], &key, |_| {
                    Deed::Delete
                })
                .await
            }
            2 => {
                self.send(Db(0), &[b"DEL", &key], &key, |_| Deed::Delete)
                    .await
            }
            _ => {
                let args: [&[u8]; 5] = [b"SET", &key, &value, b"PX", ms.as_bytes()];
                self.send(Db(0), &args, &key, |_| Deed::Set(value.clone()))
                    .await;
            }
        }
    }

    /// Sends a random command in the database that is occasionally flushed.
    async fn on_flushed_database(&mut self, key: SimKey) {
        let value = self.value();
        match self.rng.below(6) {
            0 if self.world.config.flushes => self.flush().await,
            0..=2 => {
                self.send(Db(1), &[b"GET", &key], &key, |reply| Deed::Get(bulk(reply)))
                    .await
            }
            _ => {
                self.send(Db(1), &[b"SET", &key, &value], &key, |_| {
                    Deed::Set(value.clone())
                })
                .await
            }
        }
    }

    async fn flush(&mut self) {
        let began = self.history.lock().moment();
        let received = self.ask(Db(1), &[b"FLUSHDB"]).await;
        for key in (0..self.world.config.keys).map(|at| format!("f{at}").into()) {
            self.note(&key, began, Deed::Delete, &received);
        }
    }
}

/// Returns the history entry for a conditional `SET`. After a nil reply, the condition failed and the value was visible briefly
/// at most. After any other reply, the value may have been written.
fn set_unless_declined(reply: &Reply, value: &Bytes) -> Deed {
    match reply {
        Reply::Nil => Deed::Try(value.clone()),
        _ => Deed::Set(value.clone()),
    }
}

fn bulk(reply: &Reply) -> Option<Bytes> {
    match reply {
        Reply::Bulk(bytes) => Some(bytes.clone()),
        _ => None,
    }
}

/// Extracts the causal context and the sibling values from a `DYNAMO.GET` reply.
fn read_context(reply: &Reply) -> Option<(Bytes, BTreeSet<Bytes>)> {
    let field = |map: &Reply, name: &[u8]| match map {
        Reply::Map(pairs) => pairs
            .iter()
            .find(|(key, _)| bulk(key).is_some_and(|key| key == name))
            .map(|(_, value)| value.clone()),
        _ => None,
    };
    let Reply::Array(siblings) = field(reply, b"siblings")? else {
        return None;
    };
    let values = siblings
        .iter()
        .filter_map(|sibling| bulk(&field(sibling, b"value")?));
    Some((bulk(&field(reply, b"context")?)?, values.collect()))
}
