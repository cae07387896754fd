//! Responses to a node of version 0.2.0 that runs a script command by command.

use std::sync::{Arc, Mutex};

use redynamo::base::codec::Reader;
use redynamo::base::id::Db;
use redynamo::commands::core::outcome::{CommandOutcome, Uncertainty};
use redynamo::commands::core::session::Quorum;
use redynamo::peer::{
    CommandRequest, DeltaRequest, FailoverLog, FailoverUpdate, IdempotencyId, Request, Response,
};
use redynamo::resp::Reply;
use redynamo::sim::net::PendingCall;

use super::scenarios::{coordinated_by, send, started, unfenced};
use super::simulate;

fn increment(key: &str, again: bool) -> Request {
    Request::Command(CommandRequest::Execute {
        step: Default::default(),
        hops: 1,
        db: Db(0),
        quorum: Quorum::default(),
        args: vec!["INCR".into(), key.to_owned().into()],
        idempotency_id: Some(IdempotencyId { number: 7, again }),
        until_ms: None,
    })
}

fn is_unknown(reply: &Reply) -> bool {
    CommandOutcome::of_released(reply) == CommandOutcome::Unknown(Uncertainty::Unconfirmed)
}

#[test]
fn a_resent_unfenced_write_reports_an_unknown_outcome_and_is_not_applied_again() {
    simulate(async {
        let world = started(unfenced(3, 3, 8), 1).await;
        let key = coordinated_by(&world, 0).next().unwrap();
        let ask = |at, request| {
            world
                .node(at)
                .unwrap()
                .0
                .answer(world.id((at + 1) % 3), request)
        };
        ask(0, increment(&key, false)).await;
        for at in 0..3 {
            for request in [
                increment(&key, true),
                Request::Command(CommandRequest::IdempotencyId(7)),
            ] {
                let answer = ask(at, request).await;
                assert!(
                    matches!(&answer, Response::Reply { reply, .. } if is_unknown(reply)),
                    "{answer:?}"
                );
            }
        }
        assert_eq!(
            send(&world, 1, &format!("GET {key}")).await,
            Reply::bulk("1")
        );
        world.end();
    });
}

#[test]
fn a_script_that_an_older_peer_registers_for_failover_is_acknowledged_but_not_run() {
    simulate(async {
        let world = started(unfenced(2, 2, 8), 1).await;
        let node = world.node(0).unwrap().0;
        let ask = |update| {
            node.answer(
                world.id(1),
                Request::Command(CommandRequest::FailoverLog(update)),
            )
        };
        let log = FailoverLog {
            number: 7,
            db: Db(0),
            quorum: Quorum::default(),
            args: vec!["EVAL".into(), "return 1".into(), "0".into()],
            caller: None,
        };
        let made = ask(FailoverUpdate::Made(log, "".into())).await;
        assert!(matches!(made, Response::Done), "{made:?}");
        let runs = ask(FailoverUpdate::Runs(7)).await;
        assert!(
            matches!(
                runs,
                Response::Reply {
                    reply: Reply::Int(0),
                    ..
                }
            ),
            "{runs:?}"
        );
        world.end();
    });
}

/// Replicas of 0.2.0 would repeat a write whose id they have not seen.
#[test]
fn the_idempotency_id_of_a_twice_forwarded_write_reaches_its_replicas() {
    simulate(async {
        let world = started(unfenced(3, 3, 8), 1).await;
        let key = coordinated_by(&world, 0).next().unwrap();
        let tags = Arc::new(Mutex::new(Vec::new()));
        let seen = tags.clone();
        let intercept = move |_, request: Request, send: &dyn Fn(&Request) -> PendingCall| {
            let changes = match &request {
                Request::Delta(DeltaRequest::Changes(batch)) => batch.changes().collect(),
                other => vec![other.clone()],
            };
            let tags = changes.iter().filter_map(|it| it.delta()?.answered.clone());
            seen.lock().unwrap().extend(tags);
            send(&request)
        };
        *world.net.interceptor.lock() = Some(Arc::new(intercept));
        let node = world.node(1).unwrap().0;
        node.answer(world.id(2), increment(&key, false)).await;
        let tag = tags.lock().unwrap().pop().expect("no delta has a tag");
        assert_eq!(tag.idempotency_id, 7);
        assert!(is_unknown(
            &Reply::read(&mut Reader::new(tag.reply)).unwrap()
        ));
        world.end();
    });
}
