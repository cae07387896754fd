//! The members of the cluster and the owners of its partitions. Values and decisions only: no I/O,
//! no clock of its own, no keys.
//!
//! Until data is there, the layout is a pure function of the set of members, so nodes agree on it as soon as they agree
//! on the set, and sets agree by union. From then on it changes step by step ([`change`]): no vote, no special node.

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
