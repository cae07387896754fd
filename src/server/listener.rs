//! Accepting clients: limits, protected mode, and sockets set as Redis sets them; and sending them away.

use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::Server;
use super::starting::LOADING;
use crate::commands::Session;
use crate::commands::acl::Credential;
use crate::commands::session::Face;

const TOO_MANY: &str = "ERR max number of clients reached";

const PROTECTED: &str = "DENIED this node is in protected mode, because no password is set. It serves this machine \
only. To serve others: set a password with 'requirepass' (in the configuration, or with CONFIG SET from this machine); \
or, if the network is trusted, set 'protected-mode no'.";

impl Server {
    /// Accepts clients of a face for as long as the listener lives.
    pub async fn accept(self: Arc<Self>, listener: TcpListener, face: Face) {
        loop {
            match listener.accept().await {
                Ok((stream, peer)) => self.clone().receive(stream, peer, face),
                Err(error) => {
                    // Out of descriptors, most likely: others must leave first.
                    tracing::warn!("a client could not be accepted: {error}");
                    sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// Lets a client in, if there is room for it. Whoever has just left may still be counted.
    fn receive(self: Arc<Self>, stream: TcpStream, peer: SocketAddr, face: Face) {
        match SENT_AWAY.try_acquire() {
            Ok(place) if self.is_full() => {
                tokio::spawn(async move {
                    sleep(LEAVING).await;
                    drop(place);
                    self.admit(stream, peer, face);
                });
            }
            _ => self.admit(stream, peer, face),
        }
    }

    fn is_full(&self) -> bool {
        self.clients.len() >= self.settings.config().maxclients as usize
    }

    /// Whether protected mode keeps a client out.
    pub(super) fn is_protected_from(&self, peer: SocketAddr) -> bool {
        !peer.ip().to_canonical().is_loopback() && self.settings.config().protected_mode && self.users.is_open()
    }

    fn admit(self: Arc<Self>, stream: TcpStream, peer: SocketAddr, face: Face) {
        let config = self.settings.config();
        if self.is_full() {
            return self.turn_away(stream, TOO_MANY);
        }
        let is_early = self.is_starting();
        if self.is_protected_from(peer) {
            // A node that starts may yet learn of a password.
            return self.turn_away(stream, if is_early { LOADING } else { PROTECTED });
        }
        let _ = stream.set_nodelay(true);
        if let Some(interval) = config.tcp_keepalive {
            let _ = SockRef::from(&stream).set_tcp_keepalive(&keepalive(interval));
        }
        let laddr = stream.local_addr().map_or_else(|_| String::new(), |addr| addr.to_string());
        let mut session = Session::new(self.clients.next_id(), peer.to_string(), laddr, self.users.is_open());
        session.early = is_early.then(|| (session.user.clone(), Credential::Nothing));
        session.face = face;
        session.slots_seen = Some(self.node().coordinator.view.load().slots.hash);
        if face == Face::Cluster {
            self.slots.note(&self.node());
        }
        self.stats.here().connections.add(1);
        tokio::spawn(self.serve(stream, session));
    }

    fn turn_away(&self, mut stream: TcpStream, why: &str) {
        let why = format!("-{why}\r\n").into_bytes();
        self.stats.here().rejected_connections.add(1);
        // They do not count as clients, and each has a file open: in a crowd the others are gone at once.
        let Ok(place) = SENT_AWAY.try_acquire() else {
            let _ = stream.into_std().and_then(|mut stream| stream.write(&why));
            return;
        };
        tokio::spawn(async move {
            let _ = stream.write_all(&why).await;
            let _ = timeout(MOMENT, see_out(&mut stream)).await;
            drop(place);
        });
    }
}

/// Clients that are sent away and still read at once.
static SENT_AWAY: Semaphore = Semaphore::const_new(32);

/// How long it takes at most to notice that a client has left.
const LEAVING: Duration = Duration::from_millis(20);

/// How long a client that is sent away may take to leave, or to send more.
const MOMENT: Duration = Duration::from_secs(1);

/// Ends a connection from this side. What its client still sends is read: else the kernel would reset the connection, and a
/// client that is writing would never read why.
pub(super) async fn see_out(stream: &mut TcpStream) {
    let _ = stream.shutdown().await;
    let mut rest = vec![0; 16 * 1024];
    while let Ok(Ok(1..)) = timeout(MOMENT, stream.read(&mut rest)).await {}
}

/// A client that has been silent for `interval` is asked three times whether it is there, and has vanished after twice
/// `interval`: as in Redis.
fn keepalive(interval: Duration) -> TcpKeepalive {
    let between = (interval / 3).max(Duration::from_secs(1));
    TcpKeepalive::new().with_time(interval).with_interval(between).with_retries(3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_has_vanished_is_gone_after_twice_the_time() {
        let asked = format!("{:?}", keepalive(Duration::from_secs(300)));
        for part in ["time: Some(300s)", "interval: Some(100s)", "retries: Some(3)"] {
            assert!(asked.contains(part), "{asked}");
        }
    }
}
