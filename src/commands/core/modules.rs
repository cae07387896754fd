//! Command families that are modules in Redis. They are built in, but listed as modules because clients check for them.

use super::spec::Group;

/// The name of each module, and its commands.
pub(crate) const MODULES: [(&str, Group); 3] = [
    ("ReJSON", Group::Json),
    ("bf", Group::Bloom),
    ("search", Group::Search),
];

/// The version of Redis' modules whose replies are reproduced.
pub(crate) const MODULE_VERSION: i64 = 80800;
