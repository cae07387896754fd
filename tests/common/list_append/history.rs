//! What clients asked for, when, and what they were told.

use std::fmt::{self, Display, Formatter};

use crate::single_keys::model::Type;

/// Appended at most once in a history.
pub type Element = u32;

/// A key that holds a sequence of elements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub number: u32,
    pub db: u8,
    /// The bytes of each element if the key is a string; none if it is a list.
    pub width: Option<usize>,
}

/// A counter or a hash field. It begins at 0, and so does the total of its bank.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Account {
    pub bank: u8,
    pub number: u8,
}

/// Accounts of each bank.
pub const ACCOUNTS: u8 = 4;

/// A part of a step. Its last field is the answer, if there was one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Answers with the new number of elements.
    Append(Key, Vec<Element>, Option<usize>),
    Read(Key, Option<Vec<Element>>),
    /// Answers with nothing that is checked. Its step also appends, which shows whether it happened.
    Add(Account, i64),
    Balance(Account, Option<i64>),
}

/// What a client knows of its step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// A watched key had changed.
    Aborted,
    NotDone(String),
    /// A node said so: the step has happened before the next answer about its keys, or never will.
    Unknown(String),
    /// No answer came: the step may happen at any later time.
    Open(String),
    /// No server may answer so.
    Malformed(String),
}

/// How a step is sent, and what it is for.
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
    /// A read after all writes have ended.
    Final,
    /// A command for a single key. It has no parts here, since `single_keys` checks it.
    Single(Type),
}

/// A command, a transaction or a script.
#[derive(Debug, Clone)]
pub struct Step {
    pub kind: Kind,
    pub node: usize,
    /// Moments of one counter that all clients share.
    pub began: u64,
    pub ended: u64,
    pub outcome: Outcome,
    pub ops: Vec<Op>,
}

impl Step {
    /// Every element that it appends, in order.
    pub fn appended(&self) -> impl Iterator<Item = (Key, Element)> {
        let appends = self.ops.iter().filter_map(|op| match op {
            Op::Append(key, elements, _) => Some((*key, elements)),
            _ => None,
        });
        appends.flat_map(|(key, elements)| elements.iter().map(move |element| (key, *element)))
    }

    /// Its reads that were answered.
    pub fn reads(&self) -> impl Iterator<Item = (Key, &[Element])> {
        self.ops.iter().filter_map(|op| match op {
            Op::Read(key, Some(elements)) => Some((*key, &elements[..])),
            _ => None,
        })
    }

    /// The balances that it was told.
    pub fn balances(&self) -> impl Iterator<Item = (Account, i64)> {
        self.ops.iter().filter_map(|op| match op {
            Op::Balance(account, Some(balance)) => Some((*account, *balance)),
            _ => None,
        })
    }

    /// Whether its client was told that it has no effect.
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

/// Lists are long, and what is new stands at the end.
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
