//! Replays of random archives, compared with the states from which their batches were made.

use std::sync::Arc;

use super::*;
use redynamo_base::id::{ActorId, ClusterId, Db, Partition};
use redynamo_base::kind::RowTag;
use redynamo_base::rng::Rng;
use redynamo_causality::{Clock, Dot, Payload, Stamp, Value, Version};
use redynamo_commands::core::operator::Restore;
use redynamo_executor::export::frame::BatchHeader;
use redynamo_model::RowKey;
use redynamo_replica::RegionPosition;
use redynamo_ring::partition::Partitions;
use redynamo_storage::backup::BackupDirectory;

const BATCHES: u64 = 60;

type Rows = BTreeMap<Bytes, Cell>;

#[derive(Clone, Default)]
struct ModelRegion {
    rows: Rows,
    clock: Clock,
}

struct Model {
    rng: Rng,
    counter: u64,
    /// The regions after each batch.
    states: Vec<BTreeMap<Region, ModelRegion>>,
}

impl Model {
    fn change(
        &mut self,
        db: Db,
        state: &mut ModelRegion,
        changed: &mut Rows,
        removals: &mut Removals,
    ) {
        let head = RowKey::head(db, &[self.rng.below(4) as u8]);
        let row = RowKey::element(&head, RowTag::STREAM_SIDE, &[self.rng.below(4) as u8]);
        match self.rng.below(20) {
            0 => {
                removals.add_tombstone(b"", &state.clock);
                state.rows.clear();
            }
            1..=3 => {
                removals.add_tombstone(&head, &state.clock);
                state
                    .rows
                    .retain(|row, _| !RowKey::belongs_to_key(row, &head));
            }
            4..=7 => {
                state.rows.remove(&row);
                changed.insert(row, Cell::default());
            }
            _ => {
                self.counter += 1;
                let dot = Dot::new(ActorId(1), self.counter);
                let payload = Payload::Value(Value::without_expiry(Bytes::from(dot.to_string())));
                let cell = Cell::from_versions([Version {
                    dot,
                    stamp: Stamp(1),
                    payload,
                }]);
                state.clock.add(dot);
                state.rows.insert(row.clone(), cell.clone());
                changed.insert(row, cell);
            }
        }
    }

    /// Changes some regions, and returns the frames of the batch.
    fn next_batch(&mut self) -> Vec<DataFrame> {
        let mut states = self.states.last().cloned().unwrap_or_default();
        let (mut frames, mut positions) = (Vec::new(), RegionPositions::new());
        for db in (0..3).map(Db) {
            let region = Region {
                db,
                partition: Partition(0),
            };
            if self.rng.chance(0.3) {
                continue;
            }
            let state = states.entry(region).or_default();
            let (former, mut changed, mut removals) =
                (state.clock.clone(), Rows::new(), Removals::default());
            for _ in 0..self.rng.below(6) {
                self.change(db, state, &mut changed, &mut removals);
            }
            if self.rng.chance(0.03) && self.states.len() > 3 {
                // A power cut takes the node back, and the region is sent whole.
                *state = self.states[self.states.len() - 3]
                    .get(&region)
                    .cloned()
                    .unwrap_or_default();
                (removals, changed) = (Removals::all_but(Clock::new()), state.rows.clone());
            } else if self.rng.chance(0.1) {
                let is_seen = |cell: &Cell| cell.dots().all(|dot| former.contains(dot));
                let seen = state
                    .rows
                    .values()
                    .filter(|it| is_seen(it))
                    .flat_map(Cell::dots);
                removals = Removals::all_but(seen.collect());
                changed = state.rows.clone();
                changed.retain(|_, cell| !is_seen(cell));
            }
            let (clock, digest) = (state.clock.clone(), None);
            positions.insert(region, RegionPosition { clock, digest });
            frames.push(DataFrame::Changes(region, removals));
            frames.extend(changed.into_iter().map(|row| DataFrame::Rows(vec![row])));
        }
        self.states.push(states);
        let header = BatchHeader {
            at_ms: self.states.len() as u64,
            positions,
            ..BatchHeader::default()
        };
        frames.insert(0, DataFrame::Batch(header));
        frames
    }
}

fn cut(ms: u64) -> CutId {
    CutId { run: 1, ms }
}

fn write_piece(site: &BackupSite, after: Option<u64>, last: u64, frames: &[DataFrame]) -> String {
    let name = ArchivePiece {
        after: after.map(cut),
        last: cut(last),
        moments: Some((last, last)),
    }
    .to_string();
    let mut writer = BackupWriter::new(site.location.create(&site.name, &name).unwrap()).unwrap();
    let origin = DataFrame::Origin {
        cluster: ClusterId(1),
        partitions: Partitions::new(1).unwrap(),
    };
    for frame in [origin, DataFrame::Label(name.clone())]
        .iter()
        .chain(frames)
    {
        writer.put(&frame.encoded()).unwrap();
    }
    writer.finish().unwrap();
    name
}

/// Keeps its files in memory, since a replay of small steps makes thousands.
fn site() -> (tempfile::TempDir, BackupSite) {
    let dir = tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap();
    let location = Arc::new(BackupDirectory::new(dir.path().to_owned()));
    (
        dir,
        BackupSite {
            location,
            shared: true,
            name: "archive".to_owned(),
        },
    )
}

fn model(seed: u64) -> Model {
    Model {
        rng: Rng::new(seed),
        counter: 0,
        states: Vec::new(),
    }
}

fn catalog(site: &BackupSite) -> ArchiveCatalog {
    ArchiveCatalog::read(&*site.location, &site.name).unwrap()
}

fn replay(
    site: &BackupSite,
    catalog: ArchiveCatalog,
    ms: u64,
    memory: usize,
) -> BackupResult<Rows> {
    let (scratch, all) = (
        site.with_name("scratch"),
        RowSelection::of(&Restore::default()),
    );
    let mut replay = Replay::new(site.clone(), scratch.clone(), all, Box::new(|| Ok(())));
    replay.max_gathered_bytes = memory;
    replay.rebuild(catalog, cut(ms))?;
    assert_eq!(scratch.location.files("scratch").unwrap(), [REBUILT_FILE]);
    let (mut file, mut rows) = (FrameFile::open(&scratch, REBUILT_FILE)?, Vec::new());
    while let Some(frame) = file.next()? {
        if let DataFrame::Rows(page) = frame {
            rows.extend(page);
        }
    }
    assert!(rows.is_sorted_by(|one, next| one.0 < next.0));
    Ok(rows.into_iter().collect())
}

fn rows_at(model: &Model, ms: u64) -> Rows {
    model.states[ms as usize - 1]
        .values()
        .flat_map(|it| it.rows.clone())
        .collect()
}

#[test]
fn a_replay_gives_the_rows_of_its_cut_however_often_it_spills() {
    for seed in 0..40 {
        let ((_dir, site), mut model) = (site(), model(seed));
        write_piece(&site, None, 1, &model.next_batch());
        while let after @ ..BATCHES = model.states.len() as u64 {
            let frames = Vec::from_iter((0..=model.rng.below(4)).flat_map(|_| model.next_batch()));
            write_piece(&site, Some(after), model.states.len() as u64, &frames);
        }
        for memory in [1, 2_000, usize::MAX] {
            let ms = 1 + model.rng.below(BATCHES);
            let rows = replay(&site, catalog(&site), ms, memory).unwrap();
            assert_eq!(
                rows,
                rows_at(&model, ms),
                "seed {seed}, cut {ms}, {memory} bytes"
            );
        }
    }
}

#[test]
fn a_replay_follows_pieces_that_are_joined_after_it_has_listed_them() {
    let ((_dir, site), mut model) = (site(), model(1));
    write_piece(&site, None, 1, &model.next_batch());
    let (mut joined, mut files) = (Vec::new(), Vec::new());
    for ms in 2..=9 {
        let frames = model.next_batch();
        files.push(write_piece(&site, Some(ms - 1), ms, &frames));
        joined.extend(frames);
    }
    let listed = catalog(&site);
    files[2..]
        .iter()
        .for_each(|it| site.location.remove(&site.name, it).unwrap());
    let error = replay(&site, listed.clone(), 8, usize::MAX)
        .unwrap_err()
        .to_string();
    assert!(error.contains(&files[2]), "{error}");
    write_piece(&site, Some(1), 9, &joined);
    assert_eq!(
        replay(&site, listed, 8, usize::MAX).unwrap(),
        rows_at(&model, 8)
    );
}

#[test]
fn a_piece_that_was_renamed_or_lacks_its_last_batch_is_named_as_damaged() {
    let ((dir, site), mut model) = (site(), model(1));
    write_piece(&site, None, 1, &model.next_batch());
    let frames = model.next_batch();
    let short = write_piece(&site, Some(1), 3, &frames);
    let error = replay(&site, catalog(&site), 3, usize::MAX)
        .unwrap_err()
        .to_string();
    assert!(
        error.contains(&format!("{short} is damaged: it lacks a batch")),
        "{error}"
    );
    let (right, folder) = (
        write_piece(&site, Some(1), 2, &frames),
        dir.path().join("archive"),
    );
    std::fs::rename(folder.join(short), folder.join(&right)).unwrap();
    let error = replay(&site, catalog(&site), 2, usize::MAX)
        .unwrap_err()
        .to_string();
    assert!(error.contains(&format!("{right} is damaged")), "{error}");
}
