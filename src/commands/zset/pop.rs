//! Sorted set commands that pop members or select them at random.

use bytes::Bytes;

use super::members::{RankWindow, Scored, shown};
use crate::core::call::Call;
use crate::core::errors::{Answer, CommandError};
use crate::elements::{parse_mpop, positive, random_members, with_hash_prefix};
use redynamo_base::kind::Kind;
use redynamo_model::{Draft, Fault, KeyReader, View};
use redynamo_resp::Reply;

pub(super) fn pop_end(call: &Call, draft: &mut Draft, max: bool) -> Answer {
    call.cursor(3).finish()?;
    let count = call.args.get(2).map(|arg| positive(arg)).transpose()?;
    let popped = pop(draft, call.arg(1), max, count.unwrap_or(1))?.unwrap_or_default();
    Ok(match count {
        Some(_) => shown(&popped, true, None),
        None => Reply::array(popped.into_iter().flat_map(member_and_score)),
    })
}

/// Pops up to `count` members from one end. Returns `None` if the key does not exist.
pub(crate) fn pop(
    draft: &mut Draft,
    key: &[u8],
    max: bool,
    count: u64,
) -> Result<Option<Vec<Scored>>, Fault> {
    let Some(held) = draft.open_collection(key, Kind::Zset)? else {
        return Ok(None);
    };
    let popped = RankWindow::end(max, count).read(draft, key, held)?;
    for Scored { member, .. } in &popped {
        draft.remove_element(key, Kind::Zset, &with_hash_prefix(member))?;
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
    /// Parses `numkeys key [key ...] <MIN | MAX> [COUNT count]`, starting at argument `at`.
    pub(crate) fn parse(call: &Call<'a>, at: usize) -> Result<Popping<'a>, CommandError> {
        let (keys, max, count) = parse_mpop(call, at, [("MIN", false), ("MAX", true)])?;
        Ok(Popping { keys, max, count })
    }

    /// Pops from the first existing key. Replies nil if no key exists.
    pub(crate) fn run(&self, draft: &mut Draft) -> Answer {
        for key in self.keys {
            if let Some(popped) = pop(draft, key, self.max, self.count)? {
                let pairs = popped.into_iter().map(member_and_score);
                let pairs = Reply::array(pairs.map(Reply::array));
                return Ok(Reply::array([Reply::Bulk(key.clone()), pairs]));
            }
        }
        Ok(Reply::NilArray)
    }
}

fn member_and_score(scored: Scored) -> [Reply; 2] {
    scored.pair().into()
}

pub(crate) fn zmpop(call: &Call, draft: &mut Draft) -> Answer {
    Popping::parse(call, 1)?.run(draft)
}

pub(crate) fn zrandmember(call: &Call, view: &mut View) -> Answer {
    random_members(call, view, Kind::Zset, "WITHSCORES", |element, now| {
        Reply::Double(super::score_of(element, now))
    })
}
