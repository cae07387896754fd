//! Finds the keys and elements that have concurrent values.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::{RowReader, break_if};
use redynamo_base::id::Region;
use redynamo_base::kind::Kind;
use redynamo_causality::Cell;
use redynamo_model::long_member::member_stored_in_cell;
use redynamo_model::name::strip_hash_prefix;
use redynamo_model::{Fault, RowKey, VisibleRow};

/// A page ends at the next key once it has found this many. One key lists at most this many elements.
pub const SIBLINGS_PER_PAGE: usize = 100;
const ROWS_PER_PAGE: u64 = 10_000;

/// A key that has siblings, or a field of a hash or a member of a sorted set that has.
pub struct SiblingPlace {
    pub key: Bytes,
    pub element: Option<(Kind, Bytes)>,
}

impl RowReader<'_> {
    /// Returns a page of the places with siblings, and the token at which the next page of this region starts. Without
    /// `in_collections`, only strings count, and a region that has none is not read. Blocks.
    pub fn find_siblings(
        &self,
        region: Region,
        from_token: u64,
        in_collections: bool,
        now: u64,
    ) -> Result<(Vec<SiblingPlace>, Option<u64>), Fault> {
        let counts = self.regions.read(region, |state| state.key_counts());
        if counts.keys == 0 || counts.siblings == 0 && !in_collections {
            return Ok((Vec::new(), None));
        }
        self.committer.commit_pending();
        let (mut keys, mut next, mut last, mut rows) = (Vec::new(), None, None, 0);
        self.walk_heads(region, from_token, u64::MAX, |token, key, cell| {
            if last.replace(token) != Some(token) && rows >= ROWS_PER_PAGE {
                next = Some(token.raw());
                return ControlFlow::Break(());
            }
            let summary = cell.summary().filter(|_| in_collections);
            let parts = summary
                .into_iter()
                .flat_map(|it| &it.parts)
                .filter(|it| it.collection_exists());
            // Concurrent writes may also give one key several types.
            let has_siblings = value_count(cell, now) + parts.clone().count() > 1;
            let searched = parts.filter(|it| matches!(it.kind, Kind::Hash | Kind::Zset));
            let kinds = Vec::from_iter(searched.clone().map(|it| it.kind));
            rows += 1 + searched.map(|it| it.count).sum::<u64>();
            if has_siblings || !kinds.is_empty() {
                keys.push((token, key, has_siblings, kinds));
            }
            ControlFlow::Continue(())
        })?;
        let mut found = Vec::new();
        for (token, key, has_siblings, kinds) in keys {
            if last.replace(token) != Some(token) && found.len() >= SIBLINGS_PER_PAGE {
                return Ok((found, Some(token.raw())));
            }
            let place = |element| SiblingPlace {
                key: key.clone(),
                element,
            };
            found.extend(has_siblings.then(|| place(None)));
            for kind in kinds {
                let names = self.elements_with_siblings(region, &key, kind, now)?;
                found.extend(names.into_iter().map(|name| place(Some((kind, name)))));
            }
        }
        Ok((found, next))
    }

    fn elements_with_siblings(
        &self,
        region: Region,
        key: &[u8],
        kind: Kind,
        now: u64,
    ) -> Result<Vec<Bytes>, Fault> {
        let (head, mut names) = (RowKey::head(region.db, key), Vec::new());
        let (from, to) = (
            RowKey::element(&head, kind.tag(), b""),
            RowKey::tag_upper_bound(&head, kind.tag()),
        );
        self.for_each_visible_row(region, (&from, &to), usize::MAX, |row, cell| {
            if value_count(&cell, now) > 1 {
                let long = (kind == Kind::Zset).then(|| member_stored_in_cell(&cell));
                let stored = RowKey::element_of(&Bytes::copy_from_slice(row));
                names.push(long.flatten().unwrap_or_else(|| strip_hash_prefix(&stored)));
            }
            break_if(names.len() >= SIBLINGS_PER_PAGE)
        })?;
        Ok(names)
    }
}

fn value_count(cell: &Cell, now: u64) -> usize {
    VisibleRow::from_versions(cell.versions(), now).map_or(0, |it| it.values().count())
}
