//! Internal commands for copying a key between regions.
//!
//! Each command runs at the coordinator of one key, and reads, writes or deletes its contents, collections a page at a time.
//! Clients cannot call them.

use bytes::Bytes;

use crate::WriteCommand;
use crate::read::ReadCommand;
use redynamo_base::codec::{Decoded, Reader, put_bytes, put_varint};
use redynamo_base::kind::RowTag;
use redynamo_base::num::parse_i64;
use redynamo_causality::expiry::Deadline;
use redynamo_commands::core::errors::SYNTAX;
use redynamo_commands::core::notify::Events;
use redynamo_commands::core::spec::{Group, Handler, Keys, Spec};
use redynamo_commands::{Answer, Call};
use redynamo_model::key_reader::ExportedElement;
use redynamo_model::{Draft, KeyReader, View, VisibleValues};
use redynamo_resp::Reply;

static INTERNAL_COMMANDS: [Spec; 5] = [
    read_command_spec(".IMAGE", "key", export_key_without_elements).arity(2),
    read_command_spec(".PARCELS", "key from", export_element_page).arity(3),
    write_command_spec(".PUT", "key nx [value deadline ...]", put_string).arity(-3),
    write_command_spec(".FILL", "key over deadline text [parcel ...]", put_elements)
        .arity(-5)
        .events(Events::StoringInner),
    write_command_spec(".REMOVE", "key context", remove_versions_in_context).arity(3),
];

pub const fn read_command_spec(name: &'static str, syntax: &'static str, run: ReadCommand) -> Spec {
    Spec::new(name, syntax, Group::Dynamo, Handler::Read(run)).keys(Keys::FIRST)
}

pub const fn write_command_spec(
    name: &'static str,
    syntax: &'static str,
    run: WriteCommand,
) -> Spec {
    Spec::new(name, syntax, Group::Dynamo, Handler::Write(run))
        .events(Events::Inner)
        .keys(Keys::FIRST)
}

/// Looks up an internal command by name.
#[inline]
pub fn find_internal_command(name: &[u8]) -> Option<&'static Spec> {
    INTERNAL_COMMANDS
        .iter()
        .find(|spec| spec.name.as_bytes() == name)
}

/// A snapshot of a key without the elements of its collections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyWithoutElements {
    /// The causal context of the read.
    pub(crate) context: Bytes,
    /// The key's string value and its siblings.
    pub(crate) image: Option<VisibleValues>,
    /// Whether the key holds collections.
    pub(crate) more: bool,
    /// The expiry time of the key's collections.
    pub(crate) ends: Deadline,
}

/// `.IMAGE key`: returns the causal context, whether the key holds collections, their expiry time, and then the value and expiry
/// time of each string version, winner first. Returns nil for a missing key.
fn export_key_without_elements(call: &Call, view: &mut View) -> Answer {
    let key = call.arg(1);
    let holds = view.contents(key)?;
    if holds.kind().is_none() {
        return Ok(Reply::Nil);
    }
    let image = view.visible_values(key)?;
    let cell = view.cell(key)?;
    let context = view.signed_causal_context(key, &cell);
    let head = [
        Reply::bulk(context),
        Reply::Int((!holds.parts.is_empty()).into()),
        deadline_reply(holds.ends),
    ];
    let values = image
        .iter()
        .flat_map(|image| [&image.winner].into_iter().chain(&image.siblings));
    let parts =
        values.flat_map(|(data, deadline)| [Reply::bulk(data.clone()), deadline_reply(*deadline)]);
    Ok(Reply::Array(head.into_iter().chain(parts).collect()))
}

/// Parses the reply of the internal `.IMAGE` command ([`export_key_without_elements`]), which describes a key without its elements.
pub(crate) fn parse_key_without_elements(parts: Vec<Reply>) -> Option<KeyWithoutElements> {
    let mut parts = parts.into_iter();
    let (Some(Reply::Bulk(context)), Some(Reply::Int(more)), Some(Reply::Int(ends))) =
        (parts.next(), parts.next(), parts.next())
    else {
        return None;
    };
    let mut values = Vec::new();
    while let (Some(Reply::Bulk(data)), Some(Reply::Int(deadline))) = (parts.next(), parts.next()) {
        values.push((data, deadline_from_ms(deadline)));
    }
    let image = split_winner_and_siblings(values);
    Some(KeyWithoutElements {
        context,
        image,
        more: more != 0,
        ends: deadline_from_ms(ends),
    })
}

/// `.PARCELS key from`: returns the next cursor (nil at the end), followed by a page of the key's elements.
fn export_element_page(call: &Call, view: &mut View) -> Answer {
    let (elements, next) = view.export_element_page(call.arg(1), call.arg(2))?;
    let encoded = elements.iter().map(|it| Reply::Bulk(encode(it)));
    let parts = [Reply::bulk_or_nil(next)].into_iter().chain(encoded);
    Ok(Reply::Array(parts.collect()))
}

/// `.PUT key nx value deadline …`: stores a string and its siblings, winner first, or deletes the key if no value is given.
/// Returns 0 if `nx` is 1 and the key exists.
fn put_string(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    if call.arg(2) == "1" && draft.exists(key)? {
        return Ok(Reply::Int(0));
    }
    let (pairs, _) = call.args.get(3..).unwrap_or_default().as_chunks();
    let values = pairs.iter().map(|[value, deadline]| {
        let deadline = parse_i64(deadline).and_then(|ms| u64::try_from(ms).ok());
        (value.clone(), Deadline::from(deadline))
    });
    match split_winner_and_siblings(values) {
        Some(image) => draft.put_string_siblings(key, &image)?,
        None => drop(draft.remove(key)?),
    }
    Ok(Reply::Int(1))
}

/// The internal command `.FILL key over deadline text element …`, which writes elements copied from another key and returns their
/// count. If `over` is 1, the key is deleted first. `deadline` is the expiry time, or `-` to set none. `text` is 1 if the key
/// also holds a string as a concurrent value.
fn put_elements(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    if call.arg(2) == "1" {
        draft.remove(key)?;
    }
    let decoded = call.args.get(5..).ok_or(SYNTAX)?.iter().map(decode);
    let elements: Vec<_> = decoded.collect::<Decoded<_>>().map_err(|_| SYNTAX)?;
    if let Some(kind) = elements.first().and_then(|it| it.tag.kind())
        && draft.kind(key)?.is_none()
    {
        draft.open_key_for_write(key, kind)?;
    }
    if let Some(ms) = parse_i64(call.arg(3)).and_then(|ms| u64::try_from(ms).ok()) {
        let text = call.arg(4) == "1";
        draft
            .editor()
            .set_copied_key_deadline(key, text, Deadline::At(ms))?;
    }
    let count = elements.len();
    draft.editor().put_exported_elements(key, elements)?;
    Ok(Reply::Int(count as i64))
}

/// `.REMOVE key context`: deletes only the versions in the causal context.
fn remove_versions_in_context(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    let context = draft
        .verify_causal_context(key, call.arg(2))
        .map_err(|error| format!("ERR invalid context: {error}"))?;
    draft.remove_with_context(key, &context)?;
    Ok(Reply::ok())
}

pub fn encode(exported: &ExportedElement) -> Bytes {
    let mut out = vec![exported.tag.byte()];
    put_bytes(&mut out, &exported.name);
    let values = [&exported.image.winner]
        .into_iter()
        .chain(&exported.image.siblings);
    put_varint(&mut out, 1 + exported.image.siblings.len() as u64);
    for (data, deadline) in values {
        put_bytes(&mut out, data);
        put_varint(&mut out, deadline.ms().map_or(0, |ms| ms.saturating_add(1)));
    }
    out.into()
}

pub fn decode(raw: &Bytes) -> Decoded<ExportedElement> {
    use redynamo_base::codec::DecodeError::Unknown;
    let mut reader = Reader::new(raw.clone());
    let tag = RowTag::of(reader.u8()?).ok_or(Unknown("tag"))?;
    let name = reader.bytes()?;
    let mut values = Vec::new();
    for _ in 0..reader.count()? {
        let data = reader.bytes()?;
        values.push((data, Deadline::from(reader.varint()?.checked_sub(1))));
    }
    reader.finish()?;
    let image = split_winner_and_siblings(values).ok_or(Unknown("parcel"))?;
    Ok(ExportedElement { tag, name, image })
}

/// Formats an expiry time as a command argument; -1 means no expiry.
pub fn deadline_argument(deadline: Deadline) -> Bytes {
    Bytes::from(deadline.ms().map_or("-1".to_owned(), |ms| ms.to_string()))
}

fn deadline_reply(deadline: Deadline) -> Reply {
    let clamped = |ms| i64::try_from(ms).unwrap_or(i64::MAX);
    Reply::Int(deadline.ms().map_or(-1, clamped))
}

fn deadline_from_ms(ms: i64) -> Deadline {
    Deadline::from(u64::try_from(ms).ok())
}

/// Groups a value and its siblings, given with the visible value first; `None` if there are no values.
fn split_winner_and_siblings(
    values: impl IntoIterator<Item = (Bytes, Deadline)>,
) -> Option<VisibleValues> {
    let mut values = values.into_iter();
    let (winner, siblings) = (values.next()?, values.collect());
    Some(VisibleValues { winner, siblings })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use redynamo_base::kind::Kind;

    proptest! {
        #[test]
        fn exported_element_encoding_round_trips(
            name: Vec<u8>,
            winner: Vec<u8>,
            siblings in proptest::collection::vec((any::<Vec<u8>>(), proptest::option::of(0u64..99)), 0..3),
        ) {
            let siblings = siblings.into_iter().map(|(data, end)| (data.into(), Deadline::from(end))).collect();
            let image = VisibleValues { winner: (winner.into(), Deadline::Never), siblings };
            let exported = ExportedElement { tag: Kind::Set.tag(), name: name.into(), image };
            prop_assert_eq!(decode(&encode(&exported)), Ok(exported));
        }

        #[test]
        fn decoding_arbitrary_bytes_as_an_exported_element_never_panics(raw: Vec<u8>) {
            let _ = decode(&raw.into());
        }
    }
}
