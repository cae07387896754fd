//! The coordinator's side of `WATCH`: begins [watches](crate::replica::Watches), copies them to the other owners, and keeps writes
//! that change nothing visible from ending them.
//!
//! Adding an existing member gives it a new dot, so that it survives a concurrent removal, and deliveries to a group write rows
//! of the stream. Redis sees no change in either, so the coordinator cancels such writes in the key's offset. The other owners do
//! not, so after a failover they count as changes.

use std::sync::Arc;

use bytes::Bytes;

use crate::base::kind::Kind;
use crate::cluster::WATCHES;
use crate::commands::events::{has_changed_nothing, may_change_nothing};
use crate::commands::{Answer, Call};
use crate::model::intent::KeyId;
use crate::model::key_reader::kind_of_head;
use crate::model::{Became, Draft, KeySet, RowKey, View};
use crate::peer::{Request, StepRequest};
use crate::replica::fingerprint;
use crate::replication::CoordinatorCore;
use crate::resp::Reply;
use crate::ring::Token;

/// Takes the fingerprints of watched keys.
pub(in crate::replication) struct Watched {
    core: Arc<CoordinatorCore>,
}

impl Watched {
    pub(in crate::replication) fn new(core: &Arc<CoordinatorCore>) -> Arc<Watched> {
        Arc::new(Watched { core: core.clone() })
    }

    /// Returns the offset of the key with this head row; 0 if it is not watched.
    pub(crate) fn digest_offset(&self, head: &Bytes) -> u128 {
        let watches = self.core.replica.watches();
        let key = KeyId::of_row(head).filter(|_| watches.any());
        key.and_then(|key| watches.offset(key)).unwrap_or(0)
    }

    /// `.SEEN key`: watches a key that this node coordinates, and returns its fingerprint.
    pub(crate) fn see(&self, call: &Call, view: &mut View) -> Answer {
        let (key, db, now) = (call.arg(1), view.db(), view.now());
        let cell = view.cell(key)?;
        if kind_of_head(&cell, now) == Some(Kind::Text) {
            return Ok(Reply::Bulk(fingerprint(&cell, now, 0)));
        }
        // A node of 0.3.0 that evaluates the `EXEC` would take the offset of an absent key for a change, at every try.
        let members = self.core.view.load();
        let fresh = if members.all_can(WATCHES) {
            1 << 64 | u128::from(self.core.env.random())
        } else {
            0
        };
        let id = KeyId(db, Token::of(key));
        let offset = self.core.replica.watches().begin(id, &cell, now, fresh);
        if offset == fresh && fresh != 0 && !members.is_alone() {
            self.copy_to_owners(id, RowKey::head(db, key));
        }
        Ok(Reply::Bulk(fingerprint(&cell, now, offset)))
    }

    /// Sends a new watch to the key's other owners. This needs a task of its own, because the caller holds the region's lock.
    fn copy_to_owners(&self, key: KeyId, head: Bytes) {
        let core = self.core.clone();
        self.core.env.spawn(Box::pin(async move {
            let (replica, region) = (&core.replica, key.region(core.replica.partitions()));
            if replica.is_held(region, &KeySet::all) {
                return;
            }
            // Read the clock first: a watch that still exists afterwards has seen all writes in it.
            let clock = replica.clock(region);
            if let Some(offset) = replica.watches().offset(key) {
                let request = Request::Step(Box::new(StepRequest::Watch {
                    head,
                    offset,
                    clock,
                }));
                for peer in core.view.load().live_holders(region) {
                    drop(core.env.call(peer, &request));
                }
            }
        }));
    }

    /// Returns whether a command may rewrite a watched key without changing its visible value. If so, call
    /// [`Watched::note_no_op`] afterwards, so that `WATCH` does not see the rewrite as a change.
    pub(crate) fn may_be_no_op(&self, call: &Call, draft: &Draft) -> bool {
        let watches = self.core.replica.watches();
        let is_watched = |key: &Bytes| watches.offset(KeyId(draft.db(), Token::of(key))).is_some();
        watches.any() && may_change_nothing(call.spec) && call.keys().any(is_watched)
    }

    /// Keeps writes without a visible effect from aborting a `WATCH`: for each watched key that was so rewritten since the
    /// draft's savepoint, records a correction that cancels the change of its digest. Also appends the corrections to `noted`,
    /// for rollback.
    pub(crate) fn note_no_op(&self, call: &Call, draft: &Draft, noted: &mut Vec<(Bytes, u128)>) {
        let replica = &self.core.replica;
        let is_unchanged = |became: &Became| has_changed_nothing(call.spec, became, draft.now());
        for became in draft
            .working_set()
            .changed_since()
            .into_iter()
            .filter(is_unchanged)
        {
            let hash = |row, cell| replica.row_hash(row, cell);
            let by = became.rows.iter().fold(0, |by, (row, before, after)| {
                by ^ hash(row, before) ^ hash(row, after)
            });
            replica.watches().toggle_offset(&became.head, by);
            noted.push((became.head, by));
        }
    }
}
