//! What this node answers its peers.
//!
//! A request takes effect before [`Node::answer`] returns, in the order in which requests arrive; only what must wait for
//! the disk or for others is left to the future it returns. The exceptions are in [`lines`](super::lines) and
//! [`deltas`](super::deltas).

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, ready};
use tokio::time::Instant;

use super::Node;
use super::backup::{read_catalog, read_frame};
use crate::base::id::{Db, NodeId, Partition, Region, Term};
use crate::base::kind::Kind;
use crate::causality::Clock;
use crate::cluster::{CLEAR_DOTS, Digest};
use crate::commands::acl::UserRecord;
use crate::commands::core::session::Quorum;
use crate::commands::dynamo::operate::names_backup;
use crate::env::blocking;
use crate::peer::StepOptions;
use crate::peer::{FeedStep, IdempotencyId, Leased, PeerRefusal, Request, Response};
use crate::replica::{Described, rows_said};
use crate::replication::key_by_key::element_export;
use crate::replication::repair::throttle::{Work, to_read};
use crate::replication::step::StepState;
use crate::replication::trace::{Trace, fold};
use crate::replication::{Finished, Started, Task, former_scripts};
use crate::storage::Ticket;

/// What will be answered.
pub(super) type Answer = BoxFuture<'static, Response>;

impl Node {
    /// Does at once what `from` asks, and answers.
    pub(super) fn answer_now(self: &Arc<Self>, from: NodeId, request: Request) -> Answer {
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
            return now(Response::Refused(PeerRefusal::HeldByScript));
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
                leases,
            } => {
                self.liveness
                    .detector()
                    .asked(from, self.liveness.now(), health, sees_you);
                if let Some(outlook) = outlook {
                    self.gossip.note_outlook(from, outlook, &digest);
                }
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
                now(self.pong(self.give_leases(from, &digest, &leases)))
            }
            Request::Members(theirs) => {
                self.members.learn(&theirs);
                let mut members = self.members.membership();
                // The peer may be about to admit a new node.
                self.layout.found(&mut members);
                now(Response::Members(members))
            }
            Request::FailoverLog(update) => now(former_scripts::answer_failover(&update)),
            Request::Users { records, digest } => self.exchange_users(&records, digest),
            Request::Server(request) => match self.coordinator.access() {
                Some(server) => server.answer_peer(from, request),
                None => now(Response::Refused(PeerRefusal::NoUsers)),
            },
            Request::Feed { number, step } => self.feed(number, step),
            Request::IdempotencyId(_)
            | Request::Execute {
                idempotency_id: Some(IdempotencyId { again: true, .. }),
                ..
            } => now(former_scripts::answer_resent()),
            Request::Execute { until_ms, .. } | Request::Clear { until_ms, .. }
                if self.is_too_late(until_ms) =>
            {
                now(Response::Refused(PeerRefusal::TooLate))
            }
            Request::Execute {
                hops,
                db,
                quorum,
                args,
                idempotency_id,
                until_ms,
                step,
            } => {
                let answer = self.execute(
                    from,
                    (db, args),
                    (quorum, step),
                    (hops, idempotency_id, until_ms),
                );
                self.answer_late(self.coordinator.after_lines(from, answer))
            }
            Request::Apply { .. } | Request::Keep { .. } => self.receive(from, request),
            Request::Step(request) => super::intents::answer(self, from, *request),
            Request::Changes(batch) => self.receive_batch(from, &batch),
            Request::Delayed(number) => self.answer_delayed(number),
            Request::Lent { loan, region, keys } => self.answer_lent(from, (loan, region, keys)),
            Request::Read(number, range) => {
                let transfers = self.coordinator.transfers.clone();
                async move { transfers.read(number, range).await }.boxed()
            }
            Request::Progress(regions) => {
                let known = regions.into_iter().filter(|it| self.replica().knows(*it));
                self.coordinator.progress.hear(known);
                now(Response::Done)
            }
            Request::Written { region, dots } => {
                let terms = self.coordinator.written_under(region, &dots);
                now(terms.map_or_else(
                    || Response::Refused(PeerRefusal::TermsForgotten),
                    Response::Terms,
                ))
            }
            Request::Claim(claims) => self.grant(&claims),
            Request::Writing(partitions) => now(Response::Terms(
                self.coordinator.terms.with_slow_writes(&partitions),
            )),
            Request::Row { region, row, dots } => self.answer_row(from, region, &row, &dots),
            Request::Rows(questions) => self.answer_rows(&questions),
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
            } => self.key_ranges((from, region), key_ranges, Work::of(catch_up)),
            Request::Held {
                region,
                leaves,
                from,
                due,
            } => self.held_of(region, leaves, from, due),
            Request::Backup {
                name,
                number,
                place,
            } => self.read_of_backup(name, move |root, name| {
                read_frame(&root.join(name), number, place).map(Response::Backup)
            }),
            Request::BackupCatalog(name) => self.read_of_backup(name, |root, name| {
                read_catalog(root, name).map(|entry| Response::BackupCatalog(Box::new(entry)))
            }),
            Request::Incarnation(region) => {
                now(Response::Number(self.replica().incarnation(region)))
            }
            Request::Scan {
                region,
                from,
                count,
                of,
            } => self.scan(region, from, count, of),
            Request::Fill { is_urgent } => {
                now(Response::Fill(self.evictor.answer(from, is_urgent)))
            }
            Request::Tally(regions) => {
                let coordinator = self.coordinator.clone();
                async move {
                    coordinator
                        .tally_here(&regions)
                        .await
                        .map_or_else(refused, Response::Tally)
                }
                .boxed()
            }
            Request::Clear { regions, until_ms } => {
                let coordinator = self.coordinator.clone();
                async move {
                    match coordinator.clear_here(&regions, until_ms).await {
                        Ok(dots) if coordinator.view.load().can(from, CLEAR_DOTS) => {
                            Response::Cleared(dots)
                        }
                        cleared => cleared.map_or_else(refused, |_| Response::Done),
                    }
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
                        Response::Refused(PeerRefusal::DotMissing)
                    }
                }
                .boxed()
            }
            Request::KeyLog(from) => self.coordinator.tracking.clone().answer_poll(from).boxed(),
            Request::Publish(news) => now(Response::Number(self.coordinator.hear(&news) as u64)),
            Request::Describe => now(Response::Reply {
                reply: self.description(),
                wrote: None,
            }),
            Request::Listening(asked) => now(Response::Reply {
                reply: self.coordinator.listening_here(&asked),
                wrote: None,
            }),
            Request::Scripts(notice) => {
                let finished = self.coordinator.heed(&notice);
                now(finished.into_response(&self.coordinator.view.load(), from))
            }
            Request::Await(awaited) => {
                let turn = self
                    .coordinator
                    .waiters
                    .queues()
                    .enter((from, awaited.waiter), awaited);
                let lost = || Response::Refused(PeerRefusal::PlaceLost);
                async move { turn.await.map_or_else(|_| lost(), Response::Number) }.boxed()
            }
            Request::Leave(waiter) => {
                self.coordinator.waiters.queues().leave((from, waiter));
                now(Response::Done)
            }
            Request::Part(number) => {
                let coordinator = self.coordinator.clone();
                async move { coordinator.long_replies.next_part(from, number).await }.boxed()
            }
            Request::Enough(number) => {
                self.coordinator.long_replies.forget(number);
                self.coordinator.transfers.end(number);
                now(Response::Done)
            }
            Request::Probe { node, life } => {
                now(Response::Heard(self.gossip.heard_ago(node, life)))
            }
            Request::Pull(region) => self.handoff.clone().pull(from, region).boxed(),
        }
    }

    /// Whether a request may take long before it takes effect: what comes after it, pings among them, must not wait for it.
    /// Any command may, and so may what looks at many regions, since long work may hold one of them.
    pub fn may_take_long(&self, request: &Request) -> bool {
        matches!(
            request,
            Request::Execute { .. }
                | Request::Roots(_)
                | Request::Tally(_)
                | Request::Clear { .. }
                | Request::Describe
                | Request::Feed { .. }
        )
    }

    /// Answers a node that was removed and may not know it, whose view of owners and layouts no
    /// longer counts. Returns `None` for requests that it merely forwards, which this node handles
    /// by its own view.
    fn answer_removed(&self, request: &Request) -> Option<Response> {
        match request {
            Request::Ping { .. } => Some(self.pong(None)),
            Request::Members(_) => Some(Response::Members(self.members.membership())),
            Request::Execute { .. }
            | Request::Scan { .. }
            | Request::Tally(_)
            | Request::Clear { .. } => None,
            // The answer to such a request may have been lent before the removal was known here.
            Request::Read(..) | Request::Enough(_) => None,
            Request::Publish(_) | Request::Listening(_) => None,
            _ => Some(Response::Refused(PeerRefusal::Removed)),
        }
    }

    /// Takes in a peer's users; answers with all of this node's if they are still others than `theirs`.
    fn exchange_users(self: &Arc<Self>, records: &[UserRecord], theirs: Option<u128>) -> Answer {
        let Some(access) = self.coordinator.access() else {
            return now(Response::Refused(PeerRefusal::NoUsers));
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
    fn pong(&self, leased: Option<Leased>) -> Response {
        Response::Pong {
            digest: self.members.digest(),
            health: self.health(),
            now_ms: self.env.now_ms(),
            outlook: self.gossip.outlook(),
            leased,
        }
    }

    /// Gives read leases to a peer that knows the same members, in the same lives, and the same layouts.
    fn give_leases(
        &self,
        holder: NodeId,
        theirs: &Digest,
        terms: &[(Partition, Term)],
    ) -> Option<Leased> {
        let gives = !terms.is_empty() && self.health().votes && *theirs == self.members.digest();
        gives.then(|| self.coordinator.given_leases.give(holder, terms))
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
        (quorum, step): (Quorum, StepOptions),
        (hops, idempotency_id, until_ms): (u8, Option<IdempotencyId>, Option<u64>),
    ) -> Answer {
        let name = args.first().map(|name| &name[..]).unwrap_or_default();
        let found = element_export::internal(name).or_else(|| crate::commands::resolve(&args).ok());
        let Some(spec) = found.filter(|spec| {
            spec.allows(args.len()) && (db == Db::OWN || u16::from(db.0) < self.options.databases)
        }) else {
            return now(Response::Refused(PeerRefusal::UnknownCommand));
        };
        let args = args.into_iter().collect();
        let task = Task {
            hops: hops.max(1),
            step: StepState::of(step),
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
                let reply = fold(finished.reply, steps);
                Finished { reply, ..finished }.into_response(&coordinator.view.load(), from)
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
            Started::Later(later) | Started::Replicating(later) => {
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

    /// Grants terms unless later ones are known, once no read lease forbids it. A node that may have forgotten a grant, or what
    /// was acknowledged, grants nothing that counts.
    fn grant(&self, claims: &[(Partition, Term)]) -> Answer {
        match self.replica().terms().grant(claims) {
            Ok((_, ticket)) if self.replica().identity().is_amnesiac() => {
                self.stored(ticket, Response::NonVoting)
            }
            Ok((terms, ticket)) => {
                let leases = self.coordinator.given_leases.clone();
                let mut forbidden = terms.clone();
                forbidden.retain(|(partition, term)| leases.forbids(*partition, *term));
                let granted = self.stored(ticket, Response::Terms(terms));
                if forbidden.is_empty() {
                    return granted;
                }
                async move {
                    leases.outlast(&forbidden).await;
                    granted.await
                }
                .boxed()
            }
            Err(fault) => now(refused(fault)),
        }
    }

    /// Answers `done` once the store has what came before it.
    pub(super) fn stored(&self, ticket: Ticket, done: Response) -> Answer {
        let committer = self.replica().committer().clone();
        if ticket <= committer.committed() {
            return now(done);
        }
        async move {
            match committer.wait(ticket).await {
                Ok(()) => done,
                Err(error) => refused(error),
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
                    Err(error) => refused(error),
                }
            }
            .boxed(),
            Err(fault) => now(refused(fault)),
        }
    }

    /// Compares key ranges for a peer's sync, throttled as background work on this node too.
    fn key_ranges(
        self: &Arc<Self>,
        (from, region): (NodeId, Region),
        key_ranges: Vec<Described>,
        work: Work,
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
            let compare = move || replica.compare(region, &key_ranges, page);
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
                    let transfers = &this.coordinator.transfers;
                    transfers.to_answer(from, Some(region), Response::Compared(found))
                }
                Some(Err(fault)) => refused(fault),
                None => Response::Refused(PeerRefusal::Stopping),
            }
        }
        .boxed()
    }

    /// Answers with what `read` finds, given the directory of all backups and the name of one.
    fn read_of_backup(
        self: &Arc<Self>,
        name: String,
        read: impl FnOnce(&Path, &str) -> io::Result<Response> + Send + 'static,
    ) -> Answer {
        if !names_backup(name.as_bytes()) {
            return now(Response::Refused(PeerRefusal::BadBackupName));
        }
        let this = self.clone();
        async move {
            let root = this.options.backups.clone();
            match blocking(&*this.env, move || read(&root, &name)).await {
                Some(Ok(response)) => response,
                Some(Err(error)) => refused(error),
                None => Response::Refused(PeerRefusal::Stopping),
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
                None => Response::Refused(PeerRefusal::Stopping),
            }
        }
        .boxed()
    }

    fn feed(&self, number: u64, step: FeedStep) -> Answer {
        let coordinator = self.coordinator.clone();
        async move {
            match coordinator.feed(number, step).await {
                Ok(reply) => Response::Reply { reply, wrote: None },
                Err(error) => refused(error),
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
                Err(why) => refused(why),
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
            | Request::KeyLog(_)
            | Request::Listening(_)
            | Request::Server(_)
            | Request::Scripts(_)
            | Request::FailoverLog(_)
            | Request::IdempotencyId(_)
            | Request::Users { .. }
            | Request::Leave(_)
            | Request::Enough(_)
            | Request::Progress(_)
            | Request::Writing(_)
            | Request::BackupCatalog(_)
            | Request::Backup { .. }
    )
}

/// Whether a request cannot be answered without the rows of a region. Commands look for themselves, and wait.
fn wants_rows_of(request: &Request, held: Region) -> bool {
    match request {
        Request::Roots(partitions) => partitions.contains(&held.partition),
        Request::Tally(regions) | Request::Clear { regions, .. } => regions.contains(&held),
        request => request.region() == Some(held),
    }
}

pub(super) fn now(response: Response) -> Answer {
    ready(response).boxed()
}

pub(super) fn refused(error: impl Display) -> Response {
    Response::Refused(PeerRefusal::failed(error))
}

pub(super) fn stranger(region: Region) -> Response {
    Response::Refused(PeerRefusal::NoSuchRegion(region))
}
