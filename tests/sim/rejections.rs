//! A write with a W above a majority is refused or repeated only if its first attempt stays without effect after W − 1 owners have lost
//! their disks. See rule 18 (fences).

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{FutureExt, join};
use redynamo::base::id::Db;
use redynamo::config::StrictDatabases;
use redynamo::node::{Failover, LayoutRequest};
use redynamo::peer::{Request, StepRequest};
use redynamo::resp::Reply;
use simulator::clients::ask;
use simulator::history::Outcome;
use simulator::net::{Cut, PendingCall};
use simulator::world::Crash;
use simulator::{SimConfig, World};
use tokio::time::sleep;

use super::scenarios::{config, coordinated_by, send, started};
use super::simulate;

const MOMENT: Duration = Duration::from_millis(100);
const LONG: Duration = Duration::from_secs(30);

/// Starts a cluster whose writes wait for all owners.
async fn waiting_for_all(nodes: usize, replicas: u8) -> Arc<World> {
    let mut config = SimConfig {
        spread: false,
        ..config(nodes, replicas, 32)
    };
    config.options.write_quorum = replicas;
    config.options.strict = StrictDatabases::All;
    started(config, 1).await
}

fn owners_of(world: &World, key: &str) -> Vec<usize> {
    world.owners(world.config.partitions.of_key(key.as_bytes()))
}

/// Lets the intents and fences of `coordinator` reach only `holder`, also in a takeover.
fn deliver_intents_only_to(world: &World, coordinator: usize, holder: usize) {
    let (coordinator, holder) = (world.id(coordinator), world.id(holder));
    let intercept = move |(from, to), request: Request, send: &dyn Fn(&Request) -> PendingCall| {
        let is_intent = matches!(&request, Request::Step(it)
            if matches!(**it, StepRequest::Accept { .. } | StepRequest::AcceptNumbered { .. } | StepRequest::Fence { .. }));
        let is_gather =
            matches!(&request, Request::Step(it) if matches!(**it, StepRequest::Gather { .. }));
        if is_intent && from == coordinator && to != holder || is_gather && to == coordinator {
            return pending().boxed();
        }
        send(&request)
    };
    *world.net.interceptor.lock() = Some(Arc::new(intercept));
}

/// Sends `at` a write of `key` that only `holder` and the key's coordinator, node 0, store. `holder` is then cut off, and node 0
/// replaced. The write must be neither refused nor repeated, because it takes effect if all other owners lose their disks.
async fn assert_stays_unknown(world: &World, (at, holder): (usize, usize), key: &str, words: &str) {
    assert_eq!(send(world, 0, &format!("SET {key} old")).await, Reply::ok());
    deliver_intents_only_to(world, 0, holder);
    let words = Vec::from_iter(words.split(' ').map(str::as_bytes));
    let cut_off = async {
        sleep(MOMENT).await;
        for other in (0..world.len()).filter(|it| *it != holder) {
            world.set_cut(holder, other, Some(Cut::Swallow));
            world.set_cut(other, holder, Some(Cut::Swallow));
        }
        let gossip = &world.node(2).unwrap().0.gossip;
        gossip.fail_over(Failover::From(world.id(0))).unwrap();
    };
    let (result, ()) = join(ask(world, at, Db(0), &words), cut_off).await;
    assert_eq!(result.outcome, Outcome::Unknown, "{result:?}");
    let value = send(world, 2, &format!("GET {key}")).await;
    assert_eq!(value, Reply::bulk("old"), "the write was repeated");
}

/// Wipes and removes all owners of `key` but `holder`, and returns its value.
async fn value_after_losses(world: &World, holder: usize, key: &str) -> Reply {
    let lost = Vec::from_iter(owners_of(world, key).into_iter().filter(|it| *it != holder));
    lost.iter().for_each(|it| world.crash(*it, Crash::Wipe));
    *world.net.interceptor.lock() = None;
    world.net.heal_all();
    sleep(LONG).await;
    for gone in lost {
        let removal = LayoutRequest::Remove(world.id(gone));
        let layout = &world.node(holder).unwrap().0.layout;
        layout.stage_edit(&removal, true).unwrap();
    }
    sleep(LONG).await;
    send(world, holder, &format!("GET {key}")).await
}

#[test]
fn a_forwarded_write_is_unknown_while_its_cut_off_coordinator_has_it() {
    simulate(async {
        let world = waiting_for_all(3, 3).await;
        assert_stays_unknown(&world, (1, 0), "a", "SET a new").await;
        assert_eq!(value_after_losses(&world, 0, "a").await, Reply::bulk("new"));
        world.end();
    });
}

#[test]
fn a_write_is_unknown_to_its_coordinator_while_a_cut_off_owner_has_it() {
    simulate(async {
        let world = waiting_for_all(5, 5).await;
        assert_stays_unknown(&world, (0, 1), "a", "SET a new").await;
        assert_eq!(value_after_losses(&world, 1, "a").await, Reply::bulk("new"));
        world.end();
    });
}

#[test]
fn a_step_across_coordinators_is_unknown_while_a_cut_off_participant_has_it() {
    simulate(async {
        let world = waiting_for_all(5, 3).await;
        let key = coordinated_by(&world, 0).next().unwrap();
        let owners = owners_of(&world, &key);
        let runner = (0..5).find(|it| !owners.contains(it)).unwrap();
        let other = coordinated_by(&world, runner).next().unwrap();
        let words = format!("MSET {other} new {key} new");
        assert_stays_unknown(&world, (runner, 0), &key, &words).await;
        world.end();
    });
}
