//! Seeded histories over every type: commands on two sides of a network partition, a merge, and further commands.
//!
//! The tests know only commands and replies, so they hold for any storage of rows. `MERGE_SEEDS` sets the number of seeds.

mod afterwards;
mod families;
mod outcomes;
mod stories;

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use crate::concurrent_tests::shown;
use crate::harness::TestReplica;
use redynamo_base::rng::Rng;
use redynamo_model::ReplicaBacking::{self, Owners, PartialCopy, StandIns};
use redynamo_resp::Reply;

/// What the two sides of a network partition may rest on. At most one has a majority of the owners.
const CUTS: [[ReplicaBacking; 2]; 3] = [
    [Owners, PartialCopy],
    [StandIns, Owners],
    [StandIns, PartialCopy],
];

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("MERGE_SEEDS").map_or(60, |it| it.parse().unwrap())
}

/// Picks one of the alternatives that `;` separates, and in it one word of each `<a|b>`.
fn random_line(rng: &mut Rng, lines: &str) -> String {
    let mut pick = |all: &str, by| {
        rng.pick(&Vec::from_iter(all.split(by)))
            .unwrap()
            .trim()
            .to_owned()
    };
    let mut line = pick(lines, ';');
    while let Some((before, rest)) = line.split_once('<') {
        let (words, after) = rest.split_once('>').unwrap();
        line = format!("{before}{}{after}", pick(words, '|'));
    }
    line
}

/// Runs a command, and collects its reply if that is streamed.
fn reply_to(replica: &mut TestReplica, line: &str) -> Reply {
    let long = match replica.run(line) {
        Reply::Long(long) => long,
        whole => return whole,
    };
    let Poll::Ready(whole) = pin!(long.gathered()).poll(&mut Context::from_waker(Waker::noop()))
    else {
        panic!("{line} waits")
    };
    whole
}

/// Two replicas with one wall clock. Prints their history if the test fails.
struct Pair {
    sides: [TestReplica; 2],
    is_cut: bool,
    history: Vec<String>,
}

impl Pair {
    fn new() -> Pair {
        let mut sides = [1, 2].map(TestReplica::new);
        sides.iter_mut().for_each(|side| side.rest_on(Owners));
        Pair {
            sides,
            is_cut: false,
            history: Vec::new(),
        }
    }

    /// Runs commands that `;` separates, and returns their replies. `SLEEP ms` advances the clock.
    fn run(&mut self, side: usize, lines: &str) -> String {
        let mut replies = Vec::new();
        for line in lines.split("; ").filter(|line| !line.is_empty()) {
            self.history.push(format!("{side}: {line}"));
            if let Some(ms) = line.strip_prefix("SLEEP ") {
                self.sides
                    .iter_mut()
                    .for_each(|it| it.now += ms.parse::<u64>().unwrap());
            } else {
                self.sides[side].may_be_partitioned = self.is_cut;
                replies.push(shown(&reply_to(&mut self.sides[side], line)));
            }
            if !self.is_cut {
                self.exchange();
            }
        }
        replies.join("; ")
    }

    fn cut(&mut self, backings: [ReplicaBacking; 2]) {
        self.history.push(format!("cut {backings:?}"));
        self.sides
            .iter_mut()
            .zip(backings)
            .for_each(|(side, it)| side.rest_on(it));
        self.is_cut = true;
    }

    fn heal(&mut self) {
        self.history.push("heal".into());
        self.is_cut = false;
        self.exchange();
        for side in &mut self.sides {
            side.rest_on(Owners);
            side.may_be_partitioned = false;
            side.now += 1;
        }
    }

    fn exchange(&mut self) {
        let [one, other] = &mut self.sides;
        one.send_to(other);
        other.send_to(one);
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.history.join("\n"));
        }
    }
}
