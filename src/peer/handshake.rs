//! The handshake that authenticates a link. Versions, cluster names and cluster ids must agree, and both nodes prove knowledge of
//! the cluster secret with a MAC over fresh nonces and the hello.
//!
//! ```text
//! dialler                          acceptor
//!   Hello(version, member, nonce) ──▶
//!         ◀── Challenge(nonce, proof) or Refused(reason)
//!   Proof ──▶
//!         ◀── Welcome(id, membership, former incarnation), NoCluster(id), Refused(reason) or Dismissed(reason)
//! ```
//! The acceptor proves its `cluster-secret`. The dialler responds with the same secret, which may be its alternate. Over TLS the
//! proofs also cover the session, so that the holder of another certificate cannot relay them between two nodes.
//!
//! By rule 15 (identity) the dialler uses a link only if the acceptor has the expected node id.
//!
//! If no secret is configured, which is allowed on loopback, the proofs use an empty secret.
//!
//! Proofs cover the bytes as sent, not as parsed, so that a later version can append fields which an earlier one skips.

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{Codec, codec, read_if};
use super::objection::HandshakeRefusal;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use redynamo_base::id::{ClusterId, NodeId};
use redynamo_cluster::{Member, Membership, has_required_features};
use redynamo_commands::acl::UserRecord;

/// The peer protocol version. Nodes whose versions differ by at most one interoperate, using the features that both have. Raise
/// it when compatibility with the version before the previous one ends.
pub const VERSION: u16 = 2;

const MAGIC: u32 = 0x5244_594e; // "RDYN"

pub const NONCE_BYTES: usize = 16;

/// A proof of knowing the secret.
pub type Proof = [u8; 32];

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HandshakeStep {
    /// The dialler introduces itself.
    Hello(Hello),
    /// The acceptor's proof, and the nonce that the dialler's proof must cover.
    Challenge {
        nonce: [u8; NONCE_BYTES],
        /// A MAC over both nonces and the hello.
        proof: Proof,
    },
    /// The MAC with which the connecting node authenticates itself.
    Proof(Proof),
    /// An ACL user, sent to a joining node. All users precede `Welcome`.
    User(UserRecord),
    /// The handshake has succeeded.
    Welcome {
        /// The acceptor's id; `None` from a version that is too old.
        sender: Option<NodeId>,
        membership: Membership,
        /// The dialler's previously known incarnation. For a dialler that is not a member, the incarnation of the unreachable
        /// member of the same name that it replaces.
        former: Option<u64>,
    },
    /// The acceptor, which has this id, belongs to no cluster and waits to join or found one.
    NoCluster(NodeId),
    /// The connecting node is no longer a member of the cluster. The text gives the reason.
    Dismissed(String),
    /// The link is refused for this reason.
    Refused(HandshakeRefusal),
}

/// The first message of the handshake, sent by the node that opened the connection (the dialler).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// The dialler's protocol version.
    pub version: u16,
    pub cluster_name: String,
    /// The dialler's cluster; `None` if it wants to join one.
    pub cluster: Option<ClusterId>,
    /// The dialler's own member record.
    pub member: Member,
    /// The name of the member that the dialler expects at this address; empty if unspecified.
    pub seeks: String,
    pub nonce: [u8; NONCE_BYTES],
}

/// The MAC key for handshake proofs.
#[derive(Clone, PartialEq, Eq)]
pub struct LinkSecret(blake3::Hash);

impl LinkSecret {
    /// Derives the key from the configured secret, which may be empty.
    pub fn derive(secret: &[u8]) -> Self {
        LinkSecret(blake3::derive_key("redynamo 2026-11 link secret", secret).into())
    }

    /// Computes one side's proof over the nonce and the raw bytes of the hello, which may include fields of a later version.
    pub fn proof(&self, side: Prover, hello: &[u8], nonce: &[u8; NONCE_BYTES]) -> Proof {
        let said = [&[side as u8][..], nonce, hello].concat();
        *blake3::keyed_hash(self.0.as_bytes(), &said).as_bytes()
    }

    /// Verifies a proof in constant time.
    pub fn is_valid_proof(
        &self,
        proof: &Proof,
        side: Prover,
        hello: &[u8],
        nonce: &[u8; NONCE_BYTES],
    ) -> bool {
        blake3::Hash::from_bytes(*proof) == blake3::Hash::from_bytes(self.proof(side, hello, nonce))
    }
}

/// The side that makes a proof. It is part of the MAC, so that a proof cannot be reflected to its sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Prover {
    Dialler = 1,
    Acceptor = 2,
}

impl HandshakeStep {
    pub fn put(&self, out: &mut BytesMut) {
        Codec::put(self, out);
    }

    /// Reads what [`HandshakeStep::put`] wrote.
    pub fn read(body: Bytes) -> Decoded<HandshakeStep> {
        let mut reader = Reader::new(body);
        let step = Codec::read(&mut reader)?;
        reader.finish().map(|()| step)
    }
}

codec!(enum HandshakeStep: "handshake step" {
    1 => Hello(hello),
    2 => Challenge { nonce, proof },
    3 => Proof(proof),
    5 => Refused(why),
    6 => Dismissed(why),
    7 => User(record),
    9 => NoCluster(sender),
} irregular(put_welcome, read_welcome) { 4 8 });
codec! { HandshakeRefusal, |it, out| it.to_string().put(out), |reader| HandshakeRefusal::from_wire_text(reader.text()?) }

fn put_welcome(step: &HandshakeStep, out: &mut BytesMut) {
    if let HandshakeStep::Welcome {
        sender,
        membership,
        former,
    } = step
    {
        out.put_u8(if sender.is_some() { 8 } else { 4 });
        sender.iter().for_each(|sender| out.put_u64(sender.0));
        put_varint(out, former.map_or(0, |former| former.saturating_add(1)));
        membership.put(out);
    }
}

fn read_welcome(number: u8, reader: &mut Reader) -> Decoded<HandshakeStep> {
    Ok(HandshakeStep::Welcome {
        sender: read_if(number == 8, reader)?,
        former: reader.varint()?.checked_sub(1),
        membership: Membership::read(reader)?,
    })
}

impl Codec for Hello {
    fn put(&self, out: &mut BytesMut) {
        out.put_u32(MAGIC);
        out.put_u16(self.version);
        put_bytes(out, self.cluster_name.as_bytes());
        out.put_u64(self.cluster.map_or(0, |cluster| cluster.0));
        self.member.put_with_extension(self.seeks.as_bytes(), out);
        out.put_slice(&self.nonce);
    }

    fn read(reader: &mut Reader) -> Decoded<Hello> {
        if reader.u32()? != MAGIC {
            return Err(DecodeError::Invalid("magic number"));
        }
        let (version, cluster_name) = (reader.u16()?, reader.text()?);
        let cluster = Some(reader.u64()?).filter(|id| *id != 0).map(ClusterId);
        let (member, seeks) = Member::read_with_extension(reader)?;
        Ok(Hello {
            version,
            cluster_name,
            cluster,
            member,
            seeks: String::from_utf8_lossy(&seeks).into_owned(),
            nonce: Codec::read(reader)?,
        })
    }
}

impl<const N: usize> Codec for [u8; N] {
    fn put(&self, out: &mut BytesMut) {
        out.put_slice(self);
    }

    fn read(reader: &mut Reader) -> Decoded<Self> {
        Self::try_from(&reader.take(N)?[..]).map_err(|_| DecodeError::Truncated)
    }
}

impl Hello {
    /// Returns the reason to refuse the dialler, if its version, cluster name or cluster id is incompatible.
    pub fn refusal_reason(
        &self,
        cluster_name: &str,
        cluster: Option<ClusterId>,
    ) -> Option<HandshakeRefusal> {
        if self.version.abs_diff(VERSION) > 1 {
            return Some(HandshakeRefusal::Version(self.version));
        }
        if self.cluster_name != cluster_name {
            return Some(HandshakeRefusal::ClusterName {
                ours: cluster_name.to_owned(),
                theirs: self.cluster_name.clone(),
            });
        }
        match self.cluster.zip(cluster) {
            Some((theirs, cluster)) if theirs != cluster => Some(HandshakeRefusal::OtherCluster(
                format!("{theirs} is not {cluster}"),
            )),
            _ if !has_required_features(self.member.features) => {
                Some(HandshakeRefusal::TooOld(self.member.name.clone()))
            }
            _ => None,
        }
    }

    /// Whether the dialler belongs to a different cluster with the same cluster name, and expects a member called `name` at this
    /// address.
    pub fn is_from_same_name_cluster(
        &self,
        cluster_name: &str,
        cluster: ClusterId,
        name: &str,
    ) -> bool {
        self.cluster.is_some_and(|theirs| theirs != cluster)
            && self.cluster_name == cluster_name
            && self.seeks == name
    }
}

/// Checks that the node that accepted the handshake is the member that was dialled: see rule 15 (identity).
pub fn check_sender(
    membership: &Membership,
    sender: NodeId,
    expected: NodeId,
) -> Result<(), HandshakeRefusal> {
    if sender == expected {
        return Ok(());
    }
    let member = membership.members.get(&sender);
    let name = member.map_or_else(|| sender.to_string(), |it| it.name.clone());
    Err(HandshakeRefusal::OtherMember(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_cluster::{FEATURES, MemberState};

    fn hello() -> Hello {
        let member = Member {
            id: NodeId(7),
            incarnation: 1,
            name: "a".into(),
            host: "127.0.0.1".into(),
            port: 1,
            cluster_port: 0,
            tls_port: 0,
            sentinel: None,
            peer_port: 2,
            zone: "z".into(),
            weight: 1,
            features: FEATURES,
            state: MemberState::Up,
            decision: 0,
        };
        let cluster = Some(ClusterId(9));
        let cluster_name = "c".into();
        let seeks = "b".into();
        Hello {
            version: VERSION,
            cluster_name,
            cluster,
            member,
            seeks,
            nonce: [3; NONCE_BYTES],
        }
    }

    fn membership() -> Membership {
        let member = hello().member;
        let partitions = redynamo_ring::Partitions::new(16).unwrap();
        Membership {
            cluster: ClusterId(9),
            key: [1; 32],
            partitions,
            replicas: 3,
            members: [(member.id, member)].into(),
            layouts: redynamo_cluster::Layouts::default(),
            link: None,
        }
    }

    #[test]
    fn handshake_messages_round_trip() {
        for step in [
            HandshakeStep::Hello(hello()),
            HandshakeStep::Hello(Hello {
                seeks: String::new(),
                ..hello()
            }),
            HandshakeStep::Challenge {
                nonce: [1; 16],
                proof: [2; 32],
            },
            HandshakeStep::Proof([5; 32]),
            HandshakeStep::Refused(HandshakeRefusal::Stated("no".into())),
            HandshakeStep::Dismissed("gone".into()),
            HandshakeStep::Welcome {
                membership: membership(),
                former: None,
                sender: None,
            },
            HandshakeStep::NoCluster(NodeId(7)),
            HandshakeStep::Welcome {
                membership: membership(),
                former: Some(0),
                sender: Some(NodeId(7)),
            },
        ] {
            let mut out = BytesMut::new();
            step.put(&mut out);
            assert_eq!(HandshakeStep::read(out.freeze()), Ok(step));
        }
    }

    #[test]
    fn handshake_authentication_fails_with_the_wrong_role_nonce_hello_or_secret() {
        let ours = LinkSecret::derive(b"s");
        let theirs = LinkSecret::derive(b"t");
        let proof = ours.proof(Prover::Dialler, b"hello", &[1; 16]);
        assert!(ours.is_valid_proof(&proof, Prover::Dialler, b"hello", &[1; 16]));
        assert!(!ours.is_valid_proof(&proof, Prover::Acceptor, b"hello", &[1; 16]));
        assert!(!ours.is_valid_proof(&proof, Prover::Dialler, b"hello", &[2; 16]));
        assert!(!ours.is_valid_proof(&proof, Prover::Dialler, b"hullo", &[1; 16]));
        assert!(!theirs.is_valid_proof(&proof, Prover::Dialler, b"hello", &[1; 16]));
    }

    #[test]
    fn hello_with_another_cluster_name_or_id_is_refused() {
        assert_eq!(hello().refusal_reason("c", Some(ClusterId(9))), None);
        assert!(hello().refusal_reason("d", Some(ClusterId(9))).is_some());
        assert!(hello().refusal_reason("c", Some(ClusterId(8))).is_some());
    }

    #[test]
    fn hello_reveals_membership_in_two_clusters_if_names_match_but_cluster_ids_differ() {
        assert!(hello().is_from_same_name_cluster("c", ClusterId(8), "b"));
        assert!(
            !hello().is_from_same_name_cluster("c", ClusterId(9), "b"),
            "it is this very cluster"
        );
        assert!(
            !hello().is_from_same_name_cluster("d", ClusterId(8), "b")
                && !hello().is_from_same_name_cluster("c", ClusterId(8), "a")
        );
    }

    #[test]
    fn hello_is_refused_if_protocol_versions_differ_by_more_than_one() {
        let objects = |version| {
            Hello { version, ..hello() }
                .refusal_reason("c", Some(ClusterId(9)))
                .is_some()
        };
        assert_eq!(
            [VERSION - 2, VERSION - 1, VERSION + 1, VERSION + 2].map(objects),
            [true, false, false, true]
        );
    }
}
