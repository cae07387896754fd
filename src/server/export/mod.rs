//! Gives data to Redis in its own formats: RDB files, which `SAVE` and followers get, and the keys of `MIGRATE`.

pub(crate) mod indexes;
pub(crate) mod migrate;
pub(crate) mod rdb_file;
pub(crate) mod saves;
