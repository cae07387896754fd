//! Runs a write command, transaction or script over a draft, and collects its events and messages.

use std::sync::{Arc, Weak};

use bytes::Bytes;

use crate::base::id::Region;
use crate::commands::acl::{CallSite, Denial};
use crate::commands::core::call::int_reply;
use crate::commands::core::outcome::Obstacle;
use crate::commands::core::spec::{Flags, Handler, Spec};
use crate::commands::node::pubsub::News;
use crate::commands::script_host::single_partition::Around;
use crate::commands::script_host::verify::Caller;
use crate::commands::{Answer, Call, CommandError, Session, events};
use crate::model::{Delta, Draft, Fault};
use crate::replica::{Commit, Demand};
use crate::replication::access::AccessSlot;
use crate::replication::pubsub::Publisher;
use crate::replication::pubsub::events::Noted;
use crate::replication::pubsub::monitors::ScriptLines;
use crate::replication::scripts::script::Scripts;
use crate::replication::scripts::watched::Watched;
use crate::replication::scripts::{script, transaction};
use crate::replication::trace::{self, Step};
use crate::replication::tracking::Attribution;
use crate::replication::write_credit::WriteCredit;
use crate::replication::{CoordinatorCore, Task, WriteCommand};
use crate::resp::Reply;

/// Evaluates commands and collects their changes in a draft, for both steps and unfenced writes. The caller replicates the
/// changes.
pub(in crate::replication) struct Evaluator {
    core: Arc<CoordinatorCore>,
    scripts: Arc<Scripts>,
    watched: Arc<Watched>,
    publisher: Arc<Publisher>,
    credit: Arc<WriteCredit>,
    access: Arc<AccessSlot>,
}

impl Evaluator {
    pub(crate) fn new(
        core: &Arc<CoordinatorCore>,
        scripts: &Arc<Scripts>,
        watched: &Arc<Watched>,
        publisher: &Arc<Publisher>,
        credit: &Arc<WriteCredit>,
        access: &Arc<AccessSlot>,
    ) -> Arc<Self> {
        Arc::new(Evaluator {
            core: core.clone(),
            scripts: scripts.clone(),
            watched: watched.clone(),
            publisher: publisher.clone(),
            credit: credit.clone(),
            access: access.clone(),
        })
    }

    /// Runs a command over a draft and commits it locally, unless its deadline has passed once its keys are locked.
    #[inline]
    pub(super) fn update<S>(
        &self,
        region: Region,
        task: &Task,
        mut change: impl FnMut(&Call, &mut Draft) -> Answer,
        replicate: Option<impl FnOnce(Delta, bool) -> S>,
    ) -> Result<(Reply, Option<Commit<S>>), CommandError> {
        let call = task.call();
        let demand = Demand {
            keys: &|| task.key_set(),
            length: task.length(&self.core.replica),
            may_refuse: true,
        };
        let admit = || {
            trace::note(Step::Locked);
            self.check_time(task)
        };
        let change = |draft: &mut Draft| change(&call, draft);
        let _writer = task.quorum.writer.map(Attribution::to);
        self.core.replica.update_keys(
            (region, demand),
            self.core.env.now_ms(),
            admit,
            change,
            replicate,
        )
    }

    /// Refuses a command whose deadline has passed. Its client has received `UNKNOWN` and may since have read the key to learn
    /// the outcome, so the command must no longer take effect.
    pub(crate) fn check_time(&self, task: &Task) -> Result<(), CommandError> {
        match task.until_ms {
            Some(until_ms) if until_ms < self.core.env.uptime_ms() => Err(Obstacle::TooLate.into()),
            _ => Ok(()),
        }
    }

    /// Runs a write command on a draft. Collects in `noted` what must be published afterwards: a script's messages and, if
    /// enabled, the keyspace events.
    pub(crate) fn change(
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

    /// Runs a write command like [`Evaluator::change`], but does not count expired keys in the statistics. `digest_offset`
    /// returns the correction to a key's digest that keeps `WATCH` from treating no-op writes as changes.
    #[inline]
    pub(crate) fn change_watched(
        &self,
        call: &Call,
        command: WriteCommand,
        draft: &mut Draft,
        noted: &mut Noted,
        digest_offset: &dyn Fn(&Bytes) -> u128,
    ) -> Answer {
        // Discard the events of an earlier evaluation, if the command was restarted.
        self.discard(noted);
        if transaction::is(call.spec) {
            transaction::perform(call, draft, digest_offset, &mut |call, command, draft| {
                self.change_one(call, command, draft, noted)
            })
        } else {
            self.change_one(call, command, draft, noted)
        }
    }

    /// Issues a dot for a deletion, so that `WAIT` can track it. If this node may not issue dots, the deletion proceeds without
    /// one.
    pub(super) fn mark_removals(&self, draft: &mut Draft) {
        if self.core.may_give_dots() {
            draft.editor().issue_dot_for_removals();
        }
    }

    /// Discards the events and messages of a draft that will not be committed. Also undoes the corrections to key digests that
    /// would have hidden the draft's no-op writes from `WATCH`.
    pub(crate) fn discard(&self, noted: &mut Noted) {
        noted.events.clear();
        noted.news.clear();
        noted.monitored = ScriptLines::default();
        while let Some((head, by)) = noted.offsets.pop() {
            self.core.replica.watches().toggle_offset(&head, by);
        }
    }

    /// Runs a single command or script on a draft, and collects its keyspace events, published messages and `MONITOR` lines.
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
        if let Some(message) = transaction::message_of(call) {
            let receivers = self.publisher.receivers(&message);
            news.push(message);
            return Ok(int_reply(receivers));
        }
        let classes = self.publisher.classes();
        let has_events = classes.any();
        let mut note = |call: &Call, draft: &mut Draft| {
            if has_events {
                events.extend(events::of(call, draft));
            }
            if classes.has_misses() && matches!(call.spec.run, Handler::Read(_)) {
                events.extend(draft.read(|view| events::of_misses(call, view)));
            }
            if self.watched.may_be_no_op(call, draft) {
                self.watched.note_no_op(call, draft, offsets);
            }
        };
        if script::is(call.spec) {
            return self.run_held(call, draft, &mut note, news, monitored);
        }
        if !has_events && !self.watched.may_be_no_op(call, draft) {
            return command(call, draft);
        }
        draft.editor().save();
        let answer = command(call, draft);
        if answer.is_ok() {
            note(call, draft);
        }
        answer
    }

    /// Runs a script against `draft`, and lists it among this node's running scripts meanwhile, so that `SCRIPT KILL` can find
    /// it.
    fn run_held(
        &self,
        call: &Call,
        draft: &mut Draft,
        note: &mut dyn FnMut(&Call, &mut Draft),
        news: &mut Vec<News>,
        monitored: &mut ScriptLines,
    ) -> Answer {
        let mut publish = |message: News| {
            let count = self.publisher.receivers(&message);
            news.push(message);
            count
        };
        let is_function = call.arg(2).len() > 1;
        let run = self.scripts.running().begin(
            &self.core.env,
            script::name_of(call),
            call.args.get(script::COUNT_AT..).unwrap_or_default(),
            is_function,
        );
        run.0.note_regions(draft.regions());
        let mut ran = |call: &Call, draft: &Draft| {
            run.0.note_regions(draft.regions());
            if let Some(line) = self.publisher.line_of_script(draft.db(), call) {
                monitored.push(line);
            }
            if draft.scope().covers_all() {
                self.core.note_use(draft.db(), call, draft.now());
            }
        };
        let mut note = |call: &Call, draft: &mut Draft| {
            if call.spec.flags.has(Flags::WRITE) {
                run.0.note_write();
            }
            note(call, draft);
        };
        let around = Around {
            caller: None,
            is_full: self.credit.is_full(),
            overseer: run.0.clone(),
            ran: &mut ran,
            note: &mut note,
            publish: &mut publish,
        };
        if let Some(caller) = script::code_and_caller(call).1
            && let Some(access) = self.access.get().and_then(Weak::upgrade)
            && let Some((session, command)) = Session::of_caller(caller, access.all_users())
        {
            let deny = |denial: &Denial| access.deny(&session, &command, denial, CallSite::Script);
            return script::perform(
                call,
                draft,
                Around {
                    caller: Some(Caller {
                        session: &session,
                        deny: &deny,
                    }),
                    ..around
                },
            );
        }
        script::perform(call, draft, around)
    }

    /// Calls `evaluate`, and fails a transaction or script as a whole if damaged data was read meanwhile. Streamed parts of its
    /// reply are read in full now: if damage showed only after the commit, no other owner could rerun the command.
    pub(crate) fn unless_damaged(&self, spec: &Spec, evaluate: impl FnOnce() -> Answer) -> Answer {
        if !transaction::is(spec) && !script::is(spec) {
            return evaluate();
        }
        let failed_reads = self.core.replica.damage().failed_reads();
        let is_long = |reply: &Reply| matches!(reply, Reply::Long(_)) || reply.has_long();
        let answer = evaluate().map(|reply| match reply {
            Reply::Array(replies) if replies.iter().any(is_long) => {
                self.core.env.step_aside();
                Reply::array(replies.into_iter().map(Reply::into_whole))
            }
            reply => reply,
        });
        if self.core.replica.damage().failed_reads() != failed_reads {
            return Err(Fault::Store(
                "damaged data was read; redynamo doctor names the file".into(),
            )
            .into());
        }
        answer
    }
}
