//! The settings of TLS, typed. Their files are read by [`redynamo_tls`], and only if some port uses TLS.

use std::path::PathBuf;

use super::texts::{Unfit, Values};
use super::types::Secret;

/// The TLS session cache is preallocated, so it is capped even where Redis has no limit.
const MAX_SESSIONS: usize = 1 << 20;

/// Whether TLS or a certificate is required from the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    No,
    /// The other end may use TLS or present a certificate, but need not.
    Optional,
    Yes,
}

/// A certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyFiles {
    /// The certificate, followed by its chain.
    pub certificate: PathBuf,
    /// The private key, which may be in the certificate's file.
    pub key: PathBuf,
    /// The passphrase of the private key.
    pub password: Option<Secret>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsConfig {
    /// Port of standalone mode over TLS.
    pub port: Option<u16>,
    /// TLS between nodes.
    pub cluster: Requirement,
    /// Whether TLS is required on the port for Redis Cluster clients.
    pub cluster_port: Requirement,
    /// Whether clients of `sentinel-port` speak TLS.
    pub sentinel_port: Requirement,
    /// TLS on the admin port.
    pub admin_port: Requirement,
    /// The certificate that this node presents.
    pub server: Option<KeyFiles>,
    /// The certificate for outgoing connections, if it differs from the server certificate.
    pub client: Option<KeyFiles>,
    /// A file of trusted authorities.
    pub authority_file: Option<PathBuf>,
    /// A directory of trusted CA certificates.
    pub authority_dir: Option<PathBuf>,
    /// Whether clients must present a certificate.
    pub auth_clients: Requirement,
    /// Whether a client is logged in as the ACL user named by its certificate's common name.
    pub user_by_name: bool,
    /// The allowed TLS versions, in OpenSSL syntax.
    pub protocols: String,
    /// The TLS 1.3 cipher suites, in OpenSSL syntax.
    pub ciphersuites: String,
    /// The TLS 1.2 cipher suites, in OpenSSL syntax.
    pub ciphers: String,
    /// Whether the server's cipher order takes precedence over the client's.
    pub prefer_server_ciphers: bool,
    /// How many sessions of clients can be resumed, and for how many seconds.
    pub session_cache: Option<(usize, u64)>,
}

impl TlsConfig {
    pub(super) fn read(values: &Values) -> Result<TlsConfig, Unfit> {
        let port = Some(values.number("tls-port")?).filter(|port| *port > 0);
        let requirement = |name| match values.named(name) {
            "yes" => Requirement::Yes,
            "optional" => Requirement::Optional,
            "auto" if port.is_some() && values.named("port") == "0" => Requirement::Yes,
            _ => Requirement::No,
        };
        let files = |certificate, key, password| {
            let certificate = values.file(certificate)?;
            let key = values.file(key).unwrap_or_else(|| certificate.clone());
            Some(KeyFiles {
                certificate,
                key,
                password: values.secret(password),
            })
        };
        let sessions = match values.number("tls-session-cache-size")? {
            size @ 1..MAX_SESSIONS => size,
            _ => MAX_SESSIONS,
        };
        Ok(TlsConfig {
            port,
            cluster: requirement("tls-cluster"),
            cluster_port: requirement("cluster-port-tls"),
            sentinel_port: requirement("sentinel-port-tls"),
            admin_port: requirement("admin-port-tls"),
            server: files("tls-cert-file", "tls-key-file", "tls-key-file-pass"),
            client: files(
                "tls-client-cert-file",
                "tls-client-key-file",
                "tls-client-key-file-pass",
            ),
            authority_file: values.file("tls-ca-cert-file"),
            authority_dir: values.file("tls-ca-cert-dir"),
            auth_clients: requirement("tls-auth-clients"),
            user_by_name: values.named("tls-auth-clients-user") == "CN",
            protocols: values.owned("tls-protocols"),
            ciphersuites: values.owned("tls-ciphersuites"),
            ciphers: values.owned("tls-ciphers"),
            prefer_server_ciphers: values.yes("tls-prefer-server-ciphers"),
            session_cache: values
                .yes("tls-session-caching")
                .then_some((sessions, values.number("tls-session-cache-timeout")?)),
        })
    }

    /// Whether any port speaks TLS.
    pub fn is_used(&self) -> bool {
        self.serves_clients()
            || self.cluster != Requirement::No
            || self.admin_port != Requirement::No
    }

    /// Returns whether peer or client certificates are verified, which requires a CA.
    pub fn needs_authority(&self) -> bool {
        self.cluster != Requirement::No
            || (self.serves_clients() && self.auth_clients != Requirement::No)
    }

    fn serves_clients(&self) -> bool {
        self.port.is_some()
            || self.cluster_port != Requirement::No
            || self.sentinel_port != Requirement::No
    }
}
