//! Compares packed arrays of floats with arrays of integers, which have a row for each element.

use std::ops::Range;

use redynamo::base::rng::Rng;

use super::merging::{converge, cut};
use super::{dump, run};
use crate::fuzz::harness::TestReplica;

/// What follows each number in the two forms.
const FORMS: [&str; 2] = [".0", ""];
const READS: [&str; 5] = [
    "GET k",
    "GET k $..*",
    "ARRLEN k $..*",
    "GET k $.v[-1,0,40,66]",
    "GET k $.v[3:-2]",
];

fn array(numbers: Range<u64>, form: &str) -> String {
    format!(
        "[{}]",
        Vec::from_iter(numbers.map(|n| format!("{n}{form}"))).join(",")
    )
}

fn create(form: &str) -> String {
    format!(r#"JSON.SET k $ {{"a":1,"v":{}}}"#, array(0..70, form))
}

fn contents(replica: &mut TestReplica) -> [String; 5] {
    READS.map(|line| run(replica, &format!("JSON.{line}")).replace(".0", ""))
}

fn edit(rng: &mut Rng, form: &str) -> String {
    let at = [0, -1, rng.below(140) as i64 - 70][rng.below(3) as usize];
    let line = match rng.below(13) {
        0 => format!("SET k $.v[{at}] 500"),
        1 => format!("SET k $.v[{at}] {}", array(200..264, form)),
        2 => format!("DEL k $.v[{at}:][1]"),
        3 => format!("ARRPOP k $.v {at}"),
        4 => format!("ARRINSERT k $.v {at} 600 601"),
        5 => format!("ARRINSERT k $.v {at}{}", " 7".repeat(40)),
        6 => format!("ARRAPPEND k $.v{}", " 8".repeat(40)),
        7 => format!("ARRTRIM k $.v 2 {at}"),
        8 => format!("NUMINCRBY k $.v[{at},5,{at}] 1"),
        9 => "NUMMULTBY k $.v[*] 2".into(),
        10 => format!("DEL k $.v[?(@<{at})]"),
        11 => format!(r#"MERGE k $.v[{at}] {{"m":1}}"#),
        _ => "CLEAR k $.v".into(),
    };
    format!("JSON.{line}")
}

fn edit_or_replace(rng: &mut Rng, form: &str) -> String {
    if rng.chance(0.2) {
        return format!("JSON.SET k $.v {}", array(100..160 + rng.below(20), form));
    }
    edit(rng, form)
}

#[test]
fn an_embedding_takes_nine_bytes_for_each_number_and_keeps_their_types() {
    let text = format!(
        "[0,-7,18446744073709551615,-0.0,1e-300{}]",
        ",0.1".repeat(763)
    );
    let replica = &mut TestReplica::new(1);
    assert_eq!(
        run(replica, &format!("JSON.SET k $ {text}; JSON.GET k")),
        text
    );
    let bytes: usize = run(replica, "JSON.DEBUG MEMORY k").parse().unwrap();
    assert_eq!(bytes / 768, 9);
}

#[test]
fn commands_give_the_same_replies_in_both_forms() {
    for seed in 0..60 {
        let [packed, plain] = FORMS.map(|form| {
            let (rng, replica) = (&mut Rng::new(seed), &mut TestReplica::new(1));
            run(replica, &create(form));
            Vec::from_iter((0..8).map(|_| {
                let reply = run(replica, &edit_or_replace(rng, form)).replace(".0", "");
                (reply, contents(replica))
            }))
        });
        assert_eq!(packed, plain, "seed {seed}");
    }
}

#[test]
fn concurrent_changes_merge_alike_in_both_forms() {
    for seed in 0..200 {
        let [packed, plain] = FORMS.map(|form| {
            let rng = &mut Rng::new(seed);
            let (one, other) = (edit_or_replace(rng, form), edit(rng, form));
            cut(&create(form), &one, &other).each_mut().map(contents)
        });
        assert_eq!(packed, plain, "seed {seed}");
    }
}

#[test]
fn whole_writes_and_deletions_merge_as_documented() {
    let set = |numbers| format!("JSON.SET k $.v {}", array(numbers, ".5"));
    for (one, other, path, merged) in [
        (
            &*set(100..170),
            &*set(200..264),
            "$.v[63,64]",
            "[263.5,164.5]",
        ),
        (
            "JSON.SET k $.v[1] 9",
            &set(200..264),
            "$.v[:2]",
            "[200.5,9]",
        ),
        ("JSON.SET k $.v [9]", &set(200..264), "$.v[:2]", "[9,201.5]"),
        ("JSON.SET k $.v[1] 9", "DEL k", ".", r#"{"v":[9]}"#),
        ("JSON.ARRPOP k $.v", "JSON.DEL k $.v", ".", r#"{"a":1}"#),
        ("JSON.ARRPOP k $.v", "DEL k", ".", "{}"),
    ] {
        for mut side in cut(&create(".5"), one, other) {
            assert_eq!(run(&mut side, &format!("JSON.GET k {path}")), merged);
        }
    }
}

#[test]
fn a_deletion_that_has_seen_only_a_pop_does_not_bring_its_number_back() {
    let [mut first, mut second] = [1, 2].map(TestReplica::new);
    run(&mut first, &create(".5"));
    first.news();
    run(&mut first, "JSON.ARRPOP k $.v");
    first.send_to(&mut second);
    assert_eq!(run(&mut second, "DEL k"), "1");
    second.send_to(&mut first);
    assert_eq!(run(&mut first, "JSON.ARRINDEX k .v 69.5"), "-1");
}

#[test]
fn a_deletion_that_has_seen_only_one_of_two_edits_leaves_the_array_of_the_other() {
    let [mut first, mut second, mut third] = [1, 2, 3].map(TestReplica::new);
    run(&mut first, &create(".5"));
    first.send_to(&mut second);
    let edited = run(&mut second, "JSON.SET k $.v[1] 9; JSON.GET k $.v");
    run(&mut first, "JSON.ARRPOP k $.v");
    first.send_to(&mut third);
    assert_eq!(run(&mut third, "DEL k"), "1");
    third.send_to(&mut first);
    second.send_to(&mut first);
    assert_eq!(run(&mut first, "JSON.GET k $.v"), edited);
}

#[test]
fn replicas_converge_and_copies_equal_their_source() {
    for seed in 0..30 {
        let [mut merged, mut copy] = converge(seed, |rng, replica| {
            run(
                replica,
                &format!("{} NX; {}", create(".0"), edit_or_replace(rng, ".0")),
            );
        });
        assert_eq!(contents(&mut merged), contents(&mut copy), "seed {seed}");
        run(&mut merged, "RENAME k moved; RENAME moved k");
        let rng = &mut Rng::new(seed);
        for line in [edit(rng, ".0"), edit(rng, ".0")] {
            assert_eq!(
                run(&mut merged, &line),
                run(&mut copy, &line),
                "seed {seed}"
            );
            assert_eq!(dump(&mut merged), dump(&mut copy), "seed {seed}: {line}");
        }
    }
}

#[test]
fn packed_numbers_count_towards_the_work_of_a_path() {
    let replica = &mut TestReplica::new(1);
    run(
        replica,
        &format!("JSON.SET k $ [{}]", array(0..4_096, ".5")),
    );
    let reply = run(replica, &format!("JSON.GET k $[0{}]", ",0".repeat(700)));
    assert!(reply == "ERR the path visits too many values");
}
