//! The query language, parsed into a tree of clauses.

mod explanation;
mod grammar;
pub(super) mod tokens;

use std::collections::BTreeMap;

use bytes::Bytes;

pub(super) use self::grammar::{QueryOptions, parse_query};
use super::IndexDefinition;
use super::vector::VectorSpace;
use redynamo_base::glob;
use redynamo_commands::geo::Point;

#[derive(Clone)]
pub(super) struct ParsedQuery {
    pub(super) filter: Weighted,
    /// The number of nearest neighbours, and of what.
    pub(super) nearest: Option<(usize, Probe)>,
    /// The vectors whose distances are part of each result, starting with that of `nearest`.
    pub(super) named_distances: Vec<(Bytes, Probe)>,
    /// The search for the nearest neighbours, as an explanation shows it.
    nearest_in_words: Option<String>,
}

/// A vector of the query, and the field with which it is compared.
#[derive(Clone)]
pub(super) struct Probe {
    pub(super) field: usize,
    pub(super) space: VectorSpace,
    pub(super) vector: Bytes,
    /// A greater distance does not match.
    pub(super) radius: Option<f64>,
    /// `EF_RUNTIME`, if the query gives it.
    pub(super) effort: Option<usize>,
    /// The name under which the results have the distance of a range.
    pub(super) distance_name: Option<Bytes>,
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
    /// The bits of the text fields that the query names for the clause.
    named_fields: u64,
    /// The lines of the clause itself in an explanation, if one was asked for.
    lines: Vec<String>,
    /// The attributes of a clause on which they have no effect, for an explanation.
    idle_proximity: Proximity,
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
    Within(Probe, Option<Vec<u64>>),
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
            named_fields: u64::MAX,
            lines: Vec::new(),
            idle_proximity: Proximity::default(),
        }
    }
}

impl Clause {
    pub(super) fn parts(&self) -> &[Weighted] {
        match self {
            Clause::All(parts, _) | Clause::Any(parts) => parts,
            Clause::Not(inner) | Clause::Optional(inner) => std::slice::from_ref(inner),
            _ => &[],
        }
    }

    pub(super) fn parts_mut(&mut self) -> &mut [Weighted] {
        match self {
            Clause::All(parts, _) | Clause::Any(parts) => parts,
            Clause::Not(inner) | Clause::Optional(inner) => std::slice::from_mut(inner),
            _ => &mut [],
        }
    }

    pub(super) fn has_vector_range(&self) -> bool {
        matches!(self, Clause::Within(..))
            || self.parts().iter().any(|it| it.clause.has_vector_range())
    }

    /// Returns the number of the last field of the schema on which the clause depends.
    pub(super) fn last_field(&self, index: &IndexDefinition) -> Option<usize> {
        match self {
            Clause::Terms(Terms {
                scope: Scope::Text(bits),
                ..
            }) => index
                .fields
                .iter()
                .rposition(|it| it.text_bit() & bits != 0),
            Clause::Terms(Terms {
                scope: Scope::Tag(field),
                ..
            })
            | Clause::Between { field, .. }
            | Clause::Near { field, .. }
            | Clause::Missing(field)
            | Clause::Within(Probe { field, .. }, _) => Some(*field),
            _ => self
                .parts()
                .iter()
                .filter_map(|it| it.clause.last_field(index))
                .max(),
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
    /// Whether the words stood in quotes.
    pub(super) is_phrase: bool,
}

#[derive(Clone)]
pub(super) enum TermPattern {
    Prefix(Bytes),
    Suffix(Bytes),
    Infix(Bytes),
    Glob(Bytes),
    /// A word, the most edits, and whether an empty value can match.
    Fuzzy(Vec<char>, usize, bool),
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
            TermPattern::Fuzzy(.., false) if term.is_empty() => false,
            TermPattern::Fuzzy(word, edits, _) => {
                let term = Vec::from_iter(String::from_utf8_lossy(term).chars());
                let is_near = |word: &[char], term: &[char]| {
                    term.len().abs_diff(word.len()) <= *edits
                        && strsim::generic_levenshtein(&word.to_vec(), &term.to_vec()) <= *edits
                };
                // Redis' automaton still reports a match one letter later, unless that letter rules out every longer term.
                let is_just_past = |(_, start): (_, &[char])| {
                    is_near(word, start) && (0..word.len()).any(|end| is_near(&word[..end], &term))
                };
                is_near(word, &term) || term.split_last().is_some_and(is_just_past)
            }
        }
    }
}
