//! Command families that are modules in Redis. They are built in, but listed as modules because clients check for them.

use super::errors::CommandError;
use super::spec::Group;
use crate::model::{Draft, ReadText};

/// The name of each module, and its commands.
pub(crate) const MODULES: [(&str, Group); 2] = [("ReJSON", Group::Json), ("bf", Group::Bloom)];

/// The version of Redis' JSON and Bloom modules whose replies are reproduced.
pub(crate) const MODULE_VERSION: i64 = 80800;

/// The error while any cluster member is too old to store JSON and Bloom filters.
pub(crate) const OLD_MEMBER: &str =
    "ERR JSON and Bloom filters need version 0.3.0 on all members: finish the upgrade first";

/// Rejects JSON and Bloom writes while any cluster member cannot read them. For scripts, transactions and `RESTORE`, this is the
/// only such check.
pub(crate) fn check_members(draft: &mut Draft) -> Result<(), CommandError> {
    if draft.source().shared_features().module_types {
        Ok(())
    } else {
        Err(OLD_MEMBER.into())
    }
}
