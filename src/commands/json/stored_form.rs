//! The storage format of a JSON document: one row per scalar, array and object.
//!
//! ```text
//! name  = depth step*                       step = 1 member 0xff | 2 position 0
//! value = ordinal type payload              an object's payload is the ordinal for its next member
//! ```
//!
//! Row names start with the depth, so a container's children are adjacent: row ranks give lengths and indexes, and a subtree is
//! one range per level. Object members are ordered by ordinal. Array elements use stable list positions, so an insertion moves no
//! other element.
//!
//! Among concurrent versions of a row, reads use the latest timestamp. A row is hidden unless its parent has the matching type:
//! an object for a member, an array for an element. A container that is written whole ends with a mark: see
//! [`redynamo_model::json_rivals`].

use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes};

use super::json_value::Json;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_signed, put_varint};
use redynamo_base::id::ActorId;
use redynamo_base::scratch::carve;
use redynamo_base::sort::IndirectSort;
use redynamo_causality::position::ListPosition;
use redynamo_causality::{Cell, Dot};
use redynamo_model::json_rivals::{ELEMENT, LostWrites, MEMBER, WRITTEN_WHOLE};
use redynamo_model::{Element, Fault};
use redynamo_rdb::write::EncodedValue;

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
        self.below(1, &member_step(name))
    }

    pub(crate) fn element(&self, position: &ListPosition) -> Address {
        self.below(1, &element_step(&position.encode()))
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
        self.below(levels, &[&[MEMBER]])..self.below(levels, &[&[ELEMENT + 1]])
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
    /// The writes that are hidden in this value.
    pub(crate) lost: LostWrites,
    source: Source,
}

/// What a record was read from, so that it can be read again without the writes that have lost around it.
#[derive(Clone)]
enum Source {
    Version(Dot),
    Siblings(Arc<Cell>),
}

/// Encodes a value without its children, which stay as they are.
pub(super) fn encode(value: &Json, ordinal: u64, next_ordinal: u64) -> Bytes {
    carve(0, |out| put_record(out, value, ordinal, next_ordinal))
}

/// Appends a value without its children, which are written with it.
pub(super) fn put_whole(out: &mut Vec<u8>, value: &Json, ordinal: u64) {
    let next_ordinal = match value {
        Json::Object(members) => members.len() as u64,
        _ => 0,
    };
    put_record(out, value, ordinal, next_ordinal);
    out.extend(value.is_container().then_some(WRITTEN_WHOLE));
}

/// Calls `each` with the address, the ordinal and the value of each child of a value that is written whole at `name`.
pub(super) fn for_each_child<E>(
    name: &mut Vec<u8>,
    value: &Json,
    mut each: impl FnMut(&mut Vec<u8>, u64, &Json) -> Result<(), E>,
) -> Result<(), E> {
    let (depth, len) = (name[0], name.len());
    let mut visit = |step: [&[u8]; 3], ordinal, child| {
        name[0] = depth.saturating_add(1);
        name.truncate(len);
        step.iter().for_each(|part| name.put_slice(part));
        each(name, ordinal, child)
    };
    match value {
        // All nodes choose the same positions; otherwise concurrent writes of one document would duplicate its array elements.
        Json::Array(items) => (1..).zip(items).try_for_each(|(counter, item)| {
            let position = ListPosition::between(None, None, Dot::new(ActorId(0), counter));
            visit(element_step(&position.encode()), 0, item)
        }),
        Json::Object(members) => (0..)
            .zip(&**members)
            .try_for_each(|(at, (member, item))| visit(member_step(member), at, item)),
        _ => Ok(()),
    }
}

fn member_step(name: &str) -> [&[u8]; 3] {
    [&[MEMBER], name.as_bytes(), &[0xff]]
}

fn element_step(position: &[u8]) -> [&[u8]; 3] {
    [&[ELEMENT], position, &[0]]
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
    /// Returns a placeholder root for a document whose root row was deleted while other rows survived.
    pub(crate) fn missing_root() -> Record {
        Record {
            value: Json::Object(Box::default()),
            ordinal: 0,
            next_ordinal: 0,
            may_have_children: true,
            lost: LostWrites::default(),
            source: Source::Siblings(Arc::default()),
        }
    }

    /// Decodes a row as if no write had lost in the containers around it.
    pub(crate) fn of(row: &Element) -> Result<Record, Fault> {
        Record::read(&row.cell, LostWrites::default())
            .and_then(|record| record.ok_or(DecodeError::Invalid("value")))
            .map_err(|error| {
                Fault::Store(format!("invalid stored row of a JSON document: {error}"))
            })
    }

    /// Hides the writes that have `lost` in the containers around this value. Returns whether anything is left of it.
    pub(crate) fn survives(&mut self, lost: &LostWrites) -> bool {
        match &self.source {
            _ if lost.is_empty() => true,
            Source::Version(dot) => {
                self.lost = lost.clone();
                !lost.contains(*dot)
            }
            // All siblings have been decoded before.
            Source::Siblings(cell) => Record::read(cell, lost.clone())
                .ok()
                .flatten()
                .map(|left| *self = left)
                .is_some(),
        }
    }

    fn read(cell: &Arc<Cell>, mut lost: LostWrites) -> Decoded<Option<Record>> {
        let mut values = cell
            .versions()
            .iter()
            .filter_map(|it| Some((it.stamp, it.dot, it.payload.value_data()?.inline_bytes())));
        if cell.versions().len() == 1 {
            return values
                .next()
                .map(|(_, dot, data)| Record::decode(dot, data))
                .transpose();
        }
        lost.enter(cell);
        let (mut latest, mut next_ordinal) = (None, 0);
        for (stamp, dot, data) in values {
            let sibling = Record::decode(dot, data)?;
            next_ordinal = next_ordinal.max(sibling.next_ordinal);
            if !lost.contains(dot) && latest.as_ref().is_none_or(|(other, _)| stamp >= *other) {
                latest = Some((stamp, sibling));
            }
        }
        Ok(latest.map(|(_, record)| Record {
            next_ordinal,
            may_have_children: true,
            lost,
            source: Source::Siblings(cell.clone()),
            ..record
        }))
    }

    fn decode(dot: Dot, data: &Bytes) -> Decoded<Record> {
        let mut reader = Reader::new(data.clone());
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
            may_have_children: value.is_container(),
            lost: LostWrites::default(),
            source: Source::Version(dot),
            value,
            ordinal,
            next_ordinal,
        })
    }
}

/// Collects rows, in any order, and assembles them into a JSON value.
#[derive(Default)]
pub(crate) struct JsonRows(pub(super) Vec<(Address, Record)>);

impl JsonRows {
    pub(crate) fn add(&mut self, row: &Element) -> Result<(), Fault> {
        self.0.push((Address(row.name.clone()), Record::of(row)?));
        Ok(())
    }

    /// The whole document as an RDB value.
    pub(crate) fn finish(mut self) -> EncodedValue {
        let root = self.0.iter().position(|it| it.0 == Address::root());
        let root = root.map_or_else(Record::missing_root, |at| self.0.remove(at).1);
        EncodedValue::json(&self.assemble(&Address::root(), root).compact())
    }

    /// Fills `record`, the container at `address`, with its descendants from the collected rows.
    pub(super) fn assemble(mut self, address: &Address, mut record: Record) -> Json {
        self.0.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        let levels = self
            .0
            .chunk_by_mut(|one, next| one.0.depth() == next.0.depth());
        let adjacent = levels
            .zip(address.depth() + 1..)
            .take_while(|(rows, depth)| rows[0].0.depth() == *depth);
        fill(
            address,
            &mut record,
            &mut Vec::from_iter(adjacent.map(|it| it.0)),
        );
        record.value
    }
}

/// Moves a container's descendants out of `levels`, the remaining rows of each deeper level. Containers are visited in the order of
/// their addresses, which is also that of their children, so each level is passed only once.
fn fill(address: &Address, record: &mut Record, levels: &mut [&mut [(Address, Record)]]) {
    let Record { value, lost, .. } = record;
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
    let children = survivors(children, lost);
    children
        .iter_mut()
        .for_each(|(child, record)| fill(child, record, deeper));
    children.sort_indirect_by_key(|it| it.1.ordinal);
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

/// Returns the `children` of a container that are left without its `lost` writes, in their order.
fn survivors<'a>(
    children: &'a mut [(Address, Record)],
    lost: &LostWrites,
) -> &'a mut [(Address, Record)] {
    if lost.is_empty() {
        return children;
    }
    let mut left = 0;
    for at in 0..children.len() {
        if children[at].1.survives(lost) {
            children.swap(left, at);
            left += 1;
        }
    }
    &mut children[..left]
}
