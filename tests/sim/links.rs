//! Failures of individual network links, and messages that they delay.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use redynamo::base::id::{ActorId, Db, Partition, Region};
use redynamo::causality::RowChange;
use redynamo::config::StrictDatabases;
use redynamo::model::{Delta, RowKey};
use redynamo::resp::Reply;
use redynamo::resp::parts::{field, items};
use simulator::clients::ask;
use simulator::net::Cut;
use simulator::{Plant, World, check};
use tokio::time::{Instant, sleep};

use super::ranked::{self, Cluster};
use super::scenarios::{config, started_with};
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

/// Starts three owners of one partition with a strict database, and returns their indexes in preference order.
async fn three(seed: u64, plant: Option<Plant>) -> (Arc<World>, Vec<usize>) {
    let mut config = super::scenarios::unfenced(3, 3, 1);
    config.options.strict = StrictDatabases::These(vec![1]);
    let world = started_with(config, seed, plant).await;
    let owners = world.owners(Partition(0));
    (world, owners)
}

#[test]
fn a_key_has_one_coordinator_although_one_link_of_three_is_broken() {
    let exact = count_beside(None);
    let two = count_beside(Some(Plant::OwnEyesOnly));
    assert!(exact.unknown < 40, "{exact:?}");
    assert!(
        two.waited > exact.waited.mul_f64(1.3),
        "two that depose each other take their time: {exact:?}, {two:?}"
    );
}

/// Statistics of a series of increments.
#[derive(Debug, Default)]
struct Counted {
    /// The number of increments that returned no value.
    unknown: usize,
    /// The total latency of all increments.
    waited: Duration,
}

/// Runs pairs of concurrent increments through different nodes under various link failures. No value may be returned twice.
fn count_beside(plant: Option<Plant>) -> Counted {
    let mut counted = Counted::default();
    for (seed, ways) in (0..).zip([
        &[(0, 1), (1, 0)][..],
        &[(0, 1)],
        &[(1, 0)],
        &[(0, 2), (2, 0)],
        &[(1, 2), (2, 1)],
    ]) {
        for cut in [Cut::Swallow, Cut::Stall] {
            simulate(async {
                let (world, owners) = three(seed, plant).await;
                ways.iter()
                    .for_each(|(from, to)| world.set_cut(owners[*from], owners[*to], Some(cut)));
                let mut given = BTreeSet::new();
                let mut done = 0;
                for round in 0..400 {
                    let began = Instant::now();
                    let (one, other) = tokio::join!(
                        say(&world, owners[round % 3], "INCR n"),
                        say(&world, owners[(round + 1) % 3], "INCR n")
                    );
                    counted.waited += began.elapsed();
                    for reply in [one, other] {
                        counted.unknown += usize::from(is_unknown(&reply));
                        if let Reply::Int(number) = reply {
                            assert!(given.insert(number), "{number} was given twice");
                            done += 1;
                        }
                    }
                    sleep(Duration::from_millis(50)).await;
                }
                assert!(
                    done > 700 || plant.is_some(),
                    "{ways:?} {cut:?}: {done} of 800 done"
                );
                world.calm();
                assert!(world.settled(LONG).await);
                world.end();
            });
        }
    }
    counted
}

/// Both ends of a broken link act as coordinator until they learn from the third node that the other is alive.
#[test]
fn sequential_sets_across_a_broken_link_create_siblings_only_with_an_injected_bug() {
    let is_replaced = |plant| {
        simulate(async {
            let (world, owners) = three(1, plant).await;
            let [first, second, third] = owners[..] else {
                panic!("three owners")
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
            let (world, owners) = three(seed, None).await;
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

/// The new coordinator discards the value before the old one, which wrote it, learns that it was deposed.
#[test]
fn a_write_discarded_by_the_next_coordinator_is_not_acknowledged() {
    let mut removed = 0;
    for seed in 0..8 {
        simulate(async {
            let (world, owners) = three(seed, Some(Plant::OwnEyesOnly)).await;
            let [deposed, later, other] = owners[..] else {
                panic!("three owners")
            };
            assert_eq!(say(&world, deposed, "SET k first").await, Reply::ok());
            world.set_cut(deposed, later, Some(Cut::Refuse));
            world.set_cut(later, deposed, Some(Cut::Refuse));
            sleep(Duration::from_secs(5)).await;
            assert_eq!(say(&world, later, "SET k older").await, Reply::ok());
            world.set_cut(other, deposed, Some(Cut::Stall));
            let meanwhile = async {
                sleep(Duration::from_millis(20)).await;
                say(&world, later, "GET k").await;
                say(&world, later, "SET k never NX").await;
                sleep(Duration::from_millis(20)).await;
                world.set_cut(other, deposed, None);
            };
            let (told, ()) = tokio::join!(say(&world, deposed, "SET k newer"), meanwhile);
            world.calm();
            assert!(world.settled(LONG).await);
            if say(&world, later, "GET k").await != Reply::Bulk("newer".into()) {
                assert!(told.is_error(), "seed {seed}: acknowledged and lost");
                removed += 1;
            }
            world.end();
        });
    }
    assert!(removed > 0, "no run came to the case");
}

#[test]
fn a_timed_out_write_is_not_applied_after_the_network_heals() {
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
            let (world, owners) = three(seed, plant).await;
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

/// If the next coordinator lacked the unacknowledged increment, it would return the same value again.
#[test]
fn an_unacknowledged_increment_survives_failover_once_a_client_has_seen_it() {
    simulate(async {
        let mut config = config(3, 3, 1);
        config.options.sync_interval = Duration::from_secs(3_600);
        let cluster = Cluster::of(config, 1).await;
        assert_eq!(
            cluster.ask(0, ranked::STRICT, "INCR n").await,
            Reply::Int(1)
        );
        sleep(Duration::from_secs(10)).await;
        // Simulate an increment whose coordinator died after replicating it to this node only.
        let region = Region {
            db: Db(0),
            partition: Partition(0),
        };
        let row = RowKey::head(Db(0), b"n");
        let first = cluster.node(0);
        let mut stray = first
            .replica()
            .reader()
            .cell(region, &row)
            .unwrap()
            .versions()[0]
            .clone();
        stray.dot.actor = ActorId(7);
        let change = RowChange {
            new: [stray].into_iter().collect(),
            ..RowChange::default()
        };
        first
            .replica()
            .apply(
                &Delta::of_row(region, row, change),
                first.coordinator.env().now_ms(),
                false,
            )
            .unwrap();
        assert_eq!(
            cluster.ask(0, ranked::STRICT, "INCR n").await,
            Reply::Int(3)
        );
        cluster.kill(0);
        cluster.follows(1, 1).await;
        assert_eq!(
            cluster.insist(1, ranked::STRICT, "INCR n").await,
            Reply::Int(4)
        );
        cluster.world.end();
    });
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
