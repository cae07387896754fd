//! A causal context lists the dots that a client has read. The client receives it as text and passes it back with PUT or DEL.
//!
//! Contexts are authenticated, because a forged dot with a huge counter would suppress later writes of its actor: see rule 8
//! (client contexts). The MAC covers cluster, database, key and dots, so a context for another key, database or cluster is
//! rejected.

use bytes::Bytes;
use subtle::ConstantTimeEq;

use super::cell::Version;
use super::clock::Clock;
use super::counter::{CancelledIncrements, cancelled_by_replacing};
use super::dot::{Dot, put_dots, read_dots};
use super::payload::Payload;
use redynamo_base::codec::{Decoded, Reader, to_hex};
use redynamo_base::id::{ClusterId, Db};

const FORMAT: u8 = 1;
const FORMAT_OF_COLLECTION: u8 = 2;
const TAG_BYTES: usize = 16;

/// The secret, cluster-wide MAC key for client contexts.
#[derive(Clone)]
pub struct ContextKey([u8; 32]);

impl ContextKey {
    /// Derives the key from the cluster secret.
    pub fn derive(secret: &[u8]) -> Self {
        ContextKey(blake3::derive_key(
            "redynamo 2026-11 client context",
            secret,
        ))
    }
}

/// The cluster id and MAC key used to sign and verify client contexts.
#[derive(Clone)]
pub struct ContextSigner {
    pub cluster: ClusterId,
    pub key: ContextKey,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ContextError {
    /// The text is not a valid encoding of a context.
    #[error("malformed context")]
    Malformed,
    /// The context was issued for another key, database or cluster, or was modified.
    #[error("context was not issued for this key")]
    Foreign,
}

/// The versions of a key that a client has read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Context {
    /// The dots of the versions that the client read.
    pub dots: Vec<Dot>,
    /// The per-actor counter sums that the client read.
    pub seen: CancelledIncrements,
    /// For a collection, the region's clock at the time of the read. The client has seen every element version that it covers.
    pub clear: Option<Clock>,
}

impl Context {
    /// Returns the context of a client that has read `versions`.
    pub fn from_versions(versions: &[Version]) -> Context {
        let seen = cancelled_by_replacing(versions.iter());
        let named = versions
            .iter()
            .filter(|version| !matches!(version.payload, Payload::RangeTombstone(_)));
        Context {
            dots: named.map(|version| version.dot).collect(),
            seen,
            clear: None,
        }
    }

    /// Signs the context and encodes it as lower-case hex for the client.
    pub fn sign_and_encode(&self, signer: &ContextSigner, db: Db, name: &[u8]) -> String {
        let mut out = self.encode_without_mac();
        let tag = compute_mac(signer, db, name, &out);
        out.extend_from_slice(&tag);
        to_hex(&out)
    }

    /// Decodes a context from a client, and verifies that this cluster issued it for this key.
    pub fn verify_and_decode(
        signed_hex: &[u8],
        signer: &ContextSigner,
        db: Db,
        name: &[u8],
    ) -> Result<Context, ContextError> {
        let raw = from_hex(signed_hex).ok_or(ContextError::Malformed)?;
        let Some((body @ [_, ..], given)) = raw.split_last_chunk::<TAG_BYTES>() else {
            return Err(ContextError::Malformed);
        };
        // Compare in constant time.
        if !bool::from(compute_mac(signer, db, name, body).ct_eq(given)) {
            return Err(ContextError::Foreign);
        }
        Self::read(Bytes::copy_from_slice(body)).map_err(|_| ContextError::Malformed)
    }

    /// Returns the encoded context, without the MAC.
    pub fn encode_without_mac(&self) -> Vec<u8> {
        let mut out = vec![if self.clear.is_some() {
            FORMAT_OF_COLLECTION
        } else {
            FORMAT
        }];
        put_dots(&mut out, &self.dots);
        self.seen.put(&mut out);
        self.clear.iter().for_each(|clear| clear.put(&mut out));
        out
    }

    /// Decodes the output of [`Context::encode_without_mac`] without authenticating it. For a context from a client, use [`Context::verify_and_decode`],
    /// which verifies the MAC.
    pub fn read(body: Bytes) -> Decoded<Context> {
        let mut reader = Reader::new(body);
        let of_collection = reader.u8()? == FORMAT_OF_COLLECTION;
        let dots = read_dots(&mut reader)?;
        let seen = CancelledIncrements::read(&mut reader)?;
        let clear = of_collection
            .then(|| Clock::read(&mut reader))
            .transpose()?;
        reader.finish()?;
        Ok(Context { dots, seen, clear })
    }
}

fn compute_mac(signer: &ContextSigner, db: Db, name: &[u8], body: &[u8]) -> [u8; TAG_BYTES] {
    let mut hasher = blake3::Hasher::new_keyed(&signer.key.0);
    hasher.update(&signer.cluster.0.to_be_bytes());
    hasher.update(&[db.0]);
    hasher.update(&(name.len() as u64).to_be_bytes());
    hasher.update(name);
    hasher.update(body);
    let mut tag = [0; TAG_BYTES];
    hasher.finalize_xof().fill(&mut tag);
    tag
}

fn from_hex(text: &[u8]) -> Option<Vec<u8>> {
    let digit = |c: u8| char::from(c).to_digit(16).map(|d| d as u8);
    if !text.len().is_multiple_of(2) {
        return None;
    }
    (text.as_chunks().0.iter())
        .map(|&[high, low]| Some(digit(high)? << 4 | digit(low)?))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_base::id::ActorId;

    fn sample() -> Context {
        let mut seen = CancelledIncrements::default();
        seen.record_share_total(Dot::new(ActorId(7), 3), 9, -4);
        let clear = Some([Dot::new(ActorId(7), 8)].into_iter().collect());
        Context {
            dots: vec![Dot::new(ActorId(7), 9), Dot::new(ActorId(8), 1)],
            seen,
            clear,
        }
    }

    fn sealer(cluster: u64, secret: &[u8]) -> ContextSigner {
        ContextSigner {
            cluster: ClusterId(cluster),
            key: ContextKey::derive(secret),
        }
    }

    #[test]
    fn a_signed_context_round_trips() {
        let text = sample().sign_and_encode(&sealer(5, b"secret"), Db(0), b"k");
        assert_eq!(
            Context::verify_and_decode(text.as_bytes(), &sealer(5, b"secret"), Db(0), b"k"),
            Ok(sample())
        );
    }

    #[test]
    fn a_context_for_another_key_database_cluster_or_secret_is_rejected() {
        let ours = sealer(5, b"secret");
        let text = sample().sign_and_encode(&ours, Db(0), b"k");
        let open = |sealer: &ContextSigner, db, name: &[u8]| {
            Context::verify_and_decode(text.as_bytes(), sealer, db, name)
        };
        assert_eq!(open(&ours, Db(0), b"l"), Err(ContextError::Foreign));
        assert_eq!(open(&ours, Db(1), b"k"), Err(ContextError::Foreign));
        assert_eq!(
            open(&sealer(6, b"secret"), Db(0), b"k"),
            Err(ContextError::Foreign)
        );
        assert_eq!(
            open(&sealer(5, b"other"), Db(0), b"k"),
            Err(ContextError::Foreign)
        );
    }

    #[test]
    fn a_forged_dot_with_a_huge_counter_is_refused() {
        let ours = sealer(5, b"secret");
        let text = sample().sign_and_encode(&ours, Db(0), b"k");
        for at in 0..text.len() {
            let mut forged = text.clone().into_bytes();
            forged[at] = if forged[at] == b'0' { b'1' } else { b'0' };
            assert!(Context::verify_and_decode(&forged, &ours, Db(0), b"k").is_err());
        }
        for garbage in [&b""[..], b"0", b"zz", b"01", &[b'f'; 64]] {
            assert!(Context::verify_and_decode(garbage, &ours, Db(0), b"k").is_err());
        }
    }
}
