//! Skips data that redynamo does not support: other modules' values, and arrays.

use std::io::Read;

use super::input::Input;
use super::{RdbError, Result};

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
