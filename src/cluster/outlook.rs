//! What nodes tell each other with every ping, and what follows from it: which members others reach
//! that this node does not, and what their clocks show.
//!
//! When one link is broken, all nodes keep the same coordinator, and reach it through a third node if they must. Two
//! coordinators would keep deposing each other.

use std::collections::BTreeMap;

use bytes::BufMut;
use parking_lot::Mutex;

use crate::base::codec::{Decoded, Reader, put_varint};
use crate::base::id::NodeId;

/// For how long the best of a peer's answers counts: clocks drift.
const KEPT_MS: u64 = 60_000;
/// Most members that one outlook names: a node that misses more cannot vouch for any.
const MOST: usize = 1 << 16;

/// What a node sees.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Outlook {
    /// What its clock shows that is never set: milliseconds since its machine began, sleep included.
    pub uptime_ms: u64,
    /// Members that it does not reach, or that say that they are not ready.
    pub misses: Vec<NodeId>,
}

impl Outlook {
    /// Appends it.
    pub fn put(&self, out: &mut impl BufMut) {
        out.put_u64(self.uptime_ms);
        put_varint(out, self.misses.len() as u64);
        self.misses.iter().for_each(|id| out.put_u64(id.0));
    }

    /// Reads what [`Outlook::put`] wrote.
    pub fn read(reader: &mut Reader) -> Decoded<Outlook> {
        let uptime_ms = reader.u64()?;
        let count = reader.varint()? as usize;
        let misses: Decoded<Vec<NodeId>> = (0..count.min(MOST))
            .map(|_| reader.u64().map(NodeId))
            .collect();
        Ok(Outlook {
            uptime_ms,
            misses: misses?,
        })
    }
}

/// What other nodes' clocks show. By it a command says until when it may be begun, in time that its coordinator can judge.
///
/// Clocks that are never set differ by the same all the time. What an answer says the peer's showed, it showed before the answer
/// came: so of many answers the one that says most is nearest to the truth, and what is known here is never later than it.
#[derive(Debug, Default)]
pub struct Uptimes(Mutex<BTreeMap<NodeId, Sight>>);

/// By how much a peer's clock is ahead, at least: of the answers of this minute, and of the last.
#[derive(Debug, Clone, Copy)]
struct Sight {
    began_ms: u64,
    ahead: i64,
    before: Option<i64>,
    /// It dates from an earlier link, and the next answer replaces it.
    stale: bool,
}

impl Uptimes {
    /// A peer's clock showed `theirs_ms`, as was heard when this node's showed `own_ms`.
    pub fn note(&self, node: NodeId, theirs_ms: u64, own_ms: u64) {
        let ahead = theirs_ms.cast_signed().wrapping_sub(own_ms.cast_signed());
        let mut sights = self.0.lock();
        let fresh = Sight {
            began_ms: own_ms,
            ahead,
            before: None,
            stale: false,
        };
        let sight = sights.entry(node).or_insert(fresh);
        if sight.stale {
            *sight = fresh;
        } else if own_ms.saturating_sub(sight.began_ms) >= KEPT_MS {
            *sight = Sight {
                before: Some(sight.ahead),
                ..fresh
            };
        }
        sight.ahead = sight.ahead.max(ahead);
    }

    /// A peer may have begun anew, and its clock with it. What is known serves until its next answer: without it,
    /// commands sent over a new link would have no deadline.
    pub fn doubt(&self, node: NodeId) {
        self.0
            .lock()
            .entry(node)
            .and_modify(|sight| sight.stale = true);
    }

    /// What a peer's clock shows when this node's shows `own_ms`, or a little more; none of a peer that never said.
    pub fn of(&self, node: NodeId, own_ms: u64) -> Option<u64> {
        let sights = self.0.lock();
        let Sight { ahead, before, .. } = sights.get(&node)?;
        Some(own_ms.saturating_add_signed(before.map_or(*ahead, |before| before.max(*ahead))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_clock_shows_is_known_by_the_answer_that_came_fastest_and_is_never_taken_for_later() {
        let uptimes = Uptimes::default();
        let peer = NodeId(1);
        assert_eq!(uptimes.of(peer, 1_000), None);
        // It is 5,000 ahead, and answers take 40, 1 and 900 ms.
        for (sent, took) in [(1_000, 40), (2_000, 1), (3_000, 900)] {
            uptimes.note(peer, sent + 5_000, sent + took);
        }
        assert_eq!(uptimes.of(peer, 10_000), Some(14_999));
        // An answer that waited in a cut for a minute changes nothing, nor does the end of the minute.
        uptimes.note(peer, 15_000, 70_000);
        assert_eq!(uptimes.of(peer, 70_000), Some(74_999));
        uptimes.note(peer, 75_000, 70_002);
        uptimes.note(peer, 145_000, 140_002);
        assert_eq!(uptimes.of(peer, 150_000), Some(154_998));
        uptimes.doubt(peer);
        assert_eq!(uptimes.of(peer, 150_000), Some(154_998), "over a new link");
        uptimes.note(peer, 20, 150_000);
        assert_eq!(
            uptimes.of(peer, 150_000),
            Some(20),
            "its machine has started again"
        );
    }

    #[test]
    fn an_outlook_arrives_as_it_was_sent() {
        let sent = Outlook {
            uptime_ms: 7,
            misses: vec![NodeId(3), NodeId(u64::MAX)],
        };
        let mut wire = bytes::BytesMut::new();
        sent.put(&mut wire);
        let mut reader = Reader::new(wire.freeze());
        assert_eq!(
            (Outlook::read(&mut reader), reader.remaining()),
            (Ok(sent), 0)
        );
    }
}
