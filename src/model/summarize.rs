//! Updates a key's summary and index rows for a change of its rows. Used by the apply path and by
//! test replicas.
//!
//! An element has at most one index row. It carries the dots and stamps of the element's versions, so a tombstone or
//! deadline that hides those hides it too.

use bytes::Bytes;

use super::element_edits::ElementEdit;
use super::long_member;
use super::name::{HASH_BYTES, with_hash_prefix};
use super::row::RowKey;
use super::score::{SCORE_BYTES, from_stored_bytes, to_sort_key};
use super::visible::VisibleRow;
use redynamo_base::invariant::check;
use redynamo_base::kind::{Kind, RowRole, RowTag};
use redynamo_causality::counter::{CancelledIncrements, cancelled_by_version, counter_share_of};
use redynamo_causality::key_summary::{KeySummary, KindSummary};
use redynamo_causality::{
    Cell, CellRef, Clock, Dot, Payload, PlainCell, StringData, Value, Version,
};

/// Computes a key's new summary when its head row changes from `before` to `after` and its other rows by `edits`. `clock` is the
/// region's clock before the change, and `hash` digests a row, given its name. Returns `None` if versions may survive a new range tombstone; the
/// caller must then [`summary_with_zero_counts`] the rows.
pub fn updated_key_summary<'e>(
    before: &Cell,
    after: &Cell,
    edits: impl Iterator<Item = ElementEdit<'e>>,
    clock: &Clock,
    hash: impl Fn(&[u8], CellRef) -> u128,
) -> Option<KeySummary> {
    let mut summary = before.summary().cloned().unwrap_or_default();
    let fresh: Vec<&Clock> = added_tombstones(before, after).collect();
    for clear in &fresh {
        let is_covered = |part: &KindSummary| part.is_covered_by(clear, clock);
        if !summary.parts.iter().all(is_covered) {
            return None;
        }
        if !summary.parts.is_empty() {
            summary.parts.clear();
            summary.hidden.get_or_insert_default().join(clear);
        }
    }
    for edit in edits {
        let Some(kind) = edit.tag.kind() else {
            continue;
        };
        let part = summary.kind_summary_mut(kind);
        let mut count = |before: CellRef, after: CellRef| {
            apply_row_change_to_summary(part, edit.tag, edit.element(), before, after);
            part.digest ^= hash(edit.name, before) ^ hash(edit.name, after);
        };
        if fresh.is_empty() {
            count(edit.before, edit.after);
            continue;
        }
        let is_hidden = |dot| fresh.iter().any(|clear| clear.contains(dot));
        let (before, after) = (
            edit.before.without(is_hidden),
            edit.after.without(is_hidden),
        );
        count(
            before.as_ref().map_or(edit.before, CellRef::from),
            after.as_ref().map_or(edit.after, CellRef::from),
        );
    }
    for part in &summary.parts {
        let KindSummary { rows, digest, .. } = *part;
        check!(
            (part.count + part.side).max(part.shares).max(part.ending) <= rows,
            "a key summary counts more than its {rows} rows"
        );
        // The digest is the XOR of the row hashes, so it must be 0 without rows. See rule 9 (digests).
        check!(rows > 0 || digest == 0, "a key without rows has a digest");
    }
    summary.parts.retain(|part| part.rows > 0);
    Some(summary)
}

/// Starts a summary with zero counts for a key whose head row changes from `before` to `after`. Add each row with [`add_row_to_summary`].
pub fn summary_with_zero_counts(before: &Cell, after: &Cell) -> KeySummary {
    let mut summary = before.summary().cloned().unwrap_or_default();
    (summary.parts, summary.under) = Default::default();
    for clear in added_tombstones(before, after) {
        summary.hidden.get_or_insert_default().join(clear);
    }
    summary
}

/// Adds a collection row to the summary. `cell` must exclude versions hidden by a range tombstone.
pub fn add_row_to_summary(
    summary: &mut KeySummary,
    row: &[u8],
    cell: &Cell,
    hash: impl Fn(&[u8], &Cell) -> u128,
) {
    if let Some((tag, name)) = RowKey::tag_and_element(row)
        && tag.role() != RowRole::Index
        && !cell.is_empty()
        && let Some(kind) = tag.kind()
    {
        let part = summary.kind_summary_mut(kind);
        apply_row_change_to_summary(part, tag, name, CellRef::Empty, cell.into());
        part.digest ^= hash(row, cell);
    }
}

/// Returns the range tombstones that a change of the head row adds.
#[inline]
pub fn added_tombstones<'a>(before: &'a Cell, after: &'a Cell) -> impl Iterator<Item = &'a Clock> {
    after
        .range_tombstones()
        .filter(|(dot, _)| !before.contains_dot(*dot))
        .map(|(_, clock)| clock)
}

/// Returns the union of the range tombstones that a change of the head row adds, if there are any.
pub fn added_tombstone_union(before: &Cell, after: &Cell) -> Option<Clock> {
    added_tombstones(before, after).fold(None, |mut all: Option<Clock>, clear| {
        all.get_or_insert_default().join(clear);
        all
    })
}

/// Returns the key and cell of an element's index row, if it has one. The cell has the element's dots, so a tombstone that hides
/// all versions also hides the index row. If only some are hidden, the index row must be rebuilt.
pub fn index_row_of(head: &[u8], tag: RowTag, row: &[u8], cell: &Cell) -> Option<(Bytes, Cell)> {
    let (_, element) = RowKey::tag_and_element(row)?;
    let mut name = Vec::new();
    let index = put_index_element(tag, element, cell.into(), &mut name)?;
    let row = RowKey::element(head, index, &name);
    Some((row, index_cell_of(index, cell.into())))
}

/// Returns false if an element certainly has no index row.
#[inline]
pub fn may_have_index_row(tag: RowTag, cell: CellRef) -> bool {
    let may_expire = tag == Kind::Hash.tag() && cell.decoded().is_some();
    may_expire || tag == Kind::Zset.tag() || tag == RowTag::STREAM_SIDE
}

/// Appends what follows the tag in the name of an element's index row, and returns that tag. Returns `None` if it has no such row.
#[inline]
pub fn put_index_element(
    tag: RowTag,
    element: &[u8],
    cell: CellRef,
    out: &mut Vec<u8>,
) -> Option<RowTag> {
    let visible = || VisibleRow::of(cell.decoded()?, 0);
    let plain = match cell {
        CellRef::Plain(plain) => Some(plain.value),
        _ => None,
    };
    if tag == Kind::Hash.tag() {
        out.extend(visible()?.deadline().ms()?.to_be_bytes());
        out.extend_from_slice(element);
        Some(RowTag::HASH_ENDS)
    } else if tag == Kind::Zset.tag() {
        let score = (plain.map(from_stored_bytes)).or_else(|| Some(visible()?.score()))?;
        let member = element.get(HASH_BYTES..)?;
        out.extend(to_sort_key(score).to_be_bytes());
        out.extend_from_slice(member);
        Some(RowTag::ZSET_INDEX)
    } else if tag == RowTag::STREAM_SIDE {
        let winner = || Some(&visible()?.winning_sibling()?.1.data.inline_bytes()[..]);
        out.extend(pel_entry_to_index_name(element, plain.or_else(winner)?)?);
        Some(RowTag::STREAM_PENDING)
    } else {
        None
    }
}

/// The index row of a long member repeats the value, which holds the member.
#[inline]
fn is_repeated_in(index: RowTag, value: &[u8]) -> bool {
    index == RowTag::ZSET_INDEX && value.len() > SCORE_BYTES
}

/// Like [`index_cell_of`], for a plain element.
#[inline]
pub fn plain_index_cell_of(index: RowTag, plain: PlainCell<'_>) -> PlainCell<'_> {
    let value = Some(plain.value).filter(|it| is_repeated_in(index, it));
    PlainCell {
        generation: None,
        value: value.unwrap_or_default(),
        ..plain
    }
}

/// Returns the cell of the index row of an element that has one.
pub fn index_cell_of(index: RowTag, cell: CellRef) -> Cell {
    if let CellRef::Plain(plain) = cell {
        return plain_index_cell_of(index, plain).to_cell(Bytes::copy_from_slice);
    }
    let says =
        |version: &&Version| matches!(version.payload, Payload::Value(_) | Payload::Share(_));
    let stands_for = cell.decoded_versions().iter().filter(says).map(|version| {
        let value = version.payload.value_data().map(StringData::inline_bytes);
        let long = value.filter(|it| is_repeated_in(index, it)).cloned();
        Version {
            dot: version.dot,
            stamp: version.stamp,
            payload: Payload::Value(Value::without_expiry(long.unwrap_or_default())),
        }
    });
    stands_for.collect()
}

/// The first byte in the row name of a pending stream entry. The consumer group and the entry id follow.
pub const PENDING_ROW: u8 = 3;

/// The length of a stream entry id.
const ID_BYTES: usize = 16;

/// Returns the name of the index row of a pending entry: group, consumer (from the start of the row's value), then the id.
fn pel_entry_to_index_name(name: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    let (group, id) = name
        .strip_prefix(&[PENDING_ROW])?
        .split_last_chunk::<ID_BYTES>()?;
    let len = usize::from(u16::from_be_bytes(*data.first_chunk()?));
    Some([group, data.get(..2 + len)?, id].concat())
}

/// Inverts [`pel_entry_to_index_name`]: returns the row name of the pending entry that an index row refers to.
fn pel_index_to_entry_name(index: &[u8]) -> Option<Vec<u8>> {
    let len = usize::from(u16::from_be_bytes(*index.first_chunk()?));
    let (_, id) = index.split_last_chunk::<ID_BYTES>()?;
    Some([&[PENDING_ROW][..], index.get(..2 + len)?, id].concat())
}

/// Appends a name with a 16-bit length prefix. A name too long for the prefix would not fit in a row key either.
pub fn put_length_prefixed(out: &mut Vec<u8>, name: &[u8]) {
    out.extend(u16::try_from(name.len()).unwrap_or(u16::MAX).to_be_bytes());
    out.extend(name);
}

/// Returns the row key of the element that an index row refers to.
pub(crate) fn element_key_of_index_row(head: &[u8], index: &[u8], cell: &Cell) -> Option<Bytes> {
    let (tag, place) = RowKey::tag_and_element(index)?;
    // Get the element's name by skipping the score or deadline by which the index is sorted. Both take `SCORE_BYTES`.
    let named = || place.get(SCORE_BYTES..);
    Some(match tag {
        RowTag::ZSET_INDEX => {
            let long = long_member::member_stored_in_cell(cell);
            let name = with_hash_prefix(long.as_deref().or_else(named)?);
            long_member::element_row_key(head, Kind::Zset.tag(), &name)
        }
        RowTag::STREAM_PENDING => {
            RowKey::element(head, RowTag::STREAM_SIDE, &pel_index_to_entry_name(place)?)
        }
        _ => RowKey::element(head, Kind::Hash.tag(), named()?),
    })
}

/// One row's contribution to its collection's summary.
#[derive(Default)]
struct RowContribution {
    rows: u64,
    count: u64,
    side: u64,
    shares: u64,
    end: Option<u64>,
}

impl RowContribution {
    #[inline(always)]
    fn of(tag: RowTag, cell: CellRef) -> RowContribution {
        match cell {
            CellRef::Plain(_) => RowContribution {
                rows: 1,
                count: (tag.role() == RowRole::Element).into(),
                side: (tag.role() == RowRole::Side).into(),
                ..RowContribution::default()
            },
            CellRef::Decoded(cell) if !cell.is_empty() => RowContribution::from_cell(tag, cell),
            _ => RowContribution::default(),
        }
    }

    fn from_cell(tag: RowTag, cell: &Cell) -> RowContribution {
        // Evaluate at time 0, so that expired elements count until they are deleted.
        let visible = VisibleRow::of(cell, 0);
        let there = |role| u64::from(visible.is_some() && tag.role() == role);
        let counts =
            |it: &Version| counter_share_of(it).is_some() || cancelled_by_version(it).is_some();
        RowContribution {
            rows: 1,
            count: there(RowRole::Element),
            side: there(RowRole::Side),
            shares: cell.versions().iter().any(counts).into(),
            end: visible.as_ref().and_then(|visible| visible.deadline().ms()),
        }
    }
}

/// Updates a collection's summary, except its digest, for a change to one row.
#[inline]
pub(super) fn apply_row_change_to_summary(
    summary: &mut KindSummary,
    tag: RowTag,
    name: &[u8],
    before: CellRef,
    after: CellRef,
) {
    let moved = |count: u64, old: u64, new: u64| {
        check!(
            count >= old,
            "a removed row was not counted in its key summary"
        );
        (count + new).saturating_sub(old)
    };
    let old = RowContribution::of(tag, before);
    let new = RowContribution::of(tag, after);
    summary.rows = moved(summary.rows, old.rows, new.rows);
    summary.count = moved(summary.count, old.count, new.count);
    summary.side = moved(summary.side, old.side, new.side);
    summary.shares = moved(summary.shares, old.shares, new.shares);
    let ending = |row: &RowContribution| u64::from(row.end.is_some());
    summary.ending = moved(summary.ending, ending(&old), ending(&new));
    summary.next_end = if summary.ending == 0 {
        u64::MAX
    } else {
        new.end
            .map_or(summary.next_end, |end| end.min(summary.next_end))
    };
    after
        .writes()
        .for_each(|(dot, stamp)| summary.record_write(dot, stamp.ms()));
    // A version that overwrote a counter lists each actor's increments that it replaced. Add those actors to the key summary, so
    // that deleting the collection keeps that list and the increments cannot reappear.
    let sums = after
        .decoded_versions()
        .iter()
        .filter_map(cancelled_by_version);
    let seen = sums.flat_map(CancelledIncrements::iter);
    seen.for_each(|(share, counter, _)| summary.record_write(Dot::new(share.actor, *counter), 0));
    if summary.kind == Kind::List && !after.is_empty() {
        summary.widen_list_bounds(name);
    }
}
