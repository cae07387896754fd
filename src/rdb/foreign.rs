//! Skips data that redynamo does not support: other modules' values, and arrays.

use std::io::Read;

use super::input::Input;
use super::module::split_id;
use super::{RdbError, Result};

/// Skips a record that a module keeps outside the keys, and returns the name of the module's type if the record holds data.
///
/// The modules of Redis Stack write such records into every snapshot. Unused, they write no field, or 0 as their count of
/// indexes, dictionaries or libraries.
pub(super) fn skip_module_record(input: &mut Input<impl Read>) -> Result<Option<String>> {
    let (name, _) = split_id(input.length()?);
    let _before_or_after_keys = input.integer_field()?;
    Ok(input.skip_fields()?.then_some(name))
}

/// Skips the module metadata attached to the next key.
pub(super) fn skip_key_metadata(input: &mut Input<impl Read>) -> Result<()> {
    for _ in 0..input.length()? {
        let _class = input.array::<4>()?;
        input.skip_fields()?;
    }
    Ok(())
}

/// Skips a sparse array of Redis 8.8.
pub(super) fn skip_array(input: &mut Input<impl Read>) -> Result<()> {
    let count = input.length()?;
    let has_cursor = input.length()? == 1;
    input.skip_lengths(has_cursor.into())?;
    for _ in 0..count {
        let _index = input.length()?;
        match input.length()? {
            0 | 3 => input.skip_string()?,
            1 | 2 => drop(input.array::<8>()?),
            _ => return Err(RdbError::Damaged("array")),
        }
    }
    Ok(())
}
