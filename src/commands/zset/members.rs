//! Sorted set primitives: score lookup, ordered range reads, and replacing a whole set.

use bytes::Bytes;

use crate::core::errors::{Answer, CommandError};
use crate::elements::find_member;
use crate::elements::listed::{Listed, Shown};
pub(crate) use crate::elements::scored::Scored;
pub use crate::elements::scored::place_at;
pub use crate::elements::scored::score_of;
use redynamo_base::kind::{Kind, RowTag};
use redynamo_model::key_reader::{CollectionInfo, ElementRange, MAX_ROWS_SCANNED_FROM_END};
use redynamo_model::name::hashed_name;
use redynamo_model::score::normalize_zero;
use redynamo_model::value_scan::ValueScan;
use redynamo_model::{Draft, Element, Fault, KeyReader, View};
use redynamo_resp::{Long, Protocol, Reply, ReplyShape};

/// Returns the score of a sorted set member.
pub fn score(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: Option<CollectionInfo>,
    member: &[u8],
) -> Result<Option<f64>, Fault> {
    Ok(find_member(reader, key, held, member)?.map(|element| score_of(&element, reader.now())))
}

/// A lazy, ordered iterator over rows.
type Elements = Box<dyn Iterator<Item = Result<Element, Fault>> + Send>;

/// A range of the score index, with a direction, offset and limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RankWindow {
    /// The inclusive lower bound in the score index.
    pub(crate) from: Bytes,
    /// The exclusive upper bound; `None` for unbounded.
    pub(crate) to: Option<Bytes>,
    /// Whether to read in descending order.
    pub(crate) back: bool,
    pub(crate) skip: u64,
    /// The maximum number of members to return.
    pub(crate) take: u64,
}

impl RankWindow {
    /// Selects the `take` lowest members, or the highest if `back` is set.
    pub(crate) fn end(back: bool, take: u64) -> RankWindow {
        RankWindow {
            from: Bytes::new(),
            to: None,
            back,
            skip: 0,
            take,
        }
    }

    /// Returns the members in the requested order.
    pub(crate) fn read(
        mut self,
        reader: &mut impl KeyReader,
        key: &[u8],
        held: CollectionInfo,
    ) -> Result<Vec<Scored>, Fault> {
        if !self.is_empty() && self.jump(reader, key, held)? {
            let listed = Listed::read(reader, self.scan(key, held), self.skip, self.take)?;
            return Ok(members_of(listed));
        }
        Ok(Vec::new())
    }

    fn is_empty(&self) -> bool {
        self.take == 0 || self.to.as_ref().is_some_and(|to| *to <= self.from)
    }

    fn scan<'a>(&'a self, key: &'a [u8], held: CollectionInfo) -> ValueScan<'a> {
        ValueScan {
            tag: RowTag::ZSET_INDEX,
            span: ElementRange::new(&self.from, self.to.as_deref()),
            is_descending: self.back,
            ..ValueScan::of(key, held)
        }
    }

    /// Returns the members as a reply, which is streamed if large.
    pub(crate) fn show(
        self,
        view: &mut View,
        key: &[u8],
        held: CollectionInfo,
        with_scores: bool,
    ) -> Answer {
        let mut window = self.clone();
        if self.is_empty() || !window.jump(view, key, held)? {
            return Ok(shown(&[], with_scores, view.protocol));
        }
        let is_whole = self.from.is_empty() && self.to.is_none();
        let count = held.count.saturating_sub(self.skip).min(self.take);
        match Listed::read_for_reply(view, window.scan(key, held), (window.skip, count), is_whole)?
        {
            Some(listed) if with_scores => Ok(shown(&members_of(listed), true, view.protocol)),
            // A score takes as many bytes of a name as a hash does.
            Some(listed) => Ok(listed.into_reply(ReplyShape::Array, Shown::Members, view.protocol)),
            None => self.long(view, key, held, with_scores),
        }
    }

    fn long(
        mut self,
        view: &mut View,
        key: &[u8],
        held: CollectionInfo,
        with_scores: bool,
    ) -> Answer {
        let is_whole = self.from.is_empty() && self.to.is_none();
        let known = held.count.saturating_sub(self.skip).min(self.take);
        self.jump(view, key, held)?;
        let (shape, each) = if with_scores {
            (ReplyShape::Pairs, 2)
        } else {
            (ReplyShape::Array, 1)
        };
        let items = self.scroll(view, key, held)?.flat_map(move |element| {
            let (member, score) = match element {
                Ok(element) => Scored::indexed(&element.name).pair(),
                Err(fault) => (CommandError::from(fault).into_reply(), Reply::Nil),
            };
            [member, score].into_iter().take(each)
        });
        Ok(Reply::Long(if is_whole {
            Long::new(shape, known * each as u64, items)
        } else {
            // The reply must begin with its length. Scan the range to count it, because building the rank counts of the whole
            // sorted set could take longer.
            let counted = self.scroll(view, key, held)?;
            Long::counted(
                shape,
                // The count deliberately includes a read error as an item. Otherwise the streamed reply would end just before the
                // error and appear complete.
                move || counted.count() as u64 * each as u64,
                items,
            )
        }))
    }

    /// Returns a snapshot iterator over the members' index rows.
    fn scroll(&self, view: &mut View, key: &[u8], held: CollectionInfo) -> Result<Elements, Fault> {
        let span = ElementRange::new(&self.from, self.to.as_deref());
        let rows: Elements = if self.back {
            Box::new(view.iter_elements_rev(key, held, RowTag::ZSET_INDEX, span)?)
        } else {
            Box::new(view.iter_elements(key, held, RowTag::ZSET_INDEX, span)?)
        };
        let skip = self.skip as usize;
        let take = usize::try_from(self.take).unwrap_or(usize::MAX);
        // Skip the first `skip` rows, but pass on any read error among them. Discarding the error would silently return the wrong
        // members.
        let wanted =
            move |(at, row): (usize, Result<_, Fault>)| (at >= skip || row.is_err()).then_some(row);
        Ok(Box::new(rows.enumerate().filter_map(wanted).take(take)))
    }

    /// Applies a large offset with a rank lookup instead of a scan. Returns false if the offset is past the range.
    fn jump(
        &mut self,
        reader: &mut impl KeyReader,
        key: &[u8],
        held: CollectionInfo,
    ) -> Result<bool, Fault> {
        if self.skip <= MAX_ROWS_SCANNED_FROM_END {
            return Ok(true);
        }
        let mut rank_of =
            |place: &Bytes| reader.rank_of_element(key, held, RowTag::ZSET_INDEX, place);
        let rank = match (&self.to, self.back) {
            (_, false) => Some(rank_of(&self.from)?.saturating_add(self.skip)),
            (None, true) => held.count.checked_sub(self.skip.saturating_add(1)),
            (Some(to), true) => rank_of(to)?.checked_sub(self.skip.saturating_add(1)),
        };
        let Some(rank) = rank else { return Ok(false) };
        let Some(place) = reader.element_name_at_rank(key, held, RowTag::ZSET_INDEX, rank)? else {
            return Ok(false);
        };
        self.skip = 0;
        let within = place >= self.from && self.to.as_ref().is_none_or(|to| place < *to);
        if self.back {
            // Append a zero byte, so that the exclusive bound includes this member.
            self.to = Some([&place[..], &[0]].concat().into());
        } else {
            self.from = place;
        }
        Ok(within)
    }
}

fn members_of(index_rows: Listed) -> Vec<Scored> {
    index_rows
        .into_names()
        .map(|it| Scored::indexed(&it))
        .collect()
}

/// Replaces the key's value with a sorted set. Replies with the number of members.
pub(crate) fn replace(draft: &mut Draft, key: &[u8], members: &[Scored]) -> Result<Reply, Fault> {
    draft.remove(key)?;
    if !members.is_empty() {
        draft.open_key_for_write(key, Kind::Zset)?;
    }
    let stored = |it: &Scored| {
        (
            hashed_name(&it.member),
            normalize_zero(it.score).to_be_bytes(),
        )
    };
    let keep = |score: [u8; 8]| Bytes::copy_from_slice(&score);
    draft.put_elements((key, Kind::Zset), members.iter().map(stored), keep)?;
    Ok(Reply::Int(members.len() as i64))
}

/// Builds a reply that lists the members, with or without their scores.
pub(crate) fn shown(members: &[Scored], with_scores: bool, protocol: Option<Protocol>) -> Reply {
    let member = |it: &Scored| Reply::Bulk(it.member.clone());
    if with_scores {
        let pairs = members
            .iter()
            .flat_map(|it| [member(it), Reply::Double(it.score)]);
        ReplyShape::Pairs.write(protocol, pairs)
    } else {
        ReplyShape::Array.write(protocol, members.iter().map(member))
    }
}
