//! `RESTORE`. The value is written while the payload is parsed. An error discards the uncommitted writes, leaving the key
//! unchanged.

use bytes::Bytes;

use crate::bloom::restore_filter;
use crate::core::call::Call;
use crate::core::errors::{Answer, BAD_FORMAT, CommandError, SYNTAX, invalid_expire};
use crate::json::restore_document;
use crate::list::{End, push};
use crate::stream::restore_stream;
use redynamo_base::kind::Kind;
use redynamo_base::limits::MAX_STRING_BYTES;
use redynamo_base::memory::HEADROOM;
use redynamo_causality::expiry::Deadline;
use redynamo_model::key_reader::PAGE_ROWS;
use redynamo_model::name::hashed_name;
use redynamo_model::score::to_stored_bytes;
use redynamo_model::{Draft, Ttl};
use redynamo_rdb::write::{LATEST_FIELD_EXPIRY, STREAM_WITHOUT_COUNTERS};
use redynamo_rdb::{self as rdb, DumpPayload, Item, Type};
use redynamo_resp::Reply;

/// The error for a payload with a bad version or checksum in its ten-byte footer.
pub const BAD_FOOTER: &str = "ERR DUMP payload version or checksum are wrong";
const TOO_LARGE: &str =
    "ERR the collection is too large for one command; 'redynamo import' writes it in parts";

/// The overhead of a row in a peer message, excluding its key and data.
const ROW_BYTES: usize = 64;

#[derive(Default)]
struct Options {
    replace: bool,
    absolute: bool,
    idle_seconds: Option<u64>,
    frequency: Option<u8>,
}

impl Options {
    fn parse(call: &Call) -> Result<Options, CommandError> {
        let mut options = Options::default();
        let mut rest = call.cursor(4);
        while !rest.rest().is_empty() {
            if rest.take("REPLACE") {
                options.replace = true;
            } else if rest.take("ABSTTL") {
                options.absolute = true;
            } else if options.frequency.is_none() && rest.take("IDLETIME") {
                let seconds = u64::try_from(rest.expect_int()?);
                options.idle_seconds =
                    Some(seconds.map_err(|_| "ERR Invalid IDLETIME value, must be >= 0")?);
            } else if options.idle_seconds.is_none() && rest.take("FREQ") {
                let frequency = u8::try_from(rest.expect_int()?);
                options.frequency =
                    Some(frequency.map_err(|_| "ERR Invalid FREQ value, must be >= 0 and <= 255")?);
            } else {
                return Err(SYNTAX.into());
            }
        }
        Ok(options)
    }
}

impl From<rdb::RdbError> for CommandError {
    fn from(error: rdb::RdbError) -> CommandError {
        match error {
            rdb::RdbError::Version(_) | rdb::RdbError::Checksum => BAD_FOOTER.into(),
            _ => BAD_FORMAT.into(),
        }
    }
}

pub(super) fn restore(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let options = Options::parse(call)?;
    if !options.replace && draft.exists(key)? {
        return Err("BUSYKEY Target key name already exists.".into());
    }
    let ttl = u64::try_from(call.int(2)?).map_err(|_| "ERR Invalid TTL value, must be >= 0")?;
    let payload = DumpPayload::open(call.arg(3))?;
    let Type::Known(kind) = payload.kind else {
        return Err(BAD_FORMAT.into());
    };
    let mut items = bounded_items(payload, key);
    let origin = if options.absolute { 0 } else { draft.now() };
    let expires_ms = (ttl > 0).then(|| ttl.saturating_add(origin));
    if expires_ms.is_some_and(|ms| i64::try_from(ms).is_err()) {
        return Err(invalid_expire("restore"));
    }
    if expires_ms.is_some_and(|ms| ms <= draft.now()) {
        items.try_for_each(|item| item.map(drop))?;
        draft.remove(key)?;
        return Ok(Reply::ok());
    }
    if kind == Kind::Text {
        let Some(Item::Text(text)) = items.next().transpose()? else {
            return Err(BAD_FORMAT.into());
        };
        draft.set(key, text, Ttl::Set(expires_ms.into()))?;
    } else {
        draft.remove(key)?;
        let lacks_counters = call.arg(3).starts_with(&[STREAM_WITHOUT_COUNTERS]);
        match kind {
            Kind::Stream => restore_stream(draft, key, items, lacks_counters)?,
            Kind::Json => restore_document(draft, key, items.next().transpose()?)?,
            Kind::Bloom => restore_filter(draft, key, items)?,
            _ => restore_collection(draft, key, kind, items)?,
        }
        if expires_ms.is_some() {
            draft.set_deadline(key, expires_ms.into())?;
        }
    }
    draft.restore_access_stats(key, options.idle_seconds, options.frequency);
    Ok(Reply::ok())
}

/// Yields a payload's items, and fails once they exceed the size of one peer message. A short payload can expand to very many
/// rows.
fn bounded_items(
    mut payload: DumpPayload,
    key: &[u8],
) -> impl Iterator<Item = Result<Item, CommandError>> {
    let (mut space_left, mut growth) = (MAX_STRING_BYTES, HEADROOM.growth());
    let mut group = 0;
    let mut consumer = 0;
    std::iter::from_fn(move || payload.next_item().transpose()).map(move |item| {
        let item = item?;
        let size = match &item {
            Item::Element(name) | Item::Scored { member: name, .. } => name.len(),
            Item::Field { name, value, .. } => name.len() + value.len(),
            Item::Entry { fields, .. } => fields.iter().map(|field| field.len() + 1).sum(),
            Item::Group { name, .. } => {
                group = name.len();
                group
            }
            Item::Consumer { name, .. } => {
                consumer = name.len();
                group + consumer
            }
            Item::Chunk { data, .. } => data.len(),
            Item::Pending { .. } => group + consumer,
            Item::Message { producer, name, .. } => 2 * (producer.len() + name.len()),
            _ => 0,
        };
        space_left = space_left
            .checked_sub(ROW_BYTES + key.len() + size)
            .ok_or(TOO_LARGE)?;
        growth.measure()?;
        Ok(item)
    })
}

fn restore_collection(
    draft: &mut Draft,
    key: &[u8],
    kind: Kind,
    items: impl Iterator<Item = Result<Item, CommandError>>,
) -> Result<(), CommandError> {
    let mut items = items.peekable();
    items.peek().ok_or(BAD_FORMAT)?;
    draft.open_key_for_write(key, kind)?;
    let (mut list, mut lasting) = (Vec::new(), Vec::new());
    let put_lasting = |draft: &mut Draft, lasting: &mut Vec<(_, Bytes)>| {
        let count = lasting.len() as u64;
        let added = draft.put_elements((key, kind), lasting.drain(..), |value| value)?;
        (added == count)
            .then_some(())
            .ok_or(CommandError::from(BAD_FORMAT))
    };
    for item in items {
        let (name, value, deadline) = match item? {
            Item::Element(element) if kind == Kind::List => {
                list.push(element);
                continue;
            }
            Item::Element(member) => (member, Bytes::new(), Deadline::Never),
            Item::Scored { member, score } => (member, to_stored_bytes(score), Deadline::Never),
            Item::Field {
                expires: Some(ms), ..
            } if ms <= draft.now() => continue,
            // The value is copied, since a slice would keep its whole listpack in the cache.
            Item::Field {
                name,
                value,
                expires,
            } => (
                name,
                Bytes::copy_from_slice(&value),
                expires.map(|ms| ms.min(LATEST_FIELD_EXPIRY)).into(),
            ),
            _ => return Err(BAD_FORMAT.into()),
        };
        if deadline != Deadline::Never || lasting.len() == PAGE_ROWS {
            put_lasting(draft, &mut lasting)?;
        }
        let name = hashed_name(&name);
        if deadline == Deadline::Never {
            lasting.push((name, value));
        } else if !draft.put_element(key, kind, &name, value, Ttl::Set(deadline))? {
            return Err(BAD_FORMAT.into());
        }
    }
    put_lasting(draft, &mut lasting)?;
    Ok(push(draft, key, End::Right, &list)?)
}
