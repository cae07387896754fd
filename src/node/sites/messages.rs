//! The messages between sites. Each begins with its sender's role, so that any contact tells a former home of its successor.

use bytes::Bytes;

use redynamo_base::id::{ClusterId, Db, Region};
use redynamo_base::wire::wire;
use redynamo_cluster::{SiteContact, SiteRole};
use redynamo_replica::RegionPosition;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SiteFacts {
    pub(super) cluster: ClusterId,
    pub(super) partitions: u64,
    pub(super) databases: u64,
    /// The site to which it is linked, or was last.
    pub(super) other: Option<ClusterId>,
    pub(super) epoch: u64,
    pub(super) role: SiteRole,
    pub(super) shared: Vec<Db>,
}

pub(super) enum SiteRequest {
    /// Asks for the facts and how far the site has followed. Any cluster may.
    Hello,
    /// Makes the receiver the home of the sender, which it reaches in this way.
    Add {
        back: SiteContact,
    },
    /// Asks the home to stop its writes, and to mark its last batch.
    Yield,
    /// Opens a stream whose first batch is the difference to these positions. It has all databases unless `only` names some.
    Open {
        stream: u64,
        only: Vec<Db>,
        positions: Vec<(Region, RegionPosition)>,
    },
    Read {
        stream: u64,
    },
    /// Asks up to where the receiver has merged the sender's regions.
    Positions,
}

pub(super) enum SiteAnswer {
    Done,
    Refused {
        why: String,
    },
    Lag {
        age_ms: Option<u64>,
        is_partial: bool,
        problem: String,
        /// The client ports that the site's members announce.
        addresses: Vec<String>,
    },
    Items {
        items: Vec<StreamItem>,
    },
    Positions {
        positions: Vec<(Region, RegionPosition)>,
    },
}

/// The batches of a stream are `Cut`, then the frames of its regions, and `End` if the cut was a moment.
pub(super) enum StreamItem {
    Cut {
        positions: Vec<(Region, RegionPosition)>,
        flushed: Vec<Db>,
    },
    Frame {
        encoded: Bytes,
    },
    /// If the sender had yielded before the cut, `yielded` is the epoch in which the receiver is the home.
    End {
        age_ms: u64,
        /// The batch has all writes that were evaluated before this time, by the sender's clock.
        at_ms: u64,
        yielded: Option<u64>,
    },
}

wire!(struct SiteFacts { cluster, partitions, databases, other, epoch, role, shared });
wire!(enum SiteRequest {
    0 => Hello {}, 1 => Add { back }, 2 => Yield {}, 3 => Open { stream, only, positions }, 4 => Read { stream }, 5 => Positions {},
});
wire!(enum SiteAnswer {
    0 => Done {}, 1 => Refused { why }, 2 => Lag { age_ms, is_partial, problem, addresses }, 3 => Items { items }, 4 => Positions { positions },
});
wire!(enum StreamItem { 0 => Cut { positions, flushed }, 1 => Frame { encoded }, 2 => End { age_ms, at_ms, yielded }, });

impl SiteFacts {
    pub(super) fn is_linked_to(&self, cluster: ClusterId) -> bool {
        self.other == Some(cluster) && self.role != SiteRole::Unlinked
    }

    /// Returns the role that this site must take in the epoch of the other, if it differs from the present one.
    pub(super) fn role_beside(&self, theirs: &SiteFacts) -> Option<SiteRole> {
        use SiteRole::{Deposed, Following, Home, Unlinked, Yielded};
        let is_later = theirs.epoch > self.epoch;
        match (self.role, theirs.role) {
            _ if theirs.other != Some(self.cluster) => None,
            // A follower stays one, so that no command at one site makes both write.
            (Home, Unlinked) if is_later => Some(Unlinked),
            (Home, Home) if (theirs.epoch, theirs.cluster) > (self.epoch, self.cluster) => {
                Some(Deposed)
            }
            (Following, Home) if is_later => Some(Following),
            (_, Home) if is_later => Some(Deposed),
            (role, Home) if role <= Yielded && theirs.epoch == self.epoch => Some(Following),
            _ => None,
        }
    }

    /// Returns whether this site is to merge the batches of the other.
    pub(super) fn follows(&self, theirs: &SiteFacts) -> bool {
        match theirs.role {
            SiteRole::Home => self.role == SiteRole::Following && theirs.epoch == self.epoch,
            SiteRole::Yielding | SiteRole::Yielded => {
                self.role < SiteRole::Home && theirs.epoch > self.epoch
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use redynamo_base::wire::Wire;

    use super::SiteRole::{Deposed, Following, Home, Unlinked, Yielded, Yielding};
    use super::*;

    fn facts(cluster: u64, (epoch, role): (u64, SiteRole)) -> SiteFacts {
        let (cluster, other) = (ClusterId(cluster), Some(ClusterId(3 - cluster)));
        SiteFacts {
            cluster,
            partitions: 8,
            databases: 16,
            other,
            epoch,
            role,
            shared: Vec::new(),
        }
    }

    #[test]
    fn only_a_site_that_has_yielded_in_that_epoch_follows_a_new_home_unchecked() {
        for (own, theirs, expected) in [
            ((2, Yielded), (2, Home), Some(Following)),
            ((2, Yielded), (3, Home), Some(Deposed)),
            ((2, Yielding), (1, Following), None),
            ((1, Home), (2, Home), Some(Deposed)),
            ((2, Home), (2, Home), Some(Deposed)),
            ((3, Home), (2, Home), None),
            ((2, Deposed), (2, Home), None),
            ((1, Following), (3, Home), Some(Following)),
            ((1, Home), (2, Unlinked), Some(Unlinked)),
            ((1, Following), (2, Unlinked), None),
        ] {
            assert_eq!(
                facts(1, own).role_beside(&facts(2, theirs)),
                expected,
                "{own:?} {theirs:?}"
            );
        }
        assert_eq!(facts(2, (2, Home)).role_beside(&facts(1, (2, Home))), None);
    }

    proptest! {
        #[test]
        fn any_bytes_decode_to_a_message_or_an_error(kind in 0u8..7, rest in prop::collection::vec(prop_oneof![0u8..4, any::<u8>()], 0..40)) {
            let bytes = Bytes::from([&facts(1, (1, Home)).to_bytes()[..], &[kind], &rest].concat());
            if let Ok(request) = <(SiteFacts, SiteRequest)>::from_bytes(bytes.clone()) {
                prop_assert!(request.to_bytes().len() <= bytes.len());
            }
            if let Ok(answer) = <(SiteFacts, SiteAnswer)>::from_bytes(bytes.clone()) {
                prop_assert!(answer.to_bytes().len() <= bytes.len());
            }
        }
    }
}
