//! Backups in buckets, and on a schedule.
