//! Checks the arguments of library functions, with the error texts of Lua's C libraries. Positions count from 0.

use mlua::{Lua, LuaString, MultiValue};

use super::{Failure, values};

/// Returns the error for an argument of the function `name` that is missing or not of the type `what`.
pub(super) fn expected(name: &str, args: &MultiValue, at: usize, what: &str) -> Failure {
    let (place, got) = (at + 1, args.get(at).map_or("no value", values::type_name));
    format!("bad argument #{place} to '{name}' ({what} expected, got {got})").into()
}

pub(super) fn string(
    lua: &Lua,
    name: &str,
    args: &MultiValue,
    at: usize,
) -> Result<LuaString, Failure> {
    let text = lua.coerce_string(args.get(at).cloned().unwrap_or_default())?;
    text.ok_or_else(|| expected(name, args, at, "string"))
}

pub(super) fn number(name: &str, args: &MultiValue, at: usize) -> Result<f64, Failure> {
    let number = args.get(at).and_then(values::number);
    number.ok_or_else(|| expected(name, args, at, "number"))
}

/// Reads an optional number, and truncates it.
pub(super) fn whole(name: &str, args: &MultiValue, at: usize) -> Result<Option<i64>, Failure> {
    let given = args.get(at).filter(|value| !value.is_nil());
    given
        .map(|_| Ok(number(name, args, at)? as i64))
        .transpose()
}
