//! Files of backups: frames of bytes behind each other, each with its checksum, and a last one that says how many there
//! are. Nothing lies under a file's own name until all of it is written and synced, so a backup is whole or is none.
//!
//! ```text
//! magic · { length (4 bytes) · xxh3 of the bytes (8) · bytes }* · { 0 · number of frames }
//! ```
//!
//! In format 2 the bytes of a frame are its original length and an LZ4 block. Each is compressed by itself, so that a peer
//! can read on from any frame.

use std::borrow::Cow;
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
pub enum BackupFormat {
    /// Format 1, which all releases read.
    Plain,
    /// Format 2.
    Compressed,
}

impl BackupFormat {
    fn magic(self) -> &'static [u8; MAGIC_BYTES] {
        match self {
            BackupFormat::Plain => b"redynamo backup 1\n",
            BackupFormat::Compressed => b"redynamo backup 2\n",
        }
    }

    fn pack(self, frame: &[u8]) -> Cow<'_, [u8]> {
        match self {
            BackupFormat::Plain => frame.into(),
            BackupFormat::Compressed => lz4::compress_prepend_size(frame).into(),
        }
    }

    fn unpack(self, stored: Vec<u8>) -> Option<Vec<u8>> {
        if self == BackupFormat::Plain {
            return Some(stored);
        }
        let (len, block) = lz4::uncompressed_size(&stored).ok()?;
        // A byte of LZ4 stands for 255 at most, so a wrong length cannot take much memory.
        if len > MAX_FRAME_BYTES.min(block.len().saturating_mul(255)) {
            return None;
        }
        lz4::decompress(block, len)
            .ok()
            .filter(|frame| frame.len() == len)
    }
}

/// Longest frame: what is longer was never written by [`BackupWriter`], and no memory is taken for it.
const MAX_FRAME_BYTES: usize = 1 << 30;

/// Bytes of a frame's length and checksum, and of the end of a file.
const HEADER_BYTES: u64 = 12;

/// Identifies the contents of a whole file. Unlike the checksums of frames it also shows frames that changed places.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileSummary {
    /// The file's size.
    pub bytes: u64,
    /// The checksums of its frames, chained.
    pub checksum: u64,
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
    fn add(&mut self, len: usize, checksum: u64) {
        self.bytes += HEADER_BYTES + len as u64;
        self.checksum = xxh3_64_with_seed(&checksum.to_be_bytes(), self.checksum);
    }
}

/// A backup that is being written.
pub struct BackupWriter {
    file: Box<dyn Upload>,
    format: BackupFormat,
    frames: u64,
    summary: FileSummary,
}

impl BackupWriter {
    /// Begins a backup in an empty file.
    pub fn new(mut file: Box<dyn Upload>, format: BackupFormat) -> io::Result<BackupWriter> {
        file.write_all(format.magic())?;
        Ok(BackupWriter {
            file,
            format,
            frames: 0,
            summary: FileSummary::default(),
        })
    }

    /// Appends a frame; an empty one says nothing and is left out.
    pub fn put(&mut self, frame: &[u8]) -> io::Result<()> {
        if frame.is_empty() {
            return Ok(());
        }
        let too_long = || {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                "a frame is too long for a backup",
            )
        };
        let stored = self.format.pack(frame);
        let len = u32::try_from(stored.len())
            .ok()
            .filter(|len| frame.len().max(*len as usize) <= MAX_FRAME_BYTES)
            .ok_or_else(too_long)?;
        let checksum = xxh3_64(&stored);
        self.header(len, checksum)?;
        self.file.write_all(&stored)?;
        self.frames += 1;
        self.summary.add(stored.len(), checksum);
        Ok(())
    }

    /// Ends the file and commits it.
    pub fn finish(mut self) -> io::Result<FileSummary> {
        self.header(0, self.frames)?;
        self.file.commit()?;
        Ok(self.summary)
    }

    fn header(&mut self, len: u32, checksum: u64) -> io::Result<()> {
        self.file
            .write_all(&[&len.to_be_bytes()[..], &checksum.to_be_bytes()].concat())
    }
}

/// Where a frame begins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FramePosition {
    /// Bytes before it; 0 before the first.
    pub at: u64,
    /// Frames before it.
    pub frames: u64,
}

/// A backup that is being read.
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

    /// Opens a backup on the disk to read on from a place.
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

    /// The last frame of a backup on the disk. It skips the contents of the others.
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

    /// The summary of the frames that this reader has read.
    pub fn summary(&self) -> FileSummary {
        self.summary
    }

    /// Where the next frame begins.
    pub fn place(&self) -> FramePosition {
        self.place
    }

    /// The next frame; none behind the last.
    pub fn read(&mut self) -> io::Result<Option<Bytes>> {
        let len = u32::from_be_bytes(read_array(&mut self.file)?) as usize;
        let sum = u64::from_be_bytes(read_array(&mut self.file)?);
        if len == 0 {
            return if sum == self.place.frames {
                Ok(None)
            } else {
                Err(damage("frames are missing"))
            };
        }
        if len > MAX_FRAME_BYTES {
            return Err(damage("a frame is longer than any"));
        }
        let mut frame = Vec::new();
        // Grows with what is there: a damaged length takes no memory.
        if self
            .file
            .by_ref()
            .take(len as u64)
            .read_to_end(&mut frame)?
            < len
        {
            return Err(damage("it is truncated"));
        }
        if xxh3_64(&frame) != sum {
            return Err(damage("a frame does not fit its checksum"));
        }
        let frame = self
            .format
            .unpack(frame)
            .ok_or_else(|| damage("a frame cannot be decompressed"))?;
        self.summary.add(len, sum);
        self.place = FramePosition {
            at: self.place.at + HEADER_BYTES + len as u64,
            frames: self.place.frames + 1,
        };
        Ok(Some(frame.into()))
    }
}

/// The file's format, and where its first frame begins.
fn read_magic(file: &mut impl Read) -> io::Result<(BackupFormat, FramePosition)> {
    let magic = read_array::<MAGIC_BYTES>(file)?;
    let format = [BackupFormat::Plain, BackupFormat::Compressed]
        .into_iter()
        .find(|format| *format.magic() == magic)
        .ok_or_else(|| damage("it is no backup, or one of a later program"))?;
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
            Err(damage("it is truncated"))
        }
        read => read.map(|()| bytes),
    }
}

/// The error for a file whose contents are wrong, as opposed to one that cannot be reached.
pub fn damage(what: &str) -> io::Error {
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
            BackupFormat::Compressed,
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
    fn frames_come_back_in_order_and_the_file_has_its_name_when_it_is_whole() {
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
    fn damage_anywhere_is_seen() {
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
