//! Both sides of the peer handshake over sockets.

use std::io::{self, Error, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::net::TcpStream;
use tokio::sync::SetOnce;
use tokio::time::timeout;

use super::links::invalid_data_error;
use super::protection::{LinkPolicy, Protection};
use redynamo_base::id::{ClusterId, NodeId};
use redynamo_base::timeouts::server::{IDENTIFY_TIMEOUT, OPTIONAL_TLS_TIMEOUT};
use redynamo_cluster::{Member, Membership, has_required_features};
use redynamo_commands::acl::UserRecord;
use redynamo_config::Requirement;
use redynamo_node::{AdmitOutcome, CurrentNode, Node};
use redynamo_peer::HandshakeRefusal;
use redynamo_peer::frame::{put_frame, take_frame};
use redynamo_peer::handshake::{
    HandshakeStep, Hello, LinkSecret, NONCE_BYTES, Prover, VERSION, check_sender,
};
use redynamo_server::{LinkFailures, Server};
use redynamo_tls::Stream;

/// The maximum size of a handshake message, enough for a thousand members.
const MAX_STEP_BYTES: usize = 1 << 20;

/// The handshake error kind for a connecting node that has been removed from the cluster.
pub const DISMISSED_ERROR: ErrorKind = ErrorKind::AlreadyExists;
/// The handshake error kind for a peer that belongs to another cluster.
pub const OTHER_CLUSTER_ERROR: ErrorKind = ErrorKind::Unsupported;

/// Returns whether a handshake failed because either side rejected the other.
pub(crate) fn is_refusal(error: &Error) -> bool {
    [ErrorKind::PermissionDenied, OTHER_CLUSTER_ERROR].contains(&error.kind())
}

/// A handshake error: the peer with this id belongs to no cluster.
#[derive(Debug, thiserror::Error)]
#[error("the contacted node has not founded or joined a cluster yet")]
pub struct NoClusterError(NodeId);

impl NoClusterError {
    /// Returns the peer's id if `error` wraps a [`NoClusterError`].
    pub fn sender(error: &Error) -> Option<NodeId> {
        Some(error.get_ref()?.downcast_ref::<NoClusterError>()?.0)
    }
}

/// Evidence that this node belongs to another cluster, from a peer's handshake or the `join` setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterClaim {
    /// The `host:peer-port` of a node in the other cluster.
    pub at: String,
    /// Text that identifies this node's cluster and the other one, for log and error messages.
    pub clusters: String,
}

/// Records that another cluster has contacted this node as one of its own members. Only the first such claim is kept, and all
/// clones see it.
#[derive(Clone, Default)]
pub struct Claims(Arc<SetOnce<ClusterClaim>>);

impl Claims {
    /// Records that another cluster has contacted this node as one of its own members. Only the first such claim is kept.
    pub fn record(&self, claim: ClusterClaim) {
        let _ = self.0.set(claim);
    }
}

/// The identity and settings that this node uses in every handshake.
#[derive(Clone)]
pub struct HandshakeContext {
    pub(crate) cluster_name: String,
    pub(crate) name: String,
    /// The TLS and secret settings for peer links.
    pub policy: LinkPolicy,
    /// Set when another cluster contacts this node as one of its own members, which makes this node stop.
    pub claims: Claims,
    /// Where failed handshakes are recorded for `status`.
    pub failures: Arc<LinkFailures>,
}

impl HandshakeContext {
    pub fn for_server(server: &Server) -> HandshakeContext {
        let config = server.settings().config();
        HandshakeContext {
            cluster_name: config.cluster_name.clone(),
            name: config.node_name.clone(),
            policy: LinkPolicy {
                settings: server.settings().clone(),
                tls: server.tls().clone(),
            },
            claims: Claims::default(),
            failures: server.link_failures().clone(),
        }
    }

    /// Waits until a different cluster reports that this node is one of its members. If this node's own cluster has other members
    /// too, logs a warning and never returns.
    pub async fn wait_for_cluster_claim(&self, current: &CurrentNode) -> ClusterClaim {
        let claim = self.claims.0.wait().await.clone();
        if current.get().executor.view().load().is_sole_member() {
            return claim;
        }
        tracing::warn!(
            "This node is a member of two clusters, and both have other members: {}, at {}",
            claim.clusters,
            claim.at
        );
        std::future::pending().await
    }

    /// Returns the handshake parameters of a running member.
    pub fn dial_options(&self, node: &Node) -> DialOptions {
        let membership = node.membership();
        self.startup_dial_options(Some(membership.cluster), membership.members.get(&node.me))
    }

    /// Returns the handshake parameters for use during startup. Without a `cluster`, they request to join one.
    pub fn startup_dial_options(
        &self,
        cluster: Option<ClusterId>,
        member: Option<&Member>,
    ) -> DialOptions {
        DialOptions {
            introduction: self.clone(),
            cluster,
            member: member.cloned(),
            seeks: None,
        }
    }
}

/// The parameters of one outgoing handshake.
pub struct DialOptions {
    introduction: HandshakeContext,
    cluster: Option<ClusterId>,
    member: Option<Member>,
    /// The id and name of the member that is expected at the address.
    seeks: Option<(NodeId, String)>,
}

impl DialOptions {
    /// Records the success or failure of a handshake with a member.
    pub(crate) fn record_outcome(&self, member: NodeId, error: Option<&Error>) {
        let why = error.filter(|it| is_refusal(it)).map(Error::to_string);
        self.introduction
            .failures
            .set_refusal(member, why.as_deref());
    }

    /// Sets the member that is expected at the dialled address.
    pub(crate) fn with_expected_peer(mut self, peer: &Member) -> DialOptions {
        self.seeks = Some((peer.id, peer.name.clone()));
        self
    }
}

/// The result of a successful outgoing handshake.
pub struct Welcome {
    /// The connection. It is private so that callers must verify the peer's identity, with [`Welcome::into_verified_link`].
    stream: Stream,
    protection: Protection,
    sender: NodeId,
    /// The members, as the other side knows them.
    pub membership: Membership,
    /// This node's previous incarnation, if the peer knew it as a member. See [`HandshakeStep::Welcome`].
    pub former: Option<u64>,
    /// The users of the cluster, for a node that joins it.
    pub users: Vec<UserRecord>,
}

impl Welcome {
    /// Returns the connection if the peer is the `expected` member: see rule 15 (identity).
    pub(crate) fn into_verified_link(self, expected: NodeId) -> io::Result<(Stream, Protection)> {
        check_sender(&self.membership, self.sender, expected)
            .map_err(|why| refusal_to_error(&why))?;
        Ok((self.stream, self.protection))
    }
}

/// How long sent data may stay unacknowledged (`TCP_USER_TIMEOUT`).
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(10);
const KEEPALIVE_TIME: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
const KEEPALIVE_RETRIES: u32 = 3;

/// Sets the socket options of a peer link, skipping those that the system lacks.
pub(super) fn set_socket_options(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let socket = SockRef::from(stream);
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_TIME);
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "macos"))]
    let keepalive = keepalive
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_RETRIES);
    let _ = socket.set_tcp_keepalive(&keepalive);
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIMEOUT));
    // Limit the unsent data in the kernel's socket buffer. The rest stays in this process's queue, where a ping can be sent ahead
    // of it.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = socket.set_tcp_notsent_lowat(256 << 10);
}

/// Makes closing a stalled connection discard its unsent data, which could otherwise arrive after the network recovers.
pub(super) fn discard_unsent_on_close(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// Connects to a peer and performs the handshake.
pub async fn dial(addr: &str, greeting: &DialOptions) -> io::Result<Welcome> {
    let policy = &greeting.introduction.policy;
    let connect = || async { TcpStream::connect(addr).await.inspect(set_socket_options) };
    let plain = || async { initiate_handshake(Stream::Plain(connect().await?), greeting).await };
    if policy.encryption() == Requirement::No {
        return plain().await;
    }
    let handshake = policy.tls.connect(connect().await?);
    if policy.encryption() == Requirement::Yes {
        return initiate_handshake(handshake.await.map_err(tls_error_to_refusal)?, greeting)
            .await
            .map_err(tls_error_to_refusal);
    }
    let Ok(Ok(stream)) = timeout(OPTIONAL_TLS_TIMEOUT, handshake).await else {
        return plain().await;
    };
    match initiate_handshake(stream, greeting).await {
        Err(error) if NoClusterError::sender(&error).is_some() => Err(error),
        // TLS is optional here, so retry in plaintext. The error may mean that the peer rejected this node's certificate, which
        // TLS 1.3 reports only after the handshake.
        Err(error) if ![DISMISSED_ERROR, OTHER_CLUSTER_ERROR].contains(&error.kind()) => {
            plain().await
        }
        welcome => welcome,
    }
}

/// Converts a TLS error caused by the peer into a handshake refusal, so that the cause is logged.
fn tls_error_to_refusal(error: Error) -> Error {
    let cause: Option<&rustls::Error> = error.get_ref().and_then(|inner| inner.downcast_ref());
    match cause {
        Some(why) => permission_error(&format!(
            "TLS failed ({}): both sides need tls-cluster, and must trust each other's certificate authority",
            redynamo_tls::describe(why)
        )),
        None => error,
    }
}

/// Reports a TLS mismatch to the peer in plaintext. After a bare disconnect, the peer would consider this node down and might
/// create its own cluster.
pub(crate) async fn refuse_encryption(socket: TcpStream) {
    let mut stream = Stream::Plain(socket);
    refuse(&mut stream, HandshakeRefusal::Encryption).await;
    let _ = stream.shutdown().await;
    let _ = timeout(IDENTIFY_TIMEOUT, copy(&mut stream, &mut sink())).await;
}

/// The dialler's side of the handshake.
async fn initiate_handshake(mut stream: Stream, greeting: &DialOptions) -> io::Result<Welcome> {
    let member = greeting
        .member
        .clone()
        .ok_or_else(|| Error::new(ErrorKind::NotFound, "this node is not a cluster member"))?;
    let introduction = &greeting.introduction;
    let (me, (expected, seeks)) = (member.id, greeting.seeks.clone().unzip());
    let hello = Hello {
        version: VERSION,
        cluster_name: introduction.cluster_name.clone(),
        cluster: greeting.cluster,
        member,
        seeks: seeks.unwrap_or_default(),
        nonce: nonce(),
    };
    let mut input = BytesMut::new();
    let hello = send(&mut stream, &HandshakeStep::Hello(hello)).await?;
    let transcript = [&hello[..], &stream.channel_binding()?].concat();
    let (nonce, proof) = match receive(&mut stream, &mut input).await? {
        HandshakeStep::Challenge { nonce, proof } => (nonce, proof),
        HandshakeStep::Refused(why) => return Err(refusal_to_error(&why)),
        _ => return Err(permission_error("unexpected handshake message")),
    };
    let mut secrets = introduction.policy.secrets().into_iter();
    let proved =
        secrets.find(|secret| secret.is_valid_proof(&proof, Prover::Acceptor, &transcript, &nonce));
    let secret = proved.ok_or_else(|| refusal_to_error(&HandshakeRefusal::Secret))?;
    let proof = secret.proof(Prover::Dialler, &transcript, &nonce);
    send(&mut stream, &HandshakeStep::Proof(proof)).await?;
    let protection = Protection {
        tls: stream.is_tls(),
        secret,
    };
    let mut users = Vec::new();
    loop {
        match receive(&mut stream, &mut input).await? {
            HandshakeStep::User(record) => users.push(record),
            HandshakeStep::Welcome {
                sender,
                membership,
                former,
            } => {
                let Some(sender) = sender else {
                    // A version before 0.3.0 does not say which member it is.
                    let mut others = membership.current_members().filter(|it| it.id != me);
                    let old = others.find(|it| {
                        expected.map_or(!has_required_features(it.features), |id| id == it.id)
                    });
                    let name = old.map_or("at this address", |it| &it.name);
                    return Err(refusal_to_error(&HandshakeRefusal::TooOld(name.to_owned())));
                };
                let acceptor = membership.members.get(&sender);
                if let Some(old) = acceptor.filter(|it| !has_required_features(it.features)) {
                    return Err(refusal_to_error(&HandshakeRefusal::TooOld(
                        old.name.clone(),
                    )));
                }
                return Ok(Welcome {
                    stream,
                    protection,
                    sender,
                    membership,
                    former,
                    users,
                });
            }
            HandshakeStep::NoCluster(id) => return Err(Error::other(NoClusterError(id))),
            HandshakeStep::Dismissed(why) => return Err(Error::new(DISMISSED_ERROR, why)),
            HandshakeStep::Refused(why) => return Err(refusal_to_error(&why)),
            _ => return Err(permission_error("unexpected handshake message")),
        }
    }
}

/// Accepts a peer's handshake. On success, returns the link, the peer's identity, and the request
/// bytes that have arrived already.
pub(crate) async fn accept_handshake(
    stream: &mut Stream,
    node: &Node,
    introduction: &HandshakeContext,
) -> io::Result<(Member, Protection, BytesMut)> {
    let mut input = BytesMut::new();
    let (hello, transcript) = receive_hello(stream, &mut input).await?;
    let membership = node.membership();
    let cluster_name = &introduction.cluster_name;
    let objection = hello.refusal_reason(cluster_name, Some(membership.cluster));
    let claims =
        hello.is_from_same_name_cluster(cluster_name, membership.cluster, &introduction.name);
    if let Some(why) = objection.as_ref().filter(|_| !claims) {
        return Err(refuse(stream, why.clone()).await);
    }
    let secret = authenticate(stream, &mut input, &transcript, introduction).await?;
    let is_itself =
        |own: &Member| (own.id, own.incarnation) == (hello.member.id, hello.member.incarnation);
    if membership.members.get(&node.me).is_some_and(is_itself) {
        return Err(refuse(stream, HandshakeRefusal::Itself).await);
    }
    let mut member = hello.member.clone();
    if member.host.is_empty() {
        // The peer listens on a wildcard address, so use the connection's source address.
        let source = stream.socket()?.peer_addr()?;
        member.host = source.ip().to_canonical().to_string();
    }
    if let Some(clusters) = objection {
        introduction.claims.record(ClusterClaim {
            at: member.peer_addr(),
            clusters: clusters.to_string(),
        });
        return Err(refuse(stream, clusters).await);
    }
    let is_joining = hello.cluster.is_none();
    let former = match node.members.admit(member.clone(), is_joining).await {
        Ok(AdmitOutcome::New) => None,
        Ok(AdmitOutcome::Known(former)) => Some(former),
        Ok(AdmitOutcome::Dismissed(why)) => {
            send(stream, &HandshakeStep::Dismissed(why.clone())).await?;
            return Err(permission_error(&why));
        }
        Err(why) => return Err(refuse(stream, why).await),
    };
    let membership = node.membership();
    let is_member = membership.members.contains_key(&member.id);
    let access = node.executor.access_control().filter(|_| is_joining);
    let users = access.map(|access| access.all_users().records());
    for record in users.unwrap_or_default() {
        send(stream, &HandshakeStep::User(record)).await?;
    }
    let welcome = HandshakeStep::Welcome {
        sender: Some(node.me),
        membership,
        former,
    };
    send(stream, &welcome).await?;
    if !is_member {
        return Err(permission_error(
            "the joining node has the name of an existing member, and will reconnect with that member's id",
        ));
    }
    let tls = stream.is_tls();
    Ok((member, Protection { tls, secret }, input))
}

/// Accepts a handshake and replies that this node, `me`, belongs to no cluster.
pub(crate) async fn accept_without_cluster(
    stream: &mut Stream,
    me: NodeId,
    introduction: &HandshakeContext,
) -> io::Result<()> {
    let mut input = BytesMut::new();
    let (hello, transcript) = receive_hello(stream, &mut input).await?;
    if let Some(why) = hello.refusal_reason(&introduction.cluster_name, None) {
        return Err(refuse(stream, why).await);
    }
    authenticate(stream, &mut input, &transcript, introduction).await?;
    send(stream, &HandshakeStep::NoCluster(me)).await.map(drop)
}

/// Reads the peer's `Hello` message, and returns it with its raw bytes.
async fn receive_hello(stream: &mut Stream, input: &mut BytesMut) -> io::Result<(Hello, Bytes)> {
    let transcript = receive_frame(stream, input).await?;
    match HandshakeStep::read(transcript.clone()).map_err(invalid_data_error)? {
        HandshakeStep::Hello(hello) => Ok((hello, transcript)),
        _ => Err(permission_error("unexpected handshake message")),
    }
}

/// Runs the mutual challenge-response with the peer that sent `hello`. Returns the shared secret.
async fn authenticate(
    stream: &mut Stream,
    input: &mut BytesMut,
    hello: &[u8],
    introduction: &HandshakeContext,
) -> io::Result<LinkSecret> {
    let nonce = nonce();
    let secret = introduction.policy.secret();
    let transcript = [hello, &stream.channel_binding()?].concat();
    let proof = secret.proof(Prover::Acceptor, &transcript, &nonce);
    send(stream, &HandshakeStep::Challenge { nonce, proof }).await?;
    match receive(stream, input).await? {
        HandshakeStep::Proof(proof)
            if secret.is_valid_proof(&proof, Prover::Dialler, &transcript, &nonce) =>
        {
            Ok(secret)
        }
        _ => Err(refuse(stream, HandshakeRefusal::Secret).await),
    }
}

/// Sends a handshake message and returns its encoded bytes.
async fn send(stream: &mut Stream, step: &HandshakeStep) -> io::Result<Bytes> {
    let mut encoded = BytesMut::new();
    let mut out = BytesMut::new();
    step.put(&mut encoded);
    put_frame(&mut out, 0, |out| out.extend_from_slice(&encoded));
    stream.write_all(&out).await?;
    stream.flush().await?;
    Ok(encoded.freeze())
}

async fn receive(stream: &mut Stream, input: &mut BytesMut) -> io::Result<HandshakeStep> {
    HandshakeStep::read(receive_frame(stream, input).await?).map_err(invalid_data_error)
}

/// Reads the body of the next frame.
async fn receive_frame(stream: &mut Stream, input: &mut BytesMut) -> io::Result<Bytes> {
    loop {
        if let Some(frame) = take_frame(input).map_err(invalid_data_error)? {
            return Ok(frame.body);
        }
        if input.len() > MAX_STEP_BYTES {
            return Err(permission_error("a handshake message is too long"));
        }
        if stream.read_buf(input).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
}

async fn refuse(stream: &mut Stream, why: HandshakeRefusal) -> Error {
    let _ = send(stream, &HandshakeStep::Refused(why.clone())).await;
    refusal_to_error(&why)
}

fn refusal_to_error(why: &HandshakeRefusal) -> Error {
    match why {
        HandshakeRefusal::OtherCluster(_) => Error::new(OTHER_CLUSTER_ERROR, why.to_string()),
        _ => permission_error(&why.to_string()),
    }
}

fn permission_error(why: &str) -> Error {
    Error::new(ErrorKind::PermissionDenied, why.to_owned())
}

fn nonce() -> [u8; NONCE_BYTES] {
    let mut nonce = [0; NONCE_BYTES];
    nonce[..8].copy_from_slice(&super::env::random().to_be_bytes());
    nonce[8..].copy_from_slice(&super::env::random().to_be_bytes());
    nonce
}
