//! The query language, parsed into a tree of clauses.

mod grammar;
pub(super) mod tokens;

use std::collections::BTreeMap;

use bytes::Bytes;

pub(super) use self::grammar::{QueryOptions, parse_query};
use super::vector::VectorSpace;
use redynamo_base::glob;
use redynamo_commands::geo::Point;

#[derive(Clone)]
pub(super) struct ParsedQuery {
    pub(super) filter: Weighted,
    /// The number of nearest neighbours, and of what.
    pub(super) nearest: Option<(usize, Probe)>,
    /// The vectors whose distances are part of each result.
    pub(super) named_distances: Vec<(Bytes, Probe)>,
}

/// A vector of the query, and the field with which it is compared.
#[derive(Clone)]
pub(super) struct Probe {
    pub(super) field: usize,
    pub(super) space: VectorSpace,
    pub(super) vector: Bytes,
    /// A greater distance does not match.
    pub(super) radius: Option<f64>,
}

impl Probe {
    /// Returns the distance to a document's vectors, if it is within the radius.
    pub(super) fn distance(&self, vectors: &[u8]) -> Option<f64> {
        Some(self.space.distance(&self.vector, vectors))
            .filter(|it| self.radius.is_none_or(|radius| *it <= radius))
    }
}

#[derive(Clone)]
pub(super) struct Weighted {
    pub(super) clause: Clause,
    pub(super) weight: f64,
}

#[derive(Clone)]
pub(super) enum Clause {
    Everything,
    Terms(Terms),
    /// Both bounds are included.
    Between {
        field: usize,
        low: f64,
        high: f64,
    },
    Near {
        field: usize,
        centre: Point,
        metres: f64,
    },
    Missing(usize),
    /// A vector range, and the ids of its documents in ascending order once they are looked up.
    Within(Probe, Vec<u64>),
    All(Vec<Weighted>, Proximity),
    /// Without alternatives, this matches nothing.
    Any(Vec<Weighted>),
    Not(Box<Weighted>),
    Optional(Box<Weighted>),
}

impl From<Clause> for Weighted {
    fn from(clause: Clause) -> Weighted {
        Weighted {
            clause,
            weight: 1.0,
        }
    }
}

/// Words or tags, of which a document must have one.
#[derive(Clone)]
pub(super) struct Terms {
    pub(super) scope: Scope,
    /// Each term with the number of its documents. A lookup fills in the numbers, and adds the terms that match a pattern.
    pub(super) counts: BTreeMap<Bytes, u64>,
    pub(super) patterns: Vec<TermPattern>,
}

#[derive(Clone, Copy)]
pub(super) enum Scope {
    /// The bits of text fields.
    Text(u64),
    Tag(usize),
}

#[derive(Clone, Copy, Default)]
pub(super) struct Proximity {
    /// The most words that may stand between the matches.
    pub(super) slop: Option<usize>,
    pub(super) in_order: bool,
}

#[derive(Clone)]
pub(super) enum TermPattern {
    Prefix(Bytes),
    Suffix(Bytes),
    Infix(Bytes),
    Glob(Bytes),
    /// A word, and the most edits.
    Fuzzy(Vec<char>, usize),
}

impl TermPattern {
    /// Returns bytes with which every matching term starts.
    pub(super) fn prefix(&self) -> &[u8] {
        match self {
            TermPattern::Prefix(prefix) => prefix,
            TermPattern::Glob(glob) => glob
                .split(|byte| b"*?\\".contains(byte))
                .next()
                .unwrap_or_default(),
            _ => &[],
        }
    }

    pub(super) fn matches(&self, term: &[u8]) -> bool {
        match self {
            TermPattern::Prefix(prefix) => term.starts_with(prefix),
            TermPattern::Suffix(suffix) => term.ends_with(suffix),
            TermPattern::Infix(part) => memchr::memmem::find(term, part).is_some(),
            TermPattern::Glob(glob) => glob::matches(glob, term),
            TermPattern::Fuzzy(word, edits) => {
                let term = Vec::from_iter(String::from_utf8_lossy(term).chars());
                term.len().abs_diff(word.len()) <= *edits
                    && strsim::generic_levenshtein(word, &term) <= *edits
            }
        }
    }
}
