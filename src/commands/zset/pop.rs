//! Sorted set commands that pop members or select them at random.

use bytes::Bytes;

use super::members::{RankWindow, Scored, shown};
use crate::base::kind::Kind;
use crate::commands::core::call::{Call, int};
use crate::commands::core::errors::{Answer, CommandError, SYNTAX};
use crate::commands::elements::{Draw, draw, drawn, name_of, positive};
use crate::model::{Draft, Fault, KeyReader, View};
use crate::resp::Reply;

pub(crate) fn zpopmin(call: &Call, draft: &mut Draft) -> Answer {
    pop_end(call, draft, false)
}

pub(crate) fn zpopmax(call: &Call, draft: &mut Draft) -> Answer {
    pop_end(call, draft, true)
}

fn pop_end(call: &Call, draft: &mut Draft, max: bool) -> Answer {
    if call.args.len() > 3 {
        return Err(SYNTAX.into());
    }
    let count = call.args.get(2).map(|arg| positive(arg)).transpose()?;
    let popped = pop(draft, call.arg(1), max, count.unwrap_or(1))?.unwrap_or_default();
    Ok(match count {
        Some(_) => shown(popped, true),
        None => Reply::Array(
            popped
                .into_iter()
                .map(Scored::pair)
                .flat_map(|(member, score)| [member, score])
                .collect(),
        ),
    })
}

/// Pops up to `count` members from one end. Returns `None` if the key does not exist.
pub(crate) fn pop(
    draft: &mut Draft,
    key: &[u8],
    max: bool,
    count: u64,
) -> Result<Option<Vec<Scored>>, Fault> {
    let Some(held) = draft.open(key, Kind::Zset)? else {
        return Ok(None);
    };
    let popped = RankWindow::end(max, count).read(draft, key, held)?;
    for Scored { member, .. } in &popped {
        draft.remove_element(key, Kind::Zset, &name_of(member))?;
    }
    Ok(Some(popped))
}

/// The parsed arguments of `ZMPOP`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Popping<'a> {
    /// Members are popped from the first key that exists.
    pub(crate) keys: &'a [Bytes],
    /// Whether to pop the highest scores.
    pub(crate) max: bool,
    /// The maximum number of members to pop.
    pub(crate) count: u64,
}

impl<'a> Popping<'a> {
    /// `numkeys key [key ...] <MIN | MAX> [COUNT count]`, from argument `at` on.
    pub(crate) fn parse(call: &Call<'a>, at: usize) -> Result<Popping<'a>, CommandError> {
        let above_zero = |arg: &Bytes| {
            int(arg)
                .ok()
                .and_then(|n| u64::try_from(n).ok())
                .filter(|n| *n > 0)
        };
        let keys = above_zero(call.arg(at)).ok_or("ERR numkeys should be greater than 0")?;
        let end = usize::try_from(keys)
            .ok()
            .and_then(|keys| keys.checked_add(at + 1))
            .ok_or(SYNTAX)?;
        let keys = call.args.get(at + 1..end).ok_or(SYNTAX)?;
        let mut rest = call.cursor(end);
        let max = if rest.take("MIN") {
            false
        } else if rest.take("MAX") {
            true
        } else {
            return Err(SYNTAX.into());
        };
        let mut count = None;
        if rest.rest().len() > 1 && rest.take("COUNT") {
            count = Some(above_zero(rest.expect()?).ok_or("ERR count should be greater than 0")?);
        }
        rest.finish()?;
        Ok(Popping {
            keys,
            max,
            count: count.unwrap_or(1),
        })
    }

    /// Pops from the first existing key. Returns `None` if no key exists.
    pub(crate) fn run(&self, draft: &mut Draft) -> Result<Option<Reply>, CommandError> {
        for key in self.keys {
            if let Some(popped) = pop(draft, key, self.max, self.count)? {
                let pairs = popped
                    .into_iter()
                    .map(Scored::pair)
                    .map(|(member, score)| Reply::Array(vec![member, score]));
                return Ok(Some(Reply::array([
                    Reply::Bulk(key.clone()),
                    Reply::array(pairs),
                ])));
            }
        }
        Ok(None)
    }
}

/// The name of the keyspace event of `ZMPOP` or `BZMPOP`.
pub(crate) fn popped(call: &Call) -> &'static str {
    let end = call
        .spec
        .keys
        .positions(call.args)
        .last()
        .map_or(0, |last| last + 1);
    if call.arg(end).eq_ignore_ascii_case(b"MAX") {
        "zpopmax"
    } else {
        "zpopmin"
    }
}

pub(crate) fn zmpop(call: &Call, draft: &mut Draft) -> Answer {
    Ok(Popping::parse(call, 1)?
        .run(draft)?
        .unwrap_or(Reply::NilArray))
}

pub(crate) fn zrandmember(call: &Call, view: &mut View) -> Answer {
    let key = call.arg(1);
    let count = call.args.get(2).map(|arg| drawn(arg)).transpose()?;
    let with_scores = match call.args.get(3) {
        Some(word) if call.args.len() == 4 && word.eq_ignore_ascii_case(b"WITHSCORES") => true,
        Some(_) => return Err(SYNTAX.into()),
        None => false,
    };
    if with_scores
        && matches!(count, Some(Draw::Any(n) | Draw::Different(n)) if n > i64::MAX as u64 / 2)
    {
        return Err("ERR value is out of range".into());
    }
    let Some(held) = view.open(key, Kind::Zset)? else {
        return Ok(if count.is_some() {
            Reply::Array(Vec::new())
        } else {
            Reply::Nil
        });
    };
    let now = view.now();
    let found = draw(view, key, held, count.unwrap_or(Draw::Different(1)))?;
    let mut members: Vec<Scored> = found
        .iter()
        .map(|element| Scored::of(element, now))
        .collect();
    Ok(match count {
        None => members
            .pop()
            .map_or(Reply::Nil, |scored| Reply::Bulk(scored.member)),
        Some(_) => shown(members, with_scores),
    })
}
