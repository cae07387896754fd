//! Modification of stored JSON documents.
//!
//! Writing a JSON value also rewrites the small rows of its enclosing arrays and objects. Otherwise a concurrent removal of one
//! of them would hide the write, violating promise 3 (no lost writes). A removal does not rewrite them.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::document::{Document, Node, Result};
use super::json_value::{Json, TOO_LARGE};
use super::stored_form::{Address, Record, encode, for_each_child, put_whole};
use redynamo_base::kind::Kind;
use redynamo_base::limits::{MAX_JSON_DEPTH, MAX_JSON_VALUES, MAX_STRING_BYTES};
use redynamo_causality::Version;
use redynamo_causality::position::ListPosition;
use redynamo_model::json_rivals::is_origin_of;
use redynamo_model::key_reader::PAGE_ROWS;
use redynamo_model::{CollectionInfo, Draft, Fault};

pub(super) const TOO_DEEP: &str = "ERR recursion limit exceeded";

/// The fixed overhead, in bytes, that each row counts towards the size limit of a JSON write. The limit exists because all rows
/// of the write must fit into one peer message.
const ROW_BYTES: usize = MAX_STRING_BYTES / MAX_JSON_VALUES;

/// Returns whether `value`, nested at `depth`, stays within the JSON nesting limit.
pub(super) fn fits_at(depth: usize, value: &Json) -> bool {
    depth + value.depth() <= MAX_JSON_DEPTH
}

/// The rows of a value, in one buffer.
#[derive(Default)]
struct FlatRows {
    bytes: Vec<u8>,
    /// Where each row's name and its data begin, and where it ends.
    bounds: Vec<[usize; 3]>,
}

pub(super) struct Editor<'a, 'd> {
    pub(crate) document: Document<'a, Draft<'d>>,
    renewed: BTreeSet<Address>,
    space_left: usize,
}

impl<'a, 'd> Editor<'a, 'd> {
    /// Opens the JSON document at `key` for writing. Returns `None` if the key does not exist.
    pub(crate) fn open(draft: &'a mut Draft<'d>, key: &'a [u8]) -> Result<Option<Self>> {
        let Some(mut document) = Document::open(draft, key)? else {
            return Ok(None);
        };
        document.first_own_dot = Some(document.reader.next_dot(key)?);
        Ok(Some(Editor::new(document)))
    }

    /// Writes a document to an absent key.
    pub(crate) fn create(draft: &'a mut Draft<'d>, key: &'a [u8], value: &Json) -> Result<()> {
        draft.open_key_for_write(key, Kind::Json)?;
        let held = CollectionInfo {
            kind: Kind::Json,
            count: 0,
            hidden_until: None,
        };
        Editor::new(Document::new(draft, key, held)).write(Address::root(), 0, value, 0)
    }

    fn new(document: Document<'a, Draft<'d>>) -> Self {
        Editor {
            document,
            renewed: BTreeSet::new(),
            space_left: MAX_STRING_BYTES,
        }
    }

    pub(crate) fn replace(&mut self, node: &Node, value: &Json) -> Result<()> {
        if let Some(parent) = &node.parent {
            self.renew(parent)?;
        }
        let levels = value.depth().max(node.record.may_have_children.into());
        self.write(node.address.clone(), node.record.ordinal, value, levels)
    }

    /// Appends a member that the object does not have.
    pub(crate) fn add_member(&mut self, object: &Node, name: &str, value: &Json) -> Result<()> {
        let current = self.document.current(object)?;
        let object = current.as_ref().unwrap_or(object);
        let ordinal = object.record.next_ordinal;
        self.renew(object)?;
        self.rewrite(object, ordinal.saturating_add(1))?;
        self.write(object.address.member(name), ordinal, value, value.depth())
    }

    /// Inserts `values` into a JSON array before `index`, which is at most the array's length.
    pub(crate) fn insert(&mut self, array: &Node, index: u64, values: &[Json]) -> Result<()> {
        let depth = array.address.depth() + 1;
        if !values.iter().all(|value| fits_at(depth, value)) {
            return Err(TOO_DEEP.into());
        }
        let neighbours = self
            .document
            .elements(array, index.saturating_sub(1)..index + 1)?;
        let mut positions = neighbours
            .iter()
            .filter_map(|node| ListPosition::decode(node.address.step_from(&array.address)));
        let mut left = if index > 0 { positions.next() } else { None };
        let right = positions.next();
        self.renew(array)?;
        for value in values {
            let dot = self.document.reader.next_dot(self.document.key)?;
            let position = ListPosition::between(left.as_ref(), right.as_ref(), dot);
            self.write(array.address.element(&position), 0, value, 0)?;
            left = Some(position);
        }
        Ok(())
    }

    /// Removes a JSON object member or array element.
    pub(crate) fn remove(&mut self, node: &Node) -> Result<()> {
        self.remove_below(&node.address, node.record.may_have_children.into())?;
        self.remove_row(&node.address)
    }

    /// Writes new versions of a JSON array or object and its ancestors, without changing their content. A concurrent deletion on
    /// another node has not seen these versions, so they survive it.
    pub(crate) fn renew(&mut self, container: &Node) -> Result<()> {
        self.remove_lost_writes(container)?;
        for node in std::iter::once(container).chain(container.ancestors()) {
            if !self.renewed.insert(node.address.clone()) {
                break;
            }
            if let Some(node) = self.document.current(node)? {
                self.rewrite(&node, node.record.next_ordinal)?;
            }
        }
        Ok(())
    }

    /// Writes a new version of the row of an array or object.
    fn rewrite(&mut self, node: &Node, next_ordinal: u64) -> Result<()> {
        let data = encode(node.shallow(), node.record.ordinal, next_ordinal);
        // The version that wrote it whole stays, so that a merge can tell a rival from a change to the same value.
        let is_replaced = |version: &Version| !is_origin_of(version, &data);
        self.replace_versions(&node.address, is_replaced, Some(data.clone()))
    }

    /// Removes the writes that have lost to a rival at `container` or around it. They would hide what their actor writes next.
    fn remove_lost_writes(&mut self, container: &Node) -> Result<()> {
        if container.record.lost.is_empty() || self.renewed.contains(&container.address) {
            return Ok(());
        }
        if let Some(parent) = &container.parent {
            self.remove_lost_writes(parent)?;
        }
        let Some(Record { lost, .. }) = self
            .document
            .record(&container.address)?
            .filter(|it| !it.lost.is_empty())
        else {
            return Ok(());
        };
        let below = self.document.descendants(container)?;
        for address in below.iter().map(|it| &it.0).chain([&container.address]) {
            self.replace_versions(address, |it| lost.contains(it.dot), None)?;
        }
        Ok(())
    }

    fn replace_versions(
        &mut self,
        address: &Address,
        is_replaced: impl Fn(&Version) -> bool,
        data: Option<Bytes>,
    ) -> Result<()> {
        let Document { reader, key, .. } = &mut self.document;
        reader
            .editor()
            .replace_element_versions(key, Kind::Json, &address.0, is_replaced, data)?;
        Ok(self.document.effort.growth.measure()?)
    }

    /// Writes a JSON value at `address`. First deletes the rows nested there, at least `levels` deep, so that rows left over from
    /// concurrent writes cannot appear in the new value.
    fn write(&mut self, address: Address, ordinal: u64, value: &Json, levels: usize) -> Result<()> {
        // Convert the value to rows first, so that size limits are checked before the expensive writes.
        let mut rows = FlatRows::default();
        self.flatten(&mut address.0.to_vec(), ordinal, value, &mut rows)?;
        if address.depth() == 0 && levels > 0 {
            let Document { reader, key, .. } = &mut self.document;
            reader.editor().remove_all_elements(key, Kind::Json)?;
        } else {
            self.remove_below(&address, levels)?;
        }
        let bytes = Bytes::from(rows.bytes);
        for some in rows.bounds.chunks(PAGE_ROWS) {
            let Document { reader, key, .. } = &mut self.document;
            let split = |[name, data, end]: [usize; 3]| (&bytes[name..data], &bytes[data..end]);
            let elements = some.iter().copied().map(split);
            reader.put_elements((key, Kind::Json), elements, |data| bytes.slice_ref(data))?;
            self.document.effort.growth.measure()?;
        }
        Ok(())
    }

    /// Adds the rows of the value whose address is `name`.
    fn flatten(
        &mut self,
        name: &mut Vec<u8>,
        ordinal: u64,
        value: &Json,
        rows: &mut FlatRows,
    ) -> Result<()> {
        if !self.document.fits(name) {
            return Err(Fault::LongName.into());
        }
        let start = rows.bytes.len();
        rows.bytes.extend_from_slice(name);
        put_whole(&mut rows.bytes, value, ordinal);
        let end = rows.bytes.len();
        rows.bounds.push([start, start + name.len(), end]);
        let bytes = ROW_BYTES + self.document.key.len() + end - start;
        self.space_left = self.space_left.checked_sub(bytes).ok_or(TOO_LARGE)?;
        self.document.effort.growth.measure()?;
        for_each_child(name, value, |name, ordinal, child| {
            self.flatten(name, ordinal, child, rows)
        })
    }

    fn remove_below(&mut self, address: &Address, levels: usize) -> Result<()> {
        let rows = self.document.rows_below(address, levels)?;
        rows.iter()
            .try_for_each(|(address, _)| self.remove_row(address))
    }

    fn remove_row(&mut self, address: &Address) -> Result<()> {
        let Document { reader, key, .. } = &mut self.document;
        reader.remove_element(key, Kind::Json, &address.0)?;
        Ok(self.document.effort.growth.measure()?)
    }
}
