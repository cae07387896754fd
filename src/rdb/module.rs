//! The framing of a module's value: an id, then fields that each begin with their type.

use std::io::Read;

use bytes::Bytes;

use super::input::Input;
use super::{RdbError, Result};

pub(super) const END: u8 = 0;
pub(super) const SIGNED: u8 = 1;
pub(super) const UNSIGNED: u8 = 2;
pub(super) const FLOAT: u8 = 3;
pub(super) const DOUBLE: u8 = 4;
pub(super) const STRING: u8 = 5;

pub(super) const DAMAGED: RdbError = RdbError::Damaged("module data");

/// The alphabet of module type names. A module id encodes nine of these characters, then a 10-bit version.
const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// Splits a module id into the type name and the encoding version.
pub(super) fn split_id(id: u64) -> (String, u64) {
    let letter = |at| char::from(LETTERS[((id >> (58 - 6 * at)) & 63) as usize]);
    ((0..9u32).map(letter).collect(), id & 1023)
}

pub(super) fn id_of(name: &str, version: u64) -> u64 {
    let letters = name
        .bytes()
        .filter_map(|letter| LETTERS.iter().position(|it| *it == letter));
    (letters.fold(0, |id, letter| (id << 6) | letter as u64) << 10) | version
}

#[derive(PartialEq)]
pub enum ModuleField {
    Integer(u64),
    Double(f64),
    Text(Bytes),
}

impl<R: Read> Input<R> {
    /// Reads to the end of the value.
    pub(super) fn all_fields(&mut self) -> Result<Vec<ModuleField>> {
        let mut fields = Vec::new();
        loop {
            let field = match self.byte()? {
                END => return Ok(fields),
                SIGNED | UNSIGNED => ModuleField::Integer(self.length()?),
                FLOAT => ModuleField::Double(f32::from_le_bytes(self.array()?).into()),
                DOUBLE => ModuleField::Double(f64::from_le_bytes(self.array()?)),
                STRING => ModuleField::Text(self.string()?),
                _ => return Err(DAMAGED),
            };
            fields.push(field);
        }
    }

    /// Reads an integer field. Accepts both opcodes, because servers have written signed numbers with either.
    pub(super) fn integer_field(&mut self) -> Result<u64> {
        match self.byte()? {
            SIGNED | UNSIGNED => self.length(),
            _ => Err(DAMAGED),
        }
    }

    pub(super) fn double_field(&mut self) -> Result<f64> {
        match self.byte()? {
            DOUBLE => Ok(f64::from_le_bytes(self.array()?)),
            _ => Err(DAMAGED),
        }
    }

    pub(super) fn string_field(&mut self) -> Result<Bytes> {
        match self.byte()? {
            STRING => self.string(),
            _ => Err(DAMAGED),
        }
    }

    /// Skips to the end of the value. Returns whether it skipped any field but the integer 0.
    pub(super) fn skip_fields(&mut self) -> Result<bool> {
        let mut has_data = false;
        loop {
            match self.byte()? {
                END => return Ok(has_data),
                SIGNED | UNSIGNED => {
                    has_data |= self.length()? != 0;
                    continue;
                }
                FLOAT => drop(self.array::<4>()?),
                DOUBLE => drop(self.array::<8>()?),
                STRING => self.skip_string()?,
                _ => return Err(DAMAGED),
            }
            has_data = true;
        }
    }
}
