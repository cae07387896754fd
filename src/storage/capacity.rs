//! Free disk space, and the file sizes derived from it.
//!
//! Flushes and compactions write new files before deleting old ones. The temporary space that they need depends on the size of
//! segments and tables, so these sizes shrink with the free space.

use std::io;
use std::path::Path;

/// The maximum size of a WAL segment or table. Smaller sizes mean more files; larger ones need more memory and temporary disk
/// space.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// The minimum size of a WAL segment or table, below which per-file overhead dominates.
const MIN_FILE_BYTES: u64 = 256 << 10;
/// On a disk with less than this for the store, the log and the reserves matter as much as the tables.
const SMALL_DISK_BYTES: u64 = 1 << 30;

/// The size and free space of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskCapacity {
    /// Bytes that this process may still write.
    pub free: u64,
    /// The total size of the disk in bytes.
    pub size: u64,
}

impl DiskCapacity {
    /// Measures the disk that holds `path`, or will once it is created.
    pub fn measure(path: &Path) -> io::Result<DiskCapacity> {
        let there = path
            .ancestors()
            .find(|path| path.exists())
            .unwrap_or(Path::new("."));
        let stat = rustix::fs::statvfs(there)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(DiskCapacity {
            free: bytes(stat.f_bavail),
            size: bytes(stat.f_blocks),
        })
    }

    /// Returns the disk as a store of `own_bytes` can use it. Without that, others' files would make a large disk count as nearly
    /// full although the store has room to grow many times over.
    pub(crate) fn without_others_files(self, own_bytes: u64) -> DiskCapacity {
        let usable = self.free.saturating_add(own_bytes).max(SMALL_DISK_BYTES);
        DiskCapacity {
            size: self.size.min(usable),
            ..self
        }
    }

    /// Returns whether the disk is so full that reclaiming space takes priority over speed.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.free < self.size / 4
    }

    /// Returns the target size of a new WAL segment or table.
    pub(crate) fn target_file_bytes(&self) -> u64 {
        (self.free / 128).clamp(MIN_FILE_BYTES, MAX_FILE_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_directory_reports_the_disk_size_of_its_nearest_ancestor() {
        let dir = tempfile::tempdir().unwrap();
        let here = DiskCapacity::measure(dir.path()).unwrap();
        let below = DiskCapacity::measure(&dir.path().join("a/b")).unwrap();
        assert!(here.size > 0 && here.size == below.size && here.free <= here.size);
        assert_eq!(
            DiskCapacity::measure(Path::new("not-there")).unwrap().size,
            DiskCapacity::measure(Path::new(".")).unwrap().size
        );
    }

    #[test]
    fn a_disk_is_nearly_full_only_for_a_store_that_has_little_room_to_grow() {
        let is_nearly_full = |(free_mib, own_mib): (u64, u64)| {
            let (free, size) = (free_mib << 20, 1 << 40);
            (DiskCapacity { free, size }.without_others_files(own_mib << 20)).is_nearly_full()
        };
        let stores = [(60_000, 1), (60_000, 100_000), (60_000, 200_000), (200, 1)];
        assert_eq!(stores.map(is_nearly_full), [false, false, true, true]);
    }

    #[test]
    fn segment_and_table_sizes_shrink_with_free_disk_space() {
        let part = |free| {
            DiskCapacity {
                free,
                size: 1 << 40,
            }
            .target_file_bytes()
        };
        assert_eq!(
            [1 << 40, 1 << 30, 1 << 20].map(part),
            [MAX_FILE_BYTES, 8 << 20, MIN_FILE_BYTES]
        );
    }
}
