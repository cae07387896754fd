//! Range reads of a key's rows: from the queue-end cache, or else from the store with pending rows
//! laid over it.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;

use super::{AT_ONCE, RegionRows, decode, without_hidden};
use crate::causality::Cell;
use crate::model::look::RowPage;
use crate::model::row::after;
use crate::model::view::CellScroll;
use crate::model::{Fault, RowKey};
use crate::replica::cache::queue_ends::{FEW, QueueEnd};
use crate::storage::{Space, StoreError, Ticket};

impl RegionRows<'_> {
    /// Rows of a range from one of its ends on, without what clears hide.
    pub(super) fn page(
        &self,
        side: QueueEnd,
        from: &Bytes,
        to: &Bytes,
        limit: usize,
    ) -> Result<RowPage, Fault> {
        self.state.check_fence(from)?;
        let head = RowKey::head_of(from).ok_or_else(|| Fault::Store("a range of no key".into()))?;
        let head = self.cache.load(self.store, &head)?;
        let rows = match self.near_end(side, from, to, limit)? {
            Near::Rows(rows, next) => {
                let cells = rows
                    .into_iter()
                    .map(|row| self.cache.load(self.store, &row).map(|cell| (row, cell)));
                (cells.collect::<Result<_, _>>()?, next)
            }
            Near::Range(from, to) => self.stored(side, &from, &to, limit)?,
        };
        Ok(self.shown(&head, rows))
    }

    /// What is remembered of the end of an order at which a range begins; else where it has to be read.
    fn near_end(
        &self,
        side: QueueEnd,
        from: &Bytes,
        to: &Bytes,
        limit: usize,
    ) -> Result<Near, Fault> {
        let mut queue_ends = self.state.queue_ends.borrow_mut();
        // After a failed commit the cache may hold uncommitted rows, which must not be served.
        let known = if self.cache.committer.has_failed() {
            None
        } else {
            queue_ends.of(side, from, to)
        };
        let Some(edge) = known else {
            return Ok(Near::Range(from.clone(), to.clone()));
        };
        let end = if side == QueueEnd::First { to } else { from };
        let few = limit <= FEW;
        let (rows, next) = loop {
            match edge.take(end, if few { limit } else { 1 }) {
                Ok(taken) => break taken,
                Err((from, to, count)) => {
                    let (rows, rest) = self.names(side, &from, &to, count)?;
                    // They are about to be taken one after the other.
                    for some in rows.chunks(AT_ONCE) {
                        self.cache
                            .look_at(some.iter().map(|row| self.cache.hash(row)));
                    }
                    edge.extend(rows, rest);
                }
            }
        };
        Ok(match (edge.outermost(), side) {
            (Some(first), QueueEnd::First) if !few => Near::Range(first, to.clone()),
            (Some(behind), QueueEnd::Last) if !few => Near::Range(from.clone(), behind),
            _ => Near::Rows(rows, next),
        })
    }

    /// Rows of a range, hidden ones among them: of those that are stored the first `limit` from one of its ends on, and
    /// where to go on if there may be more.
    pub(super) fn stored(
        &self,
        side: QueueEnd,
        from: &Bytes,
        to: &Bytes,
        limit: usize,
    ) -> Result<RowPage, Fault> {
        let (stored, next) = self.raw(side, from, to, limit)?;
        let (start, end) = bounds(side, from, to, &next);
        let mut pending = self
            .state
            .pending
            .borrow_mut()
            .range(start, end, self.latest());
        if side == QueueEnd::Last {
            pending.reverse();
        }
        let rows = lay_over(
            stored.into_iter().map(Ok),
            pending.into_iter(),
            |cell| cell,
            side == QueueEnd::Last,
        );
        let rows = rows.collect::<Result<_, _>>()?;
        Ok((rows, next))
    }

    /// Like `stored`, but returns only row keys. They are copies, so they keep nothing else in
    /// memory.
    fn names(
        &self,
        side: QueueEnd,
        from: &Bytes,
        to: &Bytes,
        limit: usize,
    ) -> Result<(Vec<Bytes>, Option<Bytes>), Fault> {
        let (stored, next) = self.raw(side, from, to, limit)?;
        let (start, end) = bounds(side, from, to, &next);
        let names = stored
            .iter()
            .map(|(row, _)| row)
            .filter(|row| !RowKey::is_head(row));
        let mut names: Vec<Bytes> = names.map(|row| Bytes::copy_from_slice(row)).collect();
        if side == QueueEnd::Last {
            names.reverse();
        }
        for (row, cell) in self
            .state
            .pending
            .borrow_mut()
            .range(start, end, self.latest())
        {
            match (names.binary_search(&row), cell) {
                (Ok(at), None) => drop(names.remove(at)),
                (Err(at), Some(_)) => names.insert(at, Bytes::copy_from_slice(&row)),
                _ => {}
            }
        }
        if side == QueueEnd::Last {
            names.reverse();
        }
        Ok((names, next))
    }

    /// Rows as the store has them. To be called before a look at what is pending: what is committed in between is in both.
    fn raw(
        &self,
        side: QueueEnd,
        from: &Bytes,
        to: &Bytes,
        limit: usize,
    ) -> Result<RawPage, Fault> {
        let stored = match side {
            QueueEnd::First => self.store.range(Space::Data, from, to, limit),
            QueueEnd::Last => self.store.range_back(Space::Data, from, to, limit),
        };
        let stored = stored.map_err(|error| Fault::Store(error.to_string()))?;
        let last = stored
            .last()
            .filter(|_| stored.len() >= limit)
            .map(|(row, _)| row);
        let next = last.map(|row| {
            if side == QueueEnd::First {
                after(row)
            } else {
                Bytes::copy_from_slice(row)
            }
        });
        Ok((stored, next))
    }

    /// Rows of the key of `head` without what clears hide.
    pub(super) fn shown(&self, head: &Cell, (mut rows, next): RowPage) -> RowPage {
        let hides = head.hides();
        if hides.is_some() || self.state.clear.is_some() {
            for (_, cell) in &mut rows {
                let left = without_hidden(std::mem::take(cell), self.state.clear.as_ref());
                *cell = without_hidden(left, hides.as_deref());
            }
        }
        rows.retain(|(_, cell)| !cell.is_empty());
        (rows, next)
    }

    pub(super) fn scrolled(
        &self,
        from: &Bytes,
        to: &Bytes,
        back: bool,
    ) -> Result<CellScroll, Fault> {
        self.state.check_fence(from)?;
        let head = RowKey::head_of(from).ok_or_else(|| Fault::Store("a range of no key".into()))?;
        let head = self.cache.load(self.store, &head)?;
        let stored = if back {
            self.store.scroll_back(Space::Data, from, to)
        } else {
            self.store.scroll(Space::Data, from, to)
        };
        let mut pending = self
            .state
            .pending
            .borrow_mut()
            .range(from, to, self.latest());
        if back {
            pending.reverse();
        }
        let clear = self.state.clear.clone();
        let hides = head.hides().map(Cow::into_owned);
        let sieve =
            move |cell| without_hidden(without_hidden(cell, clear.as_ref()), hides.as_ref());
        let rows = lay_over(stored, pending.into_iter(), sieve, back);
        if !self.state.has_pages {
            return Ok(Box::new(rows));
        }
        let pages = self.pages.freeze()?;
        Ok(Box::new(rows.map(move |read| {
            let (row, mut cell) = read?;
            if cell.has_large() {
                pages.resolve(Arc::make_mut(&mut cell), usize::MAX)?;
            }
            Ok((row, cell))
        })))
    }

    /// The latest submission that reads may see. After a failure, that is the last committed one.
    fn latest(&self) -> Ticket {
        if self.cache.committer.has_failed() {
            self.cache.committer.committed()
        } else {
            Ticket(u64::MAX)
        }
    }
}

/// Rows from an end of a range.
enum Near {
    /// These are remembered, and where to go on.
    Rows(Vec<Bytes>, Option<Bytes>),
    /// They are to be read from here to there.
    Range(Bytes, Bytes),
}

/// Stored rows of a key but for its head, with those in their place that the store does not have yet (none: removed), and
/// without what `sieve` takes away. Both are ascending, or descending if `back`.
fn lay_over(
    stored: impl Iterator<Item = Result<(Bytes, Bytes), StoreError>>,
    pending: impl Iterator<Item = (Bytes, Option<Arc<Cell>>)>,
    sieve: impl Fn(Arc<Cell>) -> Arc<Cell>,
    back: bool,
) -> impl Iterator<Item = Result<(Bytes, Arc<Cell>), Fault>> {
    let mut stored = stored.peekable();
    let mut pending = pending.peekable();
    let next = move || match (stored.peek(), pending.peek()) {
        (Some(Ok((row, _))), Some((other, _))) if other == row || (other < row) != back => {
            if other == row {
                stored.next();
            }
            pending.next().map(Ok)
        }
        (None, _) => pending.next().map(Ok),
        _ => stored.next().map(|found| {
            let (row, raw) = found.map_err(|error| Fault::Store(error.to_string()))?;
            Ok((Bytes::copy_from_slice(&row), Some(Arc::new(decode(&raw)?))))
        }),
    };
    std::iter::from_fn(next).filter_map(move |row| match row {
        Ok((row, cell)) => {
            let cell = sieve(cell?);
            (!cell.is_empty() && !RowKey::is_head(&row)).then_some(Ok((row, cell)))
        }
        Err(fault) => Some(Err(fault)),
    })
}

/// Stored rows, and where to go on if there may be more.
type RawPage = (Vec<(Bytes, Bytes)>, Option<Bytes>);

/// The range that a page ending before `next` covers completely.
fn bounds<'a>(
    side: QueueEnd,
    from: &'a Bytes,
    to: &'a Bytes,
    next: &'a Option<Bytes>,
) -> (&'a Bytes, &'a Bytes) {
    match (side, next) {
        (QueueEnd::First, Some(next)) => (from, next),
        (QueueEnd::Last, Some(next)) => (next, to),
        (_, None) => (from, to),
    }
}
