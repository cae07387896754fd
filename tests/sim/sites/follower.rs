//! Faults at the follower that random ones seldom time well enough.

use redynamo::peer::{Action, ClusterRequest, Request, StepRequest};
use simulator::net::{Cut, PendingCall};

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

#[test]
fn a_merge_that_is_applied_late_keeps_its_versions() {
    run_seeds(|seed| with_limits_of(seed, || run(seed, |_| {}, apply_merges_late)));
}

#[test]
fn a_read_that_has_waited_does_not_see_a_part_of_a_batch() {
    run_seeds(|seed| {
        with_limits_of(SHRUNK_SEED, || {
            run(seed, |_| {}, read_slowly_beside_a_large_batch)
        })
    });
}

#[test]
fn a_node_that_misses_the_announcement_does_not_read_a_part_of_a_batch() {
    run_seeds(|seed| with_limits_of(SHRUNK_SEED, || run(seed, |_| {}, tell_one_node_late)));
}

#[test]
fn a_node_that_returns_amid_the_parts_of_a_batch_reads_none_of_them() {
    run_seeds(|seed| with_limits_of(SHRUNK_SEED, || run(seed, |_| {}, return_amid_parts)));
}

/// Holds a request of a step back for as long as `delay_of` says, given the longest time that is no failure.
fn delay_steps(
    world: &World,
    delay_of: impl Fn(&StepRequest, Duration) -> Option<Duration> + Send + Sync + 'static,
) {
    let (net, longest) = (
        Arc::downgrade(&world.net),
        world.config.options.peer_timeout * 3 / 4,
    );
    let hook = move |ends, request: Request, send: &dyn Fn(&Request) -> PendingCall| {
        if let Request::Step(step) = &request
            && let Some(delay) = delay_of(step, longest)
        {
            return net.upgrade().unwrap().call_after(delay, ends, request);
        }
        send(&request)
    };
    *world.net.interceptor.lock() = Some(Arc::new(hook));
}

/// Reads are admitted before the batch arrives, and get their locks between its parts.
async fn read_slowly_beside_a_large_batch(linked: &Linked) -> Result<(), String> {
    linked.link().await?;
    linked.await_following().await?;
    let follower = &linked.wan.worlds[1];
    // Without leases all reads take locks.
    nodes_of(follower).for_each(|it| it.executor.leases().set_enabled(false));
    let merging = follower.id(merging_machine(follower).ok_or("no node merges")?);
    let rng = Mutex::new(follower.fork());
    delay_steps(follower, move |step, longest| {
        let is_of_reader = matches!(step, StepRequest::Participate {
            runner,
            action: Action::Lock { .. } | Action::LockAndReserve { .. },
            ..
        } if *runner != merging);
        is_of_reader.then(|| longest * rng.lock().below(100) as u32 / 100)
    });
    read_beside_a_large_batch(linked, 200).await
}

/// One node goes on answering pings and running reads, but gets each change of the membership late.
async fn tell_one_node_late(linked: &Linked) -> Result<(), String> {
    linked.link().await?;
    linked.await_following().await?;
    let follower = &linked.wan.worlds[1];
    let merging = merging_machine(follower).ok_or("no node merges")?;
    delay_memberships(follower, (merging + 1) % follower.len(), 2);
    read_beside_a_large_batch(linked, 2_000).await?;
    *follower.net.interceptor.lock() = None;
    set_clocks(linked, 0, 0);
    linked.await_equal().await
}

/// Nobody waits for a node that is down. It returns once the first part is committed, and gets the membership only after
/// it may coordinate again.
async fn return_amid_parts(linked: &Linked) -> Result<(), String> {
    linked.link().await?;
    linked.await_following().await?;
    let follower = &linked.wan.worlds[1];
    if follower.len() < 3 {
        return Ok(());
    }
    let away = linked.below(follower.len() as u64) as usize;
    let others = || (0..follower.len()).filter(|it| *it != away);
    let set_cut = |cut| {
        for other in others() {
            follower.set_cut(away, other, cut);
            follower.set_cut(other, away, cut);
        }
    };
    set_cut(Some(Cut::Refuse));
    sleep(follower.config.options.failure_timeout * 3).await;
    delay_memberships(follower, away, 60);
    let returning = async {
        let end = Instant::now() + Duration::from_secs(3);
        let is_partial =
            |at| (follower.node(at)).is_some_and(|it| it.0.executor.site().is_loading(MIXED));
        while Instant::now() < end && !others().all(is_partial) {
            sleep(Duration::from_millis(1)).await;
        }
        linked.pause(100).await;
        set_cut(None);
    };
    let ((), read) = tokio::join!(biased; returning, read_beside_a_large_batch(linked, 60_000));
    *follower.net.interceptor.lock() = None;
    read?;
    linked.heal().await?;
    linked.finish_workload().await
}

fn delay_memberships(world: &World, at: usize, seconds: u64) {
    let (net, late) = (Arc::downgrade(&world.net), world.id(at));
    let hook =
        move |ends: (_, _), request: Request, send: &dyn Fn(&Request) -> PendingCall| match request
        {
            Request::Cluster(ClusterRequest::Members(_)) if [ends.0, ends.1].contains(&late) => {
                let delay = Duration::from_secs(seconds);
                net.upgrade().unwrap().call_after(delay, ends, request)
            }
            _ => send(&request),
        };
    *world.net.interceptor.lock() = Some(Arc::new(hook));
}

/// Reads a set at the follower at random times of the next `most_ms`, while the set arrives in parts.
async fn read_beside_a_large_batch(linked: &Linked, most_ms: u64) -> Result<(), String> {
    const MEMBERS: usize = 600;
    let read = async |number| {
        linked.pause(most_ms).await;
        let line = format!("SUNION other{number} members");
        linked.say(1, &line).await.1
    };
    let members = Vec::from_iter((0..MEMBERS).map(|it| it.to_string())).join(" ");
    let line = format!("SADD members {members}");
    let (_, replies) = tokio::join!(biased; ask_at(linked, 0, &line), join_all((0..100).map(read)));
    for reply in replies {
        if let Reply::Set(found) | Reply::Array(found) = reply {
            if ![0, MEMBERS].contains(&found.len()) {
                return Err(format!(
                    "HalfStep: a read has found {} members",
                    found.len()
                ));
            }
            *linked.checked.lock() += 1;
        }
    }
    Ok(())
}

/// The follower's coordinators learn of each commit after a random time, and no key is written twice.
async fn apply_merges_late(linked: &Linked) -> Result<(), String> {
    const KEYS: usize = 200;
    linked.link().await?;
    let follower = &linked.wan.worlds[1 - linked.await_following().await?];
    let rng = Mutex::new(follower.fork());
    delay_steps(follower, move |step, longest| {
        let is_commit = matches!(
            step,
            StepRequest::Participate {
                action: Action::Commit { .. },
                ..
            }
        );
        is_commit.then(|| longest * rng.lock().below(100) as u32 / 100)
    });
    for key in 0..KEYS {
        ask_at(linked, 0, &format!("SET once{key} v")).await;
        linked.pause(60).await;
    }
    *follower.net.interceptor.lock() = None;
    *linked.checked.lock() += KEYS;
    linked.finish_workload().await
}

/// The intents of the home take longer than the move would.
async fn move_during_slow_writes(linked: &Linked) -> Result<(), String> {
    linked.link().await?;
    let home = &linked.wan.worlds[linked.await_following().await?];
    let mut added = linked.add_members(0, "before", 1).await;
    delay_steps(home, |step, longest| {
        matches!(step, StepRequest::AcceptNumbered { .. }).then_some(longest)
    });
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
    // The former home's clock may be hours ahead, and the new home rightly keeps its keys until their deadlines.
    set_clocks(linked, 0, 0);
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
