//! Evicts keys. Each is deleted by an internal command, so it is locked, replicated and watched as with `DEL`.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::task::yield_now;

use super::Executor;
use redynamo_base::metrics;
use redynamo_commands::core::kind;
use redynamo_commands::core::notify::Events;
use redynamo_commands::core::session::Quorum;
use redynamo_commands::core::spec::{Group, Handler, Keys, Spec};
use redynamo_commands::{Answer, Call};
use redynamo_model::Draft;
use redynamo_model::key_reader::last_write_ms;
use redynamo_replica::Victim;
use redynamo_replication::{Task, arguments};
use redynamo_resp::Reply;

/// The number of deletions to start before yielding to other tasks.
const DELETIONS_PER_YIELD: usize = 128;

pub(super) static EVICT: Spec = Spec::new(
    ".EVICT",
    "key written volatile",
    Group::Dynamo,
    Handler::Write(evict_key_if_unchanged),
)
.arity(4)
.no_touch()
.events(Events::Evicts)
.kind(kind::merges)
.keys(Keys::FIRST);

/// Evicts a key. Replies 1 on success, and 0 if the key was gone or had expired. Replies nil and keeps the key if it was written,
/// or its TTL was removed, after it was chosen for eviction.
fn evict_key_if_unchanged(call: &Call, draft: &mut Draft) -> Answer {
    let (key, written, is_volatile) = (call.arg(1), call.int(2)?, call.int(3)? != 0);
    let Some(deadline) = draft.deadline(key)? else {
        draft.delete_expired(key, |_| true)?;
        return Ok(Reply::Int(0));
    };
    let head = draft.head_cell(key)?;
    if last_write_ms(&head) > Some(written.unsigned_abs()) || is_volatile && deadline.ms().is_none()
    {
        return Ok(Reply::Nil);
    }
    Ok(Reply::Int(draft.remove(key)?.into()))
}

impl Executor {
    /// Evicts `victims`, and returns whether at least one of them no longer exists. Unless `even_if_rewritten` is set, skips keys
    /// that were written after they were chosen for eviction.
    pub async fn try_evict_keys(
        self: &Arc<Self>,
        victims: &[Victim],
        even_if_rewritten: bool,
    ) -> bool {
        let number = |number: i64| Bytes::from(number.to_string());
        let mut deletions = Vec::with_capacity(victims.len());
        for some in victims.chunks(DELETIONS_PER_YIELD) {
            for victim in some {
                let written = if even_if_rewritten {
                    i64::MAX
                } else {
                    victim.written_ms.cast_signed()
                };
                let args = arguments([
                    EVICT.name.into(),
                    victim.key.clone(),
                    number(written),
                    number(victim.needs_expiry.into()),
                ]);
                let task = Task::new(&EVICT, args, victim.db, Quorum::PLAIN);
                deletions.push(self.await_finished(self.start(task)));
            }
            yield_now().await;
        }
        let mut is_any_gone = false;
        for (finished, victim) in join_all(deletions).await.into_iter().zip(victims) {
            if let Reply::Int(evicted) = finished.reply {
                metrics::EVICTED_KEYS.add(evicted.unsigned_abs());
                self.replica().access_stats().forget(victim.db, &victim.key);
                is_any_gone = true;
            }
        }
        is_any_gone
    }
}
