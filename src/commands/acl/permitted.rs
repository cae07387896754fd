//! The set of commands that an ACL selector permits, and the rules that define the set.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::categories::{CATEGORIES, categories};
use super::needs::Needs;
use super::rule::{RuleError, is_word};
use crate::{Spec, by_full_name, everything};

/// Commands and categories of Redis, Valkey and their packaged modules that do not exist here. Rules may name them, so that an
/// existing `users.acl` loads. A final `*` stands for the rest of a command's name.
const FOREIGN: &str = include_str!("foreign.txt");

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Permitted {
    /// Whether the rules begin with `+@all`.
    from_all: bool,
    /// The rules after the initial `+@all` or `-@all`, each as (permits, lower-case name).
    rules: Vec<(bool, Vec<u8>)>,
    /// Whether each command is permitted, indexed by its place in the command table.
    whole: Vec<bool>,
    /// Commands that are permitted with one first argument only, as by `+select|0`.
    first_arguments: BTreeSet<(usize, Vec<u8>)>,
}

impl Permitted {
    /// Creates a set of all commands, or an empty set.
    pub(crate) fn new(all: bool) -> Permitted {
        Permitted {
            from_all: all,
            rules: Vec::new(),
            whole: everything().map(|_| all).collect(),
            first_arguments: BTreeSet::new(),
        }
    }

    pub(crate) fn is_all(&self) -> bool {
        self.from_all && self.rules.iter().all(|(permits, _)| *permits)
    }

    pub(crate) fn rule_count(&self) -> usize {
        self.rules.len()
    }

    pub(crate) fn contains(&self, place: usize, first: Option<&Bytes>) -> bool {
        self.has_whole(place)
            || first.is_some_and(|first| {
                self.first_arguments
                    .iter()
                    .any(|(of, word)| *of == place && word.eq_ignore_ascii_case(first))
            })
    }

    #[inline]
    pub(crate) fn has_whole(&self, place: usize) -> bool {
        self.whole.get(place) == Some(&true)
    }

    /// Applies `+name` or `-name`.
    pub(crate) fn apply(&mut self, permits: bool, name: &[u8]) -> Result<(), RuleError> {
        let name = name.to_ascii_lowercase();
        if name == b"@all" {
            *self = Permitted::new(permits);
            return Ok(());
        }
        if let Some(category) = name.strip_prefix(b"@").filter(|_| !is_foreign(&name)) {
            let category = CATEGORIES
                .iter()
                .find(|known| known.as_bytes() == category)
                .ok_or(RuleError::Unknown)?;
            for spec in nameable().filter(|spec| categories(spec).contains(category)) {
                self.set(spec, permits);
            }
        } else if let Some(spec) = named(&name) {
            self.set(spec, permits);
        } else if !is_foreign(&name) {
            self.add_first_argument(permits, &name)?;
        }
        self.note(permits, name);
        Ok(())
    }

    /// Records a rule, and drops the earlier rules that it fully overrides.
    pub(crate) fn note(&mut self, permits: bool, name: Vec<u8>) {
        self.rules.retain(|(_, earlier)| {
            !matches!(earlier.strip_prefix(&name[..]), Some([] | [b'|', ..]))
        });
        self.rules.push((permits, name));
    }

    fn add_first_argument(&mut self, permits: bool, name: &[u8]) -> Result<(), RuleError> {
        let bar = memchr::memrchr(b'|', name);
        let bar = bar.filter(|_| permits).ok_or(RuleError::Unknown)?;
        let spec = named(&name[..bar]).ok_or(RuleError::Unknown)?;
        let first = &name[bar + 1..];
        if !spec.container.is_empty() {
            return Err(RuleError::FirstArgument);
        }
        if first.is_empty() || !is_word(first) {
            return Err(RuleError::Syntax);
        }
        let needs = Needs::of(spec)
            .filter(|_| spec.children.is_empty() || spec.internal)
            .ok_or(RuleError::Unknown)?;
        self.first_arguments.insert((needs.place, first.to_vec()));
        Ok(())
    }

    fn set(&mut self, spec: &Spec, permits: bool) {
        for needs in std::iter::once(spec)
            .chain(spec.children)
            .filter_map(Needs::of)
        {
            if let Some(whole) = self.whole.get_mut(needs.place) {
                *whole = permits;
            }
            self.first_arguments
                .retain(|(place, _)| *place != needs.place);
        }
    }

    /// Returns the ACL rules that define this set.
    pub(crate) fn words(&self) -> Vec<Vec<u8>> {
        let word = |permits: bool, name: &[u8]| [if permits { b"+" } else { b"-" }, name].concat();
        let mut words = vec![word(self.from_all, b"@all")];
        for (permits, name) in &self.rules {
            words.push(word(*permits, name));
        }
        words
    }

    pub(crate) fn intersection(&self, other: &Permitted) -> Permitted {
        // If only one set is based on `+@all`, start from the other. Otherwise the intersection would permit commands added in
        // future versions, which only one set permits.
        let mut both = if self.from_all && !other.from_all {
            other.clone()
        } else {
            self.clone()
        };
        // The loop visits each command before its subcommands, so a subcommand's rule overrides that of its parent.
        for needs in nameable().filter_map(Needs::of) {
            let (place, name) = (needs.place, needs.command.full_name().into_bytes());
            let whole = self.has_whole(place) && other.has_whole(place);
            let has = |set: &Permitted, first| {
                set.has_whole(place) || set.first_arguments.contains(first)
            };
            let firsts = || {
                self.first_arguments
                    .union(&other.first_arguments)
                    .filter(|(of, _)| *of == place)
            };
            if both.has_whole(place) != whole || firsts().next().is_some() {
                both.set(needs.command, whole);
                both.note(whole, name.clone());
            }
            for first in firsts().filter(|first| !whole && has(self, *first) && has(other, *first))
            {
                both.first_arguments.insert(first.clone());
                both.note(true, [&name[..], b"|", &first.1].concat());
            }
        }
        both
    }
}

/// Returns every command once, without aliases.
fn nameable() -> impl Iterator<Item = &'static Spec> {
    everything()
        .filter(|spec| Needs::of(spec).is_some_and(|needs| std::ptr::eq(needs.command, *spec)))
}

/// Looks up the command that a rule names. As in Redis, `sleep` in `debug|sleep` is a first argument, not a subcommand.
fn named(name: &[u8]) -> Option<&'static Spec> {
    let spec = by_full_name(name)?;
    Some(Needs::of(spec)?.command).filter(|command| command.name != spec.container)
}

pub(super) fn is_foreign(name: &[u8]) -> bool {
    let is_name_byte = |byte: &u8| matches!(byte, b'a'..=b'z' | b'_' | b'|');
    let is_name = |rest: &[u8]| !rest.is_empty() && rest.iter().all(is_name_byte);
    FOREIGN
        .split_whitespace()
        .any(|foreign| match foreign.strip_suffix('*') {
            Some(prefix) => name.strip_prefix(prefix.as_bytes()).is_some_and(is_name),
            None => foreign.as_bytes() == name,
        })
}
