//! Unions, intersections and differences of sorted sets, and of sets, whose members have the score 1.

use std::collections::HashMap;

use bytes::Bytes;

use super::members::{Scored, replace, score_of, shown};
use crate::core::call::{Call, Cursor, int_as, int_reply, keyword};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::set::Operation;
use redynamo_base::kind::Kind;
use redynamo_base::num::parse_f64;
use redynamo_causality::score::add_scores;
use redynamo_model::key_reader::{CollectionInfo, ElementRange, PAGE_ROWS};
use redynamo_model::{Draft, Element, Fault, KeyReader, View, name};

/// How the scores of a member in several inputs are combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Aggregate {
    Sum,
    Min,
    Max,
    /// `AGGREGATE COUNT`: sums the inputs as if each of the member's scores were 1.
    Count,
}

impl Aggregate {
    fn of(self, score: f64, more: f64) -> f64 {
        match self {
            Aggregate::Sum | Aggregate::Count => add_scores(score, more),
            // Plain comparisons, as in Redis: NaN is neither less nor greater.
            Aggregate::Min if more < score => more,
            Aggregate::Max if more > score => more,
            Aggregate::Min | Aggregate::Max => score,
        }
    }
}

/// One source key of a union, intersection or difference.
struct Input<'a> {
    key: &'a Bytes,
    held: Option<CollectionInfo>,
    weight: f64,
    ignores_scores: bool,
}

impl Input<'_> {
    fn count(&self) -> u64 {
        self.held.map_or(0, |held| held.count)
    }

    fn score_of(&self, element: &Element, now: u64) -> f64 {
        let is_set = self.held.is_some_and(|held| held.kind == Kind::Set);
        if is_set || self.ignores_scores {
            1.0
        } else {
            score_of(element, now)
        }
    }

    /// Returns a member's weighted score, if the member exists.
    fn weighted(&self, reader: &mut impl KeyReader, name: &[u8]) -> Result<Option<f64>, Fault> {
        let (Some(held), now) = (self.held, reader.now()) else {
            return Ok(None);
        };
        Ok(reader
            .element(self.key, held, name)?
            .map(|element| self.weight * self.score_of(&element, now)))
    }

    /// Calls `each` with all members and their scores, not weighted.
    fn each(
        &self,
        reader: &mut impl KeyReader,
        mut each: impl FnMut(&Element, f64),
    ) -> Result<(), Fault> {
        let (Some(held), now) = (self.held, reader.now()) else {
            return Ok(());
        };
        reader.for_each_element(self.key, held, |element| {
            each(&element, self.score_of(&element, now));
            Ok(())
        })
    }
}

/// The parsed inputs and options of a union, intersection or difference.
struct Asked<'a> {
    inputs: Vec<Input<'a>>,
    aggregate: Aggregate,
    with_scores: bool,
    limit: u64,
}

/// The kind of result, which determines the options that a command accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answers {
    /// Returns the members, optionally with scores.
    Members,
    /// Returns the number of members.
    Count,
    /// Stores the members in a key.
    Stored,
}

impl<'a> Asked<'a> {
    /// Parses `numkeys key [key ...]` at argument `at`, then the options. As in Redis, key types are checked before the options.
    fn parse(
        call: &Call<'a>,
        at: usize,
        operation: Operation,
        answers: Answers,
        reader: &mut impl KeyReader,
    ) -> Result<Asked<'a>, CommandError> {
        let count = call.int(at)?;
        let Some(count) = usize::try_from(count).ok().filter(|count| *count > 0) else {
            let name = call.spec.full_name();
            return Err(format!("ERR at least 1 input key is needed for '{name}' command").into());
        };
        let end = count.checked_add(at + 1).ok_or(SYNTAX)?;
        let keys = call.args.get(at + 1..end).ok_or(SYNTAX)?;
        let mut inputs = Vec::with_capacity(keys.len());
        for key in keys {
            inputs.push(Input {
                key,
                held: open(reader, key)?,
                weight: 1.0,
                ignores_scores: false,
            });
        }
        let mut asked = Asked {
            inputs,
            aggregate: Aggregate::Sum,
            with_scores: false,
            limit: 0,
        };
        let mut rest = call.cursor(end);
        let weighs = operation != Operation::Diff && answers != Answers::Count;
        while !rest.rest().is_empty() {
            if weighs && rest.rest().len() > count && rest.take("WEIGHTS") {
                asked.weigh(&mut rest)?;
            } else if weighs && rest.rest().len() > 1 && rest.take("AGGREGATE") {
                asked.aggregate = aggregate(&mut rest)?;
            } else if answers == Answers::Members && rest.take("WITHSCORES") {
                asked.with_scores = true;
            } else if answers == Answers::Count && rest.rest().len() > 1 && rest.take("LIMIT") {
                asked.limit = int_as(rest.expect()?).ok_or("ERR LIMIT can't be negative")?;
            } else {
                return Err(SYNTAX.into());
            }
        }
        for input in &mut asked.inputs {
            input.ignores_scores = asked.aggregate == Aggregate::Count;
        }
        Ok(asked)
    }

    fn weigh(&mut self, rest: &mut Cursor) -> Result<(), CommandError> {
        for input in &mut self.inputs {
            input.weight = parse_f64(rest.expect()?).ok_or("ERR weight value is not a float")?;
        }
        Ok(())
    }

    fn combine(
        mut self,
        reader: &mut impl KeyReader,
        operation: Operation,
    ) -> Result<Vec<Scored>, CommandError> {
        if operation != Operation::Diff {
            // Sort the inputs by size as Redis does, because summation order affects rounding.
            self.inputs.sort_by_key(Input::count);
        }
        let mut found = match operation {
            Operation::Union => self.union(reader)?,
            Operation::Inter => self.inter(reader)?,
            Operation::Diff => self.diff(reader)?,
        };
        found.sort_by(Scored::order);
        Ok(found)
    }

    fn union(&self, reader: &mut impl KeyReader) -> Result<Vec<Scored>, Fault> {
        let mut scores: HashMap<Bytes, f64> = HashMap::new();
        for input in &self.inputs {
            input.each(reader, |element, score| {
                let score = number(input.weight * score);
                let known = scores.entry(element.name.clone());
                known
                    .and_modify(|known| *known = self.aggregate.of(*known, score))
                    .or_insert(score);
            })?;
        }
        let members = scores.into_iter().map(|(name, score)| scored(&name, score));
        Ok(members.collect())
    }

    fn inter(&self, reader: &mut impl KeyReader) -> Result<Vec<Scored>, Fault> {
        let Some((first, others)) = self.inputs.split_first() else {
            return Ok(Vec::new());
        };
        let mut found = Vec::new();
        let Some(held) = first.held else {
            return Ok(found);
        };
        let mut from = Some(Bytes::new());
        // Read page by page, so that `LIMIT` can stop the scan early.
        while let Some(at) = from {
            let span = ElementRange::new(&at, None);
            let (elements, next) = reader.read_element_page(first.key, held, span, PAGE_ROWS)?;
            from = next;
            'members: for element in elements {
                let mut score = number(first.weight * first.score_of(&element, reader.now()));
                for other in others {
                    let Some(more) = other.weighted(reader, &element.name)? else {
                        continue 'members;
                    };
                    score = self.aggregate.of(score, more);
                }
                found.push(scored(&element.name, score));
                if found.len() as u64 == self.limit {
                    return Ok(found);
                }
            }
        }
        Ok(found)
    }

    fn diff(&self, reader: &mut impl KeyReader) -> Result<Vec<Scored>, Fault> {
        let Some((first, others)) = self.inputs.split_first() else {
            return Ok(Vec::new());
        };
        let mut left: Vec<(Bytes, f64)> = Vec::new();
        first.each(reader, |element, score| {
            left.push((element.name.clone(), score))
        })?;
        let mut found = Vec::new();
        'members: for (name, score) in left {
            for other in others {
                if other.weighted(reader, &name)?.is_some() {
                    continue 'members;
                }
            }
            found.push(scored(&name, score));
        }
        Ok(found)
    }
}

fn scored(row_name: &Bytes, score: f64) -> Scored {
    let member = name::strip_hash_prefix(row_name);
    Scored { member, score }
}

/// Maps NaN, such as infinity times zero, to 0.
fn number(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

fn aggregate(rest: &mut Cursor) -> Result<Aggregate, CommandError> {
    let all = [
        ("SUM", Aggregate::Sum),
        ("MIN", Aggregate::Min),
        ("MAX", Aggregate::Max),
        ("COUNT", Aggregate::Count),
    ];
    Ok(keyword(rest.expect()?, &all).ok_or(SYNTAX)?)
}

/// Opens a set or sorted set. Fails for other types.
fn open(reader: &mut impl KeyReader, key: &[u8]) -> Result<Option<CollectionInfo>, Fault> {
    let holds = reader.contents(key)?;
    match holds.kind() {
        None => Ok(None),
        Some(kind @ (Kind::Set | Kind::Zset)) => Ok(holds.collection(kind)),
        Some(_) => Err(Fault::WrongKind),
    }
}

pub(super) fn show(call: &Call, view: &mut View, operation: Operation) -> Answer {
    let asked = Asked::parse(call, 1, operation, Answers::Members, view)?;
    let with_scores = asked.with_scores;
    Ok(shown(
        &asked.combine(view, operation)?,
        with_scores,
        view.protocol,
    ))
}

pub(crate) fn zintercard(call: &Call, view: &mut View) -> Answer {
    let asked = Asked::parse(call, 1, Operation::Inter, Answers::Count, view)?;
    Ok(int_reply(asked.combine(view, Operation::Inter)?.len()))
}

/// Runs `ZUNIONSTORE`, `ZINTERSTORE` or `ZDIFFSTORE`.
pub(crate) fn store(call: &Call, draft: &mut Draft) -> Answer {
    let operation = match call.spec.name {
        "ZUNIONSTORE" => Operation::Union,
        "ZINTERSTORE" => Operation::Inter,
        _ => Operation::Diff,
    };
    let asked = Asked::parse(call, 2, operation, Answers::Stored, draft)?;
    let members = asked.combine(draft, operation)?;
    Ok(replace(draft, call.arg(1), &members)?)
}
