//! `ACL LOG`: this node's recent denials. Identical denials in close succession share one entry.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::core::call::int_reply;
use crate::core::denial::{CallSite, Denial};
use crate::core::facts::ClientFacts;
use crate::node::client_list::line;
use redynamo_resp::Reply;

/// How many recent entries are searched for an identical denial to merge with, and their maximum age, as in Redis.
const JOINED_AMONG: usize = 10;
const JOINED_WITHIN_MS: u64 = 60_000;

/// The entries of `ACL LOG`.
#[derive(Default)]
pub struct DenialLog(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    latest_first: VecDeque<Entry>,
    next_id: u64,
}

struct Entry {
    /// The denial's `ACL LOG` fields: reason, context, object and user name.
    what: [Bytes; 4],
    id: u64,
    count: u64,
    client: String,
    first_ms: u64,
    last_ms: u64,
}

impl DenialLog {
    /// Records a denial for `user`, keeping at most `limit` entries.
    pub fn add(
        &self,
        denial: &Denial,
        context: CallSite,
        user: &[u8],
        client: &ClientFacts,
        now_ms: u64,
        limit: usize,
    ) {
        let context = match context {
            CallSite::TopLevel => "toplevel",
            CallSite::Queued | CallSite::Exec => "multi",
            CallSite::Script => "lua",
        };
        let what = [
            denial.reason.word().into(),
            context.into(),
            denial.object.clone(),
            Bytes::copy_from_slice(user),
        ];
        let client = line(client).trim_end_matches('\n').to_owned();
        let entries = &mut *self.0.lock();
        let latest_first = &mut entries.latest_first;
        let joins = |entry: &Entry| {
            entry.what == what && entry.last_ms.abs_diff(now_ms) <= JOINED_WITHIN_MS
        };
        let joined = latest_first.iter().take(JOINED_AMONG).position(joins);
        let (id, count, first_ms) = match joined.and_then(|at| latest_first.remove(at)) {
            Some(earlier) => (earlier.id, earlier.count + 1, earlier.first_ms),
            None => {
                entries.next_id += 1;
                (entries.next_id - 1, 1, now_ms)
            }
        };
        latest_first.push_front(Entry {
            what,
            id,
            count,
            client,
            first_ms,
            last_ms: now_ms,
        });
        latest_first.truncate(limit);
    }

    pub(super) fn clear(&self) {
        self.0.lock().latest_first.clear();
    }

    pub(super) fn latest(&self, count: usize, now_ms: u64) -> Reply {
        Reply::array(self.0.lock().latest_first.iter().take(count).map(|entry| {
            let [reason, context, object, user] = entry.what.clone().map(Reply::Bulk);
            let age_ms = now_ms.saturating_sub(entry.last_ms);
            Reply::map([
                ("count", int_reply(entry.count)),
                ("reason", reason),
                ("context", context),
                ("object", object),
                ("username", user),
                ("age-seconds", Reply::Double(age_ms as f64 / 1000.0)),
                ("client-info", Reply::bulk(entry.client.clone())),
                ("entry-id", int_reply(entry.id)),
                ("timestamp-created", int_reply(entry.first_ms)),
                ("timestamp-last-updated", int_reply(entry.last_ms)),
            ])
        }))
    }
}
