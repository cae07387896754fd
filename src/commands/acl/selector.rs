//! An ACL selector: a set of permitted commands, with the keys, channels and databases that they may access. A call is allowed
//! only if a single selector permits both the command and everything that it accesses.

use std::collections::BTreeSet;

use super::needs::{Needs, READ, WRITE, rights_for_key};
use super::permitted::Permitted;
use super::rule::{RuleError, is_word};
use crate::Call;
use crate::core::denial::{Denial, DenialReason};
use crate::core::spec::{Flags, Handler, Reach};
use redynamo_base::glob;
use redynamo_base::id::Db;
use redynamo_base::num::parse_i64;

/// A pattern for keys or channels.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Pattern {
    text: Vec<u8>,
    rights: u8,
    /// The first eight bytes, at most, of the pattern's literal prefix as an integer; `mask` marks the bytes in use. Most
    /// patterns are `prefix:*`, so one integer comparison rejects a name.
    head: u64,
    mask: u64,
    /// For a pattern of the form `prefix*` without other wildcards, the length of the prefix.
    prefix: Option<usize>,
}

/// Packs the first eight bytes of `name` into a little-endian integer, padded with zeros.
fn head(name: &[u8]) -> u64 {
    match name.first_chunk() {
        Some(first) => u64::from_le_bytes(*first),
        None => name
            .iter()
            .rev()
            .fold(0, |head, byte| head << 8 | u64::from(*byte)),
    }
}

impl Pattern {
    fn new(text: &[u8], rights: u8) -> Pattern {
        let literal = text
            .iter()
            .take_while(|byte| !b"*?[\\".contains(byte))
            .count();
        let mask = head(&[0xff; 8][..literal.min(8)]);
        let prefix = (&text[literal..] == b"*").then_some(literal);
        Pattern {
            text: text.to_vec(),
            rights,
            head: head(text) & mask,
            mask,
            prefix,
        }
    }
}

/// Returns whether any pattern matches `name` and grants `rights`.
#[inline]
fn any_fits(patterns: &[Pattern], name: &[u8], rights: u8) -> bool {
    let head = head(name);
    patterns.iter().any(|pattern| {
        head & pattern.mask == pattern.head
            && pattern.rights & rights == rights
            && match pattern.prefix {
                Some(..=8) => true,
                Some(length) => name.starts_with(&pattern.text[..length]),
                None => glob::matches(&pattern.text, name),
            }
    })
}

/// Patterns in insertion order; `None` matches everything.
type Patterns = Option<Vec<Pattern>>;

/// A set of commands, with the keys, channels and databases that they may touch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Selector {
    pub(crate) commands: Permitted,
    keys: Patterns,
    channels: Patterns,
    /// The permitted databases; `None` permits all.
    databases: Option<BTreeSet<i64>>,
}

impl Selector {
    /// Creates a selector that permits no command. `all_channels` comes from `acl-pubsub-default`.
    pub(crate) fn new(all_channels: bool) -> Selector {
        let channels = (!all_channels).then(Vec::new);
        Selector {
            commands: Permitted::new(false),
            keys: Some(Vec::new()),
            channels,
            databases: None,
        }
    }

    pub(crate) fn everything() -> Selector {
        Selector {
            commands: Permitted::new(true),
            keys: None,
            channels: None,
            databases: None,
        }
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.commands.is_all()
            && self.keys.is_none()
            && self.channels.is_none()
            && self.databases.is_none()
    }

    pub(crate) fn rule_count(&self) -> usize {
        let patterns = self.keys.iter().chain(&self.channels);
        1 + self.commands.rule_count() + patterns.map(Vec::len).sum::<usize>()
    }

    pub(crate) fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        match &rule.to_ascii_lowercase()[..] {
            b"allkeys" | b"~*" => self.keys = None,
            b"resetkeys" => self.keys = Some(Vec::new()),
            b"allchannels" | b"&*" => self.channels = None,
            b"resetchannels" => self.channels = Some(Vec::new()),
            b"alldbs" => self.databases = None,
            b"resetdbs" => self.databases = Some(BTreeSet::new()),
            b"allcommands" => self.commands = Permitted::new(true),
            b"nocommands" => self.commands = Permitted::new(false),
            [b'd', b'b', b'=', list @ ..] => self.databases = Some(databases(list)?),
            [sign @ (b'+' | b'-'), name @ ..] => self.commands.apply(*sign == b'+', name)?,
            [b'&', ..] => add(
                self.channels.as_mut().ok_or(RuleError::AfterAllChannels)?,
                &rule[1..],
                READ | WRITE,
            )?,
            lower @ [b'~' | b'%', ..] => {
                let keys = self.keys.as_mut().ok_or(RuleError::AfterAllKeys)?;
                let tilde = memchr::memchr(b'~', lower).unwrap_or(lower.len());
                let rights = match &lower[..tilde] {
                    b"" | b"%rw" | b"%wr" => READ | WRITE,
                    b"%r" => READ,
                    b"%w" => WRITE,
                    _ => return Err(RuleError::Syntax),
                };
                add(keys, rule.get(tilde + 1..).unwrap_or_default(), rights)?;
            }
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }

    /// Checks a single-key call on a fast path. True means permitted; false means that the full ACL check is needed.
    #[inline]
    pub(crate) fn clearly_permits(&self, call: &Call, needs: &Needs, db: Db) -> bool {
        let keys = self.keys.as_ref();
        let databases = self.databases.as_ref();
        needs.one_key.is_some_and(|(at, rights)| {
            self.commands.has_whole(needs.place)
                && databases.is_none_or(|databases| databases.contains(&db.0.into()))
                && keys.is_none_or(|patterns| any_fits(patterns, call.arg(at), rights))
        })
    }

    /// Checks that the selector permits `call` in `db`.
    pub(crate) fn check(&self, call: &Call, needs: &Needs, db: Db) -> Result<(), Denial> {
        let denied = |reason, at| Denial::new(reason, needs.command, call.args, at);
        // Skip the database check for a prefix such as `DYNAMO.WITH`. The command that it wraps is checked separately.
        let is_prefix = matches!(call.spec.run, Handler::Prefix(_));
        if let Some(databases) = self.databases.as_ref().filter(|_| !is_prefix) {
            check_databases(databases, call, needs.uses_db.then_some(db))
                .map_err(|at| denied(DenialReason::Database, at))?;
        }
        if !self.commands.contains(needs.place, call.args.get(1))
            && !call.spec.flags.has(Flags::NO_AUTH)
        {
            return Err(denied(DenialReason::Command, 0));
        }
        if let Some(patterns) = self.keys.as_ref().filter(|_| needs.has_keys && !is_prefix) {
            check_keys(patterns, call).map_err(|at| denied(DenialReason::Key, at))?;
            let reads_all = |pattern: &Pattern| pattern.text == b"*" && pattern.rights & READ != 0;
            if call.reads_undeclared_keys() && !patterns.iter().any(reads_all) {
                let option = (2..call.args.len()).find(|at| call.arg(at + 1).contains(&b'*'));
                return Err(denied(DenialReason::UnnamedKeys, option.unwrap_or(0)));
            }
        }
        let (mut named, are_patterns) = match call.spec.reach {
            Reach::Channel => (1..2, false),
            Reach::Channels => (1..call.args.len(), false),
            Reach::ChannelPatterns => (1..call.args.len(), true),
            _ => return Ok(()),
        };
        let refused = named.find(|at| !self.has_channel(call.arg(*at), are_patterns));
        refused.map_or(Ok(()), |at| Err(denied(DenialReason::Channel, at)))
    }

    /// Returns whether a channel is permitted. A subscription pattern must equal one of the selector's patterns exactly.
    pub(crate) fn has_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        match &self.channels {
            None => true,
            Some(patterns) if is_pattern => patterns.iter().any(|pattern| pattern.text == name),
            Some(patterns) => any_fits(patterns, name, 0),
        }
    }

    pub(crate) fn has_key(&self, db: Db, key: &[u8], rights: u8) -> bool {
        let (databases, keys) = (self.databases.as_ref(), self.keys.as_ref());
        databases.is_none_or(|it| it.contains(&db.0.into()))
            && keys.is_none_or(|it| any_fits(it, key, rights))
    }

    /// Returns whether the selector grants `rights` to every key that starts with `prefix`.
    pub(crate) fn has_keys_under(&self, db: Db, prefix: &[u8], rights: u8) -> bool {
        // Only a final star that is neither escaped nor in a class matches whatever follows.
        let covers = |it: &Pattern| {
            let is_open =
                it.text.ends_with(b"*") && !it.text.ends_with(b"\\*") && !it.text.contains(&b'[');
            it.rights & rights == rights
                && is_open
                && (it.text == b"*" || glob::matches(&it.text, prefix))
        };
        self.databases
            .as_ref()
            .is_none_or(|it| it.contains(&db.0.into()))
            && self.keys.as_ref().is_none_or(|it| it.iter().any(covers))
    }

    pub(crate) fn key_words(&self) -> Vec<Vec<u8>> {
        let Some(patterns) = &self.keys else {
            return vec![b"~*".to_vec()];
        };
        let word = |pattern: &Pattern| {
            let front: &[u8] = match pattern.rights {
                READ => b"%R~",
                WRITE => b"%W~",
                // Write `%RW~*` instead of `~*`, because the ACL parser rejects further patterns after `~*`.
                _ if pattern.text == b"*" && patterns.len() > 1 => b"%RW~",
                _ => b"~",
            };
            [front, &pattern.text].concat()
        };
        patterns.iter().map(word).collect()
    }

    pub(crate) fn channel_words(&self) -> Vec<Vec<u8>> {
        let Some(patterns) = &self.channels else {
            return vec![b"&*".to_vec()];
        };
        let word = |pattern: &Pattern| [b"&", &pattern.text[..]].concat();
        patterns.iter().map(word).collect()
    }

    /// Formats the ACL rule that restricts databases (`db=...` or `resetdbs`). Returns `None` if all are permitted, so that
    /// Redis, which has no such rule, can read the saved ACL file.
    pub(crate) fn database_word(&self) -> Option<Vec<u8>> {
        let databases = self.databases.as_ref()?;
        let numbers: Vec<String> = databases.iter().map(i64::to_string).collect();
        Some(if numbers.is_empty() {
            b"resetdbs".to_vec()
        } else {
            format!("db={}", numbers.join(",")).into_bytes()
        })
    }

    /// Returns the selector's rules, separated by spaces.
    pub(crate) fn text(&self) -> Vec<u8> {
        let mut words = self.key_words();
        words.extend(self.channels.as_ref().map(|_| b"resetchannels".to_vec()));
        words.extend(self.channel_words());
        words.extend(self.database_word());
        words.extend(self.commands.words());
        words.join(&b' ')
    }

    /// Returns a selector that permits at most what both permit. Patterns are compared literally, so the result may be stricter
    /// than the true intersection.
    pub(crate) fn intersection(&self, other: &Selector) -> Selector {
        let patterns = |mine: &Vec<Pattern>, theirs: &Vec<Pattern>| {
            let common = |pattern: &Pattern| {
                let same = theirs.iter().find(|their| their.text == pattern.text)?;
                let rights = pattern.rights & same.rights;
                (rights != 0).then(|| Pattern::new(&pattern.text, rights))
            };
            mine.iter().filter_map(common).collect()
        };
        Selector {
            commands: self.commands.intersection(&other.commands),
            keys: narrower(&self.keys, &other.keys, patterns),
            channels: narrower(&self.channels, &other.channels, patterns),
            databases: narrower(&self.databases, &other.databases, |a, b| a & b),
        }
    }
}

/// Intersects two sets, where `None` is the universal set.
pub(super) fn narrower<T: Clone>(
    one: &Option<T>,
    other: &Option<T>,
    common: impl Fn(&T, &T) -> T,
) -> Option<T> {
    match (one, other) {
        (Some(one), Some(other)) => Some(common(one, other)),
        (only, None) | (None, only) => only.clone(),
    }
}

fn add(patterns: &mut Vec<Pattern>, text: &[u8], rights: u8) -> Result<(), RuleError> {
    if !is_word(text) {
        return Err(RuleError::Syntax);
    }
    match patterns.iter_mut().find(|known| known.text == text) {
        Some(known) => known.rights |= rights,
        None => patterns.push(Pattern::new(text, rights)),
    }
    Ok(())
}

fn databases(list: &[u8]) -> Result<BTreeSet<i64>, RuleError> {
    let number = |text| match parse_i64(text) {
        Some(number) if (0..=i64::from(i32::MAX)).contains(&number) => Ok(number),
        Some(_) => Err(RuleError::Database),
        None => Err(RuleError::Syntax),
    };
    list.split(|byte| *byte == b',').map(number).collect()
}

/// Checks a call's keys against ACL patterns. The error is the argument position of the first denied key.
fn check_keys(patterns: &[Pattern], call: &Call) -> Result<(), usize> {
    let mut keys = call.spec.keys.each_position(call.args).enumerate();
    keys.find(|(nth, at)| !any_fits(patterns, call.arg(*at), rights_for_key(call, *nth)))
        .map_or(Ok(()), |(_, at)| Err(at))
}

/// Checks access to databases. The error is the position of the argument that names the denied database, or 0 if the database is
/// implicit.
fn check_databases(
    permitted: &BTreeSet<i64>,
    call: &Call,
    current: Option<Db>,
) -> Result<(), usize> {
    // Non-numeric arguments are left for the command to reject.
    let refused = |at: &usize| parse_i64(call.arg(*at)).is_some_and(|db| !permitted.contains(&db));
    let at = match call.spec.reach {
        _ if current.is_some_and(|db| !permitted.contains(&db.0.into())) => Some(0),
        Reach::AllDatabases => Some(0),
        Reach::DatabasesFrom(first) => (first..call.args.len()).find(refused),
        _ => None,
    };
    at.map_or(Ok(()), Err)
}
