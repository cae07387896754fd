//! The Lua `bit` library: 32-bit operations with signed results.

use mlua::{Lua, MultiValue, Table, Value};

use super::parameters::number;
use super::{Failure, library};

/// Unary and binary bit operations.
type One = fn(u32) -> u32;
type Two = fn(u32, u32) -> u32;

/// Builds the function table of the `bit` library.
pub(super) fn functions(lua: &Lua) -> mlua::Result<Table> {
    let table = lua.create_table()?;
    let one: [(&'static str, One); 3] = [
        ("tobit", |bits| bits),
        ("bnot", |bits| !bits),
        ("bswap", u32::swap_bytes),
    ];
    for (name, change) in one {
        library(lua, &table, name, move |_, args| {
            answer(change(bits(name, &args, 0)?))
        })?;
    }
    let many: [(&'static str, Two); 3] = [
        ("band", |a, b| a & b),
        ("bor", |a, b| a | b),
        ("bxor", |a, b| a ^ b),
    ];
    for (name, join) in many {
        library(lua, &table, name, move |_, args| {
            let first = bits(name, &args, 0)?;
            let all = (1..args.len()).try_fold(first, |joined, at| {
                bits(name, &args, at).map(|next| join(joined, next))
            });
            answer(all?)
        })?;
    }
    let shifts: [(&'static str, Two); 5] = [
        ("lshift", |bits, by| bits << by),
        ("rshift", |bits, by| bits >> by),
        ("arshift", |bits, by| (bits as i32 >> by) as u32),
        ("rol", u32::rotate_left),
        ("ror", u32::rotate_right),
    ];
    for (name, shift) in shifts {
        library(lua, &table, name, move |_, args| {
            answer(shift(bits(name, &args, 0)?, bits(name, &args, 1)? & 31))
        })?;
    }
    library(lua, &table, "tohex", |lua, args| {
        let value = bits("tohex", &args, 0)?;
        let digits = if args.len() < 2 {
            8
        } else {
            bits("tohex", &args, 1)? as i32
        };
        let text = if digits < 0 {
            format!("{value:08X}")
        } else {
            format!("{value:08x}")
        };
        let shown = digits.unsigned_abs().min(8) as usize;
        Ok(vec![Value::String(lua.create_string(
            text.get(8 - shown..).unwrap_or_default(),
        )?)])
    })?;
    Ok(table)
}

fn answer(bits: u32) -> Result<Vec<Value>, Failure> {
    Ok(vec![Value::Number(f64::from(bits as i32))])
}

/// Returns the low 32 bits of argument `at`, rounding half to even as LuaBitOp does.
fn bits(name: &str, args: &MultiValue, at: usize) -> Result<u32, Failure> {
    Ok((number(name, args, at)? + 6_755_399_441_055_744.0).to_bits() as u32)
}
