//! Which versions peers have had their say on (see rule 12 (late versions)).
//!
//! A peer's answer covers the dots that the question named and the versions that the answer brought. A version that
//! arrives here later, by a hint, a sync or another peer's answer, may be one that the peer has long seen deleted.
//! Elements are not named in questions, so an answer covers them only until another one arrives.

use smallvec::SmallVec;

use crate::base::id::NodeId;
use crate::causality::{Cell, Dot};
use crate::replica::Arrivals;
use crate::ring::Token;

/// Dots of the rows of one command.
pub(super) type Dots = SmallVec<[Dot; 2]>;

/// The versions that each peer's answers cover. The default has no peer, and so covers every version.
#[derive(Default)]
pub(super) struct Vetted {
    /// The last dot that this node had issued before it asked. Nothing acknowledged by then has superseded a later one.
    last_own: Option<Dot>,
    /// The keys that are asked about.
    keys: SmallVec<[Token; 1]>,
    by_peer: SmallVec<[Covered; 2]>,
}

/// What one peer's answers cover.
struct Covered {
    peer: NodeId,
    /// Of head rows; sorted.
    dots: Dots,
    /// The [mark](Arrivals::mark) of the keys when it was asked last.
    arrivals: u32,
}

impl Vetted {
    /// For a question that begins when `last_own` is the last dot that this node has issued.
    pub fn since(last_own: Dot, keys: impl Iterator<Item = Token>) -> Vetted {
        Vetted {
            last_own: Some(last_own),
            keys: keys.collect(),
            by_peer: SmallVec::new(),
        }
    }

    /// Notes that a peer is about to be asked.
    pub fn note_asked(&mut self, peer: NodeId, arrivals: &Arrivals) {
        self.of(peer).arrivals = arrivals.mark(&self.keys);
    }

    /// Notes dots that a peer is asked about, or has sent.
    pub fn note(&mut self, peer: NodeId, dots: impl IntoIterator<Item = Dot>) {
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

    /// Leaves out the peers that were asked and not heard.
    pub fn of_only(mut self, responders: &[NodeId]) -> Vetted {
        self.by_peer.retain(|it| responders.contains(&it.peer));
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
            .filter(move |it| !covers(&it.dots))
            .map(|it| it.peer)
    }

    /// The peers that were asked before an element of the keys arrived.
    pub fn asked_too_early(&self, arrivals: &Arrivals) -> impl Iterator<Item = NodeId> {
        let now = arrivals.mark(&self.keys);
        let early = self.by_peer.iter().filter(move |it| it.arrivals != now);
        early.map(|it| it.peer)
    }

    /// Whether there is no peer.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.by_peer.is_empty()
    }
}
