//! Every moment of the archive is a state that existed at its time. The archive is written during the workload and the faults of
//! [`super::serializable`]. Random moments are then restored, and so is a backup that keeps one. Each enters the history as a
//! transaction that read every key.
//!
//! `REDYNAMO_SEEDS` and `REDYNAMO_FIRST` choose the seeds. `REDYNAMO_SEED=k` replays one, with the logs if `REDYNAMO_LOG=1`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, TryFutureExt, join};
use parking_lot::Mutex;
use redynamo::commands::core::operator::LATEST_MOMENT;
use redynamo::peer::{FeedStep, FetchRequest, Request, Response};
use redynamo::resp::Reply;
use redynamo::storage::backup::pieces::MOMENT_LASTS_MS;
use simulator::backups::Vault;
use simulator::net::PendingCall;
use simulator::{World, assertions};
use tokio::time::sleep;

use super::backups::{Restored, answer, back_up, run_seeds};
use super::campaign::watchdog;
use super::serializable::{Case, Keys, Run, Shape, is_calm};
use super::simulate;

const RESTORES: usize = 5;
const UNCAUSED_GAPS: &str = "the archive has gaps without any fault";
const LONGEST_DELAY_OF_CUT: Duration = Duration::from_secs(4);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);

#[test]
fn moments_of_three_nodes_restore_the_state_of_their_time() {
    run_seeds(|seed| run(Shape::ThreeNodes, seed, |_| {}));
}

#[test]
fn moments_of_larger_clusters_restore_the_state_of_their_time() {
    run_seeds(|seed| run(Shape::Strict, seed, |_| {}));
}

#[test]
fn moments_of_one_node_restore_the_state_of_their_time() {
    run_seeds(|seed| run(Shape::OneNode, seed, |_| {}));
}

#[test]
#[ignore = "slow: searches for a seed"]
fn the_checker_detects_cuts_for_which_no_coordinator_pauses() {
    let mut calm = (0..500).filter(|seed| is_calm(*seed));
    let found = calm.find_map(|seed| {
        let (violations, _) = run(Shape::Strict, seed, skip_pauses);
        violations.into_iter().find(|it| it.starts_with("Cycle"))
    });
    println!("{}", found.expect("some seed shows it"));
}

#[test]
fn contending_transactions_leave_no_gap() {
    for seed in [65, 80, 120, 165] {
        assert_eq!(run(Shape::Strict, seed, |_| {}).0, [""; 0]);
    }
    assert_eq!(run(Shape::ThreeNodes, 235, |_| {}).0, [""; 0]);
}

#[test]
fn a_moment_has_no_write_that_a_power_cut_took_back_before_its_reply() {
    for seed in [142, 188] {
        assert_eq!(run(Shape::OneNode, seed, |_| {}).0, [""; 0]);
    }
}

#[test]
fn a_cut_whose_pause_has_ended_is_no_moment() {
    run_seeds(|seed| {
        let (mut violations, restored) = run(Shape::Strict, seed, |it| outlast_pauses(it, 0.3));
        violations.retain(|it| !it.starts_with(UNCAUSED_GAPS));
        (violations, restored)
    });
}

#[test]
fn a_cut_that_reaches_the_coordinators_at_different_times_is_one_moment() {
    run_seeds(|seed| {
        let (mut violations, restored) = run(Shape::Strict, seed, stagger_cuts);
        violations.retain(|it| !it.starts_with(UNCAUSED_GAPS));
        (violations, restored)
    });
}

/// Delays the requests of cuts, so that some coordinators pause or resume long before others.
fn stagger_cuts(world: &World) {
    let (net, rng) = (Arc::downgrade(&world.net), Mutex::new(world.fork()));
    let hook = move |ends, request: Request, send: &dyn Fn(&Request) -> PendingCall| match request {
        Request::Fetch(FetchRequest::Feed {
            step: FeedStep::HoldBriefly(_) | FeedStep::CutBatch { .. },
            ..
        }) => {
            let delay = Duration::from_millis(rng.lock().below(40));
            net.upgrade().unwrap().call_after(delay, ends, request)
        }
        _ => send(&request),
    };
    *world.net.interceptor.lock() = Some(Arc::new(hook));
}

/// Delays the news of a share of the pauses until they have ended.
pub fn outlast_pauses(world: &World, share: f64) {
    let rng = Mutex::new(world.fork());
    let hook = move |_, request: Request, send: &dyn Fn(&Request) -> PendingCall| match request {
        Request::Fetch(FetchRequest::Feed {
            step: FeedStep::HoldBriefly(pause),
            ..
        }) if rng.lock().chance(share) => {
            let delay = Duration::from_millis(pause.limit_ms.into());
            send(&request)
                .then(move |it| sleep(delay).map(|()| it))
                .boxed()
        }
        _ => send(&request),
    };
    *world.net.interceptor.lock() = Some(Arc::new(hook));
}

/// Plants a bug: coordinators do not pause for cuts. The cuts reach them at different times, so that steps fall between them.
pub fn skip_pauses(world: &World) {
    let (net, rng) = (Arc::downgrade(&world.net), Mutex::new(world.fork()));
    let hook = move |ends, request: Request, send: &dyn Fn(&Request) -> PendingCall| {
        let Request::Fetch(FetchRequest::Feed { step, .. }) = &request else {
            return send(&request);
        };
        // The reply to a cut begins with whether the pause has lasted.
        let confirm = |response| match response {
            Response::Reply {
                reply: Reply::Bulk(bytes),
                ..
            } => Reply::Bulk([&[1], &bytes[1..]].concat().into()).into(),
            other => other,
        };
        match step {
            FeedStep::HoldBriefly(_) => answer(Reply::Bool(true)),
            FeedStep::CutBatch { .. } => {
                let delay = Duration::from_millis(rng.lock().below(200));
                let call = net.upgrade().unwrap().call_after(delay, ends, request);
                call.map_ok(confirm).boxed()
            }
            _ => send(&request),
        }
    };
    *world.net.interceptor.lock() = Some(Arc::new(hook));
}

/// A time on the workload's clock, with the earliest and the latest of the nodes' clocks.
struct ClockSample {
    moment: u64,
    earliest_ms: u64,
    latest_ms: u64,
}

/// Samples the clocks for ever, and turns the archive on in nodes that restart.
async fn watch(run: &Run, vault: &Arc<Vault>, samples: &Mutex<Vec<ClockSample>>) {
    loop {
        vault.connect(&run.world);
        let clocks = run.world.wall_clocks();
        samples.lock().push(ClockSample {
            moment: run.workload.moment(),
            earliest_ms: clocks.iter().copied().min().unwrap(),
            latest_ms: clocks.iter().copied().max().unwrap(),
        });
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Returns the span of the workload's clock in which any node's clock can have shown `ms`.
fn span_of(samples: &[ClockSample], ms: u64) -> (u64, u64) {
    let before = samples
        .iter()
        .take_while(|it| it.latest_ms + 2 * SAMPLE_INTERVAL.as_millis() as u64 <= ms);
    let after = samples
        .iter()
        .rev()
        .take_while(|it| it.earliest_ms >= ms + 2 * SAMPLE_INTERVAL.as_millis() as u64);
    let end = samples.last().unwrap().moment;
    (
        before.last().map_or(0, |it| it.moment),
        after.last().map_or(end, |it| it.moment),
    )
}

/// Runs one seed, and returns its violations and the number of moments that were restored.
fn run(shape: Shape, seed: u64, plant: impl FnOnce(&World)) -> (Vec<String>, usize) {
    let (_running, dir) = (watchdog(seed), tempfile::tempdir().unwrap());
    simulate(async {
        let run = Case::new(shape, Keys::Anywhere, seed).begin();
        // Every other seed writes further bases, and prunes.
        let keep = Duration::from_secs(if run.world.below(2) == 0 { 3600 } else { 6 });
        let vault = Vault::with_archive(dir.path(), keep);
        let (world, tally, samples) = (&run.world, Mutex::default(), Mutex::default());
        plant(world);
        let mut violations = Vec::new();
        let clients = async {
            let ended = run.go(is_calm(seed), &tally, &mut violations).await;
            let end = run.workload.moment();
            // Planted delays end with the other faults, and their long pauses still put the next cut off.
            if world.net.interceptor.lock().take().is_some() {
                sleep(LONGEST_DELAY_OF_CUT).await;
            }
            sleep(Duration::from_secs(3)).await;
            (ended, end)
        };
        let operator = async {
            world.settled(Duration::from_secs(60)).await;
            sleep(Duration::from_millis(
                world.below(world.config.chaos.as_millis() as u64),
            ))
            .await;
            back_up(&run, &vault, 0).await
        };
        let ((ended, end), backup) = tokio::select! {
            biased;
            ended = join(clients, operator) => ended,
            () = watch(&run, &vault, &samples) => unreachable!(),
        };
        violations.extend(ended.err());
        let (now_ms, samples) = (world.wall_clocks()[0], samples.into_inner());
        world.end();
        violations.extend_from_slice(world.oracle.lock().violations());
        let spans = vault.spans(world);
        // A backup may keep a moment whose successors have expired.
        let oldest_ms = now_ms - keep.as_millis() as u64;
        if is_calm(seed) && spans.iter().skip(1).any(|it| it.0 > oldest_ms) {
            violations.push(format!("{UNCAUSED_GAPS}: {spans:?}"));
        }
        if !spans.iter().any(|it| it.1 + 6_000 > now_ms) {
            violations.push(format!(
                "the archive has not resumed by {now_ms}: {spans:?}"
            ));
        }
        match Vault::new(dir.path())
            .restore(world, &backup.name, world.below(2) == 0)
            .await
        {
            Ok(Some(copy)) => {
                run.workload
                    .read_copy(backup.span, &mut Restored(&copy))
                    .await;
                copy.end();
            }
            Ok(None) if backup.result.is_err() && !is_calm(seed) => {}
            other => violations.push(format!(
                "the backup is lost: {:?}, {:?}",
                backup.result,
                other.err()
            )),
        }
        let mut restored = 0;
        for count in (0..RESTORES).filter(|_| !spans.is_empty()) {
            let (from, to) = spans[world.below(spans.len() as u64) as usize];
            let is_last = count == 0 && world.config.faults.skew_ms == 0;
            let at_ms = if is_last {
                LATEST_MOMENT
            } else {
                from + world.below(to - from + 1)
            };
            match vault
                .restore_moment(world, at_ms, world.below(2) == 0)
                .await
            {
                Ok((copy, ms)) => {
                    if !is_last && !(at_ms - MOMENT_LASTS_MS..=at_ms).contains(&ms) {
                        violations.push(format!("{ms} was restored for {at_ms}"));
                    }
                    // The last moment must have all writes, even if it is older than the last idle seconds.
                    let span = if is_last {
                        (end, run.workload.moment())
                    } else {
                        span_of(&samples, ms)
                    };
                    run.workload.read_copy(span, &mut Restored(&copy)).await;
                    copy.end();
                    restored += 1;
                }
                Err(why) => violations.push(format!("{at_ms}: {why}")),
            }
        }
        violations.append(&mut run.findings.violations.lock());
        violations.extend(assertions::take());
        ([run.workload.anomalies(), violations].concat(), restored)
    })
}
