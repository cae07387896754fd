//! How a command runs at its coordinator.
//!
//! ```text
//! quorum need not overlap all write quorums ─▶ run unfenced, once the keys are unlocked
//! region not yet taken over by this node ────▶ wait for the takeover; without a majority, use stand-ins or fail
//! read of one unlocked key, under a lease ───▶ run immediately
//! this node coordinates all keys ────────────▶ run in a round
//! otherwise ─────────────────────────────────▶ run as a step across coordinators
//! ```

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::locks::{Guard, KeyIds, Mode, Waiter};
use super::takeover::{self, Unfenced};
use super::{StepEngine, across, is_overdue, resend, round};
use crate::base::id::{Db, Region, Term};
use crate::cluster::ClusterView;
use crate::cluster::INTERNAL_STEPS;
use crate::commands::CommandError;
use crate::commands::core::handling::Mark;
use crate::commands::core::outcome::Obstacle;
use crate::commands::core::session::Quorum;
use crate::commands::core::spec::Handler;
use crate::metrics;
use crate::model::intent::KeyId;
use crate::model::key_reader::has_expired_part;
use crate::replication::load::Entered;
use crate::replication::read::rows_of;
use crate::replication::scripts::{script, transaction};
use crate::replication::shared::Onwards;
use crate::replication::write::check_quorum;
use crate::replication::{CoordinatorCore, Finished, MAX_HOPS, Started, StepRouter, Task};
use crate::ring::Token;

/// The maximum number of times that a command is rerouted. This bounds stack use, since each retry's future nests in the previous
/// one.
const MAX_REROUTES: u32 = 32;

pub(crate) const LOCKED: &str = "another command keeps these keys locked";
pub(super) const NO_TAKEOVER: &str = "no node could take over these keys in time";

/// Returns the keys that a task names, each with its database.
pub(crate) fn named_keys(task: &Task) -> Vec<(Db, &Bytes)> {
    let mut keys = Vec::new();
    for (db, call) in transaction::calls_of(task) {
        let named = call
            .spec
            .keys
            .positions(call.args)
            .into_iter()
            .filter_map(|at| call.args.get(at));
        // Skip the empty placeholder key of a script without keys.
        keys.extend(
            named
                .filter(|key| !key.is_empty() || !script::is(call.spec))
                .map(|key| (db, key)),
        );
    }
    keys.extend(transaction::watched_keys(task).map(|key| (task.db, key)));
    keys
}

/// Returns the region whose coordinator runs a step: that of its first key.
pub(crate) fn home_of(steps: &StepEngine, task: &Task) -> Region {
    match named_keys(task).first() {
        Some((db, key)) => steps.core.region_of(*db, key),
        None => steps.core.region_of(task.db, b""),
    }
}

/// Returns the lock ids of a task's declared keys.
pub(crate) fn key_ids(task: &Task) -> KeyIds {
    match task.spec.keys.single(&task.args) {
        Some(key) => KeyIds::from_slice(&[KeyId(task.db, Token::of(key))]),
        None => named_keys(task)
            .into_iter()
            .map(|(db, key)| KeyId(db, Token::of(key)))
            .collect(),
    }
}

/// Returns whether the quorums are too small to guarantee overlap: W is not a majority of the owners or, for a read, R + W <= N.
pub(crate) fn is_weak(
    core: &CoordinatorCore,
    view: &ClusterView,
    region: Region,
    quorum: Quorum,
    is_read: bool,
) -> bool {
    if region.db == Db::OWN {
        return !view.all_can(INTERNAL_STEPS);
    }
    let (quorums, owners) = (&core.quorums, view.ring.owner_count(region));
    if is_read {
        let write = quorums.write_all(region.db, owners).replicas;
        write <= owners / 2
            || quorums.read_with(region.db, quorum, owners).replicas + write <= owners
    } else {
        quorums.write_with(region.db, quorum, owners).replicas <= owners / 2
    }
}

/// Returns whether a read or write may run without consensus when no majority of the region's owners is available.
pub(crate) fn may_go_unfenced(
    steps: &StepEngine,
    region: Region,
    quorum: Quorum,
    is_read: bool,
) -> bool {
    let view = steps.core.view.load();
    let is_strict = quorum
        .strict
        .unwrap_or(steps.core.quorums.is_strict(region.db));
    view.is_sole_everywhere()
        || is_weak(&steps.core, &view, region, quorum, is_read)
        || !is_strict && view.has_stand_ins(region)
}

/// Returns the error for a command that timed out before it ran. For a forwarded command, the error allows a resend.
pub(super) fn timed_out(task: &Task, why: &str) -> Finished {
    match task.until_ms {
        Some(_) => CommandError::from(Obstacle::TooLate).into(),
        None => Finished::not_done(why),
    }
}

/// Counts a quorum failure, and returns the error for a command that cannot run because no majority of its region's owners is
/// available.
pub(super) fn no_majority(steps: &StepEngine, region: Region, task: &Task) -> Finished {
    let view = steps.core.view.load();
    let owners = view.ring.owner_count(region);
    let need = steps.core.quorums.write(task, owners);
    match task.spec.in_step() {
        Handler::Read(_) => metrics::READ_QUORUM_FAILURES.increment(),
        _ => metrics::WRITE_QUORUM_FAILURES.increment(),
    }
    match check_quorum(&view, region, need) {
        Err(why) => Finished::not_done(why),
        Ok(()) => Finished::not_done(NO_TAKEOVER),
    }
}

/// Starts a task at the coordinator of `region`, which has its first key.
pub fn start(steps: &StepRouter<'_>, view: &ClusterView, region: Region, task: Task) -> Started {
    let options = task.step_options();
    let is_read = matches!(task.spec.in_step(), Handler::Read(_));
    // An owner whose data is damaged passes reads on to another owner. Run such a read without a takeover, which would depose the
    // region's coordinator.
    let is_detour = is_read && task.hops > MAX_HOPS;
    if view.is_sole_everywhere()
        || !options.any_keys
            && (is_detour || is_weak(&steps.core, view, region, task.quorum, is_read))
    {
        return start_unfenced(steps, view, region, task, None);
    }
    // A read needs a majority of the current owners to confirm this coordinator's term. Pending owners are not needed for that.
    let can_confirm = || {
        let owners = view.ring.owners_of(region);
        owners.iter().filter(|it| view.counts(**it)).count() > owners.len() / 2
    };
    let term = steps
        .fences
        .term(region)
        .filter(|_| view.has_majority(region) || is_read && can_confirm());
    let Some(term) = term else {
        return after_takeover(steps, view, region, task);
    };
    if options.attempt.is_some_and(|attempt| attempt.term != term) {
        return Started::Done(resend::other_term(Some(term)));
    }
    if task.quorum.strict == Some(true) && steps.locks.was_released(&key_ids(&task)) {
        return Started::Done(Finished::not_done(LOCKED));
    }
    if let Handler::Read(read) = task.spec.in_step()
        && !options.any_keys
    {
        if asks_for_replicas(steps, view, region, &task) {
            return start_unfenced(steps, view, region, task, Some(term));
        }
        let has_one_key =
            task.spec.keys.single(&task.args).is_some() || task.call().keys().count() == 1;
        if has_one_key && !steps.locks.is_busy(|| key_ids(&task)) {
            if let Some(finished) = steps.reader.read_if_leased(view, region, &task, read) {
                return Started::Done(finished);
            }
            // Without leases, confirm the term for this read alone. If leases are enabled but could not serve the read, it joins
            // a round below, which confirms the term once for all its reads.
            if !steps.leases.is_on() {
                return read_confirmed(steps, view, region, task, term);
            }
        }
    }
    start_locked(steps, view, region, task)
}

/// Returns whether a read must query replicas, because it uses `REPORT` or an R above a majority.
fn asks_for_replicas(steps: &StepEngine, view: &ClusterView, region: Region, task: &Task) -> bool {
    let owners = view.ring.owner_count(region);
    task.quorum.report || steps.core.quorums.read(task, owners).replicas > owners / 2 + 1
}

/// Starts a task that locks its keys.
fn start_locked(steps: &StepRouter<'_>, view: &ClusterView, region: Region, task: Task) -> Started {
    let (keys, partitions) = (key_ids(&task), steps.replica.partitions());
    let is_here = |key: &KeyId| {
        let other = key.region(partitions);
        other == region || view.has_majority(other) && steps.fences.term(other).is_some()
    };
    let spans = task.step.as_ref().is_some_and(|it| it.spans)
        || task.spec.has(Mark::UsesAllKeys)
        || !keys.iter().all(is_here);
    match task.spec.in_step() {
        Handler::Read(_) if spans => {}
        Handler::Read(read) => {
            if let Some(finished) = round::read_at_once(steps, view, &task, &keys, read) {
                return Started::Done(finished);
            }
        }
        _ => {
            let owners = view.ring.owner_count(region);
            let need = steps.core.quorums.write(&task, owners);
            if need.exceeds_majority(owners)
                && let Err(why) = check_quorum(view, region, need)
            {
                if view.has_majority(region) && steps.core.is_view_fresh() {
                    return reroute(steps, task, Instant::now());
                }
                metrics::WRITE_QUORUM_FAILURES.increment();
                return Started::Done(Finished::not_done(why));
            }
        }
    }
    match Entered::admit(&steps.load, view, &task.args) {
        Ok(entered) if spans => across::start(steps, region, task, Some(entered)),
        Ok(entered) => round::submit(steps, view, region, task, keys, entered),
        Err(overloaded) => Started::Done(overloaded),
    }
}

/// Runs a quorum read without read leases, then asks the owners to confirm that this node's term is still the latest. Otherwise
/// the read could miss a newer coordinator's write, because peers' responses omit intents that are not applied yet.
fn read_confirmed(
    steps: &StepRouter<'_>,
    view: &ClusterView,
    region: Region,
    task: Task,
    term: Term,
) -> Started {
    let reading = steps.start_unfenced(view, region, task.clone());
    let steps = steps.owned();
    let began = Instant::now();
    Started::Later(Box::pin(async move {
        let finished = steps.core.finish(reading).await;
        let is_confirmed = takeover::confirm(&steps, &[(region, term)]).await;
        let started = match (is_confirmed, finished.lacked_replicas()) {
            // The quorum read can fail if a collection changes faster than it is compared with a peer. Retry with the key locked.
            (true, true) if !asks_for_replicas(&steps, &steps.core.view.load(), region, &task) => {
                start_locked(&steps, &steps.core.view.load(), region, task)
            }
            (true, false) if !task.quorum.report && has_to_reap(&steps, region, &task) => {
                start_locked(&steps, &steps.core.view.load(), region, task)
            }
            (true, _) => return finished,
            (false, _) => reroute(&steps, task, began),
        };
        steps.core.finish(started).await
    }))
}

/// Returns whether a read must run as a step in order to delete expired data in its keys.
fn has_to_reap(steps: &StepEngine, region: Region, task: &Task) -> bool {
    let has_expired = |row: &Bytes| {
        let cell = steps.replica.reader().cell(region, row);
        cell.is_ok_and(|cell| has_expired_part(&cell, steps.core.env.now_ms()))
    };
    rows_of(region, task).iter().any(has_expired)
        && steps.lost_copies.decides_expiry(&steps.core, region)
}

/// Starts a single-region task without an intent, once no step holds its keys. `term` is given only for a read, which afterwards
/// checks that this node still coordinates under that term.
fn start_unfenced(
    steps: &StepRouter<'_>,
    view: &ClusterView,
    region: Region,
    task: Task,
    term: Option<Term>,
) -> Started {
    let options = task.step_options();
    if options.attempt.is_some() {
        return Started::Done(resend::other_term(None));
    }
    if options.any_keys && !steps.lies_in(region, &task) {
        return script::needs_more(task);
    }
    let start = move |steps: &StepRouter<'_>, view: &ClusterView, task| match term {
        Some(term) => read_confirmed(steps, view, region, task, term),
        None => steps.start_unfenced(view, region, task),
    };
    let (keys, mode) = (key_ids(&task), mode_of(&task));
    if let Some(_guard) = steps.locks.try_lock(&keys, mode) {
        return start(steps, view, task);
    }
    let deadline = task.deadline(&steps.core, Instant::now());
    let steps = steps.owned();
    Started::Later(Box::pin(async move {
        let Some(guard) = lock(&steps, keys, mode, deadline).await else {
            return timed_out(&task, LOCKED);
        };
        let started = start(&steps, &steps.core.view.load(), task);
        drop(guard);
        steps.core.finish(started).await
    }))
}

pub(super) fn mode_of(task: &Task) -> Mode {
    let reads =
        |(_, call): &(_, crate::commands::Call)| matches!(call.spec.in_step(), Handler::Read(_));
    if transaction::calls_of(task).iter().all(reads) {
        Mode::Shared
    } else {
        Mode::Exclusive
    }
}

/// Locks `keys`, waiting for other holders if necessary. Returns `None` if `deadline` passes first.
pub(crate) async fn lock(
    steps: &StepRouter<'_>,
    keys: KeyIds,
    mode: Mode,
    deadline: Instant,
) -> Option<Guard> {
    if let Some(guard) = steps.locks.try_lock(&keys, mode) {
        return Some(guard);
    }
    let granted = queue(steps, keys, mode);
    let in_time = steps.core.progress.timeout_at(None, deadline, granted);
    in_time.await.ok()?.ok()
}

pub(super) fn queue(steps: &StepRouter<'_>, keys: KeyIds, mode: Mode) -> oneshot::Receiver<Guard> {
    metrics::STEP_WAITS.increment();
    let (turn, granted) = oneshot::channel();
    round::enqueue(steps, Waiter::Turn(keys, mode, turn), false);
    granted
}

/// Locks a key if it is free.
pub(crate) fn try_lock(steps: &StepEngine, db: Db, key: &[u8]) -> Option<Guard> {
    steps
        .locks
        .try_lock(&[KeyId(db, Token::of(key))], Mode::Exclusive)
}

fn after_takeover(
    steps: &StepRouter<'_>,
    view: &ClusterView,
    region: Region,
    task: Task,
) -> Started {
    let entered = match Entered::admit(&steps.load, view, &task.args) {
        Ok(entered) => entered,
        Err(overloaded) => return Started::Done(overloaded),
    };
    let (steps, began) = (steps.owned(), Instant::now());
    Started::Later(Box::pin(async move {
        let may_go_on =
            may_go_unfenced(&steps, region, task.quorum, mode_of(&task) == Mode::Shared);
        let deadline = task.deadline(&steps.core, began);
        let may_go_further = || !matches!(steps.core.onwards(region, &task), Onwards::Here);
        // A coordinator whose copy of a value is damaged asks another owner to run the command.
        let is_invited = task.hops > MAX_HOPS;
        // While views differ, a command can use up its hops at a node that the owners would refuse as coordinator. Its sender
        // routes it anew.
        let is_stranded = || {
            let view = steps.core.view.load();
            task.until_ms.is_some()
                && !is_invited
                && view.has_demotions()
                && view.prefers_other(region.partition, view.me)
                && !may_go_further()
        };
        let is_here = || !may_go_further() && !is_stranded();
        let waited =
            takeover::await_fence(&steps, region, (deadline, !may_go_on), is_invited, is_here)
                .await;
        let mut entered = task.step_options().any_keys.then_some(entered);
        let is_read =
            matches!(task.spec.in_step(), Handler::Read(_)) && !task.step_options().any_keys;
        let started = match waited {
            _ if !task.allows_retry(false) => return Finished::abandoned(),
            Err(Unfenced::Moved) if is_stranded() => return timed_out(&task, NO_TAKEOVER),
            Ok(_) | Err(Unfenced::Moved) => reroute(&steps, task, began),
            Err(Unfenced::Late) if !may_go_on || task.until_ms.is_some() => {
                return timed_out(&task, NO_TAKEOVER);
            }
            Err(_)
                if may_go_on
                    && entered.is_some()
                    && !steps.core.view.load().is_sole_everywhere() =>
            {
                across::start(&steps, region, task, entered.take())
            }
            Err(_) if may_go_on || is_read && reads_alone(&steps, region, &task) => {
                start_unfenced(&steps, &steps.core.view.load(), region, task, None)
            }
            Err(_) => return no_majority(&steps, region, &task),
        };
        drop(entered);
        steps.core.finish(started).await
    }))
}

/// Returns whether this node may serve a read from its own rows, without reaching a majority. R must be 1, and the region must
/// have no pending intents. With more than two owners this node may have missed a step, so the client must also have requested R
/// = 1 explicitly.
fn reads_alone(steps: &StepEngine, region: Region, task: &Task) -> bool {
    let owners = steps.core.view.load().ring.owner_count(region);
    steps.core.quorums.read(task, owners).replicas == 1
        && (owners <= 2 || task.quorum.read.is_some())
        && steps.replica.intents().of(|it| it == region).1.is_empty()
}

/// Routes a task again after a try that had no effect.
pub(super) fn reroute(steps: &StepRouter<'_>, mut task: Task, began: Instant) -> Started {
    let (steps, deadline) = (steps.owned(), task.deadline(&steps.core, began));
    let state = task.step_mut();
    (state.deadline, state.reroutes) = (Some(deadline), state.reroutes + 1);
    let reroutes = state.reroutes;
    Started::Later(Box::pin(async move {
        if let Some(tried) = reroutes.checked_sub(3) {
            if reroutes > MAX_REROUTES || is_overdue(&steps.core, deadline) {
                return timed_out(&task, NO_TAKEOVER);
            }
            steps.terms.step_back(tried).await;
        }
        if !task.allows_retry(false) {
            return Finished::abandoned();
        }
        steps.run_streamed(task).await
    }))
}
