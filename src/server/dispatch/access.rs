//! Enforces ACL rights: before each command, and when a client's user changes.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::{Server, all_clients};
use redynamo_base::id::{Db, NodeId};
use redynamo_commands::acl::{CallSite, Denial, DenialReason, UserRecord, Users};
use redynamo_commands::core::call_counts::ScriptCalls;
use redynamo_commands::core::errors::NO_AUTH;
use redynamo_commands::core::outcome::Obstacle;
use redynamo_commands::core::spec::{Flags, Group};
use redynamo_commands::{Call, CommandError, Session};
use redynamo_config::Requirement;
use redynamo_executor::access::AccessControl;
use redynamo_peer::{Response, ServerRequest};
use redynamo_storage::{CommitTicket, StoreError};

impl Server {
    /// Checks that the client may run this command in `db`.
    ///
    /// # Errors
    /// The error reply for the client.
    pub(crate) fn admits(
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
            self.log_and_describe_denial(session, &command, &denial, session.context())
        })?;
        self.admits_at_site(call, db)?;
        if session.is_sentinel
            && call.spec.container == "SENTINEL"
            && call.spec.flags.has(Flags::ADMIN)
        {
            return self.admits_on_client_port(session, call, db);
        }
        Ok(())
    }

    /// Refuses what a Redis replica would, if this site follows another. A script is refused only once it has written.
    #[inline]
    fn admits_at_site(&self, call: &Call, db: Db) -> Result<(), Obstacle> {
        let node = self.current.load();
        let site = node.executor.site();
        let spec = call.spec;
        // Functions and indexes belong to the home, whichever database is selected.
        let is_on_shared_keys = || {
            site.shared().contains(db)
                && spec.group != Group::Search
                && call.keys().next().is_some()
        };
        if site.is_writable() || is_on_shared_keys() {
            Ok(())
        } else if spec.flags.has(Flags::WRITE) {
            Err(Obstacle::ReadOnly)
        } else if site.is_loading(db) && spec.flags.has(Flags::READONLY) {
            Err(Obstacle::Loading)
        } else {
            Ok(())
        }
    }

    /// Checks that a client of `sentinel-port` could run this command on the client port.
    #[cold]
    fn admits_on_client_port(
        &self,
        session: &Session,
        call: &Call,
        db: Db,
    ) -> Result<(), CommandError> {
        let config = self.settings.config();
        let needs_certificate =
            config.port.is_none() && config.tls.auth_clients == Requirement::Yes;
        if needs_certificate && config.tls.port.is_some() && !session.tls {
            return Err(NO_AUTH.into());
        }
        self.admits(&mut session.on_client_port(self.accounts.users()), call, db)
    }

    /// Returns whether `protected-mode` rejects a client at `peer`: the address is not loopback, and no password is required.
    pub fn is_protected_from(&self, peer: SocketAddr) -> bool {
        !peer.ip().to_canonical().is_loopback()
            && self.settings.config().protected_mode
            && self.accounts.users().is_open()
    }

    /// Applies changes of the ACL user to a session. The session closes if the user was deleted or lost access to a subscribed
    /// channel.
    #[inline]
    pub(crate) fn refresh(&self, session: &mut Session) {
        if session.early.is_some() {
            self.confirm_early_login(session);
        }
        if session.is_behind(self.accounts.users()) {
            session.catch_up(self.accounts.users());
            session.closing |= self.accounts.has_forbidden_subscription(session);
        }
    }

    /// Resolves when the session's ACL user loses permission to run `call`.
    pub(crate) async fn revoked(&self, session: &mut Session, call: &Call<'_>, db: Db) -> Denial {
        let mut changes = self.accounts.changes();
        loop {
            self.refresh(session);
            if let Err(denial) = session.may(call, db) {
                return denial;
            }
            // This cannot fail, because the channel's sender lives as long as the server.
            let _ = changes.changed().await;
        }
    }
}

impl AccessControl for Server {
    fn all_users(&self) -> &Users {
        self.accounts.users()
    }

    fn merge_peer_users(&self, records: &[UserRecord]) -> Result<Option<CommitTicket>, StoreError> {
        self.accounts.merge_users(records)
    }

    fn store_and_broadcast_users(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        self.accounts.enforce(None);
        Box::pin(self.accounts.spread_users())
    }

    fn answer_server_request(
        self: Arc<Self>,
        from: NodeId,
        request: ServerRequest,
    ) -> BoxFuture<'static, Response> {
        match request {
            ServerRequest::Inspect { request } => self.admin.answer_inspection(self, request),
            ServerRequest::Clients { args } => Box::pin(all_clients::answer_peer(self, args)),
            request => self.shared.clone().answer(from, request),
        }
    }

    fn count_script_calls(&self, calls: &ScriptCalls) {
        self.stats.script_called(calls);
    }

    fn log_and_describe_denial(
        &self,
        session: &Session,
        command: &str,
        denial: &Denial,
        context: CallSite,
    ) -> String {
        // Redis treats a denied `SORT` pattern as an ordinary command error, and omits it from `ACL LOG`.
        if denial.reason != DenialReason::UnnamedKeys {
            self.accounts
                .log_denial(session, &session.user, command, denial, context);
        }
        denial.error(&session.user, context)
    }
}
