//! The `CLIENT TRACKING` invalidations that wait for a connection to write them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::{Client, Clients};
use redynamo_commands::Session;
use redynamo_commands::core::caching::TrackingOptions;
use redynamo_executor::tracking::{Invalidation, InvalidationQueue};
use redynamo_resp::{Protocol, Reply};

/// The invalidations queued for a connection. They are encoded only when written, since the protocol may change until then.
#[derive(Default)]
pub(crate) struct Mailbox {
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
    pub(crate) fn has_mail(&self) -> bool {
        self.has_mail.load(Ordering::Acquire)
    }

    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    /// Dequeues all invalidations, and passes each to `send`.
    #[cold]
    pub(crate) fn empty_into(&self, session: &Session, send: &mut dyn FnMut(Reply)) {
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

/// Returns the function that queues the invalidations of `client`, for itself or for the target of its `REDIRECT`.
pub(crate) fn delivery(
    clients: &Clients,
    client: Arc<Client>,
    options: Arc<TrackingOptions>,
) -> impl Fn(Invalidation) + Send + use<> {
    let target = options.redirect.and_then(|id| clients.get(id));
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

fn post(client: &Client, add: impl FnOnce(&mut Mail)) {
    add(client.mailbox.mail.lock().get_or_insert_default());
    if !client.mailbox.has_mail.swap(true, Ordering::AcqRel) {
        client.wake();
    }
}
