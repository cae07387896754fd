//! Runs a write command, transaction or script over a draft, and collects its events and messages.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::effects::{PendingEffects, ScriptMonitorLines, WriterScope};
use super::hooks::{Hooks, ScriptContext, ScriptRows, ScriptRunner, Subscribers};
use super::site::check_site_allows;
use super::trace::{self, TraceEvent};
use super::watched::KeyWatcher;
use super::{script_call, transaction};
use crate::{Replicator, Task};
use redynamo_base::id::{Db, Region};
use redynamo_base::timeouts::replication::PUBLISH_TURN;
use redynamo_commands::core::call::int_reply;
use redynamo_commands::core::call_counts::ScriptCalls;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::core::spec::Handler;
use redynamo_commands::{Answer, Call, CommandError, events};
use redynamo_lua::ScriptLog;
use redynamo_model::{Delta, Draft, Fault};
use redynamo_replica::{AccessRequest, Commit};
use redynamo_resp::Reply;

/// Evaluates commands and collects their changes in a draft, for both steps and unfenced writes. The caller replicates the
/// changes.
pub(crate) struct Evaluator {
    core: Arc<Replicator>,
    scripts: Arc<dyn ScriptRunner>,
    key_watcher: Arc<KeyWatcher>,
    publisher: Arc<dyn Subscribers>,
    turn: Mutex<()>,
}

type KeyFilter<'a> = &'a dyn Fn(Db, &Bytes) -> bool;

/// What the coordinators of a step's keys know about them, apart from their rows.
pub(crate) struct KeyFacts<'a> {
    /// Returns a watched key's [offset](redynamo_replica::Watches), by its head row.
    pub(crate) digest_offset: &'a dyn Fn(&Bytes) -> u128,
    /// Returns whether a client is blocked on a key. `None` if none is, or if that does not matter.
    pub(crate) is_awaited: Option<KeyFilter<'a>>,
    /// Whether [`Fault::Stopped`] means that rows must be fetched. Later commands then still run, to find what they lack.
    pub(crate) has_missing_rows: bool,
    pub(crate) script_rows: ScriptRows<'a>,
}

impl Evaluator {
    pub(crate) fn new(
        core: &Arc<Replicator>,
        hooks: &Hooks,
        key_watcher: &Arc<KeyWatcher>,
    ) -> Arc<Self> {
        Arc::new(Evaluator {
            core: core.clone(),
            scripts: hooks.scripts.clone(),
            key_watcher: key_watcher.clone(),
            publisher: hooks.publisher.clone(),
            turn: Mutex::default(),
        })
    }

    /// Returns the right to publish next, if `effects` has something to publish. A write on a single node takes it under its
    /// locks, and keeps it until it has published, so that another thread's later write cannot overtake it. The wait is limited,
    /// because a long command may need the caller's locks while it has the turn.
    #[inline]
    pub(crate) fn lock_publish_order(
        &self,
        effects: &PendingEffects,
    ) -> Option<MutexGuard<'_, ()>> {
        effects
            .has_messages()
            .then(|| self.turn.try_lock_for(PUBLISH_TURN))?
    }

    /// Runs a command over a draft and commits it locally, unless its deadline has passed once its keys are locked.
    #[inline]
    pub(crate) fn evaluate_and_commit<S>(
        &self,
        region: Region,
        task: &Task,
        change: impl FnMut(&mut Draft) -> Answer,
        replicate: Option<impl FnOnce(Delta, bool) -> S>,
    ) -> Result<(Reply, Option<Commit<S>>), CommandError> {
        let demand = AccessRequest {
            keys: &|| task.key_set(),
            length: task.expected_duration(&self.core.replica),
            may_refuse: true,
        };
        let admit = || {
            trace::record_event(TraceEvent::Locked);
            self.check_deadline(task)
        };
        let _writer = task.quorum.writer.map(WriterScope::enter);
        let now = self.core.env.now_ms();
        let replica = &self.core.replica;
        replica.update_keys((region, demand), now, admit, change, replicate)
    }

    /// Refuses a command whose deadline has passed. Its client has received `UNKNOWN` and may since have read the key to learn
    /// the outcome, so the command must no longer take effect.
    pub(crate) fn check_deadline(&self, task: &Task) -> Result<(), CommandError> {
        match task.until_ms {
            Some(until_ms) if until_ms < self.core.env.uptime_ms() => Err(Obstacle::TooLate.into()),
            _ => Ok(()),
        }
    }

    /// Runs a write command on a draft. Collects in `effects` what must be published afterwards: a script's messages and, if
    /// enabled, the keyspace events.
    pub(crate) fn run_write(
        &self,
        task: &Task,
        draft: &mut Draft,
        effects: &mut PendingEffects,
    ) -> Answer {
        let answer =
            self.with_local_facts(|facts| self.run_write_with(task, draft, effects, facts));
        effects.expired = draft.count_overwritten_expired_keys();
        answer
    }

    /// Calls `run` with the facts of a write that this node applies before it asks any other.
    #[inline]
    pub(crate) fn with_local_facts<T>(&self, run: impl FnOnce(&KeyFacts) -> T) -> T {
        run(&KeyFacts {
            digest_offset: &|head| self.key_watcher.watch_digest_offset(head),
            is_awaited: None,
            has_missing_rows: false,
            script_rows: ScriptRows::Local,
        })
    }

    /// Like [`Evaluator::run_write`], with what the caller knows about the keys. The caller counts the expired keys of the draft.
    #[inline]
    pub(crate) fn run_write_with(
        &self,
        task: &Task,
        draft: &mut Draft,
        effects: &mut PendingEffects,
        facts: &KeyFacts,
    ) -> Answer {
        // Discard the events of an earlier evaluation, if the command was restarted.
        self.discard_effects(effects);
        let questions = task.server_command_handler();
        questions.inspect(|it| it.begin_evaluation(draft));
        let shared = self.core.site.shared();
        if !shared.is_empty() {
            draft.editor().set_shared_databases(shared);
        }
        draft.editor().take_edited_databases();
        let mut change = |call: &Call, draft: &mut Draft, effects: &mut PendingEffects| {
            self.run_call_and_collect_effects(call, draft, (task, facts), effects)
        };
        let answer = match task.queued_commands() {
            Some(queue) => {
                transaction::execute_queue(task, queue, (draft, effects), facts, &mut change)
            }
            None => change(&task.as_call(), draft, effects),
        }?;
        // The keys are locked, so a cut that follows the closing of the gate waits for a write that passes it.
        if task.db != Db::OWN {
            let edited = draft.editor().take_edited_databases();
            check_site_allows(&self.core, task, shared, edited)?;
        }
        if !questions.map_or(Ok(true), |it| it.may_commit(draft))? {
            return Err(Obstacle::OtherRegion.into());
        }
        Ok(answer)
    }

    /// Issues a dot for a deletion, so that `WAIT` can track it. If this node may not issue dots, the deletion proceeds without
    /// one.
    pub(crate) fn issue_dot_for_removals(&self, draft: &mut Draft) {
        if self.core.may_issue_dots() {
            draft.editor().issue_dot_for_removals();
        }
    }

    /// Discards the events and messages of a draft that will not be committed. Also undoes the corrections to key digests that
    /// would have hidden the draft's no-op writes from `WATCH`.
    pub(crate) fn discard_effects(&self, effects: &mut PendingEffects) {
        effects.events.clear();
        effects.news.clear();
        effects.has_written_awaited_key = false;
        effects.monitored = ScriptMonitorLines::default();
        effects.log = ScriptLog::default();
        effects.calls = ScriptCalls::default();
        while let Some((head, by)) = effects.offsets.pop() {
            self.core.replica.watches().xor_digest_offset(&head, by);
        }
    }

    /// Runs a single command or script on a draft, and collects its keyspace events, published messages and `MONITOR` lines.
    fn run_call_and_collect_effects(
        &self,
        call: &Call,
        draft: &mut Draft,
        (task, facts): (&Task, &KeyFacts),
        effects: &mut PendingEffects,
    ) -> Answer {
        let questions = task.server_command_handler();
        if let Some(message) = transaction::parse_publish_call(call) {
            let receivers = self.publisher.subscriber_count(&message);
            effects.news.push(message);
            return Ok(int_reply(receivers));
        }
        let classes = self.publisher.enabled_event_classes();
        let has_events = classes.any();
        let events = &mut effects.events;
        let offsets = &mut effects.offsets;
        let (script_writes, has_fed) = (
            &mut effects.script_writes,
            &mut effects.has_written_awaited_key,
        );
        let is_script = script_call::is_eval(call.spec);
        let is_in_cluster = !matches!(facts.script_rows, ScriptRows::Local);
        let mut partitions = (is_script && is_in_cluster).then_some(&mut effects.script_partitions);
        let mut note = |call: &Call, draft: &mut Draft| {
            if matches!(call.spec.in_step(), Handler::Write(_)) {
                *script_writes += usize::from(is_script);
                if let Some(partitions) = &mut partitions {
                    let all = self.core.replica.partitions();
                    partitions.add(call.keys().map(|key| all.of_key(key)));
                }
                *has_fed |= facts
                    .is_awaited
                    .is_some_and(|is_awaited| call.keys().any(|key| is_awaited(draft.db(), key)));
            }
            if has_events {
                events.extend(events::of(call, draft));
            }
            if classes.has_misses() && matches!(call.spec.run, Handler::Read(_)) {
                events.extend(draft.with_read_view(|view| events::of_misses(call, view)));
            }
            if self.key_watcher.may_be_no_op_on_watched_key(call, draft) {
                self.key_watcher
                    .hide_no_op_writes_from_watch(call, draft, offsets);
            }
        };
        if is_script {
            let context = ScriptContext {
                note: &mut note,
                news: &mut effects.news,
                monitored: &mut effects.monitored,
                log: &mut effects.log,
                calls: &mut effects.calls,
                questions,
                rows: facts.script_rows,
            };
            return self.scripts.run(call, draft, context);
        }
        let command = |call: &Call, draft: &mut Draft| match call.spec.in_step() {
            Handler::Write(write) => write(call, draft),
            Handler::Read(read) => draft.with_read_view(|view| {
                view.protocol = task.encoding.protocol();
                read(call, view)
            }),
            _ => questions.ok_or(Obstacle::OtherRegion)?.answer(call, draft),
        };
        if !has_events
            && facts.is_awaited.is_none()
            && !self.key_watcher.may_be_no_op_on_watched_key(call, draft)
        {
            return command(call, draft);
        }
        draft.editor().set_savepoint();
        let answer = command(call, draft);
        if answer.is_ok() {
            note(call, draft);
        }
        answer
    }

    /// Calls `evaluate`, and fails a transaction or script as a whole if damaged data was read meanwhile. Streamed parts of its
    /// reply are read in full now: if damage showed only after the commit, no other owner could rerun the command.
    pub(crate) fn run_and_fail_on_corruption(
        &self,
        task: &Task,
        evaluate: impl FnOnce() -> Answer,
    ) -> Answer {
        if task.is_plain_command() {
            return evaluate();
        }
        let failed_reads = self.core.replica.known_damage().failed_reads();
        let is_long = |reply: &Reply| matches!(reply, Reply::Long(_)) || reply.has_long();
        let answer = evaluate().map(|reply| match reply {
            Reply::Array(replies) if replies.iter().any(is_long) => {
                self.core.env.step_aside();
                Reply::array(replies.into_iter().map(Reply::into_whole))
            }
            reply => reply,
        });
        if self.core.replica.known_damage().failed_reads() != failed_reads {
            let why = "damaged data was read; redynamo doctor names the file";
            return Err(Fault::Store(why.into()).into());
        }
        answer
    }
}
