//! Verification, syncing and repair of table manifests (lsm-tree's "versions"), which fjall omits.
//!
//! ```text
//! keyspaces/N/current    current manifest number 8 · xxh3 of its file 16 · 0
//! keyspaces/N/vNUMBER    sections · table of contents (TOC) · trailer, ending with: TOC offset 8 · TOC length 8
//! TOC                    "TOC!" · section count 4, and for each: offset 8 · length 8 · name length 2 · name
//! section "tables"       level count 1, and for each: run count 1, and for each: table count 4, and 33 bytes per table
//! table entry            id 8 · 0 · xxh3 of its file 16 · sequence number 8
//! ```
//!
//! lsm-tree writes checksums of manifests and table files but never verifies them, so a flipped bit in a manifest could hide rows
//! or resurrect old ones.
//!
//! Integers are little-endian. If a level has more than 255 runs, lsm-tree writes them all but truncates their count to one byte,
//! and cannot read the manifest back. Versions up to 0.2 can produce such a manifest. It is repaired by spreading its runs over
//! the levels.

use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use ::fjall::{AbstractTree, Error, Keyspace};
use xxhash_rust::xxh3::xxh3_128;

use super::super::damage::checksum_error;
use super::super::file_check::{BadFile, check_small_file};
use super::super::format::{DataDir, OpenError, replace_file, sync_dir};

/// The maximum number of sorted runs per level that a manifest can encode.
pub(super) const MAX_RUNS: usize = u8::MAX as usize;
const LEVELS: usize = 7;
const TABLE_ENTRY_BYTES: usize = 33;
const CURRENT: &str = "current";
/// The size of a manifest or table trailer: magic and versions (6), then the xxh3 (16), offset (8) and length (8) of the table of
/// contents.
const TRAILER_BYTES: usize = 38;
/// A generous upper bound on the size of a file's table of contents.
const MAX_TOC_BYTES: u64 = 4096;

/// A table file listed in a manifest.
#[derive(PartialEq, Eq)]
pub(crate) struct ListedTable {
    pub(crate) tree: PathBuf,
    id: u64,
    pub(crate) checksum: u128,
}

impl ListedTable {
    pub(crate) fn path(&self) -> PathBuf {
        self.tree.join("tables").join(self.id.to_string())
    }
}

/// Fails if the manifest cannot hold another level 0 run.
pub(super) fn check_run_limit(tree: &Keyspace) -> Result<(), Error> {
    if tree.tree.l0_run_count() < MAX_RUNS {
        return Ok(());
    }
    let why = "too many tables wait to be merged; free some disk space";
    Err(Error::Io(io::Error::other(why)))
}

/// Makes a new keyspace's directory entry durable by syncing its parent directory, which fjall does not do.
pub(super) fn sync_parent_dir(tree: &Keyspace) -> io::Result<()> {
    tree.path().parent().map_or(Ok(()), sync_dir)
}

/// Verifies, syncs and repairs the manifests before fjall opens the database and deletes all unlisted files.
pub(super) fn verify_and_repair(dir: &DataDir) -> Result<(), OpenError> {
    let refused = |bad: BadFile| bad.into_open_error(dir.path());
    for tree in list_tree_dirs(&dir.tables_dir()).map_err(refused)? {
        for table in listed_tables(&tree).map_err(refused)? {
            let path = table.path();
            check_table_of_contents(&path)
                .map_err(BadFile::error_mapper(&path))
                .map_err(refused)?;
        }
        if tree.join(CURRENT).is_file() {
            // Sync the directory to make the current manifest durable: the previous process may have crashed after installing it
            // but before syncing.
            sync_dir(&tree)
                .and_then(|()| repair_run_overflow(&tree))
                .map_err(OpenError::io(&tree))?;
        }
    }
    Ok(())
}

/// Checks fjall's format version file in `rows`.
pub(crate) fn check_version(rows: &Path) -> Result<(), BadFile> {
    check_small_file(&rows.join("version"), |raw| raw == b"FJL\x03")
}

/// Lists the directories of all LSM trees in `rows`.
pub(crate) fn list_tree_dirs(rows: &Path) -> Result<Vec<PathBuf>, BadFile> {
    let keyspaces = rows.join("keyspaces");
    fs::read_dir(&keyspaces)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .map_err(BadFile::error_mapper(&keyspaces))
}

/// Returns the tables in the current manifest. The tree may be open and change concurrently.
pub(crate) fn listed_tables(tree: &Path) -> Result<Vec<ListedTable>, BadFile> {
    let path = tree.join(CURRENT);
    let has_tables = fs::read_dir(tree.join("tables")).is_ok_and(|mut all| all.next().is_some());
    if !has_tables && !path.is_file() {
        // The tree is being created, or its creation was interrupted.
        return Ok(Vec::new());
    }
    loop {
        let current = fs::read(&path).map_err(BadFile::error_mapper(&path))?;
        let listed = read_manifest(tree, &current);
        if listed.is_ok() || fs::read(&path).map_err(BadFile::error_mapper(&path))? == current {
            return listed;
        }
    }
}

fn read_manifest(tree: &Path, current: &[u8]) -> Result<Vec<ListedTable>, BadFile> {
    let number = take(&mut &current[..]).map(u64::from_le_bytes);
    let number =
        number.ok_or_else(|| BadFile::error_mapper(&tree.join(CURRENT))(checksum_error()))?;
    let path = tree.join(format!("v{number}"));
    let list = fs::read(&path).map_err(BadFile::error_mapper(&path))?;
    let table = |mut raw: &[u8]| {
        let (id, [_], checksum) = (take(&mut raw)?, take::<1>(&mut raw)?, take(&mut raw)?);
        Some(ListedTable {
            tree: tree.to_owned(),
            id: u64::from_le_bytes(id),
            checksum: u128::from_le_bytes(checksum),
        })
    };
    let section = tables_section(&list).filter(|_| current == encode_current_file(number, &list));
    let runs = section.and_then(|section| read_runs_with_overflow(list.get(section)?));
    let (_, runs) = runs.ok_or_else(|| {
        let what = format!(
            "the file does not match its checksum in {}",
            tree.join(CURRENT).display()
        );
        BadFile::error_mapper(&path)(io::Error::new(io::ErrorKind::InvalidData, what))
    })?;
    let tables = runs
        .into_iter()
        .flat_map(|run| run.rchunks_exact(TABLE_ENTRY_BYTES));
    Ok(tables.filter_map(table).collect())
}

/// Verifies a table file's table of contents. lsm-tree allocates memory from an unverified count in it, which could abort the
/// process.
fn check_table_of_contents(table: &Path) -> io::Result<()> {
    let file = fs::File::open(table)?;
    let len = file.metadata()?.len();
    let from = len.saturating_sub(MAX_TOC_BYTES);
    let mut end = vec![0; (len - from) as usize];
    file.read_exact_at(&mut end, from)?;
    let check = || {
        let (before, trailer) = end.split_last_chunk::<TRAILER_BYTES>()?;
        let mut trailer = trailer.get(6..)?;
        let checksum = u128::from_le_bytes(take(&mut trailer)?);
        let at = u64::from_le_bytes(take(&mut trailer)?).checked_sub(from)?;
        (xxh3_128(before.get(usize::try_from(at).ok()?..)?) == checksum).then_some(())
    };
    check().ok_or_else(checksum_error)
}

/// Repairs a manifest that lsm-tree cannot read because one level has more than 255 sorted runs, by spreading the runs over the
/// levels. A manifest with a wrong checksum is left unchanged.
fn repair_run_overflow(tree: &Path) -> io::Result<()> {
    let current = fs::read(tree.join(CURRENT))?;
    let Some(number) = take(&mut &current[..]).map(u64::from_le_bytes) else {
        return Ok(());
    };
    let mut list = fs::read(tree.join(format!("v{number}")))?;
    let section = tables_section(&list).filter(|_| current == encode_current_file(number, &list));
    let Some(section) = section.and_then(|section| list.get_mut(section)) else {
        return Ok(());
    };
    let Some((1.., runs)) = read_runs_with_overflow(section) else {
        return Ok(());
    };
    let count = runs.len();
    let spread = spread_runs_over_levels(&runs).ok_or_else(|| {
        io::Error::other(format!(
            "{count} sorted runs of tables are too many for the storage engine's manifest"
        ))
    })?;
    section.copy_from_slice(&spread);
    let next = number.saturating_add(1);
    replace_file(tree, "list.new", &format!("v{next}"), &list)?;
    replace_file(tree, "list.new", CURRENT, &encode_current_file(next, &list))?;
    tracing::warn!(
        "{}: repaired the list of {count} runs of tables in the storage engine's manifest",
        tree.display()
    );
    Ok(())
}

/// Builds the contents of the `current` file that points to a manifest.
fn encode_current_file(number: u64, list: &[u8]) -> Vec<u8> {
    let checksum = xxh3_128(list).to_le_bytes();
    [&number.to_le_bytes()[..], &checksum, &[0]].concat()
}

fn tables_section(list: &[u8]) -> Option<Range<usize>> {
    let size = |bytes: &mut &[u8]| usize::try_from(u64::from_le_bytes(take(bytes)?)).ok();
    let at = size(&mut &list.last_chunk::<16>()?[..])?;
    let mut contents = list.get(at..)?.strip_prefix(b"TOC!")?;
    for _ in 0..u32::from_le_bytes(take(&mut contents)?) {
        let (at, len) = (size(&mut contents)?, size(&mut contents)?);
        let name = usize::from(u16::from_le_bytes(take(&mut contents)?));
        if contents.split_off(..name)? == b"tables" {
            return Some(at..at.checked_add(len)?);
        }
    }
    None
}

/// Parses a manifest's sorted runs. Level 0's run count is stored in one byte and may have overflowed. Returns how many runs that
/// count omits, and the runs of all levels.
fn read_runs_with_overflow(section: &[u8]) -> Option<(usize, Vec<&[u8]>)> {
    let mut uncounted = (0..=section.len() / TABLE_ENTRY_BYTES).step_by(MAX_RUNS + 1);
    uncounted.find_map(|more| Some((more, read_runs(section, more)?)))
}

/// Parses the sorted runs in a manifest's table list, newest first. Level 0's one-byte run count may have overflowed, so the
/// caller passes a guess, `more`, to add to it. Returns `None` if the runs do not fill `section` exactly.
fn read_runs(mut section: &[u8], mut more: usize) -> Option<Vec<&[u8]>> {
    let [levels] = take(&mut section)?;
    let mut runs = Vec::new();
    for _ in 0..levels {
        let [count] = take(&mut section)?;
        for _ in 0..usize::from(count) + std::mem::take(&mut more) {
            let tables = usize::try_from(u32::from_le_bytes(*section.first_chunk()?)).ok()?;
            runs.push(section.split_off(..tables.checked_mul(TABLE_ENTRY_BYTES)?.checked_add(4)?)?);
        }
    }
    (usize::from(levels) == LEVELS && section.is_empty()).then_some(runs)
}

/// Encodes a manifest's table list with `runs` spread over the deepest LSM levels, so that no level's one-byte count of runs
/// overflows. The order of the runs and the encoded length do not change. Returns `None` if they do not fit.
fn spread_runs_over_levels(runs: &[&[u8]]) -> Option<Vec<u8>> {
    let levels = runs.rchunks(MAX_RUNS).rev();
    let mut section = vec![LEVELS as u8];
    section.resize(1 + LEVELS.checked_sub(levels.len())?, 0);
    for level in levels {
        section.push(level.len() as u8);
        section.extend(level.concat());
    }
    Some(section)
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}
