//! What is asked of many partitions: SCAN, KEYS, DBSIZE, RANDOMKEY, FLUSHDB, FLUSHALL, and where a key lies.
//!
//! Each partition is answered for by its coordinator. A scan's cursor is a token, so it needs no state anywhere, and a key
//! that is there throughout is returned.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::base::glob;
use crate::base::headroom::HEADROOM;
use crate::base::id::{Db, NodeId, Partition, Region, Term};
use crate::base::kind::Kind;
use crate::cluster::ClusterView;
use crate::commands::core::errors::DB_OUT_OF_RANGE;
use crate::commands::core::spec::ClusterCall;
use crate::env::blocking;
use crate::model::{Delta, RowKey};
use crate::peer::{Request, Response};
use crate::replica::Tally;
use crate::replication::write::fan_out::{FanOut, FanOutResult, Under};
use crate::replication::{Coordinator, Finished, Task};
use crate::resp::Reply;
use crate::ring::{MemberRole, Slot, Token};
use crate::storage::Ticket;

/// Keys that one step of a scan of everything asks for.
const PAGE: u32 = 10_000;

/// How many timeouts clearing may take: it is acknowledged behind all that was written before, by
/// every region's owners. A client that empties a database waits for that rather than not know
/// whether it is empty.
const CLEARING: u32 = 15;

/// The clear of a region on its way to the replicas, with what it takes to send it again.
struct Clearing {
    delta: Delta,
    under: Under,
    ticket: Ticket,
    fan_out: Box<FanOut>,
}

/// Which partitions a sweep goes over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanScope {
    /// All: a client in standalone mode asks one node.
    Everywhere,
    /// Those of the slots that this node answers for: a client in cluster mode asks each node and adds up.
    OwnSlots,
}

/// A page of keys, ascending by token, and where to go on.
pub type KeyPage = (Vec<(u64, Bytes)>, Option<u64>);

/// Whether a sweep goes over a partition: no partition has slots of two nodes.
pub(in crate::replication) fn is_asked(
    scope: ScanScope,
    view: &ClusterView,
    partition: Partition,
) -> bool {
    let first = view.ring.partitions().slots(partition).start;
    scope == ScanScope::Everywhere || view.slots.node_of(first) == Some(view.me)
}

impl Coordinator {
    /// Runs what concerns many partitions or nodes. `wrote` is the connection's last write.
    pub async fn sweep(
        self: &Arc<Self>,
        call: ClusterCall,
        task: Task,
        wrote: Option<(Region, crate::causality::Dot)>,
    ) -> Finished {
        self.sweep_in(ScanScope::Everywhere, call, task, wrote)
            .await
    }

    /// Runs a call that concerns many partitions, limited to those of `scope`.
    pub async fn sweep_in(
        self: &Arc<Self>,
        scope: ScanScope,
        call: ClusterCall,
        task: Task,
        wrote: Option<(Region, crate::causality::Dot)>,
    ) -> Finished {
        let db = task.db;
        if task.quorum.report {
            return Reply::error("ERR REPORT is for commands whose keys lie in one partition")
                .into();
        }
        if let ClusterCall::CopyTo { db, .. } | ClusterCall::Move { db, .. } = call
            && u16::from(db.0) >= self.databases
        {
            return Reply::error(DB_OUT_OF_RANGE).into();
        }
        let reply = match call {
            ClusterCall::Scan {
                cursor,
                pattern,
                kind,
                count,
            } => self.scan(scope, db, cursor, pattern, kind, count).await,
            ClusterCall::Keys(pattern) => self.keys(scope, db, &pattern).await,
            ClusterCall::DbSize => self
                .tally_of(scope, db)
                .await
                .map(|tally| Reply::Int(tally.keys as i64)),
            ClusterCall::RandomKey => self.random_key(scope, db).await,
            ClusterCall::Flush(which) => self.flush(scope, which).await,
            // The task that serves the connection looks and keeps what is seen, or waits.
            ClusterCall::Watch(_) | ClusterCall::Sleep { .. } | ClusterCall::SetReaping(_) => {
                Ok(Reply::ok())
            }
            ClusterCall::Migrate(_) => Err("only the server connects to other servers".into()),
            ClusterCall::Status => {
                Err("only whoever serves a connection knows how all nodes are".into())
            }
            ClusterCall::Listening(asked) if scope == ScanScope::OwnSlots => {
                Ok(asked.combine(vec![self.listening_here(&asked)]))
            }
            ClusterCall::Listening(asked) => Ok(self.listening(&asked).await),
            ClusterCall::Scripts(asked) => Ok(self.about_scripts(asked).await),
            ClusterCall::CountInSlot(slot) => self
                .keys_in_slot(db, slot, usize::MAX)
                .await
                .map(|keys| Reply::Int(keys.len() as i64)),
            ClusterCall::KeysInSlot { slot, count } => self
                .keys_in_slot(db, slot, count)
                .await
                .map(|keys| Reply::array(keys.into_iter().map(Reply::Bulk))),
            ClusterCall::Where(key) => Ok(self.where_is(db, &key).await),
            ClusterCall::CopyTo {
                source,
                destination,
                db,
                replace,
            } => {
                return self.copy(&task, &source, &destination, db, replace).await;
            }
            ClusterCall::Move { key, db } => return self.move_key(&task, &key, db).await,
            ClusterCall::Wait {
                replicas,
                timeout_ms,
            } => Ok(self.wait((db, wrote), replicas, timeout_ms).await),
            ClusterCall::WaitAof {
                local,
                replicas,
                timeout_ms,
            } => Ok(self
                .wait_aof((db, wrote), local, replicas, timeout_ms)
                .await),
        };
        reply
            .unwrap_or_else(|why| Finished::not_done(why).reply)
            .into()
    }

    async fn scan(
        self: &Arc<Self>,
        scope: ScanScope,
        db: Db,
        cursor: u64,
        pattern: Option<Bytes>,
        kind: Option<Bytes>,
        count: u64,
    ) -> Result<Reply, String> {
        let of = kind.as_deref().map(Kind::named);
        if of == Some(None) {
            // No key has an unknown type.
            return Ok(Reply::Array(vec![
                Reply::bulk("0"),
                Reply::Array(Vec::new()),
            ]));
        }
        let of = of.flatten();
        let pattern = pattern.filter(|pattern| !glob::is_everything(pattern));
        let (mut from, mut left, mut found) = (
            Some(cursor),
            count.clamp(1, u64::from(PAGE)) as u32,
            Vec::new(),
        );
        while let Some(token) = from.filter(|_| left > 0) {
            let (keys, next) = self.page(scope, db, token, (left, of)).await?;
            left = left.saturating_sub(keys.len().max(1) as u32);
            // Empty partitions cost little: pass over them without counting.
            left += u32::from(keys.is_empty());
            found.extend(keys.into_iter().map(|(_, key)| key));
            from = next;
        }
        let keys = found
            .into_iter()
            .filter(|key| {
                pattern
                    .as_ref()
                    .is_none_or(|pattern| glob::matches(pattern, key))
            })
            .map(Reply::bulk);
        let cursor = from.unwrap_or(0).to_string();
        Ok(Reply::Array(vec![
            Reply::bulk(cursor),
            Reply::Array(keys.collect()),
        ]))
    }

    async fn keys(
        self: &Arc<Self>,
        scope: ScanScope,
        db: Db,
        pattern: &Bytes,
    ) -> Result<Reply, String> {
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

    /// Some visible keys, or those of a kind, from a token on, as the coordinator of its partition has them; about so many.
    async fn page(
        self: &Arc<Self>,
        scope: ScanScope,
        db: Db,
        token: u64,
        (count, of): (u32, Option<Kind>),
    ) -> Result<KeyPage, String> {
        let partitions = self.replica.partitions();
        let Some(first) = Token::from_raw(token) else {
            return Ok((Vec::new(), None));
        };
        let partition = partitions.of_token(first);
        let region = Region { db, partition };
        let (me, node, asked, _epoch) = {
            let view = self.view.load();
            (
                view.me,
                view.coordinator(partition).map(|node| view.way_to(node)),
                is_asked(scope, &view, partition),
                view.epoch.clone(),
            )
        };
        let node = node.ok_or("a partition has no reachable replica")?;
        let (keys, next) = if !asked {
            (Vec::new(), None)
        } else if node == me {
            self.page_here(region, token, count, of).await?
        } else {
            match self
                .within(
                    Some(region),
                    self.timeout * 5,
                    self.env.call(
                        node,
                        &Request::Scan {
                            region,
                            from: token,
                            count,
                            of,
                        },
                    ),
                )
                .await
            {
                Ok(Ok(Response::Keys { keys, next })) => (keys, next),
                _ => return Err(format!("node {node} did not answer a scan")),
            }
        };
        let next_partition = || {
            partitions
                .tokens(partition)
                .and_then(|tokens| tokens.end().next())
                .map(Token::raw)
        };
        Ok((keys, next.or_else(next_partition)))
    }

    /// A page of visible keys from this node's rows; the next token only within the region.
    pub async fn page_here(
        self: &Arc<Self>,
        region: Region,
        token: u64,
        count: u32,
        of: Option<Kind>,
    ) -> Result<KeyPage, String> {
        let _pinned = self.syncs.pin(&[region]);
        self.syncs.catch_up(&[region], false).await?;
        let now = self.env.now_ms();
        if self.replica.tally(region).keys == 0 {
            return Ok((Vec::new(), None));
        }
        // A key that was acknowledged must be seen, and scans read the store.
        let replica = self.replica.clone();
        replica
            .committer()
            .wait(replica.committer().last())
            .await
            .map_err(|error| error.to_string())?;
        let scanned = blocking(&*self.env, move || {
            replica.scan(region, token, count as usize, now, of)
        })
        .await;
        let (keys, next) = scanned
            .ok_or("this node is stopping")?
            .map_err(|fault| fault.to_string())?;
        Ok((
            keys.into_iter()
                .map(|scanned| (scanned.token.raw(), scanned.key))
                .collect(),
            next,
        ))
    }

    /// Keys of a slot, at most `count`.
    async fn keys_in_slot(
        self: &Arc<Self>,
        db: Db,
        slot: Slot,
        count: usize,
    ) -> Result<Vec<Bytes>, String> {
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

    async fn random_key(self: &Arc<Self>, scope: ScanScope, db: Db) -> Result<Reply, String> {
        const TRIES: u64 = 64;
        let start = self.env.random() & Token::MAX.raw();
        let mut from = start;
        let mut wrapped = false;
        loop {
            let (keys, next) = self.page(scope, db, from, (TRIES as u32, None)).await?;
            if !keys.is_empty() {
                let at = (self.env.random() % keys.len() as u64) as usize;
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

    /// Tallies of a database, summed over all partitions.
    pub async fn db_tally(self: &Arc<Self>, db: Db) -> Result<Tally, String> {
        self.tally_of(ScanScope::Everywhere, db).await
    }

    async fn tally_of(self: &Arc<Self>, scope: ScanScope, db: Db) -> Result<Tally, String> {
        let mut sum = Tally::default();
        let _epoch = self.view.load().epoch.clone();
        let asked =
            self.by_coordinator(scope, [db])?
                .into_iter()
                .map(|(node, regions)| async move {
                    if node == self.view.load().me {
                        return self.tally_here(&regions).await.ok();
                    }
                    match self
                        .within(
                            None,
                            self.timeout,
                            self.env.call(node, &Request::Tally(regions)),
                        )
                        .await
                    {
                        Ok(Ok(Response::Tally(tally))) => Some(tally),
                        _ => None,
                    }
                });
        for tally in join_all(asked).await {
            sum.add(&tally.ok_or("a node did not answer")?);
        }
        Ok(sum)
    }

    /// Sum of this node's facts on some regions.
    pub async fn tally_here(self: &Arc<Self>, regions: &[Region]) -> Result<Tally, String> {
        self.replica
            .intake()
            .check_sound()
            .map_err(|fault| fault.to_string())?;
        let _pinned = self.syncs.pin(regions);
        self.syncs.catch_up(regions, false).await?;
        let known = regions.iter().filter(|region| self.replica.knows(**region));
        Ok(known.fold(Tally::default(), |mut sum, region| {
            sum.add(&self.replica.tally(*region));
            sum
        }))
    }

    async fn flush(self: &Arc<Self>, scope: ScanScope, which: Option<Db>) -> Result<Reply, String> {
        let dbs: Vec<Db> = match which {
            Some(db) => vec![db],
            None => (0..self.databases).map(|db| Db(db as u8)).collect(),
        };
        let asked = self
            .by_coordinator(scope, dbs)?
            .into_iter()
            .map(|(node, regions)| {
                let this = self.clone();
                async move {
                    if node == this.view.load().me {
                        return this.clear_here(&regions).await;
                    }
                    let until_ms = this.until(node, this.timeout * 5, None);
                    let request = Request::Clear { regions, until_ms };
                    match this
                        .within(
                            None,
                            this.timeout * (CLEARING + 5),
                            this.env.call(node, &request),
                        )
                        .await
                    {
                        Ok(Ok(Response::Done)) => Ok(()),
                        Ok(Ok(Response::Refused(why))) => Err(why),
                        _ => Err(format!("node {node} did not answer: some keys may be left")),
                    }
                }
            });
        // Some nodes may have cleared their regions although another failed.
        let done: Result<(), String> = join_all(asked).await.into_iter().collect();
        Ok(done.map_or_else(|why| Finished::unknown(why).reply, |()| Reply::ok()))
    }

    /// Clears regions as their coordinator, acknowledged as a write is.
    pub async fn clear_here(self: &Arc<Self>, regions: &[Region]) -> Result<(), String> {
        let known: Vec<Region> = regions
            .iter()
            .copied()
            .filter(|region| self.replica.knows(*region))
            .collect();
        let deadline = Instant::now() + self.timeout * CLEARING;
        let _epoch = self.view.load().epoch.clone();
        let _pinned = self.syncs.pin(&known);
        let mut left = known;
        for tried in 0.. {
            match self.syncs.catch_up(&left, true).await {
                // It may have taken others for dead for a moment, and have much to pull since.
                Err(_) if Instant::now() < deadline => {
                    self.terms.step_back(tried).await;
                    continue;
                }
                caught_up => caught_up?,
            }
            left = self.clear_once(&left, deadline).await?;
            if left.is_empty() {
                break;
            }
            // Another coordinator took over meanwhile, and may have written what this node had not
            // seen.
            if Instant::now() < deadline {
                self.terms.step_back(tried).await
            } else {
                return Err("another node coordinates these keys as well".into());
            }
        }
        // A client that waits in a group that is gone is told so.
        self.waiters.mend_queues().await;
        Ok(())
    }

    /// Clears regions that this node has caught up with; answers those of which it was deposed meanwhile.
    async fn clear_once(
        self: &Arc<Self>,
        regions: &[Region],
        deadline: Instant,
    ) -> Result<Vec<Region>, String> {
        let mut clearing = Vec::new();
        let mut empty = Vec::new();
        let mut deposed = Vec::new();
        for region in regions {
            let view = self.view.load();
            let strict = self.quorums.is_strict(region.db);
            let replica_slots = view.replica_slots(*region);
            let term = self
                .terms
                .held(region.partition)
                .map(|granted_term| granted_term.term);
            if strict && term.is_none() {
                deposed.push(*region);
                continue;
            }
            let under = Under {
                term,
                stand_ins_look: false,
                exact: false,
            };
            let tell = |delta: Delta| {
                let fan_out = self.replicate_to_slots(&replica_slots, delta.clone(), under, false);
                (delta, fan_out)
            };
            let cleared = self
                .replica
                .clear(*region, tell)
                .map_err(|fault| fault.to_string())?;
            match cleared {
                Some((ticket, (delta, mut fan_out))) => {
                    fan_out.commit_here(self.replica_slot_here(&replica_slots), ticket);
                    clearing.push(Clearing {
                        delta,
                        under,
                        ticket,
                        fan_out,
                    });
                }
                None => empty.extend(term.filter(|_| strict).map(|term| (*region, term))),
            }
        }
        deposed.extend(self.not_surely_empty(&empty).await);
        deposed.extend(self.await_clears(clearing, deadline).await?);
        Ok(deposed)
    }

    /// Waits until enough replicas have each clear; answers the regions of which this node was deposed.
    ///
    /// A peer that stalls under load loses its link, and with it the answers. So for one timeout after the first failure the
    /// same clears are sent again, which hides nothing that was written since.
    async fn await_clears(
        self: &Arc<Self>,
        mut clearing: Vec<Clearing>,
        deadline: Instant,
    ) -> Result<Vec<Region>, String> {
        let mut deposed = Vec::new();
        let mut give_up_at = None;
        let mut tried = 0u32;
        loop {
            let mut short = Vec::new();
            for mut one in clearing {
                let region = one.delta.region;
                let need = self
                    .quorums
                    .write_all(region.db, self.view.load().ring.owner_count(region));
                match one.fan_out.await_acks(self, need, deadline).await {
                    FanOutResult::Enough => self.finish_fan_out(one.fan_out),
                    FanOutResult::Doubted => {
                        one.fan_out
                            .deposed()
                            .into_iter()
                            .for_each(|term| self.terms.adopt(region.partition, term));
                        deposed.push(region);
                    }
                    FanOutResult::Short => {
                        let now = Instant::now();
                        if now >= *give_up_at.get_or_insert(deadline.min(now + self.timeout)) {
                            let have = one.fan_out.have(0, need.strict);
                            return Err(format!(
                                "{have} of {} replicas cleared {region} in time",
                                need.replicas
                            ));
                        }
                        short.push(one);
                    }
                }
            }
            if short.is_empty() {
                return Ok(deposed);
            }
            // Few and long pauses: each round may leave a hint for every region.
            sleep(self.timeout / 16 * (1 << tried.min(3))).await;
            tried += 1;
            for one in &mut short {
                let replica_slots = self.view.load().replica_slots(one.delta.region);
                one.fan_out =
                    self.replicate_to_slots(&replica_slots, one.delta.clone(), one.under, false);
                one.fan_out
                    .commit_here(self.replica_slot_here(&replica_slots), one.ticket);
            }
            clearing = short;
        }
    }

    /// Of the regions that are empty here, those whose term the other owners do not confirm. A
    /// later coordinator may have written rows to them that this node lacks.
    async fn not_surely_empty(&self, empty: &[(Region, Term)]) -> Vec<Region> {
        let held = |(region, term): &(Region, Term)| {
            let others = self
                .terms
                .others_to_hear(*region, self.quorums.write_of(region.db).into());
            (*region, *term, others)
        };
        let held: Vec<_> = empty.iter().map(held).collect();
        self.terms.outlived(&held).await
    }

    /// The regions of some databases, grouped by coordinator.
    fn by_coordinator(
        &self,
        scope: ScanScope,
        dbs: impl IntoIterator<Item = Db>,
    ) -> Result<BTreeMap<NodeId, Vec<Region>>, String> {
        let view = self.view.load();
        let mut nodes: BTreeMap<NodeId, Vec<Region>> = BTreeMap::new();
        for db in dbs {
            for partition in view
                .ring
                .partitions()
                .iter()
                .filter(|at| is_asked(scope, &view, *at))
            {
                let node = view
                    .coordinator(partition)
                    .ok_or("a partition has no reachable replica")?;
                let node = view.way_to(node);
                nodes
                    .entry(node)
                    .or_default()
                    .push(Region { db, partition });
            }
        }
        Ok(nodes)
    }

    /// Everything about where a key lies: its preference list, which nodes are live, and what each
    /// owner holds.
    async fn where_is(&self, db: Db, key: &Bytes) -> Reply {
        let region = self.region_of(db, key);
        let token = Token::of(key);
        let view = self.view.load_full();
        let coordinator = view.coordinator(region.partition);
        let nodes = view.ring.roles(region).map(|(node, role)| {
            let view = view.clone();
            async move {
                let held = if role == MemberRole::Owner {
                    self.held_at(node, region, key).await
                } else {
                    None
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
                    (
                        "role",
                        Reply::bulk(if role == MemberRole::Owner {
                            "owner"
                        } else {
                            "stand-in"
                        }),
                    ),
                    ("live", Reply::Bool(view.is_live(node))),
                    ("coordinator", Reply::Bool(coordinator == Some(node))),
                    (
                        "holds",
                        held.map_or(Reply::Nil, |dots| {
                            Reply::array(dots.into_iter().map(Reply::bulk))
                        }),
                    ),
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

    /// Dots of a key's versions at a node; none if it does not answer.
    async fn held_at(&self, node: NodeId, region: Region, key: &Bytes) -> Option<Vec<String>> {
        let row = RowKey::head(region.db, key);
        if node == self.view.load().me {
            let cell = self.replica.cell(region, &row).ok()?;
            return Some(cell.dots().map(|dot| dot.to_string()).collect());
        }
        let asking = self.syncs.ask_row(node, region, &row, Vec::new());
        let mut held = timeout(self.timeout, asking).await.ok()?.ok()?;
        self.transfers.decline(node, &mut held);
        let versions = held.rows.iter().flat_map(|(_, change)| &change.new);
        Some(versions.map(|version| version.dot.to_string()).collect())
    }

    async fn wait(
        self: &Arc<Self>,
        (db, wrote): (Db, Option<(Region, crate::causality::Dot)>),
        replicas: i64,
        timeout_ms: u64,
    ) -> Reply {
        let want = usize::try_from(replicas).unwrap_or(0);
        let have = match wrote {
            Some((region, dot)) => {
                self.replicas_with(region, dot, want, Duration::from_millis(timeout_ms), false)
                    .await
            }
            // Nothing was written: every replica has all of it.
            None => self
                .view
                .load()
                .live_holders(Region {
                    db,
                    partition: Partition(0),
                })
                .len(),
        };
        Reply::Int(have as i64)
    }

    async fn wait_aof(
        self: &Arc<Self>,
        (db, wrote): (Db, Option<(Region, crate::causality::Dot)>),
        local: i64,
        replicas: i64,
        timeout_ms: u64,
    ) -> Reply {
        let timeout = if timeout_ms == 0 {
            self.timeout * 10
        } else {
            Duration::from_millis(timeout_ms)
        };
        let here = local > 0 && self.synced(Instant::now() + timeout).await;
        let want = usize::try_from(replicas).unwrap_or(0);
        let others = match wrote {
            Some((region, dot)) => {
                self.replicas_with(region, dot, want, Duration::from_millis(timeout_ms), true)
                    .await
            }
            None => self
                .view
                .load()
                .live_holders(Region {
                    db,
                    partition: Partition(0),
                })
                .len(),
        };
        Reply::Array(vec![Reply::Int(here.into()), Reply::Int(others as i64)])
    }
}
