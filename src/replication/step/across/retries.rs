//! Decides what a task does after a try that had no reply for it. Nothing here waits or sends: [`all_tries`](super::all_tries) does
//! what [`Retries::decide`] returns.
//!
//! ```text
//!        others' keys are added         contended too often
//! Joins ───────────────────────▶ Leads ─────────────────────▶ AloneWithKeysOfOthers
//!   │ excluded, or dismissed       │ any other failure                 │ any failure
//!   ▼ too often                    │                                   │
//! Alone ◀──────────────────────────┴───────────────────────────────────┘
//! ```

/// After this many failed rounds a task runs alone, so that the keys of others cannot keep it from committing.
const MAX_FAILED_ROUNDS: u32 = 3;

/// The longest pause between tries, as an exponent of the backoff.
pub(super) const MAX_BACKOFF: u32 = 4;

/// Whether a task shares its step with other tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sharing {
    /// It joins an open round on its keys, and opens one if there is none.
    Joins,
    /// It opens a round, and also locks the keys of tasks that have joined it, or were expected to.
    Leads,
    /// No task may join it, but it still locks those keys, since it cannot tell them from those that it has discovered.
    AloneWithKeysOfOthers,
    Alone,
}

/// How a try asks for its locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LockOrder {
    /// At all nodes at once, and [before any task wants the keys](super::next_round).
    Ahead,
    AtOnce,
    NodeByNode,
}

/// Why a task has no reply yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Setback {
    /// It came too late for the round that it joined.
    Missed,
    /// That round has failed, or had no room for it.
    Dismissed,
    /// That round requires it to run alone.
    Excluded,
    /// Its own try met the locks of another step.
    Contended,
    /// A participant of its try has failed, or lost its term.
    Aborted,
    /// Its try has ended with an error, and had no effect.
    Refused,
    /// Its try has ended with an error, and may have had an effect.
    InDoubt,
}

/// What the decision needs to know of a task.
pub(super) struct RetryFacts<'a> {
    /// Whether the try has locked keys that the task was only predicted to derive.
    pub(super) has_derived_keys: bool,
    pub(super) locks_all_keys: bool,
    /// Whether the client still waits. A refusal also ends its later commands, so this is called only where the answer decides.
    pub(super) allows_retry: &'a dyn Fn() -> bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextMove {
    /// Go on at once. The task has made no try of its own.
    Continue,
    /// Try again with the same keys, like the following ones only if the deadline allows it.
    Retry,
    /// Try again with only the keys that the task names.
    RetryWithoutKeysOfOthers,
    /// Likewise, and do not expect the derived keys in a later round either.
    RetryWithoutDerivedKeys,
    RetryAfterLongestBackoff,
    /// Back off with this exponent, and try again if the client still waits then.
    RetryAfterTakeover(u32),
    /// Reply with the error of the try.
    Fail,
    /// The client has gone.
    Abandon,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Retries {
    pub(super) sharing: Sharing,
    pub(super) order: LockOrder,
    failed_rounds: u32,
    aborts: u32,
}

impl Sharing {
    pub(super) fn admits_others(self) -> bool {
        matches!(self, Sharing::Joins | Sharing::Leads)
    }

    pub(super) fn has_keys_of_others(self) -> bool {
        matches!(self, Sharing::Leads | Sharing::AloneWithKeysOfOthers)
    }

    /// Records that a try locks keys for other tasks, which only one that admits them does.
    pub(super) fn add_keys_of_others(&mut self) {
        if *self == Sharing::Joins {
            *self = Sharing::Leads;
        }
    }

    /// Records that the task itself is refused, so that its failure cannot lie with the others.
    pub(super) fn absolve_others(&mut self) {
        *self = if self.admits_others() {
            Sharing::Joins
        } else {
            Sharing::Alone
        };
    }
}

impl Retries {
    pub(super) fn new(sharing: Sharing, order: LockOrder) -> Retries {
        Retries {
            sharing,
            order,
            failed_rounds: 0,
            aborts: 0,
        }
    }

    pub(super) fn is_first_try(&self) -> bool {
        *self == Retries::new(Sharing::Joins, LockOrder::AtOnce)
    }

    /// Moves to the state that follows `setback`, and returns what to do.
    pub(super) fn decide(&mut self, setback: Setback, facts: &RetryFacts) -> NextMove {
        use Setback::{Aborted, Contended, Dismissed, Excluded, InDoubt, Missed, Refused};
        let (has_others, may_fail_again) = (
            self.sharing.has_keys_of_others(),
            self.failed_rounds < MAX_FAILED_ROUNDS,
        );
        let next = match setback {
            Missed | Dismissed | Excluded if !(facts.allows_retry)() => return NextMove::Abandon,
            Missed => return NextMove::Continue,
            Dismissed if may_fail_again => {
                self.failed_rounds += 1;
                return NextMove::Continue;
            }
            Dismissed | Excluded => {
                self.sharing = Sharing::Alone;
                NextMove::Continue
            }
            InDoubt => return NextMove::Fail,
            Contended if has_others && may_fail_again => {
                self.failed_rounds += 1;
                NextMove::Retry
            }
            _ if has_others && !(facts.allows_retry)() => return NextMove::Abandon,
            // The keys that the task has discovered stay in the plan. It would meet the same contention for them again.
            Contended if self.sharing == Sharing::Leads => {
                self.sharing = Sharing::AloneWithKeysOfOthers;
                NextMove::Retry
            }
            // The cause may lie with another task.
            _ if has_others => {
                self.sharing = Sharing::Alone;
                NextMove::RetryWithoutKeysOfOthers
            }
            // Or with a key that the task does not need.
            _ if facts.has_derived_keys && (facts.allows_retry)() => {
                NextMove::RetryWithoutDerivedKeys
            }
            Refused => return NextMove::Fail,
            // The lock on all keys does not wait for an intent in doubt, and each try at it stops all other steps.
            Contended if self.order == LockOrder::NodeByNode && facts.locks_all_keys => {
                NextMove::RetryAfterLongestBackoff
            }
            Contended => NextMove::Retry,
            Aborted => {
                self.aborts += 1;
                NextMove::RetryAfterTakeover(self.aborts.min(MAX_BACKOFF))
            }
        };
        self.order = LockOrder::NodeByNode;
        next
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::LockOrder::{AtOnce, NodeByNode};
    use super::NextMove::*;
    use super::Setback::*;
    use super::Sharing::*;
    use super::*;

    /// How a case differs from a task's first try on its named keys, for a client that waits.
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Given {
        ClientGone,
        RoundsUsedUp,
        DerivedKeys,
        AllKeys,
        LaterTry,
    }
    use Given::*;

    const KEEPS: Sharing = AloneWithKeysOfOthers;

    /// State, setback, circumstances; then the move, the next state, and whether the client is asked.
    type Row = (Sharing, Setback, &'static [Given], NextMove, Sharing, bool);

    #[rustfmt::skip]
    const TABLE: &[Row] = &[
        (Joins, Missed,    &[],                         Continue,                 Joins, true),
        (Joins, Missed,    &[RoundsUsedUp],             Continue,                 Joins, true),
        (Joins, Missed,    &[ClientGone],               Abandon,                  Joins, true),
        (Joins, Dismissed, &[],                         Continue,                 Joins, true),
        (Joins, Dismissed, &[RoundsUsedUp],             Continue,                 Alone, true),
        (Joins, Dismissed, &[ClientGone],               Abandon,                  Joins, true),
        (Joins, Excluded,  &[],                         Continue,                 Alone, true),
        (Joins, Excluded,  &[ClientGone],               Abandon,                  Joins, true),
        (Joins, Contended, &[],                         Retry,                    Joins, false),
        (Joins, Contended, &[RoundsUsedUp, ClientGone], Retry,                    Joins, false),
        (Joins, Contended, &[DerivedKeys],              RetryWithoutDerivedKeys,  Joins, true),
        (Joins, Contended, &[AllKeys, LaterTry],        RetryAfterLongestBackoff, Joins, false),
        (Joins, Aborted,   &[],                         RetryAfterTakeover(1),    Joins, false),
        (Joins, Aborted,   &[DerivedKeys],              RetryWithoutDerivedKeys,  Joins, true),
        (Joins, Refused,   &[],                         Fail,                     Joins, false),
        (Joins, Refused,   &[DerivedKeys],              RetryWithoutDerivedKeys,  Joins, true),
        (Joins, Refused,   &[DerivedKeys, ClientGone],  Fail,                     Joins, true),
        (Joins, InDoubt,   &[DerivedKeys],              Fail,                     Joins, false),

        (Leads, Contended, &[],                         Retry,                    Leads, false),
        (Leads, Contended, &[ClientGone, DerivedKeys],  Retry,                    Leads, false),
        (Leads, Contended, &[RoundsUsedUp],             Retry,                    KEEPS, true),
        (Leads, Contended, &[RoundsUsedUp, ClientGone], Abandon,                  Leads, true),
        (Leads, Aborted,   &[],                         RetryWithoutKeysOfOthers, Alone, true),
        (Leads, Aborted,   &[ClientGone],               Abandon,                  Leads, true),
        (Leads, Refused,   &[DerivedKeys],              RetryWithoutKeysOfOthers, Alone, true),
        (Leads, Refused,   &[ClientGone],               Abandon,                  Leads, true),
        (Leads, InDoubt,   &[],                         Fail,                     Leads, false),
        (Leads, InDoubt,   &[ClientGone],               Fail,                     Leads, false),

        (KEEPS, Contended, &[RoundsUsedUp],             RetryWithoutKeysOfOthers, Alone, true),
        (KEEPS, Contended, &[RoundsUsedUp, ClientGone], Abandon,                  KEEPS, true),
        (KEEPS, Aborted,   &[RoundsUsedUp],             RetryWithoutKeysOfOthers, Alone, true),
        (KEEPS, Refused,   &[RoundsUsedUp],             RetryWithoutKeysOfOthers, Alone, true),
        (KEEPS, InDoubt,   &[RoundsUsedUp],             Fail,                     KEEPS, false),

        (Alone, Contended, &[],                         Retry,                    Alone, false),
        (Alone, Contended, &[LaterTry],                 Retry,                    Alone, false),
        (Alone, Contended, &[AllKeys],                  Retry,                    Alone, false),
        (Alone, Contended, &[AllKeys, LaterTry],        RetryAfterLongestBackoff, Alone, false),
        (Alone, Contended, &[DerivedKeys],              RetryWithoutDerivedKeys,  Alone, true),
        (Alone, Contended, &[DerivedKeys, ClientGone],  Retry,                    Alone, true),
        (Alone, Aborted,   &[ClientGone],               RetryAfterTakeover(1),    Alone, false),
        (Alone, Aborted,   &[DerivedKeys, ClientGone],  RetryAfterTakeover(1),    Alone, true),
        (Alone, Refused,   &[],                         Fail,                     Alone, false),
        (Alone, Refused,   &[DerivedKeys],              RetryWithoutDerivedKeys,  Alone, true),
        (Alone, InDoubt,   &[],                         Fail,                     Alone, false),
    ];

    /// Returns the move, and whether the client was asked.
    fn decide(retries: &mut Retries, setback: Setback, given: &[Given]) -> (NextMove, bool) {
        let was_asked = Cell::new(false);
        let facts = RetryFacts {
            has_derived_keys: given.contains(&DerivedKeys),
            locks_all_keys: given.contains(&AllKeys),
            allows_retry: &|| {
                was_asked.set(true);
                !given.contains(&ClientGone)
            },
        };
        (retries.decide(setback, &facts), was_asked.get())
    }

    #[test]
    fn each_setback_in_each_state_leads_to_its_move() {
        for row @ &(before, setback, given, next, after, asks) in TABLE {
            let order = if given.contains(&LaterTry) {
                NodeByNode
            } else {
                AtOnce
            };
            let mut retries = Retries::new(before, order);
            if given.contains(&RoundsUsedUp) {
                retries.failed_rounds = MAX_FAILED_ROUNDS;
            }
            assert_eq!(
                decide(&mut retries, setback, given),
                (next, asks),
                "{row:?}"
            );
            assert_eq!(retries.sharing, after, "{row:?}");
            let keeps_order = matches!((next, after), (Fail | Abandon, _) | (Continue, Joins));
            assert_eq!(
                retries.order,
                if keeps_order { order } else { NodeByNode },
                "{row:?}"
            );
        }
    }

    #[test]
    fn the_table_has_every_setback_that_a_state_can_meet() {
        let has = |state, setback| TABLE.iter().any(|it| (it.0, it.1) == (state, setback));
        for state in [Joins, Leads, KEEPS, Alone] {
            assert!(
                [Contended, Aborted, Refused, InDoubt]
                    .iter()
                    .all(|it| has(state, *it)),
                "{state:?}"
            );
        }
        assert!(
            [Missed, Dismissed, Excluded]
                .iter()
                .all(|it| has(Joins, *it))
        );
    }

    #[test]
    fn failed_rounds_count_alike_whether_the_task_joined_or_led_them() {
        let mut retries = Retries::new(Joins, AtOnce);
        for setback in [Dismissed, Missed, Missed, Dismissed] {
            decide(&mut retries, setback, &[]);
        }
        retries.sharing.add_keys_of_others();
        let states = [(); 3].map(|()| {
            decide(&mut retries, Contended, &[]);
            retries.sharing
        });
        assert_eq!(states, [Leads, KEEPS, Alone]);
    }

    #[test]
    fn the_backoff_grows_with_each_abort_up_to_a_limit() {
        let mut retries = Retries::new(Alone, AtOnce);
        let moves = [(); 5].map(|()| decide(&mut retries, Aborted, &[]).0);
        assert_eq!(moves, [1, 2, 3, 4, 4].map(RetryAfterTakeover));
    }

    #[test]
    fn a_task_that_is_refused_itself_is_not_tried_again_without_the_others() {
        for (before, after) in [
            (Joins, Joins),
            (Leads, Joins),
            (KEEPS, Alone),
            (Alone, Alone),
        ] {
            let mut retries = Retries::new(before, AtOnce);
            retries.sharing.absolve_others();
            assert_eq!(
                (decide(&mut retries, Refused, &[]).0, retries.sharing),
                (Fail, after)
            );
        }
    }
}
