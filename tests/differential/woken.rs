//! Blocked clients that a transaction or script wakes, on one, three and five nodes. Redis 7.0 serves only the key that woke a
//! client, so the replies are written down here, and a long test checks them against Redis 8.8.

use std::time::{Duration, Instant};

use redynamo::base::timeouts::replication::BLOCKED_TURN;
use support::place::coordinator;
use support::process::{Cluster, SPREAD};
use support::wire::{TIMEOUT, Value, Wire, request};

/// In all commands and replies, `A` and `B` stand for two keys, `C` for one in the slot of `A`, and `;` separates commands.
struct Case {
    before: &'static str,
    /// The clients in the order in which they block, each with the words of its reply.
    blocked: &'static [(&'static str, &'static str)],
    /// What a transaction or script does.
    writes: &'static str,
    /// A command that follows, with its reply. It serves the clients whose reply has the word `late`.
    after: (&'static str, &'static str),
}

const GROUPS: &str = "XGROUP CREATE A g $ MKSTREAM; XGROUP CREATE B g $ MKSTREAM";

/// What a woken client fills is served after the keys of the write. That holds only among the keys of one coordinator.
const NESTED: Case = Case {
    before: "",
    blocked: &[
        ("BLMOVE A C LEFT RIGHT 0", "a"),
        ("BLPOP B 0", "B b"),
        ("BLPOP B C 0", "{A}c a"),
    ],
    writes: "RPUSH A a; RPUSH B b",
    after: ("EXISTS A B C", "0"),
};

const CASES: &[Case] = &[
    // The first key that has data wins, whichever was written first.
    Case {
        before: "",
        blocked: &[("BRPOP A B 0", "A a")],
        writes: "LPUSH B b; LPUSH A a",
        after: ("EXISTS A B B", "2"),
    },
    Case {
        before: "",
        blocked: &[
            ("BLPOP A B 0", "A a1"),
            ("BLPOP A B 0", "A a2"),
            ("BLPOP B A 0", "B b1"),
            ("BLPOP A B 0", "A a3"),
            ("BLPOP A B 0", "B b2"),
            ("BLPOP A B 0", "B late"),
        ],
        writes: "RPUSH B b1 b2; RPUSH A a1 a2 a3",
        after: ("RPUSH B late", "1"),
    },
    Case {
        before: "",
        blocked: &[
            ("BLMPOP 0 2 A B LEFT COUNT 2", "A a1 a2"),
            ("BLMPOP 0 2 A B RIGHT COUNT 2", "B b3 b2"),
        ],
        writes: "RPUSH B b1 b2 b3; RPUSH A a1 a2",
        after: ("LRANGE B 0 -1", "b1"),
    },
    Case {
        before: "",
        blocked: &[
            ("BZPOPMIN A B 0", "A x 1"),
            ("BZPOPMAX A B 0", "A z 3"),
            ("BZMPOP 0 2 A B MIN COUNT 5", "A y 2"),
            ("BZMPOP 0 2 A B MAX", "B w 9"),
        ],
        writes: "ZADD B 9 w; ZADD A 1 x 2 y 3 z",
        after: ("EXISTS A B", "0"),
    },
    // The clients of the key that was written first are served first.
    Case {
        before: "",
        blocked: &[("BLPOP A 0", "A a"), ("BLPOP A B 0", "B b")],
        writes: "RPUSH A a; RPUSH B b",
        after: ("EXISTS A B", "0"),
    },
    Case {
        before: "",
        blocked: &[("BLPOP A 0", "A late"), ("BLPOP A B 0", "A a")],
        writes: "RPUSH B b; RPUSH A a",
        after: ("RPUSH A late", "1"),
    },
    Case {
        before: "",
        blocked: &[
            ("BLMOVE A B LEFT RIGHT 0", "a1"),
            ("BLPOP B 0", "B b"),
            ("BLPOP A 0", "A a2"),
            ("BLPOP B 0", "B a1"),
        ],
        writes: "RPUSH A a1 a2; RPUSH B b",
        after: ("EXISTS A B", "0"),
    },
    // A key of another type wakes no client, but fails the command of one that another key wakes.
    Case {
        before: "",
        blocked: &[("BLPOP A B 0", "WRONGTYPE"), ("BLPOP B A 0", "B b")],
        writes: "SET A text; RPUSH B b",
        after: ("EXISTS B", "0"),
    },
    // A reader gets all its streams.
    Case {
        before: "XADD A 1-0 f old",
        blocked: &[
            ("XREAD BLOCK 0 STREAMS A B $ $", "A 2-0 f a B 3-0 f b"),
            ("XREAD BLOCK 0 STREAMS B A $ $", "B 3-0 f b A 2-0 f a"),
            ("XREAD BLOCK 0 STREAMS A B $ 3-0", "A 2-0 f a"),
            ("XREAD BLOCK 0 STREAMS A B $ $", "A 2-0 f a B 3-0 f b"),
            ("XREAD BLOCK 0 STREAMS B 3-0", "B 4-0 f late"),
        ],
        writes: "XADD B 3-0 f b; XADD A 2-0 f a",
        after: ("XADD B 4-0 f late", "4-0"),
    },
    Case {
        before: GROUPS,
        blocked: &[
            (
                "XREADGROUP GROUP g one BLOCK 0 COUNT 1 STREAMS A B > >",
                "A 1-0 f a B 1-0 f b",
            ),
            (
                "XREADGROUP GROUP g two BLOCK 0 STREAMS A B > >",
                "B 2-0 f c",
            ),
            (
                "XREADGROUP GROUP g three BLOCK 0 STREAMS A B > >",
                "A 3-0 f late",
            ),
        ],
        writes: "XADD B 1-0 f b; XADD B 2-0 f c; XADD A 1-0 f a",
        after: ("XADD A 3-0 f late", "3-0"),
    },
    Case {
        before: GROUPS,
        blocked: &[("XREADGROUP GROUP g one BLOCK 0 STREAMS A B > >", "NOGROUP")],
        writes: "XADD A 1-0 f a; XGROUP DESTROY B g",
        after: ("XPENDING A g - + 9", ""),
    },
];

const RUN_EACH: &str = "for _, line in ipairs(ARGV) do local words = {} \
    for word in line:gmatch('%S+') do words[#words + 1] = word end redis.call(unpack(words)) end";

/// The nodes of a cluster, or a Redis.
struct Stage<'a> {
    nodes: usize,
    connect: &'a dyn Fn(usize) -> Wire,
    /// Returns whether two keys may stand for `A` and `B`.
    are_apart: &'a dyn Fn(&[String; 2]) -> bool,
}

impl Stage<'_> {
    fn check_all_cases(&self) {
        let pairs = (0..).map(|n| ["a", "b"].map(|name| format!("{name}:{n}")));
        let mut pairs = pairs.filter(self.are_apart);
        let mut wrong = Vec::new();
        let nested = (self.nodes < 5).then_some(&NESTED);
        for (at, case) in CASES.iter().chain(nested).enumerate() {
            let expected = case.blocked.iter().map(|it| it.1).chain([case.after.1]);
            let expected = Vec::from_iter(expected);
            for is_script in [false, true] {
                let tries = pairs.by_ref().take(20);
                let mut runs = tries.map(|keys| self.play(case, &keys, at, is_script));
                let run = runs.find(|(seen, is_disturbed)| *seen == expected || !is_disturbed);
                let (seen, _) = run.expect("a run in which the clients are served in time");
                if seen != expected {
                    let writes = case.writes;
                    wrong.push(format!("{writes}\n  - {expected:?}\n  + {seen:?}"));
                }
            }
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }

    /// Returns the replies of the blocked clients and of the command that follows. Also returns whether the machine was so slow that
    /// a client may have lost its position, by missing its turn or in a change of coordinators.
    fn play(
        &self,
        case: &Case,
        keys: &[String; 2],
        first_node: usize,
        is_script: bool,
    ) -> (Vec<String>, bool) {
        let lines = |text: &str| {
            let lines = text.split_terminator(';').map(|line| {
                Vec::from_iter(line.split_whitespace().map(|word| match word {
                    "A" => keys[0].clone(),
                    "B" => keys[1].clone(),
                    "C" => format!("{{{}}}c", keys[0]),
                    word => word.to_owned(),
                }))
            });
            Vec::from_iter(lines)
        };
        let run = |wire: &mut Wire, text: &str| {
            let requests = Vec::from_iter(lines(text).iter().map(|line| request(line)));
            wire.pipeline(&requests).pop().unwrap_or(Value::Nil)
        };
        let connect = |at: usize| (self.connect)((first_node + at) % self.nodes);
        let mut writer = connect(2);
        let last_event = writer.say("DYNAMO.EVENTS 1");
        assert!(!run(&mut writer, case.before).is_error());
        let mut clients = Vec::new();
        for (at, (command, _)) in case.blocked.iter().enumerate() {
            let (mut client, mut probe) = (connect(at), connect(at));
            let id = client.say("CLIENT ID").int();
            client.send(&request(&lines(command)[0])).unwrap();
            await_blocked(&mut probe, id);
            // The client's node now queues it at the coordinators, and tries once more. Two steps on its keys outlast that.
            for _ in 0..2 {
                std::thread::sleep(Duration::from_millis(5));
                run(&mut probe, "MULTI; PERSIST A; PERSIST B; EXEC");
            }
            clients.push(client);
        }
        let began = Instant::now();
        let written = if is_script {
            let script = ["EVAL", RUN_EACH, "2", &keys[0], &keys[1]].map(str::to_owned);
            let commands = lines(case.writes).into_iter().map(|line| line.join(" "));
            writer.call(&Vec::from_iter(script.into_iter().chain(commands)))
        } else {
            run(&mut writer, &format!("MULTI; {}; EXEC", case.writes))
        };
        let is_disturbed =
            began.elapsed() >= BLOCKED_TURN || writer.say("DYNAMO.EVENTS 1") != last_event;
        assert!(is_disturbed || !written.is_error(), "{written:?}");
        if is_disturbed {
            for client in &clients {
                client
                    .writer()
                    .set_read_timeout(Some(8 * BLOCKED_TURN))
                    .unwrap();
            }
        }
        let after = run(&mut writer, case.after.0);
        let shown = |reply: &Value| {
            let words = words_of(reply).join(" ");
            words.replace(&keys[0], "A").replace(&keys[1], "B")
        };
        let replies = clients.iter_mut().map(|client| match client.read() {
            Ok(reply) => shown(&reply),
            Err(_) => "still blocked".to_owned(),
        });
        (replies.chain([shown(&after)]).collect(), is_disturbed)
    }
}

fn await_blocked(wire: &mut Wire, id: i64) {
    let (began, asked) = (Instant::now(), format!("CLIENT LIST ID {id}"));
    while !wire.say(&asked).text().contains("flags=b") {
        assert!(began.elapsed() < TIMEOUT, "the client should block");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Flattens a reply. An error is shown by its code.
fn words_of(reply: &Value) -> Vec<String> {
    match reply {
        Value::Many(items) => items.iter().flat_map(words_of).collect(),
        Value::Error(text) => text.split(' ').take(1).map(str::to_owned).collect(),
        Value::Int(number) => vec![number.to_string()],
        Value::Nil => vec!["nil".to_owned()],
        Value::Text(_) => vec![reply.text()],
    }
}

/// Checks the cases with keys that have one coordinator, or two if there are five nodes.
fn check_on(nodes: usize) {
    let patient = [
        "--peer-timeout-ms",
        "10000",
        "--failure-timeout-ms",
        "20000",
    ];
    let spread = if nodes == 5 { &SPREAD[..] } else { &[] };
    let cluster = Cluster::of(
        nodes,
        &[&["--partitions", "16"], &patient[..], spread].concat(),
    );
    let connect = |at: usize| cluster.nodes[at].wire();
    let coordinator_of = |key: &str| coordinator(&connect(0).call(&["DYNAMO.WHERE", key])).unwrap();
    let stage = Stage {
        nodes,
        connect: &connect,
        are_apart: &|[a, b]| nodes < 5 || coordinator_of(a) != coordinator_of(b),
    };
    stage.check_all_cases();
}

#[test]
fn woken_clients_get_the_replies_of_redis_on_one_node() {
    check_on(1);
}

#[test]
fn woken_clients_get_the_replies_of_redis_on_three_nodes() {
    check_on(3);
}

#[test]
fn woken_clients_get_the_replies_of_redis_on_five_nodes() {
    check_on(5);
}

mod long {
    use super::*;
    use crate::servers::Server;

    #[test]
    #[ignore = "long: needs Redis 8.8"]
    fn redis_8_gives_woken_clients_the_replies_that_are_written_down() {
        let redis = Server::named_by("REDIS_8");
        let stage = Stage {
            nodes: 1,
            connect: &|_| Wire::new(redis.dial()),
            are_apart: &|_| true,
        };
        stage.check_all_cases();
    }
}
