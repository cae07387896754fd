//! Reads an RDB snapshot record by record.

use std::io::Read;

use bytes::Bytes;

use super::input::Input;
use super::module::split_id;
use super::saved_indexes::{SEARCH_MODULE, SavedIndex, read_indexes};
use super::value::Value;
use super::{Dialect, Item, RdbError, Result, Type, foreign};

pub(super) const KEY_METADATA: u8 = 243;
/// Valkey uses opcode 243 for slot imports, where Redis uses it for key metadata.
const SLOT_IMPORT: u8 = 243;
const SLOT_INFO: u8 = 244;
pub(super) const FUNCTION: u8 = 245;
pub(super) const MODULE_AUX: u8 = 247;
const IDLE: u8 = 248;
const FREQUENCY: u8 = 249;
pub(super) const AUX: u8 = 250;
const RESIZE: u8 = 251;
pub(super) const EXPIRY_MS: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
pub(super) const SELECT: u8 = 254;
const END: u8 = 255;

/// Long strings are read in chunks of this many bytes.
const PART: u64 = 1 << 20;

/// Returns whether a file that begins with these bytes is a snapshot.
pub fn is_snapshot(start: &[u8]) -> bool {
    start.starts_with(b"REDIS") || start.starts_with(b"VALKEY")
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotKey {
    pub db: u64,
    pub name: Bytes,
    pub kind: Type,
    /// The expiry time, in Unix milliseconds.
    pub expires: Option<u64>,
}

/// A top-level record of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotRecord {
    /// A key, whose value [`SnapshotReader::next_item`] yields.
    Key(SnapshotKey),
    /// The code of a function library.
    Library(Bytes),
    /// Search indexes, and a description of those that cannot be read.
    Indexes(Vec<SavedIndex>, Option<String>),
    /// The name and value of an auxiliary field, such as `redis-ver`.
    Aux(Bytes, Bytes),
    /// Describes an unsupported record that was skipped.
    Omitted(String),
}

/// Reads a record that a module keeps outside the keys. Returns `None` if it holds no data.
///
/// The modules of Redis Stack write such records into every snapshot. Unused, they write no field, or 0 as their count of
/// indexes, dictionaries or libraries.
fn module_record(input: &mut Input<impl Read>) -> Result<Option<SnapshotRecord>> {
    let (name, version) = split_id(input.length()?);
    let _before_or_after_keys = input.integer_field()?;
    if name == SEARCH_MODULE {
        let (indexes, unread) = read_indexes(&input.all_fields()?, version);
        let has_data = !indexes.is_empty() || unread.is_some();
        return Ok(has_data.then_some(SnapshotRecord::Indexes(indexes, unread)));
    }
    let omitted = SnapshotRecord::Omitted(format!("data of the module {name}"));
    Ok(input.skip_fields()?.then_some(omitted))
}

/// A streaming snapshot reader. It never reads past the end of the snapshot. The input should be buffered.
pub struct SnapshotReader<R> {
    input: Input<R>,
    version: u16,
    dialect: Dialect,
    db: u64,
    /// The expiry time of the next key.
    expires: Option<u64>,
    value: Value,
}

impl<R: Read> SnapshotReader<R> {
    /// Reads the header.
    pub fn open(input: R) -> Result<SnapshotReader<R>> {
        let mut input = Input::new(input, u32::MAX.into());
        let header = input.array::<9>()?;
        let digits = header
            .strip_prefix(b"REDIS")
            .or(header.strip_prefix(b"VALKEY"));
        let version = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
        let version = version.ok_or(RdbError::Damaged("header"))?;
        Ok(SnapshotReader {
            input,
            version,
            dialect: Dialect::of(version)?,
            db: 0,
            expires: None,
            value: Value::Done,
        })
    }

    /// Returns how many bytes have been read.
    pub fn position(&self) -> u64 {
        self.input.position
    }

    /// Returns the next item of the current key's value.
    pub fn next_item(&mut self) -> Result<Option<Item>> {
        self.value.next(&mut self.input, PART)
    }

    /// Returns the next record, skipping the rest of the current key. At the end, verifies the checksum and returns `None`.
    pub fn next_record(&mut self) -> Result<Option<SnapshotRecord>> {
        while self.next_item()?.is_some() {}
        let input = &mut self.input;
        let record = loop {
            match input.byte()? {
                SLOT_IMPORT if self.dialect == Dialect::Valkey => {
                    input.skip_string()?;
                    for _ in 0..input.length()? {
                        input.skip_lengths(2)?;
                    }
                    break SnapshotRecord::Omitted("an unfinished slot migration".to_owned());
                }
                KEY_METADATA => {
                    foreign::skip_key_metadata(input)?;
                    break SnapshotRecord::Omitted(
                        "metadata that a module attached to a key".to_owned(),
                    );
                }
                SLOT_INFO => input.skip_lengths(3)?,
                FUNCTION => break SnapshotRecord::Library(input.string()?),
                MODULE_AUX => {
                    if let Some(record) = module_record(input)? {
                        break record;
                    }
                }
                IDLE => input.skip_lengths(1)?,
                FREQUENCY => drop(input.byte()?),
                AUX => break SnapshotRecord::Aux(input.string()?, input.string()?),
                RESIZE => input.skip_lengths(2)?,
                EXPIRY_MS => self.expires = Some(input.time()?.unwrap_or(0)),
                EXPIRY_SECONDS => {
                    self.expires = Some(u64::from(u32::from_le_bytes(input.array()?)) * 1000)
                }
                SELECT => self.db = input.length()?,
                END => return self.check_sum().map(|()| None),
                code => {
                    let name = input.string()?;
                    let (kind, value) = Value::begin(input, code, self.dialect)?;
                    self.value = value;
                    break SnapshotRecord::Key(SnapshotKey {
                        db: self.db,
                        name,
                        kind,
                        expires: self.expires.take(),
                    });
                }
            }
        };
        Ok(Some(record))
    }

    /// Verifies the snapshot's checksum, if any: there is none before RDB 5, and `rdbchecksum no` writes 0.
    fn check_sum(&mut self) -> Result<()> {
        if self.version < 5 {
            return Ok(());
        }
        let computed = self.input.checksum;
        let stated = u64::from_le_bytes(self.input.array()?);
        if stated == 0 || stated == computed {
            Ok(())
        } else {
            Err(RdbError::Checksum)
        }
    }
}
