//! Handshakes on sockets, both sides, and joining a cluster through any of its nodes.

use std::io::{Error, ErrorKind};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::founding::{Claims, ClusterClaim};
use super::links::invalid;
use super::protection::{LinkPolicy, Protection};
use crate::base::id::NodeId;
use crate::cluster::{Member, Membership};
use crate::commands::acl::UserRecord;
use crate::config::Requirement;
use crate::node::{CurrentNode, Node, Reception};
use crate::peer::Objection;
use crate::peer::frame::{put_frame, take_frame};
use crate::peer::handshake::{
    HandshakeStep, Hello, NONCE_BYTES, Prover, VERSION, objection_to_welcome,
};
use crate::tls::Stream;

/// How long one attempt to join may take.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between rounds of attempts.
const JOIN_PAUSE: Duration = Duration::from_millis(300);
/// How often a member that sees nobody asks where everyone is.
const ANNOUNCE_PAUSE: Duration = Duration::from_secs(1);
/// How long TLS is tried where it is optional. A node of 0.1.0 never answers it, and can be refused only in plain text.
const TLS_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest handshake step that is read, in bytes: memberships of a thousand nodes fit.
const MAX_STEP_BYTES: usize = 1 << 20;

/// How long the other side may take to say that it is no node.
const LOOK_TIMEOUT: Duration = Duration::from_millis(500);

/// The kind of error by which a dialler learns that it is no member any more.
pub const DISMISSED: ErrorKind = ErrorKind::AlreadyExists;
/// The kind of error by which it learns that the other side belongs to another cluster.
pub const STRANGER: ErrorKind = ErrorKind::Unsupported;

/// What a node says of itself on every link.
#[derive(Clone)]
pub struct Introduction {
    /// What its cluster is called.
    pub cluster_name: String,
    /// What the node is called.
    pub name: String,
    /// What its links are made with.
    pub policy: LinkPolicy,
    /// Whether others took this node for one of theirs.
    pub claims: Claims,
}

impl Introduction {
    /// The hello of a member.
    pub fn hello(&self, node: &Node) -> Greeting {
        let membership = node.membership();
        let member = membership.members.get(&node.me).cloned();
        Greeting {
            introduction: self.clone(),
            cluster: Some(membership.cluster),
            member,
            seeks: None,
        }
    }
}

/// An introduction made for one handshake.
pub struct Greeting {
    introduction: Introduction,
    cluster: Option<crate::base::id::ClusterId>,
    member: Option<Member>,
    /// The id and name of the member that is expected at the address.
    seeks: Option<(NodeId, String)>,
}

impl Greeting {
    /// This greeting, for an address where `peer` is expected.
    pub fn seeking(self, peer: &Member) -> Greeting {
        Greeting {
            seeks: Some((peer.id, peer.name.clone())),
            ..self
        }
    }
}

/// What the dialling node gets of a link that both sides trust.
pub struct Welcome {
    /// The link.
    pub stream: Stream,
    /// How it is protected.
    pub protection: Protection,
    /// The members, as the other side knows them.
    pub membership: Membership,
    /// See [`HandshakeStep::Welcome`].
    pub former: Option<u64>,
    /// The users of the cluster, for a node that joins it.
    pub users: Vec<UserRecord>,
}

/// How long a peer's system may leave what was sent unacknowledged, and how long a link may be idle before it is asked for a sign
/// of life: this often, so many times.
const UNACKNOWLEDGED: Duration = Duration::from_secs(10);
const IDLE: (Duration, Duration, u32) = (Duration::from_secs(10), Duration::from_secs(3), 3);

/// Sets a socket up for a link between nodes. Where the system does not know of something it goes without.
pub(super) fn tune(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let socket = SockRef::from(stream);
    let (idle, pause, times) = IDLE;
    let keepalive = TcpKeepalive::new().with_time(idle);
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "macos"))]
    let keepalive = keepalive.with_interval(pause).with_retries(times);
    let _ = socket.set_tcp_keepalive(&keepalive);
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED));
    // A backlog stays in the outbox, where a ping can overtake it.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = socket.set_tcp_notsent_lowat(256 << 10);
}

/// Ends a link that carries nothing: what it has not sent is dropped, so that it does not arrive when the network is whole again.
pub(super) fn abandon(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// Dials a peer.
pub async fn dial(addr: &str, greeting: &Greeting) -> std::io::Result<Welcome> {
    let policy = &greeting.introduction.policy;
    let connect = || async { TcpStream::connect(addr).await.inspect(tune) };
    let plain = || async { greet(Stream::Plain(connect().await?), greeting).await };
    if policy.encryption() == Requirement::No {
        return plain().await;
    }
    let handshake = policy.tls.connect(connect().await?);
    if policy.encryption() == Requirement::Yes {
        return greet(handshake.await.map_err(explain_tls)?, greeting)
            .await
            .map_err(explain_tls);
    }
    let Ok(Ok(stream)) = timeout(TLS_TIMEOUT, handshake).await else {
        return plain().await;
    };
    match greet(stream, greeting).await {
        // In TLS 1.3 the dialler learns only now that its certificate is refused.
        Err(error) if ![DISMISSED, STRANGER].contains(&error.kind()) => plain().await,
        welcome => welcome,
    }
}

/// Turns a TLS error about the peer into a refusal, so that the log names it.
fn explain_tls(error: Error) -> Error {
    match error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>())
    {
        Some(why) => refusal(&format!(
            "TLS failed ({why}): both sides need tls-cluster, and trust each other's authority"
        )),
        None => error,
    }
}

/// Tells a dialler in plain that it and this node differ about TLS: a node that is only hung up on would take this one for
/// absent, and might found a cluster of its own.
pub async fn refuse_encryption(socket: TcpStream) {
    let mut stream = Stream::Plain(socket);
    refuse(&mut stream, Objection::Encryption).await;
    let _ = stream.shutdown().await;
    let _ = timeout(
        LOOK_TIMEOUT,
        tokio::io::copy(&mut stream, &mut tokio::io::sink()),
    )
    .await;
}

/// The dialler's side of the handshake.
async fn greet(mut stream: Stream, greeting: &Greeting) -> std::io::Result<Welcome> {
    let member = greeting
        .member
        .clone()
        .ok_or_else(|| Error::new(ErrorKind::NotFound, "this node is no member"))?;
    let Introduction {
        cluster_name,
        policy,
        ..
    } = &greeting.introduction;
    let (me, (expected, seeks)) = (member.id, greeting.seeks.clone().unzip());
    let hello = Hello {
        version: VERSION,
        cluster_name: cluster_name.clone(),
        cluster: greeting.cluster,
        member,
        seeks: seeks.unwrap_or_default(),
        nonce: nonce(),
    };
    let mut input = BytesMut::new();
    let hello = send(&mut stream, &HandshakeStep::Hello(hello)).await?;
    let said = [&hello[..], &stream.channel_binding()?].concat();
    let (nonce, proof) = match receive(&mut stream, &mut input).await? {
        HandshakeStep::Challenge { nonce, proof } => (nonce, proof),
        HandshakeStep::Refused(why) => return Err(objected(&why)),
        _ => return Err(refusal("an unexpected step")),
    };
    let proved = policy
        .secrets()
        .into_iter()
        .find(|secret| secret.accepts(&proof, Prover::Acceptor, &said, &nonce));
    let secret = proved.ok_or_else(|| objected(&Objection::Secret))?;
    send(
        &mut stream,
        &HandshakeStep::Proof(secret.proof(Prover::Dialler, &said, &nonce)),
    )
    .await?;
    let protection = Protection {
        tls: stream.is_tls(),
        secret,
    };
    let mut users = Vec::new();
    loop {
        match receive(&mut stream, &mut input).await? {
            HandshakeStep::User(record) => users.push(record),
            HandshakeStep::Welcome { membership, former } => {
                if let Some(why) = objection_to_welcome(&membership, me, expected) {
                    return Err(objected(&why));
                }
                return Ok(Welcome {
                    stream,
                    protection,
                    membership,
                    former,
                    users,
                });
            }
            HandshakeStep::Dismissed(why) => return Err(Error::new(DISMISSED, why)),
            HandshakeStep::Refused(why) => return Err(objected(&why)),
            _ => return Err(refusal("an unexpected step")),
        }
    }
}

/// Accepts a peer's handshake. On success, returns the link, the peer's identity, and the request
/// bytes that have arrived already.
pub async fn accept(
    stream: &mut Stream,
    node: &Node,
    introduction: &Introduction,
) -> std::io::Result<(Member, Protection, BytesMut)> {
    let mut input = BytesMut::new();
    let said = hear(stream, &mut input).await?;
    let HandshakeStep::Hello(hello) = HandshakeStep::read(said.clone()).map_err(invalid)? else {
        return Err(refusal("an unexpected step"));
    };
    let membership = node.membership();
    let objection = hello.objection(&introduction.cluster_name, membership.cluster);
    let claims = hello.claims(
        &introduction.cluster_name,
        membership.cluster,
        &introduction.name,
    );
    if let Some(why) = objection.as_ref().filter(|_| !claims) {
        return Err(refuse(stream, why.clone()).await);
    }
    let nonce = nonce();
    let secret = introduction.policy.secret();
    let said = [&said[..], &stream.channel_binding()?].concat();
    let proof = secret.proof(Prover::Acceptor, &said, &nonce);
    send(stream, &HandshakeStep::Challenge { nonce, proof }).await?;
    match receive(stream, &mut input).await? {
        HandshakeStep::Proof(proof) if secret.accepts(&proof, Prover::Dialler, &said, &nonce) => {}
        _ => return Err(refuse(stream, Objection::Secret).await),
    }
    let mut member = hello.member;
    if member.host.is_empty() {
        // It listens everywhere: others reach it where this node sees it.
        member.host = stream.socket().peer_addr()?.ip().to_canonical().to_string();
    }
    if let Some(clusters) = objection {
        introduction.claims.make(ClusterClaim {
            at: member.peer_addr(),
            clusters: clusters.to_string(),
        });
        return Err(refuse(stream, clusters).await);
    }
    let former = match node
        .members
        .admit(member.clone(), hello.cluster.is_none())
        .await
    {
        Ok(Reception::New) => None,
        Ok(Reception::Known(former)) => Some(former),
        Ok(Reception::Dismissed(why)) => {
            send(stream, &HandshakeStep::Dismissed(why.clone())).await?;
            return Err(refusal(&why));
        }
        Err(why) => return Err(refuse(stream, why).await),
    };
    let membership = node.membership();
    let is_member = membership.members.contains_key(&member.id);
    let access = node
        .coordinator
        .access()
        .filter(|_| hello.cluster.is_none());
    for record in access
        .map(|access| access.all_users().records())
        .unwrap_or_default()
    {
        send(stream, &HandshakeStep::User(record)).await?;
    }
    send(stream, &HandshakeStep::Welcome { membership, former }).await?;
    if is_member {
        Ok((
            member,
            Protection {
                tls: stream.is_tls(),
                secret,
            },
            input,
        ))
    } else {
        Err(refusal(
            "it will come back under the id of the member of its name",
        ))
    }
}

/// Joins a cluster through whichever of `seeds` answers; tries for ever, and says so. None if this node `founds` one when nobody
/// is there.
pub async fn join(
    seeds: &[String],
    introduction: &Introduction,
    me: &Member,
    founds: bool,
) -> Option<Welcome> {
    let mut said: Option<String> = None;
    loop {
        let mut nobody = true;
        for seed in seeds {
            let (introduction, member) = (introduction.clone(), Some(me.clone()));
            let greeting = Greeting {
                introduction,
                cluster: None,
                member,
                seeks: None,
            };
            let why = match timeout(JOIN_TIMEOUT, dial(seed, &greeting)).await {
                Ok(Ok(welcome)) => return Some(welcome),
                Ok(Err(error)) if error.kind() == ErrorKind::PermissionDenied => {
                    nobody = false;
                    error.to_string()
                }
                Ok(Err(error)) => what_is_at(seed).await.unwrap_or_else(|| error.to_string()),
                Err(_) => what_is_at(seed)
                    .await
                    .unwrap_or_else(|| "it does not answer; it may be joining itself".to_owned()),
            };
            let why = format!("{seed}: {why}");
            if said.as_ref() != Some(&why) {
                tracing::info!("Not joined yet, trying again: {why}");
                said = Some(why);
            }
        }
        if nobody && founds {
            return None;
        }
        sleep(JOIN_PAUSE).await;
    }
}

/// What is at an address where no node answers as nodes do, if that can be told.
async fn what_is_at(address: &str) -> Option<String> {
    let asking = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        stream.write_all(b"PING\r\n").await.ok()?;
        let mut said = [0; 16];
        let read = stream.read(&mut said).await.ok()?;
        said.get(..read).and_then(|said| said.first().copied())
    };
    let port = match timeout(LOOK_TIMEOUT, asking).await.ok()?? {
        b'+' | b'-' => "for clients",
        b'H' => "for HTTP",
        _ => return None,
    };
    Some(format!(
        "this is a port {port}: nodes are joined at their port for nodes, which is the client port plus 10000"
    ))
}

/// For a member that is by itself: the first of `seeds` that belongs to another cluster.
pub async fn find_strangers(
    seeds: &[String],
    introduction: &Introduction,
    membership: &Membership,
    me: &Member,
) -> Option<ClusterClaim> {
    for seed in seeds {
        let (introduction, member) = (introduction.clone(), Some(me.clone()));
        let greeting = Greeting {
            introduction,
            cluster: Some(membership.cluster),
            member,
            seeks: None,
        };
        if let Ok(Err(error)) = timeout(LOOK_TIMEOUT, dial(seed, &greeting)).await
            && error.kind() == STRANGER
        {
            return Some(ClusterClaim {
                at: seed.clone(),
                clusters: error.to_string(),
            });
        }
    }
    None
}

/// Tells one of `seeds` where this member is now, and learns from it where the others are. Whether any of them answered.
pub async fn announce(seeds: &[String], introduction: &Introduction, node: &Node) -> bool {
    for seed in seeds {
        match timeout(JOIN_TIMEOUT, dial(seed, &introduction.hello(node))).await {
            Ok(Ok(welcome)) => {
                node.members.learn(&welcome.membership);
                return true;
            }
            Ok(Err(error)) => tracing::debug!(%seed, %error, "not announced"),
            Err(_) => tracing::debug!(%seed, "not announced in time"),
        }
    }
    false
}

/// Keeps contacting the seeds while this member reaches no peer, since it or all others may have
/// changed address. A node that never had peers may also be set to join a cluster that was down
/// when it started.
pub async fn keep_announced(seeds: Vec<String>, introduction: Introduction, current: CurrentNode) {
    while !seeds.is_empty() {
        sleep(ANNOUNCE_PAUSE).await;
        let node = current.get();
        if node.sees_nobody() {
            announce(&seeds, &introduction, &node).await;
        } else if node.coordinator.view.load().is_alone()
            && let Some(me) = node.member()
            && let Some(claim) =
                find_strangers(&seeds, &introduction, &node.membership(), &me).await
        {
            introduction.claims.make(claim);
        }
    }
}

/// Sends a step; answers its bytes.
async fn send(stream: &mut Stream, step: &HandshakeStep) -> std::io::Result<Bytes> {
    let mut said = BytesMut::new();
    let mut out = BytesMut::new();
    step.put(&mut said);
    put_frame(&mut out, 0, |out| out.extend_from_slice(&said));
    stream.write_all(&out).await?;
    stream.flush().await?;
    Ok(said.freeze())
}

async fn receive(stream: &mut Stream, input: &mut BytesMut) -> std::io::Result<HandshakeStep> {
    HandshakeStep::read(hear(stream, input).await?).map_err(invalid)
}

/// The bytes of the next step.
async fn hear(stream: &mut Stream, input: &mut BytesMut) -> std::io::Result<Bytes> {
    loop {
        if let Some(frame) = take_frame(input).map_err(invalid)? {
            return Ok(frame.body);
        }
        if input.len() > MAX_STEP_BYTES {
            return Err(refusal("a handshake step is too long"));
        }
        if stream.read_buf(input).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
}

async fn refuse(stream: &mut Stream, why: Objection) -> Error {
    let _ = send(stream, &HandshakeStep::Refused(why.clone())).await;
    objected(&why)
}

fn objected(why: &Objection) -> Error {
    match why {
        Objection::OtherCluster(_) => Error::new(STRANGER, why.to_string()),
        _ => refusal(&why.to_string()),
    }
}

fn refusal(why: &str) -> Error {
    Error::new(ErrorKind::PermissionDenied, why.to_owned())
}

fn nonce() -> [u8; NONCE_BYTES] {
    let mut nonce = [0; NONCE_BYTES];
    nonce[..8].copy_from_slice(&super::env::random().to_be_bytes());
    nonce[8..].copy_from_slice(&super::env::random().to_be_bytes());
    nonce
}
