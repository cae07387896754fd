//! Redis function libraries: their shebang line, and the functions that they register when loaded.

use bytes::Bytes;
use mlua::{Table, Value};

use super::program::{Permissions, Program};
use redynamo_base::sha1::sha1_hex;
use redynamo_base::sort::IndirectSort;
use redynamo_resp::inline;

/// A function registered by a library.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Function {
    pub name: Bytes,
    pub description: Option<Bytes>,
    /// The function's flag names, in Redis' order.
    pub flags: Vec<&'static str>,
    pub permissions: Permissions,
}

/// All function flags, in Redis' order.
const FLAGS: [&str; 5] = [
    "no-writes",
    "allow-oom",
    "allow-stale",
    "no-cluster",
    "allow-cross-slot-keys",
];

/// The error for an invalid library name.
const BAD_NAME: &str = "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";

/// Parses a library's shebang line, and returns the library's name and program.
///
/// # Errors
/// Returns Redis' error message if the shebang line is invalid.
pub fn read_library(text: &Bytes) -> Result<(Bytes, Program), String> {
    if !text.starts_with(b"#!") {
        return Err("ERR Missing library metadata".into());
    }
    let end = memchr::memchr(b'\n', text).ok_or("ERR Invalid library metadata")?;
    let words = inline::split(text.get(..end).unwrap_or_default())
        .map_err(|_| "ERR Invalid library metadata")?;
    let (first, options) = words.split_first().ok_or("ERR Invalid library metadata")?;
    let engine = first.strip_prefix(b"#!").unwrap_or_default();
    let mut name = None;
    for option in options {
        let parts = option.split_at_checked(5);
        let Some((_, value)) = parts.filter(|(key, _)| key.eq_ignore_ascii_case(b"name=")) else {
            let option = String::from_utf8_lossy(option);
            return Err(format!("ERR Invalid metadata value given: {option}"));
        };
        if name.replace(Bytes::copy_from_slice(value)).is_some() {
            return Err(
                "ERR Invalid metadata value, name argument was given multiple times".into(),
            );
        }
    }
    let name = name.ok_or("ERR Library name was not given")?;
    if !is_name(&name) {
        return Err(BAD_NAME.into());
    }
    if !engine.eq_ignore_ascii_case(b"lua") {
        let engine = String::from_utf8_lossy(engine);
        return Err(format!("ERR Engine '{engine}' not found"));
    }
    let program = Program {
        sha: sha1_hex(text).into(),
        text: Bytes::copy_from_slice(text),
        code: end,
        permissions: Permissions::declared(),
    };
    Ok((name, program))
}

/// Returns whether `name` is valid for a library or a function.
pub(crate) fn is_name(name: &[u8]) -> bool {
    let is_name_byte = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    !name.is_empty() && name.iter().all(is_name_byte)
}

/// Reads the name, description and flags of each registered function from a Lua table.
pub(super) fn read_functions(registered: &Table) -> mlua::Result<Vec<Function>> {
    let text = |value: Value| match value {
        Value::String(text) => Some(Bytes::copy_from_slice(&text.as_bytes())),
        _ => None,
    };
    let mut functions = Vec::new();
    for entry in registered.sequence_values::<Table>() {
        let entry = entry?;
        let mut permissions = Permissions::declared();
        let mut given = Vec::new();
        let flags: Table = entry.raw_get("flags")?;
        for flag in flags.sequence_values::<mlua::LuaString>() {
            let flag = flag?.as_bytes().to_ascii_lowercase();
            permissions.take(&flag);
            given.push(flag);
        }
        functions.push(Function {
            name: text(entry.raw_get("name")?).unwrap_or_default(),
            description: text(entry.raw_get("description")?),
            flags: FLAGS
                .into_iter()
                .filter(|flag| given.iter().any(|given| given == flag.as_bytes()))
                .collect(),
            permissions,
        });
    }
    functions.sort_indirect_by(|one, other| one.name.cmp(&other.name));
    Ok(functions)
}
