//! Going back to the former release, during an upgrade and after it.

use std::fs;
use std::process::Output;

use redynamo::storage::format::{FORMAT_VERSION, FORMER_FORMAT};

use super::process::{Cluster, Node, eventually, program};

const KEYS: usize = 3_000;

fn format_of(node: &Node) -> u32 {
    let text = fs::read_to_string(node.dir.join("FORMAT")).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("format "));
    line.unwrap().parse().unwrap()
}

pub fn run_downgrade(node: &Node) -> Output {
    program().arg("downgrade").arg(&node.dir).output().unwrap()
}

pub fn downgrade(node: &Node) {
    let output = run_downgrade(node);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(format_of(node), FORMER_FORMAT);
}

/// Writes small collections of several types, and changes a part of those of the round before.
fn fill(node: &Node, round: usize) {
    let script = "for n = 1, tonumber(ARGV[2]) do local key = ARGV[1] .. ':' .. n \
        redis.call('HSET', 'h' .. key, 'a', n, 'b', 'x') redis.call('ZADD', 'z' .. key, n, 'm', 0, 'o') \
        redis.call('RPUSH', 'l' .. key, 'first', n) redis.call('HSET', 'h' .. ARGV[1] - 1 .. ':' .. n, 'b', 'y') end";
    let reply = node
        .wire()
        .call(&["EVAL", script, "0", &round.to_string(), &KEYS.to_string()]);
    assert!(!reply.is_error(), "{reply:?}");
}

fn check(node: &Node, rounds: usize) {
    let mut wire = node.wire();
    for (round, n) in (1..=rounds).flat_map(|round| (1..=KEYS).step_by(7).map(move |n| (round, n)))
    {
        let mut read = |line: String| {
            Vec::from_iter(wire.say(&line).items().iter().map(|it| it.text())).join(" ")
        };
        let changed = if round < rounds { "y" } else { "x" };
        assert_eq!(
            read(format!("HGETALL h{round}:{n}")),
            format!("a {n} b {changed}")
        );
        assert_eq!(read(format!("ZRANGE z{round}:{n} 0 -1")), "o m");
        assert_eq!(
            read(format!("LRANGE l{round}:{n} 0 -1")),
            format!("first {n}")
        );
    }
}

#[test]
fn a_downgrade_that_is_killed_loses_nothing_and_can_be_repeated() {
    let mut cluster = Cluster::of(1, &[]);
    let node = &mut cluster.nodes[0];
    fill(node, 1);
    let refused = String::from_utf8(run_downgrade(node).stderr).unwrap();
    assert!(
        refused.contains("is in use by another process"),
        "{refused}"
    );
    for round in 2..=5 {
        node.terminate();
        let mut child = program().arg("downgrade").arg(&node.dir).spawn().unwrap();
        std::thread::sleep(std::time::Duration::from_millis(10 << round));
        child.kill().unwrap();
        child.wait().unwrap();
        check(node.serve(), round - 1);
        fill(node, round);
    }
    node.terminate();
    downgrade(node);
    check(node.serve(), 5);
    eventually("the format is raised again", || {
        format_of(node) == FORMAT_VERSION
    });
}

#[test]
fn a_downgrade_creates_no_store_in_a_directory_without_one() {
    let dir = tempfile::tempdir().unwrap();
    let output = program().arg("downgrade").arg(dir.path()).output().unwrap();
    assert!(String::from_utf8(output.stderr).unwrap().contains("FORMAT"));
    assert_eq!(
        (
            output.status.code(),
            fs::read_dir(dir.path()).unwrap().count()
        ),
        (Some(1), 0)
    );
}

mod long {
    use super::*;
    use crate::upgrade::former;

    fn switch(
        cluster: &mut Cluster,
        at: usize,
        is_former: bool,
        meanwhile: impl FnOnce(&mut Node),
    ) {
        let node = &mut cluster.nodes[at];
        node.terminate();
        node.build = is_former.then(former);
        meanwhile(node);
        node.serve();
        cluster.wait_until_whole();
    }

    #[test]
    #[ignore = "long: needs a build of 0.4.0 in REDYNAMO_FORMER"]
    fn nodes_return_to_0_4_0_as_they_are_during_an_upgrade_and_by_a_downgrade_after_it() {
        let mut cluster = Cluster::placed(3, &[], |node| node.build = Some(former()));
        fill(&cluster.nodes[0], 1);
        (0..2).for_each(|at| switch(&mut cluster, at, false, |_| ()));
        fill(&cluster.nodes[0], 2);
        (0..2).for_each(|at| {
            switch(&mut cluster, at, true, |node| {
                assert_eq!(format_of(node), FORMER_FORMAT)
            })
        });
        check(&cluster.nodes[0], 2);

        (0..3).for_each(|at| switch(&mut cluster, at, false, |_| ()));
        eventually("all formats are raised", || {
            cluster
                .nodes
                .iter()
                .all(|it| format_of(it) == FORMAT_VERSION)
        });
        fill(&cluster.nodes[0], 3);
        // A restart flushes the log, which packs the keys.
        (0..3).for_each(|at| switch(&mut cluster, at, false, |_| ()));
        fill(&cluster.nodes[0], 4);
        for at in 0..3 {
            switch(&mut cluster, at, true, |node| {
                assert!(!node.start().wait_for_the_end().success());
                assert!(
                    node.log()
                        .contains("has data format 6; this program knows up to 5")
                );
                assert!(!node.dir.join("damaged").exists());
                downgrade(node);
            });
            // A coordinator of format 6 must send this node what 0.4.0 reads.
            fill(&cluster.nodes[2], 5 + at);
        }
        for node in &cluster.nodes {
            check(node, 7);
            assert!(!node.log().contains("damaged"), "{}", node.log());
        }
    }
}
