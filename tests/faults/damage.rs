//! Flipped bits in a node's files, and the scrub that finds them.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use redynamo::base::rng::Rng;

use super::cluster::{Cluster, HEALED_WITHIN};
use super::node::Node;
use super::wire::Value;

const TIMEOUT: Duration = Duration::from_secs(3);

/// The `INFO` lines of a node that has finished scrubbing and repaired all damage.
const HEALED: [&str; 5] = [
    "scrubbing:0",
    "damaged:0",
    "refilling:0",
    "amnesiac:0",
    "ready:1",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoreFile {
    Table,
    /// A write-ahead log segment.
    Segment,
    Blob,
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

impl Node {
    /// Returns the node's storage files of one kind, sorted by path.
    pub fn files(&self, kind: StoreFile) -> Vec<PathBuf> {
        let mut files = match kind {
            StoreFile::Table => entries(&self.data().join("rows/keyspaces"))
                .iter()
                .flat_map(|tree| entries(&tree.join("tables")))
                .collect(),
            StoreFile::Segment => entries(&self.data().join("journal")),
            StoreFile::Blob => entries(&self.data().join("blobs")),
        };
        files.sort();
        files
    }

    /// Flips a random bit in a file of this kind, and returns its location. Returns `None` if no such file exists or the node
    /// deletes it first.
    pub fn flip_a_bit(&self, kind: StoreFile, rng: &mut Rng) -> Option<String> {
        // Skip the unwritten zeros at the end of a log segment.
        let written = |path: PathBuf| {
            let last = fs::read(&path).ok()?.iter().rposition(|byte| *byte != 0)?;
            Some((path, last as u64 + 1))
        };
        let files: Vec<_> = self.files(kind).into_iter().filter_map(written).collect();
        let mut at = rng.below(files.iter().map(|(_, bytes)| bytes).sum::<u64>().max(1));
        for (path, bytes) in files {
            if at < bytes {
                let file = File::options().read(true).write(true).open(&path).ok()?;
                let mut byte = [0];
                file.read_exact_at(&mut byte, at).ok()?;
                file.write_all_at(&[byte[0] ^ (1 << rng.below(8))], at)
                    .ok()?;
                let name = path.strip_prefix(self.data()).unwrap().display();
                let place = format!("byte {at} of {bytes} in {name}");
                self.note(&format!("flipped a bit of {place}"));
                return Some(place);
            }
            at -= bytes;
        }
        None
    }

    /// Starts a scrub, and returns whether the node accepted the command.
    pub fn begin_scrub(&self) -> bool {
        let told = self
            .wire(TIMEOUT)
            .and_then(|mut wire| wire.try_call(&["DYNAMO.SCRUB", "NOW"]));
        told.is_ok_and(|told| !told.is_error())
    }

    fn is_healed(&self) -> Result<(), String> {
        let info = match self
            .wire(TIMEOUT)
            .and_then(|mut wire| wire.try_call(&["INFO", "redynamo"]))
        {
            Ok(info @ Value::Text(_)) => info.text(),
            other => return Err(format!("{other:?}")),
        };
        let missing = HEALED
            .iter()
            .find(|it| info.lines().all(|line| line != **it));
        missing.map_or(Ok(()), |line| Err(format!("INFO lacks {line}")))
    }
}

impl Cluster {
    /// Scrubs every node, which also flushes its log into tables, and waits until nothing is damaged.
    pub fn scrub(&self) -> Result<(), String> {
        let began = Instant::now();
        let begin = |node: &Node| {
            node.begin_scrub()
                .then_some(())
                .ok_or("no scrub begins".to_owned())
        };
        for step in [begin, Node::is_healed] {
            for node in &self.nodes {
                while let Err(why) = step(node) {
                    if began.elapsed() > HEALED_WITHIN {
                        return Err(format!("{} does not heal: {why}", node.name));
                    }
                    sleep(Duration::from_millis(100));
                }
            }
        }
        Ok(())
    }
}
