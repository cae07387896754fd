//! Sends one valid call of each command that client libraries, job queues, caches and session stores use. Compares a single-node
//! Redis Cluster with one node in cluster mode.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use redynamo::commands::resolve;
use redynamo::resp::Protocol;

use super::script::words;
use super::servers::Server;
use super::wire::{Connection, Frame};

/// The number of distinct commands in `CALLS`.
const COMMANDS: usize = 121;

/// The commands, in dependency order. `! ` marks a server-specific reply, of which only the type is compared.
const CALLS: &str = r"
    ! HELLO
    AUTH default any
    SELECT 0
    CLIENT SETNAME app
    CLIENT GETNAME
    ! CLIENT SETINFO lib-name everyday
    ! CLIENT ID
    ! CLIENT INFO
    ! CLIENT LIST
    CLIENT TRACKING off
    CLIENT REPLY on
    PING
    ECHO hello
    ! INFO
    CONFIG GET maxmemory-policy
    ! ROLE
    ! TIME
    ! COMMAND
    ! COMMAND COUNT
    ! COMMAND DOCS get
    COMMAND GETKEYS MSET a 1 b 2
    COMMAND INFO get
    ! COMMAND LIST
    ! CLUSTER INFO
    CLUSTER KEYSLOT {t}s
    ! CLUSTER MYID
    ! CLUSTER NODES
    ! CLUSTER SHARDS
    ! CLUSTER SLOTS
    READONLY
    READWRITE
    FLUSHALL
    SET {t}s 5
    GET {t}s
    INCR {t}s
    INCRBY {t}s 4
    DECR {t}s
    DECRBY {t}s 2
    MSET {t}a 1 {t}b 2
    MGET {t}a {t}b {t}s {t}absent
    SETNX {t}s 1
    SETEX {t}e 100 v
    PSETEX {t}e 100000 v
    EXPIRE {t}s 100
    TTL {t}s
    PEXPIRE {t}s 100000
    ! PTTL {t}s
    EXPIREAT {t}s 4000000000
    PEXPIREAT {t}s 4000000000000
    PERSIST {t}s
    EXISTS {t}s {t}a {t}absent
    TYPE {t}s
    TOUCH {t}s {t}absent
    RENAME {t}b {t}c
    DEL {t}a {t}e
    UNLINK {t}c
    KEYS *
    SCAN 0 COUNT 1000
    HSET {t}h f 1
    HSETNX {t}h f 2
    HMSET {t}h f 3
    HGET {t}h f
    HMGET {t}h f absent
    HGETALL {t}h
    HINCRBY {t}h f 4
    HEXISTS {t}h f
    HKEYS {t}h
    HLEN {t}h
    HSCAN {t}h 0
    HDEL {t}h f
    SADD {t}e m
    SISMEMBER {t}e m
    SMEMBERS {t}e
    SCARD {t}e
    SDIFF {t}e {t}absent
    SSCAN {t}e 0
    SREM {t}e m
    RPUSH {t}l b c d e f g h
    LPUSH {t}l a
    LRANGE {t}l 0 -1
    LLEN {t}l
    LINDEX {t}l 1
    LSET {t}l 1 B
    LREM {t}l 1 c
    LTRIM {t}l 0 5
    LPOP {t}l
    RPOP {t}l
    RPOPLPUSH {t}l {t}m
    BRPOPLPUSH {t}l {t}m 1
    BLPOP {t}absent {t}l 1
    ZADD {t}z 1 a 2 b 3 c 4 d 5 e
    ZINCRBY {t}z 2 a
    ZSCORE {t}z a
    ZRANK {t}z c
    ZCARD {t}z
    ZCOUNT {t}z 2 (5
    ZRANGE {t}z 0 -1 WITHSCORES
    ZREVRANGE {t}z 0 1
    ZRANGEBYSCORE {t}z 2 +inf LIMIT 1 2
    ZREVRANGEBYSCORE {t}z +inf 3
    ! ZSCAN {t}z 0
    ZREM {t}z a
    ZPOPMIN {t}z
    ZREMRANGEBYRANK {t}z 0 0
    ZREMRANGEBYSCORE {t}z 5 5
    XADD {t}x 1-1 f v
    XTRIM {t}x MAXLEN 0
    EVAL 'return redis.call(\'INCR\', KEYS[1])' 1 {t}n
    SCRIPT LOAD 'return 1'
    EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0
    WATCH {t}n
    MULTI
    INCR {t}n
    EXEC
    MULTI
    DISCARD
    PUBLISH news hello
    SUBSCRIBE news
    UNSUBSCRIBE news
    PSUBSCRIBE n*
    RESET
    FLUSHDB
    QUIT
";

#[test]
#[ignore = "needs redis-server"]
fn commands_used_by_common_libraries_match_redis_cluster() {
    let redis = Server::redis_cluster();
    let ours = Server::our_cluster_mode();
    await_slots(&redis);
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        let mut redis = redis.connect(protocol);
        let mut ours = ours.connect(protocol);
        let mut called = BTreeSet::new();
        let mut wrong = Vec::new();
        for line in CALLS.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let text = line.trim_start_matches("! ");
            let args = words(text);
            called.insert(
                resolve(&args)
                    .unwrap_or_else(|_| panic!("{text}"))
                    .full_name(),
            );
            let (theirs, answer) = (redis.call(&args), ours.call(&args));
            let same = if text.len() < line.len() {
                theirs[0] == answer[0]
            } else {
                theirs == answer
            };
            // Redis 7.0 lacks CLIENT SETINFO.
            let newer = text.starts_with("CLIENT SETINFO") && answer.as_ref() == b"+OK\r\n";
            if answer.starts_with(b"-") || !(same || newer) {
                wrong.push(format!(
                    "{text} in {protocol:?}\n    Redis: {theirs:?}\n    other: {answer:?}"
                ));
            }
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
        assert_eq!(called.len(), COMMANDS, "{called:?}");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_cluster_has_one_database_and_describes_itself_as_redis_does() {
    let redis = Server::redis_cluster();
    let ours = Server::our_cluster_mode();
    await_slots(&redis);
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        let mut redis = redis.connect(protocol);
        let mut ours = ours.connect(protocol);
        let mut ask =
            |line: &str| [&mut redis, &mut ours].map(|connection| connection.call(&words(line)));
        for line in [
            "SET {t}k v",
            "SELECT 1",
            "MOVE {t}k 1",
            "COPY {t}k {t}l DB 1",
            "COPY {t}k {t}k DB 1",
            "COPY {t}k {t}l DB 0",
            "SWAPDB 0 1",
            "EVAL 'return redis.call(\\'MOVE\\', KEYS[1], 1)' 1 {t}k",
            "EVAL 'return redis.call(\\'COPY\\', KEYS[1], KEYS[2], \\'DB\\', 1)' 2 {t}k {t}l",
            "DBSIZE",
            "FLUSHALL",
        ] {
            let [theirs, answer] = ask(line);
            assert_eq!(theirs, answer, "{line} in {protocol:?}");
        }
        for line in ["CLUSTER SLOTS", "CLUSTER SHARDS"] {
            let [theirs, answer] = ask(line).map(|reply| Frame::parse(&reply).shape());
            assert_eq!(theirs, answer, "{line} in {protocol:?}");
        }
        let names = |reply: Bytes| -> Vec<String> {
            let text = String::from_utf8_lossy(&reply).into_owned();
            text.lines()
                .skip(1)
                .map(|line| {
                    line.rsplit_once(':')
                        .map_or(line, |(name, _)| name)
                        .to_owned()
                })
                .collect()
        };
        let [theirs, answer] = ask("CLUSTER INFO").map(names);
        assert_eq!(theirs, answer);
    }
}

/// Gives all slots to a Redis Cluster's only node, and waits until it serves them.
fn await_slots(redis: &Server) {
    let mut connection: Connection = redis.connect(Protocol::Resp2);
    connection.call(&words("CLUSTER ADDSLOTSRANGE 0 16383"));
    let deadline = Instant::now() + Duration::from_secs(30);
    while connection.call(&words("GET any")).starts_with(b"-") {
        assert!(Instant::now() < deadline, "the slots are not served");
        std::thread::sleep(Duration::from_millis(20));
    }
}
