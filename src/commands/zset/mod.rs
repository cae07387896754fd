//! Sorted set commands. Each member has a row with its score, and an index row ordered by score.
//!
//! A score consists of a base value from `ZADD` and mergeable increments from `ZINCRBY`: see [`redynamo_causality::score`].

mod add;
mod algebra;
mod blocking;
mod members;
mod pop;
mod range;
mod table;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use smallvec::SmallVec;

use super::core::call::Call;
use super::core::errors::{Answer, SYNTAX, wrong_arity};
use super::core::notify::EventNames;
use super::elements::scan;
use crate::core::call::int_reply;
use redynamo_base::kind::{Kind, RowTag};
use redynamo_base::num::{format_17, format_f64};
use redynamo_model::{Fault, KeyReader, KeyTransition, View};
use redynamo_resp::Reply;

pub(crate) use add::{Conditions, add};
pub use members::place_at;
pub use members::score;
pub use members::score_of;
pub(crate) use members::{RankWindow, Scored, replace};
pub use table::TABLE;

fn zscore(call: &Call, view: &mut View) -> Answer {
    let held = view.open_collection(call.arg(1), Kind::Zset)?;
    Ok(score(view, call.arg(1), held, call.arg(2))?.map_or(Reply::Nil, Reply::Double))
}

fn zmscore(call: &Call, view: &mut View) -> Answer {
    let held = view.open_collection(call.arg(1), Kind::Zset)?;
    let members = call.args.get(2..).unwrap_or_default().iter();
    let scores = members.map(|member| {
        Ok(score(view, call.arg(1), held, member)?.map_or(Reply::Nil, Reply::Double))
    });
    Ok(Reply::Array(scores.collect::<Result<_, Fault>>()?))
}

fn zrank(call: &Call, view: &mut View) -> Answer {
    rank(call, view, false)
}

fn zrevrank(call: &Call, view: &mut View) -> Answer {
    rank(call, view, true)
}

fn rank(call: &Call, view: &mut View, back: bool) -> Answer {
    let (key, member) = (call.arg(1), call.arg(2));
    let with_score = match call.args.get(3..).unwrap_or_default() {
        [] => false,
        [word] if word.eq_ignore_ascii_case(b"WITHSCORE") => true,
        [_] => return Err(SYNTAX.into()),
        _ => return Err(wrong_arity(&call.spec.full_name())),
    };
    let held = view.open_collection(key, Kind::Zset)?;
    let Some((held, score)) = held.zip(score(view, key, held, member)?) else {
        return Ok(if with_score {
            Reply::NilArray
        } else {
            Reply::Nil
        });
    };
    let member = member.clone();
    let place = view.stored_element_name(key, RowTag::ZSET_INDEX, Scored { member, score }.place());
    let before = view.rank_of_element(key, held, RowTag::ZSET_INDEX, &place)?;
    let rank = if back {
        held.count.saturating_sub(before + 1)
    } else {
        before
    };
    let rank = int_reply(rank);
    Ok(if with_score {
        Reply::Array(vec![rank, Reply::Double(score)])
    } else {
        rank
    })
}

fn zscan(call: &Call, view: &mut View) -> Answer {
    scan(call, view, Kind::Zset, |element, now, is_small| {
        let Scored { member, score } = Scored::of(element, now);
        // Redis' `ZSCAN` prints the scores of large sorted sets with 17 digits, unlike other commands.
        let text = if is_small {
            Bytes::copy_from_slice(format_f64(score).as_bytes())
        } else {
            format_17(score).into()
        };
        vec![Reply::Bulk(member), Reply::Bulk(text)]
    })
}

fn add_events(call: &Call, _: &KeyTransition, _: u64) -> EventNames {
    let increments = Conditions::parse(&mut call.cursor(2)).increment;
    SmallVec::from([if increments { "zincr" } else { "zadd" }])
}

fn mpop_events(call: &Call, _: &KeyTransition, _: u64) -> EventNames {
    let is_max = call.arg_after_keys().eq_ignore_ascii_case(b"MAX");
    SmallVec::from([if is_max { "zpopmax" } else { "zpopmin" }])
}
