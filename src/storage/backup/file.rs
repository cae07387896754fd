//! The backup file format: a sequence of checksummed frames, and a trailer with the frame count. A file receives its final name
//! only after it is fully written and synced.
//!
//! ```text
//! magic · { length (4 bytes) · xxh3 of the bytes (8) · bytes }* · { 0 · number of frames }
//! ```
//!
//! In format 2, a frame holds its uncompressed length and an LZ4 block. Frames are compressed independently, so that a peer can
//! resume reading at any frame.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::Path;

use bytes::Bytes;
use lz4_flex::block as lz4;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Upload;

const MAGIC_BYTES: usize = 18;

/// How the frames of a file are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BackupFormat {
    /// Format 1, which all releases read.
    Plain,
    /// Format 2: each frame is compressed with LZ4.
    Compressed,
}

impl BackupFormat {
    fn magic(self) -> &'static [u8; MAGIC_BYTES] {
        match self {
            BackupFormat::Plain => b"redynamo backup 1\n",
            BackupFormat::Compressed => b"redynamo backup 2\n",
        }
    }

    fn unpack(self, stored: Vec<u8>) -> Option<Vec<u8>> {
        if self == BackupFormat::Plain {
            return Some(stored);
        }
        let (len, block) = lz4::uncompressed_size(&stored).ok()?;
        // LZ4 expands data by at most 255 times. This check keeps a corrupt length from causing a large allocation.
        if len > MAX_FRAME_BYTES.min(block.len().saturating_mul(255)) {
            return None;
        }
        lz4::decompress(block, len)
            .ok()
            .filter(|frame| frame.len() == len)
    }
}

/// The maximum frame size. [`BackupWriter`] never exceeds it, and readers reject longer frames before allocating.
const MAX_FRAME_BYTES: usize = 1 << 30;

/// The size of a frame header (length and checksum), and of the file trailer.
const HEADER_BYTES: u64 = 12;

/// The size and checksum of a whole file. Unlike the frame checksums, it also detects reordered frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileSummary {
    pub bytes: u64,
    /// A hash chained over the checksums of all frames.
    pub(crate) checksum: u64,
}

impl Default for FileSummary {
    fn default() -> FileSummary {
        FileSummary {
            bytes: MAGIC_BYTES as u64 + HEADER_BYTES,
            checksum: 0,
        }
    }
}

impl FileSummary {
    fn add_frame(&mut self, len: usize, checksum: u64) {
        self.bytes += HEADER_BYTES + len as u64;
        self.checksum = xxh3_64_with_seed(&checksum.to_be_bytes(), self.checksum);
    }
}

/// A frame as it is stored, which several files can share.
#[derive(Clone)]
pub struct PackedFrame {
    stored: Bytes,
    checksum: u64,
}

impl PackedFrame {
    pub fn of(frame: &[u8]) -> io::Result<PackedFrame> {
        let mut stored = lz4::compress_prepend_size(frame);
        if frame.len().max(stored.len()) > MAX_FRAME_BYTES {
            let why = "a frame is too long for a backup file";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        stored.shrink_to_fit();
        Ok(PackedFrame {
            checksum: xxh3_64(&stored),
            stored: stored.into(),
        })
    }

    pub fn stored_bytes(&self) -> usize {
        HEADER_BYTES as usize + self.stored.len()
    }
}

pub struct BackupWriter {
    file: Box<dyn Upload>,
    frames: u64,
    summary: FileSummary,
}

impl BackupWriter {
    /// Writes the backup header to an empty file.
    pub fn new(mut file: Box<dyn Upload>) -> io::Result<BackupWriter> {
        file.write_all(BackupFormat::Compressed.magic())?;
        Ok(BackupWriter {
            file,
            frames: 0,
            summary: FileSummary::default(),
        })
    }

    /// Appends a frame. Empty frames are skipped.
    pub fn put(&mut self, frame: &[u8]) -> io::Result<()> {
        if frame.is_empty() {
            return Ok(());
        }
        self.put_packed(&PackedFrame::of(frame)?)
    }

    pub fn put_packed(&mut self, frame: &PackedFrame) -> io::Result<()> {
        self.write_header(frame.stored.len() as u32, frame.checksum)?;
        self.file.write_all(&frame.stored)?;
        self.frames += 1;
        self.summary.add_frame(frame.stored.len(), frame.checksum);
        Ok(())
    }

    /// Writes the trailer and commits the file.
    pub fn finish(mut self) -> io::Result<FileSummary> {
        self.write_header(0, self.frames)?;
        self.file.commit()?;
        Ok(self.summary)
    }

    fn write_header(&mut self, len: u32, checksum: u64) -> io::Result<()> {
        self.file
            .write_all(&[&len.to_be_bytes()[..], &checksum.to_be_bytes()].concat())
    }
}

/// The position of a frame in a backup file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FramePosition {
    /// The byte offset of the frame; 0 denotes the first frame.
    pub at: u64,
    /// The number of preceding frames.
    pub frames: u64,
}

pub struct BackupReader {
    file: Box<dyn Read + Send>,
    format: BackupFormat,
    place: FramePosition,
    summary: FileSummary,
}

impl BackupReader {
    /// Reads a backup from its beginning.
    pub fn new(mut file: Box<dyn Read + Send>) -> io::Result<BackupReader> {
        let (format, place) = read_magic(&mut file)?;
        Ok(BackupReader {
            file,
            format,
            place,
            summary: FileSummary::default(),
        })
    }

    /// Opens a backup on the disk.
    pub fn open(path: &Path) -> io::Result<BackupReader> {
        Self::resume(path, FramePosition::default())
    }

    /// Opens a backup file and positions the reader at `place`.
    pub fn resume(path: &Path, place: FramePosition) -> io::Result<BackupReader> {
        let mut file = File::open(path)?;
        let (format, first) = read_magic(&mut file)?;
        let place = if place.at > 0 { place } else { first };
        file.seek(SeekFrom::Start(place.at))?;
        Ok(BackupReader {
            file: Box::new(BufReader::new(file)),
            format,
            place,
            summary: FileSummary::default(),
        })
    }

    /// Reads the last frame of a backup file, seeking past the others.
    pub fn last_frame(path: &Path) -> io::Result<Option<Bytes>> {
        let mut file = File::open(path)?;
        let (_, mut next) = read_magic(&mut file)?;
        let mut last = next;
        while let len @ 1.. = u32::from_be_bytes(read_array(&mut file)?) {
            last = next;
            next.at += HEADER_BYTES + u64::from(len);
            next.frames += 1;
            file.seek(SeekFrom::Start(next.at))?;
        }
        Self::resume(path, last)?.read()
    }

    /// Returns the size and checksum of the frames read so far.
    pub fn summary(&self) -> FileSummary {
        self.summary
    }

    /// Returns the position of the next frame.
    pub fn position(&self) -> FramePosition {
        self.place
    }

    /// Reads the next frame; `None` at the end of the file.
    pub fn read(&mut self) -> io::Result<Option<Bytes>> {
        let len = u32::from_be_bytes(read_array(&mut self.file)?) as usize;
        let sum = u64::from_be_bytes(read_array(&mut self.file)?);
        if len == 0 {
            return if sum == self.place.frames {
                Ok(None)
            } else {
                Err(corruption_error("the backup file is missing frames"))
            };
        }
        if len > MAX_FRAME_BYTES {
            return Err(corruption_error("a frame exceeds the maximum length"));
        }
        let mut frame = Vec::new();
        // Grow the buffer while reading, so that a corrupt length cannot cause a large allocation.
        let mut body = self.file.by_ref().take(len as u64);
        if body.read_to_end(&mut frame)? < len {
            return Err(corruption_error("it is truncated"));
        }
        if xxh3_64(&frame) != sum {
            return Err(corruption_error("a frame does not match its checksum"));
        }
        let unpacked = self.format.unpack(frame);
        let frame = unpacked.ok_or_else(|| corruption_error("a frame cannot be decompressed"))?;
        self.summary.add_frame(len, sum);
        self.place.at += HEADER_BYTES + len as u64;
        self.place.frames += 1;
        Ok(Some(frame.into()))
    }
}

/// Reads the header. Returns the file's format and the position of its first frame.
fn read_magic(file: &mut impl Read) -> io::Result<(BackupFormat, FramePosition)> {
    let magic = read_array::<MAGIC_BYTES>(file)?;
    let format = [BackupFormat::Plain, BackupFormat::Compressed]
        .into_iter()
        .find(|format| *format.magic() == magic)
        .ok_or_else(|| {
            corruption_error("the file is not a backup, or was written by a newer version")
        })?;
    let first = FramePosition {
        at: MAGIC_BYTES as u64,
        frames: 0,
    };
    Ok((format, first))
}

fn read_array<const LEN: usize>(file: &mut impl Read) -> io::Result<[u8; LEN]> {
    let mut bytes = [0; LEN];
    match file.read_exact(&mut bytes) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(corruption_error("it is truncated"))
        }
        read => read.map(|()| bytes),
    }
}

/// Creates the error for a corrupt file, as opposed to an inaccessible one.
pub fn corruption_error(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::{BackupDirectory, Location};
    use super::*;

    fn create(root: &Path) -> BackupWriter {
        BackupWriter::new(
            BackupDirectory::new(root.to_owned())
                .create("nightly", "a.backup")
                .unwrap(),
        )
        .unwrap()
    }

    fn write(root: &Path, frames: &[&[u8]]) -> FileSummary {
        let mut writer = create(root);
        frames.iter().for_each(|frame| writer.put(frame).unwrap());
        writer.finish().unwrap()
    }

    fn read(path: &Path) -> io::Result<Vec<Bytes>> {
        let mut reader = BackupReader::open(path)?;
        std::iter::from_fn(|| reader.read().transpose()).collect()
    }

    #[test]
    fn backup_file_appears_only_when_finished_and_preserves_frame_order() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nightly").join("a.backup");
        let mut writer = create(dir.path());
        writer.put(b"one").unwrap();
        assert!(read(&path).is_err(), "it is not finished");
        writer.put(b"").unwrap();
        writer.put(b"two").unwrap();
        writer.finish().unwrap();
        assert_eq!(read(&path).unwrap(), ["one", "two"]);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }

    #[test]
    fn backup_corruption_or_truncation_at_any_byte_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nightly/a.backup");
        let swapped = write(dir.path(), &[b"two", b"one"]);
        assert_ne!(write(dir.path(), &[b"one", b"two"]), swapped);
        let whole = fs::read(&path).unwrap();
        assert_eq!(whole.len() as u64, swapped.bytes);
        for at in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 0x40;
            fs::write(&path, &damaged).unwrap();
            assert!(read(&path).is_err(), "byte {at}");
            fs::write(&path, &whole[..at]).unwrap();
            assert!(read(&path).is_err(), "{at} bytes");
        }
        fs::write(&path, &whole).unwrap();
        assert_eq!(read(&path).unwrap().len(), 2);
    }
}
