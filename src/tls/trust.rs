//! Judging the other side's certificate. As in Redis the authority counts, and host names do not.
//!
//! webpki builds and checks the chain. It refuses two kinds that OpenSSL takes and that users of Redis have, so those are
//! taken here: a self-signed certificate that is itself the trusted one, and one of X.509 version 1, as `openssl x509 -req`
//! makes it, that a trusted authority has signed directly.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
    TrustAnchor, UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use webpki::{EndEntityCert, KeyUsage, RawPublicKeyEntity};
use x509_cert::der::oid::db::rfc4519::CN;
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix;
use x509_cert::{Certificate, Version};

/// The authorities that are trusted.
#[derive(Debug, Clone)]
pub struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    authorities: Vec<Authority>,
    algorithms: WebPkiSupportedAlgorithms,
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

/// How many trusted authorities may stand above each other. Two that have signed each other would be followed for ever.
const MAX_DEPTH: usize = 6;

impl Trust {
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Trust {
        let algorithms = super::suites::provider().signature_verification_algorithms;
        Trust {
            authorities: certificates.iter().filter_map(Authority::of).collect(),
            certificates,
            algorithms,
            mandatory: true,
        }
    }

    /// Lets clients come without a certificate; one that is shown must still be good.
    pub fn optional(self) -> Trust {
        Trust {
            mandatory: false,
            ..self
        }
    }

    pub fn verify(
        &self,
        leaf: &CertificateDer,
        chain: &[CertificateDer],
        usage: KeyUsage,
        now: UnixTime,
    ) -> Result<(), Error> {
        // An anchor of webpki has no dates.
        let anchors: Vec<TrustAnchor> = self
            .authorities
            .iter()
            .filter(|authority| self.is_in_force(&authority.certificate, now, MAX_DEPTH))
            .map(|authority| authority.anchor.clone())
            .collect();
        let verified = EndEntityCert::try_from(leaf).and_then(|leaf| {
            leaf.verify_for_usage(self.algorithms.all, &anchors, chain, now, usage, None, None)
                .map(drop)
        });
        let Err(refusal) = verified else {
            return Ok(());
        };
        let parsed = Certificate::from_der(leaf).map_err(|_| CertificateError::BadEncoding)?;
        let why = match refusal {
            _ if now.as_secs() > expiry(&parsed) => CertificateError::Expired,
            _ if now.as_secs() < beginning(&parsed) => CertificateError::NotValidYet,
            webpki::Error::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
            _ if self.certificates.contains(leaf) || self.has_signed_version_1(&parsed, now) => {
                return Ok(());
            }
            _ if !self.is_in_force(&parsed, now, MAX_DEPTH) => CertificateError::Expired,
            webpki::Error::UnknownIssuer | webpki::Error::UnsupportedCertVersion => {
                CertificateError::UnknownIssuer
            }
            other => CertificateError::Other(rustls::OtherError(std::sync::Arc::new(other))),
        };
        Err(why.into())
    }

    /// Whether `now` lies within the dates of a certificate and of the trusted authorities above it. An authority that was
    /// renewed under its name may be trusted twice; the new one vouches only for what its own key has signed.
    fn is_in_force(&self, certificate: &Certificate, now: UnixTime, depth: usize) -> bool {
        let body = &certificate.tbs_certificate;
        if !(beginning(certificate)..=expiry(certificate)).contains(&now.as_secs()) {
            return false;
        }
        if body.subject == body.issuer || depth == 0 {
            return true;
        }
        let (valid, expired): (Vec<_>, Vec<_>) = self
            .issuers(certificate)
            .partition(|issuer| self.is_in_force(issuer, now, depth - 1));
        expired.is_empty()
            || valid
                .iter()
                .any(|issuer| self.has_signed(issuer, certificate))
    }

    fn has_signed(&self, issuer: &Certificate, certificate: &Certificate) -> bool {
        let signed = certificate.tbs_certificate.to_der();
        let (Ok(signed), Some(signature)) = (signed, certificate.signature.as_bytes()) else {
            return false;
        };
        public_key(issuer)
            .is_some_and(|key| is_signature(&key, self.algorithms.all, &signed, signature))
    }

    /// Version 1 has no extensions, so the signature and the dates are all that there is to check. An authority with
    /// name constraints vouches for none of them.
    fn has_signed_version_1(&self, leaf: &Certificate, now: UnixTime) -> bool {
        let body = &leaf.tbs_certificate;
        let has_signed = |issuer: &Certificate| {
            let constraints = issuer.tbs_certificate.get::<pkix::NameConstraints>();
            matches!(constraints, Ok(None))
                && self.is_in_force(issuer, now, MAX_DEPTH)
                && self.has_signed(issuer, leaf)
        };
        body.version == Version::V1
            && body.extensions.is_none()
            && self.issuers(leaf).any(has_signed)
    }

    fn issuers(&self, of: &Certificate) -> impl Iterator<Item = &Certificate> {
        let all = self.authorities.iter().map(|one| &one.certificate);
        all.filter(|issuer| issuer.tbs_certificate.subject == of.tbs_certificate.issuer)
    }

    /// When the first certificate of a chain expires, or the authority behind it; in seconds since the epoch.
    pub fn expiry_of(&self, chain: &[CertificateDer]) -> u64 {
        let chain: Vec<Certificate> = chain
            .iter()
            .filter_map(|der| Certificate::from_der(der).ok())
            .collect();
        let authority = chain
            .last()
            .and_then(|last| self.issuers(last).map(expiry).max());
        chain
            .iter()
            .map(expiry)
            .chain(authority)
            .min()
            .unwrap_or_default()
    }

    // rustls' own two functions for these read the certificate with webpki, which refuses version 1.
    fn verify_tls12(
        &self,
        message: &[u8],
        leaf: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        let key = key_of(leaf)?;
        let mut named = self
            .algorithms
            .mapping
            .iter()
            .filter(|(scheme, _)| *scheme == signed.scheme);
        if named.any(|(_, algorithms)| is_signature(&key, algorithms, message, signed.signature()))
        {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13(
        &self,
        message: &[u8],
        leaf: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        verify_tls13_signature_with_raw_key(message, &key_of(leaf)?, signed, &self.algorithms)
    }
}

type Signed = Result<HandshakeSignatureValid, Error>;

/// Whether a trusted certificate may sign others, as OpenSSL judges it. webpki does not ask, so a client whose own
/// certificate is trusted could make one for any user.
fn is_authority(certificate: &Certificate) -> bool {
    let body = &certificate.tbs_certificate;
    match (
        body.get::<pkix::BasicConstraints>(),
        body.get::<pkix::KeyUsage>(),
    ) {
        (Err(_), _) | (_, Err(_)) => false,
        (_, Ok(Some((_, usage)))) if !usage.key_cert_sign() => false,
        (Ok(Some((_, constraints))), _) => constraints.ca,
        (Ok(None), Ok(usage)) => {
            usage.is_some() || (body.version == Version::V1 && body.subject == body.issuer)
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

fn key_of(leaf: &CertificateDer) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    Certificate::from_der(leaf)
        .ok()
        .as_ref()
        .and_then(public_key)
        .ok_or(CertificateError::BadEncoding)
}

pub fn public_key(certificate: &Certificate) -> Option<SubjectPublicKeyInfoDer<'static>> {
    certificate
        .tbs_certificate
        .subject_public_key_info
        .to_der()
        .ok()
        .map(Into::into)
}

fn beginning(certificate: &Certificate) -> u64 {
    certificate
        .tbs_certificate
        .validity
        .not_before
        .to_unix_duration()
        .as_secs()
}

fn expiry(certificate: &Certificate) -> u64 {
    certificate
        .tbs_certificate
        .validity
        .not_after
        .to_unix_duration()
        .as_secs()
}

/// The first common name of a certificate's subject.
pub fn common_name(certificate: &CertificateDer) -> Option<Vec<u8>> {
    let subject = Certificate::from_der(certificate)
        .ok()?
        .tbs_certificate
        .subject;
    subject
        .0
        .iter()
        .flat_map(|part| part.0.iter())
        .find(|part| part.oid == CN)
        .map(|name| name.value.value().to_vec())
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
        self.verify_tls12(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        self.verify_tls13(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer,
        chain: &[CertificateDer],
        _: &ServerName,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, chain, KeyUsage::server_auth(), now)
            .map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        self.verify_tls12(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer,
        signed: &DigitallySignedStruct,
    ) -> Signed {
        self.verify_tls13(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
