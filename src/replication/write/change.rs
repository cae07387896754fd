//! Runs a write command, transaction or script over a draft, and notes what is to be published.

use bytes::Bytes;

use crate::base::id::Region;
use crate::commands::core::outcome::Obstacle;
use crate::commands::{Answer, Call, CommandError, events};
use crate::model::{Delta, Draft};
use crate::replica::{Commit, Demand};
use crate::replication::pubsub::events::Noted;
use crate::replication::pubsub::monitors::ScriptLines;
use crate::replication::scripts::{script, transaction};
use crate::replication::trace::{self, Step};
use crate::replication::tracking::Attribution;
use crate::replication::{Coordinator, Task, WriteCommand};
use crate::resp::Reply;

impl Coordinator {
    /// Has the replica run a command over a draft of its keys, unless its time has passed when it gets them.
    #[inline]
    pub(super) fn update<S>(
        &self,
        region: Region,
        task: &Task,
        mut change: impl FnMut(&Call, &mut Draft) -> Answer,
        replicate: Option<impl FnOnce(Delta, bool) -> S>,
    ) -> Result<(Reply, Option<Commit<S>>), CommandError> {
        let call = Call {
            spec: task.spec,
            args: &task.args,
        };
        let demand = Demand {
            keys: &|| self.key_set(task),
            length: self.length_of(task),
            may_refuse: true,
        };
        let admit = || {
            trace::note(Step::Locked);
            self.check_time(task)
        };
        let change = |draft: &mut Draft| change(&call, draft);
        let _writer = task.quorum.writer.map(Attribution::to);
        self.replica.update_keys(
            (region, demand),
            self.env.now_ms(),
            admit,
            change,
            replicate,
        )
    }

    /// Refuses a command whose deadline has passed: its client was told UNKNOWN, and may have
    /// checked the key since.
    pub(in crate::replication) fn check_time(&self, task: &Task) -> Result<(), CommandError> {
        match task.until_ms {
            Some(until_ms) if until_ms < self.env.uptime_ms() => Err(Obstacle::TooLate.into()),
            _ => Ok(()),
        }
    }

    /// Runs a command over a draft; notes what a script publishes and, if they are enabled, the
    /// keyspace events.
    pub(in crate::replication) fn change(
        &self,
        call: &Call,
        command: WriteCommand,
        draft: &mut Draft,
        noted: &mut Noted,
    ) -> Answer {
        let answer = self.change_watched(call, command, draft, noted, &|head| {
            self.watched.digest_offset(head)
        });
        noted.expired = draft.outlived();
        answer
    }

    /// Like [`Coordinator::change`], with the digest offsets of watched keys, and without counting expired keys.
    #[inline]
    pub(in crate::replication) fn change_watched(
        &self,
        call: &Call,
        command: WriteCommand,
        draft: &mut Draft,
        noted: &mut Noted,
        digest_offset: &dyn Fn(&Bytes) -> u128,
    ) -> Answer {
        // The command may have been started over.
        self.discard(noted);
        if transaction::is(call.spec) {
            transaction::perform(call, draft, digest_offset, &mut |call, command, draft| {
                self.change_one(call, command, draft, noted)
            })
        } else {
            self.change_one(call, command, draft, noted)
        }
    }

    /// Gives `WAIT` a dot to ask for. A node that may issue none still removes.
    pub(super) fn mark_removals(&self, draft: &mut Draft) {
        if self.may_give_dots() {
            draft.issue_dot_for_removals();
        }
    }

    /// Takes back what was noted of a draft that is not committed.
    pub(in crate::replication) fn discard(&self, noted: &mut Noted) {
        noted.events.clear();
        noted.news.clear();
        noted.monitored = ScriptLines::default();
        while let Some((head, by)) = noted.offsets.pop() {
            self.toggle_offset(&head, by);
        }
    }

    /// Runs a single command or script over a draft, and notes its events.
    fn change_one(
        &self,
        call: &Call,
        command: WriteCommand,
        draft: &mut Draft,
        Noted {
            events,
            news,
            monitored,
            offsets,
            ..
        }: &mut Noted,
    ) -> Answer {
        let told = self.notified.classes().any();
        let mut note = |call: &Call, draft: &Draft| {
            if told {
                events.extend(events::of(call, draft));
            }
            if self.may_note_nothing(call, draft) {
                self.note_nothing(call, draft, offsets);
            }
        };
        if script::is(call.spec) {
            return self.run_held(call, draft, &mut note, news, monitored);
        }
        if !told && !self.may_note_nothing(call, draft) {
            return command(call, draft);
        }
        draft.save();
        let answer = command(call, draft);
        if answer.is_ok() {
            note(call, draft);
        }
        answer
    }
}
