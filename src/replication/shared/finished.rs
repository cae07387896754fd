//! The result of a command: its reply with its outcome, and how both travel from the coordinator to the client's node.

use std::fmt::Display;

use super::wrote::CommandWrites;
use redynamo_base::memory::NoHeadroom;
use redynamo_commands::core::outcome::{CommandOutcome, Obstacle, Uncertainty};
use redynamo_commands::{Answer, CommandError};
use redynamo_peer::{Response, StepResponse};
use redynamo_resp::Reply;

/// The result of a command.
#[derive(Debug, Clone)]
pub struct CommandResult {
    pub reply: Reply,
    /// The dots of the command's writes, for `WAIT`.
    pub wrote: CommandWrites,
    /// Whether the command took effect. Every decision to retry or undo it uses this field.
    pub outcome: CommandOutcome,
}

impl CommandResult {
    #[inline]
    fn without_writes(outcome: CommandOutcome, reply: Reply) -> CommandResult {
        CommandResult {
            outcome,
            ..CommandResult::completed(reply, None)
        }
    }

    /// Returns the result of a command that ran to completion, even if its reply is an error.
    pub fn completed(reply: Reply, wrote: impl Into<CommandWrites>) -> CommandResult {
        CommandResult {
            reply,
            wrote: wrote.into(),
            outcome: CommandOutcome::Done,
        }
    }

    /// Wraps the reply of a command that wrote nothing. The outcome is "not done" for an error reply, and "done" otherwise.
    #[inline]
    pub fn from_reply(reply: Reply) -> CommandResult {
        let outcome = if reply.is_error() {
            CommandOutcome::NotDone(Obstacle::Rejected)
        } else {
            CommandOutcome::Done
        };
        CommandResult::without_writes(outcome, reply)
    }

    /// Builds the error reply for `outcome`, including `detail` if the message takes one.
    pub(crate) fn failed(outcome: CommandOutcome, detail: impl Display) -> CommandResult {
        CommandResult::without_writes(outcome, Reply::error(outcome.text(detail)))
    }

    /// Reports that the command had no effect because too few replicas were available. A retry is safe.
    pub fn too_few_replicas(why: impl Display) -> CommandResult {
        CommandResult::failed(CommandOutcome::NotDone(Obstacle::NoReplicas), why)
    }

    /// Reports that the command was not tried again because its client had closed the connection.
    pub fn client_disconnected() -> CommandResult {
        CommandResult::too_few_replicas(
            "the connection was closed while the command waited for another node",
        )
    }

    /// Reports that the command may have taken effect, or may still do so.
    pub fn unknown_outcome(why: impl Display) -> CommandResult {
        CommandResult::failed(CommandOutcome::Unknown(Uncertainty::Unconfirmed), why)
    }

    /// Returns whether the command had no effect because too few replicas were available.
    pub fn lacked_replicas(&self) -> bool {
        self.outcome == CommandOutcome::NotDone(Obstacle::NoReplicas)
    }

    /// Returns whether a step was dropped, without effect, because it needs more than the node that evaluated it could give.
    pub fn needs_other_regions(&self) -> bool {
        self.outcome == CommandOutcome::NotDone(Obstacle::OtherRegion)
    }

    /// Returns the reply of a failed command, to be shown inside another error.
    pub fn error_text(&self) -> String {
        match &self.reply {
            Reply::Error(text) => String::from_utf8_lossy(text).into_owned(),
            other => format!("{other:?}"),
        }
    }

    /// Converts a forwarded command's result to the response for its sender.
    pub fn into_response(self) -> Response {
        let CommandResult { reply, wrote, .. } = self;
        if wrote.all().len() > 1 && self.outcome == CommandOutcome::Done {
            let dots = wrote.all().to_vec();
            return Response::Step(Box::new(StepResponse::Wrote { reply, dots }));
        }
        Response::Finished {
            reply,
            wrote: wrote.last(),
            outcome: self.outcome,
        }
    }

    /// Extracts a command's result from a peer's response; `None` if it holds no result. `map_reply` is
    /// applied to the reply, for example to strip trace events.
    pub fn from_response(
        response: Response,
        map_reply: impl FnOnce(Reply) -> Reply,
    ) -> Option<CommandResult> {
        let (reply, wrote, outcome) = match response {
            Response::Finished {
                reply,
                wrote,
                outcome,
            } => (map_reply(reply), wrote, outcome),
            Response::Step(step) => {
                let StepResponse::Wrote { reply, dots } = *step else {
                    return None;
                };
                return Some(CommandResult::completed(map_reply(reply), dots));
            }
            _ => return None,
        };
        Some(CommandResult {
            outcome,
            reply,
            wrote: wrote.into(),
        })
    }
}

impl From<Reply> for CommandResult {
    fn from(reply: Reply) -> CommandResult {
        CommandResult::from_reply(reply)
    }
}

impl From<CommandError> for CommandResult {
    fn from(error: CommandError) -> CommandResult {
        CommandResult::without_writes(error.outcome(), error.into_reply())
    }
}

impl From<Answer> for CommandResult {
    fn from(answer: Answer) -> CommandResult {
        answer.map_or_else(CommandResult::from, CommandResult::from_reply)
    }
}

impl From<NoHeadroom> for CommandResult {
    fn from(refused: NoHeadroom) -> CommandResult {
        CommandError::from(refused).into()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::identity;

    use bytes::BytesMut;

    use super::*;

    #[test]
    fn an_error_without_an_outcome_code_is_never_taken_as_safe_to_retry() {
        let outcome_of = |response: Response| {
            let mut frame = BytesMut::new();
            response.put(&mut frame);
            let read = Response::read(frame.freeze()).unwrap();
            CommandResult::from_response(read, identity).map(|it| it.outcome)
        };
        let CommandResult { reply, wrote, .. } =
            CommandResult::too_few_replicas("1 of 2 replicas reachable");
        let wrote = wrote.last();
        let bare = Response::Reply {
            reply: reply.clone(),
            wrote,
        };
        assert_eq!(outcome_of(bare), None);
        let outcome = CommandOutcome::Done;
        assert_eq!(
            outcome_of(Response::Finished {
                reply,
                wrote,
                outcome
            }),
            Some(outcome)
        );
    }
}
