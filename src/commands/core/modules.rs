//! The families that are modules in Redis. They are built in here, and listed as modules because clients look for them.

use super::errors::CommandError;
use super::spec::Group;
use crate::model::{Draft, ReadText};

/// The name of each module, and its commands.
pub const MODULES: [(&str, Group); 2] = [("ReJSON", Group::Json), ("bf", Group::Bloom)];

/// The release of both whose replies are given.
pub const MODULE_VERSION: i64 = 80800;

/// The error while a member cannot store these types.
pub const OLD_MEMBER: &str =
    "ERR JSON and Bloom filters need version 0.3.0 on all members: finish the upgrade first";

/// Refuses to write rows that a member could not read. Scripts, transactions and `RESTORE` pass no other check.
pub fn check_members(draft: &mut Draft) -> Result<(), CommandError> {
    if draft.source().allows_module_types() {
        Ok(())
    } else {
        Err(OLD_MEMBER.into())
    }
}
