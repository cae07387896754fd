//! Rebuilds one moment of the archive as a backup file. Everything is thus read and checked before a restore changes anything.
//!
//! The batches are gathered in memory, spilled to sorted scratch files, and finally merged with the base. All of it blocks.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use bytes::Bytes;

use super::merge::{MergedRegion, RowSelection, SortedChanges};
use super::piece_reader::FrameFile;
use super::{BackupError, BackupResult, BackupSite};
use redynamo_base::id::Region;
use redynamo_causality::{Cell, StringData};
use redynamo_commands::acl::UserRecord;
use redynamo_executor::export::frame::{DataFrame, frames_of};
use redynamo_executor::export::{RegionPositions, batch_memory_limit};
use redynamo_model::removals::Removals;
use redynamo_replica::{LeafRows, RegionSyncSnapshot};
use redynamo_storage::backup::BackupWriter;
use redynamo_storage::backup::pieces::{ArchiveCatalog, ArchivePiece, CutId};

/// The name of the result among the scratch files.
pub(super) const REBUILT_FILE: &str = "moment.backup";
/// So many scratch files of one level are merged into one of the next, which bounds the files that are open at once.
const MERGE_WIDTH: usize = 16;
const ROW_OVERHEAD_BYTES: usize = 200;

/// What the batches say besides rows.
#[derive(Default)]
struct Described {
    positions: RegionPositions,
    users: Option<Vec<UserRecord>>,
    settings: BTreeMap<String, String>,
}

impl Described {
    fn add(&mut self, frame: DataFrame) {
        match frame {
            DataFrame::Batch(header) => self.positions.extend(header.positions),
            DataFrame::Users(users) => self.users = Some(users),
            DataFrame::Settings(settings) => self.settings = settings,
            _ => {}
        }
    }
}

pub(super) struct Replay {
    archive: BackupSite,
    scratch: BackupSite,
    selection: RowSelection,
    /// Fails when the node stops.
    check: Box<dyn Fn() -> BackupResult<()> + Send>,
    described: Described,
    gathered: BTreeMap<Region, (Removals, BTreeMap<Bytes, Cell>)>,
    gathered_bytes: usize,
    pub(super) max_gathered_bytes: usize,
    /// The scratch files with their levels, oldest first.
    spilled: Vec<(String, u32)>,
    files_made: u64,
}

impl Replay {
    pub(super) fn new(
        archive: BackupSite,
        scratch: BackupSite,
        selection: RowSelection,
        check: Box<dyn Fn() -> BackupResult<()> + Send>,
    ) -> Replay {
        Replay {
            archive,
            scratch,
            selection,
            check,
            described: Described::default(),
            gathered: BTreeMap::new(),
            gathered_bytes: 0,
            max_gathered_bytes: batch_memory_limit() * 2,
            spilled: Vec::new(),
            files_made: 0,
        }
    }

    /// Writes [`REBUILT_FILE`] with the state at `cut`, and returns the settings of that time.
    pub(super) fn rebuild(
        mut self,
        mut catalog: ArchiveCatalog,
        cut: CutId,
    ) -> BackupResult<BTreeMap<String, String>> {
        let mut chain = Vec::from_iter(catalog.chain_from(cut));
        let (base, _) = chain.pop().ok_or(BackupError::FileRemoved)?;
        let (file, origin) = FrameFile::open_piece(&self.archive, base)?;
        let mut sources = vec![SortedChanges::new(file, |it| self.described.add(it))?];
        let mut reached_ms = base.last.ms;
        for (piece, until) in chain.into_iter().rev() {
            let file = self.open_or_find_joined(&mut catalog, piece, until)?;
            self.gather_batches(file, reached_ms, until.ms)?;
            reached_ms = until.ms;
        }
        self.spill()?;
        sources.extend(self.open_spilled(0)?);
        let mut writer = self.create(REBUILT_FILE)?;
        let users = self.described.users.take().map(DataFrame::Users);
        for frame in [origin].into_iter().chain(users) {
            self.put(&mut writer, &frame)?;
        }
        while let Some(merged) = MergedRegion::next_of(&mut sources, &self.selection) {
            // A region that has never had a row has no position.
            let position = self.described.positions.remove(&merged.region);
            let known = RegionSyncSnapshot {
                incarnation: 0,
                clock: position.unwrap_or_default().clock,
                clear: None,
                branches: Vec::new(),
            };
            self.put(&mut writer, &DataFrame::Region(merged.region, known))?;
            let live = merged.filter(|row| !row.as_ref().is_ok_and(|it| it.1.is_empty()));
            frames_of(live).try_for_each(|frame| self.put(&mut writer, &frame?))?;
        }
        writer.finish()?;
        self.remove_spilled(0)?;
        Ok(self.described.settings)
    }

    /// The writer may have joined the latest pieces since they were listed.
    fn open_or_find_joined(
        &self,
        catalog: &mut ArchiveCatalog,
        piece: ArchivePiece,
        until: CutId,
    ) -> BackupResult<FrameFile> {
        let open = |piece| Ok(FrameFile::open_piece(&self.archive, piece)?.0);
        let gone = match open(piece) {
            Err(BackupError::Io { path, source }) if source.kind() == ErrorKind::NotFound => {
                BackupError::Io { path, source }
            }
            opened => return opened,
        };
        if catalog.piece_with(until) == Some(piece) {
            *catalog = ArchiveCatalog::read(&*self.archive.location, &self.archive.name)?;
        }
        let covers = |it: &ArchivePiece| {
            it.after.is_some() && it.after.map(|it| it.ms) <= piece.after.map(|it| it.ms)
        };
        open(catalog.piece_with(until).filter(covers).ok_or(gone)?)
    }

    /// Gathers the batches after `after_ms`, up to the one of `until_ms`.
    fn gather_batches(
        &mut self,
        mut file: FrameFile,
        after_ms: u64,
        until_ms: u64,
    ) -> BackupResult<()> {
        let (mut at_ms, mut current) = (0, None);
        while let Some(frame) = file.next()? {
            (self.check)()?;
            if let DataFrame::Batch(header) = &frame {
                if header.at_ms > until_ms {
                    break;
                }
                at_ms = header.at_ms;
            }
            match frame {
                _ if at_ms <= after_ms => {}
                DataFrame::Changes(region, removals) => {
                    current = Some(region).filter(|it| self.selection.has_region(*it));
                    current.inspect(|_| self.gather_removals(region, removals));
                }
                DataFrame::Rows(rows) => current.map_or(Ok(()), |it| self.gather_rows(it, rows))?,
                frame => self.described.add(frame),
            }
        }
        (at_ms == until_ms)
            .then_some(())
            .ok_or_else(|| file.damaged("it lacks a batch"))
    }

    fn gather_removals(&mut self, region: Region, later: Removals) {
        let (removals, rows) = self.gathered.entry(region).or_default();
        if later.survivors.is_some() {
            rows.values_mut()
                .for_each(|cell| later.apply_comparison(cell));
        }
        self.gathered_bytes += later.approx_bytes();
        removals.extend(later);
    }

    fn gather_rows(&mut self, region: Region, mut rows: LeafRows) -> BackupResult<()> {
        // One row keeps its whole frame in memory.
        let size = |(row, cell): &(Bytes, Cell)| {
            row.len() + cell.value_data().map(StringData::len).sum::<usize>()
        };
        let frame_bytes: usize = rows.iter().map(size).sum();
        rows.retain(|(row, _)| self.selection.has_row(row));
        if !rows.is_empty() {
            self.gathered_bytes += frame_bytes + rows.len() * ROW_OVERHEAD_BYTES;
            self.gathered.entry(region).or_default().1.extend(rows);
        }
        if self.gathered_bytes >= self.max_gathered_bytes {
            self.spill()?;
        }
        Ok(())
    }

    fn spill(&mut self) -> BackupResult<()> {
        let (name, mut writer) = self.create_spill()?;
        for (region, (removals, rows)) in std::mem::take(&mut self.gathered) {
            self.put(&mut writer, &DataFrame::Changes(region, removals))?;
            let mut frames = frames_of(rows.into_iter().map(Ok::<_, BackupError>));
            frames.try_for_each(|frame| self.put(&mut writer, &frame?))?;
        }
        writer.finish()?;
        self.gathered_bytes = 0;
        self.spilled.push((name, 0));
        while let Some(first) = self.spilled.len().checked_sub(MERGE_WIDTH)
            && let level = self.spilled[first].1
            && self.spilled.last().is_some_and(|it| it.1 == level)
        {
            let name = self.merge_spilled(first)?;
            self.spilled.push((name, level + 1));
        }
        Ok(())
    }

    /// Replaces the scratch files from `first` on with one, and returns its name.
    fn merge_spilled(&mut self, first: usize) -> BackupResult<String> {
        let (name, mut writer) = self.create_spill()?;
        let mut sources = self.open_spilled(first)?;
        while let Some(merged) = MergedRegion::next_of(&mut sources, &self.selection) {
            self.put(
                &mut writer,
                &DataFrame::Changes(merged.region, merged.removals.clone()),
            )?;
            frames_of(merged).try_for_each(|frame| self.put(&mut writer, &frame?))?;
        }
        writer.finish()?;
        self.remove_spilled(first).map(|()| name)
    }

    fn open_spilled(&self, first: usize) -> BackupResult<Vec<SortedChanges>> {
        let open = |(name, _): &(String, u32)| {
            SortedChanges::new(FrameFile::open(&self.scratch, name)?, drop)
        };
        self.spilled[first..].iter().map(open).collect()
    }

    fn remove_spilled(&mut self, first: usize) -> BackupResult<()> {
        let BackupSite { location, name, .. } = &self.scratch;
        Ok((self.spilled.drain(first..)).try_for_each(|it| location.remove(name, &it.0))?)
    }

    fn create_spill(&mut self) -> BackupResult<(String, BackupWriter)> {
        self.files_made += 1;
        let name = format!("{}.changes", self.files_made);
        self.create(&name).map(|writer| (name, writer))
    }

    fn create(&self, file: &str) -> BackupResult<BackupWriter> {
        let created = self.scratch.location.create(&self.scratch.name, file);
        created
            .and_then(BackupWriter::new)
            .map_err(|it| self.scratch_error(it))
    }

    fn put(&self, writer: &mut BackupWriter, frame: &DataFrame) -> BackupResult<()> {
        (self.check)()?;
        writer
            .put(&frame.encoded())
            .map_err(|it| self.scratch_error(it))
    }

    fn scratch_error(&self, source: std::io::Error) -> BackupError {
        let path = format!("{}/{}", self.scratch.location, self.scratch.name);
        BackupError::Io { path, source }
    }
}

#[cfg(test)]
mod tests;
