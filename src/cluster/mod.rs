//! Cluster membership and partition ownership. This module is pure: it does no I/O, reads no clock and handles no keys.
//!
//! Until the cluster holds data, the layout is a pure function of the member set, and member sets merge by union. Afterwards the
//! layout changes in phases ([`change`]), without an election or a leader.

pub mod change;
pub mod detector;
mod groups;
pub mod layouts;
pub mod member;
pub mod outlook;
pub mod slots;
pub mod view;

pub use change::{LayoutChange, LayoutStep};
pub use detector::{Detector, DiskRoom, Doubt, Health, Opinion, Verdict};
pub use layouts::{InForce, Layouts, Placement, ProposalError, Subject};
pub use member::{
    BACKUP_CATALOG, BACKUP_FORMAT_2, CLEAR_DOTS, Digest, EVICTION, FEATURES, IDENTITY, Member,
    MemberState, Membership, OUTCOMES, SHARED_STATE, SPREADS_COORDINATORS, STEPS, TRACKING,
    is_supported,
};
pub use outlook::{Outlook, Uptimes};
pub use slots::{SlotMap, SlotRange};
pub use view::ClusterView;
