//! Writes and checks all rows that an index has for one document.

use bytes::Bytes;

use super::LocalIndex;
use super::columns::{DOCUMENTS, entries_in, entry_of, with_entry};
use super::id_set::{IDS_PER_BLOCK, IdSet, split_id};
use super::index_batch::{IndexBatch, decode_record};
use super::postings::{FieldTerm, Posting, PostingBlock, TermHead, terms_of};
use super::row_names::{IDS_PER_CHUNK, RowNames, last_number, with_number};
use super::vector_lists::ListedField;
use crate::SearchResult;
use crate::definition::{FieldType, IndexDefinition};
use crate::indexed::{Indexed, Record};
use redynamo_base::wire::Wire;
use redynamo_model::Fault;

/// The rows of an index, and its definition.
pub(super) type Target<'a> = (RowNames, &'a IndexDefinition);

/// Returns the vector fields, each with whether it has lists.
fn vector_fields((names, definition): Target) -> impl Iterator<Item = (ListedField, bool)> {
    let fields = definition.fields.iter().enumerate();
    fields.filter_map(move |(field, declared)| match declared.kind {
        FieldType::Vector {
            space, algorithm, ..
        } => Some((
            ListedField {
                names,
                field,
                space,
            },
            algorithm != "FLAT",
        )),
        _ => None,
    })
}

fn columns(definition: &IndexDefinition) -> impl Iterator<Item = usize> {
    (0..definition.fields.len()).chain([DOCUMENTS])
}

impl IndexBatch<'_> {
    fn stored_record(
        &mut self,
        names: RowNames,
        key: &[u8],
    ) -> Result<Option<(u64, Record)>, Fault> {
        let Some(id) = self.get(&names.id_of(key))?.map(|it| last_number(&it)) else {
            return Ok(None);
        };
        self.get(&names.record(id))?
            .map(|raw| Ok((id, decode_record(raw)?)))
            .transpose()
    }

    /// Makes the index agree with a key. `stamp` is that of its change, or 0.
    pub(super) fn update_document(
        &mut self,
        index: &LocalIndex,
        key: &Bytes,
        stamp: u64,
    ) -> SearchResult<()> {
        let new = Indexed::read(self.replica, &index.definition, key, 0)?;
        Ok(self.put_document((index.names, &index.definition), key, (new, stamp), false)?)
    }

    /// Replaces the rows of a document, if it has changed or if `is_forced`.
    pub(super) fn put_document(
        &mut self,
        target @ (names, _): Target,
        key: &Bytes,
        (mut new, stamp): (Option<Indexed>, u64),
        is_forced: bool,
    ) -> Result<(), Fault> {
        let (id, old) = self.stored_record(names, key)?.unzip();
        let is_same =
            old.as_ref().map(|it| &it.fingerprint) == new.as_ref().map(|it| &it.record.fingerprint);
        if is_same && !(is_forced && old.is_some()) {
            return self.raise_stamp(target, key, stamp);
        }
        let id = id.map_or_else(|| self.add(names.last_id(), 1), Ok)?;
        if let Some(Indexed { record, .. }) = &mut new {
            let kept = old
                .as_ref()
                .filter(|_| !self.is_preview())
                .map_or(0, |it| it.written.1);
            record.written.1 = kept.max(stamp);
            if let Some(text) = &record.failure {
                let failure = (key.clone(), text.clone()).to_bytes();
                for field in [None, record.failed_field()] {
                    self.set(names.last_failure(field), Some(failure.clone()));
                }
            }
        }
        let record = new.as_ref().map(|it| &it.record);
        if old.is_none() || new.is_none() {
            self.set_number(names.id_of(key), record.and(Some(id)));
        }
        self.set(names.record(id), record.map(Wire::to_bytes));
        let is_former = old.is_some() && self.is_former(names, id)?;
        self.replace_postings((names, id), [old.as_ref(), record], is_former);
        self.replace_entries((target, id), [old.as_ref().filter(|_| !is_former), record])?;
        for (record, sign) in [(old.as_ref(), -1), (record, 1)]
            .into_iter()
            .filter_map(|(it, sign)| Some((it?, sign)))
        {
            let (has_failed, partition) = (
                record.failure.is_some(),
                self.replica.partitions().of_key(key),
            );
            self.add(names.documents_in(partition, has_failed), sign)?;
            if let Some(field) = record.failed_field() {
                self.add(names.failures_by_field(partition, field), sign)?;
            }
            self.add(names.documents(), if has_failed { 0 } else { sign })?;
            self.add(names.total_length(), sign * record.length.cast_signed())?;
        }
        for (field, has_lists) in vector_fields(target) {
            let vectors = new.as_ref().and_then(|it| it.vectors_of(field.field));
            let has_changed = self.replace_vectors(field, id, vectors)?;
            if has_lists && (has_changed || is_former) {
                self.list_vectors(field, id, vectors.map_or(&[], |it| it))?;
            }
        }
        Ok(())
    }

    /// Records the stamp of a change that is already indexed, by a sweep or along with an earlier change.
    pub(super) fn raise_stamp(
        &mut self,
        target @ (names, _): Target,
        key: &[u8],
        stamp: u64,
    ) -> Result<(), Fault> {
        if stamp > 0
            && let Some((id, old)) = self.stored_record(names, key)?
            && old.written.1 < stamp
        {
            let mut new = old.clone();
            new.written.1 = stamp;
            self.set(names.record(id), Some(new.to_bytes()));
            let has_entries = !self.is_former(names, id)?;
            let records = [&old, &new].map(|it| has_entries.then_some(it));
            self.replace_entries((target, id), records)?;
        }
        Ok(())
    }

    fn entry(&mut self, names: RowNames, column: usize, id: u64) -> Result<Bytes, Fault> {
        let chunk = self.get(&names.column(column, id / IDS_PER_CHUNK))?;
        let (chunk, slot) = (chunk.unwrap_or_default(), (id % IDS_PER_CHUNK) as usize);
        let found = entries_in(&chunk).find(|it| it.0 == slot);
        Ok(found.map_or_else(Bytes::new, |it| chunk.slice_ref(it.1)))
    }

    /// Returns whether a stored document has the rows of release 0.4.0.
    pub(super) fn is_former(&mut self, names: RowNames, id: u64) -> Result<bool, Fault> {
        Ok(self.entry(names, DOCUMENTS, id)?.is_empty())
    }

    fn replace_entries(
        &mut self,
        ((names, definition), id): (Target, u64),
        records: [Option<&Record>; 2],
    ) -> Result<(), Fault> {
        let index = (definition, self.replica.partitions());
        for column in columns(definition) {
            let entry = |it: Option<&Record>| it.map(|record| entry_of(record, column, index));
            let [old, new] = records.map(|it| entry(it).unwrap_or_default());
            if old != new {
                let row = names.column(column, id / IDS_PER_CHUNK);
                let chunk = self.get(&row)?.unwrap_or_default();
                self.set(row, with_entry(&chunk, (id % IDS_PER_CHUNK) as usize, &new));
            }
        }
        let [old, new] = records.map(|it| u64::from(it.is_some()));
        let row = with_number(&names.blocks(), id / IDS_PER_BLOCK);
        // Unconverted documents are not counted, but their block must keep a version.
        let least = u64::from(new == 0 && self.get(&names.unconverted())?.is_some());
        self.renew_part(names, row, |it| (it + new).saturating_sub(old).max(least))?;
        Ok(())
    }

    /// Returns whether the vectors have changed.
    fn replace_vectors(
        &mut self,
        ListedField { names, field, .. }: ListedField,
        id: u64,
        vectors: Option<&Bytes>,
    ) -> Result<bool, Fault> {
        if self.get(&names.vectors(field, id))?.as_ref() == vectors {
            return Ok(false);
        }
        self.set(names.vectors(field, id), vectors.cloned());
        let chunk = with_number(&names.chunks(field), id / IDS_PER_CHUNK);
        let slot = id % IDS_PER_CHUNK;
        let change = |ids: u64| ids & !(1 << slot) | u64::from(vectors.is_some()) << slot;
        self.renew_part(names, chunk, change).map(|_| true)
    }

    fn replace_postings(
        &mut self,
        (names, id): (RowNames, u64),
        records: [Option<&Record>; 2],
        is_former: bool,
    ) {
        let [old, new] = records.map(|it| it.map(terms_of).unwrap_or_default());
        for (term, _) in &old {
            if is_former {
                self.set(with_number(&names.single_postings(*term), id), None);
            }
            if new.binary_search_by_key(term, |it| it.0).is_err() {
                self.set_posting((names, *term), (id, None), -1);
            }
        }
        for (term, posting) in new {
            let known = old.binary_search_by_key(&term, |it| it.0).ok();
            if is_former || known.is_none_or(|at| old[at].1 != posting) {
                self.set_posting((names, term), (id, Some(posting)), known.is_none().into());
            }
        }
        let numbers = |it: Option<&Record>| it.map(|record| names.postings_of_numbers(id, record));
        let [old, new] = records.map(|it| numbers(it).unwrap_or_default());
        for (these, others, value) in [(&old, &new, None), (&new, &old, Some(Bytes::new()))] {
            for row in these.iter().filter(|it| others.binary_search(it).is_err()) {
                self.set(row.clone(), value.clone());
            }
        }
    }

    fn posting(
        &mut self,
        names: RowNames,
        term: FieldTerm,
        id: u64,
    ) -> Result<Option<Posting>, Fault> {
        let head = TermHead::decode(&self.get(&names.term(term))?.unwrap_or_default());
        let ((block, place), mut found) = (split_id(id), None);
        if let Some(recent) = head.changes()?.get(&block).and_then(|it| it.get(&place)) {
            return Ok(*recent);
        }
        let row = with_number(&names.posting_blocks(term), block);
        if let Some(stored) = self.get(&row)?.filter(|_| head.has_blocks) {
            let among = IdSet::from_iter([place]);
            PostingBlock::decode(stored)?.visit(&among, |_, it| found = Some(it));
        }
        Ok(found)
    }

    /// Returns whether the index has all rows that `due` calls for.
    pub(super) fn holds(
        &mut self,
        target @ (names, definition): Target,
        key: &[u8],
        due: Option<&Indexed>,
    ) -> Result<bool, Fault> {
        let (id, mut stored, due) = match (self.stored_record(names, key)?, due) {
            (Some((id, stored)), Some(due)) => (id, stored, due),
            (stored, due) => return Ok(stored.is_none() && due.is_none()),
        };
        let mut holds = self.number(&with_number(&names.blocks(), id / IDS_PER_BLOCK))? > 0;
        for column in columns(definition) {
            let due = entry_of(&stored, column, (definition, self.replica.partitions()));
            holds &= self.entry(names, column, id)? == due;
        }
        // A deadline of a field is only a lower bound, which is raised without a write.
        (stored.written, stored.deadline) = (due.record.written, due.record.deadline);
        holds &= stored == due.record;
        for (term, due) in terms_of(&stored) {
            holds &= self
                .posting(names, term, id)?
                .is_some_and(|it| it.stands_for(due));
        }
        for row in names.postings_of_numbers(id, &stored) {
            holds &= self.get(&row)?.is_some();
        }
        for (field, has_lists) in vector_fields(target) {
            let vectors = due.vectors_of(field.field);
            holds &= self.get(&names.vectors(field.field, id))?.as_ref() == vectors;
            holds &= !has_lists || self.has_listed(field, id, vectors.map_or(&[], |it| it))?;
        }
        Ok(holds)
    }
}
