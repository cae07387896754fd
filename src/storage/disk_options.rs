//! The settings of the store on disk.

pub(super) const MIB: u64 = 1024 * 1024;

/// Sizes and compression of the store on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskOptions {
    /// Block cache, in bytes.
    pub cache_bytes: u64,
    /// Size at which a segment of the write-ahead log is full and its rows are flushed into tables, in bytes. Larger ones
    /// are compacted less and take more memory: rows take their bytes in the write-ahead log and about 80 more.
    pub segment_bytes: u64,
    /// Full segments that may wait for that before writes do, at least one.
    pub segments_waiting: usize,
    /// Size of a table, in bytes. Segments and tables are smaller where there is little room.
    pub table_bytes: u64,
    /// Compress tables with lz4. Fixed when the directory is made.
    pub compress: bool,
}

impl Default for DiskOptions {
    fn default() -> Self {
        DiskOptions {
            cache_bytes: 256 * MIB,
            segment_bytes: 64 * MIB,
            segments_waiting: 3,
            table_bytes: 64 * MIB,
            compress: true,
        }
    }
}
