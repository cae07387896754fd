//! A stream's metadata, called its log: the last id, and how many entries were added. It is one
//! row, rewritten with each entry.
//!
//! Concurrent writers leave two versions of the metadata row. These identify the id after which their entries may have diverged.
//! Consumer groups resume reading from that id.
//!
//! After concurrent writes to a stream, the next write rewinds its consumer groups to the id at which the replicas diverged, and
//! records how far each replica had delivered. A group thus misses no entry and repeats few. The metadata also stores the first
//! entry's id, so that reads skip trimmed rows.

use smallvec::SmallVec;

use super::id::Id;
use redynamo_base::codec::{Decoded, Reader, put_varint};
use redynamo_base::id::ActorId;

/// How many recent writers a stream's metadata lists, for finding the entry at which two concurrent versions diverged. Versions
/// with no writer in common are assumed to differ from the first entry.
const WRITERS: usize = 4;

/// A stream's metadata.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Log {
    /// The last id that was generated, or set by `XSETID`.
    pub last: Id,
    /// The first entry's id. It is `0-0` if the stream is empty, or was empty in one of the merged concurrent versions.
    pub first: Id,
    /// The highest id that XDEL removed.
    pub(crate) deleted: Id,
    /// How many entries were ever added.
    pub added: u64,
    /// The actors that most recently wrote to the stream, oldest first. A merge compares these lists to find where concurrent
    /// versions diverged.
    pub(crate) writers: SmallVec<Writer, 1>,
    /// Whether an entry was ever marked as one that may arrive late. Other streams need no search for marks.
    pub(crate) has_marks: bool,
}

/// An actor that has appended to the stream, and the stream's position when it took over from the previous writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Writer {
    pub actor: ActorId,
    /// The stream's last entry id at the time when this actor became its writer.
    pub since: Id,
    /// The number of entries added to the stream before this actor became its writer.
    pub added: u64,
}

impl Log {
    /// Merges concurrent versions of a stream's metadata. Also returns the entry id after which the replicas' entries may differ.
    pub fn join(sides: &[Log]) -> (Log, Option<Id>) {
        let (first, others) = match sides {
            [] => return (Log::default(), None),
            [only] => return (only.clone(), None),
            [first, others @ ..] => (first, others),
        };
        let is_common = |writer: &Writer| others.iter().all(|side| side.writers.contains(writer));
        let common = first.writers.iter().copied().rfind(is_common);
        let parted = common.map_or((Id::MIN, 0), |common| {
            let next = sides.iter().filter_map(|side| side.writer_after(common));
            let first = next
                .min_by_key(|writer| (writer.since, writer.added))
                .unwrap_or(common);
            (first.since, first.added)
        });
        let of = |id: fn(&Log) -> Id| sides.iter().map(id);
        let joined = Log {
            last: of(|side| side.last).max().unwrap_or_default(),
            // A concurrent version in which the stream is empty has `0-0` as its first entry id. The minimum is then `0-0`, so
            // scans start at the beginning and skip no entry.
            first: of(|side| side.first).min().unwrap_or_default(),
            deleted: of(|side| side.deleted).max().unwrap_or_default(),
            added: sides.iter().fold(parted.1, |sum, side| {
                sum.saturating_add(side.added.saturating_sub(parted.1))
            }),
            writers: common.into_iter().collect(),
            has_marks: sides.iter().any(|side| side.has_marks),
        };
        (joined, Some(parted.0))
    }

    fn writer_after(&self, writer: Writer) -> Option<Writer> {
        let at = self.writers.iter().position(|known| *known == writer)?;
        self.writers.get(at + 1).copied()
    }

    /// Appends `actor` to the stream's list of recent writers, unless it is already the latest.
    pub(crate) fn written_by(&mut self, actor: ActorId) {
        if self.writers.last().map(|writer| writer.actor) != Some(actor) {
            self.begin(actor);
        }
    }

    /// Appends `actor` to the stream's list of recent writers. A merge of concurrent versions uses the list to find where they
    /// diverged.
    pub fn begin(&mut self, actor: ActorId) {
        if self.writers.len() == WRITERS {
            self.writers.remove(0);
        }
        self.writers.push(Writer {
            actor,
            since: self.last,
            added: self.added,
        });
    }

    /// Returns whether `XDEL` has left a gap in the stream at or after `id`. If so, the number of entries after `id` cannot be
    /// derived from the stream's counters.
    pub(crate) fn has_gap_behind(&self, id: Id, len: u64) -> bool {
        len > 0 && self.deleted != Id::MIN && self.first <= self.deleted && id <= self.deleted
    }

    /// Returns the number of entries added up to and including `id`, if it can be determined.
    pub(crate) fn added_until(&self, id: Id, len: u64) -> Option<u64> {
        if self.added == 0 {
            return Some(0);
        }
        if id == self.last || (len == 0 && id < self.last) {
            return Some(self.added);
        }
        let is_whole = self.deleted == Id::MIN || self.deleted < self.first;
        let before_first = self.added.saturating_sub(len);
        match id.cmp(&self.first) {
            _ if id > self.last || !is_whole => None,
            std::cmp::Ordering::Less => Some(before_first),
            std::cmp::Ordering::Equal => Some(before_first + 1),
            std::cmp::Ordering::Greater => None,
        }
    }

    /// Encodes the metadata row's value.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(48);
        [self.last, self.first, self.deleted]
            .into_iter()
            .for_each(|id| id.put(&mut out));
        put_varint(&mut out, self.added);
        put_varint(&mut out, self.writers.len() as u64);
        for writer in &self.writers {
            out.extend(writer.actor.0.to_be_bytes());
            writer.since.put(&mut out);
            put_varint(&mut out, writer.added);
        }
        // The rows that 0.3.0 wrote lack this byte.
        out.extend(self.has_marks.then_some(1u8));
        out
    }

    /// Decodes the value of a stream's metadata row.
    pub fn read(reader: &mut Reader) -> Decoded<Log> {
        let [last, first, deleted] = [Id::read(reader)?, Id::read(reader)?, Id::read(reader)?];
        let (added, count) = (reader.varint()?, reader.count()?);
        let writer = |_| {
            Ok(Writer {
                actor: ActorId(reader.u64()?),
                since: Id::read(reader)?,
                added: reader.varint()?,
            })
        };
        Ok(Log {
            last,
            first,
            deleted,
            added,
            writers: (0..count).map(writer).collect::<Decoded<_>>()?,
            has_marks: reader.remaining() > 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn id(ms: u64) -> Id {
        Id::new(ms, 0)
    }

    /// Returns a stream's metadata after `actor` becomes its writer and adds the entries `ids`.
    fn write(log: &Log, actor: u64, ids: std::ops::RangeInclusive<u64>) -> Log {
        let mut log = log.clone();
        log.written_by(ActorId(actor));
        log.added += ids.end() + 1 - ids.start();
        log.last = id(*ids.end());
        log
    }

    #[test]
    fn merging_stream_metadata_finds_the_id_where_concurrent_writers_diverged() {
        let common = write(&Log::default(), 1, 1..=100);
        let (stayed, cut) = (write(&common, 1, 101..=110), write(&common, 2, 101..=105));
        let (joined, parted) = Log::join(&[stayed.clone(), cut.clone()]);
        assert_eq!(
            (joined.last, joined.added, parted),
            (id(110), 115, Some(id(100)))
        );
        let later = write(&stayed, 3, 111..=112);
        assert_eq!(Log::join(&[later, cut.clone()]).1, Some(id(100)));
        let mut healed = joined;
        healed.begin(ActorId(1));
        let healed = write(&healed, 1, 111..=111);
        assert_eq!(
            Log::join(&[healed, write(&cut, 2, 106..=106)]).1,
            Some(id(100)),
            "a side that was away longer"
        );
    }

    #[test]
    fn merging_independently_created_streams_finds_no_common_history() {
        let [one, other] = [1, 2].map(|actor| write(&Log::default(), actor, 1..=3));
        assert_eq!(Log::join(&[one.clone(), other]).1, Some(Id::MIN));
        assert_eq!(Log::join(std::slice::from_ref(&one)), (one, None));
    }

    fn any_log() -> impl Strategy<Value = Log> {
        let writers = proptest::collection::vec((0u64..3, 0u64..20, 0u64..20), 0..4);
        (proptest::array::uniform3(0u64..99), 0u64..99, writers).prop_map(
            |([last, first, deleted], added, writers)| Log {
                last: id(last),
                first: id(first),
                deleted: id(deleted),
                added,
                has_marks: added % 2 == 0,
                writers: writers
                    .into_iter()
                    .map(|(actor, since, added)| Writer {
                        actor: ActorId(actor),
                        since: id(since),
                        added,
                    })
                    .collect(),
            },
        )
    }

    proptest! {
        #[test]
        fn stream_metadata_encoding_round_trips(log in any_log()) {
            prop_assert_eq!(Log::read(&mut Reader::new(log.to_bytes().into())), Ok(log));
        }

        #[test]
        fn merging_metadata_in_any_order_never_lowers_the_last_id(mut sides in proptest::collection::vec(any_log(), 2..5)) {
            let (joined, parted) = Log::join(&sides);
            prop_assert!(sides.iter().all(|side| side.last <= joined.last));
            sides.reverse();
            let (other, other_parted) = Log::join(&sides);
            prop_assert_eq!((joined.last, joined.first, joined.deleted), (other.last, other.first, other.deleted));
            prop_assert!(parted.is_some() && other_parted.is_some());
        }

        #[test]
        fn decoding_arbitrary_stream_metadata_does_not_panic(raw: Vec<u8>) {
            let _ = Log::read(&mut Reader::new(raw.into()));
        }
    }
}
