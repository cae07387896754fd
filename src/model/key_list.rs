//! Listing and counting the keys of a database within a step, for `KEYS`, `SCAN`, `DBSIZE`, `RANDOMKEY` and `SWAPDB`.

use bytes::Bytes;

use redynamo_base::glob;
use redynamo_base::id::Db;
use redynamo_base::kind::Kind;

/// Keys with their tokens in token order, and the token at which the next page starts.
pub type KeyPage = (Vec<(u64, Bytes)>, Option<u64>);

/// Selects the keys of a listing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyFilter {
    pub db: Db,
    pattern: Option<Bytes>,
    pub kind: Option<Kind>,
}

/// Asks for a page of a listing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PageRequest {
    pub filter: KeyFilter,
    /// The token at which the page starts.
    pub from: u64,
    /// The approximate number of keys. A page may have fewer even if more follow.
    pub count: usize,
}

impl KeyFilter {
    /// Selects all keys of a database, or those of one type.
    pub fn by_kind(db: Db, kind: Option<Kind>) -> KeyFilter {
        KeyFilter {
            db,
            pattern: None,
            kind,
        }
    }

    /// Selects the keys whose names match a glob pattern.
    pub fn matching(db: Db, pattern: &Bytes) -> KeyFilter {
        KeyFilter {
            db,
            pattern: (!glob::is_everything(pattern)).then(|| pattern.clone()),
            kind: None,
        }
    }

    pub fn matches_name(&self, key: &[u8]) -> bool {
        let pattern = self.pattern.as_ref();
        pattern.is_none_or(|pattern| glob::matches(pattern, key))
    }
}

/// How a step can empty a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlushMethod {
    /// The row source deletes all stored rows with range tombstones when the step commits.
    AtCommit,
    /// The step has not locked all of the database, and must delete the keys that it can list.
    ByListing,
}
