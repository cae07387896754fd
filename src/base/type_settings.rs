//! Settings that commands read: the trimming and deduplication of streams, the defaults of Bloom filters, and search.

use std::ops::RangeInclusive;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TypeSettings {
    /// `stream-node-max-entries`: approximate trimming (`~`) removes entries in whole blocks of this size. 0 means that the block
    /// size is unlimited.
    pub block: u64,
    /// The default deduplication window of a new stream.
    pub window: IdempotencyWindow,
    pub bloom: BloomDefaults,
    /// `search-exact-vectors`: whether fields that are declared approximate are searched exactly too.
    pub has_exact_vectors: bool,
    pub query: QueryDefaults,
}

/// The options of a search that its command does not give.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueryDefaults {
    pub dialect: u8,
    pub scorer: &'static str,
}

impl QueryDefaults {
    pub const SCORERS: &[&str] = &[
        "BM25STD",
        "BM25STD.NORM",
        "BM25STD.TANH",
        "BM25",
        "TFIDF",
        "TFIDF.DOCNORM",
        "DISMAX",
        "DOCSCORE",
    ];
    pub const OF_REDIS: QueryDefaults = QueryDefaults {
        dialect: 1,
        scorer: Self::SCORERS[0],
    };

    /// Returns `None` for an unknown scorer.
    pub fn new(dialect: u8, scorer: &str) -> Option<QueryDefaults> {
        let scorer = Self::SCORERS.iter().find(|it| **it == scorer)?;
        Some(QueryDefaults { dialect, scorer })
    }
}

/// The parameters of a new Bloom filter that its command does not give.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BloomDefaults {
    pub error: f64,
    pub capacity: i64,
    /// 0 for a filter that does not grow.
    pub expansion: i64,
}

/// The error rate is never NaN.
impl Eq for BloomDefaults {}

/// The time and size limits within which a stream detects duplicate entries from idempotent producers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdempotencyWindow {
    /// How long a duplicate of an entry is detected, counted from the timestamp in its id.
    pub seconds: u64,
    /// The number of recent idempotency ids that are kept per producer to detect duplicates.
    pub size: u64,
}

impl IdempotencyWindow {
    pub const SECONDS: RangeInclusive<u64> = 1..=86_400;
    pub const SIZES: RangeInclusive<u64> = 1..=10_000;
}

impl Default for IdempotencyWindow {
    fn default() -> Self {
        IdempotencyWindow {
            seconds: 100,
            size: 100,
        }
    }
}

impl Default for TypeSettings {
    fn default() -> Self {
        TypeSettings {
            block: 100,
            window: IdempotencyWindow::default(),
            bloom: BloomDefaults {
                error: 0.01,
                capacity: 100,
                expansion: 2,
            },
            has_exact_vectors: false,
            query: QueryDefaults::OF_REDIS,
        }
    }
}
