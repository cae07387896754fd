//! Moving in from servers with modules: Redis Stack and Redis 8.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::scope;

use super::files::aof;
use super::rig::{Importer, run};
use crate::process::{Cluster, Node, program};
use crate::wire::{Value, Wire};

const DOUBTS: &str = "may differ from the source";

/// The module records that Redis Stack 7.4.1 writes without a search index or dictionary.
const NO_INDEXES: &[u8] = b"\xf7\x81\xb1\xc7\x6d\xca\x97\xb4\xd0\x01\x02\x01\x00\
    \xf7\x81\x7e\xdf\xe2\x9d\xd7\xb1\xd0\x17\x02\x01\x02\x00\x00\
    \xf7\x81\xb1\xc7\x6d\xca\x97\xb4\xd0\x01\x02\x02\x02\x00\x00";

/// A snapshot without a checksum. `writer` is a field such as `redis-ver 7.4.1`.
fn snapshot(writer: &str, records: &[u8]) -> Vec<u8> {
    let words = writer.split(' ');
    let field = words.flat_map(|word| [&[word.len() as u8], word.as_bytes()].concat());
    [
        b"REDIS0012\xfa",
        &field.collect::<Vec<_>>()[..],
        records,
        b"\xff",
        &[0; 8],
    ]
    .concat()
}

/// Imports a file into the emptied node, and returns the output.
fn import(node: &Node, file: &[u8]) -> String {
    run(&mut node.wire(), "FLUSHALL");
    fs::write(node.dir.with_file_name("file"), file).unwrap();
    Importer::start("file", node, "--list-omitted").succeeds()
}

/// Replays the AOF of `writer`, or one without a preamble, and returns the keys that the summary doubts.
fn replay(node: &Node, writer: Option<&str>, lines: &str) -> String {
    let head = writer.map(|writer| snapshot(writer, b""));
    let said = import(node, &[head.unwrap_or_default(), aof(lines)].concat());
    let doubted = said
        .lines()
        .filter_map(|line| line.strip_prefix("doubted\t\"")?.split('"').next());
    let mut keys: Vec<_> = doubted.collect();
    assert_eq!(said.contains(DOUBTS), !keys.is_empty(), "{said}");
    keys.sort_unstable();
    keys.join(" ")
}

fn one_node() -> Cluster {
    Cluster::of(1, &["--partitions", "16"])
}

#[test]
fn packed_floats_keep_all_their_digits() {
    let target = one_node();
    let node = &target.nodes[0];
    // An array of three arrays, in half precision, single precision and bfloat16.
    let document = b"\x07\x03doc\x81\x45\xe2\x52\x38\xdf\x91\x2c\x04\x05\x15\
        \x83\xd8\x54\x42\x3e\x5a\xd8\x55\x44\x02\x00\x80\x49\xda\x00\x01\x00\x00\x42\x81\x3f\x00";
    let expected = "[[199.75],[1048576.25],[1.0078125]]";
    import(node, &snapshot("redis-ver 8.8.0", document));
    assert_eq!(node.wire().say("JSON.GET doc"), expected.into());
    let log = "JSON.SET doc $ [[199.77]] FPHA FP16; JSON.ARRAPPEND doc $ 0 0; JSON.SET doc $[1] [1048576.26] XX FPHA FP32; \
        JSON.SET doc $[2] [1.008] fpha bf16";
    assert_eq!(replay(node, Some("redis-ver 8.8.0"), log), "");
    assert_eq!(node.wire().say("JSON.GET doc"), expected.into());
}

#[test]
fn an_emptied_document_is_kept_unless_redis_8_wrote_the_log() {
    let target = one_node();
    let (node, mut wire) = (&target.nodes[0], target.nodes[0].wire());
    let log = r#"JSON.SET cart $ {"a":1}; PEXPIREAT cart 4000000000000; JSON.DEL cart $.a; JSON.SET list . [1]; JSON.FORGET list [0]; JSON.SET rest $ {"a":1,"b":2}; JSON.DEL rest a; JSON.SET gone $ [1]; JSON.DEL gone $; JSON.SET anew $ [1]; JSON.DEL anew $[0]; JSON.SET anew $ 7 NX"#;
    let documents = "JSON.MGET cart list rest gone anew .";
    let with = |cart, list| [cart, list, r#"{"b":2}"#.into(), Value::Nil, "7".into()];
    for writer in [Some("redis-ver 7.4.1"), Some("valkey-ver 9.0.0"), None] {
        assert_eq!(replay(node, writer, log), "anew cart list");
        assert_eq!(wire.say(documents).items(), with("{}".into(), "[]".into()));
        assert_eq!(wire.say("PEXPIRETIME cart").int(), 4_000_000_000_000);
        assert_eq!(wire.say("PEXPIRETIME list").int(), -1);
    }
    assert_eq!(replay(node, Some("redis-ver 8.0.0"), log), "");
    assert_eq!(wire.say(documents).items(), with(Value::Nil, Value::Nil));
}

#[test]
fn the_summary_names_the_keys_whose_changes_depend_on_the_writer() {
    let target = one_node();
    let node = &target.nodes[0];
    let documents = ["plain", "several", "escape", "element"]
        .map(|key| format!(r#"JSON.SET {key} $ {{"n":1,"a":[0.5]}}"#));
    let changes = r#"JSON.NUMINCRBY plain $.n 1; JSON.CLEAR plain $.a $.n; JSON.MSET plain $.b "*"; JSON.DEL several $.a[*]; JSON.SET escape $["\\"] 1; JSON.NUMINCRBY element $.a[0] 0.1"#;
    let filters = "BF.ADD added a; BF.INSERT sized CAPACITY 9 ITEMS ERROR EXPANSION; BF.RESERVE reserved 0.1 9; \
        BF.RESERVE whole 0.1 9 EXPANSION 4; BF.MADD whole a b; BF.INSERT fixed ERROR 0.1 CAPACITY 9 NONSCALING ITEMS a";
    let log = format!("{}; {changes}; {filters}", documents.join("; "));
    for (writer, doubted) in [
        (Some("redis-ver 7.4.1"), "added escape several sized"),
        (
            Some("redis-ver 8.4.0"),
            "added element escape reserved several sized",
        ),
        (Some("redis-ver 8.8.0"), "added element reserved sized"),
        (None, "added element escape reserved several sized"),
    ] {
        assert_eq!(replay(node, writer, &log), doubted, "{writer:?}");
        assert_eq!(
            node.wire().say("JSON.GET plain"),
            r#"{"n":2,"a":[],"b":"*"}"#.into()
        );
        assert_eq!(node.wire().say("BF.CARD whole").int(), 2);
    }
    let script = "EVAL redis.call('SET',KEYS[1],math.random(99)) 1 drawn";
    assert_eq!(replay(node, Some("redis-ver 4.0.14"), script), "drawn");
    assert!(import(node, &aof("XADD s IDMP p 1 5-0 f v")).contains("stream-idmp-duration"));
}

#[test]
fn a_module_command_that_only_older_versions_accept_is_reported_and_the_rest_is_imported() {
    let target = one_node();
    let node = &target.nodes[0];
    fs::write(
        node.dir.with_file_name("file"),
        aof("JSON.SET odd $ [1]x; SET k v"),
    )
    .unwrap();
    let said = Importer::start("file", node, "--partial").succeeds();
    assert!(
        said.contains("JSON.SET was refused") && said.contains("\"odd\""),
        "{said}"
    );
    assert_eq!(node.wire().say("GET k"), "v".into());
}

/// Answers as a Redis Stack 7.4 that replicates `log` after an empty snapshot. `values` is a node with its final data.
fn play_source(stream: TcpStream, log: &[u8], values: &Node) {
    let bulk = |bytes: &[u8]| [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat();
    let (mut wire, mut dump) = (Wire::new(stream), Vec::new());
    let info = bulk(
        format!(
            "redis_version:7.4.1\r\nmaster_repl_offset:{}\r\n",
            log.len()
        )
        .as_bytes(),
    );
    while let Ok(request) = wire.read() {
        let words: Vec<String> = request.items().iter().map(Value::text).collect();
        let reply = match &words[0][..] {
            "REPLCONF" if words[1] == "ACK" => continue,
            "INFO" => info.clone(),
            "PSYNC" => {
                let head = snapshot("redis-ver 7.4.1", NO_INDEXES);
                [
                    format!("+FULLRESYNC id 0\r\n${}\r\n", head.len()).as_bytes(),
                    &head,
                    log,
                ]
                .concat()
            }
            "DUMP" => {
                let Value::Text(payload) = values.wire().call(&words) else {
                    panic!("{words:?}");
                };
                dump = bulk(&payload);
                b"+QUEUED\r\n".to_vec()
            }
            "EXEC" => [&b"*3\r\n:-1\r\n"[..], &dump, &info].concat(),
            _ => b"+OK\r\n".to_vec(),
        };
        if wire.send(&reply).is_err() {
            return;
        }
    }
}

/// Ends the loop that accepts connections, also when the test fails.
struct Closer<'a>(&'a TcpListener, &'a AtomicBool);

impl Drop for Closer<'_> {
    fn drop(&mut self) {
        self.1.store(true, Ordering::Relaxed);
        TcpStream::connect(self.0.local_addr().unwrap()).unwrap();
    }
}

#[test]
fn a_live_import_copies_the_keys_whose_changes_depend_on_the_source() {
    let (source, target) = (one_node(), one_node());
    let (values, node) = (&source.nodes[0], &target.nodes[0]);
    let log = &aof(
        "BF.ADD seen a; BF.ADD seen b; JSON.SET cart $ [1]; JSON.DEL cart $[0]; \
        JSON.SET numbers $ [0,1,2,3,4,5,6,7,8,9,10,11]; JSON.DEL numbers $[*]",
    );
    // The results of Redis Stack 7.4.1 with `ERROR_RATE 0.00001 INITIAL_SIZE 5000`.
    let results = "BF.INSERT seen ERROR 0.00001 CAPACITY 5000 ITEMS a b; JSON.SET cart $ []; JSON.SET numbers $ [10,11]";
    run(&mut values.wire(), results);
    let (listener, is_over) = (
        &TcpListener::bind("127.0.0.1:0").unwrap(),
        &AtomicBool::new(false),
    );
    let said = scope(|threads| {
        let _closer = Closer(listener, is_over);
        threads.spawn(move || {
            for stream in listener
                .incoming()
                .take_while(|_| !is_over.load(Ordering::Relaxed))
            {
                threads.spawn(move || play_source(stream.unwrap(), log, values));
            }
        });
        Importer::start(&listener.local_addr().unwrap().to_string(), node, "").switch()
    });
    assert!(!said.contains(DOUBTS), "{said}");
    for line in ["DUMP seen", "JSON.MGET cart numbers ."] {
        assert!(node.wire().say(line) == values.wire().say(line), "{line}");
    }
}

#[test]
fn a_node_starts_with_the_configuration_and_files_of_redis_stack() {
    let dir = tempfile::tempdir().unwrap();
    let conf = dir.path().join("redis.conf");
    let modules = [
        "rediscompat.so",
        "redisearch.so MAXSEARCHRESULTS 10000",
        "redistimeseries.so",
        "rejson.so",
        "redisbloom.so error_rate 0.0001 INITIAL_SIZE 5000 CF_MAX_EXPANSIONS 8",
        "redisgears.so v8-plugin-path /opt/redis-stack/lib/libredisgears_v8_plugin.so",
    ];
    let lines = modules.map(|module| format!("loadmodule /opt/redis-stack/lib/{module}\n"));
    let settings = "appendonly yes\nsearch-workers 2\nts-encoding COMPRESSED\ncf-bucket-size 4\nbf-expansion-factor 3\n";
    fs::write(&conf, lines.concat() + settings).unwrap();
    let mut node = Node::new(dir.path(), "node", &["--partitions", "16"]);
    node.config_file = Some(conf);
    let log = aof("BF.ADD seen a; JSON.SET cart $ [1]; JSON.DEL cart $[0]");
    fs::create_dir_all(&node.dir).unwrap();
    fs::write(
        node.dir.join("appendonly.aof"),
        [snapshot("redis-ver 7.4.1", NO_INDEXES), log].concat(),
    )
    .unwrap();

    let mut wire = node.serve().wire();
    assert_eq!(wire.say("JSON.GET cart"), "[]".into());
    run(
        &mut wire,
        "BF.INSERT same ERROR 0.0001 CAPACITY 5000 EXPANSION 3 ITEMS a",
    );
    assert!(wire.say("DUMP seen") == wire.say("DUMP same"));
    let ignored =
        "ignored: redistimeseries, redisgears, search-workers, ts-encoding, cf-bucket-size\n";
    assert!(node.log().contains(ignored), "{}", node.log());

    for (line, error) in [
        ("--loadmodule libvalkey_ldap.so", "cannot be loaded"),
        (
            "--loadmodule redisbloom.so ERROR_RATE 2",
            "must be in the range",
        ),
        ("--loadmodule redisbloom.so SIZE 2", "no argument 'SIZE'"),
    ] {
        let refused = program()
            .arg("--check-config")
            .args(line.split(' '))
            .output()
            .unwrap();
        assert!(
            !refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains(error),
            "{refused:?}"
        );
    }
}

#[test]
fn only_a_module_record_with_data_is_reported() {
    let target = one_node();
    let node = &target.nodes[0];
    import(
        node,
        &snapshot("redis-ver 7.4.1", &[NO_INDEXES, b"\x00\x01k\x01v"].concat()),
    );
    assert_eq!(node.wire().say("GET k"), "v".into());
    let one_index =
        b"\xf7\x81\x7e\xdf\xe2\x9d\xd7\xb1\xd0\x17\x02\x01\x02\x01\x05\x02i\x00\x02\x00\x00";
    fs::write(
        node.dir.with_file_name("index"),
        snapshot("redis-ver 7.4.1", one_index),
    )
    .unwrap();
    Importer::start("index", node, "")
        .until("data of the module ft_index0")
        .fails("--partial");
}

#[test]
fn an_imported_stream_keeps_its_window_although_the_target_gives_new_streams_another() {
    let target = one_node();
    let (node, mut wire) = (&target.nodes[0], target.nodes[0].wire());
    let Value::Text(payload) = run(&mut wire, "XADD s IDMP p 1 * f v; DUMP s") else {
        panic!("no payload");
    };
    run(&mut wire, "CONFIG SET stream-idmp-duration 7");
    let key = [&payload[..1], b"\x01s", &payload[1..payload.len() - 10]].concat();
    import(node, &snapshot("redis-ver 8.8.0", &key));
    assert_eq!(wire.say("XINFO STREAM s").field("idmp-duration").int(), 100);
}
