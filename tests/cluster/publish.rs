//! Pub/sub across nodes.

use std::collections::BTreeMap;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use super::caching::PATIENT;
use super::cluster_mode::{cluster_of, modes};
use super::process::{Cluster, Node, SPREAD, TIMEOUT, eventually, signal};
use super::wire::{Value, Wire, request};

fn words(value: &Value) -> Vec<String> {
    value.items().iter().map(Value::text).collect()
}

/// A subscriber at each port.
fn listeners(ports: Vec<u16>, subscribe: &str) -> Vec<Wire> {
    let listen = |port| {
        let mut wire = Wire::to(port);
        wire.say(subscribe);
        wire
    };
    ports.into_iter().map(listen).collect()
}

#[test]
fn a_message_reaches_the_subscribers_of_every_node_once_and_in_its_publishers_order() {
    let cluster = Cluster::of(3, &[]);
    let mut all = listeners(cluster.ports(), "SUBSCRIBE news");
    all.extend(listeners(cluster.ports(), "PSUBSCRIBE n*"));
    for (at, port) in cluster.ports().into_iter().enumerate() {
        let mut publisher = Wire::to(port);
        for number in 0..50 {
            let heard = publisher.say(&format!("PUBLISH news {at}:{number}"));
            assert_eq!(heard, Value::Int(6), "it counts those of all nodes");
        }
        for wire in &mut all {
            let texts: Vec<String> = (0..50)
                .map(|_| words(&wire.read().unwrap()).pop().unwrap())
                .collect();
            let expected: Vec<String> = (0..50).map(|number| format!("{at}:{number}")).collect();
            assert_eq!(texts, expected);
        }
    }
    for wire in &mut all {
        assert_eq!(
            words(&wire.say("PING end")),
            ["pong", "end"],
            "nothing came twice"
        );
    }
}

/// Shard channels are not tied to a node: subscribers on any node receive all messages, in standalone and cluster mode.
#[test]
fn spublish_reaches_only_shard_subscribers_exactly_once_on_every_node() {
    let cluster = cluster_of(3);
    let ports = [cluster.ports(), modes(&cluster)].concat();
    let mut all = listeners(ports.clone(), "SSUBSCRIBE news");
    let mut others = listeners(ports.clone(), "SUBSCRIBE news");
    others.extend(listeners(ports.clone(), "SSUBSCRIBE other"));
    for port in ports {
        let mut publisher = Wire::to(port);
        for number in 0..20 {
            let heard = publisher.say(&format!("SPUBLISH news {port}:{number}"));
            assert_eq!(
                heard,
                Value::Int(if cluster.ports().contains(&port) {
                    6
                } else {
                    2
                }),
                "the cluster port counts only its node's"
            );
        }
        for wire in &mut all {
            for number in 0..20 {
                let heard = words(&wire.read().unwrap());
                assert_eq!(
                    heard,
                    [
                        "smessage".to_owned(),
                        "news".to_owned(),
                        format!("{port}:{number}")
                    ]
                );
            }
        }
    }
    for wire in all.iter_mut().chain(&mut others) {
        assert_eq!(
            words(&wire.say("PING end")),
            ["pong", "end"],
            "nothing came twice, nor to whom it is not for"
        );
    }
}

#[test]
fn pubsub_counts_subscribers_of_all_nodes_in_standalone_mode() {
    let cluster = Cluster::of(3, &[]);
    let _listeners = (
        listeners(cluster.ports(), "SUBSCRIBE a"),
        listeners(cluster.ports(), "PSUBSCRIBE b*"),
    );
    let _one = listeners(cluster.ports(), "SSUBSCRIBE c").pop();
    for node in &cluster.nodes {
        let mut wire = node.wire();
        assert_eq!(words(&wire.say("PUBSUB CHANNELS")), ["a"]);
        assert_eq!(words(&wire.say("PUBSUB NUMSUB a x")), ["a", "3", "x", "0"]);
        assert_eq!(
            wire.say("PUBSUB NUMPAT"),
            Value::Int(1),
            "patterns, not who listens to them"
        );
    }
}

#[test]
fn keyspace_notifications_reach_subscribers_on_every_node() {
    let cluster = Cluster::of(3, &["--notify-keyspace-events", "Eg$x"]);
    let mut all = listeners(cluster.ports(), "PSUBSCRIBE __keyevent@0__:*");
    let mut writer = cluster.nodes[0].wire();
    for number in 0..20 {
        writer.say(&format!("SET key:{number} v"));
        for wire in &mut all {
            assert_eq!(
                words(&wire.read().unwrap())[2..],
                ["__keyevent@0__:set".to_owned(), format!("key:{number}")]
            );
        }
    }
    writer.say("PEXPIRE key:1 20");
    for wire in &mut all {
        for event in ["expire", "expired"] {
            assert_eq!(
                words(&wire.read().unwrap())[2..],
                [format!("__keyevent@0__:{event}"), "key:1".to_owned()]
            );
        }
    }
}

#[test]
fn a_slow_subscriber_is_disconnected_without_affecting_other_subscribers() {
    let cluster = Cluster::of(2, &["--client-output-buffer-limit", "pubsub 2mb 0 0"]);
    let mut lazy = cluster.nodes[1].wire();
    lazy.say("SUBSCRIBE news");
    let mut eager = cluster.nodes[1].wire();
    eager.say("SUBSCRIBE news");
    let mut publisher = cluster.nodes[0].wire();
    let message = "x".repeat(256 * 1024);
    let began = Instant::now();
    loop {
        publisher.call(&["PUBLISH", "news", &message]);
        assert_eq!(words(&eager.read().unwrap())[2].len(), message.len());
        let mut looks = cluster.nodes[1].wire();
        if looks.say("PUBSUB NUMSUB news") == Value::Many(vec!["news".into(), Value::Int(1)]) {
            break;
        }
        assert!(began.elapsed() < TIMEOUT, "it is still there");
    }
    cluster.nodes[1].wait_until_it_says("closed for overcoming of output buffer limits");
}

#[test]
fn subscribers_of_one_node_receive_concurrent_messages_in_the_same_order() {
    const EACH: usize = 4_000;
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let mut subscribers = listeners(vec![node.port; 4], "SUBSCRIBE news");
    std::thread::scope(|threads| {
        for publisher in 0..3 {
            let messages: Vec<_> = (0..EACH)
                .map(|n| request(&["PUBLISH", "news", &format!("{publisher}:{n}")]))
                .collect();
            threads.spawn(move || node.wire().pipeline(&messages));
        }
    });
    let received = |wire: &mut Wire| {
        (0..3 * EACH)
            .map(|_| wire.read().unwrap())
            .collect::<Vec<_>>()
    };
    let orders: Vec<_> = subscribers.iter_mut().map(received).collect();
    assert!(orders.iter().all(|order| *order == orders[0]));
}

/// Returns the payload of a subscriber's next message.
fn next_text(subscriber: &mut Wire) -> String {
    words(&subscriber.read().unwrap()).pop().unwrap()
}

#[test]
fn messages_of_transactions_arrive_in_the_order_of_their_writes() {
    for nodes in [1, 3] {
        let cluster = Cluster::of(nodes, &["--io-threads", "4"]);
        let mut all = listeners(cluster.ports(), "SUBSCRIBE news");
        let client = |client: usize| {
            let mut wire = cluster.nodes[client % nodes].wire();
            let send = move |number| {
                let text = format!("{client}:{number}");
                let replies = wire.pipeline(&[
                    request(&["MULTI"]),
                    request(&["PUBLISH", "news", &text]),
                    request(&["INCR", "version"]),
                    request(&["EXEC"]),
                ]);
                assert_eq!(replies[3].items()[0], Value::Int(nodes as i64));
                (replies[3].items()[1].int(), text)
            };
            Vec::from_iter((0..300).map(send))
        };
        let by_version: BTreeMap<i64, String> = scope(|scope| {
            let clients = Vec::from_iter((0..6).map(|at| scope.spawn(move || client(at))));
            let sent = clients.into_iter().map(|it| it.join().unwrap());
            sent.flatten().collect()
        });
        assert_eq!(by_version.len(), 1_800);
        for subscriber in &mut all {
            let texts = by_version.values();
            let misplaced = texts.filter(|it| next_text(subscriber) != **it).count();
            assert_eq!(misplaced, 0, "on {nodes} nodes");
        }
    }
}

#[test]
fn a_subscriber_whose_node_was_unreachable_receives_the_messages_of_that_time() {
    let cluster = Cluster::of(
        3,
        &["--failure-timeout-ms", "500", "--peer-timeout-ms", "500"],
    );
    let mut subscriber = listeners(vec![cluster.nodes[2].port], "SUBSCRIBE news").remove(0);
    let mut publisher = cluster.nodes[1].wire();
    signal(cluster.nodes[2].pid(), "STOP");
    // The links to a silent node are closed within this time.
    for number in 0..80 {
        publisher.say(&format!("PUBLISH news {number}"));
        sleep(Duration::from_millis(100));
    }
    signal(cluster.nodes[2].pid(), "CONT");
    cluster.wait_until_whole();
    publisher.say("PUBLISH news end");
    let texts = std::iter::repeat_with(|| next_text(&mut subscriber));
    let received = Vec::from_iter(texts.take_while(|text| text != "end"));
    assert_eq!(received, Vec::from_iter((0..80).map(|it| it.to_string())));
}

#[test]
fn a_subscription_holds_for_a_node_that_was_not_told_of_it() {
    let cluster = Cluster::of(
        2,
        &["--failure-timeout-ms", "500", "--peer-timeout-ms", "500"],
    );
    let (mut subscriber, mut publisher) = (cluster.nodes[0].wire(), cluster.nodes[1].wire());
    eventually("the publisher's node has a lease", || {
        copies_sent(&cluster.nodes[1], &mut publisher, "PUBLISH news") == 0
    });
    signal(cluster.nodes[1].pid(), "STOP");
    // Once the node is considered down, no update waits in its socket.
    subscriber.say("SUBSCRIBE first");
    subscriber.say("SUBSCRIBE news");
    publisher.send(&request(&["PUBLISH", "news", "1"])).unwrap();
    signal(cluster.nodes[1].pid(), "CONT");
    while next_text(&mut subscriber) != "1" {}
}

/// Returns how many bytes `node` sends to its peers during `work`.
fn bytes_sent(node: &Node, work: impl FnOnce()) -> u64 {
    let before = node.figure("redynamo_peer_output_bytes_total");
    work();
    // Its peers answer this after all that was sent before.
    node.wire().say("PUBSUB NUMSUB");
    node.figure("redynamo_peer_output_bytes_total") - before
}

/// Runs a command with a large last argument, and returns how often `node` has sent that to a peer.
fn copies_sent(node: &Node, wire: &mut Wire, command: &str) -> u64 {
    const BYTES: usize = 500_000;
    let line = format!("{command} {}", "x".repeat(BYTES));
    bytes_sent(node, || assert!(!wire.say(&line).is_error())) / BYTES as u64
}

fn check_that_messages_go_only_to_subscribed_nodes(cluster: &Cluster) {
    let (node, mut publisher) = (&cluster.nodes[0], cluster.nodes[0].wire());
    let script = "EVAL redis.call('PUBLISH','news',ARGV[1]) 0";
    let long_pattern = format!("PSUBSCRIBE [n{}]ews", "m".repeat(70_000));
    for (subscribe, publish) in [
        ("SUBSCRIBE news", "PUBLISH news"),
        ("SSUBSCRIBE news", "SPUBLISH news"),
        ("PSUBSCRIBE n*", script),
        (&long_pattern, "PUBLISH news"),
    ] {
        // A node sends messages to all peers whose leases have lapsed, as they may on a busy machine.
        eventually("no node receives the message", || {
            copies_sent(node, &mut publisher, publish) == 0
        });
        let mut subscriber = cluster.nodes[1].wire();
        subscriber.say(subscribe);
        eventually("one node receives the message", || {
            let copies = copies_sent(node, &mut publisher, publish);
            assert!(next_text(&mut subscriber).starts_with('x'));
            copies == 1
        });
    }
}

fn check_that_pipelined_subscriptions_share_updates(cluster: &Cluster) {
    let (mut subscriber, mut publisher) = (cluster.nodes[1].wire(), cluster.nodes[2].wire());
    let words = ["", "P", "S"].map(|it| [format!("{it}SUBSCRIBE"), format!("{it}UNSUBSCRIBE")]);
    let changes = words.iter().flatten().cycle().take(6_000);
    let changes = Vec::from_iter(changes.map(|word| request(&[word, "toggled"])));
    let bytes = bytes_sent(&cluster.nodes[1], || drop(subscriber.pipeline(&changes)));
    assert!(bytes < 6_000 * 30, "{bytes}");

    // These need more than one update.
    let names = Vec::from_iter((0..5_000).map(|number| format!("user:{number}")));
    let messages = Vec::from_iter(names.iter().map(|name| request(&["PUBLISH", name, "1"])));
    subscriber.call(&[&["SUBSCRIBE".to_owned()][..], &names].concat());
    assert_eq!(
        publisher.pipeline(&messages),
        vec![Value::Int(1); names.len()]
    );
}

fn check_that_a_later_command_follows_the_subscription(cluster: &Cluster) {
    let (mut subscriber, mut publisher) = (cluster.nodes[0].wire(), cluster.nodes[1].wire());
    subscriber.say("HELLO 3");
    publisher.say("HELLO 3");
    publisher.say("SUBSCRIBE ready");
    for number in 0..20 {
        let name = format!("reply:{number}");
        let requests = [
            request(&["SUBSCRIBE", &name]),
            request(&["PUBLISH", "ready", &name]),
        ];
        subscriber.send(&requests.concat()).unwrap();
        assert_eq!(next_text(&mut publisher), name);
        assert_eq!(publisher.call(&["PUBLISH", &name, "1"]), Value::Int(1));
    }
}

fn check_that_a_publisher_waits_for_a_slow_node(cluster: &Cluster) {
    let (node, slow) = (&cluster.nodes[1], &cluster.nodes[2]);
    let mut subscriber = listeners(vec![slow.port], "SUBSCRIBE burst").remove(0);
    let burst = vec![request(&["PUBLISH", "burst", &"x".repeat(1 << 20)]); 6];
    let before = node.figure("redynamo_published_total");
    let published = || node.figure("redynamo_published_total") - before;
    signal(slow.pid(), "STOP");
    let was_slowed = scope(|scope| {
        scope.spawn(|| node.wire().pipeline(&burst));
        eventually("the burst has begun", || published() >= 2);
        sleep(Duration::from_millis(300));
        let was_slowed = published() == 2 || node.log().contains(" is down");
        signal(slow.pid(), "CONT");
        was_slowed
    });
    assert!(was_slowed);
    let script = "for i = 1, 6 do redis.call('PUBLISH', 'burst', string.rep('x', 2^20)) end";
    assert_eq!(node.wire().call(&["EVAL", script, "0"]), Value::Nil);
    (0..12).for_each(|_| assert_eq!(next_text(&mut subscriber).len(), 1 << 20));
}

#[test]
fn messages_and_subscriptions_cost_the_other_nodes_only_what_they_need() {
    let cluster = Cluster::of(3, &PATIENT);
    check_that_messages_go_only_to_subscribed_nodes(&cluster);
    check_that_pipelined_subscriptions_share_updates(&cluster);
    check_that_a_later_command_follows_the_subscription(&cluster);
    check_that_a_publisher_waits_for_a_slow_node(&cluster);
}

#[test]
fn reads_of_absent_keys_send_keymiss_once_on_every_path() {
    let script = "EVAL return(redis.call('GET',KEYS[1])) 1 scripted";
    for (nodes, settings) in [
        (1, &[][..]),
        (3, &[]),
        (3, &["--read-leases", "no"]),
        (3, &SPREAD),
    ] {
        let cluster = Cluster::of(
            nodes,
            &[&["--notify-keyspace-events", "Em"], settings].concat(),
        );
        let mut subscriber =
            listeners(cluster.ports(), "SUBSCRIBE __keyevent@0__:keymiss").remove(0);
        let mut wire = cluster.nodes[nodes - 1].wire();
        for (lines, missed) in [
            (
                &["SET there 1", "HSET hash f v", "GET there", "HGET hash g"][..],
                &[][..],
            ),
            (&["OBJECT ENCODING absent", "DEL absent", "INCR new"], &[]),
            (&["GET plain"], &["plain"]),
            (&["MGET a there b"], &["a", "b"]),
            (&["LLEN list", "GET there", "TTL list"], &["list", "list"]),
            (
                &["MULTI", "GET late", "SET late 1", "GET late", "EXEC"],
                &["late"],
            ),
            (&[script], &["scripted"]),
            (&["GET end"], &["end"]),
        ] {
            let requests = lines
                .iter()
                .map(|it| request(&Vec::from_iter(it.split(' '))));
            let replies = wire.pipeline(&Vec::from_iter(requests));
            assert!(!replies.iter().any(Value::is_error), "{replies:?}");
            for key in missed {
                assert_eq!(
                    next_text(&mut subscriber),
                    *key,
                    "{lines:?} with {settings:?}"
                );
            }
        }
    }
}
