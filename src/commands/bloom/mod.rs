//! Bloom filters: the `BF.*` commands of Redis 8.

mod layers;
mod scalable;

use std::ops::RangeInclusive;

use bytes::Bytes;

pub(super) use self::layers::BloomEncoder;
use self::scalable::{Filter, Insertion, NOT_FOUND};
use super::core::call::{Call, int_reply};
use super::core::errors::{Answer, BAD_FORMAT, CommandError, wrong_arity};
use super::core::handling::Mark;
use super::core::notify::{EventNames, Events};
use super::core::spec::{Flags, Group, Handler, Keys, ReadFn, Spec, WriteFn};
use super::core::syntax::ArgumentKind;
use crate::core::kind;
use redynamo_base::num::{parse_f64, parse_i64};
use redynamo_model::{Draft, Fault, View};
use redynamo_rdb::Item;
use redynamo_rdb::bloom::{BloomHeader, BloomLayer, BloomScaling};
use redynamo_resp::Reply;

const SINCE: &str = "8.0.0";
const BY_ITEM: &str = "O(K) for each item, K the number of hash functions";
const BY_CHUNK: &str = "O(N), N the size of the chunk";
const NUMBERS: &[(&str, ArgumentKind)] = &[
    ("error-rate", ArgumentKind::Double),
    ("capacity", ArgumentKind::Integer),
    ("expansion", ArgumentKind::Integer),
];

pub static TABLE: &[Spec] = &[
    write("BF.ADD", "key item", add)
        .doc(
            "Adds an item to a Bloom filter, which it creates if needed.",
            SINCE,
            BY_ITEM,
        )
        .kind(kind::merges),
    read("BF.CARD", "key", card).doc(
        "Returns the number of items in a Bloom filter.",
        SINCE,
        "O(1)",
    ),
    read("BF.DEBUG", "key", debug).doc("Describes each layer of a Bloom filter.", SINCE, "O(1)"),
    read("BF.EXISTS", "key item", exists).doc(
        "Checks whether an item may be in a Bloom filter.",
        SINCE,
        BY_ITEM,
    ),
    read(
        "BF.INFO",
        "key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]",
        info,
    )
    .doc("Describes a Bloom filter.", SINCE, "O(1)"),
    write("BF.INSERT", INSERT_SYNTAX, insert)
        .doc(
            "Adds items to a Bloom filter, with options for creating it.",
            SINCE,
            BY_ITEM,
        )
        .kind(kind::by_options_from::<2>),
    write("BF.LOADCHUNK", "key cursor data", load_chunk)
        .doc("Loads a chunk that BF.SCANDUMP returned.", SINCE, BY_CHUNK)
        .kind(kind::decides),
    write("BF.MADD", "key item [item ...]", add_many)
        .doc(
            "Adds items to a Bloom filter, which it creates if needed.",
            SINCE,
            BY_ITEM,
        )
        .kind(kind::merges),
    read("BF.MEXISTS", "key item [item ...]", exist_many).doc(
        "Checks whether each item may be in a Bloom filter.",
        SINCE,
        BY_ITEM,
    ),
    write(
        "BF.RESERVE",
        "key error-rate capacity [EXPANSION expansion] [NONSCALING]",
        reserve,
    )
    .doc("Creates an empty Bloom filter.", SINCE, "O(1)")
    .kind(kind::decides)
    .flags(Flags::FAST),
    read("BF.SCANDUMP", "key cursor", scan_dump).doc(
        "Returns a Bloom filter chunk by chunk.",
        SINCE,
        BY_CHUNK,
    ),
];

const INSERT_SYNTAX: &str = "key [CAPACITY capacity] [ERROR error-rate] [EXPANSION expansion] [NOCREATE] [NONSCALING] \
                             <ITEMS item [item ...]>";

const fn read(name: &'static str, syntax: &'static str, run: ReadFn) -> Spec {
    Spec::new(name, syntax, Group::Bloom, Handler::Read(run))
        .keys(Keys::FIRST)
        .flags(Flags::FAST)
}

/// Declares a Bloom filter write. As in Redis, it has no keyspace event of its own.
const fn write(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    Spec::new(name, syntax, Group::Bloom, Handler::Write(run))
        .keys(Keys::FIRST)
        .flags(Flags::DENYOOM)
        .access(&[&["RW", "access", "update"]])
        .argument_kinds(NUMBERS)
        .mark(Mark::MayAddNothing)
        .events(Events::Computed(|_, _, _| EventNames::new()))
}

const CAPACITIES: RangeInclusive<i64> = 1..=1 << 30;
const EXPANSIONS: RangeInclusive<i64> = 0..=32768;

#[derive(Clone, Copy)]
struct Parameters {
    error: f64,
    capacity: i64,
    expansion: i64,
    is_fixed: bool,
}

impl Parameters {
    fn defaults(draft: &Draft) -> Parameters {
        let defaults = draft.type_settings().bloom;
        Parameters {
            error: defaults.error,
            capacity: defaults.capacity,
            expansion: defaults.expansion,
            is_fixed: defaults.expansion == 0,
        }
    }

    fn header(self) -> Result<BloomHeader, CommandError> {
        let is_fixed = self.is_fixed || self.expansion == 0;
        // Redis caps the error rate. Each layer of a scaling filter halves the rate, so that the sum stays within the requested
        // one.
        let error = self.error.min(0.25) / if is_fixed { 1.0 } else { 2.0 };
        let layer =
            BloomLayer::new(self.capacity as u64, error).ok_or("ERR could not create filter")?;
        Ok(BloomHeader {
            scaling: BloomScaling::new(self.expansion as u32, is_fixed),
            layers: vec![layer],
        })
    }
}

fn is_rate(error: &f64) -> bool {
    *error > 0.0 && *error < 1.0
}

fn reserve(call: &Call, draft: &mut Draft) -> Answer {
    if call.args.len() > 7 {
        return Err(wrong_arity(call.spec.name));
    }
    let error = parse_f64(call.arg(2)).ok_or("ERR bad error rate")?;
    if !is_rate(&error) {
        return Err("ERR error rate must be in the range (0.000000, 1.000000)".into());
    }
    let capacity = parse_i64(call.arg(3)).ok_or("ERR bad capacity")?;
    if !CAPACITIES.contains(&capacity) {
        return Err("ERR capacity must be in the range [1, 1073741824]".into());
    }
    let find =
        |word: &[u8]| (4..call.args.len()).find(|at| call.arg(*at).eq_ignore_ascii_case(word));
    let mut parameters = Parameters::defaults(draft);
    parameters.error = error;
    parameters.capacity = capacity;
    parameters.is_fixed |= find(b"NONSCALING").is_some();
    if let Some(at) = find(b"EXPANSION") {
        let given = call.args.get(at + 1).ok_or("ERR no expansion")?;
        parameters.expansion = parse_i64(given).ok_or("ERR bad expansion")?;
        if parameters.is_fixed && parameters.expansion != 0 {
            return Err("Nonscaling filters cannot expand".into());
        }
        if !EXPANSIONS.contains(&parameters.expansion) {
            return Err("ERR expansion must be in the range [0, 32768]".into());
        }
    }
    let mut filter = Filter::open(draft, call.arg(1))?;
    if filter.exists() {
        return Err("ERR item exists".into());
    }
    filter.create(&parameters.header()?)?;
    filter.save()?;
    Ok(Reply::ok())
}

fn add(call: &Call, draft: &mut Draft) -> Answer {
    let defaults = Some(Parameters::defaults(draft));
    let mut results = insert_all(draft, call.arg(1), call.cursor(2).rest(), defaults)?;
    results.pop().unwrap_or(Ok(Reply::Nil))
}

fn add_many(call: &Call, draft: &mut Draft) -> Answer {
    let defaults = Some(Parameters::defaults(draft));
    insert_all(draft, call.arg(1), call.cursor(2).rest(), defaults).map(listed)
}

fn insert(call: &Call, draft: &mut Draft) -> Answer {
    let (mut parameters, mut may_create, mut rest) =
        (Parameters::defaults(draft), true, call.cursor(2));
    let mut next = || rest.next_arg().ok_or_else(|| wrong_arity(call.spec.name));
    loop {
        // Match options by their first letters only, as Redis does. Abbreviated options are valid there, and so can occur in its
        // AOF files.
        match next()?.to_ascii_uppercase()[..] {
            [b'I', ..] => break,
            [b'E', b'R', ..] => {
                parameters.error = parse_f64(next()?).filter(is_rate).ok_or("Bad error rate")?
            }
            [b'E', ..] => {
                parameters.expansion = parse_i64(next()?)
                    .filter(|it| EXPANSIONS.contains(it))
                    .ok_or("Bad expansion")?
            }
            [b'C', ..] => {
                parameters.capacity = parse_i64(next()?)
                    .filter(|it| CAPACITIES.contains(it))
                    .ok_or("Bad capacity")?
            }
            [b'N', _, b'C', ..] => may_create = false,
            [b'N', ..] => parameters.is_fixed = true,
            _ => return Err("Unknown argument received".into()),
        }
    }
    if rest.rest().is_empty() {
        return Err(wrong_arity(call.spec.name));
    }
    let if_absent = may_create.then_some(parameters);
    insert_all(draft, call.arg(1), rest.rest(), if_absent).map(listed)
}

fn insert_all(
    draft: &mut Draft,
    key: &[u8],
    items: &[Bytes],
    if_absent: Option<Parameters>,
) -> Result<Vec<Answer>, CommandError> {
    let mut filter = Filter::open(draft, key)?;
    if !filter.exists() {
        filter.create(&if_absent.ok_or(NOT_FOUND)?.header()?)?;
    }
    let mut results = Vec::new();
    for item in items {
        match filter.insert(item)? {
            Insertion::Added => results.push(Ok(Reply::Bool(true))),
            Insertion::Present => results.push(Ok(Reply::Bool(false))),
            Insertion::CannotGrow => results.push(Err("ERR problem inserting into filter".into())),
            Insertion::Full => {
                results.push(Err("ERR non scaling filter is full".into()));
                break;
            }
        }
    }
    filter.save()?;
    Ok(results)
}

fn listed(results: Vec<Answer>) -> Reply {
    let reply = |result: Answer| result.unwrap_or_else(CommandError::into_reply);
    Reply::array(results.into_iter().map(reply))
}

fn exists(call: &Call, view: &mut View) -> Answer {
    Ok(look_up(call, view)?.pop().unwrap_or(Reply::Nil))
}

fn exist_many(call: &Call, view: &mut View) -> Answer {
    Ok(Reply::Array(look_up(call, view)?))
}

fn look_up(call: &Call, view: &mut View) -> Result<Vec<Reply>, Fault> {
    let items = call.cursor(2).rest();
    let mut filter = match Filter::open(view, call.arg(1)) {
        Err(Fault::WrongKind) => return Ok(vec![Reply::Bool(false); items.len()]),
        opened => opened?,
    };
    items
        .iter()
        .map(|item| filter.contains(item).map(Reply::Bool))
        .collect()
}

fn card(call: &Call, view: &mut View) -> Answer {
    let header = Filter::open(view, call.arg(1))?.header();
    Ok(int_reply(
        header.map_or(0, |header| header.total(|layer| layer.items)),
    ))
}

fn info(call: &Call, view: &mut View) -> Answer {
    // The overhead of Redis' structures, included in the reported size.
    const FILTER_BYTES: u64 = 32;
    const LAYER_BYTES: u64 = 64;
    if call.args.len() > 3 {
        return Err(wrong_arity(call.spec.name));
    }
    let header = Filter::open(view, call.arg(1))?.header().ok_or(NOT_FOUND)?;
    let expansion = if header.scaling.is_fixed() {
        Reply::Nil
    } else {
        int_reply(header.scaling.expansion)
    };
    let capacity = header.total(|layer| layer.capacity);
    let size = FILTER_BYTES + header.total(|layer| LAYER_BYTES + layer.bytes);
    let (filters, items) = (header.layers.len(), header.total(|layer| layer.items));
    let mut figures = [
        ("CAPACITY", "Capacity", int_reply(capacity)),
        ("SIZE", "Size", int_reply(size)),
        ("FILTERS", "Number of filters", int_reply(filters)),
        ("ITEMS", "Number of items inserted", int_reply(items)),
        ("EXPANSION", "Expansion rate", expansion),
    ]
    .into_iter();
    let Some(wanted) = call.args.get(2) else {
        let all = figures.map(|(_, name, value)| (Reply::status(name), value));
        return Ok(Reply::Map(all.collect()));
    };
    let found = figures.find(|(option, ..)| wanted.eq_ignore_ascii_case(option.as_bytes()));
    let (_, name, value) = found.ok_or("Invalid information value")?;
    Ok(Reply::by_protocol(
        Reply::array([value.clone()]),
        Reply::Map(vec![(Reply::status(name), value)]),
    ))
}

fn debug(call: &Call, view: &mut View) -> Answer {
    let header = Filter::open(view, call.arg(1))?.header().ok_or(NOT_FOUND)?;
    let mut lines = vec![format!("size:{}", header.total(|layer| layer.items))];
    for layer in header.layers {
        let (bits, ratio) = (layer.bytes * 8, six_digits(layer.error));
        lines.push(format!(
            "bytes:{} bits:{bits} hashes:{} hashwidth:64 capacity:{} size:{} ratio:{ratio}",
            layer.bytes, layer.hashes, layer.capacity, layer.items
        ));
    }
    Ok(Reply::array(lines.into_iter().map(Reply::bulk)))
}

/// Formats an error rate like C's `%g`.
fn six_digits(rate: f64) -> String {
    let rounded: f64 = format!("{rate:.5e}").parse().unwrap_or(rate);
    match format!("{rounded:e}").split_once("e-") {
        Some((digits, exponent)) if rounded < 1e-4 => format!("{digits}e-{exponent:0>2}"),
        _ => rounded.to_string(),
    }
}

fn scan_dump(call: &Call, view: &mut View) -> Answer {
    let mut filter = Filter::open(view, call.arg(1))?;
    let header = filter.header().ok_or(NOT_FOUND)?;
    let next = match parse_i64(call.arg(2)).ok_or("Second argument must be numeric")? {
        ..0 => None,
        0 => Some((1, header.encode())),
        cursor => filter
            .chunk(cursor as u64 - 1)?
            .map(|data| (cursor + data.len() as i64, data)),
    };
    let (cursor, data) = next.unwrap_or_default();
    Ok(Reply::array([Reply::Int(cursor), Reply::Bulk(data)]))
}

fn load_chunk(call: &Call, draft: &mut Draft) -> Answer {
    let cursor = parse_i64(call.arg(2)).ok_or("ERR Second argument must be numeric")?;
    let mut filter = Filter::open(draft, call.arg(1))?;
    filter.load(cursor.try_into().unwrap_or(0), call.arg(3))?;
    filter.save()?;
    Ok(Reply::ok())
}

/// Restores a Bloom filter from a `DUMP` payload. The key must not exist.
pub(super) fn restore_filter(
    draft: &mut Draft,
    key: &[u8],
    items: impl Iterator<Item = Result<Item, CommandError>>,
) -> Result<(), CommandError> {
    let mut filter = Filter::open(draft, key)?;
    for item in items {
        let Item::Chunk { cursor, data } = item? else {
            return Err(BAD_FORMAT.into());
        };
        filter.load(cursor, &data)?;
    }
    filter.save()
}
