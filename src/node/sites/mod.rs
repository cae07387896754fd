//! The link to another site: one of the two is the **home**, and the other follows it. The home merges the follower's changes
//! to **shared** databases in the same way. See rule 35 (links), rule 36 (homes) and rule 37 (shared databases).
//!
//! ```text
//! home:      steps ─▶ feeds ─▶ cut ─▶ sending ─┐ DYNAMO.SITE, on the client port
//! follower:  rows ◀─ one step ◀─ merging ◀─ receiving
//! ```
//!
//! | file | job |
//! |---|---|
//! | [`messages`], [`dialing`] | what sites say to each other, and over which connection |
//! | [`link_record`] | how far this site has followed, stored with the data |
//! | [`receiving`], [`merging`], [`stale_rows`] | one node of the follower asks for batches, and commits them |
//! | [`sending`] | any node of the other site answers |
//! | [`watching`] | every node asks the other site for its role, and keeps the figures |
//! | [`orders`] | operators add and remove the link, and move the home |

mod dialing;
mod link_error;
mod link_record;
mod merging;
mod messages;
mod orders;
mod receiving;
mod sending;
mod stale_rows;
mod watching;

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};

use futures_util::future::{join, try_join_all};
use parking_lot::Mutex;

pub use self::dialing::{SiteConnection, SiteDialer};
pub use self::link_error::SiteError;
use self::messages::SiteFacts;
pub use self::watching::{LinkState, LinkStatus};
use super::gossip::Gossip;
use super::membership::Members;
use super::shared::NodeCore;
use redynamo_base::history::log_event;
use redynamo_cluster::{SiteLink, SiteRole};

type SiteResult<T> = Result<T, SiteError>;

/// This node's part in the link.
pub struct Sites {
    core: Arc<NodeCore>,
    members: Arc<Members>,
    gossip: Arc<Gossip>,
    dialer: OnceLock<Weak<dyn SiteDialer>>,
    outgoing: Mutex<Option<Arc<sending::OutgoingBatches>>>,
    observed: Mutex<watching::Observed>,
    sent_bytes: AtomicU64,
    received_bytes: AtomicU64,
}

impl Sites {
    pub(super) fn new(
        core: &Arc<NodeCore>,
        members: &Arc<Members>,
        gossip: &Arc<Gossip>,
    ) -> Arc<Sites> {
        Arc::new(Sites {
            core: core.clone(),
            members: members.clone(),
            gossip: gossip.clone(),
            dialer: OnceLock::new(),
            outgoing: Mutex::default(),
            observed: Mutex::default(),
            sent_bytes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
        })
    }

    /// Starts the work on a link, now or once there is one. Later calls have no effect.
    pub fn start(self: &Arc<Self>, dialer: Weak<dyn SiteDialer>) {
        if self.dialer.set(dialer).is_ok() {
            self.core.spawn(self.clone().watch_loop());
            self.core.spawn(self.clone().follow_loop());
        }
    }

    /// Returns the link, unless there is none or it was removed.
    pub fn link(&self) -> Option<SiteLink> {
        let link = self.members.lock().link.as_deref().cloned();
        link.filter(SiteLink::is_active)
    }

    fn required_link(&self) -> SiteResult<SiteLink> {
        self.link().ok_or(SiteError::NotLinked)
    }

    fn own_facts(&self) -> SiteFacts {
        let membership = self.members.lock();
        let link = membership.link.as_ref();
        SiteFacts {
            cluster: membership.cluster,
            partitions: membership.partitions.count().into(),
            databases: self.core.options.databases.into(),
            other: link.map(|it| it.other),
            epoch: link.map_or(0, |it| it.epoch),
            role: link.map_or(SiteRole::Unlinked, |it| it.role),
            shared: link.map(|it| it.shared.clone()).unwrap_or_default(),
        }
    }

    /// Returns the client ports that the members announce.
    fn own_addresses(&self, tls: bool) -> Vec<String> {
        let membership = self.members.lock();
        let members = membership
            .current_members()
            .filter_map(|it| it.with_tls_or_plaintext_port(tls));
        Vec::from_iter(members.map(|it| it.client_addr()))
    }

    /// Returns an epoch after all that this site knows. Of two forced moves, the later one thus wins.
    fn next_epoch(&self) -> u64 {
        (self.own_facts().epoch + 1).max(self.core.env.now_ms())
    }

    /// Stores a changed link on this node.
    fn store_link(&self, link: SiteLink) {
        let mut membership = self.members.membership();
        membership.link = Some(link.into());
        self.members.merge_membership(&membership);
    }

    /// Stores a changed link, and tells the live peers. The others learn of it when they return.
    async fn announce_link(&self, link: SiteLink) {
        self.store_link(link);
        let peers = self.core.live_peers_except(self.core.me);
        let exchange = self.members.exchange_members_with_all(peers);
        join(self.members.sync_link(), exchange).await;
    }

    /// Succeeds once every member has this node's role on its disk, or a later one.
    async fn tell_all_members(&self) -> SiteResult<()> {
        let role_in = |link: &SiteLink| (link.added, link.epoch, link.role);
        let own = Some(role_in(&self.required_link()?));
        let has_role = async |node| {
            let has_it = if node == self.core.me {
                self.members.sync_link().await
            } else {
                let theirs = self.members.exchange_members(node).await;
                theirs.is_some_and(|it| it.link.as_deref().map(role_in) >= own)
            };
            has_it
                .then_some(())
                .ok_or_else(|| SiteError::MemberAway(self.core.name_of(node)))
        };
        let nodes = self.core.peer_ids().into_iter().chain([self.core.me]);
        try_join_all(nodes.map(|it| has_role(it))).await.map(drop)
    }

    /// Takes the other site's shared databases, and the role that follows from its role.
    async fn observe(&self, theirs: &SiteFacts) {
        let own = self.own_facts();
        let Some(mut link) = self.link().filter(|it| it.other == theirs.cluster) else {
            return;
        };
        if theirs.is_linked_to(own.cluster) && link.share(&theirs.shared) {
            self.announce_link(link.clone()).await;
        }
        let Some(role) = own.role_beside(theirs) else {
            return;
        };
        match role {
            SiteRole::Deposed => log_event!(
                warn,
                Link,
                "The other site has taken the home by force, so this one accepts no writes"
            ),
            SiteRole::Unlinked => log_event!(info, Link, "The other site has removed the link"),
            _ => {}
        }
        link.advance_to(theirs.epoch, role);
        self.announce_link(link).await;
    }
}
