//! Two linked sites in one seed, each under the faults of [`super::serializable`], while the link is cut and the home moves.
//!
//! The clients of both share one history, which must be strictly serializable. A read at the follower enters it as one that
//! began before all writes, so it must show a state that existed. In the end both sites hold the same versions, and are idle.
//!
//! `REDYNAMO_SEEDS` and `REDYNAMO_FIRST` choose the seeds. `REDYNAMO_SEED=k` replays one, with the logs if `REDYNAMO_LOG=1`.

mod follower;
mod shared;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{join_all, join5};
use parking_lot::Mutex;
use redynamo::base::id::Db;
use redynamo::base::limits;
use redynamo::base::rng::Rng;
use redynamo::cluster::{SiteContact, SiteRole};
use redynamo::node::{LinkState, LinkStatus, Node};
use redynamo::resp::Reply;
use redynamo::storage::SyncPolicy;
use simulator::clients::ask;
use simulator::history::Outcome;
use simulator::sites::{Wan, WanDialer};
use simulator::world::Crash;
use simulator::{World, assertions, check, nemesis};
use tokio::time::{Instant, sleep};

use super::archive::{outlast_pauses, skip_pauses};
use super::backups::run_seeds;
use super::campaign::watchdog;
use super::list_append::history::{Kind, Op};
use super::list_append::workload::KINDS;
use super::serializable::{Case, HEALING, Keys, Run, Shape, is_calm};
use super::simulate;

/// The database that the checked workload leaves to commands of all types.
const MIXED: Db = Db(2);
/// `K` stands for a key, and `N` for a number. Most keys are few, so that commands meet. Those with a number are seldom
/// written twice, so that no later write hides a lost one.
const MIXED_COMMANDS: [&str; 28] = [
    "SET uN-N N",
    "SET uN-N N",
    "SADD vN-N N N",
    "HSET wK N-N N",
    "SET tK N",
    "SET tK N PX 700",
    "APPEND tK NNNNNNNNNNNNNNNNNNNNNNNNNNNNNNNN",
    "DEL tK sK",
    "PERSIST tK",
    "RENAME tK tK",
    "INCRBY cK N",
    "PEXPIRE cK 300",
    "DEL cK hK",
    "SADD sK N N N N N N N N N N N N",
    "SREM sK N",
    "SUNIONSTORE sK sK sK",
    "PEXPIRE sK 500",
    "HSET hK N N N N",
    "HINCRBY hK N 1",
    "HPEXPIRE hK 400 FIELDS 1 N",
    "ZADD zK N N N N",
    "ZPOPMIN zK",
    "RPUSH lK N N",
    "LPOP lK",
    "XADD xK MAXLEN 3 * f N",
    "UNLINK zK lK xK",
    "JSON.SET jK $ [N,N]",
    "PFADD pK N",
];
/// What is read at both sites in the end. It depends on the summaries and indexes that each site derives from the versions.
const FINAL_READS: [&str; 10] = [
    "GET tK",
    "GET cK",
    "SCARD sK",
    "HLEN hK",
    "ZRANGE zK 0 -1",
    "LRANGE lK 0 -1",
    "XLEN xK",
    "JSON.GET jK",
    "PFCOUNT pK",
    "DBSIZE",
];
const MIXED_KEYS: u64 = 2;
/// A seed with small limits.
const SHRUNK_SEED: u64 = 1;

#[test]
fn linked_sites_share_one_history_while_the_home_moves() {
    run_seeds(|seed| with_limits_of(seed, || run(seed, |_| {}, Linked::move_home_under_faults)));
}

#[test]
fn a_deposed_home_stops_writing_and_its_changes_wait_for_the_operator() {
    run_seeds(|seed| with_limits_of(seed, || run(seed, |_| {}, Linked::force_home)));
}

#[test]
fn a_home_that_loses_power_still_has_what_it_has_sent_and_knows_that_it_has_yielded() {
    let story = async |linked: &Linked| {
        linked.link().await?;
        let home = &linked.wan.worlds[linked.await_following().await?];
        let mut added = linked.add_members(0, "sent", 3).await;
        // In a single round, the home's own sync might come in between.
        for round in 0..3 {
            added.extend(linked.add_members(0, &format!("round{round}-"), 1).await);
            while linked.members(1).await? != added {
                sleep(Duration::from_millis(5)).await;
            }
            home.crash(0, Crash::PowerCut);
            linked.heal().await?;
            assert_eq!(linked.members(0).await?, added);
            linked.await_following().await?;
        }
        linked
            .wan
            .order(1, async |sites| sites.take_home(false).await)
            .await?;
        linked.wan.set_cut([true; 2]);
        home.crash(0, Crash::PowerCut);
        home.start(0);
        assert!(nodes_of(home).all(|it| !it.executor.site().is_writable()));
        linked.heal().await?;
        linked.finish_workload().await
    };
    let is_at_risk = |linked: &Linked| {
        let config = &linked.wan.worlds[0].config;
        config.nodes == 1 && config.sync == SyncPolicy::EverySec
    };
    let runs = (0..400).map(|seed| {
        run(
            seed,
            |_| {},
            async |it| {
                *it.checked.lock() = usize::from(is_at_risk(it));
                if is_at_risk(it) {
                    story(it).await
                } else {
                    Ok(())
                }
            },
        )
    });
    let violations = Vec::from_iter(runs.filter(|it| it.1 > 0).take(4).map(|it| it.0));
    assert_eq!(violations, [[""; 0]; 4]);
}

#[test]
#[ignore = "slow: searches for a seed"]
fn the_checker_detects_a_missed_batch_and_cuts_inside_steps() {
    let find = |wanted: &str, run: &dyn Fn(u64) -> Vec<String>| {
        let mut found = (0..500).filter(|seed| is_calm(*seed)).flat_map(run);
        println!("{}", found.find(|it| it.starts_with(wanted)).expect(wanted));
    };
    find("Cycle", &|seed| {
        run(seed, skip_pauses, Linked::move_home_under_faults).0
    });
    let lose_batches = async |linked: &Linked| {
        linked.wan.loses_batches.store(true, Ordering::Relaxed);
        linked.link().await?;
        linked.stir(Duration::from_secs(3), false).await;
        linked.finish_workload().await
    };
    find("SitesDiffer", &|seed| run(seed, |_| {}, lose_batches).0);
}

struct Linked {
    run: Run,
    wan: Arc<Wan>,
    rng: Mutex<Rng>,
    /// The number of reads at a follower, and of moves of the home.
    checked: Mutex<usize>,
}

/// Runs one seed, and returns its violations and how many reads and moves it has checked.
fn run(
    seed: u64,
    plant: impl Fn(&World),
    story: impl AsyncFnOnce(&Linked) -> Result<(), String>,
) -> (Vec<String>, usize) {
    let _running = watchdog(seed);
    simulate(async {
        let mut rng = Rng::new(!seed);
        let shapes = [
            Shape::OneNode,
            Shape::ThreeNodes,
            Shape::ThreeNodes,
            Shape::Strict,
        ];
        let mut case = || Case::new(*rng.pick(&shapes).unwrap(), Keys::Anywhere, seed);
        let (run, second) = (case().begin(), case());
        let mut config = second.draw(&mut rng);
        (config.site, config.partitions) = (1, run.world.config.partitions);
        let worlds = [run.world.clone(), World::new(config, rng.fork(), None)];
        worlds.iter().for_each(|it| plant(it));
        worlds[1].start_all();
        let wan = Wan::between(worlds, Duration::from_millis(1 + rng.below(50)));
        let dialer = Arc::new(WanDialer(wan.clone()));
        let linked = Linked {
            run,
            wan,
            rng: Mutex::new(rng),
            checked: Mutex::new(0),
        };
        let attach = async {
            loop {
                dialer.attach();
                sleep(Duration::from_millis(10)).await;
            }
        };
        let ended = tokio::select! {
            biased;
            () = attach => unreachable!(),
            ended = story(&linked) => ended,
        };
        let mut violations = Vec::from_iter(ended.err());
        violations.extend(linked.run.workload.anomalies());
        for world in &linked.wan.worlds {
            world.end();
            violations.extend_from_slice(world.oracle.lock().violations());
        }
        violations.append(&mut linked.run.findings.violations.lock());
        violations.extend(assertions::take());
        (violations, linked.checked.into_inner())
    })
}

/// Every third seed has small limits, so that batches are merged in parts. A thread keeps those, so each seed gets its own.
fn with_limits_of<T: Send>(seed: u64, run: impl FnOnce() -> T + Send) -> T {
    let shrunk = move || {
        if seed % 3 == SHRUNK_SEED {
            limits::shrink_in_this_thread();
        }
        run()
    };
    std::thread::scope(|scope| scope.spawn(shrunk).join().unwrap())
}

fn nodes_of(world: &World) -> impl Iterator<Item = Arc<Node>> {
    let members = world.members().into_iter();
    members.filter_map(|at| Some(world.node(at)?.0))
}

async fn ask_at(linked: &Linked, site: usize, line: &str) -> Reply {
    let (world, words) = (
        &linked.wan.worlds[site],
        Vec::from_iter(line.split(' ').map(str::as_bytes)),
    );
    ask(world, world.members()[0], MIXED, &words)
        .await
        .reply
        .into_whole()
}

/// Sets all clocks to one time that none has passed, and those of one site further ahead.
fn set_clocks(linked: &Linked, site: usize, ahead_ms: i64) {
    let worlds = &linked.wan.worlds;
    let latest = 2 * worlds[0]
        .config
        .faults
        .skew_ms
        .max(worlds[1].config.faults.skew_ms) as i64;
    for (world, ahead_ms) in [(&worlds[site], ahead_ms), (&worlds[1 - site], 0)] {
        (0..world.len()).for_each(|at| world.set_clock(at, latest + ahead_ms));
    }
}

/// Waits until `check` passes, or returns its last error.
async fn eventually(check: impl Fn() -> Result<(), String>) -> Result<(), String> {
    let end = Instant::now() + 2 * HEALING;
    while check().is_err() && Instant::now() < end {
        sleep(Duration::from_millis(500)).await;
    }
    check()
}

impl Linked {
    fn below(&self, bound: u64) -> u64 {
        self.rng.lock().below(bound)
    }

    async fn pause(&self, most_ms: u64) {
        sleep(Duration::from_millis(1 + self.below(most_ms))).await;
    }

    fn note_violation(&self, what: String) {
        self.run.findings.violations.lock().push(what);
    }

    /// Returns the site of which all nodes accept writes, if those of the other accept none.
    fn home(&self) -> Option<usize> {
        let all_are = |site: usize, is_writable| {
            nodes_of(&self.wan.worlds[site])
                .all(|it| it.executor.site().is_writable() == is_writable)
        };
        (0..2).find(|site| all_are(*site, true) && all_are(1 - *site, false))
    }

    async fn say(&self, site: usize, line: &str) -> (Outcome, Reply) {
        let world = &self.wan.worlds[site];
        let at = self.below(world.len() as u64) as usize;
        if !world.serves(at) {
            return (Outcome::NotDone, Reply::NilArray);
        }
        let received = ask(
            world,
            at,
            MIXED,
            &Vec::from_iter(line.split(' ').map(str::as_bytes)),
        )
        .await;
        (received.outcome, received.reply.into_whole())
    }

    async fn say_any(&self, site: usize) {
        let pattern = MIXED_COMMANDS[self.below(MIXED_COMMANDS.len() as u64) as usize];
        let (name, arguments) = pattern.split_once(' ').unwrap();
        let fill = |word: &str| match word {
            "PX" | "FIELDS" | "MAXLEN" => word.to_owned(),
            _ => String::from_iter(word.chars().map(|it| match it {
                'K' => self.below(MIXED_KEYS).to_string(),
                'N' => (1 + self.below(40)).to_string(),
                _ => it.to_string(),
            })),
        };
        let line = format!(
            "{name} {}",
            Vec::from_iter(arguments.split(' ').map(fill)).join(" ")
        );
        // A flush also hides what was lost before it.
        self.say(
            site,
            if self.run.seed % 4 < 2 && self.below(60) == 0 {
                "FLUSHDB"
            } else {
                &line
            },
        )
        .await;
    }

    /// Links the sites, after the first has got some data.
    async fn link(&self) -> Result<(), String> {
        self.heal().await?;
        for _ in 0..self.below(40) {
            self.say_any(0).await;
        }
        let contact = SiteContact {
            addresses: self.wan.addresses(0),
            ..SiteContact::default()
        };
        let back = self.wan.addresses(1);
        self.wan
            .order(1, async move |sites| sites.add_link(contact, back).await)
            .await
    }

    async fn heal(&self) -> Result<(), String> {
        self.wan.set_cut([false; 2]);
        self.wan.worlds.iter().for_each(|it| it.calm());
        for world in &self.wan.worlds {
            world.rests(HEALING).await?;
            if !world.settled(HEALING).await {
                return Err(format!("nodes are not ready:{}", world.unready()));
            }
        }
        // Terms, leases and clock skew estimates need a moment to recover after the faults.
        let skew = self
            .wan
            .worlds
            .iter()
            .map(|it| it.config.options.max_skew)
            .max();
        sleep(Duration::from_secs(2) + 4 * skew.unwrap()).await;
        Ok(())
    }

    /// Waits until one site follows the other, and returns the home.
    async fn await_following(&self) -> Result<usize, String> {
        eventually(|| {
            let all = Vec::from_iter(
                self.wan
                    .worlds
                    .iter()
                    .flat_map(|it| nodes_of(it))
                    .map(|it| it.sites.status()),
            );
            let follows = all.iter().all(|it| {
                it.as_ref()
                    .is_some_and(|it| it.state == LinkState::Following)
            });
            (follows && self.home().is_some())
                .then_some(())
                .ok_or_else(|| {
                    let brief = |it: &LinkStatus| {
                        (it.link.role, it.link.epoch, it.state, it.problem.clone())
                    };
                    let mut all = Vec::from_iter(all.iter().map(|it| it.as_ref().map(brief)));
                    all.dedup();
                    format!("NotFollowing: {all:?}")
                })
        })
        .await?;
        Ok(self.home().unwrap())
    }

    /// Checks that the sites become equal without any order, and then stop writing. A key that has expired at only one site stays,
    /// so their clocks must be close: see [`set_clocks`].
    async fn await_equal(&self) -> Result<(), String> {
        let [one, other] = &self.wan.worlds;
        let are_equal = || {
            for world in [one, other] {
                check::converged(world).and_then(|()| check::sound(world))?;
                if check::ends_within(world, Duration::from_secs(60))? {
                    return Err(format!(
                        "expired keys stay:{}",
                        check::first_deadlines(world)?
                    ));
                }
            }
            check::sites_are_equal(one, other)
        };
        eventually(are_equal).await?;
        let clocks = || [one, other].map(|it| check::clocks(it));
        let (mut tries, mut before) = (0..5, None);
        while before.replace(clocks()) != before {
            tries.next().ok_or("idle sites keep writing")?;
            sleep(Duration::from_secs(3)).await;
        }
        eventually(are_equal).await?;
        for line in
            (0..MIXED_KEYS).flat_map(|key| FINAL_READS.map(|it| it.replace('K', &key.to_string())))
        {
            let words = Vec::from_iter(line.split(' ').map(str::as_bytes));
            let mut replies = Vec::new();
            for world in [one, other] {
                replies.push(
                    ask(world, world.members()[0], MIXED, &words)
                        .await
                        .reply
                        .into_whole(),
                );
            }
            if replies[0] != replies[1] || replies[0].is_error() {
                return Err(format!("SitesDiffer in {line}: {replies:?}"));
            }
        }
        Ok(())
    }

    /// Runs the clients and the faults of both sites and of the link.
    async fn stir(&self, time: Duration, moves_home: bool) {
        let (end, has_faults) = (Instant::now() + time, !is_calm(self.run.seed));
        let worlds = self.wan.worlds.iter().filter(|_| has_faults);
        // Cuts that are no moments make batches of several cuts.
        let hooks = (self.wan.worlds.each_ref()).map(|it| it.net.interceptor.lock().clone());
        let slowed = self.wan.worlds.iter().filter(|_| self.below(4) == 0);
        slowed.for_each(|it| outlast_pauses(it, 0.3));
        // In some seeds only the link or one site has faults, so that more moves begin.
        let faults = Vec::from_iter(worlds.filter(|_| self.below(3) > 0).map(nemesis::unleash));
        let cuts = async {
            while has_faults && Instant::now() < end {
                self.pause(4_000).await;
                self.wan
                    .set_cut([[true, true], [true, false], [false, true]][self.below(3) as usize]);
                self.pause(1_500).await;
                self.wan.set_cut([false; 2]);
            }
        };
        let moves = async {
            while moves_home && Instant::now() < end {
                self.pause(1_200).await;
                let site = self.below(2) as usize;
                let was_home = self.home() == Some(site);
                let moved = self
                    .wan
                    .order(site, async |sites| sites.take_home(false).await)
                    .await;
                tracing::trace!(
                    "{} ms: site {site} takes the home: {moved:?}",
                    self.run.world.net.now_ms()
                );
                *self.checked.lock() += usize::from(moved.is_ok() && !was_home);
            }
        };
        let mixed = async {
            while Instant::now() < end {
                self.say_any(self.below(2) as usize).await;
                self.pause(20).await;
            }
        };
        let clients = join_all((0..6).map(|it| self.run_client(it % 2, end)));
        let readers = join_all((0..2).map(|site| self.read_past_states(site, end)));
        let all = join5(cuts, moves, mixed, clients, readers);
        // Orders and commands that are still waiting go on while the sites heal.
        let end_faults = async {
            sleep(time).await;
            drop(faults);
            for (world, hook) in self.wan.worlds.iter().zip(hooks) {
                world.calm();
                *world.net.interceptor.lock() = hook;
            }
        };
        tokio::join!(biased; all, end_faults);
    }

    /// Sends any request to a node that accepts writes, and tries writes at the others.
    async fn run_client(&self, site: usize, end: Instant) {
        let (world, workload) = (&self.wan.worlds[site], &self.run.workload);
        while Instant::now() < end {
            if let Ok(mut connection) = self
                .run
                .connect_to(world, self.below(world.len() as u64) as usize)
            {
                // A watch spans several requests, and a real connection is closed when the home moves.
                let kind = KINDS[self.below(KINDS.len() as u64) as usize];
                if !connection.node.executor.site().is_writable() {
                    workload.step(Kind::Append, &mut connection).await;
                } else if !matches!(kind, Kind::Watched | Kind::WatchedTransfer) {
                    workload.step(kind, &mut connection).await;
                }
            }
            self.pause(self.run.world.config.think.as_millis() as u64 / 2)
                .await;
        }
    }

    /// Reads whole states at a site, which must never go back.
    async fn read_past_states(&self, site: usize, end: Instant) {
        let (world, mut lengths) = (&self.wan.worlds[site], BTreeMap::new());
        while Instant::now() < end {
            self.pause(80).await;
            let Ok(mut connection) = self
                .run
                .connect_to(world, self.below(world.len() as u64) as usize)
            else {
                continue;
            };
            let is_follower = !connection.node.executor.site().is_writable();
            let ops = self.run.workload.read_past(&mut connection).await;
            *self.checked.lock() += usize::from(is_follower && ops.is_some());
            for op in ops.into_iter().flatten() {
                if let Op::Read(key, Some(elements)) = op
                    && lengths.insert(key, elements.len()) > Some(elements.len())
                {
                    self.note_violation(format!(
                        "WentBack: {key} at site {site} has only {elements:?}"
                    ));
                }
            }
        }
    }

    async fn move_home_under_faults(&self) -> Result<(), String> {
        self.link().await?;
        self.stir(
            self.run.world.config.chaos.max(Duration::from_secs(3)),
            true,
        )
        .await;
        self.heal().await?;
        let other = 1 - self.await_following().await?;
        // Without faults a move and all commands must succeed.
        self.wan
            .order(other, async |sites| sites.take_home(false).await)
            .await?;
        self.finish_workload().await
    }

    /// Checks that the home serves all kinds of requests, reads all keys there, and waits until the follower is equal.
    async fn finish_workload(&self) -> Result<(), String> {
        let (workload, world) = (
            &self.run.workload,
            &self.wan.worlds[self.await_following().await?],
        );
        let connections = world
            .members()
            .into_iter()
            .map(|at| self.run.connect_to(world, at));
        let (mut connections, since) = (
            connections.collect::<Result<Vec<_>, _>>()?,
            workload.moment(),
        );
        for kind in KINDS {
            workload.step(kind, &mut connections[0]).await;
        }
        workload.read_all(&mut connections).await;
        workload
            .failures(since, "after all was healed")
            .map_or(Ok(()), Err)?;
        self.await_equal().await
    }

    /// Adds new members to a set at one site, and returns those that were acknowledged.
    async fn add_members(&self, site: usize, prefix: &str, count: u64) -> BTreeSet<String> {
        let mut added = BTreeSet::new();
        for member in (0..count).map(|it| format!("{prefix}{it}")) {
            if self.say(site, &format!("SADD members {member}")).await.1 == Reply::Int(1) {
                added.insert(member);
            }
            self.pause(30).await;
        }
        added
    }

    async fn members(&self, site: usize) -> Result<BTreeSet<String>, String> {
        let world = &self.wan.worlds[site];
        match ask(world, world.members()[0], MIXED, &[b"SMEMBERS", b"members"])
            .await
            .reply
            .into_whole()
        {
            Reply::Set(members) | Reply::Array(members) => {
                Ok(BTreeSet::from_iter(members.iter().map(|it| match it {
                    Reply::Bulk(text) => String::from_utf8_lossy(text).into_owned(),
                    other => format!("{other:?}"),
                })))
            }
            other => Err(format!("site {site} does not list the members: {other:?}")),
        }
    }

    /// The follower takes the home while the link is cut. Both sites write until it returns.
    async fn force_home(&self) -> Result<(), String> {
        self.link().await?;
        self.stir(Duration::from_secs(2), false).await;
        self.heal().await?;
        self.await_following().await?;
        let mut all = self.add_members(0, "before", 5).await;
        self.finish_workload().await?;
        self.wan.set_cut([true; 2]);
        self.wan
            .order(1, async |sites| sites.take_home(true).await)
            .await?;
        let worlds = self.wan.worlds.iter().filter(|_| !is_calm(self.run.seed));
        let faults = Vec::from_iter(worlds.map(nemesis::unleash));
        let count = self.below(3) * 10;
        let (unsent, newer) = tokio::join!(biased; self.add_members(0, "unsent", count), self.add_members(1, "newer", 20));
        self.wan.set_cut([false; 2]);
        self.pause(2_000).await;
        drop(faults);
        self.heal().await?;
        eventually(|| {
            (self.home() == Some(1))
                .then_some(())
                .ok_or("the former home still writes".to_owned())
        })
        .await?;
        sleep(Duration::from_secs(10)).await;
        all.extend(newer);
        let (at_former, at_home) = (self.members(0).await?, self.members(1).await?);
        if !at_home.is_superset(&all)
            || at_home.iter().any(|it| it.starts_with("unsent"))
            || !at_former.is_superset(&unsent)
        {
            return Err(format!(
                "MergedUnasked or lost: {at_former:?} and {at_home:?}, for {unsent:?} and {all:?}"
            ));
        }
        if at_former.iter().any(|it| it.starts_with("unsent")) {
            if nodes_of(&self.wan.worlds[0])
                .any(|it| it.sites.link().map(|it| it.role) != Some(SiteRole::Deposed))
            {
                return Err("a site with unsent changes follows".to_owned());
            }
            self.wan
                .order(1, async |sites| sites.merge_other_site().await)
                .await?;
            *self.checked.lock() += 1;
        }
        self.await_following().await?;
        self.await_equal().await?;
        all.extend(unsent);
        let found = self.members(0).await?;
        found
            .is_superset(&all)
            .then_some(())
            .ok_or(format!("the merge has lost members: {found:?} for {all:?}"))
    }
}
