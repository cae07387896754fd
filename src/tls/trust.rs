//! Verifies the peer's certificate. As in Redis, the issuing authority is checked, and by default the host name is not.
//!
//! webpki builds and checks the certificate chain. As in OpenSSL, a directly trusted certificate needs no chain. The `leaf`
//! module adds support for X.509 version 1 and `CA:TRUE` leaf certificates, which webpki rejects.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
    TrustAnchor, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use webpki::{EndEntityCert, KeyUsage, RawPublicKeyEntity};
use x509_cert::Version;
use x509_cert::der::oid::db::rfc4519::CN;
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix;

use super::Certificate;
use super::algorithms::SUPPORTED;
use super::defect::CertificateDefect;
use super::leaf::NormalizedLeaf;

/// The authorities that are trusted.
#[derive(Debug, Clone)]
pub(crate) struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    authorities: Vec<Authority>,
    /// Whether a server's certificate must name its host.
    checks_name: bool,
    /// Whether a client must show a certificate.
    mandatory: bool,
}

/// A trusted certificate that may sign others.
#[derive(Debug, Clone)]
struct Authority {
    certificate: Certificate,
    anchor: TrustAnchor<'static>,
}

impl Authority {
    fn of(der: &CertificateDer) -> Option<Authority> {
        Some(Authority {
            certificate: Certificate::from_der(der).ok().filter(is_authority)?,
            anchor: webpki::anchor_from_trusted_cert(der).ok()?.to_owned(),
        })
    }
}

/// The maximum length of a chain of trusted authorities. It prevents an endless loop on cross-signed ones.
const MAX_DEPTH: usize = 6;

impl Trust {
    pub(crate) fn new(certificates: Vec<CertificateDer<'static>>) -> Trust {
        Trust {
            authorities: certificates.iter().filter_map(Authority::of).collect(),
            certificates,
            checks_name: false,
            mandatory: true,
        }
    }

    /// Makes client certificates optional. A certificate that is presented must still be valid.
    pub(crate) fn optional(mut self) -> Trust {
        self.mandatory = false;
        self
    }

    /// Requires a server's certificate to name its host.
    pub(crate) fn checking_name(mut self) -> Trust {
        self.checks_name = true;
        self
    }

    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer,
        chain: &[CertificateDer],
        usage: KeyUsage,
        now: UnixTime,
    ) -> Result<(), Error> {
        // webpki does not check the validity period of trust anchors, so filter them here.
        let anchors: Vec<TrustAnchor> = self
            .authorities
            .iter()
            .filter(|authority| self.is_in_force(&authority.certificate, now, MAX_DEPTH))
            .map(|authority| authority.anchor.clone())
            .collect();
        let check = |leaf: &CertificateDer, algorithms: &[&dyn SignatureVerificationAlgorithm]| {
            EndEntityCert::try_from(leaf)?
                .verify_for_usage(algorithms, &anchors, chain, now, usage, None, None)
                .map(drop)
        };
        let Err(mut refusal) = check(leaf, SUPPORTED.all) else {
            return Ok(());
        };
        let parsed = Certificate::from_der(leaf).map_err(|_| CertificateError::BadEncoding)?;
        let is_trusted = self.certificates.contains(leaf);
        if !is_trusted
            && matches!(
                refusal,
                webpki::Error::CaUsedAsEndEntity | webpki::Error::UnsupportedCertVersion
            )
        {
            let copy = NormalizedLeaf::of(&parsed).map_err(|_| CertificateError::BadEncoding)?;
            let algorithms = copy.algorithms();
            let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
                algorithms.iter().map(|one| one as _).collect();
            match check(&copy.der, &algorithms) {
                Ok(()) => return Ok(()),
                Err(error) => refusal = error,
            }
        }
        let why = match refusal {
            _ if now.as_secs() > expiry(&parsed) => CertificateError::Expired,
            _ if now.as_secs() < beginning(&parsed) => CertificateError::NotValidYet,
            webpki::Error::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
            _ if is_trusted => return Ok(()),
            _ if !self.is_in_force(&parsed, now, MAX_DEPTH) => CertificateError::Expired,
            webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
            webpki::Error::InvalidSignatureForPublicKey
            | webpki::Error::UnsupportedSignatureAlgorithmContext(_)
            | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => self
                .defect(parsed, chain)
                .map_or(CertificateError::BadSignature, Into::into),
            other => CertificateDefect::Chain(other).into(),
        };
        Err(why.into())
    }

    /// Returns the first unsupported key or signature in a chain or its trusted issuers.
    fn defect(&self, leaf: Certificate, chain: &[CertificateDer]) -> Option<CertificateDefect> {
        std::iter::once(leaf).chain(decoded(chain)).find_map(|one| {
            CertificateDefect::in_key(&one)
                .or_else(|| self.issuers(&one).find_map(CertificateDefect::in_key))
                .or_else(|| CertificateDefect::in_signature(&one))
        })
    }

    /// Returns whether a certificate and its trusted issuers are valid at `now`. If a renewed CA and its expired predecessor
    /// share a name, the renewed one counts only for certificates that its key signed.
    fn is_in_force(&self, certificate: &Certificate, now: UnixTime, depth: usize) -> bool {
        let body = certificate.tbs_certificate();
        if !(beginning(certificate)..=expiry(certificate)).contains(&now.as_secs()) {
            return false;
        }
        if body.subject() == body.issuer() || depth == 0 {
            return true;
        }
        let (valid, expired): (Vec<_>, Vec<_>) = self
            .issuers(certificate)
            .partition(|issuer| self.is_in_force(issuer, now, depth - 1));
        expired.is_empty() || valid.iter().any(|issuer| has_signed(issuer, certificate))
    }

    fn issuers(&self, of: &Certificate) -> impl Iterator<Item = &Certificate> {
        let all = self.authorities.iter().map(|one| &one.certificate);
        all.filter(|issuer| issuer.tbs_certificate().subject() == of.tbs_certificate().issuer())
    }

    /// Returns the earliest expiry in a chain or of its trusted issuer, in seconds since the epoch.
    pub(crate) fn expiry_of(&self, chain: &[CertificateDer]) -> u64 {
        let chain: Vec<Certificate> = decoded(chain).collect();
        let issuers = chain.last().into_iter().flat_map(|last| self.issuers(last));
        let expiries = chain.iter().map(expiry).chain(issuers.map(expiry).max());
        expiries.min().unwrap_or_default()
    }

    // rustls' signature helpers parse the certificate with webpki, which rejects X.509 version 1, so they are reimplemented here.
    fn verify_tls12(
        message: &[u8],
        leaf: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        let key = key_of(leaf)?;
        let schemes = SUPPORTED.mapping.iter();
        let mut named = schemes.filter(|(scheme, _)| *scheme == signed.scheme);
        if named.any(|(_, algorithms)| is_signature(&key, algorithms, message, signed.signature()))
        {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(CertificateError::BadSignature.into())
    }
}

type Signed = Result<HandshakeSignatureValid, Error>;

fn has_signed(issuer: &Certificate, certificate: &Certificate) -> bool {
    let signed = certificate.tbs_certificate().to_der();
    let (Ok(signed), Some(signature)) = (signed, certificate.signature().as_bytes()) else {
        return false;
    };
    public_key(issuer).is_some_and(|key| is_signature(&key, SUPPORTED.all, &signed, signature))
}

/// Returns whether a trusted certificate may act as a CA, by OpenSSL's rules. webpki does not check this, so a client with a
/// directly trusted certificate could otherwise issue one for any user.
fn is_authority(certificate: &Certificate) -> bool {
    let body = certificate.tbs_certificate();
    let constraints = body.get_extension::<pkix::BasicConstraints>();
    match (constraints, body.get_extension::<pkix::KeyUsage>()) {
        (Err(_), _) | (_, Err(_)) => false,
        (_, Ok(Some((_, usage)))) if !usage.key_cert_sign() => false,
        (Ok(Some((_, constraints))), _) => constraints.ca,
        (Ok(None), Ok(usage)) => {
            usage.is_some() || (body.version() == Version::V1 && body.subject() == body.issuer())
        }
    }
}

fn is_signature(
    key: &SubjectPublicKeyInfoDer,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    RawPublicKeyEntity::try_from(key).is_ok_and(|key| {
        algorithms
            .iter()
            .any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
    })
}

/// Returns the certificates of a chain that can be parsed.
fn decoded(chain: &[CertificateDer]) -> impl Iterator<Item = Certificate> {
    chain.iter().flat_map(|der| Certificate::from_der(der))
}

fn key_of(leaf: &CertificateDer) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    let leaf = Certificate::from_der(leaf).map_err(|_| CertificateError::BadEncoding)?;
    if let Some(defect) = CertificateDefect::in_key(&leaf) {
        return Err(defect.into());
    }
    public_key(&leaf).ok_or(CertificateError::BadEncoding)
}

pub(crate) fn public_key(certificate: &Certificate) -> Option<SubjectPublicKeyInfoDer<'static>> {
    let key = certificate.tbs_certificate().subject_public_key_info();
    key.to_der().ok().map(Into::into)
}

fn beginning(certificate: &Certificate) -> u64 {
    let validity = certificate.tbs_certificate().validity();
    validity.not_before.to_unix_duration().as_secs()
}

fn expiry(certificate: &Certificate) -> u64 {
    let validity = certificate.tbs_certificate().validity();
    validity.not_after.to_unix_duration().as_secs()
}

/// Returns the first common name of a certificate's subject.
pub(crate) fn common_name(certificate: &CertificateDer) -> Option<Vec<u8>> {
    let certificate = Certificate::from_der(certificate).ok()?;
    let mut parts = certificate.tbs_certificate().subject().iter();
    Some(parts.find(|part| part.oid == CN)?.value.value().to_vec())
}

impl ClientCertVerifier for Trust {
    fn client_auth_mandatory(&self) -> bool {
        self.mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer,
        chain: &[CertificateDer],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(leaf, chain, KeyUsage::client_auth(), now)
            .map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        Trust::verify_tls12(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        verify_tls13_signature_with_raw_key(message, &key_of(leaf)?, signed, &SUPPORTED)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SUPPORTED.supported_schemes()
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer,
        chain: &[CertificateDer],
        name: &ServerName,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, chain, KeyUsage::server_auth(), now)?;
        if self.checks_name {
            verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        Trust::verify_tls12(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        verify_tls13_signature_with_raw_key(message, &key_of(leaf)?, signed, &SUPPORTED)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        SUPPORTED.supported_schemes()
    }
}
