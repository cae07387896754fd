//! Writes the pieces of the archive.
//!
//! A small batch is stored at once, since it is lost if this node dies. Two files a second would make restores slow, so they are
//! replaced by one that joins them.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep, timeout_at};

use super::cutting::ArchiveRun;
use super::{Archiver, BackupError, BackupResult, BackupSite};
use redynamo_base::timeouts::node::ARCHIVE_IDLE;
use redynamo_executor::export::frame::DataFrame;
use redynamo_executor::export::{BatchReader, batch_memory_limit};
use redynamo_peer::env::blocking;
use redynamo_storage::backup::pieces::{ArchivePiece, MAX_JOINED_PIECES};
use redynamo_storage::backup::{
    BackupReader, BackupWriter, FileSummary, Location, PackedFrame, corruption_error,
};

const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How much of a large piece is written in one call.
const WRITE_BYTES: usize = 256 << 10;

pub(super) enum Queued {
    Batch(SmallBatch),
    /// The next batch may not share a piece with the earlier ones.
    EndOfPiece,
}

pub(super) struct SmallBatch {
    /// The piece that would hold only this batch.
    pub(super) piece: ArchivePiece,
    pub(super) frames: Vec<PackedFrame>,
    pub(super) bytes: usize,
    /// Whether it says only that nothing has changed.
    pub(super) is_idle: bool,
    /// Its share of the queue, until it is stored.
    pub(super) memory: Option<OwnedSemaphorePermit>,
}

/// A batch that goes from the coordinators straight to its file.
pub(super) struct LargePiece {
    pub(super) piece: ArchivePiece,
    pub(super) preamble: Vec<DataFrame>,
    pub(super) rows: BatchReader,
}

/// Consecutive batches that will end in one piece.
#[derive(Default)]
struct BatchGroup {
    batches: Vec<SmallBatch>,
    /// How many of them are stored.
    stored: usize,
    files: Vec<ArchivePiece>,
}

impl BatchGroup {
    fn is_full(&self) -> bool {
        self.files.len() >= MAX_JOINED_PIECES
            || self.batches.iter().map(|it| it.bytes).sum::<usize>() >= batch_memory_limit() / 2
    }
}

/// Returns the piece that holds these consecutive batches.
fn piece_of(batches: &[SmallBatch]) -> Option<ArchivePiece> {
    let moments = batches.iter().filter_map(|it| it.piece.moments);
    Some(ArchivePiece {
        after: batches.first()?.piece.after,
        last: batches.last()?.piece.last,
        moments: moments.reduce(|first, last| (first.0, last.1)),
    })
}

fn create(
    location: &dyn Location,
    name: &str,
    origin: &DataFrame,
    piece: ArchivePiece,
) -> io::Result<BackupWriter> {
    let file = piece.to_string();
    let mut writer = BackupWriter::new(location.create(name, &file)?)?;
    writer.put(&origin.encoded())?;
    writer.put(&DataFrame::Label(file).encoded())?;
    Ok(writer)
}

/// Checks the checksums of a small piece, while its batches can still be written again.
fn read_back(
    location: &dyn Location,
    name: &str,
    piece: ArchivePiece,
    written: FileSummary,
) -> io::Result<()> {
    let mut reader = BackupReader::new(location.open(name, &piece.to_string())?)?;
    while reader.read()?.is_some() {}
    (reader.summary() == written)
        .then_some(())
        .ok_or_else(|| corruption_error("the file read back differs from the data written"))
}

/// A file that is being written. Discarding one blocks while its upload is aborted, so that happens on another thread.
struct OpenPiece(Option<BackupWriter>, Archiver);

impl Drop for OpenPiece {
    fn drop(&mut self) {
        if let Some(writer) = self.0.take() {
            let env = self.1.core.env.clone();
            (self.1.core).spawn(async move { _ = blocking(&*env, move || drop(writer)).await });
        }
    }
}

impl ArchiveRun<'_> {
    /// Stores the queued batches in order. Fails only if the queue has closed and the location is still away.
    pub(super) async fn write_small_batches(
        &self,
        mut queue: mpsc::UnboundedReceiver<Queued>,
    ) -> BackupResult<()> {
        let (mut group, mut due, mut site) = (BatchGroup::default(), None, self.site.clone());
        loop {
            let next = match due {
                Some(due) => timeout_at(due, queue.recv()).await.ok(),
                None => Some(queue.recv().await),
            };
            let is_last = matches!(next, Some(None));
            let joins = match next {
                Some(Some(Queued::Batch(batch))) => {
                    let delay = if batch.is_idle {
                        ARCHIVE_IDLE
                    } else {
                        Duration::ZERO
                    };
                    due = due.into_iter().chain([Instant::now() + delay]).min();
                    group.batches.push(batch);
                    if !group.is_full() {
                        continue;
                    }
                    true
                }
                Some(_) => true,
                None => false,
            };
            while let Err(error) = self.store(&site, &mut group, joins).await {
                if queue.is_closed() {
                    return Err(error);
                }
                self.backups.note_archive_error(&error);
                sleep(RETRY_PAUSE).await;
                site = self.backups.archive_site().await.unwrap_or(site);
            }
            due = None;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Writes the batches that are not stored yet, or with `joins` the whole group in place of its files.
    async fn store(
        &self,
        site: &BackupSite,
        group: &mut BatchGroup,
        joins: bool,
    ) -> BackupResult<()> {
        let batches = &group.batches[if joins { 0 } else { group.stored }..];
        let Some(piece) = piece_of(batches) else {
            return Ok(());
        };
        if group.files != [piece] {
            let frames = Vec::from_iter(batches.iter().flat_map(|it| it.frames.iter().cloned()));
            let origin = self.backups.origin_frame();
            let written = self.backups.with_location(site, move |location, name| {
                let mut writer = create(location, name, &origin, piece)?;
                frames.iter().try_for_each(|it| writer.put_packed(it))?;
                let written = writer.finish()?;
                read_back(location, name, piece, written).map(|()| written)
            });
            self.note_piece(piece, written.await?.bytes);
        }
        if joins {
            let mut replaced = std::mem::take(group).files;
            replaced.retain(|it| *it != piece);
            self.remove_in_background(site.clone(), replaced);
        } else {
            group.files.push(piece);
            group.stored = group.batches.len();
            group.batches.iter_mut().for_each(|it| it.memory = None);
        }
        Ok(())
    }

    /// A file that stays does no harm, and expires like the others.
    fn remove_in_background(&self, site: BackupSite, pieces: Vec<ArchivePiece>) {
        let backups = self.backups.clone();
        let remove = move |location: &dyn Location, name: &str| {
            (pieces.iter()).try_for_each(|it| location.remove(name, &it.to_string()))
        };
        (self.backups.core).spawn(async move { drop(backups.with_location(&site, remove).await) });
    }

    pub(super) async fn write_large_piece(&self, mut large: LargePiece) -> BackupResult<()> {
        let (backups, site, piece) = (self.backups, &self.site, large.piece);
        let (origin, is_scan) = (backups.origin_frame(), large.rows.bytes.is_none());
        backups.archive.lock().scans += u64::from(is_scan);
        let open = |writer| OpenPiece(Some(writer), backups.clone());
        let created = backups.with_location(site, move |it, name| create(it, name, &origin, piece));
        let mut file = open(created.await?);
        let mut frames =
            Vec::<Bytes>::from_iter(large.preamble.iter().map(|it| it.encoded().into()));
        while !frames.is_empty() {
            let mut writer = file.0.take().ok_or(BackupError::Stopping)?;
            let put = backups.with_location(site, move |_, _| {
                frames
                    .iter()
                    .try_for_each(|it| writer.put(it))
                    .map(|()| writer)
            });
            file = open(put.await?);
            frames = Vec::new();
            let mut bytes = 0;
            while bytes < WRITE_BYTES
                && let Some(frame) = large.rows.next().await?
            {
                bytes += frame.len();
                frames.push(frame);
            }
            // A base that is small must not wait behind repairs: a failover meanwhile would discard it.
            if piece.after.is_none() && bytes >= WRITE_BYTES {
                backups.core.pace_repair(0, bytes).await;
            }
        }
        let writer = file.0.take().ok_or(BackupError::Stopping)?;
        let summary = backups
            .with_location(site, move |_, _| writer.finish())
            .await?;
        let file = piece.to_string();
        if let Err(error @ BackupError::Damaged { .. }) =
            backups.verify_file(site, &file, Some(summary)).await
        {
            backups
                .with_location(site, move |it, name| it.remove(name, &file))
                .await?;
            return Err(error);
        }
        let mut progress = self.progress.lock();
        match piece.after {
            Some(_) => progress.bytes_since_base += summary.bytes,
            None => progress.base_bytes = summary.bytes,
        }
        progress.unwritten -= 1;
        drop(progress);
        self.note_piece(piece, summary.bytes);
        Ok(())
    }

    fn note_piece(&self, piece: ArchivePiece, bytes: u64) {
        tracing::trace!(%piece, bytes, "stored a piece of the archive");
        let mut progress = self.progress.lock();
        progress.stored = progress.stored.max(Some(piece.last));
        drop(progress);
        self.backups
            .note_stored(bytes, piece.moments.map(|it| it.1));
    }
}
