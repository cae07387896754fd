//! Reads and writes a stream's entries and metadata.

mod group_rows;
mod late_entries;

use std::ops::ControlFlow;

use bytes::Bytes;
use smallvec::SmallVec;

pub(crate) use self::group_rows::PendingPages;
use self::late_entries::{Gaps, MARK_ROWS};
use super::group::{Consumer, ConsumerGroup, LOG, PendingEntry, WINDOW_ROW, pending_rows};
use super::id::Id;
use super::log::Log;
use redynamo_base::codec::{Decoded, Reader, put_bytes, put_varint};
use redynamo_base::id::ActorId;
use redynamo_base::kind::{Kind, RowTag};
use redynamo_base::type_settings::IdempotencyWindow;
use redynamo_model::key_reader::{CollectionInfo, ElementRange, PAGE_ROWS};
use redynamo_model::{Draft, Element, Fault, KeyReader, View, VisibleRow};
use redynamo_resp::Reply;

/// A handle to an existing stream.
#[derive(Debug, Clone)]
pub(crate) struct Opened<'k> {
    pub(super) key: &'k [u8],
    pub(super) held: CollectionInfo,
    /// The stream's metadata.
    pub(crate) log: Log,
    /// The number of entries.
    pub(crate) len: u64,
    /// The actor that writes the stream.
    writer: ActorId,
    /// Whether the owners may receive the entries that are added now after later ones.
    is_sloppy: bool,
    /// What sets the generated ids apart, if another node may be adding entries too.
    pub(super) id_suffix: Option<u32>,
    pub(super) gaps: Option<Gaps>,
}

/// The scan direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    /// Ascending ids.
    Up,
    /// Descending ids.
    Down,
}

/// A lazy, ordered iterator over entries.
pub(crate) type Entries = Box<dyn Iterator<Item = Result<Element, Fault>> + Send>;

/// The decoded concurrent versions of a row, each with its writer.
type Sides<T> = SmallVec<(ActorId, T), 1>;

impl<'k> Opened<'k> {
    fn new(key: &'k [u8], held: CollectionInfo) -> Self {
        Opened {
            key,
            held,
            log: Log::default(),
            len: held.count,
            writer: ActorId(0),
            is_sloppy: false,
            id_suffix: None,
            gaps: None,
        }
    }

    /// Opens a stream to be read.
    ///
    /// # Errors
    /// Returns [`Fault::WrongKind`] if the key is not a stream.
    pub(crate) fn read(reader: &mut impl KeyReader, key: &'k [u8]) -> Result<Option<Self>, Fault> {
        let Some(held) = reader.open_collection(key, Kind::Stream)? else {
            return Ok(None);
        };
        let mut stream = Opened::new(key, held);
        stream.log = Log::join(&stream.logs(reader)?).0;
        Ok(Some(stream))
    }

    /// Opens a stream for writing. If replicas wrote it concurrently, rewinds its consumer groups to the id at which they
    /// diverged, so that no group misses an entry.
    pub(crate) fn change(draft: &mut Draft, key: &'k [u8]) -> Result<Option<Self>, Fault> {
        let Some(held) = draft.open_collection(key, Kind::Stream)? else {
            return Ok(None);
        };
        let mut stream = Opened::new(key, held);
        let (log, parted) = Log::join(&stream.logs(draft)?);
        stream.log = log;
        let late = stream.prepare_to_write(draft)?;
        if let Some(parted) = parted.into_iter().chain(late).min() {
            stream.recheck(draft, parted)?;
        }
        Ok(Some(stream))
    }

    /// Opens a stream for writing, and creates it if it is missing.
    pub(crate) fn begin(draft: &mut Draft, key: &'k [u8]) -> Result<Self, Fault> {
        if let Some(stream) = Self::change(draft, key)? {
            return Ok(stream);
        }
        draft.open_key_for_write(key, Kind::Stream)?;
        let held = CollectionInfo {
            kind: Kind::Stream,
            count: 0,
            hidden_until: None,
        };
        let mut stream = Opened::new(key, held);
        stream.prepare_to_write(draft)?;
        let window = draft.type_settings().window;
        if window != IdempotencyWindow::default() {
            stream.put_window(draft, window)?;
        }
        Ok(stream)
    }

    /// Stores the deduplication window for idempotent producers. The default window needs no row.
    pub(crate) fn put_window(
        &self,
        draft: &mut Draft,
        window: IdempotencyWindow,
    ) -> Result<(), Fault> {
        if window == IdempotencyWindow::default() {
            return self.remove_side(draft, &[WINDOW_ROW]);
        }
        let mut data = Vec::new();
        put_varint(&mut data, window.seconds);
        put_varint(&mut data, window.size);
        self.put_side(draft, &[WINDOW_ROW], data)
    }

    /// Writes an auxiliary row of the stream, such as its metadata or a consumer group.
    pub(super) fn put_side(
        &self,
        draft: &mut Draft,
        row: &[u8],
        data: Vec<u8>,
    ) -> Result<(), Fault> {
        draft.put_metadata_row(self.key, RowTag::STREAM_SIDE, row, data.into())
    }

    pub(super) fn remove_side(&self, draft: &mut Draft, row: &[u8]) -> Result<(), Fault> {
        draft.remove_metadata_row(self.key, RowTag::STREAM_SIDE, row)
    }

    /// Calls `each` for the stream's auxiliary (non-entry) rows whose names start with `prefix`, passing the rest of the name.
    pub(super) fn each_side(
        &self,
        reader: &mut impl KeyReader,
        prefix: &[u8],
        mut each: impl FnMut(Bytes, &Element) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        self.beside(reader, RowTag::STREAM_SIDE, prefix, Id::MIN, |name, row| {
            each(name, row).map(ControlFlow::Continue)
        })
    }

    /// Calls `each` for a group's pending rows, starting at `from`, until it returns `Break`.
    pub(super) fn walk_pending(
        &self,
        reader: &mut impl KeyReader,
        group: &ConsumerGroup,
        from: Id,
        each: impl FnMut(Bytes, &Element) -> Result<ControlFlow<()>, Fault>,
    ) -> Result<(), Fault> {
        let rows = pending_rows(&group.name);
        self.beside(reader, RowTag::STREAM_SIDE, &rows, from, each)
    }

    fn logs(&self, reader: &mut impl KeyReader) -> Result<SmallVec<Log, 1>, Fault> {
        let sides = self.sides(reader, LOG, Log::read)?;
        Ok(sides.into_iter().map(|(_, log)| log).collect())
    }

    fn recheck(&mut self, draft: &mut Draft, parted: Id) -> Result<(), Fault> {
        for group in self.rewound_groups(draft, Some(parted))? {
            self.put_group(draft, &group)?;
        }
        // Keep the recorded id of the stream's first entry. Recomputing it from local rows could skip earlier entries that have
        // not arrived from another replica yet.
        self.log.begin(self.writer);
        self.put_log(draft)
    }

    /// Writes the stream's metadata. Must be called after adding or removing entries.
    pub(crate) fn put_log(&mut self, draft: &mut Draft) -> Result<(), Fault> {
        self.log.written_by(self.writer);
        if let Some(gaps) = self.gaps {
            self.log.first = self.log.first.min(gaps.first);
        }
        self.put_side(draft, LOG, self.log.to_bytes())
    }

    /// Appends an entry. The caller must then save the stream's metadata with `put_log`.
    pub(crate) fn add(&mut self, draft: &mut Draft, id: Id, fields: &[Bytes]) -> Result<(), Fault> {
        let mut data = Vec::with_capacity(fields.iter().map(|field| field.len() + 3).sum());
        fields.iter().for_each(|field| put_bytes(&mut data, field));
        // Register this node as a writer before updating the last id. `written_by` saves that id as the point where this node's
        // entries begin, which a merge uses to find where concurrent versions diverged.
        self.log.written_by(self.writer);
        draft.put_metadata_row(self.key, Kind::Stream.tag(), &id.name(), data.into())?;
        self.mark(draft, id)?;
        if self.len == 0 {
            self.log.first = id;
        }
        (self.len, self.log.last, self.log.added) =
            (self.len + 1, id, self.log.added.saturating_add(1));
        Ok(())
    }

    /// Removes an existing entry. The caller must then save the stream's metadata with `put_log`.
    pub(crate) fn remove(&mut self, draft: &mut Draft, id: Id) -> Result<(), Fault> {
        self.len = self.len.saturating_sub(1);
        self.unmark(draft, id)?;
        draft.remove_metadata_row(self.key, Kind::Stream.tag(), &id.name())
    }

    /// Recomputes the first entry's id. No entry may exist before `from`.
    pub(crate) fn find_first(
        &mut self,
        reader: &mut impl KeyReader,
        from: Id,
    ) -> Result<(), Fault> {
        let mut first = Id::MIN;
        if self.len > 0 {
            self.walk(reader, (from, Id::MAX), Way::Up, 1, |id, _| {
                first = id;
                ControlFlow::Break(())
            })?;
        }
        self.log.first = first;
        Ok(())
    }

    /// Returns the stream entry with this id, if it exists.
    pub(crate) fn entry(
        &self,
        reader: &mut impl KeyReader,
        id: Id,
    ) -> Result<Option<Element>, Fault> {
        reader.element(self.key, self.held, &id.name())
    }

    /// Returns the id of the last existing entry.
    pub(crate) fn last(&self, reader: &mut impl KeyReader) -> Result<Option<Id>, Fault> {
        let mut last = None;
        self.walk(reader, (Id::MIN, Id::MAX), Way::Down, 1, |id, _| {
            last = Some(id);
            ControlFlow::Break(())
        })?;
        Ok(last)
    }

    /// Calls `each` for the entries of an inclusive range until it returns `Break`. `expected` is a hint for the page size.
    pub(crate) fn walk(
        &self,
        reader: &mut impl KeyReader,
        (from, until): (Id, Id),
        way: Way,
        expected: u64,
        mut each: impl FnMut(Id, &Element) -> ControlFlow<()>,
    ) -> Result<(), Fault> {
        let mut from = Bytes::copy_from_slice(&from.max(self.log.first).name());
        let mut to = until.next().map(Id::name).map(Vec::from);
        let limit = expected.clamp(1, PAGE_ROWS as u64) as usize;
        loop {
            let span = ElementRange::new(&from, to.as_deref());
            if to.as_deref().is_some_and(|to| *from >= *to) {
                return Ok(());
            }
            let (page, next) = match way {
                Way::Up => reader.read_element_page(self.key, self.held, span, limit)?,
                Way::Down => reader.read_element_page_rev(self.key, self.held, span, limit)?,
            };
            let visit = |entry: &Element| each(Id::of_name(&entry.name), entry);
            if page.iter().try_for_each(visit).is_break() {
                return Ok(());
            }
            match (next, way) {
                (None, _) => return Ok(()),
                (Some(next), Way::Up) => from = next,
                (Some(next), Way::Down) => to = Some(next.into()),
            }
        }
    }

    /// Returns a snapshot iterator over a range of entries.
    pub(crate) fn scroll(
        &self,
        view: &mut View,
        (from, until): (Id, Id),
        way: Way,
    ) -> Result<Entries, Fault> {
        let (from, to) = (from.max(self.log.first).name(), until.next().map(Id::name));
        let span = ElementRange::new(&from, to.as_ref().map(|to| &to[..]));
        let tag = Kind::Stream.tag();
        Ok(match way {
            Way::Up => Box::new(view.iter_elements(self.key, self.held, tag, span)?),
            Way::Down => Box::new(view.iter_elements_rev(self.key, self.held, tag, span)?),
        })
    }

    pub(super) fn remove_rows(&self, draft: &mut Draft, begin: &[u8]) -> Result<(), Fault> {
        let mut names = Vec::new();
        self.each_side(draft, begin, |name, _| {
            names.push([begin, &name].concat());
            Ok(())
        })?;
        names.retain(|name| !name.starts_with(MARK_ROWS));
        names
            .iter()
            .try_for_each(|name| self.remove_side(draft, name))
    }

    /// Scans the stream's rows of type `tag` whose names start with `begin`, and passes each row and the rest of its name to
    /// `each`. If the names end with an entry id, the scan starts at id `from`.
    pub(super) fn beside(
        &self,
        reader: &mut impl KeyReader,
        tag: RowTag,
        begin: &[u8],
        from: Id,
        mut each: impl FnMut(Bytes, &Element) -> Result<ControlFlow<()>, Fault>,
    ) -> Result<(), Fault> {
        let first = if from == Id::MIN {
            begin.to_vec()
        } else {
            [begin, &from.name()].concat()
        };
        let (mut from, to) = (Some(Bytes::from(first)), behind(begin));
        // Most callers stop after a few rows.
        let mut limit = 4;
        while let Some(first) = from {
            let span = ElementRange::new(&first, Some(&to));
            let (page, next) = reader.read_page_with_tag(self.key, self.held, tag, span, limit)?;
            limit = PAGE_ROWS.min(limit * 8);
            for row in &page {
                if each(row.name.slice(begin.len()..), row)?.is_break() {
                    return Ok(());
                }
            }
            from = next;
        }
        Ok(())
    }

    /// Reads and decodes an auxiliary row, if it exists.
    pub(super) fn side<T>(
        &self,
        reader: &mut impl KeyReader,
        name: &[u8],
        decode: impl FnOnce(&Element, u64) -> Result<T, Fault>,
    ) -> Result<Option<T>, Fault> {
        let row = reader.element_with_tag(self.key, self.held, RowTag::STREAM_SIDE, name)?;
        row.map(|row| decode(&row, reader.now())).transpose()
    }

    pub(super) fn sides<T>(
        &self,
        reader: &mut impl KeyReader,
        name: &[u8],
        read: impl Fn(&mut Reader) -> Decoded<T>,
    ) -> Result<Sides<T>, Fault> {
        let row = reader.element_with_tag(self.key, self.held, RowTag::STREAM_SIDE, name)?;
        row.map_or(Ok(Sides::new()), |row| sides_of(&row, reader.now(), read))
    }
}

/// Decodes each concurrent version of a row, in dot order.
pub(super) fn sides_of<T>(
    row: &Element,
    now: u64,
    read: impl Fn(&mut Reader) -> Decoded<T>,
) -> Result<Sides<T>, Fault> {
    let Some(visible) = VisibleRow::from_versions(row.cell.versions(), now) else {
        return Ok(Sides::new());
    };
    let sides = visible.values().map(|(version, value)| {
        let decoded = read(&mut Reader::new(value.data.inline_bytes().clone()));
        decoded
            .map(|decoded| (version.dot.actor, decoded))
            .map_err(|error| Fault::Store(format!("invalid stored row of a stream: {error}")))
    });
    sides.collect()
}

/// Decodes and merges the versions of a consumer.
pub(super) fn consumer_of(row: &Element, now: u64) -> Result<Consumer, Fault> {
    let sides = sides_of(row, now, Consumer::read)?.into_iter();
    Ok(sides.fold(Consumer::default(), |all, (_, side)| all.join(side)))
}

/// Decodes a pending entry. If it was delivered to several consumers concurrently, the latest
/// delivery wins.
pub(super) fn pending_of(row: &Element, now: u64) -> Result<PendingEntry, Fault> {
    PendingEntry::read(&mut Reader::new(row.visible_value(now)))
        .map_err(|error| Fault::Store(format!("invalid pending entry of a stream: {error}")))
}

/// A sort key that orders rows by write time.
pub(super) type WriteOrder = Option<(u64, u64)>;

pub(super) fn write_order(row: &Element) -> WriteOrder {
    let versions = row.cell.versions().iter();
    versions.map(|it| (it.stamp.0, it.dot.counter)).max()
}

/// The first name after all names with the prefix `begin`.
fn behind(begin: &[u8]) -> Vec<u8> {
    let mut end = begin.to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            break;
        }
    }
    end
}

/// Renders an entry as replies. Concurrent entries with the same id are all returned, in dot order.
pub(crate) fn shown(id: Id, entry: &Element, now: u64) -> impl Iterator<Item = Reply> {
    shown_by(id, entry, now, |_| true)
}

/// Renders a stream entry as replies, one for each concurrent version whose writer passes the filter `by`.
pub(crate) fn shown_by(
    id: Id,
    entry: &Element,
    now: u64,
    by: impl Fn(ActorId) -> bool,
) -> impl Iterator<Item = Reply> {
    let visible = VisibleRow::from_versions(entry.cell.versions(), now);
    let values = visible
        .iter()
        .flat_map(VisibleRow::values)
        .filter(|(version, _)| by(version.dot.actor));
    let mut entries: SmallVec<Reply, 1> = values
        .map(|(_, value)| {
            Reply::array([id.reply(), Reply::Array(fields(value.data.inline_bytes()))])
        })
        .collect();
    // Both sides may have copied the same stream to this key.
    entries.dedup();
    entries.into_iter()
}

/// Decodes an entry into alternating fields and values.
pub fn fields(data: &Bytes) -> Vec<Reply> {
    field_texts(data).map(Reply::Bulk).collect()
}

/// Decodes a stream entry into alternating field names and values, as bytes.
pub(super) fn field_texts(data: &Bytes) -> impl Iterator<Item = Bytes> + use<> {
    let mut reader = Reader::new(data.clone());
    std::iter::from_fn(move || {
        (reader.remaining() > 0)
            .then(|| reader.bytes().ok())
            .flatten()
    })
}
