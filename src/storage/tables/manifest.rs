//! The lists of tables (lsm-tree's "versions"): what has to be done for them that fjall does not do.
//!
//! ```text
//! keyspaces/N/current    number of the list in force 8 · xxh3 of its file 16 · 0
//! keyspaces/N/vNUMBER    sections · table of contents · trailer, which ends with: where the contents are 8 · their length 8
//! contents               "TOC!" · sections 4, and for each: position 8 · length 8 · length of the name 2 · name
//! section "tables"       levels 1, and for each: runs 1, and for each: tables 4, and 33 bytes for each
//! ```
//!
//! Numbers are little-endian. Of more than 255 runs lsm-tree writes all, but only the lowest byte of their number, and cannot
//! read that list again. Versions up to 0.2 let it come to that; such a list is mended by spreading its runs over all levels.

use std::fs;
use std::io;
use std::ops::Range;
use std::path::Path;

use ::fjall::{AbstractTree, Error, Keyspace};
use xxhash_rust::xxh3::xxh3_128;

use super::super::format::{DataDir, OpenError, replace_file, sync_dir};

/// The most runs that a level of a list can have.
pub(super) const MOST_RUNS: usize = u8::MAX as usize;
const LEVELS: usize = 7;
const TABLE_BYTES: usize = 33;
const CURRENT: &str = "current";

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
    let keyspaces = dir.rows().join("keyspaces");
    if !keyspaces.is_dir() {
        return Err(OpenError::damaged(dir.path(), "the tables are gone"));
    }
    for entry in fs::read_dir(&keyspaces).map_err(OpenError::io(&keyspaces))? {
        let tree = entry.map_err(OpenError::io(&keyspaces))?.path();
        let current = tree.join(CURRENT);
        if current.is_file() {
            // A process may have ended between putting a list in force and syncing that.
            sync_dir(&tree)
                .and_then(|()| mend(&tree))
                .map_err(OpenError::io(&tree))?;
        } else if fs::read_dir(tree.join("tables")).is_ok_and(|mut tables| tables.next().is_some())
        {
            let what = format!("{} is gone", current.display());
            return Err(OpenError::damaged(dir.path(), what));
        }
    }
    Ok(())
}

/// Replaces a list that has too many runs. One that is damaged is left for fjall to refuse.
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
    let mut uncounted = (0..section.len() / TABLE_BYTES).step_by(MOST_RUNS + 1);
    let found = uncounted.find_map(|more| Some((more, read_runs(section, more)?)));
    let Some((1.., runs)) = found else {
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
