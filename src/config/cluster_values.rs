//! The cluster-wide values set by `CONFIG SET`, and their precedence over a node's local configuration.
//!
//! Each setting is a last-write-wins register. A local value (file, flag or environment) applies only if there is no cluster
//! value, or if it was edited since the previous start. So an outdated file cannot revert a change.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use redynamo_base::wire::{Wire, wire};

/// A setting's name and its canonical text.
pub type SettingText = (Bytes, Bytes);

/// The latest change of one setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingRecord {
    pub setting: SettingText,
    /// The wall time in milliseconds, raised above all stamps known to the writing node, and that node's id as a tie-breaker.
    stamp: (u64, u64),
}

wire!(struct SettingRecord { setting, stamp });

/// A node's persistent copy of the cluster-wide settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterValues {
    /// Sorted by name. Unknown settings from newer versions are kept and propagated.
    records: Vec<SettingRecord>,
    /// The value that the local configuration last gave each setting at startup, kept to detect an operator's edits at the next
    /// start. `None` before the first start.
    declared: Option<Vec<SettingText>>,
    /// The values written by `CONFIG REWRITE`. Finding them in the file at the next start does not count as an operator's edit.
    rewritten: Vec<SettingText>,
}

wire!(struct ClusterValues { records, declared, rewritten });

impl ClusterValues {
    pub fn records(&self) -> &[SettingRecord] {
        &self.records
    }

    /// Returns a hash of the records, for comparison between nodes.
    pub fn digest(&self) -> u128 {
        xxh3_128(&self.records.to_bytes())
    }

    /// Records new values of cluster-wide settings, stamped with the current time and the id of the writing `node`.
    pub fn set(&mut self, settings: Vec<SettingText>, now_ms: u64, node: u64) {
        let after = self.records.iter().map(|it| it.stamp.0.saturating_add(1));
        let stamp = (after.fold(now_ms, u64::max), node);
        let records = settings.into_iter();
        self.merge(records.map(|setting| SettingRecord { setting, stamp }));
    }

    /// Keeps the newer record of each setting, and returns the updated settings.
    pub fn merge(&mut self, records: impl IntoIterator<Item = SettingRecord>) -> Vec<SettingText> {
        let mut new = Vec::new();
        for record in records {
            let setting = record.setting.clone();
            let by_name = |it: &SettingRecord| it.setting.0.cmp(&setting.0);
            match self.records.binary_search_by(by_name) {
                Ok(at) if self.records[at].stamp >= record.stamp => continue,
                Ok(at) => self.records[at] = record,
                Err(at) => self.records.insert(at, record),
            }
            new.push(setting);
        }
        new
    }

    /// Returns the cluster-wide value of a setting if it differs from `text`.
    pub fn overriding(&self, (name, text): &SettingText) -> Option<&Bytes> {
        let record = self.records.iter().find(|it| it.setting.0 == name)?;
        Some(&record.setting.1).filter(|set| *set != text)
    }

    /// Returns whether `setting` was added to or changed in this node's configuration since its previous start, other than by
    /// `CONFIG REWRITE`.
    pub fn is_edited(&self, setting: &SettingText) -> bool {
        let before = self.declared.as_ref();
        before.is_some_and(|it| !it.contains(setting)) && !self.rewritten.contains(setting)
    }

    /// Records the local configuration at startup. A removed value stays recorded, so adding it back does not count as an edit.
    pub fn note_declared(&mut self, declared: &[SettingText]) {
        let is_absent = |(name, _): &SettingText| declared.iter().all(|it| it.0 != name);
        self.rewritten.retain(is_absent);
        let noted = self.declared.get_or_insert_default();
        noted.retain(is_absent);
        noted.extend_from_slice(declared);
    }

    /// Records that `CONFIG REWRITE` has written the cluster-wide values to the node's file.
    pub fn note_rewritten(&mut self) {
        self.rewritten = self.records.iter().map(|it| it.setting.clone()).collect();
    }
}
