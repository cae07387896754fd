//! Takes over the indexes of release 0.4.0, and notices when that release has run on the store again.
//!
//! Such an index has the same records, but a row for each posting, no columns and no lists. Its documents are indexed again in the
//! background, and searches read both kinds of rows meanwhile. Its definition moves from a row `i` to one that 0.4.0 does not know,
//! so after a return that release builds an index of its own.

use super::index_batch::{ROW_WORK, decode_record};
use super::row_names::{
    DEFINITIONS, DISCARDED, DROPPED, RowNames, after_all, last_number, with_number,
};
use super::{LocalIndex, LocalIndexes};
use crate::indexed::Indexed;
use crate::{IndexDefinition, SearchResult};
use redynamo_model::Fault;
use redynamo_storage::Space;

const FORMER_DEFINITIONS: &[u8] = b"i";

impl LocalIndexes {
    /// Adopts the indexes of release 0.4.0. If that has run since this release, ours have missed changes, and are dropped.
    pub(super) fn adopt_former_indexes(&self) -> SearchResult<()> {
        let (log, mut batch) = (self.replica.change_log(), self.batch());
        let rows_under = |prefix| self.rows_under(prefix).collect::<Result<Vec<_>, _>>();
        let (former, own) = (rows_under(FORMER_DEFINITIONS)?, rows_under(DEFINITIONS)?);
        let start = log.unread().start;
        let mut has_run = !former.is_empty() || start > batch.number(DISCARDED)?.max(1);
        for (_, encoded) in &own {
            let prefixes = IndexDefinition::decode(encoded)?.prefixes;
            has_run |= !prefixes.iter().all(|it| log.logs(it));
        }
        if !has_run {
            return Ok(());
        }
        for (name, _) in own {
            let names = RowNames(last_number(&name));
            batch.set(name, None);
            batch.set(with_number(DROPPED, names.0), Some(names.all()));
        }
        for (name, encoded) in former {
            let names = RowNames(last_number(&name));
            batch.set(name, None);
            batch.set(with_number(DEFINITIONS, names.0), Some(encoded));
            batch.set_number(names.unconverted(), Some(0));
        }
        batch.set_number(DISCARDED.into(), Some(start));
        Ok(batch.commit().map(drop)?)
    }

    /// Converts some documents. Returns the work in bytes, which is 0 if there is none.
    pub(super) fn convert(&self, index: &mut LocalIndex) -> SearchResult<usize> {
        let Some(from) = index.unconverted else {
            return Ok(0);
        };
        let (target @ (names, definition), mut batch) =
            ((index.names, &*index.definition), self.batch());
        let mut next = None;
        let (first, end) = (names.record(from), after_all(&names.records()));
        for row in self.replica.store().iter_range(Space::Search, &first, &end) {
            let (name, raw) = row.map_err(Fault::from)?;
            let id = last_number(&name);
            if batch.is_full() {
                next = Some(id);
                break;
            }
            batch.work_bytes += ROW_WORK + raw.len();
            if !batch.is_former(names, id)? {
                continue;
            }
            // That release misread some paths, refused more documents, and folded the case of sort keys differently.
            let key = decode_record(raw)?.key;
            let new = Indexed::read(&self.replica, definition, &key, 0)?;
            batch.put_document(target, &key, (new, 0), true)?;
        }
        batch.set_number(names.unconverted(), next);
        let work = batch.commit()?;
        index.unconverted = next;
        Ok(work)
    }
}
