//! Generic commands, which apply to keys of any type or to the whole keyspace.

pub mod copy;
mod expire;
mod flush;
mod keyspace;
pub mod listing;
pub(super) mod object;
pub(crate) mod sort;
pub mod swap;

use super::core::across::KeyByKey;
use super::core::call::Call;
use super::core::errors::{Answer, NO_SUCH_KEY};
use super::core::handling::{InScript, Mark};
use super::core::notify::Events;
use super::core::spec::{
    ClusterCall, ClusterFn, Combine, Flags, Group, Handler, KeySearch, Keys, Reach, ReadFn, Spec,
    WriteFn,
};
use super::core::when::When;
use super::dump;
use crate::core::kind;
use redynamo_base::kind::Kind;
use redynamo_model::{Draft, Fault, View};
use redynamo_resp::Reply;

const FAST: Flags = Flags::FAST;
const TWO_KEYS: Keys = Keys::between(1, 2);

/// The generic commands, and the keyspace commands from Redis' server group.
pub const TABLE: &[Spec] = &[
    write("DEL", "key [key ...]", del)
        .doc("Deletes keys.", "1.0.0", "O(N), N the number of keys and of the elements they hold")
        .kind(kind::merges)
        .keys(Keys::ALL)
        .split(Combine::Sum)
        .access(&[&["RM", "delete"]])
        .events(Events::Writes("del")),
    write("UNLINK", "key [key ...]", del)
        .doc("Deletes keys; the same as DEL, which does not block to free memory.", "4.0.0", "O(N), N the number of keys")
        .kind(kind::merges)
        .flags(FAST)
        .keys(Keys::ALL)
        .split(Combine::Sum)
        .access(&[&["RM", "delete"]])
        .events(Events::Writes("unlink")),
    read("EXISTS", "key [key ...]", exists)
        .doc("Counts the given keys that exist; a repeated key counts each time.", "1.0.0", "O(N), N the number of keys")
        .no_touch()
        .flags(FAST)
        .keys(Keys::ALL)
        .split(Combine::Sum)
        .access(&[&["RO"]]),
    read("TYPE", "key", kind)
        .doc("Returns the type of a key's value.", "1.0.0", "O(1)")
        .no_touch()
        .flags(FAST)
        .access(&[&["RO"]]),
    read("TOUCH", "key [key ...]", exists)
        .doc("Counts the given keys that exist and marks them as used.", "3.2.1", "O(N), N the number of keys")
        .flags(FAST)
        .keys(Keys::ALL)
        .split(Combine::Sum)
        .access(&[&["RO"]]),
    write("EXPIRE", "key seconds [NX | XX | GT | LT]", |c, d| expire::expire(c, d, When::EX))
        .doc("Sets a key's time to live in seconds.", "1.0.0", "O(1)")
        .kind(kind::by_options_from::<3>)
        .flags(FAST)
        .access(&[&["RW", "update"]])
        .events(Events::Expiry),
    write("PEXPIRE", "key milliseconds [NX | XX | GT | LT]", |c, d| expire::expire(c, d, When::PX))
        .doc("Sets a key's time to live in milliseconds.", "2.6.0", "O(1)")
        .kind(kind::by_options_from::<3>)
        .flags(FAST)
        .access(&[&["RW", "update"]])
        .events(Events::Expiry),
    write("EXPIREAT", "key unix-time-seconds [NX | XX | GT | LT]", |c, d| expire::expire(c, d, When::EXAT))
        .doc("Sets a key's expiry as a Unix time in seconds.", "1.2.0", "O(1)")
        .kind(kind::by_options_from::<3>)
        .flags(FAST)
        .access(&[&["RW", "update"]])
        .events(Events::Expiry),
    write("PEXPIREAT", "key unix-time-milliseconds [NX | XX | GT | LT]", |c, d| expire::expire(c, d, When::PXAT))
        .doc("Sets a key's expiry as a Unix time in milliseconds.", "2.6.0", "O(1)")
        .kind(kind::by_options_from::<3>)
        .flags(FAST)
        .access(&[&["RW", "update"]])
        .events(Events::Expiry),
    read("TTL", "key", expire::ttl)
        .doc("Returns a key's time to live in seconds.", "1.0.0", "O(1)")
        .no_touch()
        .flags(FAST)
        .tips(&["nondeterministic_output"]),
    read("PTTL", "key", expire::pttl)
        .doc("Returns a key's time to live in milliseconds.", "2.6.0", "O(1)")
        .no_touch()
        .flags(FAST)
        .tips(&["nondeterministic_output"]),
    read("EXPIRETIME", "key", expire::expiretime)
        .doc("Returns the time in seconds at which a key expires.", "7.0.0", "O(1)")
        .no_touch()
        .flags(FAST),
    read("PEXPIRETIME", "key", expire::pexpiretime)
        .doc("Returns the time in milliseconds at which a key expires.", "7.0.0", "O(1)")
        .no_touch()
        .flags(FAST),
    write("PERSIST", "key", expire::persist)
        .doc("Removes a key's expiry.", "2.2.0", "O(1)")
        .kind(kind::merges)
        .flags(FAST)
        .access(&[&["RW", "update"]])
        .events(Events::Expiry),
    write("RENAME", "key newkey", rename)
        .doc("Renames a key, overwriting the destination.", "1.0.0", "O(1)")
        .kind(kind::decides)
        .keys(TWO_KEYS)
        .access(&[&["RW", "access", "delete"], &["OW", "update"]])
        .events(Events::Moves("rename_from", "rename_to"))
        .key_by_key(KeyByKey::Rename),
    write("RENAMENX", "key newkey", renamenx)
        .doc("Renames a key unless the new name exists.", "1.0.0", "O(1)")
        .kind(kind::decides)
        .flags(FAST)
        .keys(TWO_KEYS)
        .access(&[&["RW", "access", "delete"], &["OW", "insert"]])
        .events(Events::Moves("rename_from", "rename_to"))
        .key_by_key(KeyByKey::RenameIfAbsent),
    cluster("COPY", "source destination [DB destination-db] [REPLACE]", copy::parse_copy)
        .kind(kind::decides)
        .in_draft(copy::copy_or_move)
        .key_by_key(KeyByKey::Copy)
        .events(Events::Writes("copy_to"))
        .reach(Reach::DatabasesFrom(3))
        .doc(
            "Copies a key's value to another key or database.",
            "6.2.0",
            "O(N), N the number of elements; O(1) for strings",
        )
        .flags(Flags::WRITE.and(Flags::DENYOOM))
        .keys(TWO_KEYS)
        .access(&[&["RO", "access"], &["OW", "update"]]),
    cluster("MOVE", "key db", copy::parse_move)
        .kind(kind::decides)
        .in_draft(copy::copy_or_move)
        .key_by_key(KeyByKey::Copy)
        .events(Events::Moves("move_from", "move_to"))
        .reach(Reach::DatabasesFrom(2))
        .doc("Moves a key to another database unless it exists there.", "1.0.0", "O(1)")
        .flags(Flags::WRITE.and(FAST))
        .keys(Keys::FIRST),
    dump::DUMP,
    dump::RESTORE,
    dump::RESTORE_ASKING,
    dump::MIGRATE,
    server("SWAPDB", "index1 index2", swap::parse)
        .kind(kind::decides)
        .in_draft(swap::swapdb)
        .mark(Mark::Flushes)
        .events(Events::Inner)
        .mark(Mark::UsesAllKeys)
        .reach(Reach::DatabasesFrom(1))
        .doc("Exchanges the keys of two databases.", "4.0.0", "O(N), N the number of keys and elements in both")
        .flags(Flags::WRITE.and(FAST))
        .categories(&["keyspace", "dangerous"]),
    cluster("RANDOMKEY", "", |_, _| Ok(ClusterCall::RandomKey))
        .reads_all_keys(listing::random_key)
        .doc("Returns a random key of the database.", "1.0.0", "O(1)")
        .flags(Flags::READONLY)
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"]),
    cluster("KEYS", "pattern", keyspace::keys)
        .reads_all_keys(listing::keys)
        .doc("Returns all keys whose name matches a pattern.", "1.0.0", "O(N), N the number of keys in the database")
        .flags(Flags::READONLY)
        .categories(&["keyspace", "dangerous"])
        .tips(&["request_policy:all_shards", "nondeterministic_output_order"]),
    cluster("SCAN", "cursor [MATCH pattern] [COUNT count] [TYPE type]", keyspace::scan)
        .reads_all_keys(listing::scan)
        .doc(
            "Iterates over the keys of the database.",
            "2.8.0",
            "O(1) per call, O(N) for a full iteration, N the number of keys",
        )
        .flags(Flags::READONLY)
        .tips(&["nondeterministic_output", "request_policy:special", "response_policy:special"]),
    server("DBSIZE", "", |_, _| Ok(ClusterCall::DbSize))
        .reads_all_keys(listing::db_size)
        .doc("Counts the keys of the database.", "1.0.0", "O(P), P the number of partitions")
        .flags(Flags::READONLY.and(FAST))
        .categories(&["keyspace"])
        .tips(&["request_policy:all_shards", "response_policy:agg_sum"]),
    server("FLUSHDB", "[ASYNC | SYNC]", keyspace::flushdb)
        .kind(kind::merges)
        .in_draft(flush::flushdb)
        .mark(Mark::Flushes)
        .mark(Mark::UsesAllKeys)
        .doc(
            "Deletes all keys of the database.",
            "1.0.0",
            "O(P), P the number of partitions; rows are deleted in the background",
        )
        .flags(Flags::WRITE)
        .categories(&["keyspace", "dangerous"])
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"]),
    server("FLUSHALL", "[ASYNC | SYNC]", keyspace::flushall)
        .kind(kind::merges)
        .in_draft(flush::flushall)
        .mark(Mark::Flushes)
        .mark(Mark::UsesAllKeys)
        .reach(Reach::AllDatabases)
        .doc(
            "Deletes all keys of all databases.",
            "1.0.0",
            "O(P), P the number of partitions; rows are deleted in the background",
        )
        .flags(Flags::WRITE)
        .categories(&["keyspace", "dangerous"])
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"]),
    write("SORT", SORT_SYNTAX, sort::sort)
        .doc("Returns the elements of a list, set or sorted set in order, or writes them to a list.", "1.0.0", SORTING)
        .kind(kind::reads_unless_it_stores)
        .flags(Flags::DENYOOM)
        .keys(Keys::Found(sort::keys, &[KeySearch::At(1), KeySearch::Unknown]))
        .access(&[&["RO", "access"], &["OW", "update"]])
        .categories(SORTED)
        .reads_undeclared_keys(sort::reads_undeclared_keys)
        .events(Events::WritesList("sortstore")),
    read("SORT_RO", SORT_RO_SYNTAX, sort::sort_ro)
        .doc("Returns the elements of a list, set or sorted set in order.", "7.0.0", SORTING)
        .flags(Flags::MOVABLEKEYS)
        .categories(SORTED)
        .reads_undeclared_keys(sort::reads_undeclared_keys),
    Spec::new("OBJECT", "", Group::Generic, Handler::Container)
        .doc("Inspects how a value is stored.", "2.2.3", "Depends on the subcommand")
        .children(OBJECT)
        .categories(&[]),
    cluster("WAIT", "numreplicas timeout", keyspace::wait)
        .mark(Mark::WaitsForWrites)
        .doc("Waits until the given number of other replicas have this connection's writes.", "3.0.0", "O(1)")
        .categories(CONNECTION)
        .tips(TO_ALL)
        .in_script(InScript::DoesNotWait(|| Reply::Int(0))),
    cluster("WAITAOF", "numlocal numreplicas timeout", keyspace::waitaof)
        .mark(Mark::WaitsForWrites)
        .doc(
            "Waits until this connection's writes are on disk locally and on the given number of replicas.",
            "7.2.0",
            "O(1)",
        )
        .flags(Flags::NOSCRIPT)
        .categories(CONNECTION)
        .tips(TO_ALL)
        .in_script(InScript::DoesNotWait(|| Reply::array([Reply::Int(0), Reply::Int(0)]))),
];

const SORT_SYNTAX: &str = "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA] \
                           [STORE destination]";
const SORT_RO_SYNTAX: &str =
    "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA]";
const SORTING: &str =
    "O(N*log(N)), N the number of elements, plus a lookup of each key that a pattern names";
const SORTED: &[&str] = &["set", "sortedset", "list", "dangerous"];
const CONNECTION: &[&str] = &["connection"];
const TO_ALL: &[&str] = &["request_policy:all_shards", "response_policy:agg_min"];

const OBJECT: &[Spec] = &[
    object("ENCODING", object::encoding).doc(
        "Returns the encoding that Redis would use for a value.",
        "2.2.3",
        "O(1)",
    ),
    object("FREQ", object::freq).doc(
        "Returns a key's logarithmic access frequency; requires an LFU maxmemory-policy.",
        "4.0.0",
        "O(1)",
    ),
    super::help::spec("OBJECT", Group::Generic, "6.2.0"),
    object("IDLETIME", object::idletime).doc(
        "Returns how many seconds ago a key was last used.",
        "2.2.3",
        "O(1)",
    ),
    object("REFCOUNT", object::refcount).doc(
        "Returns the reference count that Redis would report for a value.",
        "2.2.3",
        "O(1)",
    ),
];

const fn read(name: &'static str, syntax: &'static str, run: ReadFn) -> Spec {
    Spec::new(name, syntax, Group::Generic, Handler::Read(run)).keys(Keys::FIRST)
}

const fn write(name: &'static str, syntax: &'static str, run: WriteFn) -> Spec {
    Spec::new(name, syntax, Group::Generic, Handler::Write(run)).keys(Keys::FIRST)
}

const fn cluster(name: &'static str, syntax: &'static str, run: ClusterFn) -> Spec {
    Spec::new(name, syntax, Group::Generic, Handler::Cluster(run))
}

const fn server(name: &'static str, syntax: &'static str, run: ClusterFn) -> Spec {
    Spec::new(name, syntax, Group::Server, Handler::Cluster(run))
}

const fn object(name: &'static str, run: ReadFn) -> Spec {
    read(name, "key", run)
        .of("OBJECT")
        .keys(Keys::at(2))
        .mark(Mark::UsesAccessTime)
        .access(&[&["RO"]])
        .tips(&["nondeterministic_output"])
        .no_touch()
}

fn del(call: &Call, draft: &mut Draft) -> Answer {
    count(call, |key| draft.remove(key))
}

fn exists(call: &Call, view: &mut View) -> Answer {
    count(call, |key| view.exists(key))
}

fn count(call: &Call, mut counts: impl FnMut(&[u8]) -> Result<bool, Fault>) -> Answer {
    let mut sum = 0;
    for key in call.keys() {
        sum += i64::from(counts(key)?);
    }
    Ok(Reply::Int(sum))
}

fn kind(call: &Call, view: &mut View) -> Answer {
    Ok(Reply::status(
        view.kind(call.arg(1))?.map_or("none", Kind::name),
    ))
}

fn rename(call: &Call, draft: &mut Draft) -> Answer {
    rename_over(call, draft, true).map(|_| Reply::ok())
}

fn renamenx(call: &Call, draft: &mut Draft) -> Answer {
    rename_over(call, draft, false).map(|done| Reply::Int(done.into()))
}

/// Renames a key, and returns whether it did. Renaming an existing key to itself does nothing.
fn rename_over(call: &Call, draft: &mut Draft, replace: bool) -> Result<bool, super::CommandError> {
    let (key, new) = (call.arg(1), call.arg(2));
    if !draft.exists(key)? {
        return Err(NO_SUCH_KEY.into());
    }
    if key == new || !replace && draft.exists(new)? {
        return Ok(false);
    }
    draft.rename(key, new)?;
    Ok(true)
}
