//! Faults at the follower that random ones seldom time well enough.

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
fn a_forced_move_never_keeps_a_part_of_a_batch() {
    run_seeds(|seed| {
        with_limits_of(SHRUNK_SEED, || {
            run(seed, |_| {}, force_during_a_large_batch)
        })
    });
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
