//! Predicts the keys and dots of a round of scripts from the last rounds on the same keys. With both at hand, a round needs one
//! evaluation and no further fetch. A wrong prediction only costs time.
//!
//! Queues number their jobs, so a round that used `job:7` and `job:8` without naming them is followed by one that uses `job:9`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use redynamo_base::id::Db;
use redynamo_base::num::parse_u64;
use redynamo_model::RowKey;

const MAX_FOOTPRINT_KEYS: usize = 4_096;
/// A round with more keys, or a longer key, is not recorded.
const MAX_KEYS_OF_ROUND: usize = 1_024;
const MAX_HEAD_BYTES: usize = 256;
const MAX_SEQUENCES: usize = 16;
const MAX_STEADY_KEYS: usize = 64;
/// A key or sequence is forgotten after this many rounds without it.
const MAX_IDLE_ROUNDS: u32 = 8;
const MAX_VAIN_WAITS: u32 = 5;

/// A number of dots for each key, by its head row.
pub(crate) type DotsOfKeys = BTreeMap<Bytes, u64>;

/// Each footprint is found through the keys that its first tasks named.
#[derive(Default)]
pub(crate) struct Footprints(Mutex<BTreeMap<Vec<u8>, Arc<Mutex<Footprint>>>>);

#[derive(Default)]
struct Footprint {
    steady: BTreeMap<Bytes, Usage>,
    sequences: Vec<Sequence>,
    expected: Option<ExpectedTasks>,
    /// How often a round has lately waited for them in vain, and how many rounds therefore expect none.
    vain_waits: u32,
    rounds_to_skip: u32,
    /// For how many rounds the tasks have named no other keys than steady ones.
    rounds_without_new_keys: u32,
}

/// How many tasks the next round will probably have, and how long it may wait for them.
#[derive(Clone, Copy)]
pub(crate) struct ExpectedTasks {
    pub(crate) count: usize,
    pub(crate) until: Instant,
}

#[derive(Default)]
struct Usage {
    rounds: u32,
    idle_rounds: u32,
    dots: u64,
}

/// A key's database, and its name before and after its last number.
type Pattern = (Db, Vec<u8>, Vec<u8>);

struct Sequence {
    pattern: Pattern,
    last: u64,
    /// How many numbers a round has lately used at most.
    length: u64,
    usage: Usage,
}

impl Footprints {
    fn find<'h>(
        &self,
        heads: impl IntoIterator<Item = &'h Bytes>,
    ) -> Option<Arc<Mutex<Footprint>>> {
        let all = self.0.lock();
        heads
            .into_iter()
            .find_map(|head| all.get(&head[..]))
            .cloned()
    }

    /// Returns the keys that a round on `heads` will probably use.
    pub(crate) fn predict(&self, heads: &BTreeSet<Bytes>) -> DotsOfKeys {
        self.find(heads)
            .map_or_else(DotsOfKeys::new, |it| it.lock().predict())
    }

    /// Returns those of the predicted keys that the rounds have in common.
    pub(crate) fn steady_keys(&self, heads: &BTreeSet<Bytes>) -> Vec<Bytes> {
        self.find(heads).map_or_else(Vec::new, |it| {
            it.lock()
                .steady_keys()
                .map(|(head, _)| head.clone())
                .collect()
        })
    }

    /// Lets the next round wait for tasks. Returns false if that has lately not paid.
    pub(crate) fn try_expect_tasks(&self, heads: &BTreeSet<Bytes>, tasks: ExpectedTasks) -> bool {
        self.find(heads).is_some_and(|footprint| {
            let mut footprint = footprint.lock();
            footprint.expected = (footprint.rounds_to_skip == 0).then_some(tasks);
            footprint.rounds_to_skip = footprint.rounds_to_skip.saturating_sub(1);
            footprint.expected.is_some()
        })
    }

    /// Returns whether the keys of the next tasks are probably known before they arrive.
    pub(crate) fn are_named_keys_steady(&self, heads: &BTreeSet<Bytes>) -> bool {
        self.find(heads)
            .is_some_and(|it| it.lock().rounds_without_new_keys > MAX_IDLE_ROUNDS)
    }

    pub(crate) fn record_wait(&self, heads: &BTreeSet<Bytes>, have_tasks_come: bool) {
        if let Some(footprint) = self.find(heads) {
            let mut footprint = footprint.lock();
            if have_tasks_come {
                footprint.vain_waits = footprint.vain_waits.saturating_sub(1);
            } else {
                footprint.rounds_to_skip = (1 << footprint.vain_waits) - 1;
                footprint.vain_waits = MAX_VAIN_WAITS.min(footprint.vain_waits + 2);
            }
        }
    }

    pub(crate) fn take_expected_tasks(&self, heads: &BTreeSet<Bytes>) -> Option<ExpectedTasks> {
        self.find(heads)?
            .lock()
            .expected
            .take()
            .filter(|it| Instant::now() <= it.until)
    }

    /// Records the keys that a round has `used`. Its tasks have `named` some of them.
    pub(crate) fn record(&self, named: &BTreeSet<Bytes>, mut used: DotsOfKeys) {
        if used.len() > MAX_KEYS_OF_ROUND {
            return;
        }
        used.retain(|head, _| head.len() <= MAX_HEAD_BYTES);
        let footprint = self.find(named).unwrap_or_else(|| {
            let (mut all, new) = (self.0.lock(), Arc::default());
            if all.len() >= MAX_FOOTPRINT_KEYS {
                all.clear();
            }
            let heads = named
                .iter()
                .filter(|head| head.len() <= MAX_HEAD_BYTES)
                .take(MAX_STEADY_KEYS);
            all.extend(heads.map(|head| (head.to_vec(), Arc::clone(&new))));
            new
        });
        footprint.lock().record(named, used);
    }
}

impl Footprint {
    fn steady_keys(&self) -> impl Iterator<Item = (&Bytes, &Usage)> {
        // A job's key is used by two or three rounds, and then no more.
        self.steady.iter().filter(|(_, it)| it.rounds > 3)
    }

    fn predict(&self) -> DotsOfKeys {
        let mut keys = DotsOfKeys::from_iter(
            self.steady_keys()
                .map(|(head, it)| (head.clone(), with_margin(it.dots))),
        );
        for Sequence {
            pattern: (db, before, after),
            last,
            length,
            usage,
        } in self.sequences.iter().filter(|it| it.usage.rounds > 1)
        {
            for number in last + 1..=last + with_margin(*length) {
                let key = [before, number.to_string().as_bytes(), after].concat();
                *keys.entry(RowKey::head(*db, &key)).or_default() += usage.dots + 1;
            }
        }
        keys
    }

    fn record(&mut self, named: &BTreeSet<Bytes>, used: DotsOfKeys) {
        let known = self
            .steady_keys()
            .filter(|(head, _)| named.contains(*head))
            .count();
        self.rounds_without_new_keys = if known == named.len() {
            self.rounds_without_new_keys.saturating_add(1)
        } else {
            0
        };
        let mut numbered = BTreeMap::<Pattern, Vec<(u64, u64)>>::new();
        for (head, dots) in used {
            let split = split_at_number(&head);
            // Keys without a number are the likelier ones to return, so there is always room for them.
            let room = if split.is_some() {
                MAX_STEADY_KEYS / 2
            } else {
                MAX_STEADY_KEYS
            };
            if let Some(known) = self.steady.get_mut(&head) {
                known.record(dots);
            } else if self.steady.len() < room {
                self.steady
                    .entry(Bytes::copy_from_slice(&head))
                    .or_default()
                    .record(dots);
            }
            if let Some((pattern, number)) = split.filter(|_| !named.contains(&head)) {
                numbered.entry(pattern).or_default().push((number, dots));
            }
        }
        for (pattern, mut numbers) in numbered {
            numbers.sort_unstable();
            numbers
                .chunk_by(|one, next| one.0 + 1 == next.0)
                .for_each(|run| self.record_run(&pattern, run));
        }
        self.steady.retain(|_, it| it.survives_round());
        self.sequences.retain_mut(|it| it.usage.survives_round());
    }

    /// Continues or begins a sequence with consecutive numbers, each with its dots.
    fn record_run(&mut self, pattern: &Pattern, run: &[(u64, u64)]) {
        let (first, length) = (run[0].0, run.len() as u64);
        let is_continued = |it: &Sequence| {
            it.pattern == *pattern && (first..first + length).contains(&(it.last + 1))
        };
        let at = self
            .sequences
            .iter()
            .position(is_continued)
            .unwrap_or(self.sequences.len());
        if at == self.sequences.len() && at < MAX_SEQUENCES {
            self.sequences.push(Sequence {
                pattern: pattern.clone(),
                last: 0,
                length,
                usage: Usage::default(),
            });
        }
        if let Some(it) = self.sequences.get_mut(at) {
            (it.last, it.length) = (first + length - 1, fading_peak(it.length, length));
            it.usage
                .record(run.iter().map(|it| it.1).max().unwrap_or(0));
        }
    }
}

impl Usage {
    fn record(&mut self, dots: u64) {
        *self = Usage {
            rounds: self.rounds.saturating_add(1),
            idle_rounds: 0,
            dots: fading_peak(self.dots, dots),
        };
    }

    fn survives_round(&mut self) -> bool {
        self.idle_rounds += 1;
        self.idle_rounds <= MAX_IDLE_ROUNDS
    }
}

fn fading_peak(former: u64, latest: u64) -> u64 {
    latest.max(former - (former + 3) / 8)
}

fn with_margin(count: u64) -> u64 {
    count + count / 4 + 1
}

fn split_at_number(head: &Bytes) -> Option<(Pattern, u64)> {
    let RowKey { db, key, .. } = RowKey::decode(head.clone()).ok()?;
    let end = key.iter().rposition(u8::is_ascii_digit)? + 1;
    let start = key[..end]
        .iter()
        .rposition(|byte| !byte.is_ascii_digit())
        .map_or(0, |at| at + 1);
    let number = parse_u64(&key[start..end]).filter(|it| *it < u64::MAX / 2)?;
    Some(((db, key[..start].to_vec(), key[end..].to_vec()), number))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(key: &str) -> Bytes {
        RowKey::head(Db(0), key.as_bytes())
    }

    #[test]
    fn only_keys_that_return_and_numbers_that_continue_are_predicted() {
        let (footprints, named) = (Footprints::default(), BTreeSet::from([head("wait")]));
        for round in 0..4 {
            let keys = [
                "meta".to_owned(),
                format!("job:{}", 96 + round),
                format!("job:{}", 5 + round),
                format!("user:{}:name", 1_000 * round),
                format!("max:{}", u64::MAX - 3 + round),
            ];
            footprints.record(&named, keys.iter().map(|key| (head(key), 1)).collect());
        }
        let expected = ["meta", "job:100", "job:101", "job:9", "job:10"];
        assert_eq!(
            footprints.predict(&named),
            expected.map(|key| (head(key), 2)).into()
        );
        assert!(footprints.predict(&[head("other")].into()).is_empty());
        (0..MAX_IDLE_ROUNDS).for_each(|_| footprints.record(&named, DotsOfKeys::new()));
        assert!(footprints.predict(&named).is_empty());
    }
}
