//! The hash workload: clients write and remove fields, and expire fields or whole hashes.
//!
//! Every field is written once. An acknowledged field must remain until it is removed or expires, and must not reappear
//! afterwards.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::sleep;

use super::clients::{ClientResult, SimClient};
use super::history::{Deed, Outcome, SimKey};
use redynamo_base::id::Db;
use redynamo_resp::Reply;

impl SimClient {
    pub(super) async fn on_fields(&mut self, key: SimKey) {
        let field = self.value();
        let ms = 20 + self.rng.below(400);
        match self.rng.below(16) {
            0..=6 => {
                let began = self.history.lock().moment();
                let received = self.ask(Db(0), &[b"HSET", &key, &field, b"1"]).await;
                if received.reply == Reply::Int(0) {
                    let what =
                        format!("{}: HSET found its new field {field:?}", key.escape_ascii());
                    self.world.oracle.lock().violate(what);
                }
                self.note(&key, began, Deed::Join(field), &received);
            }
            7..=8 => {
                let began = self.history.lock().moment();
                let ms = ms.to_string();
                let set: [&[u8]; 8] = [
                    b"HSETEX",
                    &key,
                    b"PX",
                    ms.as_bytes(),
                    b"FIELDS",
                    b"1",
                    &field,
                    b"1",
                ];
                let received = self.ask(Db(0), &set).await;
                self.note(&key, began, Deed::Join(field.clone()), &received);
                // The field will expire, so also record its removal in the history.
                let later = self.history.lock().moment();
                self.note(&key, later, Deed::Leave([field].into()), &received);
            }
            9..=12 => self.remove_field(key, ms).await,
            13 => {
                self.send(Db(0), &[b"DEL", &key], &key, |_| Deed::Delete)
                    .await
            }
            14 => self.end_hash(key, ms).await,
            _ => drop(self.ask(Db(0), &[b"HGETALL", &key]).await),
        }
    }

    /// Removes a field that `HRANDFIELD` names, or makes it expire.
    async fn remove_field(&mut self, key: SimKey, ms: u64) {
        let Reply::Bulk(field) = self.ask(Db(0), &[b"HRANDFIELD", &key]).await.reply else {
            return;
        };
        let ms = ms.to_string();
        let args: &[&[u8]] = match self.rng.below(3) {
            0 => &[b"HDEL", &key, &field],
            1 => &[b"HGETDEL", &key, b"FIELDS", b"1", &field],
            _ => &[b"HPEXPIRE", &key, ms.as_bytes(), b"FIELDS", b"1", &field],
        };
        let removed = |reply: &Reply| {
            let nothing = [
                Reply::Int(0),
                Reply::array([Reply::Nil]),
                Reply::array([Reply::Int(-2)]),
            ];
            Deed::Leave(if nothing.contains(reply) {
                BTreeSet::new()
            } else {
                [field.clone()].into()
            })
        };
        self.send(Db(0), args, &key, removed).await;
    }

    /// Sets a TTL on a hash and waits for it to expire. Fields written meanwhile expire too.
    async fn end_hash(&mut self, key: SimKey, ms: u64) {
        let began = self.history.lock().moment();
        let received = self
            .ask(Db(0), &[b"PEXPIRE", &key, ms.to_string().as_bytes()])
            .await;
        sleep(Duration::from_millis(ms + 1)).await;
        // With clock skew the hash may not have expired yet, so record the outcome as unknown.
        let unsure = received.outcome == Outcome::Done && self.world.config.faults.skew_ms > 0;
        let outcome = if unsure {
            Outcome::Unknown
        } else {
            received.outcome
        };
        self.note(
            &key,
            began,
            Deed::Delete,
            &ClientResult {
                outcome,
                ..received
            },
        );
    }
}
