//! Calls that other modules make on the `Coordinator`, passed on to its parts.

use super::Coordinator;
use super::scripts::failover::FailoverHandle;
use crate::base::id::{Partition, Region};
use crate::peer::FailoverLog;
use crate::resp::Reply;
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;

impl Coordinator {
    /// Calls `terms`.
    pub fn is_authoritative(&self, partition: Partition) -> bool {
        self.terms.is_authoritative(partition)
    }

    /// Calls `terms`.
    pub fn is_caught_up(&self, partition: Partition) -> bool {
        self.terms.is_caught_up(partition)
    }

    /// Calls `terms`.
    pub fn others_to_hear(&self, region: Region, write: usize) -> usize {
        self.terms.others_to_hear(region, write)
    }

    /// Calls `libraries`.
    pub async fn library_codes(self: &Arc<Self>) -> Result<Vec<Bytes>, String> {
        self.libraries.library_codes(self).await
    }

    /// Calls `failover_logs`.
    pub async fn open_failover_log(
        self: &Arc<Self>,
        failover_log: FailoverLog,
        replies: Bytes,
    ) -> Option<FailoverHandle> {
        self.failover_logs
            .open_failover_log(failover_log, replies)
            .await
    }

    /// Calls `failover_logs`.
    pub async fn take_orphans(&self) -> Vec<(FailoverLog, VecDeque<Reply>)> {
        self.failover_logs.take_orphans().await
    }
}
