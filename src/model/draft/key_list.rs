//! Applies a draft's own changes to the listing, the count and the draws of a database's stored keys.

use super::*;
use crate::key_list::{KeyPage, PageRequest};
use crate::key_reader::kind_of_head;
use redynamo_base::sort::{IndirectSort, set_of};
use redynamo_ring::Token;

/// How often a key is drawn in the hope of one that the draft has not deleted.
const MAX_DRAWS: usize = 8;

/// A key that the draft has changed.
struct ListedChange {
    token: u64,
    key: Bytes,
    was_counted: bool,
    kind: Option<Kind>,
}

impl WorkingSet {
    /// Returns whether the draft has flushed a database, and the keys that it has changed there since, in the order of first use.
    pub fn changes_in(&self, db: Db) -> (bool, Vec<Bytes>) {
        let keys = changed_heads(self, db, |_| true)
            .filter_map(|(head, _)| Some(RowKey::decode(head.clone()).ok()?.key));
        (self.has_flushed(db), keys.collect())
    }
}

impl Draft<'_> {
    pub(super) fn list_keys_including_draft(
        &mut self,
        request: &PageRequest,
        now: u64,
    ) -> Result<Option<KeyPage>, Fault> {
        let stored = if self.rows.has_flushed(request.filter.db) {
            Some(KeyPage::default())
        } else {
            self.row_source.list_keys(request, now)?
        };
        let Some((mut keys, next)) = stored else {
            return Ok(None);
        };
        let filter = &request.filter;
        let tokens = request.from..next.unwrap_or(u64::MAX);
        let changed = self.changed_keys(filter.db, |token| tokens.contains(&token))?;
        if !changed.is_empty() {
            let names = set_of(changed.iter().map(|it| &it.key));
            keys.retain(|(_, key)| !names.contains(key));
            let is_listed = |it: &ListedChange| {
                it.kind.is_some()
                    && filter.kind.is_none_or(|kind| it.kind == Some(kind))
                    && filter.matches_name(&it.key)
            };
            let listed = changed.into_iter().filter(is_listed);
            keys.extend(listed.map(|it| (it.token, it.key)));
            keys.sort_indirect();
        }
        Ok(Some((keys, next)))
    }

    pub(super) fn count_keys_including_draft(&mut self, db: Db) -> Result<Option<u64>, Fault> {
        let stored = if self.rows.has_flushed(db) {
            Some(0)
        } else {
            self.row_source.count_keys(db)?
        };
        let Some(stored) = stored else {
            return Ok(None);
        };
        let changed = self.changed_keys(db, |_| true)?;
        let after = changed.iter().filter(|it| it.kind.is_some()).count() as u64;
        let before = changed.iter().filter(|it| it.was_counted).count() as u64;
        Ok(Some((stored + after).saturating_sub(before)))
    }

    fn changed_keys(
        &mut self,
        db: Db,
        includes_token: impl Fn(u64) -> bool,
    ) -> Result<Vec<ListedChange>, Fault> {
        let heads =
            changed_heads(&self.rows, db, includes_token).filter_map(|(head, was_counted)| {
                Some((RowKey::decode(head.clone()).ok()?.key, was_counted))
            });
        let heads: Vec<_> = heads.collect();
        self.in_database(db, |draft| {
            let describe = |(key, was_counted): (Bytes, bool)| {
                Ok(ListedChange {
                    token: Token::of(&key).raw(),
                    kind: draft.kind(&key)?,
                    key,
                    was_counted,
                })
            };
            heads.into_iter().map(describe).collect()
        })
    }
}

pub(super) fn draw_key_including_draft(
    draft: &mut Draft,
    db: Db,
    now: u64,
) -> Result<Option<Bytes>, Fault> {
    let heads = changed_heads(&draft.rows, db, |_| true);
    let created = Vec::from_iter(heads.filter(|it| !it.1).map(|it| it.0.clone()));
    let has_flushed = draft.rows.has_flushed(db);
    let stored = if has_flushed || created.is_empty() {
        Some(0)
    } else {
        draft.row_source.count_keys(db)?
    };
    let Some(stored) = stored else {
        return Ok(None);
    };
    for _ in 0..MAX_DRAWS {
        let at = RowSource::next_random(draft) % (stored + created.len() as u64).max(1);
        let key = match created.get(at as usize) {
            Some(head) => RowKey::decode(head.clone()).ok().map(|it| it.key),
            None if has_flushed => None,
            None => draft.row_source.draw_key(db, now)?,
        };
        let Some(key) = key else { break };
        let token = Token::of(&key).raw();
        let changed = draft.changed_keys(db, |it| it == token)?;
        if changed.iter().all(|it| it.kind.is_some() || it.key != key) {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

/// Yields the head rows of the changed keys, each with whether the stored count includes it.
fn changed_heads(
    rows: &WorkingSet,
    db: Db,
    includes_token: impl Fn(u64) -> bool,
) -> impl Iterator<Item = (&Bytes, bool)> {
    let is_meant = move |key: &&LoadedKey| {
        (key.has_head_changed() || key.collections.is_some())
            && key.head.first() == Some(&db.0)
            && RowKey::token_of(&key.head).is_some_and(|token| includes_token(token.raw()))
    };
    let keys = rows.iter().filter(is_meant);
    keys.map(|key| (&key.head, kind_of_head(&key.row.before, 0).is_some()))
}
