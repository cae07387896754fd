//! Checks the history of one key for linearizability.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use porcupine_rs::{CheckResult, Model, Operation, check_operations_timeout};

use super::model::Content;
use crate::list_append::history::Outcome;

/// Far more than the longest search takes on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A recorded command and its reply.
#[derive(Debug, Clone)]
pub struct Call {
    pub node: usize,
    /// Start and end time on a logical clock shared by all clients.
    pub began: u64,
    pub ended: u64,
    /// The command text without the key argument.
    pub command: String,
    pub reply: Result<String, Outcome>,
}

impl Call {
    /// Returns whether the command's outcome is unknown.
    pub fn is_in_doubt(&self) -> bool {
        matches!(self.reply, Err(Outcome::Unknown(_) | Outcome::Open(_)))
    }
}

impl Display for Call {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "T{} (until {}) ", self.began, self.ended)?;
        write!(
            f,
            "at node {}: {}: {:?}",
            self.node, self.command, self.reply
        )
    }
}

/// The model's state after a sequence of calls.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Key {
    content: Content,
    /// The latest start time of the successful calls applied so far.
    answered: u64,
    has_ended: bool,
}

/// Porcupine must linearize every call. A call with an unknown outcome may therefore be ordered after `End`, where it has no
/// effect.
#[derive(Debug, Clone)]
enum Event {
    Call(Call),
    End,
}

impl Model for Key {
    type State = Key;
    type Op = Event;
    type Metadata = ();

    fn init() -> Key {
        Key::default()
    }

    fn step(before: &Key, event: &Event) -> (bool, Key) {
        let mut key = before.clone();
        let (Event::Call(call), false) = (event, key.has_ended) else {
            key.has_ended = true;
            return (true, key);
        };
        let expected = key.content.apply(&call.command);
        let is_possible = match &call.reply {
            Ok(reply) => {
                key.answered = key.answered.max(call.began);
                *reply == expected
            }
            Err(Outcome::Unknown(_)) if key.answered > call.ended => false,
            // An in-doubt call without effect can be ordered after `End` instead, which prunes the search.
            Err(_) => key.content != before.content,
        };
        (is_possible, key)
    }
}

/// Searches for a linearization of the calls. Only [`CheckResult::Ok`] is a pass.
pub fn check(calls: &[Call]) -> CheckResult {
    const END: i64 = i64::MAX - 2;
    let operation = |call_time, return_time, op| Operation::<Key> {
        client_id: None,
        call_time,
        return_time,
        op,
        metadata: None,
    };
    let mut history = Vec::new();
    for call in calls {
        let returned = match call.reply {
            Ok(_) => call.ended as i64,
            Err(_) if call.is_in_doubt() => END + 2,
            Err(_) => continue,
        };
        history.push(operation(
            call.began as i64,
            returned,
            Event::Call(call.clone()),
        ));
    }
    history.push(operation(END, END + 1, Event::End));
    check_operations_timeout(&history, TIMEOUT)
}
