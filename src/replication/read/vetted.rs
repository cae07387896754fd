//! Tracks which local versions a quorum read has checked against each peer (see rule 12 (late versions)).
//!
//! A peer's response covers the dots in the query and the versions in the response. A version that arrives later, by a hint, a
//! sync or another response, may be one that the peer knows is deleted. Queries do not list collection elements, so a response
//! covers those only until another element arrives.

use smallvec::SmallVec;

use redynamo_base::id::NodeId;
use redynamo_causality::{Cell, Dot};
use redynamo_replica::RemoteWriteCounts;
use redynamo_ring::Token;

pub(crate) type Dots = SmallVec<Dot, 2>;

/// Tracks which local versions a quorum read has checked against each peer, since an unchecked version may be one that the peer
/// has deleted. With no peers (the default), all count as checked.
#[derive(Default)]
pub(crate) struct PeerCheckedVersions {
    /// The last dot that this node issued before the query. Its later dots need no check, since no earlier write can have
    /// superseded them.
    last_own: Option<Dot>,
    keys: SmallVec<Token, 1>,
    by_peer: SmallVec<CheckedAtPeer, 2>,
}

/// The local versions that a quorum read has compared with one peer. Any other local version may be one that the peer knows to be
/// deleted.
struct CheckedAtPeer {
    peer: NodeId,
    /// The dots of head rows that were in the query to the peer or in its response, sorted.
    dots: Dots,
    /// The keys' [element arrival counter](RemoteWriteCounts::count_for_keys) when the peer was last queried. If it has changed since, elements may
    /// have arrived that were not checked against this peer.
    arrivals: u32,
}

impl PeerCheckedVersions {
    /// Starts tracking which versions of `keys` a quorum read has checked against each peer. `last_issued_dot` is the last dot
    /// that this node has issued.
    pub(crate) fn new(
        last_issued_dot: Dot,
        keys: impl Iterator<Item = Token>,
    ) -> PeerCheckedVersions {
        PeerCheckedVersions {
            last_own: Some(last_issued_dot),
            keys: keys.collect(),
            by_peer: SmallVec::new(),
        }
    }

    /// Records how many elements of the keys have arrived from other nodes so far. Call it just before querying `peer`, to detect
    /// later arrivals, which its response does not cover.
    pub(crate) fn record_remote_write_count(
        &mut self,
        peer: NodeId,
        remote_writes: &RemoteWriteCounts,
    ) {
        self.peer_entry(peer).arrivals = remote_writes.count_for_keys(&self.keys);
    }

    /// Marks `dots` as checked against `peer`, because they were in the query to it or in its response. They need no second
    /// query.
    pub(crate) fn mark_checked(&mut self, peer: NodeId, dots: impl IntoIterator<Item = Dot>) {
        let noted = &mut self.peer_entry(peer).dots;
        noted.extend(dots);
        noted.sort_unstable();
        noted.dedup();
    }

    fn peer_entry(&mut self, peer: NodeId) -> &mut CheckedAtPeer {
        let known = self.by_peer.iter().position(|it| it.peer == peer);
        let at = known.unwrap_or_else(|| {
            self.by_peer.push(CheckedAtPeer {
                peer,
                dots: Dots::new(),
                arrivals: 0,
            });
            self.by_peer.len() - 1
        });
        &mut self.by_peer[at]
    }

    /// Keeps only the records of comparisons with `responders`, the peers that answered the quorum read.
    pub(crate) fn retain_peers(mut self, responders: &[NodeId]) -> PeerCheckedVersions {
        self.by_peer.retain(|it| responders.contains(&it.peer));
        self
    }

    /// Returns the peers against which this quorum read has not yet checked every version in `cell`. Such a peer may know that an
    /// unchecked version has been deleted.
    pub(crate) fn unchecked_peers<'a>(
        &'a self,
        cell: &'a Cell,
    ) -> impl Iterator<Item = NodeId> + 'a {
        let is_new = move |dot: &Dot| {
            self.last_own
                .is_some_and(|last| dot.actor == last.actor && dot.counter > last.counter)
        };
        let covers = move |noted: &Dots| {
            cell.dots()
                .all(|dot| is_new(&dot) || noted.binary_search(&dot).is_ok())
        };
        let unchecked = self.by_peer.iter().filter(move |it| !covers(&it.dots));
        unchecked.map(|it| it.peer)
    }

    /// Returns whether every version in `cell` was in the query to `peer` or in its response.
    pub(crate) fn were_versions_compared_with(&self, peer: NodeId, cell: &Cell) -> bool {
        let covers = |noted: &Dots| cell.dots().all(|dot| noted.binary_search(&dot).is_ok());
        self.by_peer
            .iter()
            .any(|it| it.peer == peer && covers(&it.dots))
    }

    /// Returns the peers that were queried before this node last received a collection element for the keys being read. Their
    /// responses cannot show whether that element is superseded.
    pub(crate) fn peers_with_stale_answers(
        &self,
        remote_writes: &RemoteWriteCounts,
    ) -> impl Iterator<Item = NodeId> {
        let now = remote_writes.count_for_keys(&self.keys);
        let early = self.by_peer.iter().filter(move |it| it.arrivals != now);
        early.map(|it| it.peer)
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.by_peer.is_empty()
    }
}
