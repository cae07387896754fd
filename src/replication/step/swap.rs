//! `SWAPDB` in a cluster. It locks all keys as a [flush] does, lists them, and swaps them in one step [across
//! coordinators](super::across).

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use tokio::time::Instant;

use super::entry::{LOCKED, NO_TAKEOVER};
use super::runner::{Ended, LockDeadline, Runner};
use super::{across, flush};
use crate::base::id::{Db, Region};
use crate::base::limits::MAX_SWAPPED_ROWS;
use crate::base::timeouts::replication::LOCK_ALL;
use crate::commands::CommandError;
use crate::commands::generic::swap::too_large;
use crate::model::{Fault, RowKey};
use crate::replication::multi_key::scan::KeyScanner;
use crate::replication::{Finished, StepRouter, Task};

/// The number of regions scanned concurrently, and the keys per page.
const LISTED_AT_ONCE: (usize, u32) = (32, 1_000);

pub async fn run(
    steps: &StepRouter<'_>,
    scanner: KeyScanner<'_>,
    task: &Task,
    dbs: [Db; 2],
) -> Finished {
    // A node without peers first tries `SWAPDB` as a local step, and calls this function only if that ran out of memory. Report
    // that error.
    if steps.core.view.load().is_sole_everywhere() {
        return CommandError::from(Fault::NoMemory).into();
    }
    let _member = steps.hold_membership();
    let mut deadline = LockDeadline::new(Instant::now() + LOCK_ALL.of(steps.core.timeout), false);
    while steps.core.view.load().has_steps() {
        let why = match try_to_swap(steps, scanner, task, dbs, &mut deadline).await {
            Ok(finished) => return finished,
            Err(Ended::With(finished)) => return *finished,
            Err(Ended::Contended) => LOCKED,
            Err(Ended::Aborted) if !task.allows_retry(false) => return Finished::abandoned(),
            Err(Ended::Aborted) => NO_TAKEOVER,
        };
        if !deadline.allows_retry(&steps.core) {
            return Finished::not_done(why);
        }
        steps.terms.step_back(4).await;
    }
    Finished::not_done("SWAPDB needs all members to be newer than 0.2.0")
}

async fn try_to_swap(
    steps: &StepRouter<'_>,
    scanner: KeyScanner<'_>,
    task: &Task,
    dbs: [Db; 2],
    deadline: &mut LockDeadline,
) -> Result<Finished, Ended> {
    let mut runner = Runner::new(steps, task.quorum);
    let partitions = steps.replica.partitions();
    let regions: Vec<Region> = partitions
        .iter()
        .flat_map(|partition| dbs.map(|db| Region { db, partition }))
        .collect();
    flush::lock_all(steps, &mut runner, regions, deadline, None).await?;

    runner.rows.listed.extend(dbs.map(|db| (db, Vec::new())));
    let written = runner
        .coordinators
        .iter()
        .filter(|(region, _)| runner.rows.regions.contains_key(region));
    let mut unlisted: Vec<_> = written.map(|(region, node)| (*node, *region, 0)).collect();
    let mut heads = BTreeSet::new();
    while !unlisted.is_empty() {
        let asked = unlisted.split_off(unlisted.len().saturating_sub(LISTED_AT_ONCE.0));
        let pages: Vec<_> = asked
            .iter()
            .map(|&(node, region, from)| {
                scanner.page_at(node, region, from, (LISTED_AT_ONCE.1, None))
            })
            .collect();
        let pages = try_join_all(pages).await.map_err(|_| Ended::Aborted)?;
        for ((node, region, _), (keys, next)) in asked.into_iter().zip(pages) {
            unlisted.extend(next.map(|from| (node, region, from)));
            for (_, key) in keys {
                heads.extend(dbs.map(|db| RowKey::head(db, &key)));
                runner.rows.listed.entry(region.db).or_default().push(key);
            }
        }
        if heads.len() > dbs.len() * MAX_SWAPPED_ROWS {
            return Err(too_large().into());
        }
    }
    across::run_locked(steps, runner, task, heads).await
}
