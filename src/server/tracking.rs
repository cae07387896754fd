//! The server's side of [client-side caching](redynamo_executor::tracking): registers clients and the keys that they read, and
//! queues invalidations for their connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::Server;
use super::clients::Client;
use redynamo_commands::core::caching::TrackingOptions;
use redynamo_commands::core::session::Quorum;
use redynamo_commands::core::spec::{Flags, Handler};
use redynamo_commands::{Call, Session};
use redynamo_executor::tracking::{Invalidation, InvalidationDelay, InvalidationQueue};
use redynamo_node::Node;
use redynamo_replication::StartedCommand;
use redynamo_resp::{Protocol, Reply};

/// The invalidations queued for a connection. They are encoded only when written, since the protocol may change until then.
#[derive(Default)]
pub struct Mailbox {
    has_mail: AtomicBool,
    is_closed: AtomicBool,
    mail: Mutex<Option<Box<Mail>>>,
}

#[derive(Default)]
struct Mail {
    own: InvalidationQueue,
    redirected: InvalidationQueue,
    /// The id of the `CLIENT TRACKING REDIRECT` target, if it closed and an invalidation could not be delivered.
    broken_redirect: Option<u64>,
}

impl Mailbox {
    #[inline]
    pub(super) fn has_mail(&self) -> bool {
        self.has_mail.load(Ordering::Acquire)
    }

    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    /// Dequeues all invalidations, and passes each to `send`.
    #[cold]
    pub(super) fn empty_into(&self, session: &Session, send: &mut dyn FnMut(Reply)) {
        self.has_mail.store(false, Ordering::Release);
        let Some(mut mail) = self.mail.lock().take() else {
            return;
        };
        let mut push = |words: &[&'static str], last: Reply| {
            let words = words.iter().copied().map(Reply::bulk_static);
            send(Reply::Push(words.chain([last]).collect()));
        };
        let keys = |invalidation| match invalidation {
            Invalidation::Keys(keys) => Reply::array(keys.into_iter().map(Reply::Bulk)),
            Invalidation::All => Reply::Nil,
        };
        if session.protocol == Protocol::Resp3 {
            for invalidation in mail.own.take().into_iter().chain(mail.redirected.take()) {
                push(&["invalidate"], keys(invalidation));
            }
            if let Some(id) = mail.broken_redirect {
                push(&["tracking-redir-broken"], Reply::Int(id as i64));
            }
        } else if session.subscribed.any() {
            for invalidation in mail.redirected.take() {
                push(&["message", "__redis__:invalidate"], keys(invalidation));
            }
        }
    }
}

/// Returns whether a script's result must list the keys that it read, for `CLIENT TRACKING`. False if the client requested quorum
/// details, because they wrap the reply and would hide the list.
pub(super) fn lists_reads(session: &Session, quorum: Quorum) -> bool {
    let tracking = session.tracking.as_ref();
    tracking.is_some_and(|it| it.remembers() && !quorum.report)
}

impl Server {
    /// Removes a client that has turned tracking off.
    pub(super) fn stop_tracking(&self, session: &mut Session) {
        session.quorum.writer = None;
        self.tracking
            .delay_invalidations(session.id, InvalidationDelay::Nothing);
        self.tracking.disable(session.id);
    }

    /// Registers a client's tracking options, and replies once this node is subscribed to the changes of all nodes.
    pub(super) fn start_tracking(
        &self,
        session: &Session,
        options: &Arc<TrackingOptions>,
        is_new: bool,
        reply: Reply,
    ) -> StartedCommand {
        let id = session.id;
        if let Some(client) = self.clients.get(id) {
            self.tracking
                .enable(id, options.clone(), self.delivery(client, options.clone()));
        }
        let table = self.tracking.clone();
        let tracking = self.node().executor.tracking().clone();
        StartedCommand::Later(Box::pin(async move {
            tracking.await_all_peers_polled().await;
            if is_new {
                table.discard_invalidations(id);
            }
            reply.into()
        }))
    }

    fn delivery(
        &self,
        client: Arc<Client>,
        options: Arc<TrackingOptions>,
    ) -> impl Fn(Invalidation) + Send + use<> {
        let target = options.redirect.and_then(|id| self.clients.get(id));
        move |invalidation| match &target {
            Some(target) if !target.mailbox.is_closed.load(Ordering::Acquire) => {
                post(target, |mail| mail.redirected.push(invalidation));
            }
            None if options.redirect.is_none() => post(&client, |mail| mail.own.push(invalidation)),
            _ => {
                options.redirect_broken.store(true, Ordering::Relaxed);
                post(&client, |mail| mail.broken_redirect = options.redirect);
            }
        }
    }

    /// Registers a command's keys for `CLIENT TRACKING` before the command starts.
    #[cold]
    pub(super) fn track(&self, node: &Arc<Node>, session: &Session, call: &Call, quorum: Quorum) {
        let (table, id, flags) = (&self.tracking, session.id, call.spec.flags);
        let is_script = matches!(call.spec.run, Handler::Script(_));
        let uses_keys = is_script || flags.has(Flags::READONLY) || flags.has(Flags::WRITE);
        let Some(tracking) = session.tracking.as_ref().filter(|_| uses_keys) else {
            return;
        };
        table.delay_invalidations(id, InvalidationDelay::Everything);
        if flags.has(Flags::READONLY) {
            if !is_script && tracking.remembers() {
                table.track_keys(id, call.keys());
            }
        } else if quorum.writer.is_none() {
            // A remote coordinator's invalidation may arrive after the reply, so invalidate locally: the client must see its own
            // write.
            let (executor, view) = (&node.executor, node.executor.view().load());
            let elsewhere = call.keys().filter(|key| {
                view.coordinator(executor.region_of(session.db, key).partition) != Some(view.me)
            });
            table.invalidate_for(id, elsewhere);
        }
        let is_replaced = !Arc::ptr_eq(node, &self.current.load());
        if is_replaced || is_script && tracking.remembers() && !lists_reads(session, quorum) {
            table.invalidate_all_for(id);
        }
    }
}

fn post(client: &Client, add: impl FnOnce(&mut Mail)) {
    add(client.mailbox.mail.lock().get_or_insert_default());
    if !client.mailbox.has_mail.swap(true, Ordering::AcqRel)
        && let Some(task) = client.task.get()
    {
        task.wake_by_ref();
    }
}
