//! JSON documents and Bloom filters on replicas in memory. Their replies are in `tests/differential/newer`.

mod inputs;
mod merging;

use bytes::Bytes;
use redynamo::resp::Reply;

use support::harness::TestReplica;

fn call(replica: &mut TestReplica, words: &[&[u8]]) -> Reply {
    replica.now += 1;
    replica.call(
        &words
            .iter()
            .map(|word| Bytes::copy_from_slice(word))
            .collect::<Vec<_>>(),
    )
}

/// Runs commands that are separated by `; `, and returns the last reply. Quotes are ordinary characters.
fn run(replica: &mut TestReplica, lines: &str) -> String {
    let mut last = Reply::Nil;
    for line in lines.split("; ") {
        assert!(!last.is_error(), "{lines}: {last:?}");
        last = call(
            replica,
            &line.split(' ').map(str::as_bytes).collect::<Vec<_>>(),
        );
    }
    shown(&last)
}

fn shown(reply: &Reply) -> String {
    match reply {
        Reply::Bulk(text) | Reply::Simple(text) | Reply::Error(text) => {
            String::from_utf8_lossy(text).into_owned()
        }
        Reply::Int(number) => number.to_string(),
        Reply::Bool(truth) => u8::from(*truth).to_string(),
        Reply::Array(items) => items.iter().map(shown).collect::<Vec<_>>().join(" "),
        Reply::ByProtocol(both) => shown(&both[0]),
        other => format!("{other:?}"),
    }
}

fn dump(replica: &mut TestReplica) -> Option<Bytes> {
    match replica.run("DUMP k") {
        Reply::Bulk(payload) => Some(payload),
        Reply::Nil => None,
        other => panic!("{other:?}"),
    }
}

fn restore(replica: &mut TestReplica, payload: &[u8]) -> String {
    shown(&call(
        replica,
        &[b"RESTORE", b"k", b"0", payload, b"REPLACE"],
    ))
}

#[test]
fn changing_a_json_field_writes_only_its_row_and_its_ancestors() {
    let mut replica = TestReplica::new(1);
    let users = vec![r#"{"name":"ada","visits":1}"#; 30].join(",");
    run(
        &mut replica,
        &format!(r#"JSON.SET k $ {{"n":1,"users":[{users}]}}"#),
    );
    for (line, rows) in [
        ("JSON.SET k $.n 2", 2),
        (r#"JSON.MERGE k $ {"n":3}"#, 2),
        ("JSON.NUMINCRBY k $.users[20].visits 1", 4),
        ("JSON.ARRINSERT k $.users 0 null", 3),
        ("JSON.DEL k $.users[7].name", 1),
    ] {
        replica.news();
        run(&mut replica, line);
        assert_eq!(replica.news().len(), rows, "{line}");
    }
}

#[test]
fn json_and_bloom_keyspace_events_use_the_names_and_class_of_redis() {
    use redynamo::commands::events::Classes;
    let mut replica = TestReplica::new(1);
    for (line, expected) in [
        ("JSON.SET k $ [1]", &["new", "json.set"][..]),
        ("JSON.SET k $ [1] NX", &[]),
        ("JSON.ARRAPPEND k $ 2", &["json.arrappend"]),
        ("JSON.TOGGLE k $[0]", &[]),
        ("JSON.FORGET k", &["json.del"]),
        ("BF.ADD k a", &["new"]),
        ("BF.ADD k b", &[]),
        ("DEL k", &["del"]),
    ] {
        let events = replica.events_of(line);
        assert_eq!(
            events.iter().map(|it| it.name.clone()).collect::<Vec<_>>(),
            expected,
            "{line}"
        );
        for event in events.iter().filter(|it| it.name.starts_with(b"json")) {
            assert!(event.class == Classes::of("d") && Classes::of("A").has(event.class));
        }
    }
}
