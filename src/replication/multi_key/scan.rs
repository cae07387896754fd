//! Commands over many partitions (`SCAN`, `KEYS`, `DBSIZE`, `RANDOMKEY`), and the lookup of a key's replicas.
//!
//! `KEYS`, `DBSIZE` and `RANDOMKEY` come here only if they cannot run as [one step](super::one_step).
//!
//! Each partition is read at its coordinator. A scan's cursor [stands for a token](crate::base::scan_order), so scans are
//! stateless, and return every key that exists for the whole scan.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use super::sweep_error::SweepError;
use crate::base::glob;
use crate::base::id::{Db, NodeId, Partition, Region};
use crate::base::kind::Kind;
use crate::base::timeouts::replication::{SCAN_PAGE, STEP};
use crate::causality::Dot;
use crate::cluster::ClusterView;
use crate::commands::core::errors::{CommandError, DB_OUT_OF_RANGE};
use crate::commands::core::session::ClientMode;
use crate::commands::core::spec::{ClusterCall, Flags};
use crate::env::blocking;
use crate::memory::HEADROOM;
use crate::model::key_list::KeyPage;
use crate::model::{Fault, RowKey};
use crate::peer::{CommandRequest, Request, Response};
use crate::replica::Tally;
use crate::replication::step::takeover;
use crate::replication::write::WriteError;
use crate::replication::{ConnectionWrites, Coordinator, CoordinatorCore, Finished, Started, Task};
use crate::resp::Reply;
use crate::ring::{MemberRole, Slot, Token};

/// The maximum number of keys requested per page.
const PAGE: u32 = 10_000;

/// Which partitions a keyspace-wide command covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanScope {
    /// All partitions, because a client in standalone mode asks only one node.
    Everywhere,
    /// Only this node's slots, because a client in cluster mode asks every node and combines the replies.
    OwnSlots,
}

/// Returns whether `scope` includes a partition. All slots of a partition belong to one node, so the first slot decides.
pub(in crate::replication) fn is_asked(
    scope: ScanScope,
    view: &ClusterView,
    partition: Partition,
) -> bool {
    let first = view.ring.partitions().slots(partition).start;
    scope == ScanScope::Everywhere || view.slots.node_of(first) == Some(view.me)
}

/// Returns the error for a `SWAPDB` that could not run as one step.
fn refuse_swap(view: &ClusterView) -> Finished {
    if view.is_sole_everywhere() {
        CommandError::from(Fault::NoMemory).into()
    } else {
        Finished::not_done(WriteError::NoMajority)
    }
}

impl Coordinator {
    /// Starts a client's command that involves many partitions or nodes: as one step if it can be one, and otherwise as a
    /// [sweep](Coordinator::sweep).
    pub fn start_cluster_call(
        self: &Arc<Self>,
        mode: ClientMode,
        call: ClusterCall,
        task: Task,
        wrote: ConnectionWrites,
    ) -> Started {
        let scope = match mode {
            ClientMode::Standalone => ScanScope::Everywhere,
            ClientMode::Cluster => ScanScope::OwnSlots,
        };
        // A page of a scan promises nothing that needs a lock.
        let is_step = task.spec.in_draft.is_some() && !matches!(call, ClusterCall::Scan { .. });
        let this = self.clone();
        let sweep = move |task: Task| {
            let (writes, host) = (task.spec.flags.has(Flags::WRITE), this.clone());
            let sweeping = async move { this.sweep_in(scope, call, task, wrote).await };
            Started::Later(if writes {
                host.detached(sweeping)
            } else {
                Box::pin(sweeping)
            })
        };
        if is_step {
            self.multi_key().start_step(task, mode, sweep)
        } else {
            sweep(task)
        }
    }

    /// Runs a command that involves many partitions or nodes. `wrote` lists the connection's writes, for `WAIT`.
    pub async fn sweep(
        self: &Arc<Self>,
        call: ClusterCall,
        task: Task,
        wrote: ConnectionWrites,
    ) -> Finished {
        self.sweep_in(ScanScope::Everywhere, call, task, wrote)
            .await
    }

    /// Runs a call that concerns many partitions, limited to those of `scope`.
    async fn sweep_in(
        self: &Arc<Self>,
        scope: ScanScope,
        call: ClusterCall,
        mut task: Task,
        wrote: ConnectionWrites,
    ) -> Finished {
        let db = task.db;
        if matches!(call, ClusterCall::CopyTo { .. } | ClusterCall::Move { .. }) {
            // These run here in pieces, which must all run even if the client leaves.
            task.requester = None;
        }
        if task.quorum.report {
            return Reply::error("ERR REPORT is for commands whose keys lie in one partition")
                .into();
        }
        if let ClusterCall::CopyTo { db, .. }
        | ClusterCall::Move { db, .. }
        | ClusterCall::Swap([_, db]) = call
            && u16::from(db.0) >= self.databases
        {
            return Reply::error(DB_OUT_OF_RANGE).into();
        }
        let scanner = self.scanner();
        let reply = match call {
            ClusterCall::Scan {
                cursor,
                pattern,
                kind,
                count,
            } => scanner.scan(scope, db, cursor, pattern, kind, count).await,
            ClusterCall::Keys(pattern) => scanner.keys(scope, db, &pattern).await,
            ClusterCall::DbSize => scanner
                .across_failovers(db, || scanner.tally_of(scope, db))
                .await
                .map(|tally| Reply::Int(tally.keys as i64)),
            ClusterCall::RandomKey => scanner.random_key(scope, db).await,
            ClusterCall::Flush(which) => return self.clearer().flush(scope, which, &task).await,
            ClusterCall::Swap(_) => return refuse_swap(&self.view.load()),
            // The connection's task handles these commands itself.
            ClusterCall::Watch(_) | ClusterCall::Sleep { .. } | ClusterCall::SetReaping(_) => {
                Ok(Reply::ok())
            }
            ClusterCall::Migrate(_) => {
                return Finished::not_done(
                    "this command connects to another server and requires a client connection",
                );
            }
            ClusterCall::Status | ClusterCall::Ready | ClusterCall::Save => {
                return Finished::not_done("this command is available only on a client connection");
            }
            ClusterCall::Listening(asked) if scope == ScanScope::OwnSlots => {
                Ok(asked.combine(vec![self.publisher.listening_here(&asked)]))
            }
            ClusterCall::Listening(asked) => Ok(self.publisher.listening(&asked).await),
            ClusterCall::Scripts(asked) => return self.script_catalog().about_scripts(asked).await,
            ClusterCall::CountInSlot(slot) => scanner
                .keys_in_slot(db, slot, usize::MAX)
                .await
                .map(|keys| Reply::Int(keys.len() as i64)),
            ClusterCall::KeysInSlot { slot, count } => scanner
                .keys_in_slot(db, slot, count)
                .await
                .map(|keys| Reply::array(keys.into_iter().map(Reply::Bulk))),
            ClusterCall::Where(key) => Ok(scanner.where_is(db, &key).await),
            ClusterCall::CopyTo { .. } | ClusterCall::Move { .. } => {
                return self.finish(self.start_key_by_key(task)).await;
            }
            ClusterCall::Wait {
                replicas,
                timeout_ms,
            } => Ok(self
                .copy_counter()
                .wait((db, &wrote), replicas, timeout_ms)
                .await),
            ClusterCall::WaitAof {
                local,
                replicas,
                timeout_ms,
            } => Ok(self
                .copy_counter()
                .wait_aof((db, &wrote), local, replicas, timeout_ms)
                .await),
        };
        reply.map_or_else(Finished::not_done, Finished::reply)
    }

    pub(crate) fn scanner(self: &Arc<Self>) -> KeyScanner<'_> {
        KeyScanner {
            coordinator: self,
            core: &self.core,
        }
    }
}

/// Lists and counts keys at the coordinators of their partitions.
#[derive(Clone, Copy)]
pub(crate) struct KeyScanner<'a> {
    coordinator: &'a Arc<Coordinator>,
    core: &'a CoordinatorCore,
}

impl KeyScanner<'_> {
    async fn scan(
        self,
        scope: ScanScope,
        db: Db,
        cursor: u64,
        pattern: Option<Bytes>,
        kind: Option<Bytes>,
        count: u64,
    ) -> Result<Reply, SweepError> {
        let reply =
            |cursor: u64, keys| Reply::array([Reply::bulk(cursor.to_string()), Reply::Array(keys)]);
        let of = kind.as_deref().map(Kind::named);
        if of == Some(None) {
            // An unknown `TYPE` filter matches no key.
            return Ok(reply(0, Vec::new()));
        }
        let of = of.flatten();
        let pattern = pattern.filter(|pattern| !glob::is_everything(pattern));
        let are_short = self.core.view.load().has_short_cursors();
        let (mut from, mut left, mut found) = (
            Some(Token::ORDER.position_of(cursor, are_short)),
            count.clamp(1, u64::from(PAGE)) as u32,
            Vec::new(),
        );
        while let Some(token) = from.filter(|_| left > 0) {
            let (keys, next) = self.page(scope, db, token, (left, of)).await?;
            left = left.saturating_sub(keys.len().max(1) as u32);
            // Empty partitions are cheap, and do not count against `COUNT`.
            left += u32::from(keys.is_empty());
            found.extend(keys.into_iter().map(|(_, key)| key));
            from = next;
        }
        if let Some(pattern) = pattern {
            found.retain(|key| glob::matches(&pattern, key));
        }
        let keys = found.into_iter().map(Reply::bulk).collect();
        let next = from.map_or(0, |token| Token::ORDER.cursor_at(token, are_short));
        Ok(reply(next, keys))
    }

    async fn keys(self, scope: ScanScope, db: Db, pattern: &Bytes) -> Result<Reply, SweepError> {
        let all = glob::is_everything(pattern);
        let mut from = Some(0);
        let (mut found, mut growth) = (Vec::new(), HEADROOM.growth());
        while let Some(token) = from {
            let (keys, next) = self.page(scope, db, token, (PAGE, None)).await?;
            for (_, key) in keys {
                if all || glob::matches(pattern, &key) {
                    let key = Reply::bulk(key);
                    if let Err(refused) = growth.keep(key.memory()) {
                        return Ok(refused.into());
                    }
                    found.push(key);
                }
            }
            from = next;
        }
        Ok(Reply::Array(found))
    }

    /// Retries `ask` while a coordinator is unresponsive and enough owners remain to replace it.
    async fn across_failovers<T, F: Future<Output = Result<T, SweepError>>>(
        self,
        db: Db,
        ask: impl Fn() -> F,
    ) -> Result<T, SweepError> {
        let deadline = Instant::now() + STEP.of(self.core.timeout);
        let may_recover = || {
            let view = self.core.view.load();
            !view.is_sole_everywhere()
                && view
                    .ring
                    .partitions()
                    .iter()
                    .all(|partition| view.reaches_majority(Region { db, partition }))
        };
        loop {
            match ask().await {
                Err(error)
                    if error.may_be_failover() && Instant::now() < deadline && may_recover() => {}
                answer => return answer,
            }
            self.coordinator.terms.step_back(4).await;
        }
    }

    async fn page(
        self,
        scope: ScanScope,
        db: Db,
        token: u64,
        wanted: (u32, Option<Kind>),
    ) -> Result<KeyPage, SweepError> {
        self.across_failovers(db, || self.page_once(scope, db, token, wanted))
            .await
    }

    /// Fetches about `count` live keys, optionally of one type, starting at `token`, from the coordinator of that token's
    /// partition.
    async fn page_once(
        self,
        scope: ScanScope,
        db: Db,
        token: u64,
        (count, of): (u32, Option<Kind>),
    ) -> Result<KeyPage, SweepError> {
        let partitions = self.core.replica.partitions();
        let Some(first) = Token::from_raw(token) else {
            return Ok((Vec::new(), None));
        };
        let partition = partitions.of_token(first);
        let region = Region { db, partition };
        let (node, asked, _epoch) = {
            let view = self.core.view.load();
            (
                view.coordinator(partition).map(|node| view.way_to(node)),
                is_asked(scope, &view, partition),
                view.epoch.clone(),
            )
        };
        let node = node.ok_or(SweepError::NoReplica)?;
        let mut page = Ok((Vec::new(), None));
        if asked {
            page = self.page_at(node, region, token, (count, of)).await;
        }
        if page.as_ref().is_err_and(SweepError::may_be_damage) {
            let view = self.core.view.load_full();
            let owners = view.ring.owners_of(region).to_vec();
            for other in owners {
                if other != node && view.counts(other) && page.is_err() {
                    page = self
                        .page_at(other, region, token, (count, of))
                        .await
                        .or(page);
                }
            }
        }
        let (keys, next) = page?;
        Ok((keys, next.or_else(|| partitions.token_after(partition))))
    }

    /// Reads a page of a region's live keys from the replica on `node`: see [`KeyScanner::page_here`].
    pub(in crate::replication) async fn page_at(
        self,
        node: NodeId,
        region: Region,
        from: u64,
        (count, of): (u32, Option<Kind>),
    ) -> Result<KeyPage, SweepError> {
        if node == self.core.view.load().me {
            return self.page_here(region, from, count, of).await;
        }
        let request = CommandRequest::Scan {
            region,
            from,
            count,
            of,
        };
        let call = self.core.env.call(node, &Request::Command(request));
        let limit = SCAN_PAGE.of(self.core.timeout);
        match self.core.within(Some(region), limit, call).await {
            Ok(Ok(Response::Keys { keys, next })) => Ok((keys, next)),
            Ok(Ok(Response::Refused(why))) => Err(SweepError::Refused(why)),
            _ => Err(SweepError::ScanUnanswered(node)),
        }
    }

    /// Reads a page of live keys from the local replica. The cursor is `None` at the end of the region.
    pub(crate) async fn page_here(
        self,
        region: Region,
        token: u64,
        count: u32,
        of: Option<Kind>,
    ) -> Result<KeyPage, SweepError> {
        let _pinned = self.coordinator.syncs.pin(&[region]);
        // Request leases, so that later pages need not confirm the term with peers.
        self.coordinator
            .leases
            .cover_read(&self.core.view.load(), region, 2);
        if !takeover::await_settled(&self.coordinator.steps(), &[region]).await {
            return Err(SweepError::Unsettled);
        }
        self.coordinator.syncs.catch_up_to_read(&[region]).await?;
        let now = self.core.env.now_ms();
        if self.core.replica.tally(region).keys == 0 {
            return Ok((Vec::new(), None));
        }
        // Scans read the store directly, so wait until it has every acknowledged write.
        let replica = self.core.replica.clone();
        self.core.await_stored().await?;
        let scanned = blocking(&*self.core.env, move || {
            replica
                .reader()
                .scan(region, token, count as usize, now, of)
        })
        .await;
        let (keys, next) = scanned.ok_or(SweepError::Stopping)??;
        Ok((
            keys.into_iter()
                .map(|scanned| (scanned.token.raw(), scanned.key))
                .collect(),
            next,
        ))
    }

    /// Returns at most `count` keys of a hash slot.
    async fn keys_in_slot(
        self,
        db: Db,
        slot: Slot,
        count: usize,
    ) -> Result<Vec<Bytes>, SweepError> {
        let last = Token::last_of(slot).raw();
        let mut from = Some(Token::first_of(slot).raw());
        let mut found = Vec::new();
        while let Some(token) = from.filter(|token| *token <= last && found.len() < count) {
            let (keys, next) = self
                .page(ScanScope::Everywhere, db, token, (PAGE, None))
                .await?;
            found.extend(
                keys.into_iter()
                    .take_while(|(token, _)| *token <= last)
                    .map(|(_, key)| key),
            );
            from = next;
        }
        found.truncate(count);
        Ok(found)
    }

    async fn random_key(self, scope: ScanScope, db: Db) -> Result<Reply, SweepError> {
        const TRIES: u64 = 64;
        let start = self.core.env.random() & Token::MAX.raw();
        let mut from = start;
        let mut wrapped = false;
        loop {
            let (keys, next) = self.page(scope, db, from, (TRIES as u32, None)).await?;
            if !keys.is_empty() {
                let at = (self.core.env.random() % keys.len() as u64) as usize;
                return Ok(Reply::bulk_or_nil(
                    keys.into_iter().nth(at).map(|(_, key)| key),
                ));
            }
            match next {
                Some(_) if wrapped && from >= start => return Ok(Reply::Nil),
                Some(token) => from = token,
                None if wrapped => return Ok(Reply::Nil),
                None => (from, wrapped) = (0, true),
            }
        }
    }

    /// Returns a database's key statistics, summed over all partitions.
    pub(crate) async fn db_tally(self, db: Db) -> Result<Tally, SweepError> {
        self.tally_of(ScanScope::Everywhere, db).await
    }

    async fn tally_of(self, scope: ScanScope, db: Db) -> Result<Tally, SweepError> {
        let _epoch = self.core.view.load().epoch.clone();
        self.tally_at(self.by_coordinator(scope, [db])?).await
    }

    /// Asks each node for the key statistics of its regions, and returns their sum.
    pub(in crate::replication) async fn tally_at(
        self,
        shares: BTreeMap<NodeId, Vec<Region>>,
    ) -> Result<Tally, SweepError> {
        let mut sum = Tally::default();
        let asked = shares.into_iter().map(|(node, regions)| async move {
            if node == self.core.view.load().me {
                return self.tally_here(&regions).await.ok();
            }
            let call = self
                .core
                .env
                .call(node, &Request::Command(CommandRequest::Tally(regions)));
            match self.core.within(None, self.core.timeout, call).await {
                Ok(Ok(Response::Tally(tally))) => Some(tally),
                _ => None,
            }
        });
        for tally in join_all(asked).await {
            sum.add(&tally.ok_or(SweepError::CountUnanswered)?);
        }
        Ok(sum)
    }

    /// Returns the local key statistics, summed over `regions`.
    pub(crate) async fn tally_here(self, regions: &[Region]) -> Result<Tally, SweepError> {
        self.core.replica.intake().check_sound()?;
        let _pinned = self.coordinator.syncs.pin(regions);
        if !takeover::await_settled(&self.coordinator.steps(), regions).await {
            return Err(SweepError::Unsettled);
        }
        self.coordinator.syncs.catch_up_to_read(regions).await?;
        let known = regions
            .iter()
            .filter(|region| self.core.replica.knows(**region));
        Ok(known.fold(Tally::default(), |mut sum, region| {
            sum.add(&self.core.replica.tally(*region));
            sum
        }))
    }

    /// Returns the regions of some databases, grouped by coordinator.
    pub(super) fn by_coordinator(
        self,
        scope: ScanScope,
        dbs: impl IntoIterator<Item = Db>,
    ) -> Result<BTreeMap<NodeId, Vec<Region>>, SweepError> {
        let view = self.core.view.load();
        let mut nodes: BTreeMap<NodeId, Vec<Region>> = BTreeMap::new();
        for db in dbs {
            for partition in view
                .ring
                .partitions()
                .iter()
                .filter(|at| is_asked(scope, &view, *at))
            {
                let node = view.coordinator(partition).ok_or(SweepError::NoReplica)?;
                let node = view.way_to(node);
                nodes
                    .entry(node)
                    .or_default()
                    .push(Region { db, partition });
            }
        }
        Ok(nodes)
    }

    /// Reports a key's placement: its preference list, which nodes are live, and the versions that each owner holds.
    async fn where_is(self, db: Db, key: &Bytes) -> Reply {
        let region = self.core.region_of(db, key);
        let token = Token::of(key);
        let view = self.core.view.load_full();
        let coordinator = view.coordinator(region.partition);
        let nodes = view.ring.roles(region).map(|(node, role)| {
            let view = view.clone();
            async move {
                let (role, held) = if role == MemberRole::Owner {
                    ("owner", self.held_at(node, region, key).await)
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
    async fn held_at(self, node: NodeId, region: Region, key: &Bytes) -> Option<Vec<Reply>> {
        let row = RowKey::head(region.db, key);
        let shown = |dot: Dot| Reply::bulk(dot.to_string());
        if node == self.core.view.load().me {
            let cell = self.core.replica.reader().cell(region, &row).ok()?;
            return Some(cell.dots().map(shown).collect());
        }
        let asking = self
            .coordinator
            .syncs
            .ask_row(node, region, &row, Vec::new());
        let mut held = timeout(self.core.timeout, asking).await.ok()?.ok()?;
        self.coordinator.transfers.decline(node, &mut held);
        let versions = held.rows.iter().flat_map(|(_, change)| &change.new);
        Some(versions.map(|version| shown(version.dot)).collect())
    }
}
