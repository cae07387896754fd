//! Large and small sets that exist before the first fault and change continuously. After each recovery, added members must be
//! present and removed members absent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use redynamo::base::rng::Rng;

use super::cluster::{Cluster, HEALED_WITHIN};
use super::logbook::{Logbook, Phase};
use super::wire::{Value, Wire};

/// The initial member count of each set.
const SIZES: [u64; 8] = [3, 3, 40, 40, 700, 700, 6_000, 20_000];
/// Members per `SADD` during the initial load.
const AT_ONCE: u64 = 500;
const TIMEOUT: Duration = Duration::from_secs(10);

/// The members known to be in a collection, and known to be gone.
#[derive(Default)]
struct Known {
    there: BTreeSet<u64>,
    gone: BTreeSet<u64>,
}

/// The long-lived collections, with what each should hold.
pub struct Old {
    known: Mutex<BTreeMap<usize, Known>>,
    book: Arc<Logbook>,
}

fn key(at: usize) -> String {
    // Half of the sets share one slot, and therefore one Merkle tree leaf.
    if at.is_multiple_of(2) {
        format!("{{old}}{at}")
    } else {
        format!("old{at}")
    }
}

impl Old {
    /// Fills the collections, before any fault.
    pub fn begin(cluster: &Cluster, book: &Arc<Logbook>) -> Arc<Old> {
        let mut wire = cluster.nodes[0].wire(TIMEOUT).unwrap();
        let mut known = BTreeMap::new();
        for (at, size) in SIZES.into_iter().enumerate() {
            for first in (0..size).step_by(AT_ONCE as usize) {
                let members = (first..(first + AT_ONCE).min(size)).map(|member| member.to_string());
                let words: Vec<String> = ["SADD".to_owned(), key(at)]
                    .into_iter()
                    .chain(members)
                    .collect();
                assert!(!wire.call(&words).is_error());
            }
            known.insert(
                at,
                Known {
                    there: (0..size).collect(),
                    gone: BTreeSet::new(),
                },
            );
        }
        Arc::new(Old {
            known: Mutex::new(known),
            book: book.clone(),
        })
    }

    /// Adds and removes single members until the run ends. Members with an unknown outcome are not checked.
    pub fn change(&self, addresses: &[SocketAddr], mut rng: Rng) {
        let mut next = 1_000_000;
        while self.book.phase() != Phase::End {
            sleep(Duration::from_millis(20));
            // Verification takes this lock too, so it waits for any running write.
            let mut known = self.known.lock().unwrap();
            if self.book.phase() != Phase::Work {
                continue;
            }
            let at = rng.below(SIZES.len() as u64) as usize;
            let Known { there, gone } = known.get_mut(&at).unwrap();
            let old = there
                .iter()
                .nth(rng.below(there.len() as u64) as usize)
                .copied();
            let leaves = rng.chance(0.4).then_some(old).flatten();
            next += 1;
            let member = leaves.unwrap_or(next);
            let command = if leaves.is_some() { "SREM" } else { "SADD" };
            let address = *rng.pick(addresses).unwrap();
            let told = Wire::dial(address, TIMEOUT)
                .and_then(|mut wire| wire.try_call(&[command, &key(at), &member.to_string()]));
            match told {
                Ok(Value::Int(1)) if leaves.is_none() => drop(there.insert(member)),
                Ok(Value::Int(1)) => {
                    there.remove(&member);
                    gone.insert(member);
                }
                // The outcome is unknown, so stop checking this member.
                _ => drop(there.remove(&member)),
            }
        }
    }

    /// Checks the sets' members through every node, allowing time for convergence.
    pub fn look(&self, cluster: &Cluster) {
        let known = self.known.lock().unwrap();
        let began = Instant::now();
        while let Err(why) = known
            .iter()
            .try_for_each(|(at, known)| compare(cluster, *at, known))
        {
            if began.elapsed() > HEALED_WITHIN / 3 {
                return self.book.violation(why);
            }
            sleep(Duration::from_secs(1));
        }
    }
}

fn compare(cluster: &Cluster, at: usize, known: &Known) -> Result<(), String> {
    for node in &cluster.nodes {
        let members = node
            .wire(TIMEOUT)
            .and_then(|mut wire| wire.try_call(&["SMEMBERS", &key(at)]));
        let Ok(Value::Many(members)) = members else {
            return Err(format!("{}: {members:?}", node.name));
        };
        let found: BTreeSet<u64> = members
            .iter()
            .map(|member| member.text().parse().unwrap())
            .collect();
        let lost: Vec<&u64> = known.there.difference(&found).collect();
        if let Some(first) = lost.first() {
            return Err(format!(
                "{} lacks {} members of {}, {first} among them",
                node.name,
                lost.len(),
                key(at)
            ));
        }
        if let Some(back) = known.gone.intersection(&found).next() {
            return Err(format!(
                "{back} was removed from {} and is there at {}",
                key(at),
                node.name
            ));
        }
    }
    Ok(())
}
