//! Faults at the follower that random ones seldom time well enough.

use redynamo::peer::{Request, StepRequest};
use simulator::net::PendingCall;

use super::*;

#[test]
fn a_late_merge_of_a_replaced_node_has_no_effect() {
    run_seeds(|seed| run(seed, |_| {}, pause_the_merging_node));
}

#[test]
fn a_key_that_the_home_extends_during_a_cut_stays_whole() {
    run_seeds(|seed| run(seed, |_| {}, extend_during_a_cut));
}

#[test]
fn a_key_that_expires_during_a_cut_is_deleted_at_the_follower() {
    run_seeds(|seed| run(seed, |_| {}, expire_during_a_cut));
}

#[test]
fn a_forced_move_never_keeps_a_part_of_a_batch() {
    run_seeds(|seed| {
        with_limits_of(SHRUNK_SEED, || {
            run(seed, |_| {}, force_during_a_large_batch)
        })
    });
}

#[test]
fn a_move_waits_for_the_writes_that_began_before_it() {
    run_seeds(|seed| run(seed, |_| {}, move_during_slow_writes));
}

/// The intents of the home take longer than the move would.
async fn move_during_slow_writes(linked: &Linked) -> Result<(), String> {
    linked.link().await?;
    let home = &linked.wan.worlds[linked.await_following().await?];
    let mut added = linked.add_members(0, "before", 1).await;
    let (net, delay) = (
        Arc::downgrade(&home.net),
        home.config.options.peer_timeout * 3 / 4,
    );
    let hook = move |ends, request: Request, send: &dyn Fn(&Request) -> PendingCall| match &request
    {
        Request::Step(step) if matches!(**step, StepRequest::AcceptNumbered { .. }) => {
            net.upgrade().unwrap().call_after(delay, ends, request)
        }
        _ => send(&request),
    };
    *home.net.interceptor.lock() = Some(Arc::new(hook));
    let moving = async {
        sleep(Duration::from_millis(10)).await;
        (linked.wan)
            .order(1, async |sites| sites.take_home(false).await)
            .await
    };
    let (slow, moved) = tokio::join!(biased; linked.add_members(0, "slow", 1), moving);
    *home.net.interceptor.lock() = None;
    moved?;
    *linked.checked.lock() += slow.len();
    added.extend(slow);
    linked.await_following().await?;
    let found = linked.members(1).await?;
    if !found.is_superset(&added) {
        return Err(format!(
            "the move has lost members: {found:?} for {added:?}"
        ));
    }
    linked.finish_workload().await
}

/// Returns the machine that coordinates the link's record, and so merges the batches.
fn merging_machine(world: &World) -> Option<usize> {
    let node = nodes_of(world).next()?;
    let partition = node.replica().partitions().of_key(b"{link}");
    let id = node.executor.view().load().coordinator(partition)?;
    (0..world.len()).find(|at| world.id(*at) == id)
}

/// The node wakes with a batch that flushes, after its successor has merged later ones.
async fn pause_the_merging_node(linked: &Linked) -> Result<(), String> {
    linked.link().await?;
    let follower = &linked.wan.worlds[1];
    for round in 0..4 {
        linked.await_following().await?;
        let at = merging_machine(follower).ok_or("no node merges")?;
        ask_at(linked, 0, "FLUSHDB").await;
        linked.pause(200).await;
        follower.set_paused(at, true);
        let added = linked.add_members(0, &format!("round{round}-"), 10).await;
        linked.pause(6_000).await;
        follower.set_paused(at, false);
        linked.heal().await?;
        linked.await_following().await?;
        let found = linked.members(1).await?;
        if !found.is_superset(&added) {
            return Err(format!("SitesDiffer: {found:?} for {added:?}"));
        }
        *linked.checked.lock() += 1;
    }
    linked.finish_workload().await
}

/// A single node deletes an expired key without a dot, so its clock stays as the follower knows it.
async fn expire_during_a_cut(linked: &Linked) -> Result<(), String> {
    linked.link().await?;
    set_clocks(linked, 0, 0);
    linked.await_following().await?;
    ask_at(linked, 0, "SET login ada EX 20").await;
    sleep(Duration::from_secs(5)).await;
    linked.wan.set_cut([true; 2]);
    sleep(Duration::from_secs(60)).await;
    linked.heal().await?;
    linked.await_following().await?;
    linked.await_equal().await?;
    *linked.checked.lock() += 1;
    linked.finish_workload().await
}

async fn extend_during_a_cut(linked: &Linked) -> Result<(), String> {
    linked.link().await?;
    set_clocks(linked, 0, 0);
    linked.await_following().await?;
    ask_at(linked, 0, "HSET login user ada").await;
    ask_at(linked, 0, "EXPIRE login 20").await;
    sleep(Duration::from_secs(5)).await;
    linked.wan.set_cut([true; 2]);
    ask_at(linked, 0, "PERSIST login").await;
    sleep(Duration::from_secs(60)).await;
    let hidden = ask_at(linked, 1, "EXISTS login").await;
    linked.wan.set_cut([false; 2]);
    linked.finish_workload().await?;
    let found = [hidden, ask_at(linked, 1, "HGET login user").await];
    *linked.checked.lock() += 1;
    (found == [Reply::Int(0), Reply::bulk("ada")])
        .then_some(())
        .ok_or(format!("WrongMerge: {found:?}"))
}

async fn force_during_a_large_batch(linked: &Linked) -> Result<(), String> {
    const MEMBERS: usize = 400;
    linked.link().await?;
    linked.await_following().await?;
    let members = Vec::from_iter((0..MEMBERS).map(|it| it.to_string())).join(" ");
    ask_at(linked, 0, &format!("SADD members {members}")).await;
    let (follower, end) = (
        &linked.wan.worlds[1],
        Instant::now() + Duration::from_secs(2),
    );
    while Instant::now() < end && !nodes_of(follower).any(|it| it.executor.site().is_loading(MIXED))
    {
        sleep(Duration::from_millis(1)).await;
    }
    linked.pause(20).await;
    linked.wan.set_cut([true; 2]);
    let forced = linked
        .wan
        .order(1, async |sites| sites.take_home(true).await)
        .await;
    *linked.checked.lock() += usize::from(forced.is_err());
    if forced.is_err() {
        linked.heal().await?;
        return linked.finish_workload().await;
    }
    sleep(Duration::from_secs(3)).await;
    let count = linked.members(1).await?.len();
    [0, MEMBERS]
        .contains(&count)
        .then_some(())
        .ok_or(format!("HalfStep: the new home has {count} members"))
}
