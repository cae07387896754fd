//! A model replica of one region, built on the production causality types, and an oracle that tracks which versions must be live.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use redynamo::base::id::ActorId;
use redynamo::base::rng::Rng;
use redynamo::causality::{Cell, Clock, Dot, KnownDots, Payload, RowChange, Stamp, Value, Version};

use super::seeds::Outcome;

/// The number of dots reserved on disk at a time.
const LEASE: u64 = 10;

/// A row: its key, and which element of the key.
pub type Row = (u8, u8);

/// The changes of one command, as sent to other replicas.
#[derive(Debug, Clone, Default)]
pub struct Delta {
    pub row: Row,
    /// A range tombstone for the row's whole key, applied before `change`.
    pub clear: Option<Clock>,
    pub change: RowChange,
}

impl Delta {
    /// Returns the dots of the new versions.
    pub fn dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.change.new.iter().map(|version| version.dot)
    }
}

/// How a replica retains the range tombstones that it receives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Keeping {
    /// Wrong: the range tombstone is applied and then discarded.
    Forget,
    /// Wrong: the range tombstone is kept until the local clock covers it, but syncs do not transfer it.
    Keep,
    /// Correct: the tombstone is kept, and syncs transfer it. See rule 2 (range tombstones).
    #[default]
    KeepAndSync,
}

/// When the rows hidden by a range tombstone are purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Sweeping {
    /// Rows are purged when the range tombstone is applied.
    #[default]
    AtOnce,
    /// Rows are purged later, and the range tombstone is kept until then.
    Later,
    /// Wrong: the range tombstone is dropped once the clock covers it, even if it still hides rows.
    LaterAndCareless,
}

/// One replica of a region.
#[derive(Debug, Clone)]
pub struct Replica {
    pub actor: ActorId,
    /// The counter of the last dot issued.
    pub counter: u64,
    /// The highest dot counter reserved on disk.
    pub leased: u64,
    pub rows: BTreeMap<Row, Cell>,
    pub clock: Clock,
    /// The active range tombstone of each key.
    pub clears: BTreeMap<u8, Clock>,
    /// Incremented whenever the replica loses or drops its rows.
    pub incarnation: u64,
    pub keeping: Keeping,
    pub sweeping: Sweeping,
}

/// A point-in-time copy of a replica's state.
#[derive(Debug, Clone)]
pub struct Snapshot {
    pub rows: BTreeMap<Row, Cell>,
    pub clock: Clock,
    pub clears: BTreeMap<u8, Clock>,
}

impl Snapshot {
    pub fn known(&self, key: u8) -> KnownDots<'_> {
        KnownDots {
            clock: &self.clock,
            clear: self.clears.get(&key),
        }
    }
}

impl Replica {
    pub fn new(actor: u64) -> Self {
        Replica {
            actor: ActorId(actor),
            counter: 0,
            leased: 0,
            rows: BTreeMap::new(),
            clock: Clock::new(),
            clears: BTreeMap::new(),
            incarnation: 0,
            keeping: Keeping::default(),
            sweeping: Sweeping::default(),
        }
    }

    /// Creates `count` replicas with actor ids starting at 0.
    pub fn some(count: u64) -> Vec<Replica> {
        (0..count).map(Replica::new).collect()
    }

    pub fn known(&self, key: u8) -> KnownDots<'_> {
        KnownDots {
            clock: &self.clock,
            clear: self.clears.get(&key),
        }
    }

    /// Returns the row without the versions that a range tombstone hides.
    pub fn visible(&self, row: Row) -> Cell {
        let known = self.known(row.0);
        self.rows
            .get(&row)
            .into_iter()
            .flat_map(Cell::versions)
            .filter(|v| !known.tombstone_covers(v.dot))
            .cloned()
            .collect()
    }

    /// The visible dots of a row.
    pub fn dots(&self, row: Row) -> Vec<Dot> {
        self.visible(row).dots().collect()
    }

    /// Returns all visible rows.
    pub fn view(&self) -> BTreeMap<Row, Cell> {
        self.rows
            .keys()
            .map(|row| (*row, self.visible(*row)))
            .filter(|(_, cell)| !cell.is_empty())
            .collect()
    }

    // Local writes. Each returns the delta for the other replicas.

    /// Writes a value that supersedes all visible versions.
    pub fn write(&mut self, row: Row) -> Delta {
        let observed = self.dots(row);
        self.write_over(row, observed)
    }

    /// A write that supersedes exactly these dots, as a PUT with a context.
    pub fn write_over(&mut self, row: Row, observed: Vec<Dot>) -> Delta {
        self.commit(
            row,
            Payload::Value(Value::without_expiry("v".into())),
            observed,
        )
    }

    /// Writes `payload` as a new version with the next dot.
    pub fn commit(&mut self, row: Row, payload: Payload, superseded: Vec<Dot>) -> Delta {
        let dot = self.next_dot();
        self.commit_at(
            row,
            Stamp::first_in_ms(dot.counter),
            payload,
            superseded,
            dot,
            None,
        )
    }

    /// Like `commit`, with every parameter explicit. The change is applied here as it is anywhere
    /// else.
    pub fn commit_at(
        &mut self,
        row: Row,
        stamp: Stamp,
        payload: Payload,
        superseded: Vec<Dot>,
        dot: Dot,
        clear: Option<Clock>,
    ) -> Delta {
        let new = [Version {
            dot,
            stamp,
            payload,
        }]
        .into_iter()
        .collect();
        self.here(Delta {
            row,
            clear,
            change: RowChange {
                new,
                superseded: superseded.into(),
            },
        })
    }

    /// Deletes a row's visible versions. Returns `None` if it has none.
    pub fn remove(&mut self, row: Row) -> Option<Delta> {
        let superseded = self.dots(row);
        (!superseded.is_empty()).then(|| self.remove_dots(row, superseded))
    }

    pub fn remove_dots(&mut self, row: Row, superseded: Vec<Dot>) -> Delta {
        self.here(Delta {
            row,
            clear: None,
            change: RowChange {
                new: Default::default(),
                superseded: superseded.into(),
            },
        })
    }

    /// Deletes a whole key: one message, however many rows.
    pub fn clear(&mut self, key: u8) -> Delta {
        self.here(Delta {
            row: (key, 0),
            clear: Some(self.clock.clone()),
            change: RowChange::default(),
        })
    }

    fn here(&mut self, delta: Delta) -> Delta {
        self.apply(&delta);
        delta
    }

    /// Issues the next dot, first reserving more on disk if necessary.
    pub fn next_dot(&mut self) -> Dot {
        if self.counter >= self.leased {
            self.leased = self.counter + LEASE;
        }
        self.counter += 1;
        Dot::new(self.actor, self.counter)
    }

    // Changes received from other replicas.

    pub fn apply(&mut self, delta: &Delta) {
        let key = delta.row.0;
        if let Some(context) = &delta.clear {
            self.hide(key, context);
        }
        self.with_cell(delta.row, |cell, clock, clear| {
            cell.apply(clock, clear, &delta.change);
        });
        self.forget_spent_clears();
    }

    /// Merges one row; the caller joins the clocks after comparing the whole region.
    pub fn merge_row(&mut self, row: Row, theirs: &Cell, peer: KnownDots<'_>) {
        self.with_cell(row, |cell, clock, clear| {
            cell.merge(clock, clear, theirs, peer)
        });
    }

    /// Reconciles a row with a peer: sends the visible dots, applies the response, and sends back the changes that the peer
    /// lacks.
    pub fn exchange(&mut self, row: Row, peer: &mut Replica) {
        let asked = self.dots(row);
        let answer = peer
            .rows
            .get(&row)
            .cloned()
            .unwrap_or_default()
            .compare_dots(peer.known(row.0), &asked);
        let reply = self
            .rows
            .get(&row)
            .cloned()
            .unwrap_or_default()
            .change_for_peer(self.known(row.0), &answer);
        self.apply(&Delta {
            row,
            clear: None,
            change: answer.change,
        });
        peer.apply(&Delta {
            row,
            clear: None,
            change: reply,
        });
    }

    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            rows: self.rows.clone(),
            clock: self.clock.clone(),
            clears: self.clears.clone(),
        }
    }

    /// Runs a full sync: merges rows, then range tombstones, then the clock.
    pub fn sync_from(&mut self, peer: &Replica) {
        let peer = peer.snapshot();
        let rows: BTreeSet<Row> = self.rows.keys().chain(peer.rows.keys()).copied().collect();
        for row in rows {
            self.merge_row(
                row,
                &peer.rows.get(&row).cloned().unwrap_or_default(),
                peer.known(row.0),
            );
        }
        self.finish_sync(&peer);
    }

    /// Merges the peer's range tombstones and clock. All rows must already be merged.
    pub fn finish_sync(&mut self, peer: &Snapshot) {
        if self.keeping == Keeping::KeepAndSync {
            peer.clears
                .iter()
                .for_each(|(key, context)| self.hide(*key, context));
        }
        self.clock.join(&peer.clock);
        self.forget_spent_clears();
    }

    fn hide(&mut self, key: u8, context: &Clock) {
        self.clears.entry(key).or_default().join(context);
        if self.sweeping == Sweeping::AtOnce || self.keeping == Keeping::Forget {
            self.sweep(key);
        }
        if self.keeping == Keeping::Forget {
            self.clears.remove(&key);
        }
    }

    /// Purges the versions that the key's range tombstone hides.
    pub fn sweep(&mut self, key: u8) {
        let Some(clear) = self.clears.get(&key) else {
            return;
        };
        self.rows
            .iter_mut()
            .filter(|(row, _)| row.0 == key)
            .for_each(|(_, cell)| cell.retain(|v| !clear.contains(v.dot)));
        self.rows.retain(|_, cell| !cell.is_empty());
        self.forget_spent_clears();
    }

    fn forget_spent_clears(&mut self) {
        let mut clears = mem::take(&mut self.clears);
        clears.retain(|key, clear| {
            let hides = |cell: &Cell| cell.dots().any(|dot| clear.contains(dot));
            let hides_rows = self
                .rows
                .iter()
                .any(|(row, cell)| row.0 == *key && hides(cell));
            !self.clock.covers(clear) || (hides_rows && self.sweeping != Sweeping::LaterAndCareless)
        });
        self.clears = clears;
    }

    fn with_cell(&mut self, row: Row, change: impl FnOnce(&mut Cell, &mut Clock, Option<&Clock>)) {
        let cell = self.rows.entry(row).or_default();
        change(cell, &mut self.clock, self.clears.get(&row.0));
        if cell.is_empty() {
            self.rows.remove(&row);
        }
    }

    /// Restores an older snapshot of the disk.
    pub fn roll_back(&mut self, disk: &Snapshot) {
        let Snapshot {
            rows,
            clock,
            clears,
        } = disk.clone();
        (self.rows, self.clock, self.clears) = (rows, clock, clears);
        self.incarnation += 1;
    }
}

/// The test oracle, which tracks the versions that must be live.
#[derive(Debug, Default)]
pub struct Ghost {
    created: BTreeMap<Dot, Row>,
    gone: BTreeSet<Dot>,
}

impl Ghost {
    /// Records a write. Fails if a dot is issued twice.
    pub fn note(&mut self, delta: &Delta) -> Outcome {
        if let Some(context) = &delta.clear {
            let of_key =
                |(dot, row): &(&Dot, &Row)| row.0 == delta.row.0 && context.contains(**dot);
            self.gone
                .extend(self.created.iter().filter(of_key).map(|(dot, _)| *dot));
        }
        self.gone.extend(&delta.change.superseded);
        match delta
            .dots()
            .find(|dot| self.created.insert(*dot, delta.row).is_some())
        {
            Some(_) => Err("dot given twice"),
            None => Ok(()),
        }
    }

    /// Checks that `live` contains exactly the versions that were never superseded.
    pub fn judge(&self, live: &BTreeSet<Dot>) -> Outcome {
        let wanted: BTreeSet<Dot> = self
            .created
            .keys()
            .filter(|dot| !self.gone.contains(dot))
            .copied()
            .collect();
        if !wanted.is_subset(live) {
            Err("lost")
        } else if !live.is_subset(&wanted) {
            Err("resurrected")
        } else {
            Ok(())
        }
    }
}

/// Syncs all pairs of replicas, checks that they are equal, and returns the live dots.
pub fn converge(replicas: &mut [Replica]) -> Result<BTreeSet<Dot>, &'static str> {
    for _ in 0..3 {
        for me in 0..replicas.len() {
            for peer in (0..replicas.len()).filter(|peer| *peer != me) {
                let peer = replicas[peer].clone();
                replicas[me].sync_from(&peer);
            }
        }
    }
    let views: Vec<_> = replicas.iter().map(Replica::view).collect();
    if views.windows(2).any(|pair| pair[0] != pair[1])
        || replicas
            .windows(2)
            .any(|pair| pair[0].clock != pair[1].clock)
    {
        return Err("diverged");
    }
    Ok(views[0].values().flat_map(Cell::dots).collect())
}

/// Queues a delta for later delivery to every other replica.
pub fn broadcast(network: &mut Vec<(usize, Delta)>, from: usize, count: usize, delta: &Delta) {
    network.extend(
        (0..count)
            .filter(|to| *to != from)
            .map(|to| (to, delta.clone())),
    );
}

/// Removes and returns a random message in flight.
pub fn take<T>(rng: &mut Rng, network: &mut Vec<T>) -> Option<T> {
    (!network.is_empty()).then(|| network.swap_remove(below(rng, network.len())))
}

/// Returns a random index below `bound`.
pub fn below(rng: &mut Rng, bound: usize) -> usize {
    rng.below(bound as u64) as usize
}

/// Returns a random replica index other than `me`.
pub fn other(rng: &mut Rng, me: usize, count: usize) -> usize {
    (me + 1 + below(rng, count - 1)) % count
}

/// Borrows two distinct elements of a slice mutably.
pub fn pair<T>(items: &mut [T], a: usize, b: usize) -> (&mut T, &mut T) {
    let [a, b] = items
        .get_disjoint_mut([a, b])
        .expect("two different places");
    (a, b)
}
