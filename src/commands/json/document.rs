//! Lazy reading of stored JSON documents.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;

use super::json_value::Json;
use super::packed_array::{PackedArray, SlotMask};
use super::stored_form::{Address, JsonRows, PackedElement, Record, invalid_row};
use crate::base::kind::Kind;
use crate::base::limits::{MAX_JSON_DEPTH, MAX_ROW_KEY_BYTES};
use crate::commands::core::errors::CommandError;
use crate::memory::{Growth, HEADROOM};
use crate::model::key_reader::{ElementRange, MAX_ROWS_SCANNED_FROM_END};
use crate::model::row::next_row_key;
use crate::model::{CollectionInfo, Element, Fault, KeyReader};

/// Fewer rows are read about as quickly as a command is received.
const MIN_ROWS_OF_KEPT_TEXT: u64 = 8;

/// How much each value of a document adds to the [`Effort`] that a command may spend on it.
const STEPS_PER_VALUE: u64 = 64;

pub(super) type Result<T> = std::result::Result<T, CommandError>;

/// A value in a document, with its address and parent.
pub(super) struct Located {
    pub(crate) address: Address,
    pub(crate) record: Record,
    pub(crate) parent: Option<Node>,
}

pub(super) type Node = Rc<Located>;

impl Located {
    /// Returns the value, without children if it is an array or object.
    pub(crate) fn shallow(&self) -> &Json {
        &self.record.value
    }

    /// Yields the ancestors from the parent up to the root.
    pub(crate) fn ancestors(&self) -> impl Iterator<Item = &Node> {
        std::iter::successors(self.parent.as_ref(), |node| node.parent.as_ref())
    }

    fn children(&self) -> Range<Address> {
        self.address.children(self.shallow())
    }
}

fn child_of(parent: &Node, (address, record): (Address, Record)) -> Node {
    Rc::new(Located {
        address,
        record,
        parent: Some(parent.clone()),
    })
}

fn span(range: &Range<Address>) -> ElementRange<'_> {
    ElementRange::new(&range.start.0, Some(&range.end.0))
}

/// A work budget for one command. Even a short path can be expensive, because each `..` or `[0,0]` multiplies the matches.
pub(super) struct Effort {
    left: u64,
    /// The rows of packed arrays that have raised the budget.
    counted: BTreeSet<Address>,
    pub(crate) growth: Growth,
}

impl Effort {
    /// Charges the command's work budget for one operation on `bytes` bytes.
    pub(crate) fn spend(&mut self, bytes: usize) -> Result<()> {
        self.spend_steps(1 + bytes / 1024)
    }

    fn spend_steps(&mut self, steps: usize) -> Result<()> {
        let left = self.left.checked_sub(steps as u64);
        self.left = left.ok_or("ERR the path visits too many values")?;
        Ok(self.growth.measure()?)
    }

    fn read(&mut self, row: Element, now: u64) -> Result<(Address, Record)> {
        self.spend(row.name.len() + row.cell.value_data().map(|text| text.len()).sum::<usize>())?;
        let record = Record::of(&row, now)?;
        let (address, numbers) = (Address(row.name), record.packed_count());
        if numbers > 0 && self.counted.insert(address.clone()) {
            self.left = self.left.saturating_add(numbers as u64 * STEPS_PER_VALUE);
        }
        Ok((address, record))
    }
}

/// A packed array's elements from its first slot to its last, and the ranges of those before and after. These can be many, and are
/// found by rank.
struct PackedPart {
    before: Range<Address>,
    elements: Vec<PackedElement>,
    after: Range<Address>,
}

/// A document opened for one command.
pub(super) struct Document<'a, L> {
    pub(crate) reader: &'a mut L,
    pub(crate) key: &'a [u8],
    pub(crate) effort: Effort,
    held: CollectionInfo,
}

impl<'a, L: KeyReader> Document<'a, L> {
    /// Opens the JSON document at `key`. Returns `None` if the key does not exist.
    pub(crate) fn open(reader: &'a mut L, key: &'a [u8]) -> Result<Option<Self>> {
        match reader.open_collection(key, Kind::Json) {
            Err(Fault::WrongKind) => Err("Existing key has wrong Redis type".into()),
            held => Ok(held?.map(|held| Document::new(reader, key, held))),
        }
    }

    pub(crate) fn new(reader: &'a mut L, key: &'a [u8], held: CollectionInfo) -> Self {
        let effort = Effort {
            left: held
                .count
                .saturating_mul(STEPS_PER_VALUE)
                .saturating_add(1 << 21),
            counted: BTreeSet::new(),
            growth: HEADROOM.growth(),
        };
        Document {
            reader,
            key,
            effort,
            held,
        }
    }

    pub(crate) fn root(&mut self) -> Result<Node> {
        let address = Address::root();
        let record = self.record(&address)?.unwrap_or_else(Record::missing_root);
        Ok(Rc::new(Located {
            address,
            record,
            parent: None,
        }))
    }

    /// Reads a JSON value again, to include the running command's own changes.
    pub(crate) fn current(&mut self, node: &Node) -> Result<Option<Node>> {
        let Some(parent) = &node.parent else {
            return self.root().map(Some);
        };
        let row = self.child(parent, node.address.clone())?;
        if row.is_none()
            && let Some(packed) = self.packed(parent)?
            && let Some(slot) = parent.address.slot_of(&node.address)
        {
            let element = packed.get(slot).map(|it| PackedElement::Slot(slot, it));
            return Ok(element.map(|it| child_of(parent, it.into_row(&parent.address))));
        }
        Ok(row)
    }

    pub(crate) fn member(&mut self, object: &Node, name: &str) -> Result<Option<Node>> {
        self.effort.spend(name.len())?;
        if !object.shallow().is_object() {
            return Ok(None);
        }
        self.child(object, object.address.member(name))
    }

    /// Returns the elements of a JSON array or the members of an object, in document order.
    pub(crate) fn children(&mut self, node: &Node) -> Result<Vec<Node>> {
        if !node.shallow().is_container() {
            return Ok(Vec::new());
        }
        let mut rows = self.rows(&node.children())?;
        if let Some(packed) = self.packed(node)? {
            rows = self.unpack(node, PackedElement::merge(&node.address, &packed, rows))?;
        }
        rows.sort_by_key(|(_, record)| record.ordinal);
        Ok(rows.into_iter().map(|row| child_of(node, row)).collect())
    }

    /// Returns the number of elements in a JSON array, or of members in an object.
    pub(crate) fn length(&mut self, node: &Node) -> Result<u64> {
        match self.packed_part(node)? {
            Some(part) => Ok(self.count(&part.before)?
                + part.elements.len() as u64
                + self.count(&part.after)?),
            None => self.count(&node.children()),
        }
    }

    fn count(&mut self, range: &Range<Address>) -> Result<u64> {
        Ok(match self.few(range)? {
            Some(rows) => rows.len() as u64,
            None => {
                self.reader
                    .count_in_range(self.key, self.held, Kind::Json.tag(), span(range))?
            }
        })
    }

    /// Returns the array elements in `indexes`, ignoring indexes past the end.
    pub(crate) fn elements(&mut self, array: &Node, indexes: Range<u64>) -> Result<Vec<Node>> {
        let rows = if let Some(part) = self.packed_part(array)? {
            let past =
                |count| indexes.start.saturating_sub(count)..indexes.end.saturating_sub(count);
            let first = self.count(&part.before)?;
            let (within, after) = (past(first), past(first + part.elements.len() as u64));
            let within = part
                .elements
                .into_iter()
                .take(within.end as usize)
                .skip(within.start as usize);
            let mut rows = self.rows_at(&part.before, indexes)?;
            rows.extend(self.unpack(array, within)?);
            rows.extend(self.rows_at(&part.after, after)?);
            rows
        } else {
            self.rows_at(&array.children(), indexes)?
        };
        Ok(rows.into_iter().map(|row| child_of(array, row)).collect())
    }

    /// Returns the rows at `indexes` among those of `range`.
    fn rows_at(
        &mut self,
        range: &Range<Address>,
        indexes: Range<u64>,
    ) -> Result<Vec<(Address, Record)>> {
        if indexes.is_empty() {
            return Ok(Vec::new());
        }
        let now = self.reader.now();
        if let Some(rows) = self.few(range)? {
            rows.into_iter()
                .take(indexes.end as usize)
                .skip(indexes.start as usize)
                .map(|row| self.effort.read(row, now))
                .collect()
        } else {
            // Reopen the key for a current row count, because this command may have added or removed rows.
            let reader = &mut *self.reader;
            let held = reader.open_collection(self.key, Kind::Json)?;
            let held = held.unwrap_or(self.held);
            let first = reader.rank_of_element(self.key, held, Kind::Json.tag(), &range.start.0)?;
            let mut bound = |index: u64| -> Result<Address> {
                let rank = first.saturating_add(index);
                let name = reader.element_name_at_rank(self.key, held, Kind::Json.tag(), rank)?;
                let within = name.map(Address).filter(|it| *it < range.end);
                Ok(within.unwrap_or_else(|| range.end.clone()))
            };
            let wanted = bound(indexes.start)?..bound(indexes.end)?;
            self.rows(&wanted)
        }
    }

    /// Returns `None` unless `node` is a packed array.
    pub(crate) fn slot_mask(&mut self, node: &Node) -> Result<Option<SlotMask>> {
        if node.shallow().is_array()
            && let Some(row) = self.record(&node.address.slot_mask())?
        {
            return Ok(Some(SlotMask::decode(&row.packed).map_err(invalid_row)?));
        }
        Ok(None)
    }

    fn packed(&mut self, node: &Node) -> Result<Option<PackedArray>> {
        let Some(mask) = self.slot_mask(node)? else {
            return Ok(None);
        };
        let numbers = self
            .record(&node.address.packed_numbers())?
            .map(|it| it.packed);
        let packed =
            PackedArray::decode(&numbers.unwrap_or_default(), mask).map_err(invalid_row)?;
        Ok(Some(packed))
    }

    fn packed_part(&mut self, node: &Node) -> Result<Option<PackedPart>> {
        let Some(packed) = self.packed(node)? else {
            return Ok(None);
        };
        let Some((first, last)) = packed.slots().next().zip(packed.slots().next_back()) else {
            return Ok(None);
        };
        let [first, last] = [first.0, last.0].map(|slot| node.address.initial_element(slot as u64));
        let (all, within) = (node.children(), first..Address(next_row_key(&last.0)));
        Ok(Some(PackedPart {
            elements: PackedElement::merge(&node.address, &packed, self.rows(&within)?),
            before: all.start..within.start,
            after: within.end..all.end,
        }))
    }

    fn unpack(
        &mut self,
        array: &Node,
        elements: impl IntoIterator<Item = PackedElement>,
    ) -> Result<Vec<(Address, Record)>> {
        let rows = elements.into_iter().map(|it| it.into_row(&array.address));
        rows.map(|row| self.effort.spend(row.0.0.len()).map(|()| row))
            .collect()
    }

    pub(crate) fn element(&mut self, array: &Node, index: u64) -> Result<Option<Node>> {
        Ok(self.elements(array, index..index + 1)?.pop())
    }

    /// Returns a node's value, including all nested values.
    pub(crate) fn value(&mut self, node: &Node) -> Result<Json> {
        let rows = self.descendants(node)?;
        let numbers: usize = rows.iter().map(|it| it.1.packed_count()).sum();
        if numbers > 0 {
            self.effort.spend_steps(numbers)?;
            HEADROOM.check(numbers * size_of::<Json>())?;
        }
        Ok(JsonRows(rows).assemble(&node.address, node.shallow().clone()))
    }

    /// Returns the whole document as compact text in brackets. The cache keeps that of a large one until the document changes.
    pub(crate) fn text_in_brackets(&mut self) -> Result<Bytes> {
        let is_kept = self.held.count >= MIN_ROWS_OF_KEPT_TEXT && self.held.hidden_until.is_none();
        let head = is_kept.then(|| self.reader.head_row_key(self.key));
        if let Some(text) = head
            .as_ref()
            .and_then(|it| self.reader.source().kept_text(it))
        {
            return Ok(text);
        }
        let root = self.root()?;
        let text = Json::Array(vec![self.value(&root)?]).compact();
        head.inspect(|it| self.reader.source().keep_text(it, &text));
        Ok(text.into())
    }

    pub(crate) fn values(&mut self, nodes: &[Node]) -> Result<Vec<Json>> {
        nodes.iter().map(|node| self.value(node)).collect()
    }

    /// Returns all rows nested in a JSON value, including rows hidden because a concurrent write changed their parent's type.
    pub(crate) fn descendants(&mut self, node: &Node) -> Result<Vec<(Address, Record)>> {
        self.rows_below(&node.address, usize::from(node.record.may_have_children))
    }

    /// Reads the rows nested in a JSON value, one nesting level at a time. Reads the first `levels` levels unconditionally, and
    /// continues as long as a row in the last level read may have children.
    pub(crate) fn rows_below(
        &mut self,
        address: &Address,
        levels: usize,
    ) -> Result<Vec<(Address, Record)>> {
        let (mut all, mut goes_on) = (Vec::new(), false);
        for level in 1..=MAX_JSON_DEPTH {
            if level > levels && !goes_on {
                break;
            }
            let rows = self.rows(&address.descendants(level))?;
            goes_on = rows.iter().any(|(_, record)| record.may_have_children);
            all.extend(rows);
        }
        Ok(all)
    }

    /// Returns whether a JSON value can be stored at `address`: its row key, and the bounds for scanning its descendants, must
    /// fit the store's key length limit.
    pub(crate) fn fits(&self, address: &Address) -> bool {
        const OVERHEAD: usize = 16;
        self.key.len() + address.0.len() + OVERHEAD <= MAX_ROW_KEY_BYTES
    }

    fn child(&mut self, parent: &Node, address: Address) -> Result<Option<Node>> {
        Ok(self
            .record(&address)?
            .map(|record| child_of(parent, (address, record))))
    }

    fn record(&mut self, address: &Address) -> Result<Option<Record>> {
        if !self.fits(address) {
            return Ok(None);
        }
        let Some(row) = self.reader.element(self.key, self.held, &address.0)? else {
            return Ok(None);
        };
        Ok(Some(self.effort.read(row, self.reader.now())?.1))
    }

    fn rows(&mut self, range: &Range<Address>) -> Result<Vec<(Address, Record)>> {
        let (mut rows, now) = (Vec::new(), self.reader.now());
        if !range.is_empty() {
            self.reader
                .for_each_in_range(self.key, self.held, span(range), |row| {
                    self.effort.read(row, now).map(|row| rows.push(row))
                })?;
        }
        Ok(rows)
    }

    /// Returns all rows in `range`, or `None` if there are so many that a lookup by rank is cheaper than reading them.
    fn few(&mut self, range: &Range<Address>) -> Result<Option<Vec<Element>>> {
        self.effort.spend(range.start.0.len())?;
        let most = MAX_ROWS_SCANNED_FROM_END as usize;
        let (rows, next) = self
            .reader
            .read_element_page(self.key, self.held, span(range), most)?;
        Ok(next.is_none().then_some(rows))
    }
}
