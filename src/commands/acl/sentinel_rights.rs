//! The fixed rights of clients on `sentinel-port`. They are independent of ACL users, so no login on that port gives access to
//! keys. Only `SENTINEL FAILOVER` also needs the rights that it needs on the client port.

use std::sync::Arc;

use bytes::Bytes;

use super::user::User;
use super::users::Users;
use crate::core::credential::{Credential, PasswordHash, Rights};
use crate::core::denial::{Denial, DenialReason};
use crate::core::session::DEFAULT_USER;
use crate::{Call, Session};
use redynamo_base::id::Db;

/// The commands allowed on `sentinel-port` besides `SENTINEL`.
const COMMANDS: &[&str] = &[
    "auth",
    "client|getname",
    "client|getredir",
    "client|id",
    "client|info",
    "client|no-evict",
    "client|no-touch",
    "client|reply",
    "client|setinfo",
    "client|setname",
    "client|tracking",
    "client|trackinginfo",
    "hello",
    "info",
    "ping",
    "psubscribe",
    "punsubscribe",
    "quit",
    "role",
    "subscribe",
    "unsubscribe",
];

#[derive(Debug)]
struct SentinelRights;

impl Rights for SentinelRights {
    fn check(&self, call: &Call, _: Db) -> Result<(), Denial> {
        let name = call.spec.full_name();
        if call.spec.container == "SENTINEL" || COMMANDS.contains(&name.as_str()) {
            Ok(())
        } else {
            Err(Denial::of(DenialReason::Command, name.as_bytes()))
        }
    }

    /// Allows every channel, because Sentinel clients never receive messages from `PUBLISH`.
    fn has_channel(&self, _: &[u8], _: bool) -> bool {
        true
    }
}

impl Session {
    /// Permanently restricts a new session to the rights of `sentinel-port`.
    pub fn become_sentinel(&mut self, has_password: bool) {
        self.is_sentinel = true;
        self.authenticated = !has_password;
        self.login.restricted = Some(Arc::new(SentinelRights));
    }

    /// Keeps a credential for [`Self::on_client_port`] if it is valid there, and returns whether it is.
    pub fn present(&mut self, users: &Users, user: &[u8], credential: Credential) -> bool {
        let is_valid = Session::default().log_in(users, user, credential);
        if is_valid {
            self.login.presented = Some(Arc::new((Bytes::copy_from_slice(user), credential)));
        }
        is_valid
    }

    /// Returns the session that this client of `sentinel-port` would now have on the client port.
    pub fn on_client_port(&self, users: &Users) -> Session {
        let mut session = Session::new(
            self.id,
            self.addr.clone(),
            self.laddr.clone(),
            users.is_open(),
        );
        if let Some((user, credential)) = self.login.presented.as_deref() {
            session.log_in(users, user, *credential);
        }
        session
    }

    /// Authenticates a session on `sentinel-port` if the password matches or none is configured.
    pub fn log_in_as_sentinel(
        &mut self,
        user: &[u8],
        given: &PasswordHash,
        set: Option<PasswordHash>,
    ) -> bool {
        let accepted = User::unrestricted().with_password(set).has_password(given)
            && user == DEFAULT_USER.as_bytes();
        self.authenticated |= accepted;
        accepted
    }
}
