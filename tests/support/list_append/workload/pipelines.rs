//! Clients that send several requests before they read a reply.

use super::{Workload, answers_in};
use crate::list_append::history::{Kind, Op, Outcome};
use crate::list_append::requests::{Connection, Request};
use crate::wire::Value;

/// A connection that can pipeline requests of database 0.
pub trait Pipelining: Connection {
    async fn send_all(&mut self, requests: Vec<Request>) -> Vec<Result<Value, Outcome>>;
}

impl Workload {
    /// Sends a pipeline of appends and reads, some of them in transactions and scripts. Each request is recorded as a step of its own,
    /// and all with the same start.
    pub async fn pipeline(&self, connection: &mut impl Pipelining) {
        let (ops, requests): (Vec<Vec<Op>>, Vec<Request>) = {
            let mut plan = self.plan.lock();
            let (count, only_reads) = (2 + plan.rng.below(6), plan.rng.chance(0.15));
            let draw = |_| {
                let form = plan.rng.below(12);
                let drawn = std::iter::repeat_with(|| {
                    if only_reads {
                        plan.read()
                    } else {
                        plan.append_or_read()
                    }
                });
                let in_first_database = |op: &Op| op.key().is_some_and(|key| key.db == 0);
                let ops = Vec::from_iter(drawn.filter(in_first_database).take(if form < 2 {
                    2
                } else {
                    1
                }));
                let mut commands = Vec::from_iter(ops.iter().map(|op| self.keyspace.command(op)));
                let request = match form {
                    0 => Request::Transaction(commands),
                    1 => Request::script(commands, 1),
                    _ => Request::Command(commands.remove(0)),
                };
                (ops, request)
            };
            (0..count).map(draw).unzip()
        };
        let began = self.moment();
        let replies = connection.send_all(requests).await;
        assert_eq!(replies.len(), ops.len());
        for (ops, reply) in ops.into_iter().zip(replies) {
            match reply.and_then(|it| answers_in(&it, &ops)) {
                Ok(ops) => self.note(Kind::Pipelined, connection, began, Outcome::Done, ops),
                Err(outcome) => self.note(Kind::Pipelined, connection, began, outcome, ops),
            }
        }
    }
}
