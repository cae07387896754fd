//! Imports of Redis 8 features: idempotent stream producers, entries released by `XNACK`, and options after hash fields.

use std::fs;

use super::files::aof;
use super::rig::Importer;
use crate::process::Cluster;

#[test]
fn aof_commands_in_redis_8_syntax_are_replayed() {
    let target = Cluster::of(1, &[]);
    let node = &target.nodes[0];
    let log = aof("XADD old IDMP p 1 5-0 f v; XADD old IDMP p 1 * f v; \
        XADD s IDMP p LIMIT MAXLEN = 0 LIMIT 9 9999999999999-0 f v; XADD s IDMPAUTO p 9999999999999-1 f v; \
        HSETEX h FIELDS 1 EX 5 PXAT 1000; HPERSIST h FIELDS 1 EX");
    fs::write(node.dir.with_file_name("log"), log).unwrap();
    Importer::start("log", node, "").succeeds();
    let mut wire = node.wire();
    assert_eq!(
        wire.say("XADD s IDMP p LIMIT * f v"),
        "9999999999999-0".into()
    );
    assert_eq!(
        wire.say("XADD s IDMPAUTO p * f v"),
        "9999999999999-1".into()
    );
    assert_eq!(
        ["XLEN old", "XLEN s", "HLEN h"].map(|line| wire.say(line).int()),
        [1; 3]
    );
}

mod long {
    use super::*;
    use crate::import::rig::{Redis, run};
    use crate::wire::{Value, Wire};

    /// Returns the stream's idempotent-producer state and its entries released by `XNACK`. Claims those entries as a side effect.
    fn state(mut wire: Wire) -> Vec<Value> {
        let info = wire.say("XINFO STREAM s");
        let fields = "length entries-added max-deleted-entry-id idmp-duration idmp-maxsize pids-tracked iids-tracked";
        let mut state: Vec<Value> = fields
            .split(' ')
            .map(|name| info.field(name).clone())
            .collect();
        let lines = [
            "XPENDING s g",
            "XPENDING s g IDLE 9999999 - + 9",
            "XADD s IDMP p 1 * f v",
            "XADD s IDMPAUTO q * f v",
        ];
        state.extend(lines.map(|line| run(&mut wire, line)));
        let claimed = wire.say("XREADGROUP GROUP g d CLAIM 9999999 STREAMS s >");
        state.extend(
            claimed.items()[0].items()[1]
                .items()
                .iter()
                .map(|entry| entry.items()[0].clone()),
        );
        state
    }

    fn copy_stream(mut from: Wire, mut to: Wire) {
        let Value::Text(payload) = from.say("DUMP s") else {
            panic!("no payload")
        };
        let reply = to.call(&[&b"RESTORE"[..], b"s", b"0", &payload[..]]);
        assert!(!reply.is_error(), "{reply:?}");
    }

    #[test]
    #[ignore = "long: needs Redis 8.8"]
    fn stream_idempotency_and_xnack_state_survive_import_and_export() {
        let program = std::env::var("REDIS_8").expect("REDIS_8 must name a server's program");
        let [source, back] =
            [(); 2].map(|()| Redis::start_program(&program, &["--appendonly", "yes"]));
        let targets = [(); 4].map(|()| Cluster::of(1, &[]));
        let nodes = targets.each_ref().map(|it| &it.nodes[0]);
        let importer = Importer::start(&source.url(), nodes[0], "").caught_up();
        source.run(
            "XADD s 1 f v; XADD s 2 f v; XADD s 3 f v; XADD s 4 f v; XGROUP CREATE s g 0; XREADGROUP GROUP g c STREAMS s >; \
             XNACK s g FATAL IDS 1 3; XNACK s g SILENT IDS 2 2 1; XCFGSET s IDMP-DURATION 9999 IDMP-MAXSIZE 5; \
             XADD s MAXLEN ~ 99 LIMIT 9 IDMPAUTO q * f v",
        );
        let id = source
            .run("XADD s IDMP p 1 * f v; XADD s IDMP p 1 * f v")
            .text();
        source.run(&format!("XDEL s 2 {id}"));
        importer.switch();
        Importer::start(&source.path("appendonlydir"), nodes[1], "").succeeds();
        Importer::start(&source.save(), nodes[2], "").succeeds();
        copy_stream(source.wire(), nodes[3].wire());
        copy_stream(nodes[3].wire(), back.wire());

        let expected = state(source.wire());
        for (way, wire) in nodes
            .map(|it| it.wire())
            .into_iter()
            .chain([back.wire()])
            .enumerate()
        {
            assert_eq!(state(wire), expected, "way {way}");
        }
    }
}
