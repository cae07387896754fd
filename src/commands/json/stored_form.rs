//! The storage format of a JSON document: one row per scalar, array and object, except in [packed arrays](super::packed_array).
//!
//! ```text
//! name  = depth step*                       step = 1 member 0xff | 2 position 0 | 3 (packed numbers) | 4 (their mask)
//! value = ordinal type payload              an object's payload is the ordinal for its next member
//! ```
//!
//! Row names start with the depth, so a container's children are adjacent: row ranks give lengths and indexes, and a subtree is
//! one range per level. Object members are ordered by ordinal. Array elements use stable list positions, so an insertion moves no
//! other element.
//!
//! Among concurrent versions of a row, reads use the latest timestamp. A row is hidden unless its parent has the matching type:
//! an object for a member, an array for an element.

use std::cell::LazyCell;
use std::cmp::Ordering;
use std::ops::Range;

use bytes::{BufMut, Bytes};

use super::json_value::Json;
use super::packed_array::{PACKED_LENGTHS, PackedArray, SLOT_BYTES, SlotMask};
use crate::base::codec::{DecodeError, Decoded, Reader, put_signed, put_varint};
use crate::base::id::ActorId;
use crate::base::scratch::carve;
use crate::causality::Dot;
use crate::causality::position::ListPosition;
use crate::model::{Element, Fault};
use crate::rdb::write::EncodedValue;

const MEMBER: u8 = 1;
const ELEMENT: u8 = 2;
const NUMBERS: u8 = 3;
const MASK: u8 = 4;

/// The row name of a JSON value, which encodes its path.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address(pub(crate) Bytes);

impl Address {
    pub(crate) fn root() -> Address {
        Address(Bytes::from_static(&[0]))
    }

    pub(crate) fn depth(&self) -> usize {
        self.0.first().map_or(0, |depth| usize::from(*depth))
    }

    pub(crate) fn member(&self, name: &str) -> Address {
        self.below(1, &[&[MEMBER], name.as_bytes(), &[0xff]])
    }

    pub(crate) fn element(&self, position: &ListPosition) -> Address {
        self.below(1, &[&[ELEMENT], &position.encode(), &[0]])
    }

    /// Returns an element's address in an array that is written whole. All nodes choose the same positions; otherwise concurrent
    /// writes of one document would duplicate its array elements.
    pub(crate) fn initial_element(&self, index: u64) -> Address {
        let dot = Dot::new(ActorId(0), index + 1);
        self.element(&ListPosition::between(None, None, dot))
    }

    /// Returns the index for which [`Self::initial_element`] gives `element`, if a packed array can have that slot.
    pub(crate) fn slot_of(&self, element: &Address) -> Option<usize> {
        let (mut low, mut high) = (0, *PACKED_LENGTHS.end());
        while low < high {
            let middle = low.midpoint(high);
            match self.initial_element(middle as u64).cmp(element) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Some(middle),
                Ordering::Greater => high = middle,
            }
        }
        None
    }

    pub(crate) fn packed_numbers(&self) -> Address {
        self.below(1, &[&[NUMBERS]])
    }

    pub(crate) fn slot_mask(&self) -> Address {
        self.below(1, &[&[MASK]])
    }

    /// Returns the row range of the children of `container`, the array or object at this address.
    pub(crate) fn children(&self, container: &Json) -> Range<Address> {
        let step = if container.is_array() {
            ELEMENT
        } else {
            MEMBER
        };
        self.below(1, &[&[step]])..self.below(1, &[&[step + 1]])
    }

    /// Returns the row range of all JSON values nested exactly `levels` below this one, whatever their parents' types.
    pub(crate) fn descendants(&self, levels: usize) -> Range<Address> {
        self.below(levels, &[&[MEMBER]])..self.below(levels, &[&[MASK + 1]])
    }

    /// Returns the last path component: a member name or an encoded array position.
    pub(crate) fn step_from(&self, parent: &Address) -> &[u8] {
        self.0
            .get(parent.0.len() + 1..self.0.len().saturating_sub(1))
            .unwrap_or_default()
    }

    fn below(&self, levels: usize, parts: &[&[u8]]) -> Address {
        let len = self.0.len() + parts.iter().map(|part| part.len()).sum::<usize>();
        Address(carve(len, |name| {
            name.push(u8::try_from(self.depth() + levels).unwrap_or(u8::MAX));
            name.put_slice(self.0.get(1..).unwrap_or_default());
            parts.iter().for_each(|part| name.put_slice(part));
        }))
    }
}

/// The decoded row of one JSON value.
#[derive(Clone)]
pub(super) struct Record {
    /// The JSON value. An array or object is empty here, because its children have separate rows.
    pub(crate) value: Json,
    pub(crate) ordinal: u64,
    pub(crate) next_ordinal: u64,
    /// True for an array or object, and for a scalar with siblings, since a sibling may be an array or object.
    pub(crate) may_have_children: bool,
    /// For the two rows of a packed array, which have no `value`: their siblings, the latest first.
    pub(crate) packed: Vec<Bytes>,
}

/// An element of a packed array.
pub(super) enum PackedElement {
    Slot(usize, Json),
    Row(Address, Record),
}

impl PackedElement {
    /// Merges the slots of `array` with its sorted element rows. A row hides a slot that was written concurrently.
    pub(crate) fn merge(
        array: &Address,
        packed: &PackedArray,
        rows: impl IntoIterator<Item = (Address, Record)>,
    ) -> Vec<PackedElement> {
        let (mut all, mut rows) = (
            Vec::with_capacity(packed.capacity()),
            rows.into_iter().peekable(),
        );
        let of_row = |(address, record)| PackedElement::Row(address, record);
        for (slot, number) in packed.slots() {
            let address = LazyCell::new(|| array.initial_element(slot as u64));
            while let Some(row) = rows.next_if(|it| it.0 < *address) {
                all.push(of_row(row));
            }
            all.push(
                rows.next_if(|it| it.0 == *address)
                    .map_or(PackedElement::Slot(slot, number), of_row),
            );
        }
        all.extend(rows.map(of_row));
        all
    }

    pub(crate) fn into_row(self, array: &Address) -> (Address, Record) {
        match self {
            PackedElement::Slot(slot, number) => {
                (array.initial_element(slot as u64), Record::new(number))
            }
            PackedElement::Row(address, record) => (address, record),
        }
    }

    fn into_value(self) -> Json {
        match self {
            PackedElement::Slot(_, number) => number,
            PackedElement::Row(_, record) => record.value,
        }
    }
}

pub(super) fn invalid_row(error: DecodeError) -> Fault {
    Fault::Store(format!("invalid stored row of a JSON document: {error}"))
}

/// Encodes a value without its children.
pub(super) fn encode(value: &Json, ordinal: u64, next_ordinal: u64) -> Bytes {
    let text = if let Json::String(text) = value {
        text.len()
    } else {
        0
    };
    carve(text + 24, |out| {
        put_record(out, value, ordinal, next_ordinal)
    })
}

fn put_record(out: &mut Vec<u8>, value: &Json, ordinal: u64, next_ordinal: u64) {
    put_varint(out, ordinal);
    match value {
        Json::Null => out.push(b'n'),
        Json::Bool(truth) => out.push(if *truth { b't' } else { b'f' }),
        Json::Array(_) => out.push(b'['),
        Json::Int(number) => {
            out.push(b'i');
            put_signed(out, *number);
        }
        Json::Unsigned(number) => {
            out.push(b'u');
            out.put_u64(*number);
        }
        Json::Float(number) => {
            out.push(b'd');
            out.put_f64(*number);
        }
        Json::String(text) => {
            out.push(b's');
            out.put_slice(text.as_bytes());
        }
        Json::Object(_) => {
            out.push(b'{');
            put_varint(out, next_ordinal);
        }
    }
}

impl Record {
    fn new(value: Json) -> Record {
        Record {
            may_have_children: value.is_container(),
            value,
            ordinal: 0,
            next_ordinal: 0,
            packed: Vec::new(),
        }
    }

    /// Returns a placeholder root for a document whose root row was deleted while other rows survived.
    pub(crate) fn missing_root() -> Record {
        Record::new(Json::Object(Box::default()))
    }

    /// Returns about how many packed numbers the row holds.
    pub(crate) fn packed_count(&self) -> usize {
        self.packed.iter().map(|it| it.len() / SLOT_BYTES).sum()
    }

    pub(crate) fn stored_bytes(&self) -> usize {
        let encoded = || encode(&self.value, self.ordinal, self.next_ordinal).len();
        self.packed.first().map_or_else(encoded, Bytes::len)
    }

    pub(crate) fn of(row: &Element, now: u64) -> Result<Record, Fault> {
        if let Some(&(NUMBERS | MASK)) = row.name.last() {
            return Record::of_packed(row, now).map_err(invalid_row);
        }
        let decode = |data: Bytes| Record::decode(data).map_err(invalid_row);
        let mut record = decode(row.visible_value(now))?;
        if row.cell.versions().len() > 1 {
            record.may_have_children = true;
            for sibling in row.cell.value_data() {
                let sibling = decode(sibling.inline_bytes().clone())?;
                record.next_ordinal = record.next_ordinal.max(sibling.next_ordinal);
            }
        }
        Ok(record)
    }

    fn of_packed(row: &Element, now: u64) -> Decoded<Record> {
        let latest = row.visible_value(now);
        let mut packed = Vec::from_iter(row.cell.value_data().map(|it| it.inline_bytes().clone()));
        // A copy of the key has new stamps, and keeps only which sibling is the latest.
        packed.sort_by_key(|it| (*it != latest, it.clone()));
        // Check the row now, because assembling a document cannot fail.
        if row.name.ends_with(&[MASK]) {
            SlotMask::decode(&packed)?;
        } else {
            PackedArray::decode(&packed, SlotMask::default())?;
        }
        Ok(Record {
            packed,
            ..Record::new(Json::Null)
        })
    }

    fn decode(data: Bytes) -> Decoded<Record> {
        let mut reader = Reader::new(data);
        let ordinal = reader.varint()?;
        let value = match reader.u8()? {
            b'n' => Json::Null,
            b't' => Json::Bool(true),
            b'f' => Json::Bool(false),
            b'i' => Json::Int(reader.signed()?),
            b'u' => Json::Unsigned(reader.u64()?),
            b'd' => Json::Float(f64::from_bits(reader.u64()?)),
            b's' => Json::String(
                String::from_utf8(reader.rest().into())
                    .map_err(|_| DecodeError::Invalid("text"))?,
            ),
            b'[' => Json::Array(Vec::new()),
            b'{' => Json::Object(Box::default()),
            _ => return Err(DecodeError::Unknown("type")),
        };
        let next_ordinal = if value.is_object() {
            reader.varint()?
        } else {
            0
        };
        Ok(Record {
            ordinal,
            next_ordinal,
            ..Record::new(value)
        })
    }
}

/// Collects rows, in any order, and assembles them into a JSON value.
#[derive(Default)]
pub(in crate::commands) struct JsonRows(pub(super) Vec<(Address, Record)>);

impl JsonRows {
    pub(crate) fn add(&mut self, row: &Element, now: u64) -> Result<(), Fault> {
        self.0
            .push((Address(row.name.clone()), Record::of(row, now)?));
        Ok(())
    }

    /// The whole document as an RDB value.
    pub(crate) fn finish(mut self) -> EncodedValue {
        let root = self.0.iter().position(|it| it.0 == Address::root());
        let root = root.map_or_else(Record::missing_root, |at| self.0.remove(at).1);
        EncodedValue::json(&self.assemble(&Address::root(), root.value).compact())
    }

    /// Fills `value`, the container at `address`, with its descendants from the collected rows.
    pub(super) fn assemble(mut self, address: &Address, mut value: Json) -> Json {
        self.0.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        let levels = self
            .0
            .chunk_by_mut(|one, next| one.0.depth() == next.0.depth());
        let adjacent = levels
            .zip(address.depth() + 1..)
            .take_while(|(rows, depth)| rows[0].0.depth() == *depth);
        fill(
            address,
            &mut value,
            &mut Vec::from_iter(adjacent.map(|it| it.0)),
        );
        value
    }
}

/// Moves a container's descendants out of `levels`, the remaining rows of each deeper level. Containers are visited in the order of
/// their addresses, which is also that of their children, so each level is passed only once.
fn fill(address: &Address, value: &mut Json, levels: &mut [&mut [(Address, Record)]]) {
    let Some((level, deeper)) = levels.split_first_mut().filter(|_| value.is_container()) else {
        return;
    };
    let (path, step) = (
        &address.0[1..],
        if value.is_array() { ELEMENT } else { MEMBER },
    );
    let order = |row: &(Address, Record)| {
        let own = &row.0.0[1..];
        (&own[..path.len().min(own.len())], own.get(path.len())).cmp(&(path, Some(&step)))
    };
    let hidden = level.iter().take_while(|it| order(it).is_lt()).count();
    let count = level[hidden..]
        .iter()
        .take_while(|it| order(it).is_eq())
        .count();
    let children;
    (children, *level) = std::mem::take(level)[hidden..].split_at_mut(count);
    children
        .iter_mut()
        .for_each(|(child, record)| fill(child, &mut record.value, deeper));
    if let Json::Array(items) = value
        && let [(first, numbers), (second, mask), ..] = &**level
        && !numbers.packed.is_empty()
        && (*first == address.packed_numbers() && *second == address.slot_mask())
        && let Ok(packed) = SlotMask::decode(&mask.packed)
            .and_then(|mask| PackedArray::decode(&numbers.packed, mask))
    {
        let rows = children.iter_mut().map(|(child, record)| {
            (
                child.clone(),
                std::mem::replace(record, Record::new(Json::Null)),
            )
        });
        let elements = PackedElement::merge(address, &packed, rows);
        return items.extend(elements.into_iter().map(PackedElement::into_value));
    }
    children.sort_by_key(|it| it.1.ordinal);
    let children = children
        .iter_mut()
        .map(|(child, record)| (child, std::mem::replace(&mut record.value, Json::Null)));
    match value {
        Json::Array(items) => items.extend(children.map(|it| it.1)),
        Json::Object(members) => members.extend(children.map(|(child, it)| {
            (
                String::from_utf8_lossy(child.step_from(address)).into_owned(),
                it,
            )
        })),
        _ => {}
    }
}
