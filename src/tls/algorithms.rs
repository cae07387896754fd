//! The signature algorithms that TLS can verify: those of the `ring` crate, plus RustCrypto's implementations of the ECDSA
//! variants that `ring` lacks.

use std::sync::LazyLock;

use p256::ecdsa::signature::{self, hazmat::PrehashVerifier};
use ring::digest::{self, SHA256, SHA384, SHA512};
use rustls::SignatureScheme;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

pub(crate) static SUPPORTED: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let ring = super::suites::provider().signature_verification_algorithms;
    let mut all = ring.all.to_vec();
    let mut mapping = ring.mapping.to_vec();
    mapping.push((SignatureScheme::ECDSA_NISTP521_SHA512, &[]));
    for (scheme, algorithms) in &mut mapping {
        // Add the ECDSA variants that `ring` lacks. In TLS 1.2, a signature scheme fixes only the hash and allows any curve. TLS
        // 1.3 uses only the first algorithm listed for a scheme, so the scheme's own curve must come first.
        let more: &[Algorithm] = match scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => &[&Ecdsa(Curve::P521, Hash::Sha256)],
            SignatureScheme::ECDSA_NISTP384_SHA384 => &[&Ecdsa(Curve::P521, Hash::Sha384)],
            SignatureScheme::ECDSA_NISTP521_SHA512 => &[
                &Ecdsa(Curve::P521, Hash::Sha512),
                &Ecdsa(Curve::P384, Hash::Sha512),
                &Ecdsa(Curve::P256, Hash::Sha512),
            ],
            _ => continue,
        };
        all.extend_from_slice(more);
        *algorithms = [*algorithms, more].concat().leak();
    }
    WebPkiSupportedAlgorithms {
        all: all.leak(),
        mapping: mapping.leak(),
    }
});

#[derive(Debug)]
struct Ecdsa(Curve, Hash);

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

impl Curve {
    fn verify(&self, key: &[u8], hash: &[u8], signature: &[u8]) -> signature::Result<()> {
        match self {
            Curve::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p256::ecdsa::Signature::from_der(signature)?),
            Curve::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p384::ecdsa::Signature::from_der(signature)?),
            // The `p521` crate needs a hash of 33 bytes or more, and SHA-256 has 32. A leading zero does not change its value.
            Curve::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify_prehash(
                &[&[0][..], hash].concat(),
                &p521::ecdsa::Signature::from_der(signature)?,
            ),
        }
    }
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let function = match self.1 {
            Hash::Sha256 => &SHA256,
            Hash::Sha384 => &SHA384,
            Hash::Sha512 => &SHA512,
        };
        let hash = digest::digest(function, message);
        self.0
            .verify(key, hash.as_ref(), signature)
            .map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.0 {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self.1 {
            Hash::Sha256 => alg_id::ECDSA_SHA256,
            Hash::Sha384 => alg_id::ECDSA_SHA384,
            Hash::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}
