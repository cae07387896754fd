//! `ZADD` and `ZINCRBY`, which set and increment sorted set scores.

use bytes::Bytes;

use crate::core::call::{Call, Cursor, is_one_of};
use crate::core::errors::{Answer, CommandError, NOT_A_FLOAT, SYNTAX};
use crate::elements::with_hash_prefix;
use redynamo_base::kind::Kind;
use redynamo_base::num::parse_f64;
use redynamo_model::Draft;
use redynamo_resp::Reply;

/// Redis' error for adding infinities of opposite sign.
const NO_NUMBER: &str = "ERR resulting score is not a number (NaN)";

/// The options of `ZADD`.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Conditions {
    /// Only add new members.
    nx: bool,
    /// Only update existing members.
    xx: bool,
    /// Update an existing member only if its score increases.
    gt: bool,
    /// Update an existing member only if its score decreases.
    lt: bool,
    /// `CH`: the reply also counts members whose score changed.
    changed: bool,
    /// `INCR`: add to the score instead of replacing it.
    pub(super) increment: bool,
}

impl Conditions {
    /// Consumes the leading options.
    pub(crate) fn parse(rest: &mut Cursor) -> Conditions {
        Self::parse_options(rest, true)
    }

    /// Parses the options of `ZADD` or `GEOADD`. Only `ZADD` accepts `GT`, `LT` and `INCR`.
    fn parse_options(rest: &mut Cursor, is_zadd: bool) -> Conditions {
        let mut asked = Self::default();
        loop {
            if rest.take("NX") {
                asked.nx = true;
            } else if rest.take("XX") {
                asked.xx = true;
            } else if is_zadd && rest.take("GT") {
                asked.gt = true;
            } else if is_zadd && rest.take("LT") {
                asked.lt = true;
            } else if rest.take("CH") {
                asked.changed = true;
            } else if is_zadd && rest.take("INCR") {
                asked.increment = true;
            } else {
                return asked;
            }
        }
    }

    /// Parses the options of GEOADD, a subset of those of ZADD.
    pub(crate) fn parse_for_places(rest: &mut Cursor) -> Result<Conditions, CommandError> {
        let asked = Self::parse_options(rest, false);
        if asked.nx && asked.xx {
            return Err(SYNTAX.into());
        }
        Ok(asked)
    }

    fn check(self, pairs: usize) -> Result<(), CommandError> {
        let Conditions { nx, xx, gt, lt, .. } = self;
        if nx && xx {
            Err("ERR XX and NX options at the same time are not compatible".into())
        } else if (gt || lt) && nx || gt && lt {
            Err("ERR GT, LT, and/or NX options at the same time are not compatible".into())
        } else if self.increment && pairs > 1 {
            Err("ERR INCR option supports a single increment-element pair".into())
        } else {
            Ok(())
        }
    }

    /// Returns whether the options allow writing `score`, given the current score `now`.
    fn allow(self, now: Option<f64>, score: f64) -> bool {
        match now {
            None => !self.xx,
            Some(now) => !(self.nx || self.gt && score <= now || self.lt && score >= now),
        }
    }
}

pub(crate) fn zadd(call: &Call, draft: &mut Draft) -> Answer {
    let mut rest = call.cursor(2);
    let asked = Conditions::parse(&mut rest);
    let pairs = rest.rest();
    if pairs.is_empty() || !pairs.len().is_multiple_of(2) {
        return Err(SYNTAX.into());
    }
    asked.check(pairs.len() / 2)?;
    let scored = pairs
        .as_chunks()
        .0
        .iter()
        .map(|[score, member]| Ok((parse_f64(score).ok_or(NOT_A_FLOAT)?, member)));
    let scored: Vec<(f64, &Bytes)> = scored.collect::<Result<_, CommandError>>()?;
    match scored.first() {
        Some((by, member)) if asked.increment => raise(draft, call.arg(1), member, *by, asked),
        _ => add(draft, call.arg(1), &scored, asked),
    }
}

/// Writes scores. Replies with the number of new members, plus the changed members with `CH`.
pub(crate) fn add(
    draft: &mut Draft,
    key: &[u8],
    scored: &[(f64, &Bytes)],
    asked: Conditions,
) -> Answer {
    draft.open_key_for_write(key, Kind::Zset)?;
    let mut count = 0;
    for (score, member) in scored {
        // Rewrite even an unchanged score, so that the member survives a concurrent removal.
        let before = draft.update_score(key, &with_hash_prefix(member), |now| {
            asked.allow(now, *score).then_some(*score)
        })?;
        count += i64::from(match before {
            None => !asked.xx,
            Some(now) => asked.changed && now != *score && asked.allow(Some(now), *score),
        });
    }
    Ok(Reply::Int(count))
}

pub(crate) fn zincrby(call: &Call, draft: &mut Draft) -> Answer {
    // Redis parses `ZINCRBY` like `ZADD`, so an option name in place of the increment is a syntax error.
    if is_one_of(call.arg(2), &["NX", "XX", "GT", "LT", "CH", "INCR"]) {
        return Err(SYNTAX.into());
    }
    let by = parse_f64(call.arg(2)).ok_or(NOT_A_FLOAT)?;
    raise(draft, call.arg(1), call.arg(3), by, Conditions::default())
}

fn raise(draft: &mut Draft, key: &[u8], member: &[u8], by: f64, asked: Conditions) -> Answer {
    let held = draft.open_key_for_write(key, Kind::Zset)?;
    let now = super::members::score(draft, key, held, member)?;
    let sum = now.map_or(by, |now| now + by);
    // Redis checks for NaN after `NX`, but before `GT` and `LT`.
    if sum.is_nan() && !asked.nx {
        return Err(NO_NUMBER.into());
    }
    if !asked.allow(now, sum) {
        return Ok(Reply::Nil);
    }
    let score = draft.increment_score(key, &with_hash_prefix(member), by)?;
    Ok(Reply::Double(score.ok_or(NO_NUMBER)?))
}
