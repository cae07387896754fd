//! Keyspace events: what a command's changes are called where clients listen to what becomes of keys
//! (`notify-keyspace-events`).
//!
//! Events are read off what became of each key, not announced by each command: whether it is there before and after,
//! whether it ends at another time, and the event that the command's declaration names. So no command can forget its own.
//! Nor is a key forgotten that had ended and was written before anybody took it out: that it expired is told first.
//!
//! Deliberately absent: `keymiss` (reads are not watched), `evicted` and what modules do, of which there is none here.

use std::cmp::Ordering;

use bytes::Bytes;
use smallvec::SmallVec;

use super::core::call::Call;
use super::core::spec::{Group, Spec};
use super::zset;
use super::{hash, list, stream};
use crate::base::kind::Kind;
use crate::causality::Cell;
use crate::causality::expiry::{Deadline, of_whole};
use crate::model::look::kind_of_head;
use crate::model::{Became, Draft, RowKey, Visible};

/// Which events are published, and where to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Classes(pub u32);

impl Classes {
    /// `K`: to `__keyspace@<db>__:<key>`.
    pub const KEYSPACE: Classes = Classes(1);
    /// `E`: to `__keyevent@<db>__:<event>`.
    pub const KEYEVENT: Classes = Classes(1 << 1);
    /// `g`: what can be done to any key.
    pub const GENERIC: Classes = Classes(1 << 2);
    /// `$`
    pub const STRING: Classes = Classes(1 << 3);
    /// `l`
    pub const LIST: Classes = Classes(1 << 4);
    /// `s`
    pub const SET: Classes = Classes(1 << 5);
    /// `h`
    pub const HASH: Classes = Classes(1 << 6);
    /// `z`
    pub const SORTED_SET: Classes = Classes(1 << 7);
    /// `x`: what has expired.
    pub const EXPIRED: Classes = Classes(1 << 8);
    /// `t`
    pub const STREAM: Classes = Classes(1 << 9);
    /// `n`: keys that were not there before.
    pub const NEW: Classes = Classes(1 << 10);

    /// As `notify-keyspace-events` spells them; letters that name nothing that happens here are passed over.
    pub fn of(text: &str) -> Classes {
        const ALL: &str = "g$lshzxt";
        let letters = text.chars().flat_map(|letter| match letter {
            'A' => ALL.chars().collect::<Vec<_>>(),
            letter => vec![letter],
        });
        letters.fold(Classes::default(), |classes, letter| {
            Classes(classes.0 | Classes::letter(letter).0)
        })
    }

    fn letter(letter: char) -> Classes {
        match letter {
            'K' => Classes::KEYSPACE,
            'E' => Classes::KEYEVENT,
            'g' => Classes::GENERIC,
            '$' => Classes::STRING,
            'l' => Classes::LIST,
            's' => Classes::SET,
            'h' => Classes::HASH,
            'z' => Classes::SORTED_SET,
            'x' => Classes::EXPIRED,
            't' => Classes::STREAM,
            'n' => Classes::NEW,
            _ => Classes::default(),
        }
    }

    /// Whether all of `other` are among them.
    pub const fn has(self, other: Classes) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether anything is published at all: to neither place means no.
    pub const fn any(self) -> bool {
        self.0 & (Classes::KEYSPACE.0 | Classes::KEYEVENT.0) != 0
    }
}

/// Something that became of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Its class.
    pub class: Classes,
    /// Its name.
    pub name: Bytes,
    /// The key.
    pub key: Bytes,
}

/// What a call has made of keys since the draft was saved, as events in Redis' order.
pub fn of(call: &Call, draft: &Draft) -> Vec<Event> {
    let mut events = Vec::new();
    for became in draft.changed_since() {
        if let Ok(row) = RowKey::decode(became.head.clone()) {
            events.extend(of_key(call, draft.now(), &row.key, &became));
        }
    }
    // Rows stand in the order in which they were changed; what is renamed leaves its old name first, to whoever listens.
    if events.iter().any(|event| event.name == "rename_to") {
        events.sort_by_key(|event| {
            ["rename_from", "rename_to"]
                .iter()
                .position(|name| event.name == *name)
                .map(|at| at + 1)
        });
    }
    events
}

/// Whether a command may write what is there already and change nothing by that, as Redis sees it: what is written anew is not
/// taken away by who removes it elsewhere at the same time.
fn may_add_nothing(spec: &Spec) -> bool {
    matches!(spec.name, "SADD" | "SMOVE" | "ZADD" | "ZINCRBY" | "GEOADD")
}

/// Whether a command only writes what a stream knows of itself and its groups: to who watches the stream that is no change.
fn keeps_books(spec: &Spec) -> bool {
    spec.container == "XGROUP"
        || matches!(
            spec.name,
            "XREADGROUP" | "XACK" | "XCLAIM" | "XAUTOCLAIM" | "XSETID"
        )
}

/// Whether a command may write rows of a key and leave it as it was to those who watch it.
pub fn may_change_nothing(spec: &Spec) -> bool {
    may_add_nothing(spec) || keeps_books(spec)
}

/// Whether such a command has.
pub fn has_changed_nothing(spec: &Spec, became: &Became, now: u64) -> bool {
    keeps_books(spec) || became.looks_as_before(now)
}

/// The events of having deleted, since the draft was saved, what had ended: a key, or fields of a hash, and with the last of
/// them the hash.
pub fn of_reaping(draft: &Draft) -> Vec<Event> {
    let (now, mut events) = (draft.now(), Vec::new());
    for became in draft.changed_since() {
        let Ok(RowKey { key, .. }) = RowKey::decode(became.head.clone()) else {
            continue;
        };
        let mut add = |class, name: &'static str| {
            events.push(Event {
                class,
                name: name.into(),
                key: key.clone(),
            })
        };
        if became.has_expired(now) {
            add(Classes::EXPIRED, "expired");
        } else if became.lacks_ended_fields(now) {
            add(Classes::HASH, "hexpired");
            if kind_of_head(&became.after, now).is_none() {
                add(Classes::GENERIC, "del");
            }
        }
    }
    events
}

/// What commands between nodes make of a key is told by who asked for them, since only that node knows what was asked for;
/// but for what can only be known where the key is.
fn is_between_nodes(spec: &Spec) -> bool {
    spec.name.starts_with('.')
}

/// What a call, made at `now`, made of a key.
fn of_key(call: &Call, now: u64, key: &Bytes, became: &Became) -> SmallVec<[Event; 2]> {
    let spec = call.spec;
    let (before, after) = (ends(&became.before, now), ends(&became.after, now));
    let mut events = SmallVec::new();
    let mut add = |class, name: Bytes| {
        events.push(Event {
            class,
            name,
            key: key.clone(),
        })
    };
    let word = Bytes::from_static;
    if became.has_expired(now) {
        add(Classes::EXPIRED, word(b"expired"));
    } else if became.lacks_ended_fields(now) {
        add(Classes::HASH, word(b"hexpired"));
    }
    match (before, after) {
        (None, None) => {}
        (Some(_), None) => {
            match spec.name {
                "RENAME" | "RENAMENX" => {
                    add(Classes::GENERIC, word(b"rename_from"));
                    return events;
                }
                ".FILL" => {}
                _ if is_between_nodes(spec) => return events,
                // An empty result is not stored: its destination is only deleted.
                _ if spec.name.ends_with("STORE") || spec.group == Group::Geo => {}
                _ if class_of(spec) == Classes::STRING
                    || matches!(spec.group, Group::Generic | Group::Server) => {}
                _ => own_events(call, became, now)
                    .into_iter()
                    .for_each(|name| add(class_of(spec), name)),
            }
            add(Classes::GENERIC, word(b"del"));
        }
        (before, Some(end)) => {
            if before.is_none() {
                add(Classes::NEW, word(b"new"));
            }
            let lasts = before != Some(end) && end.ms().is_some();
            match spec.name {
                "RENAME" | "RENAMENX" => add(Classes::GENERIC, word(b"rename_to")),
                "EXPIRE" | "PEXPIRE" | "EXPIREAT" | "PEXPIREAT" | "GETEX" | "PERSIST" => {
                    add(
                        Classes::GENERIC,
                        word(if end.ms().is_some() {
                            b"expire"
                        } else {
                            b"persist"
                        }),
                    );
                }
                _ if may_add_nothing(spec) && became.looks_as_before(now) => {}
                _ if is_between_nodes(spec) => {}
                _ => {
                    own_events(call, became, now)
                        .into_iter()
                        .for_each(|name| add(class_of(spec), name));
                    if lasts && class_of(spec) == Classes::STRING {
                        add(Classes::GENERIC, word(b"expire"));
                    }
                }
            }
        }
    }
    events
}

/// The event by which a command is known that had its work done by commands between nodes.
pub fn own(spec: &Spec, key: &Bytes) -> Event {
    Event {
        class: class_of(spec),
        name: own_event(spec),
        key: key.clone(),
    }
}

/// When a key ends that is there.
fn ends(cell: &Cell, now: u64) -> Option<Deadline> {
    let text = || Visible::of(cell.versions(), now).map(|visible| visible.deadline());
    match kind_of_head(cell, now)? {
        Kind::Text => text(),
        _ => Some(of_whole(cell.versions())),
    }
}

fn class_of(spec: &Spec) -> Classes {
    match spec.group {
        _ if spec.name == "SORT" => Classes::LIST,
        Group::String | Group::Bitmap | Group::Hyperloglog | Group::Dynamo => Classes::STRING,
        Group::Hash => Classes::HASH,
        Group::Set => Classes::SET,
        Group::List => Classes::LIST,
        Group::SortedSet | Group::Geo => Classes::SORTED_SET,
        Group::Stream => Classes::STREAM,
        _ => Classes::GENERIC,
    }
}

/// The events that a command is known by: nearly always one of its own name.
fn own_events(call: &Call, became: &Became, now: u64) -> SmallVec<[Bytes; 2]> {
    if matches!(call.spec.name, "ZMPOP" | "BZMPOP") {
        return [Bytes::from_static(zset::popped(call).as_bytes())]
            .into_iter()
            .collect();
    }
    let count = |cell: &Cell, kind| {
        cell.summary()
            .and_then(|local| local.part(kind))
            .map_or(0, |part| part.count)
    };
    let longer = |kind| count(&became.after, kind).cmp(&count(&became.before, kind));
    let names = match call.spec.group {
        Group::List => list::events(call, longer(Kind::List)),
        Group::Hash => hash::events(call, longer(Kind::Hash)),
        Group::Set if call.spec.name == "SMOVE" => {
            SmallVec::from_slice(&[if longer(Kind::Set) == Ordering::Greater {
                "sadd"
            } else {
                "srem"
            }])
        }
        Group::SortedSet if call.spec.name == "ZADD" => SmallVec::from_slice(&[zset::added(call)]),
        Group::Stream if call.spec.container.is_empty() => stream::events(call, became, now),
        _ => return [own_event(call.spec)].into_iter().collect(),
    };
    names.into_iter().map(|name| name.into()).collect()
}

fn own_event(spec: &Spec) -> Bytes {
    let word: &'static str = match spec.name {
        "SET" | "SETEX" | "PSETEX" | "SETNX" | "GETSET" | "MSET" | "MSETNX" => "set",
        "INCR" | "DECR" | "INCRBY" | "DECRBY" => "incrby",
        "BITFIELD" => "setbit",
        "BITOP" => "set",
        "PFMERGE" => "pfadd",
        "SORT" => "sortstore",
        "RESTORE-ASKING" => "restore",
        "ZINCRBY" => "zincr",
        "BZPOPMIN" => "zpopmin",
        "BZPOPMAX" => "zpopmax",
        "GEOADD" => "zadd",
        "GEORADIUS" | "GEORADIUSBYMEMBER" => "georadiusstore",
        _ if spec.group == Group::Dynamo => "set",
        _ if !spec.container.is_empty() => return spec.full_name().replace('|', "-").into(),
        name => return name.to_ascii_lowercase().into(),
    };
    Bytes::from_static(word.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::harness::TestReplica;

    /// Names of the events of a line on top of what others made of `k`, as far as they are about that key.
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
    fn classes_are_spelt_as_in_redis() {
        assert!(Classes::of("KEA").has(Classes::EXPIRED) && Classes::of("KEA").any());
        assert!(!Classes::of("A").any() && !Classes::of("KEA").has(Classes::NEW));
        assert!(
            Classes::of("Ex").has(Classes::KEYEVENT) && !Classes::of("Ex").has(Classes::GENERIC)
        );
    }
}
