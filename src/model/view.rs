//! Reading rows: where they come from, and the view that commands which change nothing are given.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::compact::CompactLimits;
use super::draft::DraftContext;
use super::image::Image;
use super::key_reader::{KeyReader, PAGE, RowPage, has_expired_part};
use super::rank;
use super::row::RowKey;
use super::text::{ReadText, TextSizes};
use super::visible::Visible;
use crate::base::id::{Db, Region};
use crate::base::kind::Kind;
use crate::base::stream_settings::StreamSettings;
use crate::causality::context::{Context, Sealer};
use crate::causality::expiry::Deadline;
use crate::causality::text::Paged;
use crate::causality::text::TextError;
use crate::causality::{Cell, Clock, Moment, Text};
use crate::memory::{Budget, NO_MEMORY, NoHeadroom};

/// Why rows could not be read or changed, through no fault of the command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The store failed.
    #[error("storage: {0}")]
    Store(String),
    /// No changes are taken in now: nothing was changed.
    #[error("{0}")]
    NoWrites(String),
    /// No dot may be given now: the lease could not be extended, or this node must take a new actor first.
    #[error("no dots: {0}")]
    NoDots(&'static str),
    /// The key holds another kind of value than the command is for.
    #[error("another kind of value")]
    WrongKind,
    /// No row has room for so long a name of an element.
    #[error("an element's name is too long")]
    LongName,
    /// A collection that is asked for places has more rows than are counted at a time: to be asked again.
    #[error("a large collection is still being counted")]
    Uncounted,
    /// The command has to start over, and will: nobody is told this.
    #[error("it has to start over")]
    Stopped,
    /// A large value does not fit beside what is in flight, or a command has grown beyond what is free.
    #[error("{NO_MEMORY}")]
    NoMemory,
    /// A delta patches a version of this row that is not here: nothing of it was applied.
    #[error("the version that it changes is not here")]
    NoBase(Bytes),
    /// A script has kept others from the rows for too long; what their clients are told.
    #[error("{0}")]
    Busy(String),
}

impl From<TextError> for Fault {
    fn from(error: TextError) -> Fault {
        Fault::Store(error.to_string())
    }
}

impl From<NoHeadroom> for Fault {
    fn from(_: NoHeadroom) -> Fault {
        Fault::NoMemory
    }
}

/// The reason for refusing dots after a peer or client named one that this node has not issued.
pub const UNISSUED: &str = "somebody names a change of this node that its disk does not have";

/// Rows in order, read when they are asked for.
pub type CellScroll = Box<dyn Iterator<Item = Result<(Bytes, Arc<Cell>), Fault>> + Send>;

/// Where rows come from. A row that is not there is an empty cell.
pub trait RowSource {
    /// The cell of an encoded row key, without what a clear of the region or of its key hides.
    fn head(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault>;

    /// Rows of `[from, to)`, all of one key, ascending and likewise; those of the first `limit` that are stored. With them
    /// where to go on, if there may be more.
    fn range(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault>;

    /// Rows of `[from, to)` of one key, descending. If there may be more, also returns the row
    /// before which to continue.
    fn range_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        let mut rows = Vec::new();
        let mut next = Some(from.clone());
        while let Some(first) = next {
            let (page, rest) = self.range(&first, to, limit)?;
            rows.extend(page);
            next = rest;
        }
        rows.reverse();
        let more = (rows.len() > limit)
            .then(|| {
                rows.get(limit.saturating_sub(1))
                    .map(|(row, _)| row.clone())
            })
            .flatten();
        rows.truncate(limit);
        Ok((rows, more))
    }

    /// The first row of those whose keys begin with `kin`, or the last, if it is known without reading any, and likewise.
    fn outermost(&mut self, _kin: &[u8], _last: bool) -> Result<Option<(Bytes, Arc<Cell>)>, Fault> {
        Ok(None)
    }

    /// How many rows of the same key and tag stand before `row`, be it there or not.
    fn rank(&mut self, row: &Bytes) -> Result<u64, Fault> {
        rank::walked(self, row)
    }

    /// The row that has so many rows of its key and tag before it, which are those of `kin`; none if there are not so many.
    fn at_rank(&mut self, kin: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        rank::found(self, kin, rank)
    }

    /// All rows of `[from, to)` as they are now, of one key and likewise, whatever is written while they are read.
    fn scroll(&mut self, from: &Bytes, to: &Bytes) -> Result<CellScroll, Fault> {
        let mut rows = Vec::new();
        let mut next = Some(from.clone());
        while let Some(first) = next {
            let (page, rest) = self.range(&first, to, PAGE)?;
            rows.extend(page);
            next = rest;
        }
        Ok(Box::new(rows.into_iter().map(Ok)))
    }

    /// Like `scroll`, in descending order.
    fn scroll_back(&mut self, from: &Bytes, to: &Bytes) -> Result<CellScroll, Fault> {
        let mut rows = Vec::new();
        let mut next = Some(to.clone());
        while let Some(end) = next {
            let (page, rest) = self.range_back(from, &end, PAGE)?;
            rows.extend(page);
            next = rest;
        }
        Ok(Box::new(rows.into_iter().map(Ok)))
    }

    /// A range, which is not large, of a text of one of these rows.
    fn read_pages(&mut self, _paged: &Paged, _range: Range<usize>) -> Result<Bytes, Fault> {
        Err(Fault::Store("these rows have no pages".into()))
    }

    /// A text of one of these rows as it is now, whatever is written while it is read: whole or open.
    fn open_pages(&mut self, _paged: &Paged) -> Result<Text, Fault> {
        Err(Fault::Store("these rows have no pages".into()))
    }

    /// The sizes at which texts change their form.
    fn text_sizes(&self) -> TextSizes {
        TextSizes::default()
    }

    /// What large texts count against while they are in memory.
    fn budget(&self) -> Option<Arc<Budget>> {
        None
    }

    /// All that has been seen of the region of a head row that was read: what ends a collection names it.
    fn clock(&self, head: &[u8]) -> Clock;

    /// Locks a further region for a draft [in any region](super::Draft::in_any_region), and returns where its dots begin.
    fn enter(&mut self, _region: Region, _moment: Moment) -> Result<DraftContext, Fault> {
        Err(Fault::Store("these rows are of one region".into()))
    }

    /// All keys of a database, or more than `most` of them. None if this source cannot keep others from adding one.
    fn keys_of(&mut self, _db: Db, _most: usize) -> Result<Option<Vec<Bytes>>, Fault> {
        Ok(None)
    }

    /// The regions that were entered or read from, in that order.
    fn entered(&self) -> &[Region] {
        &[]
    }

    /// A number for drawing at random, another each time where clients are answered.
    fn chance(&mut self) -> u64 {
        0
    }

    /// The settings of streams.
    fn stream_settings(&self) -> StreamSettings {
        StreamSettings::default()
    }

    /// Whether all members can store JSON documents and Bloom filters.
    fn allows_module_types(&self) -> bool {
        true
    }

    /// Up to which sizes collections count as compact.
    fn compact_limits(&self) -> CompactLimits {
        CompactLimits::default()
    }

    /// When and how often a key was used, as far as that is known.
    fn usage(&self, _db: Db, _key: &[u8], _now: u64) -> KeyUsage {
        KeyUsage::default()
    }

    /// Sets when a key was last used or how often, whichever is tracked.
    fn restore_usage(&self, _db: Db, _key: &[u8], _now: u64, _usage: KeyUsage) {}
}

/// How a key was used lately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeyUsage {
    /// When it was last used, in milliseconds since the epoch, rounded down.
    pub last_ms: Option<u64>,
    /// Redis' logarithmic counter, if frequencies are counted.
    pub frequency: Option<u8>,
    /// Whether `RESTORE` gave the time, which then counts although the key was written later.
    pub backdated: bool,
}

impl KeyUsage {
    /// When the key was last used, given when it was last written.
    pub fn used_ms(&self, written_ms: u64) -> u64 {
        let counts = |last: &u64| self.backdated || *last > written_ms;
        self.last_ms.filter(counts).unwrap_or(written_ms)
    }
}

/// Rows of one database at one moment.
pub struct View<'a> {
    row_source: &'a mut dyn RowSource,
    sealer: &'a Sealer,
    db: Db,
    moment: Moment,
    has_met_expired: bool,
}

impl<'a> View<'a> {
    /// A view of `db` at `moment`.
    pub fn new(
        row_source: &'a mut dyn RowSource,
        sealer: &'a Sealer,
        db: Db,
        moment: Moment,
    ) -> Self {
        View {
            row_source,
            sealer,
            db,
            moment,
            has_met_expired: false,
        }
    }

    /// The context of having read `cell` under `key`, as text for the client.
    pub fn seal(&self, key: &[u8], cell: &Cell) -> String {
        let more = cell
            .summary()
            .is_some_and(|summary| !summary.parts.is_empty());
        let clear = more.then(|| self.row_source.clock(&RowKey::head(self.db, key)));
        Context {
            clear,
            ..Context::of(cell.versions())
        }
        .seal(self.sealer, self.db, key)
    }

    /// The context of having read one row of a collection.
    pub fn seal_row(&self, row: &[u8], cell: &Cell) -> String {
        Context::of(cell.versions()).seal(self.sealer, self.db, row)
    }

    /// The database.
    pub fn db(&self) -> Db {
        self.db
    }

    /// Wall time of the view, in milliseconds since the epoch.
    pub fn now(&self) -> u64 {
        self.moment.now
    }

    /// The cell of a key, hidden versions and all.
    pub fn cell(&mut self, key: &[u8]) -> Result<Arc<Cell>, Fault> {
        let cell = self.row_source.head(&RowKey::head(self.db, key))?;
        self.has_met_expired |= has_expired_part(&cell, self.now());
        Ok(cell)
    }

    /// Whether something of a key that it has read has expired, and is still stored.
    pub fn has_met_expired(&self) -> bool {
        self.has_met_expired
    }

    /// When and how often `key` was used.
    pub fn usage(&self, key: &[u8]) -> KeyUsage {
        self.row_source.usage(self.db, key, self.moment.now)
    }

    /// All bytes of the string at `key`: see [`View::string`].
    pub fn text(&mut self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        let text = self.string(key)?;
        text.map(|text| self.load_text(&text)).transpose()
    }

    /// The string at `key`, if the key is there, without reading a large one.
    ///
    /// # Errors
    /// [`Fault::WrongKind`] for a collection.
    pub fn string(&mut self, key: &[u8]) -> Result<Option<Text>, Fault> {
        let cell = self.cell(key)?;
        if cell.summary().is_some() && !matches!(self.kind(key)?, None | Some(Kind::Text)) {
            return Err(Fault::WrongKind);
        }
        Ok(Visible::of(cell.versions(), self.now()).map(|visible| visible.text()))
    }

    /// What `key` is to plain commands; none when it is absent.
    pub fn kind(&mut self, key: &[u8]) -> Result<Option<Kind>, Fault> {
        Ok(self.holds(key)?.kind())
    }

    /// Whether `key` is there.
    pub fn exists(&mut self, key: &[u8]) -> Result<bool, Fault> {
        let cell = self.cell(key)?;
        let text = Visible::of(cell.versions(), self.now()).is_some();
        Ok(text || (cell.summary().is_some() && self.kind(key)?.is_some()))
    }

    /// When `key` ends; none when it is absent.
    pub fn deadline(&mut self, key: &[u8]) -> Result<Option<Deadline>, Fault> {
        let cell = self.cell(key)?;
        let text = Visible::of(cell.versions(), self.now()).map(|visible| visible.deadline());
        if cell.summary().is_none() {
            return Ok(text);
        }
        let holds = self.holds(key)?;
        Ok(if holds.parts.is_empty() {
            text
        } else {
            Some(holds.ends)
        })
    }

    /// All that a reader may see of `key`, to be kept or written elsewhere.
    pub fn image(&mut self, key: &[u8]) -> Result<Option<Image>, Fault> {
        let cell = self.cell(key)?;
        Ok(Image::of(&*self.load_cell(cell)?, self.now()))
    }
}

impl ReadText for View<'_> {
    fn source(&mut self) -> &mut dyn RowSource {
        self.row_source
    }
}
