//! The sizes up to which Redis keeps a collection in one piece. Rows are stored alike at any size,
//! but `OBJECT ENCODING` and scans answer by these limits.

/// The limits of one encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listpack {
    /// Most elements.
    pub entries: u64,
    /// Most bytes of a member, field or value.
    pub value: usize,
}

/// Redis' `*-max-listpack-*` and `set-max-intset-entries`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactLimits {
    /// For hashes.
    pub hash: Listpack,
    /// For sets that hold more than integers.
    pub set: Listpack,
    /// Most members of a set of integers.
    pub intset: u64,
    /// For sorted sets.
    pub zset: Listpack,
}

impl Default for CompactLimits {
    fn default() -> Self {
        let listpack = |entries| Listpack { entries, value: 64 };
        CompactLimits {
            hash: listpack(512),
            set: listpack(128),
            intset: 512,
            zset: listpack(128),
        }
    }
}
