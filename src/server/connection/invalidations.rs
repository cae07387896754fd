//! Sends a connection's `CLIENT TRACKING` invalidations. They are written only between batches of requests, when no reply is
//! outstanding.

use super::Connection;
use redynamo_commands::core::spec::Flags;
use redynamo_commands::{Session, Spec};
use redynamo_executor::tracking::InvalidationDelay;
use redynamo_resp::encode;

impl Connection {
    /// Appends the invalidations that have arrived to the output.
    #[inline]
    pub(super) fn encode_invalidations(&mut self) {
        let mailbox = &self.client.mailbox;
        if mailbox.has_mail() {
            let (session, out) = (&self.session, self.replies.buffer());
            mailbox.empty_into(session, &mut |it| encode(&it, session.protocol, out));
        }
    }

    /// Whether the client tracks keys, and if so whether another connection receives its invalidations.
    #[inline]
    pub(super) fn redirects(&self) -> Option<bool> {
        Some(self.session.tracking.as_ref()?.options.redirect.is_some())
    }

    /// Allows delivery of the cache invalidations that were held back so as not to overtake this client's replies.
    pub(super) fn release_invalidations(&self) {
        self.server
            .tracking
            .delay_invalidations(self.session.id, InvalidationDelay::Nothing);
    }
}

/// Updates the session's `CLIENT TRACKING` state before its next request.
#[cold]
pub(super) fn prepare_tracking(session: &mut Session, spec: Option<&'static Spec>) {
    let Some(tracking) = &mut session.tracking else {
        return;
    };
    // `CLIENT CACHING` applies only to the next command. As in Redis, a whole transaction counts as one command, and other
    // `CLIENT` commands do not count.
    tracking.caching &= !tracking.is_caching_spent || session.multi.is_some();
    tracking.is_caching_spent = spec.is_none_or(|it| it.container != "CLIENT");
    // Tag a write with its client id only for `NOLOOP` or a blocking command: the tag prevents batching with other clients.
    let is_marked = spec.is_some_and(|it| {
        !it.flags.has(Flags::READONLY) && (tracking.options.no_loop || it.waits.is_some())
    });
    session.quorum.writer = is_marked.then(|| tracking.options.writer());
}
