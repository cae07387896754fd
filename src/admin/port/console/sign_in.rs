//! Decides who may use the console, and as which user.
//!
//! A login yields a token, which the page sends in a header of its own. A cookie would also go to every other port of the
//! machine, and a proxy may need `Authorization`. Any change of the user ends its logins, also one that is undone later.

use std::net::IpAddr;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{ConsoleError, HttpClient, RESP};
use crate::port::AdminPort;
use crate::port::http::HttpRequest;
use redynamo_base::timeouts::server::CONSOLE_LOGIN;
use redynamo_commands::acl::{Credential, PasswordHash, User};
use redynamo_commands::core::session::DEFAULT_USER;
use redynamo_commands::{Call, Session, find};
use redynamo_config::{Config, Requirement};
use redynamo_resp::Protocol;
use redynamo_server::Server;

/// The page sends it with every post, with `-` before a login.
pub(super) const TOKEN_HEADER: &str = "x-redynamo-token";
/// A further login ends the user's oldest.
const MAX_LOGINS_PER_USER: usize = 64;

/// The current logins at this node, oldest first.
#[derive(Default)]
pub(crate) struct ConsoleLogins(Mutex<Vec<ConsoleLogin>>);

#[derive(Clone)]
struct ConsoleLogin {
    /// Such hashes compare in constant time.
    token_hash: blake3::Hash,
    user: Bytes,
    /// The user as it was at the login. A change replaces it.
    account: Weak<User>,
    credential: Credential,
    began: Instant,
}

impl ConsoleLogins {
    /// Returns the new login's token, unless the system has no random numbers.
    fn add(&self, user: &[u8], account: Weak<User>, credential: Credential) -> Option<String> {
        let mut random = [0; 32];
        getrandom::fill(&mut random).ok()?;
        let token = blake3::Hash::from(random).to_string();
        let mut logins = self.0.lock();
        logins.retain(|it| it.began.elapsed() < CONSOLE_LOGIN);
        if logins.iter().filter(|it| it.user == user).count() >= MAX_LOGINS_PER_USER {
            logins.extract_if(.., |it| it.user == user).next();
        }
        logins.push(ConsoleLogin {
            token_hash: blake3::hash(token.as_bytes()),
            user: Bytes::copy_from_slice(user),
            account,
            credential,
            began: Instant::now(),
        });
        Some(token)
    }

    fn get(&self, token: &str) -> Option<ConsoleLogin> {
        let (hash, logins) = (blake3::hash(token.as_bytes()), self.0.lock());
        logins
            .iter()
            .find(|it| it.token_hash == hash && it.began.elapsed() < CONSOLE_LOGIN)
            .cloned()
    }

    fn remove(&self, token: &str) {
        let hash = blake3::hash(token.as_bytes());
        self.0.lock().retain(|it| it.token_hash != hash);
    }
}

/// A post from the console's own page, whose user is not known yet.
pub(super) struct Visit<'a> {
    server: &'a Server,
    logins: &'a ConsoleLogins,
    session: Session,
    token: Option<&'a str>,
    is_local: bool,
}

impl<'a> Visit<'a> {
    pub(super) fn admit(
        port: &'a AdminPort,
        client: HttpClient,
        request: &HttpRequest<'a>,
    ) -> Result<Self, ConsoleError> {
        let server = &*port.server;
        if is_from_other_site(request) {
            return Err(ConsoleError::OtherSite);
        }
        // It may not have received the cluster's users yet.
        if server.is_starting() {
            return Err(ConsoleError::Starting);
        }
        if server.is_protected_from(client.address) {
            return Err(ConsoleError::NotLocal);
        }
        check_transport(&server.settings().config(), client)?;
        let (address, local) = (client.address.to_string(), client.local_address.to_string());
        let mut session = Session::new(server.next_client_id(), address, local, false);
        session.protocol = Protocol::Resp3;
        Ok(Visit {
            server,
            logins: &port.console_logins,
            session,
            token: token_of(request),
            is_local: is_local(client, request),
        })
    }

    /// Runs `AUTH user password`, with the delays and the log of the client port, and returns a token.
    pub(super) async fn log_in(mut self, args: &[Bytes]) -> Result<String, ConsoleError> {
        let (Some(spec), [_, user, password]) = (find(b"AUTH"), args) else {
            return Err(ConsoleError::Malformed);
        };
        let call = Call {
            spec,
            args: &["AUTH".into()],
        };
        let account = self.account(user);
        let accepted = self
            .server
            .logins()
            .log_in(&call, &mut self.session, user, password);
        sleep(self.session.delay).await;
        accepted.map_err(|_| ConsoleError::WrongPassword)?;
        self.check_local_or_has_password()?;
        let credential = Credential::Password(PasswordHash::of(password));
        self.logins
            .add(user, account, credential)
            .ok_or(ConsoleError::NoReply)
    }

    pub(super) fn log_out(self) {
        self.logins.remove(self.token.unwrap_or_default());
    }

    /// Returns a session of the user whom the token names, or without a token, of `default` if that needs no password.
    pub(super) fn resume(mut self) -> Result<Session, ConsoleError> {
        let (users, logins) = (self.server.users(), self.logins);
        if let Some(token) = self.token {
            let login = logins
                .get(token)
                .filter(|it| it.account.ptr_eq(&self.account(&it.user)));
            if !login.is_some_and(|it| self.session.log_in(users, &it.user, it.credential)) {
                logins.remove(token);
                return Err(ConsoleError::Expired);
            }
        } else if !self
            .session
            .log_in(users, DEFAULT_USER.as_bytes(), Credential::Nothing)
        {
            return Err(ConsoleError::NoLogin);
        }
        self.check_local_or_has_password()?;
        Ok(self.session)
    }

    fn account(&self, name: &[u8]) -> Weak<User> {
        let account = self.server.users().get(name);
        account.map_or_else(Weak::new, |(user, _)| Arc::downgrade(&user))
    }

    fn check_local_or_has_password(&self) -> Result<(), ConsoleError> {
        let user = self.server.users().get(&self.session.user);
        let has_password = user.is_some_and(|(user, _)| !user.has_no_password());
        (self.is_local || has_password)
            .then_some(())
            .ok_or(ConsoleError::NotLocal)
    }
}

/// The console must not be a way round the encryption, certificates or file permissions that protect the client port.
fn check_transport(config: &Config, client: HttpClient) -> Result<(), ConsoleError> {
    let has_cluster_port = config.cluster_port.is_some();
    if config.port.is_some() || has_cluster_port && config.tls.cluster_port != Requirement::Yes {
        return Ok(());
    }
    let lacking = if config.tls.port.is_none() && !has_cluster_port {
        "its Unix socket"
    } else if config.tls.auth_clients == Requirement::Yes {
        "a certificate (tls-auth-clients)"
    } else if !client.is_tls {
        "TLS (see admin-port-tls)"
    } else {
        return Ok(());
    };
    Err(ConsoleError::WeakerThanClientPort(lacking))
}

fn token_of<'a>(request: &HttpRequest<'a>) -> Option<&'a str> {
    match request.header(TOKEN_HEADER) {
        Some(token) => Some(token).filter(|it| *it != "-"),
        // A page of 0.4.0 may still be open.
        None => request.header("authorization")?.strip_prefix("Bearer "),
    }
}

/// `Origin` cannot tell, since a proxy may have changed `Host`. But no other site can send the type, or knows a token.
fn is_from_other_site(request: &HttpRequest) -> bool {
    let site = request.header("sec-fetch-site");
    site.is_some_and(|it| it != "same-origin") || request.header("content-type") != Some(RESP)
}

/// Another site can point its own name at 127.0.0.1, and a proxy on this machine speaks for others. So the address is not enough.
fn is_local(client: HttpClient, request: &HttpRequest) -> bool {
    let host = request.header("host").unwrap_or_default();
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };
    let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
    let is_proxied = ["forwarded", "x-forwarded-for", "x-real-ip"]
        .iter()
        .any(|it| request.header(it).is_some());
    // A bare `proxy_pass` adds none of those, and its client can leave out `Origin`. But it replaces the `Connection` that
    // every browser sends.
    let is_direct = request
        .header("connection")
        .is_some_and(|it| it.eq_ignore_ascii_case("keep-alive"));
    let is_own_origin = request
        .header("origin")
        .is_none_or(|origin| origin.split_once("://").is_some_and(|(_, it)| it == host));
    is_loopback(client.address.ip())
        && !is_proxied
        && is_direct
        && is_own_origin
        && (name.eq_ignore_ascii_case("localhost")
            || name.trim_matches(['[', ']']).parse().is_ok_and(is_loopback))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::port::http::{Parsed, parse};
    use crate::testing::server_and_store;

    #[tokio::test(start_paused = true)]
    async fn a_login_expires_and_many_logins_displace_only_those_of_the_same_user() {
        let logins = ConsoleLogins::default();
        let add = |user: &[u8]| logins.add(user, Weak::new(), Credential::Nothing).unwrap();
        let (anna, first) = (add(b"anna"), add(b"bert"));
        let later = Vec::from_iter((0..MAX_LOGINS_PER_USER).map(|_| add(b"bert")));
        assert!(logins.get(&first).is_none() && later.iter().all(|it| logins.get(it).is_some()));
        assert_eq!(logins.get(&anna).unwrap().user, "anna");
        sleep(CONSOLE_LOGIN).await;
        assert!(logins.get(&anna).is_none());
    }

    #[test]
    fn without_a_password_another_machine_is_refused_also_outside_protected_mode() {
        let port = AdminPort::new(&server_and_store("protected-mode no").0);
        let head = format!(
            "POST / HTTP/1.1\r\nHost: localhost\r\nConnection: keep-alive\r\nContent-Type: {RESP}\r\n\r\n"
        );
        let Parsed::Whole(request) = parse(head.as_bytes()) else {
            panic!()
        };
        let refusal = |address: &str| {
            let address = address.parse().unwrap();
            let client = HttpClient {
                address,
                local_address: address,
                is_tls: false,
            };
            Visit::admit(&port, client, &request)
                .and_then(Visit::resume)
                .err()
        };
        assert_eq!(refusal("192.0.2.1:5"), Some(ConsoleError::NotLocal));
        assert_eq!(refusal("[::ffff:127.0.0.1]:5"), None);
    }
}
