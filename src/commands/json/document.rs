//! Lazy reading of stored JSON documents.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;

use super::json_value::Json;
use super::stored_form::{Address, JsonRows, Record};
use crate::core::errors::CommandError;
use redynamo_base::kind::Kind;
use redynamo_base::limits::{MAX_JSON_DEPTH, MAX_ROW_KEY_BYTES};
use redynamo_base::memory::{Growth, HEADROOM};
use redynamo_base::sort::IndirectSort;
use redynamo_causality::Dot;
use redynamo_model::json_rivals::LostWrites;
use redynamo_model::key_reader::{ElementRange, MAX_ROWS_SCANNED_FROM_END};
use redynamo_model::{CollectionInfo, Element, Fault, KeyReader};

/// Fewer rows are read about as quickly as a command is received.
const MIN_ROWS_OF_KEPT_TEXT: u64 = 8;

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

fn span(range: &Range<Address>) -> ElementRange<'_> {
    ElementRange::new(&range.start.0, Some(&range.end.0))
}

/// A work budget for one command. Even a short path can be expensive, because each `..` or `[0,0]` multiplies the matches.
pub(super) struct Effort {
    left: u64,
    pub(crate) growth: Growth,
}

impl Effort {
    /// Charges the command's work budget for one operation on `bytes` bytes.
    pub(crate) fn spend(&mut self, bytes: usize) -> Result<()> {
        let left = self.left.checked_sub(1 + bytes as u64 / 1024);
        self.left = left.ok_or("ERR the path visits too many values")?;
        Ok(self.growth.measure()?)
    }

    fn read(&mut self, row: Element) -> Result<(Address, Record)> {
        self.spend(row.name.len() + row.cell.value_data().map(|text| text.len()).sum::<usize>())?;
        let record = Record::of(&row)?;
        Ok((Address(row.name), record))
    }
}

/// A document opened for one command.
pub(super) struct Document<'a, L> {
    pub(crate) reader: &'a mut L,
    pub(crate) key: &'a [u8],
    pub(crate) effort: Effort,
    held: CollectionInfo,
    /// Where the dots of the running command begin, if it writes.
    pub(crate) first_own_dot: Option<Dot>,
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
            left: held.count.saturating_mul(64).saturating_add(1 << 21),
            growth: HEADROOM.growth(),
        };
        Document {
            reader,
            key,
            effort,
            held,
            first_own_dot: None,
        }
    }

    pub(crate) fn root(&mut self) -> Result<Node> {
        let address = Address::root();
        let record = self.record(&address)?.unwrap_or_else(Record::missing_root);
        Ok(self.locate(None, (address, record)))
    }

    fn locate(&self, parent: Option<&Node>, (address, mut record): (Address, Record)) -> Node {
        // A command reads its own writes through nodes that it has located before.
        if let Some(first) = self.first_own_dot {
            record.lost.end_before(first);
        }
        Rc::new(Located {
            address,
            record,
            parent: parent.cloned(),
        })
    }

    /// Reads a JSON value again, to include the running command's own changes.
    pub(crate) fn current(&mut self, node: &Node) -> Result<Option<Node>> {
        match &node.parent {
            Some(parent) => self.child(parent, node.address.clone()),
            None => self.root().map(Some),
        }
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
        rows.retain_mut(|(_, record)| record.survives(&node.record.lost));
        rows.sort_indirect_by_key(|(_, record)| record.ordinal);
        Ok(rows
            .into_iter()
            .map(|row| self.locate(Some(node), row))
            .collect())
    }

    /// Returns the number of elements in a JSON array, or of members in an object.
    pub(crate) fn length(&mut self, node: &Node) -> Result<u64> {
        if !node.record.lost.is_empty() {
            return Ok(self.children(node)?.len() as u64);
        }
        let range = node.children();
        Ok(match self.few(&range)? {
            Some(rows) => rows.len() as u64,
            None => {
                self.reader
                    .count_in_range(self.key, self.held, Kind::Json.tag(), span(&range))?
            }
        })
    }

    /// Returns the array elements in `indexes`, ignoring indexes past the end.
    pub(crate) fn elements(&mut self, array: &Node, indexes: Range<u64>) -> Result<Vec<Node>> {
        if indexes.is_empty() {
            return Ok(Vec::new());
        }
        // Ranks would count the hidden rows.
        if !array.record.lost.is_empty() {
            let all = self.children(array)?.into_iter();
            return Ok(all
                .take(indexes.end as usize)
                .skip(indexes.start as usize)
                .collect());
        }
        let range = array.children();
        let rows = if let Some(rows) = self.few(&range)? {
            rows.into_iter()
                .take(indexes.end as usize)
                .skip(indexes.start as usize)
                .map(|row| self.effort.read(row))
                .collect::<Result<_>>()?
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
            self.rows(&wanted)?
        };
        Ok(rows
            .into_iter()
            .map(|row| self.locate(Some(array), row))
            .collect())
    }

    pub(crate) fn element(&mut self, array: &Node, index: u64) -> Result<Option<Node>> {
        Ok(self.elements(array, index..index + 1)?.pop())
    }

    /// Returns a node's value, including all nested values.
    pub(crate) fn value(&mut self, node: &Node) -> Result<Json> {
        Ok(JsonRows(self.descendants(node)?).assemble(&node.address, node.record.clone()))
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
    pub(crate) fn fits(&self, address: &[u8]) -> bool {
        const OVERHEAD: usize = 16;
        self.key.len() + address.len() + OVERHEAD <= MAX_ROW_KEY_BYTES
    }

    fn child(&mut self, parent: &Node, address: Address) -> Result<Option<Node>> {
        Ok(self
            .record(&address)?
            .take_if(|record| record.survives(&parent.record.lost))
            .map(|record| self.locate(Some(parent), (address, record))))
    }

    pub(crate) fn record(&mut self, address: &Address) -> Result<Option<Record>> {
        if !self.fits(&address.0) {
            return Ok(None);
        }
        let Some(row) = self.reader.element(self.key, self.held, &address.0)? else {
            return Ok(None);
        };
        Ok(Some(self.effort.read(row)?.1))
    }

    fn rows(&mut self, range: &Range<Address>) -> Result<Vec<(Address, Record)>> {
        let mut rows = Vec::new();
        if !range.is_empty() {
            self.reader
                .for_each_in_range(self.key, self.held, span(range), |row| {
                    self.effort.read(row).map(|row| rows.push(row))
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

/// Returns the document as it would be if the values that have lost to a rival had won, once for each of their writers.
pub(crate) fn sibling_documents(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: CollectionInfo,
) -> Result<Vec<Bytes>> {
    let mut document = Document::new(reader, key, held);
    let root = document.root()?;
    let rows = document.descendants(&root)?;
    let records = rows.iter().map(|(_, record)| record).chain([&root.record]);
    let losers = BTreeSet::from_iter(records.flat_map(|it| it.lost.actors()));
    let texts = losers.into_iter().map(|actor| {
        let mut record = root.record.clone();
        record.survives(&LostWrites::favouring(actor));
        let sibling = JsonRows(rows.clone()).assemble(&root.address, record);
        document.effort.growth.measure()?;
        Ok(sibling.compact().into())
    });
    texts.collect()
}
