//! The client side of a node: connections, requests and replies. Commands on keys are passed to the executor.
//!
//! It offers [`Server`], which the runtime starts and gives its [listeners](Listener), and what operators' work reads:
//! [`observe`] and [`facts`]. That work is in the crate `redynamo-admin`, which the server reaches through [`Admin`].
//!
//! The folders, lowest first. Each has its own state, and uses only those before it.
//!
//! | Folder | Job |
//! |---|---|
//! | `observe` | statistics, the slow log, hot keys, traces, latency spikes, what each user does, `MONITOR` |
//! | `clients` | the registry of clients, their subscriptions and invalidations, pauses |
//! | `upkeep` | memory, open files, the scrub |
//! | `shared` | what all nodes share: users with their logins and rates, settings, subscriber counts |
//! | `steering` | tells clients which node to use: Sentinel, slots, the handover at shutdown |
//! | `export` | RDB files, `SAVE`, `MIGRATE` |
//! | `dispatch` | [`Server`], which checks a command and starts it; `INFO`, readiness |
//! | `connection` | accepts clients, reads requests and writes replies |
//!
//! The crates above are compiled without optimization, and an `async fn` is compiled in the crate that awaits it. So what runs
//! for each client, command or key is offered as a function that spawns its task or returns a boxed future.

// The futures of exports nest too deeply for the default when they are checked for `Send`.
#![recursion_limit = "256"]

// The fixtures in `testing` name this crate as `redynamo-admin` does, whose tests use them too.
#[cfg(test)]
extern crate self as redynamo_server;

mod clients;
mod connection;
mod dispatch;
mod export;
pub mod observe;
mod shared;
mod steering;
#[cfg(test)]
mod testing;
mod upkeep;

pub use self::clients::rename::Renames;
pub use self::connection::listener::{ClientPort, Listener};
pub use self::dispatch::readiness::{LinkFailures, Unready};
pub use self::dispatch::{Admin, DiskSpace, Server, facts};
pub use self::shared::cluster_settings::sync_policy;
pub use self::shared::users::store_joined_users;
pub use self::upkeep::file_limit::allow_clients;
pub use self::upkeep::memory_watch::memory_shares;
