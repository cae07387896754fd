//! Tracks which local versions a quorum read has checked against each peer (see rule 12 (late versions)).
//!
//! A peer's response covers the dots in the query and the versions in the response. A version that arrives later, by a hint, a
//! sync or another response, may be one that the peer knows is deleted. Queries do not list collection elements, so a response
//! covers those only until another element arrives.

use smallvec::SmallVec;

use crate::base::id::NodeId;
use crate::causality::{Cell, Dot};
use crate::replica::Arrivals;
use crate::ring::Token;

pub(super) type Dots = SmallVec<[Dot; 2]>;

/// The versions that a quorum read has checked against each peer. With no peers (the default), all count as checked.
#[derive(Default)]
pub(super) struct Vetted {
    /// The last dot that this node issued before the query. Its later dots need no check, since no earlier write can have
    /// superseded them.
    last_own: Option<Dot>,
    keys: SmallVec<[Token; 1]>,
    by_peer: SmallVec<[Covered; 2]>,
}

/// The versions that a quorum read has checked against one peer.
struct Covered {
    peer: NodeId,
    /// The dots of head rows that were in the query to the peer or in its response, sorted.
    dots: Dots,
    /// The [count of elements received](Arrivals::mark) for the keys when the peer was last queried, to detect later ones.
    arrivals: u32,
}

impl Vetted {
    /// Starts tracking a query for `keys`. `last_own` is the last dot that this node has issued.
    pub(crate) fn since(last_own: Dot, keys: impl Iterator<Item = Token>) -> Vetted {
        Vetted {
            last_own: Some(last_own),
            keys: keys.collect(),
            by_peer: SmallVec::new(),
        }
    }

    /// Notes that a peer is about to be asked.
    pub(crate) fn note_asked(&mut self, peer: NodeId, arrivals: &Arrivals) {
        self.of(peer).arrivals = arrivals.mark(&self.keys);
    }

    /// Notes dots that a peer is asked about, or has sent.
    pub(crate) fn note(&mut self, peer: NodeId, dots: impl IntoIterator<Item = Dot>) {
        let noted = &mut self.of(peer).dots;
        noted.extend(dots);
        noted.sort_unstable();
        noted.dedup();
    }

    fn of(&mut self, peer: NodeId) -> &mut Covered {
        let known = self.by_peer.iter().position(|it| it.peer == peer);
        let at = known.unwrap_or_else(|| {
            let (dots, arrivals) = Default::default();
            self.by_peer.push(Covered {
                peer,
                dots,
                arrivals,
            });
            self.by_peer.len() - 1
        });
        &mut self.by_peer[at]
    }

    /// Drops the peers that are not in `responders`.
    pub(crate) fn of_only(mut self, responders: &[NodeId]) -> Vetted {
        self.by_peer.retain(|it| responders.contains(&it.peer));
        self
    }

    /// Returns the peers against which some version in `cell` has not been checked.
    pub(crate) fn unsure_of<'a>(&'a self, cell: &'a Cell) -> impl Iterator<Item = NodeId> + 'a {
        let is_new = move |dot: &Dot| {
            self.last_own
                .is_some_and(|last| dot.actor == last.actor && dot.counter > last.counter)
        };
        let covers = move |noted: &Dots| {
            cell.dots()
                .all(|dot| is_new(&dot) || noted.binary_search(&dot).is_ok())
        };
        self.by_peer
            .iter()
            .filter(move |it| !covers(&it.dots))
            .map(|it| it.peer)
    }

    /// Returns the peers whose responses are outdated, because a collection element arrived after they were queried.
    pub(crate) fn asked_too_early(&self, arrivals: &Arrivals) -> impl Iterator<Item = NodeId> {
        let now = arrivals.mark(&self.keys);
        let early = self.by_peer.iter().filter(move |it| it.arrivals != now);
        early.map(|it| it.peer)
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.by_peer.is_empty()
    }
}
