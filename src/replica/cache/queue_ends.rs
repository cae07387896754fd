//! The queue-end cache.
//!
//! Caches the rows at the ends of collections, so that a pop neither searches the store nor skips
//! over rows popped earlier.
//!
//! A queue deletes rows exactly where the next read starts, and an ordered scan must skip the
//! store's deletion markers until they are compacted. So an unbroken run of rows at each end is
//! cached, and updated with every change. When it is used up, reading continues at its inner bound.
//!
//! In memory only, of collections from which something was removed, and of those the ones used last. Losing them, or
//! beginning without, costs one longer read.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::base::kind::{Kind, Tag};
use crate::model::row::after;
use crate::model::{KeySet, RowKey};

/// Most orders of a region of which ends are remembered.
const KEPT: usize = 64;
/// Rows that are read at once: at first, at most.
const READ: (usize, usize) = (4, 128);
/// Most rows that are remembered of an end.
const LONGEST: usize = 256;

/// Requests for more rows than this go to the store.
pub const FEW: usize = READ.1;

/// The first or last end of a collection's rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueEnd {
    /// Where rows are least.
    First,
    /// Where they are greatest.
    Last,
}

/// Ends of the orders of a region's collections.
#[derive(Debug, Default)]
pub struct QueueEndCache {
    /// By what the keys of their rows begin with.
    known: BTreeMap<Bytes, BothEnds>,
    clock: u64,
}

#[derive(Debug)]
struct BothEnds {
    first: CachedEnd,
    last: CachedEnd,
    used: u64,
}

/// Rows from one end inwards: all there are before `rest`.
#[derive(Debug)]
pub struct CachedEnd {
    side: QueueEnd,
    rows: VecDeque<Bytes>,
    /// The inclusive bound at which uncached rows may begin; for the last end, their exclusive
    /// upper bound. `None` if all rows are cached.
    rest: Option<Bytes>,
    /// Where the order ends on the other side.
    far: Bytes,
    /// How many to read the next time.
    reads: usize,
}

/// Rows of a range from one end of it, and where to go on if there may be more.
pub type Taken = (Vec<Bytes>, Option<Bytes>);

/// What has to be read before anything can be taken: from where to where, and how many rows.
pub type Lacks = (Bytes, Bytes, usize);

impl QueueEndCache {
    /// What is remembered of the end of an order to which `[from, to)` reaches; none if it does not, or nothing is.
    pub fn of(&mut self, side: QueueEnd, from: &[u8], to: &[u8]) -> Option<&mut CachedEnd> {
        if self.known.is_empty() {
            return None;
        }
        self.clock += 1;
        let ends = self.known.get_mut(RowKey::kin(from)?)?;
        ends.used = self.clock;
        let edge = if side == QueueEnd::First {
            &mut ends.first
        } else {
            &mut ends.last
        };
        edge.is_within(from, to).then_some(edge)
    }

    /// The outermost row at an end of an order, whose row keys begin with `kin`, if it is remembered.
    pub fn outermost(&mut self, side: QueueEnd, kin: &[u8]) -> Option<Bytes> {
        let ends = self.known.get_mut(kin)?;
        self.clock += 1;
        ends.used = self.clock;
        let edge = if side == QueueEnd::First {
            &ends.first
        } else {
            &ends.last
        };
        edge.rows.front().cloned()
    }

    /// Records that a row now exists, or no longer does.
    pub fn changed(&mut self, row: &[u8], there: bool) {
        if there && self.known.is_empty() {
            return;
        }
        let Some(kin) = RowKey::kin(row).filter(|kin| is_eaten(kin)) else {
            return;
        };
        match self.known.get_mut(kin) {
            Some(ends) => {
                ends.first.change(row, there);
                ends.last.change(row, there);
            }
            None if there => {}
            None => self.remember(kin),
        }
    }

    /// Takes out the ends of some keys.
    pub fn split_off(&mut self, keys: &KeySet) -> QueueEndCache {
        let all = std::mem::take(&mut self.known).into_iter();
        let (known, others) = all.partition(|(kin, _)| keys.has_row(kin));
        self.known = others;
        QueueEndCache { known, ..*self }
    }

    /// Takes back what was split off.
    pub fn rejoin(&mut self, part: &mut QueueEndCache) {
        self.known.append(&mut part.known);
        self.clock = self.clock.max(part.clock);
        self.keep(KEPT);
    }

    /// Forgets all but the `count` orders that were used last.
    fn keep(&mut self, count: usize) {
        while self.known.len() > count
            && let Some(oldest) = self
                .known
                .iter()
                .min_by_key(|(_, ends)| ends.used)
                .map(|(kin, _)| kin.clone())
        {
            self.known.remove(&oldest);
        }
    }

    fn remember(&mut self, kin: &[u8]) {
        self.keep(KEPT - 1);
        self.clock += 1;
        let Some((kin, end)) = RowKey::kin_of(&Bytes::copy_from_slice(kin)) else {
            return;
        };
        let first = CachedEnd::new(QueueEnd::First, kin.clone(), end.clone());
        let last = CachedEnd::new(QueueEnd::Last, end, kin.clone());
        self.known.insert(
            kin,
            BothEnds {
                first,
                last,
                used: self.clock,
            },
        );
    }
}

/// Whether rows with this prefix are consumed from an end, as opposed to looked up by name.
fn is_eaten(kin: &[u8]) -> bool {
    let tag = kin.last().copied().and_then(Tag::of);
    tag.is_some_and(|tag| [Kind::List.tag(), Kind::Stream.tag(), Tag::ZSET_INDEX].contains(&tag))
}

impl CachedEnd {
    fn new(side: QueueEnd, near: Bytes, far: Bytes) -> CachedEnd {
        CachedEnd {
            side,
            rows: VecDeque::new(),
            rest: Some(near),
            far,
            reads: READ.0,
        }
    }

    /// Whether a row lies nearer to this end than a place does, or at it.
    fn is_before(&self, row: &[u8], place: &[u8]) -> bool {
        match self.side {
            QueueEnd::First => row < place,
            QueueEnd::Last => row >= place,
        }
    }

    /// Whether nothing lies between this end and `[from, to)`.
    fn is_within(&self, from: &[u8], to: &[u8]) -> bool {
        let (first, rest) = (self.rows.front(), self.rest.as_ref());
        match self.side {
            QueueEnd::First => first.or(rest).is_none_or(|row| from <= &row[..]),
            QueueEnd::Last => first.map_or_else(
                || rest.is_none_or(|rest| to >= &rest[..]),
                |row| to > &row[..],
            ),
        }
    }

    /// Up to `limit` rows from this end that lie before `end`, the far end of a range.
    pub fn take(&self, end: &[u8], limit: usize) -> Result<Taken, Lacks> {
        let within = self
            .rows
            .iter()
            .take(limit)
            .take_while(|row| self.is_before(row, end));
        let taken: Vec<Bytes> = within.cloned().collect();
        if taken.len() == limit {
            let more = self.rest.is_some() || self.rows.len() > limit;
            let next = taken.last().filter(|_| more).map(|last| self.inwards(last));
            return Ok((taken, next));
        }
        let is_over = |rest: &Bytes| {
            if self.side == QueueEnd::First {
                rest[..] >= *end
            } else {
                rest[..] <= *end
            }
        };
        match &self.rest {
            Some(rest) if taken.len() == self.rows.len() && !is_over(rest) => {
                let count = self.reads.max(limit - taken.len());
                let rest = rest.clone();
                let far = self.far.clone();
                Err(if self.side == QueueEnd::First {
                    (rest, far, count)
                } else {
                    (far, rest, count)
                })
            }
            _ => Ok((taken, None)),
        }
    }

    /// From where on a range has to be read that begins at this end; none if nothing is there.
    pub fn outermost(&self) -> Option<Bytes> {
        let first = self.rows.front().map(|row| {
            if self.side == QueueEnd::First {
                row.clone()
            } else {
                after(row)
            }
        });
        first.or_else(|| self.rest.clone())
    }

    /// Adds rows that were read, and the new bound of the uncached ones. The row keys keep their
    /// underlying buffers alive.
    pub fn extend(&mut self, rows: impl IntoIterator<Item = Bytes>, rest: Option<Bytes>) {
        self.rows.extend(rows);
        self.rest = rest;
        self.reads = (self.reads * 2).min(READ.1);
    }

    fn change(&mut self, row: &[u8], there: bool) {
        if self
            .rest
            .as_ref()
            .is_some_and(|rest| !self.is_before(row, rest))
        {
            return;
        }
        let side = self.side;
        let place = self.rows.binary_search_by(|known| match side {
            QueueEnd::First => known[..].cmp(row),
            QueueEnd::Last => row.cmp(&known[..]),
        });
        match (place, there) {
            (Ok(at), false) => drop(self.rows.remove(at)),
            (Err(at), true) => self.rows.insert(at, Bytes::copy_from_slice(row)),
            _ => {}
        }
        while self.rows.len() > LONGEST
            && let Some(inmost) = self.rows.pop_back()
        {
            self.rest = Some(if side == QueueEnd::First {
                inmost
            } else {
                after(&inmost)
            });
        }
    }

    /// Where to go on behind a row.
    fn inwards(&self, row: &Bytes) -> Bytes {
        if self.side == QueueEnd::First {
            after(row)
        } else {
            row.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::base::id::Db;

    fn row(key: &[u8], name: &[u8]) -> Bytes {
        RowKey::element(&RowKey::head(Db(0), key), Kind::List.tag(), name)
    }

    fn end_of(kin: &Bytes) -> Bytes {
        RowKey::kin_of(kin).unwrap().1
    }

    /// Takes rows, reading what is lacking as the store would.
    fn take(
        queue_ends: &mut QueueEndCache,
        side: QueueEnd,
        there: &BTreeSet<Bytes>,
        (from, to): (&Bytes, &Bytes),
        limit: usize,
    ) -> Option<Taken> {
        loop {
            let edge = queue_ends.of(side, from, to)?;
            let (from, to, count) =
                match edge.take(if side == QueueEnd::First { to } else { from }, limit) {
                    Ok(taken) => return Some(taken),
                    Err(lacks) => lacks,
                };
            let within = there.range(from..to);
            let read: Vec<Bytes> = match side {
                QueueEnd::First => within.take(count).cloned().collect(),
                QueueEnd::Last => within.rev().take(count).cloned().collect(),
            };
            let rest = read
                .last()
                .filter(|_| read.len() == count)
                .map(|last| edge.inwards(last));
            edge.extend(read, rest);
        }
    }

    proptest! {
        #[test]
        fn what_is_remembered_of_an_end_is_what_is_there(
            changes in proptest::collection::vec((0u8..200, any::<bool>(), 0usize..6, 0u8..=200), 0..200),
            last: bool,
        ) {
            let side = if last { QueueEnd::Last } else { QueueEnd::First };
            let (mut queue_ends, mut there) = (QueueEndCache::default(), BTreeSet::new());
            let kin = row(b"k", b"");
            queue_ends.changed(&row(b"k", &[0]), false);
            for (name, is_there, limit, end) in changes {
                let name = row(b"k", &[name]);
                if is_there { there.insert(name.clone()); } else { there.remove(&name); }
                queue_ends.changed(&name, is_there);
                if limit == 0 {
                    continue;
                }
                let end = row(b"k", &[end]);
                let (from, to) = if last { (end, end_of(&kin)) } else { (kin.clone(), end) };
                let (taken, next) = take(&mut queue_ends, side, &there, (&from, &to), limit).unwrap();
                let within: Vec<Bytes> = there.range(from..to).cloned().collect();
                let expected: Vec<Bytes> = match side {
                    QueueEnd::First => within.iter().take(limit).cloned().collect(),
                    QueueEnd::Last => within.iter().rev().take(limit).cloned().collect(),
                };
                prop_assert_eq!(&taken, &expected);
                prop_assert!(next.is_some() || taken.len() == within.len());
            }
        }
    }

    #[test]
    fn only_what_reaches_to_an_end_is_answered_from_it() {
        let mut queue_ends = QueueEndCache::default();
        let there = (0..9)
            .map(|name| row(b"k", &[name]))
            .collect::<BTreeSet<_>>();
        let (kin, end) = (row(b"k", b""), end_of(&row(b"k", b"")));
        assert!(
            queue_ends.of(QueueEnd::First, &kin, &end).is_none(),
            "nothing was removed yet"
        );
        queue_ends.changed(&row(b"k", &[9]), false);
        let first = take(&mut queue_ends, QueueEnd::First, &there, (&kin, &end), 1).unwrap();
        assert_eq!(
            first,
            (vec![row(b"k", &[0])], Some(after(&row(b"k", &[0]))))
        );
        assert!(
            queue_ends
                .of(QueueEnd::First, &row(b"k", &[1]), &end)
                .is_none()
        );
        assert!(
            queue_ends
                .of(QueueEnd::Last, &kin, &row(b"k", &[8]))
                .is_none()
        );
        assert_eq!(
            take(&mut queue_ends, QueueEnd::Last, &there, (&kin, &end), 1)
                .unwrap()
                .0,
            [row(b"k", &[8])]
        );
    }

    #[test]
    fn the_orders_used_last_are_remembered() {
        let mut queue_ends = QueueEndCache::default();
        for n in 0..100u8 {
            queue_ends.changed(&row(&[n], b"a"), false);
            queue_ends.changed(&row(b"hot", b"a"), false);
            assert!(
                queue_ends
                    .of(QueueEnd::First, &row(b"hot", b""), &row(b"hot", b"z"))
                    .is_some()
            );
        }
        assert_eq!(queue_ends.known.len(), KEPT);
    }
}
