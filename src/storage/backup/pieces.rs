//! The catalog of an archive, which is read from the names of its files.
//!
//! Each file is a **piece**: a full copy of the data (a **base**), or the batches that follow a cut in another piece.
//!
//! ```text
//! LAST-base-FROM-TO.batches    LAST-after-CUT-FROM-TO.batches
//! ```
//!
//! `LAST` is the piece's last cut, and `CUT` the one that it continues. `FROM` and `TO` are the times of its first and last
//! **moment**, a cut that can be restored, or 0. Any chain of pieces from a base gives a state that existed, so two nodes that
//! both take themselves for the writer do no harm.

use std::collections::BTreeSet;
use std::{fmt, io};

use bytes::BufMut;

use super::Location;
use super::catalog::DATA_SUFFIX;
use redynamo_base::id::{ClusterId, NodeId};
use redynamo_base::sort::{IndirectSort, set_of};
use redynamo_base::wire::wire;

/// A moment stands for this long after it. Moments that are further apart have a gap between them.
pub const MOMENT_LASTS_MS: u64 = 1000;
const PREFIX: &str = "archive-";
const SUFFIX: &str = ".batches";

/// Returns the name under which a cluster's archive lies among the backups.
pub fn archive_name(cluster: ClusterId) -> String {
    format!("{PREFIX}{cluster}")
}

pub fn may_name_archive(name: &str) -> bool {
    name.starts_with(PREFIX)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CutId {
    /// Tells apart the streams that have written to the archive.
    pub run: u32,
    pub ms: u64,
}

impl fmt::Display for CutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:013}-{:08x}", self.ms, self.run)
    }
}

wire!(
    CutId,
    |it, out| {
        out.put_u32(it.run);
        out.put_u64(it.ms);
    },
    |reader| CutId {
        run: reader.u32()?,
        ms: reader.u64()?
    }
);

impl CutId {
    fn parse(ms: &str, run: &str) -> Option<CutId> {
        Some(CutId {
            run: u32::from_str_radix(run, 16).ok()?,
            ms: ms.parse().ok()?,
        })
    }
}

/// A backup that names a moment of an archive. Its only data file has no rows, and its name keeps that moment from expiring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeptMoment {
    pub cluster: ClusterId,
    pub cut: CutId,
}

impl KeptMoment {
    pub fn file_name(&self, node: NodeId) -> String {
        let archive = archive_name(self.cluster);
        format!("{node}-{}-in-{archive}{DATA_SUFFIX}", self.cut)
    }

    pub fn of_file(file: &str) -> Option<KeptMoment> {
        let (own, archive) = file.strip_suffix(DATA_SUFFIX)?.split_once("-in-")?;
        let [_, ms, run] = Vec::from_iter(own.split('-'))[..] else {
            return None;
        };
        Some(KeptMoment {
            cluster: ClusterId(u64::from_str_radix(archive.strip_prefix(PREFIX)?, 16).ok()?),
            cut: CutId::parse(ms, run)?,
        })
    }

    /// Returns the cuts of `archive` that the backups in `location` name.
    pub fn cuts_of(location: &dyn Location, archive: &str) -> io::Result<Vec<CutId>> {
        let mut kept = Vec::new();
        for backup in location.backups()?.iter().filter(|it| *it != archive) {
            let files = location.files(backup)?;
            kept.extend(files.iter().filter_map(|it| KeptMoment::of_file(it)));
        }
        kept.retain(|it| archive_name(it.cluster) == archive);
        Ok(Vec::from_iter(kept.iter().map(|it| it.cut)))
    }
}

/// The times of a first and a last moment, with no gap between them.
pub type MomentSpan = (u64, u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ArchivePiece {
    /// `None` for a base.
    pub after: Option<CutId>,
    pub last: CutId,
    pub moments: Option<MomentSpan>,
}

impl fmt::Display for ArchivePiece {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, to) = self.moments.unwrap_or_default();
        match self.after {
            Some(after) => write!(f, "{}-after-{after}-{from}-{to}{SUFFIX}", self.last),
            None => write!(f, "{}-base-{from}-{to}{SUFFIX}", self.last),
        }
    }
}

impl ArchivePiece {
    fn parse(file: &str) -> Option<ArchivePiece> {
        let cut = CutId::parse;
        let words: Vec<&str> = file.strip_suffix(SUFFIX)?.split('-').collect();
        let (last, after, from, to) = match words[..] {
            [ms, run, "base", from, to] => (cut(ms, run)?, None, from, to),
            [ms, run, "after", former_ms, former_run, from, to] => {
                (cut(ms, run)?, Some(cut(former_ms, former_run)?), from, to)
            }
            _ => return None,
        };
        let moments = Some((from.parse().ok()?, to.parse().ok()?)).filter(|it| it.1 > 0);
        let piece = ArchivePiece {
            after,
            last,
            moments,
        };
        // Time must advance, or a chain could lead in a circle.
        let is_valid = after.is_none_or(|it| it.ms < last.ms)
            && moments.is_none_or(|(from, to)| from <= to && to <= last.ms);
        (is_valid && piece.to_string() == file).then_some(piece)
    }

    fn has_cut(&self, cut: CutId) -> bool {
        let first_ms = self.after.map_or(self.last.ms, |it| it.ms + 1);
        cut.run == self.last.run && (first_ms..=self.last.ms).contains(&cut.ms)
    }
}

/// Why a time cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoMoment {
    /// The nearest moments that can.
    pub before: Option<u64>,
    pub after: Option<u64>,
    /// The last cut of the piece whose absence is the cause.
    pub missing: Option<CutId>,
}

/// Returns a pattern for the name of the piece that ends with this cut.
pub fn name_of_missing(last: CutId) -> String {
    format!("{last}-*{SUFFIX}")
}

/// Pieces by their last cut. A base precedes another piece that ends with the same cut.
type PieceIndex = BTreeSet<(CutId, ArchivePiece)>;

/// The pieces of an archive.
#[derive(Debug, Clone, Default)]
pub struct ArchiveCatalog {
    /// The pieces to which a chain leads from a base.
    usable: PieceIndex,
    orphans: PieceIndex,
}

/// Returns the piece in which the shortest chain reaches `cut`.
fn piece_with(pieces: &PieceIndex, cut: CutId) -> Option<ArchivePiece> {
    let least = ArchivePiece {
        after: None,
        last: cut,
        moments: None,
    };
    // The pieces of a run overlap only until the small ones have been replaced by the one that joins them.
    let candidates = pieces.range((cut, least)..).take(MAX_JOINED_PIECES + 2);
    candidates.map(|it| it.1).find(|it| it.has_cut(cut))
}

/// The most pieces that the writer joins into one.
pub const MAX_JOINED_PIECES: usize = 120;

impl ArchiveCatalog {
    pub fn read(location: &dyn Location, name: &str) -> io::Result<ArchiveCatalog> {
        let mut files = location.files(name)?;
        let catalog = ArchiveCatalog::of(&files);
        if catalog.orphans.is_empty() {
            return Ok(catalog);
        }
        // A listing can miss both the pieces that are being joined and the one that replaces them.
        files.extend(location.files(name)?);
        Ok(ArchiveCatalog::of(&files))
    }

    fn of(files: &[String]) -> ArchiveCatalog {
        let mut pieces = Vec::from_iter(files.iter().filter_map(|it| ArchivePiece::parse(it)));
        pieces.sort_indirect_by_key(|piece| piece.after.map(|it| it.ms));
        let mut catalog = ArchiveCatalog::default();
        for piece in pieces {
            let index = if piece
                .after
                .is_none_or(|cut| catalog.piece_with(cut).is_some())
            {
                &mut catalog.usable
            } else {
                &mut catalog.orphans
            };
            index.insert((piece.last, piece));
        }
        catalog
    }

    pub fn is_empty(&self) -> bool {
        self.usable.is_empty() && self.orphans.is_empty()
    }

    pub fn piece_with(&self, cut: CutId) -> Option<ArchivePiece> {
        piece_with(&self.usable, cut)
    }

    /// Returns the latest cut before `ms` at which a usable piece ends.
    pub fn last_cut_before(&self, ms: u64) -> Option<CutId> {
        let cuts = self.usable.iter().map(|it| it.0);
        cuts.filter(|it| it.ms < ms).max_by_key(|it| it.ms)
    }

    /// Returns the pieces from `cut` back to a base, each with the last cut that is needed of it.
    pub fn chain_from(&self, cut: CutId) -> impl Iterator<Item = (ArchivePiece, CutId)> {
        let link = |cut| Some((self.piece_with(cut)?, cut));
        std::iter::successors(link(cut), move |(piece, _)| link(piece.after?))
    }

    /// Returns the spans that can be restored, oldest first.
    pub fn spans(&self) -> Vec<MomentSpan> {
        let mut spans: Vec<MomentSpan> = Vec::new();
        for (from, to) in set_of(self.usable.iter().filter_map(|it| it.1.moments)) {
            match spans.last_mut() {
                Some((_, end)) if from <= *end + MOMENT_LASTS_MS => *end = to.max(*end),
                _ => spans.push((from, to)),
            }
        }
        spans
    }

    /// Returns the last cuts of the pieces that others continue, but that are not there.
    pub fn missing(&self) -> BTreeSet<CutId> {
        let continued = self.orphans.iter().filter_map(|it| it.1.after);
        set_of(continued.filter(|cut| piece_with(&self.orphans, *cut).is_none()))
    }

    /// Returns the last cut of the piece for lack of which `cut` cannot be restored, if there is one.
    pub fn missing_before(&self, cut: CutId) -> Option<CutId> {
        let former = |cut: &CutId| piece_with(&self.orphans, *cut)?.after;
        let first = self.piece_with(cut).is_none().then_some(cut);
        std::iter::successors(first, former).last()
    }

    /// Returns the piece that has the last moment up to `ms`, if that is less than a second earlier.
    pub fn piece_at(&self, ms: u64) -> Result<ArchivePiece, NoMoment> {
        let spans = |index: &'_ PieceIndex| {
            Vec::from_iter(
                index
                    .iter()
                    .filter_map(|(_, piece)| Some((piece.moments?, *piece))),
            )
        };
        let usable = spans(&self.usable);
        let earlier = usable.iter().filter(|((from, _), _)| *from <= ms);
        let nearest = earlier.map(|((_, to), piece)| (ms.min(*to), *piece)).max();
        // An earlier moment must not stand in for one that has been lost.
        let lost = self.missing().into_iter().filter(|it| it.ms <= ms);
        let lost = lost.filter(|it| nearest.is_none_or(|(at, _)| at < it.ms));
        let lost = lost.min_by_key(|it| it.ms);
        if let Some((at, piece)) = nearest.filter(|_| lost.is_none())
            && ms - at <= MOMENT_LASTS_MS
        {
            return Ok(piece);
        }
        let after = usable.iter().map(|it| it.0.0).filter(|it| *it > ms).min();
        let orphans = spans(&self.orphans).into_iter();
        let next_orphan = orphans
            .filter(|((from, to), _)| {
                ms <= *to + MOMENT_LASTS_MS && after.is_none_or(|it| *from < it)
            })
            .min_by_key(|it| it.0);
        let first = next_orphan.and_then(|(_, piece)| piece.after);
        Err(NoMoment {
            before: nearest.map(|it| it.0),
            after,
            missing: lost.or(first.and_then(|it| self.missing_before(it))),
        })
    }

    /// Returns the files that no moment from `ms` on needs, nor any of the cuts in `kept`.
    pub fn expired(&self, files: &[String], ms: u64, kept: &[CutId]) -> Vec<String> {
        // A missing file may be put back, and it is unknown which others it continues.
        let broken = kept.iter().filter(|it| self.piece_with(**it).is_none());
        let end = |cut: &CutId| piece_with(&self.orphans, *cut).map_or(cut.ms, |it| it.last.ms);
        let spared_ms = broken.map(end).max();
        let recent = self.usable.iter().filter(|it| it.0.ms >= ms);
        let mut needed = BTreeSet::new();
        for cut in recent
            .filter_map(|it| it.1.after)
            .chain(kept.iter().copied())
        {
            let chain = self.chain_from(cut);
            chain
                .take_while(|it| needed.insert(it.0.to_string()))
                .for_each(drop);
        }
        // The time at the start of a name also dates a file that a killed node has left unfinished.
        let is_old = |file: &String| {
            let time = file.split_once('-').and_then(|it| it.0.parse::<u64>().ok());
            file.contains(SUFFIX) && time.is_some_and(|it| it < ms) && time > spared_ms
        };
        let expired = files
            .iter()
            .filter(|it| is_old(it) && !needed.contains(*it));
        expired.cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cut(run: u32, ms: u64) -> CutId {
        CutId { run, ms }
    }

    fn base(run: u32, ms: u64) -> String {
        let (last, moments) = (cut(run, ms), Some((ms, ms)));
        ArchivePiece {
            after: None,
            last,
            moments,
        }
        .to_string()
    }

    fn piece(after: CutId, run: u32, moments: MomentSpan) -> String {
        let (after, last, moments) = (Some(after), cut(run, moments.1), Some(moments));
        ArchivePiece {
            after,
            last,
            moments,
        }
        .to_string()
    }

    /// One run until 4,000, and after a gap another, which writes a base at 9,000.
    fn files() -> Vec<String> {
        vec![
            base(1, 1000),
            piece(cut(1, 1000), 1, (1500, 2500)),
            piece(cut(1, 2500), 1, (3000, 4000)),
            piece(cut(1, 4000), 2, (8000, 9000)),
            base(2, 9000),
            piece(cut(2, 9000), 2, (9500, 12_000)),
        ]
    }

    fn chain(catalog: &ArchiveCatalog, last: CutId) -> Vec<String> {
        catalog
            .chain_from(last)
            .map(|it| it.0.to_string())
            .collect()
    }

    #[test]
    fn a_time_is_restored_only_from_a_moment_in_the_second_before_it() {
        let (files, catalog) = (files(), ArchiveCatalog::of(&files()));
        assert_eq!(catalog.spans(), [(1000, 4000), (8000, 12_000)]);
        for (ms, file) in [(1000, 0), (1499, 0), (2000, 1), (5000, 2), (13_000, 5)] {
            assert_eq!(catalog.piece_at(ms).unwrap().to_string(), files[file]);
        }
        for (ms, before, after) in [
            (999, None, Some(1000)),
            (5001, Some(4000), Some(8000)),
            (13_001, Some(12_000), None),
        ] {
            let missing = None;
            assert_eq!(
                catalog.piece_at(ms),
                Err(NoMoment {
                    before,
                    after,
                    missing
                })
            );
        }
        assert_eq!(chain(&catalog, cut(2, 10_000)), [&*files[5], &files[4]]);
    }

    #[test]
    fn a_missing_piece_is_named_and_nothing_after_it_is_offered_until_the_next_base() {
        let mut files = files();
        files.remove(1);
        let catalog = ArchiveCatalog::of(&files);
        assert_eq!(catalog.spans(), [(1000, 1000), (9000, 12_000)]);
        assert_eq!(catalog.missing(), [cut(1, 2500)].into());
        let early = [base(1, 1000), piece(cut(1, 1200), 1, (1400, 1400))];
        let refusal = ArchiveCatalog::of(&early).piece_at(1400).unwrap_err();
        assert_eq!(
            (refusal.before, refusal.missing),
            (Some(1000), Some(cut(1, 1200)))
        );
        for ms in [2400, 3500, 8500] {
            assert_eq!(
                catalog.piece_at(ms).unwrap_err().missing,
                Some(cut(1, 2500))
            );
        }
    }

    #[test]
    fn a_second_writer_may_continue_a_cut_inside_a_joined_piece() {
        let files = [&files()[..3], &[piece(cut(1, 3500), 7, (3600, 6000))]].concat();
        let catalog = ArchiveCatalog::of(&files);
        let ends = Vec::from_iter(catalog.chain_from(cut(7, 6000)).map(|it| it.1.ms));
        assert_eq!(ends, [6000, 3500, 2500, 1000]);
    }

    #[test]
    fn pieces_expire_only_when_no_kept_moment_needs_them() {
        let (mut files, catalog) = (files(), ArchiveCatalog::of(&files()));
        assert_eq!(catalog.expired(&files, 9000, &[]), [""; 0]);
        assert_eq!(catalog.expired(&files, 9001, &[]), files[..4]);
        assert_eq!(
            catalog.expired(&files, 50_000, &[cut(2, 12_000)]),
            files[..4]
        );
        assert_eq!(catalog.expired(&files, 50_000, &[cut(1, 2000)]), files[2..]);
        assert_eq!(catalog.expired(&files, 50_000, &[]), files);
        files = vec![base(3, 500) + ".unfinished", "100-notes.txt".to_owned()];
        assert_eq!(catalog.expired(&files, 600, &[]), files[..1]);
    }

    #[test]
    fn a_kept_moment_that_lacks_a_piece_names_it_and_keeps_the_others() {
        let (mut files, kept) = (files(), cut(1, 3500));
        assert_eq!(ArchiveCatalog::of(&files).missing_before(kept), None);
        files.remove(1);
        let catalog = ArchiveCatalog::of(&files);
        assert_eq!(catalog.missing_before(kept), Some(cut(1, 2500)));
        assert_eq!(catalog.expired(&files, 50_000, &[kept]), files[2..]);
        let moment = KeptMoment {
            cluster: ClusterId(7),
            cut: kept,
        };
        assert_eq!(
            KeptMoment::of_file(&moment.file_name(NodeId(1))),
            Some(moment)
        );
    }

    #[test]
    fn names_that_the_writer_would_not_give_are_ignored() {
        for file in files() {
            assert_eq!(ArchivePiece::parse(&file).unwrap().to_string(), file);
            assert_eq!(ArchivePiece::parse(&file[1..]), None);
        }
        assert_eq!(ArchivePiece::parse(&piece(cut(1, 9), 1, (9, 9))), None);
    }
}
