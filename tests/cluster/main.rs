//! End-to-end tests that run, kill, restart, corrupt and fuzz real node processes on loopback. A plain `cargo test` leaves
//! them out: run `cargo test --release --test cluster`.
//!
//! `REDYNAMO_KILL_KEYS` sets the number of keys in the kill test, `REDYNAMO_KILLS` the number of kills, and `REDYNAMO_FUZZ` the
//! number of random requests. `REDYNAMO_COUNTERS` sets how many counters are made and deleted across failovers.

#![allow(clippy::unwrap_used, reason = "this whole file is a test")]

mod addresses;
mod archive;
mod assertions;
mod backup;
mod batches;
mod bucket;
mod caching;
mod certificates;
mod cli;
mod clients;
mod closing;
mod cluster_mode;
mod collections;
mod console;
mod crowd;
mod cursors;
mod damage;
mod departures;
mod disk;
mod disk_faults;
mod downgrade;
mod eviction;
mod export;
mod failovers;
mod faulty_link;
mod founding;
mod frozen;
mod fuzz;
mod grow;
mod hotkeys;
mod import;
mod incomplete;
mod key_by_key;
mod kill;
mod large;
mod limits;
mod links;
mod listings;
mod memory;
mod mistakes;
mod module_types;
mod moment;
mod moving;
mod one_redis;
mod one_step;
mod operate;
mod order;
mod pipelines;
mod procedures;
mod publish;
mod redis_rs;
mod replicas;
mod reservations;
mod restart;
mod rollback;
mod save;
mod scripts;
mod search;
mod search_queries;
mod search_rows;
mod secrets;
mod see;
mod sentinel;
mod sick;
mod sites;
mod spanning;
mod startup;
mod states;
mod streams;
mod swap;
mod tls;
mod tombstones;
mod transactions;
mod unix_socket;
mod upgrade;
mod usage;
mod users;
mod wait;
mod watch;
mod whole_scripts;
mod wiped;

use support::{injection, place, ports, process, wire};
