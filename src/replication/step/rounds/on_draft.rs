//! Runs one task on a draft that it may share with others, and turns its answer into a result.

use super::Rounds;
use crate::shared::effects::PendingEffects;
use crate::shared::evaluator::KeyFacts;
use crate::shared::transaction;
use crate::{CommandResult, Task};
use redynamo_base::memory::HEADROOM;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::core::spec::Handler;
use redynamo_commands::{Answer, CommandError};
use redynamo_model::Draft;

/// Runs a read or write command on a draft. `Ok(Err(_))` is an ordinary error reply: the command's changes are rolled back, and
/// the draft remains usable. After `Err(_)`, the whole draft must be discarded.
pub(crate) fn execute_on_draft(
    rounds: &Rounds,
    task: &Task,
    draft: &mut Draft,
    effects: &mut PendingEffects,
    facts: &KeyFacts,
) -> Result<Answer, CommandError> {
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
            read(&call, view)
        }),
        Handler::Write(_) => rounds.evaluator.run_and_fail_on_corruption(task, || {
            draft.in_database(task.db, |draft| {
                rounds.evaluator.run_write_with(task, draft, effects, facts)
            })
        }),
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
