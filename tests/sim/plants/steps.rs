//! Planted bugs of the commit protocol. Each has a scenario in [`intents`](crate::intents), and a search over the seeds of
//! [`serializable`](crate::serializable) must find it too.
//!
//! `REDYNAMO_BUG=Name,Other` limits the search to the named bugs, and `REDYNAMO_COUNT=n` counts how many of n seeds show each.

use parking_lot::Mutex;
use redynamo::causality::Clock;
use redynamo::peer::{
    Action, CommandRequest, PartState, Request, Response, StepRequest, StepResponse, TermRequest,
};

use super::check_each;
use crate::number;
use crate::serializable::{Case, Keys, Shape, has_only_step_faults};

/// The most seeds that a search runs.
const SEEDS: usize = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    IntentNotStored,
    IntentNamesNoOtherParts,
    DeposalIgnored,
    TermNotConfirmed,
    GatherOmitsIntents,
    GatherOmitsFences,
    GatherOmitsRows,
    FenceNotStored,
    FenceOmitsIntents,
    FenceKeepsNothing,
    RejectedIsChosen,
    SilentRunnerMeansAbort,
    AbortIsApplied,
    WritersShareLocks,
    RepliesForgotten,
    AttemptNotSuperseded,
    AttemptUnderAnyTerm,
}

impl Bug {
    const ALL: [Bug; 17] = [
        Bug::IntentNotStored,
        Bug::IntentNamesNoOtherParts,
        Bug::DeposalIgnored,
        Bug::TermNotConfirmed,
        Bug::GatherOmitsIntents,
        Bug::GatherOmitsFences,
        Bug::GatherOmitsRows,
        Bug::FenceNotStored,
        Bug::FenceOmitsIntents,
        Bug::FenceKeepsNothing,
        Bug::RejectedIsChosen,
        Bug::SilentRunnerMeansAbort,
        Bug::AbortIsApplied,
        Bug::WritersShareLocks,
        Bug::RepliesForgotten,
        Bug::AttemptNotSuperseded,
        Bug::AttemptUnderAnyTerm,
    ];

    /// Returns whether the bug needs steps across coordinators, or a forwarding node that owns nothing.
    fn needs_many_nodes(self) -> bool {
        matches!(
            self,
            Bug::IntentNamesNoOtherParts
                | Bug::RejectedIsChosen
                | Bug::AbortIsApplied
                | Bug::WritersShareLocks
                | Bug::RepliesForgotten
        )
    }

    /// Returns whether so many seeds show the bug that the search is quick.
    fn is_common(self) -> bool {
        matches!(
            self,
            Bug::IntentNotStored
                | Bug::DeposalIgnored
                | Bug::FenceNotStored
                | Bug::AttemptUnderAnyTerm
        )
    }

    /// Changes a request, or answers it without sending it.
    pub fn on_request(self, request: &mut Request) -> Option<Response> {
        match (self, request) {
            (Bug::TermNotConfirmed, Request::Term(TermRequest::Claim(terms))) => {
                return Some(Response::Terms(terms.clone()));
            }
            (Bug::AttemptUnderAnyTerm, Request::Command(CommandRequest::Execute { step, .. })) => {
                step.attempt = None
            }
            (
                Bug::AttemptUnderAnyTerm,
                Request::Command(CommandRequest::Batch { commands, .. }),
            ) => commands.iter_mut().for_each(|it| it.step.attempt = None),
            (_, Request::Step(step)) => match (self, &mut **step) {
                (
                    Bug::IntentNotStored,
                    StepRequest::Accept { .. } | StepRequest::AcceptNumbered { .. },
                )
                | (Bug::FenceNotStored, StepRequest::Fence { .. })
                | (Bug::AttemptNotSuperseded, StepRequest::Supersede { .. }) => {
                    return Some(Response::Step(Box::new(StepResponse::Done)));
                }
                (
                    Bug::IntentNamesNoOtherParts,
                    StepRequest::Accept { intent } | StepRequest::AcceptNumbered { intent, .. },
                ) => intent.elsewhere.clear(),
                (Bug::FenceOmitsIntents, StepRequest::Fence { intents, .. }) => intents.clear(),
                (Bug::FenceKeepsNothing, StepRequest::Fence { fences, .. }) => {
                    fences
                        .iter_mut()
                        .for_each(|(_, fence)| fence.kept = Clock::new());
                }
                (Bug::AbortIsApplied, StepRequest::Conclude { committed, .. }) => *committed = true,
                (
                    Bug::WritersShareLocks,
                    StepRequest::Participate {
                        action: Action::LockAndReserve { shared, .. },
                        ..
                    },
                ) => *shared = true,
                _ => {}
            },
            _ => {}
        }
        None
    }

    pub fn on_response(self, response: &mut StepResponse) {
        match (self, response) {
            (Bug::DeposalIgnored, deposed @ StepResponse::Deposed { .. }) => {
                *deposed = StepResponse::Done
            }
            (Bug::GatherOmitsIntents, StepResponse::Gathered { gathered }) => {
                gathered.intents.clear()
            }
            (Bug::GatherOmitsFences, StepResponse::Gathered { gathered }) => {
                gathered.fences.clear()
            }
            (Bug::GatherOmitsRows, StepResponse::Gathered { gathered }) => gathered.digests.clear(),
            (
                Bug::RejectedIsChosen,
                StepResponse::Judged {
                    verdict: verdict @ PartState::Rejected,
                },
            ) => *verdict = PartState::Chosen,
            (Bug::SilentRunnerMeansAbort, StepResponse::Judged { verdict }) => {
                *verdict = PartState::Rejected
            }
            (Bug::RepliesForgotten, StepResponse::Recalled { committed, .. }) => *committed = None,
            _ => {}
        }
    }
}

/// Returns what the checkers find in a seed with the bug, provided that the seed passes without it.
fn shown_by(bug: Bug, seed: u64) -> Option<String> {
    let shape = if bug.needs_many_nodes() {
        Shape::Strict
    } else {
        Shape::ThreeNodes
    };
    let run = |bug| {
        let mut case = Case::new(shape, Keys::Anywhere, seed);
        case.bug = bug;
        case.run(&Mutex::default()).0
    };
    // Ignore the nodes' own assertions: the history checkers must detect the bug unaided.
    let mut violations = run(Some(bug)).into_iter();
    let violation = violations.find(|it| !it.starts_with("assertion failed"))?;
    let line = violation.lines().next()?.chars().take(100).collect();
    run(None).is_empty().then_some(line)
}

fn search(bug: Bug) -> Result<String, String> {
    let seeds = (0..).filter(|seed| has_only_step_faults(*seed));
    if let Some(count) = number("REDYNAMO_COUNT") {
        let shown = seeds
            .take(count as usize)
            .filter_map(|it| shown_by(bug, it));
        let shown = Vec::from_iter(shown);
        return Ok(format!("{} of {count}: {:?}", shown.len(), shown.first()));
    }
    let found = |(tried, seed)| {
        Some(format!(
            "try {tried}, seed {seed}: {}",
            shown_by(bug, seed)?
        ))
    };
    let found = (1..=SEEDS).zip(seeds).find_map(found);
    found.ok_or(format!("none of {SEEDS} seeds shows it"))
}

#[test]
#[ignore = "slow: searches for a seed"]
fn random_seeds_detect_the_common_bugs_of_the_commit_protocol() {
    check_each(&Bug::ALL, |bug| bug.is_common().then(|| search(bug)));
}

mod long {
    use super::{Bug, check_each, search};

    #[test]
    #[ignore = "long: hundreds of seeds"]
    fn random_seeds_detect_every_bug_of_the_commit_protocol() {
        check_each(&Bug::ALL, |bug| Some(search(bug)));
    }
}
