//! The declarations of the sorted set commands.

use super::range::By;
use super::{add, algebra, blocking, pop, range, zmscore, zrank, zrevrank, zscan, zscore};
use crate::core::across::{KeyByKey, Operation};
use crate::core::handling::Mark;
use crate::core::kind;
use crate::core::notify::Events;
use crate::core::spec::{Flags, Group, Handler, Keys, ReadFn, Spec, WriteFn};
use crate::core::syntax::ArgumentKind;
use crate::elements::{cardinality, remove_named};
use redynamo_base::kind::Kind;

pub const TABLE: &[Spec] = &[
    write("ZADD", "key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]", add::zadd)
        .doc("Adds members to a sorted set, or updates their scores.", "1.2.0", FOR_EACH)
        .kind(kind::by_leading_options)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .access(&[&["RW", "update"]])
        .events(Events::Computed(super::add_events))
        .mark(Mark::MayAddNothing),
    write("ZINCRBY", "key increment member", add::zincrby)
        .doc("Adds to the score of a member of a sorted set.", "1.2.0", "O(1)")
        .kind(kind::counts)
        .flags(Flags::DENYOOM.and(Flags::FAST))
        .events(Events::Edits("zincr"))
        .mark(Mark::MayAddNothing),
    write("ZREM", "key member [member ...]", |c, d| remove_named(c, d, Kind::Zset))
        .doc("Removes members from a sorted set.", "1.2.0", FOR_EACH)
        .kind(kind::merges)
        .flags(Flags::FAST)
        .access(DELETES)
        .events(Events::Edits("zrem")),
    write("ZREMRANGEBYRANK", "key start stop", |c, d| range::remove(c, d, By::Rank))
        .doc("Removes the members of a sorted set whose ranks are within a range.", "2.0.0", RANGE)
        .kind(kind::decides)
        .access(DELETES)
        .events(Events::Edits("zremrangebyrank")),
    write("ZREMRANGEBYSCORE", "key min max", |c, d| range::remove(c, d, By::Score))
        .doc("Removes the members of a sorted set whose scores are within a range.", "1.2.0", RANGE)
        .kind(kind::merges)
        .access(DELETES)
        .events(Events::Edits("zremrangebyscore"))
        .argument_kinds(&[("min", ArgumentKind::Double), ("max", ArgumentKind::Double)]),
    write("ZREMRANGEBYLEX", "key min max", |c, d| range::remove(c, d, By::Member))
        .doc("Removes a lexicographical range of members from a sorted set.", "2.8.9", RANGE)
        .kind(kind::merges)
        .access(DELETES)
        .events(Events::Edits("zremrangebylex")),
    write("ZPOPMIN", "key [count]", |c, d| pop::pop_end(c, d, false))
        .doc("Removes the members with the lowest scores and returns them.", "5.0.0", FOR_EACH)
        .kind(kind::decides)
        .flags(Flags::FAST)
        .access(POPS)
        .events(Events::Edits("zpopmin")),
    write("ZPOPMAX", "key [count]", |c, d| pop::pop_end(c, d, true))
        .doc("Removes the members with the highest scores and returns them.", "5.0.0", FOR_EACH)
        .kind(kind::decides)
        .flags(Flags::FAST)
        .access(POPS)
        .events(Events::Edits("zpopmax")),
    write("ZMPOP", "numkeys key [key ...] <MIN | MAX> [COUNT count]", pop::zmpop)
        .doc("Removes members from an end of the first non-empty sorted set, and returns them.", "7.0.0", FOR_EACH)
        .kind(kind::decides)
        .keys(Keys::COUNTED)
        .access(POPS)
        .events(Events::Computed(super::mpop_events)),
    blocking::BZPOPMIN,
    blocking::BZPOPMAX,
    blocking::BZMPOP,
    read("ZCARD", "key", |c, v| cardinality(c, v, Kind::Zset))
        .doc("Returns the number of members of a sorted set.", "1.2.0", "O(1)")
        .flags(Flags::FAST)
        .access(&[&["RO"]]),
    read("ZCOUNT", "key min max", |c, v| range::count(c, v, By::Score))
        .doc("Returns how many members have scores within a range.", "2.0.0", RANK)
        .flags(Flags::FAST)
        .argument_kinds(&[("min", ArgumentKind::Double), ("max", ArgumentKind::Double)]),
    read("ZLEXCOUNT", "key min max", |c, v| range::count(c, v, By::Member))
        .doc("Counts the members in a lexicographical range.", "2.8.9", RANK)
        .flags(Flags::FAST),
    read("ZSCORE", "key member", zscore)
        .doc("Returns the score of a member of a sorted set.", "1.2.0", "O(1)")
        .flags(Flags::FAST),
    read("ZMSCORE", "key member [member ...]", zmscore)
        .doc("Returns the scores of several members of a sorted set.", "6.2.0", FOR_EACH)
        .flags(Flags::FAST),
    read("ZRANK", "key member [WITHSCORE]", zrank)
        .doc("Returns the rank of a member, the lowest score first.", "2.0.0", RANK)
        .flags(Flags::FAST),
    read("ZREVRANK", "key member [WITHSCORE]", zrevrank)
        .doc("Returns the rank of a member, the highest score first.", "2.0.0", RANK)
        .flags(Flags::FAST),
    read("ZRANGE", "key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]", |c, v| range::show(c, v, None))
        .doc("Returns the members of a sorted set within a rank, score or lexicographical range.", "1.2.0", RANGE)
        .argument_kinds(&[("start", ArgumentKind::String), ("stop", ArgumentKind::String)]),
    read("ZREVRANGE", "key start stop [WITHSCORES]", |c, v| range::show(c, v, Some((By::Rank, true))))
        .doc("Returns the members with ranks within a range, the highest score first.", "1.2.0", RANGE)
        .deprecated("6.2.0", "`ZRANGE` with the `REV` argument"),
    read("ZRANGEBYSCORE", "key min max [WITHSCORES] [LIMIT offset count]", |c, v| range::show(c, v, Some((By::Score, false))))
        .doc("Returns the members with scores within a range.", "1.0.5", RANGE)
        .deprecated("6.2.0", "`ZRANGE` with the `BYSCORE` argument")
        .argument_kinds(&[("min", ArgumentKind::Double), ("max", ArgumentKind::Double)]),
    read("ZREVRANGEBYSCORE", "key max min [WITHSCORES] [LIMIT offset count]", |c, v| range::show(c, v, Some((By::Score, true))))
        .doc("Returns the members with scores within a range, the highest first.", "2.2.0", RANGE)
        .deprecated("6.2.0", "`ZRANGE` with the `REV` and `BYSCORE` arguments")
        .argument_kinds(&[("min", ArgumentKind::Double), ("max", ArgumentKind::Double)]),
    read("ZRANGEBYLEX", "key min max [LIMIT offset count]", |c, v| range::show(c, v, Some((By::Member, false))))
        .doc("Returns the members in a lexicographical range.", "2.8.9", RANGE)
        .deprecated("6.2.0", "`ZRANGE` with the `BYLEX` argument"),
    read("ZREVRANGEBYLEX", "key max min [LIMIT offset count]", |c, v| range::show(c, v, Some((By::Member, true))))
        .doc("Returns the members in a lexicographical range, in reverse order.", "2.8.9", RANGE)
        .deprecated("6.2.0", "`ZRANGE` with the `REV` and `BYLEX` arguments"),
    write("ZRANGESTORE", "dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]", range::zrangestore)
        .doc("Writes a range of a sorted set to a key.", "6.2.0", RANGE)
        .kind(kind::decides)
        .flags(Flags::DENYOOM)
        .keys(Keys::between(1, 2))
        .access(STORES)
        .events(Events::Writes("zrangestore")),
    read("ZRANDMEMBER", "key [count [WITHSCORES]]", pop::zrandmember)
        .doc("Returns members of a sorted set at random.", "6.2.0", "O(N), N the number of members returned")
        .tips(&["nondeterministic_output"]),
    read("ZSCAN", "key cursor [MATCH pattern] [COUNT count] [NOSCORES]", zscan)
        .doc("Iterates over the members and scores of a sorted set.", "2.8.0", "O(N), N the number of members returned")
        .tips(&["nondeterministic_output"]),
    read(
        "ZUNION",
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>] [WITHSCORES]",
        |c, v| algebra::show(c, v, Operation::Union),
    )
    .doc("Returns the union of sorted sets.", "6.2.0", ALL)
    .keys(Keys::COUNTED),
    read(
        "ZINTER",
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>] [WITHSCORES]",
        |c, v| algebra::show(c, v, Operation::Inter),
    )
    .doc("Returns the intersection of sorted sets.", "6.2.0", SMALLEST)
    .keys(Keys::COUNTED),
    read("ZDIFF", "numkeys key [key ...] [WITHSCORES]", |c, v| algebra::show(c, v, Operation::Diff))
        .doc("Returns the difference of sorted sets.", "6.2.0", SMALLEST)
        .keys(Keys::COUNTED),
    read("ZINTERCARD", "numkeys key [key ...] [LIMIT limit]", algebra::zintercard)
        .doc("Returns the size of the intersection of sorted sets.", "7.0.0", SMALLEST)
        .keys(Keys::COUNTED)
        .key_by_key(KeyByKey::CountCommon(Kind::Zset)),
    store(
        "ZUNIONSTORE",
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>]",
    )
    .doc("Stores the union of sorted sets in a key.", "2.0.0", ALL)
    .kind(kind::decides)
    .events(Events::Writes("zunionstore")),
    store(
        "ZINTERSTORE",
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE <SUM | MIN | MAX | COUNT>]",
    )
    .doc("Stores the intersection of sorted sets in a key.", "2.0.0", SMALLEST)
    .kind(kind::decides)
    .events(Events::Writes("zinterstore")),
    store("ZDIFFSTORE", "destination numkeys key [key ...]").doc(
        "Stores the difference of sorted sets in a key.",
        "6.2.0",
        SMALLEST,
    )
    .kind(kind::decides)
    .events(Events::Writes("zdiffstore")),
];

pub(super) const FOR_EACH: &str = "O(N), N the number of members named or returned";
const RANGE: &str = "O(N), N the number of members in the range";
const RANK: &str = "O(N/18000) for N members; the first call also counts all N";
const ALL: &str = "O(N+M*log(M)), N the members of all inputs, M those of the result";
const SMALLEST: &str =
    "O(N*K+M*log(M)), N the members of the smallest or first, K the number of keys, M the result";

const DELETES: &[&[&str]] = &[&["RW", "delete"]];
pub(super) const POPS: &[&[&str]] = &[&["RW", "access", "delete"]];
const STORES: &[&[&str]] = &[&["OW", "update"], &["RO", "access"]];

const fn read(name: &'static str, syntax: &'static str, run: ReadFn) -> Spec {
    Spec::new(name, syntax, Group::SortedSet, Handler::Read(run)).keys(Keys::FIRST)
}

pub(super) const fn write(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    Spec::new(name, syntax, Group::SortedSet, Handler::Write(run)).keys(Keys::FIRST)
}

const fn store(name: &'static str, syntax: &'static str) -> Spec {
    let spec = write(name, syntax, algebra::store).flags(Flags::DENYOOM);
    spec.keys(Keys::Counted {
        at: 2,
        beside: true,
    })
    .access(STORES)
}
