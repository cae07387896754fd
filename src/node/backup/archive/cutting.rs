//! One run of the archive: takes a cut twice a second, and passes each batch on to be written.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use futures_util::{TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::piece_reader::ArchiveEnd;
use super::writing::{LargePiece, Queued, SmallBatch};
use super::{
    Archiver, BackupError, BackupResult, BackupSite, MomentWaiters, POLL_INTERVAL, prune_interval,
};
use redynamo_base::history::log_event;
use redynamo_commands::acl::UserRecord;
use redynamo_executor::export::frame::{BatchHeader, DataFrame};
use redynamo_executor::export::{BatchReader, BatchStream, StreamCut, batch_memory_limit};
use redynamo_storage::backup::PackedFrame;
use redynamo_storage::backup::pieces::{ArchivePiece, CutId, MOMENT_LASTS_MS, name_of_missing};

const CUT_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before a cut that has failed is tried again.
const CUT_RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Every so many headers list all positions, so that a later run need not read further back.
const CUTS_BETWEEN_LISTINGS: u64 = 120;
/// The least time between bases, unless `archive-keep` is shorter.
const MIN_BASE_INTERVAL: Duration = Duration::from_secs(3600);
const MAX_LARGE_PIECES_AT_ONCE: usize = 3;
/// How long large pieces may still take when their run has ended. The moments after them depend on them.
const LARGE_PIECE_GRACE: Duration = Duration::from_millis(300);
/// The unit in which the queue's memory is counted.
const PERMIT_BYTES: usize = 1 << 10;

pub(super) struct ArchiveRun<'a> {
    pub(super) backups: &'a Archiver,
    pub(super) site: BackupSite,
    pub(super) progress: Mutex<RunProgress>,
}

#[derive(Default)]
pub(super) struct RunProgress {
    base_ms: u64,
    pub(super) base_bytes: u64,
    pub(super) bytes_since_base: u64,
    /// The large pieces that are not stored yet.
    pub(super) unwritten: usize,
    /// The latest cut that is stored.
    pub(super) stored: Option<CutId>,
    /// Whether a piece has vanished, so that the latest moments cannot be restored.
    is_broken: bool,
}

/// The state from one cut to the next.
struct Cutter<'a> {
    run: &'a ArchiveRun<'a>,
    stream: BatchStream,
    id: u32,
    count: u64,
    previous: Option<CutId>,
    last_moment_ms: u64,
    users: Option<Vec<UserRecord>>,
    settings: BTreeMap<String, String>,
    /// Those who asked before the current cut began.
    waiters: MomentWaiters,
    small: mpsc::UnboundedSender<Queued>,
    queue_memory: Arc<Semaphore>,
    queue_permits: usize,
    large: mpsc::Sender<LargePiece>,
}

impl<'a> ArchiveRun<'a> {
    pub(super) fn new(backups: &'a Archiver, site: BackupSite) -> ArchiveRun<'a> {
        let progress = Mutex::default();
        ArchiveRun {
            backups,
            site,
            progress,
        }
    }

    /// Continues the archive from `end` until `over` completes or something fails.
    pub(super) async fn run(
        &self,
        mut stream: BatchStream,
        end: Option<ArchiveEnd>,
        over: impl Future<Output = ()>,
    ) -> BackupResult<()> {
        let previous = end.as_ref().map(|it| it.cut);
        if let Some(ArchiveEnd {
            base_ms, header, ..
        }) = end
        {
            let mut progress = self.progress.lock();
            (progress.base_ms, progress.base_bytes) = (base_ms, header.base_bytes);
            progress.bytes_since_base = header.bytes_since_base;
            stream.resume_from(header.positions);
        }
        let ((small, queued), (large, mut pieces)) = (mpsc::unbounded_channel(), mpsc::channel(1));
        let queue_permits = (batch_memory_limit() / PERMIT_BYTES).max(1);
        let cutter = Cutter {
            run: self,
            stream,
            id: self.backups.core.env.random() as u32,
            count: 0,
            previous,
            last_moment_ms: 0,
            users: None,
            settings: BTreeMap::new(),
            waiters: Vec::new(),
            small,
            queue_memory: Arc::new(Semaphore::new(queue_permits)),
            queue_permits,
            large,
        };
        let cutting = async {
            let pieces =
                stream::poll_fn(move |context| pieces.poll_recv(context).map(|it| it.map(Ok)));
            let write = |piece| self.write_large_piece(piece);
            let mut writing = pin!(pieces.try_for_each_concurrent(MAX_LARGE_PIECES_AT_ONCE, write));
            let ended = tokio::select! {
                biased;
                () = over => Ok(()),
                failed = &mut writing => return failed,
                failed = cutter.cut_until_error() => failed,
                () = self.prune_and_check_loop() => Ok(()),
            };
            let _ = timeout(LARGE_PIECE_GRACE, writing).await;
            ended
        };
        let (cut, written) = join(cutting, self.write_small_batches(queued)).await;
        written.and(cut)
    }

    async fn prune_and_check_loop(&self) {
        let mut pruned = Instant::now();
        while let Some(keep) = self.backups.archive_keep() {
            if pruned.elapsed() < prune_interval(keep) {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            pruned = Instant::now();
            let expected = {
                let progress = self.progress.lock();
                progress.stored.filter(|_| progress.unwritten == 0)
            };
            if let Some(catalog) = self.backups.prune_archive(&self.site, keep, true).await
                && let Some(cut) = expected.filter(|it| catalog.piece_with(*it).is_none())
            {
                let missing = catalog.missing().into_iter().max_by_key(|it| it.ms);
                let file = name_of_missing(missing.unwrap_or(cut));
                log_event!(
                    warn,
                    Backup,
                    "The archive has lost {file}, so a new base is written"
                );
                self.progress.lock().is_broken = true;
            }
        }
    }

    /// A base lets older pieces expire, and shortens restores. One is due when the changes have outgrown the last, so that the
    /// archive costs at most twice what has changed.
    fn is_base_due(&self) -> bool {
        let (Some(keep), now_ms) = (self.backups.archive_keep(), self.backups.core.env.now_ms())
        else {
            return false;
        };
        let age = |ms: u64| Duration::from_millis(now_ms.saturating_sub(ms));
        let tried = age(self.backups.archive.lock().base_tried_ms);
        let progress = self.progress.lock();
        let has_grown = progress.bytes_since_base > progress.base_bytes;
        let lifetime = if has_grown {
            MIN_BASE_INTERVAL.min(keep)
        } else {
            keep
        };
        progress.unwritten == 0
            && tried >= prune_interval(keep)
            && (progress.is_broken || age(progress.base_ms) >= lifetime)
    }
}

impl Cutter<'_> {
    async fn cut_until_error(mut self) -> BackupResult<()> {
        loop {
            let began = Instant::now();
            let with_base = self.previous.is_some() && self.run.is_base_due();
            self.waiters.retain(|it| !it.is_closed());
            self.waiters
                .append(&mut self.run.backups.moment_waiters.lock());
            let cut = self.stream.cut(with_base).await?;
            let is_whole = cut.as_ref().is_some_and(|it| it.is_whole);
            let interval = if is_whole {
                CUT_INTERVAL
            } else {
                CUT_RETRY_PAUSE
            };
            let next = (began + interval).max(self.stream.earliest_next_cut());
            match cut {
                Some(cut) => self.pass_on(cut).await?,
                None => self.run.backups.note_archive_error(&BackupError::NoCut),
            }
            sleep_until(next).await;
        }
    }

    async fn pass_on(&mut self, mut cut: StreamCut) -> BackupResult<()> {
        let (ms, run) = (cut.at_ms, self.id);
        if self.previous.is_some_and(|it| it.ms >= ms) {
            return Err(BackupError::ClockSetBack);
        }
        let piece = ArchivePiece {
            after: self.previous.replace(CutId { run, ms }),
            last: CutId { run, ms },
            moments: cut.is_whole.then_some((ms, ms)),
        };
        let copy = cut.copy.take();
        if copy.is_some() || piece.after.is_none() {
            let mut progress = self.run.progress.lock();
            (
                progress.base_ms,
                progress.base_bytes,
                progress.bytes_since_base,
            ) = (ms, 0, 0);
            progress.is_broken = false;
        }
        let (preamble, has_news) = self.preamble(&cut, false)?;
        self.count += 1;
        let is_small = cut
            .changes
            .bytes
            .is_some_and(|it| it <= batch_memory_limit());
        // A piece's name promises moments without a gap.
        if !is_small || ms > self.last_moment_ms + MOMENT_LASTS_MS {
            self.queue(Queued::EndOfPiece)?;
        }
        // After a cut that is no moment, even an empty batch completes changes.
        let follows_moment = piece.after.is_some_and(|it| it.ms == self.last_moment_ms);
        if cut.is_whole {
            self.last_moment_ms = ms;
        }
        let base = copy.map(|copy| Ok::<_, BackupError>((copy, self.preamble(&cut, true)?.0)));
        if is_small && piece.after.is_some() {
            let is_idle =
                follows_moment && cut.positions.is_empty() && !has_news && self.waiters.is_empty();
            self.queue_small(piece, preamble, cut.changes, is_idle)
                .await?;
        } else {
            self.queue_large(piece, preamble, cut.changes).await?;
        }
        if let Some((copy, preamble)) = base.transpose()? {
            self.run.backups.archive.lock().base_tried_ms = ms;
            self.queue(Queued::EndOfPiece)?;
            self.queue_large(
                ArchivePiece {
                    after: None,
                    ..piece
                },
                preamble,
                copy,
            )
            .await?;
        }
        if piece.moments.is_some() && !self.waiters.is_empty() {
            // A backup keeps whole pieces, and must not keep what is written after it.
            self.queue(Queued::EndOfPiece)?;
            self.waiters
                .drain(..)
                .for_each(|it| _ = it.send(piece.last));
        }
        Ok(())
    }

    /// Returns the frames that precede a batch's rows, and whether users or settings have changed.
    fn preamble(&mut self, cut: &StreamCut, is_base: bool) -> BackupResult<(Vec<DataFrame>, bool)> {
        let backups = self.run.backups;
        let access = backups.core.executor.access_control();
        let users = access.map(|it| it.all_users().records());
        let settings = backups.host()?.shared_settings();
        let has_news = (&users, &settings) != (&self.users, &self.settings);
        (self.users, self.settings) = (users, settings);
        let progress = self.run.progress.lock();
        let lists_all = is_base || self.count.is_multiple_of(CUTS_BETWEEN_LISTINGS);
        let positions = if lists_all {
            self.stream.positions()
        } else {
            &cut.positions
        };
        let mut frames = vec![DataFrame::Batch(BatchHeader {
            at_ms: cut.at_ms,
            is_whole: cut.is_whole,
            lists_all,
            positions: positions.clone(),
            base_bytes: progress.base_bytes,
            bytes_since_base: progress.bytes_since_base,
        })];
        // The first batch of a run has news, since nothing is remembered yet.
        if has_news || is_base {
            frames.extend(self.users.clone().map(DataFrame::Users));
            frames.push(DataFrame::Settings(self.settings.clone()));
        }
        Ok((frames, has_news))
    }

    async fn queue_small(
        &self,
        piece: ArchivePiece,
        preamble: Vec<DataFrame>,
        mut changes: BatchReader,
        is_idle: bool,
    ) -> BackupResult<()> {
        let mut frames = Vec::from_iter(preamble.iter().map(|it| it.encoded().into()));
        while let Some(frame) = changes.next().await? {
            frames.push(frame);
        }
        let pack = move || {
            frames
                .into_iter()
                .map(|it| PackedFrame::of(&it))
                .collect::<Result<Vec<_>, _>>()
        };
        let frames = self.run.backups.run_blocking(pack).await?;
        let bytes: usize = frames.iter().map(PackedFrame::stored_bytes).sum();
        self.run.progress.lock().bytes_since_base += bytes as u64;
        let permits = bytes.div_ceil(PERMIT_BYTES).min(self.queue_permits) as u32;
        let memory = self.queue_memory.clone().acquire_many_owned(permits).await;
        self.queue(Queued::Batch(SmallBatch {
            piece,
            frames,
            bytes,
            is_idle,
            memory: memory.ok(),
        }))
    }

    async fn queue_large(
        &self,
        piece: ArchivePiece,
        preamble: Vec<DataFrame>,
        rows: BatchReader,
    ) -> BackupResult<()> {
        self.run.progress.lock().unwritten += 1;
        let sent = self
            .large
            .send(LargePiece {
                piece,
                preamble,
                rows,
            })
            .await;
        sent.map_err(|_| BackupError::Stopping)
    }

    fn queue(&self, item: Queued) -> BackupResult<()> {
        self.small.send(item).map_err(|_| BackupError::Stopping)
    }
}
