//! Builds the rustls configuration for each kind of connection from the TLS settings and files.

use std::path::Path;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{NoServerSessionStorage, ServerSessionMemoryCache, StoresServerSessions};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ALL_VERSIONS, ClientConfig, ServerConfig, SupportedProtocolVersion};
use webpki::KeyUsage;

use super::trust::Trust;
use super::{Party, TlsError, defect, files, suites};
use redynamo_config::{KeyFiles, Requirement, TlsConfig};

/// The rustls configurations of a node, one for each kind of connection.
pub(crate) struct Contexts {
    clients: Arc<ServerConfig>,
    peers: Arc<ServerConfig>,
    admin: Arc<ServerConfig>,
    pub(crate) dialling: Arc<ClientConfig>,
    /// The earliest expiry of the certificates in use, in seconds since the epoch.
    pub(crate) expires: u64,
}

impl Contexts {
    pub(crate) fn load(config: &TlsConfig) -> Result<Contexts, TlsError> {
        let own_files = config
            .server
            .as_ref()
            .ok_or_else(|| TlsError("tls-cert-file is not set; set it and tls-key-file".into()))?;
        let own = files::identity(own_files)?;
        let client_files = config.client.as_ref();
        let dialler = client_files.map_or_else(|| Ok(own.clone()), files::identity)?;
        let authorities = files::authorities(config)?;
        if authorities.is_empty() && config.needs_authority() {
            let why = "tls-ca-cert-file or tls-ca-cert-dir must be set for tls-cluster and for tls-auth-clients";
            return Err(TlsError(why.into()));
        }
        let trust = Trust::new(authorities);
        if config.cluster != Requirement::No {
            check_own(&trust, &own, own_files, KeyUsage::server_auth())?;
            let dialler_files = client_files.unwrap_or(own_files);
            check_own(&trust, &dialler, dialler_files, KeyUsage::client_auth())?;
        }
        let of_clients = match config.auth_clients {
            Requirement::Yes => Some(trust.clone()),
            Requirement::Optional => Some(trust.clone().optional()),
            Requirement::No => None,
        };
        Ok(Contexts {
            clients: Arc::new(with_sessions(accepting(config, &own, of_clients)?, config)),
            peers: Arc::new(accepting(config, &own, Some(trust.clone()))?),
            admin: Arc::new(accepting(config, &own, None)?),
            expires: u64::min(trust.expiry_of(&own.cert), trust.expiry_of(&dialler.cert)),
            dialling: dialling(config, Some(dialler), trust)?,
        })
    }

    pub(crate) fn for_accepting(&self, party: Party) -> Arc<ServerConfig> {
        match party {
            Party::Client => self.clients.clone(),
            Party::Peer => self.peers.clone(),
            Party::Admin => self.admin.clone(),
        }
    }
}

/// Returns the client configuration of subcommands like `redynamo status`. Given a node's own settings, it trusts that node's
/// certificate too.
pub fn for_command_line(config: &TlsConfig) -> Result<Arc<ClientConfig>, TlsError> {
    let mut trusted = files::authorities(config)?;
    if let Some(own) = &config.server {
        trusted.extend(files::certificates(&own.certificate)?.into_iter().take(1));
    }
    if trusted.is_empty() {
        return Err(TlsError(
            "TLS needs a trusted certificate authority: pass --cacert FILE".into(),
        ));
    }
    let own_files = config.client.as_ref().or(config.server.as_ref());
    let own = own_files.map(files::identity).transpose()?;
    dialling(config, own, Trust::new(trusted))
}

/// Builds the client configuration for `redynamo import`. With an explicit CA, the host name is not checked, as in Redis. The
/// system's CAs issue certificates to anyone, so with them the host name must match.
pub fn for_source(
    authority: Option<&Path>,
    own: Option<&KeyFiles>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let trust = match authority {
        Some(file) => Trust::new(files::certificates(file)?),
        None => Trust::new(rustls_native_certs::load_native_certs().certs).checking_name(),
    };
    for_other_service(trust, own)
}

/// Returns the client configuration for HTTPS: the server's certificate must name its host.
pub fn for_https(trusted: Vec<CertificateDer<'static>>) -> Result<Arc<ClientConfig>, TlsError> {
    for_other_service(Trust::new(trusted).checking_name(), None)
}

fn for_other_service(trust: Trust, own: Option<&KeyFiles>) -> Result<Arc<ClientConfig>, TlsError> {
    let builder = ClientConfig::builder_with_provider(Arc::new(suites::provider()))
        .with_protocol_versions(ALL_VERSIONS)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(trust));
    Ok(Arc::new(match own.map(files::identity).transpose()? {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    }))
}

/// Verifies this node's own certificate as its peers will, so that problems are reported at load time.
fn check_own(
    trust: &Trust,
    own: &CertifiedKey,
    from: &KeyFiles,
    usage: KeyUsage,
) -> Result<(), TlsError> {
    let Some((leaf, chain)) = own.cert.split_first() else {
        return Ok(());
    };
    match trust.verify(leaf, chain, usage, UnixTime::now()) {
        Ok(()) | Err(rustls::Error::InvalidCertificate(rustls::CertificateError::NotValidYet)) => {
            Ok(())
        }
        Err(why) => {
            let why = defect::describe(&why);
            let needs = "tls-cluster needs a certificate from the trusted authority that is valid for both server and client use";
            let why = format!("other nodes would refuse the certificate ({why}): {needs}");
            Err(files::wrong(&from.certificate, why))
        }
    }
}

fn provider(
    config: &TlsConfig,
) -> Result<(Arc<CryptoProvider>, Vec<&'static SupportedProtocolVersion>), TlsError> {
    let cipher_suites = suites::chosen(&config.protocols, &config.ciphersuites, &config.ciphers)?;
    let mut versions = ALL_VERSIONS.to_vec();
    versions.retain(|version| cipher_suites.iter().any(|it| it.version() == *version));
    let provider = CryptoProvider {
        cipher_suites,
        ..suites::provider()
    };
    Ok((Arc::new(provider), versions))
}

impl From<rustls::Error> for TlsError {
    fn from(error: rustls::Error) -> TlsError {
        TlsError(error.to_string())
    }
}

fn accepting(
    config: &TlsConfig,
    own: &Arc<CertifiedKey>,
    trust: Option<Trust>,
) -> Result<ServerConfig, TlsError> {
    let (provider, versions) = provider(config)?;
    let builder =
        ServerConfig::builder_with_provider(provider).with_protocol_versions(&versions)?;
    let builder = match trust {
        Some(trust) => builder.with_client_cert_verifier(Arc::new(trust)),
        None => builder.with_no_client_auth(),
    };
    let mut context = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(own.clone())));
    context.ignore_client_order = config.prefer_server_ciphers;
    context.session_storage = Arc::new(NoServerSessionStorage {});
    Ok(context)
}

fn dialling(
    config: &TlsConfig,
    own: Option<Arc<CertifiedKey>>,
    trust: Trust,
) -> Result<Arc<ClientConfig>, TlsError> {
    let (provider, versions) = provider(config)?;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&versions)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(trust));
    let mut context = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    };
    context.resumption = Resumption::disabled();
    // In TLS 1.2, channel binding is secure only with the extended master secret.
    context.require_ems = true;
    Ok(Arc::new(context))
}

/// Gives `context` an empty TLS session cache, if caching is enabled. The previous cache is not reused, so that clients cannot
/// resume sessions made under earlier TLS settings.
fn with_sessions(mut context: ServerConfig, config: &TlsConfig) -> ServerConfig {
    if let Some((size, seconds)) = config.session_cache {
        context.session_storage = Arc::new(Sessions {
            cache: ServerSessionMemoryCache::new(size),
            seconds,
        });
    }
    context
}

/// A rustls session cache whose entries expire.
#[derive(Debug)]
struct Sessions {
    cache: Arc<ServerSessionMemoryCache>,
    seconds: u64,
}

fn unexpired(kept: Vec<u8>) -> Option<Vec<u8>> {
    let (session, ends) = kept.split_last_chunk()?;
    (UnixTime::now().as_secs() <= u64::from_be_bytes(*ends)).then(|| session.to_vec())
}

impl StoresServerSessions for Sessions {
    fn put(&self, key: Vec<u8>, mut session: Vec<u8>) -> bool {
        session.extend((UnixTime::now().as_secs() + self.seconds).to_be_bytes());
        self.cache.put(key, session)
    }

    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.cache.get(key).and_then(unexpired)
    }

    fn take(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.cache.take(key).and_then(unexpired)
    }

    fn can_cache(&self) -> bool {
        true
    }
}
