//! Scans a region's stored head rows (one per key) in token order.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;

use super::{RowReader, row_bounds};
use crate::cache::row_cache::{decode_into_scratch, without_tombstoned_versions};
use crate::expiry_index::head_deadline;
use crate::region::{RegionState, token_span, tokens_of_leaf};
use redynamo_base::id::Region;
use redynamo_base::kind::Kind;
use redynamo_base::scratch;
use redynamo_causality::{Cell, Clock, PlainCell};
use redynamo_model::draft::Remnant;
use redynamo_model::key_reader::kind_of_head;
use redynamo_model::{Fault, PeekedCell, RowKey, RowSource};
use redynamo_ring::slot::Token;
use redynamo_storage::Space;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScannedKey {
    pub token: Token,
    pub key: Bytes,
}

/// A head row as the store has it.
struct ScannedHead<'a> {
    token: Token,
    key: &'a [u8],
    row: &'a [u8],
    raw: &'a [u8],
    /// That of the region.
    range_tombstone: Option<&'a Clock>,
}

impl RowReader<'_> {
    /// Returns about `count` visible keys starting at token `from_token`, optionally only those of type `type_filter`, and the token at which to
    /// resume if there may be more. Keys that a cursor cannot tell apart are always returned together.
    pub fn scan_keys(
        &self,
        region: Region,
        from_token: u64,
        count: usize,
        now: u64,
        type_filter: Option<Kind>,
    ) -> Result<(Vec<ScannedKey>, Option<u64>), Fault> {
        self.scan_keys_with_state(region, None, from_token, (count, type_filter), now)
    }

    /// Like [`RowReader::scan_keys`]. `locked_state` is the region's state, if the caller holds its lock.
    pub(crate) fn scan_keys_with_state(
        &self,
        region: Region,
        locked_state: Option<&RegionState>,
        from_token: u64,
        (count, type_filter): (usize, Option<Kind>),
        now: u64,
    ) -> Result<(Vec<ScannedKey>, Option<u64>), Fault> {
        let mut keys: Vec<ScannedKey> = Vec::new();
        let mut next = None;
        let tokens = from_token..u64::MAX;
        self.walk_keys(region, locked_state, tokens, now, |token, key, kind| {
            let may_follow =
                |last: &ScannedKey| Token::ORDER.may_split(last.token.raw(), token.raw());
            if keys.len() >= count && keys.last().is_some_and(may_follow) {
                next = Some(token.raw());
                return ControlFlow::Break(());
            }
            if kind.is_some_and(|kind| type_filter.is_none_or(|it| it == kind)) {
                let key = Bytes::copy_from_slice(key);
                keys.push(ScannedKey { token, key });
            }
            ControlFlow::Continue(())
        })?;
        Ok((keys, next))
    }

    /// Returns the keys whose earliest deadline is within `period`. Misses keys evicted from the expiry index. Blocks.
    pub fn keys_expiring(&self, region: Region, period: Range<u64>) -> Result<Vec<Bytes>, Fault> {
        let (mut spans, mut keys) = (Vec::new(), Vec::new());
        if let Some(state) = self.regions.lock_existing(region) {
            let index = &state.expiry_index;
            let tokens = index.tokens_expiring_in(period.clone()).into_iter();
            spans.extend(tokens.map(|token| (token.raw(), token.raw() + 1)));
            if self.row_cache.is_warming_up() {
                for leaf in index.leaves_due_for_scan(period.end) {
                    spans.push(tokens_of_leaf(self.partitions, region.partition, leaf));
                }
            }
        }
        if !spans.is_empty() {
            // Commit the queued writes first, since the scan reads only the store and would miss them.
            self.committer.commit_pending();
        }
        for (from, to) in spans {
            self.walk_heads(region, from, to, |_, key, cell| {
                if to == from + 1 || head_deadline(cell).is_some_and(|end| period.contains(&end)) {
                    keys.push(key);
                }
                ControlFlow::Continue(())
            })?;
        }
        Ok(keys)
    }

    /// Calls `each` with every key of a region and its head row. Blocks.
    pub fn for_each_head_row(
        &self,
        region: Region,
        mut each: impl FnMut(&[u8], &Cell),
    ) -> Result<(), Fault> {
        self.committer.commit_pending();
        self.walk_heads(region, 0, u64::MAX, |_, key, cell| {
            each(&key, cell);
            ControlFlow::Continue(())
        })
    }

    /// Returns what a flush of the region must leave for concurrent writes. Blocks.
    pub fn remnants_of_flush(&self, region: Region, now: u64) -> Result<Vec<Remnant>, Fault> {
        self.committer.commit_pending();
        let (mut remnants, mut with_counters) = (Vec::new(), Vec::new());
        self.walk_heads(region, 0, u64::MAX, |_, key, cell| {
            let head = RowKey::head(region.db, &key);
            remnants.extend(Remnant::of(&head, cell, now));
            let parts = cell.summary().into_iter().flat_map(|it| &it.parts);
            with_counters.extend(
                parts
                    .filter(|it| it.shares > 0)
                    .map(|it| (head.clone(), it.kind.tag())),
            );
            ControlFlow::Continue(())
        })?;
        for (head, tag) in with_counters {
            let (from, to) = (
                RowKey::element(&head, tag, b""),
                RowKey::tag_upper_bound(&head, tag),
            );
            self.for_each_visible_row(region, (&from, &to), usize::MAX, |row, cell| {
                remnants.extend(Remnant::of(row, &cell, now));
                ControlFlow::Continue(())
            })?;
        }
        Ok(remnants)
    }

    /// Returns all stored row keys of a region, including rows that a range tombstone hides.
    pub(crate) fn stored_row_keys(&self, region: Region) -> Result<Vec<Bytes>, Fault> {
        // Commit queued writes first, because the scan reads the store directly and would miss them. This function is called
        // rarely, so the wait is acceptable.
        self.committer.commit_pending();
        let [first, end] = row_bounds(self.partitions, region);
        let mut rows = Vec::new();
        self.store.visit(Space::Data, &first, &end, &mut |row, _| {
            rows.push(Bytes::copy_from_slice(row));
            ControlFlow::Continue(())
        })?;
        Ok(rows)
    }

    /// Calls `each` with the visible head rows whose tokens are in `[from_token, to_token)`, until it breaks.
    pub(crate) fn walk_heads(
        &self,
        region: Region,
        from_token: u64,
        to_token: u64,
        mut each: impl FnMut(Token, Bytes, &Cell) -> ControlFlow<()>,
    ) -> Result<(), Fault> {
        self.walk_stored_heads(region, None, from_token..to_token, |head| {
            let cell = self.decode_scanned_head(region, None, &head)?;
            let key = Bytes::copy_from_slice(head.key);
            Ok(each(head.token, key, cell.cell()))
        })
    }

    /// Calls `each` with the stored keys of these tokens, and the type of those that exist at `now`, until it breaks.
    pub(super) fn walk_keys(
        &self,
        region: Region,
        locked_state: Option<&RegionState>,
        tokens: Range<u64>,
        now: u64,
        mut each: impl FnMut(Token, &[u8], Option<Kind>) -> ControlFlow<()>,
    ) -> Result<(), Fault> {
        self.walk_stored_heads(region, locked_state, tokens, |head| {
            let kind = if head.range_tombstone.is_none() && PlainCell::read(head.raw).is_some() {
                Some(Kind::Text)
            } else {
                let cell = self.decode_scanned_head(region, locked_state, &head)?;
                kind_of_head(cell.cell(), now)
            };
            Ok(each(head.token, head.key, kind))
        })
    }

    fn walk_stored_heads(
        &self,
        region: Region,
        locked_state: Option<&RegionState>,
        tokens: Range<u64>,
        mut each: impl FnMut(ScannedHead) -> Result<ControlFlow<()>, Fault>,
    ) -> Result<(), Fault> {
        let (start, width) = token_span(self.partitions, region.partition);
        let bound = |token| RowKey::token_lower_bound(region.db, token);
        let (first, end) = (
            bound(tokens.start.max(start)),
            bound(tokens.end.min(start + width)),
        );
        let clear = match locked_state {
            Some(state) => state.clear.clone(),
            None => {
                let Some(state) = self.regions.lock_existing(region) else {
                    return Ok(());
                };
                self.intake.check_is_readable(&state)?;
                state.clear.clone()
            }
        };
        let mut visit = |row: &[u8], raw: &[u8]| {
            let parts = RowKey::token_of(row).zip(RowKey::client_key_of(row));
            let (token, key) = parts.ok_or_else(|| Fault::Store("invalid row key".into()))?;
            each(ScannedHead {
                token,
                key,
                row,
                raw,
                range_tombstone: clear.as_ref(),
            })
        };
        let mut failed = None;
        self.store.visit_heads(&first, &end, &mut |row, raw| {
            visit(row, raw).unwrap_or_else(|fault| {
                failed = Some(fault);
                ControlFlow::Break(())
            })
        })?;
        failed.map_or(Ok(()), Err)
    }

    /// Omits the versions that the region's range tombstone hides.
    fn decode_scanned_head(
        &self,
        region: Region,
        locked_state: Option<&RegionState>,
        head: &ScannedHead,
    ) -> Result<PeekedCell, Fault> {
        let (cell, row) = (decode_into_scratch(head.raw)?, || scratch::copy(head.row));
        let shown = match (head.range_tombstone, cell.summary()) {
            (None, _) => return Ok(PeekedCell::Own(cell)),
            // The stored key summary may still count elements that the range tombstone hides, so use the normal read path
            // instead.
            (Some(_), Some(_)) => match locked_state {
                Some(state) => self.locked_region_rows(state).read_row(&row())?,
                None => self.read_cell(region, &row())?,
            },
            (clear, None) => without_tombstoned_versions(Arc::new(cell), clear),
        };
        Ok(PeekedCell::Shared(shown))
    }
}
