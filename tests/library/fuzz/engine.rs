//! The fuzzer's engine: generates inputs and watches their outcomes.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use redynamo::base::rng::Rng;
use redynamo::resp::inline;
use tikv_jemalloc_ctl::thread;

/// Executions of each fuzzer in an ordinary test run.
const ORDINARY: u64 = 20_000;
/// The maximum length of a generated input, in bytes.
const LONGEST: usize = 4_096;
/// Most inputs that are kept while a fuzzer runs.
const MOST: usize = 20_000;
/// The maximum length of an input saved to the corpus, in bytes.
const WRITTEN: usize = 120;
/// The time limit for one input, generous enough for a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(20);

pub struct Target {
    /// The name of the corpus file.
    pub name: &'static str,
    /// The dictionary for mutating space-separated arguments. Empty for binary inputs.
    pub words: Vec<Vec<u8>>,
    /// The bytes that a run may allocate beyond 64 times the input's length.
    pub may_allocate: u64,
}

impl Target {
    /// Calls `run` on mutations of `seeds` and the corpus. `run` returns a fingerprint of the outcome.
    pub fn fuzz(&self, seeds: Vec<Vec<u8>>, mut run: impl FnMut(&[u8]) -> u64) {
        let runs = number("REDYNAMO_FUZZ").unwrap_or(ORDINARY);
        let mut rng = Rng::new(number("REDYNAMO_FUZZ_SEED").unwrap_or(1));
        let mut kept = Kept::default();
        for input in self.corpus().into_iter().chain(seeds) {
            kept.note(self.watch(&input, &mut run), input);
        }
        let given = kept.inputs.len();
        let began = Instant::now();
        assert!(given > 0, "there is something to begin with");
        for _ in 0..runs {
            let input = self.made_up(&mut rng, &kept.inputs);
            kept.note(self.watch(&input, &mut run), input);
        }
        eprintln!(
            "{}: {runs} executions in {:?}, {given} outcomes known, {} found",
            self.name,
            began.elapsed(),
            kept.outcomes.len()
        );
        if number("REDYNAMO_FUZZ_KEEP").is_some() {
            let short = kept.inputs.iter().filter(|input| input.len() <= WRITTEN);
            let mut lines: Vec<String> = short
                .map(|input| format!("{}\n", input.escape_ascii()))
                .collect();
            lines.sort();
            fs::create_dir_all(self.path().parent().unwrap()).unwrap();
            fs::write(self.path(), lines.concat()).unwrap();
        }
    }

    fn watch(&self, input: &[u8], run: &mut impl FnMut(&[u8]) -> u64) -> u64 {
        let shown = Shown(self.name, input);
        let allocated = || thread::allocatedp::read().unwrap().get();
        let before = allocated();
        let began = Instant::now();
        let outcome = run(input);
        let took = began.elapsed();
        let held = allocated() - before;
        assert!(took < TIMEOUT, "it took {took:?}");
        assert!(
            held <= self.may_allocate + 64 * input.len() as u64,
            "{held} bytes were allocated"
        );
        drop(shown);
        outcome
    }

    fn path(&self) -> PathBuf {
        PathBuf::from(env!("CARGO_MANIFEST_DIR"))
            .join("tests/library/fuzz/corpus")
            .join(self.name)
    }

    fn corpus(&self) -> Vec<Vec<u8>> {
        let text = fs::read_to_string(self.path()).unwrap_or_default();
        text.lines()
            .map(|line| inline::split(format!("\"{line}\"").as_bytes()).unwrap()[0].to_vec())
            .collect()
    }

    /// Picks one of `inputs` and applies one to four mutations.
    fn made_up(&self, rng: &mut Rng, inputs: &[Vec<u8>]) -> Vec<u8> {
        let mut input = rng.pick(inputs).unwrap().clone();
        for _ in 0..=rng.below(4) {
            let other = rng.pick(inputs).unwrap();
            if self.words.is_empty() || rng.chance(0.2) {
                change_bytes(rng, &mut input, other);
            } else {
                input = change_words(rng, &input, &self.words, other);
            }
        }
        input.truncate(LONGEST);
        input
    }
}

/// The shortest input that is known for each outcome.
#[derive(Default)]
struct Kept {
    inputs: Vec<Vec<u8>>,
    /// Maps each outcome to its index in `inputs`, or to `None` if `inputs` was full.
    outcomes: HashMap<u64, Option<usize>>,
}

impl Kept {
    fn note(&mut self, outcome: u64, input: Vec<u8>) {
        match self.outcomes.entry(outcome) {
            Entry::Vacant(entry) => {
                let has_room = self.inputs.len() < MOST;
                entry.insert(has_room.then_some(self.inputs.len()));
                if has_room {
                    self.inputs.push(input);
                }
            }
            Entry::Occupied(entry) => {
                if let Some(known) = (*entry.get()).and_then(|at| self.inputs.get_mut(at))
                    && input.len() < known.len()
                {
                    *known = input;
                }
            }
        }
    }
}

/// Prints the current input if the test panics.
struct Shown<'a>(&'static str, &'a [u8]);

impl Drop for Shown<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}: the input was \"{}\"", self.0, self.1.escape_ascii());
        }
    }
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable)
        .ok()
        .map(|text| text.parse().unwrap())
}

/// The fingerprint of an outcome.
pub fn outcome(parts: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    parts.hash(&mut hasher);
    hasher.finish()
}

fn change_bytes(rng: &mut Rng, input: &mut Vec<u8>, other: &[u8]) {
    const NUMBERS: [u8; 9] = [0, 1, 2, 0x7f, 0x80, 0xff, b'0', b'-', b' '];
    let at = rng.below(input.len() as u64 + 1) as usize;
    let end = (at + 1 + rng.below(16) as usize).min(input.len());
    match rng.below(8) {
        0 => input.insert(at, rng.next_u64() as u8),
        1 => drop(input.drain(at..end)),
        2 => input.extend_from_within(at..end),
        3 => input.truncate(at),
        4 => {
            let from = rng.below(other.len() as u64 + 1) as usize;
            input.truncate(at);
            input.extend_from_slice(&other[from..]);
        }
        kind => {
            if let Some(byte) = input.get_mut(at) {
                *byte = match kind {
                    5 => *byte ^ 1 << rng.below(8),
                    6 => *rng.pick(&NUMBERS).unwrap(),
                    _ => rng.next_u64() as u8,
                };
            }
        }
    }
}

fn change_words(rng: &mut Rng, line: &[u8], words: &[Vec<u8>], other: &[u8]) -> Vec<u8> {
    let mut line: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let other: Vec<&[u8]> = other.split(|byte| *byte == b' ').collect();
    let word = if rng.chance(0.7) {
        rng.pick(words).unwrap()
    } else {
        *rng.pick(&other).unwrap()
    };
    let at = rng.below(line.len() as u64) as usize;
    match rng.below(6) {
        0 => line.insert(at + 1, word),
        1 if line.len() > 1 => drop(line.remove(at)),
        2 => line.push(word),
        3 => line.swap(at, at / 2),
        _ => line[at] = word,
    }
    line.join(&b' ')
}
