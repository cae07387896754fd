//! Decodes an RDB stream value: its entries in listpacks, its counters, and its consumer groups.
//!
//! The encoding has five revisions. The second added counters, the third the time a consumer was last active, the fourth
//! idempotent producers, the fifth entries released by `XNACK`.

use std::collections::BTreeMap;
use std::io::Read;

use bytes::Bytes;

use super::input::Input;
use super::packed::{Encoding, Packed};
use super::{Item, RdbError, Result, StreamId};
use redynamo_base::type_settings::IdempotencyWindow;

const DAMAGED: RdbError = RdbError::Damaged("stream");

/// The flag bits of a stream entry in a listpack.
const DELETED: u64 = 1;
const SAME_FIELDS: u64 = 2;

/// The section of an RDB stream value that the decoder reads next.
#[derive(Clone, Copy)]
enum Stage {
    Entries { nodes: u64 },
    Group,
    Consumers { left: u64 },
    Producers { left: u64, messages: u64 },
    Done,
}

/// The state of a partly decoded stream.
pub(super) struct Stream {
    revision: u8,
    stage: Stage,
    node: Option<Node>,
    entries: u64,
    highest: StreamId,
    groups: u64,
    /// The delivery time and count of the group's pending entries that are not yet matched to a consumer.
    unclaimed: BTreeMap<StreamId, (u64, u64)>,
    /// Pending entries of the current consumer that are still to be read.
    owned: u64,
    producer: Bytes,
}

/// A listpack of stream entries, whose ids and field names are relative to its master entry.
struct Node {
    packed: Packed,
    base: StreamId,
    names: Vec<Bytes>,
}

impl Stream {
    pub(super) fn new(revision: u8, nodes: u64) -> Stream {
        Stream {
            revision,
            stage: Stage::Entries { nodes },
            node: None,
            entries: 0,
            highest: StreamId::default(),
            groups: 0,
            unclaimed: BTreeMap::new(),
            owned: 0,
            producer: Bytes::new(),
        }
    }

    pub(super) fn next(&mut self, input: &mut Input<impl Read>) -> Result<Option<Item>> {
        loop {
            let item = match self.stage {
                _ if self.owned > 0 => Some(self.pending(input)?),
                Stage::Entries { nodes } => self.entry(input, nodes)?,
                Stage::Group if !self.unclaimed.is_empty() => return Err(DAMAGED),
                Stage::Group if self.groups == 0 => self.window(input)?,
                Stage::Group => Some(self.group(input)?),
                Stage::Consumers { left: 0 } => self.released(input)?,
                Stage::Consumers { left } => Some(self.consumer(input, left)?),
                Stage::Producers { left, messages } => self.message(input, left, messages)?,
                Stage::Done => return Ok(None),
            };
            if item.is_some() {
                return Ok(item);
            }
        }
    }

    fn entry(&mut self, input: &mut Input<impl Read>, nodes: u64) -> Result<Option<Item>> {
        if let Some(node) = &mut self.node
            && let Some((id, fields)) = node.next()?
        {
            if id <= self.highest {
                return Err(DAMAGED);
            }
            self.highest = id;
            self.entries += 1;
            return Ok(Some(Item::Entry { id, fields }));
        }
        if nodes == 0 {
            return self.state(input).map(Some);
        }
        self.stage = Stage::Entries { nodes: nodes - 1 };
        self.node = Some(Node::read(input)?);
        Ok(None)
    }

    fn state(&mut self, input: &mut Input<impl Read>) -> Result<Item> {
        let length = input.length()?;
        let last_id = read_id(input)?;
        if length != self.entries || last_id < self.highest {
            return Err(DAMAGED);
        }
        let (max_deleted, entries_added) = if self.revision >= 2 {
            let _first_id = read_id(input)?;
            (read_id(input)?, input.length()?)
        } else {
            (StreamId::default(), length)
        };
        self.groups = input.length()?;
        self.stage = Stage::Group;
        Ok(Item::StreamState {
            last_id,
            max_deleted,
            entries_added,
        })
    }

    fn group(&mut self, input: &mut Input<impl Read>) -> Result<Item> {
        self.groups -= 1;
        let name = input.string()?;
        let last_id = read_id(input)?;
        let entries_read = (self.revision >= 2).then(|| input.length()).transpose()?;
        for _ in 0..input.length()? {
            let id = raw_id(input.array()?);
            let delivery = (input.time()?.unwrap_or(0), input.length()?);
            if self.unclaimed.insert(id, delivery).is_some() {
                return Err(DAMAGED);
            }
        }
        let left = input.length()?;
        self.stage = Stage::Consumers { left };
        // An unknown count is written as -1.
        Ok(Item::Group {
            name,
            last_id,
            entries_read: entries_read.filter(|count| i64::try_from(*count).is_ok()),
        })
    }

    fn consumer(&mut self, input: &mut Input<impl Read>, left: u64) -> Result<Item> {
        self.stage = Stage::Consumers { left: left - 1 };
        let name = input.string()?;
        let seen = input.time()?.unwrap_or(0);
        let active = if self.revision >= 3 {
            input.time()?
        } else {
            Some(seen)
        };
        self.owned = input.length()?;
        Ok(Item::Consumer { name, seen, active })
    }

    fn released(&mut self, input: &mut Input<impl Read>) -> Result<Option<Item>> {
        self.stage = Stage::Group;
        if self.revision >= 5 {
            self.owned = input.length()?;
        }
        Ok((self.owned > 0).then_some(Item::Released))
    }

    fn pending(&mut self, input: &mut Input<impl Read>) -> Result<Item> {
        self.owned -= 1;
        let id = raw_id(input.array()?);
        let (delivered, deliveries) = self.unclaimed.remove(&id).ok_or(DAMAGED)?;
        Ok(Item::Pending {
            id,
            delivered,
            deliveries,
        })
    }

    fn window(&mut self, input: &mut Input<impl Read>) -> Result<Option<Item>> {
        if self.revision < 4 {
            self.stage = Stage::Done;
            return Ok(None);
        }
        let (seconds, size) = (input.length()?, input.length()?);
        if !IdempotencyWindow::SECONDS.contains(&seconds)
            || !IdempotencyWindow::SIZES.contains(&size)
        {
            return Err(DAMAGED);
        }
        let left = input.length()?;
        self.stage = Stage::Producers { left, messages: 0 };
        Ok(Some(Item::Window(IdempotencyWindow { seconds, size })))
    }

    /// Reads the next idempotent-producer record. The current producer has `messages` unread messages, and `left` producers
    /// follow.
    fn message(
        &mut self,
        input: &mut Input<impl Read>,
        left: u64,
        messages: u64,
    ) -> Result<Option<Item>> {
        if let Some(messages) = messages.checked_sub(1) {
            self.stage = Stage::Producers { left, messages };
            Ok(Some(Item::Message {
                producer: self.producer.clone(),
                name: input.string()?,
                id: read_id(input)?,
            }))
        } else if let Some(left) = left.checked_sub(1) {
            self.producer = input.string()?;
            let messages = input.length()?;
            self.stage = Stage::Producers { left, messages };
            Ok(None)
        } else {
            self.stage = Stage::Done;
            Ok(Some(Item::MessageTotals {
                added: input.length()?,
                duplicates: input.length()?,
            }))
        }
    }
}

impl Node {
    fn read(input: &mut Input<impl Read>) -> Result<Node> {
        let base = raw_id(input.string()?[..].try_into().map_err(|_| DAMAGED)?);
        let mut packed = Packed::open(Encoding::Listpack, input.string()?)?;
        let (_live, _deleted) = (packed.natural()?, packed.natural()?);
        let names = (0..packed.natural()?)
            .map(|_| packed.element())
            .collect::<Result<_, _>>()?;
        if packed.integer()? != 0 {
            return Err(DAMAGED);
        }
        Ok(Node {
            packed,
            base,
            names,
        })
    }

    fn next(&mut self) -> Result<Option<(StreamId, Vec<Bytes>)>> {
        let packed = &mut self.packed;
        while packed.has_more()? {
            let flags = packed.natural()?;
            let ms = self.base.ms.wrapping_add_signed(packed.integer()?);
            let seq = self.base.seq.wrapping_add_signed(packed.integer()?);
            let mut fields = Vec::new();
            if flags & SAME_FIELDS == 0 {
                for _ in 0..packed.natural()? {
                    fields.extend([packed.element()?, packed.element()?]);
                }
            } else {
                for name in &self.names {
                    fields.extend([name.clone(), packed.element()?]);
                }
            }
            let _elements_of_entry = packed.natural()?;
            if fields.is_empty() {
                return Err(DAMAGED);
            }
            if flags & DELETED == 0 {
                return Ok(Some((StreamId { ms, seq }, fields)));
            }
        }
        Ok(None)
    }
}

fn read_id(input: &mut Input<impl Read>) -> Result<StreamId> {
    Ok(StreamId {
        ms: input.length()?,
        seq: input.length()?,
    })
}

fn raw_id(bytes: [u8; 16]) -> StreamId {
    let both = u128::from_be_bytes(bytes);
    StreamId {
        ms: (both >> 64) as u64,
        seq: both as u64,
    }
}
