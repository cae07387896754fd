//! The payload of an intent: what a step changes in each region.
//!
//! A part is a [`Delta`] or, as a rule, the edit lists that its coordinator has made. An owner whose keys are as the coordinator's
//! were stores those lists as they are (`apply/lists.rs`). Any other turns them into the delta, and merges that.
//!
//! ```text
//! payload   delta…  |  0xffffffff · (0 · delta  |  1 · part)…
//! part      region · first dot · dots - 1 · key count · key…
//! key       head length · list count · list length… · head row key · list… · change of the head row · base 8 · rest
//! rest      summary · starts empty · edited rows · latest stamp 8 · growth · replaced         (only with lists)
//! replaced  length · (name length · name · superseded dots)…
//! ```
//!
//! A row key directly precedes its first list or its new versions. Either pair is a row of the log, which thus need not repeat it.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes};
use smallvec::SmallVec;

use crate::apply::KeyEdits;
use crate::data_size::DataSize;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes, put_signed, put_varint};
use redynamo_base::id::{ActorId, Region};
use redynamo_base::invariant::check;
use redynamo_base::kind::{RowRole, RowTag};
use redynamo_causality::dot::read_dots;
use redynamo_causality::{Cell, Dot, KeySummary, RowChange, StringData, Version};
use redynamo_model::delta::{put_region, read_region};
use redynamo_model::intent::Intent;
use redynamo_model::{ChangedKey, Delta, Fault, KeySet, PartChanges, RowKey};
use redynamo_storage::EditList;

/// No delta begins like this.
const LISTS_MARKER: [u8; 4] = [0xff; 4];

/// An owner adds a part's dots to its clock one by one.
pub(crate) const MAX_LISTED_DOTS: u64 = 1 << 16;
/// The deltas of a step are about this many times as large as its packed lists.
const PACKING_RATIO: usize = 4;
/// No key has as many rows, and no change as many bytes.
const MAX_COUNT: u64 = 1 << 40;

/// A part of a step that this node has evaluated.
#[derive(Debug)]
pub struct EvaluatedPart {
    pub changes: PartChanges,
    /// One for each key, unless the part is sent as a delta.
    pub(crate) made: Option<SmallVec<MadeEdits, 1>>,
}

/// What the coordinator has made of one changed key.
#[derive(Debug)]
pub(crate) struct MadeEdits {
    /// See [`ListedKey::base`].
    pub(crate) base: u64,
    pub(crate) edits: Option<Box<KeyEdits>>,
    /// Where the payload has the head row's key.
    pub(crate) offset: usize,
}

/// A part as an owner reads it from an intent.
#[derive(Debug)]
pub enum DecodedPart {
    Delta(Delta),
    Lists(ListedPart),
}

#[derive(Debug)]
pub struct ListedPart {
    pub(crate) region: Region,
    pub(crate) actor: ActorId,
    pub(crate) counters: RangeInclusive<u64>,
    pub(crate) keys: Vec<ListedKey>,
}

#[derive(Debug)]
pub(crate) struct ListedKey {
    pub(crate) head: Bytes,
    pub(crate) change: RowChange,
    /// A hash of all versions that the key had at the coordinator.
    pub(crate) base: u64,
    /// `None` for a key that has no collection, before or after.
    pub(crate) edits: Option<Box<KeyEdits>>,
    /// The dots that the edits supersede. Only a merge needs them, so they stay encoded.
    replaced: Bytes,
}

impl From<PartChanges> for EvaluatedPart {
    fn from(changes: PartChanges) -> Self {
        EvaluatedPart {
            changes,
            made: None,
        }
    }
}

impl EvaluatedPart {
    /// Makes the row keys slices of the payload as it was stored, by which the log finds them there.
    pub fn share_keys_with(&mut self, stored: &Intent) {
        let Some(payload) = payload_with_lists(stored) else {
            return;
        };
        for (key, made) in self.changes.keys.iter_mut().zip(self.made.iter().flatten()) {
            let place = made.offset..made.offset + key.head.len();
            if payload.get(place.clone()) == Some(&key.head) {
                key.head = payload.slice(place);
            }
        }
    }

    fn put(&mut self, out: &mut Vec<u8>) {
        let (part, Some(made)) = (&self.changes, &mut self.made) else {
            out.push(0);
            return self.changes.put_delta(out);
        };
        out.push(1);
        put_region(part.region, out);
        part.first_dot().put(out);
        put_varint(out, part.counters.end() - part.counters.start());
        put_varint(out, part.keys.len() as u64);
        for (key, made) in part.keys.iter().zip(made) {
            made.put(key, out);
        }
    }
}

impl MadeEdits {
    fn put(&mut self, key: &ChangedKey, out: &mut Vec<u8>) {
        let lists = self.edits.iter().flat_map(|it| &it.lists);
        let lists = SmallVec::<_, 1>::from_iter(lists.map(EditList::without_implied_removals));
        put_varint(out, key.head.len() as u64);
        put_varint(out, lists.len() as u64);
        for list in &lists {
            put_varint(out, list.bytes().len() as u64);
        }
        self.offset = out.len();
        out.extend_from_slice(&key.head);
        for list in &lists {
            out.extend_from_slice(list.bytes());
        }
        key.head_change().unwrap_or_default().put(out);
        out.put_u64(self.base);
        let Some(edits) = &self.edits else { return };
        edits.summary.put(out);
        out.push(edits.starts_empty.into());
        put_varint(out, edits.edited_rows as u64);
        out.put_u64(edits.latest_stamp);
        for number in edits.growth.to_array() {
            put_signed(out, number);
        }
        let start = out.len();
        out.put_u32(0);
        for edit in key.edits() {
            if let count @ 1.. = edit.superseded().count() {
                put_bytes(out, edit.name);
                put_varint(out, count as u64);
                edit.superseded().for_each(|dot| dot.put(out));
            }
        }
        let len = (out.len() - start - 4) as u32;
        out[start..start + 4].copy_from_slice(&len.to_be_bytes());
    }
}

impl ListedKey {
    fn read(reader: &mut Reader) -> Decoded<ListedKey> {
        let head_len = reader.count()?;
        let lengths: SmallVec<usize, 1> = reader.list(Reader::count)?;
        let head = reader.take(head_len)?;
        let list = |len| {
            let bytes = reader.take(len)?;
            EditList::check_form(&bytes).map(|()| EditList::from_bytes(bytes))
        };
        let lists: SmallVec<_, 1> = lengths.into_iter().map(list).collect::<Decoded<_>>()?;
        let mut key = ListedKey {
            head,
            change: RowChange::read(reader)?,
            base: reader.u64()?,
            edits: None,
            replaced: Bytes::new(),
        };
        let is_large = |it: &Version| {
            it.payload
                .value_data()
                .and_then(StringData::as_large)
                .is_some()
        };
        if !RowKey::is_head(&key.head) || key.change.new.iter().any(is_large) {
            return Err(DecodeError::Invalid("head row"));
        }
        if !lists.is_empty() {
            key.edits = Some(Box::new(read_edits(lists, reader)?));
            let len = reader.u32()?;
            key.replaced = reader.take(len as usize)?;
        }
        Ok(key)
    }

    /// Appends the changes of the key's replicated rows.
    fn add_row_changes(
        &self,
        part: &ListedPart,
        rows: &mut Vec<(Bytes, RowChange)>,
    ) -> Decoded<()> {
        if !self.change.is_empty() {
            rows.push((self.head.clone(), self.change.clone()));
        }
        let mut changes = BTreeMap::<Bytes, RowChange>::new();
        let mut replaced = Reader::new(self.replaced.clone());
        while replaced.remaining() > 0 {
            let change = changes.entry(replaced.bytes()?).or_default();
            change.superseded = read_dots(&mut replaced)?;
        }
        for list in self.edits.iter().flat_map(|it| &it.lists) {
            let edits = list.unpacked();
            for edit in edits.iter() {
                let tag = edit.name.first().copied().and_then(RowTag::of);
                if let Some(value) = edit.value
                    && tag.is_none_or(|it| it.role() != RowRole::Index)
                {
                    let mut cell = Cell::read(&mut Reader::new(edits.share(value)))?;
                    cell.retain(|version| part.has_issued(version.dot));
                    changes.entry(edits.share(edit.name)).or_default().new = cell.into_versions();
                }
            }
        }
        let key = &self.head[..self.head.len() - 1];
        let with_key = |(name, change): (Bytes, _)| ([key, &name].concat().into(), change);
        rows.extend(changes.into_iter().map(with_key));
        Ok(())
    }
}

fn read_edits(lists: SmallVec<EditList, 1>, reader: &mut Reader) -> Decoded<KeyEdits> {
    let (summary, starts_empty) = (KeySummary::read(reader)?, reader.u8()? != 0);
    let (edited_rows, latest_stamp) = (reader.varint()?, reader.u64()?);
    let mut growth = [0; 4];
    for number in &mut growth {
        *number = reader.signed()?;
    }
    // These are added to a region's totals.
    let rows = summary.parts.iter().map(|part| part.rows);
    if rows
        .chain(growth.map(i64::unsigned_abs))
        .fold(edited_rows, u64::max)
        > MAX_COUNT
    {
        return Err(DecodeError::Invalid("count"));
    }
    Ok(KeyEdits {
        lists,
        summary,
        starts_empty,
        edited_rows: edited_rows as usize,
        latest_stamp,
        growth: DataSize::from_array(growth),
        moved: None,
    })
}

impl ListedPart {
    fn read(reader: &mut Reader) -> Decoded<ListedPart> {
        let (region, first) = (read_region(reader)?, Dot::read(reader)?);
        let further = Some(reader.varint()?).filter(|it| *it < MAX_LISTED_DOTS);
        let last = further.and_then(|it| first.counter.checked_add(it));
        Ok(ListedPart {
            region,
            actor: first.actor,
            counters: first.counter..=last.ok_or(DecodeError::Invalid("dots"))?,
            keys: reader.list(ListedKey::read)?,
        })
    }

    fn has_issued(&self, dot: Dot) -> bool {
        dot.actor == self.actor && self.counters.contains(&dot.counter)
    }

    pub fn key_set(&self) -> KeySet {
        KeySet::of_rows(self.keys.iter().map(|it| &it.head))
    }

    pub(crate) fn row_count(&self) -> usize {
        let of_key = |key: &ListedKey| 1 + key.edits.as_ref().map_or(0, |it| it.edited_rows);
        self.keys.iter().map(of_key).sum()
    }

    fn to_delta(&self) -> Decoded<Delta> {
        let mut delta = Delta::new(self.region);
        delta.first = Some(Dot::new(self.actor, *self.counters.start()));
        for key in &self.keys {
            key.add_row_changes(self, &mut delta.rows)?;
        }
        Ok(delta)
    }
}

impl DecodedPart {
    pub fn region(&self) -> Region {
        match self {
            DecodedPart::Delta(delta) => delta.region,
            DecodedPart::Lists(part) => part.region,
        }
    }

    pub fn row_count(&self) -> usize {
        match self {
            DecodedPart::Delta(delta) => delta.rows.len(),
            DecodedPart::Lists(part) => part.row_count(),
        }
    }

    /// Returns the rows that applying the part reads.
    pub fn rows_to_read(&self) -> impl Iterator<Item = &Bytes> + Clone {
        let (rows, keys) = match self {
            DecodedPart::Delta(delta) => (&delta.rows[..], &[][..]),
            DecodedPart::Lists(part) => (&[][..], &part.keys[..]),
        };
        (rows.iter().map(|(row, _)| row)).chain(keys.iter().map(|key| &key.head))
    }

    pub fn into_delta(self) -> Result<Delta, Fault> {
        match self {
            DecodedPart::Delta(delta) => Ok(delta),
            DecodedPart::Lists(part) => part.to_delta().map_err(invalid_intent),
        }
    }
}

fn invalid_intent(_: DecodeError) -> Fault {
    Fault::Store("a stored transaction record (intent) cannot be decoded".into())
}

fn payload_with_lists(intent: &Intent) -> Option<&Bytes> {
    match &intent.pieces[..] {
        [StringData::Whole(payload)] if payload.starts_with(&LISTS_MARKER) => Some(payload),
        _ => None,
    }
}

/// Encodes parts whose values are all inline, and whose deltas have about `bytes`. Uses lists only within `max_bytes`.
pub(crate) fn encode_parts(parts: &mut [EvaluatedPart], bytes: usize, max_bytes: usize) -> Bytes {
    let mut payload = Vec::with_capacity(bytes);
    if bytes / PACKING_RATIO <= max_bytes && parts.iter().any(|it| it.made.is_some()) {
        payload.extend(LISTS_MARKER);
        parts.iter_mut().for_each(|part| part.put(&mut payload));
    }
    if payload.is_empty() || payload.len() > max_bytes {
        payload.clear();
        (parts.iter()).for_each(|part| part.changes.put_delta(&mut payload));
    }
    let payload = Bytes::from(payload);
    check!(
        has_deltas_of(&payload, parts),
        "a step's changes are encoded differently from its deltas"
    );
    payload
}

fn has_deltas_of(payload: &Bytes, parts: &[EvaluatedPart]) -> bool {
    let in_order = |mut delta: Delta| {
        delta.rows.retain(|(_, change)| !change.is_empty());
        delta.rows.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        delta
    };
    let decoded = read_parts(payload, parts.len()).into_iter().flatten();
    let decoded = decoded.map(|it| it.into_delta().ok().map(in_order));
    decoded.eq(parts.iter().map(|it| Some(in_order(it.changes.to_delta()))))
}

fn read_parts(payload: &Bytes, count: usize) -> Decoded<Vec<DecodedPart>> {
    let has_lists = payload.starts_with(&LISTS_MARKER);
    let mut reader = Reader::new(payload.slice(usize::from(has_lists) * LISTS_MARKER.len()..));
    let read = |_| {
        if has_lists && reader.u8()? != 0 {
            ListedPart::read(&mut reader).map(DecodedPart::Lists)
        } else {
            Delta::read(&mut reader).map(DecodedPart::Delta)
        }
    };
    (0..count).map(read).collect()
}

/// Decodes each part of an intent. May block on disk for a large one.
pub fn decode_parts(intent: &Intent) -> Result<Vec<DecodedPart>, Fault> {
    let Some(payload) = payload_with_lists(intent) else {
        let deltas = intent.decode_plain_deltas()?;
        return Ok(deltas.into_iter().map(DecodedPart::Delta).collect());
    };
    let parts = read_parts(payload, 1 + intent.further.len()).map_err(invalid_intent)?;
    let named = intent.parts().map(|it| it.region);
    if named.eq(parts.iter().map(DecodedPart::region)) {
        Ok(parts)
    } else {
        Err(invalid_intent(DecodeError::Invalid("region")))
    }
}

/// Decodes the delta of each part. May block on disk for a large intent.
pub fn decode_deltas(intent: &Intent) -> Result<Vec<Delta>, Fault> {
    let parts = decode_parts(intent)?.into_iter();
    parts.map(DecodedPart::into_delta).collect()
}

/// Gives an intent the form that 0.4.0 reads. Returns whether that has changed it.
pub fn replace_lists_with_deltas(intent: &mut Intent) -> Result<bool, Fault> {
    let has_lists = payload_with_lists(intent).is_some();
    if has_lists {
        intent.pieces = Intent::encode_deltas(&decode_deltas(intent)?)?;
    }
    Ok(has_lists)
}
