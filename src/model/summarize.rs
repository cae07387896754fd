//! Updates a key's summary and index rows for a change of its rows. Used by the apply path and by
//! test replicas.
//!
//! An element has at most one index row. It carries the dots and stamps of the element's versions, so a tombstone or
//! deadline that hides those hides it too.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;

use super::name::{HASH_BYTES, name_of};
use super::row::RowKey;
use super::score::{SCORE_BYTES, place_of};
use super::visible::Visible;
use crate::base::invariant::check;
use crate::base::kind::{Kind, RowRole, Tag};
use crate::causality::counter::{Seen, seen_in, share_of};
use crate::causality::key_summary::{KeySummary, KindSummary};
use crate::causality::{Cell, Clock, Dot, Payload, Value, Version};

/// A row of a collection that changes: as it was and as it will be, without what its head hid before the change.
#[derive(Debug, Clone)]
pub struct TouchedRow {
    /// What it is.
    pub tag: Tag,
    /// Its encoded key.
    pub row: Bytes,
    /// The cell as it was.
    pub before: Arc<Cell>,
    /// The cell as it will be.
    pub after: Arc<Cell>,
}

/// The summary of a key whose head row was `before` and will have the versions of `after`, and of whose other rows
/// these are `touched`. `clock` is the region's before the change, `hash` digests a row. None when a clearing came that
/// may have left something: then the rows have to be counted anew, beginning with [`recount`].
pub fn summarize(
    before: &Cell,
    after: &Cell,
    touched: &[TouchedRow],
    clock: &Clock,
    hash: impl Fn(&[u8], &Cell) -> u128,
) -> Option<KeySummary> {
    let mut summary = before.summary().cloned().unwrap_or_default();
    let fresh: Vec<&Clock> = fresh_clears(before, after).collect();
    for clear in &fresh {
        if !summary
            .parts
            .iter()
            .all(|part| part.lies_within(clear, clock))
        {
            return None;
        }
        if !summary.parts.is_empty() {
            summary.parts.clear();
            summary.hidden.get_or_insert_default().join(clear);
        }
    }
    for TouchedRow {
        tag,
        row,
        before,
        after,
    } in touched
    {
        let Some(kind) = tag.kind() else { continue };
        let (before, after) = (without(before, &fresh), without(after, &fresh));
        let part = summary.part_mut(kind);
        move_row(part, *tag, called(row), &before, &after);
        part.digest ^= digest_of(&hash, row, &before) ^ digest_of(&hash, row, &after);
    }
    for part in &summary.parts {
        let KindSummary {
            rows,
            count,
            side,
            shares,
            ending,
            digest,
            ..
        } = *part;
        check!(
            (count + side).max(shares).max(ending) <= rows,
            "a key summary counts more than its {rows} rows"
        );
        // See rule 9 (digests).
        check!(rows > 0 || digest == 0, "a key without rows has a digest");
    }
    summary.parts.retain(|part| part.rows > 0);
    Some(summary)
}

/// The summary of a key whose head row was `before` and will be `after`, its other rows not counted yet: see
/// [`count_row`].
pub fn recount(before: &Cell, after: &Cell) -> KeySummary {
    let (hidden, remembers) = before
        .summary()
        .map(|summary| (summary.hidden.clone(), summary.remembers))
        .unwrap_or_default();
    let mut summary = KeySummary {
        hidden,
        remembers,
        ..KeySummary::default()
    };
    for clear in fresh_clears(before, after) {
        summary.hidden.get_or_insert_default().join(clear);
    }
    summary
}

/// Counts one of a key's other rows, without what is hidden of it.
pub fn count_row(
    summary: &mut KeySummary,
    row: &[u8],
    cell: &Cell,
    hash: impl Fn(&[u8], &Cell) -> u128,
) {
    let tag = RowKey::split(row)
        .map(|(tag, _)| tag)
        .filter(|tag| tag.role() != RowRole::Index && !cell.is_empty());
    let Some((tag, kind)) = tag.and_then(|tag| Some((tag, tag.kind()?))) else {
        return;
    };
    let part = summary.part_mut(kind);
    move_row(part, tag, called(row), &Cell::default(), cell);
    part.digest ^= hash(row, cell);
}

/// The range tombstones that a change of the head row adds.
pub fn fresh_clears<'a>(before: &'a Cell, after: &'a Cell) -> impl Iterator<Item = &'a Clock> {
    after
        .cleared()
        .filter(|(dot, _)| !before.holds(*dot))
        .map(|(_, clock)| clock)
}

/// The union of the [`fresh_clears`], if there are any.
pub fn cleared_by(before: &Cell, after: &Cell) -> Option<Clock> {
    fresh_clears(before, after).fold(None, |mut all: Option<Clock>, clear| {
        all.get_or_insert_default().join(clear);
        all
    })
}

/// The index row that a row of a collection has: its key and its cell, which has the dots of the versions that it stands
/// for, so that whatever hides all of them hides it as well. Where some are hidden it may say too much, and is to be
/// made anew.
pub fn index_of(head: &[u8], tag: Tag, row: &[u8], cell: &Cell) -> Option<(Bytes, Cell)> {
    let index = match tag.kind()? {
        Kind::Hash => Tag::HASH_ENDS,
        Kind::Zset => Tag::ZSET_INDEX,
        Kind::Stream if tag == Tag::STREAM_SIDE => Tag::STREAM_PENDING,
        _ => return None,
    };
    let visible = Visible::of(cell.versions(), 0)?;
    let (_, name) = RowKey::split(row).filter(|_| tag.role() != RowRole::Index)?;
    let name = match index {
        Tag::HASH_ENDS => [&visible.deadline().ms()?.to_be_bytes(), name].concat(),
        Tag::STREAM_PENDING => by_owner(name, visible.winner()?.1.data.whole())?,
        _ => [
            &place_of(visible.score()).to_be_bytes(),
            name.get(HASH_BYTES..)?,
        ]
        .concat(),
    };
    let says =
        |version: &&Version| matches!(version.payload, Payload::Value(_) | Payload::Share(_));
    let stands_for = cell
        .versions()
        .iter()
        .filter(says)
        .map(|Version { dot, stamp, .. }| {
            let payload = Payload::Value(Value::plain(Bytes::new()));
            Version {
                dot: *dot,
                stamp: *stamp,
                payload,
            }
        });
    Some((RowKey::element(head, index, &name), stands_for.collect()))
}

/// The first byte in the name of a row that says which consumer holds a stream entry. The group
/// follows, then the entry's id.
pub const PENDING_ROW: u8 = 3;

/// Bytes of an entry's id.
const ID_BYTES: usize = 16;

/// The name of the index row of a pending entry: group, consumer (from the start of the row's
/// value), then the id.
fn by_owner(name: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    let (group, id) = name
        .strip_prefix(&[PENDING_ROW])?
        .split_last_chunk::<ID_BYTES>()?;
    let len = usize::from(u16::from_be_bytes(*data.first_chunk()?));
    Some([group, data.get(..2 + len)?, id].concat())
}

/// What [`by_owner`] was told the name of: group and id.
fn owned(index: &[u8]) -> Option<Vec<u8>> {
    let len = usize::from(u16::from_be_bytes(*index.first_chunk()?));
    let (_, id) = index.split_last_chunk::<ID_BYTES>()?;
    Some([&[PENDING_ROW][..], index.get(..2 + len)?, id].concat())
}

/// Appends a name with its length before it, so that others may follow. A longer one has no place in a row.
pub fn put_name(out: &mut Vec<u8>, name: &[u8]) {
    out.extend(u16::try_from(name.len()).unwrap_or(u16::MAX).to_be_bytes());
    out.extend(name);
}

/// The row of the element that an index row was made of.
pub fn indexed_by(head: &[u8], index: &[u8]) -> Option<Bytes> {
    let (tag, place) = RowKey::split(index)?;
    // Times and scores have the same length.
    let named = || place.get(SCORE_BYTES..);
    Some(match tag {
        Tag::ZSET_INDEX => RowKey::element(head, Kind::Zset.tag(), &name_of(named()?)),
        Tag::STREAM_PENDING => RowKey::element(head, Tag::STREAM_SIDE, &owned(place)?),
        _ => RowKey::element(head, Kind::Hash.tag(), named()?),
    })
}

/// What one row adds to its part.
struct Adds {
    count: u64,
    side: u64,
    shares: u64,
    end: Option<u64>,
}

impl Adds {
    fn of(tag: Tag, cell: &Cell) -> Adds {
        if cell.is_empty() {
            return Adds {
                count: 0,
                side: 0,
                shares: 0,
                end: None,
            };
        }
        // At time 0 nothing has expired: what is counted is what is there.
        let visible = Visible::of(cell.versions(), 0);
        let there = |role| u64::from(visible.is_some() && tag.role() == role);
        Adds {
            count: there(RowRole::Element),
            side: there(RowRole::Side),
            shares: cell
                .versions()
                .iter()
                .any(|version| share_of(version).is_some() || seen_in(version).is_some())
                .into(),
            end: visible.as_ref().and_then(|visible| visible.deadline().ms()),
        }
    }
}

/// What a row's change makes of its part, but for the digest.
pub(super) fn move_row(part: &mut KindSummary, tag: Tag, name: &[u8], before: &Cell, after: &Cell) {
    let moved = |count: u64, old: u64, new: u64| {
        check!(
            count >= old,
            "a row leaves a key summary that has not counted it"
        );
        (count + new).saturating_sub(old)
    };
    let (old, new) = (Adds::of(tag, before), Adds::of(tag, after));
    part.rows = moved(
        part.rows,
        (!before.is_empty()).into(),
        (!after.is_empty()).into(),
    );
    part.count = moved(part.count, old.count, new.count);
    part.side = moved(part.side, old.side, new.side);
    part.shares = moved(part.shares, old.shares, new.shares);
    part.ending = moved(
        part.ending,
        old.end.is_some().into(),
        new.end.is_some().into(),
    );
    part.next_end = if part.ending == 0 {
        u64::MAX
    } else {
        new.end.map_or(part.next_end, |end| end.min(part.next_end))
    };
    after
        .versions()
        .iter()
        .for_each(|version| part.note(version.dot, version.stamp.ms()));
    // An actor that only remembers other actors' sums must not take them for its own.
    let seen = after
        .versions()
        .iter()
        .filter_map(seen_in)
        .flat_map(Seen::iter);
    seen.for_each(|(share, counter, _)| part.note(Dot::new(share.actor, *counter), 0));
    if part.kind == Kind::List && !after.is_empty() {
        part.reach(name);
    }
}

/// What the element of a row is called.
fn called(row: &[u8]) -> &[u8] {
    RowKey::split(row).map(|(_, name)| name).unwrap_or_default()
}

/// What clears leave of a cell.
pub(super) fn without<'a>(cell: &'a Cell, clears: &[&Clock]) -> Cow<'a, Cell> {
    let goes = |dot: Dot| clears.iter().any(|clear| clear.contains(dot));
    if !cell.dots().any(goes) {
        return Cow::Borrowed(cell);
    }
    let mut left = cell.clone();
    left.retain(|version| !goes(version.dot));
    Cow::Owned(left)
}

fn digest_of(hash: impl Fn(&[u8], &Cell) -> u128, row: &[u8], cell: &Cell) -> u128 {
    if cell.is_empty() { 0 } else { hash(row, cell) }
}
