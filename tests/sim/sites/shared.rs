//! Both sites write one database, under all faults, while the others keep one home, which moves.

use redynamo::base::memory::{HEADROOM, Headroom, MemoryGauge};
use redynamo::base::timeouts::node::SITE_SILENCE;
use redynamo::executor::export::batch_memory_limit;
use redynamo::peer::{FeedStep, FetchRequest, Request};
use simulator::net::PendingCall;

use super::*;
use crate::backups::answer;

/// A string, a field and a score.
const COUNTERS: u64 = 3;

#[test]
fn sites_that_share_a_database_lose_no_write_and_undo_no_deletion() {
    run_seeds(|seed| with_limits_of(seed, || run(seed, |_| {}, write_at_both_sites)));
}

#[test]
fn a_deletion_travels_although_it_has_restored_the_senders_digest() {
    run_seeds(|seed| run(seed, |_| {}, delete_what_has_just_arrived));
}

#[test]
fn a_batch_of_several_cuts_arrives_whole_although_a_later_cut_needs_a_comparison() {
    let runs = (0..100).map(|seed| run(seed, |_| {}, overflow_after_a_cut_that_is_no_moment));
    let violations = Vec::from_iter(runs.filter(|it| it.1 > 0).take(2).map(|it| it.0));
    assert_eq!(violations, [[""; 0]; 2]);
}

#[test]
fn a_login_that_one_site_extends_survives_a_cut_and_expired_counters_leave_no_row() {
    run_seeds(|seed| run(seed, |_| {}, outlast_a_cut));
}

/// What the clients know for certain, and what may have happened.
#[derive(Default)]
struct Ledger {
    /// For each counter, the sum of the acknowledged increments and of those without a reply.
    sums: BTreeMap<u64, (i64, i64)>,
    added: BTreeSet<String>,
    removed: BTreeSet<String>,
}

async fn share(linked: &Linked) -> Result<(), String> {
    linked.link().await?;
    linked.await_following().await?;
    let site = linked.below(2) as usize;
    linked
        .wan
        .order(site, async |sites| sites.share(MIXED).await)
        .await
}

async fn keep_ledger(linked: &Linked, ledger: &Mutex<Ledger>, site: usize, end: Instant) {
    for number in (0..).take_while(|_| Instant::now() < end) {
        linked.pause(40).await;
        let (counter, member) = (linked.below(COUNTERS), format!("m{site}-{number}"));
        let increment = [
            "INCR total0",
            "HINCRBY total1 field 1",
            "ZINCRBY total2 1 member",
        ][counter as usize];
        match linked.say(site, increment).await {
            (Outcome::Done, reply) if !reply.is_error() => {
                ledger.lock().sums.entry(counter).or_default().0 += 1
            }
            (Outcome::Unknown, _) => ledger.lock().sums.entry(counter).or_default().1 += 1,
            _ => {}
        }
        if linked.say(site, &format!("SADD members {member}")).await.1 == Reply::Int(1) {
            ledger.lock().added.insert(member);
        }
        // A removal that has found its member has seen the only addition, whichever site made that.
        let chosen = linked.below(1 + 3 * ledger.lock().added.len() as u64) as usize;
        let Some(member) = ledger.lock().added.iter().nth(chosen).cloned() else {
            continue;
        };
        match linked.say(site, &format!("SREM members {member}")).await {
            (_, Reply::Int(1)) => {
                let mut ledger = ledger.lock();
                ledger.added.remove(&member);
                ledger.removed.insert(member);
            }
            (Outcome::Unknown, _) => _ = ledger.lock().added.remove(&member),
            _ => {}
        }
    }
}

/// Each site sets several keys to one growing number, which the other must see whole and in order.
async fn check_steps(linked: &Linked, site: usize, end: Instant) {
    let keys_of = |site| ["a", "b", "c", "d"].map(|it| format!("step{site}{it}"));
    let mut last = 0;
    for number in (1..).take_while(|_| Instant::now() < end) {
        linked.pause(60).await;
        let pairs = keys_of(site).map(|key| format!("{key} {number}"));
        // A write without a reply may take effect after later ones.
        if linked
            .say(site, &format!("MSET {}", pairs.join(" ")))
            .await
            .0
            == Outcome::Unknown
        {
            sleep(Duration::from_secs(25)).await;
        }
        if let (_, Reply::Array(values)) = linked
            .say(site, &format!("MGET {}", keys_of(1 - site).join(" ")))
            .await
            && !limits::are_shrunk()
        {
            let numbers = BTreeSet::from_iter(values.iter().map(number_in));
            let first = numbers.first().copied().unwrap_or_default();
            if numbers.len() != 1 || std::mem::replace(&mut last, first) > first {
                linked.note_violation(format!(
                    "HalfStep or out of order at site {site}: {values:?}"
                ));
            }
            *linked.checked.lock() += 1;
        }
    }
}

fn number_in(reply: &Reply) -> i64 {
    match reply {
        Reply::Double(number) => *number as i64,
        Reply::Bulk(text) => str::from_utf8(text).unwrap().parse().unwrap(),
        _ => 0,
    }
}

async fn write_at_both_sites(linked: &Linked) -> Result<(), String> {
    // The database may have had flushes and range tombstones before, whose batches are still on their way.
    linked.link().await?;
    linked.await_following().await?;
    for _ in 0..20 {
        linked.say_any(0).await;
    }
    linked
        .wan
        .order(linked.below(2) as usize, async |sites| {
            sites.share(MIXED).await
        })
        .await?;
    let (time, ledger) = (
        linked.run.world.config.chaos.max(Duration::from_secs(3)),
        Mutex::default(),
    );
    let end = Instant::now() + time;
    let ledgers = join_all([0, 1].map(|site| keep_ledger(linked, &ledger, site, end)));
    let steps = join_all([0, 1].map(|site| check_steps(linked, site, end)));
    tokio::join!(biased; linked.stir(time, true), ledgers, steps);
    linked.heal().await?;
    // A key is deleted only once it has expired by the clocks of both sites.
    set_clocks(linked, 0, 0);
    linked.finish_workload().await?;
    let Ledger {
        sums,
        added,
        removed,
    } = ledger.into_inner();
    for (counter, (certain, open)) in sums {
        let read = ["GET total0", "HGET total1 field", "ZSCORE total2 member"][counter as usize];
        let found = number_in(&ask_at(linked, 0, read).await);
        if !(certain..=certain + open).contains(&found) {
            return Err(format!(
                "WrongSum: {read} is {found}, for {certain} and {open} more"
            ));
        }
    }
    let members = linked.members(1).await?;
    let wrong = Vec::from_iter(
        added
            .difference(&members)
            .chain(removed.intersection(&members)),
    );
    wrong
        .is_empty()
        .then_some(())
        .ok_or(format!("LostOrUndone: {wrong:?}"))
}

/// The link breaks before the site that has received a key can send it back.
async fn delete_what_has_just_arrived(linked: &Linked) -> Result<(), String> {
    share(linked).await?;
    set_clocks(linked, 0, 0);
    for (from, to) in [(0, 1), (1, 0)] {
        linked.await_equal().await?;
        ask_at(linked, from, "SET brief v").await;
        while ask_at(linked, to, "EXISTS brief").await != Reply::Int(1) {
            sleep(Duration::from_millis(1)).await;
        }
        linked.wan.set_cut([true; 2]);
        ask_at(linked, to, "DEL brief").await;
        sleep(2 * SITE_SILENCE).await;
        linked.heal().await?;
        *linked.checked.lock() += 1;
    }
    linked.await_equal().await
}

async fn overflow_after_a_cut_that_is_no_moment(linked: &Linked) -> Result<(), String> {
    let home = &linked.wan.worlds[0];
    // Every cut of a sole coordinator is a moment.
    if home.len() == 1 || !home.config.spread {
        return Ok(());
    }
    *linked.checked.lock() += 1;
    // A feed keeps the room that it got when it was opened.
    let gauge = MemoryGauge {
        resident: |_| 0,
        taken_by_thread: || 0,
    };
    Headroom::separate_this_thread();
    HEADROOM.set_limit(256 << 10, gauge);
    let room = batch_memory_limit();
    share(linked).await?;
    set_clocks(linked, 0, 0);
    linked.await_equal().await?;
    HEADROOM.set_limit(usize::MAX, gauge);
    ask_at(linked, 0, "SET {t}kept old").await;
    linked.await_equal().await?;

    outlast_pauses(home, 1.0);
    sleep(Duration::from_secs(1)).await;
    ask_at(linked, 0, "MSET {t}kept new {t}deleted new").await;
    sleep(Duration::from_secs(10)).await;

    let refuse_cuts = |_, request: Request, send: &dyn Fn(&Request) -> PendingCall| match request {
        Request::Fetch(FetchRequest::Feed {
            step: FeedStep::HoldBriefly(_),
            ..
        }) => answer(Reply::Bool(false)),
        _ => send(&request),
    };
    *home.net.interceptor.lock() = Some(Arc::new(refuse_cuts));
    sleep(Duration::from_secs(1)).await;
    ask_at(linked, 0, "DEL {t}deleted").await;
    let value = "v".repeat(500);
    for _ in 0..=room / value.len() {
        ask_at(linked, 0, &format!("SET {{t}}hot {value}")).await;
    }

    outlast_pauses(home, 1.0);
    sleep(Duration::from_secs(10)).await;
    let early = ask_at(linked, 1, "GET {t}kept").await;
    if early != Reply::bulk("old") {
        return Err(format!("HalfStep: {early:?} has arrived before any moment"));
    }
    *home.net.interceptor.lock() = None;
    linked.await_equal().await
}

async fn outlast_a_cut(linked: &Linked) -> Result<(), String> {
    share(linked).await?;
    let (busy, idle) = [(0, 1), (1, 0)][linked.below(2) as usize];
    set_clocks(linked, idle, 5_000);
    sleep(Duration::from_secs(5)).await;
    let lasts_ms: u64 = 20_000;
    let members = Vec::from_iter((0..40).map(|it| format!("f{it} 1"))).join(" ");
    for line in [
        "HSET login user ada".to_owned(),
        format!("PEXPIRE login {lasts_ms}"),
        format!("HSET large {members}"),
    ] {
        ask_at(linked, busy, &line).await;
    }
    let count = async |site, key: &str| {
        ask_at(linked, site, &format!("INCRBY {key} 10")).await;
        ask_at(linked, site, &format!("HINCRBY {key}-hash field 10")).await;
    };
    for site in [0, 1] {
        count(site, "limit").await;
        count(site, "deleted").await;
        ask_at(linked, site, "HINCRBY large field 10").await;
    }
    sleep(Duration::from_secs(5)).await;
    for key in ["limit", "limit-hash"] {
        ask_at(linked, busy, &format!("PEXPIRE {key} {lasts_ms}")).await;
    }
    sleep(Duration::from_secs(3)).await;

    linked.wan.set_cut([true; 2]);
    ask_at(linked, idle, "DEL deleted deleted-hash large").await;
    count(busy, "deleted").await;
    ask_at(linked, busy, "HINCRBY large field 10").await;
    // The later of these siblings expires, and the other stays.
    ask_at(linked, busy, "HSET twice field 10").await;
    ask_at(linked, idle, "HSETEX twice PX 1000 FIELDS 1 field 20").await;
    // Long enough for the idle site to collect the tombstones of its counters, if it may.
    for _ in 0..18 {
        ask_at(linked, busy, &format!("PEXPIRE login {lasts_ms}")).await;
        sleep(Duration::from_millis(lasts_ms / 4)).await;
    }
    let hidden = ask_at(linked, idle, "EXISTS login").await;
    ask_at(linked, busy, "PERSIST login").await;
    linked.wan.set_cut([false; 2]);
    linked.await_following().await?;
    linked.await_equal().await?;
    let mut found = vec![hidden];
    for line in [
        "HGET login user",
        "GET deleted",
        "HGET deleted-hash field",
        "HLEN large",
        "HGET large field",
        "HGET twice field",
    ] {
        found.push(ask_at(linked, idle, line).await);
    }
    let ten = || Reply::bulk("10");
    if found
        != [
            Reply::Int(0),
            Reply::bulk("ada"),
            ten(),
            ten(),
            Reply::Int(1),
            ten(),
            ten(),
        ]
    {
        return Err(format!("WrongMerge: {found:?}"));
    }
    *linked.checked.lock() += 1;
    eventually(|| {
        let left = linked
            .wan
            .worlds
            .each_ref()
            .map(|it| check::rows_with_prefix(it, MIXED, b"limit"));
        (left == [Ok(0), Ok(0)])
            .then_some(())
            .ok_or(format!("RowsLeft of expired counters: {left:?}"))
    })
    .await
}
