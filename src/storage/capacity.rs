//! How much room a disk has, and how much of it a store takes at once.
//!
//! Flushing a segment, merging tables and moving rows all write first and delete afterwards. What they need meanwhile
//! follows from the size of segments and tables; so these become smaller as room does.

use std::io;
use std::path::Path;

/// Segments and tables where there is much room. Smaller ones are more files, larger ones more memory and more room.
const LARGEST: u64 = 64 << 20;
/// Below this, a file costs more than what is in it.
const SMALLEST: u64 = 256 << 10;

/// The size and free space of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskCapacity {
    /// Bytes that this process may still write.
    pub free: u64,
    /// Bytes that the disk has.
    pub size: u64,
}

impl DiskCapacity {
    /// Measures the disk that holds `path`, or will once it is created.
    pub fn at(path: &Path) -> io::Result<DiskCapacity> {
        let there = path
            .ancestors()
            .find(|path| path.exists())
            .unwrap_or(Path::new("."));
        let there = if there.as_os_str().is_empty() {
            Path::new(".")
        } else {
            there
        };
        let stat = rustix::fs::statvfs(there)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(DiskCapacity {
            free: bytes(stat.f_bavail),
            size: bytes(stat.f_blocks),
        })
    }

    /// Whether a disk is so full that room is worth more than time.
    pub fn is_short(&self) -> bool {
        self.free < self.size / 4
    }

    /// How large a new segment of the write-ahead log, or a new table, should be at most.
    pub fn part(&self) -> u64 {
        (self.free / 128).clamp(SMALLEST, LARGEST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_is_not_there_yet_has_the_room_of_the_one_that_it_will_lie_in() {
        let dir = tempfile::tempdir().unwrap();
        let here = DiskCapacity::at(dir.path()).unwrap();
        let below = DiskCapacity::at(&dir.path().join("a/b")).unwrap();
        assert!(here.size > 0 && here.size == below.size && here.free <= here.size);
        assert_eq!(
            DiskCapacity::at(Path::new("not-there")).unwrap().size,
            DiskCapacity::at(Path::new(".")).unwrap().size
        );
    }

    #[test]
    fn parts_of_a_store_become_smaller_with_the_room_that_is_left() {
        let part = |free| {
            DiskCapacity {
                free,
                size: 1 << 40,
            }
            .part()
        };
        assert_eq!(
            [1 << 40, 1 << 30, 1 << 20].map(part),
            [LARGEST, 8 << 20, SMALLEST]
        );
    }
}
