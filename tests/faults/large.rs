//! One client reads and occasionally overwrites large values under strict quorums. Each read must exactly match the last
//! acknowledged version or an in-doubt one.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use redynamo::base::rng::Rng;

use super::cluster::{Cluster, HEALED_WITHIN, STRICT_DATABASE};
use super::logbook::{Logbook, Phase};
use super::net::address;
use super::wire::{Value, Wire};

/// Values of 4 MiB or more are stored as blob files, and the others in pages.
const SIZES: [usize; 6] = [100_000, 300_000, 900_000, 4_200_000, 4_300_000, 5_000_000];
const TIMEOUT: Duration = Duration::from_secs(10);

/// The versions that a key may hold.
#[derive(Default)]
struct Versions {
    acknowledged: u64,
    unknown: BTreeSet<u64>,
}

/// The permitted versions of each large value.
pub struct Large(Mutex<[Versions; SIZES.len()]>);

fn key(at: usize) -> String {
    format!("d-large-{at}")
}

/// Builds a value from the version number and bytes seeded by it. Their period does not divide the page size.
fn value(at: usize, version: u64) -> Vec<u8> {
    let mut rng = Rng::new(version * SIZES.len() as u64 + at as u64);
    let noise: Vec<u8> = (0..10_007)
        .flat_map(|_| rng.next_u64().to_be_bytes())
        .collect();
    let mut value = noise.repeat(SIZES[at].div_ceil(noise.len()));
    value.truncate(SIZES[at]);
    value[..8].copy_from_slice(&version.to_be_bytes());
    value
}

fn connect(node: usize) -> Option<Wire> {
    let mut wire = Wire::dial(address(node), TIMEOUT).ok()?;
    let selected = wire.try_call(&["SELECT", STRICT_DATABASE]).ok()?;
    (!selected.is_error()).then_some(wire)
}

impl Versions {
    /// Writes a version, and returns whether it was acknowledged.
    fn write(&mut self, node: usize, at: usize, version: u64) -> bool {
        let Some(mut wire) = connect(node) else {
            return false;
        };
        match wire.try_call(&[b"SET", key(at).as_bytes(), &value(at, version)]) {
            Ok(Value::Error(why)) if why.contains(" not done: ") => {}
            Ok(Value::Error(_)) | Err(_) => drop(self.unknown.insert(version)),
            Ok(_) => self.acknowledged = version,
        }
        self.acknowledged == version
    }

    /// Reads and verifies a value. Returns `Ok(false)` if the node could not serve the read.
    fn read(&self, node: usize, at: usize) -> Result<bool, String> {
        match connect(node).and_then(|mut wire| wire.try_call(&["GET", &key(at)]).ok()) {
            None | Some(Value::Error(_)) => Ok(false),
            Some(Value::Text(read)) => self.check(at, &read).map(|()| true),
            Some(other) => Err(format!("{} is {other:?}", key(at))),
        }
    }

    fn check(&self, at: usize, read: &[u8]) -> Result<(), String> {
        let version = read.first_chunk().map_or(0, |it| u64::from_be_bytes(*it));
        if version != self.acknowledged && !self.unknown.contains(&version) {
            Err(format!(
                "{} has version {version}, not {}",
                key(at),
                self.acknowledged
            ))
        } else if read != value(at, version) {
            Err(format!("{} has wrong bytes in version {version}", key(at)))
        } else {
            Ok(())
        }
    }
}

/// Repeats a command until it is answered.
fn insist(at: usize, mut is_answered: impl FnMut() -> Result<bool, String>) -> Result<(), String> {
    let began = Instant::now();
    while !is_answered()? {
        if began.elapsed() > HEALED_WITHIN / 3 {
            return Err(format!("{} is not served", key(at)));
        }
        sleep(Duration::from_millis(200));
    }
    Ok(())
}

impl Large {
    /// Writes the values to all their owners, before any fault.
    pub fn begin(cluster: &Cluster) -> Arc<Large> {
        let large = Large(Mutex::default());
        for (at, versions) in large.0.lock().unwrap().iter_mut().enumerate() {
            insist(at, || Ok(versions.write(0, at, 1))).unwrap();
        }
        large.look(cluster).unwrap();
        Arc::new(large)
    }

    /// Reads and writes through random nodes until the run ends.
    pub fn change(&self, nodes: usize, book: &Logbook, mut rng: Rng) {
        for version in (2..).take_while(|_| book.phase() != Phase::End) {
            sleep(Duration::from_millis(500));
            // Verification takes this lock too, so it waits for any running write.
            let mut all = self.0.lock().unwrap();
            if book.phase() != Phase::Work {
                continue;
            }
            let [node, at] = [nodes, SIZES.len()].map(|count| rng.below(count as u64) as usize);
            if rng.chance(0.1) {
                let is_done = all[at].write(node, at, version);
                book.line(format_args!(
                    "version {version} of {}: acknowledged {is_done}",
                    key(at)
                ));
            } else if let Err(why) = all[at].read(node, at) {
                book.violation(why);
            }
        }
    }

    /// Waits until the replicas converge, then verifies the values through every node.
    pub fn look(&self, cluster: &Cluster) -> Result<(), String> {
        let all = self.0.lock().unwrap();
        cluster.wait_until_equal((0..all.len()).map(|at| key(at).into()).collect())?;
        for (at, versions) in all.iter().enumerate() {
            (0..cluster.len()).try_for_each(|node| insist(at, || versions.read(node, at)))?;
        }
        Ok(())
    }
}

#[test]
fn the_checker_rejects_stale_corrupt_and_truncated_values() {
    let versions = Versions {
        acknowledged: 3,
        unknown: [2].into(),
    };
    let is_right = |read: &[u8]| versions.check(0, read).is_ok();
    let mut last = value(0, 3);
    assert!(is_right(&last) && is_right(&value(0, 2)));
    assert!(!is_right(&value(0, 1)) && !is_right(&last[..90_000]));
    last[50_000] ^= 1;
    assert!(!is_right(&last));
}
