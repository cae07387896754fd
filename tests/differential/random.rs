//! Runs random commands on a few keys, so that each command meets the results of all others, such as counters with a TTL. A
//! failure reports its seed and the preceding commands.

use bytes::Bytes;
use redynamo::base::rng::Rng;
use redynamo::commands::core::spec::Handler;
use redynamo::commands::resolve;
use redynamo::resp::Protocol;

use super::servers::{AS_7_2, Server};
use super::{Frame, InMemory, Speaker, script, wire};

/// The default number of seeds (`REDYNAMO_SEEDS` overrides it), and the number of commands per seed.
const SEEDS: u64 = 50;
const COMMANDS: usize = 300;

/// The command templates omit DBSIZE, because Redis counts expired keys until it deletes them.
///
/// HyperLogLogs use separate keys (`H`), because GET would expose the estimate that Redis caches in the value.
///
/// Streams use separate keys (`S`), so that other commands do not overwrite them.
///
/// Placeholders: `K` a key, `V` a value, `N` a small number, `B` any number, `F` a float, `T` a far-future time in milliseconds,
/// `E` a TTL in seconds, `C` a condition of EXPIRE, `D` a database, `P` a score, `I` a stream entry id, `U` a consumer, `R` the
/// DUMP payload of a string or a list.
const TEMPLATES: &[&str] = &[
    "GET K",
    "SET K V",
    "SET K V NX",
    "SET K V XX",
    "SET K V GET",
    "SET K V KEEPTTL",
    "SET K V EX E",
    "SET K V PXAT T",
    "SET K V PXAT 1",
    "SET K V NX GET EX E",
    "SET K V XX KEEPTTL GET",
    "SETNX K V",
    "RESTORE K 0 R",
    "RESTORE K T R REPLACE ABSTTL",
    "RESTORE-ASKING K N R ABSTTL REPLACE",
    "SETEX K E V",
    "GETSET K V",
    "GETDEL K",
    "GETEX K",
    "GETEX K PERSIST",
    "GETEX K PXAT T",
    "GETEX K PXAT 1",
    "GETEX K EX E",
    "MGET K K K",
    "MSET K V K V",
    "MSETNX K V K V",
    "APPEND K V",
    "APPEND K N",
    "STRLEN K",
    "SETRANGE K 2 V",
    "SETRANGE K 0 N",
    "GETRANGE K N N",
    "SETBIT K 7 1",
    "SETBIT K 30 0",
    "GETBIT K 3",
    "BITCOUNT K",
    "BITCOUNT K N N",
    "BITCOUNT K N N BIT",
    "BITPOS K 1",
    "BITPOS K 0",
    "BITPOS K 0 N",
    "BITPOS K 1 N N",
    "BITPOS K 0 N N BIT",
    "BITOP AND K K K",
    "BITOP OR K K K",
    "BITOP XOR K K K",
    "BITOP NOT K K",
    "BITFIELD K GET i5 3 SET u7 #2 N",
    "BITFIELD K OVERFLOW SAT INCRBY i8 4 N INCRBY u3 #5 N",
    "BITFIELD K OVERFLOW FAIL INCRBY u2 100 3 OVERFLOW WRAP SET i64 9 B",
    "BITFIELD_RO K GET u63 1 GET i64 #0",
    "PFADD H V V",
    "PFADD H V",
    "PFCOUNT H",
    "PFCOUNT H H",
    "PFMERGE H H",
    "PFADD K V",
    "PFDEBUG ENCODING H",
    "INCR K",
    "INCR K",
    "DECR K",
    "INCRBY K N",
    "INCRBY K B",
    "DECRBY K N",
    "DECRBY K B",
    "INCRBYFLOAT K F",
    "LCS K K",
    "LCS K K IDX WITHMATCHLEN",
    "SADD K V V",
    "SADD K N V",
    "SREM K V N",
    "SMOVE K K V",
    "SPOP K 1000",
    "SISMEMBER K V",
    "SMISMEMBER K V N",
    "SCARD K",
    "SMEMBERS K",
    "SINTER K K",
    "SUNION K K",
    "SDIFF K K",
    "SINTERSTORE K K K",
    "SUNIONSTORE K K K",
    "SDIFFSTORE K K K",
    "SINTERCARD 2 K K",
    "SSCAN K 0 COUNT 1000",
    "HSET K V N",
    "HSET K N V",
    "HMSET K V V N V",
    "HSETNX K V N",
    "HGET K V",
    "HMGET K V N",
    "HGETALL K",
    "HKEYS K",
    "HVALS K",
    "HLEN K",
    "HSTRLEN K V",
    "HEXISTS K V",
    "HDEL K V",
    "HDEL K V N",
    "HINCRBY K V N",
    "HINCRBY K N B",
    "HINCRBYFLOAT K N F",
    "HSCAN K 0 COUNT 1000",
    "RPUSH K V V",
    "RPUSH K N V N",
    "LPUSH K V N",
    "LPUSHX K V",
    "RPUSHX K N",
    "LPOP K",
    "RPOP K",
    "LPOP K 2",
    "RPOP K 3",
    "LMPOP 2 K K LEFT",
    "LMPOP 2 K K RIGHT COUNT 2",
    "LMOVE K K LEFT RIGHT",
    "LMOVE K K RIGHT RIGHT",
    "RPOPLPUSH K K",
    "LLEN K",
    "LRANGE K 0 -1",
    "LRANGE K N N",
    "LINDEX K N",
    "LSET K N V",
    "LINSERT K BEFORE V N",
    "LINSERT K AFTER V N",
    "LINSERT K AFTER N V",
    "LREM K N V",
    "LREM K 0 N",
    "LTRIM K N N",
    "LTRIM K 0 17",
    "LPOS K V",
    "LPOS K V RANK -1 COUNT 0",
    "BLPOP K K 0.001",
    "BRPOP K 0.001",
    "BLMPOP 0.001 2 K K LEFT COUNT 2",
    "BLMOVE K K RIGHT LEFT 0.001",
    "BRPOPLPUSH K K 0.001",
    "SORT K",
    "SORT K ALPHA",
    "SORT K ALPHA DESC LIMIT N 3",
    "SORT K BY nosort GET #",
    "SORT K BY *_w STORE K",
    "SORT K STORE K",
    "SORT K ALPHA STORE K",
    "ZADD K P V",
    "ZADD K P V P N",
    "ZADD K NX P V",
    "ZADD K XX CH P V",
    "ZADD K GT CH P V P N",
    "ZADD K LT P V",
    "ZADD K INCR P V",
    "ZADD K XX GT INCR P V",
    "ZINCRBY K P V",
    "ZREM K V N",
    "ZCARD K",
    "ZSCORE K V",
    "ZMSCORE K V N",
    "ZRANK K V",
    "ZREVRANK K V",
    "ZCOUNT K P P",
    "ZRANGE K 0 -1 WITHSCORES",
    "ZRANGE K N N",
    "ZRANGE K P P BYSCORE LIMIT N N",
    "ZRANGE K [word [0 BYLEX REV",
    "ZREVRANGE K N N WITHSCORES",
    "ZRANGEBYSCORE K P P WITHSCORES",
    "ZREVRANGEBYSCORE K P P",
    "ZRANGEBYLEX K - +",
    "ZRANGEBYLEX K [0 (word",
    "ZREVRANGEBYLEX K (word [-",
    "ZLEXCOUNT K - (5",
    "ZRANGESTORE K K N N",
    "ZRANGESTORE K K P P BYSCORE",
    "ZREMRANGEBYRANK K N N",
    "ZREMRANGEBYSCORE K P P",
    "ZREMRANGEBYLEX K [0 [5",
    "ZPOPMIN K",
    "ZPOPMAX K 2",
    "ZMPOP 2 K K MIN COUNT 2",
    "ZMPOP 1 K MAX",
    "BZPOPMIN K K 0.001",
    "BZPOPMAX K 0.001",
    "BZMPOP 0.001 2 K K MAX COUNT 2",
    "SORT K BY nosort DESC",
    "ZUNION 2 K K WITHSCORES",
    "ZINTER 2 K K WEIGHTS P 2 WITHSCORES",
    "ZDIFF 2 K K WITHSCORES",
    "ZINTERCARD 2 K K LIMIT 1",
    "ZUNIONSTORE K 2 K K AGGREGATE MAX",
    "ZINTERSTORE K 2 K K WEIGHTS N P",
    "ZDIFFSTORE K 2 K K",
    "ZSCAN K 0 COUNT 1000",
    "GEOADD K 13.361389 38.115556 V 15.087269 37.502669 N",
    "GEOADD K CH 2.349014 48.864716 V",
    "GEOPOS K V N",
    "GEOHASH K V N",
    "GEODIST K V N km",
    "GEOSEARCH K FROMLONLAT 15 37 BYRADIUS 200 km ASC WITHCOORD",
    "GEOSEARCH K FROMMEMBER V BYBOX 3000 3000 km WITHDIST",
    "GEOSEARCHSTORE K K FROMLONLAT 15 37 BYBOX 400 400 km",
    "GEORADIUS K 15 37 200 km STORE K",
    "GEORADIUSBYMEMBER K V 100 km",
    "XADD S I V V",
    "XADD S I V V",
    "XADD S I V N N V",
    "XADD S I-* V N",
    "XADD S MAXLEN 4 I V V",
    "XADD S MINID I I V V",
    "XADD S NOMKSTREAM I V V",
    "XADD K I V V",
    "XTRIM S MAXLEN 3",
    "XTRIM S MINID I",
    "XDEL S I",
    "XDEL S I I",
    "XSETID S 30",
    "XLEN S",
    "XRANGE S - +",
    "XRANGE S I I",
    "XRANGE K - +",
    "XREVRANGE S + I COUNT N",
    "XREAD STREAMS S S I I",
    "XREAD COUNT 2 STREAMS S K I 0",
    "XINFO STREAM S",
    "XGROUP CREATE S g 0",
    "XGROUP CREATE S g I MKSTREAM",
    "XGROUP SETID S g I",
    "XGROUP DELCONSUMER S g U",
    "XGROUP DESTROY S g",
    "XREADGROUP GROUP g U COUNT 2 STREAMS S >",
    "XREADGROUP GROUP g U STREAMS S >",
    "XREADGROUP GROUP g U NOACK COUNT 1 STREAMS S >",
    "XREADGROUP GROUP g U STREAMS S I",
    "XACK S g I I",
    "XPENDING S g",
    "XPENDING S g IDLE 100000 - + 5",
    "XCLAIM S g U 0 I I",
    "XCLAIM S g U 0 I FORCE JUSTID",
    "XCLAIM S g U 0 I JUSTID LASTID I",
    "XAUTOCLAIM S g U 0 I COUNT 2",
    "XAUTOCLAIM S g U 0 - JUSTID",
    "RENAME S S",
    "COPY S S REPLACE",
    "DEL K",
    "DEL K K",
    "UNLINK K",
    "EXISTS K K",
    "TYPE K",
    "TOUCH K",
    "EXPIRE K E",
    "EXPIRE K E NX",
    "EXPIRE K E XX",
    "EXPIRE K -1",
    "EXPIRE K 0 C",
    "PEXPIREAT K T",
    "PEXPIREAT K T C",
    "TTL K",
    "TTL K",
    "PEXPIRETIME K",
    "EXPIRETIME K",
    "PERSIST K",
    "RENAME K K",
    "RENAMENX K K",
    "COPY K K",
    "COPY K K REPLACE",
    "COPY K K DB D",
    "COPY K K DB D REPLACE",
    "MOVE K D",
    "SELECT D",
    "KEYS *",
    "SCAN 0 COUNT 100",
    "FLUSHDB",
];

#[test]
#[ignore = "needs redis-server"]
fn random_commands_on_an_in_memory_replica_match_redis() {
    let redis = Server::redis();
    for seed in 0..seeds() {
        let protocol = if seed % 2 == 0 {
            Protocol::Resp2
        } else {
            Protocol::Resp3
        };
        let mut ours = InMemory::new(protocol);
        play(seed, &mut redis.connect(protocol), &mut ours);
    }
}

#[test]
#[ignore = "needs redis-server"]
fn random_commands_on_a_single_node_match_redis() {
    let redis = Server::redis();
    let ours = Server::ours_with(AS_7_2);
    for seed in 0..seeds() {
        let protocol = if seed % 2 == 0 {
            Protocol::Resp2
        } else {
            Protocol::Resp3
        };
        play(
            seed,
            &mut redis.connect(protocol),
            &mut ours.connect(protocol),
        );
    }
}

#[test]
#[ignore = "needs redis-server"]
fn random_commands_on_a_cluster_match_redis() {
    let (redis, ours) = (Server::redis(), Server::our_cluster_with(AS_7_2));
    for seed in 0..seeds() {
        let protocol = [Protocol::Resp2, Protocol::Resp3][seed as usize % 2];
        play(
            seed,
            &mut redis.connect(protocol),
            &mut ours[0].connect(protocol),
        );
    }
}

#[test]
#[ignore = "needs redis-server"]
fn random_transactions_on_a_single_node_match_redis() {
    let servers = [Server::redis(), Server::ours_with(AS_7_2)];
    for seed in 0..seeds() {
        let protocol = [Protocol::Resp2, Protocol::Resp3][seed as usize % 2];
        let mut both = servers.each_ref().map(|server| server.connect(protocol));
        let mut rng = Rng::new(seed);
        let mut lines = vec!["FLUSHALL".to_owned()];
        lines.extend((0..COMMANDS).map(|_| draw(&mut rng)));
        // A call that Redis does not even queue would discard the whole transaction.
        both[0].call(&["MULTI".into()]);
        lines.retain(|line| both[0].call(&script::words(line)) == "+QUEUED\r\n");
        both[0].call(&["DISCARD".into()]);
        let calls: Vec<_> = lines.iter().map(|line| script::words(line)).collect();
        let length = 2 + rng.below(40) as usize;
        let [expected, answers] = both.each_mut().map(|server| {
            let replies = calls
                .chunks(length)
                .flat_map(|some| server.transaction(some));
            replies.collect::<Vec<_>>()
        });
        for (at, (expected, answer)) in expected.iter().zip(&answers).enumerate() {
            assert!(
                agree(&calls[at], Some(expected), Some(answer)),
                "seed {seed}, {length} at a time:\n{}\n    Redis: {expected:?}\n    ours: {answer:?}",
                lines[..=at].join("\n")
            );
        }
    }
}

#[test]
fn random_templates_cover_the_write_commands_of_redis_7() {
    for spec in redynamo::commands::all()
        .filter(|spec| matches!(spec.run, Handler::Write(_)) && spec.container.is_empty())
    {
        let is_ours = spec.name.starts_with("DYNAMO");
        let twins = ["PSETEX", "PEXPIRE", "EXPIREAT"];
        let named = TEMPLATES
            .iter()
            .any(|template| template.split(' ').next() == Some(spec.name));
        assert!(
            named || is_ours || super::newer::is_newer(spec) || twins.contains(&spec.name),
            "{}",
            spec.name
        );
    }
}

fn seeds() -> u64 {
    std::env::var("REDYNAMO_SEEDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(SEEDS)
}

fn play(seed: u64, redis: &mut dyn Speaker, ours: &mut dyn Speaker) {
    let mut rng = Rng::new(seed);
    let mut before = Vec::new();
    let opening = ["SELECT 0", "FLUSHALL"].map(str::to_owned);
    let drawn: Vec<_> = (0..COMMANDS).map(|_| draw(&mut rng)).collect();
    for line in opening.into_iter().chain(drawn) {
        let args = script::words(&line);
        ours.tick();
        let (expected, answer) = (redis.ask(&args), ours.ask(&args));
        let same = agree(&args, expected.as_deref(), answer.as_deref());
        assert!(
            same,
            "seed {seed}: {line}\n    Redis: {expected:?}\n    ours: {answer:?}\n  before it:\n{}",
            before.join("\n")
        );
        before.push(line);
    }
}

/// Returns whether two replies are equivalent, allowing for unspecified order and small differences in TTLs.
pub fn agree(args: &[Bytes], redis: Option<&[u8]>, ours: Option<&[u8]>) -> bool {
    let (Some(redis), Some(ours)) = (redis, ours) else {
        return false;
    };
    if without_estimates(redis) == without_estimates(ours) {
        return true;
    }
    match resolve(args).map(|spec| spec.name) {
        // The result for a cursor that the server never issued is unspecified.
        Ok("SSCAN" | "HSCAN" | "ZSCAN") if args.get(2).is_some_and(|cursor| cursor != "0") => {
            Frame::parse(redis).lengths() == Frame::parse(ours).lengths()
        }
        Ok(
            "KEYS" | "SCAN" | "SMEMBERS" | "SPOP" | "SINTER" | "SUNION" | "SDIFF" | "SSCAN"
            | "HGETALL" | "HKEYS" | "HVALS" | "HSCAN" | "ZSCAN",
        ) => Frame::parse(redis).scores().sorted() == Frame::parse(ours).scores().sorted(),
        Ok("TTL" | "EXPIRETIME") => wire::near(redis, ours, 5),
        Ok("PTTL" | "PEXPIRETIME") => wire::near(redis, ours, 5_000),
        // These replies contain idle times, so compare only their structure. Redis reports `active-time` only since 7.2.
        Ok("XPENDING" | "STREAM") => {
            Frame::parse(redis).shape() == Frame::parse(ours).without(b"active-time").shape()
        }
        Ok("XREADGROUP") => Frame::parse(redis).timeless() == Frame::parse(ours).timeless(),
        Ok("SRANDMEMBER" | "HRANDFIELD" | "ZRANDMEMBER") => {
            Frame::parse(redis).shape() == Frame::parse(ours).shape()
        }
        // Ties may come in any order. With ALPHA, elements that differ only after a NUL byte also tie.
        Ok("SORT" | "SORT_RO") if has_ties(args, redis) => {
            let (redis, ours) = (Frame::parse(redis), Frame::parse(ours));
            let cut = args.iter().any(|arg| arg.eq_ignore_ascii_case(b"limit"));
            if cut {
                redis.lengths() == ours.lengths()
            } else {
                redis.sorted() == ours.sorted()
            }
        }
        // Without sorting, the order of a set's members is unspecified.
        Ok("SORT" | "SORT_RO") if args.iter().any(|arg| arg == "nosort") => {
            Frame::parse(redis).sorted() == Frame::parse(ours).sorted()
        }
        Ok(name) if name.starts_with(['Z', 'G']) || name.starts_with("BZ") => {
            Frame::parse(redis).scores() == Frame::parse(ours).scores()
        }
        _ => false,
    }
}

/// Zeroes the cardinality estimate that Redis caches in each HyperLogLog value of a reply.
fn without_estimates(reply: &[u8]) -> Vec<u8> {
    const MAGIC: &[u8] = b"HYLL";
    let mut reply = reply.to_vec();
    let found: Vec<usize> = (0..reply.len())
        .filter(|at| reply[*at..].starts_with(MAGIC))
        .collect();
    for at in found {
        reply
            .iter_mut()
            .skip(at + 8)
            .take(8)
            .for_each(|byte| *byte = 0);
    }
    reply
}

/// Returns whether the command is `SORT ALPHA STORE`, which stores ties in an unspecified order.
pub fn stores_ties(args: &[Bytes]) -> bool {
    let says = |word: &[u8]| args.iter().any(|arg| arg.eq_ignore_ascii_case(word));
    resolve(args).is_ok_and(|spec| spec.name == "SORT") && says(b"alpha") && says(b"store")
}

/// Returns whether the command is a `SORT ALPHA` whose result may contain ties.
fn has_ties(args: &[Bytes], redis: &[u8]) -> bool {
    let says = |word: &[u8]| args.iter().any(|arg| arg.eq_ignore_ascii_case(word));
    says(b"alpha") && (says(b"by") || redis.contains(&0))
}

fn draw(rng: &mut Rng) -> String {
    let template = pick(rng, TEMPLATES);
    let words: Vec<_> = template.split(' ').map(|word| fill(rng, word)).collect();
    words.join(" ")
}

fn fill(rng: &mut Rng, word: &str) -> String {
    let own = match word {
        "K" => pick(rng, &["a", "b", "c", "d"]),
        "H" => pick(rng, &["h", "i", "j"]),
        "S" => pick(rng, &["s", "t"]),
        "I" => pick(
            rng,
            &["0", "1-1", "2", "2-7", "3-0", "4", "5-5", "8", "13", "21"],
        ),
        "I-*" => pick(rng, &["1-*", "2-*", "5-*", "9-*", "15-*", "25-*"]),
        "R" => pick(
            rng,
            &[
                r#""\x00\x01\x37\x09\x00\x4a\x98\x5e\x96\x26\x52\xfb\x76""#,
                r#""\x01\x02\x01\x61\x01\x62\x09\x00\xe2\x5a\xc1\xb2\x81\x85\x79\xf4""#,
            ],
        ),
        "U" => pick(rng, &["alice", "bob"]),
        "V" => pick(
            rng,
            &[
                "5",
                "-12",
                "word",
                "''",
                "0.5",
                "007",
                "9223372036854775807",
                "some longer value",
            ],
        ),
        "N" => pick(rng, &["0", "1", "-1", "3", "-4", "17"]),
        "B" => pick(
            rng,
            &[
                "9223372036854775807",
                "-9223372036854775808",
                "4611686018427387904",
                "-4611686018427387904",
            ],
        ),
        "F" => pick(rng, &["0.1", "-2.5", "3", "1e3", "5.0e-3", "0"]),
        "T" => pick(
            rng,
            &[
                "33177117420123",
                "33177117420999",
                "40000000000000",
                "35000000000500",
            ],
        ),
        "E" => pick(rng, &["1000", "2000", "5000000"]),
        "C" => pick(rng, &["NX", "XX", "GT", "LT", "XX GT", "XX LT"]),
        "D" => pick(rng, &["0", "1"]),
        "P" => pick(
            rng,
            &["0", "1", "2.5", "-3", "1e3", "0.25", "inf", "-inf", "-0"],
        ),
        literal => return literal.to_owned(),
    };
    own.to_owned()
}

fn pick<'a>(rng: &mut Rng, items: &[&'a str]) -> &'a str {
    rng.pick(items).copied().unwrap_or_default()
}
