//! Rule 7 (terms) on the production replica: coordinator takeover, and commands that two coordinators run concurrently.

use redynamo::base::id::{NodeId, Partition, Term};
use redynamo::base::rng::Rng;
use redynamo::model::{ConflictStatus, Draft, Fault};

use super::real::{Machine, REGION, Told, converge, refused, set};
use super::seeds::{Outcome, holds, is_caught};
use super::world::{below, other, take};

const PARTITION: Partition = REGION.partition;
/// The write quorum, with N = 3.
const W: usize = 2;

/// How a new coordinator learns of earlier acknowledged writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Takeover {
    /// Correct: the coordinator gets a term from itself and another owner, then reads from that owner. If deposed, it reruns the
    /// command.
    Terms,
    /// Also correct: like `Terms`, but a deposed coordinator keeps its write if there is no concurrent version.
    TermsUnlessItStands,
    /// Wrong: the new coordinator contacts no other owner.
    Never,
    /// Wrong: the coordinator reads from another owner only until its first full sync.
    Once,
    /// Wrong: the coordinator grants itself a term without another owner's vote.
    TermsOfItsOwn,
}

#[test]
fn sequential_writes_through_different_coordinators_create_no_siblings() {
    holds("takeover, terms", 300, |seed| hop(seed, Takeover::Terms));
    holds("takeover, terms unless it stands", 300, |seed| {
        hop(seed, Takeover::TermsUnlessItStands)
    });
}

#[test]
fn the_model_fails_with_incorrect_coordinator_takeovers() {
    is_caught("takeover, nothing is asked", 30, |seed| {
        hop(seed, Takeover::Never)
    });
    is_caught("takeover, asks until it has synced once", 60, |seed| {
        hop(seed, Takeover::Once)
    });
    is_caught("takeover, claims of itself only", 60, |seed| {
        hop(seed, Takeover::TermsOfItsOwn)
    });
}

/// Three replicas, each with the term that it believes it holds as coordinator.
struct Coordinators {
    machines: Vec<Machine>,
    terms: [Term; 3],
    synced: [bool; 3],
}

impl Coordinators {
    fn new() -> Coordinators {
        let first = Term {
            number: 1,
            node: NodeId(1),
        };
        let machines = Machine::some(3);
        machines.iter().for_each(|machine| {
            drop(
                machine
                    .replica
                    .terms()
                    .grant_terms(&[(PARTITION, first)])
                    .unwrap(),
            )
        });
        Coordinators {
            machines,
            terms: [first, Term::NONE, Term::NONE],
            synced: [true, false, false],
        }
    }

    /// Returns whether owner `at` accepts the term of coordinator `me`.
    fn acknowledges(&self, at: usize, me: usize) -> bool {
        let replica = &self.machines[at].replica;
        let deposed = replica.terms().latest(PARTITION) > self.terms[me];
        replica
            .terms()
            .adopt_term_if_newer(PARTITION, self.terms[me])
            .unwrap();
        !deposed
    }

    /// Obtains a new term from another owner, then reads the key from that owner.
    fn take_over(&mut self, rng: &mut Rng, me: usize, key: u8, alone: bool) -> Result<(), Fault> {
        let at = other(rng, me, 3);
        let known = self.machines[me]
            .replica
            .terms()
            .latest(PARTITION)
            .max(self.machines[at].replica.terms().latest(PARTITION));
        let claimed = known.next(NodeId(me as u64 + 1));
        let of: &[usize] = if alone { &[me] } else { &[me, at] };
        for owner in of {
            let (granted, _) = self.machines[*owner]
                .replica
                .terms()
                .grant_terms(&[(PARTITION, claimed)])?;
            assert_eq!(granted, [(PARTITION, claimed)]);
        }
        self.terms[me] = claimed;
        if alone {
            Ok(())
        } else {
            self.machines[me].hear(key, &self.machines[at])
        }
    }
}

impl Coordinators {
    /// Reads the key from another owner before SET NX runs, first claiming a term if terms are enabled.
    fn ask(&mut self, rng: &mut Rng, me: usize, rule: Conditions) -> Result<(), Fault> {
        if rule.terms {
            return self.take_over(rng, me, 0, false);
        }
        self.machines[me].hear(0, &self.machines[other(rng, me, 3)])
    }
}

fn hop(seed: u64, rule: Takeover) -> Outcome {
    let mut rng = Rng::new(seed);
    let mut all = Coordinators::new();
    let mut late: Vec<(usize, Told)> = Vec::new();
    let terms = matches!(
        rule,
        Takeover::Terms | Takeover::TermsUnlessItStands | Takeover::TermsOfItsOwn
    );
    for at in 0..12 {
        let me = below(&mut rng, 2);
        let value = at.to_string();
        if rule == Takeover::Once && !all.synced[me] {
            all.machines[me]
                .hear(0, &all.machines[other(&mut rng, me, 3)])
                .map_err(refused)?;
            if rng.chance(0.4) {
                (0..3)
                    .filter(|peer| *peer != me)
                    .try_for_each(|peer| all.machines[me].sync_from(&all.machines[peer]))
                    .map_err(refused)?;
                all.synced[me] = true;
            }
        }
        if terms && all.machines[me].replica.terms().latest(PARTITION) > all.terms[me] {
            all.take_over(&mut rng, me, 0, rule == Takeover::TermsOfItsOwn)
                .map_err(refused)?;
        }
        let mut told = all.machines[me].set(0, &value).map_err(refused)?;
        loop {
            let near = other(&mut rng, me, 3);
            all.machines[near].apply(&told).map_err(refused)?;
            late.push((3 - me - near, told.clone()));
            if !terms || all.acknowledges(near, me) {
                break;
            }
            all.take_over(&mut rng, me, 0, rule == Takeover::TermsOfItsOwn)
                .map_err(refused)?;
            let outcome = all.machines[me]
                .replica
                .outcome_of_write_attempt(REGION, &told.delta, 0)
                .map_err(refused)?;
            if rule != Takeover::TermsUnlessItStands || outcome != ConflictStatus::Stands {
                let again = all.machines[me]
                    .run_again(&told.delta, |draft| set(draft, 0, &value))
                    .map_err(refused)?;
                told = again.1.expect("a SET changes something");
            }
        }
        for _ in 0..below(&mut rng, 2) {
            if let Some((to, told)) = take(&mut rng, &mut late) {
                all.machines[to].apply(&told).map_err(refused)?;
            }
        }
        if late.len() > 3 {
            late.remove(0);
        }
    }
    if converge(&all.machines, 1)?.len() == 1 {
        Ok(())
    } else {
        Err("siblings of a sequential client")
    }
}

/// The safeguards against concurrent SET NX commands on different coordinators.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Conditions {
    /// Whether terms stop a deposed coordinator from acknowledging a write.
    terms: bool,
    /// Whether an owner that holds a version unseen by the command is excluded from the quorum.
    conflicts: bool,
    /// Deliberate bug: SET NX reports success if another command has already replaced its value.
    replaced_is_won: bool,
}

const RIGHT: Conditions = Conditions {
    terms: true,
    conflicts: true,
    replaced_is_won: false,
};

#[test]
fn at_most_one_concurrent_set_nx_succeeds() {
    holds("set nx", 600, |seed| set_nx(seed, RIGHT));
    // Terms or conflict detection alone suffice, provided that a retry first reads the acknowledged writes.
    holds("set nx, conflicts alone", 600, |seed| {
        set_nx(
            seed,
            Conditions {
                terms: false,
                ..RIGHT
            },
        )
    });
    holds("set nx, terms alone", 600, |seed| {
        set_nx(
            seed,
            Conditions {
                conflicts: false,
                ..RIGHT
            },
        )
    });
}

#[test]
fn the_model_detects_bugs_planted_in_set_nx() {
    let neither = Conditions {
        terms: false,
        conflicts: false,
        ..RIGHT
    };
    is_caught("set nx, neither terms nor conflicts", 100, |seed| {
        set_nx(seed, neither)
    });
    let won = Conditions {
        replaced_is_won: true,
        ..RIGHT
    };
    is_caught("set nx, replaced is won", 1_000, |seed| set_nx(seed, won));
}

/// A SET NX in progress.
#[derive(Default)]
struct Try {
    told: Option<Told>,
    to_tell: Vec<usize>,
    acks: usize,
    rounds: usize,
    /// Whether SET NX succeeded. `None` until the client has its reply.
    answer: Option<bool>,
}

fn set_nx(seed: u64, rule: Conditions) -> Outcome {
    let mut rng = Rng::new(seed);
    let mut all = Coordinators::new();
    let mut tries: [Try; 3] = Default::default();
    for _ in 0..80 {
        let me = below(&mut rng, 3);
        if rng.chance(0.04) {
            // Another client's plain SET.
            let told = all.machines[me].set(0, "over").map_err(refused)?;
            let at = other(&mut rng, me, 3);
            all.machines[at].apply(&told).map_err(refused)?;
            continue;
        }
        step(&mut rng, &mut all, &mut tries[me], me, rule).map_err(refused)?;
    }
    let won = tries.iter().filter(|one| one.answer == Some(true)).count();
    if won <= 1 {
        Ok(())
    } else {
        Err("several of them won")
    }
}

fn step(
    rng: &mut Rng,
    all: &mut Coordinators,
    one: &mut Try,
    me: usize,
    rule: Conditions,
) -> Result<(), Fault> {
    if one.answer.is_some() || one.rounds > 6 {
        return Ok(());
    }
    let Some(told) = &one.told else {
        if all.machines[me].replica.terms().latest(PARTITION) > all.terms[me]
            || all.terms[me] == Term::NONE
        {
            all.ask(rng, me, rule)?;
        }
        let attempt = all.machines[me].run(|draft| nx(draft, me))?;
        one.tell(me, attempt);
        return Ok(());
    };
    if let Some(to) = one.to_tell.pop() {
        if rng.chance(0.85) {
            let conflict = all.machines[to].apply(told)?.conflict && rule.conflicts;
            one.acks += usize::from((!rule.terms || all.acknowledges(to, me)) && !conflict);
        }
        return Ok(());
    }
    if one.acks >= W {
        one.answer = Some(true);
        return Ok(());
    }
    one.rounds += 1;
    all.ask(rng, me, rule)?;
    let outcome = all.machines[me]
        .replica
        .outcome_of_write_attempt(REGION, &told.delta, 0)?;
    match outcome {
        ConflictStatus::Replaced if rule.replaced_is_won => one.answer = Some(true),
        ConflictStatus::Stands => one.tell(me, (true, Some(told.clone()))),
        ConflictStatus::Replaced | ConflictStatus::Contested => {
            let again = all.machines[me].run_again(&told.delta, |draft| nx(draft, me))?;
            if let Some(withdrawal) = again.1.as_ref().filter(|_| !again.0) {
                (0..3)
                    .filter(|at| *at != me)
                    .try_for_each(|at| all.machines[at].apply(withdrawal).map(drop))?;
            }
            one.tell(me, again);
        }
    }
    Ok(())
}

impl Try {
    /// Queues the write for the other replicas, or records failure if SET NX wrote nothing.
    fn tell(&mut self, me: usize, (set, told): (bool, Option<Told>)) {
        if !set {
            self.answer = Some(false);
            return;
        }
        (self.told, self.acks) = (told, 1);
        self.to_tell = (0..3).filter(|at| *at != me).collect();
    }
}

fn nx(draft: &mut Draft, me: usize) -> Result<bool, Fault> {
    if draft.exists(&[0])? {
        return Ok(false);
    }
    set(draft, 0, &me.to_string())?;
    Ok(true)
}
