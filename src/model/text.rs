//! Reads a value's bytes in any representation, and defines the size thresholds between representations.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::row::RowKey;
use super::view::{Fault, RowSource};
use redynamo_base::memory::{Budget, COUNTED_FROM};
use redynamo_causality::text::{
    EditedString, LargeString, StringReadError, TextSource, copy_overlap,
};
use redynamo_causality::{Cell, StringData};

/// Thresholds, in bytes or rows, above which values and messages are handled in parts. No format depends on them, so nodes need
/// not agree, and the simulator uses tiny ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SizeThresholds {
    /// A value above this size is stored in pages once a command modifies part of it. Writing only the changed sectors is then
    /// cheaper than rewriting the whole value.
    pub edited: usize,
    /// A value above this size is stored in pages even if it is written whole. The size must exceed the length of any number, so
    /// that numbers are never paged.
    pub paged: usize,
    /// A value of at least this size is stored in a blob file, and is never inlined in a message.
    pub blob: usize,
    /// Messages and replies above this size are sent in parts.
    pub message: usize,
    /// The size of each part of a large message.
    pub part: usize,
    /// The number of rows at which an operation counts as long-running. It then reserves its keys instead of holding the region's
    /// lock, so that other commands can use the rest of the region.
    pub long_rows: usize,
}

impl Default for SizeThresholds {
    fn default() -> Self {
        SizeThresholds {
            edited: 4 << 10,
            paged: 16 << 10,
            blob: 4 << 20,
            message: 1 << 20,
            part: 256 << 10,
            long_rows: 1 << 10,
        }
    }
}

/// Splits `range` into consecutive ranges of at most `chunk_bytes` bytes.
pub fn split_range(range: Range<usize>, chunk_bytes: usize) -> impl Iterator<Item = Range<usize>> {
    let end = range.end;
    range
        .step_by(chunk_bytes)
        .map(move |at| at..end.min(at + chunk_bytes))
}

/// Reads the bytes of row values, including large ones.
pub trait ReadText {
    fn source(&mut self) -> &mut dyn RowSource;

    /// Reads a small range of a value, clamped to the value's length.
    fn read_small_string_range(
        &mut self,
        text: &StringData,
        range: Range<usize>,
    ) -> Result<Bytes, Fault> {
        let range = range.start.min(text.len())..range.end.min(text.len());
        match text.as_large() {
            _ if range.is_empty() => Ok(Bytes::new()),
            Some(LargeString::Paged(paged)) => self.source().read_pages(paged, range),
            Some(LargeString::Edited(edited)) => {
                let base = edited.base.as_ref();
                let below = base.map(|(_, base)| self.read_small_string_range(base, range.clone()));
                Ok(apply_edits_to_range(edited, below.transpose()?, range))
            }
            _ => Ok(text.read(range)?),
        }
    }

    /// Reads a range of any size into one buffer, clamped to the value's length.
    ///
    /// # Errors
    /// [`Fault::NoMemory`] if the buffer does not fit the budget for in-flight data.
    fn read_string_range(
        &mut self,
        text: &StringData,
        range: Range<usize>,
    ) -> Result<Bytes, Fault> {
        let range = range.start.min(text.len())..range.end.min(text.len());
        let (part, budget) = (
            self.source().size_thresholds().part,
            self.source().memory_budget(),
        );
        if text.as_large().is_none() || range.len() <= part {
            return self.read_small_string_range(text, range);
        }
        read_into_buffer(range, part, budget.as_ref(), |part| {
            self.read_small_string_range(text, part)
        })
    }

    /// Loads all bytes of a value.
    fn load_whole_string(&mut self, text: &StringData) -> Result<Bytes, Fault> {
        match text {
            StringData::Whole(bytes) => Ok(bytes.clone()),
            large => self.read_string_range(large, 0..large.len()),
        }
    }

    /// Returns the cell with all its large values loaded into memory.
    fn load_large_values(&mut self, mut cell: Arc<Cell>) -> Result<Arc<Cell>, Fault> {
        if cell.has_large_value() {
            for text in Arc::make_mut(&mut cell).value_data_mut() {
                *text = self.load_whole_string(text)?.into();
            }
        }
        Ok(cell)
    }

    /// Loads the large values of an element row. A head row is returned unchanged, because few commands need its bytes.
    fn load_values_if_element(&mut self, row: &[u8], cell: Arc<Cell>) -> Result<Arc<Cell>, Fault> {
        if cell.has_large_value() && !RowKey::is_head(row) {
            self.load_large_values(cell)
        } else {
            Ok(cell)
        }
    }

    /// Loads the large values of several element rows.
    fn load_values_of_elements(&mut self, rows: &mut [(Bytes, Arc<Cell>)]) -> Result<(), Fault> {
        for (row, cell) in rows.iter_mut().filter(|(_, cell)| cell.has_large_value()) {
            *cell = self.load_values_if_element(row, cell.clone())?;
        }
        Ok(())
    }

    /// Returns a snapshot of the value that can be read after the region's lock is released.
    fn open_snapshot_of(&mut self, text: &StringData) -> Result<StringData, Fault> {
        match text.as_large() {
            Some(LargeString::Paged(paged)) => self.source().open_pages_snapshot(paged),
            Some(LargeString::Edited(edited)) => {
                let base = edited
                    .base
                    .as_ref()
                    .map(|(_, base)| self.open_snapshot_of(base));
                Ok(StringData::from_source(Arc::new(EditedStringSnapshot {
                    base: base.transpose()?,
                    edited: edited.clone(),
                    len: text.len(),
                })))
            }
            _ => Ok(text.clone()),
        }
    }
}

/// Reads `range` part by part into one buffer, which is charged to `budget`.
pub(crate) fn read_into_buffer(
    range: Range<usize>,
    chunk_bytes: usize,
    budget: Option<&Arc<Budget>>,
    mut read: impl FnMut(Range<usize>) -> Result<Bytes, Fault>,
) -> Result<Bytes, Fault> {
    let budget = budget.filter(|_| range.len() >= COUNTED_FROM);
    let share = budget.map(|budget| budget.take(range.len()).ok_or(Fault::NoMemory));
    let share = share.transpose()?;
    let mut all = Vec::new();
    all.try_reserve_exact(range.len())
        .map_err(|_| Fault::NoMemory)?;
    for chunk in split_range(range, chunk_bytes) {
        all.extend_from_slice(&read(chunk)?);
    }
    Ok(match share {
        Some(share) => share.attach(all),
        None => all.into(),
    })
}

/// Loads all bytes of an inline or opened value without charging the memory budget, for work that must not be refused.
pub fn load_without_memory_budget(text: &StringData) -> Result<Bytes, Fault> {
    if let StringData::Whole(bytes) = text {
        return Ok(bytes.clone());
    }
    let part = SizeThresholds::default().part;
    read_into_buffer(0..text.len(), part, None, |part| Ok(text.read(part)?))
}

/// Returns a range of an edited value. `base_bytes` holds the base value's bytes in that range.
fn apply_edits_to_range(
    edited: &EditedString,
    base_bytes: Option<Bytes>,
    range: Range<usize>,
) -> Bytes {
    let mut out = base_bytes.map(Vec::from).unwrap_or_default();
    out.resize(range.len(), 0);
    for (offset, bytes) in edited.writes_in(range.clone()) {
        copy_overlap(&mut out, range.start, (offset, bytes));
    }
    out.into()
}

struct EditedStringSnapshot {
    base: Option<StringData>,
    edited: EditedString,
    len: usize,
}

impl TextSource for EditedStringSnapshot {
    fn size(&self) -> usize {
        self.len
    }

    fn read(&self, range: Range<usize>) -> Result<Bytes, StringReadError> {
        let below = self.base.as_ref().map(|base| base.read(range.clone()));
        let below = below.transpose()?;
        Ok(apply_edits_to_range(&self.edited, below, range))
    }
}
