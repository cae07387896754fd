//! Keeping the settings of the cluster: in force, on this node's disk, and equal on all nodes. [`ClusterValues`] decides
//! which value holds.
//!
//! They are not rows, because a node needs its quorums before it can read any, and an operator lowers them when there is no
//! quorum. For the same reason a store that fails does not fail a change.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::timeout;

use super::Server;
use crate::base::wire::Wire;
use crate::commands::core::host::Host;
use crate::config::{ClusterValues, SettingRecord, SettingText};
use crate::env::blocking;
use crate::peer::{Response, ServerRequest};
use crate::storage::{Change, Space, Store, StoreError};

/// The key in [`Space::Node`].
const KEY: &[u8] = b"cluster-settings";

/// How long a reply waits for a disk that hangs.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

impl Server {
    /// Takes over the stored values, except for settings that were edited.
    pub(super) fn read_settings(&self, store: &dyn Store) -> Result<(), StoreError> {
        let Some(raw) = store.get(Space::Node, KEY)? else {
            return Ok(());
        };
        let values = ClusterValues::from_bytes(raw)
            .map_err(|error| StoreError::Damaged(format!("the settings: {error}").into()))?;
        let declared = self.settings.declared();
        let is_edited = |name: &Bytes| {
            declared
                .iter()
                .any(|it| it.0 == name && values.is_edited(it))
        };
        let stored = values.records().iter().map(|it| it.setting.clone());
        let stored: Vec<_> = stored.filter(|(name, _)| !is_edited(name)).collect();
        self.settings.adopt(&stored);
        *self.cluster_values.lock() = values;
        Ok(())
    }

    /// Before the node serves: asks the others, then applies what was edited in its configuration.
    pub(super) async fn take_up_settings(&self) {
        self.exchange_settings(Vec::new()).await;
        if self.apply_edits() {
            self.spread_settings().await;
        }
    }

    /// Returns whether an edit has replaced a value of the cluster.
    fn apply_edits(&self) -> bool {
        let mut values = self.cluster_values.lock();
        let (before, mut edits) = (values.clone(), Vec::new());
        for setting in self.settings.declared() {
            let Some(set) = before.overriding(setting) else {
                continue;
            };
            let [name, own, set] = [&setting.0, &setting.1, set].map(|it| it.escape_ascii());
            if before.is_edited(setting) {
                tracing::warn!(
                    "{name} was edited in this node's configuration: '{own}' replaces '{set}' on all nodes"
                );
                edits.push(setting.clone());
            } else {
                tracing::warn!(
                    "{name} is '{own}' in this node's configuration, but the cluster's '{set}' holds: CONFIG SET changes it"
                );
            }
        }
        self.adopt_settings(&edits);
        values.set(edits, self.now_ms(), self.node().me.0);
        values.note_declared(self.settings.declared());
        if *values != before {
            self.store_settings(&values);
        }
        values.records() != before.records()
    }

    /// Records the cluster's settings among those that `CONFIG SET` has named, even if unchanged: a peer's may differ.
    pub(super) fn record_settings(&self, values: &mut ClusterValues, pairs: &[(Bytes, Bytes)]) {
        let named = pairs
            .iter()
            .filter_map(|(name, _)| self.settings.cluster_text(name));
        let named: Vec<_> = named.collect();
        if !named.is_empty() {
            values.set(named, self.now_ms(), self.node().me.0);
            self.store_settings(values);
        }
    }

    /// Submits the values to the store. One that has failed gets them when it is opened again.
    pub(super) fn store_settings(&self, values: &ClusterValues) {
        let (node, row) = (
            self.node(),
            Change::put(Space::Node, KEY, values.to_bytes().to_vec()),
        );
        if let Err(error) = node.replica().committer().submit([row], &[]) {
            tracing::warn!("the cluster's settings could not be stored: {error}");
        }
    }

    /// Returns when this node's values are on its disk and at the live peers.
    pub(super) async fn spread_settings(&self) {
        let records = self.cluster_values.lock().records().to_vec();
        tokio::join!(self.exchange_settings(records), self.sync_settings());
    }

    async fn sync_settings(&self) {
        let env = self.node().coordinator.env.clone();
        let committer = self.node().replica().committer().clone();
        let sync = async move {
            committer.wait(committer.last()).await.ok()?;
            blocking(&*env, move || committer.sync()).await?.ok()
        };
        if timeout(SYNC_TIMEOUT, sync).await != Ok(Some(())) {
            tracing::warn!("the cluster's settings are in force, but not on this node's disk yet");
        }
    }

    /// Sends records to the live peers, and merges what those know besides.
    pub(super) async fn exchange_settings(&self, records: Vec<SettingRecord>) {
        let digest = self.cluster_values.lock().digest();
        for response in self
            .ask_peers(ServerRequest::Settings { records, digest })
            .await
        {
            if let Response::Settings(records) = response {
                self.merge_settings(records);
            }
        }
    }

    /// Answers [`ServerRequest::Settings`].
    pub(super) fn answer_settings(
        self: Arc<Self>,
        records: Vec<SettingRecord>,
        digest: u128,
    ) -> BoxFuture<'static, Response> {
        let is_change = !records.is_empty();
        self.merge_settings(records);
        Box::pin(async move {
            if is_change {
                self.sync_settings().await;
            }
            let values = self.cluster_values.lock();
            if values.digest() == digest {
                Response::Done
            } else {
                Response::Settings(values.records().to_vec())
            }
        })
    }

    fn merge_settings(&self, records: Vec<SettingRecord>) {
        let mut values = self.cluster_values.lock();
        let new = values.merge(records);
        if !new.is_empty() {
            self.adopt_settings(&new);
            self.store_settings(&values);
        }
    }

    fn adopt_settings(&self, settings: &[SettingText]) {
        for directive in self.settings.adopt(settings) {
            self.apply(directive.reload, &self.settings.config());
        }
    }
}
