//! Finds the pending entries that `XREADGROUP CLAIM` takes.
//!
//! New entries are delivered in the order of their ids. So only those up to the last redelivered one need sorting, and the search ends
//! at the first later one that is not idle.

use super::group::{ConsumerGroup, PendingEntry};
use super::id::Id;
use super::opened::{Opened, pending_of, write_order};
use crate::elements::break_if;
use redynamo_model::{Draft, Element, Fault};

/// With fewer pending entries, reading them all is cheaper than tracking their order.
const MANY_PENDING: usize = if cfg!(test) { 2 } else { 32 };

/// Returns up to `count` entries that have been idle for `least_idle` ms: first those released by `XNACK`, then the longest idle.
pub(super) fn longest_idle(
    stream: &Opened,
    draft: &mut Draft,
    group: &mut ConsumerGroup,
    least_idle: u64,
    count: u64,
) -> Result<Vec<(Id, PendingEntry, Element)>, Fault> {
    let mut wanted = usize::try_from(count).unwrap_or(usize::MAX);
    loop {
        let (pending, mut found) = (
            idle_pending(stream, draft, group, least_idle, wanted)?,
            Vec::new(),
        );
        let are_all = pending.len() < wanted;
        for (id, pending) in pending {
            found.extend(stream.entry(draft, id)?.map(|entry| (id, pending, entry)));
            if found.len() as u64 == count {
                return Ok(found);
            }
        }
        if are_all {
            return Ok(found);
        }
        // Some have been deleted from the stream.
        wanted = wanted.saturating_mul(4);
    }
}

fn idle_pending(
    stream: &Opened,
    draft: &mut Draft,
    group: &mut ConsumerGroup,
    least_idle: u64,
    wanted: usize,
) -> Result<Vec<(Id, PendingEntry)>, Fault> {
    let tracks_order = stream.gaps.is_none();
    let (known, now) = (group.ordered_after.filter(|_| tracks_order), draft.now());
    let (mut idle, mut previous, mut ordered_after) = (Vec::new(), None, Id::MIN);
    let (mut read, mut in_order) = (0, 0);
    stream.walk_pending(draft, group, group.pending_from, |name, row| {
        let (id, pending) = (Id::of_name(&name), pending_of(row, now)?);
        let order = (
            pending.consumer.is_some(),
            pending.delivered,
            write_order(row),
        );
        match previous.replace((id, order)) {
            // A new entry could come before this one.
            _ if id > group.last || pending.delivered > now => ordered_after = id,
            Some((former, its_order)) if its_order > order => ordered_after = former,
            _ => {}
        }
        let is_idle = now.saturating_sub(pending.delivered) >= least_idle;
        idle.extend(is_idle.then_some((order, id, pending)));
        read += 1;
        in_order += usize::from(known.is_some_and(|it| id > it));
        Ok(break_if(in_order > 0 && (!is_idle || in_order == wanted)))
    })?;
    group.ordered_after = if tracks_order && read > MANY_PENDING {
        Some(ordered_after)
    } else {
        known
    };
    idle.sort_unstable_by_key(|(order, id, _)| (*order, *id));
    Ok(idle
        .into_iter()
        .take(wanted)
        .map(|(_, id, pending)| (id, pending))
        .collect())
}

#[cfg(test)]
mod tests {
    use crate::harness::TestReplica;
    use crate::stream::opened::Opened;
    use redynamo_base::rng::Rng;

    #[test]
    fn claim_takes_what_a_search_of_all_pending_entries_would() {
        for seed in 0..40 {
            let (mut rng, mut both) = (Rng::new(seed), [1, 1].map(TestReplica::new));
            for replica in &mut both {
                replica.run("XGROUP CREATE s g 0 MKSTREAM");
                (1..=30).for_each(|n| drop(replica.run(&format!("XADD s {n} f v"))));
            }
            for _ in 0..80 {
                let (id, count, idle, pause) = (
                    1 + rng.below(30),
                    1 + rng.below(3),
                    rng.below(400),
                    rng.below(20),
                );
                let line = match rng.below(18) {
                    0 => format!("XACK s g {id}"),
                    1 => format!("XDEL s {id}"),
                    2 => format!("XNACK s g FAIL IDS 1 {id}"),
                    3 => format!("XCLAIM s g d 0 {id} IDLE {idle} FORCE"),
                    4 => format!("XAUTOCLAIM s g d 0 {id} COUNT {count} JUSTID"),
                    5 => format!("XREADGROUP GROUP g c COUNT {count} STREAMS s {id}"),
                    6 => format!("XGROUP SETID s g {id}"),
                    7..10 => format!("XREADGROUP GROUP g c COUNT {count} STREAMS s >"),
                    _ => format!("XREADGROUP GROUP g c COUNT {count} CLAIM {idle} STREAMS s >"),
                };
                // The second replica forgets the order before each command.
                let last = both[1].view(Default::default(), |view| {
                    let stream = Opened::read(view, b"s").unwrap().unwrap();
                    stream.group(view, b"g").unwrap().unwrap().last
                });
                assert!(!both[1].run(&format!("XGROUP SETID s g {last}")).is_error());
                let [tracking, searching] = both.each_mut().map(|replica| {
                    replica.now += pause;
                    replica.run(&line)
                });
                assert!(!tracking.is_error(), "{line}: {tracking:?}");
                assert_eq!(tracking, searching, "seed {seed}: {line}");
            }
        }
    }
}
