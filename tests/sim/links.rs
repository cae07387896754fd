//! Failures of individual network links, and messages that they delay.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use redynamo::base::id::{Db, Partition};
use redynamo::config::StrictDatabases;
use redynamo::resp::Reply;
use redynamo::resp::parts::{field, items};
use simulator::clients::ask;
use simulator::net::Cut;
use simulator::{Plant, SimConfig, World, check};
use tokio::time::sleep;

use super::ranked::{self, Cluster};
use super::scenarios::{config, started_with, unfenced};
use super::simulate;

const LONG: Duration = Duration::from_secs(60);
/// The database with strict quorums, in which only owners count.
const STRICT: Db = Db(1);

async fn say(world: &World, at: usize, words: &str) -> Reply {
    let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
    ask(world, at, STRICT, &args).await.reply
}

fn is_unknown(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if text.starts_with(b"UNKNOWN"))
}

/// Starts the owners of one partition with a strict database, and returns their indexes in preference order.
async fn start(mut config: SimConfig, seed: u64, plant: Option<Plant>) -> (Arc<World>, Vec<usize>) {
    config.options.strict = StrictDatabases::These(vec![1]);
    let world = started_with(config, seed, plant).await;
    let owners = world.owners(Partition(0));
    (world, owners)
}

/// Runs pairs of concurrent increments through different nodes under various link failures. No value may be returned twice.
#[test]
fn a_key_has_one_coordinator_although_one_link_of_three_is_broken() {
    for (seed, ways) in (0..).zip([
        &[(0, 1), (1, 0)][..],
        &[(0, 1)],
        &[(1, 0)],
        &[(0, 2), (2, 0)],
        &[(1, 2), (2, 1)],
    ]) {
        for cut in [Cut::Swallow, Cut::Stall] {
            simulate(async {
                let (world, owners) = start(config(3, 3, 1), seed, None).await;
                ways.iter()
                    .for_each(|(from, to)| world.set_cut(owners[*from], owners[*to], Some(cut)));
                let mut given = BTreeSet::new();
                let mut done = 0;
                for round in 0..400 {
                    let (one, other) = tokio::join!(
                        say(&world, owners[round % 3], "INCR n"),
                        say(&world, owners[(round + 1) % 3], "INCR n")
                    );
                    for reply in [one, other] {
                        assert!(!is_unknown(&reply), "{ways:?} {cut:?}: {reply:?}");
                        if let Reply::Int(number) = reply {
                            assert!(given.insert(number), "{number} was given twice");
                            done += 1;
                        }
                    }
                    sleep(Duration::from_millis(50)).await;
                }
                assert!(done > 700, "{ways:?} {cut:?}: {done} of 800 done");
                world.calm();
                assert!(world.settled(LONG).await);
                world.end();
            });
        }
    }
}

/// Both ends of a broken link act as coordinator until they learn from the third node that the other is alive.
#[test]
fn sequential_unfenced_sets_across_a_broken_link_create_siblings_only_with_an_injected_bug() {
    let is_replaced = |plant| {
        simulate(async {
            let config = SimConfig {
                unbatched: true,
                ..unfenced(4, 4, 1)
            };
            let (world, owners) = start(config, 1, plant).await;
            let [first, second, third, _] = owners[..] else {
                panic!("four owners")
            };
            assert_eq!(say(&world, first, "SET k 1").await, Reply::ok());
            world.set_cut(first, second, Some(Cut::Refuse));
            world.set_cut(second, first, Some(Cut::Refuse));
            while say(&world, second, "SET k 2").await != Reply::ok() {
                sleep(Duration::from_millis(10)).await;
            }
            assert_eq!(say(&world, first, "SET k 3").await, Reply::ok());
            let siblings = say(&world, third, "DYNAMO.GET k").await;
            world.end();
            items(field(&siblings, "siblings")).len() == 1
        })
    };
    assert_eq!(
        [
            is_replaced(None),
            is_replaced(Some(Plant::DeposedNotReceived))
        ],
        [true, false]
    );
}

/// The deposed coordinator's clock is ahead, so GET would return its value if that survived as a sibling.
#[test]
fn a_new_coordinators_write_overrides_an_unacknowledged_write_of_the_old_one() {
    for seed in 0..8 {
        simulate(async {
            let (world, owners) = start(config(3, 3, 1), seed, None).await;
            let [deposed, later, other] = owners[..] else {
                panic!("three owners")
            };
            world.set_clock(deposed, 150);
            assert_eq!(say(&world, deposed, "APPEND a one;").await, Reply::Int(4));
            for at in [later, other] {
                world.set_cut(deposed, at, Some(Cut::Stall));
                world.set_cut(at, deposed, Some(Cut::Stall));
            }
            assert!(is_unknown(&say(&world, deposed, "APPEND a lost;").await));
            while say(&world, later, "APPEND a two;").await != Reply::Int(8) {
                sleep(Duration::from_millis(100)).await;
            }
            world.calm();
            assert!(world.settled(LONG).await);
            // The stale value must disappear without any further write.
            sleep(Duration::from_secs(3)).await;
            let alone = say(&world, later, "DYNAMO.GET a").await;
            for at in owners {
                assert_eq!(
                    say(&world, at, "GET a").await,
                    Reply::Bulk("one;two;".into()),
                    "seed {seed}: {alone:?}"
                );
            }
            world.end();
        });
    }
}

#[test]
fn a_timed_out_unfenced_write_is_not_applied_after_the_network_heals() {
    assert_eq!(done_late(None), 0);
    assert!(
        done_late(Some(Plant::CommandsWithoutEnd)) > 0,
        "what waited is done over what was acknowledged since"
    );
}

/// Counts the runs in which a timed-out write arrives a minute late and overwrites an acknowledged one.
fn done_late(plant: Option<Plant>) -> usize {
    let mut late = 0;
    for seed in 0..5 {
        simulate(async {
            let (world, owners) = start(unfenced(4, 4, 1), seed, plant).await;
            assert_eq!(say(&world, owners[1], "SET k old").await, Reply::ok());
            // Delay the coordinator's messages by a minute, by pausing it or stalling its links.
            let sleeps = seed % 2 == 0;
            for other in owners[1..].iter().filter(|_| !sleeps) {
                world.set_cut(owners[0], *other, Some(Cut::Stall));
                world.set_cut(*other, owners[0], Some(Cut::Stall));
            }
            world.set_paused(owners[0], sleeps);
            let given_up = [
                say(&world, owners[1], "SET k late").await,
                say(&world, owners[2], "SET k later").await,
            ];
            assert!(given_up.iter().any(is_unknown), "{given_up:?}");
            let mut told = Reply::Nil;
            while told != Reply::ok() {
                told = say(&world, owners[1], "SET k new").await;
            }
            sleep(Duration::from_secs(60)).await;
            world.calm();
            assert!(world.settled(LONG).await);
            sleep(Duration::from_secs(10)).await;
            check::converged(&world).unwrap();
            late += usize::from(say(&world, 0, "GET k").await != Reply::bulk("new"));
            world.end();
        });
    }
    late
}

/// An increment that is retried after its coordinator was deposed must not return the same value as a later one.
#[test]
fn strict_increments_return_unique_values_while_coordinators_change() {
    for (seed, words) in (0..20).zip(["INCR n", "HINCRBY h f 1"].into_iter().cycle()) {
        simulate(async {
            let mut config = config(3, 3, 1);
            config.faults.weather.delay_ms = 20;
            let cluster = &Cluster::of(config, seed).await;
            let clients = futures_util::future::join_all((0..9).map(|client| async move {
                let mut numbers = Vec::new();
                for _ in 0..150 {
                    if let Reply::Int(number) = cluster.ask(client % 3, ranked::STRICT, words).await
                    {
                        numbers.push(number);
                    }
                    sleep(Duration::from_millis(10)).await;
                }
                numbers
            }));
            let cuts = async {
                for cut in [Some(Cut::Refuse), None].into_iter().cycle().take(20) {
                    cluster.part(0, 1, cut);
                    sleep(Duration::from_millis(150)).await;
                }
            };
            let mut numbers = tokio::join!(clients, cuts).0.concat();
            numbers.sort_unstable();
            assert!(numbers.len() > 300, "{words}, seed {seed}: {numbers:?}");
            assert_eq!(
                numbers.windows(2).find(|pair| pair[0] == pair[1]),
                None,
                "{words}, seed {seed}"
            );
            cluster.world.end();
        });
    }
}
