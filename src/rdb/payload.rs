//! The payload of `DUMP`: a type byte, a value, the format's version and a checksum.

use super::input::Input;
use super::reader::KEY_METADATA;
use super::value::Value;
use super::{Dialect, Item, RdbError, Result, Type, foreign};
use redynamo_base::crc64::crc64;
use redynamo_base::limits::MAX_STRING_BYTES;

/// An incremental decoder for a value in `DUMP` format.
pub struct DumpPayload<'a> {
    pub kind: Type,
    /// Whether a module had attached metadata to the key, which is skipped.
    pub has_metadata: bool,
    input: Input<&'a [u8]>,
    value: Value,
}

impl<'a> DumpPayload<'a> {
    /// Checks the RDB version and checksum at the end of a `DUMP` payload. Returns the payload without this trailer, and the
    /// version. Fails only with [`RdbError::Version`] or [`RdbError::Checksum`].
    pub fn verify(payload: &[u8]) -> Result<(&[u8], u16)> {
        let (summed, sum) = payload.split_last_chunk().ok_or(RdbError::Checksum)?;
        let (body, version) = summed.split_last_chunk().ok_or(RdbError::Checksum)?;
        let version = u16::from_le_bytes(*version);
        Dialect::of(version)?;
        if crc64(summed) == u64::from_le_bytes(*sum) {
            Ok((body, version))
        } else {
            Err(RdbError::Checksum)
        }
    }

    /// Verifies a payload and reads its type. Bytes after the value are ignored, as Redis ignores them.
    pub fn open(payload: &'a [u8]) -> Result<DumpPayload<'a>> {
        let (body, version) = DumpPayload::verify(payload)?;
        let dialect = Dialect::of(version)?;
        let mut input = Input::new(body, MAX_STRING_BYTES.max(body.len()) as u64);
        let mut code = input.byte()?;
        let has_metadata = code == KEY_METADATA && dialect == Dialect::Redis;
        if has_metadata {
            foreign::skip_key_metadata(&mut input)?;
            code = input.byte()?;
        }
        let (kind, value) = Value::begin(&mut input, code, dialect)?;
        Ok(DumpPayload {
            kind,
            has_metadata,
            input,
            value,
        })
    }

    pub fn next_item(&mut self) -> Result<Option<Item>> {
        self.value.next(&mut self.input, u64::MAX)
    }
}
