//! Names and values of elements, gathered in one buffer for a reply or a comparison.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use smallvec::SmallVec;

use super::{READ_AT_ONCE, break_if};
use redynamo_base::kind::Kind;
use redynamo_base::num::parse_i64;
use redynamo_model::key_reader::{CollectionInfo, ElementRange};
use redynamo_model::name::HASH_BYTES;
use redynamo_model::order::{self, Insertion, MAX_ORDERED_ELEMENTS};
use redynamo_model::value_scan::{ElementValue, ValueScan};
use redynamo_model::{Fault, KeyReader};
use redynamo_resp::{Protocol, Reply, ReplyShape};

/// A reply of more than [`READ_AT_ONCE`] elements is still buffered if it is no larger than one part of a streamed reply.
const MAX_BUFFERED_BYTES: u64 = 64 * READ_AT_ONCE;
/// What an element adds to a reply besides its name and value.
const ELEMENT_OVERHEAD_BYTES: u64 = 16;
/// A longer value is not copied if it can be shared.
const MAX_COPIED_BYTES: usize = 4 << 10;
/// The members of a set that are compared with other sets at once.
const COMPARED_AT_ONCE: usize = if cfg!(test) { 7 } else { 1024 };
/// Fewer members are looked up one by one.
const MIN_MERGED: usize = if cfg!(test) { 3 } else { 64 };
/// Passing a row costs about this many times less than looking one up.
const ROWS_PER_LOOKUP: u64 = 8;

/// Which parts of each element a reply has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shown {
    Members,
    Values,
    Both,
}

#[derive(Default)]
pub(crate) struct Listed {
    bytes: Vec<u8>,
    large: Vec<Bytes>,
    items: SmallVec<Item, 16>,
}

#[derive(Clone)]
struct Item {
    name: Range<usize>,
    value: Place,
    inserted: Insertion,
}

#[derive(Clone)]
enum Place {
    Copied(Range<usize>),
    Large(usize),
}

impl Listed {
    /// Reads up to `count` elements, after `skip` others.
    pub(crate) fn read(
        reader: &mut impl KeyReader,
        scan: ValueScan,
        skip: u64,
        count: u64,
    ) -> Result<Listed, Fault> {
        Ok(
            Listed::read_within(reader, scan, (skip, count), (u64::MAX, u64::MAX))?
                .unwrap_or_default(),
        )
    }

    /// Like [`Listed::read`], but returns `None` if the reply has to be streamed. `is_exact` means that there are `count` elements.
    pub(crate) fn read_for_reply(
        reader: &mut impl KeyReader,
        scan: ValueScan,
        (skip, count): (u64, u64),
        is_exact: bool,
    ) -> Result<Option<Listed>, Fault> {
        // A streamed reply begins with its length, which is unknown if some elements have expired with the key.
        if scan.held.hidden_until.is_some() {
            return Listed::read(reader, scan, skip, count).map(Some);
        }
        if is_exact && count > MAX_BUFFERED_BYTES / ELEMENT_OVERHEAD_BYTES {
            return Ok(None);
        }
        Listed::read_within(
            reader,
            scan,
            (skip, count),
            (READ_AT_ONCE, MAX_BUFFERED_BYTES),
        )
    }

    /// Returns `None` once both limits are exceeded.
    fn read_within(
        reader: &mut impl KeyReader,
        scan: ValueScan,
        (mut skip, count): (u64, u64),
        (max_elements, max_bytes): (u64, u64),
    ) -> Result<Option<Listed>, Fault> {
        let (mut listed, mut bytes, mut fits) = (Listed::default(), 0, true);
        if count == 0 {
            return Ok(Some(listed));
        }
        let room = count.min(scan.held.count).min(READ_AT_ONCE) as usize;
        listed.items.reserve(room);
        listed.bytes.reserve(room * 48);
        let expected = skip.saturating_add(count);
        ValueScan { expected, ..scan }.run(reader, &mut |element| {
            if let Some(left) = skip.checked_sub(1) {
                skip = left;
                return ControlFlow::Continue(());
            }
            listed.push(element);
            bytes += ELEMENT_OVERHEAD_BYTES + (element.name.len() + element.value.len()) as u64;
            fits = listed.len() as u64 <= max_elements || bytes <= max_bytes;
            break_if(!fits || listed.len() as u64 == count)
        })?;
        Ok(fits.then_some(listed))
    }

    #[inline]
    pub(crate) fn push(&mut self, element: ElementValue) {
        let name = self.copy(element.name);
        let value = match element.shared.filter(|it| it.len() > MAX_COPIED_BYTES) {
            Some(shared) => {
                self.large.push(shared.clone());
                Place::Large(self.large.len() - 1)
            }
            None => Place::Copied(self.copy(element.value)),
        };
        let inserted = element.inserted;
        self.items.push(Item {
            name,
            value,
            inserted,
        });
    }

    #[inline]
    fn copy(&mut self, bytes: &[u8]) -> Range<usize> {
        self.bytes.extend_from_slice(bytes);
        self.bytes.len() - bytes.len()..self.bytes.len()
    }

    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = ElementValue<'_>> + Clone {
        self.items.iter().map(|item| self.element(item))
    }

    pub(crate) fn get(&self, at: usize) -> ElementValue<'_> {
        self.element(&self.items[at])
    }

    #[inline]
    fn element(&self, item: &Item) -> ElementValue<'_> {
        let (value, shared) = match &item.value {
            Place::Copied(range) => (&self.bytes[range.clone()], None),
            Place::Large(at) => (&self.large[*at][..], Some(&self.large[*at])),
        };
        ElementValue {
            name: &self.bytes[item.name.clone()],
            value,
            shared,
            inserted: item.inserted,
        }
    }

    /// Returns the names, which share one buffer.
    pub(crate) fn into_names(self) -> impl Iterator<Item = Bytes> {
        let bytes = Bytes::from(self.bytes);
        self.items
            .into_iter()
            .map(move |item| bytes.slice(item.name))
    }

    /// Sorts a small set or hash into the order of Redis' compact encodings.
    pub(crate) fn arrange(&mut self, kind: Kind) {
        if self.len() as u64 > MAX_ORDERED_ELEMENTS {
            return;
        }
        let integer = |item: &Item| parse_i64(self.bytes[item.name.clone()].get(HASH_BYTES..)?);
        if kind == Kind::Set && self.items.iter().all(|it| integer(it).is_some()) {
            self.items.sort_by_cached_key(integer);
        } else {
            order::sort_by_insertion(&mut self.items, |item| item.inserted);
        }
    }

    pub(crate) fn into_reply(
        mut self,
        shape: ReplyShape,
        shown: Shown,
        protocol: Option<Protocol>,
    ) -> Reply {
        let parts = match shown {
            Shown::Members => 0..1,
            Shown::Values => 1..2,
            Shown::Both => 0..2,
        };
        let texts = self.iter().flat_map(|it| {
            let both = [it.name.get(HASH_BYTES..).unwrap_or_default(), it.value];
            parts.clone().map(move |at| both[at])
        });
        if let Some(encoded) = protocol.and_then(|it| shape.encode_bulks(it, texts)) {
            return encoded;
        }
        let bytes = Bytes::from(std::mem::take(&mut self.bytes));
        let mut replies = Vec::with_capacity(self.len() * parts.len());
        for Item { name, value, .. } in self.items {
            if shown != Shown::Values {
                replies.push(Reply::Bulk(
                    bytes.slice(name.end.min(name.start + HASH_BYTES)..name.end),
                ));
            }
            match value {
                _ if shown == Shown::Members => {}
                Place::Copied(range) => replies.push(Reply::Bulk(bytes.slice(range))),
                Place::Large(at) => replies.push(Reply::Bulk(self.large[at].clone())),
            }
        }
        shape.reply(replies)
    }

    /// Calls `each` with the members of a set or sorted set, some at a time, until it breaks.
    pub(crate) fn for_each_page<R: KeyReader>(
        reader: &mut R,
        key: &[u8],
        held: CollectionInfo,
        mut each: impl FnMut(&mut R, &Listed) -> Result<ControlFlow<()>, Fault>,
    ) -> Result<(), Fault> {
        let mut from = Vec::new();
        loop {
            let span = ElementRange::new(&from, None);
            let page = Listed::read(
                reader,
                ValueScan {
                    span,
                    ..ValueScan::of(key, held)
                },
                0,
                COMPARED_AT_ONCE as u64,
            )?;
            if each(reader, &page)?.is_break() || page.len() < COMPARED_AT_ONCE {
                return Ok(());
            }
            let last = Bytes::copy_from_slice(page.get(page.len() - 1).name);
            from = [
                &reader.stored_element_name(key, held.kind.tag(), last)[..],
                &[0],
            ]
            .concat();
        }
    }

    /// Looks for the members at the ascending positions `wanted` in another set or sorted set, and calls `found` with the position
    /// and the value of those that it has. This is a page of a collection with `total` members.
    pub(crate) fn find_in(
        &self,
        reader: &mut impl KeyReader,
        (key, held): (&[u8], CollectionInfo),
        (wanted, total): (&[usize], u64),
        mut found: impl FnMut(usize, &[u8]),
    ) -> Result<(), Fault> {
        let name = |at: usize| &self.bytes[self.items[at].name.clone()];
        // Members are ordered by hash, so this is about the number of the other's rows between the first and the last of the page.
        let rows = held.count.saturating_mul(self.len() as u64) / total.max(1);
        let is_dense = wanted.len() >= MIN_MERGED && rows <= wanted.len() as u64 * ROWS_PER_LOOKUP;
        // A long member is stored under an abbreviation, which is no bound for its whole name.
        let are_short = || wanted.iter().all(|at| name(*at).len() <= MAX_COPIED_BYTES);
        let (Some(first), true) = (wanted.first(), is_dense && are_short()) else {
            for &at in wanted {
                if let Some(element) = reader.element(key, held, name(at))? {
                    found(at, &element.visible_value(reader.now()));
                }
            }
            return Ok(());
        };
        let (span, mut left) = (
            ElementRange::new(name(*first), None),
            wanted.iter().peekable(),
        );
        ValueScan {
            span,
            ..ValueScan::of(key, held)
        }
        .run(reader, &mut |other| {
            while left.next_if(|at| name(**at) < other.name).is_some() {}
            if let Some(at) = left.next_if(|at| name(**at) == other.name) {
                found(*at, other.value);
            }
            break_if(left.peek().is_none())
        })
    }
}
