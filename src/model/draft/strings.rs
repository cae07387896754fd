//! Partial reads and writes of strings in a draft.

use super::*;
use redynamo_causality::text::{EditedString, LargeString, copy_overlap};

impl ReadText for Draft<'_> {
    fn source(&mut self) -> &mut dyn RowSource {
        self.row_source
    }
}

impl Draft<'_> {
    /// Returns the string at `key`, if it exists. The bytes of a large value are not loaded.
    ///
    /// # Errors
    /// [`Fault::WrongKind`] for a collection.
    pub fn string(&mut self, key: &[u8]) -> Result<Option<StringData>, Fault> {
        self.has_read = true;
        let now = self.now();
        if self.load_key(key)?.more && !matches!(self.kind(key)?, None | Some(Kind::Text)) {
            return Err(Fault::WrongKind);
        }
        let row = &self.load_key(key)?.row;
        Ok(VisibleRow::of(&row.cell, now).map(|visible| visible.resolved_value()))
    }

    /// Like [`Draft::string`], but loads all bytes.
    pub fn string_bytes(&mut self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        let text = self.string(key)?;
        text.map(|text| self.load_whole_string(&text)).transpose()
    }

    /// Applies `(offset, bytes)` writes to the string at `key` in order, padding with zeros, and returns the new length. Behaves
    /// like [`Draft::replace_winning_value`]. For a long string, only the writes are stored and replicated.
    pub fn write_ranges(&mut self, key: &[u8], writes: &[(usize, Bytes)]) -> Result<usize, Fault> {
        let old = self.string(key)?.unwrap_or_default();
        let ends = writes.iter().map(|(offset, bytes)| offset + bytes.len());
        let len = ends.fold(old.len(), usize::max);
        let text = if len <= self.row_source.size_thresholds().edited {
            let mut text = Vec::with_capacity(len);
            text.extend_from_slice(&self.load_whole_string(&old)?);
            text.resize(len, 0);
            for (offset, bytes) in writes {
                copy_overlap(&mut text, 0, (*offset, bytes));
            }
            StringData::Whole(text.into())
        } else {
            let mut edited = self.begin_partial_edit(key, &old)?;
            for (offset, bytes) in writes {
                edited.write(*offset, bytes.clone());
            }
            LargeString::Edited(edited).into()
        };
        self.replace_winning_value(key, text).map(|()| len)
    }

    /// Starts or continues a partial edit of `old`, the current string at `key`.
    fn begin_partial_edit(&mut self, key: &[u8], old: &StringData) -> Result<EditedString, Fault> {
        if let Some(LargeString::Edited(edited)) = old.as_large() {
            return Ok(edited.clone());
        }
        let now = self.now();
        let row = &self.load_key(key)?.row;
        let winner = VisibleRow::of(&row.cell, now).and_then(|visible| visible.winning_sibling());
        // Replicate the edit as a patch only if `old` is a committed version, which other replicas also store. An uncommitted
        // value or a counter's computed total must be written in full.
        let stored = winner
            .filter(|(version, value)| row.before.contains_dot(version.dot) && value.data == *old)
            .map(|(version, _)| version.dot);
        if let Some(dot) = stored {
            return Ok(EditedString::from_base(Some((dot, old.clone()))));
        }
        let mut edited = EditedString::from_base(None);
        edited.write(0, self.load_whole_string(old)?);
        Ok(edited)
    }
}

/// Converts a cell's partially edited values to patches for the commit.
#[inline]
pub(super) fn edits_to_patches(mut cell: Arc<Cell>) -> Arc<Cell> {
    if cell.has_large_value() {
        for text in Arc::make_mut(&mut cell).value_data_mut() {
            if let Some(LargeString::Edited(edited)) = text.as_large() {
                *text = LargeString::Patch(edited.to_patch()).into();
            }
        }
    }
    cell
}
