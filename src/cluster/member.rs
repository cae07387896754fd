//! Members of a cluster, and the set of them that every node keeps.
//!
//! Member sets merge member by member. The description with the later incarnation wins, the later state change wins, and a
//! removal is permanent. Nodes therefore converge regardless of the order of merges; the tests below check this.
//!
//! A member's departure and its weight are versioned together. Otherwise a departure could merge with a concurrent weight change,
//! and the member would never finish leaving.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use xxhash_rust::xxh3::xxh3_64;

use super::SiteLink;
use super::layouts::Layouts;
use redynamo_base::codec::{DecodeError, Decoded, Reader, put_bytes, put_varint};
use redynamo_base::id::{ClusterId, NodeId};
use redynamo_base::wire::Wire;
use redynamo_config::join_port;
use redynamo_ring::{Layout, Partitions};

/// The membership encoding version. Format 1 lacks member lengths, features and states, 2 lacks layouts, and 3 lacks per-database
/// replication factors. Formats 2 and 3 are written while they suffice, so that older versions can read them.
const FORMAT: u8 = 4;
const FORMAT_WITHOUT_OVERRIDES: u8 = 3;
const FORMAT_WITHOUT_LAYOUTS: u8 = 2;
/// Precedes a link, which the rest follows in one of those formats.
const LINK_PREFIX: u8 = 5;

/// The feature bits that this version announces. A change of the protocol takes the next free bit, and is used only with
/// peers that announce it ([`super::ClusterView::supports`]). No bit is ever cleared or reused.
pub const FEATURES: u64 = REQUIRED_FEATURES
    | CLEAN_DELETIONS
    | APPLIED_WRITES
    | REPORTS_REACH
    | SCRIPT_SEEDS
    | SCRIPT_CLIENTS
    | SHARES_CLIENTS
    | DRAWS_KEYS
    | ORDERS_TURNS
    | QUOTAS
    | COMMAND_BATCHES
    | SEARCHES_IN_STEPS
    | BATCH_STREAMS
    | EDIT_LISTS;

/// Feature bit: the node keeps unfenced increments out of the counter shares of steps, and answers questions about deleted
/// counters and lost copies.
pub const CLEAN_DELETIONS: u64 = 1 << 40;

/// Feature bit: the node reports which writes it has applied, and its latest steps. See rule 31 (applied writes).
pub const APPLIED_WRITES: u64 = 1 << 41;

/// Feature bit: the node takes one that is cut off as fit for the partitions whose owners it still reaches.
pub const REPORTS_REACH: u64 = 1 << 42;

/// Feature bit: the node takes a seed with a script, and understands a runner that reports a busy script.
pub const SCRIPT_SEEDS: u64 = 1 << 43;

/// Feature bit: the node takes the name and address of a script's client, after the seed.
pub const SCRIPT_CLIENTS: u64 = 1 << 49;

/// Feature bit: the node takes leases on its peers' subscriptions, and lists, kills and unblocks its clients for them.
pub const SHARES_CLIENTS: u64 = 1 << 44;

/// Feature bit: the node draws random keys for its peers.
pub const DRAWS_KEYS: u64 = 1 << 45;

/// Feature bit: the node wakes blocked clients together or on request, and keeps their retries in order.
pub const ORDERS_TURNS: u64 = 1 << 46;

/// Feature bit: the node reports what databases and users use, and keeps them within their limits.
pub const QUOTAS: u64 = 1 << 47;

/// Feature bit: the node takes the commands of several clients in one request.
pub const COMMAND_BATCHES: u64 = 1 << 50;

/// Feature bit: the node takes a step's own writes with a search, lists matches for a cursor, builds indexes with a `FILTER`, and
/// orders and loads the rows of an aggregation as Redis does.
pub const SEARCHES_IN_STEPS: u64 = 1 << 52;

/// Feature bit: the node feeds streams of batches, such as that of the archive.
pub const BATCH_STREAMS: u64 = 1 << 53;

/// Feature bit: the node reads intents that hold edit lists.
pub const EDIT_LISTS: u64 = 1 << 54;

/// Feature bit: the node exchanges [demotions](super::demotions) with its pings, and answers pre-votes. Only the simulator clears it
/// ([`super::ClusterView::has_demotions`]).
pub const DEMOTIONS: u64 = 1 << 33;

/// Feature bit: the node notes changes to watched keys. Every peer has it; the name is part of the library's interface.
pub const WATCHES: u64 = 1 << 29;

/// Feature bit: the node scans several regions in one request. Every peer has it; the name is part of the library's interface.
pub const SCANS_OF_REGIONS: u64 = 1 << 35;

/// The node has `spread-coordinators` enabled. This bit reflects a setting, so it is not in [`FEATURES`].
pub const SPREADS_COORDINATORS: u64 = 1 << 19;

/// The feature bits of 0.4.0, the oldest supported peer version. This node announces them because a 0.4.0 peer checks each one. A
/// peer must have them all in its handshake, but its stored member record need not, since the record may date from before an
/// upgrade.
pub const REQUIRED_FEATURES: u64 = 0xff_ffa6_ffff;

/// Returns whether a node with these feature bits has all the features required of a peer.
pub fn has_required_features(features: u64) -> bool {
    features & REQUIRED_FEATURES == REQUIRED_FEATURES
}

/// A member's administrative state. Operators can change it at any node, so it is versioned separately from the member's
/// incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum MemberState {
    #[default]
    Up = 0,
    /// The member will leave once its data has moved.
    Leaving = 1,
    /// The member has left permanently. A node that returns with its id is refused.
    Removed = 2,
}

impl MemberState {
    /// Returns the display name.
    pub fn name(self) -> &'static str {
        match self {
            MemberState::Up => "up",
            MemberState::Leaving => "leaving",
            MemberState::Removed => "removed",
        }
    }

    fn from_code(number: u8) -> Decoded<MemberState> {
        match number {
            0 => Ok(MemberState::Up),
            1 => Ok(MemberState::Leaving),
            2 => Ok(MemberState::Removed),
            _ => Err(DecodeError::Unknown("member state")),
        }
    }
}

/// A node's ports for Sentinel clients; 0 for one that it does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct SentinelPorts {
    /// `sentinel-port`.
    pub queries: u16,
    /// `sentinel-data-port`.
    pub data: u16,
    /// Whether Sentinel names `data` also while the node is the master, and not only while it is a replica.
    pub data_serves_master: bool,
}

/// A node's self-reported description and its administrative state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// A random id, generated when the data directory is created.
    pub id: NodeId,
    /// A number that increases at every start of the node. When two records of a member are merged, the description with the
    /// higher incarnation wins.
    pub incarnation: u64,
    pub name: String,
    /// The node's host name or IP address.
    pub host: String,
    pub port: u16,
    /// Port for Redis Cluster clients; 0 if cluster mode is off.
    pub cluster_port: u16,
    /// Port for TLS clients; 0 if disabled.
    pub tls_port: u16,
    /// `None` if the node runs 0.4.0, or if the record has only come through such nodes, which drop this field.
    pub sentinel: Option<SentinelPorts>,
    pub peer_port: u16,
    /// The node's failure domain. The owners of a partition are spread over zones.
    pub zone: String,
    /// The node's relative share of the data.
    pub weight: u32,
    /// The [`FEATURES`] bits that the node supports.
    pub features: u64,
    pub state: MemberState,
    /// The version of `state`, incremented on every change.
    pub decision: u64,
}

impl Member {
    /// Encodes the member with a length prefix, so that readers can skip fields added by later versions.
    pub fn put(&self, out: &mut impl BufMut) {
        self.put_with_extension(&[], out);
    }

    /// Encodes the member record, and embeds `extension` in it as an optional field that older redynamo versions ignore.
    pub fn put_with_extension(&self, extension: &[u8], out: &mut impl BufMut) {
        let mut own = Vec::with_capacity(64);
        self.put_base_fields(&mut own);
        put_varint(&mut own, self.features);
        own.put_u8(self.state as u8);
        put_varint(&mut own, self.decision);
        own.put_u16(self.cluster_port);
        // Omit empty optional fields: older releases drop them, and would then compute a different membership digest.
        if self.tls_port != 0 || !extension.is_empty() || self.sentinel.is_some() {
            put_bytes(&mut own, extension);
            own.put_u16(self.tls_port);
        }
        if let Some(ports) = self.sentinel {
            own.put_u16(ports.queries);
            own.put_u16(ports.data);
            own.put_u8(ports.data_serves_master.into());
        }
        put_bytes(out, &own);
    }

    pub fn read(reader: &mut Reader) -> Decoded<Member> {
        Member::read_with_extension(reader).map(|(member, _)| member)
    }

    /// Decodes a member and the extension bytes that follow its fields.
    pub fn read_with_extension(reader: &mut Reader) -> Decoded<(Member, Bytes)> {
        let mut own = Reader::new(reader.bytes()?);
        let mut member = Member::read_base_fields(&mut own)?;
        member.features = own.varint()?;
        member.state = MemberState::from_code(own.u8()?)?;
        member.decision = own.varint()?;
        // Older versions omit this field.
        member.cluster_port = if own.remaining() > 0 { own.u16()? } else { 0 };
        let Ok(more) = own.bytes() else {
            return Ok((member, Bytes::new()));
        };
        member.tls_port = own.u16().unwrap_or(0);
        if let (Ok(queries), Ok(data), Ok(flag)) = (own.u16(), own.u16(), own.u8()) {
            member.sentinel = Some(SentinelPorts {
                queries,
                data,
                data_serves_master: flag != 0,
            });
        }
        Ok((member, more))
    }

    fn put_base_fields(&self, out: &mut impl BufMut) {
        out.put_u64(self.id.0);
        put_varint(out, self.incarnation);
        put_bytes(out, self.name.as_bytes());
        put_bytes(out, self.host.as_bytes());
        out.put_u16(self.port);
        out.put_u16(self.peer_port);
        put_bytes(out, self.zone.as_bytes());
        put_varint(out, self.weight.into());
    }

    /// Decodes the member fields that all versions of the membership encoding have.
    fn read_base_fields(reader: &mut Reader) -> Decoded<Member> {
        Ok(Member {
            id: NodeId(reader.u64()?),
            incarnation: reader.varint()?,
            name: reader.text()?,
            host: reader.text()?,
            port: reader.u16()?,
            cluster_port: 0,
            tls_port: 0,
            sentinel: None,
            peer_port: reader.u16()?,
            zone: reader.text()?,
            weight: u32::try_from(reader.varint()?).map_err(|_| DecodeError::Invalid("weight"))?,
            features: 0,
            state: MemberState::Up,
            decision: 0,
        })
    }

    /// Returns whether the member has not been removed.
    pub fn is_current_member(&self) -> bool {
        self.state != MemberState::Removed
    }

    /// Merges another node's record of the same member, keeping the newer description and state.
    fn merge(&mut self, other: &Member) {
        let decided =
            |member: &Member| (!member.is_current_member(), member.decision, member.state);
        let decision = std::cmp::max(decided(self), decided(other));
        // Break ties deterministically: two nodes may see different addresses for the same incarnation.
        let described = |it: &Member| {
            let mut out = Vec::new();
            it.put_base_fields(&mut out);
            let ports = (it.cluster_port, it.tls_port);
            (it.incarnation, out, it.features, ports)
        };
        // The record that wins a tie may have lost the Sentinel ports on its way.
        let ports = |it: &Member| (it.incarnation, it.sentinel);
        let (_, sentinel) = ports(self).max(ports(other));
        if described(other) > described(self) {
            *self = other.clone();
        }
        self.sentinel = sentinel;
        (_, self.decision, self.state) = decision;
    }

    /// Returns `host:peer-port`.
    pub fn peer_addr(&self) -> String {
        join_port(&self.host, self.peer_port)
    }

    /// Returns `host:cluster-port` without IPv6 brackets (`::1:7002`), as Redis does. Cluster clients split at the last colon.
    pub fn redis_cluster_addr(&self) -> String {
        format!("{}:{}", self.host, self.cluster_port)
    }

    /// Returns the member with `port` set to its TLS or plaintext port; `None` if it has no such port.
    pub fn with_tls_or_plaintext_port(&self, tls: bool) -> Option<Member> {
        let has_port = if tls {
            self.tls_port != 0
        } else {
            self.port != self.tls_port
        };
        has_port.then(|| Member {
            port: if tls { self.tls_port } else { self.port },
            ..self.clone()
        })
    }

    /// Returns `host:port`.
    pub fn client_addr(&self) -> String {
        join_port(&self.host, self.port)
    }
}

/// The state shared by all nodes: the cluster's identity, creation parameters, members and layouts.
#[derive(Clone, PartialEq, Eq)]
pub struct Membership {
    /// The cluster's random id.
    pub cluster: ClusterId,
    /// The secret key for authenticating causal contexts and hashing Merkle trees. Never displayed.
    pub key: [u8; 32],
    /// The division of hash slots into partitions, fixed when the cluster is created.
    pub partitions: Partitions,
    /// The replication factor (N) of the first layout.
    pub replicas: u8,
    /// All members, including removed ones.
    pub members: BTreeMap<NodeId, Member>,
    pub layouts: Layouts,
    pub link: Option<Box<SiteLink>>,
}

impl Membership {
    /// Merges `other`, unless it belongs to another cluster. Returns whether anything changed.
    pub fn merge(&mut self, other: &Membership) -> bool {
        if other.cluster != self.cluster {
            return false;
        }
        let mut changed = false;
        for (id, theirs) in &other.members {
            changed |= self.merge_member(*id, theirs);
        }
        if self.layouts != other.layouts {
            let before = self.layouts.clone();
            self.layouts.merge(&other.layouts);
            changed |= self.layouts != before;
        }
        if let Some(theirs) = other.link.as_ref().filter(|_| self.link != other.link) {
            let before = self.link.clone();
            self.link
                .get_or_insert_with(|| theirs.clone())
                .merge(theirs);
            changed |= self.link != before;
        }
        changed
    }

    fn merge_member(&mut self, id: NodeId, incoming: &Member) -> bool {
        match self.members.get_mut(&id) {
            Some(mine) if mine == incoming => false,
            Some(mine) => {
                let before = mine.clone();
                mine.merge(incoming);
                *mine != before
            }
            None => self.members.insert(id, incoming.clone()).is_none(),
        }
    }

    /// Removes a member permanently. Returns false if it is unknown or already removed.
    pub fn remove(&mut self, id: NodeId) -> bool {
        let Some(member) = self
            .members
            .get_mut(&id)
            .filter(|it| it.is_current_member())
        else {
            return false;
        };
        member.state = MemberState::Removed;
        member.decision = member.decision.saturating_add(1);
        true
    }

    /// Returns the members that have not been removed.
    pub fn current_members(&self) -> impl Iterator<Item = &Member> {
        self.members
            .values()
            .filter(|member| member.is_current_member())
    }

    /// Whether `id` is a member that has not been removed.
    pub fn is_current_member(&self, id: NodeId) -> bool {
        self.members.get(&id).is_some_and(Member::is_current_member)
    }

    /// Looks up a current member by name.
    pub fn member_named(&self, name: &str) -> Option<&Member> {
        self.current_members().find(|member| member.name == name)
    }

    /// Returns a digest with which nodes compare their membership and layout.
    pub fn digest(&self, layout: &Layout) -> MembershipDigest {
        // Nodes of 0.4.0 must compute the same digest. The Sentinel ports need no gossip: each handshake carries those of both ends.
        let mut common = self.clone();
        for member in common.members.values_mut() {
            member.sentinel = None;
        }
        MembershipDigest {
            members: xxh3_64(&common.encode()),
            layout_version: layout.version(),
            layout: layout.hash(),
        }
    }

    pub fn put(&self, out: &mut impl BufMut) {
        if let Some(link) = &self.link {
            out.put_u8(LINK_PREFIX);
            out.put_slice(&link.to_bytes());
        }
        out.put_u8(if self.layouts.has_no_layout_or_edits() {
            FORMAT_WITHOUT_LAYOUTS
        } else if self.layouts.has_replica_overrides() {
            FORMAT
        } else {
            FORMAT_WITHOUT_OVERRIDES
        });
        out.put_u64(self.cluster.0);
        out.put_slice(&self.key);
        out.put_u16(self.partitions.count());
        out.put_u8(self.replicas);
        put_varint(out, self.members.len() as u64);
        self.members.values().for_each(|member| member.put(out));
        if !self.layouts.has_no_layout_or_edits() {
            self.layouts.put(out);
        }
    }

    pub fn read(reader: &mut Reader) -> Decoded<Membership> {
        let (link, format) = match reader.u8()? {
            LINK_PREFIX => (Some(SiteLink::decode(reader)?.into()), reader.u8()?),
            format => (None, format),
        };
        let member: fn(&mut Reader) -> Decoded<Member> = match format {
            1 => Member::read_base_fields,
            FORMAT_WITHOUT_LAYOUTS | FORMAT_WITHOUT_OVERRIDES | FORMAT => Member::read,
            _ => return Err(DecodeError::Unknown("membership")),
        };
        let cluster = ClusterId(reader.u64()?);
        let mut key = [0; 32];
        key.copy_from_slice(&reader.take(32)?);
        let partitions =
            Partitions::new(reader.u16()?).ok_or(DecodeError::Invalid("partitions"))?;
        let replicas = reader.u8()?;
        let members = reader.list(|it| member(it).map(|member| (member.id, member)))?;
        let layouts = match format {
            FORMAT_WITHOUT_OVERRIDES | FORMAT => Layouts::read(reader, format == FORMAT)?,
            _ => Layouts::default(),
        };
        Ok(Membership {
            cluster,
            key,
            partitions,
            replicas,
            members,
            layouts,
            link,
        })
    }

    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        self.put(&mut out);
        out.into()
    }
}

/// Hashes with which nodes compare their membership and layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MembershipDigest {
    /// The hash of the member list.
    pub members: u64,
    pub(crate) layout_version: u64,
    /// Hash of the layout. Nodes with the same members but different layouts would write to different owners.
    pub layout: u128,
}

impl MembershipDigest {
    pub fn put(&self, out: &mut impl BufMut) {
        out.put_u64(self.members);
        put_varint(out, self.layout_version);
        out.put_u128(self.layout);
    }

    pub fn read(reader: &mut Reader) -> Decoded<MembershipDigest> {
        Ok(MembershipDigest {
            members: reader.u64()?,
            layout_version: reader.varint()?,
            layout: reader.u128()?,
        })
    }

    /// Returns whether `other` has the same members but a different layout.
    pub fn has_layout_mismatch(&self, other: &MembershipDigest) -> bool {
        self.members == other.members && self.layout != other.layout
    }
}

impl std::fmt::Debug for Membership {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Membership")
            .field("cluster", &self.cluster)
            .field("partitions", &self.partitions.count())
            .field("replicas", &self.replicas)
            .field("members", &self.members)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn member(id: u64) -> Member {
        Member {
            id: NodeId(id),
            incarnation: 1,
            name: format!("n{id}"),
            host: "h".into(),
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
        }
    }

    fn of(members: impl IntoIterator<Item = Member>) -> Membership {
        Membership {
            cluster: ClusterId(1),
            key: [3; 32],
            partitions: Partitions::new(16).unwrap(),
            replicas: 3,
            members: members
                .into_iter()
                .map(|member| (member.id, member))
                .collect(),
            layouts: Layouts::default(),
            link: None,
        }
    }

    fn merged<'a>(all: impl IntoIterator<Item = &'a Membership>) -> Membership {
        let mut sum = of([]);
        all.into_iter().for_each(|next| _ = sum.merge(next));
        sum
    }

    prop_compose! {
        fn any_member()(id in 0u64..4, incarnation in 0u64..3, port in 0u16..2, decision in 0u64..3, state in 0u8..3)
            -> Member {
            Member { incarnation, port, decision, state: MemberState::from_code(state).unwrap(), ..member(id) }
        }
    }

    fn any_membership() -> impl Strategy<Value = Membership> {
        prop::collection::vec(any_member(), 0..5).prop_map(of)
    }

    proptest! {
        #[test]
        fn membership_merge_is_commutative_associative_and_idempotent(
            a in any_membership(), b in any_membership(), c in any_membership(),
        ) {
            let all = merged([&a, &b, &c]);
            prop_assert_eq!(&merged([&c, &a, &b]), &all);
            prop_assert_eq!(&merged([&a, &merged([&b, &c])]), &all);
            prop_assert_eq!(&merged([&b, &a, &b, &c, &a]), &all);
            let mut again = all.clone();
            prop_assert!(!again.merge(&b) && again == all, "what is known changes nothing, and says so");
        }

        #[test]
        fn a_removed_member_stays_removed(a in any_membership(), others in prop::collection::vec(any_membership(), 0..6)) {
            let mut removed = a.clone();
            let gone: Vec<NodeId> = removed.current_members().map(|member| member.id).collect();
            gone.iter().for_each(|id| assert!(removed.remove(*id) && !removed.remove(*id)));
            let all = merged(others.iter().chain([&removed]).chain(&others));
            prop_assert!(gone.iter().all(|id| all.members[id].state == MemberState::Removed));
        }

        #[test]
        fn membership_encoding_round_trips(a in any_membership()) {
            let mut reader = Reader::new(a.encode());
            prop_assert_eq!(Membership::read(&mut reader).unwrap(), a);
            prop_assert_eq!(reader.remaining(), 0);
        }

        #[test]
        fn decoding_arbitrary_bytes_as_membership_does_not_panic(raw: Vec<u8>, version in 0u8..6) {
            let framed = [vec![version], raw].concat();
            drop(Membership::read(&mut Reader::new(framed.into())));
        }
    }

    #[test]
    fn leaving_state_survives_a_restart_of_the_member() {
        let leaving = Member {
            state: MemberState::Leaving,
            decision: 1,
            ..member(1)
        };
        let restarted = Member {
            incarnation: 9,
            port: 7,
            ..member(1)
        };
        let both = &merged([&of([leaving]), &of([restarted])]).members[&NodeId(1)];
        assert_eq!(
            (both.state, both.incarnation, both.port),
            (MemberState::Leaving, 9, 7)
        );
        let stays = Member {
            state: MemberState::Up,
            decision: 2,
            ..member(1)
        };
        assert_eq!(
            merged([&of([both.clone()]), &of([stays])]).members[&NodeId(1)].state,
            MemberState::Up
        );
    }

    /// redis-py splits the address in `MOVED 0 ::1:7002` at the last colon. With brackets it would try to resolve the host
    /// `[::1]`.
    #[test]
    fn ipv6_address_for_cluster_clients_has_no_brackets() {
        let at = |host: &str| Member {
            host: host.into(),
            port: 7001,
            cluster_port: 7002,
            ..member(1)
        };
        assert_eq!(at("::1").redis_cluster_addr(), "::1:7002");
        assert_eq!(at("10.0.0.1").redis_cluster_addr(), "10.0.0.1:7002");
        assert_eq!(
            (at("::1").client_addr(), at("::1").peer_addr()),
            ("[::1]:7001".to_owned(), "[::1]:2".to_owned())
        );
    }

    #[test]
    fn removed_member_owns_no_partition_and_frees_its_name() {
        let mut all = of([member(1), member(2)]);
        assert!(all.remove(NodeId(2)));
        assert!(all.member_named("n2").is_none() && all.current_members().count() == 1);
        let layout = all.active_layout();
        assert!(
            layout
                .partitions()
                .iter()
                .all(|partition| layout.owners(partition) == [NodeId(1)])
        );
    }

    #[test]
    fn membership_in_format_1_is_decoded() {
        let all = of([member(1), member(2)]);
        let mut out = vec![1];
        out.put_u64(all.cluster.0);
        out.put_slice(&all.key);
        out.put_u16(all.partitions.count());
        out.put_u8(all.replicas);
        put_varint(&mut out, all.members.len() as u64);
        all.members
            .values()
            .for_each(|member| member.put_base_fields(&mut out));
        let read = Membership::read(&mut Reader::new(out.into())).unwrap();
        let expected = of([1, 2].map(|id| Member {
            features: 0,
            ..member(id)
        }));
        assert_eq!(read, expected);
    }

    #[test]
    fn sentinel_ports_survive_a_peer_that_drops_them_and_do_not_change_the_digest() {
        let own = of([Member {
            sentinel: Some(SentinelPorts {
                queries: 3,
                data: 4,
                data_serves_master: true,
            }),
            ..member(1)
        }]);
        assert_eq!(
            Membership::read(&mut Reader::new(own.encode())),
            Ok(own.clone())
        );
        let layout = own.active_layout();
        assert_eq!(own.digest(&layout), of([member(1)]).digest(&layout));
        let relayed = of([Member {
            host: "seen elsewhere".into(),
            ..member(1)
        }]);
        let ports = |it: &Membership| it.members[&NodeId(1)].sentinel;
        assert_eq!(ports(&merged([&own, &relayed])), ports(&own));
        assert_eq!(ports(&merged([&relayed, &own])), ports(&own));
        let downgraded = of([Member {
            incarnation: 2,
            ..member(1)
        }]);
        assert_eq!(ports(&merged([&own, &downgraded])), None);
    }

    #[test]
    fn unknown_trailing_member_fields_are_skipped() {
        let mut own = Vec::new();
        member(1).put(&mut own);
        let mut reader = Reader::new(own.into());
        let inner = [&reader.bytes().unwrap()[..], b"more"].concat();
        let mut out = Vec::new();
        put_bytes(&mut out, &inner);
        assert_eq!(Member::read(&mut Reader::new(out.into())), Ok(member(1)));
    }

    #[test]
    fn gossip_digests_conflict_only_if_the_same_membership_yields_different_layouts() {
        let all = of([member(1), member(2)]);
        let digest = all.digest(&all.active_layout());
        let mut wire = Vec::new();
        digest.put(&mut wire);
        assert_eq!(
            MembershipDigest::read(&mut Reader::new(wire.into())),
            Ok(digest)
        );
        assert!(
            digest.has_layout_mismatch(&MembershipDigest {
                layout: 1,
                ..digest
            }) && !digest.has_layout_mismatch(&digest)
        );
        assert!(
            !digest.has_layout_mismatch(&MembershipDigest {
                members: 1,
                layout: 1,
                ..digest
            }),
            "they will learn of each other"
        );
    }
}
