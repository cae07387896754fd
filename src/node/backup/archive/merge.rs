//! Merges sorted files of changes, of which later ones replace the rows of earlier ones.

use std::collections::VecDeque;

use bytes::Bytes;

use super::piece_reader::FrameFile;
use super::{BackupError, BackupResult};
use redynamo_base::glob;
use redynamo_base::id::{Db, Region};
use redynamo_causality::Cell;
use redynamo_commands::core::operator::{Restore, Return};
use redynamo_executor::export::frame::DataFrame;
use redynamo_model::RowKey;
use redynamo_model::removals::Removals;

/// The rows that a restore can use, so that one of a single key needs little space.
#[derive(Clone)]
pub(super) struct RowSelection {
    has_keys: bool,
    db: Option<Db>,
    pattern: Option<Bytes>,
}

impl RowSelection {
    pub(super) fn of(restore: &Restore) -> RowSelection {
        RowSelection {
            has_keys: !matches!(restore.how, Return::Users | Return::Settings),
            db: restore.db,
            pattern: restore
                .pattern
                .clone()
                .filter(|it| !glob::is_everything(it)),
        }
    }

    pub(super) fn has_region(&self, region: Region) -> bool {
        self.has_keys && self.db.is_none_or(|db| db == region.db)
    }

    pub(super) fn has_row(&self, row: &Bytes) -> bool {
        self.pattern.as_ref().is_none_or(|pattern| {
            RowKey::decode(row.clone()).is_ok_and(|it| glob::matches(pattern, &it.key))
        })
    }
}

/// A file that has each region at most once, in order.
pub(super) struct SortedChanges {
    file: FrameFile,
    /// The header of the next region.
    ahead: Option<(Region, Removals)>,
    rows: VecDeque<(Bytes, Cell)>,
}

impl SortedChanges {
    /// Reads up to the first region, and passes the frames before it to `each`.
    pub(super) fn new(
        mut file: FrameFile,
        mut each: impl FnMut(DataFrame),
    ) -> BackupResult<SortedChanges> {
        let ahead = loop {
            match file.next()? {
                Some(DataFrame::Changes(region, removals)) => break Some((region, removals)),
                Some(frame) => each(frame),
                None => break None,
            }
        };
        let rows = VecDeque::new();
        Ok(SortedChanges { file, ahead, rows })
    }

    /// Reads until a selected row of `region` is buffered, or the region has ended.
    fn fill(&mut self, region: Region, selection: &RowSelection) -> BackupResult<()> {
        while self.rows.is_empty() && self.ahead.is_none() {
            match self.file.next()? {
                Some(DataFrame::Rows(rows)) if selection.has_region(region) => {
                    self.rows
                        .extend(rows.into_iter().filter(|it| selection.has_row(&it.0)));
                }
                Some(DataFrame::Rows(_)) => {}
                Some(DataFrame::Changes(next, removals)) if next > region => {
                    self.ahead = Some((next, removals));
                }
                Some(_) => return Err(self.file.damaged("its frames are out of order")),
                None => break,
            }
        }
        Ok(())
    }
}

/// The merged rows of one region, including deleted ones.
pub(super) struct MergedRegion<'a> {
    pub(super) region: Region,
    pub(super) removals: Removals,
    /// Oldest first.
    sources: &'a mut [SortedChanges],
    /// The number of sources that precede the latest comparison.
    compared: usize,
    selection: &'a RowSelection,
}

impl<'a> MergedRegion<'a> {
    /// Begins the next region. The former one must have been read to its end.
    pub(super) fn next_of(
        sources: &'a mut [SortedChanges],
        selection: &'a RowSelection,
    ) -> Option<MergedRegion<'a>> {
        let region = sources
            .iter()
            .filter_map(|it| Some(it.ahead.as_ref()?.0))
            .min()?;
        let (mut removals, mut compared) = (Removals::default(), 0);
        for (at, source) in sources.iter_mut().enumerate() {
            if let Some((_, later)) = source.ahead.take_if(|it| it.0 == region) {
                if later.survivors.is_some() {
                    compared = at;
                }
                removals.extend(later);
            }
        }
        Some(MergedRegion {
            region,
            removals,
            sources,
            compared,
            selection,
        })
    }

    fn next_row(&mut self) -> BackupResult<Option<(Bytes, Cell)>> {
        for source in &mut *self.sources {
            source.fill(self.region, self.selection)?;
        }
        let fronts = self.sources.iter().filter_map(|it| it.rows.front());
        let Some(row) = fronts.map(|it| &it.0).min().cloned() else {
            return Ok(None);
        };
        let mut cell = Cell::default();
        for (at, source) in self.sources.iter_mut().enumerate() {
            if source.rows.front().is_some_and(|it| it.0 == row) {
                cell = source.rows.pop_front().map(|it| it.1).unwrap_or_default();
                if at < self.compared {
                    self.removals.apply_comparison(&mut cell);
                }
            }
        }
        self.removals.apply_tombstones(&row, &mut cell);
        Ok(Some((row, cell)))
    }
}

impl Iterator for MergedRegion<'_> {
    type Item = Result<(Bytes, Cell), BackupError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_row().transpose()
    }
}
