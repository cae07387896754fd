//! Splits commands such as `MGET` and `DEL` by region, and combines the replies.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use tokio::task::yield_now;

use crate::routing::Router;
use crate::{CommandResult, MANY_ARGUMENTS, Task, arguments};
use redynamo_base::id::Region;
use redynamo_base::memory::HEADROOM;
use redynamo_commands::core::spec::{Combine, Flags, Keys};
use redynamo_resp::{Arguments, Reply};

/// The position of a key in a command split by region: its subcommand, and its index among that subcommand's keys.
struct SplitKeyPosition {
    part: usize,
    key: usize,
}

impl Router {
    /// Runs one subcommand per region.
    pub(super) async fn run_split_by_region(
        self: &Arc<Self>,
        task: Task,
        combine: Combine,
    ) -> CommandResult {
        let Task {
            spec, db, quorum, ..
        } = task;
        let writes = spec.flags.has(Flags::WRITE);
        let is_large = task.args.len() >= MANY_ARGUMENTS;
        if is_large {
            self.env.step_aside();
        }
        let regions = Vec::from_iter(task.as_call().keys().map(|key| self.region_of(db, key)));
        let (parts, places) = split_by_region(task, &regions);
        let run = |args| async move {
            yield_now().await;
            Box::pin(self.run(Task::new(spec, args, db, quorum))).await
        };
        let mut growth = HEADROOM.growth();
        let keep = |finished: CommandResult| {
            if writes || !HEADROOM.is_limited() {
                return finished;
            }
            let kept = growth.keep(finished.reply.memory());
            kept.map_or_else(CommandResult::from, |()| finished)
        };
        let at_once = if is_large {
            LARGE_PARTS_AT_ONCE
        } else {
            MANY_ARGUMENTS
        };
        let running = stream::iter(parts).map(run).buffered(at_once);
        let done: Vec<CommandResult> = running.map(keep).collect().await;
        if is_large {
            self.env.step_aside();
        }
        let wrote = done.iter().map(|finished| &finished.wrote).collect();
        if let Some(failed) = combined_failure(&done, writes) {
            return CommandResult { wrote, ..failed };
        }
        let replies = done.into_iter().map(|finished| finished.reply);
        CommandResult::completed(combine_replies(replies.collect(), combine, &places), wrote)
    }
}

/// How many per-region subcommands of a large command run concurrently. More would time out waiting for each other, and delay all
/// other commands.
const LARGE_PARTS_AT_ONCE: usize = 2;

/// Splits a multi-key command into one argument list per region. Also returns, for each key, which list it went to and its
/// position there. `regions` has the region of each key, in order.
fn split_by_region(mut task: Task, regions: &[Region]) -> (Vec<Arguments>, Vec<SplitKeyPosition>) {
    let step = match task.spec.keys {
        Keys::Range { step, .. } => step,
        _ => 1,
    };
    let name = task.args.first().cloned().unwrap_or_default();
    let mut parts: Vec<Arguments> = Vec::with_capacity(regions.len().min(256));
    let mut places = Vec::with_capacity(regions.len());
    let mut part_of: BTreeMap<Region, usize> = BTreeMap::new();
    let positions = task.spec.keys.positions(&task.args);
    for (at, region) in positions.into_iter().zip(regions) {
        let part = *part_of.entry(*region).or_insert_with(|| {
            parts.push(arguments([name.clone()]));
            parts.len() - 1
        });
        let end = (at + step).min(task.args.len());
        let args = &mut parts[part];
        let key = (args.len() - 1) / step;
        places.push(SplitKeyPosition { part, key });
        let group = task.args.get_mut(at..end).unwrap_or_default();
        args.extend(group.iter_mut().map(std::mem::take));
    }
    (parts, places)
}

/// Returns the result of a split command if one of its subcommands failed. A write is reported as having had no effect only if no
/// subcommand can have taken effect.
fn combined_failure(parts: &[CommandResult], is_write: bool) -> Option<CommandResult> {
    let failed = parts.iter().find(|part| part.reply.is_error())?;
    if is_write && parts.iter().any(|part| part.outcome.may_be_done()) {
        Some(CommandResult::unknown_outcome(
            "the replicas of some keys did not respond as expected",
        ))
    } else {
        Some(failed.clone())
    }
}

/// Combines the replies of the per-region subcommands into one.
fn combine_replies(replies: Vec<Reply>, combine: Combine, positions: &[SplitKeyPosition]) -> Reply {
    let count = |reply: &Reply| if let Reply::Int(n) = reply { *n } else { 0 };
    match combine {
        Combine::Sum => Reply::Int(replies.iter().map(count).sum()),
        Combine::AllOk => Reply::ok(),
        Combine::Interleave => Reply::array(positions.iter().map(|it| reply_for_key(&replies, it))),
    }
}

fn reply_for_key(replies: &[Reply], position: &SplitKeyPosition) -> Reply {
    match replies.get(position.part) {
        Some(Reply::Array(items)) => items.get(position.key).cloned().unwrap_or(Reply::Nil),
        _ => Reply::Nil,
    }
}
