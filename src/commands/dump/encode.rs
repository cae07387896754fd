//! Encodes a key's rows as an RDB value, resolving siblings as ordinary reads do.

use std::sync::Arc;

use bytes::Bytes;

use crate::bloom::BloomEncoder;
use crate::elements::piece;
use crate::hyperloglog::union_of_siblings;
use crate::json::JsonRows;
use crate::stream::StreamEncoder;
use redynamo_base::kind::{Kind, RowRole, RowTag};
use redynamo_causality::Cell;
use redynamo_causality::expiry::{elements_expired_up_to_ms, key_level_deadline};
use redynamo_model::ReadText;
use redynamo_model::json_rivals;
use redynamo_model::key_reader::{PAGE_ROWS, unexpired_cell};
use redynamo_model::name::strip_hash_prefix;
use redynamo_model::{
    CollectionInfo, Element, Fault, KeyReader, RowKey, View, VisibleRow, long_member,
};
use redynamo_rdb::write::{CollectionWriter, EncodedValue, RdbVersion};

/// A key encoded for export to Redis.
#[derive(Debug)]
pub struct Encoded {
    pub value: EncodedValue,
    pub expires_ms: Option<u64>,
    /// Whether concurrent values, of the key or of an element, were left out.
    pub had_siblings: bool,
    /// The number of hash field expiries that the RDB version cannot represent.
    pub dropped_expiries: u64,
}

/// Encodes the rows of one key, supplied in storage order, keeping only the encoded output.
pub struct KeyEncoder {
    now: u64,
    version: Option<RdbVersion>,
    head: Arc<Cell>,
    collection: Option<Collection>,
    had_siblings: bool,
}

struct Collection {
    kind: Kind,
    /// Elements not yet encoded. A small collection is buffered in full, so that it can be sorted into the order that clients
    /// see.
    waiting: Vec<Element>,
    writer: CollectionWriter,
    stream: StreamEncoder,
    json: JsonRows,
    bloom: BloomEncoder,
}

impl KeyEncoder {
    /// Creates an RDB encoder for a key as visible at time `now`. If no RDB `version` is given, all data is encoded except the
    /// active times of stream consumers, which Redis 7.0 could not load.
    pub fn new(now: u64, version: Option<RdbVersion>) -> KeyEncoder {
        KeyEncoder {
            now,
            version,
            head: Arc::default(),
            collection: None,
            had_siblings: false,
        }
    }

    /// Adds the next row. The caller must have loaded its values in full and removed the versions hidden by range tombstones.
    pub fn add(&mut self, row: &Bytes, cell: Arc<Cell>) -> Result<(), Fault> {
        let tag = RowKey::tag_and_element(row)
            .map(|(tag, _)| tag)
            .filter(|tag| tag.role() != RowRole::Index);
        let Some((tag, kind)) = tag.zip(tag.and_then(RowTag::kind)) else {
            return Ok(());
        };
        if tag == RowTag::HEAD {
            self.had_siblings = has_siblings(&cell, self.now);
            self.head = cell;
            return Ok(());
        }
        let hidden_until = elements_expired_up_to_ms(self.head.versions(), self.now);
        let held = CollectionInfo {
            kind,
            count: 0,
            hidden_until,
        };
        let Some(cell) = unexpired_cell(cell, held, self.now) else {
            return Ok(());
        };
        // Record whether the export drops siblings. Bloom filters drop none, because their siblings are merged.
        self.had_siblings |= tag.role() == RowRole::Element
            && match kind {
                Kind::Bloom => false,
                Kind::Json => json_rivals::has_siblings(&cell),
                _ => has_siblings(&cell, self.now),
            };
        // If concurrent writes gave the key several types, export the type that reads return: the one whose rows come last.
        self.had_siblings |= self.collection.take_if(|it| it.kind != kind).is_some();
        let collection = self
            .collection
            .get_or_insert_with(|| Collection::new(kind, self.version));
        collection.add(tag, long_member::row_to_element(row, cell), self.now)
    }

    /// Returns the key's value in RDB encoding, with its expiry time, or `None` if the key does not exist.
    pub fn finish(self) -> Option<Encoded> {
        let text = VisibleRow::from_versions(self.head.versions(), self.now);
        let had_siblings = self.had_siblings || (text.is_some() && self.collection.is_some());
        let ((value, dropped_expiries), deadline) = match self.collection {
            Some(collection) => (
                collection.finish(self.now, self.version)?,
                key_level_deadline(self.head.versions()),
            ),
            None => text.map(|text| {
                let union = had_siblings.then(|| union_of_siblings(&self.head, self.now));
                let shown = || text.resolved_value().inline_bytes().clone();
                let value = EncodedValue::string(union.flatten().unwrap_or_else(shown));
                ((value, 0), text.deadline())
            })?,
        };
        let expires_ms = deadline.unless_passed(self.now).ms();
        Some(Encoded {
            value,
            expires_ms,
            had_siblings,
            dropped_expiries,
        })
    }
}

impl Collection {
    fn new(kind: Kind, version: Option<RdbVersion>) -> Collection {
        let stream = StreamEncoder::new(version.unwrap_or(RdbVersion::Redis7));
        Collection {
            kind,
            waiting: Vec::new(),
            writer: CollectionWriter::default(),
            stream,
            json: JsonRows::default(),
            bloom: BloomEncoder::default(),
        }
    }

    fn add(&mut self, tag: RowTag, element: Element, now: u64) -> Result<(), Fault> {
        match self.kind {
            Kind::Stream => return self.stream.add(tag, &element, now),
            Kind::Json => return self.json.add(&element),
            Kind::Bloom => return self.bloom.add(&element, now),
            _ => self.waiting.push(element),
        }
        if self.waiting.len() as u64 > piece::MAX_ORDERED_ELEMENTS {
            self.write_waiting(now);
        }
        Ok(())
    }

    fn write_waiting(&mut self, now: u64) {
        for element in self.waiting.drain(..) {
            let Some(visible) = VisibleRow::from_versions(element.cell.versions(), now) else {
                continue;
            };
            match self.kind {
                Kind::List => self.writer.element(visible.resolved_value().inline_bytes()),
                Kind::Zset => self
                    .writer
                    .scored(&strip_hash_prefix(&element.name), visible.score()),
                Kind::Hash => self.writer.field(
                    &strip_hash_prefix(&element.name),
                    visible.resolved_value().inline_bytes(),
                    expiry_of(&visible, now),
                ),
                _ => self.writer.element(&strip_hash_prefix(&element.name)),
            }
        }
    }

    /// Returns the RDB value, and the number of hash field expiries that the RDB version cannot represent.
    fn finish(mut self, now: u64, version: Option<RdbVersion>) -> Option<(EncodedValue, u64)> {
        match self.kind {
            Kind::Stream => return Some((self.stream.finish(), 0)),
            Kind::Json => return Some((self.json.finish(), 0)),
            Kind::Bloom => return Some((self.bloom.finish()?, 0)),
            Kind::Hash | Kind::Set => piece::arrange(self.kind, &mut self.waiting, now),
            _ => {}
        }
        self.write_waiting(now);
        let version = version.unwrap_or(RdbVersion::Redis74);
        let dropped = if version < RdbVersion::Redis74 {
            self.writer.expiring_fields()
        } else {
            0
        };
        Some((self.writer.finish(self.kind, version), dropped))
    }
}

/// When a hash field expires.
pub(super) fn expiry_of(field: &VisibleRow, now: u64) -> Option<u64> {
    field.deadline().ms().filter(|ms| *ms >= now)
}

fn has_siblings(cell: &Cell, now: u64) -> bool {
    let differ = |visible: VisibleRow| {
        let mut values = visible.values().map(|(_, value)| &value.data);
        values
            .next()
            .is_some_and(|first| values.any(|other| other != first))
    };
    cell.versions().len() > 1 && VisibleRow::from_versions(cell.versions(), now).is_some_and(differ)
}

/// Reads `key` and encodes it as an RDB value. Returns `None` if the key does not exist.
pub(crate) fn encode_key(
    view: &mut View,
    key: &[u8],
    version: Option<RdbVersion>,
) -> Result<Option<Encoded>, Fault> {
    let Some(kind) = view.kind(key)? else {
        return Ok(None);
    };
    let head = view.head_row_key(key);
    let mut encoder = KeyEncoder::new(view.now(), version);
    let cell = view.cell(key)?;
    encoder.add(&head, view.load_large_values(cell)?)?;
    let tags: &[RowTag] = match kind {
        Kind::Text => &[],
        Kind::Stream => &[kind.tag(), RowTag::STREAM_SIDE],
        _ => &[kind.tag()],
    };
    // Scan each row type separately. A single scan could miss a stream's auxiliary rows, because a scan served from the element
    // cache stops after the collection's last element.
    for tag in tags {
        let end = RowKey::tag_upper_bound(&head, *tag);
        let mut from = Some(RowKey::element(&head, *tag, b""));
        while let Some(first) = from {
            let (rows, next) = view.read_row_page(&first, &end, PAGE_ROWS)?;
            rows.into_iter()
                .try_for_each(|(row, cell)| encoder.add(&row, cell))?;
            from = next;
        }
    }
    Ok(encoder.finish())
}
