//! Which versions peers have had their say on (see rule 12 (late versions)).
//!
//! A peer's answer covers the dots that the question named and the versions that the answer brought. A version that
//! arrives here later, by a hint, a sync or another peer's answer, may be one that the peer has long seen deleted.

use smallvec::SmallVec;

use crate::base::id::NodeId;
use crate::causality::{Cell, Dot};

/// Dots of the rows of one command.
pub(super) type Dots = SmallVec<[Dot; 2]>;

/// The versions that each peer's answers cover. The default has no peer, and so covers every version.
#[derive(Default)]
pub(super) struct Vetted {
    /// The last dot that this node had issued before it asked. Nothing acknowledged by then has superseded a later one.
    last_own: Option<Dot>,
    /// Each list is sorted.
    by_peer: SmallVec<[(NodeId, Dots); 2]>,
}

impl Vetted {
    /// For a question that begins when `last_own` is the last dot that this node has issued.
    pub fn since(last_own: Dot) -> Vetted {
        Vetted {
            last_own: Some(last_own),
            by_peer: SmallVec::new(),
        }
    }

    /// Notes dots that a peer is asked about, or has sent.
    pub fn note(&mut self, peer: NodeId, dots: impl IntoIterator<Item = Dot>) {
        let known = self.by_peer.iter().position(|(id, _)| *id == peer);
        let at = known.unwrap_or_else(|| {
            self.by_peer.push((peer, Dots::new()));
            self.by_peer.len() - 1
        });
        let noted = &mut self.by_peer[at].1;
        noted.extend(dots);
        noted.sort_unstable();
        noted.dedup();
    }

    /// Leaves out the peers that were asked and not heard.
    pub fn of_only(mut self, heard: &[NodeId]) -> Vetted {
        self.by_peer.retain(|(peer, _)| heard.contains(peer));
        self
    }

    /// The peers whose answers do not cover some version of a row.
    pub fn unsure_of<'a>(&'a self, cell: &'a Cell) -> impl Iterator<Item = NodeId> + 'a {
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
            .filter(move |(_, noted)| !covers(noted))
            .map(|(peer, _)| *peer)
    }

    /// Whether there is no peer.
    pub fn is_empty(&self) -> bool {
        self.by_peer.is_empty()
    }
}
