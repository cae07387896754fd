//! The target cluster: its limits, and pipelined connections (lanes) to the coordinator of each key.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::batch::{TargetCommand, Unit, queued, runs, schedule, write_lane};
use super::entrance::{Entrance, is_true};
use super::error::{ImportError, Result};
use super::error_code::ErrorCode;
use super::job::Job;
use super::wire::{Args, Connection, args, bulk, describe, info_field, log_in, one_line};
use redynamo_admin::survey::SurveyedNode;
use redynamo_base::limits::MAX_STRING_BYTES;
use redynamo_resp::Reply;
use redynamo_resp::parts::{field, int, items, text};
use redynamo_ring::Partitions;
use redynamo_runtime::first_load::LocalConnector;

/// Connections per target node. A node serves each connection on a single thread.
const LANES_PER_NODE: usize = 2;
/// How often the member list, connections and routes are refreshed.
const ROUTES_LAST: Duration = Duration::from_secs(10);

/// The target's identity and limits, read before the import begins.
pub struct TargetFacts {
    pub(crate) cluster_id: String,
    pub databases: u64,
    pub(crate) longest_value: u64,
    partitions: Option<Partitions>,
}

impl Default for TargetFacts {
    fn default() -> TargetFacts {
        TargetFacts {
            cluster_id: String::new(),
            databases: 16,
            longest_value: MAX_STRING_BYTES as u64,
            partitions: None,
        }
    }
}

impl TargetFacts {
    pub fn ask(entrance: &Entrance, own: Option<&LocalConnector>) -> Result<TargetFacts> {
        let mut node = open(entrance, own)?;
        let info = text(&checked(node.ask(&["INFO", "everything"]))?);
        let address = &entrance.address;
        let unfit =
            |what| ImportError::TargetRefuses(format!("{address} is {what}; name a node's --port"));
        let cluster_id = info_field(&info, "cluster_id")
            .ok_or_else(|| unfit("not a redynamo node"))?
            .to_owned();
        if info_field(&info, "cluster_enabled") == Some("1") {
            return Err(unfit("a port for cluster clients"));
        }
        let settings = checked(node.ask(&["CONFIG", "GET", "databases", "proto-max-bulk-len"]))?;
        let setting = |name| text(field(&settings, name)).parse();
        let usual = TargetFacts::default();
        Ok(TargetFacts {
            cluster_id,
            databases: setting("databases").unwrap_or(usual.databases),
            longest_value: setting("proto-max-bulk-len").unwrap_or(usual.longest_value),
            partitions: info_field(&info, "partitions")
                .and_then(|count| Partitions::new(count.parse().ok()?)),
        })
    }
}

/// Why a command did not succeed.
#[derive(Clone)]
pub(crate) enum Failure {
    /// The command was rejected, and a retry would fail too.
    Rejected(String),
    /// A transient failure. The command may or may not have been applied.
    Uncertain(String),
    /// A failure that an operator must fix before the import can continue, such as a wrong password or a missing permission.
    Fatal(String),
}

impl From<Failure> for ImportError {
    fn from(failure: Failure) -> ImportError {
        match failure {
            Failure::Rejected(why) | Failure::Fatal(why) => ImportError::TargetRefuses(why),
            Failure::Uncertain(why) => ImportError::TargetUnavailable(why),
        }
    }
}

fn classify(error: &[u8]) -> Failure {
    match ErrorCode::of_text(error) {
        ErrorCode::Generic
        | ErrorCode::Absent
        | ErrorCode::WrongType
        | ErrorCode::NoGroup
        | ErrorCode::BusyGroup
        | ErrorCode::NoScript
        | ErrorCode::InvalidObject => Failure::Rejected(one_line(error)),
        ErrorCode::Misconfigured
        | ErrorCode::OutOfMemory
        | ErrorCode::NoPermission
        | ErrorCode::NoAuth
        | ErrorCode::WrongPassword => Failure::Fatal(one_line(error)),
        ErrorCode::Loading | ErrorCode::Other => Failure::Uncertain(one_line(error)),
    }
}

fn checked(reply: io::Result<Reply>) -> Result<Reply, Failure> {
    match reply {
        Err(error) => Err(Failure::Uncertain(describe(&error))),
        Ok(Reply::Error(error)) => Err(classify(&error)),
        Ok(reply) => Ok(reply),
    }
}

fn open(entrance: &Entrance, own: Option<&LocalConnector>) -> Result<Connection, Failure> {
    let opened = match own {
        Some(own) => own.connect().and_then(Connection::over),
        None => log_in(entrance),
    };
    let mut node = opened.map_err(|error| {
        let why = format!("{}: {}", entrance.address, describe(&error));
        if error.kind() == ErrorKind::PermissionDenied {
            Failure::Fatal(why)
        } else {
            Failure::Uncertain(why)
        }
    })?;
    checked(node.ask(&["HELLO", "3"]))?;
    Ok(node)
}

pub(crate) struct ImportTarget<'a> {
    job: &'a Job,
    /// The last known members of the target cluster.
    members: Vec<Entrance>,
    lanes: Vec<Connection>,
    /// The connection for each partition, as an index into `lanes`.
    routes: Vec<usize>,
    /// When the connections were opened; `None` after a failure, to force a reconnect.
    connected: Option<Instant>,
}

/// A batch whose replies have not been read.
pub(crate) struct Sent {
    pub(crate) ops: Vec<TargetCommand>,
    lanes: Vec<(Vec<Unit>, io::Result<()>)>,
}

impl<'a> ImportTarget<'a> {
    pub(crate) fn new(job: &'a Job) -> ImportTarget<'a> {
        ImportTarget {
            job,
            members: Vec::new(),
            lanes: Vec::new(),
            routes: Vec::new(),
            connected: None,
        }
    }

    fn connect(&mut self) -> Result<()> {
        if self.connected.is_some_and(|at| at.elapsed() < ROUTES_LAST) {
            return Ok(());
        }
        let mut connected = self.connect_through(&self.job.entrance);
        for member in self.members.clone() {
            connected = connected.or_else(|first| self.connect_through(&member).map_err(|_| first));
        }
        connected?;
        self.connected = Some(Instant::now());
        Ok(())
    }

    fn connect_through(&mut self, first: &Entrance) -> Result<(), Failure> {
        let members = checked(open(first, self.job.own_node.as_ref())?.ask(&["DYNAMO.NODES"]))?;
        self.members = items(&members)
            .iter()
            .map(|member| first.at(&SurveyedNode::of(member)))
            .collect();
        self.lanes.clear();
        let partitions = self.job.facts.partitions.map_or(1, Partitions::count);
        self.routes = (0..partitions.into()).collect();
        for member in items(&members) {
            let node = SurveyedNode::of(member);
            if is_true(member, "myself") {
                self.add_lanes(first, &node.name)?;
            } else if is_true(member, "live") {
                // If a member is unreachable from here, other members forward its commands.
                let _ = self.add_lanes(&first.at(&node), &node.name);
            }
        }
        if self.lanes.is_empty() {
            Err(Failure::Uncertain("the cluster has no members".to_owned()))
        } else {
            Ok(())
        }
    }

    fn add_lanes(&mut self, entrance: &Entrance, name: &str) -> Result<(), Failure> {
        let first = self.lanes.len();
        for _ in 0..LANES_PER_NODE {
            let mut node = open(entrance, self.job.own_node.as_ref())?;
            // Behind a tunnel, the address that a member announces may lead to another cluster.
            let info = text(&checked(node.ask(&["INFO", "redynamo"]))?);
            if info_field(&info, "cluster_id") != Some(&self.job.facts.cluster_id) {
                let why = format!("{} belongs to another cluster now", entrance.address);
                return Err(Failure::Fatal(why));
            }
            // Use strict quorums on this connection. Otherwise an imported command could run on a node that missed the previous
            // write.
            checked(node.ask(&["DYNAMO.QUORUM", "STRICT", "yes"]))?;
            self.lanes.push(node);
        }
        let terms = checked(self.lanes[first].ask(&["DYNAMO.TERMS"]))?;
        let own = items(&terms)
            .iter()
            .filter(|term| text(field(term, "coordinator")) == name)
            .filter_map(|term| int(field(term, "partition")));
        for (nth, partition) in own.enumerate() {
            if let Some(route) = self.routes.get_mut(partition as usize) {
                *route = first + nth % LANES_PER_NODE;
            }
        }
        Ok(())
    }

    /// Sends a batch. Its replies must be collected before anything else is done with the target.
    pub(crate) fn send(&mut self, ops: Vec<TargetCommand>) -> Result<Sent> {
        self.job.retry(|| self.connect())?;
        let partitions = self.job.facts.partitions;
        let planned = schedule(&ops, self.lanes.len(), |name| {
            let partition = partitions.map_or(0, |all| all.of_key(&name.key).0);
            self.routes[usize::from(partition)] % self.lanes.len()
        });
        let lanes = self.lanes.iter_mut().zip(planned).map(|(lane, order)| {
            let written = write_lane(lane.output(), &ops, &order);
            (order, written)
        });
        let lanes = lanes.collect();
        Ok(Sent { ops, lanes })
    }

    /// Reads the replies to a batch, and returns the failure, if any, of each command.
    pub(crate) fn collect(&mut self, sent: &Sent) -> Vec<Option<Failure>> {
        let mut failures = vec![None; sent.ops.len()];
        for (lane, (order, written)) in self.lanes.iter_mut().zip(&sent.lanes) {
            let mut broken = written.as_ref().err().map(describe);
            let mut next = || match &broken {
                Some(why) => Err(Failure::Uncertain(why.clone())),
                None => checked(
                    lane.reply()
                        .inspect_err(|error| broken = Some(describe(error))),
                ),
            };
            for run in runs(&sent.ops, order) {
                let selected = next();
                for unit in run {
                    let replies = queued(&sent.ops, unit).map_or(1, |count| count + 2);
                    match (0..replies).fold(selected.clone(), |before, _| before.and(next())) {
                        Err(failure) => unit
                            .iter()
                            .for_each(|at| failures[*at] = Some(failure.clone())),
                        Ok(Reply::Array(each)) if replies > 1 => {
                            // Pair the commands with the replies of `EXEC` from the end, since the transaction may begin with a
                            // `DEL` that is not in `unit`.
                            let answered = unit.iter().rev().zip(each.into_iter().rev());
                            answered
                                .for_each(|(at, reply)| failures[*at] = checked(Ok(reply)).err());
                        }
                        Ok(_) => {}
                    }
                }
            }
        }
        let is_uncertain = |failure| matches!(failure, &Some(Failure::Uncertain(_)));
        if failures.iter().any(is_uncertain) {
            self.connected = None;
        }
        failures
    }

    /// Sends idempotent commands, retrying on transient failures. A permanent rejection is returned as an error reply.
    pub(crate) fn ask_all(&mut self, db: u8, commands: &[Args]) -> Result<Vec<Reply>> {
        self.job.retry(|| {
            self.connect()?;
            let connected = self.connected.take();
            let lane = &mut self.lanes[0];
            checked(lane.ask(&["SELECT", &db.to_string()]))?;
            checked(lane.send(commands).map(|()| Reply::Nil))?;
            let replies = commands.iter().map(|_| match checked(lane.reply()) {
                Err(Failure::Rejected(why)) => Ok(Reply::error(why)),
                other => other,
            });
            let replies = replies.collect::<Result<_, _>>()?;
            self.connected = connected;
            Ok(replies)
        })
    }

    /// Sends one idempotent command with retries. An error reply becomes an `Err`.
    pub(crate) fn ask(&mut self, db: u8, command: Args) -> Result<Reply> {
        let reply = self.ask_all(db, &[command])?.pop();
        Ok(checked(Ok(reply.unwrap_or(Reply::Nil)))?)
    }

    /// Repeats `command` (`SCAN` or `HSCAN key`) on the target until the cursor is 0, and calls `visit` with each page.
    pub(crate) fn scan(
        &mut self,
        db: u8,
        command: &Args,
        mut visit: impl FnMut(&mut Self, Args) -> Result<()>,
    ) -> Result<()> {
        let mut cursor = Bytes::from("0");
        loop {
            let scan = [command.clone(), args![cursor, "COUNT", "1000"]].concat();
            let reply = self.ask(db, scan)?;
            let [Reply::Bulk(next), page] = items(&reply) else {
                return Err(ImportError::TargetRefuses(
                    "its reply to a scan is malformed".to_owned(),
                ));
            };
            visit(self, items(page).iter().filter_map(bulk).collect())?;
            if next == "0" {
                return Ok(());
            }
            cursor = next.clone();
        }
    }

    /// The databases that have keys.
    pub(crate) fn databases_in_use(&mut self) -> Result<Vec<u8>> {
        let mut used = Vec::new();
        for db in (0..=u8::MAX).take(self.job.facts.databases as usize) {
            if self.ask(db, args!["DBSIZE"])? != Reply::Int(0) {
                used.push(db);
            }
        }
        Ok(used)
    }

    /// Returns the number of target nodes that own data, or `None` unless all of them are up and have caught up.
    pub(crate) fn all_owners_ready(&mut self) -> Result<Option<usize>> {
        let members = self.ask(0, args!["DYNAMO.NODES"])?;
        let is_owner = |member: &&Reply| SurveyedNode::of(member).owned > 0;
        let owners = || items(&members).iter().filter(is_owner);
        let is_ready = |member| is_true(member, "live") && is_true(member, "ready");
        Ok(owners().all(is_ready).then(|| owners().count()))
    }
}
