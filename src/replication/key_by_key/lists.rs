//! Lists of several partitions: the first that has an element, and moves between two.

use bytes::Bytes;

use super::Fallback;
use crate::commands::core::waiting::Waits;
use crate::commands::list::{End, ends_moved};
use crate::replication::{Finished, Started, Task};
use crate::resp::Reply;

impl Fallback<'_> {
    /// Asks one key after the other, each at its coordinator, until one has something.
    pub(super) async fn first_of(self, waits: &Waits) -> Result<Finished, Finished> {
        let call = self.task.call();
        let keys = (waits.keys)(&call);
        if keys.is_empty() {
            // Its arguments are wrong: the command itself reports that.
            let region = self.coordinator.region_of(self.task.db, b"");
            return Ok(match self.coordinator.start_in(region, self.task.clone()) {
                Started::Done(finished) | Started::Committed(finished, _) => finished,
                Started::Later(later) | Started::Replicating(later) => later.await,
            });
        }
        let mut nothing = Finished::reply(Reply::NilArray);
        for key in keys {
            let found = self
                .try_run(Task {
                    args: (waits.alone)(&call, key),
                    ..self.task.clone()
                })
                .await?;
            if !crate::replication::blocking::waiting::is_nothing(&found.reply) {
                return Ok(found);
            }
            nothing = found;
        }
        Ok(nothing)
    }

    /// `LMOVE` and related commands: pops from the source first, so that no other client gets the
    /// element, then pushes to the target. If the push is refused, the element is put back.
    pub(super) async fn move_between(self) -> Result<Finished, Finished> {
        let call = self.task.call();
        let (from, to) = ends_moved(&call)?;
        let [source, target] = [1, 2].map(|at| call.arg(at).clone());
        // The other key must be a list as well, or nothing; unless there is nothing to move.
        let there = self.plain("LLEN", [source.clone()]).await?;
        if there.reply == Reply::Int(0) {
            return Ok(Reply::Nil.into());
        }
        self.plain("LLEN", [target.clone()]).await?;
        // A plain pop would wait for the turns of blocked clients, and this may be such a turn. Here the blocking form does not block.
        let pop = if from == End::Left { "BLPOP" } else { "BRPOP" };
        let taken = self.plain(pop, [source.clone(), "0".into()]).await?;
        let Reply::Array(mut popped) = taken.reply else {
            return Ok(Reply::Nil.into());
        };
        let Some(Reply::Bulk(element)) = popped.pop() else {
            return Err(Finished::unknown("the coordinator answered something else"));
        };
        let push = |end, key, element: Bytes| {
            self.plain(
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
