//! The permissions that each command requires, computed once from its declaration.

use std::sync::LazyLock;

use bytes::Bytes;

use super::categories::categories;
use crate::core::spec::{Flags, Group, Keys, Reach};
use crate::{Call, Spec, by_full_name, everything, find, place};

/// The right to read a key.
pub const READ: u8 = 1;
/// The right to write a key.
pub const WRITE: u8 = 2;

/// The permissions that one command requires.
pub(crate) struct Needs {
    /// The canonical command for ACL rules: `DYNAMO.GET` maps to `DYNAMO GET`, and subcommands of `DEBUG` map to `DEBUG`.
    pub(crate) command: &'static Spec,
    /// The index of `command` in the command table.
    pub(crate) place: usize,
    /// Whether the command uses the connection's database.
    pub(crate) uses_db: bool,
    /// Whether the command has keys. Shard channels take key positions, but do not count as keys.
    pub(crate) has_keys: bool,
    /// For a single-key command: the key's argument position, and the `READ`/`WRITE` rights that cover all its options.
    pub(crate) one_key: Option<(usize, u8)>,
}

impl Needs {
    /// The rights that a command needs; `None` for an internal command that only nodes send.
    #[inline]
    pub(crate) fn of(spec: &Spec) -> Option<&'static Needs> {
        static ALL: LazyLock<Vec<Needs>> =
            LazyLock::new(|| everything().enumerate().map(Needs::new).collect());
        ALL.get(place(spec)?)
    }

    fn new((own, spec): (usize, &'static Spec)) -> Needs {
        let undotted = by_full_name(spec.full_name().replace('.', "|").as_bytes());
        let command = find(spec.container.as_bytes())
            .filter(|parent| parent.internal)
            .or(undotted)
            .unwrap_or(spec);
        let first = access_words(spec, 0);
        let has_keys = !matches!(spec.keys, Keys::None) && !first.contains(&"not_key");
        let is_data = categories(spec)
            .iter()
            .any(|name| ["keyspace", "read", "write"].contains(name));
        Needs {
            command,
            place: place(command).unwrap_or(own),
            uses_db: has_keys || (is_data && spec.group != Group::Scripting),
            has_keys,
            one_key: match spec.keys {
                Keys::Range {
                    first: at, last, ..
                } if last == at.cast_signed()
                    && spec.reach == Reach::None
                    && spec.reads_undeclared_keys.is_none() =>
                {
                    Some((at, rights(first)))
                }
                _ => None,
            },
        }
    }
}

/// The rights that a call needs for the `nth` of its keys.
pub(crate) fn rights_for_key(call: &Call, nth: usize) -> u8 {
    rights(access_words_of_call(call.spec, call.args, nth))
}

/// Converts key specification flags to the ACL rights `READ` and `WRITE`. Commands such as `EXISTS` need neither; their key only
/// has to match one of the user's key patterns.
fn rights(words: &[&str]) -> u8 {
    words.iter().fold(0, |rights, word| match *word {
        "access" => rights | READ,
        "insert" | "update" | "delete" => rights | WRITE,
        _ => rights,
    })
}

/// Returns the key specification flags for a command's key number `at`.
pub(crate) fn access_words(spec: &Spec, at: usize) -> &'static [&'static str] {
    match spec.access {
        [] if spec.flags.has(Flags::WRITE) => &["RW", "access", "update"],
        [] => &["RO", "access"],
        [all] => all,
        each => each.get(at).or(each.last()).copied().unwrap_or_default(),
    }
}

/// Returns the key specification flags (`RW`, `access` ...) for key number `at`, given the call's options.
pub(crate) fn access_words_of_call(
    spec: &Spec,
    args: &[Bytes],
    at: usize,
) -> &'static [&'static str] {
    match spec.access_of_call {
        Some(access) => access(args),
        None => access_words(spec, at),
    }
}
