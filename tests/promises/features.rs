//! One program has Redis' data types, JSON, Bloom filters, search, blocking commands and pub/sub.

use support::process::{Cluster, eventually};
use support::wire::{Value, request};

#[test]
fn every_type_of_data_survives_a_kill() {
    const TYPES: [(&str, &str, &str); 8] = [
        ("SET string text", "GET string", "text"),
        ("HSET item:1 title lamp", "HGET item:1 title", "lamp"),
        ("RPUSH list a b", "LINDEX list 1", "b"),
        ("SADD set a b", "SCARD set", "2"),
        ("ZADD zset 2 a 1 b", "ZRANK zset a", "1"),
        ("XADD stream * a b", "XLEN stream", "1"),
        ("JSON.SET json $ {\"a\":[1]}", "JSON.GET json $.a", "[[1]]"),
        ("BF.ADD filter a", "BF.EXISTS filter a", "1"),
    ];
    let mut cluster = Cluster::of(1, &[]);
    let node = &mut cluster.nodes[0];
    let mut wire = node.wire();
    assert_eq!(
        wire.say("FT.CREATE items PREFIX 1 item: SCHEMA title TEXT"),
        "OK".into()
    );
    for (write, ..) in TYPES {
        assert!(!wire.say(write).is_error(), "{write}");
    }
    node.kill();
    let mut wire = node.serve().wire();
    for (_, read, expected) in TYPES {
        assert_eq!(wire.say(read).text(), expected, "{read}");
    }
    eventually("the index has the hash", || {
        wire.say("FT.SEARCH items lamp NOCONTENT")
            == Value::Many(vec![Value::Int(1), "item:1".into()])
    });
}

#[test]
fn waiting_clients_get_what_another_pushes_or_publishes() {
    let cluster = Cluster::of(1, &[]);
    let [mut worker, mut subscriber, mut sender] = [(); 3].map(|()| cluster.nodes[0].wire());
    worker.send(&request(&["BLPOP", "jobs", "0"])).unwrap();
    eventually("the worker waits", || {
        sender
            .say("INFO clients")
            .text()
            .contains("blocked_clients:1")
    });
    sender.say("RPUSH jobs first");
    assert_eq!(worker.read().unwrap().items()[1], "first".into());

    subscriber.say("SUBSCRIBE news");
    assert_eq!(sender.say("PUBLISH news hello"), Value::Int(1));
    assert_eq!(subscriber.read().unwrap().items()[2], "hello".into());
}
