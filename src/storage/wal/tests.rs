//! Tests of recovery from intact and corrupt write-ahead logs.

use super::*;
use crate::Space;
use crate::memtable::Row;

const BOOT: u128 = 7;

/// A temporary data directory with a WAL directory.
struct Place(tempfile::TempDir);

impl Place {
    fn new() -> Place {
        let place = Place(tempfile::tempdir().unwrap());
        fs::create_dir(place.dir()).unwrap();
        place
    }

    fn dir(&self) -> PathBuf {
        self.0.path().join("journal")
    }

    fn begin(&self, found: &RecoveredWal) -> Wal {
        Wal::open(&self.dir(), BOOT, found).unwrap()
    }

    fn recover(&self) -> Result<RecoveredWal, OpenError> {
        recover(&self.dir(), FlushPosition::default(), BOOT)
    }

    fn segment(&self, number: u64) -> PathBuf {
        path_of(&self.dir(), number)
    }
}

/// Appends one single-row frame for each number, with the number as its key.
fn append(wal: &Wal, numbers: std::ops::Range<u8>) {
    for number in numbers {
        append_one(wal, number).unwrap();
    }
}

fn append_one(wal: &Wal, number: u8) -> io::Result<()> {
    let change = Change::put(Space::Data, vec![number], vec![number; 3]);
    wal.append(&mut wal.writer(), &[change], true).map(drop)
}

fn rotate(wal: &Wal) -> FlushPosition {
    wal.rotate(&mut wal.writer()).unwrap().0
}

/// Returns the keys of all recovered rows, asserting that their values are intact.
fn rows(found: &RecoveredWal) -> Vec<u8> {
    let rows = found
        .sealed
        .iter()
        .flat_map(|sealed| sealed.memtable.range(Space::Data, b"", b""));
    let number = |row: Row| {
        assert_eq!(row.value().unwrap(), vec![row.key()[0]; 3]);
        row.key()[0]
    };
    rows.map(number).collect()
}

fn is_damage(found: Result<RecoveredWal, OpenError>) -> bool {
    match found {
        Err(error @ OpenError::Damaged { .. }) => {
            assert_eq!(error.to_string().lines().count(), 1, "{error}");
            true
        }
        _ => false,
    }
}

#[test]
fn appended_frames_are_recovered_across_segments_and_restarts() {
    let place = Place::new();
    let wal = place.begin(&RecoveredWal::none());
    append(&wal, 0..3);
    rotate(&wal);
    append(&wal, 3..5);
    wal.ensure_spare_segment().unwrap();
    wal.ensure_spare_segment().unwrap();
    assert_eq!(
        rotate(&wal),
        FlushPosition {
            segment: 2,
            sequence: 5
        }
    );
    drop(wal);
    let found = place.recover().unwrap();
    assert_eq!(
        (rows(&found), found.sealed.len(), found.notice.is_none()),
        ((0..5).collect(), 2, true)
    );
    let wal = place.begin(&found);
    found.remove_obsolete_files().unwrap();
    append(&wal, 5..7);
    let again = place.recover().unwrap();
    assert_eq!((rows(&again), again.last), ((0..7).collect(), 7));
    assert_eq!(
        again.sealed.last().unwrap().marker,
        FlushPosition {
            segment: 4,
            sequence: 7
        }
    );
}

#[test]
fn rotation_works_with_and_without_a_precreated_segment() {
    let place = Place::new();
    let wal = place.begin(&RecoveredWal::none());
    wal.ensure_spare_segment().unwrap();
    append(&wal, 0..1);
    rotate(&wal);
    append(&wal, 1..2);

    // Simulate a race: the WAL switches to a new segment while a spare segment file is still being created. The late spare must
    // be discarded.
    let late = wal.reserve_spare_number().unwrap();
    rotate(&wal);
    wal.create_spare(late).unwrap();
    assert!(!wal.writer().has_spare());
    assert!(!place.segment(late).exists());

    append(&wal, 2..3);
    rotate(&wal);
    append(&wal, 3..4);
    assert_eq!(rows(&place.recover().unwrap()), [0, 1, 2, 3]);
    assert_eq!(segment_files(&place.dir()).unwrap().len(), 4);
}

#[test]
fn truncated_wal_recovers_every_complete_frame() {
    let place = Place::new();
    let wal = place.begin(&RecoveredWal::none());
    let mut ends = vec![wal.writer().len() as usize];
    for number in 0..5 {
        append(&wal, number..number + 1);
        ends.push(wal.writer().len() as usize);
    }
    let good = fs::read(place.segment(1)).unwrap();
    assert_eq!(good.len(), ends[5]);
    for at in 0..good.len() {
        fs::write(place.segment(1), &good[..at]).unwrap();
        let found = place.recover();
        if at < HEADER_BYTES {
            assert!(is_damage(found), "cut at {at}");
            continue;
        }
        let whole = ends.iter().filter(|end| **end <= at).count() as u8 - 1;
        assert_eq!(
            rows(&found.unwrap()),
            (0..whole).collect::<Vec<_>>(),
            "cut at {at}"
        );
        // Recovery truncates the torn tail, so that the next segment follows without a gap.
        assert_eq!(
            fs::metadata(place.segment(1)).unwrap().len() as usize,
            ends[usize::from(whole)]
        );
    }
}

#[test]
fn flipped_bit_fails_recovery_unless_it_is_in_the_last_frame() {
    let place = Place::new();
    let wal = place.begin(&RecoveredWal::none());
    append(&wal, 0..4);
    let last = wal.writer().len() as usize;
    append(&wal, 4..5);
    let good = fs::read(place.segment(1)).unwrap();
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 1 << (at % 8);
        fs::write(place.segment(1), &bad).unwrap();
        if at < last {
            assert!(is_damage(place.recover()), "byte {at}");
            assert_eq!(
                fs::read(place.segment(1)).unwrap(),
                bad,
                "a refusal changes nothing"
            );
        } else {
            assert_eq!(rows(&place.recover().unwrap()), [0, 1, 2, 3], "byte {at}");
        }
    }
}

#[test]
fn recovery_accepts_a_gap_only_in_unsynced_frames_after_a_reboot() {
    let place = Place::new();
    let wal = place.begin(&RecoveredWal::none());
    append(&wal, 0..2);
    wal.sync().unwrap();
    let synced = wal.writer().len() as usize;
    append(&wal, 2..4);
    rotate(&wal);
    append(&wal, 4..5);
    let good = [1, 2].map(|number| fs::read(place.segment(number)).unwrap());
    let ends = good[0].len();
    for at in HEADER_BYTES..ends {
        [1, 2]
            .iter()
            .zip(&good)
            .for_each(|(number, raw)| fs::write(place.segment(*number), raw).unwrap());
        let mut bad = good[0].clone();
        bad[at] ^= 0x40;
        fs::write(place.segment(1), &bad).unwrap();
        assert!(
            is_damage(place.recover()),
            "byte {at}, in the same run of the machine"
        );
        let found = recover(&place.dir(), FlushPosition::default(), BOOT + 1);
        if at < synced {
            assert!(is_damage(found), "byte {at} had been synced");
            continue;
        }
        let found = found.unwrap();
        assert!(
            found
                .notice
                .as_ref()
                .unwrap()
                .contains("had not been synced")
        );
        assert!(
            [vec![0, 1], vec![0, 1, 2]].contains(&rows(&found)),
            "byte {at}"
        );
        assert_eq!(
            rows(&place.recover().unwrap()),
            rows(&found),
            "once cut it stays so"
        );
    }
}

#[test]
fn missing_misnamed_or_truncated_inner_segment_fails_recovery() {
    let make = || {
        let place = Place::new();
        let wal = place.begin(&RecoveredWal::none());
        for number in 0..4 {
            append(&wal, number..number + 1);
            rotate(&wal);
        }
        place
    };
    for missing in 1..4 {
        let place = make();
        fs::remove_file(place.segment(missing)).unwrap();
        assert!(is_damage(place.recover()), "segment {missing} is missing");
    }
    let place = make();
    fs::copy(place.segment(1), place.segment(2)).unwrap();
    assert!(is_damage(place.recover()), "a segment under another's name");
    let place = make();
    let raw = fs::read(place.segment(2)).unwrap();
    fs::write(place.segment(2), &raw[..raw.len() - 1]).unwrap();
    assert!(
        is_damage(place.recover()),
        "a torn tail that is not at the end"
    );
    fs::remove_dir_all(place.dir()).unwrap();
    fs::create_dir(place.dir()).unwrap();
    assert!(is_damage(place.recover()), "nothing is left");
}

#[test]
fn recovery_skips_flushed_segments_even_if_they_are_corrupt() {
    let place = Place::new();
    let wal = place.begin(&RecoveredWal::none());
    append(&wal, 0..2);
    let marker = rotate(&wal);
    append(&wal, 2..3);
    fs::write(place.segment(1), "rubbish").unwrap();
    assert!(is_damage(place.recover()));
    let found = recover(&place.dir(), marker, BOOT).unwrap();
    assert_eq!(rows(&found), [2]);
    found.remove_obsolete_files().unwrap();
    assert!(!place.segment(1).exists());
    assert!(
        is_damage(recover(
            &place.dir(),
            FlushPosition {
                segment: 1,
                sequence: 1
            },
            BOOT
        )),
        "frame 2 is in no place"
    );
}

#[test]
fn recovery_discards_a_partially_written_frame() {
    let place = Place::new();
    let wal = place.begin(&RecoveredWal::none());
    append(&wal, 0..2);
    wal.writer()
        .redirect_writes_to(File::options().write(true).open("/dev/full").unwrap());
    assert!(append_one(&wal, 2).is_err());
    assert!(wal.sync().is_err());
    let whole = fs::read(place.segment(1)).unwrap();
    let half = [&whole[..], &whole[HEADER_BYTES..HEADER_BYTES + 40]].concat();
    fs::write(place.segment(1), half).unwrap();
    let found = place.recover().unwrap();
    assert_eq!(rows(&found), [0, 1]);
    let wal = place.begin(&found);
    append(&wal, 2..3);
    assert_eq!(rows(&place.recover().unwrap()), [0, 1, 2]);
}

#[test]
fn frame_embedded_in_a_value_is_not_replayed() {
    let place = Place::new();
    let wal = place.begin(&RecoveredWal::none());
    append(&wal, 0..1);
    // Store a valid frame of another write-ahead log as a value. Recovery must not mistake it for a frame of this log.
    let frame = fs::read(place.segment(1)).unwrap()[HEADER_BYTES..].to_vec();
    let other = Place::new();
    let wal = other.begin(&RecoveredWal::none());
    let change = Change::put(Space::Data, "k", frame);
    wal.append(&mut wal.writer(), &[change], true).unwrap();
    let raw = fs::read(other.segment(1)).unwrap();
    fs::write(other.segment(1), &raw[..raw.len() - 1]).unwrap();
    assert!(rows(&other.recover().unwrap()).is_empty());
}

/// After a failed sync the kernel marks the unwritten pages clean, so another sync would not write them.
#[test]
fn recovery_without_a_reboot_rewrites_wal_segments_in_case_an_earlier_fsync_failed() {
    let place = Place::new();
    let wal = place.begin(&RecoveredWal::none());
    append(&wal, 0..3);
    rotate(&wal);
    append(&wal, 3..5);
    let before = std::time::SystemTime::UNIX_EPOCH;
    let age = || {
        [1, 2].map(|number| {
            File::options()
                .write(true)
                .open(place.segment(number))
                .unwrap()
                .set_modified(before)
                .unwrap()
        })
    };
    let written = || {
        [1, 2].map(|number| {
            fs::metadata(place.segment(number))
                .unwrap()
                .modified()
                .unwrap()
                > before
        })
    };
    age();
    assert_eq!(rows(&place.recover().unwrap()), [0, 1, 2, 3, 4]);
    assert_eq!(written(), [true, true]);
    age();
    let after_a_boot = recover(&place.dir(), FlushPosition::default(), BOOT + 1).unwrap();
    assert_eq!(
        (rows(&after_a_boot), written()),
        (vec![0, 1, 2, 3, 4], [false, false]),
        "that came from the disk"
    );
}
