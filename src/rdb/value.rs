//! Decodes one RDB value item by item, in any of its encodings.

use std::io::Read;

use bytes::Bytes;

use super::input::{Input, Text};
use super::packed::{Encoding, Packed};
use super::stream::Stream;
use super::{Dialect, Item, RdbError, Result, Type, bloom, foreign, json_text, module};
use redynamo_base::kind::Kind;
use redynamo_base::num::parse_loose_f64;

/// The layout of each item of a collection.
#[derive(Clone, Copy)]
pub(super) enum Shape {
    Element,
    /// A member, and its score as text.
    TextScore,
    /// A member, and its score as a double.
    BinaryScore,
    Field,
    /// A hash field, encoded as its expiry, name and value. The expiry is 0 for none, and otherwise 1 plus the number of
    /// milliseconds after the time `base`.
    ExpiryThenField {
        base: u64,
    },
    FieldThenExpiry,
}

/// The state of a partly decoded value.
pub(super) enum Value {
    Done,
    Text(Text),
    /// A collection whose items are stored one after another, without a compact encoding.
    Plain {
        shape: Shape,
        left: u64,
    },
    Nodes(Nodes),
    /// Items that were decoded in advance and are returned from memory.
    Buffered(std::vec::IntoIter<Item>),
    Stream(Box<Stream>),
}

/// Items stored in one or more listpacks or similar compact encodings.
pub(super) struct Nodes {
    shape: Shape,
    encoding: Encoding,
    /// Whether each quicklist node starts with a tag that marks it as a listpack or as one large element.
    tagged: bool,
    left: u64,
    current: Option<Packed>,
}

impl Value {
    /// Reads the header of a value whose type byte is `code`.
    pub(super) fn begin<R: Read>(
        input: &mut Input<R>,
        code: u8,
        dialect: Dialect,
    ) -> Result<(Type, Value)> {
        use Encoding::{Intset, Listpack, Ziplist, Zipmap};
        let plain = |shape, left| Value::Plain { shape, left };
        let nodes = |shape, encoding, left, tagged| {
            Value::Nodes(Nodes {
                shape,
                encoding,
                tagged,
                left,
                current: None,
            })
        };
        let packed = |shape, encoding| nodes(shape, encoding, 1, false);
        let quicklist = |encoding, left, tagged| nodes(Shape::Element, encoding, left, tagged);
        let expiring = |base, left| plain(Shape::ExpiryThenField { base }, left);
        let stream = |revision, nodes| {
            let stream = Box::new(Stream::new(revision, nodes));
            (Kind::Stream, Value::Stream(stream))
        };
        let (kind, value) = match (code, dialect) {
            (0, _) => (Kind::Text, Value::Text(input.begin_string()?)),
            (1, _) => (Kind::List, plain(Shape::Element, input.length()?)),
            (2, _) => (Kind::Set, plain(Shape::Element, input.length()?)),
            (3, _) => (Kind::Zset, plain(Shape::TextScore, input.length()?)),
            (4, _) => (Kind::Hash, plain(Shape::Field, input.length()?)),
            (5, _) => (Kind::Zset, plain(Shape::BinaryScore, input.length()?)),
            (7, _) => return module_value(input),
            (9, _) => (Kind::Hash, packed(Shape::Field, Zipmap)),
            (10, _) => (Kind::List, packed(Shape::Element, Ziplist)),
            (11, _) => (Kind::Set, packed(Shape::Element, Intset)),
            (12, _) => (Kind::Zset, packed(Shape::TextScore, Ziplist)),
            (13, _) => (Kind::Hash, packed(Shape::Field, Ziplist)),
            (14, _) => (Kind::List, quicklist(Ziplist, input.length()?, false)),
            (15, _) => stream(1, input.length()?),
            (16, _) => (Kind::Hash, packed(Shape::Field, Listpack)),
            (17, _) => (Kind::Zset, packed(Shape::TextScore, Listpack)),
            (18, _) => (Kind::List, quicklist(Listpack, input.length()?, true)),
            (19, _) => stream(2, input.length()?),
            (20, _) => (Kind::Set, packed(Shape::Element, Listpack)),
            (21, _) => stream(3, input.length()?),
            (22, Dialect::Valkey) => (Kind::Hash, plain(Shape::FieldThenExpiry, input.length()?)),
            (22, Dialect::Redis) => (Kind::Hash, expiring(1, input.length()?)),
            (23, Dialect::Redis) => (Kind::Hash, packed(Shape::FieldThenExpiry, Listpack)),
            (24, Dialect::Redis) => {
                let base = input.time()?.ok_or(RdbError::Damaged("field expiry"))?;
                (Kind::Hash, expiring(base, input.length()?))
            }
            (25, Dialect::Redis) => {
                let _earliest_expiry = input.time()?;
                (Kind::Hash, packed(Shape::FieldThenExpiry, Listpack))
            }
            (26, Dialect::Redis) => stream(4, input.length()?),
            (27, Dialect::Redis) => stream(5, input.length()?),
            (28, Dialect::Redis) => {
                foreign::skip_array(input)?;
                return Ok((Type::Foreign("array".to_owned()), Value::Done));
            }
            _ => return Err(RdbError::UnknownType(code)),
        };
        Ok((Type::Known(kind), value))
    }

    /// Returns the next item. A string comes in parts of about `part` bytes.
    pub(super) fn next(&mut self, input: &mut Input<impl Read>, part: u64) -> Result<Option<Item>> {
        match self {
            Value::Done | Value::Plain { left: 0, .. } => Ok(None),
            Value::Text(text) => {
                let bytes = input.part(text, part)?;
                if text.left == 0 {
                    *self = Value::Done;
                }
                Ok(Some(Item::Text(bytes)))
            }
            Value::Plain { shape, left } => {
                *left -= 1;
                plain_item(input, *shape).map(Some)
            }
            Value::Buffered(items) => Ok(items.next()),
            Value::Nodes(nodes) => nodes.next(input),
            Value::Stream(stream) => stream.next(input),
        }
    }
}

impl Nodes {
    fn next(&mut self, input: &mut Input<impl Read>) -> Result<Option<Item>> {
        const SINGLE: u64 = 1;
        const PACKED: u64 = 2;
        loop {
            if let Some(packed) = &mut self.current
                && packed.has_more()?
            {
                return packed_item(packed, self.shape).map(Some);
            }
            if self.left == 0 {
                return Ok(None);
            }
            self.left -= 1;
            let container = if self.tagged { input.length()? } else { PACKED };
            match container {
                SINGLE => return Ok(Some(Item::Element(input.string()?))),
                PACKED => self.current = Some(Packed::open(self.encoding, input.string()?)?),
                _ => return Err(RdbError::Damaged("quicklist")),
            }
        }
    }
}

fn module_value(input: &mut Input<impl Read>) -> Result<(Type, Value)> {
    let (name, version) = module::split_id(input.length()?);
    let kind = Kind::COLLECTIONS
        .into_iter()
        .find(|kind| kind.name() == name);
    let items = match kind {
        Some(Kind::Json) => json_text::read(input, version)?.map(|text| vec![Item::Document(text)]),
        Some(Kind::Bloom) => bloom::read(input, version)?,
        _ => None,
    };
    input.skip_fields()?;
    Ok(match kind.zip(items) {
        Some((kind, items)) => (Type::Known(kind), Value::Buffered(items.into_iter())),
        None => (Type::Foreign(name), Value::Done),
    })
}

fn plain_item(input: &mut Input<impl Read>, shape: Shape) -> Result<Item> {
    Ok(match shape {
        Shape::Element => Item::Element(input.string()?),
        Shape::TextScore => {
            let member = input.string()?;
            let score = match input.byte()? {
                253 => None,
                254 => Some(f64::INFINITY),
                255 => Some(f64::NEG_INFINITY),
                length => parse_loose_f64(&input.bytes(length.into())?),
            };
            scored(member, score)?
        }
        Shape::BinaryScore => scored(input.string()?, Some(f64::from_le_bytes(input.array()?)))?,
        Shape::Field => field(input.string()?, input.string()?, None),
        Shape::ExpiryThenField { base } => {
            let after = input.length()?.checked_sub(1);
            let expires = after.map(|after| base.saturating_add(after));
            field(input.string()?, input.string()?, expires)
        }
        Shape::FieldThenExpiry => field(input.string()?, input.string()?, input.time()?),
    })
}

fn packed_item(packed: &mut Packed, shape: Shape) -> Result<Item> {
    let first = packed.element()?;
    Ok(match shape {
        Shape::Element => Item::Element(first),
        Shape::TextScore | Shape::BinaryScore => {
            scored(first, parse_loose_f64(&packed.element()?))?
        }
        Shape::Field => field(first, packed.element()?, None),
        Shape::ExpiryThenField { .. } | Shape::FieldThenExpiry => {
            let (value, at) = (packed.element()?, packed.natural()?);
            field(first, value, (at > 0).then_some(at))
        }
    })
}

fn field(name: Bytes, value: Bytes, expires: Option<u64>) -> Item {
    Item::Field {
        name,
        value,
        expires,
    }
}

fn scored(member: Bytes, score: Option<f64>) -> Result<Item> {
    match score {
        Some(score) if !score.is_nan() => Ok(Item::Scored { member, score }),
        _ => Err(RdbError::Damaged("score")),
    }
}
