//! Authentication, and the limits for unauthenticated connections: their lifetime, their number and the rate of failed logins.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_128;

use super::users::Accounts;
use crate::clients::Clients;
use redynamo_base::timeouts::server::LOGIN_GRACE;
use redynamo_commands::acl::{Credential, Denial, DenialReason, PasswordHash};
use redynamo_commands::node::connection::WRONG_PASSWORD;
use redynamo_commands::{Call, CommandError, Session};
use redynamo_config::Settings;

/// The error for a command or login that must wait for the end of startup.
pub(crate) const LOADING: &str = "LOADING Redis is loading the dataset in memory";

/// The number of failed logins per host and user before throttling starts. Each further failure adds [`DELAY_STEP`] to every
/// login of that pair, even a successful one, since otherwise the delay would reveal a wrong password.
const FREE_FAILURES: u32 = 10;
const DELAY_STEP: Duration = Duration::from_millis(20);
const MAX_DELAY: Duration = Duration::from_secs(1);
/// The count of failed logins for a host and user is reset after this long without a failure.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);
const MAX_GUESSERS: usize = 4096;
/// Failed logins are logged at most once per this interval.
const LOGGED_EVERY: Duration = Duration::from_secs(10);

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Failed logins, and the connections that have not logged in yet.
pub(crate) struct LoginLimits {
    /// The number of failed logins and the time of the latest, keyed by a hash of host and user.
    failures: Mutex<Cache<u128, (u32, Instant)>>,
    /// When a failed login was last logged, and the number of failures since.
    logged: Mutex<(Option<Instant>, u64)>,
    /// Connections that have not logged in, by their id, and since when.
    pending: Mutex<BTreeMap<u64, Instant>>,
}

impl LoginLimits {
    pub(crate) fn new() -> LoginLimits {
        LoginLimits {
            failures: Mutex::new(Cache::new(MAX_GUESSERS)),
            logged: Mutex::default(),
            pending: Mutex::default(),
        }
    }

    /// Notes whether a connection has yet to log in.
    pub(crate) fn set_pending(&self, client: u64, is_pending: bool) {
        let mut pending = self.pending.lock();
        if is_pending {
            pending.entry(client).or_insert_with(Instant::now);
        } else {
            pending.remove(&client);
        }
    }

    /// Records a login attempt, and returns the delay for its reply.
    fn note(&self, address: &str, user: &[u8], failed: bool) -> Duration {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let guesser = xxh3_128(&[host.as_bytes(), b" ", user].concat());
        let mut failures = self.failures.lock();
        let recent = failures
            .get(&guesser)
            .filter(|(_, last)| last.elapsed() < FORGOTTEN_AFTER);
        let before = recent.map_or(0, |(count, _)| *count);
        if failed {
            failures.insert(guesser, (before.saturating_add(1), Instant::now()));
        }
        (DELAY_STEP * before.saturating_sub(FREE_FAILURES)).min(MAX_DELAY)
    }

    /// Logs a failed login. The user name is omitted, because people type their password there by mistake.
    fn log_failure(&self, address: &str) {
        let (last, count) = &mut *self.logged.lock();
        *count += 1;
        if last.is_none_or(|last| last.elapsed() >= LOGGED_EVERY) {
            tracing::warn!(
                "Failed login from {address} ({count} since the last such line): see ACL LOG"
            );
            (*last, *count) = (Some(Instant::now()), 0);
        }
    }

    /// Returns the unauthenticated connections to close: those older than `timeout`, and the oldest if there are over `most`.
    fn overdue(&self, timeout: Option<Duration>, most: usize) -> Vec<u64> {
        let pending = self.pending.lock();
        let surplus = pending.len().saturating_sub(most);
        let is_overdue = |(at, (_, since)): &(usize, (&u64, &Instant))| {
            let allowed = if *at < surplus {
                Some(LOGIN_GRACE)
            } else {
                timeout
            };
            allowed.is_some_and(|allowed| since.elapsed() >= allowed)
        };
        let overdue = pending.iter().enumerate().filter(is_overdue);
        overdue.map(|(_, (id, _))| *id).collect()
    }
}

/// Authenticates clients, and closes connections that do not authenticate in time.
pub struct Logins {
    settings: Arc<Settings>,
    clients: Arc<Clients>,
    accounts: Arc<Accounts>,
    limits: LoginLimits,
}

impl Logins {
    pub(crate) fn new(
        settings: &Arc<Settings>,
        clients: &Arc<Clients>,
        accounts: &Arc<Accounts>,
    ) -> Self {
        Self {
            settings: settings.clone(),
            clients: clients.clone(),
            accounts: accounts.clone(),
            limits: LoginLimits::new(),
        }
    }

    pub(crate) fn limits(&self) -> &LoginLimits {
        &self.limits
    }

    /// Implements `AUTH` and `HELLO … AUTH`.
    pub fn log_in(
        &self,
        call: &Call,
        session: &mut Session,
        user: &[u8],
        password: &[u8],
    ) -> Result<(), CommandError> {
        let given = PasswordHash::of(password);
        let credential = Credential::Password(given);
        let accepted = if session.is_sentinel {
            self.log_in_on_sentinel_port(session, user, given)
        } else {
            let accepted = session.log_in(self.accounts.users(), user, credential);
            session.delay = self.limits.note(&session.addr, user, !accepted);
            accepted
        };
        match (accepted, &mut session.early) {
            (true, None) => {}
            (true, Some(early)) => *early = (Bytes::copy_from_slice(user), credential),
            // A starting node may not have received this user yet.
            (false, Some(_)) => return Err(LOADING.into()),
            (false, None) => {
                let denial = Denial::of(DenialReason::Auth, call.arg(0));
                let command = call.spec.full_name();
                self.accounts
                    .log_denial(session, user, &command, &denial, session.context());
                self.limits.log_failure(&session.addr);
                return Err(WRONG_PASSWORD.into());
            }
        }
        Ok(())
    }

    /// Accepts `sentinel-requirepass`, and after it, or without one, the login of a user.
    fn log_in_on_sentinel_port(
        &self,
        session: &mut Session,
        user: &[u8],
        given: PasswordHash,
    ) -> bool {
        let config = self.settings.config();
        let set = config.sentinel_password.as_ref();
        let hash = set.map(|it| PasswordHash::of(it.as_str().as_bytes()));
        let is_sentinel = session.log_in_as_sentinel(user, &given, hash);
        let is_user = session.authenticated
            && session.present(self.accounts.users(), user, Credential::Password(given));
        // Without `sentinel-requirepass` any password is accepted, but `SENTINEL FAILOVER` shows whether it was right. Such guesses
        // are counted apart, so that a client with a needless Sentinel password does not delay its logins on the other ports.
        let is_right = is_user || is_sentinel && set.is_some();
        let guessed = [&b"sentinel "[..], user].concat();
        session.delay = self.limits.note(&session.addr, &guessed, !is_right);
        is_sentinel || is_user
    }

    /// Implements `tls-auth-clients-user`. As in Redis, a client whose certificate names no enabled user stays `default`.
    pub(crate) fn log_in_by_certificate(&self, session: &mut Session, name: &[u8]) {
        if session.is_sentinel {
            session.present(self.accounts.users(), name, Credential::Certificate);
            return;
        }
        let accepted = session.log_in(self.accounts.users(), name, Credential::Certificate);
        if let Some(early) = &mut session.early {
            *early = (Bytes::copy_from_slice(name), Credential::Certificate);
        } else if !accepted {
            let denial = Denial::of(DenialReason::Certificate, b"");
            self.accounts
                .log_denial(session, name, "", &denial, session.context());
        }
    }

    /// Starts the task that ends connections that do not log in.
    pub fn start_watching(self: &Arc<Self>) {
        tokio::spawn(self.clone().watch_logins());
    }

    async fn watch_logins(self: Arc<Self>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let config = self.settings.config();
            let overdue = self
                .limits
                .overdue(config.login_timeout, config.maxclients_unauthenticated);
            if !overdue.is_empty() {
                let count = overdue.len();
                tracing::info!(
                    "{count} connections closed without a login: they exceeded login-timeout or maxclients-unauthenticated"
                );
                self.clients.kill(&overdue);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_logins_temporarily_delay_further_logins_of_only_the_same_host_and_user() {
        let logins = LoginLimits::new();
        let delays: Vec<_> = (0..100)
            .map(|port| logins.note(&format!("10.0.0.1:{port}"), b"app", true))
            .collect();
        assert_eq!(
            [delays[10], delays[11], delays[99]],
            [Duration::ZERO, DELAY_STEP, MAX_DELAY]
        );
        assert_eq!(
            logins.note("10.0.0.1:1", b"app", false),
            MAX_DELAY,
            "the delay does not reveal a correct password"
        );
        assert!(
            logins.note("10.0.0.2:1", b"app", false).is_zero()
                && logins.note("10.0.0.1:1", b"ops", false).is_zero()
        );
        advance(FORGOTTEN_AFTER).await;
        assert!(logins.note("10.0.0.1:1", b"app", false).is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn over_the_unauthenticated_client_limit_the_oldest_are_dropped_after_a_grace_period() {
        let logins = LoginLimits::new();
        let timeout = Some(Duration::from_secs(60));
        (1..=5).for_each(|id| logins.set_pending(id, true));
        logins.set_pending(2, false);
        assert!(logins.overdue(timeout, 2).is_empty());
        advance(LOGIN_GRACE).await;
        assert_eq!(logins.overdue(timeout, 2), [1, 3]);
        advance(Duration::from_secs(60)).await;
        assert_eq!(
            (logins.overdue(timeout, 9), logins.overdue(None, 9)),
            (vec![1, 3, 4, 5], vec![])
        );
    }
}
