//! The table of all commands, and lookups in it. The command modules do not import this module.

mod dynamo;
mod index;
mod prefix;

use bytes::Bytes;

pub use self::index::place;
pub use self::prefix::Prefixed;
pub use self::prefix::inner_at;
use super::core::errors::{CommandError, miscounted, unknown_command, unknown_subcommand};
use super::core::spec::{Handler, Spec};
use super::{
    bitmap, bloom, generic, geo, hash, hyperloglog, json, list, node, scripting, search, set,
    stream, string, transactions, zset,
};

/// All commands, by family. This must be a `static`: statistics identify a declaration by its address, and a `const` may have a
/// different address at each use.
#[rustfmt::skip]
pub static FAMILIES: &[&[Spec]] = &[
    string::TABLE,
    hash::TABLE,
    hash::LATER,
    set::TABLE,
    list::TABLE,
    zset::TABLE,
    geo::TABLE,
    stream::TABLE,
    bitmap::TABLE,
    hyperloglog::TABLE,
    json::TABLE,
    bloom::TABLE,
    search::TABLE,
    generic::TABLE,
    node::connection::TABLE,
    node::pubsub::TABLE,
    transactions::TABLE,
    scripting::TABLE,
    node::server::TABLE,
    node::cluster::TABLE,
    dynamo::TABLE,
    dynamo::DOTTED,
];

/// Returns all top-level commands, without subcommands.
pub fn all() -> impl Iterator<Item = &'static Spec> + Clone {
    FAMILIES.iter().flat_map(|family| family.iter())
}

/// Looks up a command by name, ignoring case.
pub fn find(name: &[u8]) -> Option<&'static Spec> {
    index::commands().find(name)
}

/// Looks up a subcommand by name, ignoring case.
fn find_sub(container: &Spec, name: &[u8]) -> Option<&'static Spec> {
    container
        .children
        .iter()
        .find(|child| child.name.as_bytes().eq_ignore_ascii_case(name))
}

/// Looks up the command or subcommand in `args`, and checks the argument count.
///
/// # Errors
/// Returns Redis' error for an unknown command or subcommand, or a wrong argument count.
#[inline]
pub fn resolve(args: &[Bytes]) -> Result<&'static Spec, CommandError> {
    let spec = lookup(args)?;
    if spec.allows(args.len()) {
        Ok(spec)
    } else {
        Err(miscounted(spec, args))
    }
}

/// Looks up the command or subcommand in `args`, without checking the argument count.
pub fn lookup(args: &[Bytes]) -> Result<&'static Spec, CommandError> {
    let spec = args
        .first()
        .and_then(|name| find(name))
        .ok_or_else(|| unknown_command(args))?;
    match args.get(1) {
        Some(sub) if !spec.children.is_empty() => {
            find_sub(spec, sub).ok_or_else(|| unknown_subcommand(spec.name, sub))
        }
        _ => Ok(spec),
    }
}

/// Looks up a full name such as `get` or `client|list`, ignoring case.
pub fn by_full_name(name: &[u8]) -> Option<&'static Spec> {
    let mut parts = name.split(|&byte| byte == b'|');
    let spec = find(parts.next()?)?;
    match (parts.next(), parts.next()) {
        (None, _) => Some(spec),
        (Some(sub), None) => find_sub(spec, sub),
        _ => None,
    }
}

/// Every command and every subcommand.
pub fn everything() -> impl Iterator<Item = &'static Spec> + Clone {
    all().flat_map(|spec| std::iter::once(spec).chain(spec.children))
}

const _: () = {
    let mut families = FAMILIES;
    while let [family, rest @ ..] = families {
        assert_complete(family);
        families = rest;
    }
};

/// Fails compilation if a declaration omits a property that has no safe default.
const fn assert_complete(mut rows: &[Spec]) {
    while let [spec, rest @ ..] = rows {
        if matches!(spec.run, Handler::Write(_)) {
            assert!(spec.events.is_some(), "a write must declare .events(…)");
        }
        if matches!(spec.run, Handler::Write(_)) || matches!(spec.in_draft, Some(Handler::Write(_)))
        {
            assert!(spec.kind.is_some(), "a write must declare .kind(…)");
        }
        assert_complete(spec.children);
        rows = rest;
    }
}
