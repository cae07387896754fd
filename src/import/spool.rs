//! An on-disk buffer of changes that have been received but not yet applied.
//!
//! Redis disconnects a replica whose output buffer grows, so changes are read at full speed, however slow the target is. The byte
//! at replication offset `n` is stored at position `n % SEGMENT` of the file named `n / SEGMENT`.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::directory::open_or_create;

const SEGMENT: u64 = 16 << 20;
/// The resolution at which replication lag is measured.
const TICK: Duration = Duration::from_millis(100);

pub(crate) struct Spool {
    dir: PathBuf,
    marks: Mutex<Marks>,
    changed: Condvar,
}

#[derive(Default)]
struct Marks {
    history: String,
    received: u64,
    applied: u64,
    closed: bool,
    /// When the unapplied parts of the replication stream arrived, as (end offset, arrival time), with one entry per `TICK`. Used
    /// to report the lag.
    arrivals: VecDeque<(u64, Instant)>,
}

impl Spool {
    /// Opens the spool, keeping the bytes that an earlier run received after offset `applied`.
    pub(crate) fn open(dir: PathBuf, applied: u64) -> io::Result<Spool> {
        fs::create_dir_all(&dir)?;
        let mut received = applied;
        while let Ok(file) = fs::metadata(dir.join((received / SEGMENT).to_string()))
            && file.len() > received % SEGMENT
        {
            received += file.len() - received % SEGMENT;
        }
        let arrivals =
            VecDeque::from_iter((received > applied).then(|| (received, Instant::now())));
        let marks = Mutex::new(Marks {
            received,
            applied,
            arrivals,
            ..Marks::default()
        });
        Ok(Spool {
            dir,
            marks,
            changed: Condvar::new(),
        })
    }

    /// Creates an empty spool that starts at `offset`.
    pub(crate) fn create(dir: PathBuf, offset: u64) -> io::Result<Spool> {
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        Spool::open(dir, offset)
    }

    pub(crate) fn history(&self) -> String {
        self.marks.lock().history.clone()
    }

    pub(crate) fn set_history(&self, history: &str) {
        history.clone_into(&mut self.marks.lock().history);
    }

    pub(crate) fn received(&self) -> u64 {
        self.marks.lock().received
    }

    pub(crate) fn applied(&self) -> u64 {
        self.marks.lock().applied
    }

    /// Returns the number of unapplied bytes and the age of the oldest.
    pub(crate) fn lag(&self) -> (u64, Duration) {
        let marks = self.marks.lock();
        let age = marks.arrivals.front().map(|(_, at)| at.elapsed());
        (marks.received - marks.applied, age.unwrap_or_default())
    }

    /// Records the applied offset, and deletes the segment files before it.
    pub(crate) fn release(&self, applied: u64) -> io::Result<()> {
        let mut marks = self.marks.lock();
        let passed = marks.arrivals.partition_point(|(end, _)| *end <= applied);
        marks.arrivals.drain(..passed);
        let before = std::mem::replace(&mut marks.applied, applied);
        (before / SEGMENT..applied / SEGMENT)
            .try_for_each(|number| fs::remove_file(self.dir.join(number.to_string())))
    }

    /// Marks the spool closed and wakes waiting threads.
    pub(crate) fn close(&self) {
        self.marks.lock().closed = true;
        self.changed.notify_all();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.marks.lock().closed
    }

    /// Waits until the stream has been received up to `offset`. Returns false on timeout or close.
    pub(crate) fn wait_for(&self, offset: u64, timeout: Duration) -> bool {
        let mut marks = self.marks.lock();
        let is_behind = |marks: &mut Marks| marks.received < offset && !marks.closed;
        self.changed.wait_while_for(&mut marks, is_behind, timeout);
        marks.received >= offset
    }

    pub(crate) fn writer(&self) -> SpoolCursor<'_> {
        SpoolCursor {
            spool: self,
            offset: self.received(),
            file: None,
        }
    }

    pub(crate) fn reader(&self) -> SpoolCursor<'_> {
        SpoolCursor {
            spool: self,
            offset: self.applied(),
            file: None,
        }
    }
}

/// A position in the spool. Reads block until data arrives or the spool is closed.
pub(crate) struct SpoolCursor<'a> {
    spool: &'a Spool,
    offset: u64,
    file: Option<File>,
}

impl SpoolCursor<'_> {
    /// Advances by up to `wanted` bytes within one segment file, calling `access` with the file, position and length.
    fn advance(
        &mut self,
        wanted: u64,
        access: impl FnOnce(&File, u64, usize) -> io::Result<()>,
    ) -> io::Result<usize> {
        let position = self.offset % SEGMENT;
        let file = match self.file.take() {
            Some(file) if position > 0 => file,
            _ => open_or_create(&self.spool.dir.join((self.offset / SEGMENT).to_string()))?,
        };
        let count = wanted.min(SEGMENT - position);
        access(self.file.insert(file), position, count as usize)?;
        self.offset += count;
        Ok(count as usize)
    }

    /// Appends some of `bytes`, and returns how many.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.advance(bytes.len() as u64, |file, at, count| {
            file.write_all_at(&bytes[..count], at)
        })?;
        let mut marks = self.spool.marks.lock();
        marks.received = self.offset;
        match marks.arrivals.back_mut() {
            Some((end, at)) if at.elapsed() < TICK => *end = self.offset,
            _ => marks.arrivals.push_back((self.offset, Instant::now())),
        }
        self.spool.changed.notify_all();
        Ok(count)
    }
}

impl Read for SpoolCursor<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if !self.spool.wait_for(self.offset + 1, Duration::MAX) {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let wanted = (self.spool.received() - self.offset).min(buffer.len() as u64);
        self.advance(wanted, |file, at, count| {
            file.read_exact_at(&mut buffer[..count], at)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spool_survives_reopening_and_deletes_applied_segments() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Spool::open(dir.path().to_owned(), SEGMENT - 2).unwrap();
        let first = open();
        let mut writer = first.writer();
        assert_eq!(
            (
                writer.append(b"abcde").unwrap(),
                writer.append(b"cde").unwrap()
            ),
            (2, 3)
        );
        let (spool, mut bytes) = (open(), [0; 5]);
        assert_eq!(spool.lag().0, 5);
        spool.reader().read_exact(&mut bytes).unwrap();
        assert_eq!(&bytes, b"abcde");
        spool.release(SEGMENT + 3).unwrap();
        assert_eq!(
            (spool.lag(), fs::read_dir(dir.path()).unwrap().count()),
            ((0, Duration::ZERO), 1)
        );
        spool.close();
        assert!(spool.reader().read(&mut bytes).is_err());
    }
}
