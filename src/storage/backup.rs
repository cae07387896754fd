//! Files of backups: frames of bytes behind each other, each with its checksum, and a last one that says how many there
//! are. Nothing lies under a file's own name until all of it is written and synced, so a backup is whole or is none.
//!
//! ```text
//! magic · { length (4 bytes) · xxh3 of the bytes (8) · bytes }* · { 0 · number of frames }
//! ```

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::format::sync_dir;

const MAGIC: &[u8] = b"redynamo backup 1\n";

/// Longest frame: what is longer was never written by [`BackupWriter`], and no memory is taken for it.
const MAX_FRAME_BYTES: usize = 1 << 30;

/// A backup that is being written.
#[derive(Debug)]
pub struct BackupWriter {
    file: BufWriter<File>,
    path: PathBuf,
    frames: u64,
    bytes: u64,
}

impl BackupWriter {
    /// Begins the file at `path`, and makes its directory; what lies there already stays until the new one is whole.
    pub fn create(path: &Path) -> io::Result<BackupWriter> {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        let mut file = BufWriter::new(File::create(unfinished(path))?);
        file.write_all(MAGIC)?;
        Ok(BackupWriter { file, path: path.to_owned(), frames: 0, bytes: MAGIC.len() as u64 })
    }

    /// Appends a frame; an empty one says nothing and is left out.
    pub fn put(&mut self, frame: &[u8]) -> io::Result<()> {
        if frame.is_empty() {
            return Ok(());
        }
        let too_long = || io::Error::new(io::ErrorKind::InvalidInput, "a frame is too long for a backup");
        let len =
            u32::try_from(frame.len()).ok().filter(|len| *len as usize <= MAX_FRAME_BYTES).ok_or_else(too_long)?;
        self.file.write_all(&len.to_be_bytes())?;
        self.file.write_all(&xxh3_64(frame).to_be_bytes())?;
        self.file.write_all(frame)?;
        self.frames += 1;
        self.bytes += 12 + u64::from(len);
        Ok(())
    }

    /// Bytes written so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Ends the file and gives it its name, once it would survive the machine.
    pub fn finish(mut self) -> io::Result<()> {
        self.file.write_all(&0u32.to_be_bytes())?;
        self.file.write_all(&self.frames.to_be_bytes())?;
        let file = self.file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync_all()?;
        fs::rename(unfinished(&self.path), &self.path)?;
        self.path.parent().map_or(Ok(()), sync_dir)
    }
}

/// The name of a file that is not whole yet.
fn unfinished(path: &Path) -> PathBuf {
    path.with_extension("unfinished")
}

/// Where a frame begins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Place {
    /// Bytes before it; 0 before the first.
    pub at: u64,
    /// Frames before it.
    pub frames: u64,
}

/// A backup that is being read.
#[derive(Debug)]
pub struct BackupReader {
    file: BufReader<File>,
    place: Place,
}

impl BackupReader {
    /// Opens a whole backup.
    pub fn open(path: &Path) -> io::Result<BackupReader> {
        let mut file = BufReader::new(File::open(path)?);
        let mut magic = [0; MAGIC.len()];
        file.read_exact(&mut magic)?;
        if magic != MAGIC {
            return Err(damage("it is no backup, or one of a later program"));
        }
        Ok(BackupReader { file, place: Place { at: MAGIC.len() as u64, frames: 0 } })
    }

    /// Opens a whole backup to read on from a place.
    pub fn resume(path: &Path, place: Place) -> io::Result<BackupReader> {
        let mut reader = Self::open(path)?;
        if place.at > 0 {
            reader.file.seek(SeekFrom::Start(place.at))?;
            reader.place = place;
        }
        Ok(reader)
    }

    /// Where the next frame begins.
    pub fn place(&self) -> Place {
        self.place
    }

    /// The next frame; none behind the last.
    pub fn read(&mut self) -> io::Result<Option<Bytes>> {
        let (mut len, mut sum) = ([0; 4], [0; 8]);
        self.file.read_exact(&mut len)?;
        self.file.read_exact(&mut sum)?;
        let (len, sum) = (u32::from_be_bytes(len) as usize, u64::from_be_bytes(sum));
        if len == 0 {
            return if sum == self.place.frames { Ok(None) } else { Err(damage("frames are missing")) };
        }
        if len > MAX_FRAME_BYTES {
            return Err(damage("a frame is longer than any"));
        }
        let mut frame = Vec::new();
        // Grows with what is there: a damaged length takes no memory.
        if self.file.by_ref().take(len as u64).read_to_end(&mut frame)? < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if xxh3_64(&frame) != sum {
            return Err(damage("a frame does not fit its checksum"));
        }
        self.place = Place { at: self.place.at + 12 + len as u64, frames: self.place.frames + 1 };
        Ok(Some(frame.into()))
    }
}

fn damage(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, frames: &[&[u8]]) {
        let mut writer = BackupWriter::create(path).unwrap();
        frames.iter().for_each(|frame| writer.put(frame).unwrap());
        writer.finish().unwrap();
    }

    fn read(path: &Path) -> io::Result<Vec<Bytes>> {
        let mut reader = BackupReader::open(path)?;
        std::iter::from_fn(|| reader.read().transpose()).collect()
    }

    #[test]
    fn frames_come_back_in_order_and_the_file_has_its_name_when_it_is_whole() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nightly").join("a.backup");
        let mut writer = BackupWriter::create(&path).unwrap();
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
        let path = dir.path().join("a.backup");
        write(&path, &[b"one", b"two"]);
        let whole = fs::read(&path).unwrap();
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
