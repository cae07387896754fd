//! Strings in a draft that are read or written in part.

use super::*;
use crate::causality::text::{Edited, LargeText, lay_over};

impl ReadText for Draft<'_> {
    fn source(&mut self) -> &mut dyn RowSource {
        self.row_source
    }
}

impl Draft<'_> {
    /// The string at `key`, if the key is there, without reading a large one.
    ///
    /// # Errors
    /// [`Fault::WrongKind`] for a collection.
    pub fn string(&mut self, key: &[u8]) -> Result<Option<Text>, Fault> {
        self.has_read = true;
        let now = self.now();
        if self.row(key)?.more && !matches!(self.kind(key)?, None | Some(Kind::Text)) {
            return Err(Fault::WrongKind);
        }
        let row = self.row(key)?;
        Ok(Visible::of(row.cell.versions(), now).map(|visible| visible.text()))
    }

    /// All bytes of the string at `key`: see [`Draft::string`].
    pub fn text(&mut self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        let text = self.string(key)?;
        text.map(|text| self.load_text(&text)).transpose()
    }

    /// Writes bytes at offsets of the string at `key`, in order, with zeros up to there; answers its length. It is
    /// [amended](Draft::amend), and of a long one only the writes are stored and told.
    pub fn write_into(&mut self, key: &[u8], writes: &[(usize, Bytes)]) -> Result<usize, Fault> {
        let old = self.string(key)?.unwrap_or_default();
        let ends = writes.iter().map(|(offset, bytes)| offset + bytes.len());
        let len = ends.fold(old.len(), usize::max);
        let text = if len <= self.row_source.text_sizes().edited {
            let mut text = Vec::with_capacity(len);
            text.extend_from_slice(&self.load_text(&old)?);
            text.resize(len, 0);
            for (offset, bytes) in writes {
                lay_over(&mut text, 0, (*offset, bytes));
            }
            Text::Whole(text.into())
        } else {
            let mut edited = self.begin_edit(key, &old)?;
            for (offset, bytes) in writes {
                edited.write(*offset, bytes.clone());
            }
            LargeText::Edited(edited).into()
        };
        self.amend_text(key, text).map(|()| len)
    }

    /// What `old`, the string at `key`, is before anything is written into it.
    fn begin_edit(&mut self, key: &[u8], old: &Text) -> Result<Edited, Fault> {
        if let Some(LargeText::Edited(edited)) = old.large() {
            return Ok(edited.clone());
        }
        let now = self.now();
        let row = self.row(key)?;
        let winner = Visible::of(row.cell.versions(), now).and_then(|visible| visible.winner());
        // Other replicas know neither what this draft made nor what a counter's shares add up to.
        let stored = winner
            .filter(|(version, value)| row.before.holds(version.dot) && value.data == *old)
            .map(|(version, _)| version.dot);
        if let Some(dot) = stored {
            return Ok(Edited::over(Some((dot, old.clone()))));
        }
        let mut edited = Edited::over(None);
        edited.write(0, self.load_text(old)?);
        Ok(edited)
    }
}

/// A cell as it leaves a draft: with patches in the place of edited texts.
#[inline]
pub(super) fn with_patches(mut cell: Arc<Cell>) -> Arc<Cell> {
    if cell.has_large() {
        for text in Arc::make_mut(&mut cell).texts_mut() {
            if let Some(LargeText::Edited(edited)) = text.large() {
                *text = LargeText::Patch(edited.to_patch()).into();
            }
        }
    }
    cell
}
