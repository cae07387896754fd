//! Certificates for tests, and clients that use them.

use std::net::{Ipv4Addr, TcpStream};
use std::process::Command;
use std::sync::Arc;

use redynamo::tls::authority::Authority;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion,
};
use tempfile::TempDir;

use super::process::{Node, TIMEOUT, free_ports};

pub type Encrypted = StreamOwned<ClientConnection, TcpStream>;

/// A directory with `ca.crt`, and certificates and keys for `node` and `app`.
pub struct Certificates {
    pub dir: TempDir,
    pub authority: Authority,
}

impl Certificates {
    pub fn new() -> Certificates {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path()).unwrap();
        ["node", "app"]
            .iter()
            .for_each(|name| authority.issue(name, 90).unwrap());
        Certificates { dir, authority }
    }

    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Returns the names and values of the TLS file settings.
    pub fn settings(&self) -> [[String; 2]; 3] {
        [
            ("tls-cert-file", "node.crt"),
            ("tls-key-file", "node.key"),
            ("tls-ca-cert-file", "ca.crt"),
        ]
        .map(|(name, file)| [name.to_owned(), self.path(file)])
    }

    /// Configures a node for TLS, and returns its TLS port.
    pub fn equip(&self, node: &mut Node) -> u16 {
        let [port] = free_ports();
        node.words.extend(
            self.settings()
                .into_iter()
                .flat_map(|[name, path]| [format!("--{name}"), path]),
        );
        node.words
            .extend(["--tls-port".to_owned(), port.to_string()]);
        port
    }

    /// Starts a node, and returns it with its TLS port.
    pub fn node(&self, words: &[&str]) -> (Node, u16) {
        let mut node = Node::new(self.dir.path(), "data", words);
        let port = self.equip(&mut node);
        node.serve();
        (node, port)
    }

    /// Returns a client configuration that presents the named certificate and key, which need not match.
    pub fn client_of(
        &self,
        version: &'static SupportedProtocolVersion,
        shown: Option<(&str, &str)>,
    ) -> Arc<ClientConfig> {
        let certificate =
            |name: &str| CertificateDer::from_pem_file(self.path(&format!("{name}.crt"))).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate("ca")).unwrap();
        #[allow(deprecated, reason = "the provider that redis-rs takes, too")]
        let builder =
            ClientConfig::builder_with_protocol_versions(&[version]).with_root_certificates(roots);
        let Some((name, key)) = shown else {
            return Arc::new(builder.with_no_client_auth());
        };
        let key = PrivateKeyDer::from_pem_file(self.path(&format!("{key}.key"))).unwrap();
        let key = builder
            .crypto_provider()
            .key_provider
            .load_private_key(key)
            .unwrap();
        let own = SingleCertAndKey::from(CertifiedKey::new(vec![certificate(name)], key));
        Arc::new(builder.with_client_cert_resolver(Arc::new(own)))
    }

    pub fn client(&self, name: Option<&str>) -> Arc<ClientConfig> {
        self.client_of(&rustls::version::TLS13, name.zip(name))
    }

    /// Runs OpenSSL in the directory.
    pub fn openssl(&self, line: &str) {
        let done = Command::new("openssl")
            .args(line.split(' '))
            .current_dir(&self.dir)
            .output()
            .unwrap();
        assert!(done.status.success(), "{line}: {done:?}");
    }
}

pub fn connect(client: &Arc<ClientConfig>, port: u16) -> Encrypted {
    let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    StreamOwned::new(
        ClientConnection::new(client.clone(), Ipv4Addr::LOCALHOST.into()).unwrap(),
        socket,
    )
}
