//! The source servers: discovering a cluster's primaries, and sending them ordinary commands.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::ops::RangeInclusive;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::entrance::Entrance;
use super::error::{ImportError, RESHARDED, Result};
use super::error_code::ErrorCode;
use super::wire::{
    Args, Connection, RedisVersion, SILENCE, args, bulk, describe, host, info_field, log_in,
    one_line, parse_version,
};
use redynamo_base::sort::IndirectSort;
use redynamo_config::join_port;
use redynamo_resp::Reply;
use redynamo_resp::parts::{items, text};
use redynamo_ring::Slot;

const ROUND_POLL: Duration = Duration::from_millis(20);
const CLUSTER_ID_DIGITS: usize = 16;

type Slots = Vec<RangeInclusive<i64>>;

/// A single server, or the primary that currently serves some slots of a cluster.
pub(crate) struct Primary {
    pub(crate) entrance: Entrance,
    /// The hash slots that this primary serves; empty for a standalone server.
    pub(crate) slots: Slots,
    /// The server's version, if it reports one. Valkey reports 7.2.
    pub(crate) version: Option<RedisVersion>,
    /// Such a source sends each follower a stream of its own, in rounds, so no offset is that of a moment.
    pub(crate) is_redynamo: bool,
    /// The addresses of all nodes of the source cluster.
    nodes: Vec<String>,
    /// A connection kept for reuse.
    idle: Option<Connection>,
}

impl Primary {
    /// The server itself, or all primaries of its cluster in the order of their slots.
    pub(crate) fn discover(entrance: &Entrance) -> Result<Vec<Primary>> {
        let mut first = Primary {
            entrance: entrance.clone(),
            slots: Vec::new(),
            version: None,
            is_redynamo: false,
            nodes: Vec::new(),
            idle: None,
        };
        let info = text(&first.ask(&args!["INFO"])?);
        first.version = info_field(&info, "redis_version").and_then(parse_version);
        first.is_redynamo = info_field(&info, "redynamo_version").is_some();
        if info_field(&info, "cluster_enabled") == Some("1") {
            first.primaries()
        } else {
            Ok(vec![first])
        }
    }

    /// Returns a copy of this handle that opens a separate connection to `address`.
    pub(crate) fn at(&self, address: &str) -> Primary {
        Primary {
            entrance: Entrance {
                address: address.to_owned(),
                ..self.entrance.clone()
            },
            slots: self.slots.clone(),
            version: self.version,
            is_redynamo: self.is_redynamo,
            nodes: self.nodes.clone(),
            idle: None,
        }
    }

    fn primaries(&mut self) -> Result<Vec<Primary>> {
        let reply = self.ask(&args!["CLUSTER", "SLOTS"])?;
        let (mut slots, mut nodes) = (BTreeMap::<String, Slots>::new(), Vec::new());
        for range in items(&reply) {
            if let [Reply::Int(first), Reply::Int(last), servers @ ..] = items(range)
                && let Some(primary) = servers.first().and_then(|server| self.address_of(server))
            {
                slots.entry(primary).or_default().push(*first..=*last);
                nodes.extend(servers.iter().filter_map(|server| self.address_of(server)));
            }
        }
        nodes.sort_indirect();
        nodes.dedup();
        let primaries = slots.into_iter().map(|(address, mut slots)| {
            slots.sort_indirect_by_key(|range| *range.start());
            Primary {
                slots,
                nodes: nodes.clone(),
                ..self.at(&address)
            }
        });
        let mut primaries: Vec<_> = primaries.collect();
        primaries.sort_indirect_by_key(|primary| primary.slots.first().map(|range| *range.start()));
        if primaries.is_empty() {
            Err(self.unavailable("no primary in its cluster has any hash slots"))
        } else {
            Ok(primaries)
        }
    }

    fn address_of(&self, server: &Reply) -> Option<String> {
        let [named, Reply::Int(port), ..] = items(server) else {
            return None;
        };
        let named = text(named);
        let host = if named.is_empty() || named == "?" {
            host(&self.entrance.address)
        } else {
            &named
        };
        Some(join_port(host, port))
    }

    /// Returns whether the source is older than Redis 7, so it lacks `PEXPIRETIME` and replicates relative expiry times.
    pub(crate) fn is_before_7(&self) -> bool {
        self.version.is_some_and(|(major, _)| major < 7)
    }

    pub(crate) fn has_streams(&self) -> bool {
        self.version.is_none_or(|(major, _)| major >= 5)
    }

    pub(crate) fn is_clustered(&self) -> bool {
        !self.slots.is_empty()
    }

    pub(crate) fn serves(&self, key: &[u8]) -> bool {
        let slot = Slot::of(key).number().into();
        !self.is_clustered() || self.slots.iter().any(|range| range.contains(&slot))
    }

    /// Updates the address to that of the source node that now serves this primary's hash slots, which changes after a failover.
    /// Fails if the source was resharded.
    pub(crate) fn locate(&mut self) -> Result<()> {
        if !self.is_clustered() {
            return Ok(());
        }
        let mut primaries = self.primaries();
        for address in &self.nodes {
            primaries = primaries.or_else(|first| self.at(address).primaries().map_err(|_| first));
        }
        let found = primaries?
            .into_iter()
            .find(|primary| primary.slots == self.slots)
            .ok_or(RESHARDED)?;
        let is_same_node = found.entrance.address == self.entrance.address;
        let idle = self.idle.take().filter(|_| is_same_node);
        *self = Primary { idle, ..found };
        Ok(())
    }

    pub(crate) fn unavailable(&self, why: impl Into<String>) -> ImportError {
        ImportError::SourceUnavailable {
            address: self.entrance.address.clone(),
            why: why.into(),
        }
    }

    pub(crate) fn refuses(&self, why: impl Into<String>) -> ImportError {
        ImportError::SourceRefuses {
            address: self.entrance.address.clone(),
            why: why.into(),
        }
    }

    pub(crate) fn broken(&self, error: io::Error) -> ImportError {
        if error.kind() == ErrorKind::PermissionDenied {
            self.refuses(error.to_string())
        } else {
            self.unavailable(describe(&error))
        }
    }

    /// Converts an error reply into a transient or permanent import error.
    pub(crate) fn checked(&self, reply: io::Result<Reply>) -> Result<Reply> {
        match reply.map_err(|error| self.broken(error))? {
            Reply::Error(why) => Err(match ErrorCode::of_text(&why) {
                ErrorCode::Generic | ErrorCode::NoPermission | ErrorCode::NoAuth => {
                    self.refuses(one_line(&why))
                }
                _ => self.unavailable(one_line(&why)),
            }),
            reply => Ok(reply),
        }
    }

    pub(crate) fn connect(&self) -> Result<Connection> {
        log_in(&self.entrance).map_err(|error| self.broken(error))
    }

    /// Runs `work` on a connection. An error closes the connection, since replies may be outstanding.
    pub(crate) fn talk<T>(
        &mut self,
        work: impl FnOnce(&Primary, &mut Connection) -> Result<T>,
    ) -> Result<T> {
        let mut connection = self.idle.take().map_or_else(|| self.connect(), Ok)?;
        let outcome = work(self, &mut connection)?;
        self.idle = Some(connection);
        Ok(outcome)
    }

    fn ask(&mut self, command: &Args) -> Result<Reply> {
        self.talk(|primary, connection| primary.checked(connection.ask(command)))
    }

    /// Returns a replication offset that covers all writes so far.
    pub(crate) fn offset(&mut self, history: &str) -> Result<u64> {
        if !self.is_redynamo {
            let info = text(&self.ask(&args!["INFO", "replication"])?);
            return self.offset_in(&info, history);
        }
        // The round that is under way may have passed the latest writes.
        let (wanted, deadline) = (
            self.rounds_and_offset(history)?.0 + 2,
            Instant::now() + SILENCE,
        );
        while Instant::now() < deadline {
            sleep(ROUND_POLL);
            let (rounds, offset) = self.rounds_and_offset(history)?;
            if rounds >= wanted {
                return Ok(offset);
            }
        }
        Err(self.unavailable("the source's replication stream has stalled"))
    }

    /// Returns how many rounds a redynamo has sent of the stream `history`, and their bytes.
    fn rounds_and_offset(&mut self, history: &str) -> Result<(u64, u64)> {
        let info = text(&self.ask(&args!["INFO", "replication"])?);
        if info_field(&info, "replication_streams").is_none() {
            return Err(
                self.refuses("a redynamo can be followed from 0.5.0 on; use 'redynamo export'")
            );
        }
        let numbers = info_field(&info, &format!("stream_{history}")).and_then(|it| {
            let (rounds, sent) = it.strip_prefix("rounds=")?.split_once(",sent=")?;
            rounds.parse().ok().zip(sent.parse().ok())
        });
        numbers.ok_or_else(|| self.unavailable("it has ended the replication stream"))
    }

    /// Returns whether two replication ids stand for the same data. Those of a redynamo begin with the id of its cluster.
    pub(crate) fn is_same_history(&self, one: &str, other: &str) -> bool {
        one == other
            || self.is_redynamo && one.get(..CLUSTER_ID_DIGITS) == other.get(..CLUSTER_ID_DIGITS)
    }

    pub(crate) fn offset_in(&self, info: &str, history: &str) -> Result<u64> {
        // Offsets are comparable only under the same replication id, which changes when the source restarts or fails over.
        if info_field(info, "master_replid").is_some_and(|id| id != history) {
            return Err(self.unavailable("its replication id has changed"));
        }
        let offset = info_field(info, "master_repl_offset").and_then(|offset| offset.parse().ok());
        offset.ok_or_else(|| self.refuses("INFO does not state its replication offset"))
    }

    /// Looks up the keys of an unsupported command with `COMMAND GETKEYS` on the source.
    pub(crate) fn keys_of(&mut self, command: &Args) -> Result<Args> {
        self.talk(|primary, connection| {
            match connection.ask(&[&args!["COMMAND", "GETKEYS"], &command[..]].concat()) {
                Ok(Reply::Error(why)) if ErrorCode::of_text(&why) == ErrorCode::Generic => {
                    Ok(Vec::new())
                }
                reply => Ok(items(&primary.checked(reply)?)
                    .iter()
                    .filter_map(bulk)
                    .collect()),
            }
        })
    }
}
