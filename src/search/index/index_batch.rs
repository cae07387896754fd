//! Changes to the rows of the indexes, which are stored together.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::LocalIndex;
use super::row_names::{IDS_PER_CHUNK, RowNames, last_number, with_number};
use super::snapshot_reader::decode_record;
use crate::SearchResult;
use crate::definition::FieldType;
use crate::indexed::{Indexed, Record};
use crate::query::Scope;
use redynamo_base::wire::Wire;
use redynamo_model::Fault;
use redynamo_replica::{AcceptedWrites, Replica};
use redynamo_storage::{Change, Space};

/// A batch ends after this much work, which takes some milliseconds. Commits of clients wait while it is written.
const FULL_BYTES: usize = 512 << 10;
/// The work for a row, apart from its bytes.
pub(super) const ROW_WORK: usize = 128;

pub(super) struct IndexBatch<'a> {
    pub(super) replica: &'a Replica,
    rows: BTreeMap<Bytes, Option<Bytes>>,
    pub(super) work_bytes: usize,
}

impl<'a> IndexBatch<'a> {
    pub(super) fn new(replica: &'a Replica) -> Self {
        IndexBatch {
            replica,
            rows: BTreeMap::new(),
            work_bytes: 0,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.work_bytes >= FULL_BYTES
    }

    pub(super) fn get(&mut self, row: &[u8]) -> Result<Option<Bytes>, Fault> {
        if let Some(changed) = self.rows.get(row) {
            return Ok(changed.clone());
        }
        let stored = self.replica.store().get(Space::Search, row)?;
        self.work_bytes += ROW_WORK + stored.as_ref().map_or(0, Bytes::len);
        Ok(stored)
    }

    pub(super) fn set(&mut self, row: Bytes, value: Option<Bytes>) {
        self.work_bytes += ROW_WORK + value.as_ref().map_or(0, Bytes::len);
        self.rows.insert(row, value);
    }

    pub(super) fn set_number(&mut self, row: Bytes, number: Option<u64>) {
        self.set(row, number.map(|it| with_number(b"", it)));
    }

    /// Adds to a count, and returns the result. A count of 0 has no row.
    pub(super) fn add(&mut self, row: Bytes, change: i64) -> Result<u64, Fault> {
        let count = last_number(&self.get(&row)?.unwrap_or_default()).saturating_add_signed(change);
        self.set_number(row, Some(count).filter(|it| *it > 0));
        Ok(count)
    }

    /// Stores the batch. It follows the writes that it describes in the log, so no crash leaves an index ahead of its keys.
    pub(super) fn commit(self) -> Result<usize, Fault> {
        let (acceptance, committer) = (self.replica.write_acceptance(), self.replica.committer());
        if !self.rows.is_empty() {
            acceptance.check_accepts(AcceptedWrites::Removals)?;
            committer.submit(
                self.rows.into_iter().map(|(key, value)| Change {
                    space: Space::Search,
                    key,
                    value,
                }),
                &[],
            )?;
            committer.commit_pending();
        }
        acceptance.check_operational().map(|()| self.work_bytes)
    }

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
        let names = index.names;
        let (id, old) = self.stored_record(names, key)?.unzip();
        let mut new = Indexed::read(self.replica, &index.definition, key, 0)?;
        if old.as_ref().map(|it| &it.fingerprint) == new.as_ref().map(|it| &it.record.fingerprint) {
            return Ok(self.raise_stamp(names, key, stamp)?);
        }
        let id = id.map_or_else(|| self.add(names.last_id(), 1), Ok)?;
        if let Some(Indexed { record, .. }) = &mut new {
            record.written.1 = old.as_ref().map_or(0, |it| it.written.1).max(stamp);
            if let Some(text) = &record.failure {
                self.set(
                    names.last_failure(),
                    Some((key.clone(), text.clone()).to_bytes()),
                );
            }
        }
        let record = new.as_ref().map(|it| &it.record);
        if old.is_none() || new.is_none() {
            self.set_number(names.id_of(key), record.and(Some(id)));
        }
        self.set(names.record(id), record.map(Wire::to_bytes));
        self.replace_postings(names, id, [old.as_ref(), record])?;
        for (record, sign) in [(old.as_ref(), -1), (record, 1)]
            .into_iter()
            .filter_map(|(it, sign)| Some((it?, sign)))
        {
            let has_failed = record.failure.is_some();
            self.add(
                names.documents_in(self.replica.partitions().of_key(key), has_failed),
                sign,
            )?;
            self.add(names.documents(), if has_failed { 0 } else { sign })?;
            self.add(names.total_length(), sign * record.length.cast_signed())?;
        }
        for (field, declared) in index.definition.fields.iter().enumerate() {
            if matches!(declared.kind, FieldType::Vector { .. }) {
                self.replace_vectors(
                    names,
                    (field, id),
                    new.as_ref().and_then(|it| it.vectors_of(field)),
                )?;
            }
        }
        Ok(())
    }

    /// Records the stamp of a change that is already indexed, by a sweep or along with an earlier change.
    pub(super) fn raise_stamp(
        &mut self,
        names: RowNames,
        key: &[u8],
        stamp: u64,
    ) -> Result<(), Fault> {
        if stamp > 0
            && let Some((id, mut record)) = self.stored_record(names, key)?
            && record.written.1 < stamp
        {
            record.written.1 = stamp;
            self.set(names.record(id), Some(record.to_bytes()));
        }
        Ok(())
    }

    fn replace_vectors(
        &mut self,
        names: RowNames,
        (field, id): (usize, u64),
        vectors: Option<&Bytes>,
    ) -> Result<(), Fault> {
        if self.get(&names.vectors(field, id))?.as_ref() == vectors {
            return Ok(());
        }
        self.set(names.vectors(field, id), vectors.cloned());
        let (chunk, bit) = (
            with_number(&names.chunks(field), id / IDS_PER_CHUNK),
            1 << (id % IDS_PER_CHUNK),
        );
        let ids = last_number(
            self.get(&chunk)?
                .unwrap_or_default()
                .get(..8)
                .unwrap_or_default(),
        );
        let ids = if vectors.is_some() {
            ids | bit
        } else {
            ids & !bit
        };
        let version = self.add(names.last_version(), 1)?;
        self.set(
            chunk,
            (ids != 0).then(|| with_number(&ids.to_be_bytes(), version)),
        );
        Ok(())
    }

    fn replace_postings(
        &mut self,
        names: RowNames,
        id: u64,
        records: [Option<&Record>; 2],
    ) -> Result<(), Fault> {
        let [old, new] =
            records.map(|it| it.map_or_else(Vec::new, |record| names.postings_of(id, record)));
        let words = names.term(Scope::Text(0), b"");
        for (these, others, sign) in [(&old, &new, -1), (&new, &old, 1)] {
            for (posting, count) in these.iter().filter(|it| others.binary_search(it).is_err()) {
                self.set(posting.clone(), (sign > 0).then(Bytes::new));
                if let Some(count) = count
                    && self.add(count.clone(), sign)? == u64::from(sign > 0)
                    && count.starts_with(&words)
                {
                    self.add(names.different_words(), sign)?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether the index has all rows that `due` calls for.
    pub(super) fn holds(
        &mut self,
        names: RowNames,
        key: &[u8],
        due: Option<&Indexed>,
    ) -> Result<bool, Fault> {
        let (id, mut stored, due) = match (self.stored_record(names, key)?, due) {
            (Some((id, stored)), Some(due)) => (id, stored, due),
            (stored, due) => return Ok(stored.is_none() && due.is_none()),
        };
        // A deadline of a field is only a lower bound, which is raised without a write.
        (stored.written, stored.deadline) = (due.record.written, due.record.deadline);
        let mut holds = stored == due.record;
        for row in names
            .postings_of(id, &stored)
            .into_iter()
            .flat_map(|(posting, count)| [Some(posting), count])
            .flatten()
        {
            holds &= self.get(&row)?.is_some();
        }
        for (field, vectors) in &due.vectors {
            holds &= self.get(&names.vectors(*field, id))?.as_ref() == Some(vectors);
        }
        Ok(holds)
    }
}
