//! The rows of the indexes in [`Space::Search`](redynamo_storage::Space), beside those of the change log. Numbers are big-endian.
//!
//! | row | value |
//! |---|---|
//! | `n` | the last number given to an index on this node |
//! | `i` index | its definition |
//! | `g` index | for a dropped index, the first row that is not deleted yet |
//! | `x` index `k` token key | the id of a document |
//! | `x` index `d` id | its record |
//! | `x` index `p` field term 0 id | a posting, which is empty; a number is a term of eight bytes |
//! | `x` index `t` field term | the number of documents with a word or tag |
//! | `x` index `v` field id | the vectors of a document |
//! | `x` index `c` field chunk | for a range of ids, a bit for each that has vectors, and then a version |
//! | `x` index `s` partition | the token from which the partition has yet to be compared with its keys |
//! | `x` index `n` partition, `x` index `f` partition | the number of documents, and of those that cannot be indexed |
//! | `x` index `I`, `V`, `N`, `L`, `T` | the last id and version; the numbers of documents, of their words, and of different words |
//! | `x` index `F` | the key and the reason of the last failure |

use bytes::Bytes;

use crate::indexed::Record;
use crate::query::Scope;
use redynamo_base::id::Partition;
use redynamo_model::score::to_sort_key;
use redynamo_ring::slot::Token;

pub(super) const LAST_NUMBER: &[u8] = b"n";
pub(super) const DEFINITIONS: &[u8] = b"i";
pub(super) const DROPPED: &[u8] = b"g";
/// The ids whose vectors are cached together.
pub(super) const IDS_PER_CHUNK: u64 = u64::BITS as u64;
/// All text fields share their words, under this field number.
const WORDS: usize = 0xffff;

/// Names the rows of the index with this number.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct RowNames(pub(super) u64);

pub(crate) fn joined(start: &[u8], end: &[u8]) -> Bytes {
    [start, end].concat().into()
}

pub(crate) fn with_number(start: &[u8], number: u64) -> Bytes {
    joined(start, &number.to_be_bytes())
}

/// Returns the number with which a row's name or value ends.
pub(crate) fn last_number(bytes: &[u8]) -> u64 {
    bytes.last_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// Returns the first name after all that start with `prefix`.
pub(crate) fn after_all(prefix: &[u8]) -> Bytes {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
    last.map_or_else(Bytes::new, |at| joined(&prefix[..at], &[prefix[at] + 1]))
}

impl RowNames {
    fn row(self, tag: &[u8], rest: &[u8]) -> Bytes {
        [b"x", &self.0.to_be_bytes()[..], tag, rest].concat().into()
    }

    fn of_field(self, tag: u8, field: usize, rest: &[u8]) -> Bytes {
        self.row(&[tag, (field >> 8) as u8, field as u8], rest)
    }

    fn of_scope(self, tag: u8, scope: Scope, rest: &[u8]) -> Bytes {
        match scope {
            Scope::Text(_) => self.of_field(tag, WORDS, rest),
            Scope::Tag(field) => self.of_field(tag, field, rest),
        }
    }

    pub(super) fn all(self) -> Bytes {
        self.row(b"", b"")
    }

    pub(super) fn ids_from(self, token: u64) -> Bytes {
        self.row(b"k", &token.to_be_bytes())
    }

    pub(super) fn id_of(self, key: &[u8]) -> Bytes {
        joined(&self.ids_from(Token::of(key).raw()), key)
    }

    pub(super) fn records(self) -> Bytes {
        self.row(b"d", b"")
    }

    pub(super) fn record(self, id: u64) -> Bytes {
        self.row(b"d", &id.to_be_bytes())
    }

    pub(crate) fn postings(self, scope: Scope, term: &[u8]) -> Bytes {
        self.of_scope(b'p', scope, &[term, &[0]].concat())
    }

    pub(crate) fn postings_of_number(self, field: usize, number: f64) -> Bytes {
        self.postings(Scope::Tag(field), &to_sort_key(number).to_be_bytes())
    }

    pub(crate) fn term(self, scope: Scope, term: &[u8]) -> Bytes {
        self.of_scope(b't', scope, term)
    }

    pub(super) fn vectors(self, field: usize, id: u64) -> Bytes {
        self.of_field(b'v', field, &id.to_be_bytes())
    }

    pub(super) fn chunks(self, field: usize) -> Bytes {
        self.of_field(b'c', field, b"")
    }

    pub(super) fn sweeps(self) -> Bytes {
        self.row(b"s", b"")
    }

    pub(super) fn sweep(self, partition: Partition) -> Bytes {
        with_number(&self.sweeps(), partition.0.into())
    }

    pub(crate) fn documents_in(self, partition: Partition, have_failed: bool) -> Bytes {
        self.row(
            if have_failed { b"f" } else { b"n" },
            &partition.0.to_be_bytes(),
        )
    }

    pub(super) fn last_version(self) -> Bytes {
        self.row(b"V", b"")
    }

    pub(super) fn last_id(self) -> Bytes {
        self.row(b"I", b"")
    }

    pub(crate) fn documents(self) -> Bytes {
        self.row(b"N", b"")
    }

    pub(crate) fn total_length(self) -> Bytes {
        self.row(b"L", b"")
    }

    pub(crate) fn different_words(self) -> Bytes {
        self.row(b"T", b"")
    }

    pub(crate) fn last_failure(self) -> Bytes {
        self.row(b"F", b"")
    }

    /// Returns the postings of a document in ascending order, each with the row that counts them, if there is one.
    pub(super) fn postings_of(self, id: u64, record: &Record) -> Vec<(Bytes, Option<Bytes>)> {
        let counted = |scope, term: &[u8]| {
            (
                with_number(&self.postings(scope, term), id),
                Some(self.term(scope, term)),
            )
        };
        let mut rows = Vec::from_iter(
            record
                .words()
                .map(|word| counted(Scope::Text(word.fields), word.text)),
        );
        for (field, values) in record
            .fields
            .iter()
            .enumerate()
            .filter_map(|(at, it)| Some((at, it.as_ref()?)))
        {
            rows.extend(
                values
                    .tags
                    .iter()
                    .map(|tag| counted(Scope::Tag(field), tag)),
            );
            rows.extend(
                values
                    .numbers
                    .iter()
                    .map(|it| (with_number(&self.postings_of_number(field, *it), id), None)),
            );
        }
        rows.sort_unstable();
        rows
    }
}
