//! Handles clients during startup, while the node loads its data or waits, possibly for long, to join its cluster.
//!
//! Clients are accepted from the start and receive `LOADING`, on which libraries retry or turn to another node. As in Redis, they
//! may meanwhile authenticate, set their protocol and name, and query the server's state. During the first seconds, new clients
//! are delayed instead, so that a quick start causes no errors.
//!
//! A starting node has not loaded its ACL users yet. So it runs no command that needs a permission, and verifies logins again
//! later.

use std::sync::atomic::Ordering;

use tokio::time::timeout;

use super::Server;
use crate::observe::sampler::Samples;
use crate::shared::logins::LOADING;
use redynamo_base::timeouts::server::STARTUP_WAIT;
use redynamo_commands::acl::{Credential, Login};
use redynamo_commands::core::handling::Mark;
use redynamo_commands::core::session::DEFAULT_USER;
use redynamo_commands::core::spec::{Flags, Group, Handler};
use redynamo_commands::{Call, CommandError, Session, Spec};

impl Server {
    /// Makes commands fail with `LOADING` until [`Server::open`].
    pub fn keep_closed(&self) {
        self.starting.store(true, Ordering::Relaxed);
    }

    /// Ends the startup phase, so that commands are served.
    pub fn open(&self) {
        *self.sampler.samples() = Samples::new();
        self.starting.store(false, Ordering::Release);
        self.opened.notify_waiters();
    }

    /// Returns whether the node is still loading its data or joining its cluster.
    pub fn is_starting(&self) -> bool {
        self.starting.load(Ordering::Acquire)
    }

    /// Returns `LOADING` for a command that is not allowed during startup.
    pub(crate) fn admits_while_starting(
        &self,
        session: &Session,
        call: &Call,
    ) -> Result<(), CommandError> {
        // Also reply `LOADING` to `AUTH password` while no password is known. Its usual error, that no password is set, could be
        // wrong, because startup may still load one.
        let is_misled = || {
            call.spec.has(Mark::Authenticates)
                && call.args.len() == 2
                && self.accounts.users().is_open()
        };
        if (self.is_starting() || session.early.is_some())
            && (!needs_no_node(call.spec) || is_misled())
        {
            // Client libraries recognize Redis' `LOADING` error by its exact text, so only `DYNAMO` commands are told why the
            // node is still joining.
            return Err(match (call.spec.group, self.link_failures.joining()) {
                (Group::Dynamo, Some(why)) => format!("LOADING {why}").into(),
                _ => LOADING.into(),
            });
        }
        Ok(())
    }

    /// Authenticates a client again if it logged in during startup, before the ACL users were loaded. Does nothing while the node
    /// is still starting.
    #[cold]
    pub(crate) fn confirm_early_login(&self, session: &mut Session) {
        let Some((user, credential)) = session.early.take_if(|_| !self.is_starting()) else {
            return;
        };
        session.authenticated = false;
        session.user = DEFAULT_USER.into();
        session.login = Login::default();
        let users = self.accounts.users();
        let peer = session.addr.parse();
        if peer.is_ok_and(|peer| self.is_protected_from(peer)) {
            session.closing = true;
        } else if !session.log_in(users, &user, credential) && credential == Credential::Certificate
        {
            session.log_in(users, DEFAULT_USER.as_bytes(), Credential::Nothing);
        }
    }

    /// Waits for startup to finish, but at most until [`STARTUP_WAIT`] after the start.
    pub(crate) async fn await_startup(&self) {
        let opened = self.opened.notified();
        if self.is_starting()
            && let Some(left) = STARTUP_WAIT.checked_sub(self.started.elapsed())
        {
            let _ = timeout(left, opened).await;
        }
    }
}

/// Returns whether the command concerns only the connection or server information, and so may run during startup.
fn needs_no_node(spec: &Spec) -> bool {
    let is_harmless = matches!(spec.group, Group::Connection | Group::Transactions)
        || spec.has(Mark::WhileStarting);
    let is_own = matches!(spec.run, Handler::Session(_) | Handler::Node(_));
    is_own && is_harmless && spec.flags.has(Flags::LOADING) && !spec.flags.has(Flags::ADMIN)
}

#[cfg(test)]
mod tests {
    use crate::testing::{run, server};
    use redynamo_resp::Reply;

    #[test]
    fn a_starting_node_replies_loading_except_to_setup_and_info_commands() {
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
