//! The settings of the store on disk.

pub(super) const MIB: u64 = 1024 * 1024;

/// Sizes and compression of the store on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskOptions {
    /// Block cache, in bytes.
    pub cache_bytes: u64,
    /// The memory for table indexes. A keyspace whose indexes exceed a quarter of it is rewritten with larger blocks.
    pub index_bytes: u64,
    /// The size at which a WAL segment is sealed and flushed to tables. Larger segments need less compaction but more memory:
    /// each row takes its WAL size plus about 80 bytes.
    pub segment_bytes: u64,
    /// The number of sealed segments that may await flushing before writes block; at least 1.
    pub segments_waiting: usize,
    /// The largest target size of a table. Segments and tables are smaller when disk space is low.
    pub table_bytes: u64,
    /// Compress tables with LZ4. Fixed when the data directory is created.
    pub compress: bool,
}

impl Default for DiskOptions {
    fn default() -> Self {
        DiskOptions {
            cache_bytes: 256 * MIB,
            index_bytes: 256 * MIB,
            segment_bytes: 64 * MIB,
            segments_waiting: 3,
            table_bytes: 64 * MIB,
            compress: true,
        }
    }
}
