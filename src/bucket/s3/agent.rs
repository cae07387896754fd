//! The HTTP client for a bucket and for the services that issue its credentials.
//!
//! ureq's own TLS accepts no custom verifier, so it would refuse a trusted self-signed certificate and accept an expired
//! authority. The connector here uses the rules of [`redynamo_tls`].

use std::fmt;
use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use ureq::http::Uri;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{
    Buffers, ConnectProxyConnector, ConnectionDetails, Connector, LazyBuffers, NextTimeout,
    TcpConnector, Transport, TransportAdapter,
};
use ureq::{Agent, Error, Proxy, ProxyProtocol};

use super::S3Error;
use redynamo_base::timeouts::storage::{S3_CONNECT_TIMEOUT, S3_IDLE_TIMEOUT};
use redynamo_config::{BucketConfig, Proxies};
use redynamo_tls as tls;

/// Creates an HTTP client for the server at `url`. `timeout` limits each request.
pub(super) fn for_server(
    url: &str,
    config: &BucketConfig,
    proxies: Option<&Proxies>,
    timeout: Duration,
) -> Result<Agent, S3Error> {
    let url: Uri = url.parse().map_err(|_| S3Error::Url)?;
    let proxy = proxies
        .and_then(|all| all.for_url(&url))
        .and_then(parse_http_proxy);
    let mut trusted = Vec::new();
    let is_https = |url: &Uri| url.scheme_str() == Some("https");
    if proxy.iter().map(Proxy::uri).any(is_https) || is_https(&url) {
        trusted = match config.authority_file.as_deref() {
            None => rustls_native_certs::load_native_certs().certs,
            file => rustls_native_certs::load_certs_from_paths(file, None).certs,
        };
        if trusted.is_empty() {
            return Err(S3Error::NoAuthorities);
        }
    }
    let tls = tls::for_https(trusted).map_err(|error| S3Error::Tls(error.to_string()))?;
    let settings = Agent::config_builder()
        .proxy(proxy)
        .user_agent(concat!("redynamo/", env!("CARGO_PKG_VERSION")))
        .http_status_as_error(false)
        .max_redirects(0)
        .timeout_connect(Some(S3_CONNECT_TIMEOUT))
        .timeout_per_read(Some(S3_IDLE_TIMEOUT))
        .timeout_per_write(Some(S3_IDLE_TIMEOUT))
        .timeout_global(Some(timeout))
        .build();
    let connector =
        ().chain(ConnectProxyConnector::default())
            .chain(TcpConnector::default())
            .chain(TlsConnector(tls));
    let resolver = DefaultResolver::default();
    Ok(Agent::with_parts(settings, connector, resolver))
}

fn parse_http_proxy(proxy: &str) -> Option<Proxy> {
    let is_http = |it: &Proxy| matches!(it.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);
    let proxy = Proxy::new(proxy).ok().filter(is_http).and_then(with_tunnel);
    if proxy.is_none() {
        tracing::warn!(
            "A proxy variable is ignored for backups: it is not an http:// or https:// URL"
        );
    }
    proxy
}

/// Sends plain HTTP through `CONNECT` too, since that is the only method that the manual asks a proxy to allow.
fn with_tunnel(proxy: Proxy) -> Option<Proxy> {
    let mut copy = Proxy::builder(proxy.protocol())
        .host(proxy.host())
        .port(proxy.port());
    if let Some(username) = proxy.username() {
        copy = copy.username(username);
    }
    if let Some(password) = proxy.password() {
        copy = copy.password(password);
    }
    copy.force_tunnel(true).build().ok()
}

#[derive(Debug)]
struct TlsConnector(Arc<ClientConfig>);

impl<Plain: Transport> Connector<Plain> for TlsConnector {
    type Out = Box<dyn Transport>;

    fn connect(
        &self,
        details: &ConnectionDetails,
        plain: Option<Plain>,
    ) -> Result<Option<Self::Out>, Error> {
        let plain: Self::Out = Box::new(plain.ok_or(Error::ConnectionFailed)?);
        if !details.needs_tls() {
            return Ok(Some(plain));
        }
        let host = details.uri.host().unwrap_or_default();
        let host = host.trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(|_| Error::HostNotFound)?;
        let mut session = ClientConnection::new(self.0.clone(), name)?;
        let mut socket = TransportAdapter::new(plain, details.current_time.clone());
        socket.set_timeout(details.timeout);
        session.complete_io(&mut socket)?;
        let sizes = details.config;
        Ok(Some(Box::new(TlsTransport {
            stream: StreamOwned::new(session, socket),
            buffers: LazyBuffers::new(sizes.input_buffer_size(), sizes.output_buffer_size()),
        })))
    }
}

struct TlsTransport {
    stream: StreamOwned<ClientConnection, TransportAdapter>,
    buffers: LazyBuffers,
}

impl fmt::Debug for TlsTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Encrypted")
    }
}

impl Transport for TlsTransport {
    fn is_tls(&self) -> bool {
        true
    }

    fn is_open(&mut self) -> bool {
        self.stream.sock.get_mut().is_open()
    }

    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, count: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.stream.sock.set_timeout(timeout);
        self.stream.write_all(&self.buffers.output()[..count])?;
        Ok(self.stream.flush()?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.stream.sock.set_timeout(timeout);
        let count = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(count);
        Ok(count != 0)
    }
}
