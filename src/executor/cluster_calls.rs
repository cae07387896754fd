//! Commands that involve many partitions or nodes without naming their keys, such as `SCAN`, `FLUSHDB` and `WAIT`.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::timeout;

use super::Executor;
use redynamo_base::id::{Db, NodeId, Region};
use redynamo_causality::Dot;
use redynamo_cluster::ClusterView;
use redynamo_commands::core::session::ClientMode;
use redynamo_commands::core::spec::{ClusterCall, Flags};
use redynamo_model::RowKey;
use redynamo_replication::routing::start::MULTI_PARTITION_REPORT_ERROR;
use redynamo_replication::shared::wrote::ConnectionWrites;
use redynamo_replication::step::entry;
use redynamo_replication::step::scanner::ScanScope;
use redynamo_replication::{CommandResult, StartedCommand, Task};
use redynamo_resp::Reply;
use redynamo_ring::{MemberRole, Token};

impl Executor {
    /// Starts a client's command that involves many partitions or nodes: as one step if it can be one, and otherwise as a
    /// [sweep](Coordinator::run_cluster_call).
    pub fn start_cluster_call(
        self: &Arc<Self>,
        mode: ClientMode,
        call: ClusterCall,
        task: Task,
        connection_writes: ConnectionWrites,
    ) -> StartedCommand {
        let scope = match mode {
            ClientMode::Standalone => ScanScope::Everywhere,
            ClientMode::Cluster => ScanScope::OwnSlots,
        };
        let is_step = match call {
            ClusterCall::CopyTo { .. } | ClusterCall::Move { .. } | ClusterCall::Swap(_) => true,
            ClusterCall::Keys(_) | ClusterCall::DbSize | ClusterCall::RandomKey => {
                !self.is_any_read_without_majority(&self.view().load(), &task)
            }
            // A page of a scan, for one, promises nothing that needs a lock.
            _ => false,
        };
        if is_step {
            return self.start_atomic_cross_slot_task(task, mode);
        }
        let (this, writes) = (self.clone(), task.spec.flags.has(Flags::WRITE));
        let sweeping = async move {
            this.run_cluster_call_in_scope(scope, call, task, connection_writes)
                .await
        };
        StartedCommand::Later(if writes {
            self.spawn_detached(sweeping)
        } else {
            Box::pin(sweeping)
        })
    }

    /// Runs a command that involves many partitions or nodes. `connection_writes` lists the connection's writes, for `WAIT`.
    pub async fn run_cluster_call(
        self: &Arc<Self>,
        call: ClusterCall,
        task: Task,
        connection_writes: ConnectionWrites,
    ) -> CommandResult {
        self.run_cluster_call_in_scope(ScanScope::Everywhere, call, task, connection_writes)
            .await
    }

    /// Runs a call that concerns many partitions, limited to those of `scope`.
    async fn run_cluster_call_in_scope(
        self: &Arc<Self>,
        scope: ScanScope,
        call: ClusterCall,
        task: Task,
        connection_writes: ConnectionWrites,
    ) -> CommandResult {
        let db = task.db;
        if task.quorum.report {
            return Reply::error(MULTI_PARTITION_REPORT_ERROR).into();
        }
        let (scanner, copies) = (self.scanner(), self.write_replica_counter());
        let reply = match call {
            ClusterCall::Scan {
                cursor,
                pattern,
                kind,
                count,
            } => scanner.scan(scope, db, cursor, pattern, kind, count).await,
            ClusterCall::Keys(pattern) => scanner.keys(scope, db, &pattern).await,
            ClusterCall::DbSize => scanner
                .count_keys(scope, db)
                .await
                .map(|keys| Reply::Int(keys as i64)),
            ClusterCall::RandomKey => scanner.random_key(scope, db).await,
            ClusterCall::Flush(which) => {
                let _flushing = self.tracking.coalesce_flush_invalidations();
                if self.view().load().is_sole_member_and_owner() {
                    let started = self.start_atomic_cross_slot_task(task, ClientMode::Standalone);
                    return self.await_finished(started).await;
                }
                return self.database_flusher().flush(scope, which, &task).await;
            }
            // The connection's task handles these commands itself.
            ClusterCall::Watch(_) | ClusterCall::Sleep { .. } | ClusterCall::SetReaping(_) => {
                Ok(Reply::ok())
            }
            ClusterCall::Migrate(_) => {
                return CommandResult::too_few_replicas(
                    "this command connects to another server and requires a client connection",
                );
            }
            ClusterCall::Status
            | ClusterCall::Inspect(_)
            | ClusterCall::Link(_)
            | ClusterCall::Ready
            | ClusterCall::Save => {
                return CommandResult::too_few_replicas(
                    "this command is available only on a client connection",
                );
            }
            ClusterCall::Listening(asked) if scope == ScanScope::OwnSlots => {
                Ok(asked.combine(vec![self.publisher.query_local_subscriptions(&asked)]))
            }
            ClusterCall::Listening(asked) => {
                Ok(self.publisher.query_cluster_subscriptions(&asked).await)
            }
            ClusterCall::Scripts(asked) => {
                return self.script_catalog().run_subcommand(asked).await;
            }
            ClusterCall::Search(command) => {
                return Box::pin(self.searcher().run(command, &task, None)).await;
            }
            ClusterCall::CountInSlot(slot) => scanner
                .keys_in_slot(db, slot, usize::MAX)
                .await
                .map(|keys| Reply::Int(keys.len() as i64)),
            ClusterCall::KeysInSlot { slot, count } => scanner
                .keys_in_slot(db, slot, count)
                .await
                .map(|keys| Reply::array(keys.into_iter().map(Reply::Bulk))),
            ClusterCall::Where(key) => Ok(self.key_placement(db, &key).await),
            ClusterCall::CopyTo { .. } | ClusterCall::Move { .. } | ClusterCall::Swap(_) => {
                let started = self.start_atomic_cross_slot_task(task, ClientMode::Standalone);
                return self.await_finished(started).await;
            }
            ClusterCall::Wait {
                replicas,
                timeout_ms,
            } => Ok(copies
                .wait_for_replicas((db, &connection_writes), replicas, timeout_ms)
                .await),
            ClusterCall::WaitAof {
                local,
                replicas,
                timeout_ms,
            } => Ok(copies
                .wait_aof((db, &connection_writes), local, replicas, timeout_ms)
                .await),
        };
        reply.map_or_else(CommandResult::too_few_replicas, CommandResult::from_reply)
    }

    /// Returns whether any part of the task's database is read without a majority of its owners, and so without a lock.
    fn is_any_read_without_majority(&self, view: &ClusterView, task: &Task) -> bool {
        !view.is_sole_member_and_owner()
            && view.ring.partitions().iter().any(|partition| {
                let db = task.db;
                let region = Region { db, partition };
                entry::lacks_quorum_overlap(self, view, region, task.quorum, true)
                    || !view.has_live_or_relayed_majority(region)
                        && (view.ring.owner_count(region) <= 2
                            || entry::may_run_without_majority(self, region, task.quorum, true))
            })
    }

    /// Reports a key's placement: its preference list, which nodes are live, and the versions that each owner holds.
    async fn key_placement(&self, db: Db, key: &Bytes) -> Reply {
        let region = self.region_of(db, key);
        let token = Token::of(key);
        let view = self.view().load_full();
        let coordinator = view.coordinator(region.partition);
        let nodes = view.ring.roles(region).map(|(node, role)| {
            let view = view.clone();
            async move {
                let (role, held) = if role == MemberRole::Owner {
                    ("owner", self.fetch_key_dots(node, region, key).await)
                } else {
                    ("stand-in", None)
                };
                let standing = view.nodes.get(&node);
                let name = standing.map_or(String::new(), |standing| standing.member.name.clone());
                let addr = standing.map_or(String::new(), |standing| standing.member.client_addr());
                let zone = standing.map_or(String::new(), |standing| standing.member.zone.clone());
                Reply::map([
                    ("node", Reply::bulk(node.to_string())),
                    ("name", Reply::bulk(name)),
                    ("address", Reply::bulk(addr)),
                    ("zone", Reply::bulk(zone)),
                    ("role", Reply::bulk(role)),
                    ("live", Reply::Bool(view.is_live(node))),
                    ("coordinator", Reply::Bool(coordinator == Some(node))),
                    ("holds", held.map_or(Reply::Nil, Reply::Array)),
                ])
            }
        });
        let nodes = join_all(nodes).await;
        Reply::map([
            ("slot", Reply::Int(token.slot().number().into())),
            ("token", Reply::bulk(token.raw().to_string())),
            ("partition", Reply::Int(region.partition.0.into())),
            ("nodes", Reply::Array(nodes)),
        ])
    }

    /// Returns the dots of a key's versions on `node`; `None` if it does not respond.
    async fn fetch_key_dots(
        &self,
        node: NodeId,
        region: Region,
        key: &Bytes,
    ) -> Option<Vec<Reply>> {
        let row = RowKey::head(region.db, key);
        let shown = |dot: Dot| Reply::bulk(dot.to_string());
        if node == self.view().load().me {
            let cell = self.replica().reader().read_cell(region, &row).ok()?;
            return Some(cell.dots().map(shown).collect());
        }
        let asking = self
            .anti_entropy_puller()
            .fetch_row_delta(node, region, &row, Vec::new());
        let mut held = timeout(self.peer_timeout(), asking).await.ok()?.ok()?;
        self.transfers().release_unfetched_values(node, &mut held);
        let versions = held.rows.iter().flat_map(|(_, change)| &change.new);
        Some(versions.map(|version| shown(version.dot)).collect())
    }
}
