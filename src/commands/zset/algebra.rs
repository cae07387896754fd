//! Unions, intersections and differences of sorted sets, and of sets, whose members have the score 1.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::members::{Scored, replace, shown};
use crate::core::call::{Call, Cursor, int_as, int_reply, keyword};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::elements::break_if;
use crate::elements::listed::Listed;
use crate::set::Operation;
use redynamo_base::kind::Kind;
use redynamo_base::num::parse_f64;
use redynamo_base::scratch;
use redynamo_causality::score::add_scores;
use redynamo_model::key_reader::CollectionInfo;
use redynamo_model::name::hash_prefix;
use redynamo_model::score::from_stored_bytes;
use redynamo_model::value_scan::ValueScan;
use redynamo_model::{Draft, Fault, KeyReader, View, name};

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

    /// Returns the score that a member's value stands for, not weighted.
    fn score_of(&self, value: &[u8]) -> f64 {
        let is_set = self.held.is_some_and(|held| held.kind == Kind::Set);
        if is_set || self.ignores_scores {
            1.0
        } else {
            from_stored_bytes(value)
        }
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

    /// Returns the members in the order of their rows, in which they are stored fastest.
    fn combine(
        mut self,
        reader: &mut impl KeyReader,
        operation: Operation,
    ) -> Result<Vec<Scored>, CommandError> {
        if operation != Operation::Diff {
            // Sort the inputs by size as Redis does, because summation order affects rounding.
            self.inputs.sort_by_key(Input::count);
        }
        Ok(match operation {
            Operation::Union => self.union(reader)?,
            Operation::Inter => self.among(reader, true)?,
            Operation::Diff => self.among(reader, false)?,
        })
    }

    fn union(&self, reader: &mut impl KeyReader) -> Result<Vec<Scored>, Fault> {
        let (mut scores, mut merged) = (Vec::<(Bytes, f64)>::new(), 0);
        // Each input is sorted already, so a stable sort only merges them, and keeps a member's scores in their order.
        let merge = |scores: &mut Vec<(Bytes, f64)>| {
            scores.sort_by(|a, b| {
                (hash_prefix(&a.0).cmp(&hash_prefix(&b.0))).then_with(|| a.0.cmp(&b.0))
            });
            scores.dedup_by(|more, known| {
                let is_same = more.0 == known.0;
                if is_same {
                    known.1 = self.aggregate.of(known.1, more.1);
                }
                is_same
            });
            scores.len()
        };
        for input in &self.inputs {
            if scores.len() > 2 * merged {
                merged = merge(&mut scores);
            }
            let Some(held) = input.held else { continue };
            ValueScan::of(input.key, held).run(reader, &mut |element| {
                let score = number(input.weight * input.score_of(element.value));
                // A shared buffer would keep the names that are merged away.
                scores.push((Bytes::copy_from_slice(element.name), score));
                ControlFlow::Continue(())
            })?;
        }
        merge(&mut scores);
        let members = scores.into_iter().map(|(name, score)| scored(&name, score));
        Ok(members.collect())
    }

    /// Returns the members of the first input that all others have if `is_inter`, and otherwise those that none has.
    fn among(&self, reader: &mut impl KeyReader, is_inter: bool) -> Result<Vec<Scored>, Fault> {
        let mut found = Vec::new();
        let Some((first, others)) = self.inputs.split_first() else {
            return Ok(found);
        };
        let Some(held) = first.held else {
            return Ok(found);
        };
        let most = usize::try_from(self.limit)
            .ok()
            .filter(|it| *it > 0)
            .unwrap_or(usize::MAX);
        Listed::for_each_page(reader, first.key, held, |reader, page| {
            let mut scores = Vec::from_iter(
                page.iter()
                    .map(|it| number(first.weight * first.score_of(it.value))),
            );
            let mut left = Vec::from_iter(0..page.len());
            for other in others {
                let mut has = vec![false; page.len()];
                if let Some(other_held) = other.held {
                    page.find_in(
                        reader,
                        (other.key, other_held),
                        (&left, held.count),
                        |at, value| {
                            has[at] = true;
                            scores[at] = self
                                .aggregate
                                .of(scores[at], other.weight * other.score_of(value));
                        },
                    )?;
                }
                left.retain(|at| has[*at] == is_inter);
            }
            let left = left.into_iter().take(most - found.len());
            found.extend(left.map(|at| scored(&scratch::copy(page.get(at).name), scores[at])));
            Ok(break_if(found.len() == most))
        })?;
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
    let mut members = asked.combine(view, operation)?;
    members.sort_by(Scored::order);
    Ok(shown(&members, with_scores, view.protocol))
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
