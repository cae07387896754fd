//! Leaf certificates that OpenSSL accepts and webpki refuses: X.509 version 1, as `openssl x509 -req` makes it, and
//! `CA:TRUE`, as `openssl req -x509` makes it.
//!
//! webpki receives a copy converted to version 3 or stripped of `CA:TRUE`, so it still checks chain, dates, usage and
//! constraints. The issuer's signature is verified against the original certificate.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_cert::der::oid::db::rfc5280::ID_CE_BASIC_CONSTRAINTS;
use x509_cert::der::{self, Encode};
use x509_cert::{Certificate, Version};

use super::algorithms::SUPPORTED;

#[derive(Debug)]
pub(crate) struct NormalizedLeaf {
    pub(crate) der: CertificateDer<'static>,
    body: Vec<u8>,
    original_body: Vec<u8>,
}

impl NormalizedLeaf {
    pub(crate) fn of(original: &Certificate) -> der::Result<NormalizedLeaf> {
        let mut copy = original.clone();
        let body = &mut copy.tbs_certificate;
        match &mut body.extensions {
            None => body.version = Version::V3,
            Some(all) => all.retain(|one| one.extn_id != ID_CE_BASIC_CONSTRAINTS),
        }
        body.extensions.take_if(|all| all.is_empty());
        Ok(NormalizedLeaf {
            der: copy.to_der()?.into(),
            body: copy.tbs_certificate.to_der()?,
            original_body: original.tbs_certificate.to_der()?,
        })
    }

    /// Returns signature algorithms that check the issuer's signature against the original certificate. webpki sees only the
    /// normalized copy, which the issuer did not sign.
    pub(crate) fn algorithms(&self) -> Vec<impl SignatureVerificationAlgorithm> {
        let over_original = |&inner| OverOriginal { leaf: self, inner };
        SUPPORTED.all.iter().map(over_original).collect()
    }
}

#[derive(Debug)]
struct OverOriginal<'a> {
    leaf: &'a NormalizedLeaf,
    inner: &'static dyn SignatureVerificationAlgorithm,
}

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let signed = if message == self.leaf.body {
            &self.leaf.original_body[..]
        } else {
            message
        };
        self.inner.verify_signature(key, signed, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.inner.signature_alg_id()
    }
}
