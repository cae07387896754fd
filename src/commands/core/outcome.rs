//! What became of a command: done, not done or unknown. Retries go by this, never by the reply, whose text a script chooses.
//!
//! One table gives each outcome its number between nodes and its error for clients. Nodes of 0.2.0 send only the error, so
//! [`CommandOutcome::of_released`] reads the table backwards.

use std::fmt::Display;

use crate::base::wording::Wording;
use crate::memory::NO_MEMORY;
use crate::resp::Reply;

/// What became of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandOutcome {
    /// It ran to its end. Its reply may still be an error: a script's own, for one.
    Done,
    /// It had no effect, and will have none.
    NotDone(Obstacle),
    /// It may have taken effect, or may yet.
    Unknown(Uncertainty),
}

/// Why a command was not done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// Its arguments, its user or what its keys hold do not allow it.
    Rejected,
    /// Too few replicas are reachable, or could take part.
    NoReplicas,
    /// The coordinator could not read or change the rows.
    Unavailable,
    /// It was forwarded, and got its keys only after its deadline.
    TooLate,
    /// The store takes no writes.
    NoWrites,
    /// `maxmemory` leaves no room for it.
    NoMemory,
    /// A slow script holds its keys.
    Busy,
    /// It would end a slow script, and none runs.
    NotBusy,
    /// It names a consumer group that does not exist.
    NoGroup,
    /// It is a script that uses a key of another region, and has to run as a multi-partition script.
    OtherRegion,
    /// It was forwarded as an attempt for another term than that of its coordinator.
    OtherTerm,
}

/// Why the outcome of a command is not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Uncertainty {
    /// Too few replicas confirmed it, or one of its steps failed.
    Unconfirmed,
    /// Its coordinator did not answer.
    Silent,
}

use CommandOutcome::{Done, NotDone, Unknown};

impl CommandOutcome {
    const ALL: [CommandOutcome; 14] = [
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
    ];

    /// The number between nodes, and the error for clients.
    fn row(self) -> (u8, Wording) {
        let (number, wording) = match self {
            Done => (0, "{}"),
            NotDone(Obstacle::Rejected) => (1, "{}"),
            NotDone(Obstacle::NoReplicas) => (2, "NOREPLICAS not done: {}"),
            NotDone(Obstacle::Unavailable) => (3, "UNAVAILABLE not done: {}"),
            NotDone(Obstacle::TooLate) => (4, "UNAVAILABLE not done: it waited for too long"),
            // The code that clients of Redis know for a disk that takes no writes.
            NotDone(Obstacle::NoWrites) => (5, "MISCONF not done: {}"),
            NotDone(Obstacle::NoMemory) => (6, NO_MEMORY),
            NotDone(Obstacle::Busy) => (
                7,
                "BUSY Redis is busy running a script. You can only call {} KILL or SHUTDOWN NOSAVE.",
            ),
            NotDone(Obstacle::NotBusy) => (8, "NOTBUSY No scripts in execution right now."),
            NotDone(Obstacle::NoGroup) => (9, "NOGROUP {}"),
            // No client sees these two.
            NotDone(Obstacle::OtherRegion) => (10, "\u{1}ELSEWHERE"),
            NotDone(Obstacle::OtherTerm) => (13, "\u{1}TERM"),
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

    /// Its number between nodes.
    pub fn number(self) -> u8 {
        self.row().0
    }

    /// The outcome of this number.
    pub fn of_number(number: u8) -> Option<CommandOutcome> {
        Self::ALL.into_iter().find(|it| it.number() == number)
    }

    /// The error for the client, with `detail` if it has a place for one.
    pub fn text(self, detail: impl Display) -> String {
        self.row().1.with(detail)
    }

    /// The outcome that a reply implies, for a peer that sends no other. A script's own error can pass for any outcome here.
    pub fn of_released(reply: &Reply) -> CommandOutcome {
        let Reply::Error(text) = reply else {
            return Done;
        };
        let text = String::from_utf8_lossy(text);
        let failures = Self::ALL.into_iter().filter(|it| *it != Done);
        // The wording that leaves least to its detail is the most specific one.
        failures
            .filter_map(|it| Some((it, it.row().1.detail_of(&text)?.len())))
            .min_by_key(|(_, detail)| *detail)
            .map_or(NotDone(Obstacle::Rejected), |(outcome, _)| outcome)
    }

    /// Whether the command took effect, or may have.
    pub fn may_be_done(self) -> bool {
        !matches!(self, NotDone(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients and nodes of 0.2.0 go by these texts, and nodes of this version by their positions.
    const RELEASED: [&str; 14] = [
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
    ];

    #[test]
    fn the_released_texts_and_numbers_are_written_and_read() {
        for ((number, outcome), text) in (0..).zip(CommandOutcome::ALL).zip(RELEASED) {
            assert_eq!((outcome.number(), &*outcome.text("SCRIPT")), (number, text));
            assert_eq!(CommandOutcome::of_number(number), Some(outcome));
            let reply = if outcome == Done {
                Reply::bulk(text)
            } else {
                Reply::error(text)
            };
            assert_eq!(CommandOutcome::of_released(&reply), outcome);
        }
        assert_eq!(CommandOutcome::of_number(14), None);
    }

    #[test]
    fn an_error_that_only_begins_alike_is_a_rejection() {
        for text in [
            "UNKNOWN user",
            "NOREPLICAS",
            "UNAVAILABLE today",
            "\u{1}ELSEWHERE too",
            "",
        ] {
            let read = CommandOutcome::of_released(&Reply::error(text));
            assert_eq!(read, NotDone(Obstacle::Rejected), "{text}");
        }
    }
}
