//! TLS, by rustls: for clients, between nodes, on the admin port, and for the command line.
//!
//! ```text
//! settings ─▶ files ─▶ Contexts (one for each kind of connection) ─▶ handshake ─▶ Stream
//!                         ▲ replaced whole when settings or files change; connections keep the one that they began with
//! ```
//!
//! `files` reads certificates and keys, `trust` verifies the peer's certificate, `suites` parses OpenSSL's cipher names, and
//! [`authority`] creates test certificates.

mod algorithms;
pub mod authority;
mod contexts;
mod defect;
mod files;
mod leaf;
mod suites;
mod transport;
mod trust;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use self::contexts::Contexts;
pub use self::contexts::{for_command_line, for_https, for_source};
pub use self::defect::certificate_refusal;
pub use self::defect::describe;
pub use self::transport::Stream;
use redynamo_base::metrics;
use redynamo_base::timeouts::server::TLS_HANDSHAKE_TIMEOUT;
use redynamo_config::{Requirement, TlsConfig};

/// The default profile changes the form of some dates when it encodes, and a signature covers the original bytes.
type Certificate = x509_cert::certificate::CertificateInner<x509_cert::certificate::Raw>;

/// The first byte of a TLS handshake. No other protocol that a node accepts starts with it.
pub const HANDSHAKE: u8 = 0x16;
/// The log message for a TLS handshake on a plaintext port.
pub const UNEXPECTED_TLS: &str = "the client uses TLS, and this port does not";

/// The interval at which the TLS files are polled for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A TLS configuration error: one line that names the file or setting, and the cause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(String);

/// The kind of caller that a port expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Party {
    /// Clients. `tls-auth-clients` determines whether they need a certificate.
    Client,
    /// Other nodes, which must present a certificate.
    Peer,
    /// Prometheus and health probes, which present no certificate.
    Admin,
}

/// A rejected connection.
pub struct Refused {
    /// Why the connection was rejected. `UnexpectedEof` means that the other end closed it without sending data, as health checks
    /// do; any other error should be logged.
    pub error: io::Error,
    /// The rejected socket, if nothing was read from it, so that the caller can still reply in plaintext.
    pub socket: Option<TcpStream>,
}

impl From<io::Error> for Refused {
    fn from(error: io::Error) -> Refused {
        Refused {
            error,
            socket: None,
        }
    }
}

/// A node's reloadable TLS state.
#[derive(Default)]
pub struct Tls {
    /// The rustls configurations; `None` while no port uses TLS.
    contexts: ArcSwapOption<Contexts>,
    /// The settings in force, and the digest of their files when they were last read.
    source: Mutex<Option<(TlsConfig, u128)>>,
    /// Counts unencrypted peer connections: each holds a clone of this `Arc`.
    plain_links: Arc<()>,
}

impl Tls {
    /// Loads the files and applies `config`. On error, the previous configuration stays in effect.
    pub fn configure(&self, config: &TlsConfig) -> Result<(), TlsError> {
        let mut source = self.source.lock();
        let read = config
            .is_used()
            .then(|| (config.clone(), files::digest(config)));
        let contexts = config.is_used().then(|| Contexts::load(config));
        self.contexts.store(contexts.transpose()?.map(Arc::new));
        *source = read;
        Ok(())
    }

    /// Returns the earliest expiry of the certificates that this node depends on, in seconds since the epoch.
    pub fn expires(&self) -> Option<u64> {
        Some(self.contexts.load().as_ref()?.expires)
    }

    /// Counts an unencrypted peer connection until the returned guard is dropped.
    pub fn count_plain_link(&self) -> Arc<()> {
        self.plain_links.clone()
    }

    /// Returns the number of unencrypted peer connections.
    pub fn plain_links(&self) -> u64 {
        Arc::strong_count(&self.plain_links) as u64 - 1
    }

    /// Reads the files again whenever they have changed, for as long as the node runs.
    pub async fn watch_files(self: Arc<Self>) {
        let mut seen = None;
        loop {
            sleep(POLL_INTERVAL).await;
            if self.expires().is_some() {
                let tls = self.clone();
                seen = spawn_blocking(move || tls.reload(seen))
                    .await
                    .unwrap_or_default();
            }
        }
    }

    /// Reloads the TLS files if they have changed, and returns their digest, which the next poll passes as `seen`. A change is
    /// loaded only once two polls agree, because a certificate and its key are rarely replaced at the same instant.
    fn reload(&self, seen: Option<u128>) -> Option<u128> {
        let mut source = self.source.lock();
        let (config, read) = source.as_mut()?;
        let digest = files::digest(config);
        if digest != *read && Some(digest) == seen {
            *read = digest;
            match Contexts::load(config) {
                Ok(contexts) => {
                    self.contexts.store(Some(Arc::new(contexts)));
                    tracing::info!("The files for TLS have changed: new connections use them");
                }
                Err(error) => {
                    tracing::warn!(
                        "The files for TLS have changed but cannot be loaded, so the former ones stay in use: {error}"
                    )
                }
            }
        }
        Some(digest)
    }

    /// Runs the TLS handshake on an accepted connection.
    pub async fn accept(
        &self,
        socket: TcpStream,
        party: Party,
        required: Requirement,
    ) -> Result<Stream, Refused> {
        let met = self.meet(socket, party, required).await;
        if matches!(&met, Err(refused) if refused.error.kind() != io::ErrorKind::UnexpectedEof) {
            metrics::TLS_HANDSHAKES_FAILED.increment();
        }
        met
    }

    async fn meet(
        &self,
        socket: TcpStream,
        party: Party,
        required: Requirement,
    ) -> Result<Stream, Refused> {
        let mut first = [0];
        // Limit the wait for the first byte only if TLS is required: a plaintext client may stay idle indefinitely before its
        // first request.
        let silence = if required == Requirement::Yes {
            TLS_HANDSHAKE_TIMEOUT
        } else {
            Duration::MAX
        };
        let peeked = timeout(silence, socket.peek(&mut first)).await;
        if peeked.map_err(too_slow)?.unwrap_or(0) == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let why = match (first == [HANDSHAKE], required) {
            (true, Requirement::No) => UNEXPECTED_TLS,
            (false, Requirement::Yes) => "the client does not use TLS, and this port requires it",
            (false, _) => return Ok(Stream::Plain(socket)),
            (true, _) => {
                let acceptor = TlsAcceptor::from(self.loaded()?.for_accepting(party));
                let accepted = timeout(TLS_HANDSHAKE_TIMEOUT, acceptor.accept(socket)).await;
                let stream = accepted.map_err(too_slow)?.map_err(explained)?;
                return Ok(Stream::Tls(Box::new(stream.into())));
            }
        };
        Err(Refused {
            error: io::Error::other(why),
            socket: Some(socket),
        })
    }

    /// Runs the TLS handshake on an outgoing connection to another node.
    pub async fn connect(&self, socket: TcpStream) -> io::Result<Stream> {
        let connector = TlsConnector::from(self.loaded()?.dialling.clone());
        let stream = connector
            .connect(socket.peer_addr()?.ip().into(), socket)
            .await?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }

    fn loaded(&self) -> io::Result<Arc<Contexts>> {
        self.contexts
            .load_full()
            .ok_or_else(|| io::Error::other("this node has no certificate"))
    }
}

fn explained(error: io::Error) -> io::Error {
    let kind = error.kind();
    certificate_refusal(&error).map_or(error, |why| io::Error::new(kind, why))
}

fn too_slow(_: tokio::time::error::Elapsed) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake took too long")
}
