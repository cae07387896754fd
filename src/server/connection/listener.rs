//! Accepts or rejects clients: connection limits, protected mode, and Redis' socket options.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::clients::ids::id_prefix;
use crate::dispatch::Server;
use crate::shared::logins::LOADING;
use redynamo_base::timeouts::server::{
    ACCEPT_BACKOFF, CLIENT_SLOT_WAIT, CLOSING_IDLE_TIMEOUT, CLOSING_TIMEOUT,
};
use redynamo_commands::Session;
use redynamo_commands::acl::Credential;
use redynamo_commands::core::session::ClientMode;
use redynamo_config::{Config, Requirement};
use redynamo_tls::{Party, Stream};

const TOO_MANY: &str = "ERR max number of clients reached";

const PROTECTED: &str = "DENIED this node is in protected mode, because no password is set. It serves this machine \
only. To serve others: set a password with 'requirepass' (in the configuration, or with CONFIG SET from this machine); \
or, if the network is trusted, set 'protected-mode no'.";

/// The ports on which clients are served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientPort {
    /// The default listeners, configured by `port` and `unixsocket`.
    Plain,
    Tls,
    Cluster,
    Sentinel,
    SentinelData,
}

impl ClientPort {
    fn mode_and_tls(self, config: &Config) -> (ClientMode, Requirement) {
        match self {
            ClientPort::Plain => (ClientMode::Standalone, Requirement::No),
            ClientPort::Tls => (ClientMode::Standalone, Requirement::Yes),
            ClientPort::Cluster => (ClientMode::Cluster, config.tls.cluster_port),
            ClientPort::Sentinel => (ClientMode::Standalone, config.tls.sentinel_port),
            // It stands for both `port` and `tls-port`, and admits no client that they would refuse.
            ClientPort::SentinelData => {
                let tls = match (config.port, config.tls.port) {
                    (Some(_), Some(_)) => Requirement::Optional,
                    (Some(_), None) => Requirement::No,
                    (None, Some(_)) => Requirement::Yes,
                    (None, None) => config.tls.cluster_port,
                };
                (ClientMode::Standalone, tls)
            }
        }
    }
}

/// A socket that clients connect to.
pub enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Listener {
    /// The next client, and its address if it has one.
    async fn accept(&self) -> io::Result<(Stream, Option<SocketAddr>)> {
        Ok(match self {
            Listener::Tcp(listener) => {
                let (socket, peer) = listener.accept().await?;
                (Stream::Plain(socket), Some(peer))
            }
            Listener::Unix(listener) => (Stream::Unix(listener.accept().await?.0), None),
        })
    }
}

/// An accepted connection that is not yet admitted or rejected.
struct Newcomer {
    stream: Stream,
    peer: Option<SocketAddr>,
    /// The deadline until which this connection may wait for admission when `maxclients` is reached.
    until: Instant,
    /// This connection's place among the limited number that may wait for admission when `maxclients` is reached.
    place: Option<SemaphorePermit<'static>>,
}

impl Server {
    /// Starts the task that accepts clients.
    pub fn listen(self: Arc<Self>, listener: Listener, port: ClientPort) -> JoinHandle<()> {
        tokio::spawn(self.accept(listener, port))
    }

    /// Accepts clients for as long as the listener lives.
    ///
    /// A client that has just disconnected may still be counted, so at `maxclients` new clients wait briefly, in FIFO order.
    async fn accept(self: Arc<Self>, listener: Listener, port: ClientPort) {
        let mut line = VecDeque::<Newcomer>::new();
        loop {
            let accepted = match line.front() {
                Some(first) => timeout_at(first.until, listener.accept()).await.ok(),
                None => Some(listener.accept().await),
            };
            match accepted {
                Some(Ok((stream, peer))) => line.push_back(Newcomer {
                    stream,
                    peer,
                    until: Instant::now() + CLIENT_SLOT_WAIT,
                    place: SENT_AWAY.try_acquire().ok(),
                }),
                Some(Err(error)) => {
                    // The process is probably out of file descriptors, so wait for connections to close.
                    tracing::warn!("a client could not be accepted: {error}");
                    sleep(ACCEPT_BACKOFF).await;
                }
                None => {}
            }
            while let Some(first) = self.next_in(&mut line) {
                drop(first.place);
                self.clone().admit(first.stream, first.peer, port);
            }
        }
    }

    /// Returns the oldest new connection, to be admitted or rejected now. Returns `None` while `maxclients` is reached and the
    /// connection may still wait for another client to leave.
    fn next_in(&self, line: &mut VecDeque<Newcomer>) -> Option<Newcomer> {
        let may_wait = line.back()?.place.is_some() && Instant::now() < line.front()?.until;
        if may_wait && self.is_full() {
            return None;
        }
        line.pop_front()
    }

    /// Returns an id that no other client of the cluster has. It stays below 2^53, which JavaScript and Lua hold exactly.
    pub fn next_client_id(&self) -> u64 {
        let view = self.node().executor.view().load_full();
        let runs = view
            .nodes
            .iter()
            .map(|(id, it)| (*id, it.member.incarnation));
        (id_prefix(view.me, runs) << 32) + self.clients.next_id()
    }

    pub fn is_full(&self) -> bool {
        self.clients.len() >= self.clients.limit(&self.settings.config())
    }

    fn admit(self: Arc<Self>, stream: Stream, peer: Option<SocketAddr>, port: ClientPort) {
        let config = self.settings.config();
        let (mode, tls) = port.mode_and_tls(&config);
        // Sentinel clients may need no password, so the last 10 % of `maxclients` are reserved for other clients.
        let is_sentinel = port == ClientPort::Sentinel;
        if self.is_full()
            || is_sentinel && self.clients.len() * 10 >= self.clients.limit(&config) * 9
        {
            let limit = self.clients.limit(&config);
            if limit < config.maxclients as usize {
                tracing::warn!("A client is refused: maxmemory leaves room for {limit} clients");
            }
            return self.reject(stream, tls, TOO_MANY);
        }
        let is_early = self.is_starting();
        if is_sentinel && (is_early || !self.sentinel.has_quorum()) {
            // Close without an error, which Predis would pass to the application instead of asking the next Sentinel.
            return;
        }
        if peer.is_some_and(|peer| self.is_protected_from(peer)) {
            // During startup, reply `LOADING` instead of the protected mode error: the node may still learn a password from its
            // peers, which would lift protected mode.
            return self.reject(stream, tls, if is_early { LOADING } else { PROTECTED });
        }
        let laddr = if let Ok(socket) = stream.socket() {
            let _ = socket.set_nodelay(true);
            if let Some(interval) = config.tcp_keepalive {
                let _ = SockRef::from(socket).set_tcp_keepalive(&keepalive(interval));
            }
            socket.local_addr().ok().map(|addr| addr.to_string())
        } else {
            let path = config.unix_socket.as_ref();
            path.map(|path| format!("{}:0", path.display()))
        };
        let laddr = laddr.unwrap_or_default();
        let mut session = Session::new(
            self.next_client_id(),
            peer.map_or_else(|| laddr.clone(), |peer| peer.to_string()),
            laddr,
            self.accounts.users().is_open(),
        );
        session.early = is_early.then(|| (session.user.clone(), Credential::Nothing));
        session.mode = mode;
        session.is_unix = peer.is_none();
        session.is_sentinel_data = port == ClientPort::SentinelData;
        if is_sentinel {
            session.become_sentinel(config.sentinel_password.is_some());
        }
        session.slots_seen = Some(self.node().executor.view().load().slots.hash);
        if mode == ClientMode::Cluster {
            self.slots.note(&self.node());
        }
        self.stats.here().connections.add(1);
        self.serve(stream, tls, session);
    }

    /// Performs the TLS handshake if the port uses TLS. If so configured, also logs the client in as the user that its
    /// certificate's common name identifies.
    pub(crate) async fn meet(
        &self,
        socket: Stream,
        tls: Requirement,
        session: &mut Session,
    ) -> Option<Stream> {
        let stream = self.handshake(socket, tls).await?;
        session.tls = stream.is_tls();
        if self.settings.config().tls.user_by_name
            && let Some(name) = stream.common_name()
        {
            self.logins.log_in_by_certificate(session, &name);
        }
        Some(stream)
    }

    async fn handshake(&self, stream: Stream, tls: Requirement) -> Option<Stream> {
        match stream {
            Stream::Plain(socket) if tls != Requirement::No => {
                self.accept_or_log(socket, Party::Client, tls).await
            }
            // Without TLS, return at once instead of waiting for the client's first byte. The server may have to send an error
            // before the first request.
            plain => Some(plain),
        }
    }

    /// Performs the TLS handshake where configured. Logs a failure and returns `None`.
    pub async fn accept_or_log(
        &self,
        socket: TcpStream,
        party: Party,
        tls: Requirement,
    ) -> Option<Stream> {
        let (from, port) = (socket.peer_addr().ok()?, socket.local_addr().ok()?.port());
        let accepted = self.tls.accept(socket, party, tls).await;
        let met = accepted.map_err(|refused| refused.error);
        if let Err(error) = &met
            && error.kind() != ErrorKind::UnexpectedEof
        {
            tracing::warn!("A client from {from} is refused on port {port}: {error}");
        }
        met.ok()
    }

    fn reject(self: Arc<Self>, stream: Stream, tls: Requirement, why: &str) {
        let why = format!("-{why}\r\n").into_bytes();
        self.stats.here().rejected_connections.add(1);
        // A rejected connection holds a file descriptor while its error is sent, but does not count against `maxclients`. If too
        // many are open, close this one without waiting.
        let Ok(place) = SENT_AWAY.try_acquire() else {
            let _ = match &stream {
                Stream::Plain(socket) if tls == Requirement::No => SockRef::from(socket).send(&why),
                Stream::Unix(socket) => SockRef::from(socket).send(&why),
                _ => return,
            };
            return;
        };
        tokio::spawn(async move {
            let Ok(Some(mut stream)) =
                timeout(CLOSING_IDLE_TIMEOUT, self.handshake(stream, tls)).await
            else {
                return;
            };
            let _ = stream.write_all(&why).await;
            let _ = timeout(CLOSING_IDLE_TIMEOUT, close_and_drain(&mut stream)).await;
            drop(place);
        });
    }
}

/// Limits the number of connections that hold a file descriptor without counting as clients: those that wait because `maxclients`
/// is reached, and rejected ones whose input is still being drained.
static SENT_AWAY: Semaphore = Semaphore::const_new(32);

/// Closes the sending side and drains the input. Otherwise the kernel would reset the connection, and a client that is still
/// writing would never read the error.
pub(crate) async fn close_and_drain(stream: &mut Stream) {
    let _ = stream.shutdown().await;
    let mut rest = vec![0; 16 * 1024];
    let reading = async {
        while let Ok(Ok(1..)) = timeout(CLOSING_IDLE_TIMEOUT, stream.read(&mut rest)).await {}
    };
    let _ = timeout(CLOSING_TIMEOUT, reading).await;
}

/// Returns Redis' keepalive settings: three probes after `interval` of silence, which detect a dead client after twice
/// `interval`.
fn keepalive(interval: Duration) -> TcpKeepalive {
    let between = (interval / 3).max(Duration::from_secs(1));
    TcpKeepalive::new()
        .with_time(interval)
        .with_interval(between)
        .with_retries(3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keepalive_is_configured_with_three_probes_per_interval() {
        let asked = format!("{:?}", keepalive(Duration::from_secs(300)));
        for part in [
            "time: Some(300s)",
            "interval: Some(100s)",
            "retries: Some(3)",
        ] {
            assert!(asked.contains(part), "{asked}");
        }
    }
}
