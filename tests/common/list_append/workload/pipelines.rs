//! Clients that send several commands before they read a reply.

use super::{Workload, malformed};
use crate::common::list_append::history::{Kind, Op, Outcome};
use crate::common::list_append::requests::{Command, Connection, answered};
use crate::common::wire::Value;

/// A connection that can pipeline commands of database 0.
pub trait Pipelining: Connection {
    /// Whether all keys have one coordinator, so that commands on different keys keep their order too.
    fn has_one_coordinator(&self) -> bool;

    async fn send_all(&mut self, commands: Vec<Command>) -> Vec<Result<Value, Outcome>>;
}

impl Workload {
    /// Sends a pipeline of appends and reads. Each command is recorded as a step of its own, and all with the same start.
    pub async fn pipeline(&self, connection: &mut impl Pipelining) {
        let ops: Vec<Op> = {
            let mut plan = self.plan.lock();
            let count = 2 + plan.rng.below(6) as usize;
            let drawn = std::iter::repeat_with(|| plan.append_or_read());
            let in_first_database = |op: &Op| op.key().is_some_and(|key| key.db == 0);
            drawn.filter(in_first_database).take(count).collect()
        };
        let kind = Kind::Pipelined {
            is_ordered: connection.has_one_coordinator(),
        };
        let commands = ops.iter().map(|op| self.keyspace.command(op)).collect();
        let began = self.moment();
        let replies = connection.send_all(commands).await;
        assert_eq!(replies.len(), ops.len());
        for (op, reply) in ops.into_iter().zip(replies) {
            match reply.and_then(|it| answered(&op, &it).ok_or_else(|| malformed(&it))) {
                Ok(op) => self.note(kind, connection, began, Outcome::Done, vec![op]),
                Err(outcome) => self.note(kind, connection, began, outcome, vec![op]),
            }
        }
    }
}
