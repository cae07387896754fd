//! What stand-ins serve and refuse while a majority of a key's owners is out of reach. See rule 32 (decisions).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redynamo::base::id::Db;
use redynamo::commands::core::session::{ClientMode, Quorum};
use redynamo::commands::transactions::WatchedKey;
use redynamo::replication::shared::transaction::build_exec_task;
use redynamo::resp::{Arguments, Reply};
use simulator::World;
use simulator::net::Cut;
use tokio::time::sleep;

use super::fitness::separate;
use super::growth::eval;
use super::lagging::owners_in_order;
use super::scenarios::{config, send, started};
use super::simulate;

const MERGING: &str = "SET {a}s nx, SET {a}t 1 EX 100, MSET {a}n 1 other 2, MSETEX 1 {a}t nx EX 9, EXPIRE {a}t 50, GETEX {a}t EX 60, \
    DEL {a}t, HSET {a}h f 1, HSETEX {a}h EX 99 FIELDS 1 nx 1, HDEL {a}h nx, SADD {a}set m n, SREM {a}set n, RPUSH {a}l x, \
    ZADD {a}z CH 1 nx, XADD {a}x MAXLEN 9 * f v, PFADD {a}p x, JSON.SET {a}j $ 1, BF.ADD {a}b x, DYNAMO.PUT {a}d - v, \
    GET {a}s, HGET {a}h f, SORT {a}l ALPHA";
const DECIDING: &str = "SET {a}new 1 nx, SET {a}n 2 EX 9 XX, SET {a}n 2 IFEQ 1, SET {a}n 2 GET, SETNX {a}new 1, \
    MSETNX free 1 {a}new 1, MSETEX 1 {a}new 1 NX, DELEX {a}n IFEQ 1, GETDEL {a}n, EXPIRE {a}n 1 NX, INCR {a}n, INCRBYFLOAT {a}n 1, \
    APPEND {a}n 1, HINCRBY {a}h f 1, HSETNX {a}h g 1, HSETEX {a}h FNX FIELDS 1 g 1, ZADD {a}z CH GT 2 m, ZADD {a}z INCR 1 m, \
    ZPOPMIN {a}z, SPOP {a}set, SMOVE {a}set free m, LPOP {a}l, BLPOP {a}l 1, LMOVE {a}l free LEFT LEFT, RENAME {a}n free, \
    COPY {a}n free, MOVE {a}n 1, SORT {a}l ALPHA STORE {a}new, XADD {a}y 1-1 f v, XREADGROUP GROUP g c STREAMS {a}x >, \
    JSON.SET {a}j $ 2 XX, JSON.NUMINCRBY {a}j $ 1, BITFIELD {a}n INCRBY u8 0 1";

/// Cuts two of five nodes off, of which `owners` own the keys `{a}…`. Returns these two.
async fn minority(owners: usize) -> (Arc<World>, Vec<usize>) {
    let world = started(config(5, 3, 16), 1).await;
    for line in ["SET {a}old 1", "HSET {a}h old 1"] {
        assert!(!send(&world, 0, line).await.is_error());
    }
    sleep(Duration::from_secs(1)).await;
    let mut order = owners_in_order(&world, "{a}");
    order.extend(Vec::from_iter((0..5).filter(|at| !order.contains(at))));
    let side = Vec::from_iter(order.drain(3 - owners..5 - owners));
    separate(&world, &side, &order, Some(Cut::Refuse));
    sleep(Duration::from_secs(4)).await;
    (world, side)
}

async fn exec(world: &World, at: usize, watched: &[WatchedKey], lines: [&'static str; 2]) -> Reply {
    let commands = lines.map(|line| Arguments::from_iter(line.split(' ').map(Bytes::from)));
    let task = build_exec_task(
        Db(0),
        Quorum::PLAIN,
        watched,
        commands.iter().map(|it| (Db(0), it)),
    );
    let executor = world.node(at).unwrap().0.executor.clone();
    let started = executor.start_atomic_cross_slot_task(task, ClientMode::Standalone);
    executor.await_finished(started).await.reply
}

fn assert_refused(reply: Reply, what: &str) {
    let text = format!("{reply:?}");
    assert!(
        text.contains("NOREPLICAS not done") && text.contains("sloppy-databases"),
        "{what}: {text}"
    );
}

#[test]
fn writes_that_merge_go_on_and_those_that_decide_are_refused() {
    for (owners, place) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        simulate(async {
            let (world, side) = minority(owners).await;
            let at = side[place];
            for line in MERGING.split(", ") {
                let reply = send(&world, at, line).await;
                assert!(!reply.is_error(), "{line}: {reply:?}");
            }
            for line in DECIDING.split(", ") {
                assert_refused(send(&world, at, line).await, line);
            }
            let plain = ["SET {a}s 2", "SET other 2"];
            assert_eq!(
                exec(&world, at, &[], plain).await,
                Reply::array([Reply::ok(), Reply::ok()])
            );
            assert_refused(
                exec(&world, at, &[], ["SET other 3", "INCR {a}n"]).await,
                "EXEC",
            );
            let watched = WatchedKey {
                db: Db(0),
                key: "{a}n".into(),
                seen: Bytes::new(),
                in_use: Arc::default(),
            };
            assert_refused(exec(&world, at, &[watched], plain).await, "WATCH");
            // Some of these keys have a majority on this side, and the script names no other.
            for named in ["{a}n", "b", "c", "d", "e", "f", "g"] {
                assert_refused(
                    eval(&world, at, "redis.call('SET', '{a}n', 2)", &[named]).await,
                    named,
                );
            }
            let read = eval(&world, at, "return redis.call('GET', KEYS[1])", &["{a}n"]).await;
            assert_eq!(read, Reply::bulk("1"));
            world.end();
        });
    }
}

#[test]
fn a_read_that_finds_nothing_fails_only_if_it_reaches_no_owner() {
    let reads = [
        "GET {a}old",
        "TTL {a}old",
        "GETEX {a}old PERSIST",
        "MGET {a}new {a}old",
        "MGET b {a}old",
        "HGET {a}h old",
        "LRANGE {a}none 0 -1",
    ];
    for owners in 0..2 {
        simulate(async {
            let (world, side) = minority(owners).await;
            for line in ["SET {a}new 1", "SET b 1", "HSET {a}h new 1"] {
                assert!(!send(&world, side[0], line).await.is_error());
            }
            let judge = |reply: Reply, what| match owners {
                0 => assert_refused(reply, what),
                _ => assert!(!reply.is_error(), "{what}: {reply:?}"),
            };
            for at in side {
                for line in reads {
                    judge(send(&world, at, line).await, line);
                }
                judge(
                    exec(&world, at, &[], ["SET b 2", "GET {a}old"]).await,
                    "EXEC",
                );
                judge(
                    eval(
                        &world,
                        at,
                        "return redis.call('GET', KEYS[1]) or 'none'",
                        &["{a}old"],
                    )
                    .await,
                    "EVAL",
                );
            }
            world.end();
        });
    }
}

#[test]
fn everything_goes_on_for_a_client_or_database_that_asks_for_it() {
    simulate(async {
        let (world, side) = minority(0).await;
        let ask = async |line| send(&world, side[0], line).await;
        assert_eq!(ask("DYNAMO.WITH SLOPPY GET {a}old").await, Reply::Nil);
        assert_eq!(ask("DYNAMO.WITH SLOPPY INCR {a}n").await, Reply::Int(1));
        assert_eq!(ask("DYNAMO.WITH W 1 INCR {a}n").await, Reply::Int(2));
        let executors = Vec::from_iter(
            side.iter()
                .map(|at| world.node(*at).unwrap().0.executor.clone()),
        );
        executors
            .iter()
            .for_each(|it| it.quorums().set_sloppy(|_| true));
        assert_eq!(ask("INCR {a}n").await, Reply::Int(3));
        assert_eq!(ask("GET {a}old").await, Reply::Nil);
        executors
            .iter()
            .for_each(|it| it.quorums().set_strict(|_| true));
        assert!(ask("SET {a}n 1").await.is_error());
        world.end();
    });
}
