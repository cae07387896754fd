//! The values that `CONFIG SET` has given to the settings of the cluster, and how they rank against a node's own.
//!
//! Each setting is a register in which the later change wins. A node's files, flags and variables count only for settings
//! without such a value, or when they were edited since its previous start: so an old file undoes nothing.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use crate::base::wire::{Wire, wire};

/// A setting's name and its canonical text.
pub type SettingText = (Bytes, Bytes);

/// The latest change of one setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingRecord {
    /// What was set.
    pub setting: SettingText,
    /// Wall time in milliseconds, raised above all stamps that its node knew; then that node's id.
    stamp: (u64, u64),
}

wire!(struct SettingRecord { setting, stamp });

/// What a node stores about the settings of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterValues {
    /// Ascending by name. Names of later versions are kept and passed on.
    records: Vec<SettingRecord>,
    /// What the node's own configuration last said of each setting; `None` before its first start.
    declared: Option<Vec<SettingText>>,
    /// What `CONFIG REWRITE` has written since. A flag may hide it, so the next start can find either.
    rewritten: Vec<SettingText>,
}

wire!(struct ClusterValues { records, declared, rewritten });

impl ClusterValues {
    /// All records.
    pub fn records(&self) -> &[SettingRecord] {
        &self.records
    }

    /// Equal on nodes with equal records.
    pub fn digest(&self) -> u128 {
        xxh3_128(&self.records.to_bytes())
    }

    /// Records a change that `node` makes now.
    pub fn set(&mut self, settings: Vec<SettingText>, now_ms: u64, node: u64) {
        let after = self.records.iter().map(|it| it.stamp.0.saturating_add(1));
        let stamp = (after.fold(now_ms, u64::max), node);
        let records = settings.into_iter();
        self.merge(records.map(|setting| SettingRecord { setting, stamp }));
    }

    /// Keeps the later record of each setting. Returns what was new.
    pub fn merge(&mut self, records: impl IntoIterator<Item = SettingRecord>) -> Vec<SettingText> {
        let mut new = Vec::new();
        for record in records {
            let setting = record.setting.clone();
            match self
                .records
                .binary_search_by(|it| it.setting.0.cmp(&setting.0))
            {
                Ok(at) if self.records[at].stamp >= record.stamp => continue,
                Ok(at) => self.records[at] = record,
                Err(at) => self.records.insert(at, record),
            }
            new.push(setting);
        }
        new
    }

    /// The cluster's text, if it has another one than this.
    pub fn overriding(&self, (name, text): &SettingText) -> Option<&Bytes> {
        let record = self.records.iter().find(|it| it.setting.0 == name)?;
        Some(&record.setting.1).filter(|set| *set != text)
    }

    /// Whether a value of the node's own configuration was added or changed since its previous start.
    pub fn is_edited(&self, setting: &SettingText) -> bool {
        let before = self.declared.as_ref();
        before.is_some_and(|it| !it.contains(setting)) && !self.rewritten.contains(setting)
    }

    /// Notes what the node has started with. A value that is absent stays noted, so that its return is no edit.
    pub fn note_declared(&mut self, declared: &[SettingText]) {
        let is_absent = |(name, _): &SettingText| declared.iter().all(|it| it.0 != name);
        self.rewritten.retain(is_absent);
        let noted = self.declared.get_or_insert_default();
        noted.retain(is_absent);
        noted.extend_from_slice(declared);
    }

    /// Notes that the node's file now has the cluster's values.
    pub fn note_rewritten(&mut self) {
        self.rewritten = self.records.iter().map(|it| it.setting.clone()).collect();
    }
}
