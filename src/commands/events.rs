//! Keyspace events: the notifications that a command's changes cause (`notify-keyspace-events`).
//!
//! Commands do not announce events. Events are derived from each key's change (its existence and
//! expiry before and after) and from the command's declaration, so no command can forget one. If a
//! write finds an expired key that was not yet deleted, `expired` is published first.

use bytes::Bytes;
use smallvec::SmallVec;

use super::core::call::Call;
use super::core::handling::Mark;
use super::core::notify::Events;
use super::core::spec::{Flags, Group, Handler, Spec};
use redynamo_base::id::Db;
use redynamo_base::kind::Kind;
use redynamo_base::sort::IndirectSort;
use redynamo_causality::Cell;
use redynamo_causality::expiry::{Deadline, key_level_deadline};
use redynamo_model::key_reader::kind_of_head;
use redynamo_model::{Draft, KeyTransition, RowKey, View, VisibleRow};

/// The flags of `notify-keyspace-events`: which events are published, and to which channels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Classes(pub u32);

impl Classes {
    /// `K`: publish to `__keyspace@<db>__:<key>`.
    pub const KEYSPACE: Classes = Classes(1);
    /// `E`: publish to `__keyevent@<db>__:<event>`.
    pub const KEYEVENT: Classes = Classes(1 << 1);
    /// `S`: publish to `__subkeyspace@<db>__:<key>`.
    pub const SUBKEYSPACE: Classes = Classes(1 << 20);
    /// `T`: publish to `__subkeyevent@<db>__:<event>`.
    pub const SUBKEYEVENT: Classes = Classes(1 << 21);
    /// `I`: to `__subkeyspaceitem@<db>__:<key>\n<field>`.
    pub const SUBKEYSPACE_ITEM: Classes = Classes(1 << 22);
    /// `V`: publish to `__subkeyspaceevent@<db>__:<event>|<key>`.
    pub const SUBKEYSPACE_EVENT: Classes = Classes(1 << 23);
    /// `g`: type-independent events, such as `del` and `expire`.
    pub const GENERIC: Classes = Classes(1 << 2);
    /// `$`: string events.
    pub(crate) const STRING: Classes = Classes(1 << 3);
    /// `l`: list events.
    pub(crate) const LIST: Classes = Classes(1 << 4);
    /// `s`: set events.
    pub(crate) const SET: Classes = Classes(1 << 5);
    /// `h`: hash events.
    pub(crate) const HASH: Classes = Classes(1 << 6);
    /// `z`: sorted set events.
    pub(crate) const SORTED_SET: Classes = Classes(1 << 7);
    /// `d`: module events, used for JSON documents.
    pub(crate) const MODULE: Classes = Classes(1 << 24);
    /// `x`: expired keys.
    const EXPIRED: Classes = Classes(1 << 8);
    /// `e`: evicted keys.
    const EVICTED: Classes = Classes(1 << 25);
    /// `t`: stream events.
    pub(crate) const STREAM: Classes = Classes(1 << 9);
    /// `n`: newly created keys.
    const NEW: Classes = Classes(1 << 10);
    /// `m`: reads of keys that do not exist.
    const KEY_MISS: Classes = Classes(1 << 11);

    /// Parses a value of `notify-keyspace-events`.
    pub fn of(text: &str) -> Classes {
        text.chars().fold(Classes::default(), |classes, letter| {
            Classes(classes.0 | Classes::letter(letter).0)
        })
    }

    fn letter(letter: char) -> Classes {
        match letter {
            'A' => Classes::of("g$lshzxetd"),
            'K' => Classes::KEYSPACE,
            'E' => Classes::KEYEVENT,
            'S' => Classes::SUBKEYSPACE,
            'T' => Classes::SUBKEYEVENT,
            'I' => Classes::SUBKEYSPACE_ITEM,
            'V' => Classes::SUBKEYSPACE_EVENT,
            'g' => Classes::GENERIC,
            '$' => Classes::STRING,
            'l' => Classes::LIST,
            's' => Classes::SET,
            'h' => Classes::HASH,
            'd' => Classes::MODULE,
            'z' => Classes::SORTED_SET,
            'x' => Classes::EXPIRED,
            'e' => Classes::EVICTED,
            't' => Classes::STREAM,
            'n' => Classes::NEW,
            'm' => Classes::KEY_MISS,
            _ => Classes::default(),
        }
    }

    /// Returns whether all flags of `other` are set.
    pub const fn has(self, other: Classes) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns whether any channel type is enabled. Without one, no event is published.
    pub const fn any(self) -> bool {
        self.0 & (Classes::KEYSPACE.0 | Classes::KEYEVENT.0) != 0 || self.has_subkeys()
    }

    /// Whether `keymiss` is published.
    pub const fn has_misses(self) -> bool {
        self.has(Classes::KEY_MISS) && self.any()
    }

    /// Whether subkey notifications are published.
    pub const fn has_subkeys(self) -> bool {
        let channels = Classes::SUBKEYSPACE.0
            | Classes::SUBKEYEVENT.0
            | Classes::SUBKEYSPACE_ITEM.0
            | Classes::SUBKEYSPACE_EVENT.0;
        self.0 & channels != 0
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub class: Classes,
    pub name: Bytes,
    pub db: Db,
    pub key: Bytes,
    /// The affected hash fields.
    pub fields: Vec<Bytes>,
}

impl Event {
    /// An event about a key as a whole.
    pub fn new(class: Classes, name: Bytes, db: Db, key: &Bytes) -> Event {
        Event {
            class,
            name,
            db,
            key: key.clone(),
            fields: Vec::new(),
        }
    }
}

/// Returns the events for a call's changes since the draft's last savepoint, in Redis' order.
pub fn of(call: &Call, draft: &Draft) -> Vec<Event> {
    let mut events = Vec::new();
    // Reads change nothing. In a script, the draft still lists the previous write's changes, which must not be reported a second
    // time.
    if matches!(call.spec.in_step(), Handler::Read(_)) {
        return events;
    }
    for became in draft.working_set().changes_since_savepoint() {
        if let Ok(row) = RowKey::decode(became.head.clone()) {
            events.extend(of_key(call, draft.now(), &row, &became));
        }
    }
    // When a key is renamed or moved, the source key's event must precede the target's, whichever was modified first.
    if let Some(Events::Moves(from, to)) = call.spec.events {
        events.sort_indirect_by_key(|event| [from, to].iter().position(|name| event.name == *name));
    }
    events
}

/// Returns `keymiss` for each key of a read-only command that does not exist. As in Redis, `OBJECT`, `MEMORY` and `DEBUG` send none.
pub fn of_misses(call: &Call, view: &mut View) -> Vec<Event> {
    let spec = call.spec;
    let is_inspection = !spec.container.is_empty() && spec.group != Group::Stream;
    if !spec.flags.has(Flags::READONLY) || is_inspection {
        return Vec::new();
    }
    let (db, now) = (view.db(), view.now());
    let is_absent = |key: &&Bytes| {
        let head = view.cell(key);
        head.is_ok_and(|head| kind_of_head(&head, now).is_none())
    };
    let miss = |key| Event::new(Classes::KEY_MISS, "keymiss".into(), db, key);
    call.keys().filter(is_absent).map(miss).collect()
}

/// Returns whether a command may write rows without modifying the key in Redis' sense, such as `SADD` of an existing member. Such
/// a write must not abort a transaction that watches the key.
pub fn may_change_nothing(spec: &Spec) -> bool {
    spec.has(Mark::MayAddNothing) || spec.has(Mark::Bookkeeping)
}

/// Returns whether a command wrote a key's rows without a change that `WATCH` detects, such as `SADD` of an existing member.
pub fn has_changed_nothing(spec: &Spec, became: &KeyTransition, now: u64) -> bool {
    if spec.has(Mark::Bookkeeping) {
        !super::stream::has_changed_entries(became)
    } else {
        became.is_unchanged_for_readers(now)
    }
}

/// Returns the events for expired keys and hash fields deleted since the draft's last savepoint. Deleting the last field also
/// yields `del`.
pub fn of_reaping(draft: &Draft) -> Vec<Event> {
    let now = draft.now();
    let mut events = Vec::new();
    for became in draft.working_set().changes_since_savepoint() {
        let Ok(row) = RowKey::decode(became.head.clone()) else {
            continue;
        };
        let Some(event) = of_expired(&row, &became, now) else {
            continue;
        };
        let is_emptied = event.class == Classes::HASH && kind_of_head(&became.after, now).is_none();
        events.push(event);
        events.extend(
            is_emptied.then(|| Event::new(Classes::GENERIC, "del".into(), row.db, &row.key)),
        );
    }
    events
}

/// The event for the expired key or fields that a change has removed.
fn of_expired(row: &RowKey, became: &KeyTransition, now: u64) -> Option<Event> {
    if became.has_expired(now) {
        let event = Event::new(Classes::EXPIRED, "expired".into(), row.db, &row.key);
        return Some(event);
    }
    of_fields(row, "hexpired", became.expired_fields(now))
}

fn of_fields(row: &RowKey, name: &'static str, fields: Vec<Bytes>) -> Option<Event> {
    (!fields.is_empty()).then(|| Event {
        fields,
        ..Event::new(Classes::HASH, name.into(), row.db, &row.key)
    })
}

/// Returns the keyspace events that a command run at time `now` causes for one key.
fn of_key(call: &Call, now: u64, row: &RowKey, became: &KeyTransition) -> SmallVec<Event, 2> {
    let (spec, db, key) = (call.spec, row.db, &row.key);
    let (before, after) = (ends(&became.before, now), ends(&became.after, now));
    let mut events = SmallVec::from_iter(of_expired(row, became, now));
    let event = |class, name| Event::new(class, name, db, key);
    let word = Bytes::from_static;
    if let Some(Events::Fields(own)) = spec.events
        && !became.rows.is_empty()
    {
        events.extend(before.is_none().then(|| event(Classes::NEW, word(b"new"))));
        let own = own(call, became, now).into_iter();
        events.extend(own.filter_map(|(name, fields)| of_fields(row, name, fields)));
        if after.is_none() {
            events.push(event(Classes::GENERIC, word(b"del")));
        }
        return events;
    }
    let mut add = |class, name| events.push(event(class, name));
    let class = class_of(spec);
    match (before, after) {
        (None, None) => {}
        (Some(_), None) => {
            match spec.events {
                Some(Events::Moves(from, _)) => {
                    add(Classes::GENERIC, from.into());
                    return events;
                }
                Some(Events::Evicts) => {
                    add(Classes::EVICTED, word(b"evicted"));
                    return events;
                }
                Some(Events::Inner) => return events,
                Some(Events::Edits(_) | Events::Computed(_)) => {
                    for name in own_events(call, became, now) {
                        add(class, name);
                    }
                }
                Some(
                    Events::Fields(_)
                    | Events::Writes(_)
                    | Events::WritesList(_)
                    | Events::Amends(_)
                    | Events::Expiry
                    | Events::StoringInner,
                )
                | None => {}
            }
            // Redis sends no `del` event when a module deletes its key.
            if class != Classes::MODULE {
                add(Classes::GENERIC, word(b"del"));
            }
        }
        (before, Some(end)) => {
            if before.is_none() {
                add(Classes::NEW, word(b"new"));
            }
            let expires = end.ms().is_some();
            match spec.events {
                Some(Events::Moves(_, to)) => add(Classes::GENERIC, to.into()),
                Some(Events::Expiry) if expires => add(Classes::GENERIC, word(b"expire")),
                Some(Events::Expiry) => add(Classes::GENERIC, word(b"persist")),
                Some(Events::Inner | Events::StoringInner | Events::Fields(_) | Events::Evicts) => {
                }
                _ if spec.has(Mark::MayAddNothing) && became.is_unchanged_for_readers(now) => {}
                Some(
                    Events::Writes(_)
                    | Events::WritesList(_)
                    | Events::Amends(_)
                    | Events::Edits(_)
                    | Events::Computed(_),
                )
                | None => {
                    for name in own_events(call, became, now) {
                        add(class, name);
                    }
                    if expires && before != Some(end) && class == Classes::STRING {
                        add(Classes::GENERIC, word(b"expire"));
                    } else if matches!(spec.events, Some(Events::Amends(_)))
                        && before.is_some_and(|it| it != end)
                    {
                        add(Classes::GENERIC, word(b"persist"));
                    }
                }
            }
        }
    }
    events
}

/// Returns a key's expiry time, or `None` if the key does not exist.
fn ends(cell: &Cell, now: u64) -> Option<Deadline> {
    let text = || VisibleRow::from_versions(cell.versions(), now).map(|visible| visible.deadline());
    match kind_of_head(cell, now)? {
        Kind::Text => text(),
        _ => Some(key_level_deadline(cell.versions()).unless_passed(now)),
    }
}

fn class_of(spec: &Spec) -> Classes {
    match spec.group {
        _ if matches!(spec.events, Some(Events::WritesList(_))) => Classes::LIST,
        Group::String | Group::Bitmap | Group::Hyperloglog | Group::Dynamo => Classes::STRING,
        Group::Hash => Classes::HASH,
        Group::Set => Classes::SET,
        Group::List => Classes::LIST,
        Group::SortedSet | Group::Geo => Classes::SORTED_SET,
        Group::Stream => Classes::STREAM,
        Group::Json | Group::Bloom | Group::Search => Classes::MODULE,
        Group::Generic
        | Group::Connection
        | Group::PubSub
        | Group::Transactions
        | Group::Scripting
        | Group::Server
        | Group::Cluster => Classes::GENERIC,
    }
}

/// Returns the names of the keyspace events that the command's declaration specifies for one key. The default is the command's
/// name.
fn own_events(call: &Call, became: &KeyTransition, now: u64) -> SmallVec<Bytes, 2> {
    match call.spec.events {
        Some(Events::Computed(names)) => names(call, became, now)
            .into_iter()
            .map(Bytes::from)
            .collect(),
        Some(Events::Amends(name)) => SmallVec::from([name(call).into()]),
        Some(Events::Writes(name) | Events::WritesList(name) | Events::Edits(name)) => {
            SmallVec::from([name.into()])
        }
        _ => SmallVec::from([call.spec.full_name().replace('|', "-").into()]),
    }
}
#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::TestReplica;

    /// Runs `before`, then returns the names of the events that `line` causes for the key `k`.
    fn events(before: &[&str], line: &str) -> Vec<Bytes> {
        let mut replica = TestReplica::new(1);
        before.iter().for_each(|line| drop(replica.run(line)));
        replica.now += 10;
        replica
            .events_of(line)
            .into_iter()
            .filter(|event| event.key == "k")
            .map(|event| event.name)
            .collect()
    }

    #[test]
    fn events_have_redis_names() {
        for (before, line, expected) in [
            (&[][..], "SET k v", &["new", "set"][..]),
            (&["SET k v"], "GETSET k w", &["set"]),
            (&["SET k v"], "MSET k w", &["set"]),
            (&["SET k v"], "SET k w", &["set"]),
            (&["SET k v"], "SETEX k 100 w", &["set", "expire"]),
            (&["SETEX k 100 w"], "SET k v KEEPTTL", &["set"]),
            (&["SET k 1"], "DECRBY k 2", &["incrby"]),
            (&["SET k 1"], "INCRBYFLOAT k 2", &["incrbyfloat"]),
            (&["SET k 1"], "INCREX k EX 9", &["incrby", "expire"]),
            (&["SETEX k 9 1"], "INCREX k BYFLOAT 1", &["incrbyfloat"]),
            (&["SETEX k 9 1"], "INCREX k PERSIST", &["incrby", "persist"]),
            (&["SET k 1"], "INCREX k PXAT 1", &["del"]),
            (&["SET k 1"], "INCREX k UBOUND 1", &[]),
            (&["SET k v"], "DELEX k IFEQ v", &["del"]),
            (&["XADD k 1 f v"], "XDELEX k IDS 1 1", &["xdel"]),
            (&["SET k v"], "APPEND k w", &["append"]),
            (&["SET k v"], "SETRANGE k 1 w", &["setrange"]),
            (&[], "SETBIT k 1 1", &["new", "setbit"]),
            (&["SET k v"], "BITFIELD k SET u8 0 1", &["setbit"]),
            (&["SET l v"], "BITOP NOT k l", &["new", "set"]),
            (&[], "PFADD k a", &["new", "pfadd"]),
            (&["PFADD l a"], "PFMERGE k l", &["new", "pfadd"]),
            (&["SET k v"], "DEL k", &["del"]),
            (&["SET k v"], "GETDEL k", &["del"]),
            (&["SET k v"], "GETEX k EX 100", &["expire"]),
            (&["SET k v"], "EXPIRE k 100", &["expire"]),
            (&["SET k v"], "EXPIRE k -1", &["del"]),
            (&["SETEX k 100 v"], "PERSIST k", &["persist"]),
            (&["SETEX k 100 v"], "GETEX k PERSIST", &["persist"]),
            (&[], "ZADD k 1 a", &["new", "zadd"]),
            (&["ZADD k 1 a"], "ZINCRBY k 1 a", &["zincr"]),
            (&["ZADD k 1 a"], "ZADD k XX incr 1 a", &["zincr"]),
            (&["ZADD k 1 a"], "ZADD k 1 incr", &["zadd"]),
            (&["SADD k a"], "SINTERSTORE k l", &["del"]),
            (&["ZADD k 1 a"], "ZUNIONSTORE k 1 l", &["del"]),
            (&["ZADD k 1 a"], "ZRANGESTORE k l 0 -1", &["del"]),
            (&["ZADD k 1 a"], "GEORADIUS l 1 1 5 km STORE k", &["del"]),
            (&["ZADD k 1 a"], "ZPOPMIN k", &["zpopmin", "del"]),
            (
                &["ZADD k 1 a"],
                "ZREMRANGEBYRANK k 0 -1",
                &["zremrangebyrank", "del"],
            ),
            (
                &["ZADD l 1 a"],
                "ZRANGESTORE k l 0 -1",
                &["new", "zrangestore"],
            ),
            (
                &["GEOADD l 1 1 a"],
                "GEORADIUS l 1 1 5 km STORE k",
                &["new", "georadiusstore"],
            ),
            (&[], "HMSET k f 1 g 2", &["new", "hset"]),
            (&["HSET k f 1"], "HINCRBYFLOAT k f 2", &["hincrbyfloat"]),
            (
                &["HSET k f 1 g 2"],
                "HPEXPIRE k 100 FIELDS 1 f",
                &["hexpire"],
            ),
            (&["HSET k f 1 g 2"], "HEXPIREAT k 1 FIELDS 1 f", &["hdel"]),
            (&["HSET k f 1"], "HEXPIRE k 0 FIELDS 1 f", &["hdel", "del"]),
            (
                &["HSETEX k EX 100 FIELDS 1 f 1"],
                "HPERSIST k FIELDS 1 f",
                &["hpersist"],
            ),
            (
                &["HSETEX k EX 100 FIELDS 1 f 1"],
                "HGETEX k PERSIST FIELDS 1 f",
                &["hpersist"],
            ),
            (&["HSET k f 1"], "HGETEX k PX 100 FIELDS 1 f", &["hexpire"]),
            (&["HSET k f 1 g 2"], "HGETDEL k FIELDS 1 f", &["hdel"]),
            (
                &[],
                "HSETEX k EX 100 FIELDS 1 f 1",
                &["new", "hset", "hexpire"],
            ),
            (&["HSET k f 1"], "HSETEX k KEEPTTL FIELDS 1 f 1", &["hset"]),
            (
                &["HSET k f 1 g 2"],
                "HSETEX k EX 0 FIELDS 1 f 1",
                &["hset", "hdel"],
            ),
            (&["SET k v"], "RENAME k l", &["rename_from"]),
            (&["SET l v"], "RENAME l k", &["new", "rename_to"]),
            (&[], "XADD k * f v", &["new", "xadd"]),
            (&["XADD k 1 f v"], "XDEL k 1", &["xdel"]),
            (&["XADD k 1 f v"], "XGROUP CREATE k g 0", &["xgroup-create"]),
            (
                &["XADD k 1 f v"],
                "XADD k MAXLEN 1 2 f v",
                &["xadd", "xtrim"],
            ),
            (
                &["XADD k 1 f v", "XGROUP CREATE k g 0"],
                "XREADGROUP GROUP g c STREAMS k >",
                &["xgroup-createconsumer"],
            ),
            (
                &[
                    "XADD k 1 f v",
                    "XGROUP CREATE k g 0",
                    "XREADGROUP GROUP g c STREAMS k >",
                ],
                "XREADGROUP GROUP g c STREAMS k 0",
                &[],
            ),
            (
                &[
                    "XADD k 1 f v",
                    "XGROUP CREATE k g 0",
                    "XREADGROUP GROUP g c STREAMS k >",
                ],
                "XCLAIM k g d 0 1",
                &["xgroup-createconsumer"],
            ),
            (&["SET k v PX 5"], "SET k w", &["expired", "new", "set"]),
            (
                &["SADD k a", "PEXPIRE k 5"],
                "SADD k a",
                &["expired", "new", "sadd"],
            ),
            (
                &["SET l v", "SET k v PX 5"],
                "RENAME l k",
                &["expired", "new", "rename_to"],
            ),
            (&["SADD k a"], "SADD k a", &[]),
            (&["SADD k a"], "SADD k a b", &["sadd"]),
            (&["SADD k a", "SADD l a"], "SMOVE l k a", &[]),
            (&["SADD k a", "SADD l b"], "SMOVE l k b", &["sadd"]),
            (&["SADD k a b"], "SMOVE k l b", &["srem"]),
            (&["SET k v PX 5"], "DEL k", &[]),
            (&["ZADD k 1 a"], "ZINCRBY k 0 a", &[]),
            (&[], "DEL k", &[]),
            (&[], "LPUSH k a", &["new", "lpush"]),
            (&["RPUSH k a"], "RPUSHX k b", &["rpush"]),
            (&["RPUSH k a b"], "LPOP k", &["lpop"]),
            (&["RPUSH k a b"], "BRPOP k 0", &["rpop"]),
            (
                &["RPUSH k a b"],
                "LMPOP 1 k RIGHT COUNT 9",
                &["rpop", "del"],
            ),
            (&["RPUSH k a b"], "LMOVE k l RIGHT LEFT", &["rpop"]),
            (&["RPUSH l a b"], "LMOVE l k RIGHT LEFT", &["new", "lpush"]),
            (&["RPUSH k a b"], "RPOPLPUSH k k", &["lpush", "rpop"]),
            (&["RPUSH k a b"], "LSET k 0 c", &["lset"]),
            (&["RPUSH k a b"], "LINSERT k BEFORE a c", &["linsert"]),
            (&["RPUSH k a b"], "LTRIM k 5 6", &["ltrim", "del"]),
            (&["RPUSH l 2 1"], "SORT l STORE k", &["new", "sortstore"]),
            (&["RPUSH k 2 1"], "SORT l STORE k", &["del"]),
        ] {
            assert_eq!(events(before, line), expected, "{line} after {before:?}");
        }
    }

    #[test]
    fn event_class_letters_are_parsed_as_in_redis() {
        assert!(Classes::of("KEA").has(Classes::EXPIRED) && Classes::of("KEA").any());
        assert!(!Classes::of("A").any() && !Classes::of("KEA").has(Classes::NEW));
        assert!(
            Classes::of("Ex").has(Classes::KEYEVENT) && !Classes::of("Ex").has(Classes::GENERIC)
        );
    }
}
