//! Evaluates a round: runs its tasks in order on one draft, on a single node, at a coordinator or at a runner.

use tokio::time::Instant;

use super::Rounds;
use crate::shared::effects::PendingEffects;
use crate::shared::evaluator::KeyFacts;
use crate::shared::hooks::ScriptRows;
use crate::shared::transaction;
use crate::{CommandResult, Task};
use redynamo_base::memory::HEADROOM;
use redynamo_base::timeouts::replication::ROUND_SLICE;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::core::spec::Handler;
use redynamo_commands::{Answer, CommandError};
use redynamo_model::{Draft, Fault};

/// A task in a round.
pub(crate) trait RoundMember {
    fn task(&self) -> &Task;

    /// Returns the error that answers the task if it must not run.
    fn admit(&self) -> Result<(), CommandError> {
        Ok(())
    }

    /// Called before the next task runs.
    fn has_run(self)
    where
        Self: Sized,
    {
    }
}

impl RoundMember for &Task {
    fn task(&self) -> &Task {
        self
    }
}

/// Runs the members of a round, each with its own `effects`, and appends their answers. A slow round ends early, but not before
/// its first task. An error is that of the task after the last answer, and the draft must then be discarded.
pub(crate) fn evaluate_round(
    rounds: &Rounds,
    members: impl Iterator<Item = impl RoundMember>,
    (draft, effects): (&mut Draft, &mut [PendingEffects]),
    facts: &KeyFacts,
    answers: &mut impl Extend<Answer>,
) -> Result<(), CommandError> {
    let began = (effects.len() > 1).then(Instant::now);
    for (at, (member, effects)) in members.zip(effects).enumerate() {
        if at > 0 && began.is_some_and(|it| it.elapsed() > ROUND_SLICE) {
            break;
        }
        let answer = match member.admit() {
            Ok(()) => execute_on_draft(rounds, member.task(), draft, effects, facts),
            Err(refused) => Ok(Err(refused)),
        };
        member.has_run();
        answers.extend([match answer {
            // The later tasks may lack other rows, which can be fetched together with these.
            Err(stopped @ CommandError::Fault(Fault::Stopped))
                if matches!(facts.script_rows, ScriptRows::Fetched { .. }) =>
            {
                draft.editor().roll_back();
                Err(stopped)
            }
            answer => answer?,
        }]);
    }
    Ok(())
}

/// Runs a read or write command on a draft. `Ok(Err(_))` is an ordinary error reply: the command's changes are rolled back, and
/// the draft remains usable. After `Err(_)`, the whole draft must be discarded.
pub(crate) fn execute_on_draft(
    rounds: &Rounds,
    task: &Task,
    draft: &mut Draft,
    effects: &mut PendingEffects,
    facts: &KeyFacts,
) -> Result<Answer, CommandError> {
    let write = |draft: &mut Draft, effects: &mut PendingEffects| {
        draft.in_database(task.db, |draft| {
            rounds.evaluator.run_write_with(task, draft, effects, facts)
        })
    };
    // A single node's rounds hold only writes. It need not confirm an error, and has no other owner to read damaged data from.
    if matches!(facts.script_rows, ScriptRows::Local) {
        return write(draft, effects).map(Ok);
    }
    let call = task.as_call();
    draft.editor().set_savepoint();
    let answer = match task.spec.in_step() {
        Handler::Read(_) if transaction::is_watch_fingerprint_command(task.spec) => {
            draft.with_read_view(|view| rounds.key_watcher.watch_key(&call, view))
        }
        Handler::Read(read) => draft.with_read_view(|view| {
            effects
                .events
                .extend(rounds.consensus.publisher.key_miss_events(task, view));
            task.run_read(read, &rounds.core.site, view)
        }),
        Handler::Write(_) => rounds
            .evaluator
            .run_and_fail_on_corruption(task, || write(draft, effects)),
        _ => Err(Obstacle::OtherRegion.into()),
    };
    match answer {
        Err(error) if !task.is_plain_command() || matches!(error, CommandError::Fault(_)) => {
            Err(error)
        }
        answer => Ok(answer.inspect_err(|_| draft.editor().roll_back())),
    }
}

/// Converts a command's answer to its final result.
pub(crate) fn answer_to_result(task: &Task, answer: Answer) -> CommandResult {
    match (answer, task.spec.in_step()) {
        // Refuse the read if its reply does not fit in free memory. So far the reply shares its values with the cache, but
        // encoding will copy them.
        (Ok(reply), Handler::Read(_)) if HEADROOM.is_limited() => HEADROOM
            .check(reply.memory())
            .map_or_else(CommandResult::from, |()| reply.into()),
        (Ok(reply), _) => CommandResult::completed(reply, None),
        (Err(error), _) => error.into(),
    }
}
