//! An owner may serve reads alone, as one of two with R = 1 or as the only one, but not past a step that it has not applied.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::FutureExt;
use redynamo::base::id::{Db, Region};
use redynamo::config::StrictDatabases;
use redynamo::peer::{Request, StepRequest};
use redynamo::resp::Reply;
use simulator::clients::ask;
use simulator::config::Second;
use simulator::net::PendingCall;
use simulator::world::Crash;
use tokio::time::sleep;

use super::scenarios::{config, started};
use super::simulate;

#[test]
fn a_coordinator_that_is_no_owner_does_not_read_past_the_intent_of_the_only_one() {
    simulate(async {
        let mut config = config(3, 3, 2);
        config.second = Some(Second {
            replicas: 2,
            read: 1,
            write: 2,
        });
        config.options.database_quorums = vec![(1, 1, 2)];
        config.options.strict = StrictDatabases::All;
        let world = started(config, 1).await;
        let (db, partition) = (Db(1), world.config.partitions.of_key(b"a"));
        let owners = world.owners_of(Region { db, partition });
        let say = async |at, words: &[&[u8]]| ask(&world, at, db, words).await.reply;
        assert_eq!(say(owners[0], &[b"SET", b"a", b"old"]).await, Reply::ok());
        sleep(Duration::from_secs(1)).await;
        let lose_outcomes =
            |_, request: Request, send: &dyn Fn(&Request) -> PendingCall| match &request {
                Request::Step(it) if matches!(**it, StepRequest::Conclude { .. }) => {
                    pending().boxed()
                }
                _ => send(&request),
            };
        *world.net.interceptor.lock() = Some(Arc::new(lose_outcomes));
        let write: [&[u8]; 5] = [b"MSET", b"a", b"new", b"{a}b", b"new"];
        assert_eq!(say(owners[0], &write).await, Reply::ok());
        owners.iter().for_each(|it| world.crash(*it, Crash::Kill));
        // It cannot catch up alone, so the third node coordinates.
        world.start(owners[1]);
        for _ in 0..20 {
            sleep(Duration::from_millis(250)).await;
            assert_ne!(say(owners[1], &[b"GET", b"a"]).await, Reply::bulk("old"));
            assert_ne!(say(owners[1], &[b"DBSIZE"]).await, Reply::Int(1));
        }
        world.start(owners[0]);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(say(owners[1], &[b"GET", b"a"]).await, Reply::bulk("new"));
        world.end();
    });
}

#[test]
fn the_only_owner_does_not_read_past_a_confirmed_write_that_its_disk_has_failed_to_apply() {
    for seed in 0..10 {
        simulate(async move {
            let world = started(config(2, 1, 1), seed).await;
            let (db, partition) = (Db(0), world.config.partitions.of_key(b"a"));
            let owner = world.owners_of(Region { db, partition })[0];
            let say = async |words: &[&[u8]]| ask(&world, owner, db, words).await.reply;
            assert_eq!(say(&[b"SET", b"a", b"old"]).await, Reply::ok());
            sleep(Duration::from_secs(1)).await;
            assert_eq!(say(&[b"SET", b"a", b"new"]).await, Reply::ok());
            world.break_disk(owner);
            for _ in 0..20 {
                assert_ne!(say(&[b"GET", b"a"]).await, Reply::bulk("old"));
                assert_ne!(
                    say(&[b"MGET", b"a"]).await,
                    Reply::array([Reply::bulk("old")])
                );
                sleep(Duration::from_millis(5)).await;
            }
            world.repair_disk(owner);
            sleep(Duration::from_secs(10)).await;
            assert_eq!(say(&[b"GET", b"a"]).await, Reply::bulk("new"));
            world.end();
        });
    }
}
