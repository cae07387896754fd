//! List commands across partitions: popping from the first non-empty list, and moving an element between lists.

use bytes::Bytes;

use super::Fallback;
use crate::commands::core::waiting::Waits;
use crate::commands::list::{End, ends_moved};
use crate::replication::{Finished, Started, Task};
use crate::resp::Reply;

impl Fallback<'_> {
    /// Runs the command on each key in order, at that key's coordinator, until one returns data.
    pub(super) async fn first_of(self, waits: &Waits) -> Result<Finished, Finished> {
        let call = self.task.call();
        let keys = (waits.keys)(&call);
        if keys.is_empty() {
            // The arguments are invalid. Run the command so that it reports the error.
            let region = self.coordinator.region_of(self.task.db, b"");
            return Ok(match self.coordinator.start_in(region, self.task.clone()) {
                Started::Done(finished) | Started::Committed(finished, _) => finished,
                Started::Later(later) => later.await,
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
        // The target's type is checked only if the source has an element to move.
        let there = self.plain("LLEN", [source.clone()]).await?;
        if there.reply == Reply::Int(0) {
            return Ok(Reply::Nil.into());
        }
        self.plain("LLEN", [target.clone()]).await?;
        // Pop with `BLPOP` or `BRPOP`, which never block when run internally. `LPOP` and `RPOP` reply only after the blocked
        // clients that they wake have retried. This command may be such a retry, and would then wait for itself.
        let pop = if from == End::Left { "BLPOP" } else { "BRPOP" };
        let taken = self.plain(pop, [source.clone(), "0".into()]).await?;
        let Reply::Array(mut popped) = taken.reply else {
            return Ok(Reply::Nil.into());
        };
        let Some(Reply::Bulk(element)) = popped.pop() else {
            return Err(Finished::unknown(
                "the coordinator sent an unexpected reply",
            ));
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
                    Finished::unknown(
                        "an element was popped but could not be pushed to the destination or back to the source list",
                    )
                })?;
                Err(refused)
            }
        }
    }
}
