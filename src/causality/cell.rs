//! A cell is the content of a row: a set of versions, each identified by a dot. This module applies changes to a cell and merges
//! the cells of two replicas.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use smallvec::SmallVec;

use super::clock::{Clock, KnownDots};
use super::dot::{Dot, put_dots, read_dots};
use super::hlc::Stamp;
use super::key_summary::KeySummary;
use super::payload::Payload;
use super::text::StringData;
use redynamo_base::codec::{Decoded, Reader, put_bytes, put_varint};
use redynamo_base::invariant::enforce;
use redynamo_base::wire::wire;

/// One version of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    pub dot: Dot,
    pub stamp: Stamp,
    pub payload: Payload,
}

impl Version {
    /// Returns a copy that does not keep the receive buffer alive. A large value fills most of its buffer, so it is not copied.
    #[inline]
    pub fn detached_from_receive_buffer(&self) -> Version {
        let mut version = self.clone();
        if let Some(StringData::Whole(bytes)) = version.payload.value_data_mut()
            && bytes.len() < 64 << 10
        {
            *bytes = Bytes::copy_from_slice(bytes);
        }
        version
    }

    fn put(&self, out: &mut impl BufMut) {
        self.dot.put(out);
        out.put_u64(self.stamp.0);
        self.payload.put(self.dot, out);
    }

    fn read(reader: &mut Reader) -> Decoded<Version> {
        let dot = Dot::read(reader)?;
        Ok(Version {
            dot,
            stamp: Stamp(reader.u64()?),
            payload: Payload::read(dot, reader)?,
        })
    }
}

/// Encodes the number of versions, then each version.
pub fn put_versions(out: &mut impl BufMut, versions: &[Version]) {
    put_varint(out, versions.len() as u64);
    versions.iter().for_each(|version| version.put(out));
}

/// Returns the dot and the mutable data of each version that holds a value.
pub fn value_data_by_dot(versions: &mut [Version]) -> impl Iterator<Item = (Dot, &mut StringData)> {
    versions
        .iter_mut()
        .filter_map(|version| Some((version.dot, version.payload.value_data_mut()?)))
}

/// The live versions of a row, sorted by dot. The cell of a key's head row also holds the key summary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cell {
    versions: SmallVec<Version, 1>,
    summary: Option<Box<KeySummary>>,
}

/// The versions that one command or repair adds to a row, and those that it supersedes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RowChange {
    pub new: SmallVec<Version, 1>,
    /// Dots that the change observed and replaced.
    pub superseded: SmallVec<Dot, 2>,
}

impl RowChange {
    pub fn is_empty(&self) -> bool {
        self.new.is_empty() && self.superseded.is_empty()
    }

    pub fn put(&self, out: &mut impl BufMut) {
        put_versions(out, &self.new);
        put_dots(out, &self.superseded);
    }

    pub fn read(reader: &mut Reader) -> Decoded<RowChange> {
        Ok(RowChange {
            new: reader.list(Version::read)?,
            superseded: read_dots(reader)?,
        })
    }
}

/// A replica's response to a peer that sent the dots of a row. It lists the versions that each side lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DotComparison {
    /// The change for the requester to apply: the versions that it lacks, and those of its dots that are superseded on this
    /// replica.
    pub change: RowChange,
    /// The requester's dots that this replica has not seen. The requester may send their versions.
    pub unseen: SmallVec<Dot, 2>,
    /// For a head row, the digest of the key's other rows. If the replicas' digests differ, those rows must be compared.
    pub digest: u128,
}

impl Cell {
    pub const EMPTY: Cell = Cell {
        versions: SmallVec::new(),
        summary: None,
    };

    #[inline]
    pub fn of_version(version: Version) -> Cell {
        Cell {
            versions: SmallVec::from([version]),
            summary: None,
        }
    }

    #[inline]
    pub fn into_versions(self) -> SmallVec<Version, 1> {
        self.versions
    }

    /// Returns an empty cell without allocating one.
    #[inline]
    pub fn shared_empty() -> Arc<Cell> {
        thread_local! {
            static EMPTY: Arc<Cell> = Arc::default();
        }
        EMPTY.try_with(Arc::clone).unwrap_or_default()
    }

    pub fn from_versions(versions: impl IntoIterator<Item = Version>) -> Cell {
        let mut cell = Cell::default();
        for version in versions {
            cell.insert(version);
        }
        cell
    }

    /// Merges several replicas' copies of a row, each given with its replica's clock. A version is kept unless one of the
    /// replicas has seen it superseded.
    pub fn merge_copies(copies: &[(&Cell, KnownDots<'_>)]) -> Cell {
        let stays = |version: &&Version| {
            copies.iter().all(|(cell, known)| {
                cell.is_visible(version.dot, *known) || !known.contains(version.dot)
            })
        };
        let versions = copies.iter().flat_map(|(cell, _)| &cell.versions);
        versions.filter(stays).cloned().collect()
    }

    /// Returns true if the cell has no versions. Replication treats such a row as absent.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    /// Prefetches the cell, which spans several CPU cache lines.
    #[inline]
    pub fn prefetch_cache_lines(&self) -> usize {
        let first = self.versions.first();
        let seen = first.map_or(0, |it| it.dot.counter as usize ^ it.payload.data_len());
        seen ^ usize::from(self.summary.is_some())
    }

    /// Returns true if the cell has neither versions nor a key summary, so the row need not be stored.
    #[inline]
    pub fn has_nothing_to_store(&self) -> bool {
        self.versions.is_empty() && self.summary.is_none()
    }

    /// Returns the counts and digests of the key's collections, if this is the key's head row.
    #[inline]
    pub fn summary(&self) -> Option<&KeySummary> {
        self.summary.as_deref()
    }

    /// Returns the dots of the key's hidden rows that are not yet purged from the store.
    pub fn unpurged_deleted_dots(&self) -> Option<&Clock> {
        self.summary()?.hidden.as_ref()
    }

    pub fn with_summary(&self, summary: KeySummary) -> Cell {
        let mut cell = Cell {
            versions: self.versions.clone(),
            summary: None,
        };
        cell.set_summary(Some(Box::new(summary)));
        cell
    }

    /// Replaces the key summary; an empty one counts as none.
    pub fn set_summary(&mut self, summary: Option<Box<KeySummary>>) {
        self.summary = summary.filter(|summary| !summary.is_empty());
    }

    /// Returns the range tombstones in this cell, with their dots.
    #[inline]
    pub fn range_tombstones(&self) -> impl Iterator<Item = (Dot, &Clock)> {
        self.versions
            .iter()
            .filter_map(|version| match &version.payload {
                Payload::RangeTombstone(clock) => Some((version.dot, clock)),
                _ => None,
            })
    }

    /// Returns the dots that this head row's range tombstones hide in the key's other rows. Nearly always `None`.
    pub fn tombstoned_dots(&self) -> Option<Cow<'_, Clock>> {
        let hidden = self.unpurged_deleted_dots();
        let tombstones = self.range_tombstones().map(|(_, clock)| clock);
        let mut all = hidden.into_iter().chain(tombstones);
        let first = all.next()?;
        Some(all.fold(Cow::Borrowed(first), |mut hides, more| {
            hides.to_mut().join(more);
            hides
        }))
    }

    /// Returns whether this head row records a deleted collection that still needs garbage collection.
    #[inline]
    pub fn needs_collection_cleanup(&self) -> bool {
        self.summary().is_some_and(|summary| summary.remembers) || self.tombstoned_dots().is_some()
    }

    /// Returns the versions, sorted by dot.
    #[inline]
    pub fn versions(&self) -> &[Version] {
        &self.versions
    }

    /// Returns the versions that hold a value. If there are several, they are siblings (concurrent writes).
    #[inline]
    pub fn value_versions(&self) -> impl Iterator<Item = &Version> {
        self.versions
            .iter()
            .filter(|version| matches!(version.payload, Payload::Value(_)))
    }

    pub fn value_data(&self) -> impl Iterator<Item = &StringData> {
        self.versions
            .iter()
            .filter_map(|it| it.payload.value_data())
    }

    pub fn value_data_mut(&mut self) -> impl Iterator<Item = &mut StringData> {
        self.dots_and_value_data_mut().map(|(_, text)| text)
    }

    pub fn dots_and_value_data_mut(&mut self) -> impl Iterator<Item = (Dot, &mut StringData)> {
        value_data_by_dot(&mut self.versions)
    }

    /// Returns the data of version `dot`, if the cell has that version and it holds a value.
    pub fn value_data_of(&self, dot: Dot) -> Option<&StringData> {
        let version = self.versions.iter().find(|version| version.dot == dot);
        version?.payload.value_data()
    }

    /// Returns whether any value in the cell is a large value that is not held inline.
    #[inline]
    pub fn has_large_value(&self) -> bool {
        self.value_data().any(|text| text.as_large().is_some())
    }

    /// Returns the dots of the versions in ascending order.
    pub fn dots(&self) -> impl Iterator<Item = Dot> + '_ {
        self.versions.iter().map(|version| version.dot)
    }

    #[inline]
    pub fn contains_dot(&self, dot: Dot) -> bool {
        self.dots().any(|held| held == dot)
    }

    /// Returns whether the cell holds `dot` and no range tombstone hides it.
    fn is_visible(&self, dot: Dot, known_dots: KnownDots<'_>) -> bool {
        self.contains_dot(dot) && !known_dots.tombstone_covers(dot)
    }

    /// Adds a version, unless the cell already has one with the same dot.
    pub fn insert(&mut self, version: Version) {
        let versions = &mut self.versions;
        if let Err(at) = versions.binary_search_by_key(&version.dot, |held| held.dot) {
            versions.insert(at, version);
        }
    }

    pub fn remove(&mut self, dot: Dot) -> Option<Version> {
        let at = self.dots().position(|held| held == dot)?;
        Some(self.versions.remove(at))
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&Version) -> bool) {
        self.versions.retain(|version| keep(version));
    }

    /// Applies a change from another replica, and returns whether the cell changed. The operation is idempotent and commutative.
    /// Versions covered by `range_tombstone` are not inserted: see rule 2 (range tombstones).
    pub fn apply(
        &mut self,
        clock: &mut Clock,
        range_tombstone: Option<&Clock>,
        change: &RowChange,
    ) -> bool {
        let mut changed = false;
        for dot in &change.superseded {
            changed |= self.remove(*dot).is_some();
            clock.add(*dot);
        }
        for version in &change.new {
            if !(KnownDots {
                clock,
                clear: range_tombstone,
            })
            .contains(version.dot)
            {
                self.insert(version.clone());
                changed = true;
            }
            clock.add(version.dot);
        }
        changed
    }

    /// Merges a peer's cell into this one. A version is kept if both sides have it, or if one side has it and the other has not
    /// seen its dot. A version hidden by the peer's range tombstone counts as deleted there, even if it is not purged yet. The
    /// caller joins the clocks after comparing the whole region: see rule 1 (clock join).
    pub fn merge(
        &mut self,
        clock: &mut Clock,
        range_tombstone: Option<&Clock>,
        peer_cell: &Cell,
        peer_known_dots: KnownDots<'_>,
    ) {
        self.versions.retain(|mine| {
            peer_cell.is_visible(mine.dot, peer_known_dots) || !peer_known_dots.contains(mine.dot)
        });
        for version in &peer_cell.versions {
            if !peer_known_dots.tombstone_covers(version.dot)
                && !(KnownDots {
                    clock,
                    clear: range_tombstone,
                })
                .contains(version.dot)
            {
                self.insert(version.clone());
            }
            clock.add(version.dot);
        }
    }

    /// Compares this cell with the dots of a peer's cell. Returns the versions that the peer lacks, the peer's dots that are
    /// superseded here, and those that this replica has not seen. The cells are equal once the peer applies the result and this
    /// replica applies the peer's [`Cell::change_for_peer`]. Versions hidden by a range tombstone count as deleted.
    pub fn compare_dots(&self, known_dots: KnownDots<'_>, peer_dots: &[Dot]) -> DotComparison {
        let lacking = |mine: &&Version| {
            !peer_dots.contains(&mine.dot) && !known_dots.tombstone_covers(mine.dot)
        };
        let mut answer = DotComparison {
            digest: self.summary.as_ref().map_or(0, |summary| summary.digest()),
            ..DotComparison::default()
        };
        let new = self.versions.iter().filter(lacking).cloned();
        answer.change.new.extend(new);
        for dot in peer_dots
            .iter()
            .filter(|dot| !self.is_visible(**dot, known_dots))
        {
            if known_dots.contains(*dot) {
                answer.change.superseded.push(*dot);
            } else {
                answer.unseen.push(*dot);
            }
        }
        answer
    }

    /// Builds the change to send back to the peer that sent `answer`: the versions that the peer has not seen, and the dots in
    /// `answer` that are superseded here. May be called before or after applying `answer`.
    pub fn change_for_peer(&self, known_dots: KnownDots<'_>, answer: &DotComparison) -> RowChange {
        let answered = answer.change.new.iter().map(|version| version.dot);
        let named = answered.chain(answer.unseen.iter().copied());
        let unseen = |mine: &&Version| {
            answer.unseen.contains(&mine.dot) && !known_dots.tombstone_covers(mine.dot)
        };
        RowChange {
            new: self.versions.iter().filter(unseen).cloned().collect(),
            superseded: named
                .filter(|dot| known_dots.contains(*dot) && !self.is_visible(*dot, known_dots))
                .collect(),
        }
    }

    /// Encodes the cell for the network, without the key summary.
    pub fn put(&self, out: &mut impl BufMut) {
        put_versions(out, &self.versions);
    }

    /// Encodes the cell for storage, including the key summary.
    pub fn put_stored(&self, out: &mut impl BufMut) {
        enforce!(
            self.dots().is_sorted_by(|a, b| a < b),
            "the dots of a row are not in ascending order"
        );
        put_versions(out, &self.versions);
        if let Some(summary) = &self.summary {
            summary.put(out);
        }
    }

    /// Decodes the output of [`Cell::put_stored`].
    pub fn read_stored(reader: &mut Reader) -> Decoded<Cell> {
        let mut cell = Cell::read(reader)?;
        if reader.remaining() > 0 {
            cell.summary = Some(Box::new(KeySummary::read(reader)?));
        }
        Ok(cell)
    }

    /// Decodes the output of [`Cell::put`].
    pub fn read(reader: &mut Reader) -> Decoded<Cell> {
        let mut cell = Cell::default();
        for _ in 0..reader.count()? {
            cell.insert(Version::read(reader)?);
        }
        Ok(cell)
    }
}

impl FromIterator<Version> for Cell {
    fn from_iter<I: IntoIterator<Item = Version>>(versions: I) -> Self {
        Cell::from_versions(versions)
    }
}

wire!(
    Cell,
    |it, out| {
        let mut stored = bytes::BytesMut::new();
        it.put_stored(&mut stored);
        put_bytes(out, &stored);
    },
    |reader| Cell::read_stored(&mut Reader::new(reader.bytes()?))?
);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::payload::tests::{any_dot, any_payload};
    use super::super::payload::{CounterShare, Value};
    use super::*;
    use redynamo_base::id::ActorId;

    fn dot(counter: u64) -> Dot {
        Dot::new(ActorId(1), counter)
    }

    fn version(counter: u64) -> Version {
        Version {
            dot: dot(counter),
            stamp: Stamp::first_in_ms(counter),
            payload: Payload::Value(Value::without_expiry("v".into())),
        }
    }

    fn cell(counters: impl IntoIterator<Item = u64>) -> Cell {
        counters.into_iter().map(version).collect()
    }

    fn clock(counters: impl IntoIterator<Item = u64>) -> Clock {
        counters.into_iter().map(dot).collect()
    }

    fn change(new: &[u64], superseded: &[u64]) -> RowChange {
        RowChange {
            new: new.iter().map(|counter| version(*counter)).collect(),
            superseded: superseded.iter().map(|counter| dot(*counter)).collect(),
        }
    }

    proptest! {
        /// Each replica has seen a random subset of ten versions, and has deleted some of them.
        #[test]
        fn merging_all_copies_at_once_equals_merging_them_in_sequence(
            copies in prop::collection::vec((0u16..1024, 0u16..1024, 0u16..1024), 1..4),
        ) {
            let of = |bits: u16| (1..=10).filter(move |counter| bits >> (counter - 1) & 1 == 1);
            let copies: Vec<(Cell, Clock, Clock)> =
                copies.iter().map(|(has, seen, clears)| (cell(of(has & seen)), clock(of(*seen)), clock(of(clears & seen & !has)))).collect();
            let (mut merged, mut known) = (Cell::default(), Clock::default());
            for (cell, clock, clear) in &copies {
                merged.merge(&mut known, None, cell, KnownDots { clock, clear: Some(clear) });
                known.join(clock);
            }
            let copies: Vec<(&Cell, KnownDots)> =
                copies.iter().map(|(cell, clock, clear)| (cell, KnownDots { clock, clear: Some(clear) })).collect();
            prop_assert_eq!(Cell::merge_copies(&copies), merged);
        }
    }

    #[test]
    fn applying_a_change_replaces_superseded_versions_and_is_idempotent() {
        let (mut cell, mut clock) = (cell([1, 2]), clock([1, 2]));
        assert!(cell.apply(&mut clock, None, &change(&[4], &[1, 3])));
        assert_eq!(cell.dots().collect::<Vec<_>>(), [dot(2), dot(4)]);
        assert!(
            [1, 2, 3, 4]
                .iter()
                .all(|counter| clock.contains(dot(*counter)))
        );
        assert!(
            !cell.apply(&mut clock, None, &change(&[4], &[1, 3])),
            "twice is once"
        );
    }

    #[test]
    fn a_version_superseded_before_it_arrives_is_not_inserted() {
        let mut cell = Cell::default();
        let mut clock = Clock::new();
        cell.apply(&mut clock, None, &change(&[2], &[1]));
        assert!(!cell.apply(&mut clock, None, &change(&[1], &[])));
        assert_eq!(cell.dots().collect::<Vec<_>>(), [dot(2)]);
    }

    #[test]
    fn a_version_under_a_range_tombstone_is_marked_seen_but_not_inserted() {
        let (mut cell, mut known, clear) = (Cell::default(), Clock::new(), clock([1]));
        assert!(!cell.apply(&mut known, Some(&clear), &change(&[1], &[])));
        assert!(cell.is_empty() && known.contains(dot(1)));
    }

    #[test]
    fn cell_merge_keeps_every_version_that_neither_replica_has_deleted() {
        let (mut mine, mut known) = (cell([1, 2, 3]), clock([1, 2, 3, 4]));
        let (theirs, peer) = (cell([1, 4, 5]), clock([1, 2, 4, 5]));
        mine.merge(
            &mut known,
            None,
            &theirs,
            KnownDots {
                clock: &peer,
                clear: None,
            },
        );
        // The peer deleted version 2 and has not seen 3. This replica deleted 4 and had not seen 5.
        assert_eq!(mine.dots().collect::<Vec<_>>(), [dot(1), dot(3), dot(5)]);
        assert!(known.contains(dot(5)));
    }

    #[test]
    fn row_comparison_reports_missing_superseded_and_unseen_versions() {
        let (held, known) = (cell([1, 4, 5]), clock([1, 2, 4, 5]));
        let answer = held.compare_dots(
            KnownDots {
                clock: &known,
                clear: None,
            },
            &[dot(1), dot(2), dot(3)],
        );
        assert_eq!(answer.change, change(&[4, 5], &[2]));
        assert_eq!(answer.unseen.as_slice(), [dot(3)]);
        let (asking, clock) = (cell([1, 2, 3]), clock([1, 2, 3, 4]));
        assert_eq!(
            asking.change_for_peer(
                KnownDots {
                    clock: &clock,
                    clear: None
                },
                &answer
            ),
            change(&[3], &[4])
        );
    }

    #[test]
    fn versions_under_a_peers_range_tombstone_are_neither_sent_nor_merged() {
        let (held, known, hidden) = (cell([1, 2]), clock([1, 2]), clock([1]));
        let peer = KnownDots {
            clock: &known,
            clear: Some(&hidden),
        };
        assert_eq!(held.compare_dots(peer, &[]).change, change(&[2], &[]));
        assert_eq!(
            held.compare_dots(peer, &[dot(1)]).change,
            change(&[2], &[1])
        );
        let (mut mine, mut seen) = (cell([1]), clock([1]));
        mine.merge(&mut seen, None, &held, peer);
        assert_eq!(mine, cell([2]));
        let mut fresh = Cell::default();
        let mut seen = Clock::new();
        fresh.merge(&mut seen, None, &held, peer);
        assert_eq!(fresh, cell([2]));
        assert!(seen.contains(dot(1)), "gone is seen");
    }

    #[test]
    fn versions_under_a_local_range_tombstone_are_neither_merged_nor_sent() {
        let (held, known, hidden) = (cell([1, 2]), clock([1, 2]), clock([1]));
        let mut mine = Cell::default();
        let mut seen = Clock::new();
        mine.merge(
            &mut seen,
            Some(&hidden),
            &held,
            KnownDots {
                clock: &known,
                clear: None,
            },
        );
        assert_eq!(mine, cell([2]));
        let unseen = DotComparison {
            unseen: [dot(1), dot(2)].into_iter().collect(),
            ..DotComparison::default()
        };
        assert_eq!(
            held.change_for_peer(
                KnownDots {
                    clock: &known,
                    clear: Some(&hidden)
                },
                &unseen
            ),
            change(&[2], &[1])
        );
    }

    fn any_version() -> impl Strategy<Value = Version> {
        (any_dot(), any::<u64>(), any_payload()).prop_map(|(dot, at, payload)| Version {
            dot,
            stamp: Stamp(at),
            payload,
        })
    }

    proptest! {
        #[test]
        fn cell_encoding_round_trips(versions in proptest::collection::vec(any_version(), 0..5)) {
            let cell = Cell::from_versions(versions);
            prop_assert!(cell.versions().is_sorted_by(|a, b| a.dot < b.dot));
            let mut out = Vec::new();
            cell.put(&mut out);
            let mut reader = Reader::new(out.into());
            prop_assert_eq!(Cell::read(&mut reader), Ok(cell));
            prop_assert_eq!(reader.finish(), Ok(()));
        }

        #[test]
        fn row_change_encoding_round_trips(
            new in proptest::collection::vec(any_version(), 0..4),
            superseded in proptest::collection::vec(any_dot(), 0..4),
        ) {
            let change = RowChange { new: new.into(), superseded: superseded.into() };
            let mut out = Vec::new();
            change.put(&mut out);
            let mut reader = Reader::new(out.into());
            prop_assert_eq!(RowChange::read(&mut reader), Ok(change));
            prop_assert_eq!(reader.finish(), Ok(()));
        }

        #[test]
        fn decoding_random_bytes_as_a_cell_or_change_does_not_panic(raw: Vec<u8>) {
            let _ = Cell::read(&mut Reader::new(raw.clone().into()));
            let _ = RowChange::read(&mut Reader::new(raw.into()));
        }
    }

    #[test]
    fn inserting_a_version_with_a_duplicate_dot_is_ignored() {
        let mut cell = cell([1]);
        cell.insert(Version {
            payload: Payload::Share(CounterShare::new(None, 1)),
            ..version(1)
        });
        assert_eq!(cell.versions(), [version(1)]);
        assert_eq!(cell.remove(dot(1)), Some(version(1)));
        assert_eq!(cell.remove(dot(1)), None);
    }
}
