//! Reading a value's bytes in whichever form they are, and the sizes at which values change their form.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::row::RowKey;
use super::view::{Fault, RowSource};
use crate::causality::text::{Edited, LargeText, TextError, TextSource, lay_over};
use crate::causality::{Cell, Text};
use crate::memory::{Budget, COUNTED_FROM};

/// The sizes from which on values and messages are handled in parts, in bytes or rows. None of them is part of a format, so nodes
/// need not agree on them, and the simulator makes them tiny.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TextSizes {
    /// A value that is written into becomes pages beyond this: rewriting it costs more than a sector does.
    pub edited: usize,
    /// A value that is written whole becomes pages beyond this. It is longer than any number.
    pub paged: usize,
    /// From this on it lies in a blob, and is never whole in a message.
    pub blob: usize,
    /// Larger messages and replies travel in parts.
    pub message: usize,
    /// One such part.
    pub part: usize,
    /// Work on so many rows is long: it reserves its keys, and leaves the rest of their region to others.
    pub long_rows: usize,
}

impl Default for TextSizes {
    fn default() -> Self {
        TextSizes {
            edited: 4 << 10,
            paged: 16 << 10,
            blob: 4 << 20,
            message: 1 << 20,
            part: 256 << 10,
            long_rows: 1 << 10,
        }
    }
}

/// `range` in consecutive parts of at most `part` bytes.
pub fn parts_of(range: Range<usize>, part: usize) -> impl Iterator<Item = Range<usize>> {
    let end = range.end;
    range.step_by(part).map(move |at| at..end.min(at + part))
}

/// Reading the texts of the rows that one is looking at.
pub trait ReadText {
    /// Where the rows come from.
    fn source(&mut self) -> &mut dyn RowSource;

    /// What a text has of a range that is not large.
    fn read_part(&mut self, text: &Text, range: Range<usize>) -> Result<Bytes, Fault> {
        let range = range.start.min(text.len())..range.end.min(text.len());
        match text.large() {
            _ if range.is_empty() => Ok(Bytes::new()),
            Some(LargeText::Paged(paged)) => self.source().read_pages(paged, range),
            Some(LargeText::Edited(edited)) => {
                let base = edited.base.as_ref();
                let below = base.map(|(_, base)| self.read_part(base, range.clone()));
                Ok(edited_part(edited, below.transpose()?, range))
            }
            _ => Ok(text.read(range)?),
        }
    }

    /// What a text has of any range, in one piece.
    ///
    /// # Errors
    /// [`Fault::NoMemory`] if too much is in flight for that.
    fn read_text(&mut self, text: &Text, range: Range<usize>) -> Result<Bytes, Fault> {
        let range = range.start.min(text.len())..range.end.min(text.len());
        let (part, budget) = (self.source().text_sizes().part, self.source().budget());
        if text.large().is_none() || range.len() <= part {
            return self.read_part(text, range);
        }
        gather(range, part, budget.as_ref(), |part| {
            self.read_part(text, part)
        })
    }

    /// All bytes of a text.
    fn load_text(&mut self, text: &Text) -> Result<Bytes, Fault> {
        match text {
            Text::Whole(bytes) => Ok(bytes.clone()),
            large => self.read_text(large, 0..large.len()),
        }
    }

    /// A cell with all its texts whole.
    fn load_cell(&mut self, mut cell: Arc<Cell>) -> Result<Arc<Cell>, Fault> {
        if cell.has_large() {
            for text in Arc::make_mut(&mut cell).texts_mut() {
                *text = self.load_text(text)?.into();
            }
        }
        Ok(cell)
    }

    /// Loads the cell of an element. That of a head row stays as it is: few commands need its bytes.
    fn load_element(&mut self, row: &[u8], cell: Arc<Cell>) -> Result<Arc<Cell>, Fault> {
        if cell.has_large() && !RowKey::is_head(row) {
            self.load_cell(cell)
        } else {
            Ok(cell)
        }
    }

    /// Loads the cells of elements.
    fn load_elements(&mut self, rows: &mut [(Bytes, Arc<Cell>)]) -> Result<(), Fault> {
        for (row, cell) in rows.iter_mut().filter(|(_, cell)| cell.has_large()) {
            *cell = self.load_element(row, cell.clone())?;
        }
        Ok(())
    }

    /// A text in a form that can be read after the region's lock is released: whole or open.
    fn open_text(&mut self, text: &Text) -> Result<Text, Fault> {
        match text.large() {
            Some(LargeText::Paged(paged)) => self.source().open_pages(paged),
            Some(LargeText::Edited(edited)) => {
                let base = edited.base.as_ref().map(|(_, base)| self.open_text(base));
                Ok(Text::open(Arc::new(OpenEdited {
                    base: base.transpose()?,
                    edited: edited.clone(),
                    len: text.len(),
                })))
            }
            _ => Ok(text.clone()),
        }
    }
}

/// Reads a range a part at a time into one piece of memory, which counts as in flight.
pub fn gather(
    range: Range<usize>,
    part: usize,
    budget: Option<&Arc<Budget>>,
    mut read: impl FnMut(Range<usize>) -> Result<Bytes, Fault>,
) -> Result<Bytes, Fault> {
    let budget = budget.filter(|_| range.len() >= COUNTED_FROM);
    let share = budget.map(|budget| budget.take(range.len()).ok_or(Fault::NoMemory));
    let share = share.transpose()?;
    let mut all = Vec::new();
    all.try_reserve_exact(range.len())
        .map_err(|_| Fault::NoMemory)?;
    for part in parts_of(range, part) {
        all.extend_from_slice(&read(part)?);
    }
    Ok(match share {
        Some(share) => share.attach(all),
        None => all.into(),
    })
}

/// All bytes of a text that is whole or open, for work that must not be refused.
pub fn load_open(text: &Text) -> Result<Bytes, Fault> {
    if let Text::Whole(bytes) = text {
        return Ok(bytes.clone());
    }
    let part = TextSizes::default().part;
    gather(0..text.len(), part, None, |part| {
        text.read(part).map_err(Fault::from)
    })
}

/// A range of an edited text, given what its base has there.
fn edited_part(edited: &Edited, below: Option<Bytes>, range: Range<usize>) -> Bytes {
    let mut out = below.map(Vec::from).unwrap_or_default();
    out.resize(range.len(), 0);
    for (offset, bytes) in edited.writes_in(range.clone()) {
        lay_over(&mut out, range.start, (offset, bytes));
    }
    out.into()
}

struct OpenEdited {
    base: Option<Text>,
    edited: Edited,
    len: usize,
}

impl TextSource for OpenEdited {
    fn size(&self) -> usize {
        self.len
    }

    fn read(&self, range: Range<usize>) -> Result<Bytes, TextError> {
        let below = self.base.as_ref().map(|base| base.read(range.clone()));
        Ok(edited_part(&self.edited, below.transpose()?, range))
    }
}
