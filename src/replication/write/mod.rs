//! A write: evaluate under a term, commit here, tell the other seats, answer at W.
//!
//! ```text
//! settled ──────────────▶ evaluate ─▶ tell ─▶ W have it ─▶ reply
//! not ─▶ claim ─▶ hear ──────┘          │
//!                    ▲                  └─▶ deposed, or a conflict: see reconsider
//!                    └──────────────────────────┘
//! ```
//!
//! A strict command that changed nothing is answered only after the owners have confirmed the term and W of them have
//! what it found, which may come from an unacknowledged write. If they knew more, it is evaluated again.
//!
//! Right after the view has changed, a write that finds too few replicas waits for the next view, a quarter of
//! `peer-timeout-ms` at most. At other times it is refused at once.

pub(super) mod fan_out;
pub mod idempotency;
mod resolve;
pub(super) mod strict;
pub mod term;

use std::cell::Cell;
use std::fmt::Display;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use smallvec::SmallVec;
use tokio::time::{Duration, Instant, sleep, timeout_at};

use self::fan_out::{FanOutResult, Nodes, Telling, Under};
use self::term::GrantedTerm;
use super::load::Entered;
use super::pubsub::events::Noted;
use super::quorum::Need;
use super::read::Asking;
use super::route::Onwards;
use super::scripts::script;
use super::scripts::transaction;
use super::trace::{self, Step};
use super::{Coordinator, Finished, Started, Task};
use crate::base::id::{NodeId, Region, Term};
use crate::causality::Dot;
use crate::cluster::ClusterView;
use crate::cluster::view::{QuorumRole, Seat, Seats};
use crate::commands::{Answer, Call, CommandError};
use crate::metrics::{self, Acknowledged};
use crate::model::{Delta, Draft, Fault};
use crate::peer::Request;
use crate::replica::{Commit, Pinned};
use crate::resp::Reply;

/// For how many patiences a write is looked after of which the client knows nothing.
const GIVEN_UP_FOR: u32 = 10;
/// How often to look whether a command that waits may go on.
const PAUSE: Duration = Duration::from_millis(10);

/// A command that may change rows.
pub(super) type WriteCommand = fn(&Call, &mut Draft) -> Answer;

/// A write on its way.
pub(super) struct Writing {
    pub region: Region,
    pub task: Task,
    pub command: WriteCommand,
    pub need: Need,
    /// Until when it may take.
    pub deadline: Instant,
    /// Its client was told that the outcome is unknown.
    pub abandoned: bool,
    /// It was decided by what others know, too.
    pub heard: bool,
    /// It counts as under way.
    _entered: Entered,
    /// What it hears of a region that this node does not own stays.
    _pinned: Vec<Pinned>,
}

/// What was evaluated, committed here, and is being told.
pub(super) struct Attempt {
    pub reply: Reply,
    /// Under which it is told.
    pub term: Term,
    /// The last dot that it gave.
    pub last: Dot,
    /// It ended counters' runs, whose sums only its reply tells.
    pub took_sums: bool,
    pub telling: Telling,
}

impl Coordinator {
    pub(super) fn start_write(
        self: &Arc<Self>,
        view: &ClusterView,
        region: Region,
        task: Task,
        command: WriteCommand,
    ) -> Started {
        let again = task
            .errand
            .is_some_and(|errand| errand.again || self.errands.know(errand.number));
        if view.is_sole(region) && !again {
            return self.write_alone(region, &task, command);
        }
        let (seats, owners) = (view.seats(region), view.ring.owner_count(region));
        let need = self.quorums.write(&task, owners);
        let seated = self.has_seats(view, &seats, region, need);
        if let Err(why) = &seated
            && !self.is_view_fresh()
        {
            return Started::Done(self.too_few(why));
        }
        let entered = match self.load.admit(view, &task.args) {
            Ok(entered) => entered,
            Err(overloaded) => return Started::Done(overloaded),
        };
        let insists = if task.quorum.insists {
            self.patience * idempotency::PATIENCES
        } else {
            Duration::ZERO
        };
        let (deadline, _pinned) = (
            Instant::now() + insists.max(self.patience_for(&task.args)),
            self.pin(&[region]),
        );
        let (abandoned, heard, _entered) = (false, false, entered);
        let writing = Writing {
            region,
            task,
            command,
            need,
            deadline,
            abandoned,
            heard,
            _entered,
            _pinned,
        };
        let hears = again
            || need.strict
                && (self.has_unheard(region.partition) || self.has_siblings(region, &writing.task));
        let settled = self
            .settled_in(view, region)
            .filter(|_| seated.is_ok() && !hears && self.may_give_dots());
        let Some(term) = settled else {
            let this = self.clone();
            return Started::Later(Box::pin(
                async move { this.write_after_asking(writing).await },
            ));
        };
        let this = self.clone();
        match self.evaluate(&writing, &seats, term) {
            Ok((_, Some(attempt))) => {
                Started::Later(Box::pin(
                    async move { this.conclude(writing, attempt).await },
                ))
            }
            Ok((reply, None)) if need.strict => {
                Started::Later(Box::pin(
                    async move { this.confirm(writing, reply, term).await },
                ))
            }
            Ok((reply, None)) => Started::Done(self.finished(&writing, reply, None, [])),
            Err(error) => Started::Done(error.into_reply().into()),
        }
    }

    /// Whether enough replicas can be told, and this node may coordinate.
    fn has_seats(
        &self,
        view: &ClusterView,
        seats: &Seats,
        region: Region,
        need: Need,
    ) -> Result<(), String> {
        let live = |side| {
            seats
                .iter()
                .filter(|seat| seat.counts(side, need.strict))
                .count()
        };
        if need.strict && !view.owns_region(region) && (live(0) == 0 || !view.is_proxy(region)) {
            return Err("no owner of this key is reachable, and only owners count".into());
        }
        match need.is_met(seats.owners, live) {
            true if need.zones > 1 => {
                match need.lacks_zones(view, region, &view.takers(region, seats)) {
                    Some(zones) => Err(format!("replicas in {zones} reachable")),
                    None => Ok(()),
                }
            }
            true => Ok(()),
            false if live(0) < need.replicas => Err(format!(
                "{} of {} replicas reachable",
                live(0),
                need.replicas
            )),
            false => Err("too few of the nodes are reachable that are to own this key".into()),
        }
    }

    /// The only owner needs nobody.
    fn write_alone(&self, region: Region, task: &Task, command: WriteCommand) -> Started {
        let call = Call {
            spec: task.spec,
            args: &task.args,
        };
        let nobody = None::<fn(Delta, bool)>;
        let reported = |finished| match task.quorum.report {
            true => self.reported(finished, region, 1, [self.view.load().me]),
            false => finished,
        };
        let mut noted = Noted::default();
        let change = |draft: &mut Draft| {
            trace::note(Step::Locked);
            self.check_time(task)?;
            self.change(&call, command, draft, &mut noted)
        };
        match self
            .replica
            .update(region, self.env.now_ms(), change, nobody)
        {
            Ok((reply, None)) => {
                self.tell_of(region.db, noted);
                Started::Done(reported(reply.into()))
            }
            Ok((reply, Some(commit))) => {
                self.note_errand(idempotency::answered(task.errand, &reply).as_deref());
                trace::note(Step::Tells(0));
                self.tell_of(region.db, noted);
                let finished = reported(Finished {
                    reply,
                    wrote: Some((region, commit.last)),
                });
                Started::Committed(finished, commit.ticket)
            }
            Err(error) => {
                let error: CommandError = error;
                Started::Done(error.into_reply().into())
            }
        }
    }

    /// A coordinator that is not settled may lack what a quorum has: it claims a term, asks, and only then evaluates.
    pub(super) async fn write_after_asking(self: Arc<Self>, writing: Writing) -> Finished {
        self.await_dots(writing.deadline).await;
        if let Err(why) = self.await_seats(&writing).await {
            return self.too_few(why);
        }
        if script::is(writing.task.spec) || transaction::has_scripts(&writing.task) {
            self.await_settled(&writing).await;
        }
        if let Onwards::Elsewhere = self.onwards(writing.region, &writing.task) {
            // Somebody else took over, or came back, and nothing is written yet.
            return self.forward(writing.region, writing.task).await;
        }
        let term = match timeout_at(writing.deadline, self.take_over(&writing, None, &[])).await {
            Ok(Ok(term)) => term,
            Ok(Err(why)) => return self.too_few(why),
            Err(_) => return self.too_few("the other replicas took too long"),
        };
        match self.done_before(&writing).await {
            Ok(None) => {}
            Ok(Some(reply)) => return self.found(writing, reply).await,
            // Whoever sent it tries again until it is told, or gives up.
            Err(why) => return Finished::not_done(why),
        }
        let seats = self.view.load().seats(writing.region);
        match self.evaluate(&writing, &seats, term) {
            Ok((_, Some(attempt))) => self.conclude(writing, attempt).await,
            Ok((reply, None)) => self.found(writing, reply).await,
            Err(error) => error.into_reply().into(),
        }
    }

    /// Whether this node's actor is its own beyond doubt.
    pub(super) fn may_give_dots(&self) -> bool {
        self.replica.is_proven() && !self.replica.is_doubted()
    }

    /// A node that has just started, or doubts its actor, soon has one that may give dots, or sees another that coordinates:
    /// a command waits for that rather than fail.
    async fn await_dots(&self, deadline: Instant) {
        let latest = deadline.checked_sub(self.patience / 4).unwrap_or(deadline);
        while !self.may_give_dots() && Instant::now() < latest {
            sleep(PAUSE).await;
        }
    }

    /// Too few may be seen only because the view is a moment old: then the next one may show more, or another coordinator.
    async fn await_seats(&self, writing: &Writing) -> Result<(), String> {
        let Writing { region, need, .. } = *writing;
        loop {
            let view = self.view.load_full();
            let Err(why) = self.has_seats(&view, &view.seats(region), region, need) else {
                return Ok(());
            };
            if let Onwards::Elsewhere = self.onwards(region, &writing.task) {
                return Ok(());
            }
            if !self.is_view_fresh() || Instant::now() + self.patience / 2 >= writing.deadline {
                return Err(why);
            }
            sleep(PAUSE).await;
        }
    }

    /// Nobody knows beforehand which keys a script will look at: rather than of those that it names, it waits until all of the
    /// partition has been heard of. Where that does not come about it is run on what there is.
    async fn await_settled(self: &Arc<Self>, writing: &Writing) {
        let latest = writing
            .deadline
            .checked_sub(self.patience / 2)
            .unwrap_or(writing.deadline);
        if self.view.load().is_proxy(writing.region) {
            // It never is settled here: owners that are not ready have to be asked each time.
            let _ = timeout_at(latest, self.catch_up(&[writing.region], false)).await;
            return;
        }
        while !self.is_settled_in(writing.region) && Instant::now() < latest {
            sleep(PAUSE).await;
        }
    }

    fn too_few(&self, why: impl Display) -> Finished {
        metrics::WRITE_QUORUM_FAILURES.increment();
        Finished::not_done(why)
    }

    /// Holds a term later than `deposed`, and hears of the rows from those who granted it, and from `also`; answers the
    /// term. Where stand-ins count, whoever can be reached will do.
    pub(super) async fn take_over(
        self: &Arc<Self>,
        writing: &Writing,
        deposed: Option<Term>,
        also: &[NodeId],
    ) -> Result<Term, String> {
        if let Some(term) = deposed {
            self.adopt(writing.region.partition, term);
        }
        for tried in 0.. {
            match self.try_to_take_over(writing, also).await {
                Err(why) if Instant::now() + self.patience / 8 >= writing.deadline => {
                    return Err(why);
                }
                // Whoever is live may answer the next time.
                Err(_) => self.step_back(tried + 2).await,
                term => return term,
            }
        }
        Err("another node coordinates this key as well".into())
    }

    async fn try_to_take_over(
        self: &Arc<Self>,
        writing: &Writing,
        also: &[NodeId],
    ) -> Result<Term, String> {
        let (region, strict) = (writing.region, writing.need.strict);
        trace::note(Step::Claims(region.partition));
        let others = self.others_to_hear(region, self.quorums.write_of(region.db).into());
        let hold = self
            .hold(region, others, strict)
            .await
            .ok_or("another node coordinates this key as well")?;
        let asking = self.to_hear(&hold, others, writing, also);
        if strict && asking.candidates.len() < asking.others {
            return Err(format!(
                "{} of {} other replicas granted to coordinate",
                asking.candidates.len(),
                others
            ));
        }
        let rows = self.rows_of(region, &writing.task);
        let heard = self
            .hear_rows(region, &rows, &asking)
            .await
            .map_err(|fault| fault.to_string())?;
        if heard.len() >= asking.others {
            if strict
                && !self
                    .remove_deposed(region, &rows)
                    .await
                    .map_err(|fault| fault.to_string())?
            {
                return Err("too few of the other replicas tell who wrote what is there".into());
            }
            return Ok(hold.term);
        }
        // Others must be asked to grant it, next time.
        self.let_go(region.partition, hold.term);
        match strict {
            true => Err(format!(
                "{} of {} other replicas answered",
                heard.len(),
                asking.others
            )),
            false => Ok(hold.term),
        }
    }

    /// Whom to hear before a write is evaluated: those who granted the term; where stand-ins count, and owners are too few,
    /// those that sit.
    fn to_hear(
        &self,
        hold: &GrantedTerm,
        others: usize,
        writing: &Writing,
        also: &[NodeId],
    ) -> Asking {
        let mut candidates: Nodes = also.iter().copied().collect();
        let (view, region) = (self.view.load(), writing.region);
        let mut granted = self.live_of(region.partition, hold);
        granted.retain(|node| view.ring.owners_of(region).contains(node) && !also.contains(node));
        let mut others = also.len() + others.saturating_sub(also.len());
        candidates.extend(granted);
        if !writing.need.strict {
            let seats = view.seats(region);
            let sitting = seats
                .iter()
                .filter(|seat| seat.sides[0] != QuorumRole::Neither);
            let sitting = sitting.map(|seat| seat.node);
            let more: Nodes = sitting
                .filter(|node| *node != view.me && !candidates.contains(node))
                .collect();
            candidates.extend(more);
            others = others.min(candidates.len());
        }
        Asking {
            others,
            candidates,
            patience: self.patience / 2,
            repairs: false,
        }
    }

    /// Runs the command over a draft, commits it here and tells the other seats, in the order of changes.
    fn evaluate(
        &self,
        writing: &Writing,
        seats: &Seats,
        term: Term,
    ) -> Result<(Reply, Option<Attempt>), CommandError> {
        let call = Call {
            spec: writing.task.spec,
            args: &writing.task.args,
        };
        let under = Under {
            term: Some(term),
            stand_ins_look: !writing.need.strict,
            exact: self.is_exact(writing),
        };
        let (mut noted, said) = (Noted::default(), Cell::new(None));
        let tell = |delta, conditional| {
            let delta = Delta {
                answered: said.take(),
                ..delta
            };
            self.note_errand(delta.answered.as_deref());
            self.tell_as_seated(seats, delta, under, conditional)
        };
        let change = |draft: &mut Draft| {
            trace::note(Step::Locked);
            self.check_time(&writing.task)?;
            let answer = self.change(&call, writing.command, draft, &mut noted);
            trace::note(Step::Evaluated);
            said.set(
                answer
                    .as_ref()
                    .ok()
                    .and_then(|reply| idempotency::answered(writing.task.errand, reply)),
            );
            answer
        };
        let (reply, commit) =
            self.replica
                .update(writing.region, self.env.now_ms(), change, Some(tell))?;
        self.tell_of(writing.region.db, noted);
        Ok(self.attempted(writing.region, seats, term, reply, commit))
    }

    /// Refuses to begin what nobody waits for any more: whoever sent it was told that the outcome is unknown, and may have looked.
    fn check_time(&self, task: &Task) -> Result<(), CommandError> {
        match task.until_ms {
            Some(until_ms) if until_ms < self.env.uptime_ms() => {
                Err(Fault::Busy("UNAVAILABLE not done: it waited for too long".into()).into())
            }
            _ => Ok(()),
        }
    }

    /// What was evaluated, as an attempt.
    pub(super) fn attempted(
        &self,
        region: Region,
        seats: &Seats,
        term: Term,
        reply: Reply,
        commit: Option<Commit<Telling>>,
    ) -> (Reply, Option<Attempt>) {
        let Some(Commit {
            last,
            ticket,
            told: Some(mut telling),
            took_sums,
            ..
        }) = commit
        else {
            return (reply, None);
        };
        telling.commit_here(self, self.seat_here(seats), ticket);
        self.doubt_if_deposed(region, term, &mut telling);
        (
            reply.clone(),
            Some(Attempt {
                reply,
                term,
                last,
                took_sums,
                telling,
            }),
        )
    }

    /// To be asked after the commit: whoever was granted a later term here before that may have read without it.
    pub(super) fn doubt_if_deposed(&self, region: Region, term: Term, telling: &mut Telling) {
        let known = self.replica.term(region.partition);
        if known > term {
            telling.depose(known);
        }
    }

    /// Tells the other live owners of something that nobody waits for, and that needs no term.
    pub fn tell(&self, delta: Delta) {
        let peers = self.view.load().live_holders(delta.region);
        let request = Request::Apply {
            delta,
            term: None,
            conditional: false,
            exact: false,
        };
        peers
            .iter()
            .for_each(|peer| drop(self.env.call(*peer, &request)));
    }

    /// Tells the seats; a stand-in that coordinates keeps the hint itself.
    pub(super) fn tell_as_seated(
        &self,
        seats: &Seats,
        delta: Delta,
        under: Under,
        conditional: bool,
    ) -> Telling {
        if let Some(owner) = self.seat_here(seats).stands_in_for {
            // Without it, giving back the region delivers what it has.
            let _ = self.replica.keep_own(owner, &delta, self.env.now_ms());
        }
        self.tell_seats(seats, delta, under, conditional)
    }

    /// This node's seat.
    pub(super) fn seat_here(&self, seats: &[Seat]) -> Seat {
        let me = self.view.load().me;
        let none = Seat {
            node: me,
            stands_in_for: None,
            counted: false,
            sides: [QuorumRole::Neither; 2],
        };
        seats
            .iter()
            .copied()
            .find(|seat| seat.node == me)
            .unwrap_or(none)
    }

    /// Answers when enough replicas have the change. The others' acknowledgements are not waited for.
    pub(super) async fn conclude(
        self: Arc<Self>,
        writing: Writing,
        mut attempt: Attempt,
    ) -> Finished {
        let Need {
            replicas, strict, ..
        } = writing.need;
        for tried in 0.. {
            match attempt
                .telling
                .gather(&self, writing.need, writing.deadline)
                .await
            {
                FanOutResult::Enough => break,
                FanOutResult::Short => {
                    let have = attempt.telling.have(0, strict);
                    let lacks = writing.need.lacks_zones(
                        &self.view.load(),
                        writing.region,
                        attempt.telling.stored(),
                    );
                    let zones = lacks.map_or(String::new(), |zones| format!(", in {zones},"));
                    let why =
                        format!("{have} of {replicas} replicas{zones} acknowledged it in time");
                    return self.give_up(writing, attempt, why);
                }
                FanOutResult::Doubted => {
                    trace::note(Step::Reconsiders);
                    let again = self.reconsider(&writing, &mut attempt, tried);
                    match timeout_at(writing.deadline, again).await {
                        Ok(Ok(())) => {}
                        Ok(Err(why)) => return self.give_up(writing, attempt, why),
                        Err(_) => {
                            return self.give_up(
                                writing,
                                attempt,
                                "another node coordinates this key as well".into(),
                            );
                        }
                    }
                }
            }
        }
        let Attempt {
            reply,
            last,
            telling,
            ..
        } = attempt;
        let stored: SmallVec<[Seat; 4]> = telling.stored().iter().copied().collect();
        telling
            .waited_for()
            .for_each(|node| trace::note(Step::Leaves(node)));
        trace::note(Step::Enough(telling.have(0, strict)));
        metrics::write_waited(replicas, telling.took());
        self.note_acknowledged(&stored);
        self.tell_rest(telling);
        self.finished(&writing, reply, Some(last), stored)
    }

    fn note_acknowledged(&self, stored: &[Seat]) {
        let me = self.view.load().me;
        for Seat {
            node,
            stands_in_for,
            counted,
            ..
        } in stored
        {
            metrics::acknowledged(match (*node == me, stands_in_for, counted) {
                (_, _, false) => Acknowledged::Uncounted,
                (true, ..) => Acknowledged::Coordinator,
                (_, None, _) => Acknowledged::Owner,
                (_, Some(_), _) => Acknowledged::StandIn,
            });
        }
    }

    /// Answers that the outcome is unknown. What was written goes on being told, and is withdrawn if it turns out that
    /// another coordinator wrote beside it: it would look as if both had been done.
    fn give_up(self: Arc<Self>, writing: Writing, attempt: Attempt, why: String) -> Finished {
        if writing.abandoned {
            return Finished::unknown(why);
        }
        metrics::UNKNOWN_OUTCOMES.increment();
        if let Some(entered) = self.behind.enter(attempt.telling.delta().weight()) {
            let deadline = Instant::now() + self.patience * GIVEN_UP_FOR;
            let writing = Writing {
                deadline,
                abandoned: true,
                _entered: entered,
                ..writing
            };
            self.env.clone().spawn(Box::pin(async move {
                drop(Box::pin(self.conclude(writing, attempt)).await)
            }));
        }
        Finished::unknown(why)
    }

    fn finished(
        &self,
        writing: &Writing,
        reply: Reply,
        last: Option<Dot>,
        stored: impl IntoIterator<Item = Seat>,
    ) -> Finished {
        let Writing {
            region, task, need, ..
        } = writing;
        let finished = Finished {
            reply,
            wrote: last.map(|last| (*region, last)),
        };
        if !task.quorum.report {
            return finished;
        }
        let mut nodes: Nodes = stored.into_iter().map(|seat| seat.node).collect();
        if nodes.is_empty() {
            // It changed nothing: this node alone decided so.
            nodes.push(self.view.load().me);
        }
        self.reported(finished, *region, need.replicas, nodes)
    }

    /// A write that changed nothing was decided by what is here: under strict quorums only if no later coordinator was
    /// granted a term meanwhile, which those who would have granted it say.
    async fn confirm(self: Arc<Self>, writing: Writing, reply: Reply, term: Term) -> Finished {
        let others = self.others_to_hear(
            writing.region,
            self.quorums.write_of(writing.region.db).into(),
        );
        if self.still_holds(writing.region, term, others).await {
            return self.found(writing, reply).await;
        }
        self.write_after_asking(writing).await
    }

    /// Answers a write that changed nothing. What it found may be here only, since the outcome of what made it so was unknown:
    /// under strict quorums it is answered when as many have it as if it had been written now. Where those knew more than it
    /// was decided by, it is decided again: a disk that was set back looks well until somebody is asked.
    async fn found(self: Arc<Self>, mut writing: Writing, reply: Reply) -> Finished {
        let Writing { region, need, .. } = writing;
        if !need.strict {
            return self.finished(&writing, reply, None, []);
        }
        let before = self.known_of(region, &writing.task);
        if let Err(error) = self
            .replica
            .committer()
            .wait(self.replica.submitted(region))
            .await
        {
            return Finished::not_done(error);
        }
        // While owners change, enough of those that are to read it must have it as well.
        for side in [0, 1] {
            if let Err(finished) = self.find_on(side, region, need, &writing.task).await {
                return finished;
            }
        }
        // Once: what others write meanwhile changes it, too.
        if !std::mem::replace(&mut writing.heard, true)
            && self.known_of(region, &writing.task) != before
        {
            return self.decide_again(writing).await;
        }
        self.finished(&writing, reply, None, [])
    }

    fn decide_again(self: Arc<Self>, writing: Writing) -> BoxFuture<'static, Finished> {
        Box::pin(self.write_after_asking(writing))
    }

    /// What this node knows of a command's keys: their dots, and digests of their other rows.
    fn known_of(&self, region: Region, task: &Task) -> Vec<(Vec<Dot>, u128)> {
        let cells = self
            .rows_of(region, task)
            .into_iter()
            .map(|row| self.replica.cell(region, &row).unwrap_or_default());
        cells
            .map(|cell| {
                (
                    cell.dots().collect(),
                    cell.local().map_or(0, |local| local.digest()),
                )
            })
            .collect()
    }

    async fn find_on(
        self: &Arc<Self>,
        side: usize,
        region: Region,
        need: Need,
        task: &Task,
    ) -> Result<(), Finished> {
        let view = self.view.load_full();
        let seats = view.seats(region);
        let replicas = need.asked.min(seats.owners[side]);
        let counting = seats
            .iter()
            .filter(|seat| seat.counts(side, true))
            .map(|seat| seat.node);
        let (here, candidates): (Nodes, Nodes) = counting.partition(|node| *node == view.me);
        let (have, rows) = (here.len(), self.rows_of(region, task));
        let others = if rows.is_empty() {
            0
        } else {
            replicas.saturating_sub(have)
        };
        let asking = Asking {
            others,
            candidates,
            patience: self.patience / 2,
            repairs: true,
        };
        match self.hear_rows(region, &rows, &asking).await {
            Ok(heard) if heard.len() >= others => Ok(()),
            Ok(heard) => Err(self.too_few(format!(
                "{} of {replicas} replicas answered",
                have + heard.len()
            ))),
            Err(fault) => Err(Finished::not_done(fault)),
        }
    }
}
