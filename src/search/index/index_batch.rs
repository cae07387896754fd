//! Changes to the rows of the indexes, which are stored together.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::decoded_cache::DecodedCache;
use super::postings::{FieldTerm, Posting, PostingBlock, TermHead, put_change};
use super::row_names::{RowNames, WORDS, after_all, last_but_one_number, last_number, with_number};
use super::vector_lists::{Centroids, ListedField};
use crate::SearchResult;
use crate::indexed::Record;
use redynamo_base::wire::Wire;
use redynamo_model::Fault;
use redynamo_replica::{AcceptedWrites, Replica};
use redynamo_storage::{Change, KeyspaceSnapshot, RowIterator, Space, StoreError};

/// A batch ends after this much work, which takes some milliseconds. Commits of clients wait while it is written.
const FULL_BYTES: usize = 1 << 20;
/// The work for a row, apart from its bytes.
pub(super) const ROW_WORK: usize = 128;
const POSTING_WORK: usize = 16;

pub(super) fn decode_record(raw: Bytes) -> Result<Record, Fault> {
    Record::from_bytes(raw)
        .map_err(|error| Fault::Store(format!("a record of a search index is invalid: {error}")))
}

/// A snapshot with the changes of a batch that is never stored.
struct Preview {
    base: Arc<dyn KeyspaceSnapshot>,
    rows: BTreeMap<Bytes, Option<Bytes>>,
}

impl KeyspaceSnapshot for Preview {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.rows
            .get(key)
            .map_or_else(|| self.base.get(key), |it| Ok(it.clone()))
    }

    fn iter_range(&self, from: &[u8], to: &[u8]) -> RowIterator {
        let changed = self
            .rows
            .range(Bytes::copy_from_slice(from)..)
            .take_while(|it| &it.0[..] < to);
        let mut changed = Vec::from_iter(changed.map(|(row, value)| (row.clone(), value.clone())))
            .into_iter()
            .peekable();
        let mut stored = self.base.iter_range(from, to).peekable();
        Box::new(std::iter::from_fn(move || {
            loop {
                let precedes_stored = |(row, _): &(Bytes, _)| {
                    stored
                        .peek()
                        .is_none_or(|it| it.as_ref().is_ok_and(|it| *row <= it.0))
                };
                let Some((row, value)) = changed.next_if(precedes_stored) else {
                    return stored.next();
                };
                stored.next_if(|it| it.as_ref().is_ok_and(|it| it.0 == row));
                if let Some(value) = value {
                    return Some(Ok((row, value)));
                }
            }
        }))
    }
}

/// The changes of one term's postings.
#[derive(Default)]
struct TermChanges {
    documents: i64,
    encoded: Vec<u8>,
}

pub(super) struct IndexBatch<'a> {
    pub(super) replica: &'a Replica,
    pub(super) cache: &'a DecodedCache,
    /// What the batch changes, if not the store.
    base: Option<Arc<dyn KeyspaceSnapshot>>,
    rows: BTreeMap<Bytes, Option<Bytes>>,
    /// By index and field, and by term. They reach `rows` at the end, so that each head is read and written once.
    terms: BTreeMap<(u64, usize), BTreeMap<Vec<u8>, TermChanges>>,
    pub(super) centroids: BTreeMap<Bytes, Arc<Centroids>>,
    pub(super) overfull_lists: BTreeMap<Bytes, (ListedField, u64)>,
    pub(super) work_bytes: usize,
}

impl<'a> IndexBatch<'a> {
    pub(super) fn new(replica: &'a Replica, cache: &'a DecodedCache) -> Self {
        IndexBatch {
            replica,
            cache,
            base: None,
            rows: BTreeMap::new(),
            terms: BTreeMap::new(),
            centroids: BTreeMap::new(),
            overfull_lists: BTreeMap::new(),
            work_bytes: 0,
        }
    }

    /// Returns a snapshot as it would be after some changes.
    pub(super) fn preview(
        mut self,
        base: Arc<dyn KeyspaceSnapshot>,
        change: impl FnOnce(&mut Self) -> SearchResult<()>,
    ) -> SearchResult<Arc<dyn KeyspaceSnapshot>> {
        self.base = Some(base.clone());
        change(&mut self)?;
        self.write_terms()?;
        Ok(Arc::new(Preview {
            base,
            rows: self.rows,
        }))
    }

    pub(super) fn is_preview(&self) -> bool {
        self.base.is_some()
    }

    pub(super) fn is_full(&self) -> bool {
        self.work_bytes >= FULL_BYTES
    }

    pub(super) fn get(&mut self, row: &[u8]) -> Result<Option<Bytes>, Fault> {
        if let Some(changed) = self.rows.get(row) {
            return Ok(changed.clone());
        }
        self.stored(row)
    }

    /// Returns a row without the changes of the batch.
    fn stored(&mut self, row: &[u8]) -> Result<Option<Bytes>, Fault> {
        let stored = match &self.base {
            Some(snapshot) => snapshot.get(row)?,
            None => self.replica.store().get(Space::Search, row)?,
        };
        self.work_bytes += ROW_WORK + stored.as_ref().map_or(0, Bytes::len);
        Ok(stored)
    }

    pub(super) fn number(&mut self, row: &[u8]) -> Result<u64, Fault> {
        Ok(last_number(&self.get(row)?.unwrap_or_default()))
    }

    /// Returns the rows under a prefix, without the changes of the batch.
    pub(super) fn stored_rows(
        &self,
        prefix: &[u8],
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), Fault>> + use<> {
        let end = after_all(prefix);
        let rows = match &self.base {
            Some(snapshot) => snapshot.iter_range(prefix, &end),
            None => self.replica.store().iter_range(Space::Search, prefix, &end),
        };
        rows.map(|row| Ok(row?))
    }

    pub(super) fn set(&mut self, row: Bytes, value: Option<Bytes>) {
        let work = |value: &Option<Bytes>| ROW_WORK + value.as_ref().map_or(0, Bytes::len);
        let added = work(&value);
        let replaced = self.rows.insert(row, value).as_ref().map_or(0, work);
        self.work_bytes += added.saturating_sub(replaced).max(POSTING_WORK);
    }

    pub(super) fn set_number(&mut self, row: Bytes, number: Option<u64>) {
        self.set(row, number.map(|it| with_number(b"", it)));
    }

    /// Adds to a count, and returns the result. A count of 0 has no row.
    pub(super) fn add(&mut self, row: Bytes, change: i64) -> Result<u64, Fault> {
        let count = self.number(&row)?.saturating_add_signed(change);
        self.set_number(row, Some(count).filter(|it| *it > 0));
        Ok(count)
    }

    /// Gives a cached part a new version, and changes the number that precedes it in its row. With 0, the row is removed.
    pub(super) fn renew_part(
        &mut self,
        names: RowNames,
        row: Bytes,
        change: impl FnOnce(u64) -> u64,
    ) -> Result<u64, Fault> {
        let number = change(last_but_one_number(&self.get(&row)?.unwrap_or_default()));
        let value = with_number(&number.to_be_bytes(), self.add(names.last_version(), 1)?);
        self.set(row, (number != 0).then_some(value));
        Ok(number)
    }

    /// Sets or removes the posting of a document, and adds to the number of the term's documents.
    pub(super) fn set_posting(
        &mut self,
        (names, (field, text)): (RowNames, FieldTerm),
        (id, posting): (u64, Option<Posting>),
        documents: i64,
    ) {
        let terms = self.terms.entry((names.0, field)).or_default();
        let changes = match terms.get_mut(text) {
            Some(known) => known,
            None => {
                self.work_bytes += ROW_WORK + text.len();
                terms.entry(text.to_vec()).or_default()
            }
        };
        self.work_bytes += POSTING_WORK;
        changes.documents += documents;
        put_change(&mut changes.encoded, id, posting);
    }

    fn write_terms(&mut self) -> Result<(), Fault> {
        for ((index, field), terms) in std::mem::take(&mut self.terms) {
            let (names, mut different) = (RowNames(index), 0);
            for (text, changes) in terms {
                different += self.write_term(names, (field, &text), changes)?;
            }
            if field == WORDS {
                self.add(names.different_words(), different)?;
            }
        }
        Ok(())
    }

    /// Returns 1 for a new term, and -1 for one that is gone.
    fn write_term(
        &mut self,
        names: RowNames,
        term: FieldTerm,
        changes: TermChanges,
    ) -> Result<i64, Fault> {
        let row = names.term(term);
        let mut head = TermHead::decode(&self.stored(&row)?.unwrap_or_default());
        let existed = head.documents > 0;
        head.documents = head.documents.saturating_add_signed(changes.documents);
        head.recent.extend(changes.encoded);
        if head.must_spill() {
            let (blocks, had_blocks) = (names.posting_blocks(term), head.has_blocks);
            for (block, changes) in head.changes()? {
                let row = with_number(&blocks, block);
                let stored = if had_blocks { self.get(&row)? } else { None };
                let (was_stored, changed) =
                    (stored.is_some(), PostingBlock::changed(stored, &changes)?);
                if was_stored || changed.is_some() {
                    head.has_blocks = true;
                    self.set(row, changed);
                }
            }
            head.recent.clear();
        }
        self.set(row, (head.documents > 0).then(|| head.encode()));
        Ok(i64::from(head.documents > 0) - i64::from(existed))
    }

    /// Stores the batch. It follows the writes that it describes in the log, so no crash leaves an index ahead of its keys. Returns
    /// the work in bytes.
    pub(super) fn commit(mut self) -> Result<usize, Fault> {
        self.write_terms()?;
        let (acceptance, committer) = (self.replica.write_acceptance(), self.replica.committer());
        if !self.rows.is_empty() {
            acceptance.check_accepts(AcceptedWrites::Removals)?;
            committer.submit(
                self.rows.into_iter().map(|(key, value)| Change {
                    space: Space::Search,
                    is_edit_list: false,
                    key,
                    value,
                }),
                &[],
            )?;
            committer.commit_pending();
        }
        acceptance.check_operational()?;
        for (field, list) in self.overfull_lists.into_values() {
            let mut split = IndexBatch::new(self.replica, self.cache);
            split.split_list(field, list)?;
            self.work_bytes += split.commit()?;
        }
        Ok(self.work_bytes)
    }
}
