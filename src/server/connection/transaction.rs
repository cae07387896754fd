//! A connection between MULTI and EXEC: what it sends is queued, then run.
//!
//! Where all keys lie in one region, what reads and writes them goes to their coordinator as one
//! command; what concerns only the connection or this node (PING, SELECT, PUBLISH) is done here
//! once that is done, so that a subscriber that is told of the change finds it. Otherwise
//! everything runs in order, as a pipeline does.
//!
//! Commands that share no key then wait for other nodes concurrently, because many clients wrap every pipeline in
//! MULTI.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, join_all};

use super::{Called, Connection, Running};
use crate::base::headroom::HEADROOM;
use crate::base::id::{Db, Region};
use crate::base::limits::MAX_KEY_BYTES;
use crate::base::num::parse_i64;
use crate::commands::core::errors::miscounted;
use crate::commands::core::handling::{InMulti, Mark};
use crate::commands::core::host::Host;
use crate::commands::core::session::{ClientMode, Quorum};
use crate::commands::core::spec::{Flags, Handler};
use crate::commands::transactions::{ABORTED, Multi, NOT_IN_MULTI, WatchedKey, aborted};
use crate::commands::{Call, CommandError, Session, Spec};
use crate::node::Node;
use crate::replication::scripts::script::wants_more;
use crate::replication::scripts::transaction;
use crate::replication::{Finished, Started};
use crate::resp::{Arguments, Reply};
use crate::server::dispatch::touched;
use crate::storage::Ticket;

/// Most commands of one transaction that wait for others at once.
const SIDE_BY_SIDE: usize = 1000;

/// Bytes that a queued command takes beside its arguments.
const QUEUED_BYTES: u64 = 64;
/// Bytes that `EXEC` takes for a command, beside a copy of its arguments.
const EXECUTED_BYTES: usize = 512;

/// A command that waits for EXEC.
#[derive(Clone)]
pub(super) struct Queued {
    spec: &'static Spec,
    args: Arguments,
    /// The database that it will run in.
    db: Db,
    /// For a script: the command that runs it in the transaction's draft, if that is possible.
    held: Option<Arguments>,
    /// The user has lost the right to it since it was queued: it is refused in its turn, and the others run.
    denied: bool,
}

impl Queued {
    fn is_data(&self) -> bool {
        let reads_undeclared_keys = || {
            self.spec
                .reads_undeclared_keys
                .is_some_and(|reads_undeclared_keys| {
                    reads_undeclared_keys(&Call {
                        spec: self.spec,
                        args: &self.args,
                    })
                })
        };
        !self.denied
            && (self.held.is_some()
                || (matches!(self.spec.run, Handler::Read(_) | Handler::Write(_))
                    && !reads_undeclared_keys()))
    }

    fn data(&self) -> &Arguments {
        self.held.as_ref().unwrap_or(&self.args)
    }

    /// Whether it is done on the connection or on this node, at once.
    fn is_local(&self) -> bool {
        self.denied || matches!(self.spec.run, Handler::Session(_) | Handler::Node(_))
    }

    fn keys(&self) -> impl Iterator<Item = (Db, &bytes::Bytes)> {
        let positions = self.spec.keys.positions(&self.args);
        positions
            .into_iter()
            .filter_map(|at| self.args.get(at))
            .map(|key| (self.db, key))
    }
}

impl Connection {
    /// Takes a request between MULTI and EXEC.
    pub(super) async fn serve_in_transaction(
        &mut self,
        node: &Arc<Node>,
        called: Called,
        args: Arguments,
        began: &mut Instant,
    ) {
        let spec = match called {
            Ok(spec) if spec.allows(args.len()) => spec,
            Ok(spec) => {
                self.server.stats.rejected(spec);
                return self.reject(spec, miscounted(spec, &args), began);
            }
            Err(error) => {
                self.server.stats.here().unknown_commands.add(1);
                return self.refuse(error, began);
            }
        };
        let db = self
            .queue
            .last()
            .map_or(self.session.db, |last| self.db_after(last));
        if let Err(error) = self
            .server
            .admits(&mut self.session, &Call { spec, args: &args }, db)
        {
            self.server.stats.rejected(spec);
            return self.reject(spec, error, began);
        }
        self.last = Some(spec);
        match spec.in_multi {
            InMulti::Executes => {
                self.session.executes = true;
                Box::pin(self.exec(node, spec, &args, began)).await;
                self.session.executes = false;
            }
            InMulti::AtOnce => {
                self.show(Some(spec), &args);
                let (started, _) =
                    self.server
                        .start(node, &mut self.session, Ok(spec), args, &self.wrote);
                let finished = finished(started).await.0;
                if self.session.multi.is_none() {
                    self.queue.clear();
                }
                self.take_answer(
                    finished,
                    None,
                    Running::unwatched(Some(spec), *began),
                    began,
                );
            }
            InMulti::Queued if spec.flags.has(Flags::NO_MULTI) => {
                self.refuse(NOT_IN_MULTI.into(), began)
            }
            InMulti::Queued => self.enqueue(spec, args, db, began),
        }
    }

    /// Refuses a command; where that is EXEC itself there is nothing left to wait for.
    fn reject(&mut self, spec: &'static Spec, error: CommandError, began: &mut Instant) {
        if spec.in_multi != InMulti::Executes {
            return self.refuse(error, began);
        }
        self.refuse(aborted(error), began);
        (self.session.multi, self.session.watched) = (None, None);
        self.queue.clear();
    }

    pub(super) fn refuse(&mut self, error: CommandError, began: &mut Instant) {
        if let Some(multi) = &mut self.session.multi {
            multi.failed = true;
        }
        self.take_answer(
            error.into_reply().into(),
            None,
            Running::unwatched(None, *began),
            began,
        );
    }

    fn enqueue(&mut self, spec: &'static Spec, args: Arguments, db: Db, began: &mut Instant) {
        let most = self.server.settings.config().client_query_buffer_limit;
        if let Some(multi) = &mut self.session.multi {
            multi.queued = multi.queued.saturating_add(1);
            let bytes: u64 = args.iter().map(|arg| arg.len() as u64).sum();
            multi.bytes = multi.bytes.saturating_add(bytes + QUEUED_BYTES);
            // The queue has the bound of an incomplete request: beyond it the connection closes.
            self.session.closing |= multi.bytes > most;
            let needed = multi.bytes as usize + self.queue.len() * EXECUTED_BYTES;
            if let Err(refused) = HEADROOM.check(needed) {
                self.queue = Vec::new();
                return self.refuse(refused.into(), began);
            }
        }
        self.queue.push(Queued {
            spec,
            args,
            db,
            held: None,
            denied: false,
        });
        let queued = Finished::reply(Reply::status("QUEUED"));
        self.take_answer(queued, None, Running::unwatched(None, *began), began);
    }

    async fn exec(
        &mut self,
        node: &Arc<Node>,
        spec: &'static Spec,
        args: &Arguments,
        began: &mut Instant,
    ) {
        self.drain().await;
        let multi = self.session.multi.take().unwrap_or_default();
        let watched = self
            .session
            .watched
            .take()
            .map(|watched| watched.lock().clone())
            .unwrap_or_default();
        let queue = std::mem::take(&mut self.queue);
        let running = Running::unwatched(Some(spec), *began);
        let Multi { failed: false, .. } = multi else {
            self.show(Some(spec), args);
            return self.take_answer(Reply::error(ABORTED).into(), None, running, began);
        };
        if self.server.is_paused() {
            let runs: Vec<_> = queue
                .iter()
                .map(|queued| (queued.spec, &queued.args))
                .collect();
            Box::pin(self.server.wait_out_pause(node, &self.client, &runs)).await;
        }
        node.replica().keep_up().await;
        let mut queue = self.placed(queue);
        queue.iter().for_each(|queued| {
            self.server
                .show(&self.session, queued.db, queued.spec, &queued.args)
        });
        self.show(Some(spec), args);
        let has_scripts = self.hold_scripts(node, &mut queue).await;
        let Some(region) = self.region_of_all(node, &queue) else {
            let (finished, ticket) = self.exec_in_order(node, queue, watched).await;
            return self.take_answer(finished, ticket, running, began);
        };
        let again = has_scripts.then(|| (queue.clone(), watched.clone()));
        let done = self
            .exec_at_once(node, region, queue, watched, running, began)
            .await;
        let Some((finished, ticket, running)) = done else {
            return;
        };
        let (finished, ticket) = match again {
            // A script uses more than its keys' region: nothing was done.
            Some((queue, watched)) if wants_more(&finished) => {
                self.exec_in_order(node, queue, watched).await
            }
            _ => (finished, ticket),
        };
        self.take_answer(finished, ticket, running, began);
    }

    /// Prepares queued scripts that declare their keys to run in the transaction's draft. Returns
    /// whether there are any.
    async fn hold_scripts(&mut self, node: &Arc<Node>, queue: &mut [Queued]) -> bool {
        let mut any = false;
        for queued in queue
            .iter_mut()
            .filter(|queued| !queued.denied && matches!(queued.spec.run, Handler::Script(_)))
        {
            let session = Session {
                db: queued.db,
                ..self.session.clone()
            };
            queued.held = self
                .server
                .held_script(node, &session, queued.spec, &queued.args)
                .await;
            any |= queued.held.is_some();
        }
        any
    }

    /// Each command with the database that it will run in, and whether its user may still run it.
    fn placed(&mut self, mut queue: Vec<Queued>) -> Vec<Queued> {
        self.refresh();
        let mut db = self.session.db;
        for queued in &mut queue {
            queued.db = db;
            queued.denied = self
                .session
                .may(
                    &Call {
                        spec: queued.spec,
                        args: &queued.args,
                    },
                    db,
                )
                .is_err();
            db = self.db_after(queued);
        }
        queue
    }

    /// The database of the command that follows this one, which may be a SELECT.
    fn db_after(&self, queued: &Queued) -> Db {
        if !queued.spec.has(Mark::SelectsDb)
            || queued.denied
            || self.session.mode == ClientMode::Cluster
        {
            return queued.db;
        }
        let chosen = queued
            .args
            .get(1)
            .and_then(|arg| u8::try_from(parse_i64(arg)?).ok());
        chosen
            .filter(|chosen| u32::from(*chosen) < self.server.databases())
            .map_or(queued.db, Db)
    }

    /// The region of all keys, if one draft can have them.
    fn region_of_all(&self, node: &Node, queue: &[Queued]) -> Option<Region> {
        let fits = |queued: &Queued| {
            let own = |(_, key): (Db, &bytes::Bytes)| key.len() <= MAX_KEY_BYTES;
            queued.is_local()
                || (queued.is_data() && queued.keys().next().is_some() && queued.keys().all(own))
        };
        // What follows a login or a change of users is checked when its turn has come.
        let changes_rights = |queued: &Queued| {
            queued.spec.flags.has(Flags::NO_AUTH) || queued.spec.has(Mark::AboutUsers)
        };
        if !queue.iter().all(fits) || queue.iter().any(changes_rights) {
            return None;
        }
        node.coordinator.one_region(
            queue
                .iter()
                .filter(|queued| queued.is_data())
                .flat_map(Queued::keys),
        )
    }

    /// One command for all that reads and writes; none if that is under way and nothing is left to do here.
    async fn exec_at_once(
        &mut self,
        node: &Arc<Node>,
        region: Region,
        queue: Vec<Queued>,
        watched: Vec<WatchedKey>,
        running: Running,
        began: &mut Instant,
    ) -> Option<(Finished, Option<Ticket>, Running)> {
        let coordinator = &node.coordinator;
        let lies_there = |key: &WatchedKey| coordinator.region_of(key.db, &key.key) == region;
        let (inside, outside): (Vec<_>, Vec<_>) = watched.into_iter().partition(lies_there);
        if let Some(finished) = changed(node, self.session.quorum, &outside).await {
            return Some((finished, None, running));
        }
        let data = queue.iter().filter(|queued| queued.is_data());
        let task = transaction::task(
            region.db,
            self.session.quorum,
            &inside,
            data.map(Queued::data),
        );
        let keys = touched(task.spec, &task.args);
        let started = coordinator.start(task);
        if queue
            .iter()
            .all(|queued| queued.is_data() && queued.held.is_none())
        {
            queue
                .iter()
                .for_each(|queued| self.server.stats.ran(queued.spec, Duration::ZERO, false));
            if let Some(rest) = self.take_started(started, keys, running, began) {
                rest.await;
            }
            return None;
        }
        let (finished, ticket) = finished(started).await;
        let Reply::Array(replies) = finished.reply else {
            return Some((finished, ticket, running));
        };
        let mut replies = replies.into_iter();
        let mut all = Vec::with_capacity(queue.len());
        for queued in queue {
            all.push(if queued.is_data() {
                replies.next().unwrap_or(Reply::Nil)
            } else {
                self.run_queued(node, queued).await.0.reply
            });
        }
        Some((
            Finished::done(Reply::Array(all), finished.wrote),
            ticket,
            running,
        ))
    }

    /// Runs the queued commands separately and in order. As in a pipeline, they wait for other
    /// nodes concurrently unless they share a key.
    async fn exec_in_order(
        &mut self,
        node: &Arc<Node>,
        queue: Vec<Queued>,
        watched: Vec<WatchedKey>,
    ) -> (Finished, Option<Ticket>) {
        if let Some(finished) = changed(node, self.session.quorum, &watched).await {
            return (finished, None);
        }
        let mut done = Vec::with_capacity(queue.len());
        let (mut last, mut noted) = (None, 0);
        let mut waiting = Vec::new();
        let mut taken = HashSet::new();
        for queued in queue {
            let keys = touched(queued.spec, &queued.args);
            let may_overlap = keys
                .as_ref()
                .is_some_and(|keys| keys.iter().all(|key| !taken.contains(key)));
            if !may_overlap || waiting.len() >= SIDE_BY_SIDE {
                take_answer(&mut done, &mut waiting).await;
                taken.clear();
                self.note_writes(&done[noted..]);
                noted = done.len();
            }
            node.replica().keep_up().await;
            let Queued { spec, args, .. } = queued;
            let (started, _) =
                self.server
                    .start(node, &mut self.session, Ok(spec), args, &self.wrote);
            let finished = match started {
                Started::Later(later) | Started::Replicating(later) => {
                    waiting.push((done.len(), later));
                    taken.extend(keys.into_iter().flatten());
                    Reply::Nil.into()
                }
                Started::Done(finished) => finished,
                Started::Committed(finished, ticket) => {
                    last = last.max(Some(ticket));
                    finished
                }
            };
            done.push((spec, finished));
            if !may_overlap {
                take_answer(&mut done, &mut waiting).await;
            }
        }
        take_answer(&mut done, &mut waiting).await;
        self.note_writes(&done[noted..]);
        done.iter().for_each(|(spec, finished)| {
            self.server
                .stats
                .ran(spec, Duration::ZERO, finished.reply.is_error())
        });
        let replies = done.into_iter().map(|(_, finished)| finished.reply);
        (Finished::done(Reply::array(replies), None), last)
    }

    fn note_writes(&mut self, done: &[(&'static Spec, Finished)]) {
        for (_, finished) in done {
            self.wrote.note(&finished.wrote, self.is_alone);
        }
    }

    async fn run_queued(&mut self, node: &Arc<Node>, queued: Queued) -> (Finished, Option<Ticket>) {
        let (spec, began) = (queued.spec, Instant::now());
        let (started, _) =
            self.server
                .start(node, &mut self.session, Ok(spec), queued.args, &self.wrote);
        let (finished, ticket) = finished(started).await;
        self.server
            .stats
            .ran(spec, began.elapsed(), finished.reply.is_error());
        (finished, ticket)
    }
}

/// Takes the answers of those that wait into their places.
async fn take_answer(
    done: &mut [(&'static Spec, Finished)],
    waiting: &mut Vec<(usize, BoxFuture<'static, Finished>)>,
) {
    let waited = waiting
        .drain(..)
        .map(|(at, later)| async move { (at, later.await.gathered().await) });
    for (at, finished) in join_all(waited).await {
        if let Some((_, place)) = done.get_mut(at) {
            *place = finished;
        }
    }
}

/// The answer of an EXEC of which a watched key has changed, or cannot be looked at.
async fn changed(node: &Node, quorum: Quorum, watched: &[WatchedKey]) -> Option<Finished> {
    match node.coordinator.is_unchanged(quorum, watched).await {
        Ok(true) => None,
        Ok(false) => Some(Reply::NilArray.into()),
        Err(finished) => Some(finished),
    }
}

/// Awaits a started command. Returns its result, and the commit that its reply must wait for.
pub(super) async fn finished(started: Started) -> (Finished, Option<Ticket>) {
    match started {
        Started::Done(finished) => (finished, None),
        Started::Committed(finished, ticket) => (finished, Some(ticket)),
        Started::Later(later) | Started::Replicating(later) => (later.await.gathered().await, None),
    }
}
