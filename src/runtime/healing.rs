//! Replacing a damaged store with an empty one, which the other owners refill by rule 6 (amnesia).
//!
//! ```text
//! damage found at startup ── all keys have other owners ──┐
//! damage found later ── other owners hold all its data ───┴─▶ move store aside ─▶ refill an empty one ─▶ delete the old
//! ```
//!
//! To replace its store, a running node stops committing, and then reopens the store as after any storage failure.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{NODE_ID_KEY, StartError};
use redynamo_base::codec::Reader;
use redynamo_base::history::log_event;
use redynamo_base::id::NodeId;
use redynamo_base::metrics;
use redynamo_cluster::Membership;
use redynamo_config::Config;
use redynamo_node::{MEMBERSHIP_KEY, Node, ReplacementRefusal, check_not_sole_owner};
use redynamo_replica::{AcceptedWrites, STEP_KEYS, TERM_KEYS};
use redynamo_server::Server;
use redynamo_storage::capacity::DiskCapacity;
use redynamo_storage::{Batch, Change, DAMAGE_HELP, Space, StoreError, StoreFileVerifier, aside};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum wait before replacing a damaged store. It gives this node time to notice a peer that is also replacing its store,
/// and therefore no longer counts in quorums.
const MIN_REPLACEMENT_DELAY: Duration = Duration::from_secs(2);
/// If reads still fail on a damaged store after this long, peers are unlikely to be able to copy its data. The conditions for
/// replacing it with an empty store are then relaxed: see [`Node::check_store_replaceable`].
const RELAX_CONDITIONS_AFTER: Duration = Duration::from_secs(60);

/// Whether the node has completed its startup. Before that, replacing a damaged store requires repeating the startup; afterwards
/// it does not.
static HAS_STARTED: AtomicBool = AtomicBool::new(false);

/// Returns whether startup failed on a damaged store and should be retried with an empty one.
pub(crate) fn should_retry_start(config: &Config) -> bool {
    !HAS_STARTED.load(Ordering::Relaxed) && aside::is_replacement_requested(&config.dir)
}

/// Marks a damaged store for replacement at the next start attempt, if other nodes also own its keys. Returns the error for this
/// attempt.
pub(crate) fn mark_store_for_replacement(config: &Config, what: impl Display) -> StartError {
    metrics::DAMAGE_FOUND.increment();
    let dir = &config.dir;
    let damaged = format!("{} is damaged: {what}", dir.display());
    StartError(
        match check_peers_can_refill(dir).map(|()| aside::request_replacement(dir, &damaged)) {
            Ok(Ok(())) => format!("{damaged}. {}", replacement_message(dir)),
            Ok(Err(error)) => format!(
                "{damaged}. The damaged store cannot be set aside for replacement: {error}. Make the disk writable, and start the node again"
            ),
            Err(kept) => format!(
                "{damaged}. It is left as it is, since {kept}. Restore all of it from a backup, or move it away: a new node \
             fetches the data from the other nodes. See {DAMAGE_HELP}"
            ),
        },
    )
}

/// Converts a read failure at startup into an error. A damaged store is marked for replacement if possible.
pub(crate) fn handle_read_failure(config: &Config, error: &StoreError) -> StartError {
    match error {
        StoreError::Damaged(what) => mark_store_for_replacement(
            config,
            StoreFileVerifier::message_with_damaged_file(&config.dir, what),
        ),
        error => StartError(format!("{}: {error}", config.dir.display())),
    }
}

fn replacement_message(dir: &Path) -> String {
    let aside = dir.join(aside::DAMAGED_DIR);
    format!(
        "The store is set aside in {}, and refilled from the other owners",
        aside.display()
    )
}

/// Checks the saved copy of the membership for other owners that can refill an empty store.
fn check_peers_can_refill(dir: &Path) -> Result<(), ReplacementRefusal> {
    let read = || {
        let rows = aside::read_node_rows(dir)?;
        let row = |key: &[u8]| rows.iter().find(|row| row.key == key)?.value.clone();
        let me = NodeId(Reader::new(row(NODE_ID_KEY)?).u64().ok()?);
        let membership = Membership::read(&mut Reader::new(row(MEMBERSHIP_KEY)?)).ok()?;
        Some((membership, me))
    };
    let (membership, me) = read().ok_or(ReplacementRefusal::NoMembers)?;
    check_not_sole_owner(&membership, me)
}

/// Finds and repairs damage for as long as the process runs.
pub async fn healing_loop(server: Arc<Server>) {
    HAS_STARTED.store(true, Ordering::Relaxed);
    server.scrubs().start();
    let (mut undamaged_at, mut failed_reads) = (Instant::now(), 0);
    loop {
        let (node, dir) = (server.node(), server.settings().config().dir.clone());
        let damage = node.replica().known_damage();
        let fails_reads = damage.failed_reads() != failed_reads;
        failed_reads = damage.failed_reads();
        let mut reason_to_replace = None;
        if let Some(what) = damage.first_file_error() {
            let waited = undamaged_at.elapsed();
            let is_in_the_way = fails_reads && waited >= RELAX_CONDITIONS_AFTER;
            let checked = node.check_store_replaceable(is_in_the_way).await;
            let kept = checked.and_then(|()| check_peers_can_refill(&dir)).err();
            match (server.scrubs().set_kept(kept.clone()), kept) {
                (_, None) => reason_to_replace = (waited >= MIN_REPLACEMENT_DELAY).then_some(what),
                (true, Some(kept)) => tracing::warn!("The damaged store is kept: {kept}"),
                (false, Some(_)) => {}
            }
        } else {
            undamaged_at = Instant::now();
            server.scrubs().set_kept(None);
        }
        if let Ok(Err(error)) =
            spawn_blocking(move || advance_store_replacement(&node, &dir, reason_to_replace)).await
        {
            tracing::warn!(
                "could not update the files that track the replacement of a damaged store: {error}"
            );
            sleep(CHECK_INTERVAL * 10).await;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

fn advance_store_replacement(
    node: &Node,
    dir: &Path,
    reason_to_replace: Option<String>,
) -> io::Result<()> {
    let replica = node.replica();
    // If the replacement store runs out of disk space while it is refilled from intact owners, delete the data kept in
    // `damaged/`. Do so even if the replacement has failed, since its recovery may need the space.
    if replica.known_damage().is_refilling()
        && !replica.write_acceptance().accepts(AcceptedWrites::All)
        && is_short_of_space(node, dir)
        && node.are_other_owners_ready()
    {
        aside::truncate_damaged_stores(dir)?;
    }
    if replica.write_acceptance().check_operational().is_err() {
        return Ok(());
    }
    if replica.known_damage().is_refilling() {
        finish_refill(node, dir)?;
    }
    update_recovery_file(node, dir)?;
    if let Some(what) = reason_to_replace {
        aside::request_replacement(dir, &what)?;
        log_event!(warn, Disk, "{}", replacement_message(dir));
        replica
            .committer()
            .halt("the store is damaged, and is being replaced");
    }
    Ok(())
}

/// Returns whether low disk space is the reason why writes are being refused.
fn is_short_of_space(node: &Node, dir: &Path) -> bool {
    node.replica()
        .write_acceptance()
        .check_operational()
        .is_ok()
        || DiskCapacity::measure(dir).is_ok_and(|disk| disk.free < disk.size / 20)
}

fn finish_refill(node: &Node, dir: &Path) -> io::Result<()> {
    let replica = node.replica();
    // Delete the damaged store only once peers have refilled the new one. A node whose peers were all removed ends its recovery
    // without fetching data, so the damaged store may be the only copy.
    if !replica.identity().is_amnesiac() && !node.executor.view().load().is_sole_member() {
        replica.committer().sync().map_err(io::Error::other)?;
        aside::remove_damaged_stores(dir)?;
        log_event!(
            info,
            Disk,
            "The store is refilled, and the damaged one is deleted"
        );
    }
    // Report the node as refilling from its peers for as long as the old, damaged store remains on disk. If no intact replica is
    // left to refill from, an operator ends this state by deleting the damaged store.
    replica
        .known_damage()
        .set_refilling(aside::has_damaged_store(dir)?);
    Ok(())
}

/// Updates the recovery file, from which the node restores its identity and users after replacing a damaged store. Terms, intents
/// and fences are omitted, because they change often and are relearned from peers: see rule 6 (amnesia). Blocks.
fn update_recovery_file(node: &Node, dir: &Path) -> io::Result<()> {
    let copy = aside::read_node_rows(dir);
    if copy.is_none() && node.executor.view().load().is_sole_member() {
        return Ok(());
    }
    let mut rows = Batch::new();
    let store = node.replica().store();
    for (from, to) in [
        (&b""[..], STEP_KEYS.start),
        (STEP_KEYS.end, TERM_KEYS.start),
        (TERM_KEYS.end, &b""[..]),
    ] {
        let Ok(stored) = store.range(Space::Node, from, to, usize::MAX) else {
            // The store is unreadable, so leave the existing recovery file unchanged.
            return Ok(());
        };
        for (key, raw) in stored {
            rows.push(Change::put(Space::Node, key, raw));
        }
    }
    if copy.as_ref() == Some(&rows) {
        return Ok(());
    }
    aside::write_node_rows(dir, &rows)
}
