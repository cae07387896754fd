//! `SWAPDB`, which atomically moves every key of each of two databases to the other.
//!
//! Swapping only the database numbers would be instant, but rows, clocks, quorums, backups and ACL rules all refer to those
//! numbers, so every command would have to translate them.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::copy::check_database;
use super::flush::for_each_fetching;
use super::listing::list_up_to;
use crate::core::call::{Call, int_as};
use crate::core::errors::{Answer, CommandError, DB_OUT_OF_RANGE};
use crate::core::session::{ClientMode, Session};
use crate::core::spec::ClusterCall;
use redynamo_base::id::Db;
use redynamo_base::kind::Kind;
use redynamo_base::limits::{MAX_SWAPPED_BYTES, MAX_SWAPPED_ROWS};
use redynamo_model::key_list::KeyFilter;
use redynamo_model::key_reader::ExportedElement;
use redynamo_model::{Draft, Fault, KeyContents, KeyReader, VisibleValues};
use redynamo_resp::Reply;

const NO_SWAP: &str = "ERR SWAPDB is not allowed in cluster mode";

/// Returns the error for databases that are too large to swap.
fn too_large() -> CommandError {
    format!(
        "ERR SWAPDB moves the data, and is limited to {MAX_SWAPPED_ROWS} keys and elements or {} MB. Use SELECT or MOVE instead",
        MAX_SWAPPED_BYTES >> 20
    )
    .into()
}

pub(super) fn parse(call: &Call, session: &Session) -> Result<ClusterCall, CommandError> {
    if session.mode == ClientMode::Cluster {
        return Err(NO_SWAP.into());
    }
    databases(call).map(ClusterCall::Swap)
}

/// Parses both database numbers and returns them in ascending order, which is the lock order.
fn databases(call: &Call) -> Result<[Db; 2], CommandError> {
    let number = |at| int_as::<i32>(call.arg(at));
    let first = number(1).ok_or("ERR invalid first DB index")?;
    let second = number(2).ok_or("ERR invalid second DB index")?;
    let db = |number| u8::try_from(number).map(Db).map_err(|_| DB_OUT_OF_RANGE);
    Ok([db(first.min(second))?, db(first.max(second))?])
}

pub(super) fn swapdb(call: &Call, draft: &mut Draft) -> Answer {
    let dbs = databases(call)?;
    for db in dbs {
        check_database(draft, db, NO_SWAP)?;
    }
    if dbs[0] == dbs[1] {
        return Ok(Reply::ok());
    }
    let mut keys = BTreeSet::new();
    for db in dbs {
        let (filter, now) = (KeyFilter::by_kind(db, None), draft.now());
        keys.extend(list_up_to(draft, filter, MAX_SWAPPED_ROWS + 1, now)?);
        if keys.len() > MAX_SWAPPED_ROWS {
            return Err(too_large());
        }
    }
    let mut moved = SwapVolume::default();
    for_each_fetching(keys, |key| swap_key(draft, dbs, &key, &mut moved))?;
    Ok(Reply::ok())
}

fn swap_key(
    draft: &mut Draft,
    [a, b]: [Db; 2],
    key: &[u8],
    moved: &mut SwapVolume,
) -> Result<(), CommandError> {
    let [of_a, of_b] =
        [a, b].map(|db| draft.in_database(db, |draft| TakenKey::take(draft, key, moved)));
    for (db, taken) in [(b, of_a?), (a, of_b?)] {
        draft.in_database(db, |draft| taken.put(draft, key))?;
    }
    Ok(())
}

/// Counts the rows and bytes that `SWAPDB` holds in memory.
#[derive(Default)]
pub struct SwapVolume {
    rows: usize,
    bytes: usize,
}

impl SwapVolume {
    fn add(
        &mut self,
        name_bytes: usize,
        image: Option<&VisibleValues>,
    ) -> Result<(), CommandError> {
        let values = image
            .into_iter()
            .flat_map(|it| it.siblings.iter().chain([&it.winner]));
        self.rows += 1;
        self.bytes += name_bytes + values.map(|(value, _)| value.len()).sum::<usize>();
        if self.rows > MAX_SWAPPED_ROWS || self.bytes > MAX_SWAPPED_BYTES {
            return Err(too_large());
        }
        Ok(())
    }
}

/// The complete contents of a removed key.
pub struct TakenKey {
    holds: KeyContents,
    image: Option<VisibleValues>,
    elements: Vec<ExportedElement>,
}

impl TakenKey {
    /// Reads and removes a key, which may be absent.
    pub fn take(
        draft: &mut Draft,
        key: &[u8],
        moved: &mut SwapVolume,
    ) -> Result<TakenKey, CommandError> {
        let holds = draft.contents(key)?;
        let image = draft.string_siblings(key)?;
        let mut elements = Vec::new();
        if holds.kind().is_some() {
            moved.add(key.len(), image.as_ref())?;
        }
        let mut from = (!holds.parts.is_empty()).then(Bytes::new);
        while let Some(first) = from {
            let (page, next) = draft.export_element_page(key, &first)?;
            page.iter()
                .try_for_each(|it| moved.add(key.len() + it.name.len(), Some(&it.image)))?;
            elements.extend(page);
            from = next;
        }
        draft.remove(key)?;
        Ok(TakenKey {
            holds,
            image,
            elements,
        })
    }

    /// Writes the contents to `key`, which must not exist.
    pub fn put(self, draft: &mut Draft, key: &[u8]) -> Result<(), Fault> {
        if self.holds.kind().is_none() {
            return Ok(());
        }
        // Remove any leftover rows of an expired key.
        draft.open_key_for_write(key, Kind::Text)?;
        if let Some(image) = &self.image {
            draft.put_string_siblings(key, image)?;
        }
        draft
            .editor()
            .set_copied_key_deadline(key, self.holds.text, self.holds.ends)?;
        draft.editor().put_exported_elements(key, self.elements)
    }
}
