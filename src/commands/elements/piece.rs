//! Emulates Redis' compact encodings (listpack, intset) of small collections. Besides `OBJECT ENCODING`, clients rely on their
//! element order, and on one scan returning the whole collection.
//!
//! Small integer sets are returned in numeric order, and sorted sets in score order. Other small collections are returned in
//! insertion order, as far as it can be reconstructed: see [`order`].

use super::member_of;
use super::scored::Scored;
use redynamo_base::kind::Kind;
use redynamo_base::num::parse_i64;
use redynamo_model::key_reader::CollectionInfo;
use redynamo_model::name::HASH_BYTES;
pub(crate) use redynamo_model::order::MAX_ORDERED_ELEMENTS;
use redynamo_model::{Element, Fault, KeyReader, order};

/// Returns the `OBJECT ENCODING` that Redis would use and, for a compact encoding, the elements in order.
pub(crate) fn encoding(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: CollectionInfo,
) -> Result<(&'static str, Option<Vec<Element>>), Fault> {
    let limits = reader.compact_encoding_limits();
    let (listpack, intset, table) = match held.kind {
        Kind::Zset => (limits.zset, 0, "skiplist"),
        Kind::Set => (limits.set, limits.intset, "hashtable"),
        _ => (limits.hash, 0, "hashtable"),
    };
    if held.count > listpack.entries.max(intset).min(MAX_ORDERED_ELEMENTS) {
        return Ok((table, None));
    }
    let now = reader.now();
    let mut elements = Vec::new();
    reader.for_each_element(key, held, |element| {
        elements.push(element);
        Ok::<(), Fault>(())
    })?;
    let is_short = |element: &Element| {
        member_of(element).len() <= listpack.value
            && (held.kind != Kind::Hash || element.visible_value(now).len() <= listpack.value)
    };
    let encoding = if held.count <= intset && elements.iter().all(is_integer) {
        "intset"
    } else if held.count <= listpack.entries && elements.iter().all(is_short) {
        "listpack"
    } else {
        return Ok((table, None));
    };
    arrange(held.kind, &mut elements, now);
    Ok((encoding, Some(elements)))
}

/// Sorts a collection's elements into the order of Redis' compact encodings.
pub(crate) fn arrange(kind: Kind, elements: &mut [Element], now: u64) {
    match kind {
        Kind::Zset => elements.sort_by(|a, b| Scored::of(a, now).order(&Scored::of(b, now))),
        Kind::Set if elements.iter().all(is_integer) => elements.sort_by_cached_key(integer),
        _ => order::sort_by_insertion(elements, |it| order::first_insertion(&it.cell)),
    }
}

fn is_integer(element: &Element) -> bool {
    integer(element).is_some()
}

fn integer(element: &Element) -> Option<i64> {
    parse_i64(element.name.get(HASH_BYTES..)?)
}

#[cfg(test)]
mod tests {
    use crate::harness::TestReplica;
    use redynamo_resp::Reply;

    fn words(reply: Reply) -> Vec<String> {
        let text = |reply: Reply| {
            if let Reply::Bulk(text) = reply {
                String::from_utf8_lossy(&text).into()
            } else {
                String::new()
            }
        };
        match reply {
            Reply::Array(items) | Reply::Set(items) => items.into_iter().map(text).collect(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn small_hash_keeps_insertion_order_across_replicas() {
        let (mut one, mut other) = (TestReplica::new(2), TestReplica::new(1));
        one.run("HSET h zeta 1 alpha 2 mid 3");
        one.run("HINCRBY h zeta 1");
        one.run("HINCRBY h n 1");
        one.run("HINCRBY h n 1");
        assert_eq!(words(one.run("HKEYS h")), ["zeta", "alpha", "mid", "n"]);
        one.send_to(&mut other);
        other.now += 10;
        other.run("HSET h beta 4");
        other.send_to(&mut one);
        for side in [&mut one, &mut other] {
            assert_eq!(
                words(side.run("HKEYS h")).last().map(String::as_str),
                Some("beta")
            );
        }
        assert_eq!(words(one.run("HKEYS h")), words(other.run("HKEYS h")));
    }

    #[test]
    fn overwritten_field_keeps_its_position_unless_it_had_expired() {
        let mut replica = TestReplica::new(1);
        replica.run("HSET h zeta 1 alpha 2 mid 3 last 4");
        for line in [
            "HSET h zeta 5",
            "HINCRBYFLOAT h zeta 0.5",
            "HSET h zeta 6",
            "HSETEX h KEEPTTL FIELDS 1 zeta 7",
            "HSETEX h PX 100 FIELDS 1 alpha 8",
        ] {
            replica.run(line);
            let fields = words(replica.run("HKEYS h"));
            assert_eq!(fields, ["zeta", "alpha", "mid", "last"], "{line}");
        }
        replica.now += 200;
        replica.run("HSET h alpha 9");
        let fields = words(replica.run("HKEYS h"));
        assert_eq!(fields, ["zeta", "mid", "last", "alpha"]);
    }

    #[test]
    fn re_adding_a_member_keeps_its_position_in_a_small_set() {
        let mut replica = TestReplica::new(1);
        replica.run("SADD s zeta alpha mid");
        replica.run("SADD s new zeta");
        let members = words(replica.run("SMEMBERS s"));
        assert_eq!(members, ["zeta", "alpha", "mid", "new"]);
    }

    #[test]
    fn overwritten_field_survives_a_concurrent_expiry() {
        let (mut one, mut other) = (TestReplica::new(1), TestReplica::new(2));
        one.run("HSET h f first");
        one.run("HSET h f second");
        one.send_to(&mut other);
        other.run("HPEXPIRE h 100 FIELDS 1 f");
        one.run("HSET h f third");
        other.send_to(&mut one);
        one.now += 200;
        assert_eq!(words(one.run("HVALS h")), ["third"]);
    }

    #[test]
    fn small_integer_set_is_returned_in_numeric_order() {
        let mut replica = TestReplica::new(1);
        replica.run("SADD s 30 -5 200 1");
        assert_eq!(words(replica.run("SMEMBERS s")), ["-5", "1", "30", "200"]);
        replica.run("SADD s word");
        assert_eq!(
            words(replica.run("SMEMBERS s")),
            ["30", "-5", "200", "1", "word"]
        );
    }
}
