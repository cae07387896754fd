//! Applies cluster-wide settings, stores them, and replicates them to all nodes. [`ClusterValues`] resolves conflicts.
//!
//! Settings are not replicated like data, because a node needs its quorum settings before it can read data, and an operator
//! lowers them when there is no quorum. For the same reason, a change succeeds even if the store has failed.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::spreading::{ask_peers, sync_store};
use crate::observe::slow::SlowLog;
use crate::observe::spans::Spans;
use crate::observe::spikes::Spikes;
use crate::observe::system::now_ms;
use crate::observe::user_meters::UserMeters;
use crate::upkeep::memory_watch::{apply_shares, memory_shares};
use redynamo_base::history::{ClientEvent, HistoryKind, log_event};
use redynamo_base::id::Db;
use redynamo_base::timeouts::server::SETTINGS_SYNC_TIMEOUT;
use redynamo_base::wire::Wire;
use redynamo_commands::Session;
use redynamo_commands::core::operator::RestoredNames;
use redynamo_commands::events::Classes;
use redynamo_config::table::Directive;
use redynamo_config::{ClusterValues, Config, Fsync, Reload, SettingRecord, SettingText, Settings};
use redynamo_node::{CurrentNode, Node};
use redynamo_peer::{Response, ServerRequest};
use redynamo_replication::shared::throttle::ThrottleSettings;
use redynamo_storage::{Change, Space, Store, StoreError, SyncPolicy};

/// The storage key of the settings in [`Space::Node`].
const KEY: &[u8] = b"cluster-settings";
/// The name under which a backup lists the replication factor among its settings. A restore never changes it.
const REPLICAS: &str = "replicas";
/// Followed by a name that Sentinel has answered for, it names a record that is no setting. Every release keeps and passes on such
/// records. With one for each name, concurrent additions do not replace each other.
const MASTER_NAME: &str = "sentinel-master ";
/// Clients add such names, perhaps without a login, and each one repeats all events.
const MAX_MASTER_NAMES: usize = 64;

/// Applies changed settings to the running node, and stores the settings that are shared by the whole cluster.
pub(crate) struct ClusterSettings {
    current: CurrentNode,
    settings: Arc<Settings>,
    slow: Arc<SlowLog>,
    spans: Arc<Spans>,
    spikes: Arc<Spikes>,
    user_meters: Arc<UserMeters>,
    /// The cluster-wide values. The lock is held during any change of settings, so that changes apply in order.
    values: Mutex<ClusterValues>,
}

fn master_names(values: &ClusterValues) -> impl Iterator<Item = &str> {
    let records = values.records().iter();
    records.filter_map(|it| {
        str::from_utf8(&it.setting.0)
            .ok()?
            .strip_prefix(MASTER_NAME)
    })
}

impl ClusterSettings {
    pub(crate) fn new(
        current: &CurrentNode,
        settings: &Arc<Settings>,
        slow: &Arc<SlowLog>,
        spans: &Arc<Spans>,
        spikes: &Arc<Spikes>,
        user_meters: &Arc<UserMeters>,
    ) -> Self {
        Self {
            current: current.clone(),
            settings: settings.clone(),
            slow: slow.clone(),
            spans: spans.clone(),
            spikes: spikes.clone(),
            user_meters: user_meters.clone(),
            values: Mutex::default(),
        }
    }

    pub(crate) fn snapshot(&self) -> ClusterValues {
        self.values.lock().clone()
    }

    /// Implements `CONFIG SET`. The callback `set` changes the settings, and returns the names of those that changed.
    pub(crate) fn change(
        &self,
        session: &Session,
        pairs: &[(Bytes, Bytes)],
        set: impl FnOnce() -> Result<Vec<&'static str>, String>,
    ) -> Result<(), String> {
        let mut values = self.values.lock();
        for directive in set()?.into_iter().filter_map(redynamo_config::find) {
            let what = self.apply_change(directive);
            ClientEvent::new(HistoryKind::Setting, &what, &session.user, &session.addr).record();
        }
        self.record_settings(&mut values, pairs);
        Ok(())
    }

    /// Returns the master names that Sentinel has answered for, although they were not configured.
    pub(crate) fn master_names(&self) -> Vec<String> {
        master_names(&self.values.lock()).map(Into::into).collect()
    }

    /// Adds to [`Self::master_names`]. Returns false if there is no room for the name.
    pub(crate) fn add_master_name(&self, name: &str) -> bool {
        let mut values = self.values.lock();
        if master_names(&values).any(|it| it == name) {
            return true;
        }
        let has_room = master_names(&values).count() < MAX_MASTER_NAMES;
        if has_room {
            let record = (format!("{MASTER_NAME}{name}").into(), Bytes::new());
            values.set(vec![record], now_ms(), self.current.get().me.0);
            self.store_settings(&values);
        }
        has_room
    }

    /// Returns what a backup records: the value of each cluster-wide setting, and the replication factor.
    pub(crate) fn to_back_up(&self) -> BTreeMap<String, String> {
        let mut settings = self.settings.cluster_texts();
        settings.insert(REPLICAS.to_owned(), self.replicas());
        settings
    }

    fn replicas(&self) -> String {
        let view = self.current.get().executor.view().load_full();
        view.ring.layout().replicas().of(Db(0)).to_string()
    }

    /// Applies the settings of a backup as `CONFIG SET` would, except those that do not fit this node. Without `replace`, it also
    /// skips those that an operator has set, and quorums that were chosen for another replication factor.
    pub(crate) fn restore(
        &self,
        mut settings: BTreeMap<String, String>,
        replace: bool,
    ) -> RestoredNames {
        let has_same_replicas = settings.remove(REPLICAS) == Some(self.replicas());
        let is_foreign = |(name, _): &SettingText| {
            let directive = str::from_utf8(name).ok().and_then(redynamo_config::find);
            !has_same_replicas && directive.is_some_and(|it| matches!(it.reload, Reload::Quorums))
        };
        let mut values = self.values.lock();
        let differs = |it: &SettingText| self.settings.cluster_text(&it.0).as_ref() != Some(it);
        let is_set = |(name, _): &SettingText| {
            let recorded = values.records().iter().map(|it| &it.setting);
            recorded
                .chain(self.settings.declared())
                .any(|it| it.0 == name)
        };
        let settings = settings.into_iter();
        let settings = settings.map(|(name, text)| (Bytes::from(name), Bytes::from(text)));
        let settings: Vec<SettingText> = settings.filter(&differs).collect();
        let wanted = settings
            .iter()
            .filter(|it| replace || !is_set(it) && !is_foreign(it));
        self.adopt_settings(&wanted.cloned().collect::<Vec<_>>());
        let (skipped, written): (Vec<_>, Vec<_>) = settings.into_iter().partition(&differs);
        self.record_settings(&mut values, &written);
        RestoredNames {
            written: written.len() as u64,
            skipped: skipped.into_iter().map(|(name, _)| name).collect(),
        }
    }

    /// `CONFIG REWRITE`. No setting changes while `write` writes the file.
    pub(crate) fn rewrite(&self, write: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
        let mut values = self.values.lock();
        write()?;
        values.note_rewritten();
        self.store_settings(&values);
        Ok(())
    }

    /// Writes the cluster-wide settings to the store after it was reopened.
    pub(crate) fn store_again(&self) {
        self.store_settings(&self.values.lock());
    }

    /// Applies the current settings to a node that was constructed before they changed.
    pub(crate) fn apply_again(&self) {
        let _no_change = self.values.lock();
        let config = self.settings.config();
        [
            Reload::General,
            Reload::SyncPolicy,
            Reload::Quorums,
            Reload::StrictDatabases,
            Reload::Memory,
            Reload::UserRates,
        ]
        .into_iter()
        .for_each(|reload| self.apply(reload, &config));
    }

    /// Applies a changed setting, and returns a description of the change without secrets.
    fn apply_change(&self, directive: &Directive) -> String {
        self.apply(directive.reload, &self.settings.config());
        let shown = match self.settings.get(&[directive.name]).pop() {
            Some((_, value)) if !directive.redacted && !has_login(&value) => value,
            _ => "***".to_owned(),
        };
        format!("{} was set to '{shown:.200}'", directive.name)
    }

    /// Applies a changed setting to the running components.
    fn apply(&self, reload: Reload, config: &Config) {
        let node = self.current.get();
        let (replica, quorums) = (node.replica(), node.executor.quorums());
        match reload {
            Reload::SyncPolicy => replica.set_sync_policy(sync_policy(config.fsync)),
            Reload::Quorums => quorums.set_r_and_w(
                config.read_quorum,
                config.write_quorum,
                &config.database_quorums,
            ),
            Reload::StrictDatabases => {
                quorums.set_strict(|db| config.strict_databases.contains(db.0));
                quorums.set_sloppy(|db| config.sloppy_databases.contains(db.0));
            }
            Reload::Memory => {
                let shares = memory_shares(config);
                apply_shares(&shares, &node);
                replica.row_cache().resize(shares.rows);
            }
            Reload::LatencyMonitor => self.spikes.set_threshold(config.latency_threshold_ms),
            Reload::Tracing => self.spans.configure(config),
            Reload::SlowLog => self.slow.configure(config),
            Reload::UserRates => self.user_meters.set_rates(&config.user_rates),
            // All other settings are applied by `configure`, or read where they are used.
            Reload::General => configure(&node, config),
        }
    }

    /// Loads and applies the stored cluster-wide settings. A setting that has since been edited in this node's local
    /// configuration keeps the edited value.
    pub(crate) fn read_settings(&self, store: &dyn Store) -> Result<(), StoreError> {
        let Some(raw) = store.get(Space::Node, KEY)? else {
            return Ok(());
        };
        let values = ClusterValues::from_bytes(raw).map_err(|error| {
            StoreError::Damaged(format!("cannot read the cluster's settings: {error}").into())
        })?;
        let declared = self.settings.declared();
        let is_edited = |name: &Bytes| {
            declared
                .iter()
                .any(|it| it.0 == name && values.is_edited(it))
        };
        let stored = values.records().iter().map(|it| it.setting.clone());
        let stored: Vec<_> = stored.filter(|(name, _)| !is_edited(name)).collect();
        self.settings.adopt(&stored);
        *self.values.lock() = values;
        Ok(())
    }

    /// At startup, fetches the cluster-wide settings from peers. Then applies those that were edited in this node's configuration
    /// since its previous start, and sends them to the peers.
    pub(crate) async fn take_up_settings(&self) {
        self.exchange_settings(Vec::new()).await;
        if self.apply_edits() {
            self.spread_settings().await;
        }
    }

    /// Applies cluster-wide settings that were edited in the local configuration. Returns whether any replaced a cluster value.
    fn apply_edits(&self) -> bool {
        let mut values = self.values.lock();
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
                    "{name} is '{own}' in this node's configuration, but the cluster's '{set}' applies: CONFIG SET changes it"
                );
            }
        }
        self.adopt_settings(&edits);
        values.set(edits, now_ms(), self.current.get().me.0);
        values.note_declared(self.settings.declared());
        if *values != before {
            self.store_settings(&values);
        }
        values.records() != before.records()
    }

    /// Records a new version of each cluster-wide setting in `pairs`, even if unchanged here, since a peer's value may differ.
    fn record_settings(&self, values: &mut ClusterValues, pairs: &[(Bytes, Bytes)]) {
        let named = pairs
            .iter()
            .filter_map(|(name, _)| self.settings.cluster_text(name));
        let named: Vec<_> = named.collect();
        if !named.is_empty() {
            values.set(named, now_ms(), self.current.get().me.0);
            self.store_settings(values);
        }
    }

    /// Writes the cluster-wide settings to the store. After a store failure, they are written when it is reopened.
    fn store_settings(&self, values: &ClusterValues) {
        let node = self.current.get();
        let row = Change::put(Space::Node, KEY, values.to_bytes().to_vec());
        if let Err(error) = node.replica().committer().submit([row], &[]) {
            tracing::warn!("the cluster's settings could not be stored: {error}");
        }
    }

    /// Syncs the cluster-wide settings to disk and sends them to the live peers, and waits for both.
    pub(crate) async fn spread_settings(&self) {
        let records = self.values.lock().records().to_vec();
        tokio::join!(self.exchange_settings(records), self.sync_settings());
    }

    async fn sync_settings(&self) {
        let sync = sync_store(&self.current.get());
        if !matches!(timeout(SETTINGS_SYNC_TIMEOUT, sync).await, Ok(Some(Ok(())))) {
            tracing::warn!("the cluster's settings are in force, but not on this node's disk yet");
        }
    }

    /// Sends records to the live peers, and merges the records that they return.
    pub(crate) async fn exchange_settings(&self, records: Vec<SettingRecord>) {
        let digest = self.values.lock().digest();
        for response in ask_peers(&self.current, ServerRequest::Settings { records, digest }).await
        {
            if let Response::Settings(records) = response {
                self.merge_settings(records);
            }
        }
    }

    /// Merges a peer's cluster-wide settings, and responds with this node's settings if they still differ.
    pub(crate) fn answer_settings(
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
            let values = self.values.lock();
            if values.digest() == digest {
                Response::Done
            } else {
                Response::Settings(values.records().to_vec())
            }
        })
    }

    fn merge_settings(&self, records: Vec<SettingRecord>) {
        let mut values = self.values.lock();
        let new = values.merge(records);
        if !new.is_empty() {
            self.adopt_settings(&new);
            self.store_settings(&values);
        }
    }

    fn adopt_settings(&self, settings: &[SettingText]) {
        for directive in self.settings.adopt(settings) {
            let what = self.apply_change(directive);
            log_event!(debug, Setting, "{what}");
        }
    }
}

/// Returns whether a value is a URL that may hold a password.
fn has_login(value: &str) -> bool {
    value.contains("://") && value.contains(['@', '?'])
}

/// Applies the runtime-changeable settings that are not constructor options to `node`. Idempotent.
pub(crate) fn configure(node: &Node, config: &Config) {
    let executor = &node.executor;
    executor.background_throttle().set_settings(rules(config));
    executor
        .quorums()
        .set_required_write_zones(config.write_zones);
    let tracking = executor.tracking();
    tracking.table().set_max_keys(config.tracked_keys);
    executor.leases().set_enabled(config.read_leases);
    executor.given_leases().set_enabled(config.read_leases);
    node.replica().hints().set_limit(config.hint_limit);
    apply_shares(&memory_shares(config), node);
    let (scripts, cache) = (executor.scripts().running(), node.replica().row_cache());
    scripts.set_busy_threshold(config.busy_reply_threshold);
    scripts.set_timeout(config.script_timeout_ms);
    node.evictors.configure(&config.eviction);
    cache.set_type_settings(config.type_settings);
    cache.set_compact_encoding_limits(config.compact_limits);
    let classes = Classes::of(&config.keyspace_events);
    executor.publisher().set_event_classes(classes);
}

/// The settings of the background throttle.
fn rules(config: &Config) -> ThrottleSettings {
    ThrottleSettings {
        throttle: config.background_throttle,
        limit: config.background_limit,
        floor: config.background_floor,
        processors: std::thread::available_parallelism().map_or(1, usize::from),
        ..ThrottleSettings::default()
    }
}

pub fn sync_policy(fsync: Fsync) -> SyncPolicy {
    match fsync {
        Fsync::Always => SyncPolicy::Always,
        Fsync::EverySecond => SyncPolicy::EverySec,
        Fsync::No => SyncPolicy::No,
    }
}
