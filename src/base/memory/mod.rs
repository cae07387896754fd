//! Keeps the process within `maxmemory`.
//!
//! All reserved memory is counted in one way: a [`Budget`] is a counter with a limit, and a [`Share`] is a part of it that is
//! released on drop.
//!
//! ```text
//! maxmemory ─▶ MemoryShares ─┬─▶ sizes of the caches and memtables
//!                            ├─▶ Budget of one use       ◀─ Share ◀─ a buffer or command, whose size is known
//!                            └─▶ Budget of the HEADROOM  ◀─ Share ◀─ the Growth of running work, which is measured
//!
//! a request             is checked by                  and without capacity
//!   is read             Budget::take (large values)    fails with OOM
//!      ▼
//!   joins a batch       Turnstile::pass                waits for a limited time
//!      ▼
//!   is coordinated      Budget::enter (commands)       is refused before it has any effect
//!      ▼
//!   is evaluated        Growth::claim                  fails with OOM
//!      ▼
//!   is answered         Budget::force (unread replies) delays the client's next requests
//! ```
//!
//! [`MemoryShares`] divides the memory, and `server/upkeep/memory_watch.rs` applies the result. The [`HEADROOM`] bounds the whole
//! process, so resident memory also counts against its limit. A [`Turnstile`] reserves no memory: it is a FIFO queue that
//! limits how much work starts at once.

mod budget;
mod headroom;
mod shares;
mod turnstile;

pub use budget::NO_MEMORY;
pub use budget::{Budget, CHANGED_ROW_BYTES, COUNTED_FROM, Share};
pub use headroom::{Growth, NoHeadroom};
pub use headroom::{HEADROOM, Headroom, MemoryGauge, STEP};
pub use shares::{MemoryShares, index_bytes, index_limit, max_clients};
pub use turnstile::Turnstile;
