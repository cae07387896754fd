//! Restores the keys of a backup as new writes, so that keys deleted since the backup reappear.
//!
//! No single file need contain every acknowledged write, so the files of all nodes are merged. All are sorted by region and row,
//! so the merge keeps few rows in memory. A version survives unless some file shows that it was superseded.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::time::sleep;

use super::key_tally::RestoreOutcome;
use super::newer_keys::{ExistingKeys, delete_keys};
use super::{BackupError, BackupInventory, BackupResult, BackupSite, Backups, read_frame};
use redynamo_base::id::{Db, NodeId, Region};
use redynamo_base::{glob, timeouts};
use redynamo_causality::Cell;
use redynamo_commands::acl::UserRecord;
use redynamo_commands::core::operator::{BackupPart, Restore, Return};
use redynamo_executor::export::frame::{DataFrame, LargeValueBuffer};
use redynamo_executor::scripts::functions::LIBRARIES_KEY;
use redynamo_executor::search::index_catalog::CATALOG_KEY;
use redynamo_model::RowKey;
use redynamo_peer::env::CallError;
use redynamo_peer::{FetchRequest, Response};
use redynamo_replica::{LeafRows, RegionSyncSnapshot, TombstoneFilter};
use redynamo_replication::shared::fetch::{ChunkFetchError, PeerChunkReader};
use redynamo_ring::partition::Partitions;
use redynamo_storage::backup::{BackupReader, FramePosition};

/// The number of keys written concurrently.
const MAX_CONCURRENT_KEYS: usize = 32;
/// The number of attempts to read a frame from a peer, which may be restarting.
const FRAME_READ_ATTEMPTS: usize = 12;
const FRAME_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A sorted merge over all files of a backup.
struct MergedFiles {
    files: Vec<FileCursor>,
    partitions: Option<Partitions>,
    /// The region that is currently being read from the backup files.
    region: Option<Region>,
    hiding: TombstoneFilter,
    /// The first row of the next key, which was read ahead to find the end of the current key.
    ahead: Option<(Bytes, Cell)>,
}

/// One file of a backup.
struct FileCursor {
    source: Source,
    gathered: LargeValueBuffer,
    users: Option<Vec<UserRecord>>,
    /// Rows that have been read but not yet merged.
    rows: VecDeque<(Bytes, Cell)>,
    /// The file's clock for the current region; `None` if the file lacks that region.
    known: Option<RegionSyncSnapshot>,
    /// The header of the next region in the file.
    ahead: Option<(Region, RegionSyncSnapshot)>,
}

/// Where the frames of a file come from.
enum Source {
    /// A backup file in a node's data directory: the file's index there, and the position of its next frame.
    Node {
        node: NodeId,
        number: u32,
        place: FramePosition,
    },
    /// A backup file in storage that all nodes share, such as an S3 bucket.
    Shared(BackupSite, BackupReader),
    /// The file has been read to its end.
    Ended,
}

/// The keys of the internal database that are restored after all others.
#[derive(Default)]
struct DefinitionRows {
    libraries: OnceLock<LeafRows>,
    indexes: OnceLock<LeafRows>,
}

impl Backups {
    /// Restores keys as new writes from a backup in the nodes' data directories.
    pub(super) async fn restore_keys_from_node_disks(
        self: &Arc<Self>,
        inventory: BackupInventory,
        restore: &Restore,
    ) -> BackupResult<()> {
        let name = &inventory.entry.name;
        // Verify the files first, so that a damaged backup overwrites no keys.
        let verifies = restore.partial || restore.how.overwrites();
        let mut intact = Vec::new();
        for (node, files) in inventory.held {
            for (number, file) in files {
                let open = || {
                    FileCursor::new(Source::Node {
                        node,
                        number,
                        place: FramePosition::default(),
                    })
                };
                if verifies && let Some(error) = self.find_damage(name, open()).await? {
                    if !restore.partial {
                        return Err(BackupError::NeedsPartial(Box::new(BackupError::Damaged {
                            path: file,
                            source: io::Error::other(error),
                        })));
                    }
                    self.note_skipped_file(&file, &error);
                } else {
                    intact.push(open());
                }
            }
        }
        if intact.is_empty() {
            return Err(BackupError::AllDamaged);
        }
        self.restore_as_new_writes(restore, intact).await
    }

    /// Restores keys as new writes from a backup in the shared location.
    pub(super) async fn restore_keys_from_shared_site(
        self: &Arc<Self>,
        site: &BackupSite,
        files: &[String],
        restore: &Restore,
    ) -> BackupResult<()> {
        let mut opened = Vec::new();
        for file in files {
            let reader = self.open_file(site, file).await?;
            opened.push(FileCursor::new(Source::Shared(site.clone(), reader)));
        }
        self.restore_as_new_writes(restore, opened).await
    }

    /// Restores keys, functions and users, as far as `restore` asks for them.
    async fn restore_as_new_writes(
        self: &Arc<Self>,
        restore: &Restore,
        files: Vec<FileCursor>,
    ) -> BackupResult<()> {
        let mut files = MergedFiles {
            files,
            partitions: None,
            region: None,
            hiding: TombstoneFilter::default(),
            ahead: None,
        };
        let users = files.read_users(self, &restore.name).await?;
        if restore.how == Return::Users {
            let users = users.ok_or(BackupError::NoUsers)?;
            return self.restore_users(&users, true).await;
        }
        let DefinitionRows { libraries, indexes } = self
            .restore_keys_and_get_definitions(restore, files)
            .await?;
        if restore.is_selective() && !self.backup.lock().keys.has_permitted_key() {
            return Err(BackupError::NoMatch);
        }
        if restore.includes(BackupPart::Users) {
            self.restore_users(&users.unwrap_or_default(), false)
                .await?;
        }
        let replace = restore.how.overwrites();
        if let Some(rows) = indexes.into_inner()
            && restore.includes(BackupPart::Indexes)
        {
            let written = self.core.executor.restore_indexes(rows, replace).await;
            self.backup.lock().indexes =
                written.map_err(|failed| BackupError::IndexesNotWritten(failed.error_text()))?;
        }
        if let Some(rows) = libraries.into_inner()
            && restore.includes(BackupPart::Functions)
        {
            let written = self.core.executor.restore_libraries(rows, replace).await;
            self.backup.lock().libraries =
                written.map_err(|failed| BackupError::LibrariesNotWritten(failed.error_text()))?;
        }
        Ok(())
    }

    /// Writes the keys, and returns the rows of the function libraries and search indexes.
    ///
    /// Keys are written while the backup is still being read. After a failure no new key is started, but those in progress are
    /// finished: a repeated restore would skip a half-written collection as already present.
    async fn restore_keys_and_get_definitions(
        self: &Arc<Self>,
        restore: &Restore,
        files: MergedFiles,
    ) -> BackupResult<DefinitionRows> {
        let name = &restore.name;
        let found = DefinitionRows::default();
        let definitions = &found;
        let first_failure = OnceLock::new();
        let failure = &first_failure;
        let existing = (restore.how == Return::Exact).then(|| ExistingKeys::new(self, restore));
        let keys = stream::unfold((files, existing), |(mut files, mut existing)| async move {
            let next = async {
                let rows = files.read_rows_of_next_key(self, name).await?;
                if let Some(existing) = existing.as_mut().filter(|_| failure.get().is_none()) {
                    let head = rows
                        .first()
                        .map(|(row, _)| RowKey::head_of(row).ok_or(BackupError::NoKey));
                    existing.delete_before(head.transpose()?.as_ref()).await?;
                }
                Ok(rows)
            };
            let rows: LeafRows = next
                .await
                .map_err(|error| failure.get_or_init(|| error))
                .ok()?;
            (!rows.is_empty() && failure.get().is_none()).then_some((rows, (files, existing)))
        });
        let write = |rows| async move {
            if let Err(error) = self
                .restore_key_as_new_write(restore, rows, definitions)
                .await
            {
                failure.get_or_init(|| error);
            }
        };
        keys.for_each_concurrent(MAX_CONCURRENT_KEYS, write).await;
        first_failure.into_inner().map_or(Ok(found), Err)
    }

    async fn restore_key_as_new_write(
        self: &Arc<Self>,
        restore: &Restore,
        rows: LeafRows,
        definitions: &DefinitionRows,
    ) -> BackupResult<()> {
        let (row, _) = rows.first().ok_or(BackupError::NoKey)?;
        let RowKey { db, key, .. } = RowKey::decode(row.clone())?;
        if db == Db::OWN {
            // The other keys of the internal database, such as cached scripts, are not restored.
            if key == LIBRARIES_KEY {
                definitions.libraries.get_or_init(|| rows);
            } else if key == CATALOG_KEY {
                definitions.indexes.get_or_init(|| rows);
            }
            return Ok(());
        }
        let excludes = |it: &[u8]| !glob::is_everything(it) && !glob::matches(it, &key);
        // Not even a count may tell a user of keys to which it has no right.
        if restore.db.is_some_and(|only| only != db)
            || restore.pattern.as_deref().is_some_and(excludes)
            || !restore.rights.may_name(db, &key)
        {
            return Ok(());
        }
        if !restore.rights.may_write(db, Some(&key)) {
            self.backup
                .lock()
                .keys
                .add(db, &key, RestoreOutcome::Forbidden);
            return Ok(());
        }
        if u16::from(db.0) >= self.core.options.databases {
            return Err(BackupError::NoDatabase(db.0));
        }
        let count = rows.len();
        self.core.pace_repair(count, 0).await;
        let replace = restore.how.overwrites();
        let executor = &self.core.executor;
        let written = if restore.dry_run {
            executor.would_restore_key(db, &key, rows, replace).await
        } else {
            executor.restore_key(db, &key, rows, replace).await
        };
        let outcome =
            match written.map_err(|failed| BackupError::KeyNotWritten(failed.error_text()))? {
                Some(true) if restore.dry_run => RestoreOutcome::Due,
                Some(true) => RestoreOutcome::Written,
                Some(false) => RestoreOutcome::Exists,
                None if restore.how == Return::Exact => {
                    let (outcome, exists) =
                        delete_keys(self, restore, db, std::slice::from_ref(&key)).await?;
                    if exists {
                        outcome
                    } else {
                        RestoreOutcome::Ended
                    }
                }
                None => RestoreOutcome::Ended,
            };
        let mut status = self.backup.lock();
        if outcome == RestoreOutcome::Written {
            status.rows += count as u64;
        }
        status.keys.add(db, &key, outcome);
        Ok(())
    }

    /// Reads a whole backup file, and returns the error if the file is damaged.
    async fn find_damage(
        &self,
        name: &str,
        mut file: FileCursor,
    ) -> BackupResult<Option<BackupError>> {
        use BackupError::{Decode, Files, PeerRefused};
        loop {
            match self.read_next_frame(name, &mut file).await {
                Ok(Some(_)) => {}
                Ok(None) => return Ok(None),
                Err(error @ (Files(_) | Decode(_) | PeerRefused(..))) => return Ok(Some(error)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the next frame of a file, or `None` at its end.
    async fn read_next_frame(
        &self,
        name: &str,
        file: &mut FileCursor,
    ) -> BackupResult<Option<DataFrame>> {
        match std::mem::replace(&mut file.source, Source::Ended) {
            Source::Ended => Ok(None),
            Source::Shared(site, reader) => {
                let (frame, reader) = self.next_frame(&site, reader).await?;
                if frame.is_some() {
                    file.source = Source::Shared(site, reader);
                }
                Ok(frame)
            }
            Source::Node {
                node,
                number,
                place,
            } => {
                let Some((frame, place)) =
                    self.fetch_backup_frame(node, name, number, place).await?
                else {
                    // A backup file is never empty, so no frame at position 0 means that the file was removed.
                    return if place.at == 0 {
                        Err(BackupError::FileRemoved)
                    } else {
                        Ok(None)
                    };
                };
                file.source = Source::Node {
                    node,
                    number,
                    place,
                };
                let frame =
                    DataFrame::decode(frame).and_then(|frame| file.gathered.reassemble(frame))?;
                Ok(Some(frame.unwrap_or(DataFrame::Part(Bytes::new()))))
            }
        }
    }

    async fn fetch_backup_frame(
        &self,
        node: NodeId,
        name: &str,
        file_index: u32,
        position: FramePosition,
    ) -> BackupResult<Option<(Bytes, FramePosition)>> {
        if node == self.core.me {
            let directory = self.core.options.backups.join(name);
            return self
                .run_blocking(move || read_frame(&directory, file_index, position))
                .await;
        }
        let reader = PeerChunkReader::new(&self.core.env, node, timeouts::node::BACKUP_PART);
        let request = FetchRequest::Backup {
            name: name.to_owned(),
            number: file_index,
            place: position,
        };
        let mut why = CallError::NotSent;
        for _ in 0..FRAME_READ_ATTEMPTS {
            why = match reader.fetch_chunk(request.clone()).await {
                Ok(Response::Backup(read)) => return Ok(read),
                Ok(_) => return Err(BackupError::PeerMisanswered(node)),
                Err(ChunkFetchError::Refused(why)) => {
                    return Err(BackupError::PeerRefused(node, why));
                }
                Err(ChunkFetchError::Silent(error)) => error,
            };
            sleep(FRAME_RETRY_PAUSE).await;
        }
        Err(BackupError::PeerSilent(node, why))
    }
}

impl MergedFiles {
    /// Reads the ACL users at the start of each backup file. Returns `None` if all files have the old format without users.
    async fn read_users(
        &mut self,
        backups: &Backups,
        name: &str,
    ) -> BackupResult<Option<Vec<UserRecord>>> {
        let mut users = Vec::new();
        for file in &mut self.files {
            file.buffer_rows(backups, name, (&mut self.partitions, None))
                .await?;
            users.extend(file.users.take());
        }
        Ok((!users.is_empty()).then(|| users.concat()))
    }

    /// Returns all rows of the next key in the backup, or no rows after the last key.
    async fn read_rows_of_next_key(
        &mut self,
        backups: &Backups,
        name: &str,
    ) -> BackupResult<LeafRows> {
        let mut rows: LeafRows = self.ahead.take().into_iter().collect();
        while let Some((row, cell)) = self.next_row(backups, name).await? {
            if let Some((first, _)) = rows.first()
                && RowKey::head_of(first) != RowKey::head_of(&row)
            {
                self.ahead = Some((row, cell));
                break;
            }
            rows.push((row, cell));
        }
        Ok(rows)
    }

    /// Returns the next row, merged from all files.
    async fn next_row(
        &mut self,
        backups: &Backups,
        name: &str,
    ) -> BackupResult<Option<(Bytes, Cell)>> {
        loop {
            for file in &mut self.files {
                file.buffer_rows(backups, name, (&mut self.partitions, self.region))
                    .await?;
            }
            let fronts = self.files.iter().filter_map(|file| file.rows.front());
            let Some(row) = fronts.map(|(row, _)| row).min().cloned() else {
                let headers = self.files.iter().filter_map(|file| file.ahead.as_ref());
                self.region = headers.map(|(region, _)| *region).min();
                let Some(region) = self.region else {
                    return Ok(None);
                };
                self.files
                    .iter_mut()
                    .for_each(|file| file.advance_to_region(region));
                continue;
            };
            let cells: Vec<Cell> = self.files.iter_mut().map(|it| it.take_cell(&row)).collect();
            let copies: Vec<_> = std::iter::zip(&cells, &self.files)
                .filter_map(|(cell, file)| Some((cell, file.known.as_ref()?.known_dots())))
                .collect();
            let mut cell = Cell::merge_copies(&copies);
            if self.hiding.retain_visible(&row, &mut cell) {
                return Ok(Some((row, cell)));
            }
        }
    }
}

impl FileCursor {
    fn new(source: Source) -> FileCursor {
        FileCursor {
            source,
            gathered: LargeValueBuffer::default(),
            users: None,
            rows: VecDeque::new(),
            known: None,
            ahead: None,
        }
    }

    /// Reads frames until a row is buffered, or the current region ends.
    async fn buffer_rows(
        &mut self,
        backups: &Backups,
        name: &str,
        (partitions, region): (&mut Option<Partitions>, Option<Region>),
    ) -> BackupResult<()> {
        while self.rows.is_empty() && self.ahead.is_none() {
            match backups.read_next_frame(name, self).await? {
                None => return Ok(()),
                Some(DataFrame::Origin {
                    partitions: theirs, ..
                }) => {
                    if partitions.replace(theirs).is_some_and(|it| it != theirs) {
                        return Err(BackupError::MixedClusters);
                    }
                }
                Some(DataFrame::Region(next, _)) if Some(next) <= region => {
                    return Err(BackupError::Unordered);
                }
                Some(DataFrame::Region(next, known)) => self.ahead = Some((next, known)),
                Some(DataFrame::Rows(rows)) => self.rows = rows.into(),
                Some(DataFrame::Users(records)) => self.users = Some(records),
                Some(DataFrame::Part(_)) => {}
                Some(_) => return Err(BackupError::NoRegion),
            }
        }
        Ok(())
    }

    /// Advances to `region`, if the file contains it.
    fn advance_to_region(&mut self, region: Region) {
        let header = self.ahead.take_if(|(next, _)| *next == region);
        self.known = header.map(|(_, known)| known);
    }

    /// Removes and returns this file's versions of `row`, which may be none.
    fn take_cell(&mut self, row: &Bytes) -> Cell {
        let is_there = self.rows.front().is_some_and(|(next, _)| next == row);
        let taken = is_there.then(|| self.rows.pop_front()).flatten();
        taken.map(|(_, cell)| cell).unwrap_or_default()
    }
}
