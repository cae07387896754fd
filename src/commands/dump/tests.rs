//! Tests of `DUMP` and `RESTORE`: round trips and invalid payloads.

use bytes::Bytes;

use super::{BAD_FOOTER, encode_key};
use crate::core::errors::BAD_FORMAT;
use crate::harness::TestReplica;
use redynamo_base::crc64::crc64;
use redynamo_base::id::Db;
use redynamo_base::rng::Rng;
use redynamo_resp::Reply;

/// For each value: the commands that create `k`, and a command that reads it.
const VALUES: &[(&[&str], &str)] = &[
    (&["SET k 40", "INCRBY k 2"], "GET k"),
    (&["PFADD k a b c"], "PFCOUNT k"),
    (&["RPUSH k a '' a 7", "LPUSH k z"], "LRANGE k 0 -1"),
    (&["SADD k z a m 1"], "SMEMBERS k"),
    (
        &["ZADD k -inf a 0.1 b", "ZINCRBY k 0.2 b"],
        "ZRANGE k 0 -1 WITHSCORES",
    ),
    (&["HSET k z 1 a 2 m 3"], "HGETALL k"),
    (
        &[
            "HSET k a 1 b 2 c 3",
            "HEXPIRE k 9 FIELDS 1 a",
            "HEXPIRE k 99 FIELDS 1 c",
        ],
        "HPTTL k FIELDS 3 a b c",
    ),
    (&["XGROUP CREATE k g 0 MKSTREAM"], "XINFO STREAM k FULL"),
    (
        &[
            "XADD k 1-9 a 1",
            "XADD k 2-0 a 2",
            "XADD k 99999999999-5 b 3 c 4",
            "XGROUP CREATE k g 0",
            "XGROUP CREATECONSUMER k g idle",
            "XREADGROUP GROUP g busy COUNT 2 STREAMS k >",
            "XDEL k 2-0",
        ],
        "XINFO STREAM k FULL",
    ),
];

fn holding(lines: &[&str]) -> TestReplica {
    let mut replica = TestReplica::new(1);
    lines
        .iter()
        .for_each(|line| assert!(!replica.run(line).is_error(), "{line}"));
    replica
}

fn dump(replica: &mut TestReplica) -> Bytes {
    let Reply::Bulk(payload) = replica.run("DUMP k") else {
        panic!("no payload")
    };
    payload
}

fn restore(replica: &mut TestReplica, payload: Bytes) -> Reply {
    replica.call(&[
        "RESTORE".into(),
        "k".into(),
        "0".into(),
        payload,
        "REPLACE".into(),
    ])
}

fn sealed(body: &[u8], version: u16) -> Bytes {
    let summed = [body, &version.to_le_bytes()].concat();
    [&summed[..], &crc64(&summed).to_le_bytes()].concat().into()
}

#[test]
fn restore_replaces_a_value_of_any_type_with_any_other() {
    for (lines, show) in VALUES {
        let mut source = holding(lines);
        for (former, _) in VALUES {
            let mut target = holding(&[former, &["EXPIRE k 100"][..]].concat());
            assert_eq!(restore(&mut target, dump(&mut source)), Reply::ok());
            assert_eq!(
                target.run(show),
                source.run(show),
                "{lines:?} over {former:?}"
            );
            assert_eq!(target.run("TTL k"), Reply::Int(-1));
        }
    }
}

#[test]
fn restore_with_an_invalid_payload_leaves_the_existing_key_unchanged() {
    let mut replica = holding(&["SET k before"]);
    for (payload, error) in [
        (Bytes::from("short"), BAD_FOOTER),
        (sealed(b"\x00\x01a", 9).slice(2..), BAD_FOOTER),
        (sealed(b"\x00\x01a", 999), BAD_FOOTER),
        (sealed(b"\x00\x02a", 9), BAD_FORMAT),
        (sealed(b"\x63\x01a", 9), BAD_FORMAT),
        // An empty set, and a set with a duplicate member.
        (sealed(b"\x02\x00", 9), BAD_FORMAT),
        (sealed(b"\x02\x02\x01a\x01a", 9), BAD_FORMAT),
    ] {
        assert_eq!(
            restore(&mut replica, payload.clone()),
            Reply::error(error),
            "{payload:?}"
        );
        assert_eq!(replica.run("GET k"), Reply::bulk("before"));
    }
}

#[test]
fn mutated_payload_is_rejected_or_restores_a_valid_value() {
    let mut rng = Rng::new(25);
    let mut taken = 0;
    for (lines, show) in VALUES {
        let payload = dump(&mut holding(lines));
        for _ in 0..std::env::var("REDYNAMO_FUZZ").map_or(500, |count| count.parse().unwrap()) {
            let mut body = payload[..payload.len() - 10].to_vec();
            for _ in 0..=rng.below(3) {
                let at = rng.below(body.len() as u64) as usize;
                match rng.below(4) {
                    0 => drop(body.splice(at..=at, *b"\x81\x7f\xff\xff\xff\xff\xff\xff\xff")),
                    1 => body[at] = rng.next_u64() as u8,
                    _ => body[at] = rng.below(4) as u8,
                }
            }
            let mut replica = TestReplica::new(1);
            if restore(&mut replica, sealed(&body, 12)).is_error()
                || replica.run("EXISTS k") == Reply::Int(0)
            {
                continue;
            }
            taken += 1;
            assert_eq!(
                restore(&mut TestReplica::new(2), dump(&mut replica)),
                Reply::ok(),
                "{body:?}"
            );
            for line in [
                show,
                "XINFO CONSUMERS k g",
                "XADD k * f v",
                "XAUTOCLAIM k g c 0 0",
                "XINFO GROUPS k",
            ] {
                replica.run(line);
            }
        }
    }
    assert!(taken > 100, "{taken}");
}

#[test]
fn dump_of_a_concurrently_written_key_contains_the_value_that_reads_return() {
    for (here, there, show, loses) in [
        ("SET k a", "SET k b", "GET k", true),
        ("INCR k", "INCR k", "GET k", false),
        ("SADD k a", "SADD k a", "SMEMBERS k", false),
        ("HSET k f a", "HSET k f b", "HGETALL k", true),
        ("SET k a", "RPUSH k b", "LRANGE k 0 -1", true),
        ("XADD k 1 f a", "XADD k 2 f b", "XINFO STREAM k", false),
    ] {
        let mut one = holding(&[here]);
        let mut other = TestReplica::new(2);
        let mut copy = TestReplica::new(3);
        other.run(there);
        other.send_to(&mut one);
        let encoded = one
            .view(Db(0), |view| encode_key(view, b"k", None))
            .unwrap()
            .unwrap();
        restore(&mut copy, encoded.value.payload());
        assert_eq!(
            (copy.run(show), encoded.had_siblings),
            (one.run(show), loses),
            "{here}"
        );
    }
}
