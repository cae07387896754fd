//! A node interoperates with peers of 0.4.0 and of the next version, and refuses older ones. The peer is a mock that speaks
//! the wire protocol. [`long`] upgrades real nodes of the previous release.

mod long;

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Instant;

use bytes::{BufMut, Bytes, BytesMut};
use redynamo::base::codec::{Reader, put_bytes};
use redynamo::base::id::{ClusterId, Db, NodeId};
use redynamo::cluster::{Health, Member, MemberState, Membership, PingReport};
use redynamo::commands::node::pubsub::News;
use redynamo::node::MEMBERSHIP_KEY;
use redynamo::peer::frame::{Frame, put_frame, take_frame};
use redynamo::peer::handshake::{HandshakeStep, Hello, LinkSecret, Prover, VERSION};
use redynamo::peer::{ClientRequest, ClusterRequest, DeltaRequest, PeerRefusal, Request, Response};
use redynamo::storage::{Change, DiskOptions, DiskStore, Durability, Space, Store};
use support::frozen::unpack;

use super::frozen::{frames, trio};
use super::process::{Cluster, Node, TIMEOUT, eventually, free_ports};
use super::wire::Value;

/// The protocol version and features that a mock peer announces.
struct Program {
    version: u16,
    features: u64,
    /// Extra handshake bytes, as a future version might send.
    more: &'static [u8],
}

const V0_1_0: Program = Program {
    version: 2,
    features: 0x7f,
    more: b"",
};

const V0_2_0: Program = Program {
    features: 0x1fff,
    ..V0_1_0
};

const V0_3_0: Program = Program {
    features: 0x7a6_ffff,
    ..V0_1_0
};

pub const FEATURES_OF_0_4_0: u64 = 0xff_ffa6_ffff;
const V0_4_0: Program = Program {
    features: FEATURES_OF_0_4_0,
    ..V0_1_0
};

/// The node id of the mock peer.
const OTHER: NodeId = NodeId(7);

const ADVICE: &str = "node other runs a version before 0.4.0: upgrade all nodes release by release to 0.4.0 first, \
                      or stop all nodes";

/// One end of a connection between nodes.
struct Line {
    stream: TcpStream,
    input: BytesMut,
}

impl Line {
    fn over(stream: TcpStream) -> Line {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Line {
            stream,
            input: BytesMut::new(),
        }
    }

    fn say(&mut self, id: u64, body: &[u8]) {
        let mut out = BytesMut::new();
        put_frame(&mut out, id, |out| out.put_slice(body));
        self.stream.write_all(&out).unwrap();
    }

    fn step(&mut self, step: &HandshakeStep) {
        let mut body = BytesMut::new();
        step.put(&mut body);
        self.say(0, &body);
    }

    /// Reads the next frame, or returns `None` if the connection has closed.
    fn hear(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = take_frame(&mut self.input).unwrap() {
                return Some(frame);
            }
            let mut some = [0; 4096];
            let read = self.stream.read(&mut some).ok().filter(|read| *read > 0)?;
            self.input.put_slice(&some[..read]);
        }
    }

    fn hear_step(&mut self) -> HandshakeStep {
        HandshakeStep::read(self.hear().unwrap().body).unwrap()
    }
}

fn secret() -> LinkSecret {
    LinkSecret::derive(b"")
}

impl Program {
    /// Encodes the mock peer's hello message manually, so that it can include unknown fields.
    fn hello(&self, port: u16, cluster: Option<ClusterId>, seeks: &str) -> Vec<u8> {
        let member = Member {
            id: OTHER,
            incarnation: 1,
            name: "other".into(),
            host: "127.0.0.1".into(),
            port: 1,
            cluster_port: 0,
            tls_port: 0,
            sentinel: None,
            peer_port: port,
            zone: "default".into(),
            weight: 1,
            features: self.features,
            state: MemberState::Up,
            decision: 0,
        };
        let mut own = Vec::new();
        let mut longer = Vec::new();
        let mut all = BytesMut::new();
        member.put_with_extension(seeks.as_bytes(), &mut own);
        let inner = Reader::new(own.clone().into()).bytes().unwrap();
        put_bytes(&mut longer, &[&inner[..], self.more].concat());
        let version = self.version;
        let cluster_name = "redynamo".into();
        HandshakeStep::Hello(Hello {
            version,
            cluster_name,
            cluster,
            member,
            seeks: seeks.into(),
            nonce: [7; 16],
        })
        .put(&mut all);
        let at = all.windows(own.len()).position(|part| part == own).unwrap();
        [&all[..at], &longer, &all[at + own.len()..]].concat()
    }

    /// Joins the cluster through the peer port `port`.
    fn join(&self, port: u16, own_port: u16) -> Membership {
        let HandshakeStep::Welcome {
            membership, sender, ..
        } = self.dial(port, own_port, None, "").1
        else {
            panic!("a welcome")
        };
        assert!(sender.is_some());
        membership
    }

    /// Performs a handshake that expects the member named `seeks` on `port`, and returns the connection and its last message.
    fn dial(
        &self,
        port: u16,
        own_port: u16,
        cluster: Option<ClusterId>,
        seeks: &str,
    ) -> (Line, HandshakeStep) {
        let mut line = Line::over(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap());
        let hello = self.hello(own_port, cluster, seeks);
        line.say(0, &hello);
        let HandshakeStep::Challenge { nonce, proof } = line.hear_step() else {
            panic!("a challenge")
        };
        assert!(secret().is_valid_proof(&proof, Prover::Acceptor, &hello, &nonce));
        line.step(&HandshakeStep::Proof(secret().proof(
            Prover::Dialler,
            &hello,
            &nonce,
        )));
        let last = line.hear_step();
        (line, last)
    }
}

/// Accepts the next connection, and completes the handshake by sending `membership`.
fn welcome(listener: &TcpListener, membership: &Membership) -> Line {
    loop {
        let mut line = Line::over(listener.accept().unwrap().0);
        let Some(hello) = line.hear() else { continue };
        line.step(&HandshakeStep::Challenge {
            nonce: [9; 16],
            proof: secret().proof(Prover::Acceptor, &hello.body, &[9; 16]),
        });
        let HandshakeStep::Proof(proof) = line.hear_step() else {
            panic!("a proof")
        };
        assert!(secret().is_valid_proof(&proof, Prover::Dialler, &hello.body, &[9; 16]));
        line.step(&HandshakeStep::Welcome {
            sender: (membership.members[&OTHER].features >= V0_3_0.features).then_some(OTHER),
            membership: membership.clone(),
            former: None,
        });
        return line;
    }
}

/// Acts as a replica that acknowledges all deltas, and sends those of database 0 to the channel `told`.
fn serve(listener: &TcpListener, membership: &Membership, told: &Sender<Bytes>) {
    loop {
        let mut line = welcome(listener, membership);
        while let Some(Frame { id, body }) = line.hear() {
            let response = match Request::read(body.clone()).unwrap() {
                // It coordinates nothing.
                Request::Cluster(ClusterRequest::Ping { digest, .. }) => Response::Pong {
                    digest,
                    health: Health {
                        ready: false,
                        votes: true,
                        ..Health::HEALTHY
                    },
                    now_ms: 0,
                    outlook: PingReport::default(),
                    leased: None,
                    assessment: None,
                },
                Request::Cluster(ClusterRequest::Members(members)) => Response::Members(members),
                Request::Delta(DeltaRequest::Apply { delta, .. }) if delta.region.db == Db(0) => {
                    if told.send(body).is_err() {
                        return;
                    }
                    Response::Done
                }
                Request::Delta(DeltaRequest::Apply { .. }) => Response::Done,
                _ => Response::Refused(PeerRefusal::failed("not played here")),
            };
            let mut out = BytesMut::new();
            response.put(&mut out);
            line.say(id, &out);
        }
    }
}

/// Starts a node and joins a mock peer to it. Returns the node, the mock's listener and the membership.
fn joined_by(program: &Program, place: &Path) -> (Node, TcpListener, Membership) {
    let mut node = Node::new(place, "node", &["--partitions", "16"]);
    node.serve();
    let [port] = free_ports();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
    let membership = program.join(node.peer_port, port);
    (node, listener, membership)
}

/// Returns the first delta that a mock peer receives for a command that writes one key twice.
fn told_to(program: &Program) -> Bytes {
    let dir = tempfile::tempdir().unwrap();
    let (node, listener, membership) = joined_by(program, dir.path());
    for member in membership.current_members() {
        let checked = V0_4_0.features;
        assert_eq!(member.features & checked, checked, "0.4.0 checks each bit");
    }
    let (told, deltas): (_, Receiver<Bytes>) = channel();
    thread::spawn(move || serve(&listener, &membership, &told));
    let mut wire = node.wire();
    let began = Instant::now();
    loop {
        // The mock does not take part in steps.
        wire.say("DYNAMO.WITH W 1 MSET k 1 k 2");
        if let Ok(delta) = deltas.try_recv() {
            return delta;
        }
        assert!(
            began.elapsed() < TIMEOUT,
            "nothing is told to the other node"
        );
    }
}

#[test]
fn peers_of_the_previous_and_next_version_can_join_and_receive_writes() {
    let next = Program {
        version: VERSION + 1,
        features: u64::MAX,
        more: b"more",
    };
    for program in [V0_4_0, next] {
        let Ok(Request::Delta(DeltaRequest::Apply { delta, .. })) =
            Request::read(told_to(&program))
        else {
            panic!("a delta")
        };
        assert!(delta.first.is_some(), "the key was written twice");
    }
}

#[test]
fn info_names_the_version_the_commit_and_the_data_format() {
    let cluster = Cluster::of(1, &[]);
    let info = cluster.nodes[0].wire().say("INFO").text();
    for line in [
        concat!("redynamo_version:", env!("CARGO_PKG_VERSION")),
        concat!("redynamo_commit:", env!("BUILT_FROM")),
        "redynamo_data_format:6",
    ] {
        assert!(info.lines().any(|it| it == line), "no {line} in {info}");
    }
}

#[test]
fn an_incoming_link_from_an_older_peer_is_refused_with_upgrade_advice() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _listener, membership) = joined_by(&V0_4_0, dir.path());
    let clusters = [None, Some(membership.cluster)];
    for (old, cluster) in [&V0_1_0, &V0_2_0, &V0_3_0]
        .into_iter()
        .flat_map(|old| clusters.map(|it| (old, it)))
    {
        let mut line =
            Line::over(TcpStream::connect((Ipv4Addr::LOCALHOST, node.peer_port)).unwrap());
        line.say(0, &old.hello(1, cluster, ""));
        let step = line.hear_step();
        assert!(
            matches!(&step, HandshakeStep::Refused(why) if why.to_string().starts_with(ADVICE)),
            "{step:?}"
        );
        assert!(line.hear().is_none());
    }
}

#[test]
fn the_recorded_hello_of_a_node_of_0_3_0_is_refused_with_upgrade_advice() {
    let place = tempfile::tempdir().unwrap();
    unpack("data-5-78b2d148.tar.gz", place.path());
    let [_, mut node, _] = trio(place.path());
    node.serve();
    let mut line = Line::over(TcpStream::connect((Ipv4Addr::LOCALHOST, node.peer_port)).unwrap());
    line.say(0, &frames("hello-0.3.0.txt", "handshake")[0]);
    let (step, advice) = (line.hear_step(), ADVICE.replace("other", "frozen-1"));
    assert!(
        matches!(&step, HandshakeStep::Refused(why) if why.to_string().starts_with(&advice)),
        "{step:?}"
    );
}

#[test]
fn an_outgoing_link_to_an_older_peer_is_closed_with_upgrade_advice() {
    check_outgoing_link_to(&V0_2_0);
    check_outgoing_link_to(&V0_3_0);
}

fn check_outgoing_link_to(old: &Program) {
    let dir = tempfile::tempdir().unwrap();
    let (node, listener, mut membership) = joined_by(&V0_4_0, dir.path());
    membership.members.get_mut(&OTHER).unwrap().features = old.features;
    let address = listener.local_addr().unwrap().to_string();
    let is_hung_up_on = |membership: &Membership| welcome(&listener, membership).hear().is_none();
    assert!(is_hung_up_on(&membership), "a member sends it no request");
    node.wait_until_it_says(&format!("No link to node {OTHER} at {address}: {ADVICE}"));
    drop(node);

    let [port] = free_ports();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
    let address = format!("127.0.0.1:{port}");
    let mut joiner = Node::new(dir.path(), "joiner", &["--join", &address]);
    joiner.start();
    membership.members.retain(|id, _| *id == OTHER);
    drop(welcome(&listener, &membership));
    joiner.wait_until_it_says(&format!(
        "Not joined yet, trying again: {address}: {ADVICE}"
    ));
}

/// Rewrites a stopped node's stored membership as if all members had these features.
fn store_features(node: &Node, features: u64) {
    let store = DiskStore::open(&node.dir, DiskOptions::default()).unwrap();
    let stored = store.get(Space::Node, MEMBERSHIP_KEY).unwrap().unwrap();
    let mut membership = Membership::read(&mut Reader::new(stored)).unwrap();
    for member in membership.members.values_mut() {
        member.features = features;
    }
    let change = Change::put(Space::Node, MEMBERSHIP_KEY, membership.encode());
    store.write(vec![change], Durability::Synced).unwrap();
}

#[test]
fn a_fully_stopped_0_1_0_cluster_restarts_on_this_version() {
    let mut cluster = Cluster::of(3, &["--partitions", "16"]);
    assert_eq!(cluster.nodes[0].wire().say("SET k v"), "OK".into());
    for node in &mut cluster.nodes {
        assert_eq!(node.terminate().code(), Some(0));
        store_features(node, V0_1_0.features);
    }
    // Two nodes must connect and serve while they still record the third as running 0.1.0.
    for node in &mut cluster.nodes[..2] {
        node.serve();
    }
    let mut wire = cluster.nodes[1].wire();
    eventually("two nodes serve", || wire.say("GET k") == "v".into());
    let members = wire.say("DYNAMO.NODES");
    let is_old = |it: &&Value| it.field("features").int() == V0_1_0.features.cast_signed();
    assert_eq!(members.items().iter().filter(is_old).count(), 1);
    cluster.nodes[2].serve();
    cluster.wait_until_whole();
    for node in &cluster.nodes {
        assert_eq!(node.wire().say("GET k"), "v".into());
        assert!(!node.log().contains("before 0.4.0"), "{}", node.log());
    }
}

/// A node of 0.4.0 sends such messages until it learns that the receiver no longer runs an earlier release.
#[test]
fn a_message_without_a_number_reaches_its_subscribers() {
    let dir = tempfile::tempdir().unwrap();
    let (node, listener, membership) = joined_by(&V0_4_0, dir.path());
    let mut subscriber = node.wire();
    subscriber.say("SUBSCRIBE news");
    let port = listener.local_addr().unwrap().port();
    let (mut line, _) = V0_4_0.dial(node.peer_port, port, Some(membership.cluster), "node");
    let news = News {
        shard: false,
        channel: "news".into(),
        message: "hello".into(),
    };
    let mut body = BytesMut::new();
    Request::Client(ClientRequest::Publish(news)).put(FEATURES_OF_0_4_0, &mut body);
    line.say(1, &body);
    let message = subscriber.read().unwrap();
    assert_eq!(
        message.items(),
        ["message", "news", "hello"].map(Value::from)
    );
}

pub fn former() -> std::path::PathBuf {
    let former = std::env::var_os("REDYNAMO_FORMER").map(Into::into);
    former.expect("REDYNAMO_FORMER names a build of 0.4.0 (commit ef61f5ca)")
}
