//! Code shared by collection types: random selection and scanning of members and fields.
//!
//! Random selection and scans visit elements in storage order, which is by a hash of the member: see [`name`].

pub(crate) mod listed;
pub(crate) mod piece;
pub(crate) mod scored;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use smallvec::SmallVec;

use self::listed::{Listed, Shown};
use super::core::call::{
    Call, Cursor, above_zero, from_front, int_as, int_reply, keyword, ranged, signed,
};
use super::core::errors::{Answer, CommandError, SYNTAX};
use redynamo_base::glob;
use redynamo_base::kind::Kind;
use redynamo_base::memory::HEADROOM;
use redynamo_base::rng::Rng;
use redynamo_base::scan_order::parse_cursor;
use redynamo_base::sort::IndirectSort;
use redynamo_causality::expiry::Deadline;
use redynamo_model::key_reader::{CollectionInfo, ElementRange, PAGE_ROWS};
pub use redynamo_model::name::with_hash_prefix;
use redynamo_model::name::{self, ORDER, hash_prefix};
use redynamo_model::value_scan::ValueScan;
use redynamo_model::{Draft, Element, Fault, KeyReader, Ttl, View};
use redynamo_resp::{Long, Reply, ReplyShape};

/// Returns an element's member or field name.
pub fn member_of(element: &Element) -> Bytes {
    name::strip_hash_prefix(&element.name)
}

pub(super) fn member_reply(element: &Element) -> Reply {
    Reply::Bulk(member_of(element))
}

/// Looks up a member or field of a collection that may be absent.
pub(super) fn find_member(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: Option<CollectionInfo>,
    member: &[u8],
) -> Result<Option<Element>, Fault> {
    let Some(held) = held else { return Ok(None) };
    reader.element(key, held, &with_hash_prefix(member))
}

/// The number of elements that a reply may always buffer. Longer replies are streamed unless they are small, which bounds memory use and does not keep the
/// region locked.
pub(crate) const READ_AT_ONCE: u64 = if cfg!(test) { 8 } else { 4_096 };

/// Returns all elements of the call's collection as one reply.
pub fn all(call: &Call, view: &mut View, kind: Kind, shape: ReplyShape, shown: Shown) -> Answer {
    let key = call.arg(1);
    let Some(held) = view.open_collection(key, kind)? else {
        return Ok(Listed::default().into_reply(shape, shown, view.protocol));
    };
    match Listed::read_for_reply(view, ValueScan::of(key, held), (0, held.count), true)? {
        Some(mut listed) => {
            listed.arrange(kind);
            Ok(listed.into_reply(shape, shown, view.protocol))
        }
        None => scrolled(view, key, held, (b"", held.count), shape, shown),
    }
}

/// Returns the reply with a value or null for each name.
pub(crate) fn values_of<'a>(
    view: &mut View,
    names: impl Iterator<Item = &'a Bytes>,
    mut read: impl FnMut(&mut View, &Bytes) -> Result<Option<Bytes>, Fault>,
) -> Answer {
    let mut values = SmallVec::<_, 32>::new();
    for name in names {
        values.push(read(view, name)?);
    }
    let items = values.iter().cloned().map(Reply::bulk_or_nil);
    Ok(ReplyShape::Array.write(view.protocol, items))
}

/// Returns a streamed reply of `count` elements, starting at row name `from`. The collection must have at least `count` elements
/// from there on, because the count is sent before they are read.
pub(crate) fn scrolled(
    view: &mut View,
    key: &[u8],
    held: CollectionInfo,
    (from, count): (&[u8], u64),
    shape: ReplyShape,
    shown: Shown,
) -> Answer {
    let (now, span) = (view.now(), ElementRange { from, to: None });
    let (skipped, each) = (
        usize::from(shown == Shown::Values),
        1 + usize::from(shown == Shown::Both),
    );
    let items = view
        .iter_elements(key, held, held.kind.tag(), span)?
        .flat_map(move |element| {
            let both = match element {
                Ok(element) => [
                    member_reply(&element),
                    Reply::Bulk(element.visible_value(now)),
                ],
                Err(fault) => {
                    let error = CommandError::from(fault).into_reply();
                    [error.clone(), error]
                }
            };
            both.into_iter().skip(skipped).take(each)
        });
    Ok(Reply::Long(Long::new(
        shape,
        count.saturating_mul(each as u64),
        items,
    )))
}

/// How many random elements to select.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Draw {
    /// This many distinct elements, or all if there are fewer.
    Different(u64),
    /// Exactly this many elements; the same element may be selected more than once.
    Any(u64),
}

/// Selects random elements of a collection. A selection of distinct elements is limited to the collection's size.
pub(crate) fn draw(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: CollectionInfo,
    draw: Draw,
) -> Result<Vec<Element>, Fault> {
    let mut rng = Rng::new(reader.next_random());
    match draw {
        // The collection has at most `count` elements, so read it once and pick from memory instead of doing `count` lookups.
        Draw::Any(count) if (2..=count).contains(&held.count) => {
            let all = sample(reader, key, held, u64::MAX, &mut rng)?;
            let (mut drawn, mut growth, now) = (Vec::new(), HEADROOM.growth(), reader.now());
            for element in (0..count).filter_map(|_| rng.pick(&all)) {
                // Reserve memory for every pick: an element that is picked repeatedly is copied into the reply each time.
                growth.keep(
                    3 * size_of::<Reply>() + element.name.len() + element.visible_value(now).len(),
                )?;
                drawn.push(element.clone());
            }
            Ok(drawn)
        }
        Draw::Any(count) => {
            let mut drawn = Vec::new();
            for _ in 0..count {
                drawn.extend(draw_one(reader, key, held, &mut rng)?);
            }
            Ok(drawn)
        }
        Draw::Different(0) => Ok(Vec::new()),
        Draw::Different(1) => Ok(draw_one(reader, key, held, &mut rng)?.into_iter().collect()),
        Draw::Different(count) if count.saturating_mul(3) > held.count => {
            sample(reader, key, held, count, &mut rng)
        }
        Draw::Different(count) => {
            let mut names = BTreeSet::new();
            let mut drawn = Vec::new();
            while (drawn.len() as u64) < count {
                let Some(element) = draw_one(reader, key, held, &mut rng)? else {
                    break;
                };
                if names.insert(element.name.clone()) {
                    drawn.push(element);
                }
            }
            Ok(drawn)
        }
    }
}

/// Picks a random element: seeks to a random point in the hash-ordered collection, and chooses among the next few elements.
fn draw_one(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: CollectionInfo,
    rng: &mut Rng,
) -> Result<Option<Element>, Fault> {
    /// A random pick chooses among this many consecutive elements, to reduce the bias from uneven gaps between hashes.
    const NEIGHBOURS: usize = 16;
    let from = (rng.next_u64() >> 1).to_be_bytes();
    let mut near = Vec::new();
    follow(reader, key, held, &from, NEIGHBOURS, &mut near)?;
    if near.len() < NEIGHBOURS {
        follow(reader, key, held, &[], near.len() + NEIGHBOURS, &mut near)?;
        near.sort_indirect_by(|a, b| a.name.cmp(&b.name));
        near.dedup_by(|a, b| a.name == b.name);
    }
    let at = rng.below(near.len().max(1) as u64) as usize;
    Ok((at < near.len()).then(|| near.swap_remove(at)))
}

/// A random pick stops after this many batches of rows if it has found at least one live element. This bounds the work in a
/// collection with many expired elements.
const MAX_PAGES: usize = 64;

/// Appends unexpired elements to `found`, starting at row name `from`, until `found` has at least `enough` of them.
fn follow(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: CollectionInfo,
    from: &[u8],
    enough: usize,
    found: &mut Vec<Element>,
) -> Result<(), Fault> {
    let mut from = Some(Bytes::copy_from_slice(from));
    let mut pages = 0;
    while let Some(first) =
        from.filter(|_| found.len() < enough && (pages < MAX_PAGES || found.is_empty()))
    {
        pages += 1;
        let (page, next) =
            reader.read_element_page(key, held, ElementRange::new(&first, None), enough)?;
        found.extend(page);
        from = next;
    }
    Ok(())
}

/// Selects `count` distinct elements uniformly, by reservoir sampling.
fn sample(
    reader: &mut impl KeyReader,
    key: &[u8],
    held: CollectionInfo,
    count: u64,
    rng: &mut Rng,
) -> Result<Vec<Element>, Fault> {
    let (mut kept, mut seen) = (Vec::new(), 0u64);
    reader.for_each_element(key, held, |element| {
        seen += 1;
        if (kept.len() as u64) < count {
            kept.push(element);
        } else {
            let at = rng.below(seen);
            if let Some(place) = kept.get_mut(at as usize).filter(|_| at < count) {
                *place = element;
            }
        }
        Ok::<(), Fault>(())
    })?;
    Ok(kept)
}

/// Implements `SSCAN`, `HSCAN` and `ZSCAN`. A collection that Redis would encode compactly is returned whole, regardless of
/// `COUNT` and the cursor. `show` renders an element; its flag is true for a compact collection.
pub(crate) fn scan(
    call: &Call,
    reader: &mut View,
    kind: Kind,
    show: impl Fn(&Element, u64, bool) -> Vec<Reply>,
) -> Answer {
    let key = call.arg(1);
    let cursor = parse_cursor(call.arg(2))?;
    let page = |next: u64, found: Vec<Reply>| {
        Reply::array([Reply::bulk(next.to_string()), Reply::Array(found)])
    };
    let Some(held) = reader.open_collection(key, kind)? else {
        return Ok(page(0, Vec::new()));
    };
    let options = ScanOptions::parse(call.cursor(3), kind)?;
    let show = |element: &Element, now, is_compact| {
        if options.only_names {
            vec![member_reply(element)]
        } else {
            show(element, now, is_compact)
        }
    };
    if let (_, Some(elements)) = piece::encoding(reader, key, held)? {
        let now = reader.now();
        let fitting = elements.iter().filter(|it| options.fits(&member_of(it)));
        let found = fitting.flat_map(|element| show(element, now, true));
        return Ok(page(0, found.collect()));
    }
    let count = options.count;
    let start = ORDER.position_of(cursor);
    let mut from = Some(Bytes::copy_from_slice(&start.to_be_bytes()));
    let mut found = Vec::new();
    let mut examined = 0u64;
    let mut last = start;
    while let Some(first) = from {
        let limit = count.saturating_sub(examined).clamp(1, PAGE_ROWS as u64) as usize;
        let (elements, next) =
            reader.read_element_page(key, held, ElementRange::new(&first, None), limit)?;
        from = next;
        for element in elements {
            let hash = hash_prefix(&element.name);
            if examined >= count && ORDER.may_split(last, hash) {
                return Ok(page(ORDER.cursor_at(hash), found));
            }
            examined += 1;
            last = hash;
            if options.fits(&member_of(&element)) {
                found.extend(show(&element, reader.now(), false));
            }
        }
    }
    Ok(page(0, found))
}

struct ScanOptions<'a> {
    pattern: Option<&'a Bytes>,
    count: u64,
    only_names: bool,
}

impl<'a> ScanOptions<'a> {
    fn parse(mut rest: Cursor<'a>, kind: Kind) -> Result<ScanOptions<'a>, CommandError> {
        let mut options = ScanOptions {
            pattern: None,
            count: 10,
            only_names: false,
        };
        while let Some(word) = rest.next_arg() {
            if word.eq_ignore_ascii_case(b"COUNT") {
                options.count = rest.expect_above_zero()?.ok_or(SYNTAX)?;
            } else if word.eq_ignore_ascii_case(b"MATCH") {
                options.pattern = Some(rest.expect()?);
            } else if (kind == Kind::Hash && word.eq_ignore_ascii_case(b"NOVALUES"))
                || (kind == Kind::Zset && word.eq_ignore_ascii_case(b"NOSCORES"))
            {
                options.only_names = true;
            } else {
                return Err(unknown_scan_option(word));
            }
        }
        Ok(options)
    }

    fn fits(&self, member: &[u8]) -> bool {
        self.pattern
            .is_none_or(|pattern| glob::is_everything(pattern) || glob::matches(pattern, member))
    }
}

/// Returns the error for an unknown scan option.
pub(crate) fn unknown_scan_option(word: &[u8]) -> CommandError {
    if word.eq_ignore_ascii_case(b"NOVALUES") {
        "ERR NOVALUES option can only be used in HSCAN".into()
    } else {
        SYNTAX.into()
    }
}

/// Clamps the inclusive range `start..=stop` to `count` elements, and returns (first index, length). Negative indexes count from
/// the end.
pub(super) fn index_range(start: i64, stop: i64, count: u64) -> (u64, u64) {
    let count = signed(count);
    let first = from_front(start, count).max(0);
    let last = from_front(stop, count).min(count - 1);
    if first > last {
        return (0, 0);
    }
    (first as u64, (last - first + 1) as u64)
}

/// Parses a non-negative integer, with Redis' error message.
pub(crate) fn positive(arg: &[u8]) -> Result<u64, CommandError> {
    int_as(arg).ok_or("ERR value is out of range, must be positive".into())
}

/// Parses an integer that can be negated without overflow.
pub(crate) fn within_signs(arg: &[u8]) -> Result<i64, CommandError> {
    ranged(arg, -i64::MAX, i64::MAX)
}

/// Parses the count of `SRANDMEMBER` or `HRANDFIELD`. A negative count allows repetition.
fn drawn(arg: &[u8]) -> Result<Draw, CommandError> {
    let count = within_signs(arg)?;
    Ok(if count < 0 {
        Draw::Any(count.unsigned_abs())
    } else {
        Draw::Different(count.unsigned_abs())
    })
}

pub(super) fn break_if(is_done: bool) -> ControlFlow<()> {
    if is_done {
        ControlFlow::Break(())
    } else {
        ControlFlow::Continue(())
    }
}

/// Writes an element without an expiry. Returns whether the element is new.
pub(super) fn put_persistent(
    draft: &mut Draft,
    key: &[u8],
    kind: Kind,
    name: &[u8],
    value: Bytes,
) -> Result<bool, Fault> {
    draft.put_element(key, kind, name, value, Ttl::Set(Deadline::Never))
}

/// Runs `HLEN`, `LLEN`, `SCARD` or `ZCARD`.
pub(super) fn cardinality(call: &Call, view: &mut View, kind: Kind) -> Answer {
    let held = view.open_collection(call.arg(1), kind)?;
    Ok(int_reply(held.map_or(0, |held| held.count)))
}

/// Runs `HDEL`, `SREM` or `ZREM`.
pub(super) fn remove_named(call: &Call, draft: &mut Draft, kind: Kind) -> Answer {
    let (key, mut removed) = (call.arg(1), 0);
    if draft.open_collection(key, kind)?.is_some() {
        for member in call.cursor(2).rest() {
            removed += i64::from(draft.remove_element(key, kind, &with_hash_prefix(member))?);
        }
    }
    Ok(Reply::Int(removed))
}

/// Runs `HRANDFIELD`, `SRANDMEMBER` or `ZRANDMEMBER`. `option` is the keyword, such as `WITHVALUES`, that adds values.
pub(super) fn random_members(
    call: &Call,
    view: &mut View,
    kind: Kind,
    option: &str,
    value: fn(&Element, u64) -> Reply,
) -> Answer {
    let (key, mut rest) = (call.arg(1), call.cursor(3));
    let count = call.args.get(2).map(|arg| drawn(arg)).transpose()?;
    let with_values = rest.take(option);
    rest.finish()?;
    if with_values
        && matches!(count, Some(Draw::Any(n) | Draw::Different(n)) if n > i64::MAX as u64 / 2)
    {
        return Err("ERR value is out of range".into());
    }
    let found = match view.open_collection(key, kind)? {
        Some(held) => draw(view, key, held, count.unwrap_or(Draw::Different(1)))?,
        None => Vec::new(),
    };
    let mut names = found.iter().map(member_reply);
    let values = found.iter().map(|element| value(element, view.now()));
    Ok(match count {
        None => names.next().unwrap_or(Reply::Nil),
        Some(_) if with_values => Reply::Pairs(names.zip(values).collect()),
        Some(_) => Reply::array(names),
    })
}

/// Parses the arguments of `LMPOP` or `ZMPOP` from position `at`. Returns the keys, the end to pop from, and the count.
pub(super) fn parse_mpop<'a, T: Copy>(
    call: &Call<'a>,
    at: usize,
    ends: [(&str, T); 2],
) -> Result<(&'a [Bytes], T, u64), CommandError> {
    let numkeys = above_zero(call.arg(at)).ok_or("ERR numkeys should be greater than 0")?;
    let (mut rest, mut count) = (call.cursor(at + 1), 1);
    let keys = rest.next_args(numkeys).ok_or(SYNTAX)?;
    let end = keyword(rest.expect()?, &ends).ok_or(SYNTAX)?;
    if rest.take("COUNT") {
        count = above_zero(rest.expect()?).ok_or("ERR count should be greater than 0")?;
    }
    rest.finish().map(|()| (keys, end, count))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::harness::TestReplica;

    #[test]
    fn member_row_name_round_trips_and_gives_a_non_negative_scan_cursor() {
        for member in [&b""[..], b"a", b"\0\xff", &[b'x'; 300]] {
            let element = Element {
                name: with_hash_prefix(member),
                cell: Default::default(),
            };
            assert_eq!(member_of(&element), member);
            assert!(element.name[0] < 0x80);
        }
    }

    /// The test uses 100 long members and 1,000 short ones. Both exceed Redis' limits for compact encodings, within which a scan
    /// ignores `COUNT`.
    #[test]
    fn large_collection_scan_honours_count_and_returns_each_element_once() {
        let mut replica = TestReplica::new(1);
        let kinds = [
            ("SADD", "M", "SSCAN", 1),
            ("HSET", "M value", "HSCAN", 2),
            ("ZADD", "1 M", "ZSCAN", 2),
        ];
        let cases = kinds
            .into_iter()
            .flat_map(|kind| [(kind, 100, 100), (kind, 1_000, 5)]);
        for ((add, element, scan, parts), size, width) in cases {
            replica.run("DEL k");
            let members: Vec<String> = (0..size)
                .map(|number| format!("m{number:0width$}"))
                .collect();
            let elements: Vec<String> = members
                .iter()
                .map(|member| element.replace('M', member))
                .collect();
            let added = replica.run(&format!("{add} k {}", elements.join(" ")));
            assert_eq!(added, Reply::Int(size));
            let mut cursor = Bytes::from_static(b"0");
            let mut seen = Vec::new();
            for _ in 0..size / 10 {
                let page =
                    replica.call(&[scan.into(), "k".into(), cursor, "COUNT".into(), "10".into()]);
                let Reply::Array(page) = page else {
                    panic!("{page:?}")
                };
                let [Reply::Bulk(next), Reply::Array(found)] = &page[..] else {
                    panic!("{page:?}")
                };
                assert_eq!(found.len(), 10 * parts, "{scan} of {size}");
                seen.extend(found.iter().step_by(parts).map(|member| match member {
                    Reply::Bulk(member) => String::from_utf8_lossy(member).into_owned(),
                    other => panic!("{other:?}"),
                }));
                cursor = next.clone();
            }
            assert_eq!(cursor, "0", "{scan} of {size} ends");
            seen.sort();
            assert_eq!(seen, members, "{scan} of {size}");
        }
    }

    /// Deleted rows are reclaimed lazily, and must not bias random selection in the meantime.
    #[test]
    fn srandmember_stays_uniform_after_many_deletions() {
        let mut replica = TestReplica::new(1);
        let former: Vec<String> = (0..100).map(|number| format!("former-{number}")).collect();
        replica.run(&format!("SADD s {}", former.join(" ")));
        replica.run("DEL s");
        replica.run("SADD s a b c d e f g h i j");
        let mut drawn: BTreeMap<Bytes, u32> = BTreeMap::new();
        for _ in 0..1_000 {
            let Reply::Bulk(member) = replica.run("SRANDMEMBER s") else {
                panic!("a member")
            };
            *drawn.entry(member).or_default() += 1;
        }
        assert!(
            drawn.len() == 10 && drawn.values().all(|times| (50..160).contains(times)),
            "{drawn:?}"
        );
    }
}
