//! Leaf certificates that OpenSSL accepts and webpki refuses: X.509 version 1, as `openssl x509 -req` makes it, and
//! `CA:TRUE`, as `openssl req -x509` makes it.
//!
//! webpki receives a copy converted to version 3 or stripped of `CA:TRUE`, so it still checks chain, dates, usage and
//! constraints. The issuer's signature is verified against the original certificate.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_cert::Version;
use x509_cert::der::oid::db::rfc5280::ID_CE_BASIC_CONSTRAINTS;
use x509_cert::der::{self, Any, Decode, Encode, Tag, TagNumber, Tagged};

use super::Certificate;
use super::algorithms::SUPPORTED;

/// The tags of two fields of a certificate's body (RFC 5280, 4.1).
const VERSION: Tag = Tag::ContextSpecific {
    constructed: true,
    number: TagNumber(0),
};
const EXTENSIONS: Tag = Tag::ContextSpecific {
    constructed: true,
    number: TagNumber(3),
};

#[derive(Debug)]
pub(crate) struct NormalizedLeaf {
    pub(crate) der: CertificateDer<'static>,
    body: Vec<u8>,
    original_body: Vec<u8>,
}

impl NormalizedLeaf {
    pub(crate) fn of(original: &Certificate) -> der::Result<NormalizedLeaf> {
        let body = original.tbs_certificate();
        let version = body.extensions().map_or(Version::V3, |_| body.version());
        let mut extensions = body.extensions().cloned().unwrap_or_default();
        extensions.retain(|one| one.extn_id != ID_CE_BASIC_CONSTRAINTS);

        // x509-cert cannot change a certificate, so the fields of the body are replaced in its encoding.
        let mut fields = Vec::<Any>::from_der(&body.to_der()?)?;
        fields.retain(|field| ![VERSION, EXTENSIONS].contains(&field.tag()));
        fields.insert(0, Any::new(VERSION, version.to_der()?)?);
        if !extensions.is_empty() {
            fields.push(Any::new(EXTENSIONS, extensions.to_der()?)?);
        }
        let copy = vec![
            Any::encode_from(&fields)?,
            Any::encode_from(original.signature_algorithm())?,
            Any::encode_from(original.signature())?,
        ];
        Ok(NormalizedLeaf {
            der: copy.to_der()?.into(),
            body: fields.to_der()?,
            original_body: body.to_der()?,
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
