//! Sorted set range queries by rank, score or lexical order, with optional reversal and `LIMIT`.

use bytes::Bytes;

use super::members::{RankWindow, Scored, place_at, replace, shown};
use crate::core::call::{Call, int};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::elements::{READ_AT_ONCE, index_range, with_hash_prefix};
use redynamo_base::kind::{Kind, RowTag};
use redynamo_base::num::parse_loose_f64;
use redynamo_model::key_reader::{CollectionInfo, ElementRange};
use redynamo_model::score::to_sort_key;
use redynamo_model::{Draft, Fault, KeyReader, View};
use redynamo_resp::Reply;

/// Whether a sorted set range is given by rank, by score or in lexical order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum By {
    Rank,
    Score,
    /// Lexical order (`BYLEX`).
    Member,
}

/// The bounds of a range query.
#[derive(Debug, Clone, PartialEq)]
pub enum Range {
    /// An inclusive range of ranks. Negative ranks count from the end.
    Rank(i64, i64),
    /// A half-open range of scores, in their order-preserving integer encoding.
    Score(u64, u64),
    /// A lexical range.
    Member(RangeBound, RangeBound),
}

/// A bound of a lexical range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RangeBound {
    /// `-`: before all members.
    First,
    /// `+`: after all members.
    Last,
    /// `[member`: an inclusive bound.
    At(Bytes),
    /// `(member`: an exclusive bound.
    Beyond(Bytes),
}

impl RangeBound {
    fn parse(arg: &Bytes) -> Option<RangeBound> {
        match arg.as_ref() {
            b"-" => Some(RangeBound::First),
            b"+" => Some(RangeBound::Last),
            [b'[', ..] => Some(RangeBound::At(arg.slice(1..))),
            [b'(', ..] => Some(RangeBound::Beyond(arg.slice(1..))),
            _ => None,
        }
    }

    /// Returns whether `member` satisfies this bound as a lower bound.
    fn begins_before(&self, member: &[u8]) -> bool {
        match self {
            RangeBound::First => true,
            RangeBound::Last => false,
            RangeBound::At(edge) => member >= &edge[..],
            RangeBound::Beyond(edge) => member > &edge[..],
        }
    }

    /// Returns whether `member` satisfies this bound as an upper bound.
    fn ends_behind(&self, member: &[u8]) -> bool {
        match self {
            RangeBound::First => false,
            RangeBound::Last => true,
            RangeBound::At(edge) => member <= &edge[..],
            RangeBound::Beyond(edge) => member < &edge[..],
        }
    }

    /// Converts a lexical bound to the inclusive start or exclusive end key in the score index. `at` is the encoded score, and
    /// `stored` gives the name under which an index row is stored.
    fn place(&self, at: u64, is_end: bool, stored: impl Fn(Bytes) -> Bytes) -> Bytes {
        let behind = |edge: &[u8]| Bytes::from([&stored(place_at(at, edge))[..], b"\0"].concat());
        match self {
            RangeBound::First => place_at(at, b""),
            RangeBound::Last => place_at(at + 1, b""),
            RangeBound::At(edge) if is_end => behind(edge),
            RangeBound::Beyond(edge) if !is_end => behind(edge),
            RangeBound::At(edge) | RangeBound::Beyond(edge) => stored(place_at(at, edge)),
        }
    }
}

impl Range {
    /// Parses a range from its lower and upper bounds.
    pub fn parse(by: By, low: &Bytes, high: &Bytes) -> Result<Range, CommandError> {
        match by {
            By::Rank => Ok(Range::Rank(int(low)?, int(high)?)),
            By::Score => {
                let (low, high) = score_edge(low)
                    .zip(score_edge(high))
                    .ok_or("ERR min or max is not a float")?;
                Ok(Range::Score(
                    to_sort_key(low.0) + u64::from(low.1),
                    to_sort_key(high.0) + u64::from(!high.1),
                ))
            }
            By::Member => {
                let edges = RangeBound::parse(low).zip(RangeBound::parse(high));
                let (low, high) = edges.ok_or("ERR min or max not valid string range item")?;
                Ok(Range::Member(low, high))
            }
        }
    }

    /// Returns the members in the range. `limit` is (offset, count); a negative count means all.
    pub fn read(
        &self,
        reader: &mut impl KeyReader,
        key: &[u8],
        held: CollectionInfo,
        back: bool,
        limit: (i64, i64),
    ) -> Result<Vec<Scored>, Fault> {
        if let Some(window) = self.window(reader, key, held, back, limit)? {
            return window.read(reader, key, held);
        }
        let members = self.listed(reader, key, held, back)?.into_iter();
        let (skip, take) = left_of(limit);
        let take = usize::try_from(take).unwrap_or(usize::MAX);
        Ok(members.skip(skip as usize).take(take).collect())
    }

    /// Converts the range to a window of the score index. Returns `None` for a lexical range over members with different scores.
    fn window(
        &self,
        reader: &mut impl KeyReader,
        key: &[u8],
        held: CollectionInfo,
        back: bool,
        limit: (i64, i64),
    ) -> Result<Option<RankWindow>, Fault> {
        let (skip, take) = left_of(limit);
        Ok(match self {
            Range::Rank(first, last) => {
                let (skip, take) = index_range(*first, *last, held.count);
                Some(RankWindow {
                    skip,
                    ..RankWindow::end(back, take)
                })
            }
            _ if skip >= held.count => Some(RankWindow::end(back, 0)),
            _ => self
                .places(reader, key, held)?
                .map(|(from, to)| RankWindow {
                    from,
                    to: Some(to),
                    back,
                    skip,
                    take,
                }),
        })
    }

    /// Counts the members in the range.
    pub fn count(
        &self,
        reader: &mut impl KeyReader,
        key: &[u8],
        held: CollectionInfo,
    ) -> Result<u64, Fault> {
        match self.places(reader, key, held)? {
            Some((from, to)) if from >= to => Ok(0),
            Some((from, to)) => {
                let span = ElementRange::new(&from, Some(&to));
                reader.count_in_range(key, held, RowTag::ZSET_INDEX, span)
            }
            None => Ok(self.listed(reader, key, held, false)?.len() as u64),
        }
    }

    /// The half-open range of index rows; `None` for a lexical range over members with different
    /// scores, which are not in lexical order.
    fn places(
        &self,
        reader: &mut impl KeyReader,
        key: &[u8],
        held: CollectionInfo,
    ) -> Result<Option<(Bytes, Bytes)>, Fault> {
        let (low, high) = match self {
            Range::Member(low, high) => (low, high),
            Range::Score(from, to) => return Ok(Some((place_at(*from, b""), place_at(*to, b"")))),
            Range::Rank(..) => return Ok(None),
        };
        let mut end = |back| {
            let member = RankWindow::end(back, 1).read(reader, key, held)?.pop();
            Ok::<_, Fault>(member.map(|scored| to_sort_key(scored.score)))
        };
        let (first, last) = (end(false)?, end(true)?);
        let at = first.filter(|_| first == last);
        let stored = |place| reader.stored_element_name(key, RowTag::ZSET_INDEX, place);
        Ok(at.map(|at| (low.place(at, false, stored), high.place(at, true, stored))))
    }

    /// A lexical range over members with different scores. Redis leaves the result unspecified.
    /// This copies what it does for a small sorted set: start at the first member that meets the
    /// starting bound, and stop at the first outside the range.
    fn listed(
        &self,
        reader: &mut impl KeyReader,
        key: &[u8],
        held: CollectionInfo,
        back: bool,
    ) -> Result<Vec<Scored>, Fault> {
        let Range::Member(low, high) = self else {
            return Ok(Vec::new());
        };
        let all = RankWindow::end(back, u64::MAX).read(reader, key, held)?;
        let (first, last) = if back {
            (all.last(), all.first())
        } else {
            (all.first(), all.last())
        };
        let within = first.is_some_and(|first| high.ends_behind(&first.member))
            && last.is_some_and(|last| low.begins_before(&last.member));
        let above = |scored: &Scored| low.begins_before(&scored.member);
        let below = |scored: &Scored| high.ends_behind(&scored.member);
        let from_first = all
            .into_iter()
            .filter(|_| within)
            .skip_while(|one| !(if back { below(one) } else { above(one) }));
        Ok(from_first
            .take_while(|one| if back { above(one) } else { below(one) })
            .collect())
    }
}

/// Converts `LIMIT offset count` to (skip, take). A negative offset skips everything, and a negative count takes everything.
fn left_of((offset, count): (i64, i64)) -> (u64, u64) {
    (
        u64::try_from(offset).unwrap_or(u64::MAX),
        u64::try_from(count).unwrap_or(u64::MAX),
    )
}

/// Parses a score bound, and returns whether it is exclusive.
fn score_edge(arg: &Bytes) -> Option<(f64, bool)> {
    match arg.as_ref() {
        [b'(', rest @ ..] => parse_loose_f64(rest).map(|score| (score, true)),
        arg => parse_loose_f64(arg).map(|score| (score, false)),
    }
}

/// The parsed arguments of `ZRANGE` and related commands.
pub(crate) struct Asked {
    range: Range,
    back: bool,
    limit: (i64, i64),
    with_scores: bool,
}

impl Asked {
    /// Parses the range and options after the key at position `at`. `own` is the range type and direction that the command's name
    /// implies, as in `ZREVRANGEBYSCORE`. `stores` is set for `ZRANGESTORE`, which always keeps the scores and rejects
    /// `WITHSCORES`.
    fn parse(
        call: &Call,
        at: usize,
        own: Option<(By, bool)>,
        stores: bool,
    ) -> Result<Asked, CommandError> {
        let (mut by, mut back) = own.map_or((None, false), |(by, back)| (Some(by), back));
        let mut limit = (0, -1);
        let mut with_scores = false;
        let mut rest = call.cursor(at + 3);
        while !rest.rest().is_empty() {
            if !stores && rest.take("WITHSCORES") {
                with_scores = true;
            } else if rest.rest().len() > 2 && rest.take("LIMIT") {
                limit = (rest.expect_int()?, rest.expect_int()?);
            } else if own.is_none() && !back && rest.take("REV") {
                back = true;
            } else if by.is_none() && rest.take("BYLEX") {
                by = Some(By::Member);
            } else if by.is_none() && rest.take("BYSCORE") {
                by = Some(By::Score);
            } else {
                return Err(SYNTAX.into());
            }
        }
        let by = by.unwrap_or(By::Rank);
        if limit.1 != -1 && by == By::Rank {
            return Err("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX".into());
        }
        if with_scores && by == By::Member {
            return Err(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX".into(),
            );
        }
        let (mut low, mut high) = (call.arg(at + 1), call.arg(at + 2));
        if back && by != By::Rank {
            std::mem::swap(&mut low, &mut high);
        }
        Ok(Asked {
            range: Range::parse(by, low, high)?,
            back,
            limit,
            with_scores,
        })
    }

    fn read(&self, reader: &mut impl KeyReader, key: &[u8]) -> Result<Vec<Scored>, CommandError> {
        let Some(held) = reader.open_collection(key, Kind::Zset)? else {
            return Ok(Vec::new());
        };
        Ok(self.range.read(reader, key, held, self.back, self.limit)?)
    }
}

pub(super) fn show(call: &Call, view: &mut View, own: Option<(By, bool)>) -> Answer {
    let (asked, key) = (Asked::parse(call, 1, own, false)?, call.arg(1));

    if let Some(held) = view
        .open_collection(key, Kind::Zset)?
        .filter(|held| held.count > READ_AT_ONCE)
        && let Some(window) = asked
            .range
            .window(view, key, held, asked.back, asked.limit)?
    {
        return window.show(view, key, held, asked.with_scores);
    }
    Ok(shown(
        &asked.read(view, key)?,
        asked.with_scores,
        view.protocol,
    ))
}

pub(crate) fn zrangestore(call: &Call, draft: &mut Draft) -> Answer {
    let members = Asked::parse(call, 2, None, true)?.read(draft, call.arg(2))?;
    Ok(replace(draft, call.arg(1), &members)?)
}

pub(super) fn count(call: &Call, view: &mut View, by: By) -> Answer {
    let range = Range::parse(by, call.arg(2), call.arg(3))?;
    let held = view.open_collection(call.arg(1), Kind::Zset)?;
    let count = held.map_or(Ok(0), |held| range.count(view, call.arg(1), held))?;
    Ok(Reply::Int(count as i64))
}

pub(super) fn remove(call: &Call, draft: &mut Draft, by: By) -> Answer {
    let (key, range) = (call.arg(1), Range::parse(by, call.arg(2), call.arg(3))?);
    let Some(held) = draft.open_collection(key, Kind::Zset)? else {
        return Ok(Reply::Int(0));
    };
    let going = range.read(draft, key, held, false, (0, -1))?;
    for Scored { member, .. } in &going {
        draft.remove_element(key, Kind::Zset, &with_hash_prefix(member))?;
    }
    Ok(Reply::Int(going.len() as i64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rank_ranges_accept_negative_indexes_and_are_clamped() {
        for (first, last, count, expected) in [
            (0, -1, 5, (0, 5)),
            (-2, 100, 5, (3, 2)),
            (-100, 0, 5, (0, 1)),
            (3, 1, 5, (0, 0)),
            (5, 9, 5, (0, 0)),
            (0, -6, 5, (0, 0)),
            (i64::MIN, i64::MAX, 1, (0, 1)),
        ] {
            assert_eq!(
                index_range(first, last, count),
                expected,
                "{first} {last} of {count}"
            );
        }
    }

    #[test]
    fn score_bounds_parse_to_half_open_index_ranges() {
        let range = |low: &'static str, high: &'static str| {
            Range::parse(By::Score, &low.into(), &high.into())
        };
        assert_eq!(
            range("1", "1"),
            Ok(Range::Score(to_sort_key(1.0), to_sort_key(1.0) + 1))
        );
        assert_eq!(
            range("(1", "(+inf"),
            Ok(Range::Score(
                to_sort_key(1.0) + 1,
                to_sort_key(f64::INFINITY)
            ))
        );
        assert!(range("1", "nan").is_err() && range("1x", "2").is_err());
    }
}
