//! What a merge must result in, computed from the history alone.

use std::collections::BTreeSet;

use super::*;

/// Runs `act` at random sides through two network partitions, and `judge` whenever the sides are connected.
fn through_partitions<S: Default>(
    act: impl Fn(&mut Pair, usize, &mut Rng, &mut S),
    judge: impl Fn(&mut Pair, &mut S),
) {
    for seed in seeds() {
        let (mut rng, mut pair, mut model) = (Rng::new(seed), Pair::new(), S::default());
        for phase in 0..5 {
            if phase % 2 == 1 {
                pair.cut(*rng.pick(&CUTS).unwrap());
            }
            for _ in 0..rng.below(6) {
                act(&mut pair, rng.below(2) as usize, &mut rng, &mut model);
            }
            pair.heal();
            judge(&mut pair, &mut model);
        }
    }
}

/// The additions that no removal has seen, each with the side that alone knows it.
#[derive(Default)]
struct Additions(Vec<(Option<usize>, String)>);

/// Adds with `add`, whose last number is what it adds, and removes the key. `judge` gets the additions that must remain.
fn add_and_remove(add: &str, judge: impl Fn(&mut Pair, Vec<&str>)) {
    through_partitions(
        |pair, side, rng, Additions(left)| {
            if rng.chance(0.25) {
                pair.run(
                    side,
                    &random_line(rng, "DEL k; FLUSHDB; RENAME k j; PEXPIRE k 0"),
                );
                return left.retain(|(only, _)| *only == Some(1 - side));
            }
            let line = random_line(rng, add).replace('#', &pair.history.len().to_string());
            let is_new = pair.run(side, "EXISTS k") == "0";
            if !pair.run(side, &line).contains("not an integer") {
                let added = line.rsplit(' ').find(|it| it.parse::<f64>().is_ok());
                left.push((pair.is_cut.then_some(side), added.unwrap().into()));
            }
            if is_new {
                pair.run(side, "EXPIRE k 600");
            }
        },
        |pair, Additions(left)| {
            left.iter_mut().for_each(|it| it.0 = None);
            assert_eq!(
                pair.run(0, "TTL k"),
                if left.is_empty() { "-2" } else { "600" }
            );
            if !left.is_empty() {
                judge(pair, left.iter().map(|it| &*it.1).collect());
            }
        },
    );
}

#[test]
fn a_counter_is_the_sum_of_the_increments_that_no_removal_saw_and_keeps_its_expiry() {
    for (add, read) in [
        ("INCRBY k <#|-3>", "GET k"),
        ("INCRBY k #; INCRBYFLOAT k <#|0.5|-1.5>", "GET k"),
        ("HINCRBY k f #; HINCRBYFLOAT k f <#|0.5>", "HGET k f"),
        ("ZINCRBY k <#|0.5> m", "ZSCORE k m"),
    ] {
        add_and_remove(add, |pair, left| {
            let sum: f64 = left.iter().map(|it| it.parse::<f64>().unwrap()).sum();
            assert_eq!(pair.run(1, read), sum.to_string());
        });
    }
}

#[test]
fn a_collection_has_the_elements_that_no_removal_saw_and_keeps_its_expiry() {
    for (add, read) in [
        ("SADD k #", "SMEMBERS k"),
        ("HSET k # v", "HKEYS k"),
        ("ZADD k 1 #", "ZRANGE k 0 -1"),
        ("<LPUSH|RPUSH> k #", "LRANGE k 0 -1"),
        ("XADD k * f #", "XRANGE k - +"),
    ] {
        add_and_remove(add, |pair, mut left| {
            let reply = pair.run(1, read);
            let mut found = Vec::from_iter(reply.split(' ').filter(|it| it.parse::<u64>().is_ok()));
            found.sort_unstable();
            left.sort_unstable();
            assert_eq!(found, left);
        });
    }
}

#[test]
fn a_sketch_knows_the_items_that_no_removal_saw_and_keeps_its_expiry() {
    for (add, ask, known) in [
        ("BF.ADD k #", "BF.EXISTS", "Bool(true)"),
        ("PFADD k #", "PFADD", "0"),
    ] {
        add_and_remove(add, |pair, left| {
            for item in left {
                assert_eq!(pair.run(1, &format!("{ask} k {item}")), known);
            }
        });
    }
}

#[test]
fn generated_stream_ids_differ_and_a_group_receives_every_entry() {
    fn work(pair: &mut Pair, side: usize, unread: &mut BTreeSet<String>) {
        let reply = pair.run(side, "XREADGROUP GROUP g c COUNT 2 STREAMS k >");
        for id in reply.split(' ').filter(|it| it.contains('-')) {
            unread.remove(id);
            pair.run(side, &format!("XACKDEL k g IDS 1 {id}"));
        }
    }
    through_partitions(
        |pair, side, rng, [all, unread]: &mut [BTreeSet<String>; 2]| {
            pair.run(side, "XGROUP CREATE k g 0 MKSTREAM");
            if rng.chance(0.3) {
                return work(pair, side, unread);
            }
            let id = pair.run(side, &random_line(rng, "XADD k <*|*|*|2000000-*> f v"));
            assert!(all.insert(id.clone()), "{id} was given twice");
            unread.insert(id);
        },
        |pair, [_, unread]| {
            (0..6).for_each(|_| work(pair, 0, unread));
            assert!(unread.is_empty(), "{unread:?} were not delivered");
        },
    );
}

#[test]
fn of_two_json_values_written_whole_one_is_shown_and_the_other_is_its_sibling() {
    const VALUES: &str =
        r#"{"a":[1,2,#],"b":{"c":#}}; {"c":#,"a":[{"d":#}]}; {"b":{"d":[#]}}; [#,[1,2],3]; [[#]]"#;
    const EDITS: &str =
        "JSON.SET k @.<e|b.e|a> <#|[#]>; JSON.ARRAPPEND k <@|@.a> #; JSON.DEL k @.a[0]; SLEEP 1";
    for seed in seeds() {
        let (mut rng, mut pair) = (Rng::new(seed), Pair::new());
        let path = random_line(&mut rng, "$; $.o; $.new");
        pair.run(0, r#"JSON.SET k $ '{"o":{"z":1}}'"#);
        pair.cut(*rng.pick(&CUTS).unwrap());
        let documents = [0, 1].map(|side| {
            let mut lines = vec![format!("JSON.SET k @ '{}'", random_line(&mut rng, VALUES))];
            lines.extend((0..rng.below(3)).map(|_| random_line(&mut rng, EDITS)));
            pair.run(
                side,
                &lines
                    .join("; ")
                    .replace('@', &path)
                    .replace('#', &side.to_string()),
            );
            pair.run(side, "JSON.GET k")
        });
        pair.heal();
        let (merged, siblings) = (pair.run(0, "JSON.GET k"), pair.run(0, "DYNAMO.GET k"));
        assert!(documents.contains(&merged), "{merged}");
        assert!(
            documents
                .iter()
                .all(|it| *it == merged || siblings.contains(it)),
            "{siblings}"
        );
    }
}
