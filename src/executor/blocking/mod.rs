//! Blocking commands (`BLPOP`, `XREAD BLOCK`), which wait until any node writes data to one of their keys.
//!
//! ```text
//! the client's node                     the key's coordinator
//! finds no data ─── Await ────────────▶ queues the client
//! tries once more                       a write changes the key; before replying to it,
//! retries the command ◀─── wake-up ──── wakes the queued clients
//!   data ─── Leave ───────────────────▶ removes the client
//!   no data ─── Await ────────────────▶ keeps the client's position
//! ```
//!
//! **Waiting consumes nothing.** Data is taken only by an ordinary command, with its usual guarantees. So nothing is popped for a
//! client that has left or is unreachable, and a dying coordinator cannot lose an element silently. Popping at the coordinator
//! would save a message, but lose the element if either node failed meanwhile.
//!
//! As in Redis since 7.2, a write wakes the clients of its keys in the order in which it came to those keys, and a woken client runs
//! its whole command again. It may thus take from another key than the one that woke it. The reply to the write waits until the
//! clients have retried (250 ms at most), so the writer then sees the list as it would in Redis.
//!
//! | file | job |
//! |---|---|
//! | [`queues`] | who waits for which key, and in which order |
//! | [`waking`] | the coordinator's side: whom a change wakes |
//! | [`unserved`] | notices the changes that no command has reported |
//! | [`waiting`] | the client's side: queueing and retrying |
//! | [`shared_reads`] | lets a node's clients with equal reads wait as one |

pub(crate) mod queues;
mod shared_reads;
mod unserved;
pub mod waiting;
pub(crate) mod waking;
