//! Columns: one value of all documents side by side, so that a query filters, sorts and groups without reading records.
//!
//! Each field has a column, and [`DOCUMENTS`] has what else a query needs of each document. A row holds the entries of a chunk of
//! ids, so that a change rewrites little. Each entry follows its slot and its size, of one byte each. A query decodes a whole block.

use bytes::Bytes;

use super::id_set::{IDS_PER_BLOCK, IdSet};
use super::row_names::invalid_row;
use crate::datum::Datum;
use crate::definition::{FieldType, IndexDefinition};
use crate::indexed::{MAX_SORT_KEY_BYTES, Record};
use redynamo_base::id::Partition;
use redynamo_base::wire::{Wire, wire};
use redynamo_model::Fault;
use redynamo_ring::Partitions;

pub(super) const DOCUMENTS: usize = 0xffff;

/// The first byte of a field's entry. A document that lacks the field has no entry.
const NUMBER: u8 = 1;
const TEXT: u8 = 2;
/// Only the record tells the value.
const UNKNOWN: u8 = 3;

struct DocumentEntry {
    partition: Partition,
    has_failed: bool,
    written: (u64, u64),
    length: u64,
    /// `None` for 1.
    score: Option<f64>,
    deadline: Option<u64>,
}

wire!(struct DocumentEntry { partition, has_failed, written, length, score, deadline });

/// Returns the entry of a document in a column, which is empty if it has none.
pub(super) fn entry_of(
    record: &Record,
    column: usize,
    (index, partitions): (&IndexDefinition, Partitions),
) -> Bytes {
    if column == DOCUMENTS {
        let entry = DocumentEntry {
            partition: partitions.of_key(&record.key),
            has_failed: record.failure.is_some(),
            written: record.written,
            length: record.length,
            score: Some(record.score).filter(|it| *it != 1.0),
            deadline: record.deadline,
        };
        return entry.to_bytes();
    }
    let (Some(values), Some(field)) = (record.field(column), index.fields.get(column)) else {
        return Bytes::new();
    };
    let has_texts = match field.kind {
        FieldType::Text { .. } => field.has("SORTABLE"),
        FieldType::Tag { .. } => true,
        _ => false,
    };
    match (&values.numbers[..], &values.sort_key) {
        ([number], Some(_)) | ([], Some(Datum::Number(number))) if !number.is_nan() => {
            [&[NUMBER], &number.to_le_bytes()[..]].concat().into()
        }
        ([], Some(Datum::Text(text))) if has_texts && text.len() <= MAX_SORT_KEY_BYTES => {
            [&[TEXT], &text[..]].concat().into()
        }
        _ => Bytes::from_static(&[UNKNOWN]),
    }
}

/// Returns the slots and entries of a chunk.
pub(super) fn entries_in(mut chunk: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    std::iter::from_fn(move || {
        let [slot, size] = *chunk.split_off(..2)?.first_chunk()?;
        Some((slot.into(), chunk.split_off(..size.into())?))
    })
}

/// Returns a chunk with another entry in a slot. `None` if it has no entries then.
pub(super) fn with_entry(chunk: &[u8], slot: usize, entry: &[u8]) -> Option<Bytes> {
    let (mut start, mut end) = (0, 0);
    for (other, old) in entries_in(chunk).take_while(|it| it.0 <= slot) {
        end += 2 + old.len();
        start = if other < slot { end } else { start };
    }
    let header = [slot as u8, entry.len() as u8];
    let header = if entry.is_empty() { &[] } else { &header[..] };
    let changed = [&chunk[..start], header, entry, &chunk[end..]].concat();
    (!changed.is_empty()).then(|| changed.into())
}

/// A column of one block, as it is cached.
pub(super) trait BlockColumn: Default {
    /// Takes the entries in the order of their places.
    fn push(&mut self, place: usize, entry: Bytes) -> Result<(), Fault>;

    /// Returns the size in memory.
    fn finish(&mut self) -> usize;
}

fn put_at<T: Clone + Default>(values: &mut Vec<T>, place: usize, value: T) {
    values.resize(place % IDS_PER_BLOCK as usize, T::default());
    values.push(value);
}

fn shrunk_bytes<T>(values: &mut Vec<T>) -> usize {
    values.shrink_to_fit();
    size_of_val(&values[..])
}

/// The vectors have an item for each place up to that of the last document.
#[derive(Default)]
pub(crate) struct DocumentTable {
    /// The documents that could be indexed.
    pub(crate) live: IdSet,
    pub(crate) partitions: Vec<u16>,
    pub(crate) written: Vec<(u64, u64)>,
    pub(crate) lengths: Vec<u64>,
    /// Empty if all are 1.
    scores: Vec<Option<f64>>,
    /// Deadlines with their places, the earliest first.
    deadlines: Vec<(u64, usize)>,
    pub(crate) oldest: (u64, u64),
    pub(crate) newest: (u64, u64),
    pub(crate) shortest: u64,
    pub(crate) best_score: f64,
}

impl DocumentTable {
    pub(crate) fn score(&self, place: usize) -> f64 {
        self.scores.get(place).copied().flatten().unwrap_or(1.0)
    }

    /// Returns the documents of which the index may have values that have expired.
    pub(crate) fn expired(&self, now: u64) -> IdSet {
        let due = self.deadlines.iter().take_while(|it| it.0 <= now);
        due.map(|it| it.1).collect()
    }
}

impl BlockColumn for DocumentTable {
    fn push(&mut self, place: usize, entry: Bytes) -> Result<(), Fault> {
        let entry = DocumentEntry::from_bytes(entry).map_err(|_| invalid_row())?;
        if place < self.lengths.len() || place >= IDS_PER_BLOCK as usize {
            return Err(invalid_row());
        }
        if !entry.has_failed {
            self.live.insert(place);
        }
        put_at(&mut self.partitions, place, entry.partition.0);
        put_at(&mut self.written, place, entry.written);
        put_at(&mut self.lengths, place, entry.length);
        if entry.score.is_some() {
            put_at(&mut self.scores, place, entry.score);
        }
        self.deadlines.extend(entry.deadline.map(|it| (it, place)));
        Ok(())
    }

    fn finish(&mut self) -> usize {
        self.deadlines.sort_unstable();
        (self.oldest, self.shortest) = ((u64::MAX, u64::MAX), u64::MAX);
        for place in self.live.places() {
            self.oldest = self.oldest.min(self.written[place]);
            self.newest = self.newest.max(self.written[place]);
            self.shortest = self.shortest.min(self.lengths[place]);
            self.best_score = self.best_score.max(self.score(place));
        }
        size_of_val(&*self.live.0)
            + shrunk_bytes(&mut self.partitions)
            + shrunk_bytes(&mut self.written)
            + shrunk_bytes(&mut self.lengths)
            + shrunk_bytes(&mut self.scores)
            + shrunk_bytes(&mut self.deadlines)
    }
}

#[derive(Default)]
pub(crate) struct FieldColumn {
    /// The documents that have the field.
    pub(crate) present: IdSet,
    /// Those of them whose value only their record tells.
    pub(crate) unknown: IdSet,
    /// By place. For a `GEO` field, the geohashes.
    pub(crate) numbers: Vec<f64>,
    /// By place, where a text lies in `texts`.
    spans: Vec<(u32, u32)>,
    texts: Vec<u8>,
    /// The least and the greatest value.
    pub(crate) extremes: Option<[Datum; 2]>,
}

impl FieldColumn {
    /// Returns the value of a document that is not among the unknown ones.
    pub(crate) fn value(&self, place: usize) -> Option<Datum> {
        if !self.present.contains(place) {
            return None;
        }
        let number = self.numbers.get(place).copied().map(Datum::Number);
        number.or_else(|| Some(Datum::Text(Bytes::copy_from_slice(self.text(place)?))))
    }

    fn text(&self, place: usize) -> Option<&[u8]> {
        let (start, end) = *self.spans.get(place)?;
        self.texts.get(start as usize..end as usize)
    }
}

impl BlockColumn for FieldColumn {
    fn push(&mut self, place: usize, entry: Bytes) -> Result<(), Fault> {
        self.present.insert(place);
        match entry.split_first() {
            Some((&NUMBER, number)) => {
                let number = number.try_into().map_err(|_| invalid_row())?;
                put_at(&mut self.numbers, place, f64::from_le_bytes(number));
            }
            Some((&TEXT, text)) => {
                let start = self.texts.len() as u32;
                self.texts.extend_from_slice(text);
                put_at(&mut self.spans, place, (start, self.texts.len() as u32));
            }
            _ => self.unknown.insert(place),
        }
        Ok(())
    }

    fn finish(&mut self) -> usize {
        let known = self.present.clone().without(&self.unknown);
        let compare =
            |one: &usize, other: &usize| match [one, other].map(|it| self.numbers.get(*it)) {
                [Some(one), Some(other)] => one.total_cmp(other),
                _ => self.text(*one).cmp(&self.text(*other)),
            };
        let ends = [
            known.places().min_by(compare),
            known.places().max_by(compare),
        ];
        if let [Some(least), Some(greatest)] = ends.map(|it| self.value(it?)) {
            self.extremes = Some([least, greatest]);
        }
        2 * size_of_val(&*known.0)
            + shrunk_bytes(&mut self.numbers)
            + shrunk_bytes(&mut self.spans)
            + shrunk_bytes(&mut self.texts)
    }
}
