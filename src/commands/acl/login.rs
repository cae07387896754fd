//! Logs a session in, and keeps it up to date when its user changes.

use std::sync::Arc;

use bytes::Bytes;

use super::needs::WRITE;
use super::user::User;
use super::users::Users;
use crate::core::credential::{Credential, Login, Rights};
use crate::core::denial::{CallSite, Denial};
use crate::{Call, Session, Spec};
use redynamo_base::id::Db;

impl Session {
    /// Logs the session in as `name` if the credential is valid; otherwise changes nothing.
    pub fn log_in(&mut self, users: &Users, name: &[u8], credential: Credential) -> bool {
        let generation = users.generation();
        let Some((user, removals)) = users.get(name).filter(|_| !self.is_sentinel) else {
            return false;
        };
        let accepted = match credential {
            Credential::Nothing => user.has_no_password(),
            Credential::Password(hash) => user.has_password(&hash),
            Credential::Certificate => true,
        };
        if !(accepted & user.is_enabled()) {
            return false;
        }
        self.authenticated = true;
        self.user = Bytes::copy_from_slice(name);
        self.login = Login {
            restricted: restrictions(user),
            removals,
            generation,
            presented: None,
        };
        true
    }

    /// Returns whether any ACL user has changed since the session last loaded its user's rights.
    #[inline]
    pub fn is_behind(&self, users: &Users) -> bool {
        self.login.generation != users.generation()
    }

    /// Reloads the session's user. If the user was deleted, the session loses all rights and closes.
    pub fn catch_up(&mut self, users: &Users) {
        self.login.generation = users.generation();
        if self.is_sentinel {
            return;
        }
        let user = match users.get(&self.user) {
            Some((user, removals)) if removals == self.login.removals => user,
            _ => {
                self.authenticated = false;
                self.closing = true;
                Arc::new(User::new(false))
            }
        };
        self.login.restricted = restrictions(user);
    }

    /// Returns the user's rights, or `None` if the user is unrestricted.
    #[inline]
    pub fn restricted(&self) -> Option<&dyn Rights> {
        self.login.restricted.as_deref()
    }

    /// Checks that the session's user may run `call` in `db`.
    #[inline]
    pub fn may(&self, call: &Call, db: Db) -> Result<(), Denial> {
        self.restricted()
            .map_or(Ok(()), |user| user.check(call, db))
    }

    /// Returns whether the current command is top-level, being queued, or run by `EXEC`.
    pub fn context(&self) -> CallSite {
        match (self.executes, self.multi) {
            (true, _) => CallSite::Exec,
            (false, Some(_)) => CallSite::Queued,
            (false, None) => CallSite::TopLevel,
        }
    }

    /// Encodes the session's identity, so that another node can run its script with its rights. Returns `None` for an
    /// unrestricted user.
    pub fn caller(&self, command: &[u8]) -> Option<Bytes> {
        self.restricted()?;
        let client = format!("{} {} {} ", self.login.removals, self.id, self.addr);
        let command = command.to_ascii_lowercase();
        let parts = [client.as_bytes(), &command, b" ", &self.user];
        Some(parts.concat().into())
    }

    /// Decodes a script's caller, sent by another node, into a session and a command name. The user's rights are looked up on
    /// this node.
    pub fn of_caller(caller: &[u8], users: &Users) -> Option<(Session, String)> {
        let mut words = caller.splitn(5, |byte| *byte == b' ');
        let mut text = || String::from_utf8(words.next()?.to_vec()).ok();
        let removals = text()?.parse().ok()?;
        let id = text()?.parse().ok()?;
        let addr = text()?;
        let command = text()?;
        let mut session = Session::new(id, addr, String::new(), true);
        session.user = Bytes::copy_from_slice(words.next()?);
        session.login.removals = removals;
        session.catch_up(users);
        Some((session, command))
    }
}

fn restrictions(user: Arc<User>) -> Option<Arc<dyn Rights>> {
    if user.may_do_everything() {
        None
    } else {
        Some(user)
    }
}

impl Rights for User {
    fn has_keys_under(&self, db: Db, prefix: &[u8], rights: u8) -> bool {
        User::has_keys_under(self, db, prefix, rights)
    }

    fn may_apply(&self, command: &Spec, db: Db, key: Option<&[u8]>, writes: bool) -> bool {
        User::may_apply(self, command, db, key, if writes { WRITE } else { 0 })
    }

    fn check(&self, call: &Call, db: Db) -> Result<(), Denial> {
        User::check(self, call, db)
    }

    fn has_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        User::has_channel(self, name, is_pattern)
    }
}
