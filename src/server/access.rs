//! Enforces ACL rights: before each command, and when a client's user changes.

use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::Server;
use super::host::client_facts;
use crate::base::id::Db;
use crate::base::id::NodeId;
use crate::commands::acl::{CallSite, Denial, DenialReason, UserRecord, Users};
use crate::commands::core::facts::ClientFacts;
use crate::commands::core::host::Host;
use crate::commands::core::session::Subscription;
use crate::commands::{Call, CommandError, Session};
use crate::metrics;
use crate::peer::{Response, ServerRequest};
use crate::replication::access::Access;
use crate::storage::{StoreError, Ticket};

impl Server {
    /// Whether a client may make a call in a database now.
    ///
    /// # Errors
    /// What it is told instead.
    pub(super) fn admits(
        &self,
        session: &mut Session,
        call: &Call,
        db: Db,
    ) -> Result<(), CommandError> {
        self.refresh(session);
        session.admits(call.spec)?;
        self.admits_while_starting(session, call)?;
        session.may(call, db).map_err(|denial| {
            let command = if session.executes {
                "exec".to_owned()
            } else {
                call.spec.full_name()
            };
            self.deny(session, &command, &denial, session.context())
                .into()
        })
    }

    /// Brings a session up to date with its user. It closes if that is gone, or has lost a channel that it listens to.
    #[inline]
    pub(super) fn refresh(&self, session: &mut Session) {
        if session.early.is_some() {
            self.confirm_early_login(session);
        }
        if session.is_behind(&self.users) {
            session.catch_up(&self.users);
            session.closing |= self.hears_too_much(session);
        }
    }

    fn hears_too_much(&self, session: &Session) -> bool {
        let Some(user) = session.restricted().filter(|_| session.subscribed.any()) else {
            return false;
        };
        [
            Subscription::Channel,
            Subscription::Pattern,
            Subscription::Shard,
        ]
        .into_iter()
        .any(|kind| {
            let names = self.pubsub.subscriptions(session.id, kind);
            names
                .iter()
                .any(|name| !user.has_channel(name, kind == Subscription::Pattern))
        })
    }

    /// Ends the connections that a change of users leaves no right to stay, but that of the client that made it, which
    /// gets its reply first.
    pub(super) fn enforce(&self, but: Option<u64>) {
        self.users_changed.send_replace(());
        for client in self.clients.all() {
            let mut session = Session {
                closing: false,
                ..client.state.lock().session.clone()
            };
            session.catch_up(&self.users);
            if Some(session.id) != but && (session.closing || self.hears_too_much(&session)) {
                client.kill.notify_one();
            }
        }
    }

    /// Counts a refusal and adds it to `ACL LOG`. `user` is not the session's where a login failed.
    pub(super) fn log_denial(
        &self,
        session: &Session,
        user: &[u8],
        command: &str,
        denial: &Denial,
        context: CallSite,
    ) {
        metrics::ACCESS_DENIED.increment(denial.reason.word());
        // The client of a script may be another node's.
        let known = self
            .clients
            .get(session.id)
            .map(|client| client_facts(&client));
        let known = known
            .filter(|known| known.session.addr == session.addr)
            .unwrap_or_else(|| ClientFacts::of(session));
        let client = ClientFacts {
            session: session.clone(),
            last_command: command.to_owned(),
            ..known
        };
        self.denials.add(
            denial,
            context,
            user,
            &client,
            self.now_ms(),
            self.settings.config().acl_log_max_len,
        );
    }
}

impl Access for Server {
    fn all_users(&self) -> &Users {
        &self.users
    }

    fn learn_users(&self, records: &[UserRecord]) -> Result<Option<Ticket>, StoreError> {
        self.merge_users(records)
    }

    fn publish_users(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        self.enforce(None);
        Box::pin(self.spread_users())
    }

    fn answer_peer(
        self: Arc<Self>,
        from: NodeId,
        request: ServerRequest,
    ) -> BoxFuture<'static, Response> {
        self.answer_server(from, request)
    }

    fn deny(&self, session: &Session, command: &str, denial: &Denial, context: CallSite) -> String {
        // To Redis those are errors of the command.
        if denial.reason != DenialReason::UnnamedKeys {
            self.log_denial(session, &session.user, command, denial, context);
        }
        denial.error(&session.user, context)
    }
}
