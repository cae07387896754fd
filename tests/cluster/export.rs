//! `redynamo export`, `SYNC` and `MIGRATE`, into real servers.
