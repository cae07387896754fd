//! `redynamo import` from real servers and their files.
//!
//! `REDYNAMO_IMPORT_SERVER` replaces `redis-server` as the source. `REDYNAMO_IMPORT_KEYS` and `REDYNAMO_IMPORT_RATE` set the key
//! count and writes per second of the two `under_load` tests; see `benches/import.py`.

mod at_start;
mod data;
mod files;
mod live;
mod modules;
mod newer;
mod rig;
mod search_indexes;
