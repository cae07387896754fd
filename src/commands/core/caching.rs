//! Per-connection state for client-side caching, set by `CLIENT TRACKING` and `CLIENT CACHING`.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;

/// A random id attached to the writes of a `CLIENT TRACKING` client, so that any node can recognize them as that client's own, as
/// `NOLOOP` requires.
pub type WriterId = NonZeroU64;

/// Which keys a client gets invalidations for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrackingMode {
    /// All keys that the client reads.
    Reads,
    /// Keys read after `CLIENT CACHING YES`.
    OptIn,
    /// All keys read, except after `CLIENT CACHING NO`.
    OptOut,
    /// All keys that begin with one of the client's prefixes.
    Broadcast,
}

/// The options of `CLIENT TRACKING ON`.
#[derive(Debug)]
pub struct TrackingOptions {
    pub mode: TrackingMode,
    /// The key prefixes to track in `BCAST` mode; empty in other modes.
    pub prefixes: BTreeSet<Bytes>,
    /// Whether to suppress invalidations for the client's own writes.
    pub no_loop: bool,
    /// The number from which [`Self::writer`] derives the id attached to this client's writes. It starts at a random value.
    pub writer_number: AtomicU64,
    /// The id of the connection that receives this client's invalidations (`REDIRECT`).
    pub redirect: Option<u64>,
    /// Set when an invalidation finds the `REDIRECT` target closed.
    pub redirect_broken: AtomicBool,
}

impl TrackingOptions {
    /// Returns the id attached to this client's writes, by which client tracking tells them from other clients' writes.
    pub fn writer(&self) -> WriterId {
        WriterId::MIN.saturating_add(self.writer_number.load(Ordering::Relaxed))
    }

    /// Gives the client a new writer id. Writes still tagged with the old id then count as another client's, so `NOLOOP` no
    /// longer suppresses their invalidations.
    pub fn renew_writer(&self) {
        self.writer_number.fetch_add(1, Ordering::Relaxed);
    }
}

/// The state of a connection with tracking on.
#[derive(Debug, Clone)]
pub struct ClientTracking {
    /// The options of the latest `CLIENT TRACKING ON`.
    pub options: Arc<TrackingOptions>,
    /// Whether `CLIENT CACHING` applies to the present command or transaction.
    pub caching: bool,
    /// Whether the previous command consumed the one-shot `CLIENT CACHING` flag.
    pub is_caching_spent: bool,
}

impl ClientTracking {
    /// Returns whether the keys that the current command reads must be tracked.
    pub fn remembers(&self) -> bool {
        match self.options.mode {
            TrackingMode::Reads => true,
            TrackingMode::OptIn => self.caching,
            TrackingMode::OptOut => !self.caching,
            TrackingMode::Broadcast => false,
        }
    }

    /// Whether an invalidation has found the target of `REDIRECT` closed.
    pub(crate) fn is_redirect_broken(&self) -> bool {
        self.options.redirect_broken.load(Ordering::Relaxed)
    }
}
