//! Checks that streamed and buffered range replies are identical.

use bytes::BytesMut;

use crate::elements::READ_AT_ONCE;
use crate::harness::TestReplica;
use redynamo_resp::{Protocol, Reply, encode};

/// Enough members to force a streamed reply. Several share each score.
const MEMBERS: i64 = 5 * READ_AT_ONCE as i64;

fn score_of(member: i64) -> i64 {
    member / 3
}

/// Builds Redis' reply for these members, in this order.
fn expected(members: &[i64], with_scores: bool) -> Reply {
    let name = |member: &i64| Reply::bulk(format!("m{member:03}"));
    if with_scores {
        Reply::Pairs(
            members
                .iter()
                .map(|m| (name(m), Reply::Double(score_of(*m) as f64)))
                .collect(),
        )
    } else {
        Reply::Array(members.iter().map(name).collect())
    }
}

#[test]
fn streamed_and_buffered_range_replies_have_the_same_format() {
    let mut replica = TestReplica::new(1);
    (0..MEMBERS)
        .for_each(|member| drop(replica.run(&format!("ZADD z {} m{member:03}", score_of(member)))));
    let mut long = 0;
    for (first, last) in [
        (0, MEMBERS),
        (1, 3),
        (4, MEMBERS - 2),
        (MEMBERS / 2, MEMBERS),
        (7, 7),
        (9, 2),
    ] {
        let ranked: Vec<i64> = (first..=last).filter(|member| *member < MEMBERS).collect();
        let from_end: Vec<i64> = ranked.iter().map(|rank| MEMBERS - 1 - rank).collect();
        let scored: Vec<i64> = (0..MEMBERS)
            .filter(|member| (first..=last).contains(&score_of(*member)))
            .collect();
        let scored_back: Vec<i64> = scored.iter().rev().copied().collect();
        let limited: Vec<i64> = scored
            .iter()
            .skip(2)
            .take(READ_AT_ONCE as usize + 3)
            .copied()
            .collect();
        let limit = format!("{first} {last} BYSCORE LIMIT 2 {}", READ_AT_ONCE + 3);
        for (range, members) in [
            (format!("{first} {last}"), &ranked),
            (format!("{first} {last} REV"), &from_end),
            (format!("{first} {last} BYSCORE"), &scored),
            (format!("{last} {first} BYSCORE REV"), &scored_back),
            (limit, &limited),
        ] {
            for with_scores in [false, true] {
                let line = format!(
                    "ZRANGE z {range}{}",
                    if with_scores { " WITHSCORES" } else { "" }
                );
                for protocol in [Protocol::Resp2, Protocol::Resp3] {
                    let mut wanted = BytesMut::new();
                    let mut found = BytesMut::new();
                    encode(&expected(members, with_scores), protocol, &mut wanted);
                    match replica.run(&line) {
                        Reply::Long(reply) => {
                            long += 1;
                            encode(&reply.whole(), protocol, &mut found);
                        }
                        reply => encode(&reply, protocol, &mut found),
                    }
                    assert_eq!(found, wanted, "{line} in {protocol:?}");
                }
            }
        }
    }
    assert!(long > 30, "only {long} replies were long");
}
