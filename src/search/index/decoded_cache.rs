//! Keeps decoded parts of indexes in memory, since a scan of the tables is slower than the arithmetic on them.
//!
//! Each part has a version in the store, which its index never gives out twice. So a reader of any snapshot can tell whether the
//! cached part is the one that it needs.

use std::any::Any;
use std::sync::Arc;

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

use redynamo_model::Fault;

/// Returns how much of the memory for rows the cache may take.
pub fn search_cache_limit(row_bytes: u64) -> u64 {
    row_bytes / 8 * 7
}

#[derive(Clone)]
struct CachedPart {
    version: u64,
    bytes: usize,
    part: Arc<dyn Any + Send + Sync>,
}

#[derive(Clone)]
struct PartBytes;

impl Weighter<Bytes, CachedPart> for PartBytes {
    fn weight(&self, _: &Bytes, cached: &CachedPart) -> u64 {
        512 + cached.bytes as u64
    }
}

/// Parts by the name with which their rows begin.
pub struct DecodedCache(Cache<Bytes, CachedPart, PartBytes>);

impl DecodedCache {
    pub(super) fn new(bytes: u64) -> DecodedCache {
        DecodedCache(Cache::with_weighter(128, bytes, PartBytes))
    }

    pub fn capacity(&self) -> u64 {
        self.0.capacity()
    }

    pub fn memory_bytes(&self) -> u64 {
        self.0.weight()
    }

    pub fn resize(&self, bytes: u64) {
        if bytes != self.capacity() {
            self.0.set_capacity(bytes);
        }
    }

    pub(super) fn remove_under(&self, prefix: &[u8]) {
        self.0.retain(|name, _| !name.starts_with(prefix));
    }

    /// `load` also returns the part's size in memory.
    pub(super) fn get_or_load<T: Any + Send + Sync>(
        &self,
        (name, version): (&Bytes, u64),
        load: impl FnOnce() -> Result<(T, usize), Fault>,
    ) -> Result<Arc<T>, Fault> {
        let cached = self.0.get(name).filter(|it| it.version == version);
        if let Some(part) = cached.and_then(|it| it.part.downcast().ok()) {
            return Ok(part);
        }
        let (part, bytes) = load()?;
        let part = Arc::new(part);
        let cached = CachedPart {
            version,
            bytes,
            part: part.clone(),
        };
        // The name may lie in a block of the store, which it would keep in memory.
        self.0.insert(Bytes::copy_from_slice(name), cached);
        Ok(part)
    }
}
