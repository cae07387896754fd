//! What this node answers its peers.
//!
//! A request takes effect before [`Node::answer`] returns, in the order in which requests arrive; only what must wait for
//! the disk or for others is left to the future it returns.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, ready};
use tokio::time::Instant;

use super::Node;
use super::backup::read_frame;
use crate::base::id::{Db, NodeId, Partition, Region, Term};
use crate::base::kind::Kind;
use crate::causality::Clock;
use crate::commands::acl::UserRecord;
use crate::commands::core::session::Quorum;
use crate::commands::dynamo::operate::names_backup;
use crate::env::blocking;
use crate::metrics;
use crate::model::{Delta, Fault};
use crate::peer::{FeedStep, IdempotencyId, Request, Response};
use crate::replica::{Applied, Described, LeafHashes, rows_said};
use crate::replication::multi_key::element_export;
use crate::replication::repair::throttle::{Work, to_read};
use crate::replication::trace::{Trace, fold};
use crate::replication::{Started, Task};
use crate::storage::Ticket;
use crate::storage::backup::FramePosition;

/// A delta with this many rows takes tens of milliseconds, and is applied in a separate task.
const MANY_ROWS: usize = 10_000;

/// What will be answered.
pub(super) type Answer = BoxFuture<'static, Response>;

impl Node {
    /// Does what `from` asks, and answers.
    pub fn answer(self: &Arc<Self>, from: NodeId, request: Request) -> Answer {
        if !concerns_no_rows(&request)
            && let Err(fault) = self.replica().intake().check_sound()
        {
            // Memory may differ from the store, so the peer should ask other replicas.
            return now(refused(fault));
        }
        if self
            .coordinator
            .scripts
            .running
            .holding_one_of(|region| wants_rows_of(&request, region))
            .is_some()
        {
            // Waiting for the script would block a thread; a peer that takes no answer for a loss
            // asks others.
            return now(Response::Refused("a script holds these rows".into()));
        }
        if !self.coordinator.view.load().nodes.contains_key(&from)
            && self.members.was_removed(from)
            && let Some(answer) = self.answer_removed(&request)
        {
            return now(answer);
        }
        match request {
            Request::Ping {
                digest,
                health,
                sees_you,
                outlook,
            } => {
                self.liveness
                    .detector()
                    .asked(from, self.liveness.now(), health, sees_you);
                let tells = outlook.is_some();
                self.gossip.note_outlook(from, outlook, &digest);
                if self
                    .coordinator
                    .view
                    .load()
                    .nodes
                    .get(&from)
                    .is_some_and(|standing| !standing.live)
                {
                    // As long as only one of two takes the other for live, both may coordinate.
                    self.env.spawn(Box::pin(self.gossip.clone().ping(from)));
                }
                self.members.refresh(false);
                now(self.pong(tells))
            }
            Request::Members(theirs) => {
                self.members.learn(&theirs);
                let mut members = self.members.membership();
                // The peer may be about to admit a new node.
                self.layout.found(&mut members);
                now(Response::Members(members))
            }
            Request::FailoverLog(about) => now(Response::Reply {
                reply: self.coordinator.failover_logs.apply(from, about),
                wrote: None,
            }),
            Request::Users { records, digest } => self.exchange_users(&records, digest),
            Request::Feed { number, step } => self.feed(number, step),
            Request::IdempotencyId(number) => {
                now(self.coordinator.idempotent_writes.recall(number))
            }
            Request::Execute { until_ms, .. } | Request::Clear { until_ms, .. }
                if self.is_too_late(until_ms) =>
            {
                now(Response::Refused(
                    "it came when nobody waited for it any more".into(),
                ))
            }
            Request::Execute {
                hops,
                db,
                quorum,
                args,
                idempotency_id,
                until_ms,
            } => {
                let answer =
                    self.execute(from, (db, args), quorum, (hops, idempotency_id, until_ms));
                self.answer_late(answer)
            }
            Request::Apply {
                delta,
                term,
                conditional,
                exact,
            } => self.apply(from, (delta, exact), term, conditional),
            Request::Keep {
                owner,
                delta,
                conditional,
            } => self.keep_hint(from, owner, delta, conditional),
            Request::Written { region, dots } => {
                let terms = self.coordinator.written_under(region, &dots);
                now(terms.map_or_else(|| Response::Refused("forgotten".into()), Response::Terms))
            }
            Request::Claim(claims) => self.grant(&claims),
            Request::Row { region, row, dots } => {
                if !self.replica().knows(region) {
                    now(stranger(region))
                } else if self.replica().identity().is_amnesiac() {
                    // The peer would take the rows that this node has lost for never written.
                    now(Response::NonVoting)
                } else {
                    match self.replica().answer(region, &row, &dots) {
                        // The peer may count this node among those that have it.
                        Ok(answer) => {
                            self.stored(self.replica().submitted(region), Response::Row(answer))
                        }
                        Err(fault) => now(refused(fault)),
                    }
                }
            }
            Request::Roots(partitions) => {
                let all = partitions
                    .iter()
                    .flat_map(|p| self.replica().digests(self.options.databases, *p));
                now(Response::Roots {
                    regions: all.collect(),
                    votes: self.health().votes,
                })
            }
            Request::Snapshot(region) => self.snapshot(region),
            Request::Leaves { region, branches } => {
                let leaves = branches
                    .iter()
                    .flat_map(|branch| self.replica().leaves(region, usize::from(*branch)));
                now(Response::Leaves(leaves.collect()))
            }
            Request::Compare {
                region,
                key_ranges,
                catch_up,
                names_end,
            } => self.key_ranges(region, key_ranges, Work::of(catch_up), names_end),
            Request::Held {
                region,
                leaves,
                from,
                due,
            } => self.held_of(region, leaves, from, due),
            Request::LeafRows {
                region,
                leaves,
                from,
                catch_up,
            } => self.leaf_rows(region, leaves, from, Work::of(catch_up)),
            Request::Backup {
                name,
                number,
                place,
            } => self.frame_of_backup(name, number, place),
            Request::Incarnation(region) => {
                now(Response::Number(self.replica().incarnation(region)))
            }
            Request::Scan {
                region,
                from,
                count,
                of,
            } => self.scan(region, from, count, of),
            Request::Tally(regions) => {
                let coordinator = self.coordinator.clone();
                async move {
                    coordinator
                        .tally_here(&regions)
                        .await
                        .map_or_else(Response::Refused, Response::Tally)
                }
                .boxed()
            }
            Request::Clear { regions, .. } => {
                let coordinator = self.coordinator.clone();
                async move {
                    coordinator
                        .clear_here(&regions)
                        .await
                        .map_or_else(Response::Refused, |()| Response::Done)
                }
                .boxed()
            }
            Request::Has {
                region,
                dot,
                synced,
            } => {
                let coordinator = self.coordinator.clone();
                async move {
                    let limit = tokio::time::Instant::now() + coordinator.timeout;
                    let replica = &coordinator.replica;
                    let has = replica.has(region, dot)
                        && replica
                            .committer()
                            .wait(replica.submitted(region))
                            .await
                            .is_ok()
                        && (!synced || coordinator.synced(limit).await);
                    if has {
                        Response::Done
                    } else {
                        Response::Refused("not here".into())
                    }
                }
                .boxed()
            }
            Request::Publish(news) => now(Response::Number(self.coordinator.hear(&news) as u64)),
            Request::Describe => now(Response::Reply {
                reply: self.description(),
                wrote: None,
            }),
            Request::Listening(asked) => now(Response::Reply {
                reply: self.coordinator.listening_here(&asked),
                wrote: None,
            }),
            Request::Scripts(notice) => now(Response::Reply {
                reply: self.coordinator.heed(&notice),
                wrote: None,
            }),
            Request::Await(awaited) => {
                let turn = self
                    .coordinator
                    .waiters
                    .queues()
                    .enter((from, awaited.waiter), awaited);
                let lost = || Response::Refused("the place is lost".into());
                async move { turn.await.map_or_else(|_| lost(), Response::Number) }.boxed()
            }
            Request::Leave(waiter) => {
                self.coordinator.waiters.queues().leave((from, waiter));
                now(Response::Done)
            }
            Request::Part(number) => {
                let coordinator = self.coordinator.clone();
                async move { coordinator.long_replies.next_part(number).await }.boxed()
            }
            Request::Enough(number) => {
                self.coordinator.long_replies.forget(number);
                now(Response::Done)
            }
            Request::Probe { node, life } => {
                now(Response::Heard(self.gossip.heard_ago(node, life)))
            }
            Request::Pull(region) => self.handoff.clone().pull(from, region).boxed(),
        }
    }

    /// Whether a request may take long before it takes effect: what comes after it, pings among them, must not wait for it.
    /// A script is one, or has to wait for one; a change of very many rows is another.
    pub fn may_take_long(&self, request: &Request) -> bool {
        match request {
            Request::Execute { args, .. } if element_export::may_run_scripts(args) => true,
            Request::Apply { delta, .. } | Request::Keep { delta, .. }
                if delta.rows.len() >= MANY_ROWS =>
            {
                true
            }
            // Stays in order: the request that leaves the queue must not overtake the one that
            // enters it.
            Request::Await(_) => false,
            request => !concerns_no_rows(request) && self.coordinator.scripts.running.any_holds(),
        }
    }

    /// Answers a node that was removed and may not know it, whose view of owners and layouts no
    /// longer counts. Returns `None` for requests that it merely forwards, which this node handles
    /// by its own view.
    fn answer_removed(&self, request: &Request) -> Option<Response> {
        match request {
            Request::Ping { outlook, .. } => Some(self.pong(outlook.is_some())),
            Request::Members(_) => Some(Response::Members(self.members.membership())),
            Request::Execute { .. }
            | Request::Scan { .. }
            | Request::Tally(_)
            | Request::Clear { .. } => None,
            Request::Publish(_) | Request::Listening(_) => None,
            _ => Some(Response::Refused(
                "you were removed from this cluster".into(),
            )),
        }
    }

    /// Takes in a peer's users; answers with all of this node's if they are still others than `theirs`.
    fn exchange_users(self: &Arc<Self>, records: &[UserRecord], theirs: Option<u128>) -> Answer {
        let Some(access) = self.coordinator.access() else {
            return now(Response::Refused("no users here".into()));
        };
        let ticket = access.learn_users(records);
        let digest = access.all_users().digest();
        let differs = theirs.is_some_and(|theirs| theirs != digest);
        let response = Response::Users {
            records: if differs {
                access.all_users().records()
            } else {
                Vec::new()
            },
            digest,
        };
        match ticket {
            Ok(Some(ticket)) => self.stored(ticket, response),
            // The users are in effect in memory even while the store refuses writes.
            _ => now(response),
        }
    }

    /// The answer to a ping; with this node's outlook if the peer `can` read that.
    fn pong(&self, can: bool) -> Response {
        let outlook = can.then(|| self.gossip.outlook());
        Response::Pong {
            digest: self.members.digest(),
            health: self.health(),
            now_ms: self.env.now_ms(),
            outlook,
        }
    }

    /// Whether what was asked may not be begun any more: it waited in a buffer, or this process
    /// stood still, and the sender has told its client that the outcome is unknown.
    fn is_too_late(&self, until_ms: Option<u64>) -> bool {
        until_ms.is_some_and(|until_ms| until_ms < self.env.uptime_ms())
    }

    /// Runs a forwarded command as its coordinator.
    fn execute(
        self: &Arc<Self>,
        from: NodeId,
        (db, args): (Db, Vec<Bytes>),
        quorum: Quorum,
        (hops, idempotency_id, until_ms): (u8, Option<IdempotencyId>, Option<u64>),
    ) -> Answer {
        let name = args.first().map(|name| &name[..]).unwrap_or_default();
        let found = element_export::internal(name).or_else(|| crate::commands::resolve(&args).ok());
        let Some(spec) = found.filter(|spec| {
            spec.allows(args.len()) && (db == Db::OWN || u16::from(db.0) < self.options.databases)
        }) else {
            return now(Response::Refused(
                "this node does not know the command".into(),
            ));
        };
        let args = args.into_iter().collect();
        let task = Task {
            hops: hops.max(1),
            idempotency_id,
            until_ms,
            ..Task::new(spec, args, db, quorum)
        };
        let coordinator = self.coordinator.clone();
        if quorum.trace {
            let trace = Trace::begin();
            let (started, ()) = trace.around(|| (coordinator.start(task), ()));
            return async move {
                let (finished, steps) = coordinator.explained(&trace, started).await;
                Response::Reply {
                    reply: fold(finished.reply, steps),
                    wrote: finished.wrote,
                }
            }
            .boxed();
        }
        match coordinator.start(task) {
            Started::Done(finished) => now(coordinator.long_replies.answer(from, finished)),
            Started::Committed(finished, ticket) => async move {
                coordinator
                    .long_replies
                    .answer(from, coordinator.committed(finished, ticket).await)
            }
            .boxed(),
            Started::Later(later) => {
                let began = Instant::now();
                async move {
                    let finished = later.await;
                    coordinator.note(began.elapsed(), &finished.reply);
                    coordinator.long_replies.answer(from, finished)
                }
                .boxed()
            }
        }
    }

    /// Applies a delta whatever its term. If its coordinator was deposed or had not seen all
    /// versions, the answer reports that instead of a plain acknowledgement.
    fn apply(
        self: &Arc<Self>,
        from: NodeId,
        (delta, exact): (Delta, bool),
        term: Option<Term>,
        conditional: bool,
    ) -> Answer {
        let region = delta.region;
        let began = Instant::now();
        if !self.replica().knows(region) {
            return now(stranger(region));
        }
        if delta.rows.len() >= MANY_ROWS {
            self.env.step_aside();
        }
        let applied = match self.replica().apply(&delta, self.env.now_ms(), conditional) {
            Ok(applied) => applied,
            Err(fault) => return now(refused(fault)),
        };
        self.coordinator
            .idempotent_writes
            .note(delta.answered.as_deref());
        if let Some(term) = term.filter(|_| exact) {
            self.coordinator.note_written(&delta, term);
        }
        // After it was applied: a coordinator that is granted a later term from now on will read
        // it.
        let known = self.replica().terms().latest(region.partition);
        if let Some(term) = term.filter(|term| *term > known) {
            // The coordinator has stored its term, and will send it again if storing fails here.
            let _ = self.replica().terms().adopt(region.partition, term);
        }
        let deposed = term
            .filter(|term| *term < known)
            .map(|_| Response::Deposed(known));
        self.applied((from, &delta), applied, deposed, began)
    }

    /// Applies a delta for an owner that is away, and keeps it for that owner.
    fn keep_hint(
        self: &Arc<Self>,
        from: NodeId,
        owner: NodeId,
        delta: Delta,
        conditional: bool,
    ) -> Answer {
        if !self.replica().knows(delta.region) {
            return now(stranger(delta.region));
        }
        let began = Instant::now();
        match self
            .replica()
            .keep(owner, &delta, self.env.now_ms(), conditional)
        {
            Ok(applied) => {
                self.coordinator
                    .idempotent_writes
                    .note(delta.answered.as_deref());
                self.applied((from, &delta), applied, None, began)
            }
            Err(fault) => now(refused(fault)),
        }
    }

    /// Acknowledges a delta once it is stored, and whatever it shows to be missing was fetched from the sender.
    fn applied(
        self: &Arc<Self>,
        (from, delta): (NodeId, &Delta),
        applied: Applied,
        deposed: Option<Response>,
        began: Instant,
    ) -> Answer {
        let region = delta.region;
        let missing = self.missed_updates.note(delta, applied.missed_updates);
        let done = match deposed {
            Some(deposed) => deposed,
            None if applied.conflict => Response::Conflict,
            None if self.replica().identity().is_amnesiac() => Response::NonVoting,
            None => Response::Done,
        };
        let this = self.clone();
        let stored = if missing.is_empty() {
            self.stored(applied.ticket, done)
        } else {
            async move {
                let is_whole = this.clone().fill(from, region, missing).await;
                let done = if is_whole || !matches!(done, Response::Done) {
                    done
                } else {
                    Response::NonVoting
                };
                this.stored(this.replica().submitted(region), done).await
            }
            .boxed()
        };
        async move {
            let done = stored.await;
            metrics::REPLICA_DURATION.note(0, began.elapsed());
            done
        }
        .boxed()
    }

    /// Grants terms unless later ones are known. A node that may have forgotten a grant, or what
    /// was acknowledged, grants nothing that counts.
    fn grant(&self, claims: &[(Partition, Term)]) -> Answer {
        match self.replica().terms().grant(claims) {
            Ok((_, ticket)) if self.replica().identity().is_amnesiac() => {
                self.stored(ticket, Response::NonVoting)
            }
            Ok((terms, ticket)) => self.stored(ticket, Response::Terms(terms)),
            Err(fault) => now(refused(fault)),
        }
    }

    /// Answers `done` once the store has what came before it.
    fn stored(&self, ticket: Ticket, done: Response) -> Answer {
        let committer = self.replica().committer().clone();
        if ticket <= committer.committed() {
            return now(done);
        }
        async move {
            match committer.wait(ticket).await {
                Ok(()) => done,
                Err(error) => Response::Refused(error.to_string()),
            }
        }
        .boxed()
    }

    fn snapshot(&self, region: Region) -> Answer {
        if !self.replica().knows(region) {
            return now(stranger(region));
        }
        let committer = self.replica().committer().clone();
        match self.replica().snapshot(region) {
            Ok((snapshot, ticket)) => async move {
                // Rows are read from the store later: it must have all that this clock says.
                match committer.wait(ticket).await {
                    Ok(()) => Response::Snapshot(snapshot),
                    Err(error) => Response::Refused(error.to_string()),
                }
            }
            .boxed(),
            Err(fault) => now(refused(fault)),
        }
    }

    /// Compares key ranges for a peer's sync, throttled as background work on this node too.
    fn key_ranges(
        self: &Arc<Self>,
        region: Region,
        key_ranges: Vec<Described>,
        work: Work,
        names_end: bool,
    ) -> Answer {
        if !self.replica().knows(region) {
            return now(stranger(region));
        }
        let this = self.clone();
        async move {
            let replica = this.replica().clone();
            let read = to_read(rows_said(&key_ranges));
            let permit = this.coordinator.throttle.permit(work).await;
            let page = this.coordinator.throttle.page(work);
            let compare = move || {
                let found = replica.compare(region, &key_ranges, page)?;
                Ok(if names_end {
                    found
                } else {
                    found.by_row(&key_ranges)
                })
            };
            let found = blocking(&*this.env, compare).await;
            match found {
                Some(Ok(found)) => {
                    let (rows, bytes) = found.weight();
                    let throttle = &this.coordinator.throttle;
                    let bytes = bytes + read;
                    permit.moved(rows, bytes);
                    // The peer's request has a timeout, so the throttle's wait is bounded.
                    throttle
                        .take_rows_within(work, rows, bytes, this.options.peer_timeout)
                        .await;
                    Response::Compared(found)
                }
                Some(Err(fault)) => refused(fault),
                None => Response::Refused("stopping".into()),
            }
        }
        .boxed()
    }

    fn frame_of_backup(
        self: &Arc<Self>,
        name: String,
        number: u32,
        place: FramePosition,
    ) -> Answer {
        if !names_backup(name.as_bytes()) {
            return now(Response::Refused("that is no backup's name".into()));
        }
        let this = self.clone();
        async move {
            let directory = this.options.backups.join(name);
            match blocking(&*this.env, move || read_frame(&directory, number, place)).await {
                Some(Ok(read)) => Response::Backup(read),
                Some(Err(error)) => Response::Refused(error.to_string()),
                None => Response::Refused("stopping".into()),
            }
        }
        .boxed()
    }

    /// Lists the live versions of some leaves, so that a peer can check that its pull missed none.
    fn held_of(
        self: &Arc<Self>,
        region: Region,
        leaves: BTreeSet<u16>,
        from: Bytes,
        due: Clock,
    ) -> Answer {
        if !self.replica().knows(region) {
            return now(stranger(region));
        }
        let this = self.clone();
        async move {
            let replica = this.replica().clone();
            match blocking(&*this.env, move || {
                replica.held(region, &leaves, &from, &due)
            })
            .await
            {
                Some(Ok(held)) => Response::Held(held),
                Some(Err(fault)) => refused(fault),
                None => Response::Refused("stopping".into()),
            }
        }
        .boxed()
    }

    /// Compares whole leaves. Only the first release asks for that, of a peer that is not in its
    /// view.
    fn leaf_rows(
        self: &Arc<Self>,
        region: Region,
        leaves: Vec<LeafHashes>,
        from: Bytes,
        work: Work,
    ) -> Answer {
        if !self.replica().knows(region) {
            return now(stranger(region));
        }
        let this = self.clone();
        async move {
            let replica = this.replica().clone();
            let page = this.coordinator.throttle.page(work);
            let read = move || replica.difference(region, &leaves, &from, page);
            let permit = this.coordinator.throttle.permit(work).await;
            let found = blocking(&*this.env, read).await;
            match found {
                Some(Ok(found)) => {
                    let (rows, bytes) = found.weight();
                    permit.moved(rows, bytes);
                    // The peer's request has a timeout, so the throttle's wait is bounded.
                    this.coordinator
                        .throttle
                        .take_rows_within(work, rows, bytes, this.options.peer_timeout)
                        .await;
                    Response::LeafRows(found)
                }
                Some(Err(fault)) => refused(fault),
                None => Response::Refused("stopping".into()),
            }
        }
        .boxed()
    }

    fn feed(&self, number: u64, step: FeedStep) -> Answer {
        let coordinator = self.coordinator.clone();
        async move {
            match coordinator.feed(number, step).await {
                Ok(reply) => Response::Reply { reply, wrote: None },
                Err(error) => Response::Refused(error.to_string()),
            }
        }
        .boxed()
    }

    fn scan(self: &Arc<Self>, region: Region, from: u64, count: u32, of: Option<Kind>) -> Answer {
        if !self.replica().knows(region) {
            return now(stranger(region));
        }
        let coordinator = self.coordinator.clone();
        async move {
            match coordinator.page_here(region, from, count, of).await {
                Ok((keys, next)) => Response::Keys { keys, next },
                Err(why) => Response::Refused(why),
            }
        }
        .boxed()
    }
}

/// Whether a request can be answered whatever the store is like.
fn concerns_no_rows(request: &Request) -> bool {
    matches!(
        request,
        Request::Ping { .. }
            | Request::Members(_)
            | Request::Probe { .. }
            | Request::Publish(_)
            | Request::Listening(_)
            | Request::Scripts(_)
            | Request::FailoverLog(_)
            | Request::Users { .. }
            | Request::Leave(_)
            | Request::Enough(_)
            | Request::Backup { .. }
    )
}

/// Whether a request cannot be answered without the rows of a region. Commands look for themselves, and wait.
fn wants_rows_of(request: &Request, held: Region) -> bool {
    match request {
        Request::Apply { delta, .. } | Request::Keep { delta, .. } => delta.region == held,
        Request::Row { region, .. }
        | Request::Leaves { region, .. }
        | Request::Compare { region, .. }
        | Request::Held { region, .. }
        | Request::LeafRows { region, .. }
        | Request::Scan { region, .. }
        | Request::Has { region, .. }
        | Request::Pull(region)
        | Request::Snapshot(region)
        | Request::Incarnation(region) => *region == held,
        Request::Roots(partitions) => partitions.contains(&held.partition),
        Request::Tally(regions) | Request::Clear { regions, .. } => regions.contains(&held),
        _ => false,
    }
}

fn now(response: Response) -> Answer {
    ready(response).boxed()
}

fn refused(fault: Fault) -> Response {
    Response::Refused(fault.to_string())
}

fn stranger(region: Region) -> Response {
    Response::Refused(format!("{region} does not exist here"))
}
