//! Command outcomes: done, not done or unknown. Retries depend on the outcome, never on the reply, because a script can return
//! any text.
//!
//! One table maps each command outcome to its number in the peer protocol and its error message.

use std::fmt::Display;

use bytes::BufMut;
use redynamo_base::codec::DecodeError;
use redynamo_base::memory::NO_MEMORY;
use redynamo_base::wire::wire;
use redynamo_base::wording::Wording;

/// Whether a command took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command ran to completion. Its reply may still be an error, for example from a script.
    Done,
    /// The command had no effect and will have none.
    NotDone(Obstacle),
    /// The command may have taken effect, or may do so later.
    Unknown(Uncertainty),
}

/// Why a command was not done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// The command failed with an ordinary error, such as invalid arguments, a missing permission or a value of the wrong type.
    Rejected,
    /// Too few replicas were available for the quorum.
    NoReplicas,
    /// The coordinator could not read or change the rows.
    Unavailable,
    /// A forwarded command's deadline had passed by the time it locked its keys.
    TooLate,
    /// The store is rejecting writes.
    NoWrites,
    /// The command would exceed `maxmemory`.
    NoMemory,
    /// A slow script holds the command's keys.
    Busy,
    /// There is no running script to kill.
    NotBusy,
    /// The consumer group does not exist.
    NoGroup,
    /// A step needs more than this way of running it can give: other regions, a whole database, or answers of its client's node.
    OtherRegion,
    /// The command was forwarded for a term other than the coordinator's current one.
    OtherTerm,
    /// This site follows another, or is giving the home to it.
    ReadOnly,
    /// This site follows another, and holds only a part of a batch.
    Loading,
}

/// Why the outcome of a command is not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Uncertainty {
    /// Too few replicas confirmed the command, or one of its steps failed.
    Unconfirmed,
    /// The coordinator did not respond.
    Silent,
}

/// The outcome of a forwarded write that got no response from its coordinator, directly or through a relay. The write may have
/// taken effect.
pub const SILENT: CommandOutcome = CommandOutcome::Unknown(Uncertainty::Silent);

use CommandOutcome::{Done, NotDone, Unknown};

impl CommandOutcome {
    pub const ALL: [CommandOutcome; 16] = [
        Done,
        NotDone(Obstacle::Rejected),
        NotDone(Obstacle::NoReplicas),
        NotDone(Obstacle::Unavailable),
        NotDone(Obstacle::TooLate),
        NotDone(Obstacle::NoWrites),
        NotDone(Obstacle::NoMemory),
        NotDone(Obstacle::Busy),
        NotDone(Obstacle::NotBusy),
        NotDone(Obstacle::NoGroup),
        NotDone(Obstacle::OtherRegion),
        Unknown(Uncertainty::Unconfirmed),
        Unknown(Uncertainty::Silent),
        NotDone(Obstacle::OtherTerm),
        NotDone(Obstacle::ReadOnly),
        NotDone(Obstacle::Loading),
    ];

    /// Returns this outcome's number in the peer protocol, and the template of its error message to clients.
    fn row(self) -> (u8, Wording) {
        let (number, wording) = match self {
            Done => (0, "{}"),
            NotDone(Obstacle::Rejected) => (1, "{}"),
            NotDone(Obstacle::NoReplicas) => (2, "NOREPLICAS not done: {}"),
            NotDone(Obstacle::Unavailable) => (3, "UNAVAILABLE not done: {}"),
            NotDone(Obstacle::TooLate) => (4, "UNAVAILABLE not done: it waited for too long"),
            // Redis uses `MISCONF` when it cannot write to disk.
            NotDone(Obstacle::NoWrites) => (5, "MISCONF not done: {}"),
            NotDone(Obstacle::NoMemory) => (6, NO_MEMORY),
            NotDone(Obstacle::Busy) => (
                7,
                "BUSY Redis is busy running a script. You can only call {} KILL or SHUTDOWN NOSAVE.",
            ),
            NotDone(Obstacle::NotBusy) => (8, "NOTBUSY No scripts in execution right now."),
            NotDone(Obstacle::NoGroup) => (9, "NOGROUP {}"),
            // `OtherRegion` and `OtherTerm` are internal errors that never reach a client.
            NotDone(Obstacle::OtherRegion) => (10, "\u{1}ELSEWHERE"),
            NotDone(Obstacle::OtherTerm) => (13, "\u{1}TERM"),
            NotDone(Obstacle::ReadOnly) => {
                (14, "READONLY You can't write against a read only replica.")
            }
            NotDone(Obstacle::Loading) => (15, "LOADING Redis is loading the dataset in memory"),
            Unknown(Uncertainty::Unconfirmed) => {
                (11, "UNKNOWN it may or may not have been done: {}")
            }
            Unknown(Uncertainty::Silent) => (
                12,
                "UNKNOWN it may or may not have been done: the coordinator did not answer",
            ),
        };
        (number, Wording(wording))
    }

    /// Returns the outcome's number in the peer protocol.
    pub fn number(self) -> u8 {
        self.row().0
    }

    /// Decodes an outcome from its number in the peer protocol.
    pub(crate) fn of_number(number: u8) -> Option<CommandOutcome> {
        Self::ALL.into_iter().find(|it| it.number() == number)
    }

    /// Returns the client error, inserting `detail` if the message has a placeholder.
    pub fn text(self, detail: impl Display) -> String {
        self.wording().with(detail)
    }

    /// Returns the template of the client error.
    pub fn wording(self) -> Wording {
        self.row().1
    }

    /// Whether the command took effect, or may have.
    pub fn may_be_done(self) -> bool {
        !matches!(self, NotDone(_))
    }
}

wire!(
    CommandOutcome,
    |it, out| out.put_u8(it.number()),
    |reader| { CommandOutcome::of_number(reader.u8()?).ok_or(DecodeError::Unknown("outcome"))? }
);

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients depend on these texts. Each index is the outcome's wire number.
    const RELEASED: [&str; 16] = [
        "SCRIPT",
        "SCRIPT",
        "NOREPLICAS not done: SCRIPT",
        "UNAVAILABLE not done: SCRIPT",
        "UNAVAILABLE not done: it waited for too long",
        "MISCONF not done: SCRIPT",
        "OOM command not allowed when used memory > 'maxmemory'.",
        "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.",
        "NOTBUSY No scripts in execution right now.",
        "NOGROUP SCRIPT",
        "\u{1}ELSEWHERE",
        "UNKNOWN it may or may not have been done: SCRIPT",
        "UNKNOWN it may or may not have been done: the coordinator did not answer",
        "\u{1}TERM",
        "READONLY You can't write against a read only replica.",
        "LOADING Redis is loading the dataset in memory",
    ];

    #[test]
    fn command_outcomes_keep_the_error_texts_and_wire_codes_of_earlier_releases() {
        for ((number, outcome), text) in (0..).zip(CommandOutcome::ALL).zip(RELEASED) {
            assert_eq!((outcome.number(), &*outcome.text("SCRIPT")), (number, text));
            assert_eq!(CommandOutcome::of_number(number), Some(outcome));
        }
        assert_eq!(CommandOutcome::of_number(16), None);
    }
}
