//! The lists of tables (lsm-tree's "versions"): what has to be done for them that fjall does not do.
//!
//! ```text
//! keyspaces/N/current    number of the list in force 8 · xxh3 of its file 16 · 0
//! keyspaces/N/vNUMBER    sections · table of contents · trailer, which ends with: where the contents are 8 · their length 8
//! contents               "TOC!" · sections 4, and for each: position 8 · length 8 · length of the name 2 · name
//! section "tables"       levels 1, and for each: runs 1, and for each: tables 4, and 33 bytes for each
//! a table in it          id 8 · 0 · xxh3 of its file 16 · sequence number 8
//! ```
//!
//! lsm-tree writes these checksums and never reads them, so a flipped bit in a list would hide rows or bring old ones back.
//!
//! Numbers are little-endian. Of more than 255 runs lsm-tree writes all, but only the lowest byte of their number, and cannot
//! read that list again. Versions up to 0.2 let it come to that; such a list is mended by spreading its runs over all levels.

use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use ::fjall::{AbstractTree, Error, Keyspace};
use xxhash_rust::xxh3::xxh3_128;

use super::super::damage::mismatch;
use super::super::file_check::{BadFile, check_small};
use super::super::format::{DataDir, OpenError, replace_file, sync_dir};

/// The most runs that a level of a list can have.
pub(super) const MOST_RUNS: usize = u8::MAX as usize;
const LEVELS: usize = 7;
const TABLE_BYTES: usize = 33;
const CURRENT: &str = "current";
/// The trailer of a list or a table: magic and versions 6 · xxh3 of the contents 16 · where they are 8 · their length 8.
const TRAILER_BYTES: usize = 38;
/// Far more than the contents of any table take.
const MOST_CONTENTS_BYTES: u64 = 4096;

/// A table that a list names.
#[derive(PartialEq, Eq)]
pub(in crate::storage) struct ListedTable {
    pub tree: PathBuf,
    id: u64,
    pub checksum: u128,
}

impl ListedTable {
    pub fn path(&self) -> PathBuf {
        self.tree.join("tables").join(self.id.to_string())
    }
}

/// Refuses to add a run to a list that cannot take one more.
pub(super) fn check_runs(tree: &Keyspace) -> Result<(), Error> {
    if tree.tree.l0_run_count() < MOST_RUNS {
        return Ok(());
    }
    let why = "too many tables wait to be merged; make room on the disk";
    Err(Error::Io(io::Error::other(why)))
}

/// fjall does not sync the directory in which it makes a keyspace.
pub(super) fn sync_names(tree: &Keyspace) -> io::Result<()> {
    tree.path().parent().map_or(Ok(()), sync_dir)
}

/// Makes the lists of a closed database safe for fjall to open, which deletes all files that they do not name.
pub(super) fn prepare(dir: &DataDir) -> Result<(), OpenError> {
    let refused = |bad: BadFile| bad.into_open_error(dir.path());
    for tree in trees(&dir.rows()).map_err(refused)? {
        for table in listed_tables(&tree).map_err(refused)? {
            let path = table.path();
            check_contents(&path)
                .map_err(BadFile::at(&path))
                .map_err(refused)?;
        }
        if tree.join(CURRENT).is_file() {
            // A process may have ended between putting a list in force and syncing that.
            sync_dir(&tree)
                .and_then(|()| mend(&tree))
                .map_err(OpenError::io(&tree))?;
        }
    }
    Ok(())
}

/// Checks the file that says which version of fjall has made the database in `rows`.
pub(in crate::storage) fn check_version(rows: &Path) -> Result<(), BadFile> {
    check_small(&rows.join("version"), |raw| raw == b"FJL\x03")
}

/// The directories of all trees of the database in `rows`.
pub(in crate::storage) fn trees(rows: &Path) -> Result<Vec<PathBuf>, BadFile> {
    let keyspaces = rows.join("keyspaces");
    fs::read_dir(&keyspaces)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .map_err(BadFile::at(&keyspaces))
}

/// The tables that the list in force names. The tree may be open, and change meanwhile.
pub(in crate::storage) fn listed_tables(tree: &Path) -> Result<Vec<ListedTable>, BadFile> {
    let path = tree.join(CURRENT);
    let has_tables = fs::read_dir(tree.join("tables")).is_ok_and(|mut all| all.next().is_some());
    if !has_tables && !path.is_file() {
        // It is being made, or that was interrupted.
        return Ok(Vec::new());
    }
    loop {
        let current = fs::read(&path).map_err(BadFile::at(&path))?;
        let listed = read_list(tree, &current);
        if listed.is_ok() || fs::read(&path).map_err(BadFile::at(&path))? == current {
            return listed;
        }
    }
}

fn read_list(tree: &Path, current: &[u8]) -> Result<Vec<ListedTable>, BadFile> {
    let number = take(&mut &current[..]).map(u64::from_le_bytes);
    let number = number.ok_or_else(|| BadFile::at(&tree.join(CURRENT))(mismatch()))?;
    let path = tree.join(format!("v{number}"));
    let list = fs::read(&path).map_err(BadFile::at(&path))?;
    let table = |mut raw: &[u8]| {
        let (id, [_], checksum) = (take(&mut raw)?, take::<1>(&mut raw)?, take(&mut raw)?);
        Some(ListedTable {
            tree: tree.to_owned(),
            id: u64::from_le_bytes(id),
            checksum: u128::from_le_bytes(checksum),
        })
    };
    let section = tables_section(&list).filter(|_| current == naming(number, &list));
    let runs = section.and_then(|section| all_runs(list.get(section)?));
    let (_, runs) = runs.ok_or_else(|| {
        let what = format!(
            "it does not match its checksum in {}",
            tree.join(CURRENT).display()
        );
        BadFile::at(&path)(io::Error::new(io::ErrorKind::InvalidData, what))
    })?;
    let tables = runs
        .into_iter()
        .flat_map(|run| run.rchunks_exact(TABLE_BYTES));
    Ok(tables.filter_map(table).collect())
}

/// Checks a table's table of contents. lsm-tree allocates by a count in it before it does, which could abort the process.
fn check_contents(table: &Path) -> io::Result<()> {
    let file = fs::File::open(table)?;
    let len = file.metadata()?.len();
    let from = len.saturating_sub(MOST_CONTENTS_BYTES);
    let mut end = vec![0; (len - from) as usize];
    file.read_exact_at(&mut end, from)?;
    let check = || {
        let (before, trailer) = end.split_last_chunk::<TRAILER_BYTES>()?;
        let mut trailer = trailer.get(6..)?;
        let checksum = u128::from_le_bytes(take(&mut trailer)?);
        let at = u64::from_le_bytes(take(&mut trailer)?).checked_sub(from)?;
        (xxh3_128(before.get(usize::try_from(at).ok()?..)?) == checksum).then_some(())
    };
    check().ok_or_else(mismatch)
}

/// Replaces a list that has too many runs. One that is damaged is left as it is.
fn mend(tree: &Path) -> io::Result<()> {
    let current = fs::read(tree.join(CURRENT))?;
    let Some(number) = take(&mut &current[..]).map(u64::from_le_bytes) else {
        return Ok(());
    };
    let mut list = fs::read(tree.join(format!("v{number}")))?;
    let section = tables_section(&list).filter(|_| current == naming(number, &list));
    let Some(section) = section.and_then(|section| list.get_mut(section)) else {
        return Ok(());
    };
    let Some((1.., runs)) = all_runs(section) else {
        return Ok(());
    };
    let count = runs.len();
    let spread = spread(&runs)
        .ok_or_else(|| io::Error::other(format!("{count} runs of tables are too many to list")))?;
    section.copy_from_slice(&spread);
    let next = number.saturating_add(1);
    replace_file(tree, "list.new", &format!("v{next}"), &list)?;
    replace_file(tree, "list.new", CURRENT, &naming(next, &list))?;
    tracing::warn!(
        "{}: mended the list of {count} runs of tables",
        tree.display()
    );
    Ok(())
}

/// What the file `current` says of a list.
fn naming(number: u64, list: &[u8]) -> Vec<u8> {
    [
        &number.to_le_bytes()[..],
        &xxh3_128(list).to_le_bytes(),
        &[0],
    ]
    .concat()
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

/// How many runs a section does not count, and all its runs.
fn all_runs(section: &[u8]) -> Option<(usize, Vec<&[u8]>)> {
    let mut uncounted = (0..=section.len() / TABLE_BYTES).step_by(MOST_RUNS + 1);
    uncounted.find_map(|more| Some((more, read_runs(section, more)?)))
}

/// The runs of all levels, newest first, if the section is whole with `more` runs in the first level than it says.
fn read_runs(mut section: &[u8], mut more: usize) -> Option<Vec<&[u8]>> {
    let [levels] = take(&mut section)?;
    let mut runs = Vec::new();
    for _ in 0..levels {
        let [count] = take(&mut section)?;
        for _ in 0..usize::from(count) + std::mem::take(&mut more) {
            let tables = usize::try_from(u32::from_le_bytes(*section.first_chunk()?)).ok()?;
            runs.push(section.split_off(..tables.checked_mul(TABLE_BYTES)?.checked_add(4)?)?);
        }
    }
    (usize::from(levels) == LEVELS && section.is_empty()).then_some(runs)
}

/// A section of the same length with the runs in the same order, as far down as they fit.
fn spread(runs: &[&[u8]]) -> Option<Vec<u8>> {
    let levels = runs.rchunks(MOST_RUNS).rev();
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
