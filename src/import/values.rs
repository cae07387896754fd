//! Writes a whole value using ordinary commands of bounded size. The write replaces the key, so it is idempotent.

use std::fs::{self, File};
use std::io::Write;
use std::iter::Peekable;

use bytes::Bytes;

use super::batch::TargetCommand;
use super::copier::Copier;
use super::error::{ImportError, Result};
use super::ownership::KeyClaim;
use super::state::{NEVER, Name, Note};
use super::wire::{Args, args};
use redynamo_base::id::Db;
use redynamo_base::kind::Kind;
use redynamo_base::limits::{MAX_ROW_KEY_BYTES, MAX_SCORED_MEMBER_BYTES};
use redynamo_base::num::format_f64;
use redynamo_model::RowKey;
use redynamo_rdb::{self as rdb, DumpPayload, Item, StreamId, Type};

/// The argument count and byte size at which a collection is split into another command.
const CHUNK_ARGS: usize = 1024;
const CHUNK_BYTES: usize = 256 << 10;

/// The bytes in an element's row key besides the key prefix and element name: a tag, and a hash or score.
const ELEMENT_OVERHEAD: usize = 9;

pub(crate) const LONG_VALUE: &str = "value longer than the target's proto-max-bulk-len";
const LONG_NAME: &str = "a field or member longer than 64 KB with its key (4 MB in a sorted set); the rest of the collection was copied";

/// A source value whose items are read incrementally.
pub(crate) struct IncomingValue<'a> {
    pub(crate) kind: Type,
    pub(crate) expires: Option<u64>,
    /// The sorted ids of the stream entries that a consumer group or idempotent producer still refers to.
    pub(crate) pending: Vec<StreamId>,
    pub(crate) items: &'a mut dyn FnMut() -> Result<Option<Item>>,
}

/// Consumes a value, and returns the sorted stream ids that are pending in a consumer group or recorded for an idempotent
/// producer.
pub(crate) fn pending_ids(
    mut next: impl FnMut() -> Result<Option<Item>, rdb::RdbError>,
) -> Result<Vec<StreamId>, rdb::RdbError> {
    let mut ids = Vec::new();
    while let Some(item) = next()? {
        if let Item::Pending { id, .. } | Item::Message { id, .. } = item {
            ids.push(id);
        }
    }
    ids.sort_unstable();
    ids.dedup();
    Ok(ids)
}

impl Copier<'_> {
    /// Writes a key's value as of replication offset `copied_at` (0 for the snapshot). Returns whether it was written.
    pub(crate) fn write_value(
        &mut self,
        name: &Name,
        value: IncomingValue,
        copied_at: u64,
    ) -> Result<bool> {
        let deadline = value.expires.unwrap_or(NEVER);
        let field_deadline = match value.kind {
            Type::Foreign(kind) => self
                .omit(&format!("type {kind} is not supported"), name)
                .map(|()| None)?,
            Type::Known(kind) if !self.filter().takes_kind(kind) => None,
            Type::Known(Kind::Text) => self.write_string(name, value)?.then_some(NEVER),
            Type::Known(kind) => self.write_collection(name, kind, value)?,
        };
        let Some(field_deadline) = field_deadline else {
            return self.leave_out(name, copied_at).map(|()| false);
        };
        let note = Note {
            deadline,
            field_deadline,
            copied_at,
            inexact_until: 0,
        };
        if note != Note::default() && (self.job.is_live() || self.postpones) {
            if self.is_first_pass {
                // Saving the key's import state can be deferred: the key does not occur again in the snapshot, and a resumed
                // import copies it again if the state was not saved.
                self.state.defer_note(name, note)?;
            } else {
                self.state.set_note(name, note)?;
            }
        }
        Ok(true)
    }

    /// Skips importing a key, and deletes any copy of it from the target. The import state lists the key as expired, so that a
    /// later command on it causes the whole key to be copied from the source.
    pub(crate) fn leave_out(&mut self, name: &Name, copied_at: u64) -> Result<()> {
        self.write_absent(name, 0, copied_at)
    }

    pub(crate) fn write_absent(
        &mut self,
        name: &Name,
        deadline: u64,
        copied_at: u64,
    ) -> Result<()> {
        if self.is_existing(name)? {
            return Ok(());
        }
        let note = Note {
            deadline,
            copied_at,
            ..Note::default()
        };
        self.state.set_note(name, note)?;
        self.delete(name)
    }

    /// Writes the value of a `DUMP` payload.
    pub(crate) fn write_dump(
        &mut self,
        name: &Name,
        dump: &[u8],
        expires: Option<u64>,
        copied_at: u64,
    ) -> Result<()> {
        let pending =
            DumpPayload::open(dump).and_then(|mut payload| pending_ids(|| payload.next_item()));
        match pending.and_then(|pending| Ok((pending, DumpPayload::open(dump)?))) {
            Ok((pending, mut payload)) => {
                let kind = payload.kind.clone();
                if payload.has_metadata {
                    self.omit("metadata that a module attached to the key", name)?;
                }
                let items = &mut || {
                    payload.next_item().map_err(|why| ImportError::Unreadable {
                        what: "a value".into(),
                        why,
                    })
                };
                let value = IncomingValue {
                    kind,
                    expires,
                    pending,
                    items,
                };
                self.write_value(name, value, copied_at).map(drop)
            }
            Err(why) => {
                self.omit(&format!("unreadable value: {why}"), name)?;
                self.leave_out(name, copied_at)
            }
        }
    }

    fn write_string(&mut self, name: &Name, value: IncomingValue) -> Result<bool> {
        let (mut last, mut length, mut value_file) = (Bytes::new(), 0, None);
        while let Some(Item::Text(part)) = (value.items)()? {
            if length > 0 && value_file.is_none() {
                value_file.insert(self.unnamed_file()?).write_all(&last)?;
            }
            length += part.len() as u64;
            if length > self.job.facts.longest_value {
                return self.omit(LONG_VALUE, name).map(|()| false);
            }
            match &mut value_file {
                Some(file) => file.write_all(&part)?,
                None => last = part,
            }
        }
        if self.claim(name)? == KeyClaim::Denied {
            return Ok(false);
        }
        let mut command = args!["SET", name.key.clone(), last];
        if let Some(at) = value.expires {
            command.extend(["PXAT".into(), self.deadline(at)]);
        }
        self.push(TargetCommand {
            value_file,
            ..TargetCommand::new(name, command)
        })?;
        Ok(true)
    }

    fn unnamed_file(&self) -> Result<File> {
        let path = self.state.dir.join("value");
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)?;
        fs::remove_file(path)?;
        Ok(file)
    }

    /// Writes a collection. Returns its earliest field expiry time, or `None` if the key was not written.
    fn write_collection(
        &mut self,
        name: &Name,
        kind: Kind,
        value: IncomingValue,
    ) -> Result<Option<u64>> {
        let claim = self.claim(name)?;
        match claim {
            KeyClaim::Denied => return Ok(None),
            KeyClaim::Free if !self.is_first_pass => self.delete(name)?,
            KeyClaim::Free | KeyClaim::Replaces => {}
        }
        let mut writer = Writer::new(self, name, claim == KeyClaim::Replaces, value.pending);
        while let Some(item) = (value.items)()? {
            match writer.misfit(kind, &item) {
                Some(reason) => writer.copier.omit(reason, name)?,
                None => writer.write(kind, item)?,
            }
            writer.copier.job.check_abort()?;
        }
        writer.end_chunk()?;
        std::mem::take(&mut writer.closing)
            .into_iter()
            .try_for_each(|command| writer.push(command))?;
        if let Some(at) = value.expires {
            let at = writer.copier.deadline(at);
            writer.push(args!["PEXPIREAT", name.key.clone(), at])?;
        }
        Ok(Some(writer.field_deadline))
    }
}

/// Turns the items of one collection into commands.
///
/// `XCLAIM`, `XNACK` and `XIDMPRECORD` accept only stream entries that exist. If a pending entry or deduplication record refers
/// to a deleted entry, that entry is added as a placeholder and deleted again at the end.
struct Writer<'a, 'job> {
    copier: &'a mut Copier<'job>,
    name: &'a Name,
    /// Whether the next command replaces a key that the target already had. The key is kept if the command is refused.
    replaces: bool,
    longest_name: usize,
    chunk: Args,
    chunk_bytes: usize,
    /// Commands to send after the elements that are currently buffered.
    after_chunk: Vec<Args>,
    field_deadline: u64,
    pending: Peekable<std::vec::IntoIter<StreamId>>,
    placeholders: u64,
    has_entries: bool,
    group: Bytes,
    consumer: Option<Bytes>,
    /// Commands to send after the last item of the collection.
    closing: Vec<Args>,
}

impl<'a, 'job> Writer<'a, 'job> {
    fn new(
        copier: &'a mut Copier<'job>,
        name: &'a Name,
        replaces: bool,
        pending: Vec<StreamId>,
    ) -> Self {
        Writer {
            copier,
            name,
            replaces,
            longest_name: MAX_ROW_KEY_BYTES
                .saturating_sub(RowKey::head(Db(0), &name.key).len() + ELEMENT_OVERHEAD),
            chunk: Vec::new(),
            chunk_bytes: 0,
            after_chunk: Vec::new(),
            field_deadline: NEVER,
            pending: pending.into_iter().peekable(),
            placeholders: 0,
            has_entries: false,
            group: Bytes::new(),
            consumer: None,
            closing: Vec::new(),
        }
    }

    /// Returns the reason if the target would reject `item`, which would fail the whole command.
    fn misfit(&self, kind: Kind, item: &Item) -> Option<&'static str> {
        let is_long = |value: &Bytes| value.len() as u64 > self.copier.job.facts.longest_value;
        match item {
            Item::Scored { member, .. } if member.len() > MAX_SCORED_MEMBER_BYTES => {
                Some(LONG_NAME)
            }
            Item::Element(name) | Item::Field { name, .. }
                if kind != Kind::List && name.len() > self.longest_name =>
            {
                Some(LONG_NAME)
            }
            Item::Element(value)
            | Item::Scored { member: value, .. }
            | Item::Field { value, .. }
            | Item::Document(value)
                if is_long(value) =>
            {
                Some(LONG_VALUE)
            }
            Item::Entry { fields, .. } if fields.iter().any(is_long) => Some(LONG_VALUE),
            _ => None,
        }
    }

    fn key(&self) -> Bytes {
        self.name.key.clone()
    }

    fn write(&mut self, kind: Kind, item: Item) -> Result<()> {
        match item {
            Item::Text(element) | Item::Element(element) => {
                self.add(if kind == Kind::List { "RPUSH" } else { "SADD" }, [element])
            }
            Item::Document(text) => self.push(args!["JSON.SET", self.key(), "$", text]),
            Item::Chunk { cursor, data } => {
                self.push(args!["BF.LOADCHUNK", self.key(), cursor.to_string(), data])
            }
            Item::Scored { member, score } => self.add(
                "ZADD",
                [Bytes::copy_from_slice(format_f64(score).as_bytes()), member],
            ),
            Item::Field {
                name,
                value,
                expires,
            } => {
                if let Some(at) = expires {
                    self.field_deadline = self.field_deadline.min(at);
                    let at = self.copier.deadline(at);
                    let expire = args!["HPEXPIREAT", self.key(), at, "FIELDS", "1", name.clone()];
                    self.after_chunk.push(expire);
                }
                self.add("HSET", [name, value])
            }
            Item::Entry { id, fields } => {
                self.add_placeholders(Some(id))?;
                self.has_entries = true;
                self.push([args!["XADD", self.key(), id.to_string()], fields].concat())
            }
            Item::StreamState {
                last_id,
                max_deleted,
                entries_added,
            } => {
                if !self.has_entries {
                    self.push(args!["XGROUP", "CREATE", self.key(), "", "0", "MKSTREAM"])?;
                    self.push(args!["XGROUP", "DESTROY", self.key(), ""])?;
                }
                self.add_placeholders(None)?;
                let [last_id, max_deleted] = [last_id, max_deleted].map(|id| id.to_string());
                let set = args!["XSETID", self.key(), last_id, "MAXDELETEDID", max_deleted];
                let with_added =
                    |count: u64| [set.clone(), args!["ENTRIESADDED", count.to_string()]].concat();
                if self.placeholders > 0 {
                    self.closing.push(with_added(entries_added));
                }
                // Set the stream's `ENTRIESADDED` before creating its consumer groups, because a group's `ENTRIESREAD` may not
                // exceed it.
                self.push(with_added(entries_added.saturating_add(self.placeholders)))
            }
            Item::Group {
                name,
                last_id,
                entries_read,
            } => {
                self.group = name.clone();
                let read = entries_read.map_or("-1".to_owned(), |count| count.to_string());
                let create = args!["XGROUP", "CREATE", self.key(), name, last_id.to_string()];
                self.push([create, args!["ENTRIESREAD", read]].concat())
            }
            Item::Consumer { name, .. } => {
                self.consumer = Some(name.clone());
                let group = self.group.clone();
                self.push(args!["XGROUP", "CREATECONSUMER", self.key(), group, name])
            }
            Item::Pending {
                id,
                delivered,
                deliveries,
            } => {
                let id = id.to_string();
                let count = deliveries.to_string();
                let Some(consumer) = self.consumer.clone() else {
                    let release = args!["XNACK", self.key(), self.group.clone(), "FAIL", "FORCE"];
                    let which = args!["RETRYCOUNT", count, "IDS", "1", id];
                    return self.push([release, which].concat());
                };
                let claim = args!["XCLAIM", self.key(), self.group.clone(), consumer, "0", id];
                let time = delivered.to_string();
                let how = args!["TIME", time, "RETRYCOUNT", count, "FORCE", "JUSTID"];
                self.push([claim, how].concat())
            }
            Item::Released => {
                self.consumer = None;
                Ok(())
            }
            // Send even the usual window, since the target may be set to give new streams another.
            Item::Window(window) => self.push(args![
                "XCFGSET",
                self.key(),
                "IDMP-DURATION",
                window.seconds.to_string(),
                "IDMP-MAXSIZE",
                window.size.to_string()
            ]),
            Item::Message { producer, name, id } => {
                let id = id.to_string();
                self.push(args!["XIDMPRECORD", self.key(), producer, name, id])
            }
            Item::MessageTotals { .. } => Ok(()),
        }
    }

    /// Adds placeholders for stream entries that are deleted but still pending: those before `next`, or all remaining ones.
    fn add_placeholders(&mut self, next: Option<StreamId>) -> Result<()> {
        let is_due = |id: &StreamId| next.is_none_or(|next| *id < next);
        while let Some(id) = self.pending.next_if(is_due) {
            self.push(args!["XADD", self.key(), id.to_string(), "", ""])?;
            self.placeholders += 1;
            // Queue the placeholder's removal. Use `XTRIM` if no real entry precedes it, because `XDEL` raises the stream's
            // highest deleted id, which `XSETID` cannot reset to 0.
            match next {
                _ if self.has_entries => {
                    self.closing.push(args!["XDEL", self.key(), id.to_string()])
                }
                Some(first) => {
                    self.closing = vec![args!["XTRIM", self.key(), "MINID", first.to_string()]]
                }
                None => self.closing = vec![args!["XTRIM", self.key(), "MAXLEN", "0"]],
            }
        }
        self.pending.next_if(|id| Some(*id) == next);
        Ok(())
    }

    fn add<const N: usize>(&mut self, command: &'static str, words: [Bytes; N]) -> Result<()> {
        if self.chunk.is_empty() {
            self.chunk = args![command, self.key()];
        }
        self.chunk_bytes += words.iter().map(Bytes::len).sum::<usize>();
        self.chunk.extend(words);
        if self.chunk.len() >= CHUNK_ARGS || self.chunk_bytes >= CHUNK_BYTES {
            self.end_chunk()?;
        }
        Ok(())
    }

    fn end_chunk(&mut self) -> Result<()> {
        self.chunk_bytes = 0;
        let chunk = Some(std::mem::take(&mut self.chunk)).filter(|chunk| !chunk.is_empty());
        chunk
            .into_iter()
            .chain(std::mem::take(&mut self.after_chunk))
            .try_for_each(|command| self.push(command))
    }

    fn push(&mut self, command: Args) -> Result<()> {
        self.copier.push(TargetCommand {
            replaces: std::mem::take(&mut self.replaces),
            ..TargetCommand::new(self.name, command)
        })
    }
}
