//! Calls that other modules make on the `Node`, passed on to its parts.

use super::{
    BackupStatus, LastBackup, Listing, Node, Reception, SyncStatus, Transfer, Unverified, Wish,
};
use crate::base::id::{NodeId, Partition};
use crate::cluster::{Member, Membership, Opinion, Subject};
use crate::commands::dynamo::operate::Restore;
use crate::config::BackupConfig;
use std::sync::Arc;
use std::time::Duration;

impl Node {
    /// Calls `members`.
    pub async fn admit(&self, newcomer: Member, joining: bool) -> Result<Reception, String> {
        self.members.admit(newcomer, joining).await
    }

    /// Calls `backups`.
    pub fn backup_listing(&self) -> Listing {
        self.backups.backup_listing()
    }

    /// Calls `backups`.
    pub fn backup_status(&self) -> BackupStatus {
        self.backups.backup_status()
    }

    /// Calls `backups`.
    pub fn begin_backup(
        self: &Arc<Self>,
        name: &str,
        config: BackupConfig,
        reserve: u64,
    ) -> Result<(), String> {
        self.backups.begin_backup(name, config, reserve)
    }

    /// Calls `backups`.
    pub fn begin_restore(
        self: &Arc<Self>,
        restore: Restore,
        config: BackupConfig,
    ) -> Result<(), String> {
        self.backups.begin_restore(restore, config)
    }

    /// Calls `gossip`.
    pub fn broke(&self, peer: NodeId) {
        self.gossip.broke(peer)
    }

    /// Calls `catch_up`.
    pub fn catch_up_again(&self) {
        self.catch_up.catch_up_again()
    }

    /// Calls `layout`.
    pub fn commit(self: &Arc<Self>, subjects: &[Subject]) -> Result<(), String> {
        self.layout.commit(subjects)
    }

    /// Calls `members`.
    pub fn dismiss(&self, why: &str) {
        self.members.dismiss(why)
    }

    /// Calls `members`.
    pub async fn dismissed(&self) -> String {
        self.members.dismissed().await
    }

    /// Calls `gossip`.
    pub fn disputed(&self) -> Vec<NodeId> {
        self.gossip.disputed()
    }

    /// Calls `handoff`.
    pub async fn hand_off_hints(&self) -> u64 {
        self.handoff.hand_off_hints().await
    }

    /// Calls `members`.
    pub fn has_left(&self) -> bool {
        self.members.has_left()
    }

    /// Calls `liveness`.
    pub fn is_known_to_all(&self) -> bool {
        self.liveness.is_known_to_all()
    }

    /// Calls `layout`.
    pub fn is_leaving(&self) -> bool {
        self.layout.is_leaving()
    }

    /// Calls `members`.
    pub fn is_lonely(&self) -> bool {
        self.members.is_lonely()
    }

    /// Calls `members`.
    pub fn keep_membership(&self) {
        self.members.keep_membership()
    }

    /// Calls `backups`.
    pub fn last_backup(&self) -> LastBackup {
        self.backups.last_backup()
    }

    /// Calls `members`.
    pub fn learn(&self, theirs: &Membership) {
        self.members.learn(theirs)
    }

    /// Calls `backups`.
    pub fn list_backups(self: &Arc<Self>, config: BackupConfig) {
        self.backups.list_backups(config)
    }

    /// Calls `gossip`.
    pub fn lost(&self, peer: NodeId) {
        self.gossip.lost(peer)
    }

    /// Calls `gossip`.
    pub fn met(&self, peer: NodeId) {
        self.gossip.met(peer)
    }

    /// Calls `backups`.
    pub fn note_backup(&self, good_ms: Option<u64>) {
        self.backups.note_backup(good_ms)
    }

    /// Calls `liveness`.
    pub fn opinions(&self) -> Vec<(NodeId, Opinion)> {
        self.liveness.opinions()
    }

    /// Calls `gossip`.
    pub async fn ping(self: Arc<Self>, peer: NodeId) {
        self.gossip.clone().ping(peer).await
    }

    /// Calls `gossip`.
    pub async fn ping_all(self: &Arc<Self>) {
        self.gossip.ping_all().await
    }

    /// Calls `layout`.
    pub fn pulling_for(&self) -> Option<Duration> {
        self.layout.pulling_for()
    }

    /// Calls `members`.
    pub fn remembers(&self, last_life: u64) {
        self.members.remembers(last_life)
    }

    /// Calls `layout`.
    pub fn revert(self: &Arc<Self>) -> Result<(), String> {
        self.layout.revert()
    }

    /// Calls `chores`.
    pub fn set_reaping(&self, enabled: bool) {
        self.chores.set_reaping(enabled)
    }

    /// Calls `layout`.
    pub fn suppose(&self, wish: &Wish) -> Result<(Membership, Vec<Subject>), String> {
        self.layout.suppose(wish)
    }

    /// Calls `sync_schedule`.
    pub fn sync_now(&self, partition: Option<Partition>, peer: Option<NodeId>) -> usize {
        self.sync_schedule.sync_now(partition, peer)
    }

    /// Calls `sync_schedule`.
    pub fn sync_pairs(&self) -> Vec<Unverified> {
        self.sync_schedule.sync_pairs()
    }

    /// Calls `sync_schedule`.
    pub fn sync_status(&self) -> SyncStatus {
        self.sync_schedule.sync_status()
    }

    /// Calls `layout`.
    pub fn time_left(&self, counts: (usize, usize)) -> Option<Duration> {
        self.layout.time_left(counts)
    }

    /// Calls `layout`.
    pub fn transfer(&self) -> Transfer {
        self.layout.transfer()
    }

    /// Calls `members`.
    pub fn was_known(&self, former: Option<u64>) {
        self.members.was_known(former)
    }

    /// Calls `members`.
    pub fn why_dismissed(&self) -> Option<&str> {
        self.members.why_dismissed()
    }

    /// Calls `layout`.
    pub fn wish(self: &Arc<Self>, wish: &Wish, commit: bool) -> Result<(), String> {
        self.layout.wish(wish, commit)
    }
}
