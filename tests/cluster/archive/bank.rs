//! A bank under load, with failovers: each restored moment must be a state that existed at its time.
//!
//! Each client moves money in transactions that also count them. The counts of a restored state thus say which transfers it must
//! hold, and when they were sent and acknowledged.

use std::sync::atomic::{AtomicBool, Ordering};

use redynamo::base::rng::Rng;

use super::*;
use crate::wire::{Wire, request};

const ACCOUNTS: u64 = 50;
const CLIENTS: u64 = 4;
const RESTORES: usize = 20;

/// A client's transfer of this number.
fn transfer(client: u64, number: u64) -> [u64; 3] {
    let mut rng = Rng::new(client << 32 | number);
    [rng.below(ACCOUNTS), rng.below(ACCOUNTS), 1 + rng.below(99)]
}

/// Runs the transfer of this number, unless an earlier attempt has.
const TRANSFER: &str = "if redis.call('GET', KEYS[3]) ~= ARGV[1] then redis.call('SET', KEYS[3], ARGV[1]) \
    redis.call('DECRBY', KEYS[1], ARGV[2]) redis.call('INCRBY', KEYS[2], ARGV[2]) end return 1";

/// Returns when each transfer was first sent, and when it was acknowledged.
fn run_client(client: u64, ports: &[u16], is_over: &AtomicBool) -> Vec<(u64, u64)> {
    let (mut times, mut wire, mut ports) =
        (Vec::new(), None, ports.iter().cycle().skip(client as usize));
    while !is_over.load(Ordering::SeqCst) {
        let (number, sent) = (times.len() as u64 + 1, now_ms());
        let [from, to, sum] = transfer(client, number);
        let keys = format!("account:{from} account:{to} count:{client}");
        let line = format!("3 {keys} {number} {sum}");
        let words = [&["EVAL", TRANSFER], &Vec::from_iter(line.split(' '))[..]].concat();
        while wire
            .as_mut()
            .and_then(|it: &mut Wire| it.try_call(&words).ok())
            != Some(Value::Int(1))
        {
            sleep(Duration::from_millis(10));
            wire = Wire::open(*ports.next().unwrap()).ok();
        }
        times.push((sent, now_ms()));
    }
    times
}

/// Checks the restored bank against the clients' times, and returns the time of its moment.
fn check(node: &Node, times: &[Vec<(u64, u64)>]) -> u64 {
    let mut wire = node.wire();
    let at_ms = wire.say("DYNAMO.BACKUP").field("moment-ms").int() as u64;
    let mut numbers = |prefix: &str, count: u64| {
        let gets =
            Vec::from_iter((0..count).map(|it| request(&["GET", &format!("{prefix}:{it}")])));
        let number = |it: Value| {
            if it == Value::Nil {
                0
            } else {
                it.text().parse().unwrap()
            }
        };
        Vec::<i64>::from_iter(wire.pipeline(&gets).into_iter().map(number))
    };
    let mut balances = vec![0; ACCOUNTS as usize];
    for (client, count) in (0..).zip(numbers("count", CLIENTS)) {
        let (held, lacked) = times[client as usize].split_at(count as usize);
        assert!(
            held.last().is_none_or(|it| it.0 <= at_ms),
            "it has a later transfer"
        );
        assert!(
            lacked.first().is_none_or(|it| it.1 >= at_ms),
            "it lacks an earlier transfer"
        );
        for [from, to, sum] in (1..=count as u64).map(|number| transfer(client, number)) {
            balances[from as usize] -= sum as i64;
            balances[to as usize] += sum as i64;
        }
    }
    assert_eq!(numbers("account", ACCOUNTS), balances);
    at_ms
}

fn restore_random_moments(count: usize, faults: usize) {
    let shared = tempfile::tempdir().unwrap();
    let mut cluster = archiving(count, &shared, &[]);
    let (ports, is_over, began) = (&cluster.ports(), &AtomicBool::new(false), now_ms());
    let times: Vec<_> = std::thread::scope(|scope| {
        let clients = Vec::from_iter(
            (0..CLIENTS).map(|it| scope.spawn(move || run_client(it, ports, is_over))),
        );
        let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for fault in 0..faults {
                sleep(Duration::from_secs(2));
                let is_writer = |it: &Node| {
                    *it.wire().say("DYNAMO.BACKUP").field("archive-stored-ms") != Value::Nil
                };
                let writer = cluster.nodes.iter().position(is_writer).unwrap_or(0);
                let victim = &mut cluster.nodes[(writer + fault % 2) % count];
                victim.kill();
                sleep(Duration::from_secs(2));
                victim.serve();
                cluster.wait_until_whole();
            }
        }));
        is_over.store(true, Ordering::SeqCst);
        ended.unwrap();
        clients.into_iter().map(|it| it.join().unwrap()).collect()
    });
    let ended = now_ms();
    moment(&cluster);
    let name = name_of(&archive_in(&shared));
    drop(cluster);
    let (new, mut rng, mut gaps) = (empty(1, &shared), Rng::new(ended), Vec::new());
    let node = &new.nodes[0];
    node.wire().say("CONFIG SET archive-keep 0");
    let mut restored = 0;
    while restored < RESTORES {
        let wanted = began + rng.below(ended - began);
        let output = run(
            node,
            &format!("restore {name} exact --at {}", moment_text(wanted)),
        );
        if text(&output.stderr).contains("has no moment in the second before") {
            gaps.push(wanted);
            assert!(gaps.len() < 10 * RESTORES, "{:?}", spans(node));
            continue;
        }
        assert!(output.status.success(), "{output:?}");
        let at_ms = check(node, &times);
        assert!(
            (wanted - 1000..=wanted).contains(&at_ms),
            "{at_ms} for {wanted}"
        );
        restored += 1;
    }
    let transfers: usize = times.iter().map(Vec::len).sum();
    println!(
        "{transfers} transfers in {} ms; {} times fell into gaps: {:#?}",
        ended - began,
        gaps.len(),
        spans(node)
    );
}

#[test]
fn random_moments_of_a_bank_with_failovers_are_states_that_existed() {
    restore_random_moments(3, 2);
}

mod long {
    #[test]
    #[ignore = "long: ten failovers"]
    fn random_moments_of_a_bank_with_several_coordinators_are_states_that_existed() {
        super::restore_random_moments(5, 10);
    }
}
