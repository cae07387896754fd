//! Reads an RDB file or an AOF. The files of a multi-part AOF are read as a single AOF with an RDB preamble.
//!
//! A gzip file is decompressed on each pass, so it needs no extra disk space. Sizes and offsets count decompressed bytes.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;

use super::error::{ImportError, Result};
use super::wire::BUFFER;
use redynamo_rdb as rdb;
use redynamo_resp::inline;

pub(crate) type Contents = BufReader<Box<dyn Read>>;

/// The length of the hexadecimal marker that ends a diskless transfer. `redis-cli --rdb -` leaves it in its output.
const END_MARK_BYTES: usize = 40;

const GZIP: &[u8] = b"\x1f\x8b";

/// The magic bytes of unsupported compression formats, and the command that unpacks each.
const COMPRESSED: [(&[u8], &str); 5] = [
    (b"\x28\xb5\x2f\xfd", "zstd -d"),
    (b"\xfd7zXZ", "xz -d"),
    (b"BZh", "bzip2 -d"),
    (b"\x04\x22\x4d\x18", "lz4 -d"),
    (b"PK\x03\x04", "unzip"),
];

struct Part {
    path: PathBuf,
    /// The file's decompressed size when the import began.
    size: u64,
    is_gzip: bool,
}

impl Part {
    fn open(path: PathBuf, mut size: u64) -> io::Result<Part> {
        let mut file = BufReader::new(File::open(&path)?);
        let is_gzip = file.fill_buf()?.starts_with(GZIP);
        if is_gzip {
            // The gzip trailer stores the size modulo 4 GiB, so decompress to measure it. This also verifies the checksum.
            size = io::copy(&mut MultiGzDecoder::new(file), &mut io::sink()).map_err(|error| {
                io::Error::other(format!("its gzip data is damaged or truncated ({error})"))
            })?;
        }
        Ok(Part {
            path,
            size,
            is_gzip,
        })
    }

    fn read_from(&self, offset: u64) -> io::Result<Box<dyn Read>> {
        let (mut file, left) = (File::open(&self.path)?, self.size - offset);
        if !self.is_gzip || left == 0 {
            file.seek(SeekFrom::Start(offset))?;
            return Ok(Box::new(file.take(left)));
        }
        let mut contents = MultiGzDecoder::new(file);
        io::copy(&mut (&mut contents).take(offset), &mut io::sink())?;
        Ok(Box::new(contents.take(left)))
    }
}

#[derive(Default)]
pub(crate) struct Input {
    /// The name shown in messages.
    name: String,
    parts: Vec<Part>,
    pub(crate) size: u64,
    /// Changes whenever an input file is modified.
    pub(crate) fingerprint: String,
}

impl Input {
    /// Opens a file, a manifest, or a directory with one manifest.
    pub(crate) fn open(path: &Path, name: String) -> Result<Input> {
        let mut input = Input {
            name,
            ..Input::default()
        };
        let added =
            parts_of(path).and_then(|parts| parts.into_iter().try_for_each(|part| input.add(part)));
        added.map_err(|error| input.unreadable(error))?;
        Ok(input)
    }

    fn add(&mut self, path: PathBuf) -> io::Result<()> {
        let facts = fs::metadata(&path)?;
        if !facts.is_file() {
            return Err(io::Error::other(
                "the input is read twice, so it must be a regular file",
            ));
        }
        let part = Part::open(path, facts.len())?;
        self.size += part.size;
        self.fingerprint += &format!("{} {}.{} ", facts.len(), facts.mtime(), facts.mtime_nsec());
        self.parts.push(part);
        Ok(())
    }

    pub(crate) fn is_in_last_part(&self, offset: u64) -> bool {
        self.parts
            .last()
            .is_some_and(|part| offset >= self.size - part.size)
    }

    pub(crate) fn unreadable(&self, why: impl Into<rdb::RdbError>) -> ImportError {
        ImportError::Unreadable {
            what: self.name.clone(),
            why: why.into(),
        }
    }

    pub(crate) fn unreadable_at(&self, offset: u64, why: rdb::RdbError) -> ImportError {
        ImportError::Unreadable {
            what: format!("{} beyond byte {offset}", self.name),
            why,
        }
    }

    pub(crate) fn read_from(&self, mut offset: u64) -> Result<Contents> {
        let mut all: Box<dyn Read> = Box::new(io::empty());
        for part in &self.parts {
            let skipped = offset.min(part.size);
            offset -= skipped;
            let rest = part
                .read_from(skipped)
                .map_err(|error| self.unreadable(error))?;
            all = Box::new(all.chain(rest));
        }
        Ok(BufReader::with_capacity(BUFFER, all))
    }

    /// Returns whether the input begins with an RDB snapshot rather than commands.
    pub(crate) fn has_snapshot(&self) -> Result<bool> {
        let mut file = self.read_from(0)?;
        match file.fill_buf().map_err(|error| self.unreadable(error))? {
            start if rdb::is_snapshot(start) => Ok(true),
            [b'*' | b'#', ..] => Ok(false),
            [] => Err(self.unreadable(io::Error::other("the file is empty"))),
            start => {
                let mut formats = COMPRESSED.iter();
                let why = match formats.find(|(magic, _)| start.starts_with(magic)) {
                    Some((_, tool)) => {
                        format!("the file is compressed; unpack it first with '{tool}'")
                    }
                    None => "the file is neither an RDB file nor an AOF".to_owned(),
                };
                Err(self.unreadable(io::Error::other(why)))
            }
        }
    }

    /// Returns whether the rest of the file after `offset` is just the hexadecimal end marker that Redis appends to a snapshot in
    /// diskless replication.
    pub(crate) fn has_end_mark_at(&self, offset: u64) -> Result<bool> {
        if self.size.saturating_sub(offset) != END_MARK_BYTES as u64 {
            return Ok(false);
        }
        let mut mark = [0; END_MARK_BYTES];
        self.read_from(offset)?
            .read_exact(&mut mark)
            .map_err(|error| self.unreadable(error))?;
        Ok(mark.iter().all(u8::is_ascii_hexdigit))
    }

    pub(crate) fn snapshot(&self) -> Result<rdb::SnapshotReader<Contents>> {
        rdb::SnapshotReader::open(self.read_from(0)?).map_err(|why| self.unreadable(why))
    }
}

fn is_manifest(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == "manifest")
}

fn parts_of(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        if is_manifest(path) {
            return listed_in(path);
        }
        return Ok(vec![path.to_owned()]);
    }
    let files = fs::read_dir(path)?.flatten().map(|entry| entry.path());
    match &files.filter(|file| is_manifest(file)).collect::<Vec<_>>()[..] {
        [manifest] => listed_in(manifest),
        _ => Err(io::Error::other(
            "a directory must hold exactly one AOF manifest",
        )),
    }
}

/// Returns the base file and then the incremental files of an AOF manifest. Its lines read `file NAME seq N type b`.
fn listed_in(manifest: &Path) -> io::Result<Vec<PathBuf>> {
    let mut parts = Vec::new();
    for line in fs::read_to_string(manifest)?
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let words = inline::split(line.as_bytes()).unwrap_or_default();
        let value = |name: &str| {
            let [_, value] = words.as_chunks().0.iter().find(|[key, _]| key == name)?;
            str::from_utf8(value).ok()
        };
        let file = value("file").filter(|file| !file.contains('/'));
        match (file, value("type")) {
            (Some(_), Some("h")) => {}
            (Some(file), _) if !manifest.with_file_name(file).exists() => {
                return Err(io::Error::other(format!(
                    "the AOF part {file:?} is missing"
                )));
            }
            (Some(file), Some("b")) => parts.insert(0, manifest.with_file_name(file)),
            (Some(file), Some("i")) => parts.push(manifest.with_file_name(file)),
            _ => return Err(io::Error::other("the AOF manifest is damaged")),
        }
    }
    if parts.is_empty() {
        return Err(io::Error::other("the AOF manifest names no file"));
    }
    Ok(parts)
}
