//! `KEYS`, `SCAN`, `DBSIZE` and `RANDOMKEY` within a step, which sees all keys of the database at one moment.

use bytes::Bytes;

use super::keyspace::parse_scan;
use crate::core::call::Call;
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::core::outcome::Obstacle;
use crate::core::spec::ClusterCall;
use redynamo_base::kind::Kind;
use redynamo_model::key_list::{KeyFilter, KeyPage, PageRequest};
use redynamo_model::{ReadText, RowSource, View};
use redynamo_resp::Reply;
use redynamo_ring::{Slot, Token};

/// The number of neighbouring keys from which `RANDOMKEY` picks if it has drawn none. Tokens are spread unevenly, so the key after a
/// random token would be a worse choice.
const CANDIDATES: usize = 64;

pub(super) fn keys(call: &Call, view: &mut View) -> Answer {
    let (filter, now) = (KeyFilter::matching(view.db(), call.arg(1)), view.now());
    let keys = list_up_to(view.source(), filter, usize::MAX, now)?;
    Ok(Reply::array(keys.into_iter().map(Reply::Bulk)))
}

pub(super) fn db_size(_: &Call, view: &mut View) -> Answer {
    let db = view.db();
    let count = view.source().count_keys(db)?;
    Ok(Reply::Int(count.ok_or(Obstacle::OtherRegion)? as i64))
}

pub(super) fn scan(call: &Call, view: &mut View) -> Answer {
    let ClusterCall::Scan {
        cursor,
        pattern,
        kind,
        count,
    } = parse_scan(call)?
    else {
        return Err(SYNTAX.into());
    };
    let (db, now) = (view.db(), view.now());
    let (mut keys, next) = match kind.as_deref().map(Kind::named) {
        // An unknown type matches no key.
        Some(None) => KeyPage::default(),
        kind => {
            let from = Token::ORDER.position_of(cursor);
            let count = usize::try_from(count).unwrap_or(usize::MAX);
            let filter = KeyFilter::by_kind(db, kind.flatten());
            list_from(view.source(), filter, (from, count), now)?
        }
    };
    if let Some(filter) = pattern.map(|pattern| KeyFilter::matching(db, &pattern)) {
        keys.retain(|(_, key)| filter.matches_name(key));
    }
    let cursor = next.map_or(0, |token| Token::ORDER.cursor_at(token));
    let keys = Reply::array(keys.into_iter().map(|(_, key)| Reply::Bulk(key)));
    Ok(Reply::array([Reply::bulk(cursor.to_string()), keys]))
}

pub(super) fn random_key(_: &Call, view: &mut View) -> Answer {
    let (filter, now) = (KeyFilter::by_kind(view.db(), None), view.now());
    let source = view.source();
    if let Some(key) = source.draw_key(filter.db, now)? {
        return Ok(Reply::Bulk(key));
    }
    let from = source.next_random() & Token::MAX.raw();
    let (mut keys, _) = list_from(source, filter.clone(), (from, CANDIDATES), now)?;
    if keys.len() < CANDIDATES {
        let (first, _) = list_from(source, filter, (0, CANDIDATES - keys.len()), now)?;
        keys.extend(first.into_iter().filter(|(token, _)| *token < from));
    }
    let at = source.next_random() as usize % keys.len().max(1);
    Ok(Reply::bulk_or_nil(keys.into_iter().nth(at).map(|it| it.1)))
}

/// Lists all keys that `filter` selects, but stops at about `most`.
pub(super) fn list_up_to(
    source: &mut dyn RowSource,
    filter: KeyFilter,
    most: usize,
    now: u64,
) -> Result<Vec<Bytes>, CommandError> {
    let (keys, _) = list_from(source, filter, (0, most), now)?;
    Ok(keys.into_iter().map(|(_, key)| key).collect())
}

/// Lists at least `count` keys from the token `from` on, or all that there are.
fn list_from(
    source: &mut dyn RowSource,
    filter: KeyFilter,
    (from, count): (u64, usize),
    now: u64,
) -> Result<KeyPage, CommandError> {
    let (mut found, mut next) = (Vec::new(), Some(from));
    while let Some(from) = next.filter(|_| found.len() < count) {
        let request = PageRequest {
            filter: filter.clone(),
            from,
            count: count - found.len(),
        };
        let page = source.list_keys(&request, now)?;
        let (keys, rest) = page.ok_or(Obstacle::OtherRegion)?;
        found.extend(keys);
        next = rest;
    }
    Ok((found, next))
}

/// Lists up to `most` keys of a hash slot.
pub fn keys_in_slot(view: &mut View, slot: Slot, most: usize) -> Result<Vec<Bytes>, CommandError> {
    let (filter, now) = (KeyFilter::by_kind(view.db(), None), view.now());
    let last = Token::last_of(slot).raw();
    let (mut found, mut next) = (Vec::new(), Some(Token::first_of(slot).raw()));
    while let Some(from) = next.filter(|from| *from <= last && found.len() < most) {
        let count = found.len().max(CANDIDATES);
        let (keys, rest) = list_from(view.source(), filter.clone(), (from, count), now)?;
        found.extend(keys.into_iter().filter(|it| it.0 <= last).map(|it| it.1));
        next = rest;
    }
    found.truncate(most);
    Ok(found)
}
