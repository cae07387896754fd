//! A member of a sorted set with its score, and the order of such members.

use std::cmp::Ordering;

use bytes::Bytes;

use super::member_of;
use redynamo_model::score::{SCORE_BYTES, from_sort_key, to_sort_key};
use redynamo_model::{Element, VisibleRow};
use redynamo_resp::Reply;

#[derive(Debug, Clone, PartialEq)]
pub struct Scored {
    pub(crate) member: Bytes,
    pub(crate) score: f64,
}

impl Scored {
    /// Decodes a sorted set's member row.
    pub fn of(element: &Element, now: u64) -> Scored {
        Scored {
            member: member_of(element),
            score: score_of(element, now),
        }
    }

    /// Decodes the name of a row of the score index.
    pub(crate) fn indexed(name: &Bytes) -> Scored {
        let place = name.first_chunk();
        let score = from_sort_key(place.map_or(0, |place| u64::from_be_bytes(*place)));
        Scored {
            member: name.slice(SCORE_BYTES.min(name.len())..),
            score,
        }
    }

    /// Returns the member's key in the score index, which sorts by score and then by member.
    pub fn place(&self) -> Bytes {
        place_at(to_sort_key(self.score), &self.member)
    }

    /// The order of sorted sets: by score, then by member.
    pub fn order(&self, other: &Scored) -> Ordering {
        to_sort_key(self.score)
            .cmp(&to_sort_key(other.score))
            .then_with(|| self.member.cmp(&other.member))
    }

    /// Converts the member and its score to replies.
    pub fn pair(self) -> (Reply, Reply) {
        (Reply::Bulk(self.member), Reply::Double(self.score))
    }
}

pub fn score_of(element: &Element, now: u64) -> f64 {
    VisibleRow::from_versions(element.cell.versions(), now).map_or(0.0, |visible| visible.score())
}

/// Returns the name of a member's index row. `place` is the order-preserving encoding of its score.
pub fn place_at(place: u64, member: &[u8]) -> Bytes {
    [&place.to_be_bytes(), member].concat().into()
}
