//! The outcome of a forwarded command is sent explicitly, not inferred from the text of its reply.

use std::sync::Arc;
use std::time::Duration;

use redynamo::base::id::Db;
use redynamo::commands::core::outcome::{CommandOutcome, Obstacle};
use redynamo::commands::core::session::Quorum;
use redynamo::commands::resolve;
use redynamo::executor::scripts::script;
use redynamo::lua::Program;
use redynamo::peer::{CommandRequest, Request, Response};
use redynamo::replication::Task;
use redynamo::resp::{Arguments, Reply};
use simulator::world::Crash;
use tokio::time::sleep;

use super::scenarios::{config, coordinated_by, send, started};
use super::simulate;

/// The script's error imitates a coordinator timeout, which must not cause the write to be resent.
#[test]
fn a_script_error_is_not_mistaken_for_a_coordinator_timeout() {
    const OWN: &str = "UNKNOWN it may or may not have been done: the coordinator did not answer";
    simulate(async {
        let world = started(config(3, 3, 8), 1).await;
        let keys = [coordinated_by(&world, 2).next().unwrap().into()];
        let text = "redis.call('INCR', KEYS[1]) return redis.error_reply(ARGV[1])";
        let program = Arc::new(Program::new(text.into()).unwrap()).into();
        let quorum = Quorum::default();
        let given = (&keys[..], &[OWN.into()][..]);
        let task = script::build_eval_task(Db(0), quorum, &program, false, None, &keys[0], given);
        let finished = world.node(0).unwrap().0.executor.run(task).await;
        assert_eq!(finished.reply, Reply::error(OWN));
        assert_eq!(finished.outcome, CommandOutcome::Done);
        assert!(
            finished.wrote.last().is_some(),
            "WAIT must know of the write"
        );
        world.end();
    });
}

#[test]
fn sort_by_fails_on_an_unreachable_weight_key_but_ignores_one_of_the_wrong_type() {
    simulate(async {
        let world = started(config(3, 1, 8), 1).await;
        let mut here = coordinated_by(&world, 0);
        let (list, set) = (here.next().unwrap(), here.next().unwrap());
        let far = coordinated_by(&world, 2).next().unwrap();
        send(&world, 0, &format!("RPUSH {list} {far} {set}")).await;
        send(&world, 0, &format!("SET {far} 1")).await;
        send(&world, 0, &format!("SADD {set} x")).await;
        let sort = format!("DYNAMO.WITH STRICT SORT {list} BY *");
        let sorted = Reply::array([set, far].map(Reply::bulk));
        assert_eq!(send(&world, 0, &sort).await, sorted);
        world.crash(2, Crash::Kill);
        sleep(Duration::from_secs(10)).await;
        let reply = send(&world, 0, &sort).await;
        assert!(
            matches!(&reply, Reply::Error(text) if text.starts_with(b"NOREPLICAS not done")),
            "{reply:?}"
        );
        world.end();
    });
}

#[test]
fn a_forwarded_commands_reply_has_an_outcome_code() {
    simulate(async {
        let world = started(config(3, 3, 8), 1).await;
        let node = world.node(0).unwrap().0;
        let key = coordinated_by(&world, 0).next().unwrap();
        let execute = || {
            Request::Command(CommandRequest::Execute {
                step: Default::default(),
                turn: None,
                hops: 2,
                db: Db(0),
                quorum: Quorum::default(),
                args: vec!["XPENDING".into(), key.clone().into(), "group".into()],
                until_ms: None,
            })
        };
        let no_group = CommandOutcome::NotDone(Obstacle::NoGroup);
        let typed = node.answer_peer_request(world.id(1), execute()).await;
        assert!(
            matches!(typed, Response::Finished { outcome, .. } if outcome == no_group),
            "{typed:?}"
        );
        world.end();
    });
}

/// Restarted owners no longer know which writes they have stored, and no wait changes that.
#[test]
fn a_write_that_no_majority_can_recall_ends_as_unknown_while_large_work_goes_on() {
    simulate(async {
        let world = started(config(3, 3, 8), 1).await;
        let key = coordinated_by(&world, 1).next().unwrap();
        assert_eq!(send(&world, 0, &format!("INCR {key}")).await, Reply::Int(1));
        let executor = world.node(0).unwrap().0.executor.clone();
        let elsewhere = executor.region_of(Db(1), b"large");
        let args: Arguments = ["INCR".into(), key.into()].into_iter().collect();
        let task = Task::new(resolve(&args).unwrap(), args, Db(0), Quorum::default());
        world.set_paused(1, true);
        let faults = async {
            sleep(Duration::from_millis(100)).await;
            for at in [1, 2] {
                world.crash(at, Crash::Kill);
                world.start(at);
            }
            for _ in 0..600 {
                executor.progress_tracker().record_local_progress(elsewhere);
                sleep(Duration::from_millis(100)).await;
            }
        };
        let outcome = tokio::select! {
            biased;
            finished = executor.run(task) => finished.outcome,
            () = faults => panic!("the write has no reply after a minute"),
        };
        assert!(matches!(outcome, CommandOutcome::Unknown(_)), "{outcome:?}");
        world.end();
    });
}
