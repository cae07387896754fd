//! The rows of the indexes in [`Space::Search`](redynamo_storage::Space), beside those of the change log. Numbers are big-endian.
//!
//! | row | value |
//! |---|---|
//! | `n` | the last number given to an index on this node |
//! | `j` index | its definition |
//! | `g` index | for a dropped index, the first row that is not deleted yet |
//! | `r` | the position up to which this release has discarded the change log |
//! | `x` index `k` token key | the id of a document |
//! | `x` index `d` id | its record |
//! | `x` index `t` field term, `x` index `b` field term 0 block | the head and the blocks of a word's or tag's [postings](super::postings) |
//! | `x` index `p` field number 0 id | the posting of a number, which is empty |
//! | `x` index `C` field chunk | a part of a [column](super::columns) |
//! | `x` index `B` block | the number of its documents, and the version of its columns |
//! | `x` index `v` field id | the vectors of a document |
//! | `x` index `c` field chunk | a bit for each id that has vectors, and a version |
//! | `x` index `l` field list | the size and the version of a [list](super::vector_lists) |
//! | `x` index `m` field list, `x` index `M` field | its centroid, and the version of all centroids |
//! | `x` index `e` field list id nth | the code of a document's nth vector |
//! | `x` index `a` field id | the lists of a document's vectors |
//! | `x` index `s` partition | the token from which the partition has yet to be compared with its keys |
//! | `x` index `n` partition, `x` index `f` partition | the number of documents, and of those that cannot be indexed |
//! | `x` index `f` partition field | the number of those that a field causes |
//! | `x` index `I`, `V`, `N`, `L`, `T` | the last id and version; the numbers of documents, of their words, and of different words |
//! | `x` index `U` | the id from which the documents of release 0.4.0 have yet to be [converted](super::former_indexes) |
//! | `x` index `F`, `x` index `F` field | the key and the reason of the last failure |

use bytes::Bytes;

use crate::indexed::Record;
use crate::query::Scope;
use redynamo_base::id::Partition;
use redynamo_model::Fault;
use redynamo_model::score::to_sort_key;
use redynamo_ring::slot::Token;

pub(super) const LAST_NUMBER: &[u8] = b"n";
pub(super) const DEFINITIONS: &[u8] = b"j";
pub(super) const DROPPED: &[u8] = b"g";
pub(super) const DISCARDED: &[u8] = b"r";
/// The ids whose vectors are cached together, and whose entries in a column share a row.
pub(super) const IDS_PER_CHUNK: u64 = u64::BITS as u64;
/// All text fields share their words, under this field number.
pub(super) const WORDS: usize = 0xffff;

pub(super) fn invalid_row() -> Fault {
    Fault::Store("a row of a search index is invalid".into())
}

/// Returns the field number under which the terms of a scope are stored.
pub(crate) fn field_of(scope: Scope) -> usize {
    match scope {
        Scope::Text(_) => WORDS,
        Scope::Tag(field) => field,
    }
}

/// Names the rows of the index with this number. No index has the number 0.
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

/// Returns the number before that.
pub(crate) fn last_but_one_number(bytes: &[u8]) -> u64 {
    last_number(&bytes[..bytes.len().saturating_sub(8)])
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

    /// Returns the start of the rows that each hold one posting.
    pub(super) fn single_postings(self, (field, term): (usize, &[u8])) -> Bytes {
        self.of_field(b'p', field, &[term, &[0]].concat())
    }

    pub(crate) fn postings_of_number(self, field: usize, number: f64) -> Bytes {
        self.single_postings((field, &to_sort_key(number).to_be_bytes()))
    }

    pub(crate) fn term(self, (field, term): (usize, &[u8])) -> Bytes {
        self.of_field(b't', field, term)
    }

    /// The rows of a longer term may begin likewise.
    pub(super) fn posting_blocks(self, (field, term): (usize, &[u8])) -> Bytes {
        self.of_field(b'b', field, &[term, &[0]].concat())
    }

    pub(super) fn column(self, column: usize, chunk: u64) -> Bytes {
        self.of_field(b'C', column, &chunk.to_be_bytes())
    }

    pub(super) fn blocks(self) -> Bytes {
        self.row(b"B", b"")
    }

    pub(super) fn lists(self, field: usize) -> Bytes {
        self.of_field(b'l', field, b"")
    }

    pub(super) fn centroids(self, field: usize) -> Bytes {
        self.of_field(b'm', field, b"")
    }

    pub(super) fn centroids_version(self, field: usize) -> Bytes {
        self.of_field(b'M', field, b"")
    }

    pub(super) fn codes(self, field: usize, list: u64) -> Bytes {
        self.of_field(b'e', field, &list.to_be_bytes())
    }

    pub(super) fn code(self, field: usize, list: u64, (id, nth): (u64, usize)) -> Bytes {
        let numbers = [list, id, nth as u64].map(u64::to_be_bytes);
        self.of_field(b'e', field, numbers.as_flattened())
    }

    pub(super) fn vector_of_code(row: &[u8]) -> (u64, usize) {
        (last_but_one_number(row), last_number(row) as usize)
    }

    pub(super) fn lists_of(self, field: usize, id: u64) -> Bytes {
        self.of_field(b'a', field, &id.to_be_bytes())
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

    pub(super) fn unconverted(self) -> Bytes {
        self.row(b"U", b"")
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

    /// The last failure that a field has caused, or the last of all.
    pub(crate) fn last_failure(self, field: Option<usize>) -> Bytes {
        field.map_or_else(|| self.row(b"F", b""), |it| self.of_field(b'F', it, b""))
    }

    pub(crate) fn failures_by_field(self, partition: Partition, field: usize) -> Bytes {
        with_number(&self.documents_in(partition, true), field as u64)
    }

    /// Returns the postings of a document's numbers in ascending order.
    pub(super) fn postings_of_numbers(self, id: u64, record: &Record) -> Vec<Bytes> {
        let mut rows = Vec::new();
        for (field, values) in record.fields.iter().enumerate() {
            let numbers = values.iter().flat_map(|it| &it.numbers);
            rows.extend(numbers.map(|it| with_number(&self.postings_of_number(field, *it), id)));
        }
        rows.sort_unstable();
        rows
    }
}
