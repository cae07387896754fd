//! Runs a write command, transaction or script over a draft, and notes what is to be published.

use bytes::Bytes;

use crate::commands::{Answer, Call, events};
use crate::model::Draft;
use crate::replication::pubsub::events::Noted;
use crate::replication::scripts::{script, transaction};
use crate::replication::{Coordinator, WriteCommand};

impl Coordinator {
    /// Runs a command over a draft; notes what a script publishes and, if they are enabled, the
    /// keyspace events.
    pub(super) fn change(
        &self,
        call: &Call,
        command: WriteCommand,
        draft: &mut Draft,
        noted: &mut Noted,
    ) -> Answer {
        let answer = if transaction::is(call.spec) {
            let digest_offset = |head: &Bytes| self.watched.digest_offset(head);
            transaction::perform(call, draft, &digest_offset, &mut |call, command, draft| {
                self.change_one(call, command, draft, noted)
            })
        } else {
            self.change_one(call, command, draft, noted)
        };
        noted.expired = draft.outlived();
        answer
    }

    /// Runs a single command or script over a draft, and notes its events.
    fn change_one(
        &self,
        call: &Call,
        command: WriteCommand,
        draft: &mut Draft,
        Noted { events, news, .. }: &mut Noted,
    ) -> Answer {
        let told = self.notified.classes().any();
        let mut note = |call: &Call, draft: &Draft| {
            if told {
                events.extend(events::of(call, draft));
            }
            if self.may_note_nothing(call, draft) {
                self.note_nothing(call, draft);
            }
        };
        if script::is(call.spec) {
            return self.run_held(call, draft, &mut note, news);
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
