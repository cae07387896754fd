//! The former addresses of all members, including this node. An unreachable member may have moved to one of them.
//!
//! After two nodes swap addresses, each one reaches itself when it dials the other, and finds the other only at its own former
//! address. The addresses are stored, because both nodes may restart again before they reconnect.

use std::collections::VecDeque;

use redynamo_base::codec::Reader;
use redynamo_cluster::Membership;
use redynamo_storage::{Change, Space, Store};

/// The key in [`Space::Node`] of the addresses, one per line.
const KEY: &[u8] = b"former addresses";

/// How many addresses are kept per member. The oldest go first.
const MAX_ADDRESSES_PER_MEMBER: usize = 4;

/// Addresses that members have vacated since all members were last live, oldest first.
pub(super) struct FormerAddresses(VecDeque<String>);

impl FormerAddresses {
    /// Loads the members' former addresses, and adds the old address of each member that has moved between the stored membership
    /// and `current`. Unreadable data is ignored, since the addresses only help to find peers.
    pub(crate) fn load(
        store: &dyn Store,
        membership_key: &[u8],
        current: &Membership,
    ) -> FormerAddresses {
        let stored = |key: &[u8]| store.get(Space::Node, key).ok().flatten();
        let bytes = stored(KEY).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let mut former = FormerAddresses(text.lines().map(str::to_owned).collect());
        let mut reader = Reader::new(stored(membership_key).unwrap_or_default());
        if let Ok(before) = Membership::read(&mut reader) {
            former.record_address_changes(&before, current);
        }
        former
    }

    /// Records the old peer address of each member whose address differs between `before` and `current`. Drops the oldest
    /// addresses if there are too many.
    pub(crate) fn record_address_changes(&mut self, before: &Membership, current: &Membership) {
        for was in before.current_members().filter(|it| !it.host.is_empty()) {
            let is = current.members.get(&was.id);
            if is.is_some_and(|is| is.host != was.host || is.peer_port != was.peer_port) {
                let left = was.peer_addr();
                self.0.retain(|known| *known != left);
                self.0.push_back(left);
            }
        }
        let most = MAX_ADDRESSES_PER_MEMBER * current.current_members().count();
        self.0.drain(..self.0.len().saturating_sub(most));
    }

    pub(crate) fn all(&self) -> Vec<String> {
        self.0.iter().cloned().collect()
    }

    /// Returns the storage write that persists the former addresses, or `None` if there are none.
    pub(crate) fn to_store_change(&self) -> Option<Change> {
        (!self.0.is_empty())
            .then(|| Change::put(Space::Node, KEY, self.all().join("\n").into_bytes()))
    }

    /// Forgets the members' former addresses. If there were any, returns the change that deletes them from the store.
    pub(crate) fn clear(&mut self) -> Option<Change> {
        (!std::mem::take(&mut self.0).is_empty()).then(|| Change::remove(Space::Node, KEY))
    }
}
