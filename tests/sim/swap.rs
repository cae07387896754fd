//! `SWAPDB` is atomic across coordinators, even if one of them dies at any point.

use std::time::Duration;

use futures_util::future::join3;
use redynamo::base::id::Db;
use redynamo::resp::Reply;
use simulator::clients::ask;
use simulator::world::Crash;
use simulator::{World, check};
use tokio::time::sleep;

use super::scenarios::{config, send, started};
use super::{number, simulate};

const LONG: Duration = Duration::from_secs(20);

/// Runs a command in databases 0 and 1, and returns both integer replies.
async fn in_both(world: &World, words: &str) -> [i64; 2] {
    let (args, mut found) = (Vec::from_iter(words.split(' ').map(str::as_bytes)), [0; 2]);
    for (db, found) in (0..).zip(&mut found) {
        *found = match ask(world, 4, Db(db), &args).await.reply {
            Reply::Int(number) => number,
            other => panic!("{words}: {other:?}"),
        };
    }
    found
}

/// Returns whether the swap has happened.
async fn swap_and_kill(seed: u64) -> bool {
    let world = &started(config(5, 3, 16), seed).await;
    let keys: String = (0..20).map(|n| format!(" k{n}")).collect();
    let exists = &format!("EXISTS{keys}");
    for key in keys.split_whitespace() {
        assert_eq!(
            send(world, 0, &format!("RPUSH {key} a b")).await,
            Reply::Int(2)
        );
    }
    assert_eq!(send(world, 0, "SWAPDB 0 1").await, Reply::ok());
    let began = tokio::time::Instant::now();
    assert_eq!(send(world, 0, "SWAPDB 0 1").await, Reply::ok());

    // Node 0 runs the swap, and node 1 takes part.
    let (takes, victim) = (began.elapsed(), seed as usize % 2);
    let killing = async {
        sleep(takes * (seed as u32 % 21) / 16).await;
        world.crash(victim, Crash::Kill);
    };
    let others = async {
        let mut written = Vec::new();
        for n in 0..10 {
            let seen = send(world, 3, exists).await;
            assert!(!matches!(seen, Reply::Int(1..20)), "seed {seed}: {seen:?}");
            if send(world, 3, &format!("SET new{n} v")).await == Reply::ok() {
                written.push(n);
            }
        }
        written
    };
    let (reply, (), written) = join3(send(world, 0, "SWAPDB 0 1"), killing, others).await;
    sleep(LONG).await;
    let counts = in_both(world, exists).await;
    match &reply {
        Reply::Simple(_) => assert_eq!(counts, [0, 20], "seed {seed}"),
        Reply::Error(why) if why.starts_with(b"NOREPLICAS") => {
            assert_eq!(counts, [20, 0], "seed {seed}")
        }
        _ => assert!(
            matches!(counts, [0, 20] | [20, 0]),
            "seed {seed}: {counts:?}"
        ),
    }

    world.start(victim);
    assert!(world.settled(LONG * 3).await);
    sleep(LONG).await;
    check::converged(world).unwrap();
    assert_eq!(in_both(world, exists).await, counts, "seed {seed}");
    for n in written {
        let found = in_both(world, &format!("EXISTS new{n}")).await;
        assert_eq!(found[0] + found[1], 1, "seed {seed}");
    }
    world.end();
    counts[0] == 0
}

#[test]
fn swapdb_is_atomic_when_a_coordinator_dies() {
    let seeds = 0..number("REDYNAMO_SEEDS").unwrap_or(0).max(21);
    let outcomes: Vec<bool> = seeds.map(|seed| simulate(swap_and_kill(seed))).collect();
    assert!(outcomes.contains(&true) && outcomes.contains(&false));
}
