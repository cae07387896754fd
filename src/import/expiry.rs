//! Expiry in replayed commands.
//!
//! A Redis replica expires keys only when its primary does. The target instead expires keys by its own clock, so a key that a
//! command found on the source may be gone when the command is replayed. With a live source, that key is copied again. With an
//! AOF, expiry times are postponed by a constant during the replay and restored afterwards.

use bytes::Bytes;

use super::copier::{BATCH_OPS, Copier};
use super::error::Result;
use super::job::now;
use super::state::{NEVER, Name, Table};
use super::wire::{Args, args, find_option};
use redynamo_base::kind::Kind;
use redynamo_base::num::parse_i64;
use redynamo_resp::Reply;
use redynamo_resp::parts::{int, items, text};

/// Added to expiry times during an AOF replay, so that no key expires before the replay ends. It is about 1,100 years in ms,
/// which keeps the result below the limit of 2^46 for a hash field's expiry.
const POSTPONED_BY: u64 = 1 << 45;
/// Expiry times after this one (in the year 2109) cannot be reached during a replay, and are left unchanged.
const FAR: u64 = 1 << 42;

/// How a command changes the expiry of its key or hash fields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    None,
    /// The command overwrites the key's value, and sets its expiry to this time.
    Overwrites(u64),
    Key(u64),
    Fields(u64),
}

/// Converts an expiry such as `EX 10` to Unix milliseconds. Also returns whether it was relative.
fn absolute(unit: &[u8], amount: &[u8]) -> Option<(u64, bool)> {
    let (factor, relative) = match &unit.to_ascii_uppercase()[..] {
        b"EX" | b"SETEX" | b"EXPIRE" | b"HEXPIRE" => (1000, true),
        b"PX" | b"PSETEX" | b"PEXPIRE" | b"HPEXPIRE" => (1, true),
        b"EXAT" | b"EXPIREAT" | b"HEXPIREAT" => (1000, false),
        b"PXAT" | b"PEXPIREAT" | b"HPEXPIREAT" => (1, false),
        _ => return None,
    };
    let base = if relative { now() } else { 0 };
    let at = base.saturating_add_signed(parse_i64(amount)?.saturating_mul(factor));
    Some((at, relative))
}

/// Converts the first expiry among a command's options with [`absolute`].
fn find_expiry(options: &[impl AsRef<[u8]>]) -> Option<(u64, bool)> {
    let mut pairs = options.windows(2);
    pairs.find_map(|pair| absolute(pair[0].as_ref(), pair[1].as_ref()))
}

/// Returns the options of `SET` without conditions such as `IFEQ`, whose operand could be mistaken for an option.
fn without_comparison(options: &[Bytes]) -> Vec<&Bytes> {
    let (mut kept, mut words) = (Vec::new(), options.iter());
    while let Some(word) = words.next() {
        if matches!(word[..], [b'I' | b'i', b'F' | b'f', ..]) {
            words.next();
        } else {
            kept.push(word);
        }
    }
    kept
}

/// Splits the arguments after the key of a hash command into its options and `FIELDS count ...`, where each field has
/// `width` words. Redis 8 accepts options on both sides of the fields, and logs them where they were.
fn split_fields(words: &[Bytes], width: usize) -> Option<(Args, &[Bytes])> {
    let (before, rest) = words.split_at(find_option(words, b"FIELDS")?);
    let count = usize::try_from(parse_i64(rest.get(1)?)?).ok()?;
    let (fields, after) = rest.split_at_checked(count.checked_mul(width)?.checked_add(2)?)?;
    Some(([before, after].concat(), fields))
}

/// During an AOF replay, expiry times are moved far into the future. If `reply` holds such a time, returns the original one.
fn put_back(reply: &Reply) -> Option<String> {
    let at = u64::try_from(int(reply)?).ok()?.checked_sub(POSTPONED_BY)?;
    (at < FAR).then(|| at.to_string())
}

impl Copier<'_> {
    /// Formats an expiry time for the target. During an AOF replay, the time is moved far into the future, so that the key does
    /// not expire before later commands use it.
    pub(crate) fn deadline(&self, at: u64) -> Bytes {
        let at = if self.postpones && at < FAR {
            at + POSTPONED_BY
        } else {
            at.max(1)
        };
        at.to_string().into()
    }

    /// Rewrites a command's expiry as Unix milliseconds. Drops conditions such as `NX`, since the source logs a command only if
    /// they were met. Returns the command's effect on expiry, and whether the time is an estimate because it was given as a
    /// relative TTL.
    pub(crate) fn normalize_expiry(&self, command: &mut Args) -> Option<(Effect, bool)> {
        let (rewritten, effect, relative) = match (&command[0][..], &command[1..]) {
            (b"PERSIST", _) => return Some((Effect::Key(NEVER), false)),
            (b"SET", [key, value, options @ ..]) => {
                let set = args!["SET", key.clone(), value.clone()];
                let options = without_comparison(options);
                if let Some((at, relative)) = find_expiry(&options) {
                    let set = [set, args!["PXAT", self.deadline(at)]].concat();
                    (set, Effect::Overwrites(at), relative)
                } else if find_option(&options, b"KEEPTTL").is_some() {
                    ([set, args!["KEEPTTL"]].concat(), Effect::None, false)
                } else {
                    (set, Effect::Overwrites(NEVER), false)
                }
            }
            (unit @ (b"SETEX" | b"PSETEX"), [key, amount, value]) => {
                let (at, relative) = absolute(unit, amount)?;
                let set = args!["SET", key.clone(), value.clone(), "PXAT", self.deadline(at)];
                (set, Effect::Overwrites(at), relative)
            }
            (unit @ (b"EXPIRE" | b"PEXPIRE" | b"EXPIREAT" | b"PEXPIREAT"), [key, amount, ..]) => {
                let (at, relative) = absolute(unit, amount)?;
                let expire = args!["PEXPIREAT", key.clone(), self.deadline(at)];
                (expire, Effect::Key(at), relative)
            }
            (
                unit @ (b"HEXPIRE" | b"HPEXPIRE" | b"HEXPIREAT" | b"HPEXPIREAT"),
                [key, amount, rest @ ..],
            ) => {
                let (at, _) = absolute(unit, amount)?;
                let (condition, fields) = split_fields(rest, 1)?;
                let start = args!["HPEXPIREAT", key.clone(), self.deadline(at)];
                let expire = [&start, &condition, fields].concat();
                (expire, Effect::Fields(at), false)
            }
            (b"HSETEX", [key, rest @ ..]) => {
                let (mut options, fields) = split_fields(rest, 2)?;
                let expiry = find_expiry(&options);
                options.retain(|option| option.eq_ignore_ascii_case(b"KEEPTTL"));
                if let Some((at, _)) = expiry {
                    options = args!["PXAT", self.deadline(at)];
                }
                let set = [&args!["HSETEX", key.clone()], &options, fields].concat();
                let effect = expiry.map_or(Effect::None, |(at, _)| Effect::Fields(at));
                (set, effect, false)
            }
            _ => return None,
        };
        *command = rewritten;
        Some((effect, relative))
    }

    /// Restores the expiry times that were postponed during an AOF replay. Idempotent.
    pub(crate) fn put_deadlines_back(&mut self) -> Result<()> {
        for page in self.state.pages(Table::Notes, BATCH_OPS) {
            let mut expiring = Vec::new();
            for name in page? {
                let note = self.state.note(&name)?.unwrap_or_default();
                if note.field_deadline != NEVER {
                    self.put_field_deadlines_back(&name)?;
                }
                if note.deadline != NEVER {
                    expiring.push(name);
                }
            }
            for names in expiring.chunk_by(|one, next| one.db == next.db) {
                let (target, db) = (self.target()?, names[0].db);
                let asked: Vec<_> = names
                    .iter()
                    .map(|name| args!["PEXPIRETIME", name.key.clone()])
                    .collect();
                let pairs = names.iter().zip(target.ask_all(db, &asked)?);
                let set = pairs.filter_map(|(name, at)| {
                    Some(args!["PEXPIREAT", name.key.clone(), put_back(&at)?])
                });
                target.ask_all(db, &set.collect::<Vec<_>>())?;
            }
            self.job.check_abort()?;
        }
        Ok(())
    }

    fn put_field_deadlines_back(&mut self, name: &Name) -> Result<()> {
        let (target, key) = (self.target()?, || name.key.clone());
        if text(&target.ask(name.db, args!["TYPE", key()])?) != Kind::Hash.name() {
            return Ok(());
        }
        target.scan(name.db, &args!["HSCAN", key()], |target, page| {
            let fields = page.iter().step_by(2).cloned();
            let asked: Vec<_> = fields
                .clone()
                .map(|field| args!["HPEXPIRETIME", key(), "FIELDS", "1", field])
                .collect();
            let pairs = fields.zip(target.ask_all(name.db, &asked)?);
            let set = pairs.filter_map(|(field, at)| {
                let at = put_back(items(&at).first()?)?;
                Some(args!["HPEXPIREAT", key(), at, "FIELDS", "1", field])
            });
            target.ask_all(name.db, &set.collect::<Vec<_>>()).map(drop)
        })
    }
}
