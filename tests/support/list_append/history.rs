//! The recorded requests, timestamps and replies of all clients.

use std::fmt::{self, Display, Formatter};

use crate::single_keys::model::Type;

/// A list element, unique within a history.
pub type Element = u32;

/// A key that holds a sequence of elements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub number: u32,
    pub db: u8,
    /// The bytes per element if the key is a string, or `None` for a list.
    pub width: Option<usize>,
}

/// A bank account, stored as a counter or hash field. All balances start at 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Account {
    pub bank: u8,
    pub number: u8,
}

/// Accounts per bank.
pub const ACCOUNTS: u8 = 4;

/// One operation of a transaction. The optional last field is its result, if received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// The result is the key's new element count.
    Append(Key, Vec<Element>, Option<usize>),
    Read(Key, Option<Vec<Element>>),
    /// Changes a balance. The result is not checked; an append in the same transaction shows whether it committed.
    Add(Account, i64),
    Balance(Account, Option<i64>),
}

impl Op {
    pub fn key(&self) -> Option<Key> {
        match self {
            Op::Append(key, ..) | Op::Read(key, _) => Some(*key),
            _ => None,
        }
    }
}

/// The outcome of a transaction as its client sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// A watched key had changed.
    Aborted,
    NotDone(String),
    /// An `UNKNOWN` reply: the transaction takes effect before the next reply about its keys, or never.
    Unknown(String),
    /// No reply arrived: the transaction may take effect at any later time.
    Open(String),
    /// A reply that no correct server would send.
    Malformed(String),
}

/// The kinds of request in the workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Append,
    Read,
    Mget,
    Transaction,
    Watched,
    Script,
    Transfer,
    WatchedTransfer,
    Audit,
    /// A command, transaction or script of a pipeline, which follows the earlier ones.
    Pipelined,
    /// A read after all writes have ended.
    Final,
    /// A single-key command. Its operations are recorded and checked in `single_keys`.
    Single(Type),
}

/// A command, a transaction or a script.
#[derive(Debug, Clone)]
pub struct Step {
    pub kind: Kind,
    pub node: usize,
    /// Start and end time on a logical clock shared by all clients.
    pub began: u64,
    pub ended: u64,
    pub outcome: Outcome,
    pub ops: Vec<Op>,
}

impl Step {
    /// Returns the appended elements in order.
    pub fn appended(&self) -> impl Iterator<Item = (Key, Element)> {
        let appends = self.ops.iter().filter_map(|op| match op {
            Op::Append(key, elements, _) => Some((*key, elements)),
            _ => None,
        });
        appends.flat_map(|(key, elements)| elements.iter().map(move |element| (key, *element)))
    }

    /// Returns the results of the reads that received a reply.
    pub fn reads(&self) -> impl Iterator<Item = (Key, &[Element])> {
        self.ops.iter().filter_map(|op| match op {
            Op::Read(key, Some(elements)) => Some((*key, &elements[..])),
            _ => None,
        })
    }

    /// Returns the account balances that were read.
    pub fn balances(&self) -> impl Iterator<Item = (Account, i64)> {
        self.ops.iter().filter_map(|op| match op {
            Op::Balance(account, Some(balance)) => Some((*account, *balance)),
            _ => None,
        })
    }

    /// Returns whether the reply guaranteed that nothing was written.
    pub fn is_refused(&self) -> bool {
        matches!(self.outcome, Outcome::Aborted | Outcome::NotDone(_))
    }
}

impl Display for Key {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}{}",
            self.width.map_or("list", |_| "text"),
            self.number
        )
    }
}

impl Display for Account {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "account{}.{}", self.bank, self.number)
    }
}

/// Formats the last four elements of a list, which are the newest.
fn end_of(elements: &[Element]) -> String {
    match elements.len().saturating_sub(4) {
        0 => format!("{elements:?}"),
        hidden => format!("({hidden} more){:?}", &elements[hidden..]),
    }
}

impl Display for Op {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Op::Append(key, new, None) => write!(f, "append {key} {}", end_of(new)),
            Op::Append(key, new, Some(length)) => {
                write!(f, "append {key} {} = {length}", end_of(new))
            }
            Op::Read(key, None) => write!(f, "read {key}"),
            Op::Read(key, Some(all)) => write!(f, "read {key} = {}", end_of(all)),
            Op::Add(account, amount) => write!(f, "{account} {amount:+}"),
            Op::Balance(account, None) => write!(f, "read {account}"),
            Op::Balance(account, Some(balance)) => write!(f, "{account} = {balance}"),
        }
    }
}

impl Display for Step {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let ops: Vec<String> = self.ops.iter().map(Op::to_string).collect();
        write!(f, "T{} (until {}) ", self.began, self.ended)?;
        write!(f, "{:?} at node {}: ", self.kind, self.node)?;
        write!(f, "{}: {:?}", ops.join(", "), self.outcome)
    }
}
