//! Cluster membership and partition ownership. This module is pure: it does no I/O, reads no clock and handles no keys.
//!
//! Until the cluster holds data, the layout is a pure function of the member set, and member sets merge by union. Afterwards the
//! layout changes in phases ([`change`]), without an election or a leader.

// The simulator runs this crate: see `clippy.toml`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod change;
mod demotions;
mod detector;
pub mod fitness;
mod groups;
pub mod layouts;
mod member;
mod outlook;
mod site_link;
mod slots;
pub mod symptoms;
pub mod view;

pub use demotions::{Demotion, DemotionPhase, DemotionReason, Demotions, HealthAssessment};
pub use detector::{Detector, FreeSpaceLevel, PeerDiagnosis, SuspicionCause};
pub use detector::{Health, PeerLiveness};
pub use layouts::{CurrentOwners, LayoutEditTarget, Layouts, Placement, ProposalError};
pub use member::{
    APPLIED_WRITES, CLEAN_DELETIONS, DEMOTIONS, EDIT_LISTS, FEATURES, Member, MemberState,
    Membership, REPORTS_REACH, REQUIRED_FEATURES, SCANS_OF_REGIONS, SHARES_CLIENTS, WATCHES,
};
pub use member::{
    BATCH_STREAMS, MembershipDigest, SEARCHES_IN_STEPS, SentinelPorts, has_required_features,
};
pub use member::{
    COMMAND_BATCHES, DRAWS_KEYS, ORDERS_TURNS, QUOTAS, SCRIPT_CLIENTS, SCRIPT_SEEDS,
    SPREADS_COORDINATORS,
};
pub use outlook::PeerUptimes;
pub use outlook::PingReport;
pub use site_link::{SiteContact, SiteLink, SiteRole};
pub use view::ClusterView;
