//! Under the faults of [`serializable`](super::serializable), each search and scan equals a plain [filter] over the keys.
//!
//! `REDYNAMO_SEEDS` and `REDYNAMO_FIRST` choose the seeds. They take turns at one node, three nodes, and four to seven nodes with
//! strict and with sloppy quorums. Sloppy quorums are checked only after healing.

mod filter;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::{FutureExt, join_all, join3};
use redynamo::base::id::Db;
use redynamo::base::rng::Rng;
use redynamo::commands::core::outcome::CommandOutcome;
use redynamo::config::StrictDatabases;
use redynamo::env::{CallError, Env};
use redynamo::node::{Failover, NodeOptions};
use redynamo::peer::{Action, CommandRequest, Request, Response, StepRequest};
use redynamo::resp::Reply;
use redynamo::storage::{Change, Durability, Space};
use simulator::clients::ask;
use simulator::history::Outcome;
use simulator::net::PendingCall;
use simulator::world::Crash;
use simulator::{World, assertions, check, nemesis};
use tokio::time::{Instant, sleep, timeout};

use self::filter::{
    Document, Effect, Filter, MISSING, NEVER, NUMBERS, Possible, Query, STALE, WORDS, Writes,
    index_name,
};
use super::campaign::watchdog;
use super::connections::Findings;
use super::scenarios::{config, coordinated_by, send, started};
use super::serializable::{Case, HEALING, Keys, Shape, TIMEOUT, has_step_faults, received};
use super::sloppy_steps::exec;
use super::step_faults::StepFaults;
use super::wire::Value;
use super::{number, seed_count, simulate};

const LASTING_KEYS: u64 = 24;
const EXPIRING_KEYS: u64 = 4;
const MOMENT: Duration = Duration::from_millis(100);

/// A planted bug: the disks lose these rows of [`Space::Search`].
#[derive(Debug, Clone, Copy)]
enum Lost {
    ChangeLog,
    Postings,
}

impl Lost {
    async fn inject(self, world: &World) {
        loop {
            sleep(Duration::from_millis(2)).await;
            for (node, _) in (0..world.len()).filter_map(|at| world.node(at)) {
                let store = node.replica().store();
                let rows = store.range(Space::Search, b"", b"", usize::MAX).unwrap();
                let lost = rows.into_iter().filter(|(row, _)| match self {
                    Lost::ChangeLog => row[0] == b'L',
                    Lost::Postings => row[0] == b'x' && b"tb".contains(&row[9]),
                });
                let batch = lost.map(|(row, _)| Change::remove(Space::Search, row));
                store.write(batch.collect(), Durability::Buffered).unwrap();
            }
        }
    }
}

/// One of the keys is outside the prefix of the indexes.
fn key_name(number: u64) -> String {
    format!("{}:{number}", if number == 0 { "other" } else { "doc" })
}

fn all_keys() -> impl Iterator<Item = String> {
    (0..LASTING_KEYS + EXPIRING_KEYS).map(key_name)
}

fn split(line: &str) -> Vec<&[u8]> {
    line.split(' ').map(str::as_bytes).collect()
}

/// Returns the reply to a read as a RESP2 client sees it.
async fn read(world: &World, at: usize, words: &[&[u8]]) -> Result<Value, String> {
    let answer = ask(world, at, Db(0), words).await;
    let reply = match answer.reply {
        reply if answer.outcome != Outcome::Done => {
            return Err(format!("node {at} replies {reply:?}"));
        }
        Reply::ByProtocol(both) => both[0].clone(),
        reply => reply,
    };
    let value = received(reply.into()).await.and_then(Result::ok);
    value.ok_or_else(|| format!("the reply of node {at} broke off"))
}

async fn search(world: &World, at: usize, query: Query) -> Result<Value, String> {
    let words = query.words();
    let words = Vec::from_iter(words.iter().map(String::as_bytes));
    read(world, at, &words)
        .await
        .map_err(|why| format!("{query:?}: {why}"))
}

async fn scan_hashes(world: &World, at: usize) -> Result<Vec<Value>, String> {
    let page = read(world, at, &split("SCAN 0 MATCH doc:* TYPE hash COUNT 1000")).await?;
    assert_eq!(page.items()[0].text(), "0", "all keys fit one page");
    Ok(page.items()[1].items().to_vec())
}

/// Reads a key with plain commands.
async fn read_document(world: &World, at: usize, key: &str) -> Result<Option<Document>, String> {
    let known = |text: &str| WORDS.into_iter().find(|word| text.ends_with(*word));
    let kind = read(world, at, &split(&format!("TYPE {key}")))
        .await?
        .text();
    Ok(match kind.as_str() {
        "none" | "string" => None,
        "hash" => {
            let fields = read(world, at, &split(&format!("HMGET {key} tag body n v"))).await?;
            let field = |at: usize| {
                fields
                    .items()
                    .get(at)
                    .filter(|it| **it != Value::Nil)
                    .map(Value::text)
            };
            Some(Document {
                is_json: false,
                tag: field(0).as_deref().and_then(known),
                word: field(1).as_deref().and_then(known),
                number: field(2).map(|it| it.parse().unwrap()),
                place: field(3).map(|it| it.as_bytes()[2] - 64),
            })
        }
        _ => {
            let text = read(world, at, &split(&format!("JSON.GET {key}")))
                .await?
                .text();
            let json: serde_json::Value = serde_json::from_str(&text).unwrap();
            Some(Document {
                is_json: true,
                tag: json["tag"].as_str().and_then(known),
                word: json["body"].as_str().and_then(known),
                number: json["n"].as_u64().map(|it| it as u8),
                place: json["v"][0].as_u64().map(|it| it as u8),
            })
        }
    })
}

async fn wait_for(mut check: impl FnMut() -> Result<(), String>) -> Result<(), String> {
    let end = Instant::now() + HEALING;
    while check().is_err() && Instant::now() < end {
        sleep(5 * MOMENT).await;
    }
    check()
}

struct Clients<'a> {
    world: &'a Arc<World>,
    /// Orders all requests and replies.
    moments: Cell<u64>,
    writes: RefCell<Writes>,
    searches: RefCell<Vec<(Range<u64>, Query, Value)>>,
    scans: RefCell<Vec<(Range<u64>, Vec<Value>)>>,
}

impl Clients<'_> {
    fn moment(&self) -> u64 {
        self.moments.replace(self.moments.get() + 1)
    }

    fn any_word(&self) -> &'static str {
        WORDS[self.world.below(WORDS.len() as u64) as usize]
    }

    fn any_number(&self) -> u8 {
        self.world.below(NUMBERS.into()) as u8
    }

    fn any_member(&self) -> usize {
        let members = self.world.members();
        members[self.world.below(members.len() as u64) as usize]
    }

    fn filters(&self) -> [Filter; 6] {
        let (word, low) = (self.any_word(), self.any_number());
        [
            Filter::All,
            Filter::Tag(word),
            Filter::NotTag(word),
            Filter::Word(word),
            Filter::TagOrWord(word),
            Filter::Between(low, low + 12),
        ]
    }

    async fn create_index(&self, is_json: bool) -> Result<(), String> {
        let (name, (kind, root)) = (
            index_name(is_json),
            if is_json {
                ("JSON", "$.")
            } else {
                ("HASH", "")
            },
        );
        // So few vectors are searched exactly, but their lists are kept too.
        let algorithm = if is_json { "FLAT" } else { "HNSW" };
        let line = format!(
            "FT.CREATE {name} ON {kind} PREFIX 1 doc: SCHEMA {root}tag AS tag TAG {root}body AS body TEXT {root}n AS n NUMERIC \
             {root}v AS v VECTOR {algorithm} 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
        );
        let end = Instant::now() + HEALING;
        loop {
            let at = self.any_member();
            let reply = if self.world.serves(at) {
                send(self.world, at, &line).await
            } else {
                Reply::Nil
            };
            match reply {
                Reply::Error(text) if text.starts_with(b"SEARCH_INDEX_EXISTS") => return Ok(()),
                reply if reply == Reply::ok() => return Ok(()),
                reply if Instant::now() >= end => {
                    return Err(format!("FT.CREATE {name}: {reply:?}"));
                }
                _ => sleep(MOMENT).await,
            }
        }
    }

    /// Returns a command that sets all fields of a document.
    fn any_document(&self, key: &str, is_json: bool) -> (String, Effect) {
        let (tag, word, number, place) = (
            self.any_word(),
            self.any_word(),
            self.any_number(),
            self.any_number(),
        );
        let line = if is_json {
            format!(
                r#"JSON.SET {key} $ {{"tag":"{tag}","body":"dark,{word}","n":{number},"v":[{place}]}}"#
            )
        } else {
            // These four bytes are the float 12 + place / 16.
            format!(
                "HSET {key} tag {tag} body dark,{word} n {number} v \0\0{}A",
                char::from(64 + place)
            )
        };
        let document = Document {
            is_json,
            tag: Some(tag),
            word: Some(word),
            number: Some(number),
            place: Some(place),
        };
        (line, Effect::Put(Some(document)))
    }

    async fn any_write(&self, at: usize) {
        let world = self.world;
        let first = world.below(LASTING_KEYS);
        let second = (first + 1 + world.below(LASTING_KEYS - 1)) % LASTING_KEYS;
        let (key, other, is_json) = (key_name(first), key_name(second), first % 2 == 1);
        let (put, written) = self.any_document(&key, is_json);
        let gone = Effect::Put(None);
        let (lines, effects) = match world.below(12) {
            0 => (vec![format!("DEL {key}")], vec![(key, gone)]),
            1 => (vec![format!("SET {key} text")], vec![(key, gone)]),
            2 if is_json => (
                vec![format!("JSON.DEL {key} $.tag")],
                vec![(key, Effect::RemoveTag)],
            ),
            2 => (
                vec![format!("HDEL {key} tag")],
                vec![(key, Effect::RemoveTag)],
            ),
            3 => (
                vec![format!("RENAME {key} {other}")],
                vec![(other, Effect::TakeFrom(key.clone())), (key, gone)],
            ),
            4 => {
                let key = key_name(LASTING_KEYS + first % EXPIRING_KEYS);
                let (put, written) = self.any_document(&key, is_json);
                let expire = format!("PEXPIRE {key} {}", 1 + world.below(1_000));
                // While clocks jump, such a key may come and go at any time.
                self.writes
                    .borrow_mut()
                    .add(key, self.moment()..NEVER, written);
                (vec![put, expire], Vec::new())
            }
            5..=7 => {
                let (put_other, other_written) = self.any_document(&other, second % 2 == 1);
                (
                    vec![format!("DEL {key} {other}"), put, put_other],
                    vec![(key, written), (other, other_written)],
                )
            }
            _ => (vec![put], vec![(key, written)]),
        };
        self.write(at, &lines, effects).await;
    }

    /// Sends one command, or several as a transaction.
    async fn write(&self, at: usize, lines: &[String], effects: Vec<(String, Effect)>) {
        if self.world.node(at).is_none() || !self.world.serves(at) {
            return;
        }
        let sent = self.moment();
        let outcome = match lines {
            [line] => ask(self.world, at, Db(0), &split(line)).await.outcome,
            _ => match timeout(TIMEOUT, exec(self.world, at, lines)).await {
                Ok(Some(CommandOutcome::Done)) => Outcome::Done,
                Ok(Some(CommandOutcome::NotDone(_))) => Outcome::NotDone,
                _ => Outcome::Unknown,
            },
        };
        if outcome != Outcome::NotDone {
            let ended = if outcome == Outcome::Done {
                self.moment()
            } else {
                NEVER
            };
            for (key, effect) in effects {
                self.writes.borrow_mut().add(key, sent..ended, effect);
            }
        }
    }

    async fn any_search(&self, at: usize) {
        let world = self.world;
        let query = Query {
            is_json: world.below(2) == 0,
            filter: self.filters()[world.below(6) as usize],
            is_nearest: world.below(4) == 0,
        };
        let sent = self.moment();
        if world.serves(at)
            && let Ok(reply) = search(world, at, query).await
        {
            self.searches
                .borrow_mut()
                .push((sent..self.moment(), query, reply));
        }
    }

    async fn scan(&self, at: usize) {
        let sent = self.moment();
        if self.world.serves(at)
            && let Ok(found) = scan_hashes(self.world, at).await
        {
            self.scans.borrow_mut().push((sent..self.moment(), found));
        }
    }

    /// Writes, searches and scans through every machine. Meanwhile one index is created over existing keys, and all keys are flushed.
    async fn contend(&self) {
        let (world, time) = (self.world, self.world.config.chaos);
        let end = Instant::now() + time;
        let client = |number: usize| async move {
            let at = number / 3 % world.len();
            while Instant::now() < end {
                match number % 3 {
                    0 => self.any_write(at).await,
                    1 => self.any_search(at).await,
                    _ => self.scan(at).await,
                }
                sleep(Duration::from_millis(
                    1 + world.below(2 * world.config.think.as_millis() as u64),
                ))
                .await;
            }
        };
        let create = async {
            sleep(time / 4).await;
            // If the faults prevent it, the index is created after them.
            let _ = timeout(time / 2, self.create_index(true)).await;
        };
        let flush = async {
            sleep(time * 2 / 3).await;
            if world.below(2) == 0 {
                let effects = all_keys().map(|key| (key, Effect::Put(None))).collect();
                self.write(self.any_member(), &["FLUSHDB".to_owned()], effects)
                    .await;
            }
        };
        join3(
            join_all((0..3 * world.len().max(3)).map(client)),
            create,
            flush,
        )
        .await;
    }

    async fn ready(&self) -> Result<(), String> {
        let is_ready = self.world.settled(HEALING).await;
        is_ready
            .then_some(())
            .ok_or_else(|| format!("nodes are not ready:{}", self.world.unready()))
    }

    /// Returns what is wrong with the searches after the faults.
    async fn run(&self, seed: u64, lost: Option<Lost>) -> Result<Vec<String>, String> {
        let world = self.world;
        // The step faults wrap the interceptor that this installs.
        Findings::of(world);
        let step_faults = StepFaults::install(world, None);
        self.ready().await?;
        self.create_index(false).await?;
        let faults = nemesis::unleash(world);
        tokio::select! {
            biased;
            () = self.contend() => {}
            () = step_faults.inject(world), if has_step_faults(seed) => {}
            () = async { lost.unwrap().inject(world).await }, if lost.is_some() => {}
        }
        drop(faults);
        step_faults.end();
        world.calm();
        world.rests(HEALING).await?;
        self.ready().await?;
        // All deadlines pass meanwhile.
        sleep(Duration::from_secs(3) + 4 * world.config.options.max_skew).await;
        self.create_index(true).await?;
        wait_for(|| check::converged(world).and_then(|()| check::given_back(world))).await?;
        self.check_every_owner().await
    }

    async fn check_every_owner(&self) -> Result<Vec<String>, String> {
        let (world, mut keys, mut wrong) = (self.world, BTreeMap::new(), Vec::new());
        for key in all_keys().filter(|it| it.starts_with("doc:")) {
            let value = read_document(world, self.any_member(), &key).await?;
            keys.insert(key, Possible::from([value]));
        }
        world.restore_roles().await;
        for owner in world.members() {
            make_coordinator(world, owner).await?;
            for (number, filter) in self.filters().into_iter().enumerate() {
                for (is_json, is_nearest) in
                    [(false, false), (true, false), (number % 2 == 1, true)]
                {
                    let query = Query {
                        is_json,
                        filter,
                        is_nearest,
                    };
                    let reply = search(world, self.any_member(), query).await?;
                    let found = query.check(&reply, &keys).into_iter();
                    wrong.extend(found.map(|it| format!("{it}, while node {owner} coordinates")));
                }
            }
        }
        Ok(wrong)
    }

    fn check_history(&self) -> Vec<String> {
        let (mut writes, mut wrong) = (self.writes.borrow_mut(), Vec::new());
        writes.resolve();
        let keys_during = |during: &Range<u64>| {
            let mut keys = writes.values(during);
            keys.retain(|key, _| key.starts_with("doc:"));
            keys
        };
        for (during, query, reply) in self.searches.borrow().iter() {
            let faults = query.check(reply, &keys_during(during)).into_iter();
            wrong.extend(faults.map(|it| format!("{it}, during {during:?}")));
        }
        for (during, found) in self.scans.borrow().iter() {
            let faults = Query::check_scan(found, &keys_during(during)).into_iter();
            wrong.extend(faults.map(|it| format!("SCAN during {during:?}: {it}")));
        }
        wrong
    }
}

/// Makes a node coordinate all that it owns, so that searches use its index.
async fn make_coordinator(world: &World, at: usize) -> Result<(), String> {
    let (node, _) = world.node(at).ok_or_else(|| format!("node {at} is down"))?;
    wait_for(|| {
        let view = node.executor.view().load_full();
        if world
            .config
            .partitions
            .iter()
            .all(|it| !view.owns(it) || view.coordinator(it) == Some(node.me))
        {
            return Ok(());
        }
        let asked = node.gossip.fail_over(Failover::To(node.me));
        Err(format!("node {at} does not come to coordinate: {asked:?}"))
    })
    .await
}

struct Verdict {
    under_faults: Vec<String>,
    afterwards: Vec<String>,
    /// The searches under faults that found something, and were checked.
    checked: usize,
}

fn run_seed(seed: u64, lost: Option<Lost>) -> Verdict {
    let _running = watchdog(seed);
    let (shape, is_sloppy) = [
        (Shape::OneNode, false),
        (Shape::ThreeNodes, false),
        (Shape::Strict, true),
        (Shape::Strict, false),
    ][seed as usize % 4];
    simulate(async {
        let mut rng = Rng::new(seed);
        let mut config = Case::new(shape, Keys::Anywhere, seed).draw(&mut rng);
        if is_sloppy {
            config.options.strict = NodeOptions::default().strict;
        }
        let world = &World::new(config, rng.fork(), None);
        world.start_all();
        let clients = Clients {
            world,
            moments: Cell::new(1),
            writes: RefCell::new(Writes::of(all_keys())),
            searches: RefCell::default(),
            scans: RefCell::default(),
        };
        let mut afterwards = clients
            .run(seed, lost)
            .await
            .unwrap_or_else(|why| vec![why]);
        world.end();
        afterwards.extend(assertions::take());
        afterwards.extend_from_slice(world.oracle.lock().violations());
        if is_sloppy {
            clients.searches.borrow_mut().clear();
            clients.scans.borrow_mut().clear();
        }
        let checked = clients
            .searches
            .borrow()
            .iter()
            .filter(|it| it.2.items().len() > 1)
            .count();
        Verdict {
            under_faults: clients.check_history(),
            afterwards,
            checked,
        }
    })
}

#[test]
fn each_search_equals_a_filter_over_the_keys_under_any_faults() {
    let first = number("REDYNAMO_FIRST").unwrap_or(1);
    let (count, mut checked, mut failed) = (seed_count(9), 0, Vec::new());
    for seed in first..first + count {
        let verdict = run_seed(seed, None);
        checked += verdict.checked as u64;
        for wrong in verdict
            .under_faults
            .iter()
            .take(3)
            .chain(verdict.afterwards.iter().take(3))
        {
            println!("REDYNAMO_FIRST={seed} REDYNAMO_SEEDS=1: {wrong}");
            failed.push(seed);
        }
    }
    failed.dedup();
    assert!(failed.is_empty(), "seeds {failed:?}");
    println!("{checked} searches with results were checked under faults");
    // A few seeds may never have a quorum.
    assert!(checked >= 10 * count.saturating_sub(3));
}

/// Asserts that both checks report `wanted`, with seeds that have one node and no other fault.
fn assert_found(lost: Lost, wanted: &str) {
    let has = |wrong: &[String]| wrong.iter().any(|it| it.starts_with(wanted));
    let is_found = |seed| {
        let verdict = run_seed(seed, Some(lost));
        has(&verdict.under_faults) && has(&verdict.afterwards)
    };
    assert!((0..400).step_by(20).any(is_found), "{lost:?}");
}

#[test]
fn the_checker_finds_a_stale_entry() {
    assert_found(Lost::ChangeLog, STALE);
}

#[test]
fn the_checker_finds_a_missing_entry() {
    assert_found(Lost::ChangeLog, MISSING);
    assert_found(Lost::Postings, MISSING);
}

async fn count_matches(world: &World, query: &str) -> i64 {
    let line = format!("FT.SEARCH tags {query} NOCONTENT DIALECT 2");
    read(world, 0, &split(&line)).await.unwrap().items()[0].int()
}

#[test]
fn a_search_sees_neither_expired_keys_nor_expired_fields() {
    simulate(async {
        let world = started(config(3, 3, 4), 1).await;
        for line in [
            "FT.CREATE tags SCHEMA tag TAG n NUMERIC",
            "HSET a tag red n 1",
            "HSET b tag red n 2",
            "PEXPIRE a 2000",
            "HPEXPIRE b 2000 FIELDS 1 tag",
        ] {
            assert!(!send(&world, 1, line).await.is_error(), "{line}");
        }
        let expired = Instant::now() + Duration::from_millis(2_020);
        assert_eq!(count_matches(&world, "@tag:{red}").await, 2);
        tokio::time::sleep_until(expired).await;
        assert_eq!(count_matches(&world, "@tag:{red}").await, 0);
        assert_eq!(count_matches(&world, "-@tag:{red}").await, 1);
        world.end();
    });
}

/// Returns a cluster that has just acknowledged a transaction on three new hashes, although no `Commit` reached a peer.
async fn after_lost_commits() -> Arc<World> {
    let mut config = config(5, 3, 32);
    config.options.strict = StrictDatabases::All;
    let world = started(config, 1).await;
    assert_eq!(
        send(&world, 0, "FT.CREATE tags SCHEMA tag TAG").await,
        Reply::ok()
    );
    assert_eq!(count_matches(&world, "*").await, 0);
    let was_lost = Arc::new(AtomicBool::new(false));
    let noted = was_lost.clone();
    let intercept =
        move |_, request: Request, send: &dyn Fn(&Request) -> PendingCall| -> PendingCall {
            if let Request::Step(step) = &request
                && matches!(
                    &**step,
                    StepRequest::Participate {
                        action: Action::Commit { .. },
                        ..
                    }
                )
            {
                noted.store(true, SeqCst);
                return ready(Err(CallError::NoAnswer)).boxed();
            }
            send(&request)
        };
    *world.net.interceptor.lock() = Some(Arc::new(intercept));
    let lines = [0, 2, 4].map(|at| {
        format!(
            "HSET {} tag red",
            coordinated_by(&world, at).next().unwrap()
        )
    });
    assert_eq!(exec(&world, 0, &lines).await, Some(CommandOutcome::Done));
    assert!(was_lost.load(SeqCst));
    world
}

#[test]
fn a_search_sees_an_acknowledged_transaction_whose_commit_was_lost() {
    simulate(async {
        let world = after_lost_commits().await;
        assert_eq!(count_matches(&world, "@tag:{red}").await, 3);
        world.end();
    });
}

#[test]
fn a_scan_sees_an_acknowledged_transaction_whose_commit_was_lost() {
    simulate(async {
        let world = after_lost_commits().await;
        let page = read(&world, 0, &split("SCAN 0 COUNT 1000")).await.unwrap();
        assert_eq!(page.items()[1].items().len(), 3);
        world.end();
    });
}

/// Returns a cluster in which node 0 has acknowledged a new hash. The other owners have it only as an intent.
async fn with_write_applied_only_at_coordinator(nodes: usize) -> Arc<World> {
    let world = started(config(nodes, 3, 8), 1).await;
    assert_eq!(
        send(&world, 0, "FT.CREATE tags SCHEMA tag TAG").await,
        Reply::ok()
    );
    assert_eq!(count_matches(&world, "*").await, 0);
    sleep(10 * MOMENT).await;
    let coordinator = world.id(0);
    let intercept = move |_,
                          request: Request,
                          send: &dyn Fn(&Request) -> PendingCall|
          -> PendingCall {
        match &request {
            Request::Step(step) if matches!(&**step, StepRequest::Conclude { id, .. } if id.term.node == coordinator) => {
                ready(Err(CallError::NoAnswer)).boxed()
            }
            _ => send(&request),
        }
    };
    *world.net.interceptor.lock() = Some(Arc::new(intercept));
    let key = coordinated_by(&world, 0).next().unwrap();
    assert_eq!(
        send(&world, 0, &format!("HSET {key} tag red")).await,
        Reply::Int(1)
    );
    world
}

#[test]
fn the_survivor_of_two_owners_lists_no_keys_while_a_write_is_undecided() {
    simulate(async {
        let world = with_write_applied_only_at_coordinator(2).await;
        world.crash(0, Crash::Kill);
        sleep(Duration::from_secs(10)).await;
        let mut answered = Vec::new();
        for line in [
            "FT.SEARCH tags *",
            "SCAN 0 COUNT 1000",
            "KEYS *",
            "DBSIZE",
            "RANDOMKEY",
        ] {
            answered.extend(read(&world, 1, &split(line)).await.map(|it| (line, it)));
        }
        assert_eq!(answered, []);
        world.end();
    });
}

/// A peer may notice the coordinator's death first, and ask a node that does not know yet that it is the successor.
#[test]
fn a_node_that_does_not_coordinate_lists_no_fewer_keys_than_were_acknowledged() {
    simulate(async {
        let world = with_write_applied_only_at_coordinator(3).await;
        let key = coordinated_by(&world, 0).next().unwrap();
        let asker = world.node(1).unwrap().0.executor.clone();
        let region = asker.region_of(Db(0), key.as_bytes());
        world.crash(0, Crash::Kill);
        let scan = CommandRequest::Scan {
            region,
            from: 0,
            count: 10,
            of: None,
        };
        let response = world
            .node(1)
            .unwrap()
            .1
            .call(world.id(2), &Request::Command(scan))
            .await;
        assert!(
            matches!(&response, Ok(Response::Keys { keys, .. }) if keys.len() == 1),
            "{response:?}"
        );
        world.end();
    });
}
