//! Compares random sequences of the commands added after Redis 7.2 with Redis 8.8 and Valkey 9.1: in both protocols, from a
//! client and from a script, on a node and on a cluster. `REDYNAMO_SEEDS` sets the number of sequences.

use bytes::Bytes;
use redynamo::base::rng::Rng;
use redynamo::commands::all;
use redynamo::commands::core::spec::{Group, Handler};

use super::newer::is_newer;
use super::script::words;

struct Family {
    /// The environment variable with the path of the reference server.
    server: &'static str,
    start: &'static str,
    /// One command per line. `a|b,c|` expands randomly to `a`, `b c` or nothing; `#` expands to a digit from 1 to 6.
    templates: &'static str,
}

const FAMILIES: &[Family] = &[
    Family {
        server: "REDIS_8",
        start: "XGROUP CREATE s g 0 MKSTREAM\nXADD s 1 a b\nXADD s 2 a b\nXADD s 3 a b\nXADD s 4 a b\nXADD s 5 a b",
        templates: "XADD s ACKED|DELREF|KEEPREF| MAXLEN,5| 6-* a b
            XREADGROUP GROUP g c|d|'' COUNT,1|COUNT,2| CLAIM,0|CLAIM,999999| NOACK||| STREAMS s >|>|>|0
            XREADGROUP GROUP g c|d COUNT # CLAIM 0|999999 STREAMS s >
            XNACK s g SILENT|FAIL|FATAL IDS 2 # # RETRYCOUNT,#|| FORCE||
            XNACK s g FAIL IDS 1 #
            XCLAIM s g c|d 0|999999 # # TIME,#| JUSTID| FORCE||
            XAUTOCLAIM s g c 0|999999 # COUNT 1|2
            XACK,s,g|XACK,s,g|XACKDEL,s,g,ACKED,IDS,1|XDELEX,s,DELREF,IDS,1 #
            XGROUP DELCONSUMER s g c|''
            XPENDING s g |-,+,9|IDLE,999999,-,+,9|-,+,9,''
            XINFO STREAM s FULL",
    },
    Family {
        server: "REDIS_8",
        // After an entry with a far-future id, both servers generate the same ids.
        start: "XADD s 9999999999999-0 a b\nXCFGSET s IDMP-MAXSIZE 3",
        templates: "XADD s IDMP p|q # MAXLEN,#|| * a b
            XADD s IDMP p# 1|2 * a b
            XADD s IDMPAUTO p * a,1|b,2 a,1|b,2|
            XIDMPRECORD s p # 9999999999999-#
            XCFGSET s IDMP-MAXSIZE,3|IDMP-DURATION,100|IDMP-DURATION,100|IDMP-MAXSIZE,#
            XINFO STREAM s",
    },
    Family {
        server: "REDIS_8",
        start: "HSET h 1 a 2 b 3 c",
        templates: "HSETEX h FNX|FXX|| FIELDS 2 # x # y KEEPTTL|EXAT,500000000#|PXAT,1|
            HGETEX h FIELDS 2 # # PERSIST|PXAT,500000000#500|EX,0|
            HEXPIREAT|HPEXPIREAT h 500000000# NX|XX|GT|LT| FIELDS 2 # #
            HEXPIRE|HPEXPIRE h 0 FIELDS 1 # NX|XX|GT|LT|
            HPERSIST|HGETDEL|HEXPIRETIME|HPEXPIRETIME h FIELDS 2 # #
            HTTL|HPTTL other FIELDS 2 # #
            HSET h|other # v
            HSCAN other 0 NOVALUES",
    },
    Family {
        server: "REDIS_8",
        start: "SET a 1",
        templates: "SET a|b # IFEQ,#|IFNE,#|IFDEQ,65cd25028f98f158|IFDNE,65cd25028f98f158| GET|
            DELEX a|b IFEQ,#|IFNE,#|IFDEQ,65cd25028f98f158|
            DIGEST|GET|EXPIRETIME a|b|c
            MSETEX 2 a # b|c # NX|XX| EXAT,500000000#|KEEPTTL|
            INCREX a|b BYINT,#|BYFLOAT,0.5| UBOUND,#| EXAT,500000000#|
            BITOP DIFF|DIFF1|ANDOR|ONE c a b c|
            ZADD y|z # m#
            ZUNION|ZINTER 2 y z WEIGHTS,#,#| AGGREGATE COUNT WITHSCORES",
    },
    Family {
        server: "REDIS_8",
        start: "SET k1 1",
        templates: "SWAPDB 0 0|1|2
            INCR|DEL k#
            RPUSH|SADD|HINCRBY|ZINCRBY k# # #
            XADD k# 1-* a #
            EXPIREAT k# 500000000#
            GET|TYPE|EXPIRETIME|SMEMBERS|HGETALL|XLEN k#
            LRANGE|ZRANGE k# 0 -1
            DBSIZE",
    },
    Family {
        server: "VALKEY",
        start: "GEOADD g 3.1 3.2 first",
        templates: "GEOADD g #.## #.## m##
            GEOSEARCH g BYPOLYGON 3|4,-#,-#|5,#,#0,#0,# # # # # # # ASC|DESC| COUNT,#|COUNT,#,ANY| WITHDIST| WITHHASH|
            GEOSEARCHSTORE out g BYPOLYGON 3 0 0 # 9 9 #
            ZSCAN out 0 NOSCORES
            SET|DELIFEQ k 1|2",
    },
];

impl Family {
    fn calls(&self, seed: u64) -> Vec<Vec<Bytes>> {
        let (mut rng, templates) = (Rng::new(seed), Vec::from_iter(self.templates.lines()));
        let drawn = (0..60).map(|_| {
            let template = rng.pick(&templates).unwrap().split_whitespace();
            let chosen: Vec<&str> = template
                .map(|word| *rng.pick(&Vec::from_iter(word.split('|'))).unwrap())
                .collect();
            let fill = |letter| match letter {
                '#' => char::from(b'1' + rng.below(6) as u8),
                ',' => ' ',
                letter => letter,
            };
            words(&chosen.join(" ").chars().map(fill).collect::<String>())
        });
        self.start.lines().map(words).chain(drawn).collect()
    }
}

#[test]
fn random_sequences_cover_every_key_command_added_after_redis_7_2() {
    let calls = FAMILIES
        .iter()
        .flat_map(|family| (0..9).flat_map(|seed| family.calls(seed)));
    let played: Vec<Bytes> = calls.map(|call| call[0].clone()).collect();
    // Command names that contain `.` belong to modules, which the reference servers lack.
    for spec in all()
        .filter(|spec| is_newer(spec) && spec.group != Group::Dynamo && !spec.name.contains('.'))
    {
        let uses_keys = matches!(spec.run, Handler::Read(_) | Handler::Write(_));
        assert!(
            !uses_keys || played.contains(&spec.name.into()),
            "{}",
            spec.name
        );
    }
}

mod long {
    use redynamo::resp::Protocol;

    use super::*;
    use crate::servers::Server;
    use crate::wire::Frame;

    fn comparable(call: &[Bytes], reply: &[u8]) -> Frame {
        let frame = Frame::parse(reply);
        if call[0].starts_with(b"X") {
            frame
                .timeless()
                .without(b"radix-tree-keys")
                .without(b"radix-tree-nodes")
        } else {
            frame
        }
    }

    /// The first call of a sequence that gets different replies.
    fn difference(servers: [&Server; 2], family: &Family, seed: u64) -> Option<String> {
        let (protocol, number) = [(Protocol::Resp2, 2), (Protocol::Resp3, 3)][seed as usize % 2];
        let script = format!("EVAL 'redis.setresp({number}) return redis.pcall(unpack(ARGV))' 0");
        let prefix = if seed % 4 < 2 {
            Vec::new()
        } else {
            words(&script)
        };
        let calls = family.calls(seed);
        let sent: Vec<_> = calls
            .iter()
            .map(|call| [&prefix[..], call].concat())
            .collect();
        let [theirs, ours] = servers.map(|server| {
            let mut connection = server.connect(protocol);
            assert_eq!(connection.call(&words("FLUSHALL")), "+OK\r\n");
            connection.pipeline(&sent)
        });
        let at = (0..calls.len())
            .find(|&at| comparable(&calls[at], &theirs[at]) != comparable(&calls[at], &ours[at]))?;
        let lines = calls[..=at]
            .iter()
            .map(|call| format!("{}; ", call.join(&b' ').escape_ascii()));
        Some(format!(
            "seed {seed}: {}\n  theirs: {:?}\n  ours:   {:?}",
            lines.collect::<String>(),
            theirs[at],
            ours[at]
        ))
    }

    #[test]
    #[ignore = "long: needs Redis 8.8 and Valkey 9.1"]
    fn random_command_sequences_match_redis_8_and_valkey() {
        let seeds = std::env::var("REDYNAMO_SEEDS").map_or(100, |it| it.parse().unwrap());
        let (node, cluster, mut wrong) = (Server::ours(), Server::our_cluster(), Vec::new());
        for family in FAMILIES {
            let real = Server::named_by(family.server);
            let mut runs = (0..seeds).flat_map(|seed| [(&node, seed), (&cluster[0], seed)]);
            wrong.extend(runs.find_map(|(ours, seed)| difference([&real, ours], family, seed)));
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }
}
