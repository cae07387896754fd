//! How two nodes come to trust a link: versions, names and cluster ids agree, and both prove that they know the cluster's
//! secret, over fresh nonces and what was said.
//!
//! ```text
//! dialler                          acceptor
//!   Hello(version, who, nonce) ──▶
//!         ◀── Challenge(nonce, proof) or Refused(why)
//!   Proof ──▶
//!         ◀── Welcome(who, membership, former life), NoCluster(who), Refused(why) or Dismissed(why)
//! ```
//! The acceptor proves its `cluster-secret`; the dialler answers with that one, which may be its alternate. Over TLS the
//! proofs cover the session too, so that the holder of some other certificate cannot pass them on between two nodes.
//!
//! By rule 15 (identity) the dialler uses a link only if the acceptor is the member that it meant. A node of 0.2.0 does
//! neither part. As an acceptor it is asked for its description; as a dialler it is refused unless it asks for the
//! acceptor's name.
//!
//! Without a secret the proofs are over an empty one: that is for loopback, where the configuration allows it.
//!
//! Proofs cover the bytes as sent, not as parsed, so that a later version can append fields which an earlier one skips.

use bytes::{BufMut, Bytes, BytesMut};

use super::objection::Objection;
use crate::base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use crate::base::id::{ClusterId, NodeId};
use crate::cluster::{IDENTITY, Member, Membership, is_supported};
use crate::commands::acl::UserRecord;
use crate::resp::Reply;
use crate::resp::parts::{field, items, text};

/// Raised when nodes can no longer talk to those of the version before the last: to their neighbours they can, both ways, as
/// far as both have the same features.
pub const VERSION: u16 = 2;

const MAGIC: u32 = 0x5244_594e; // "RDYN"

/// Bytes of a nonce.
pub const NONCE_BYTES: usize = 16;

/// A proof of knowing the secret.
pub type Proof = [u8; 32];

/// What a handshake consists of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HandshakeStep {
    /// The dialler introduces itself.
    Hello(Hello),
    /// The acceptor's proof, and what the dialler's is to be over.
    Challenge {
        /// Fresh.
        nonce: [u8; NONCE_BYTES],
        /// Over both nonces and the hello.
        proof: Proof,
    },
    /// The dialler's proof.
    Proof(Proof),
    /// One of the users, for a node that joins. All come before the welcome.
    User(UserRecord),
    /// The link is trusted.
    Welcome {
        /// The acceptor; none unless both sides have [`IDENTITY`].
        sender: Option<NodeId>,
        /// These are the members.
        membership: Membership,
        /// Under which incarnation the dialler was known before. If it is not among them, that is
        /// the incarnation of the member of its name, which is away and whose place it is to take.
        former: Option<u64>,
    },
    /// The acceptor, which has this id, belongs to no cluster and waits to join or found one.
    NoCluster(NodeId),
    /// The dialler is no member any more, and why.
    Dismissed(String),
    /// It is not, and why.
    Refused(Objection),
}

/// How a dialler introduces itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// Its protocol version.
    pub version: u16,
    /// What its cluster is called.
    pub cluster_name: String,
    /// Which cluster it belongs to; none if it wants to join one.
    pub cluster: Option<ClusterId>,
    /// Itself.
    pub member: Member,
    /// The name of the member that it expects here; empty if it does not know, or does not say.
    pub seeks: String,
    /// Fresh.
    pub nonce: [u8; NONCE_BYTES],
}

/// The key that proofs are made with.
#[derive(Clone, PartialEq, Eq)]
pub struct LinkSecret(blake3::Hash);

impl LinkSecret {
    /// Derives it from the configured secret, which may be empty.
    pub fn derive(secret: &[u8]) -> Self {
        LinkSecret(blake3::derive_key("redynamo 2026-11 link secret", secret).into())
    }

    /// The proof of one side over what was said: the hello as it was sent, since a later program may say more in it than this
    /// one understands.
    pub fn proof(&self, side: Prover, hello: &[u8], nonce: &[u8; NONCE_BYTES]) -> Proof {
        let said = [&[side as u8][..], nonce, hello].concat();
        *blake3::keyed_hash(self.0.as_bytes(), &said).as_bytes()
    }

    /// Whether a proof is right; takes as long whatever is wrong with it.
    pub fn accepts(
        &self,
        proof: &Proof,
        side: Prover,
        hello: &[u8],
        nonce: &[u8; NONCE_BYTES],
    ) -> bool {
        blake3::Hash::from_bytes(*proof) == blake3::Hash::from_bytes(self.proof(side, hello, nonce))
    }
}

/// Whose proof it is: so that none can be played back at its maker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Prover {
    /// The node that dialled.
    Dialler = 1,
    /// The node that accepted.
    Acceptor = 2,
}

impl HandshakeStep {
    /// Appends the step.
    pub fn put(&self, out: &mut BytesMut) {
        match self {
            HandshakeStep::Hello(hello) => {
                out.put_u8(1);
                out.put_u32(MAGIC);
                out.put_u16(hello.version);
                put_bytes(out, hello.cluster_name.as_bytes());
                out.put_u64(hello.cluster.map_or(0, |cluster| cluster.0));
                hello.member.put_with(hello.seeks.as_bytes(), out);
                out.put_slice(&hello.nonce);
            }
            HandshakeStep::Challenge { nonce, proof } => {
                out.put_u8(2);
                out.put_slice(nonce);
                out.put_slice(proof);
            }
            HandshakeStep::Proof(proof) => {
                out.put_u8(3);
                out.put_slice(proof);
            }
            HandshakeStep::Welcome {
                sender,
                membership,
                former,
            } => {
                match sender {
                    Some(sender) => {
                        out.put_u8(8);
                        out.put_u64(sender.0);
                    }
                    None => out.put_u8(4),
                }
                put_varint(out, former.map_or(0, |former| former.saturating_add(1)));
                membership.put(out);
            }
            HandshakeStep::NoCluster(sender) => {
                out.put_u8(9);
                out.put_u64(sender.0);
            }
            HandshakeStep::User(record) => {
                out.put_u8(7);
                out.put_slice(&record.encode());
            }
            HandshakeStep::Dismissed(why) => {
                out.put_u8(6);
                put_bytes(out, why.as_bytes());
            }
            HandshakeStep::Refused(why) => {
                out.put_u8(5);
                put_bytes(out, why.to_string().as_bytes());
            }
        }
    }

    /// Reads what [`HandshakeStep::put`] wrote.
    pub fn read(body: Bytes) -> Decoded<HandshakeStep> {
        let mut reader = Reader::new(body);
        let reader = &mut reader;
        let step = match reader.u8()? {
            1 => {
                if reader.u32()? != MAGIC {
                    return Err(DecodeError::Invalid("magic number"));
                }
                let version = reader.u16()?;
                let cluster_name = reader.text()?;
                let cluster = Some(reader.u64()?).filter(|id| *id != 0).map(ClusterId);
                let (member, seeks) = Member::read_with(reader)?;
                let seeks = String::from_utf8_lossy(&seeks).into_owned();
                HandshakeStep::Hello(Hello {
                    version,
                    cluster_name,
                    cluster,
                    member,
                    seeks,
                    nonce: array(reader)?,
                })
            }
            2 => HandshakeStep::Challenge {
                nonce: array(reader)?,
                proof: array(reader)?,
            },
            3 => HandshakeStep::Proof(array(reader)?),
            number @ (4 | 8) => {
                let sender = (number == 8).then(|| reader.u64()).transpose()?.map(NodeId);
                let former = reader.varint()?.checked_sub(1);
                HandshakeStep::Welcome {
                    sender,
                    former,
                    membership: Membership::read(reader)?,
                }
            }
            5 => HandshakeStep::Refused(Objection::of_text(reader.text()?)),
            6 => HandshakeStep::Dismissed(reader.text()?),
            7 => HandshakeStep::User(UserRecord::read(reader)?),
            9 => HandshakeStep::NoCluster(NodeId(reader.u64()?)),
            _ => return Err(DecodeError::Unknown("handshake step")),
        };
        if reader.remaining() == 0 {
            Ok(step)
        } else {
            Err(DecodeError::Trailing)
        }
    }
}

impl Hello {
    /// Why an acceptor of this version, name and cluster turns the dialler away, if it does.
    pub fn objection(&self, cluster_name: &str, cluster: Option<ClusterId>) -> Option<Objection> {
        if self.version.abs_diff(VERSION) > 1 {
            return Some(Objection::Version(self.version));
        }
        if self.cluster_name != cluster_name {
            return Some(Objection::ClusterName {
                ours: cluster_name.to_owned(),
                theirs: self.cluster_name.clone(),
            });
        }
        match self.cluster.zip(cluster) {
            Some((theirs, cluster)) if theirs != cluster => Some(Objection::OtherCluster(format!(
                "{theirs} is not {cluster}"
            ))),
            _ if !is_supported(self.member.features) => {
                Some(Objection::TooOld(self.member.name.clone()))
            }
            _ => None,
        }
    }

    /// Whether the dialler checks by itself who has answered.
    pub fn checks_identity(&self) -> bool {
        self.member.features & IDENTITY != 0
    }

    /// Whether a dialler of 0.2.0 may mean another member than the acceptor `me`. It gives only a name, and two members can
    /// have one: a default name moves with the port.
    pub fn is_misdirected(&self, membership: &Membership, me: NodeId) -> bool {
        let meant = membership
            .present()
            .filter(|it| it.name == self.seeks && it.id != self.member.id);
        !self.checks_identity() && !self.seeks.is_empty() && !meant.map(|it| it.id).eq([me])
    }

    /// Whether a member of another cluster, of the same name, expects the node called `name` here.
    pub fn claims(&self, cluster_name: &str, cluster: ClusterId, name: &str) -> bool {
        self.cluster.is_some_and(|theirs| theirs != cluster)
            && self.cluster_name == cluster_name
            && self.seeks == name
    }
}

/// Checks that the `sender` of a welcome with these members is the `expected` one: see rule 15 (identity).
pub fn check_sender(
    membership: &Membership,
    sender: Option<NodeId>,
    expected: NodeId,
) -> Result<(), Objection> {
    let sender = sender.ok_or(Objection::Unidentified)?;
    if sender == expected {
        return Ok(());
    }
    let name = membership.members.get(&sender).map(|it| it.name.clone());
    Err(Objection::OtherMember(
        name.unwrap_or_else(|| sender.to_string()),
    ))
}

/// The id in the answer of a node of 0.2.0 to [`super::Request::Describe`], whose last part is its `DYNAMO.NODES`.
pub fn sender_of_description(description: &Reply) -> Option<NodeId> {
    let members = items(items(description).last()?);
    let itself = members
        .iter()
        .find(|member| *field(member, "myself") == Reply::Bool(true))?;
    u64::from_str_radix(&text(field(itself, "id")), 16)
        .ok()
        .map(NodeId)
}

/// Why the dialler `me` rejects a welcome with these members, if it does: the acceptor is too old.
///
/// An old node does not name itself. It is the `expected` member, or else any of the others, and the records of members
/// that are down may be outdated. So without an expected member, it is rejected only if all others are too old.
pub fn objection_to_welcome(
    membership: &Membership,
    me: NodeId,
    expected: Option<NodeId>,
) -> Option<Objection> {
    let senders: Vec<&Member> = match expected.and_then(|id| membership.members.get(&id)) {
        Some(member) => vec![member],
        None => membership.present().filter(|it| it.id != me).collect(),
    };
    let are_too_old = senders.iter().all(|it| !is_supported(it.features));
    senders
        .first()
        .filter(|_| are_too_old)
        .map(|it| Objection::TooOld(it.name.clone()))
}

fn array<const N: usize>(reader: &mut Reader) -> Decoded<[u8; N]> {
    let mut out = [0; N];
    out.copy_from_slice(&reader.take(N)?);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{FEATURES, MemberState};

    fn hello() -> Hello {
        let member = Member {
            id: NodeId(7),
            incarnation: 1,
            name: "a".into(),
            host: "127.0.0.1".into(),
            port: 1,
            cluster_port: 0,
            tls_port: 0,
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
        let partitions = crate::ring::Partitions::new(16).unwrap();
        Membership {
            cluster: ClusterId(9),
            key: [1; 32],
            partitions,
            replicas: 3,
            members: [(member.id, member)].into(),
            layouts: crate::cluster::Layouts::default(),
        }
    }

    #[test]
    fn steps_survive_their_encoding() {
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
            HandshakeStep::Refused(Objection::Stated("no".into())),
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
    fn a_proof_holds_for_one_side_one_nonce_one_hello_and_one_secret() {
        let ours = LinkSecret::derive(b"s");
        let theirs = LinkSecret::derive(b"t");
        let proof = ours.proof(Prover::Dialler, b"hello", &[1; 16]);
        assert!(ours.accepts(&proof, Prover::Dialler, b"hello", &[1; 16]));
        assert!(!ours.accepts(&proof, Prover::Acceptor, b"hello", &[1; 16]));
        assert!(!ours.accepts(&proof, Prover::Dialler, b"hello", &[2; 16]));
        assert!(!ours.accepts(&proof, Prover::Dialler, b"hullo", &[1; 16]));
        assert!(!theirs.accepts(&proof, Prover::Dialler, b"hello", &[1; 16]));
    }

    #[test]
    fn strangers_are_told_why() {
        assert_eq!(hello().objection("c", Some(ClusterId(9))), None);
        assert!(hello().objection("d", Some(ClusterId(9))).is_some());
        assert!(hello().objection("c", Some(ClusterId(8))).is_some());
    }

    #[test]
    fn a_welcome_is_rejected_only_if_its_sender_must_be_too_old() {
        let [me, old, new] = [7, 8, 9].map(NodeId);
        let member = |id, features| Member {
            id,
            features,
            ..hello().member
        };
        let mut members = membership();
        let rejects = |members: &Membership| {
            [None, Some(old), Some(new)].map(|it| objection_to_welcome(members, me, it).is_some())
        };
        members.members.insert(old, member(old, 0b111_1111));
        assert_eq!(rejects(&members), [true, true, true]);
        members.members.insert(new, member(new, FEATURES));
        assert_eq!(rejects(&members), [false, true, false]);
    }

    #[test]
    fn a_member_of_another_cluster_claims_whom_it_expects() {
        assert!(hello().claims("c", ClusterId(8), "b"));
        assert!(
            !hello().claims("c", ClusterId(9), "b"),
            "it is this very cluster"
        );
        assert!(!hello().claims("d", ClusterId(8), "b") && !hello().claims("c", ClusterId(8), "a"));
    }

    #[test]
    fn neighbouring_versions_understand_each_other_and_others_do_not() {
        let objects = |version| {
            Hello { version, ..hello() }
                .objection("c", Some(ClusterId(9)))
                .is_some()
        };
        assert_eq!(
            [VERSION - 2, VERSION - 1, VERSION + 1, VERSION + 2].map(objects),
            [true, false, false, true]
        );
    }
}
