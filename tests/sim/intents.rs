//! Scripted scenarios for rule 17 (intents), rule 18 (fences) and rule 19 (attempts). Each must pass normally, and fail with each
//! bug that it lists. Bugs are injected by altering messages between nodes.

use std::future::{pending, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::{FutureExt, join, join_all};
use parking_lot::Mutex;
use redynamo::base::id::{Db, NodeId, Region};
use redynamo::config::StrictDatabases;
use redynamo::env::CallError;
use redynamo::peer::{Action, CommandRequest, Request, Response, StepRequest, SyncRequest};
use redynamo::resp::Reply;
use simulator::clients::{Asking, ask_as};
use simulator::net::PendingCall;
use simulator::world::Crash;
use simulator::{SimConfig, World};
use tokio::time::{Instant, sleep, timeout};

use super::plants::steps::Bug;
use super::ranked::STRICT;
use super::scenarios::{config, coordinated_by, keys_of, send, started};
use super::simulate;
use super::sloppy_steps::exec;
use super::whole_steps::cut_off_two;

const MOMENT: Duration = Duration::from_millis(100);
const LONG: Duration = Duration::from_secs(10);

/// What the network does with a request.
#[derive(Clone, Copy)]
enum Transit {
    Delivered,
    /// The request is silently dropped.
    Swallowed,
    /// The request is dropped, and the sender gets a connection error.
    Failed,
    /// The request is delivered, but the connection breaks before the response.
    Unanswered,
    /// The request is delivered, but the response does not say which nodes are demoted.
    WithoutDemotions,
}

/// A simulated cluster whose message delivery the test controls.
struct Rig {
    world: Arc<World>,
    bug: Option<Bug>,
}

impl Rig {
    /// Installs `transit`, which decides how each request is delivered, given the receiver's index.
    fn network(&self, transit: impl Fn(usize, &Request) -> Transit + Send + Sync + 'static) {
        let (bug, ids): (_, Vec<NodeId>) = (
            self.bug,
            (0..self.world.len()).map(|at| self.world.id(at)).collect(),
        );
        let intercept = move |(_, to),
                              mut request: Request,
                              send: &dyn Fn(&Request) -> PendingCall| {
            let faked = bug.and_then(|bug| bug.on_request(&mut request));
            match (
                transit(ids.iter().position(|id| *id == to).unwrap(), &request),
                faked,
            ) {
                (Transit::Swallowed, _) => pending().boxed(),
                (Transit::Failed, _) => ready(Err(CallError::NoAnswer)).boxed(),
                (Transit::Unanswered, _) => {
                    send(&request).map(|_| Err(CallError::NoAnswer)).boxed()
                }
                (Transit::WithoutDemotions, _) => Box::pin(send(&request).map(|mut answer| {
                    if let Ok(Response::Pong { assessment, .. }) = &mut answer {
                        *assessment = None;
                    }
                    answer
                })),
                (Transit::Delivered, Some(faked)) => ready(Ok(faked)).boxed(),
                (Transit::Delivered, None) => Box::pin(send(&request).map(move |mut answer| {
                    if let (Some(bug), Ok(Response::Step(response))) = (bug, &mut answer) {
                        bug.on_response(response);
                    }
                    answer
                })),
            }
        };
        *self.world.net.interceptor.lock() = Some(Arc::new(intercept));
    }

    /// Applies `transit` to the commit protocol requests that match `is_meant`. Also blocks syncs, so that only a takeover
    /// transfers rows.
    fn disturb(
        &self,
        transit: Transit,
        is_meant: impl Fn(usize, &StepRequest) -> bool + Send + Sync + 'static,
    ) {
        self.network(move |to, request| match request {
            Request::Step(step) if is_meant(to, step) => transit,
            Request::Sync(SyncRequest::Roots(_)) => Transit::Swallowed,
            _ => Transit::Delivered,
        });
    }

    /// Restores the network, and waits for the nodes to resolve their intents and sync.
    async fn heal(&self) {
        self.network(|_, _| Transit::Delivered);
        sleep(LONG).await;
    }

    async fn say(&self, at: usize, words: &str) -> Reply {
        send(&self.world, at, words).await
    }

    /// Sends node 0 a command that hangs, and kills that node.
    async fn kill_during(&self, words: &str) {
        assert!(timeout(MOMENT, self.say(0, words)).await.is_err());
        self.world.crash(0, Crash::Kill);
    }

    /// Kills node 0 after it has acknowledged a command.
    async fn kill_after(&self, words: &str) {
        assert_eq!(self.say(0, words).await, Reply::ok());
        sleep(MOMENT).await;
        self.world.crash(0, Crash::Kill);
    }

    async fn both_are(&self, at: usize, (a, b): (&str, &str), value: &'static str) -> bool {
        let reply = self.say(at, &format!("MGET {a} {b}")).await;
        assert!(!reply.is_error(), "{reply:?}");
        reply == Reply::array([Reply::bulk(value), Reply::bulk(value)])
    }

    /// Sets two keys to `old` and returns them. Node 0 coordinates the first, and a non-owner of the first coordinates the
    /// second.
    async fn keys_apart(&self) -> (String, String) {
        let a = coordinated_by(&self.world, 0).next().unwrap();
        let owners = self
            .world
            .owners(self.world.config.partitions.of_key(a.as_bytes()));
        let other = (0..5).find(|at| !owners.contains(at)).unwrap();
        let b = coordinated_by(&self.world, other).next().unwrap();
        assert_eq!(
            self.say(0, &format!("MSET {a} old {b} old")).await,
            Reply::ok()
        );
        sleep(MOMENT).await;
        (a, b)
    }
}

/// Asserts that `history` returns true without a bug, and false with each of `bugs`. Keys `a` and `b` start with the value `old`.
fn check(nodes: usize, bugs: &[Bug], history: impl AsyncFn(&Rig) -> bool) {
    check_in(config(nodes, 3, 32), bugs, history);
}

fn check_in(config: SimConfig, bugs: &[Bug], history: impl AsyncFn(&Rig) -> bool) {
    for bug in [None].into_iter().chain(bugs.iter().copied().map(Some)) {
        let ended_well = simulate(async {
            if bug.is_some() {
                simulator::assertions::note_planted();
            }
            let rig = Rig {
                world: started(
                    SimConfig {
                        spread: false,
                        ..config.clone()
                    },
                    1,
                )
                .await,
                bug,
            };
            assert_eq!(rig.say(0, "MSET a old b old").await, Reply::ok());
            sleep(MOMENT).await;
            let ended_well = history(&rig).await;
            rig.world.end();
            ended_well
        });
        assert_eq!(ended_well, bug.is_none(), "with {bug:?}");
    }
}

fn is_accept(request: &StepRequest) -> bool {
    matches!(
        request,
        StepRequest::Accept { .. } | StepRequest::AcceptNumbered { .. }
    )
}

fn is_conclude(request: &StepRequest) -> bool {
    matches!(request, StepRequest::Conclude { .. })
}

fn is_prepare(_: usize, request: &StepRequest) -> bool {
    matches!(
        request,
        StepRequest::Participate {
            action: Action::Prepare { .. },
            ..
        }
    )
}

async fn survives_its_coordinator(rig: &Rig) -> bool {
    assert_eq!(rig.say(0, "MSET a new b new").await, Reply::ok());
    sleep(MOMENT).await;
    rig.world.crash(0, Crash::Kill);
    rig.both_are(1, ("a", "b"), "new").await
}

#[test]
fn failover_recovers_an_acknowledged_write_from_an_intent_on_a_peer() {
    check(
        3,
        &[Bug::IntentNotStored, Bug::GatherOmitsIntents],
        async |rig| {
            rig.disturb(Transit::Swallowed, |to, it| {
                to == 1 && is_accept(it) || is_conclude(it)
            });
            survives_its_coordinator(rig).await
        },
    );
}

#[test]
fn failover_recovers_an_acknowledged_write_from_the_rows_of_a_peer() {
    check(3, &[Bug::GatherOmitsRows], async |rig| {
        rig.disturb(Transit::Swallowed, |to, it| to == 1 && is_accept(it));
        survives_its_coordinator(rig).await
    });
}

#[test]
fn a_write_recovered_by_one_failover_survives_the_next() {
    check(
        3,
        &[
            Bug::FenceNotStored,
            Bug::FenceOmitsIntents,
            Bug::FenceKeepsNothing,
        ],
        async |rig| {
            rig.disturb(Transit::Swallowed, |_, it| is_accept(it) || is_conclude(it));
            survives_its_coordinator(rig).await
        },
    );
}

#[test]
fn a_write_discarded_by_failover_does_not_reappear_with_the_old_coordinator() {
    check(3, &[Bug::GatherOmitsFences], async |rig| {
        rig.disturb(Transit::Swallowed, |_, it| is_accept(it));
        rig.kill_during("MSET a new b new").await;
        assert!(rig.both_are(1, ("a", "b"), "old").await);
        // Node 0 returns and takes over, and can learn the outcome only from the fence.
        rig.network(|_, request| match request {
            Request::Step(step) => match **step {
                StepRequest::Judge { .. } => Transit::Swallowed,
                _ => Transit::Delivered,
            },
            _ => Transit::Delivered,
        });
        rig.world.start(0);
        rig.world.restore_roles().await;
        sleep(LONG).await;
        rig.both_are(0, ("a", "b"), "old").await
    });
}

#[test]
fn a_wiped_owner_causes_no_stale_read_even_if_w_equals_n() {
    simulate(async {
        let mut config = SimConfig {
            spread: false,
            ..config(3, 3, 4)
        };
        config.options.write_quorum = 3;
        let rig = Rig {
            world: started(config, 1).await,
            bug: None,
        };
        assert_eq!(rig.say(0, "SET a old").await, Reply::ok());
        rig.world.crash(2, Crash::Kill);
        assert!(rig.say(0, "SET a new").await.is_error());
        assert_eq!(rig.say(0, "GET a").await, Reply::bulk("new"));
        rig.world.crash(0, Crash::Kill);
        rig.world.crash(1, Crash::Wipe);
        (1..3).for_each(|at| rig.world.start(at));
        sleep(LONG).await;
        assert_ne!(rig.say(2, "GET a").await, Reply::bulk("old"));
        rig.world.start(0);
        sleep(LONG).await;
        assert_eq!(rig.say(2, "GET a").await, Reply::bulk("new"));
        rig.world.end();
    });
}

/// Fails all requests to node 0, so that the others replace it as coordinator without its knowledge.
async fn depose_unnoticed(rig: &Rig) {
    rig.network(|to, request| match request {
        _ if to == 0 => Transit::Failed,
        Request::Cluster(_) => Transit::WithoutDemotions,
        _ => Transit::Delivered,
    });
    sleep(LONG).await;
    assert_eq!(rig.say(1, "MSET a new b new").await, Reply::ok());
}

#[test]
fn a_deposed_coordinator_commits_no_write_based_on_stale_rows() {
    check(3, &[Bug::DeposalIgnored], async |rig| {
        depose_unnoticed(rig).await;
        rig.say(0, "GETSET a newer").await != Reply::bulk("old")
    });
}

#[test]
fn a_deposed_coordinator_serves_no_stale_reads() {
    check(3, &[Bug::TermNotConfirmed], async |rig| {
        depose_unnoticed(rig).await;
        rig.say(0, "GET a").await != Reply::bulk("old")
    });
}

#[test]
fn a_forwarded_write_whose_reply_is_lost_is_done_once_and_answered() {
    check(5, &[Bug::RepliesForgotten], async |rig| {
        // Send from a non-owner, since an owner would have the reply stored locally.
        let owners = rig.world.owners(rig.world.config.partitions.of_key(b"n"));
        let sender = (0..5).find(|at| !owners.contains(at)).unwrap();
        assert_eq!(rig.say(sender, "SET n 0").await, Reply::ok());
        let is_first = AtomicBool::new(true);
        rig.network(move |_, request| match request {
            Request::Command(CommandRequest::Execute { .. } | CommandRequest::Batch { .. })
                if is_first.swap(false, Ordering::SeqCst) =>
            {
                Transit::Unanswered
            }
            _ => Transit::Delivered,
        });
        rig.say(sender, "INCR n").await == Reply::Int(1)
            && rig.say(2, "GET n").await == Reply::bulk("1")
    });
}

async fn arrives_after_its_repetition(rig: &Rig) -> bool {
    let delayed = Arc::new(Mutex::new(None));
    let kept = delayed.clone();
    rig.network(move |_, request| match (request, &mut *kept.lock()) {
        (
            Request::Command(CommandRequest::Execute { .. } | CommandRequest::Batch { .. }),
            kept @ None,
        ) => {
            *kept = Some(request.clone());
            Transit::Failed
        }
        _ => Transit::Delivered,
    });
    assert_eq!(rig.say(1, "INCR n").await, Reply::Int(1));
    let (request, sender) = (
        delayed.lock().clone().unwrap(),
        rig.world.node(1).unwrap().0,
    );
    sender
        .executor
        .env()
        .call(rig.world.id(0), &request)
        .await
        .unwrap();
    rig.say(2, "GET n").await == Reply::bulk("1")
}

#[test]
fn the_first_attempt_of_a_write_is_refused_if_it_arrives_after_the_retry() {
    check(
        3,
        &[Bug::AttemptNotSuperseded, Bug::AttemptUnderAnyTerm],
        arrives_after_its_repetition,
    );
}

#[test]
fn the_first_attempt_of_a_write_is_refused_after_the_retry_even_if_w_equals_n() {
    check(3, &[Bug::AttemptUnderAnyTerm], async |rig| {
        (0..3).for_each(|at| {
            rig.world
                .node(at)
                .unwrap()
                .0
                .executor
                .quorums()
                .set_r_and_w(2, 3, &[])
        });
        arrives_after_its_repetition(rig).await
    });
}

#[test]
fn a_multi_key_write_aborts_if_its_node_dies_after_preparing_one_part() {
    check(
        5,
        &[Bug::IntentNamesNoOtherParts, Bug::RejectedIsChosen],
        async |rig| {
            let (a, b) = rig.keys_apart().await;
            rig.disturb(Transit::Swallowed, is_prepare);
            rig.kill_during(&format!("MSET {a} new {b} new")).await;
            rig.heal().await;
            rig.both_are(1, (&a, &b), "old").await
        },
    );
}

#[test]
fn a_multi_key_write_completes_if_its_node_dies_after_applying_one_part() {
    check(5, &[Bug::SilentRunnerMeansAbort], async |rig| {
        let (a, b) = rig.keys_apart().await;
        rig.disturb(Transit::Swallowed, |_, it| {
            matches!(
                it,
                StepRequest::Participate {
                    action: Action::Commit { .. },
                    ..
                }
            )
        });
        rig.kill_after(&format!("MSET {a} new {b} new")).await;
        rig.heal().await;
        rig.both_are(1, (&a, &b), "new").await
    });
}

#[test]
fn concurrent_large_commands_do_not_make_a_wait_for_an_in_doubt_commit_endless() {
    // Only a strict database keeps the keys of such a step locked.
    let mut strict = config(8, 3, 32);
    strict.options.strict = StrictDatabases::All;
    check_in(strict, &[], async |rig| {
        let world = &rig.world;
        let partition = |key: &String| world.config.partitions.of_key(key.as_bytes());
        let a = coordinated_by(world, 0).next().unwrap();
        let lost = world.owners(partition(&a));
        let mut keys = (1..6).filter(|at| !lost.contains(at)).flat_map(|at| {
            let survives = |key: &String| {
                world
                    .owners(partition(key))
                    .iter()
                    .filter(|it| lost.contains(it))
                    .count()
                    < 2
            };
            coordinated_by(world, at)
                .take(50)
                .find(survives)
                .map(|key| (at, key))
        });
        let ((_, c), (at, b)) = (keys.next().unwrap(), keys.next().unwrap());
        assert_eq!(
            rig.say(0, &format!("MSET {a} old {b} old")).await,
            Reply::ok()
        );
        rig.disturb(Transit::Swallowed, |_, it| {
            matches!(
                it,
                StepRequest::Participate {
                    action: Action::Commit { .. },
                    ..
                }
            )
        });
        rig.kill_after(&format!("MSET {a} new {b} new")).await;
        for owner in lost.iter().filter(|it| **it != 0) {
            world.crash(*owner, Crash::Kill);
        }
        rig.heal().await;

        let region = Region {
            db: Db(1),
            partition: partition(&a),
        };
        let _large = world
            .node(at)
            .unwrap()
            .0
            .executor
            .progress_tracker()
            .begin(region);
        // Two of the transactions contend for the lock on `c` before they wait for `b`.
        let both = [format!("SET {b} 1"), format!("SET {c} 1")];
        let steps = join_all([&both[..1], &both, &both].map(|it| exec(world, at, it)));
        for outcome in timeout(LONG * 6, steps)
            .await
            .expect("a step waits forever")
        {
            assert!(!outcome.unwrap().may_be_done());
        }
        rig.say(at, &format!("EXISTS {c}")).await == Reply::Int(0)
    });
}

/// Each try at the lock on all keys stops the other clients, so the tries must leave them time.
#[test]
fn a_listing_backs_off_while_a_step_is_in_doubt() {
    check(5, &[], async |rig| {
        let (a, b) = rig.keys_apart().await;
        let tries = Arc::new(AtomicU32::new(0));
        let counted = tries.clone();
        rig.disturb(Transit::Swallowed, move |to, it| match it {
            StepRequest::Participate { action, .. } => {
                let is_try = to == 2 && matches!(action, Action::TakeOver { .. });
                counted.fetch_add(is_try.into(), Ordering::SeqCst);
                matches!(action, Action::Commit { .. })
            }
            it => is_conclude(it) || matches!(it, StepRequest::Judge { .. }),
        });
        rig.kill_after(&format!("MSET {a} new {b} new")).await;
        sleep(LONG).await;
        let began = Instant::now();
        assert!(rig.say(1, "DBSIZE").await.is_error());
        let pause = began.elapsed() / tries.load(Ordering::SeqCst);
        assert!(pause > Duration::from_millis(20), "{pause:?}");
        rig.heal().await;
        rig.say(1, "DBSIZE").await == Reply::Int(4)
    });
}

/// Increments two keys in a step that commits, and kills the only two nodes that could tell. Returns the keys, the second one's
/// coordinator, and the dead nodes.
async fn increments_in_doubt(rig: &Rig, b_exists: bool) -> ([String; 2], usize, Vec<usize>) {
    let world = &rig.world;
    let owners = |key: &String| world.owners(world.config.partitions.of_key(key.as_bytes()));
    let a = coordinated_by(world, 0).next().unwrap();
    let dead = owners(&a)[..2].to_vec();
    let survives = |key: &String| owners(key).iter().filter(|at| dead.contains(at)).count() < 2;
    let mut others = (1..5).filter(|at| !dead.contains(at));
    let (at, b) = others
        .find_map(|at| Some((at, coordinated_by(world, at).take(50).find(survives)?)))
        .unwrap();
    assert_eq!(rig.say(0, &format!("EXISTS {a} {b}")).await, Reply::Int(0));
    if b_exists {
        assert_eq!(rig.say(0, &format!("INCR {b}")).await, Reply::Int(1));
        sleep(MOMENT).await;
    }
    rig.disturb(Transit::Swallowed, |_, it| {
        let is_commit = |action: &Action| matches!(action, Action::Commit { .. });
        matches!(it, StepRequest::Participate { action, .. } if is_commit(action))
            || is_conclude(it)
    });
    let both = [format!("INCR {a}"), format!("INCR {b}")];
    assert!(exec(world, 0, &both).await.unwrap().may_be_done());
    sleep(MOMENT).await;
    dead.iter().for_each(|at| world.crash(*at, Crash::Kill));
    rig.network(|_, _| Transit::Delivered);
    ([a, b], at, dead)
}

#[test]
fn a_deletion_beside_a_step_in_doubt_keeps_only_that_steps_increment() {
    for further_keys in ["", " 1 2 3 4 5 6"] {
        check_in(config(5, 3, 32).sloppy(), &[], async |rig| {
            let ([_, b], at, dead) = increments_in_doubt(rig, true).await;
            sleep(LONG).await;
            assert_eq!(
                rig.say(at, &format!("DEL {b}{further_keys}")).await,
                Reply::Int(1)
            );
            dead.iter().for_each(|at| rig.world.start(*at));
            sleep(LONG).await;
            rig.say(at, &format!("GET {b}")).await == Reply::bulk("1")
        });
    }
}

#[test]
fn by_default_no_command_decides_on_a_key_of_a_step_in_doubt() {
    check(5, &[], async |rig| {
        let ([_, b], at, dead) = increments_in_doubt(rig, false).await;
        sleep(LONG).await;
        for line in [format!("INCR {b}"), format!("MSETNX 1 x 2 x 3 x {b} x")] {
            assert!(rig.say(at, &line).await.is_error(), "{line}");
        }
        assert_eq!(rig.say(at, &format!("SET {b} 10")).await, Reply::ok());
        dead.iter().for_each(|at| rig.world.start(*at));
        sleep(LONG).await;
        rig.say(at, &format!("INCR {b}")).await == Reply::Int(12)
    });
}

#[test]
fn a_step_in_doubt_releases_its_sloppy_keys_and_is_merged_whole_later() {
    check_in(config(5, 3, 32).sloppy(), &[], async |rig| {
        let (world, ([a, b], at, dead)) = (&rig.world, increments_in_doubt(rig, false).await);
        let (line, takeover) = (format!("INCRBY {b} 10"), Duration::from_secs(3));
        assert_eq!(
            timeout(takeover, rig.say(at, &line)).await,
            Ok(Reply::Int(10))
        );
        let strictly = Asking {
            db: Db(0),
            quorum: STRICT,
            wrote: None,
        };
        let read = ask_as(world, at, strictly, &[b"GET", b.as_bytes()]).await;
        assert!(read.reply.is_error(), "{:?}", read.reply);
        dead.iter().for_each(|at| world.start(*at));
        sleep(LONG).await;
        rig.say(at, &format!("MGET {a} {b}")).await == Reply::array(["1", "11"].map(Reply::bulk))
    });
}

#[test]
fn a_multi_key_write_aborts_everywhere_if_one_coordinator_cannot_prepare() {
    check(5, &[Bug::AbortIsApplied], async |rig| {
        let (a, b) = rig.keys_apart().await;
        rig.disturb(Transit::Swallowed, is_prepare);
        let reply = rig.say(0, &format!("MSET {a} new {b} new")).await;
        assert!(
            matches!(&reply, Reply::Error(text) if text.starts_with(b"NOREPLICAS")),
            "{reply:?}"
        );
        rig.heal().await;
        rig.both_are(1, (&a, &b), "old").await
    });
}

#[test]
fn exactly_one_of_two_concurrent_msetnx_on_a_shared_remote_key_succeeds() {
    check(5, &[Bug::WritersShareLocks], async |rig| {
        let [a, b, c] = [0, 1, 2].map(|at| coordinated_by(&rig.world, at).next().unwrap());
        assert_eq!(
            rig.say(0, &format!("EXISTS {a} {b} {c}")).await,
            Reply::Int(0)
        );
        rig.heal().await;
        let (one, other) = (format!("MSETNX {a} 1 {c} 1"), format!("MSETNX {b} 2 {c} 2"));
        let replies = join(rig.say(0, &one), rig.say(1, &other)).await;
        matches!(
            replies,
            (Reply::Int(0), Reply::Int(1)) | (Reply::Int(1), Reply::Int(0))
        )
    });
}

/// List rows are keyed by dot, so each new reservation of dots makes the command read rows that it has not fetched yet.
#[test]
fn lmove_across_coordinators_is_not_starved_by_other_writes() {
    check(5, &[], async |rig| {
        let (a, b) = rig.keys_apart().await;
        let (from, to, busy) = (
            format!("{{{a}}}list"),
            format!("{{{b}}}list"),
            format!("INCR {{{b}}}n"),
        );
        rig.say(0, &format!("RPUSH {from} moved")).await;
        rig.say(0, &format!("RPUSH {to}{}", " x".repeat(100))).await;
        let writing = async {
            for _ in 0..500 {
                rig.say(0, &busy).await;
            }
        };
        let moving = format!("LMOVE {from} {to} LEFT RIGHT");
        tokio::select! {
            biased;
            () = writing => false,
            moved = rig.say(0, &moving) => moved == Reply::bulk("moved"),
        }
    });
}

/// Cuts off nodes 0 and 1, and returns a key of each that the other does not own. See rule 20 (sloppy parts).
async fn keys_of_a_minority(world: &World) -> [String; 2] {
    let [a, b] = [0, 1].map(|at| {
        let owners = |key: &String| world.owners(world.config.partitions.of_key(key.as_bytes()));
        keys_of(world, at)
            .find(|key| !owners(key).contains(&(1 - at)))
            .unwrap()
    });
    cut_off_two(world).await;
    [a, b]
}

#[test]
fn a_sloppy_quorum_mset_is_not_applied_until_its_intent_is_replicated() {
    check(5, &[], async |rig| {
        let [a, b] = keys_of_a_minority(&rig.world).await;
        rig.disturb(Transit::Failed, |_, it| {
            is_accept(it) || matches!(it, StepRequest::Deliver { .. })
        });
        assert!(
            rig.say(0, &format!("MSET {a} new {b} new"))
                .await
                .is_error()
        );
        sleep(LONG).await;
        rig.say(1, &format!("EXISTS {a} {b}")).await == Reply::Int(0)
    });
}

#[test]
fn a_sloppy_quorum_mset_completes_if_its_node_dies_after_applying_one_key() {
    check(5, &[Bug::IntentNotStored], async |rig| {
        let world = &rig.world;
        let [a, b] = keys_of_a_minority(world).await;
        rig.disturb(Transit::Swallowed, |_, it| {
            matches!(it, StepRequest::Deliver { .. })
        });
        rig.kill_during(&format!("MSET {a} new {b} new")).await;
        for other in 2..5 {
            world.set_cut(1, other, None);
            world.set_cut(other, 1, None);
        }
        rig.heal().await;
        sleep(LONG).await;
        rig.both_are(2, (&a, &b), "new").await
    });
}

#[test]
fn a_failed_mset_changes_no_key_even_if_one_key_used_a_sloppy_quorum() {
    check(5, &[Bug::IntentNamesNoOtherParts], async |rig| {
        let world = &rig.world;
        // Among nodes 2 to 4, key `a` has only one owner and key `b` has a majority.
        let owners = |key: &String| world.owners(world.config.partitions.of_key(key.as_bytes()));
        let a = keys_of(world, 2)
            .find(|key| owners(key).iter().all(|at| *at <= 2))
            .unwrap();
        let b = keys_of(world, 3)
            .find(|key| owners(key).contains(&4) && !owners(key).contains(&2))
            .unwrap();
        cut_off_two(world).await;
        assert_eq!(
            rig.say(2, &format!("MSET {a} old {b} old")).await,
            Reply::ok()
        );
        rig.disturb(Transit::Swallowed, is_prepare);
        assert!(
            rig.say(2, &format!("MSET {a} new {b} new"))
                .await
                .is_error()
        );
        rig.heal().await;
        rig.both_are(2, (&a, &b), "old").await
    });
}

/// The forwarding node can learn that a write has committed before the coordinator, which still waits for its replicas.
#[test]
fn a_lease_holder_delays_reads_of_an_acknowledged_write_that_it_has_not_applied() {
    check(3, &[], async |rig| {
        let intercept = |_, request: Request, send: &dyn Fn(&Request) -> PendingCall| match &request
        {
            Request::Step(step) if is_accept(step) => pending().boxed(),
            Request::Command(_) => timeout(MOMENT / 5, send(&request))
                .map(|answer| answer.unwrap_or(Err(CallError::NoAnswer)))
                .boxed(),
            _ => send(&request),
        };
        *rig.world.net.interceptor.lock() = Some(Arc::new(intercept));
        let holder = rig.world.node(0).unwrap().0;
        let region = Region {
            db: Db(0),
            partition: rig.world.config.partitions.of_key(b"a"),
        };
        let before = holder.replica().clock(region);
        assert_eq!(rig.say(1, "SET {a}2 new").await, Reply::ok());
        while !holder.executor.leases().has_lease_quorum(region) {
            assert_eq!(rig.say(0, "GET a").await, Reply::bulk("old"));
            sleep(MOMENT / 100).await;
        }
        assert_eq!(
            holder.replica().clock(region),
            before,
            "the write is already applied"
        );
        let reads = ["GET {a}2", "EXISTS {a}2 b", "KEYS *2", "DBSIZE"].map(|it| rig.say(0, it));
        join_all(reads).await
            == [
                Reply::bulk("new"),
                Reply::Int(2),
                Reply::array([Reply::bulk("{a}2")]),
                Reply::Int(3),
            ]
    });
}
