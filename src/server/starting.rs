//! A node that starts: it reads its data, or waits for the cluster that it is to join, which may take as long as others need.
//!
//! Clients are let in from the beginning, and told `LOADING` instead of being left without an
//! answer: libraries know that word, wait and ask again, and those of a cluster turn to another
//! node. As in Redis they may authenticate meanwhile, choose their protocol and name, and ask how
//! the server does. A start that takes no longer than a moment is not worth an error: a client that
//! connects then is kept waiting.
//!
//! A node that starts does not know its users yet. So nothing that needs a right is run, and logins are checked again later.

use std::sync::atomic::Ordering;

use tokio::time::timeout;

use super::Server;
use super::observe::sampler::Samples;
use crate::base::timeouts::server::STARTUP_WAIT;
use crate::commands::acl::{Credential, Login};
use crate::commands::core::handling::Mark;
use crate::commands::core::session::DEFAULT_USER;
use crate::commands::core::spec::{Flags, Group, Handler};
use crate::commands::{Call, CommandError, Session, Spec};

pub(super) const LOADING: &str = "LOADING Redis is loading the dataset in memory";

impl Server {
    /// Has clients told that the node is not there yet, until [`Server::open`].
    pub fn keep_closed(&self) {
        self.starting.store(true, Ordering::Relaxed);
    }

    /// The node takes commands from now on.
    pub fn open(&self) {
        *self.sampler.samples() = Samples::new();
        self.starting.store(false, Ordering::Release);
        self.opened.notify_waiters();
    }

    /// Whether the node is not there yet.
    pub fn is_starting(&self) -> bool {
        self.starting.load(Ordering::Acquire)
    }

    /// Refuses a call that has to wait for the node.
    pub(super) fn admits_while_starting(
        &self,
        session: &Session,
        call: &Call,
    ) -> Result<(), CommandError> {
        // It would be told that there is no password, and there may be one.
        let is_misled = || {
            call.spec.has(Mark::Authenticates)
                && call.args.len() == 2
                && self.accounts.users().is_open()
        };
        if (self.is_starting() || session.early.is_some())
            && (!needs_no_node(call.spec) || is_misled())
        {
            // Libraries compare the text, so only this store's own commands get another.
            return Err(match (call.spec.group, self.link_failures.joining()) {
                (Group::Dynamo, Some(why)) => format!("LOADING {why}").into(),
                _ => LOADING.into(),
            });
        }
        Ok(())
    }

    /// Repeats a login that was made during startup, now that the users are known.
    #[cold]
    pub(super) fn confirm_early_login(&self, session: &mut Session) {
        let Some((user, credential)) = session.early.take_if(|_| !self.is_starting()) else {
            return;
        };
        session.authenticated = false;
        session.user = DEFAULT_USER.into();
        session.login = Login::default();
        if session
            .addr
            .parse()
            .is_ok_and(|peer| self.is_protected_from(peer))
        {
            session.closing = true;
        } else if !session.log_in(self.accounts.users(), &user, credential)
            && credential == Credential::Certificate
        {
            session.log_in(
                self.accounts.users(),
                DEFAULT_USER.as_bytes(),
                Credential::Nothing,
            );
        }
    }

    /// Waits until the node is there, if that is a matter of a moment.
    pub(super) async fn await_startup(&self) {
        let opened = self.opened.notified();
        if self.is_starting()
            && let Some(left) = STARTUP_WAIT.checked_sub(self.started.elapsed())
        {
            let _ = timeout(left, opened).await;
        }
    }
}

/// Whether it is about the client's own connection, or asks what the server is.
fn needs_no_node(spec: &Spec) -> bool {
    let is_harmless = matches!(spec.group, Group::Connection | Group::Transactions)
        || spec.has(Mark::WhileStarting);
    let is_own = matches!(spec.run, Handler::Session(_) | Handler::Node(_));
    is_own && is_harmless && spec.flags.has(Flags::LOADING) && !spec.flags.has(Flags::ADMIN)
}

#[cfg(test)]
mod tests {
    use crate::resp::Reply;
    use crate::server::testing::{run, server};

    #[test]
    fn a_node_that_starts_says_so_to_who_wants_more_than_to_introduce_himself() {
        let server = server();
        server.keep_closed();
        for command in [
            "PING",
            "GET k",
            "SET k v",
            "DBSIZE",
            "CLUSTER SLOTS",
            "WATCH k",
            "EVAL x 0",
            "DYNAMO NODES",
            "CONFIG GET port",
        ] {
            assert_eq!(
                run(&server, command),
                Reply::error(super::LOADING),
                "{command}"
            );
        }
        for command in [
            "HELLO 3",
            "CLIENT SETNAME a",
            "SELECT 1",
            "MULTI",
            "TIME",
            "COMMAND COUNT",
        ] {
            assert!(!run(&server, command).is_error(), "{command}");
        }
        let Reply::Verbatim { text, .. } = run(&server, "INFO persistence") else {
            panic!("a text")
        };
        assert!(String::from_utf8_lossy(&text).contains("\r\nloading:1\r\n"));
        assert!(server.health().is_err());
        server.open();
        assert_eq!(
            (run(&server, "PING"), server.health()),
            (Reply::status("PONG"), Ok(()))
        );
    }
}
