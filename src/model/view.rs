//! The source of rows, and the view that read-only commands use.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::compact::CompactLimits;
use super::draft::DraftContext;
use super::image::VisibleValues;
use super::key_list::{FlushMethod, KeyPage, PageRequest};
use super::key_reader::{KeyReader, KeyedCell, PAGE_ROWS, RowPage, may_have_expired_data};
use super::rank;
use super::row::RowKey;
use super::text::{ReadText, SizeThresholds};
use super::visible::VisibleRow;
use redynamo_base::id::{Db, Region};
use redynamo_base::kind::Kind;
use redynamo_base::kind::RowTag;
use redynamo_base::memory::{Budget, NO_MEMORY, NoHeadroom};
use redynamo_base::store_error::StoreError;
use redynamo_base::type_settings::TypeSettings;
use redynamo_causality::context::{Context, ContextSigner};
use redynamo_causality::expiry::Deadline;
use redynamo_causality::text::{PagedString, StringReadError};
use redynamo_causality::{Cell, Clock, Moment, StringData};
use redynamo_resp::Protocol;

/// Why rows could not be read or changed, through no fault of the command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("storage: {0}")]
    Store(String),
    /// The node is not accepting writes. Nothing was changed.
    #[error("{0}")]
    NoWrites(String),
    /// The node cannot issue dots (write ids): it could not reserve more, or it needs a new actor id first.
    #[error("cannot assign a version to the write: {0}")]
    NoDots(&'static str),
    /// The key holds a different type than the command expects.
    #[error("the key holds a different type of value")]
    WrongKind,
    /// An element's name is too long for a row key.
    #[error("an element's name is too long")]
    LongName,
    /// A rank query paused while counting the rows of a large collection. The caller must retry to continue the count.
    #[error("the elements of a large collection are still being counted to determine ranks")]
    Uncounted,
    /// Evaluation was interrupted so that the command can be restarted, for example after fetching missing rows. Clients never
    /// see this error.
    #[error("the command must be restarted")]
    Stopped,
    /// A large value exceeds the budget for in-flight data, or a command needs more memory than is free.
    #[error("{NO_MEMORY}")]
    NoMemory,
    /// A delta patches a version of this row that the replica lacks. None of the delta was applied.
    #[error("the version to be modified is missing on this node")]
    NoBase(Bytes),
    /// A script has blocked these rows for too long. Holds the error message for waiting clients.
    #[error("{0}")]
    Busy(String),
    /// Two sites write the database, and could not merge this change. Holds the reason.
    #[error("two sites write this database, and {0}")]
    Shared(&'static str),
}

impl Fault {
    pub const SHARED_FLUSH: Fault = Fault::Shared(
        "a flush would bring back the counters that the other increments; delete its keys instead",
    );
}

impl From<StringReadError> for Fault {
    fn from(error: StringReadError) -> Fault {
        Fault::Store(error.to_string())
    }
}

impl From<StoreError> for Fault {
    fn from(error: StoreError) -> Fault {
        Fault::Store(error.to_string())
    }
}

impl From<NoHeadroom> for Fault {
    fn from(_: NoHeadroom) -> Fault {
        Fault::NoMemory
    }
}

/// The error message for refusing writes after a peer or client referred to a dot that this node has not issued.
pub const UNISSUED_DOT_MESSAGE: &str =
    "a request refers to a write by this node that is missing from its disk";

const NO_PAGES: &str = "internal error: this row source cannot read the pages of a large value";

/// A lazy iterator over rows in order.
pub type KeyedCellIter = Box<dyn Iterator<Item = Result<KeyedCell, Fault>> + Send>;

/// Is offered the name and the stored cell of a row, and returns whether to go on. It may run while the cache is locked.
pub type StoredRowVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> bool + 'a;

/// A cell that needs no allocation if it is decoded for one reader.
pub enum PeekedCell {
    Own(Cell),
    Shared(Arc<Cell>),
}

impl PeekedCell {
    #[inline]
    pub fn cell(&self) -> &Cell {
        match self {
            PeekedCell::Own(cell) => cell,
            PeekedCell::Shared(cell) => cell,
        }
    }

    #[inline]
    pub fn into_shared(self) -> Arc<Cell> {
        match self {
            PeekedCell::Own(cell) if cell.has_nothing_to_store() => Cell::shared_empty(),
            PeekedCell::Own(cell) => Arc::new(cell),
            PeekedCell::Shared(cell) => cell,
        }
    }
}

/// Provides rows to views and drafts. A missing row reads as an empty cell.
pub trait RowSource {
    /// Reads a row by its encoded key. Like all reads in this trait, it excludes versions hidden by a range tombstone.
    fn read_row(&mut self, row: &Bytes) -> Result<Arc<Cell>, Fault>;

    /// Like [`Self::read_row`], for an element of the key with this head row. Instead of returning a plain or empty cell, the source
    /// may append its stored form to `stored`. If the head row, as this source gave it, has no elements and was no guess, the source
    /// need only count the work.
    fn read_element(
        &mut self,
        (head, _has_elements): (&Bytes, bool),
        (tag, element): (RowTag, &[u8]),
        _stored: &mut Vec<u8>,
    ) -> Result<Option<Arc<Cell>>, Fault> {
        self.read_row(&RowKey::element(head, tag, element))
            .map(Some)
    }

    /// Counts rows of the key with this head row that the caller has handled without reading them.
    fn count_work(&mut self, _head: &Bytes, _rows: usize) -> Result<(), Fault> {
        Ok(())
    }

    /// Like [`Self::read_row`], for a head row that the caller does not keep.
    fn peek_head(&mut self, row: &Bytes) -> Result<PeekedCell, Fault> {
        self.read_row(row).map(PeekedCell::Shared)
    }

    /// Reads up to `limit` stored rows of one key in `[from, to)`, ascending. Also returns a cursor if there may be more.
    fn range(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault>;

    /// Reads rows of one key in `[from, to)`, descending. If there may be more, also returns the `to` for the next page.
    fn range_back(&mut self, from: &Bytes, to: &Bytes, limit: usize) -> Result<RowPage, Fault> {
        let mut rows = read_all_pages(from, |first| self.range(first, to, limit))?;
        rows.reverse();
        let more = (rows.len() > limit).then(|| rows[limit.saturating_sub(1)].0.clone());
        rows.truncate(limit);
        Ok((rows, more))
    }

    /// Offers `each` the first rows of one collection in `[from, to)`, as far as they are at hand and nothing hides them. Unless
    /// those were all, returns the bound from which to read the rest, including a row at which `each` has stopped.
    fn walk_cached(
        &mut self,
        (from, to): (&Bytes, &Bytes),
        is_descending: bool,
        _each: &mut StoredRowVisitor,
    ) -> Result<Option<Bytes>, Fault> {
        Ok(Some(if is_descending { to } else { from }.clone()))
    }

    /// Returns the first or last row with `row_prefix`, if it is cached.
    fn first_or_last_row_if_cached(
        &mut self,
        _row_prefix: &[u8],
        _from_back: bool,
    ) -> Result<Option<KeyedCell>, Fault> {
        Ok(None)
    }

    /// Counts the rows of the same collection or index that sort before `row`, which need not exist.
    fn rank(&mut self, row: &Bytes) -> Result<u64, Fault> {
        rank::rank_by_scan(self, row)
    }

    /// Returns the row at the zero-based `rank` among the rows with `row_prefix`, or `None` if that is out of range.
    fn at_rank(&mut self, row_prefix: &Bytes, rank: u64) -> Result<Option<Bytes>, Fault> {
        rank::row_at_rank_by_scan(self, row_prefix, rank)
    }

    /// Iterates over a snapshot of one key's rows in `[from, to)`.
    fn iter_rows(&mut self, from: &Bytes, to: &Bytes) -> Result<KeyedCellIter, Fault> {
        let rows = read_all_pages(from, |first| self.range(first, to, PAGE_ROWS))?;
        Ok(Box::new(rows.into_iter().map(Ok)))
    }

    /// Iterates in descending order over a snapshot of one key's rows in `[from, to)`.
    fn iter_rows_back(&mut self, from: &Bytes, to: &Bytes) -> Result<KeyedCellIter, Fault> {
        let rows = read_all_pages(to, |end| self.range_back(from, end, PAGE_ROWS))?;
        Ok(Box::new(rows.into_iter().map(Ok)))
    }

    /// Returns what [`Self::keep_text`] was given for the key of this head row, unless its elements have changed since.
    fn kept_text(&mut self, _head: &Bytes) -> Option<Bytes> {
        None
    }

    /// Offers the cache a text that depends on nothing but a key's elements.
    fn keep_text(&mut self, _head: &Bytes, _text: &[u8]) {}

    /// Reads a small byte range of a paged value.
    fn read_pages(&mut self, _paged: &PagedString, _range: Range<usize>) -> Result<Bytes, Fault> {
        Err(Fault::Store(NO_PAGES.into()))
    }

    /// Opens a snapshot of a paged value, which later writes do not affect.
    fn open_pages_snapshot(&mut self, _paged: &PagedString) -> Result<StringData, Fault> {
        Err(Fault::Store(NO_PAGES.into()))
    }

    /// Returns the size thresholds for large values.
    fn size_thresholds(&self) -> SizeThresholds {
        SizeThresholds::default()
    }

    /// Returns the memory budget to which loaded large values are charged.
    fn memory_budget(&self) -> Option<Arc<Budget>> {
        None
    }

    /// Returns the region's clock for a head row that has been read. Deleting a collection uses it as the range tombstone.
    fn region_clock(&self, head: &[u8]) -> Clock;

    /// Locks another region for a [multi-region draft](super::Draft::allow_any_region), and returns its actor and dot counter.
    fn lock_region(&mut self, _region: Region, _moment: Moment) -> Result<DraftContext, Fault> {
        Err(Fault::Store(
            "internal error: a command limited to one region tried to lock another".into(),
        ))
    }

    /// Lists keys that exist at `now`. Returns `None` if this row source cannot lock the whole database, so that keys could be
    /// added meanwhile.
    fn list_keys(&mut self, _request: &PageRequest, _now: u64) -> Result<Option<KeyPage>, Fault> {
        Ok(None)
    }

    /// Counts the keys of a database, including expired ones that are not deleted yet. `None` as for [`Self::list_keys`].
    fn count_keys(&mut self, _db: Db) -> Result<Option<u64>, Fault> {
        Ok(None)
    }

    /// Draws a key that exists at `now`, each with the same chance. `None` does not prove that there is none: only a listing does.
    fn draw_key(&mut self, _db: Db, _now: u64) -> Result<Option<Bytes>, Fault> {
        Ok(None)
    }

    /// Has the step delete all stored rows of a database, if it can. This cannot be undone short of discarding the draft.
    fn flush(&mut self, _db: Db) -> Result<FlushMethod, Fault> {
        Ok(FlushMethod::ByListing)
    }

    /// Returns the regions that were locked or read, in order of first access.
    fn accessed_regions(&self) -> &[Region] {
        &[]
    }

    /// Returns how many rows this evaluation has lacked. If any, it has read guesses, and will be repeated.
    fn missing_row_count(&self) -> usize {
        0
    }

    /// Returns a random number. The default is constant, so sources that serve clients override it.
    fn next_random(&mut self) -> u64 {
        0
    }

    /// Nothing calls this: see [`ClusterWideFeatures`].
    fn shared_features(&self) -> ClusterWideFeatures {
        ClusterWideFeatures::default()
    }

    fn type_settings(&self) -> TypeSettings {
        TypeSettings::default()
    }

    /// Returns the size limits of Redis' compact encodings.
    fn compact_encoding_limits(&self) -> CompactLimits {
        CompactLimits::default()
    }

    /// Returns a key's last access time and access frequency, if they are tracked.
    fn key_access_stats(&self, _db: Db, _key: &[u8], _now: u64) -> KeyUsage {
        KeyUsage::default()
    }

    /// Sets a key's access frequency under an LFU eviction policy, and otherwise its last access time.
    fn set_key_access_stats(&self, _db: Db, _key: &[u8], _now: u64, _usage: KeyUsage) {}
}

/// Concatenates the pages that `read` returns. Each page names the start of the next one.
fn read_all_pages(
    start: &Bytes,
    mut read: impl FnMut(&Bytes) -> Result<RowPage, Fault>,
) -> Result<Vec<KeyedCell>, Fault> {
    let (mut rows, mut next) = (Vec::new(), Some(start.clone()));
    while let Some(start) = next {
        let (page, rest) = read(&start)?;
        rows.extend(page);
        next = rest;
    }
    Ok(rows)
}

/// What all members of the cluster support, which is always everything. The type is part of the library's interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterWideFeatures {
    /// The short cursors of scans.
    pub(crate) short_cursors: bool,
    /// Long members of sorted sets, and expiries that are stamped after their deadline.
    pub(crate) new_rows: bool,
}

impl Default for ClusterWideFeatures {
    fn default() -> Self {
        ClusterWideFeatures {
            short_cursors: true,
            new_rows: true,
        }
    }
}

/// A key's access statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeyUsage {
    /// The last access time, in milliseconds since the epoch, rounded down.
    pub last_ms: Option<u64>,
    /// The logarithmic LFU access counter, as in Redis; `None` if access frequencies are not tracked.
    pub frequency: Option<u8>,
    /// Whether `RESTORE` set the access time. If so, it is used even though the restore wrote the key more recently.
    pub backdated: bool,
    /// Reads up to this time may have gone unrecorded.
    pub unknown_until_ms: u64,
}

impl KeyUsage {
    /// Returns the key's last access time, given its last write time.
    pub fn last_access_ms(&self, written_ms: u64) -> u64 {
        let counts = |last: &u64| self.backdated || *last > written_ms;
        self.last_ms.filter(counts).unwrap_or(written_ms)
    }
}

/// A read-only view of one database at one point in time.
pub struct View<'a> {
    row_source: &'a mut dyn RowSource,
    sealer: &'a ContextSigner,
    db: Db,
    moment: Moment,
    has_met_expired: bool,
    /// The protocol of the client, if the reply goes to it unread.
    pub protocol: Option<Protocol>,
}

impl<'a> View<'a> {
    pub fn new(
        row_source: &'a mut dyn RowSource,
        signer: &'a ContextSigner,
        db: Db,
        moment: Moment,
    ) -> Self {
        View {
            row_source,
            sealer: signer,
            db,
            moment,
            has_met_expired: false,
            protocol: None,
        }
    }

    /// Returns the signed causal context for a client that has read `cell` under `key`.
    pub fn signed_causal_context(&self, key: &[u8], cell: &Cell) -> String {
        let more = cell.summary().is_some_and(|it| !it.parts.is_empty());
        let clear = more.then(|| self.row_source.region_clock(&RowKey::head(self.db, key)));
        let context = Context::from_versions(cell.versions());
        Context { clear, ..context }.sign_and_encode(self.sealer, self.db, key)
    }

    /// Returns the signed causal context for a client that has read one row of a collection.
    pub fn signed_row_causal_context(&self, row: &[u8], cell: &Cell) -> String {
        Context::from_versions(cell.versions()).sign_and_encode(self.sealer, self.db, row)
    }

    pub fn db(&self) -> Db {
        self.db
    }

    /// Wall time of the view, in milliseconds since the epoch.
    pub fn now(&self) -> u64 {
        self.moment.now
    }

    /// Returns a key's cell, including expired versions.
    pub fn cell(&mut self, key: &[u8]) -> Result<Arc<Cell>, Fault> {
        let cell = self.row_source.read_row(&RowKey::head(self.db, key))?;
        self.has_met_expired |= may_have_expired_data(&cell, self.now());
        Ok(cell)
    }

    /// Returns whether the view has read a key with expired data that is not deleted yet.
    pub fn has_read_expired_key(&self) -> bool {
        self.has_met_expired
    }

    pub fn key_access_stats(&self, key: &[u8]) -> KeyUsage {
        self.row_source
            .key_access_stats(self.db, key, self.moment.now)
    }

    /// Like [`View::string`], but loads all bytes.
    pub fn string_bytes(&mut self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        let text = self.string(key)?;
        text.map(|text| self.load_whole_string(&text)).transpose()
    }

    /// Returns the string at `key`, if it exists. The bytes of a large value are not loaded.
    ///
    /// # Errors
    /// [`Fault::WrongKind`] for a collection.
    pub fn string(&mut self, key: &[u8]) -> Result<Option<StringData>, Fault> {
        let peeked = self.row_source.peek_head(&RowKey::head(self.db, key))?;
        let cell = peeked.cell();
        self.has_met_expired |= may_have_expired_data(cell, self.now());
        if cell.summary().is_some() && !matches!(self.kind(key)?, None | Some(Kind::Text)) {
            return Err(Fault::WrongKind);
        }
        Ok(VisibleRow::of(cell, self.now()).map(|visible| visible.resolved_value()))
    }

    /// Returns the type of `key` as ordinary commands see it, or `None` if the key does not exist.
    pub fn kind(&mut self, key: &[u8]) -> Result<Option<Kind>, Fault> {
        Ok(self.contents(key)?.kind())
    }

    pub fn exists(&mut self, key: &[u8]) -> Result<bool, Fault> {
        let cell = self.cell(key)?;
        let text = VisibleRow::of(&cell, self.now()).is_some();
        Ok(text || (cell.summary().is_some() && self.kind(key)?.is_some()))
    }

    /// Returns the expiry of `key`, or `None` if the key does not exist.
    pub fn deadline(&mut self, key: &[u8]) -> Result<Option<Deadline>, Fault> {
        let cell = self.cell(key)?;
        let text = VisibleRow::of(&cell, self.now()).map(|visible| visible.deadline());
        if cell.summary().is_none() {
            return Ok(text);
        }
        Ok(self.contents(key)?.collections_deadline().or(text))
    }

    /// Returns a copy of the visible string values of `key` with their deadlines.
    pub fn visible_values(&mut self, key: &[u8]) -> Result<Option<VisibleValues>, Fault> {
        let cell = self.cell(key)?;
        let loaded = self.load_large_values(cell)?;
        Ok(VisibleValues::from_cell(&loaded, self.now()))
    }
}

impl ReadText for View<'_> {
    fn source(&mut self) -> &mut dyn RowSource {
        self.row_source
    }
}
