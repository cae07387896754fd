//! A model of rule 17 (intents), rule 18 (fences) and rule 19 (attempts), with the real parts, intents, fences and clocks.
//!
//! Two regions have three owners and one key each, so an owner's clock represents its rows. Writes, takeovers and replacements of
//! owners are tasks, which may stall at each [`delay`]. An oracle checks that replies, commit decisions, clocks and all possible
//! reads agree on the outcome of each step.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::future::{FutureExt, LocalBoxFuture};
use redynamo::base::id::{ActorId, Db, NodeId, Partition, Region, Term};
use redynamo::base::rng::Rng;
use redynamo::causality::{Clock, Dot};
use redynamo::model::intent::{Fence, Intent, IntentPart};

use self::Wrong::*;
use super::seeds::{Outcome, holds, is_caught};

/// Deliberate bugs. Each violates one clause of the commit protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wrong {
    DotIssuedAgain,
    IntentListsOnlyItsPart,
    StoredDespiteLaterTerm,
    ChosenByMinority,
    PendingOwnerIgnored,
    CommittedByOnePart,
    AppliedWhenStored,
    RemovedBeforeApplied,
    RemovedWhileOpen,
    UncertainKeepsTerm,

    TermNotGranted,
    FencesNotRead,
    IntentsNotRead,
    RowsNotRead,
    RowsReadFirst,
    IntentsReadFirst,
    ClockNotKept,
    FormerFenceNotKept,
    FoundPartsNotKept,
    RejectedPartsKept,
    NothingRejected,
    FenceOnMinority,
    FenceWithoutIntents,
    SecondFenceInTerm,
    KeysNotLocked,
    FencesNotCopied,
    IntentsNotCopied,
    RowsCopiedFirst,

    AttemptUnderAnyTerm,
    ReplyNotInIntent,
    AskedWithoutFence,
    MinorityAsked,
    ShortMemoryCounts,
    OpenIntentsIgnored,
}

#[test]
fn every_commit_has_one_outcome_and_no_command_is_applied_twice() {
    holds("steps", 5_000, |seed| run(seed, None));
}

#[test]
fn the_model_fails_with_incorrect_commit_protocols() {
    are_caught(&[
        DotIssuedAgain,
        IntentListsOnlyItsPart,
        StoredDespiteLaterTerm,
        ChosenByMinority,
        PendingOwnerIgnored,
        CommittedByOnePart,
        AppliedWhenStored,
        RemovedBeforeApplied,
        RemovedWhileOpen,
        UncertainKeepsTerm,
    ]);
}

#[test]
fn the_model_fails_with_incorrect_fencing_protocols() {
    are_caught(&[
        TermNotGranted,
        FencesNotRead,
        IntentsNotRead,
        RowsNotRead,
        RowsReadFirst,
        IntentsReadFirst,
        ClockNotKept,
        FormerFenceNotKept,
        FoundPartsNotKept,
        RejectedPartsKept,
        NothingRejected,
        FenceOnMinority,
        FenceWithoutIntents,
        SecondFenceInTerm,
        KeysNotLocked,
        FencesNotCopied,
        IntentsNotCopied,
        RowsCopiedFirst,
    ]);
}

#[test]
fn the_model_fails_with_incorrect_rules_for_resending_writes() {
    are_caught(&[
        AttemptUnderAnyTerm,
        ReplyNotInIntent,
        AskedWithoutFence,
        MinorityAsked,
        ShortMemoryCounts,
        OpenIntentsIgnored,
    ]);
}

fn are_caught(all: &[Wrong]) {
    for wrong in all {
        is_caught(&format!("steps, {wrong:?}"), 20_000, |seed| {
            run(seed, Some(*wrong))
        });
    }
}

const OWNERS: usize = 3;
/// The index of the node that is about to replace an owner.
const PENDING: usize = OWNERS;

/// The index of a region, and the index of one of its owners.
type Place = (usize, usize);

#[derive(Default)]
struct Owner {
    term: Option<Term>,
    fence: Option<Fence>,
    intents: BTreeMap<IntentPart, Intent>,
    clock: Clock,
    /// The client replies from the intents that this owner has applied.
    replies: BTreeSet<Bytes>,
    /// The logical time at which this node became an owner.
    since: u64,
    is_down: bool,
    reign: Reign,
}

/// A coordinator's in-memory state, which is lost when it takes over again or is replaced.
#[derive(Default)]
struct Reign {
    began: u64,
    /// The fence of this coordinator's term. `None` until the takeover completes.
    fence: Option<Fence>,
    is_locked: bool,
    chosen: BTreeSet<IntentPart>,
}

impl Owner {
    fn grant(&mut self, term: Term) -> Option<()> {
        (self.term <= Some(term)).then(|| self.term = Some(term))
    }

    fn merge(&mut self, fence: Option<Fence>, intents: BTreeMap<IntentPart, Intent>) {
        self.fence = self
            .fence
            .take()
            .into_iter()
            .chain(fence)
            .max_by_key(|it| it.term);
        self.intents.extend(intents);
    }

    fn serving_term(&self) -> Option<Term> {
        Some(self.reign.fence.as_ref()?.term)
    }
}

/// A forwarded write. Its reply also identifies its command.
struct Attempt {
    reply: Bytes,
    to: Place,
    term: Term,
}

/// The oracle's record of one step (an atomic commit).
struct Step {
    parts: Vec<IntentPart>,
    reply: Bytes,
    committed: Cell<Option<bool>>,
}

struct World {
    wrong: Option<Wrong>,
    rng: RefCell<Rng>,
    time: Cell<u64>,
    owners: [[RefCell<Owner>; OWNERS + 1]; 2],
    /// For each region, the owner that is being replaced.
    leaving: [Cell<Option<usize>>; 2],
    /// Forwarded writes that have been sent but not yet spawned as tasks.
    attempts: RefCell<Vec<Attempt>>,
    steps: RefCell<Vec<Step>>,
    /// For each part of a step, whether the completed takeovers have rejected it.
    rejected: RefCell<BTreeMap<IntentPart, bool>>,
    outcome: Cell<Outcome>,
}

fn run(seed: u64, wrong: Option<Wrong>) -> Outcome {
    let world = World {
        wrong,
        rng: Rng::new(seed).into(),
        time: Cell::new(0),
        owners: Default::default(),
        leaving: Default::default(),
        attempts: RefCell::default(),
        steps: RefCell::default(),
        rejected: RefCell::default(),
        outcome: Cell::new(Ok(())),
    };
    let mut tasks: Vec<LocalBoxFuture<Option<()>>> = Vec::new();
    let mut context = Context::from_waker(Waker::noop());
    for _ in 0..400 {
        let at = (world.below(2), world.below(OWNERS));
        let mut task = match world.below(24) {
            0 | 1 => world.take_over(at).boxed_local(),
            2..=6 => world.forward(at.0).boxed_local(),
            7..=13 => world.conclude(at).boxed_local(),
            14 => world.replace(at).boxed_local(),
            15 => world.sync(at).boxed_local(),
            _ if tasks.is_empty() => continue,
            _ => tasks.swap_remove(world.below(tasks.len())),
        };
        // Usually resume the task immediately; otherwise few tasks would succeed.
        while task.poll_unpin(&mut context).is_pending() {
            if world.below(5) == 0 {
                tasks.push(task);
                break;
            }
        }
        let sent = world.attempts.take().into_iter();
        tasks.extend(sent.map(|attempt| world.write(attempt).boxed_local()));
        world.read_everywhere();
        world.outcome.get()?;
    }
    Ok(())
}

/// Lets other tasks run.
async fn delay() {
    let mut is_over = false;
    poll_fn(|_| {
        if std::mem::replace(&mut is_over, true) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

fn require(is_so: bool) -> Option<()> {
    is_so.then_some(())
}

fn region_of(part: &IntentPart) -> usize {
    part.region.partition.0.into()
}

fn owners_of(region: usize) -> impl Iterator<Item = Place> {
    (0..OWNERS).map(move |at| (region, at))
}

impl World {
    fn is(&self, wrong: Wrong) -> bool {
        self.wrong == Some(wrong)
    }

    fn below(&self, bound: usize) -> usize {
        self.rng.borrow_mut().below(bound as u64) as usize
    }

    /// Returns a strictly increasing logical time.
    fn now(&self) -> u64 {
        self.time.set(self.time.get() + 1);
        self.time.get()
    }

    fn owner(&self, (region, at): Place) -> RefMut<'_, Owner> {
        self.owners[region][at].borrow_mut()
    }

    /// An owner, unless it is down or was replaced after `time`.
    fn owner_since(&self, at: Place, time: u64) -> Option<RefMut<'_, Owner>> {
        Some(self.owner(at)).filter(|it| !it.is_down && it.since < time)
    }

    /// Returns an owner, unless it has lost its in-memory state since `time`.
    fn reigning_since(&self, at: Place, time: u64) -> Option<RefMut<'_, Owner>> {
        self.owner_since(at, time)
            .filter(|it| it.reign.began <= time)
    }

    /// Picks a random owner that considers itself the coordinator, and returns it with its term.
    fn coordinator(&self, region: usize) -> Option<(Place, Term)> {
        let serving = owners_of(region).filter_map(|at| Some((at, self.owner(at).serving_term()?)));
        self.rng
            .borrow_mut()
            .pick(&Vec::from_iter(serving))
            .copied()
    }

    fn peer_of(&self, (region, me): Place) -> Place {
        (region, (me + 1 + self.below(OWNERS - 1)) % OWNERS)
    }

    /// Sends a request to one peer, which forms a majority with `me`. Also sends it to the pending owner if that replaces either
    /// of the two.
    fn on_majority(&self, me: Place, request: impl Fn(&mut Owner) -> Option<()>) -> Option<Place> {
        let peer = self.peer_of(me);
        request(&mut *self.owner_since(peer, self.now())?)?;
        if [Some(me.1), Some(peer.1)].contains(&self.leaving[me.0].get())
            && !self.is(PendingOwnerIgnored)
        {
            request(&mut self.owner((me.0, PENDING)))?;
        }
        // The answer may be lost.
        (self.below(10) > 0).then_some(peer)
    }

    /// The term of a coordinator whose key is not locked.
    fn unlocked(&self, at: Place) -> Option<Term> {
        let owner = self.owner(at);
        let fence = owner.reign.fence.as_ref()?;
        let locks = |part: &IntentPart| {
            part.term == fence.term || !(fence.rejects(part) || self.is(KeysNotLocked))
        };
        (!owner.reign.is_locked && !owner.intents.keys().any(locks)).then_some(fence.term)
    }

    /// Anti-entropy, which moves only rows.
    async fn sync(&self, me: Place) -> Option<()> {
        let (began, rows) = (self.now(), self.owner(self.peer_of(me)).clock.clone());
        delay().await;
        self.owner_since(me, began)?.clock.join(&rows);
        Some(())
    }
}

/// Models the commit protocol: see rule 17 (intents).
impl World {
    async fn write(&self, Attempt { reply, to, term }: Attempt) -> Option<()> {
        require(self.unlocked(to)? == term || self.is(AttemptUnderAnyTerm))?;
        let other = self.coordinator(1 - to.0).map(|(at, _)| at);
        let places = [Some(to), other.filter(|_| self.below(3) > 0)]
            .into_iter()
            .flatten();
        let (places, parts): (Vec<_>, Vec<_>) =
            places.filter_map(|at| Some((at, self.lock(at)?))).unzip();
        let began = self.now();
        self.steps.borrow_mut().push(Step {
            parts: parts.clone(),
            reply: reply.clone(),
            committed: Cell::new(None),
        });
        for (at, id) in places.into_iter().zip(parts.clone()) {
            let mut intent = Intent {
                id,
                further: Vec::new(),
                elsewhere: parts.clone(),
                replies: reply.clone(),
                pieces: Vec::new(),
            };
            intent
                .elsewhere
                .retain(|it| *it != id && !self.is(IntentListsOnlyItsPart));
            if self.is(ReplyNotInIntent) {
                intent.replies.clear();
            }
            let is_chosen = self.propose(at, began, &intent).await.is_some();
            let mut owner = self.reigning_since(at, began)?;
            owner.reign.is_locked = false;
            if is_chosen {
                owner.reign.chosen.insert(id);
            } else if self.is(UncertainKeepsTerm) {
                owner.intents.remove(&id);
            } else {
                owner.reign.fence = None;
            }
            require(is_chosen)?;
        }
        self.observe_part(&parts[0], true);
        Some(())
    }

    fn lock(&self, at: Place) -> Option<IntentPart> {
        let (term, actor) = (self.unlocked(at)?, ActorId(at.1 as u64));
        let mut owner = self.owner(at);
        owner.reign.is_locked = true;
        let counter = if self.is(DotIssuedAgain) {
            owner.clock.highest_counter(actor) + 1
        } else {
            self.now()
        };
        let region = Region {
            db: Db(0),
            partition: Partition(at.0 as u16),
        };
        Some(IntentPart {
            region,
            term,
            dot: Dot::new(actor, counter),
        })
    }

    async fn propose(&self, me: Place, began: u64, intent: &Intent) -> Option<()> {
        let store = |owner: &mut Owner| {
            require(owner.grant(intent.id.term).is_some() || self.is(StoredDespiteLaterTerm))?;
            owner.intents.insert(intent.id, intent.clone());
            if self.is(AppliedWhenStored) {
                owner.clock.add(intent.id.dot);
            }
            Some(())
        };
        delay().await;
        store(&mut *self.reigning_since(me, began)?)?;
        delay().await;
        require(self.on_majority(me, store).is_some() || self.is(ChosenByMinority))
    }

    /// Returns whether a part of a step is chosen or rejected, or `None` if the coordinator does not know.
    fn judge(&self, part: &IntentPart) -> Option<bool> {
        let (at, term) = self.coordinator(region_of(part))?;
        let reign = &self.owner(at).reign;
        if part.term < term {
            Some(!reign.fence.as_ref()?.rejects(part) || self.is(NothingRejected))
        } else {
            reign.chosen.contains(part).then_some(true)
        }
    }

    fn has_committed(&self, intent: &Intent) -> Option<bool> {
        let verdicts: Vec<_> = intent
            .parts_needing_majority()
            .iter()
            .map(|part| self.judge(part))
            .collect();
        let committed = !verdicts.contains(&Some(false));
        let is_hasty = self.is(CommittedByOnePart) && verdicts.contains(&Some(true));
        require(!committed || !verdicts.contains(&None) || is_hasty)?;
        self.observe_part(&intent.id, committed);
        Some(committed)
    }

    /// An owner applies or discards those of its intents whose outcome it can find.
    async fn conclude(&self, me: Place) -> Option<()> {
        let (began, intents) = (self.now(), self.owner(me).intents.clone());
        for (id, intent) in intents {
            match self.has_committed(&intent) {
                Some(true) => {
                    if self.is(RemovedBeforeApplied) {
                        self.owner(me).intents.remove(&id);
                    }
                    delay().await;
                    self.owner_since(me, began)?.clock.add(id.dot);
                    self.owner(me).replies.insert(intent.replies);
                }
                None if !self.is(RemovedWhileOpen) => continue,
                _ => {}
            }
            self.owner(me).intents.remove(&id);
        }
        Some(())
    }
}

/// Models coordinator takeover: see rule 18 (fences).
impl World {
    async fn take_over(&self, me: Place) -> Option<()> {
        let (began, node) = (self.now(), NodeId(me.1 as u64 + 1));
        let heard = self.owner(self.peer_of(me)).term;
        let mut term = self
            .owner_since(me, began)?
            .term
            .max(heard)
            .unwrap_or(Term::NONE);
        if !(term.node == node && self.is(SecondFenceInTerm)) {
            term = term.next(node);
        }
        self.owner(me).grant(term)?;
        self.owner(me).reign = Reign {
            began,
            ..Reign::default()
        };
        delay().await;
        let peer = self.on_majority(me, |owner| {
            require(self.is(TermNotGranted) || owner.grant(term).is_some())
        })?;
        let rows = self
            .copy(peer, me, [FencesNotRead, IntentsNotRead, RowsReadFirst])
            .await?;
        if !self.is(RowsNotRead) {
            self.owner(me).clock.join(&rows);
        }
        let (fence, intents) = self.decide(&*self.reigning_since(me, began)?, term);
        let store = |owner: &mut Owner| {
            owner.grant(term)?;
            owner.merge(Some(fence.clone()), intents.clone());
            Some(())
        };
        store(&mut self.owner(me))?;
        delay().await;
        require(self.on_majority(me, store).is_some() || self.is(FenceOnMinority))?;
        self.reigning_since(me, began)?.reign.fence = Some(fence.clone());
        self.observe_fence(me.0, &fence);
        Some(())
    }

    /// Copies a peer's fence and intents, and returns its rows.
    async fn copy(&self, from: Place, to: Place, wrongs: [Wrong; 3]) -> Option<Clock> {
        let [no_fence, no_intents, rows_first] = wrongs.map(|it| self.is(it));
        let began = self.now();
        let peer = || self.owner_since(from, began);
        let early_rows = peer()?.clock.clone();
        let (mut fence, mut intents) = peer().map(|it| (it.fence.clone(), it.intents.clone()))?;
        delay().await;
        if self.is(IntentsReadFirst) {
            fence = peer()?.fence.clone();
        } else {
            intents = peer()?.intents.clone();
        }
        fence.take_if(|_| no_fence);
        intents.retain(|_, _| !no_intents);
        self.owner_since(to, began)?.merge(fence, intents);
        delay().await;
        let rows = peer()?.clock.clone();
        Some(if rows_first { early_rows } else { rows })
    }

    /// A new fence, and the intents that are stored with it.
    fn decide(&self, owner: &Owner, term: Term) -> (Fence, BTreeMap<IntentPart, Intent>) {
        let (mut kept, mut intents) = (Clock::new(), owner.intents.clone());
        if !self.is(ClockNotKept) {
            kept.join(&owner.clock);
        }
        if let Some(former) = &owner.fence {
            intents.retain(|part, _| !former.rejects(part) || self.is(RejectedPartsKept));
            if !self.is(FormerFenceNotKept) {
                kept.join(&former.kept);
            }
        }
        for part in intents.keys().filter(|_| !self.is(FoundPartsNotKept)) {
            kept.add(part.dot);
        }
        intents.retain(|_, _| !self.is(FenceWithoutIntents));
        (Fence { term, kept }, intents)
    }

    /// Replaces an owner with an empty node. The old owner either has lost its disk or serves until the copy completes.
    async fn replace(&self, old: Place) -> Option<()> {
        let (leaving, new) = (&self.leaving[old.0], (old.0, PENDING));
        require(leaving.get().is_none())?;
        leaving.set(Some(old.1));
        if self.below(3) > 0 {
            *self.owner(old) = Owner {
                is_down: true,
                ..Owner::default()
            };
        }
        for from in owners_of(old.0).filter(|at| !self.owner(*at).is_down) {
            let term = self.owner(from).term;
            self.owner(new).grant(term.unwrap_or(Term::NONE));
            let rows = self
                .copy(
                    from,
                    new,
                    [FencesNotCopied, IntentsNotCopied, RowsCopiedFirst],
                )
                .await?;
            self.owner(new).clock.join(&rows);
        }
        *self.owner(old) = Owner {
            since: self.now(),
            ..std::mem::take(&mut *self.owner(new))
        };
        leaving.set(None);
        Some(())
    }
}

/// Models the resending of forwarded writes: see rule 19 (attempts).
impl World {
    /// Forwards a write. If the reply is lost, resends the write only when it has certainly not committed.
    async fn forward(&self, region: usize) -> Option<()> {
        let reply = Bytes::from(self.now().to_string());
        loop {
            let (sent, (to, term)) = (self.now(), self.coordinator(region)?);
            self.attempts.borrow_mut().push(Attempt {
                reply: reply.clone(),
                to,
                term,
            });
            // Two thirds of the replies arrive, so no retry is needed.
            require(self.below(3) == 0)?;
            for _ in 0..10 {
                delay().await;
            }
            if self.coordinator(region)?.1 <= term && !self.is(AskedWithoutFence) {
                self.take_over(to).await?;
            }
            let first = (region, self.below(OWNERS));
            let majority = [first, self.peer_of(first)];
            for at in &majority[usize::from(self.is(MinorityAsked))..] {
                delay().await;
                require(!self.recalls(*at, &reply, sent)?)?;
            }
        }
    }

    /// Whether an owner knows of a committed step with this reply; `None` if it cannot say.
    fn recalls(&self, at: Place, reply: &Bytes, sent: u64) -> Option<bool> {
        let since = if self.is(ShortMemoryCounts) {
            self.now()
        } else {
            sent
        };
        let mut is_done = self.owner_since(at, since)?.replies.contains(reply);
        let intents = self.owner(at).intents.clone();
        for intent in intents.values().filter(|it| it.replies == reply) {
            is_done |= !self.is(OpenIntentsIgnored) && self.has_committed(intent)?;
        }
        Some(is_done)
    }
}

/// The oracle, which checks that all observations of a step agree on its outcome.
impl World {
    fn observe(&self, step: &Step, committed: bool) {
        let is_done = |it: &&Step| it.reply == step.reply && it.committed.get() == Some(true);
        let fault = match (step.committed.replace(Some(committed)), committed) {
            (Some(true), false) => "a committed step is lost",
            (Some(false), true) => "a step returns after it was missed",
            (None, true) if self.steps.borrow().iter().filter(is_done).count() > 1 => {
                "a command is done twice"
            }
            _ => return,
        };
        self.outcome.set(Err(fault));
    }

    fn observe_part(&self, part: &IntentPart, committed: bool) {
        let steps = self.steps.borrow();
        self.observe(
            steps.iter().rfind(|it| it.parts.contains(part)).unwrap(),
            committed,
        );
    }

    fn observe_fence(&self, region: usize, fence: &Fence) {
        let steps = self.steps.borrow();
        let parts = steps.iter().flat_map(|step| &step.parts);
        for part in parts.filter(|it| region_of(it) == region && it.term < fence.term) {
            let rejects = fence.rejects(part);
            if self.rejected.borrow_mut().insert(*part, rejects) == Some(!rejects) {
                self.outcome.set(Err("two fences disagree"));
            }
        }
    }

    /// Reads at each coordinator whose key is not locked and whose term a majority would confirm.
    fn read_everywhere(&self) {
        for me in (0..2).flat_map(owners_of) {
            let Some(term) = self.unlocked(me) else {
                continue;
            };
            let confirms = |at: &Place| {
                self.owner_since(*at, u64::MAX)
                    .is_some_and(|it| it.term <= Some(term))
            };
            if !confirms(&me) || owners_of(me.0).filter(confirms).count() <= OWNERS / 2 {
                continue;
            }
            for step in self.steps.borrow().iter() {
                if let Some(part) = step.parts.iter().find(|it| region_of(it) == me.0) {
                    self.observe(step, self.owner(me).clock.contains(part.dot));
                }
            }
        }
    }
}
