//! Keeps a script or transaction from writing on the strength of an outdated search.
//!
//! A search holds no locks. So a step that searches and writes documents commits only if its *basis* is as it was before its searches
//! were asked: the documents that it has found and changes, and a key that each such step writes. By that key these steps run one
//! after the other, also if they have found nothing.

use std::collections::BTreeSet;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use redynamo_base::id::Db;
use redynamo_base::kind::Kind;
use redynamo_causality::expiry::Deadline;
use redynamo_model::{Draft, Fault, RowSource, Ttl};
use redynamo_replica::{INDEXED_DB, fingerprint};
use redynamo_resp::Reply;

const TURN_KEY: &[u8] = b"searching";

#[derive(Default)]
pub(super) struct SearchBasis {
    /// The hashes of the bases that evaluations have seen.
    seen: BTreeSet<u128>,
    /// Only searches that were asked since this number has last changed may be used.
    pub(super) generation: usize,
    /// The stored documents that the searches of this evaluation have returned. `None` before the first search.
    found: Option<BTreeSet<Bytes>>,
}

/// Adds the keys of the results in a reply, which RESP3 names.
fn add_keys(reply: &Reply, keys: &mut BTreeSet<Bytes>) {
    match reply {
        Reply::ByProtocol(both) => add_keys(&both[1], keys),
        Reply::Array(items) => items.iter().for_each(|it| add_keys(it, keys)),
        Reply::Map(pairs) => {
            for pair in pairs {
                match pair {
                    (Reply::Simple(name), Reply::Bulk(key)) if name == "id" => {
                        _ = keys.insert(key.clone())
                    }
                    (Reply::Bulk(name), Reply::Bulk(key)) if name == "__key" => {
                        _ = keys.insert(key.clone())
                    }
                    (_, value) => add_keys(value, keys),
                }
            }
        }
        _ => {}
    }
}

impl SearchBasis {
    pub(super) fn begin_evaluation(&mut self) {
        self.found = None;
    }

    pub(super) fn add_reply(&mut self, reply: &Reply, draft: &Draft) {
        let mut keys = BTreeSet::new();
        add_keys(reply, &mut keys);
        // The search has seen the step's own version of these.
        for own in draft.working_set().changes_in(INDEXED_DB).1 {
            keys.remove(&own);
        }
        self.found.get_or_insert_default().extend(keys);
    }

    /// Returns whether the evaluation may commit. If not, its searches must be asked again.
    pub(super) fn confirm(&mut self, draft: &mut Draft) -> Result<bool, Fault> {
        let Some(found) = &self.found else {
            return Ok(true);
        };
        let (mut basis, now) = (Xxh3::new(), draft.now());
        let (mut writes_documents, mut are_all_there) = (false, true);
        for key in draft.working_set().changes_in(INDEXED_DB).1 {
            draft.in_database(INDEXED_DB, |draft| {
                if found.contains(&key) {
                    let version = fingerprint(&*draft.stored_head(&key)?, now, 0);
                    basis.update(&version);
                    are_all_there &= !version.is_empty();
                    writes_documents = true;
                }
                writes_documents |= matches!(draft.kind(&key)?, Some(Kind::Hash | Kind::Json));
                Ok::<_, Fault>(())
            })?;
        }
        if !writes_documents {
            return Ok(true);
        }
        draft.in_database(Db::OWN, |draft| {
            basis.update(&fingerprint(&*draft.head_cell(TURN_KEY)?, now, 0));
            draft.set(TURN_KEY, Bytes::new(), Ttl::Set(Deadline::Never))
        })?;
        // An evaluation that lacks rows is repeated anyway, and has not seen the basis.
        let holds =
            draft.missing_row_count() > 0 || !self.seen.insert(basis.digest128()) && are_all_there;
        self.generation += usize::from(!holds);
        Ok(holds)
    }
}
