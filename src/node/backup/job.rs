//! Runs a backup: the node that is asked takes a cut of the cluster, and has every node in it write its snapshot.
//!
//! Several nodes may be asked for the same backup, and each then takes a cut of its own, which has all that was acknowledged
//! before the request. A node abandons its file for that of a later cut, so all end with files of the last one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::{BackupError, BackupResult, BackupStage, Backups};
use redynamo_base::id::NodeId;
use redynamo_executor::export::{ClusterCut, ExportError, ReplicaSnapshot};
use redynamo_peer::{FetchRequest, Response};
use redynamo_storage::backup::catalog::BackupCut;

/// How often a node asks its peers whether they have finished their files.
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a node starts a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupTrigger {
    /// A client has asked. The backup runs until all nodes have finished, so that this node's status tells the outcome.
    Command,
    /// Like `Command`, for a backup that does not depend on the archive.
    FullCopy,
    /// The schedule is due. The node does not wait for its peers, so that one stuck node cannot hold up later backups.
    Schedule,
}

/// A snapshot to write.
pub(super) struct SnapshotToWrite {
    pub(super) copy: ReplicaSnapshot,
    pub(super) cut: BackupCut,
    /// The nodes in the cut; `None` if this node copied its regions alone.
    pub(super) nodes: Option<Vec<NodeId>>,
}

/// The state of the running or most recent backup.
#[derive(Default)]
pub(super) struct BackupJob {
    /// `None` if only a peer has asked for the backup.
    occasion: Option<BackupTrigger>,
    next: Option<NextBackupAction>,
    /// Snapshots up to this serial number are too old to be written.
    outdated: u64,
    /// Whether this node's file is finished, and it waits only for its peers.
    awaits_peers: bool,
}

enum NextBackupAction {
    Cut,
    Write(SnapshotToWrite),
}

impl Backups {
    /// Starts a backup of the cluster.
    pub fn begin_backup(self: &Arc<Self>, name: &str, trigger: BackupTrigger) -> BackupResult<()> {
        if self.core.replica().identity().is_amnesiac() {
            return Err(BackupError::Amnesiac);
        }
        let mut job = self.job.lock();
        if !self.is_backing_up(name) || job.occasion.is_some() {
            self.start_job(&mut job, name)?;
        }
        job.occasion = Some(trigger);
        job.next = Some(NextBackupAction::Cut);
        job.outdated = ReplicaSnapshot::latest_snapshot_serial(&self.core.executor);
        self.backup.lock().stage = BackupStage::Snapshotting;
        Ok(())
    }

    /// Starts writing the snapshot that this node took for `cut`, in which `nodes` take part.
    pub(crate) fn queue_cluster_snapshot_write(
        self: &Arc<Self>,
        name: &str,
        cut: BackupCut,
        nodes: Vec<NodeId>,
    ) -> BackupResult<()> {
        let copy = ReplicaSnapshot::take_from_cut(&self.core.executor, cut.number);
        let order = SnapshotToWrite {
            copy: copy.ok_or(ExportError::Lost)?,
            cut,
            nodes: Some(nodes),
        };
        self.queue_snapshot_write(name, order)
    }

    /// Returns whether this node is still working on its file of the backup `name`.
    pub(crate) fn is_writing_local_backup(&self, name: &str) -> bool {
        let job = self.job.lock();
        self.is_backing_up(name) && (job.next.is_some() || !job.awaits_peers)
    }

    fn is_backing_up(&self, name: &str) -> bool {
        let status = self.backup.lock();
        status.is_running() && status.stage.is_backing_up() && status.name == name
    }

    fn queue_snapshot_write(
        self: &Arc<Self>,
        name: &str,
        snapshot: SnapshotToWrite,
    ) -> BackupResult<()> {
        let mut job = self.job.lock();
        if snapshot.copy.serial <= job.outdated && self.backup.lock().name == name {
            return Err(BackupError::Superseded);
        }
        if !self.is_backing_up(name) {
            self.start_job(&mut job, name)?;
        }
        self.backup.lock().cut = Some(snapshot.cut.number);
        job.outdated = snapshot.copy.serial;
        job.next = Some(NextBackupAction::Write(snapshot));
        Ok(())
    }

    /// Starts the task of a backup, unless a backup or restore is running. The task begins once `job` is unlocked.
    fn start_job(self: &Arc<Self>, job: &mut BackupJob, name: &str) -> BackupResult<()> {
        self.try_mark_running(name, BackupStage::Writing)?;
        *job = BackupJob::default();
        let (this, name) = (self.clone(), name.to_owned());
        self.core.spawn(async move {
            let mut done = Ok(());
            while let Some(next) = this.next_action_or_finish(done) {
                done = match next {
                    NextBackupAction::Cut => this.take_cluster_snapshot(&name).await,
                    NextBackupAction::Write(order) => this.write_backup(&name, order).await,
                };
            }
        });
        Ok(())
    }

    /// Returns what the backup has to do next. If that is nothing, ends it with `result`.
    fn next_action_or_finish(&self, result: BackupResult<()>) -> Option<NextBackupAction> {
        let mut job = self.job.lock();
        job.awaits_peers = false;
        match job.next {
            None => self.mark_finished(result),
            Some(NextBackupAction::Cut) => {}
            Some(NextBackupAction::Write(_)) => {
                let mut status = self.backup.lock();
                (status.stage, status.regions, status.rows) = (BackupStage::Writing, 0, 0);
                status.moment_ms = None;
            }
        }
        job.next.take()
    }

    /// Keeps a moment of the archive, or else takes a cut and has its nodes write it.
    async fn take_cluster_snapshot(self: &Arc<Self>, name: &str) -> BackupResult<()> {
        let is_full = self.job.lock().occasion == Some(BackupTrigger::FullCopy);
        if !is_full && self.archiver().keep_next_moment(name).await? {
            return Ok(());
        }
        let is_wanted = || self.job.lock().next.is_none();
        let taken = match ClusterCut::for_backup(&self.core.executor, is_wanted).await {
            // With too few nodes for a complete backup, save what this one has. No set of files makes such a cut whole.
            Err(ExportError::Owners(_)) if is_wanted() => {
                let cut = BackupCut {
                    number: self.core.env.random(),
                    holders: vec![Vec::new()],
                };
                let (copy, nodes) = (ReplicaSnapshot::take(&self.core.executor).await?, None);
                return self.queue_snapshot_write(name, SnapshotToWrite { copy, cut, nodes });
            }
            taken => taken?,
        };
        let request = FetchRequest::WriteBackup {
            name: name.to_owned(),
            number: taken.number,
            nodes: taken.nodes.clone(),
            holders: taken.holders.clone(),
        };
        // A peer that refuses or does not answer shows later, as a missing file.
        let peers = taken.nodes.iter().filter(|node| **node != self.core.me);
        let asked: Vec<_> = peers
            .map(|peer| self.fetch_chunk_from_live_peer(*peer, request.clone()))
            .collect();
        join_all(asked).await;
        let cut = BackupCut {
            number: taken.number,
            holders: taken.holders.clone(),
        };
        self.queue_cluster_snapshot_write(name, cut, taken.nodes.clone())
    }

    /// Fails if the file that is being written has been superseded, or the store has failed: open snapshots prevent reopening it.
    pub(super) fn check_not_aborted(&self) -> BackupResult<()> {
        if self.job.lock().next.is_some() {
            return Err(BackupError::Superseded);
        }
        Ok(self.core.replica().write_acceptance().check_operational()?)
    }

    /// If a client has asked for the backup, waits until each of `nodes` has finished its file or failed.
    pub(super) async fn wait_for_peer_backups(&self, name: &str, nodes: Vec<NodeId>) {
        {
            let mut job = self.job.lock();
            if job.occasion.is_none_or(|it| it == BackupTrigger::Schedule) {
                return;
            }
            job.awaits_peers = true;
        }
        for peer in nodes.into_iter().filter(|node| *node != self.core.me) {
            let request = FetchRequest::IsWritingBackup(name.to_owned());
            while self.check_not_aborted().is_ok()
                && let Some(Response::Number(1)) =
                    self.fetch_chunk_from_live_peer(peer, request.clone()).await
            {
                sleep(PEER_POLL_INTERVAL).await;
            }
        }
    }
}
