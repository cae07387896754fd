//! The size limits of Redis' compact encodings. Storage does not depend on them, but the replies of `OBJECT ENCODING` and scans
//! do.

/// The size limits of a listpack encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListpackLimits {
    /// The maximum number of elements.
    pub entries: u64,
    /// The maximum length of a member, field or value, in bytes.
    pub value: usize,
}

/// Redis' `*-max-listpack-*` and `set-max-intset-entries`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactLimits {
    pub hash: ListpackLimits,
    /// The limits for sets with non-integer members.
    pub set: ListpackLimits,
    /// The maximum number of members in an integer set.
    pub intset: u64,
    pub zset: ListpackLimits,
}

impl Default for CompactLimits {
    fn default() -> Self {
        let listpack = |entries| ListpackLimits { entries, value: 64 };
        CompactLimits {
            hash: listpack(512),
            set: listpack(128),
            intset: 512,
            zset: listpack(128),
        }
    }
}
