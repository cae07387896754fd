//! The scrub, which reads all stored data to find damage before a client does, and the damage reports for operators.
//!
//! A scrub runs every `scrub-interval`, on request, and after a failed read whose damaged table is not identified yet.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::observe::{flag, or_empty};
use redynamo_base::metrics;
use redynamo_base::timeouts::server::SCRUB_FLUSH_TIMEOUT;
use redynamo_config::Settings;
use redynamo_model::Fault;
use redynamo_node::{CurrentNode, Node, ReplacementRefusal};
use redynamo_peer::env::blocking;
use redynamo_replica::AcceptedWrites;
use redynamo_replication::CommandResult;
use redynamo_replication::repair::large_values::ValueScrubScope;
use redynamo_resp::Reply;
use redynamo_storage::{Change, DamagedPart, Space, StoreFileVerifier};

/// The key in [`Space::Node`] that stores the start of the scrub interval, so that restarts do not postpone a scrub.
const SINCE_KEY: &[u8] = b"scrubbed";
/// How often to check whether a scrub is due or a damaged value needs repair.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The first and the longest pause before a repair or a scrub that has failed is tried again.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

#[derive(Default)]
struct State {
    is_wanted: bool,
    /// The cumulative counts of bytes checked and damage found when the last scrub began.
    began: [u64; 2],
    /// The cumulative counts of bytes checked and damage found when the last scrub ended.
    ended: [u64; 2],
    is_running: bool,
    error: Option<Fault>,
    kept: Option<ReplacementRefusal>,
    /// The damaged values that the last repair could not replace.
    unrepaired: BTreeSet<DamagedPart>,
}

impl State {
    /// Returns whether a scrub is pending, or a value reported as damaged still awaits its first repair attempt. Such a report
    /// may come from a read of an already replaced copy, so only a failed repair confirms the damage.
    fn is_busy<'a>(&self, mut damaged: impl Iterator<Item = &'a DamagedPart>) -> bool {
        let is_untried = |part: &DamagedPart| {
            matches!(part, DamagedPart::Value(_)) && !self.unrepaired.contains(part)
        };
        self.is_running || self.is_wanted || damaged.any(is_untried)
    }
}

/// The state of scrubs, which read the store's files to find corruption. It is kept when a damaged store is replaced.
pub struct Scrubs {
    current: CurrentNode,
    settings: Arc<Settings>,
    state: Mutex<State>,
    /// Notified when an operator requests a scrub.
    requested: Notify,
}

impl Scrubs {
    pub(crate) fn new(current: &CurrentNode, settings: &Arc<Settings>) -> Self {
        Self {
            current: current.clone(),
            settings: settings.clone(),
            state: Mutex::default(),
            requested: Notify::new(),
        }
    }

    /// Records why a damaged store cannot be replaced yet. Returns true if no reason was recorded before.
    pub fn set_kept(&self, kept: Option<ReplacementRefusal>) -> bool {
        std::mem::replace(&mut self.state.lock().kept, kept).is_none()
    }

    /// Starts the tasks that scrub and repair.
    pub fn start(self: &Arc<Self>) {
        tokio::spawn(self.clone().scrub_loop());
        tokio::spawn(self.clone().repair_loop());
    }

    /// Runs scrubs for as long as the process does.
    async fn scrub_loop(self: Arc<Self>) {
        let mut since_ms = interval_start(&self.current.get());
        let mut not_before = Instant::now();
        loop {
            let _ = timeout(CHECK_INTERVAL, self.requested.notified()).await;
            let node = self.current.get();
            let age = Duration::from_millis(node.executor.env().now_ms().saturating_sub(since_ms));
            let interval = self.settings.config().scrub_interval;
            let is_due = interval.is_some_and(|it| age >= it)
                || node.replica().known_damage().has(&DamagedPart::SomeTable);
            if !self.begin_scrub(is_due && Instant::now() >= not_before) {
                continue;
            }
            let error = self.scrub(&node).await.err();
            match &error {
                None => since_ms = restart_interval(&node),
                Some(error) => {
                    tracing::warn!("The scrub did not read everything: {error}");
                    not_before = Instant::now() + RETRY.1;
                }
            }
            let mut state = self.state.lock();
            (state.is_running, state.ended, state.error) = (false, totals(), error);
        }
    }

    /// Repairs the damaged values that reads have detected, for as long as the process runs.
    async fn repair_loop(self: Arc<Self>) {
        let (mut pause, mut last) = (RETRY.0, Instant::now());
        loop {
            sleep(CHECK_INTERVAL).await;
            let node = self.current.get();
            let damaged = damaged_values(&node);
            if !damaged.is_subset(&self.state.lock().unrepaired) {
                pause = RETRY.0;
            } else if damaged.is_empty() || last.elapsed() < pause {
                continue;
            }
            let scrubber = node.executor.value_scrubber();
            let repaired = scrubber
                .verify_and_repair_values(ValueScrubScope::Damaged)
                .await;
            self.state.lock().unrepaired = repaired.unwrap_or_else(|fault| {
                tracing::debug!(%fault, "damaged values were not repaired");
                damaged
            });
            if damaged_values(&node).is_empty() {
                tracing::info!("No large value is damaged any more");
            }
            (pause, last) = ((pause * 2).min(RETRY.1), Instant::now());
        }
    }

    fn begin_scrub(&self, is_due: bool) -> bool {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.is_wanted) || is_due {
            (state.is_running, state.began, state.error) = (true, totals(), None);
        }
        state.is_running
    }

    async fn scrub(&self, node: &Node) -> Result<(), Fault> {
        flush_wal(node).await;
        self.check_files(node).await?;
        if node.replica().known_damage().first_file_error().is_some() {
            // A table file is damaged, so end the scrub. Large values cannot be located without the tables, and the repair
            // replaces the whole store, including those values.
            return Ok(());
        }
        let scrubber = node.executor.value_scrubber();
        for region in node.replica().regions().collect::<Vec<_>>() {
            let replica = node.replica().clone();
            let verify = move || replica.checkpoints().verify_and_repair_region(region);
            let verified = blocking(&**node.executor.env(), verify).await;
            let bytes = verified.ok_or(Fault::Stopped)??;
            scrubber.record_bytes_and_throttle(bytes).await;
        }
        scrubber
            .verify_and_repair_values(ValueScrubScope::All)
            .await?;
        // Forget which repairs have failed, so that the repair loop rechecks all damaged values soon and clears the damage
        // records of those that were replaced.
        self.state.lock().unrepaired.clear();
        let checked = node.executor.searcher().scrub_indexes().await;
        checked.map_err(|cause| Fault::Store(CommandResult::from(cause).error_text()))
    }

    async fn check_files(&self, node: &Node) -> Result<(), Fault> {
        let (env, damage) = (&**node.executor.env(), node.replica().known_damage());
        let mut unconfirmed = damage.parts();
        unconfirmed.retain(|part, _| !matches!(part, DamagedPart::Value(_)));
        let dir = self.settings.config().dir.clone();
        let mut check = blocking(env, move || StoreFileVerifier::start(&dir))
            .await
            .ok_or(Fault::Stopped)?;
        loop {
            let stepped = blocking(env, move || (check.next(), check)).await;
            let (step, rest) = stepped.ok_or(Fault::Stopped)?;
            check = rest;
            // Stop the scrub if the store has failed: recovery may move the files that remain to be checked.
            node.replica().write_acceptance().check_operational()?;
            match step {
                Some(Ok(bytes)) => {
                    node.executor
                        .value_scrubber()
                        .record_bytes_and_throttle(bytes)
                        .await
                }
                Some(Err(bad)) if bad.is_damaged() => {
                    let part = DamagedPart::File(bad.path.clone());
                    unconfirmed.remove(&part);
                    damage.record_failed_read(part, bad.to_string());
                }
                Some(Err(bad)) => return Err(Fault::Store(bad.to_string())),
                None => break,
            }
        }
        unconfirmed.keys().for_each(|part| damage.forget(part));
        Ok(())
    }

    /// Implements `DYNAMO.SCRUB [NOW]`.
    pub fn answer_scrub(&self, now: bool) -> Reply {
        let mut state = self.state.lock();
        if now {
            state.is_wanted = true;
            self.requested.notify_one();
            return Reply::ok();
        }
        let node = self.current.get();
        let damage = node.replica().known_damage();
        let until = if state.is_running {
            totals()
        } else {
            state.ended
        };
        let [bytes, found] = [0, 1].map(|at| until[at].saturating_sub(state.began[at]));
        let error = state.error.as_ref().map(Fault::to_string);
        let parts = damage.parts();
        Reply::map([
            ("running", Reply::Bool(state.is_busy(parts.keys()))),
            ("read-bytes", Reply::Int(bytes.cast_signed())),
            ("found", Reply::Int(found.cast_signed())),
            ("damage", Reply::array(parts.into_values().map(Reply::bulk))),
            ("refilling", Reply::Bool(damage.is_refilling())),
            ("error", error.map_or(Reply::Nil, Reply::bulk)),
        ])
    }

    /// Returns the `INFO` fields about scrubs and damage.
    pub(crate) fn damage_facts(&self) -> [(&'static str, String); 5] {
        let (state, node) = (self.state.lock(), self.current.get());
        let damage = node.replica().known_damage();
        let (parts, kept) = (damage.parts(), state.kept.as_ref());

        [
            ("scrubbing", flag(state.is_busy(parts.keys()))),
            ("damaged", parts.len().to_string()),
            ("damage", parts.into_values().next().unwrap_or_default()),
            ("damage_kept", or_empty(kept)),
            ("refilling", flag(damage.is_refilling())),
        ]
    }
}

/// The bytes that were checked and the damage that was found since the process started.
fn totals() -> [u64; 2] {
    [metrics::SCRUBBED_BYTES.get(), metrics::DAMAGE_FOUND.get()]
}

fn damaged_values(node: &Node) -> BTreeSet<DamagedPart> {
    let parts = node.replica().known_damage().parts().into_keys();
    parts
        .filter(|part| matches!(part, DamagedPart::Value(_)))
        .collect()
}

/// Flushes the memtables to tables. This makes any damaged write-ahead log obsolete, without needing another replica.
async fn flush_wal(node: &Node) {
    if !node
        .replica()
        .write_acceptance()
        .accepts(AcceptedWrites::All)
    {
        return;
    }
    let store = node.replica().store().clone();
    let flush = move || {
        store.begin_flush();
        store.await_flushes(SCRUB_FLUSH_TIMEOUT);
    };
    blocking(&**node.executor.env(), flush).await;
}

fn interval_start(node: &Node) -> u64 {
    let past = node
        .read_metadata_u64(SINCE_KEY)
        .filter(|ms| *ms <= node.executor.env().now_ms());
    past.unwrap_or_else(|| restart_interval(node))
}

fn restart_interval(node: &Node) -> u64 {
    let now_ms = node.executor.env().now_ms();
    let change = Change::put(Space::Node, SINCE_KEY, now_ms.to_be_bytes().to_vec());
    // Ignore a failure to store the time: it affects only when the first scrub after a restart runs.
    let _ = node.replica().committer().submit([change], &[]);
    now_ms
}
