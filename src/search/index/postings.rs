//! The postings of a word or tag: the documents that have it, each with what its score depends on.
//!
//! They are stored in one row for each block of ids. Rewriting that for each document would cost too much, so changes first gather
//! in the term's head row. A rare term never has more than its head.
//!
//! | row | content |
//! |---|---|
//! | head | a byte that tells whether there are blocks; the recent changes in their order; the number of documents in eight bytes |
//! | change | varints: the id, and the frequency, which is 0 for a removal; otherwise also the fields and the length |
//! | block | varints: the numbers of documents and of classes, and the classes; the places; the class of each document |
//!
//! A class stands for the documents with the same fields and frequency, and has a length that none of them is below. The places are
//! a bitmap, or two bytes each if that is shorter. A document's class takes two bytes, one, or none if there is only one class.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::id_set::{IDS_PER_BLOCK, IdSet, WORDS_PER_BLOCK, set_bits, split_id};
use super::row_names::{WORDS, invalid_row, last_number};
use crate::indexed::{Record, take_number};
use redynamo_base::codec::put_varint;
use redynamo_model::Fault;

/// Beyond this size, the changes of a head move into blocks.
const MAX_RECENT_BYTES: usize = 192;
const BITMAP_BYTES: usize = 8 * WORDS_PER_BLOCK;

#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Posting {
    /// The bits of the text fields that have a word; 1 for a tag.
    pub(crate) fields: u64,
    pub(crate) frequency: u64,
    /// The length of the document. In a block it may be too low.
    pub(crate) length: u64,
}

/// The number of a tag field or [`WORDS`], and the text.
pub(super) type FieldTerm<'a> = (usize, &'a [u8]);

/// The new postings of some places in a block. `None` removes one.
pub(super) type BlockChanges = BTreeMap<usize, Option<Posting>>;

/// Returns the terms of a document in ascending order.
pub(super) fn terms_of(record: &Record) -> Vec<(FieldTerm<'_>, Posting)> {
    let posting = |fields, frequency| Posting {
        fields,
        frequency,
        length: record.length,
    };
    let mut terms = Vec::new();
    for (field, values) in record.fields.iter().enumerate() {
        let tags = values.iter().flat_map(|it| &it.tags);
        terms.extend(tags.map(|tag| ((field, &tag[..]), posting(1, 1))));
    }
    let words = record.words();
    terms.extend(words.map(|it| ((WORDS, it.text), posting(it.fields, it.frequency))));
    terms
}

impl Posting {
    fn put(self, out: &mut Vec<u8>) {
        for number in [self.frequency, self.fields, self.length] {
            put_varint(out, number);
        }
    }

    fn take(frequency: u64, bytes: &mut &[u8]) -> Option<Posting> {
        Some(Posting {
            frequency,
            fields: take_number(bytes)?,
            length: take_number(bytes)?,
        })
    }

    fn class(self) -> (u64, u64) {
        (self.fields, self.frequency)
    }

    /// Returns whether a stored posting is right for a document that calls for `due`.
    pub(super) fn stands_for(self, due: Posting) -> bool {
        self.class() == due.class() && self.length <= due.length
    }
}

pub(super) fn put_change(out: &mut Vec<u8>, id: u64, posting: Option<Posting>) {
    put_varint(out, id);
    match posting {
        Some(posting) => posting.put(out),
        None => out.push(0),
    }
}

#[derive(Default)]
pub(super) struct TermHead {
    pub(super) has_blocks: bool,
    pub(super) recent: Vec<u8>,
    pub(super) documents: u64,
}

impl TermHead {
    /// Release 0.4.0 stored only the number of documents.
    pub(super) fn decode(raw: &[u8]) -> TermHead {
        let start = &raw[..raw.len().saturating_sub(8)];
        TermHead {
            has_blocks: start.first() == Some(&1),
            recent: start.get(1..).unwrap_or_default().to_vec(),
            documents: last_number(raw),
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        let count = self.documents.to_be_bytes();
        [&[self.has_blocks.into()], &self.recent[..], &count]
            .concat()
            .into()
    }

    /// Returns whether the recent changes must move into blocks. Those of a term that is gone remove its blocks.
    pub(super) fn must_spill(&self) -> bool {
        self.recent.len() > MAX_RECENT_BYTES || self.documents == 0
    }

    /// Returns the recent changes by block.
    pub(super) fn changes(&self) -> Result<BTreeMap<u64, BlockChanges>, Fault> {
        let (mut rest, mut blocks) = (&self.recent[..], BTreeMap::<_, BlockChanges>::new());
        let take_change = |rest: &mut &[u8]| {
            let id = split_id(take_number(rest)?);
            match take_number(rest)? {
                0 => Some((id, None)),
                frequency => Some((id, Some(Posting::take(frequency, rest)?))),
            }
        };
        while !rest.is_empty() {
            let ((block, place), posting) = take_change(&mut rest).ok_or_else(invalid_row)?;
            blocks.entry(block).or_default().insert(place, posting);
        }
        Ok(blocks)
    }
}

/// The postings of one term in one block.
pub(crate) struct PostingBlock {
    pub(crate) classes: Vec<Posting>,
    raw: Bytes,
    /// Where the places begin in `raw`, and where the classes of the documents do.
    starts: [usize; 2],
}

fn bytes_per_class(classes: usize) -> usize {
    usize::from(classes > 1) + usize::from(classes > 256)
}

impl PostingBlock {
    pub(super) fn decode(raw: Bytes) -> Result<PostingBlock, Fault> {
        let read = || {
            let rest = &mut &raw[..];
            let count = take_number(rest).filter(|it| *it <= IDS_PER_BLOCK)? as usize;
            let classes = (0..take_number(rest)?).map(|_| Posting::take(take_number(rest)?, rest));
            let classes: Vec<_> = classes.collect::<Option<_>>()?;
            let (start, places) = (raw.len() - rest.len(), BITMAP_BYTES.min(2 * count));
            let is_whole = rest.len() == places + count * bytes_per_class(classes.len());
            is_whole.then_some((classes, [start, start + places]))
        };
        let (classes, starts) = read().ok_or_else(invalid_row)?;
        Ok(PostingBlock {
            classes,
            raw,
            starts,
        })
    }

    /// Returns the row of a block after some changes. `None` if it has no postings.
    pub(super) fn changed(
        stored: Option<Bytes>,
        changes: &BlockChanges,
    ) -> Result<Option<Bytes>, Fault> {
        let mut changes = changes.iter().peekable();
        let mut postings = Vec::new();
        let added = |(place, posting): (&usize, &Option<Posting>)| Some((*place, (*posting)?));
        if let Some(stored) = stored {
            PostingBlock::decode(stored)?.visit(&IdSet::full(), |place, posting| {
                let mut stays = true;
                while let Some(change) = changes.next_if(|it| *it.0 <= place) {
                    stays = *change.0 != place;
                    postings.extend(added(change));
                }
                postings.extend(stays.then_some((place, posting)));
            });
        }
        postings.extend(changes.filter_map(added));
        Ok((!postings.is_empty()).then(|| encode_block(&postings)))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&self.classes[..]) + self.raw.len()
    }

    fn places(&self) -> &[u8] {
        &self.raw[self.starts[0]..self.starts[1]]
    }

    /// Calls `visit` with the postings of the places in `among`, in ascending order.
    pub(crate) fn visit(&self, among: &IdSet, mut visit: impl FnMut(usize, Posting)) {
        let (numbers, width) = (
            &self.raw[self.starts[1]..],
            bytes_per_class(self.classes.len()),
        );
        let mut visit_nth = |place, nth: usize| {
            let class = match width {
                0 => Some(0),
                1 => numbers.get(nth).map(|it| usize::from(*it)),
                _ => (numbers.as_chunks().0.get(nth)).map(|it| u16::from_le_bytes(*it).into()),
            };
            if let Some(posting) = class.and_then(|it| self.classes.get(it)) {
                visit(place, *posting);
            }
        };
        if self.places().len() < BITMAP_BYTES {
            let places = self.places().as_chunks().0.iter();
            let places = places.map(|it| usize::from(u16::from_le_bytes(*it)) % (8 * BITMAP_BYTES));
            for (nth, place) in places.enumerate().filter(|it| among.contains(it.1)) {
                visit_nth(place, nth);
            }
            return;
        }
        let mut earlier = 0;
        for (at, word) in self.words().enumerate() {
            for bit in set_bits(word & among.0[at]) {
                let lower = word & !(u64::MAX << bit);
                visit_nth(at << 6 | bit, earlier + lower.count_ones() as usize);
            }
            earlier += word.count_ones() as usize;
        }
    }

    fn words(&self) -> impl Iterator<Item = u64> {
        let words = self.places().as_chunks().0.iter();
        words.map(|it| u64::from_le_bytes(*it))
    }

    /// Adds the documents of `among` that have the term in one of some fields.
    pub(crate) fn add_to(&self, found: &mut IdSet, among: &IdSet, fields: u64) {
        let is_wanted = |it: &Posting| it.fields & fields != 0;
        if self.places().len() == BITMAP_BYTES && self.classes.iter().all(is_wanted) {
            for ((found, among), word) in found.0.iter_mut().zip(*among.0).zip(self.words()) {
                *found |= word & among;
            }
        } else {
            self.visit(among, |place, posting| {
                if is_wanted(&posting) {
                    found.insert(place);
                }
            });
        }
    }
}

fn encode_block(postings: &[(usize, Posting)]) -> Bytes {
    let mut classes: Vec<Posting> = Vec::new();
    let find = |classes: &[Posting], posting: Posting| {
        classes.binary_search_by_key(&posting.class(), |it| it.class())
    };
    for (_, posting) in postings {
        match find(&classes, *posting) {
            Ok(at) => classes[at].length = classes[at].length.min(posting.length),
            Err(at) => classes.insert(at, *posting),
        }
    }
    let mut out = Vec::with_capacity(16 + 3 * postings.len());
    put_varint(&mut out, postings.len() as u64);
    put_varint(&mut out, classes.len() as u64);
    classes.iter().for_each(|it| it.put(&mut out));
    let places = postings.iter().map(|it| it.0);
    if 2 * postings.len() < BITMAP_BYTES {
        out.extend(places.flat_map(|it| (it as u16).to_le_bytes()));
    } else {
        out.extend(
            IdSet::from_iter(places)
                .0
                .map(u64::to_le_bytes)
                .as_flattened(),
        );
    }
    let width = bytes_per_class(classes.len());
    for (_, posting) in postings.iter().filter(|_| width > 0) {
        let (Ok(class) | Err(class)) = find(&classes, *posting);
        out.extend(class.to_le_bytes().into_iter().take(width));
    }
    out.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_base::rng::Rng;

    #[test]
    fn a_block_of_any_density_and_any_number_of_classes_follows_its_changes() {
        let mut rng = Rng::new(1);
        for (count, classes) in [(3, 1), (200, 2), (300, 1), (2_000, 9), (4_096, 600)] {
            let (mut stored, mut due) = (None, BlockChanges::new());
            for _ in 0..4 {
                let mut changes = BlockChanges::new();
                for _ in 0..count {
                    let posting = Posting {
                        fields: 1 << 62,
                        frequency: 1 + rng.below(classes),
                        length: rng.below(1 << 40),
                    };
                    let place = rng.below(IDS_PER_BLOCK) as usize;
                    changes.insert(place, rng.chance(0.8).then_some(posting));
                }
                stored = PostingBlock::changed(stored, &changes).unwrap();
                due.extend(changes);
                let among = IdSet::from_iter((0..4_096).filter(|_| rng.chance(0.7)));
                let wanted = due.iter().filter(|it| among.contains(*it.0));
                let mut wanted = wanted.filter_map(|(place, it)| Some((*place, (*it)?)));
                let block = PostingBlock::decode(stored.clone().unwrap()).unwrap();
                block.visit(&among, |place, posting| {
                    let (due_place, due) = wanted.next().unwrap();
                    assert!(place == due_place && posting.stands_for(due));
                });
                assert!(wanted.next().is_none());
            }
            due.values_mut().for_each(|it| *it = None);
            assert_eq!(PostingBlock::changed(stored, &due), Ok(None));
        }
    }

    #[test]
    fn a_damaged_block_causes_no_panic() {
        let (mut rng, all) = (Rng::new(1), IdSet::full());
        let posting = |n: usize| Posting {
            fields: 1,
            frequency: 1 + n as u64 % 3,
            length: 9,
        };
        for count in [5, 400].repeat(1_000) {
            let postings = Vec::from_iter((0..count).map(|n| (7 * n, posting(n))));
            let mut raw = encode_block(&postings).to_vec();
            let at = rng.below(raw.len().min(40) as u64) as usize;
            raw[at] = rng.next_u64() as u8;
            if let Ok(block) = PostingBlock::decode(raw.into()) {
                block.visit(&all, |place, _| assert!(place < 4_096));
            }
        }
    }
}
