//! Running nodes whose disks fill up. Mounting the test disks requires root. `REDYNAMO_DISK_MB=1000` enlarges those that are
//! filled with data.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use super::backup::noise;
use super::bucket::{fails, succeeds};
use super::eviction::figure;
use super::process::{ALONE, Cluster, Node, TIMEOUT};
use super::wire::{Value, Wire, request};

const MIB: usize = 1 << 20;

/// A small tmpfs with a filler file that uses up its space. It is unmounted on drop.
struct SmallDisk {
    path: PathBuf,
    filler: PathBuf,
}

impl SmallDisk {
    fn mount(path: &Path, mib: usize) -> SmallDisk {
        fs::create_dir_all(path).unwrap();
        let size = format!("size={mib}m");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "tmpfs"])
            .arg(path)
            .output();
        assert!(
            mounted.as_ref().is_ok_and(|output| output.status.success()),
            "no file system of a test's own can be mounted here (it takes root): {mounted:?}"
        );
        SmallDisk {
            path: path.to_owned(),
            filler: path.join("filler"),
        }
    }

    /// Extends the filler file until at most `left` bytes are free.
    fn fill(&self, left: usize) {
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(&self.filler)
            .unwrap();
        let block = vec![1; 64 * 1024];
        loop {
            let stat = rustix::fs::statvfs(&self.path).unwrap();
            let room = usize::try_from(stat.f_bavail * stat.f_frsize)
                .unwrap()
                .saturating_sub(left);
            if room == 0 || file.write_all(&block[..room.min(block.len())]).is_err() {
                return;
            }
        }
    }

    fn free(&self) {
        fs::remove_file(&self.filler).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount")
            .arg("--lazy")
            .arg(&self.path)
            .status();
    }
}

/// Starts a single node on a tmpfs of `mib` MiB.
fn on_a_small_disk(mib: usize, words: &[&str]) -> (tempfile::TempDir, SmallDisk, Node) {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "single", words);
    let disk = SmallDisk::mount(&dir.path().join("disk"), mib);
    node.dir = disk.path.join("data");
    node.serve();
    (dir, disk, node)
}

/// Writes 4 KB values until a write is refused. Returns the number of acknowledged writes and the error.
fn write_until_refused(wire: &mut Wire, first: usize) -> (usize, String) {
    let value = vec![b'x'; 4000];
    for n in first.. {
        match wire.try_call(&[b"SET".as_slice(), format!("key:{n}").as_bytes(), &value]) {
            Ok(Value::Error(why)) => return (n - first, why),
            Ok(_) => {}
            Err(error) => panic!("the connection failed before anything was refused: {error}"),
        }
    }
    unreachable!("there are enough numbers")
}

pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < TIMEOUT, "not in time: {what}");
        sleep(Duration::from_millis(20));
    }
}

fn info(wire: &mut Wire, name: &str) -> String {
    let text = wire.say("INFO everything").text();
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(&format!("{name}:")));
    line.unwrap_or_else(|| panic!("no {name} in {text}"))
        .to_owned()
}

pub fn takes_writes(port: u16) -> bool {
    Wire::open(port)
        .and_then(|mut wire| wire.try_call(&["SET", "probe", "x"]))
        .is_ok_and(|reply| !reply.is_error())
}

/// Asserts that the first `count` keys exist with their full length.
fn check_keys(wire: &mut Wire, count: usize) {
    for n in 0..count {
        assert_eq!(
            wire.call(&["STRLEN", &format!("key:{n}")]),
            Value::Int(4000),
            "key:{n}, which was acknowledged"
        );
    }
}

#[test]
#[ignore = "needs root, to mount a small disk"]
fn a_backup_that_does_not_fit_leaves_nothing_behind_and_the_node_writable() {
    let (_dir, disk, node) = on_a_small_disk(128, &["--disk-free-min", "16mb"]);
    let files = || {
        fs::read_dir(node.dir.join("backups/b"))
            .unwrap()
            .map(|file| fs::read(file.unwrap().path()).unwrap())
    };
    succeeds(&node, "backup b");
    let before: Vec<_> = files().collect();
    for key in 0..40 {
        node.wire()
            .call(&["SET", &format!("key:{key}"), &noise(key, 100_000)]);
    }
    wait_until("the node has looked at its disk", || {
        // A flush may still free some space.
        disk.fill(23 << 20);
        (1..24 << 20).contains(&node.figure("redynamo_disk_free_bytes"))
    });
    fails(&node, "backup b", "the disk is too full");
    assert!(files().eq(before) && takes_writes(node.port));
}

#[test]
#[ignore = "needs root, to mount a small disk"]
fn a_backup_to_a_full_backup_disk_fails_until_space_is_freed() {
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(&dir.path().join("disk"), 2);
    let mut node = Node::new(
        dir.path(),
        "single",
        &["--backup-location", disk.path.to_str().unwrap()],
    );
    node.serve()
        .wire()
        .call(&["SET", "key", &noise(0, 500_000)]);
    disk.fill(100_000);
    fails(&node, "backup b", "No space left on device");
    assert!(!disk.path.join("b").exists());
    disk.free();
    succeeds(&node, "backup b");
}

#[test]
#[ignore = "needs root, to mount a small disk"]
fn a_node_with_a_full_disk_serves_reads_and_refuses_writes_until_space_is_freed() {
    let (_dir, disk, mut node) = on_a_small_disk(256, &["--disk-free-min", "0"]);
    let mut wire = node.wire();
    let mut idle = node.wire();
    assert_eq!(idle.say("PING"), Value::from("PONG"));
    let sets: Vec<_> = (0..500)
        .map(|n| request(&["SET", &format!("early:{n}"), "x"]))
        .collect();
    wire.pipeline(&sets);
    disk.fill(MIB);
    let (written, why) = write_until_refused(&mut wire, 0);
    assert!(
        why.starts_with("UNKNOWN") || why.starts_with("MISCONF not done"),
        "{why}"
    );
    // Every further write fails promptly with `MISCONF`, while reads still succeed.
    let mut wire = node.wire();
    for n in 0..50 {
        let began = Instant::now();
        let refused = wire.call(&["SET", &format!("late:{n}"), "x"]);
        assert!(
            refused.error().starts_with("MISCONF not done: "),
            "{refused:?}"
        );
        assert!(began.elapsed() < Duration::from_secs(5));
        assert_eq!(wire.call(&["GET", &format!("early:{n}")]), Value::from("x"));
    }
    assert_eq!(wire.say("GET late:0"), Value::Nil);
    assert!(
        wire.say("DEL early:0")
            .error()
            .starts_with("MISCONF not done: ")
    );
    assert!(wire.say("FLUSHALL").is_error());
    check_keys(&mut wire, written);
    assert_eq!(info(&mut wire, "aof_last_write_status"), "err");
    assert!(info(&mut wire, "writes_refused").contains("takes no more writes"));
    wait_until("it says so of itself", || {
        *wire.say("DYNAMO.NODES").items()[0].field("counted") == Value::Int(0)
    });

    disk.free();
    wait_until("writes are taken again", || takes_writes(node.port));
    // Existing connections still work. Acknowledged writes are present, and refused writes are absent.
    assert_eq!(idle.say("SET idle x"), Value::from("OK"));
    for wire in [&mut wire, &mut idle] {
        check_keys(wire, written);
        assert_eq!(wire.say("GET late:0"), Value::Nil);
        assert_eq!(wire.say("GET early:0"), Value::from("x"));
        assert_eq!(info(wire, "aof_last_write_status"), "ok");
    }
    assert!(node.ended().is_none(), "it is the same process");
    // The node recovers from a second full disk, and then shuts down cleanly.
    disk.fill(0);
    assert!(write_until_refused(&mut wire, written).1.len() > 5);
    disk.free();
    wait_until("writes are taken again", || takes_writes(node.port));
    assert_eq!(node.terminate().code(), Some(0), "{}", node.log());
    node.serve();
    check_keys(&mut node.wire(), written);
}

#[test]
#[ignore = "needs root, to mount a small disk"]
fn deletions_are_accepted_until_free_space_falls_to_half_of_disk_free_min() {
    let (_dir, disk, mut node) = on_a_small_disk(256, &["--disk-free-min", "32mb"]);
    let mut wire = node.wire();
    assert_eq!(wire.say("MSET a 1 b 2 more 3"), Value::from("OK"));
    disk.fill(28 * MIB);
    wait_until("writes are refused", || wire.say("SET more x").is_error());
    let refused = wire.say("INCR n").error().to_owned();
    assert!(
        refused.starts_with("MISCONF not done: only ") && refused.contains("disk-free-min"),
        "{refused}"
    );
    assert_eq!(
        (wire.say("DEL a"), wire.say("GET a"), wire.say("GET b")),
        (Value::Int(1), Value::Nil, Value::from("2"))
    );
    assert!(wire.say("APPEND b x").is_error());
    assert_eq!(wire.say("DBSIZE"), Value::Int(2));
    let first = node.wire().say("INFO everything").text();
    assert!(first.contains("aof_last_write_status:err"), "{first}");

    disk.fill(8 * MIB);
    wait_until("deletions are refused", || wire.say("DEL none").is_error());
    // Lowering `disk-free-min` also re-enables writes.
    assert_eq!(wire.say("CONFIG SET disk-free-min 1mb"), Value::from("OK"));
    wait_until("writes are taken again", || {
        wire.say("SET more x") == Value::from("OK")
    });
    assert_eq!(wire.say("CONFIG SET disk-free-min 32mb"), Value::from("OK"));
    wait_until("writes are refused", || wire.say("SET more y").is_error());
    disk.free();
    wait_until("writes are taken again", || {
        wire.say("SET more z") == Value::from("OK")
    });
    assert!(
        !node.log().contains("the store is reopened"),
        "nothing has failed:\n{}",
        node.log()
    );
    assert_eq!(node.terminate().code(), Some(0));
}

/// Returns the size in MiB of the disks that tests fill with data.
fn disk_mb() -> usize {
    std::env::var("REDYNAMO_DISK_MB").map_or(100, |text| text.parse().unwrap())
}

/// Writes incompressible values until refusals last longer than space reclamation would. Returns the number of keys written.
fn write_until_full(wire: &mut Wire, round: u64) -> usize {
    let mut rng = redynamo::base::rng::Rng::new(round);
    let mut written = 0;
    let mut refused = Instant::now();
    while refused.elapsed() < Duration::from_secs(4) {
        let mut set = |key: usize| {
            let value: Vec<u8> = (0..500)
                .flat_map(|_| rng.next_u64().to_be_bytes())
                .collect();
            request(&[b"SET".as_slice(), format!("key:{key}").as_bytes(), &value])
        };
        let requests: Vec<Vec<u8>> = (written..written + 50).map(&mut set).collect();
        match wire
            .pipeline(&requests)
            .iter()
            .take_while(|reply| !reply.is_error())
            .count()
        {
            0 => sleep(Duration::from_millis(100)),
            taken => (written, refused) = (written + taken, Instant::now()),
        }
    }
    written
}

/// Deletes all keys with `FLUSHALL`, or the first `count` with `DEL`. Retries on errors, because a compaction may briefly use up
/// the reserved space.
fn make_room(wire: &mut Wire, delete: &str, count: usize) {
    let mut insist = |words: &str, done: Value| {
        let mut was_refused = false;
        wait_until(words, || {
            let reply = wire.say(words);
            let is_done = reply == done || was_refused && reply == Value::Int(0);
            assert!(is_done || reply.is_error(), "{words}: {reply:?}");
            if !is_done {
                println!("{words}: {reply:?}");
            }
            was_refused = true;
            is_done
        });
    };
    match delete {
        "FLUSHALL" => insist(delete, Value::from("OK")),
        _ => (0..count).for_each(|key| insist(&format!("DEL key:{key}"), Value::Int(1))),
    }
}

#[test]
#[ignore = "needs root, to mount a small disk"]
fn small_edits_of_packed_keys_do_not_fill_the_disk() {
    // Each key is one stored row, or has blocks.
    for fields in [100, 1_000] {
        let (_dir, _disk, node) = on_a_small_disk(disk_mb(), &[]);
        let (mut wire, keys) = (node.wire(), disk_mb() * MIB / 2 / (110 * fields));
        let mut rng = redynamo::base::rng::Rng::new(1);
        let mut insist = |requests: &[Vec<u8>]| {
            wait_until("the writes are taken", || {
                !wire.pipeline(requests).iter().any(Value::is_error)
            })
        };
        for key in 0..keys {
            let mut words = vec![b"HSET".to_vec(), key.to_string().into()];
            for field in 0..fields {
                let value = (0..100).map(|_| rng.next_u64() as u8);
                words.extend([field.to_string().into(), value.collect()]);
            }
            insist(&[request(&words)]);
        }
        for _ in 0..200 {
            let mut any = |count: usize| rng.below(count as u64).to_string();
            let edit = |_| request(&["HSET", &any(keys), &any(fields), "x"]);
            insist(&Vec::from_iter((0..100).map(edit)));
        }
        wait_until("all is flushed", || {
            node.figure("redynamo_storage_flushes_pending") == 0
        });
        assert!(!node.log().contains("No space left"), "{}", node.log());
    }
}

#[test]
#[ignore = "needs root, to mount a small disk"]
fn writes_resume_soon_after_keys_are_deleted_from_a_full_disk() {
    let (_dir, _disk, mut node) = on_a_small_disk(disk_mb(), &[]);
    let mut wire = node.wire();
    for (round, delete) in ["FLUSHALL", "DEL"].into_iter().enumerate() {
        let written = write_until_full(&mut wire, round as u64);
        assert!(written > 120 * disk_mb(), "{written} keys of 4 KB");
        let why = wire.say("SET more x").error().to_owned();
        let wanted = "'disk-free-min' is 64.0 MB, capped at an eighth of the disk, 12.5 MB";
        assert!(
            why.contains(if disk_mb() == 100 {
                wanted
            } else {
                "'disk-free-min' is 64.0 MB"
            }),
            "{why}"
        );
        // The node can restart on a full disk.
        assert_eq!(node.terminate().code(), Some(0), "{}", node.log());
        node.serve();
        wire = node.wire();
        make_room(&mut wire, delete, written / 4);
        let began = Instant::now();
        sleep(Duration::from_secs(1));
        wait_until("writes are taken again", || {
            !wire.say("SET more x").is_error()
        });
        println!(
            "after {delete} of {written} keys: {:.1} s",
            began.elapsed().as_secs_f64()
        );
        assert!(
            began.elapsed() < Duration::from_secs(30),
            "after {:?}",
            began.elapsed()
        );
        if delete == "DEL" {
            (written / 4..written).for_each(|key| {
                assert_eq!(
                    wire.call(&["STRLEN", &format!("key:{key}")]),
                    Value::Int(4000)
                )
            });
        }
    }
    assert!(
        !node.log().contains("the store is reopened"),
        "nothing has failed:\n{}",
        node.log()
    );
}

/// Fills a disk to 90 % with values that compress 4:1, then deletes `percent` percent of the keys.
fn delete_from_a_disk_full_of_compressed_rows(mib: usize, percent: usize) {
    let reserve = mib * MIB / 20;
    let (_dir, disk, node) = on_a_small_disk(mib, &["--disk-free-min", &reserve.to_string()]);
    let free = || {
        let stat = rustix::fs::statvfs(&disk.path).unwrap();
        usize::try_from(stat.f_bavail * stat.f_frsize).unwrap()
    };
    let key = |n: usize| format!("key:{n}");
    let value = |n: usize| {
        let mut rng = redynamo::base::rng::Rng::new(n as u64);
        let words = (0..64).map(|_| format!("{:016x}", rng.next_u64()));
        words.collect::<Vec<_>>().concat().repeat(4)
    };
    let mut wire = node.wire();
    let (mut written, mut last_write) = (0, Instant::now());
    while free() > mib * MIB / 10 && last_write.elapsed() < Duration::from_secs(4) {
        let sets: Vec<_> = (written..written + 50)
            .map(|n| request(&["SET", &key(n), &value(n)]))
            .collect();
        match wire
            .pipeline(&sets)
            .iter()
            .take_while(|it| !it.is_error())
            .count()
        {
            0 => sleep(Duration::from_millis(100)),
            taken => (written, last_write) = (written + taken, Instant::now()),
        }
    }
    assert!(written * 4096 > 2 * mib * MIB, "{written} keys of 4 KB");
    // Wait for flushes and compactions, so that the space they free is not attributed to the deletions.
    succeeds(&node, "scrub");
    let mut own = 0;
    while std::mem::replace(&mut own, free()) != own {
        sleep(Duration::from_secs(2));
    }
    disk.fill(mib * MIB / 10);
    let before = free();
    let is_deleted = |n: &usize| n % 100 < percent;
    let least = thread::scope(|scope| {
        let deleting = scope.spawn(|| {
            let keys: Vec<_> = (0..written).filter(is_deleted).map(key).collect();
            for some in keys.chunks(100) {
                let reply = wire.say(&format!("DEL {}", some.join(" ")));
                assert_eq!(reply, Value::Int(some.len() as i64), "{}", node.log());
            }
            wait_until("room is freed", || free() > before + keys.len() * 1024 / 2);
        });
        let mut least = before;
        while !deleting.is_finished() {
            least = least.min(free());
            sleep(Duration::from_millis(1));
        }
        least
    });
    println!(
        "{percent} % of {written}: {own} bytes free, then {before}, {least} and {}",
        free()
    );
    assert!(before - least <= reserve, "from {before} to {least} bytes");
    for n in (0..written).step_by(97) {
        let right = if is_deleted(&n) {
            Value::Nil
        } else {
            value(n).as_str().into()
        };
        assert_eq!(wire.call(&["GET", &key(n)]), right);
    }
}

/// Returns the disk usage of a directory tree in bytes.
fn size_of(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |entry: fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => size_of(&entry.path()),
        // The file may have been deleted since it was listed.
        _ => entry.metadata().map_or(0, |file| file.blocks() * 512),
    };
    entries.map(size).sum()
}

#[test]
fn an_idle_node_reclaims_the_space_of_deleted_keys_within_two_minutes() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), "single", &[]);
    let mut wire = node.serve().wire();
    let mut rng = redynamo::base::rng::Rng::new(7);
    // Random, so that compression does not shrink it.
    let value: Vec<u8> = (0..1 << 17)
        .flat_map(|_| rng.next_u64().to_be_bytes())
        .collect();
    for key in 0..200 {
        assert_eq!(
            wire.call(&[b"SET".as_slice(), format!("key:{key}").as_bytes(), &value]),
            Value::from("OK")
        );
    }
    assert!(size_of(&node.dir) > 100 << 20);
    for key in 0..199 {
        assert_eq!(wire.call(&["DEL", &format!("key:{key}")]), Value::Int(1));
    }
    let began = Instant::now();
    while size_of(&node.dir) > 30 << 20 {
        assert!(
            began.elapsed() < Duration::from_secs(120),
            "{} MB are left",
            size_of(&node.dir) >> 20
        );
        sleep(Duration::from_millis(200));
    }
    assert_eq!(wire.say("STRLEN key:199"), Value::Int(1 << 20));
    // Only a compaction can have freed the space.
    assert!(
        node.figure("redynamo_storage_compactions_total") > 0,
        "{}",
        node.page("/metrics")
    );
}

/// Clients that write through every node and record the results.
struct Load {
    stop: AtomicBool,
    /// Per client, each write's completion time, success and error text.
    done: Mutex<Vec<Vec<(Instant, bool, String)>>>,
}

impl Load {
    fn client(&self, port: u16, name: usize) {
        let mut done = Vec::new();
        let mut wire = None;
        let value = "v".repeat(200);
        while !self.stop.load(Ordering::Relaxed) {
            let key = format!("load:{name}:{}", done.len());
            let reply = match &mut wire {
                Some(wire) => Wire::try_call(wire, &["SET", &key, &value]),
                none => Wire::open(port)
                    .and_then(|open| none.insert(open).try_call(&["SET", &key, &value])),
            };
            let outcome = match reply {
                Ok(Value::Error(why)) => why,
                Ok(_) => String::new(),
                Err(error) => error.to_string(),
            };
            if outcome.starts_with("UNKNOWN")
                || !outcome.contains("not done") && !outcome.is_empty()
            {
                // The node may close the connection after this error.
                wire = None;
            }
            done.push((Instant::now(), outcome.is_empty(), outcome));
            sleep(Duration::from_millis(2));
        }
        self.done.lock().unwrap()[name] = done;
    }
}

/// Returns whether every node's `DYNAMO.NODES` shows the flags `what` of member `of` as `yes`.
fn all_say(cluster: &Cluster, of: &str, what: &[&str], yes: bool) -> bool {
    let value = Value::Int(yes.into());
    cluster.nodes.iter().all(|node| {
        let nodes = node.wire().say("DYNAMO.NODES");
        let mut named = nodes
            .items()
            .iter()
            .filter(|standing| standing.field("name").text() == of);
        named.all(|standing| what.iter().all(|what| *standing.field(what) == value))
    })
}

#[test]
#[ignore = "needs root, to mount a small disk"]
fn a_full_disk_on_one_of_three_nodes_loses_no_write_and_causes_few_errors() {
    full_disk_among_three(&["--disk-free-min", "0"], "the store is reopened");
}

#[test]
#[ignore = "needs root, to mount a small disk"]
fn low_disk_space_on_one_of_three_nodes_causes_few_errors() {
    full_disk_among_three(
        &["--disk-free-min", "24mb"],
        "This node is excluded from quorums",
    );
}

fn full_disk_among_three(words: &[&str], says: &str) {
    let _alone = ALONE
        .lock()
        .unwrap_or_else(|poisoned| poisoned.into_inner());
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(&dir.path().join("disk"), 256);
    let mut cluster = Cluster::placed(3, words, |node| {
        if node.name == "node-2" {
            node.dir = disk.path.join("data");
        }
    });
    let ports = cluster.ports();
    // A node that is only low on space stops coordinating (`ready`) but still votes (`counted`).
    let lost: &[&str] = if words[1] == "0" {
        &["ready", "counted"]
    } else {
        &["ready"]
    };
    let load = Load {
        stop: AtomicBool::new(false),
        done: Mutex::new(vec![Vec::new(); 6]),
    };
    let mut full = Instant::now();
    let (mut filling, mut out) = (Duration::ZERO, Duration::ZERO);
    let mut freed = Instant::now();
    thread::scope(|scope| {
        for name in 0..6 {
            let load = &load;
            let port = ports[name % 3];
            scope.spawn(move || load.client(port, name));
        }
        let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            sleep(Duration::from_secs(2));
            full = Instant::now();
            // To test `disk-free-min`, leave a little space free.
            disk.fill(if words[1] == "0" { 0 } else { 16 * MIB });
            // On a busy machine, filling takes seconds, during which the node has nothing to detect.
            filling = full.elapsed();
            wait_until("everyone knows that it is sick", || {
                all_say(&cluster, "node-2", lost, false)
            });
            out = full.elapsed() - filling;
            sleep(Duration::from_secs(8).saturating_sub(out));
            disk.free();
            freed = Instant::now();
            wait_until("everyone knows that it is well", || {
                all_say(&cluster, "node-2", &["ready", "counted"], true)
            });
            sleep(Duration::from_secs(2));
        }));
        load.stop.store(true, Ordering::Relaxed);
        ended.unwrap_or_else(|why| std::panic::resume_unwind(why));
    });
    assert!(
        cluster.nodes.iter_mut().all(|node| node.ended().is_none()),
        "no process has ended"
    );
    assert!(
        cluster.nodes[1].log().contains(says),
        "{}",
        cluster.nodes[1].log()
    );
    assert!(
        out < Duration::from_secs(5),
        "it left the quorums after {out:?}"
    );
    let done = load.done.into_inner().unwrap();
    let after = |at: &Instant| {
        at.checked_duration_since(full)
            .map_or(-1, |after| after.as_millis() as i64)
    };
    let counted = || {
        done.iter()
            .flatten()
            .filter(|(at, ..)| !(0..filling.as_millis() as i64 + 5_000).contains(&after(at)))
    };
    let failed: Vec<_> = counted().filter(|(_, good, _)| !good).collect();
    let all = counted().count();
    let in_window = done.iter().flatten().filter(|(_, good, _)| !good).count() - failed.len();
    eprintln!(
        "{all} writes outside of the 5 s after the disk was full, {} failed; {in_window} failed within; out of the quorums \
         after {out:?}; filled in {filling:?}, freed after {:?}",
        failed.len(),
        freed - full,
    );
    let mut kinds: BTreeMap<&str, (usize, i64)> = BTreeMap::new();
    for (at, _, why) in done.iter().flatten().filter(|(_, good, _)| !good) {
        let kind = kinds.entry(why).or_default();
        *kind = (kind.0 + 1, after(at));
    }
    kinds
        .iter()
        .for_each(|(why, (count, last))| eprintln!("  {count} times, last after {last} ms: {why}"));
    assert!(
        failed.len() * 1000 <= all,
        "{} of {all} writes failed",
        failed.len()
    );
    cluster.wait_until_whole();
    let mut wire = cluster.nodes[1].wire();
    for (name, ops) in done.iter().enumerate() {
        for (n, (_, good, _)) in ops.iter().enumerate().filter(|(_, (_, good, _))| *good) {
            let held = wire.call(&["STRLEN", &format!("load:{name}:{n}")]);
            assert_eq!(
                held,
                Value::Int(200),
                "load:{name}:{n} was acknowledged: {good}"
            );
        }
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long: needs root, to mount a small disk"]
    fn a_cache_evicts_before_its_disk_refuses_a_write() {
        let (_dir, _disk, node) = on_a_small_disk(48, &["--maxmemory-policy", "allkeys-lru"]);
        let (mut wire, value) = (node.wire(), noise(1, 8192));
        for mib in 0..150 {
            let set = |n| request(&["SET", &format!("key:{mib}:{n}"), &value]);
            for reply in wire.pipeline(&(0..128).map(set).collect::<Vec<_>>()) {
                assert_eq!(reply, "OK".into(), "after {mib} MB");
            }
            let (used, evicted) = (
                figure(&mut wire, "used_data"),
                figure(&mut wire, "evicted_keys"),
            );
            // Eviction must not start early. Data fits in a third of the 40 MB above the reserve; the rest is for the running
            // compaction and the next.
            assert!(
                evicted == 0 || mib >= 12 && used > 8 << 20,
                "{used} bytes are left of {mib} MB"
            );
        }
    }

    #[test]
    #[ignore = "long: fills three disks twice; needs root, to mount a small disk"]
    fn a_cluster_with_all_disks_full_accepts_writes_after_keys_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let mut disks = Vec::new();
        for name in ["node-1", "node-2", "node-3"] {
            let disk = SmallDisk::mount(&dir.path().join(name), disk_mb());
            disks.push(disk);
        }
        let cluster = Cluster::placed(3, &[], |node| {
            node.dir = dir.path().join(&node.name).join("data")
        });
        let mut wire = cluster.nodes[0].wire();
        for (round, delete) in ["FLUSHALL", "DEL"].into_iter().enumerate() {
            let written = write_until_full(&mut wire, 7 + round as u64);
            assert!(written > 100 * disk_mb(), "{written} keys of 4 KB");
            make_room(&mut wire, delete, written / 4);
            let began = Instant::now();
            wait_until("all nodes take writes again", || {
                cluster.nodes.iter().all(|node| takes_writes(node.port))
            });
            println!(
                "after {delete} of {written} keys: {:.1} s",
                began.elapsed().as_secs_f64()
            );
            if delete == "DEL" {
                (written / 4..written).for_each(|key| {
                    assert_eq!(
                        wire.call(&["STRLEN", &format!("key:{key}")]),
                        Value::Int(4000)
                    )
                });
            }
        }
    }

    #[test]
    #[ignore = "long: fills several disks, and needs root to mount them"]
    fn deleting_compressed_rows_on_a_full_disk_frees_space_and_respects_the_reserve() {
        for percent in [10, 1, 50, 100] {
            super::delete_from_a_disk_full_of_compressed_rows(super::disk_mb(), percent);
        }
    }
}
