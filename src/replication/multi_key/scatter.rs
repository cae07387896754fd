//! Commands whose keys lie in several regions: split, each region for its own keys, or gathered at one place.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{FutureExt, join_all};
use futures_util::{StreamExt, stream};
use tokio::task::yield_now;

use crate::base::headroom::{Growth, HEADROOM};
use crate::base::id::Region;
use crate::commands::core::spec::{Across, Combine, Flags, Keys};
use crate::replication::MANY_ARGUMENTS;
use crate::replication::{Coordinator, Finished, Started, Task, arguments};
use crate::resp::{Arguments, Reply};
use crate::storage::Ticket;

/// The position of a key in a split command: its part, and its index among that part's keys.
struct Place {
    part: usize,
    key: usize,
}

impl Coordinator {
    /// Starts a command of several regions, those of its keys in turn. What this node can evaluate takes effect before this returns.
    pub(in crate::replication) fn start_scatter(
        self: &Arc<Self>,
        task: Task,
        regions: &[Region],
    ) -> Started {
        // Each part is done once for itself.
        let task = Task {
            idempotency_id: None,
            ..task
        };
        if task.quorum.report {
            return Started::Done(
                Reply::error("ERR REPORT is for commands whose keys lie in one partition").into(),
            );
        }
        match task.spec.across {
            Across::Split(combine) => self.start_split(task, regions, combine),
            Across::Gather => {
                let this = self.clone();
                Started::Later(self.detached(async move { this.run_steps(task).await }))
            }
        }
    }

    fn start_split(self: &Arc<Self>, task: Task, regions: &[Region], combine: Combine) -> Started {
        let Task {
            spec,
            db,
            quorum,
            hops,
            ..
        } = task;
        let is_large = task.args.len() >= MANY_ARGUMENTS;
        if !is_large {
            self.replica.look_at(db, self.keys_of(&task));
        }
        let (parts, places) = parts(task, regions);
        let writes = spec.flags.has(Flags::WRITE);
        let mut split = Split {
            combine,
            writes,
            places,
            done: Vec::with_capacity(parts.len()),
            ticket: None,
            growth: HEADROOM.growth(),
        };
        let task = move |args| Task {
            hops,
            ..Task::new(spec, args, db, quorum)
        };
        if is_large {
            let parts = parts.into_iter().map(move |(_, args)| task(args));
            return Started::Later(self.detached(self.clone().run_in_turns(split, parts)));
        }
        let mut later = Vec::new();
        for (region, args) in parts {
            let part = split.done.len();
            split.done.push(Finished::reply(Reply::Nil));
            match self.start_in(region, task(args)) {
                Started::Done(finished) => split.done[part] = split.kept(finished),
                Started::Committed(finished, ticket) => {
                    split.done[part] = finished;
                    split.ticket = split.ticket.max(Some(ticket));
                }
                Started::Later(waiting) | Started::Replicating(waiting) => {
                    later.push(waiting.map(move |finished| (part, finished)))
                }
            }
        }
        if later.is_empty() {
            return split.finish();
        }
        let this = self.clone();
        Started::Later(Box::pin(async move {
            for (part, finished) in join_all(later).await {
                split.done[part] = split.kept(finished);
            }
            match split.finish() {
                Started::Committed(finished, ticket) => this.committed(finished, ticket).await,
                Started::Done(finished) => finished,
                Started::Later(later) | Started::Replicating(later) => later.await,
            }
        }))
    }

    /// Runs the parts of a large command a few at a time. All at once, they would wait for each other beyond their time
    /// limits, and all other commands behind them.
    async fn run_in_turns(
        self: Arc<Self>,
        mut split: Split,
        parts: impl Iterator<Item = Task> + Send,
    ) -> Finished {
        let run = |task| {
            let this = self.clone();
            async move {
                yield_now().await;
                Box::pin(this.run(task)).await
            }
        };
        let done = stream::iter(parts).map(run).buffered(PARTS_AT_ONCE);
        let done = done.map(|finished| split.kept(finished)).collect().await;
        split.done = done;
        self.env.step_aside();
        split.finished()
    }
}

/// Parts of a large command that run at once.
const PARTS_AT_ONCE: usize = 2;

/// The arguments of each region's part, and where each key went; `regions` are those of the keys in turn.
fn parts(mut task: Task, regions: &[Region]) -> (Vec<(Region, Arguments)>, Vec<Place>) {
    let step = match task.spec.keys {
        Keys::Range { step, .. } => step,
        _ => 1,
    };
    let name = task.args.first().cloned().unwrap_or_default();
    let mut parts: Vec<(Region, Arguments)> = Vec::with_capacity(regions.len().min(256));
    let mut places = Vec::with_capacity(regions.len());
    let mut part_of: BTreeMap<Region, usize> = BTreeMap::new();
    for (at, region) in task
        .spec
        .keys
        .positions(&task.args)
        .into_iter()
        .zip(regions)
    {
        let part = *part_of.entry(*region).or_insert_with(|| {
            parts.push((*region, arguments([name.clone()])));
            parts.len() - 1
        });
        let end = (at + step).min(task.args.len());
        let args = &mut parts[part].1;
        places.push(Place {
            part,
            key: (args.len() - 1) / step,
        });
        args.extend(
            task.args
                .get_mut(at..end)
                .unwrap_or_default()
                .iter_mut()
                .map(std::mem::take),
        );
    }
    (parts, places)
}

/// A split command on its way.
struct Split {
    combine: Combine,
    writes: bool,
    places: Vec<Place>,
    done: Vec<Finished>,
    /// The commit that the parts evaluated here wait for.
    ticket: Option<Ticket>,
    growth: Growth,
}

impl Split {
    /// The outcome of a part, or a refusal if the replies of a read have become too large.
    fn kept(&mut self, finished: Finished) -> Finished {
        if self.writes || !HEADROOM.is_limited() {
            return finished;
        }
        let kept = self.growth.keep(finished.reply.memory());
        kept.map_or_else(Finished::from, |()| finished)
    }

    fn finish(self) -> Started {
        match self.ticket {
            Some(ticket) => Started::Committed(self.finished(), ticket),
            None => Started::Done(self.finished()),
        }
    }

    fn finished(self) -> Finished {
        let wrote = self.done.iter().map(|finished| &finished.wrote).collect();
        if let Some(failed) = failure(&self.done, self.writes) {
            return Finished { wrote, ..failed };
        }
        let replies = self.done.into_iter().map(|finished| finished.reply);
        Finished::done(
            combined(replies.collect(), self.combine, &self.places),
            wrote,
        )
    }
}

/// The result of the whole command if a part failed. A write is not reported as not done if another
/// part may have taken effect.
fn failure(parts: &[Finished], writes: bool) -> Option<Finished> {
    let failed = parts.iter().find(|part| part.reply.is_error())?;
    if writes && parts.iter().any(|part| part.outcome.may_be_done()) {
        Some(Finished::unknown(
            "not all of its keys' replicas answered as they should",
        ))
    } else {
        Some(failed.clone())
    }
}

/// One reply of many.
fn combined(replies: Vec<Reply>, combine: Combine, places: &[Place]) -> Reply {
    match combine {
        Combine::Sum => Reply::Int(
            replies
                .iter()
                .map(|reply| if let Reply::Int(n) = reply { *n } else { 0 })
                .sum(),
        ),
        Combine::AllOk => Reply::ok(),
        Combine::Interleave => Reply::Array(
            places
                .iter()
                .map(|place| element(&replies, place))
                .collect(),
        ),
    }
}

fn element(replies: &[Reply], place: &Place) -> Reply {
    match replies.get(place.part) {
        Some(Reply::Array(items)) => items.get(place.key).cloned().unwrap_or(Reply::Nil),
        _ => Reply::Nil,
    }
}
