//! Lists of several partitions: the first that has an element, and moves between two.

use std::sync::Arc;

use bytes::Bytes;

use crate::commands::Call;
use crate::commands::core::waiting::Waits;
use crate::commands::list::{End, ends_moved};
use crate::replication::{Coordinator, Finished, Started, Task};
use crate::resp::Reply;

impl Coordinator {
    /// Asks one key after the other, each at its coordinator, until one has something.
    pub(super) async fn first_of(
        self: &Arc<Self>,
        task: &Task,
        waits: &Waits,
    ) -> Result<Finished, Finished> {
        let call = Call {
            spec: task.spec,
            args: &task.args,
        };
        let keys = (waits.keys)(&call);
        if keys.is_empty() {
            // Its arguments are wrong: the command itself reports that.
            return Ok(
                match self.start_in(self.region_of(task.db, b""), task.clone()) {
                    Started::Done(finished) | Started::Committed(finished, _) => finished,
                    Started::Later(later) | Started::Replicating(later) => later.await,
                },
            );
        }
        let mut nothing = Finished::reply(Reply::NilArray);
        for key in keys {
            let found = self
                .run_boxed(Task {
                    args: (waits.alone)(&call, key),
                    ..task.clone()
                })
                .await;
            if !crate::replication::blocking::waiting::is_nothing(&found.reply) {
                return Ok(found);
            }
            nothing = found;
        }
        Ok(nothing)
    }

    /// `LMOVE` and related commands: pops from the source first, so that no other client gets the
    /// element, then pushes to the target. If the push is refused, the element is put back.
    pub(super) async fn move_between(self: &Arc<Self>, task: &Task) -> Result<Finished, Finished> {
        let call = Call {
            spec: task.spec,
            args: &task.args,
        };
        let (from, to) = ends_moved(&call)?;
        let [source, target] = [1, 2].map(|at| call.arg(at).clone());
        // The other key must be a list as well, or nothing; unless there is nothing to move.
        let there = self.plain(task, "LLEN", [source.clone()]).await?;
        if there.reply == Reply::Int(0) {
            return Ok(Reply::Nil.into());
        }
        self.plain(task, "LLEN", [target.clone()]).await?;
        // A plain pop would wait for the turns of blocked clients, and this may be such a turn. Here the blocking form does not block.
        let pop = if from == End::Left { "BLPOP" } else { "BRPOP" };
        let taken = self.plain(task, pop, [source.clone(), "0".into()]).await?;
        let Reply::Array(mut popped) = taken.reply else {
            return Ok(Reply::Nil.into());
        };
        let Some(Reply::Bulk(element)) = popped.pop() else {
            return Err(Finished::unknown("the coordinator answered something else"));
        };
        let push = |end, key, element: Bytes| {
            self.plain(
                task,
                if end == End::Left { "LPUSH" } else { "RPUSH" },
                [key, element],
            )
        };
        match push(to, target, element.clone()).await {
            Ok(put) => Ok(Finished::done(
                Reply::Bulk(element),
                taken.wrote.and(&put.wrote),
            )),
            Err(unknown) if unknown.outcome.may_be_done() => Err(unknown),
            Err(refused) => {
                let back = push(from, source, element).await;
                back.map_err(|_| {
                    Finished::unknown("an element was taken and could be put nowhere")
                })?;
                Err(refused)
            }
        }
    }
}
