//! Transactions and scripts are atomic over keys that different nodes coordinate.

use std::thread;

use support::process::{Cluster, SPREAD};
use support::wire::{Value, request};

use super::client::insist;

const ACCOUNTS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const TRANSFER: &str = "redis.call('DECR', KEYS[1]); return redis.call('INCR', KEYS[2])";

#[test]
fn transfers_through_all_nodes_never_change_the_sum_of_the_accounts() {
    let cluster = Cluster::of(3, &SPREAD);
    let opening = ACCOUNTS.map(|account| format!("{account} 0")).join(" ");
    insist(&mut cluster.nodes[0].wire(), &format!("MSET {opening}"));
    let transfer_through = |at: usize| {
        let (mut wire, mut done) = (cluster.nodes[at].wire(), [0; 2]);
        for round in 0..50 {
            let [from, to] = [round, round + 1 + at].map(|n| ACCOUNTS[n % ACCOUNTS.len()]);
            let replies = wire.pipeline(&[
                request(&["EVAL", TRANSFER, "2", from, to]),
                request(&["MULTI"]),
                request(&["DECRBY", from, "5"]),
                request(&["INCRBY", to, "5"]),
                request(&["EXEC"]),
            ]);
            // A transfer that fails must leave the sum as it is too.
            done[0] += usize::from(!replies[0].is_error());
            done[1] += usize::from(!replies[4].is_error());
            let balances = insist(&mut wire, &format!("MGET {}", ACCOUNTS.join(" ")));
            let number = |it: &Value| it.text().parse::<i64>().unwrap();
            assert_eq!(
                balances.items().iter().map(number).sum::<i64>(),
                0,
                "{balances:?}"
            );
        }
        assert!(
            !done.contains(&0),
            "scripts and transactions done: {done:?}"
        );
    };
    thread::scope(|scope| {
        for at in 0..cluster.nodes.len() {
            scope.spawn(move || transfer_through(at));
        }
    });
}
