//! JSON documents and Bloom filters: large values, backup, export and import.

use std::fs;

use redynamo::base::rng::Rng;

use super::backup::{copy, noise, wait_for_backup};
use super::process::{Cluster, Node, program};
use super::wire::{Value, Wire, request};

const SMALL: &[&str] = &["--partitions", "16"];

fn commands() -> Vec<String> {
    let numbers: Vec<String> = (0..600).map(|n| n.to_string()).collect();
    let long = serde_json::Value::from(noise(1, 50_000));
    vec![
        format!(
            r#"JSON.SET doc $ {{"z":[{}],"long":{long},"a":{{"f":0.1}}}}"#,
            numbers.join(",")
        ),
        "JSON.ARRINSERT doc $.z 300 null".into(),
        "JSON.MSET doc $.a.g 1 other $ []".into(),
        "PEXPIREAT doc 4000000000000".into(),
        format!("BF.MADD grown {}", numbers.join(" ")),
        "BF.INSERT sparse CAPACITY 200000 NONSCALING ITEMS a b".into(),
    ]
}

fn contents(wire: &mut Wire) -> [Value; 5] {
    [
        "JSON.MGET doc other .",
        "PEXPIRETIME doc",
        "DUMP grown",
        "DUMP sparse",
        "BF.MEXISTS grown 0 599 x",
    ]
    .map(|line| wire.say(line))
}

/// Runs `export` or `import` on a file next to the data directory of node `home`.
fn transfer(verb: &str, home: &Node, file: &str, port: u16) {
    let run = program()
        .current_dir(home.dir.parent().unwrap())
        .args([verb, file, "--port", &port.to_string()])
        .output()
        .unwrap();
    assert!(run.status.success(), "{run:?}");
}

#[test]
fn json_and_bloom_filters_survive_a_kill_a_restore_and_an_export_and_import() {
    let (mut old, new) = (Cluster::of(1, SMALL), Cluster::of(3, SMALL));
    let (source, target) = (&mut old.nodes[0], &new.nodes[0]);
    let log: Vec<_> = commands()
        .iter()
        .map(|line| request(&line.split(' ').collect::<Vec<_>>()))
        .collect();
    assert!(!source.wire().pipeline(&log).iter().any(Value::is_error));
    let expected = contents(&mut source.wire());
    assert!(!expected.iter().any(Value::is_error));
    source.kill();
    let mut wire = source.serve().wire();
    assert!(contents(&mut wire) == expected);
    assert!(wire.say("MEMORY USAGE doc").int() > 50_000);

    assert_eq!(wire.say("DYNAMO.BACKUP all"), "OK".into());
    wait_for_backup(&mut wire);
    copy(
        &source.dir.join("backups/all"),
        &target.dir.join("backups/all"),
    );
    let mut wire = target.wire();
    assert_eq!(wire.say("DYNAMO.RESTORE all"), "OK".into());
    wait_for_backup(&mut wire);
    assert!(contents(&mut wire) == expected);

    transfer("export", source, "all.rdb", target.port);
    fs::write(source.dir.with_file_name("all.aof"), log.concat()).unwrap();
    for file in ["all.rdb", "all.aof"] {
        assert_eq!(wire.say("FLUSHALL"), "OK".into());
        transfer("import", source, file, target.port);
        assert!(contents(&mut wire) == expected, "{file}");
    }
}

#[test]
fn new_bloom_filters_follow_the_settings_on_every_node() {
    let cluster = Cluster::of(3, SMALL);
    let mut wire = cluster.nodes[0].wire();
    let settings = "CONFIG SET bf-error-rate 0.001 bf-initial-size 7 bf-expansion-factor 0";
    assert_eq!(wire.say(settings), "OK".into());
    wire.say("BF.INSERT model ERROR 0.001 CAPACITY 7 EXPANSION 0 ITEMS a");
    let model = wire.say("DUMP model");
    for key in ["a", "b", "c", "d", "e", "f"] {
        assert_eq!(wire.call(&["BF.ADD", key, "a"]).int(), 1);
        assert!(wire.call(&["DUMP", key]) == model, "{key}");
    }
    assert!(wire.say("CONFIG SET bf-error-rate nan").is_error());
    assert_eq!(wire.say("CONFIG SET bf-error-rate 0.5"), "OK".into());
    assert_eq!(
        wire.say("CONFIG GET bf-error-rate").items()[1],
        "0.25".into()
    );
}

/// Long arrays are indexed by row rank. The second half of the commands runs in one transaction.
#[test]
fn random_edits_of_a_long_json_array_match_a_vec_model() {
    let cluster = Cluster::of(3, SMALL);
    let (mut wire, mut rng) = (cluster.nodes[1].wire(), Rng::new(1));
    let mut model: Vec<u64> = (0..400).collect();
    let text = |items: &[u64]| serde_json::to_string(items).unwrap();
    assert_eq!(
        wire.say(&format!("JSON.SET k $ [[1],{},[2]]", text(&model))),
        "OK".into()
    );
    let mut queued = Vec::new();
    for round in 0..200 {
        let at = rng.below(model.len() as u64 - 3) as usize;
        let (line, expected) = match rng.below(6) {
            0 => {
                model.splice(at..at, [round, round + 1]);
                (
                    format!("ARRINSERT k [1] {at} {round} {}", round + 1),
                    model.len().to_string(),
                )
            }
            1 => {
                model.push(round);
                (format!("ARRAPPEND k [1] {round}"), model.len().to_string())
            }
            2 => {
                model = model[1..model.len() - 1].to_vec();
                ("ARRTRIM k [1] 1 -2".to_owned(), model.len().to_string())
            }
            3 => (format!("ARRPOP k [1] {at}"), model.remove(at).to_string()),
            4 => (
                format!("GET k $[1][{at}:{}]", at + 3),
                text(&model[at..at + 3]),
            ),
            _ => (
                format!("GET k $[1][-1,{}]", model.len()),
                text(&model[model.len() - 1..]),
            ),
        };
        if round == 100 {
            wire.say("MULTI");
        }
        let reply = wire.say(&format!("JSON.{line}"));
        if round < 100 {
            assert_eq!(reply.text(), expected, "{line}");
        } else {
            queued.push(expected);
        }
    }
    assert_eq!(
        wire.say("EXEC")
            .items()
            .iter()
            .map(Value::text)
            .collect::<Vec<_>>(),
        queued
    );
    assert_eq!(
        wire.say("JSON.GET k").text(),
        format!("[[1],{},[2]]", text(&model))
    );
}

#[test]
fn the_cached_text_of_a_document_follows_every_change() {
    for count in [1, 3] {
        let cluster = Cluster::of(count, SMALL);
        let mut wire = cluster.nodes[0].wire();
        let text = |first: u8| format!("[{first}{}]", ",0".repeat(50));
        let set = |key, first| format!("JSON.SET {key} $ {}", text(first));
        // Its last read does not outlive the script.
        let twice = "EVAL redis.call('JSON.SET','d','$[0]',9);assert(redis.call('JSON.GET','d'):byte(2)==57);redis.call('JSON.SET','d','$[0]',3) 0";
        let changes = [
            set("d", 1),
            "JSON.NUMINCRBY d $[0] 1".into(),
            twice.into(),
            format!("DEL d\n{}", set("d", 4)),
            format!("FLUSHDB\n{}", set("d", 5)),
            format!("{}\nRENAME other d", set("other", 6)),
        ];
        for (lines, first) in changes.iter().zip(1..) {
            lines
                .lines()
                .for_each(|it| assert!(!wire.say(it).is_error(), "{it}"));
            assert_eq!(wire.say("JSON.GET d").text(), text(first));
            assert_eq!(
                wire.say("JSON.MGET d $").items()[0].text(),
                format!("[{}]", text(first))
            );
        }
    }
}
