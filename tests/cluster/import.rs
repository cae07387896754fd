//! `redynamo import` from real servers and their files.
//!
//! `REDYNAMO_IMPORT_SERVER` names another program than `redis-server` as the source. `REDYNAMO_IMPORT_KEYS` and
//! `REDYNAMO_IMPORT_RATE` set the keys and the writes a second of the two tests "under_load"; see `benches/import.py`.

mod at_start;
mod data;
mod files;
mod live;
mod newer;
mod rig;
