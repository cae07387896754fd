//! Imports from valid and corrupt RDB and AOF files.

use std::fs;
use std::io::Read;
use std::slice::from_ref;

use redynamo::base::rng::Rng;
use redynamo::rdb::{self, SnapshotReader};

use super::data::{NOT_LOGGED, assert_equal, change, fill};
use super::rig::{Importer, Redis, run};
use crate::process::{Cluster, eventually};
use crate::wire::{Value, request};

/// An AOF of commands that are separated by `; `.
pub fn aof(lines: &str) -> Vec<u8> {
    lines
        .split("; ")
        .flat_map(|line| request(&line.split(' ').collect::<Vec<_>>()))
        .collect()
}

#[test]
fn an_import_that_skips_data_fails_without_the_partial_flag() {
    let target = Cluster::of(1, &[]);
    let node = &target.nodes[0];
    for (key, rest, error, named) in [
        ("a", "SELECT 20; SET far 1", "--partial", "\"far\" (db 20)"),
        ("b", "NOSUCH odd 1", "--partial", "\"odd\" (db 0)"),
        ("c", "MULTI", "truncated", "the file's last 15 bytes"),
    ] {
        let log = aof(&format!(
            "INCR {key}; PEXPIREAT {key} 4000000000000; {rest}"
        ));
        fs::write(node.dir.with_file_name(key), log).unwrap();
        Importer::start(key, node, "").fails(error);
        let said = Importer::start(key, node, "--partial").succeeds();
        assert!(said.contains(named), "{said}");
        assert_eq!(node.wire().call(&["GET", key]), "1".into());
        assert_eq!(
            node.wire().call(&["PEXPIRETIME", key]).int(),
            4_000_000_000_000
        );
    }
    fs::write(node.dir.with_file_name("same"), aof("SET a 2")).unwrap();
    assert!(
        Importer::start("same", node, "--skip")
            .succeeds()
            .contains("and kept")
    );
}

#[test]
fn an_import_names_what_it_does_not_understand() {
    let target = Cluster::of(1, &[]);
    let node = &target.nodes[0];
    let field = |name: &str, value: &str| {
        let mut out = Vec::new();
        rdb::write::put_aux(&mut out, name, value);
        out
    };
    // A snapshot with a set of one member, followed by `fields`.
    let snapshot = |key: u8, fields: &[Vec<u8>]| {
        let set = [2, 1, key, 1, 1, b'm'];
        let head = [&b"REDIS0009"[..], &field("mvcc-tstamp", "1"), &set].concat();
        [head, fields.concat(), vec![0xff], vec![0; 8]].concat()
    };
    let expiry = [
        field("keydb-subexpire-key", "m"),
        field("keydb-subexpire-when", "4000000000000"),
    ];
    // A string, preceded by an empty list of metadata.
    let mut dump = b"\xf3\0\0\x01v\x0d\0".to_vec();
    dump.extend(redynamo::base::crc64::crc64(&dump).to_le_bytes());
    let restore = request(&[&b"RESTORE"[..], b"d", b"0", &dump]);
    let index = [field("search-index", "books ON HASH SCHEMA title TEXT")];
    let logged = aof("SADD c m; PEXPIREMEMBERAT c m 4000000000000");
    for (key, content, named) in [
        (
            "a",
            snapshot(b'a', &expiry),
            "members, which therefore stay: \"a\"",
        ),
        (
            "b",
            snapshot(b'b', &index),
            "search-index is not supported: books",
        ),
        ("c", logged, "members, which therefore stay: \"c\""),
        ("d", restore, "attached to the key: \"d\""),
    ] {
        fs::write(node.dir.with_file_name(key), content).unwrap();
        Importer::start(key, node, "").fails("--partial");
        let said = Importer::start(key, node, "--partial").succeeds();
        assert!(said.contains(named), "{said}");
        assert_eq!(node.wire().call(&["EXISTS", key]), Value::Int(1));
    }
    let unknown = snapshot(b'e', &[field("novelty", "1")]);
    fs::write(node.dir.with_file_name("e"), unknown).unwrap();
    let said = Importer::start("e", node, "").succeeds();
    assert!(
        said.contains("1 x an unknown field of the snapshot was skipped: novelty"),
        "{said}"
    );
}

#[test]
#[ignore = "needs redis-server"]
fn an_rdb_import_copies_all_data_although_the_target_node_is_killed_and_restarted() {
    let source = Redis::start(&["--maxmemory-policy", "allkeys-lru"]);
    let mut target = Cluster::of(1, &[]);
    let node = &mut target.nodes[0];
    fill(from_ref(&source), 8000);
    let importer = Importer::start(&source.save(), node, "--state progress");
    eventually("the first keys are there", || {
        node.wire().say("DBSIZE").int() > 0
    });
    node.kill();
    node.serve();
    println!("{}", importer.succeeds());
    assert_equal(from_ref(&source), node, &[]);
}

#[test]
#[ignore = "needs redis-server"]
fn an_aof_is_replayed_with_and_without_an_rdb_preamble() {
    for head in ["yes", "no"] {
        let words = [
            "--appendonly",
            "yes",
            "--aof-use-rdb-preamble",
            head,
            "--appendfsync",
            "no",
        ];
        let source = Redis::start(&words);
        let (sources, target) = (from_ref(&source), Cluster::of(1, &[]));
        source.wire().say("CONFIG SET aof-timestamp-enabled yes");
        fill(sources, 300);
        // An AOF rewritten as commands loses pending stream entries that were deleted, even in Redis.
        source.run("DEL user:0:gaps user:0:trimmed user:0:drained; BGREWRITEAOF");
        eventually("the AOF is rewritten", || {
            source.info("aof_rewrite_in_progress") == "0"
        });
        change(sources, 300, 1000);
        // Redis 6.2 rereads its clock when it logs a relative expiry, so set absolute ones.
        for key in source
            .run("KEYS *")
            .items()
            .iter()
            .filter(|_| source.version() < (7, 0))
        {
            source.run(&format!("PEXPIREAT {} 4000000000000", key.text()));
        }
        let log = source.path(if source.version() < (7, 0) {
            "appendonly.aof"
        } else {
            "appendonlydir"
        });
        let said = Importer::start(&log, &target.nodes[0], "").succeeds();
        assert!(!said.contains("Left out"), "{said}");
        assert_equal(sources, &target.nodes[0], NOT_LOGGED);
    }
}

#[test]
fn aof_replay_defers_expiry_and_skips_a_truncated_transaction() {
    let target = Cluster::of(1, &[]);
    let (node, ours) = (&target.nodes[0], &mut target.nodes[0].wire());
    let log = "SET kept 1 PXAT 1000; INCR kept; PEXPIREAT kept 4000000000000; SET gone 1 PXAT 1000; INCR gone; \
        RENAME gone moved; HSET h a 1 b 2; HPEXPIREAT h 1000 FIELDS 2 a b; HPERSIST h FIELDS 1 a; COPY kept copy DB 1; \
        MULTI; INCR kept";
    fs::write(node.dir.with_file_name("old.aof"), aof(log)).unwrap();
    Importer::start("old.aof", node, "--db 1:5").fails("truncated");
    assert_eq!(
        ours.say("MGET kept gone moved").items(),
        ["2".into(), Value::Nil, Value::Nil]
    );
    assert_eq!(ours.say("HKEYS h").items(), ["a".into()]);
    assert_eq!(
        run(ours, "SELECT 5; PEXPIRETIME copy").int(),
        4_000_000_000_000
    );
}

#[test]
#[ignore = "needs redis-server"]
fn a_partial_import_lists_and_skips_keys_that_exceed_the_targets_limits() {
    let source = Redis::start(&["--databases", "32"]);
    let target = Cluster::of(1, &["--proto-max-bulk-len", "1mb"]);
    let (node, long) = (&target.nodes[0], "x".repeat(70_000));
    source.run(&format!(
        "SET a 1; SET {long} 1; SADD set m {long}; SETRANGE big 2000000 x; SELECT 20; SET far 1"
    ));
    node.wire().say("MSET big ours set ours");
    for (from, words, keys) in [
        (source.url(), "--dry-run", 2),
        (source.save(), "--dry-run", 2),
        (source.save(), "--partial", 3),
    ] {
        let said = Importer::start(
            &from,
            node,
            &format!("{words} --replace --list-omitted --state progress"),
        )
        .succeeds();
        for named in [
            "x\tkey longer",
            "\"set\" (db 0)\ta field",
            "\"big\" (db 0)\tvalue",
            "\"far\" (db 20)\tdatabase",
        ] {
            assert!(said.contains(named), "{named} in {said}");
        }
        assert_eq!(node.wire().say("DBSIZE").int(), keys);
        assert_eq!(
            fs::read_dir(node.dir.with_file_name("progress")).map_or(0, Iterator::count),
            0
        );
    }
    assert_eq!(node.wire().say("GET big"), "ours".into());
    assert_eq!(node.wire().say("SMEMBERS set").items(), ["m".into()]);
}

#[test]
#[ignore = "needs redis-server"]
fn a_corrupt_import_file_or_a_full_disk_leaves_existing_keys_intact() {
    let source = Redis::start(&[]);
    let target = Cluster::of(1, &[]);
    let (node, ours) = (&target.nodes[0], &mut target.nodes[0].wire());
    source.run("RPUSH both theirs; SET a 1; SELECT 1; RPUSH last one two three");
    ours.say("SET both ours");
    let sound = fs::read(source.save()).unwrap();
    let mut damaged = sound.clone();
    damaged[sound.len() - 13] ^= 1;
    let cut = &sound[..sound.len() - 13];
    for (bytes, error, keys) in [
        (&b"hello"[..], "neither", 1),
        (&damaged, "checksum", 1),
        (cut, "truncated", 2),
    ] {
        fs::write(source.path("broken"), bytes).unwrap();
        Importer::start(&source.path("broken"), node, "--replace").fails(error);
        assert_eq!(
            (ours.say("DBSIZE").int(), ours.say("GET both")),
            (keys, "ours".into())
        );
    }
    assert_eq!(run(&mut node.wire(), "SELECT 1; DBSIZE").int(), 0);

    run(ours, "CONFIG SET disk-free-min 1000000gb");
    eventually("the disk counts as full", || ours.say("SET a 1").is_error());
    Importer::start(&source.path("dump.rdb"), node, "--replace").fails("MISCONF");
    assert_eq!(ours.say("GET both"), "ours".into());
    run(ours, "CONFIG SET disk-free-min 1mb");
    eventually("the disk has room", || !ours.say("SET a 1").is_error());
    Importer::start(&source.path("dump.rdb"), node, "--replace").succeeds();
    assert_equal(from_ref(&source), node, &[]);
}

#[test]
#[ignore = "needs redis-server"]
fn the_rdb_reader_detects_truncation_and_corrupted_bytes() {
    let source = Redis::start(&["--rdbcompression", "no"]);
    fill(from_ref(&source), 10);
    source.run("DEL user:0:hash user:0:set user:0:zset user:0:list user:0:stream user:1:lengths user:2:long");
    let read = |bytes: &[u8]| -> Result<u64, rdb::RdbError> {
        let mut reader = SnapshotReader::open(bytes)?;
        while reader.next_record()?.is_some() {}
        Ok(reader.position())
    };
    let mut rng = Rng::new(3);
    for _ in 0..2 {
        let sound = fs::read(source.save()).unwrap();
        read(&sound).unwrap();
        (0..sound.len()).for_each(|end| {
            assert!(
                matches!(read(&sound[..end]), Err(rdb::RdbError::Truncated)),
                "{end}"
            )
        });
        for _ in 0..5000 {
            // Do not corrupt the header: RDB versions before 5 have no checksum.
            let (mut bytes, at) = (
                sound.clone(),
                9 + rng.below(sound.len() as u64 - 9) as usize,
            );
            bytes[at] ^= 1 + rng.below(255) as u8;
            // A byte changed to the EOF opcode before eight zeros parses as a shorter file without a checksum, so compare
            // lengths.
            assert_ne!(read(&bytes).ok(), Some(bytes.len() as u64), "{at}");
        }
        source.run("CONFIG SET rdbcompression yes");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn stream_trims_with_limit_are_imported_from_an_aof_and_from_a_live_server() {
    let source = Redis::start(&["--appendonly", "yes", "--stream-node-max-entries", "2"]);
    let [following, loading] = [(); 2].map(|()| Cluster::of(1, &[]));
    let importer = Importer::start(&source.url(), &following.nodes[0], "").caught_up();
    for id in 1..=9 {
        source.run(&format!(
            "XADD a MAXLEN ~ 3 LIMIT 100 {id} LIMIT 1; XADD b limit 2 minid ~ 5 {id} f v; XADD c {id} f v; XADD d {id} f v"
        ));
    }
    source.run("XADD a NOMKSTREAM MAXLEN ~ 1 LIMIT 0 * f v; XTRIM c MAXLEN ~ 1 LIMIT 4; XTRIM d MINID ~ 99 LIMIT 50");
    let said = importer.switch();
    assert!(!said.contains("copied again"), "{said}");
    let log = source.path(if source.version() < (7, 0) {
        "appendonly.aof"
    } else {
        "appendonlydir"
    });
    Importer::start(&log, &loading.nodes[0], "").succeeds();
    for target in [following, loading] {
        assert_equal(from_ref(&source), &target.nodes[0], &[]);
    }
}

#[test]
fn import_accepts_a_diskless_sync_eof_marker_and_reports_bzip2_files() {
    let target = Cluster::of(1, &[]);
    let node = &target.nodes[0];
    let import = |name: &str, parts: &[&[u8]]| {
        fs::write(node.dir.with_file_name(name), parts.concat()).unwrap();
        Importer::start(name, node, "--replace")
    };
    let snapshot = b"REDIS0009\xfe\x00\x00\x01a\x03new\xff\0\0\0\0\0\0\0\0";
    node.wire().say("SET a old");
    import("dump.rdb.bz2", &[b"BZh9"]).fails("bzip2 -d");
    import("damaged.rdb", &[snapshot, &[b'z'; 40]]).fails("beyond byte");
    assert_eq!(node.wire().say("GET a"), "old".into());
    import("dump.rdb", &[snapshot, &b"0a1f".repeat(10)]).succeeds();
    assert_eq!(node.wire().say("GET a"), "new".into());
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut packed = Vec::new();
    let mut encoder = flate2::read::GzEncoder::new(bytes, flate2::Compression::fast());
    encoder.read_to_end(&mut packed).unwrap();
    packed
}

#[test]
fn a_gzip_file_is_read_unless_it_is_damaged() {
    let target = Cluster::of(1, &[]);
    let node = &target.nodes[0];
    let import = |bytes: &[u8]| {
        fs::write(node.dir.with_file_name("file.gz"), bytes).unwrap();
        Importer::start("file.gz", node, "--replace")
    };
    let snapshot = gzip(b"REDIS0009\xfe\x00\x00\x01a\x03new\xff\0\0\0\0\0\0\0\0");
    import(&snapshot[..snapshot.len() - 1]).fails("gzip data is damaged");
    let mut wrong_sum = snapshot.clone();
    wrong_sum[snapshot.len() - 5] ^= 1;
    import(&wrong_sum).fails("gzip data is damaged");
    assert_eq!(node.wire().say("GET a"), Value::Nil);
    for (more, value) in [
        (Vec::new(), "new"),
        (gzip(&aof("SELECT 0; APPEND a er")), "newer"),
        (gzip(&b"0a1f".repeat(10)), "new"),
    ] {
        import(&[&snapshot[..], &more].concat()).succeeds();
        assert_eq!(node.wire().say("GET a"), value.into());
    }
}

#[test]
fn aof_commands_in_redis_8_syntax_are_replayed() {
    let target = Cluster::of(1, &[]);
    let node = &target.nodes[0];
    let import = |log: &str, words| {
        fs::write(node.dir.with_file_name("log.aof"), aof(log)).unwrap();
        Importer::start("log.aof", node, words).succeeds()
    };
    import(
        "SET k KEEPTTL PXAT 1000; SET k v IFEQ KEEPTTL; PFADD p a; PFDEBUG TODENSE p; \
         HSETEX h FIELDS 2 a 1 EX 1 PXAT 1000; HPERSIST h FIELDS 1 a; HSETEX h FIELDS 1 b 1 FNX; \
         HSET h c 1; HPEXPIREAT h 1000 FIELDS 1 c NX",
        "",
    );
    for (line, count) in [
        ("TTL k", -1),
        ("PFCOUNT p", 1),
        ("HLEN h", 2),
        ("HDEL h a b", 2),
    ] {
        assert_eq!(node.wire().say(line), Value::Int(count), "{line}");
    }
}
