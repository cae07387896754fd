//! Numeric ids of nodes, actors, databases and partitions. The caller generates the random ones.

use std::fmt;
use std::str::FromStr;

/// A cluster member's random id, made once with its data directory. Printed as 16 hex digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

/// The random id under which a node issues dots (version numbers). It is replaced whenever the data directory may have lost data
/// (see rule 6 (amnesia)), and a replaced id is never used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ActorId(pub u64);

/// A cluster's random id, which distinguishes its nodes from those of other clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u64);

/// A database number, as used by `SELECT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Db(pub u8);

impl Db {
    /// The internal database for cluster-wide metadata. Clients cannot select it.
    pub const OWN: Db = Db(255);
}

/// The index of a range of hash slots, which is the unit of ownership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Partition(pub u16);

/// One database's share of a partition: the unit of locking, clock and Merkle tree. Databases have clocks of their own so
/// that flushing one is one message, and so that each may have its own number of replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Region {
    pub db: Db,
    pub partition: Partition,
}

/// A node's mandate to coordinate a partition, granted by the owners. A later term deposes an earlier one (see rule 7 (terms)).
/// Two nodes may claim the same number at once; the node id breaks the tie.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term {
    pub number: u64,
    /// The node that claimed the term.
    pub node: NodeId,
}

impl Term {
    /// The initial value, before any term is claimed.
    pub const NONE: Term = Term {
        number: 0,
        node: NodeId(0),
    };

    /// Returns the term with the next higher number and `node` as its coordinator.
    pub fn next(self, node: NodeId) -> Term {
        Term {
            number: self.number.saturating_add(1),
            node,
        }
    }
}

macro_rules! hex_id {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }

        impl FromStr for $name {
            type Err = std::num::ParseIntError;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                u64::from_str_radix(text, 16).map($name)
            }
        }
    )*};
}
hex_id!(NodeId, ActorId, ClusterId);

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.node)
    }
}

impl fmt::Display for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "db{}/p{}", self.db.0, self.partition.0)
    }
}
