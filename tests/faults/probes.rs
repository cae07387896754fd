//! Verifies that each injected fault takes effect, so that a passing run is meaningful.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::Bytes;
use redynamo::base::rng::Rng;

use super::arena::{within, within_beside_others};
use super::cluster::Cluster;
use super::damage::StoreFile;
use super::large::Large;
use super::nemesis::{PATTERNS, Pattern};
use super::net::{Cut, Layer, Net, PORT, between, ip};
use super::number;
use super::wire::{Value, Wire};

const TIMEOUT: Duration = Duration::from_secs(2);

#[test]
#[ignore = "needs network namespaces, ip, iptables and libfaketime"]
fn network_partitions_block_exactly_the_specified_links() {
    within(
        "probes::network_partitions_block_exactly_the_specified_links",
        |_| {
            let mut net = Net::new(5);
            let nodes = [2, 0, 4, 1, 3];
            for pattern in PATTERNS {
                let ways = pattern.ways(&nodes);
                let layer = net.cut(Layer {
                    ways: ways.clone(),
                    cut: Cut::Swallow,
                });
                // A probe needs both directions of a link.
                let cut: BTreeSet<_> = ways
                    .iter()
                    .flat_map(|(a, b)| [(*a, *b), (*b, *a)])
                    .collect();
                let pings = pings(&net);
                let wrong: Vec<_> = pings
                    .iter()
                    .filter(|(way, answered)| *answered == cut.contains(way))
                    .collect();
                assert!(wrong.is_empty(), "{pattern:?}: {wrong:?}, cut {ways:?}");
                net.mend(layer);
            }
            assert!(
                pings(&net).iter().all(|(_, answered)| *answered),
                "all is mended"
            );
        },
    );
}

#[test]
fn each_partition_pattern_blocks_the_expected_number_of_links() {
    let ways = |pattern: Pattern| pattern.ways(&[0, 1, 2, 3, 4]).len();
    let counts = PATTERNS.map(ways);
    assert_eq!(counts, [12, 8, 8, 6, 10], "{PATTERNS:?}");
}

/// Probes TCP connectivity between all pairs of nodes concurrently.
fn pings(net: &Net) -> Vec<((usize, usize), bool)> {
    let ways = (0..5)
        .flat_map(|a| (0..5).map(move |b| (a, b)))
        .filter(|(a, b)| a != b);
    let ping = |(from, to): (usize, usize)| {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", net.namespace(from).display()));
        let connect = format!("exec 3<>/dev/tcp/{}/{PORT}", ip(to));
        command.args(["timeout", "0.7", "bash", "-c", &connect]);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        ((from, to), command.spawn().unwrap())
    };
    let running: Vec<_> = ways.map(ping).collect();
    // Nothing listens, so a reachable node refuses at once (code 1), and an unreachable one times
    // out (code 124).
    running
        .into_iter()
        .map(|(way, mut child)| (way, child.wait().unwrap().code() == Some(1)))
        .collect()
}

#[test]
#[ignore = "needs network namespaces, ip, iptables and libfaketime"]
fn pause_wipe_full_disk_and_clock_skew_faults_take_effect() {
    within(
        "probes::pause_wipe_full_disk_and_clock_skew_faults_take_effect",
        |dir| {
            let mut cluster = Cluster::of(3, 1, dir, &[]);
            has_its_own_time(&mut cluster);
            cluster.nodes[1].pause();
            let mut wire = cluster.nodes[1].wire(TIMEOUT).unwrap();
            assert!(wire.try_call(&["PING"]).is_err(), "paused");
            cluster.nodes[1].go_on();
            assert!(wire.read().is_ok(), "went on");
            refuses_writes_while_its_disk_is_full(&cluster);
            cluster.nodes[2].kill();
            assert!(cluster.nodes[2].data().join("rows").exists());
            cluster.nodes[2].wipe();
            assert!(!cluster.nodes[2].data().exists());
        },
    );
}

#[test]
#[ignore = "needs network namespaces, ip, iptables and libfaketime"]
fn bit_flip_and_address_rotation_faults_take_effect() {
    within(
        "probes::bit_flip_and_address_rotation_faults_take_effect",
        |dir| {
            let mut cluster = Cluster::of(3, 0, dir, &[]);
            let large = Large::begin(&cluster);
            // Damage the log first, because the first scrub flushes it to tables.
            for (at, kind) in [StoreFile::Segment, StoreFile::Table, StoreFile::Blob]
                .into_iter()
                .enumerate()
            {
                let node = &mut cluster.nodes[at];
                while !node.data().join("NODE").exists() {
                    assert_eq!(node.ended(), None);
                    sleep(Duration::from_millis(100));
                }
                node.kill();
                // Flip several bits, because damage to the last log record can look like a torn write.
                let mut rng = Rng::new(1);
                (0..20).for_each(|_| drop(node.flip_a_bit(kind, &mut rng).unwrap()));
                node.start();
                cluster.scrub().unwrap();
                let metrics = cluster.nodes[at].page("/metrics").unwrap();
                let found = metrics
                    .lines()
                    .find(|it| it.starts_with("redynamo_damage_found_total"));
                assert!(!found.unwrap().ends_with(" 0"), "{kind:?}");
                cluster.wait_until_whole().unwrap();
            }
            cluster.rotate_addresses(&[0, 1, 2]);
            cluster.nodes.iter_mut().for_each(|node| node.start());
            cluster.wait_until_whole().unwrap();
            let mut first = Wire::dial((ip(0), PORT).into(), 5 * TIMEOUT).unwrap();
            assert_eq!(
                first.say("CONFIG GET node-name").items()[1],
                "node-2".into()
            );
            large.look(&cluster).unwrap();
        },
    );
}

fn has_its_own_time(cluster: &mut Cluster) {
    let time = |wire: &mut Wire| wire.say("TIME").items()[0].text().parse::<i64>().unwrap();
    let mut wires: Vec<Wire> = cluster
        .nodes
        .iter()
        .map(|node| node.wire(TIMEOUT).unwrap())
        .collect();
    cluster.nodes[1].set_clock(3_600_000);
    let ahead = time(&mut wires[1]) - time(&mut wires[0]);
    assert!((3_595..=3_605).contains(&ahead), "{ahead} s ahead");
    cluster.nodes[1].set_clock(-60_500);
    let ahead = time(&mut wires[1]) - time(&mut wires[0]);
    assert!((-65..=-55).contains(&ahead), "{ahead} s ahead");
    cluster.nodes[1].set_clock(0);
}

fn refuses_writes_while_its_disk_is_full(cluster: &Cluster) {
    let node = &cluster.nodes[0];
    let big = "x".repeat(1 << 20);
    let mut wire = node.wire(Duration::from_secs(10)).unwrap();
    assert!(node.is_ready());
    node.fill_disk();
    let began = Instant::now();
    // The write-ahead log may have space allocated already, so the first writes can succeed.
    for key in 0.. {
        let _ = wire.try_call(&["SET", &format!("big:{key}"), &big]);
        if !node.is_ready() {
            break;
        }
        assert!(
            began.elapsed() < Duration::from_secs(60),
            "it took {key} MiB:\n{}",
            node.log()
        );
        sleep(Duration::from_millis(5));
    }
    node.free_disk();
}

/// Recovery must not wait for TCP's retransmission backoff. One node is isolated, and one direction is blocked between the
/// others. `REDYNAMO_CUT_SECONDS` sets the duration.
#[test]
#[ignore = "needs network namespaces, ip, iptables and libfaketime"]
fn nodes_reach_each_other_soon_after_a_long_network_partition() {
    within_beside_others(
        "probes::nodes_reach_each_other_soon_after_a_long_network_partition",
        |dir| {
            let mut cluster = Cluster::of(3, 0, dir, &[]);
            let mut ways = between(&[vec![0], vec![1, 2]]);
            ways.push((1, 2));
            let cut = cluster.net.cut(Layer {
                ways,
                cut: Cut::Swallow,
            });
            let length = Duration::from_secs(number("REDYNAMO_CUT_SECONDS").unwrap_or(60));
            let began = Instant::now();
            while began.elapsed() < length {
                for node in &cluster.nodes {
                    // The write only generates traffic, and may fail on an isolated node.
                    let _ = node
                        .wire(TIMEOUT)
                        .unwrap()
                        .try_call(&["SET", "key", "value"]);
                }
                sleep(Duration::from_millis(500));
            }
            cluster.net.mend(cut);
            let whole = cluster.wait_until_whole().unwrap();
            let equal = cluster.wait_until_equal(vec!["key".into()]).unwrap();
            println!("whole after {whole:?}, equal after {equal:?} more");
            cluster
                .nodes
                .iter()
                .for_each(|node| assert!(!node.log().contains("is off by"), "{}", node.log()));
            // Recovery takes at most 3 s on an idle machine.
            assert!(whole < Duration::from_secs(20), "{whole:?}");
        },
    );
}

#[test]
#[ignore = "needs network namespaces, ip, iptables and libfaketime"]
fn a_wiped_or_rolled_back_node_rejoins_and_recovers_its_data() {
    within(
        "probes::a_wiped_or_rolled_back_node_rejoins_and_recovers_its_data",
        |dir| {
            let mut cluster = Cluster::of(5, 0, dir, &[]);
            let keys: Vec<Bytes> = (0..1_000).map(|id| Bytes::from(format!("p{id}"))).collect();
            let mut wire = cluster.nodes[4].wire(TIMEOUT).unwrap();
            let mut write = |keys: &[Bytes]| {
                keys.iter().for_each(|key| {
                    assert_eq!(
                        wire.call(&[b"SET", key.as_ref(), b"kept"]),
                        Value::from("OK")
                    )
                });
            };
            write(&keys[..500]);
            cluster.nodes[0].kill();
            cluster.nodes[0].take_snapshot();
            cluster.nodes[0].start();
            cluster.wait_until_whole().unwrap();
            write(&keys[500..]);
            for (node, rolled_back) in [(1, false), (0, true)] {
                cluster.wait_until_equal(keys.clone()).unwrap();
                cluster.nodes[node].kill();
                if rolled_back {
                    cluster.nodes[node].roll_back()
                } else {
                    cluster.nodes[node].wipe()
                }
                cluster.nodes[node].start();
                let whole = cluster.wait_until_whole().unwrap();
                let equal = cluster.wait_until_equal(keys.clone()).unwrap();
                println!(
                    "rolled back: {rolled_back}; whole after {whole:?}, all owners equal after {equal:?} more"
                );
            }
        },
    );
}
