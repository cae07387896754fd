//! Set commands. Each member is a row. An addition survives a concurrent removal, which deletes only the versions that it has
//! seen.
//!
//! A command reads all its sets at a single point in time. If they span partitions and the command cannot run as one step, each
//! set is read separately, and the result is then written at one coordinator.

mod algebra;

use bytes::Bytes;
use smallvec::SmallVec;

use super::core::across::KeyByKey;
use super::core::call::{Call, int_reply};
use super::core::errors::Answer;
use super::core::handling::Mark;
use super::core::notify::{EventNames, Events, growth};
use super::core::spec::{Flags, Group, Handler, Keys, ReadFn, Spec, WriteFn};
use super::elements::{
    Draw, all, cardinality, draw, find_member, member_reply, positive, random_members,
    remove_named, scan, with_hash_prefix,
};
use crate::core::kind;
use crate::elements::listed::Shown;
use redynamo_base::kind::Kind;
use redynamo_model::key_reader::CollectionInfo;
use redynamo_model::name::hashed_name;
use redynamo_model::{Draft, Element, Fault, KeyReader, KeyTransition, View};
use redynamo_resp::{Reply, ReplyShape};

pub(crate) use algebra::Operation;

pub const TABLE: &[Spec] = &[
    write("SADD", "key member [member ...]", sadd)
        .doc(
            "Adds members to a set; creates the key if needed.",
            "1.0.0",
            "O(N), N the number of members added",
        )
        .kind(kind::merges)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "insert"]])
        .events(Events::Edits("sadd"))
        .mark(Mark::MayAddNothing),
    write("SREM", "key member [member ...]", |c, d| {
        remove_named(c, d, Kind::Set)
    })
    .doc(
        "Removes members from a set.",
        "1.0.0",
        "O(N), N the number of members removed",
    )
    .kind(kind::merges)
    .flags(Flags::FAST)
    .access(&[&["RW", "delete"]])
    .events(Events::Edits("srem")),
    write("SMOVE", "source destination member", smove)
        .doc("Moves a member from one set to another.", "1.0.0", "O(1)")
        .kind(kind::decides)
        .flags(Flags::FAST)
        .keys(TWO)
        .access(&[&["RW", "access", "delete"], &["RW", "insert"]])
        .events(Events::Computed(move_events))
        .mark(Mark::MayAddNothing),
    write("SPOP", "key [count]", spop)
        .doc(
            "Removes members at random and returns them.",
            "1.0.0",
            "O(N), N the number of members removed",
        )
        .kind(kind::decides)
        .flags(Flags::FAST)
        .access(&[&["RW", "access", "delete"]])
        .tips(&["nondeterministic_output"])
        .events(Events::Edits("spop")),
    read("SISMEMBER", "key member", sismember)
        .doc("Checks whether a set has a member.", "1.0.0", "O(1)")
        .flags(Flags::FAST)
        .access(&[&["RO"]]),
    read("SMISMEMBER", "key member [member ...]", smismember)
        .doc(
            "Checks whether each given member is in a set.",
            "6.2.0",
            "O(N), N the number of members",
        )
        .flags(Flags::FAST)
        .access(&[&["RO", "access"]]),
    read("SCARD", "key", |c, v| cardinality(c, v, Kind::Set))
        .doc("Returns the number of members of a set.", "1.0.0", "O(1)")
        .flags(Flags::FAST)
        .access(&[&["RO"]]),
    read("SMEMBERS", "key", smembers)
        .doc(
            "Returns all members of a set.",
            "1.0.0",
            "O(N), N the number of members",
        )
        .tips(&["nondeterministic_output_order"]),
    read("SRANDMEMBER", "key [count]", srandmember)
        .doc(
            "Returns members of a set at random.",
            "1.0.0",
            "O(N), N the number of members returned",
        )
        .tips(&["nondeterministic_output"]),
    read("SSCAN", "key cursor [MATCH pattern] [COUNT count]", sscan)
        .doc(
            "Iterates over the members of a set.",
            "2.8.0",
            "O(N), N the number of members returned",
        )
        .tips(&["nondeterministic_output"]),
    read("SINTER", "key [key ...]", algebra::sinter)
        .doc(
            "Returns the intersection of sets.",
            "1.0.0",
            "O(N*M), N the size of the smallest set, M the number of sets",
        )
        .keys(Keys::ALL)
        .tips(&["nondeterministic_output_order"]),
    read(
        "SINTERCARD",
        "numkeys key [key ...] [LIMIT limit]",
        algebra::sintercard,
    )
    .doc(
        "Returns the size of the intersection of sets.",
        "7.0.0",
        "O(N*M), N the size of the smallest set, M the number of sets",
    )
    .keys(Keys::COUNTED)
    .key_by_key(KeyByKey::CountCommon(Kind::Set)),
    write(
        "SINTERSTORE",
        "destination key [key ...]",
        algebra::sinterstore,
    )
    .doc(
        "Stores the intersection of sets in a key.",
        "1.0.0",
        "O(N*M), N the size of the smallest set, M the number of sets",
    )
    .kind(kind::decides)
    .flags(Flags::DENYOOM)
    .keys(Keys::ALL)
    .access(&[&["RW", "update"], &["RO", "access"]])
    .events(Events::Writes("sinterstore")),
    read("SUNION", "key [key ...]", algebra::sunion)
        .doc(
            "Returns the union of sets.",
            "1.0.0",
            "O(N), N the number of members in all sets",
        )
        .keys(Keys::ALL)
        .tips(&["nondeterministic_output_order"]),
    write(
        "SUNIONSTORE",
        "destination key [key ...]",
        algebra::sunionstore,
    )
    .doc(
        "Stores the union of sets in a key.",
        "1.0.0",
        "O(N), N the number of members in all sets",
    )
    .kind(kind::decides)
    .flags(Flags::DENYOOM)
    .keys(Keys::ALL)
    .access(STORES)
    .events(Events::Writes("sunionstore")),
    read("SDIFF", "key [key ...]", algebra::sdiff)
        .doc(
            "Returns the difference of sets.",
            "1.0.0",
            "O(N*M), N the size of the first set, M the number of other sets",
        )
        .keys(Keys::ALL)
        .tips(&["nondeterministic_output_order"]),
    write(
        "SDIFFSTORE",
        "destination key [key ...]",
        algebra::sdiffstore,
    )
    .doc(
        "Stores the difference of sets in a key.",
        "1.0.0",
        "O(N*M), N the size of the first set, M the number of other sets",
    )
    .kind(kind::decides)
    .flags(Flags::DENYOOM)
    .keys(Keys::ALL)
    .access(STORES)
    .events(Events::Writes("sdiffstore")),
];

const TWO: Keys = Keys::between(1, 2);
const STORES: &[&[&str]] = &[&["OW", "update"], &["RO", "access"]];

const fn read(name: &'static str, syntax: &'static str, run: ReadFn) -> Spec {
    Spec::new(name, syntax, Group::Set, Handler::Read(run)).keys(Keys::FIRST)
}

const fn write(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    Spec::new(name, syntax, Group::Set, Handler::Write(run)).keys(Keys::FIRST)
}

/// Adds members by their names, and returns how many are new. An existing one is rewritten, so that it survives a concurrent removal.
fn add(
    draft: &mut Draft,
    key: &[u8],
    names: impl Iterator<Item = impl AsRef<[u8]>>,
) -> Result<u64, Fault> {
    draft.put_elements((key, Kind::Set), names.map(|it| (it, [])), |_| Bytes::new())
}

fn sadd(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    draft.open_key_for_write(key, Kind::Set)?;
    let members = call.cursor(2).rest().iter();
    Ok(int_reply(add(
        draft,
        key,
        members.map(|it| hashed_name(it)),
    )?))
}

fn smove(call: &Call, draft: &mut Draft) -> Answer {
    let (source, destination, member) = (call.arg(1), call.arg(2), call.arg(3));
    let Some(held) = draft.open_collection(source, Kind::Set)? else {
        return Ok(Reply::Int(0));
    };
    draft.open_collection(destination, Kind::Set)?;
    if find_member(draft, source, Some(held), member)?.is_none() {
        return Ok(Reply::Int(0));
    }
    if source != destination {
        draft.remove_element(source, Kind::Set, &with_hash_prefix(member))?;
        draft.open_key_for_write(destination, Kind::Set)?;
        add(draft, destination, [hashed_name(member)].into_iter())?;
    }
    Ok(Reply::Int(1))
}

fn spop(call: &Call, draft: &mut Draft) -> Answer {
    let key = call.arg(1);
    call.cursor(3).finish()?;
    let count = call.args.get(2).map(|arg| positive(arg)).transpose()?;
    let Some(held) = draft.open_collection(key, Kind::Set)? else {
        return Ok(count.map_or(Reply::Nil, |_| Reply::Set(Vec::new())));
    };
    let popped = draw(draft, key, held, Draw::Different(count.unwrap_or(1)))?;
    for element in &popped {
        draft.remove_scanned_element(key, held, element)?;
    }
    let mut members = popped.iter().map(member_reply);
    Ok(match count {
        Some(_) => Reply::Set(members.collect()),
        None => members.next().unwrap_or(Reply::Nil),
    })
}

fn sismember(call: &Call, view: &mut View) -> Answer {
    let held = view.open_collection(call.arg(1), Kind::Set)?;
    has(view, call.arg(1), held, call.arg(2))
}

fn smismember(call: &Call, view: &mut View) -> Answer {
    let key = call.arg(1);
    let held = view.open_collection(key, Kind::Set)?;
    let members = call.args.get(2..).unwrap_or_default();
    let found = members.iter().map(|member| has(view, key, held, member));
    Ok(Reply::Array(found.collect::<Result<_, _>>()?))
}

fn has(view: &mut View, key: &[u8], held: Option<CollectionInfo>, member: &[u8]) -> Answer {
    Ok(int_reply(find_member(view, key, held, member)?.is_some()))
}

fn smembers(call: &Call, view: &mut View) -> Answer {
    all(call, view, Kind::Set, ReplyShape::Set, Shown::Members)
}

fn srandmember(call: &Call, view: &mut View) -> Answer {
    call.cursor(3).finish()?;
    random_members(call, view, Kind::Set, "", |_, _| Reply::Nil)
}

fn sscan(call: &Call, view: &mut View) -> Answer {
    scan(call, view, Kind::Set, |element: &Element, _, _| {
        vec![member_reply(element)]
    })
}

fn move_events(_: &Call, became: &KeyTransition, _: u64) -> EventNames {
    if growth(became, Kind::Set).is_gt() {
        SmallVec::from(["sadd"])
    } else {
        SmallVec::from(["srem"])
    }
}
