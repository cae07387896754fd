//! Skips what redynamo has no place for: the data of modules, and arrays.

use std::io::Read;

use super::RdbError;
use super::input::Input;

/// Skips a module's id and data, and returns the name of its type.
pub(super) fn skip_module(input: &mut Input<impl Read>) -> Result<String, RdbError> {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    // Nine letters of six bits, then ten bits of version.
    let id = input.length()?;
    skip_tagged(input)?;
    Ok((0..9)
        .map(|at| char::from(LETTERS[(id >> (58 - 6 * at) & 63) as usize]))
        .collect())
}

/// Skips what modules have attached to the next key.
pub(super) fn skip_key_metadata(input: &mut Input<impl Read>) -> Result<(), RdbError> {
    for _ in 0..input.length()? {
        let _class = input.array::<4>()?;
        skip_tagged(input)?;
    }
    Ok(())
}

/// Modules tag each thing they write with its type, so that it can be skipped without them.
fn skip_tagged(input: &mut Input<impl Read>) -> Result<(), RdbError> {
    loop {
        match input.length()? {
            0 => return Ok(()),
            1 | 2 => input.skip_lengths(1)?,
            3 => drop(input.array::<4>()?),
            4 => drop(input.array::<8>()?),
            5 => input.skip_string()?,
            _ => return Err(RdbError::Damaged("module data")),
        }
    }
}

/// Skips a sparse array of Redis 8.8.
pub(super) fn skip_array(input: &mut Input<impl Read>) -> Result<(), RdbError> {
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
