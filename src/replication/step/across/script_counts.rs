//! Counts the scripts that run across coordinators, so that `doctor` can name the most frequent one.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::Task;
use crate::shared::script_call;

/// Lower bounds on how often the most frequent scripts have run across coordinators (a Misra-Gries summary).
#[derive(Default)]
pub(super) struct CrossNodeScriptCounts(Mutex<BTreeMap<Bytes, u64>>);

impl CrossNodeScriptCounts {
    const MAX_COUNTED_SCRIPTS: usize = 16;

    pub(super) fn count_run(&self, task: &Task) {
        if !task.is_script() {
            return;
        }
        let (name, mut counts) = (
            script_call::function_name_or_sha(&task.as_call()),
            self.0.lock(),
        );
        if let Some(count) = counts.get_mut(&name) {
            *count += 1;
        } else if counts.len() < Self::MAX_COUNTED_SCRIPTS {
            counts.insert(Bytes::copy_from_slice(&name), 1);
        } else {
            counts.values_mut().for_each(|count| *count -= 1);
            counts.retain(|_, count| *count > 0);
        }
    }

    pub(crate) fn most_run_script(&self) -> Option<(Bytes, u64)> {
        self.0
            .lock()
            .iter()
            .max_by_key(|(_, count)| **count)
            .map(|(name, count)| (name.clone(), *count))
    }
}
