//! Learns which keys a script derives from those that it names, as `job:7:lock` from `job:7`. Locking them from the start saves a
//! step across coordinators a round trip and an evaluation.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::Task;
use crate::shared::script_call::function_name_or_sha;
use redynamo_base::limits::MAX_KEY_BYTES;
use redynamo_model::RowKey;

const MAX_SCRIPTS: usize = 256;
const MAX_SUFFIXES: usize = 8;
const MAX_SUFFIX_BYTES: usize = 32;

/// Each suffix, with the index of the key to which a script appends it.
type Suffixes = BTreeSet<(usize, Vec<u8>)>;

#[derive(Default)]
pub(crate) struct DerivedKeys(Mutex<BTreeMap<Vec<u8>, Suffixes>>);

impl DerivedKeys {
    /// Notes that one of `tasks` has used a key that it did not name.
    pub(crate) fn learn<'t>(&self, key: &[u8], tasks: impl Iterator<Item = &'t Task>) {
        let separator = key.iter().rposition(|byte| !byte.is_ascii_alphabetic());
        let (stem, suffix) = key.split_at(separator.unwrap_or(key.len()));
        if !(2..=MAX_SUFFIX_BYTES).contains(&suffix.len()) || suffix[0].is_ascii_digit() {
            return;
        }
        let mut calls = tasks.flat_map(Task::script_calls);
        let found = calls.find_map(|call| {
            Some((
                call.keys().position(|it| it == stem)?,
                function_name_or_sha(&call),
            ))
        });
        if let Some((index, script)) = found {
            let mut all = self.0.lock();
            if all.len() >= MAX_SCRIPTS {
                all.clear();
            }
            let suffixes = all.entry(script.to_vec()).or_default();
            // So many are probably data, such as names.
            if suffixes.len() >= MAX_SUFFIXES {
                suffixes.clear();
            }
            suffixes.insert((index, suffix.to_vec()));
        }
    }

    /// Returns the head rows of the keys that a task will probably derive.
    pub(crate) fn expected_of(&self, task: &Task) -> Vec<Bytes> {
        let mut heads = Vec::new();
        for call in task.script_calls() {
            if let Some(suffixes) = self.0.lock().get(&function_name_or_sha(&call)[..]) {
                let named = Vec::from_iter(call.keys());
                let keys = suffixes
                    .iter()
                    .filter_map(|(index, suffix)| Some([&named.get(*index)?[..], suffix].concat()));
                heads.extend(
                    keys.filter(|key| key.len() <= MAX_KEY_BYTES)
                        .map(|key| RowKey::head(task.db, &key)),
                );
            }
        }
        heads
    }
}
