//! Tracks the dots that each command and connection has written, so that [`WAIT`](crate::routing::wait) can count the replicas that have
//! them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use smallvec::SmallVec;

use redynamo_base::id::{ActorId, Partition, Region};
use redynamo_causality::Dot;

/// The writes of one command, each as its region and its last dot.
#[derive(Debug, Clone, Default)]
pub struct CommandWrites(SmallVec<(Region, Dot), 1>);

/// The partitions in which a command may have written.
#[derive(Default)]
pub(crate) struct WrittenPartitions(SmallVec<Partition, 8>);

impl WrittenPartitions {
    pub(crate) fn add(&mut self, partitions: impl Iterator<Item = Partition>) {
        for partition in partitions {
            if let Err(at) = self.0.binary_search(&partition) {
                self.0.insert(at, partition);
            }
        }
    }

    /// Returns the command's share of the writes of its round. With all of them, a round's cost would grow with its square.
    pub(crate) fn select(&self, all: impl Iterator<Item = (Region, Dot)>) -> CommandWrites {
        let own = all.filter(|it| self.0.binary_search(&it.0.partition).is_ok());
        CommandWrites(own.collect())
    }
}

impl CommandWrites {
    #[inline]
    pub fn last(&self) -> Option<(Region, Dot)> {
        self.0.last().copied()
    }

    pub fn all(&self) -> &[(Region, Dot)] {
        &self.0
    }

    /// Adds later writes. Keeps only the first and last dot per region and actor, since a script may write millions.
    pub fn append(&mut self, later: &CommandWrites) {
        for (region, dot) in &later.0 {
            let is_alike =
                |at: &usize| self.0[*at].0 == *region && self.0[*at].1.actor == dot.actor;
            if let Some(second) = (0..self.0.len()).filter(is_alike).nth(1) {
                self.0.swap_remove(second);
            }
            self.0.push((*region, *dot));
        }
    }

    #[must_use]
    pub(crate) fn followed_by(mut self, later: &CommandWrites) -> CommandWrites {
        self.append(later);
        self
    }
}

impl From<Option<(Region, Dot)>> for CommandWrites {
    #[inline]
    fn from(write: Option<(Region, Dot)>) -> CommandWrites {
        write.map_or_else(CommandWrites::default, |write| {
            CommandWrites(SmallVec::from([write]))
        })
    }
}

impl From<Vec<(Region, Dot)>> for CommandWrites {
    fn from(writes: Vec<(Region, Dot)>) -> CommandWrites {
        CommandWrites(writes.into())
    }
}

impl<'a> FromIterator<&'a CommandWrites> for CommandWrites {
    fn from_iter<I: IntoIterator<Item = &'a CommandWrites>>(parts: I) -> CommandWrites {
        CommandWrites(parts.into_iter().flat_map(|it| &it.0).copied().collect())
    }
}

/// A region, and the actor that coordinated writes to it.
pub(crate) type RegionAndActor = (Region, ActorId);

/// The range of dots from a connection's first write to its last, for one region and actor. It may include other connections'
/// writes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DotSpan {
    pub(crate) first: u64,
    pub(crate) last: u64,
    /// How many nodes are known to have the whole range: stored (index 0), and synced to disk (index 1).
    pub(crate) copies: [u8; 2],
}

impl DotSpan {
    /// The value in `copies` that means that `WAIT` need not check these writes again: all owners have them, or they were already
    /// reported as lost.
    pub(crate) const NO_CHECK_NEEDED: u8 = u8::MAX;

    fn from_dot(dot: Dot) -> DotSpan {
        DotSpan {
            first: dot.counter,
            last: dot.counter,
            copies: [0; 2],
        }
    }
}

/// The writes of a connection. Clones share the confirmed replica counts.
#[derive(Debug, Clone, Default)]
pub struct ConnectionWrites {
    latest: Option<(Region, Dot)>,
    spans: Option<Arc<Mutex<BTreeMap<RegionAndActor, DotSpan>>>>,
}

impl ConnectionWrites {
    /// Records a command's writes, so that `WAIT` can count their replicas. In a one-node cluster only the last write is kept,
    /// since any node that joins later copies all data before it counts as a replica.
    #[inline]
    pub fn record(&mut self, wrote: &CommandWrites, is_single_node: bool) {
        if is_single_node {
            self.latest = wrote.last().or(self.latest);
        } else {
            wrote.0.iter().for_each(|write| self.record_dot(*write));
        }
    }

    fn record_dot(&mut self, (region, dot): (Region, Dot)) {
        // A coordinator that may not issue dots reports counter 0 for a deletion. `WAIT` cannot track such a write.
        if dot.counter == 0 {
            return;
        }
        self.latest = Some((region, dot));
        let mut spans = self.spans.get_or_insert_default().lock();
        let mut new = DotSpan::from_dot(dot);
        let span = spans.entry((region, dot.actor)).or_insert(new);
        if span.copies[0] != DotSpan::NO_CHECK_NEEDED {
            (new.first, new.last) = (span.first.min(new.first), span.last.max(new.last));
        }
        *span = new;
    }

    /// Returns the dot ranges of the writes for which `WAIT` (or `WAITAOF`, if `require_fsync`) must still count replicas. The
    /// range of the last write is always included.
    pub(crate) fn unconfirmed_dot_ranges(
        &self,
        require_fsync: bool,
    ) -> BTreeMap<RegionAndActor, DotSpan> {
        let mut open = BTreeMap::<RegionAndActor, DotSpan>::new();
        if let Some(spans) = &self.spans {
            let is_open = |it: &(_, &DotSpan)| {
                it.1.copies[usize::from(require_fsync)] != DotSpan::NO_CHECK_NEEDED
            };
            open.extend(spans.lock().iter().filter(is_open).map(|it| (*it.0, *it.1)));
        }
        if let Some((region, dot)) = self.latest {
            let span = open.entry((region, dot.actor));
            span.or_insert(DotSpan::from_dot(dot)).copies = [0; 2];
        }
        open
    }

    /// Caches how many replicas have the connection's writes up to dot counter `last_dot_counter`, so that the next `WAIT` need
    /// not ask again.
    pub(crate) fn cache_acked_replica_count(
        &self,
        origin: RegionAndActor,
        last_dot_counter: u64,
        is_fsynced: bool,
        copies: u8,
    ) {
        if let Some(spans) = &self.spans
            && let Some(span) = spans.lock().get_mut(&origin)
            && span.last == last_dot_counter
        {
            span.copies[0] = span.copies[0].max(copies);
            span.copies[usize::from(is_fsynced)] = copies;
        }
    }
}

impl From<Option<(Region, Dot)>> for ConnectionWrites {
    fn from(latest: Option<(Region, Dot)>) -> ConnectionWrites {
        ConnectionWrites {
            latest,
            spans: None,
        }
    }
}
