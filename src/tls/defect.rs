//! Explains why a certificate is rejected.

use std::io;
use std::sync::Arc;

use rustls::{CertificateError, Error, OtherError};
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::{DB, rfc5912::RSA_ENCRYPTION};
use x509_cert::der::{AnyRef, Decode, Encode};
use x509_cert::spki::AlgorithmIdentifierOwned;

use super::Certificate;
use super::algorithms::SUPPORTED;

/// The shortest encoding of a public RSA key of 2048 bits.
const MIN_RSA_KEY_BYTES: usize = 268;

/// The reason for rejecting a certificate. Subjects are escaped in messages, because the peer controls them.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CertificateDefect {
    #[error(
        "{subject:?} is signed with {algorithm}, which is not supported in this form; issue it again with SHA-256"
    )]
    Signature { subject: String, algorithm: String },
    #[error("{subject:?} has a key of type {algorithm}; use RSA, P-256, P-384, P-521 or Ed25519")]
    Key { subject: String, algorithm: String },
    #[error("{subject:?} has an RSA key of less than 2048 bits")]
    ShortKey { subject: String },
    #[error("{0}")]
    Chain(webpki::Error),
}

impl CertificateDefect {
    pub(crate) fn in_signature(certificate: &Certificate) -> Option<CertificateDefect> {
        let body = certificate.tbs_certificate();
        let id = contents(body.signature())?;
        let known = SUPPORTED.all;
        let is_known = known.iter().any(|one| *one.signature_alg_id() == *id);
        // A root certificate may use an unsupported signature algorithm, because its own signature is never verified.
        (!is_known && body.subject() != body.issuer()).then(|| CertificateDefect::Signature {
            subject: subject(certificate),
            algorithm: name(body.signature().oid),
        })
    }

    pub(crate) fn in_key(certificate: &Certificate) -> Option<CertificateDefect> {
        let key = certificate.tbs_certificate().subject_public_key_info();
        let (id, subject) = (contents(&key.algorithm)?, subject(certificate));
        let known = SUPPORTED.all;
        if !known.iter().any(|one| *one.public_key_alg_id() == *id) {
            let parameters = key.algorithm.parameters.as_ref();
            let curve = parameters.and_then(|any| any.decode_as().ok());
            let algorithm = name(curve.unwrap_or(key.algorithm.oid));
            return Some(CertificateDefect::Key { subject, algorithm });
        }
        let is_short = key.subject_public_key.raw_bytes().len() < MIN_RSA_KEY_BYTES;
        (key.algorithm.oid == RSA_ENCRYPTION && is_short)
            .then_some(CertificateDefect::ShortKey { subject })
    }
}

impl From<CertificateDefect> for CertificateError {
    fn from(defect: CertificateDefect) -> CertificateError {
        CertificateError::Other(OtherError(Arc::new(defect)))
    }
}

/// Returns the DER content of an algorithm identifier without tag and length, as rustls represents it.
fn contents(id: &AlgorithmIdentifierOwned) -> Option<Vec<u8>> {
    Some(AnyRef::from_der(&id.to_der().ok()?).ok()?.value().to_vec())
}

fn subject(certificate: &Certificate) -> String {
    let subject = certificate.tbs_certificate().subject().to_string();
    subject.chars().take(100).collect()
}

fn name(oid: ObjectIdentifier) -> String {
    DB.by_oid(&oid)
        .map_or_else(|| oid.to_string(), str::to_owned)
}

/// Returns the text of an error. rustls itself prints a `CertificateDefect` in its debug form.
pub fn describe(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(CertificateError::Other(defect)) => {
            format!("invalid peer certificate: {defect}")
        }
        error => error.to_string(),
    }
}

/// Returns why the peer's certificate was rejected, if that caused `error`.
pub fn certificate_refusal(error: &io::Error) -> Option<String> {
    let error: &Error = error.get_ref()?.downcast_ref()?;
    matches!(error, Error::InvalidCertificate(_)).then(|| describe(error))
}
