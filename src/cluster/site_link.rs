//! A cluster's link to another site. It is part of the membership, so that a node knows it before it coordinates anything.
//! See rule 36 (homes).

use redynamo_base::id::{ClusterId, Db};
use redynamo_base::wire::wire;

/// A site's part in a link. Within one epoch it only moves down this list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SiteRole {
    /// It is giving the home to the other site. Some of its nodes may still accept writes.
    Yielding,
    /// None of its nodes accepts writes, so its next batch is its last.
    Yielded,
    /// The other site has taken the home by force, and may lack changes that this one has.
    Deposed,
    Following,
    Home,
    /// The link was removed.
    Unlinked,
}

/// How a site reaches the other.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SiteContact {
    /// The client ports of some nodes, as `host:port`.
    pub addresses: Vec<String>,
    /// Empty for the default user.
    pub user: String,
    /// Empty if none is needed.
    pub password: String,
    pub tls: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteLink {
    /// The epoch in which the link was added. A later link replaces an earlier one.
    pub added: u64,
    pub other: ClusterId,
    /// Grows whenever the home moves.
    pub epoch: u64,
    pub role: SiteRole,
    /// With the time at which it was set.
    pub contact: (u64, SiteContact),
    /// Is odd while this site follows, and holds only a part of a batch.
    pub partial_changes: u64,
    /// The databases that both sites write, in order. None is ever taken out.
    pub shared: Vec<Db>,
}

impl SiteLink {
    pub fn is_active(&self) -> bool {
        self.role != SiteRole::Unlinked
    }

    pub fn is_partial(&self) -> bool {
        self.partial_changes % 2 == 1
    }

    pub fn set_partial(&mut self, is_partial: bool) {
        self.partial_changes += u64::from(is_partial != self.is_partial());
    }

    /// Takes a role, unless this site is further already.
    pub fn advance_to(&mut self, epoch: u64, role: SiteRole) {
        (self.epoch, self.role) = (self.epoch, self.role).max((epoch, role));
    }

    /// Returns whether any of `dbs` is new.
    pub fn share(&mut self, dbs: &[Db]) -> bool {
        let before = self.shared.len();
        for db in dbs {
            if let Err(at) = self.shared.binary_search(db) {
                self.shared.insert(at, *db);
            }
        }
        self.shared.len() > before
    }

    pub(super) fn merge(&mut self, other: &SiteLink) {
        if (other.added, other.other) > (self.added, self.other) {
            self.clone_from(other);
        } else if (other.added, other.other) == (self.added, self.other) {
            self.advance_to(other.epoch, other.role);
            self.contact = self.contact.clone().max(other.contact.clone());
            self.partial_changes = self.partial_changes.max(other.partial_changes);
            self.share(&other.shared);
        }
    }
}

impl std::fmt::Debug for SiteContact {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SiteContact")
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

wire!(enum SiteRole { 0 => Yielding {}, 1 => Yielded {}, 2 => Deposed {}, 3 => Following {}, 4 => Home {}, 5 => Unlinked {}, });
wire!(struct SiteContact { addresses, user, password, tls });
wire!(struct SiteLink { added, other, epoch, role, contact, partial_changes, shared });

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use redynamo_base::wire::Wire;

    use super::*;

    prop_compose! {
        fn any_link()(numbers in [0u64..3, 0..2, 0..3, 0..2, 0..3], role in 0u8..6, db in 0u8..3, tls: bool) -> SiteLink {
            let [added, other, epoch, set_at, partial_changes] = numbers;
            let role = SiteRole::from_bytes(vec![role].into()).unwrap();
            let contact = (set_at, SiteContact { tls, ..SiteContact::default() });
            SiteLink { added, other: ClusterId(other), epoch, role, contact, partial_changes, shared: vec![Db(db)] }
        }
    }

    fn merged(links: [&SiteLink; 3]) -> SiteLink {
        let mut sum = links[0].clone();
        links.iter().for_each(|it| sum.merge(it));
        sum
    }

    proptest! {
        #[test]
        fn nodes_agree_on_a_link_in_whatever_order_they_learn_of_changes(a in any_link(), b in any_link(), c in any_link()) {
            let sum = merged([&a, &b, &c]);
            prop_assert_eq!(&merged([&c, &a, &b]), &sum);
            prop_assert_eq!(&merged([&b, &merged([&c, &a, &a]), &b]), &sum);
            prop_assert_eq!(SiteLink::from_bytes(sum.to_bytes()), Ok(sum));
        }
    }
}
