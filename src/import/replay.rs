//! Applies the commands of a replication stream or an AOF.
//!
//! A command is never sent twice. If it cannot be replayed exactly, the keys that it writes are copied again from a live source,
//! or reported as omitted if the source is a file.

use std::collections::HashSet;
use std::io::BufRead;

use bytes::Bytes;
use smallvec::SmallVec;

use super::batch::{OnError, TargetCommand};
use super::copier::{BATCH_BYTES, BATCH_OPS, Copier};
use super::error::{RESHARDED, Result};
use super::expiry::Effect;
use super::footprint::Footprint;
use super::index_definitions::search_verb;
use super::job::now;
use super::logged_modules::{DoubtWhen, ReplayDoubt, follow_writer};
use super::logged_streams::as_client_commands;
use super::ownership::KeyClaim;
use super::snapshot::MEMBER_EXPIRY;
use super::source::Primary;
use super::state::{NEVER, Name, Note, Phase, Table};
use super::values::LONG_VALUE;
use super::wire::{Args, Commands, args, find_option, one_line};
use redynamo_base::num::parse_u64;
use redynamo_rdb as rdb;

/// Redis does not log the window that its settings give a new stream.
const NEW_STREAMS: &str =
    "streams that the changes created detect duplicates by the target's settings";

/// Only Redis before 7 logs a script in place of its effects. It then sorts unordered replies, and repeats its random numbers.
const SCRIPT: &str =
    "a logged script ran again, with other random numbers and another order of sets and hashes";

type NotedKeys = SmallVec<(Name, Note), 1>;

/// Reads the next batch of commands that begin before `end`, each with its end offset.
pub(crate) fn read_batch(
    commands: &mut Commands<impl BufRead>,
    end: u64,
) -> Result<Vec<(Args, u64)>, rdb::RdbError> {
    let (mut batch, end) = (Vec::new(), end.min(commands.offset + BATCH_BYTES as u64));
    while commands.offset < end && batch.len() < BATCH_OPS {
        batch.push((commands.read()?, commands.offset));
    }
    Ok(batch)
}

impl Copier<'_> {
    /// Replays a batch of source commands on the target, and advances the import's checkpoint past them. `primary` is `None` when
    /// importing from a file.
    pub(crate) fn apply(
        &mut self,
        batch: Vec<(Args, u64)>,
        primary: Option<&mut Primary>,
    ) -> Result<()> {
        let Some(&(_, end)) = batch.last() else {
            return Ok(());
        };
        let sent_before = self.at.sent;
        self.at.sent = sent_before.max(end);
        self.save()?;
        self.state.sync()?;
        let mut replay = Replay {
            copier: self,
            primary,
            sent_before,
            offset: 0,
            deleted: HashSet::new(),
        };
        for (command, offset) in batch {
            replay.offset = offset;
            replay.command(command)?;
        }
        let deleted: Vec<Name> = replay.deleted.into_iter().collect();
        self.tick_off(Table::Notes, &deleted)?;
        self.at.applied = end;
        self.save()
    }
}

/// The state for replaying one batch of the source's commands on the target.
struct Replay<'a, 'job, 'source> {
    copier: &'a mut Copier<'job>,
    primary: Option<&'source mut Primary>,
    /// An interrupted earlier run of the import may already have sent the target the commands up to this replication offset.
    sent_before: u64,
    /// The end offset of the current command.
    offset: u64,
    /// Deleted keys. Their entries in the import state are dropped once the target confirms the deletion.
    deleted: HashSet<Name>,
}

impl Replay<'_, '_, '_> {
    fn command(&mut self, command: Args) -> Result<()> {
        let copier = &mut *self.copier;
        match (&command[0][..], &command[1..]) {
            // Skip commands that change no value. Redis replicates `PFCOUNT` only to update its cached estimate, and `PFDEBUG`
            // only to change an encoding.
            (
                b"PING" | b"REPLCONF" | b"MULTI" | b"EXEC" | b"PUBLISH" | b"SPUBLISH" | b"PFCOUNT"
                | b"PFDEBUG",
                _,
            ) => return Ok(()),
            (b"SELECT", [db]) => {
                copier.at.db = parse_u64(db).unwrap_or(u64::MAX);
                return Ok(());
            }
            (b"FLUSHALL", _) => {
                copier.delete_indexes()?;
                copier.delete_imported(None, self.offset)?;
            }
            (b"FLUSHDB", _) => {
                // Redis drops its indexes whichever database is flushed.
                copier.delete_indexes()?;
                if let Some(db) = copier.place_db(copier.at.db) {
                    copier.delete_imported(Some(db), self.offset)?;
                }
            }
            (b"SWAPDB", _) if self.primary.is_some() => copier.at.phase = Phase::Outdated,
            (b"FUNCTION", [subcommand, rest @ ..]) => copier.change_libraries(subcommand, rest)?,
            // Suggestion dictionaries are keys.
            (word, [name, rest @ ..])
                if search_verb(word).is_some_and(|it| !it.starts_with(b"SUG")) =>
            {
                copier.change_indexes(word, name, rest)?
            }
            (b"SCRIPT", [subcommand, ..]) => {
                if subcommand.eq_ignore_ascii_case(b"LOAD") {
                    copier.run_keyless(command)?;
                }
            }
            (b"DEL" | b"UNLINK", keys) => keys.iter().try_for_each(|key| self.delete(key))?,
            (b"MSET" | b"MSETNX", pairs) => self.set_each(pairs, &[])?,
            (b"MSETEX", [count, rest @ ..]) => {
                let words = parse_u64(count)
                    .map_or(0, |count| count.saturating_mul(2).min(rest.len() as u64));
                let (pairs, options) = rest.split_at(words as usize);
                self.set_each(pairs, options)?;
            }
            (b"RESTORE-ASKING", _)
                if self.primary.as_deref().is_some_and(Primary::is_clustered) =>
            {
                return Err(RESHARDED);
            }
            (b"RESTORE" | b"RESTORE-ASKING", [key, ttl, dump, options @ ..]) => {
                self.restore(key, ttl, dump, options)?
            }
            // Copying the key again would not help, because KeyDB's `DUMP` lacks these times.
            (b"PEXPIREMEMBERAT" | b"EXPIREMEMBERAT" | b"EXPIREMEMBER", [key, ..]) => {
                if let Some(name) = copier.place(copier.at.db, key)? {
                    copier.omit(MEMBER_EXPIRY, &name)?;
                }
            }
            (b"XADD" | b"XTRIM", _) => as_client_commands(command)
                .into_iter()
                .try_for_each(|command| self.change(command))?,
            _ => self.change(command)?,
        }
        self.copier.at.changes += 1;
        Ok(())
    }

    fn set_each(&mut self, pairs: &[Bytes], options: &[Bytes]) -> Result<()> {
        pairs
            .chunks(2)
            .try_for_each(|pair| self.change([&args!["SET"], pair, options].concat()))
    }

    fn note(&self, name: &Name) -> Result<Note> {
        Ok(self.copier.state.note(name)?.unwrap_or_default())
    }

    /// Returns whether the current command can be replayed on the target's copy of a key: the copy must reflect all earlier
    /// commands, but not this one.
    fn is_in_step(&self, name: &Name, note: Note) -> Result<bool> {
        let is_due = self.offset > self.sent_before && self.offset > note.copied_at;
        Ok(self.primary.is_none() || (is_due && !self.copier.state.has(Table::Stale, name)?))
    }

    /// Skips the current command for a key. The key is copied again from a live source, or reported as omitted for a file.
    fn give_up(&mut self, name: &Name, reason: &str) -> Result<()> {
        if self.primary.is_none() {
            return self.copier.omit(reason, name);
        }
        if self.note(name)?.copied_at < self.offset {
            self.copier.state.add(Table::Stale, name)?;
        }
        if self.offset <= self.sent_before {
            self.copier.state.add(Table::Suspect, name)?;
        }
        Ok(())
    }

    /// Returns the key's name in the target, for the current command to overwrite. Returns `None` if the key is not imported, or
    /// if its copy does not match the source just before this command and must be copied again.
    fn overwritable(&mut self, key: &Bytes) -> Result<Option<Name>> {
        let Some(name) = self.copier.place(self.copier.at.db, key)? else {
            return Ok(None);
        };
        if self.is_in_step(&name, self.note(&name)?)? {
            return Ok(Some(name));
        }
        self.give_up(&name, "out of step").map(|()| None)
    }

    fn delete(&mut self, key: &Bytes) -> Result<()> {
        if let Some(name) = self.overwritable(key)? {
            self.copier.write_absent(&name, NEVER, 0)?;
            self.deleted.insert(name);
        }
        Ok(())
    }

    fn restore(&mut self, key: &Bytes, ttl: &[u8], dump: &[u8], options: &[Bytes]) -> Result<()> {
        let Some(name) = self.overwritable(key)? else {
            return Ok(());
        };
        let mut expires = parse_u64(ttl).filter(|ttl| *ttl > 0);
        if expires.is_some() && find_option(options, b"ABSTTL").is_none() {
            expires = expires.map(|ttl| ttl.saturating_add(now()));
            if self.primary.is_some() {
                return self.give_up(&name, "relative expiry");
            }
        }
        self.deleted.remove(&name);
        self.copier.write_dump(&name, dump, expires, self.offset)
    }

    /// Handles a command that is unsupported or has no key.
    fn unsupported(&mut self, command: &Args) -> Result<()> {
        let keys = match &mut self.primary {
            Some(primary) => self.copier.job.retry(|| primary.keys_of(command))?,
            None if command[0] == "SWAPDB" || Footprint::of(0, command).is_some() => Vec::new(),
            // Assume that the first argument is the key, as in nearly every command.
            None => command.get(1).cloned().into_iter().collect(),
        };
        let verb = one_line(&command[0]);
        if keys.is_empty() {
            self.copier.state.omit("unsupported command", &verb)?;
        }
        for key in keys {
            if let Some(name) = self.copier.place(self.copier.at.db, &key)? {
                let reason = format!("a change by the unsupported command {verb}");
                self.give_up(&name, &reason)?;
            }
        }
        Ok(())
    }

    fn change(&mut self, mut command: Args) -> Result<()> {
        let expiry = self.copier.normalize_expiry(&mut command);
        let (effect, estimated) = expiry.unwrap_or((Effect::None, false));
        let footprint = Footprint::of(self.copier.at.db, &command);
        let Some(footprint) = footprint.filter(|found| found.written > 0) else {
            return self.unsupported(&command);
        };
        if let Some(kind) = footprint.kind
            && !self.copier.filter().takes_kind(kind)
        {
            // The import filter excludes this command's data type, so it is not replayed. If it overwrites its destination key,
            // delete that key from the target, where it may hold a value of an imported type.
            let overwrites = command[0] == "SET" || footprint.written < footprint.keys.len();
            if overwrites {
                self.delete(&footprint.keys[0].1)?;
            }
            return Ok(());
        }
        let Some(keys) = self.admit(&command, &footprint)? else {
            return Ok(());
        };
        let Some(db) = self.copier.place_db(self.copier.at.db) else {
            return Ok(());
        };
        if let Some(at) = footprint.db_argument {
            command[at] = keys[0].0.db.to_string().into();
        }
        let live = self.primary.is_some();
        // Mark the key as possibly different from the source if replaying cannot reproduce it exactly. Redis 7.0 replicates group
        // reads as `XCLAIM`, without the group's count of entries read.
        let is_from_redis = self.primary.as_ref().is_some_and(|it| !it.is_redynamo);
        let inexact = is_from_redis && (estimated || command[0] == "XCLAIM");
        let before = self.track(&keys, footprint.written, effect, inexact)?;
        let ignores_fields =
            before.deadline == NEVER && matches!(&command[0][..], b"HDEL" | b"HSET" | b"HMSET");
        let is_timeless = !live || ignores_fields || matches!(effect, Effect::Overwrites(_));
        let names: SmallVec<Name, 1> = keys.iter().map(|(name, _)| name.clone()).collect();
        if command[0] == "XIDMPRECORD" {
            let settings = "stream-idmp-duration and stream-idmp-maxsize";
            let state = &self.copier.state;
            state.remark(Table::Doubted, NEW_STREAMS, settings)?;
        } else if command[0].starts_with(b"EVAL") {
            self.copier.doubt(SCRIPT, &names)?;
        }
        let doubt = follow_writer(&mut command, self.copier.writer);
        let op = TargetCommand {
            db,
            keys: names,
            written: footprint.written,
            valid_until: if is_timeless {
                NEVER
            } else {
                before.deadline.min(before.field_deadline)
            },
            on_error: if live {
                OnError::CopyAgain
            } else {
                OnError::Omit
            },
            ..TargetCommand::new(&keys[0].0, command)
        };
        if let Some(doubt) = doubt {
            return self.push_doubted(op, doubt);
        }
        if !footprint.reads_undeclared_keys {
            return self.copier.push(op);
        }
        self.copier.flush()?;
        self.copier.push(op)?;
        self.copier.flush().map(drop)
    }

    /// Sends a command whose result is in doubt. If the doubt applies, its keys are copied again from a live source, or else named
    /// in the summary.
    fn push_doubted(&mut self, op: TargetCommand, doubt: ReplayDoubt) -> Result<()> {
        let ReplayDoubt { reason, when } = doubt;
        let (live, names) = (self.primary.is_some(), op.keys.clone());
        let probe = |read| TargetCommand {
            on_error: if live {
                OnError::CopyAgain
            } else {
                OnError::Doubt(reason)
            },
            ..TargetCommand::new(&names[0], read)
        };
        let ops = match when {
            DoubtWhen::FailsBefore(read) => [probe(read), op],
            DoubtWhen::FailsAfter(read) => [op, probe(read)],
            DoubtWhen::Always if live => {
                return names.iter().try_for_each(|name| self.give_up(name, reason));
            }
            DoubtWhen::Always => {
                self.copier.doubt(reason, &names)?;
                return self.copier.push(op);
            }
        };
        ops.into_iter().try_for_each(|op| self.copier.push(op))
    }

    /// Returns a command's keys with their per-key import state, or `None` if the command cannot be replayed.
    fn admit(&mut self, command: &Args, footprint: &Footprint) -> Result<Option<NotedKeys>> {
        let (live, several) = (self.primary.is_some(), footprint.keys.len() > 1);
        let by_type = !self.copier.filter().kinds.is_empty();
        let longest = self.copier.job.facts.longest_value;
        let too_long = command.iter().any(|word| word.len() as u64 > longest);
        let mut replayable =
            !(too_long || live && (footprint.reads_undeclared_keys || several && by_type));
        let (mut keys, mut written) = (NotedKeys::new(), 0);
        for (nth, (db, key)) in footprint.keys.iter().enumerate() {
            let writes = nth < footprint.written;
            let Some(name) = self.copier.place(*db, key)? else {
                replayable = false;
                continue;
            };
            if self.copier.is_existing(&name)? {
                // The target had this key before the import. Only a command that can create the key may replace it. Others, such
                // as `EXPIRE`, refer to the source's value, which was not imported, and are skipped.
                let creates = writes && (several || footprint.kind.is_some() || live && !by_type);
                if !creates || too_long && !live || self.copier.claim(&name)? == KeyClaim::Denied {
                    replayable = false;
                    continue;
                }
                if live {
                    replayable = false;
                } else {
                    self.copier.delete(&name)?;
                }
            }
            let note = self.note(&name)?;
            replayable &= self.is_in_step(&name, note)?;
            if live && several {
                // Do not replay a multi-key command if this key may differ from the source, since the command could copy the
                // wrong value to another key.
                replayable &= note.inexact_until < self.offset
                    && !self.copier.state.has(Table::Suspect, &name)?;
            }
            written += usize::from(writes);
            keys.push((name, note));
        }
        if replayable {
            return Ok(Some(keys));
        }
        let reason = if too_long {
            LONG_VALUE
        } else {
            "a change that involves a key which is not imported"
        };
        keys[..written]
            .iter()
            .try_for_each(|(name, _)| self.give_up(name, reason))?;
        Ok(None)
    }

    /// Records the expiry times that a replayed command leaves on the keys that it writes, which are the first `written` of
    /// `keys`. Returns the earliest key expiry and field expiry that any of `keys` had before the command.
    fn track(
        &mut self,
        keys: &[(Name, Note)],
        written: usize,
        effect: Effect,
        inexact: bool,
    ) -> Result<Note> {
        // `RENAME` and `COPY` transfer expiry times between keys, so assume the earliest one among the command's keys. If that is
        // too early, the import merely copies the key from the source again.
        let before = keys.iter().fold(keys[0].1, |earliest, (_, note)| Note {
            deadline: earliest.deadline.min(note.deadline),
            field_deadline: earliest.field_deadline.min(note.field_deadline),
            ..earliest
        });
        let mut after = before;
        match effect {
            Effect::None => {}
            Effect::Overwrites(at) => (after.deadline, after.field_deadline) = (at, NEVER),
            Effect::Key(at) => after.deadline = at,
            Effect::Fields(at) => after.field_deadline = before.field_deadline.min(at),
        }
        for (name, _) in &keys[..written] {
            if inexact {
                after.inexact_until = NEVER;
                self.copier.state.add(Table::Inexact, name)?;
            }
            self.deleted.remove(name);
            self.copier.state.set_note(name, after)?;
        }
        Ok(before)
    }
}
