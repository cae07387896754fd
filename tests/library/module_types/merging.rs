//! Checks the JSON and Bloom filter cases of `docs/concurrent.md`, and convergence over random histories.

use redynamo::base::rng::Rng;

use super::{dump, restore, run};
use support::harness::{News, TestReplica};

/// Runs `one` and `other` on two disconnected replicas, and returns both after merging. The second has the later timestamps.
fn cut(before: &str, one: &str, other: &str) -> [TestReplica; 2] {
    let [mut first, mut second] = [1, 2].map(TestReplica::new);
    run(&mut first, before);
    first.send_to(&mut second);
    second.now += 1000;
    run(&mut first, one);
    run(&mut second, other);
    first.send_to(&mut second);
    second.send_to(&mut first);
    [first, second]
}

#[test]
fn concurrent_json_writes_merge_as_documented() {
    for case in [
        r#"{"a":1,"b":1} | SET k $.a 2 | SET k $.b 3 | {"a":2,"b":3}"#,
        r#"{"a":1,"b":1} | MERGE k $ {"a":2} | MERGE k $ {"b":null} | {"a":2}"#,
        r#"{} | SET k $.o {"y":1} | SET k $.o {"x":2} | {"o":{"x":2}}"#,
        r#"{"a":1} | SET k $.a 2 | SET k $.a 3 | {"a":3}"#,
        r#"{"a":1} | NUMINCRBY k $.a 2 | NUMINCRBY k $.a 5 | {"a":6}"#,
        r#"{"o":{"a":1,"b":1},"c":1} | SET k $.o.a 2 | DEL k $.o | {"o":{"a":2},"c":1}"#,
        r#"{"o":{"a":1,"b":1},"c":1} | SET k $.o.a 2 | DEL k | {"o":{"a":2}}"#,
        r#"{"o":{"a":1}} | SET k $.o.a 2 | SET k $.o 7 | {"o":7}"#,
        r#"{"o":{"a":1}} | SET k $.o [7] | SET k $.o.a 2 | {"o":{"a":2}}"#,
        "[1] | ARRAPPEND k $ 2 3 | ARRAPPEND k $ 4 5 | [1,2,3,4,5]",
        "[1,2] | ARRINSERT k $ 0 0 | SET k $[1] 9 | [0,1,9]",
        "[1,2] | ARRPOP k | ARRPOP k | [1]",
        "[1,2] | ARRAPPEND k $ 3 | CLEAR k | [3]",
        "[1] | SET k $ [1,2,3] | SET k $ [4,5] | [4,5]",
    ] {
        let parts: Vec<&str> = case.split(" | ").collect();
        let [one, other] = [1, 2].map(|at| format!("JSON.{}", parts[at]));
        for mut side in cut(&format!("JSON.SET k $ {}", parts[0]), &one, &other) {
            assert_eq!(run(&mut side, "JSON.GET k"), parts[3], "{case}");
        }
    }
}

fn set_embedding(first: u64) -> String {
    let numbers = Vec::from_iter((first..first + 768).map(|it| format!("{it}.5")));
    format!(r#"JSON.SET k $ {{"v":[{}]}}"#, numbers.join(","))
}

#[test]
fn a_pop_from_an_embedding_does_not_keep_a_deleted_key() {
    for mut side in cut(&set_embedding(0), "JSON.ARRPOP k $.v", "DEL k") {
        assert_eq!(run(&mut side, "EXISTS k"), "0");
    }
}

#[test]
fn a_later_embedding_wins_over_concurrent_elements() {
    for earlier in ["JSON.SET k $.v[0] 9", "JSON.SET k $.v [9]"] {
        for mut side in cut(&set_embedding(0), earlier, &set_embedding(200)) {
            assert_eq!(run(&mut side, "JSON.GET k .v[0]"), "200.5", "{earlier}");
        }
    }
}

#[test]
fn a_stand_in_that_deletes_an_embedding_does_not_undo_a_pop() {
    for deletion in ["DEL k", "JSON.DEL k $.v", "JSON.SET k $.v []"] {
        let [mut first, mut second, mut stand_in] = [1, 2, 3].map(TestReplica::new);
        run(&mut first, &set_embedding(0));
        first.send_to(&mut second);
        run(&mut second, "JSON.SET k $.v[1] 9");
        let popped = run(&mut first, "JSON.SET k $.v[2] 8; JSON.ARRPOP k .v");
        assert_eq!(popped, "767.5");
        first.send_to(&mut stand_in);
        run(&mut stand_in, deletion);
        stand_in.send_to(&mut first);
        second.send_to(&mut first);
        let merged = run(&mut first, "JSON.GET k $.v[1,2,-1]");
        if deletion.starts_with("JSON.SET") {
            // The new array replaces the whole embedding, which the stand-in had not seen and so stays as a sibling.
            assert_eq!(merged, "[9]");
            let all = format!("{:?}", first.run("DYNAMO.GET k"));
            assert!(
                all.contains("[0.5,9,3.5,") && all.contains(",766.5]"),
                "{all}"
            );
        } else {
            assert_eq!(merged, "[9,3.5,766.5]", "{deletion}");
        }
    }
}

#[test]
fn concurrent_bloom_filter_writes_merge_as_documented() {
    for (before, one, other, found, count) in [
        ("BF.ADD k a", "BF.ADD k b", "BF.ADD k c", "1 1 1", "3"),
        ("PING", "BF.ADD k a", "BF.ADD k a", "1 0 0", "2"),
        (
            "PING",
            "BF.ADD k a",
            "BF.INSERT k CAPACITY 9999 ITEMS b",
            "1 1 0",
            "2",
        ),
        (
            "BF.INSERT k CAPACITY 1 ITEMS a",
            "BF.ADD k b",
            "BF.ADD k c",
            "1 1 1",
            "3",
        ),
        (
            "BF.INSERT k CAPACITY 999999 ITEMS a",
            "BF.ADD k b",
            "DEL k",
            "0 1 0",
            "1",
        ),
        (
            "BF.INSERT k CAPACITY 999999 ITEMS a b",
            "BF.ADD k b",
            "DEL k",
            "0 1 0",
            "0",
        ),
    ] {
        for mut side in cut(before, one, other) {
            assert_eq!(
                run(&mut side, "BF.MEXISTS k a b c"),
                found,
                "{one} | {other}"
            );
            assert_eq!(run(&mut side, "BF.CARD k"), count, "{one} | {other}");
        }
    }
}

/// Runs commands on three replicas that occasionally catch up. All must converge, as must a fourth that receives every change
/// twice in random order. Returns the fourth and a copy made with `DUMP`.
fn converge(seed: u64, mut command: impl FnMut(&mut Rng, &mut TestReplica)) -> [TestReplica; 2] {
    let (mut rng, mut log) = (Rng::new(seed), Vec::<News>::new());
    let mut replicas = [1, 2, 3].map(|actor| (TestReplica::new(actor), 0));
    for _ in 0..16 {
        let (replica, received) = &mut replicas[rng.below(3) as usize];
        if rng.chance(0.3) {
            replica.receive(&log[*received..]);
            *received = log.len();
        }
        command(&mut rng, replica);
        log.extend(replica.news());
    }
    let ([mut late, mut copy], mut twice) =
        ([4, 5].map(TestReplica::new), [&log[..], &log].concat());
    rng.shuffle(&mut twice);
    late.receive(&twice);
    let payload = dump(&mut late);
    for (replica, received) in &mut replicas {
        replica.receive(&log[*received..]);
        assert_eq!(dump(replica), payload, "seed {seed}");
    }
    if let Some(payload) = payload {
        assert_eq!(restore(&mut copy, &payload), "OK", "seed {seed}");
    }
    [late, copy]
}

#[test]
fn json_documents_converge_in_any_order_and_overwritten_values_stay_hidden() {
    const VALUES: [&str; 5] = [
        "1",
        "[]",
        r#"{"a":[1,{"b":2}],"b":{"a":3}}"#,
        "[[1],2]",
        r#"{"a":null}"#,
    ];
    const PATHS: [&str; 8] = [
        "$", "$.a", "$.b", "$.b.a", "$..a", "$..[0]", "$.*", "$.a[-1]",
    ];
    const COMMANDS: [&str; 9] = [
        "SET k % ?",
        "SET k % ?",
        "MERGE k % ?",
        "DEL k %",
        "CLEAR k %",
        "ARRAPPEND k % ?",
        "ARRINSERT k % 1 ?",
        "ARRPOP k % 0",
        "NUMINCRBY k % 1",
    ];
    for seed in 0..60 {
        let [mut merged, mut copy] = converge(seed, |rng, replica| {
            let line = rng
                .pick(&COMMANDS)
                .unwrap()
                .replace('%', rng.pick(&PATHS).unwrap())
                .replace('?', rng.pick(&VALUES).unwrap());
            run(
                replica,
                &format!("JSON.SET k $ {} NX; JSON.{line}", VALUES[2]),
            );
        });
        // The copy has neither siblings nor hidden rows.
        for line in [
            "PING",
            "JSON.ARRLEN k $..*",
            "JSON.SET k $.z 1",
            "JSON.SET k $.*.* []",
            "JSON.SET k $.* {}",
            "JSON.SET k $ []",
        ] {
            for line in [line, "JSON.GET k $ $..*"] {
                assert_eq!(
                    run(&mut merged, line),
                    run(&mut copy, line),
                    "seed {seed}: {line}"
                );
            }
        }
    }
}

#[test]
fn bloom_filters_converge_in_any_order_without_false_negatives() {
    for seed in 0..40 {
        let mut items = String::new();
        let ends = converge(seed, |rng, replica| {
            let (capacity, more) = (
                rng.pick(&[1, 3, 500]).unwrap(),
                format!(" {} {}", rng.below(50), rng.below(50)),
            );
            run(
                replica,
                &format!("BF.INSERT k CAPACITY {capacity} ITEMS{more}"),
            );
            items += &more;
        });
        for mut replica in ends {
            let found = run(
                &mut replica,
                &format!("RENAME k moved; BF.MEXISTS moved{items}"),
            );
            assert_eq!(found, ["1"; 32].join(" "), "seed {seed}");
        }
    }
}
