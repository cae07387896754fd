//! Keeps the process within `maxmemory`.
//!
//! ```text
//! maxmemory ─▶ MemoryShares ─┬─▶ sizes of the caches and memtables
//!                            ├─▶ limit of each Budget: bytes whose number is known in advance
//!                            └─▶ limit of the HEADROOM: all other growth, measured as resident memory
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
//! [`MemoryShares`] divides the memory, and `server/memory_watch.rs` applies the result. A [`Budget`] counts the bytes of
//! one use. The [`HEADROOM`] bounds the whole process, and also sets the width of each [`Turnstile`]. Reserved memory is
//! released when its [`Share`] or [`Growth`] is dropped.

mod budget;
mod headroom;
mod shares;
mod turnstile;

pub(crate) use budget::{Budget, CHANGED_ROW_BYTES, COUNTED_FROM, NO_MEMORY, Share};
pub(crate) use headroom::{Growth, HEADROOM, Headroom, MemoryGauge, NoHeadroom, STEP};
pub(crate) use shares::{MemoryShares, max_clients};
pub(crate) use turnstile::Turnstile;
