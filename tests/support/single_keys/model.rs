//! A sequential model of Redis commands for each data type.

use std::collections::{BTreeMap, VecDeque};

use crate::wire::Value;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Type {
    String,
    Counter,
    Hash,
    Set,
    SortedSet,
    List,
    Stream,
}

pub const TYPES: [Type; 7] = [
    Type::String,
    Type::Counter,
    Type::Hash,
    Type::Set,
    Type::SortedSet,
    Type::List,
    Type::Stream,
];

impl Type {
    /// Returns write command templates without the key. `#` becomes a unique number, and `@` one of a few members.
    pub fn writes(self) -> &'static [&'static str] {
        match self {
            Type::String => &[
                "SET v#",
                "SET v# NX",
                "GETSET v#",
                "APPEND v#",
                "GETDEL",
                "DEL",
            ],
            Type::Counter => &["INCR", "INCRBY #", "DECRBY #", "GETSET #", "DEL"],
            Type::Hash => &["HSET @ #", "HSETNX @ #", "HINCRBY @ #", "HDEL @", "DEL"],
            Type::Set => &["SADD @", "SADD @ m#", "SREM @", "DEL"],
            Type::SortedSet => &[
                "ZADD # @",
                "ZADD NX # @",
                "ZINCRBY # @",
                "ZREM @",
                "ZPOPMIN",
                "DEL",
            ],
            Type::List => &["LPUSH v#", "RPUSH v#", "RPUSH v# w#", "LPOP", "RPOP", "DEL"],
            Type::Stream => &[
                "XADD 1-* f v#",
                "XADD MAXLEN 3 1-* f v#",
                "XTRIM MAXLEN 1",
                "DEL",
            ],
        }
    }

    /// Returns read command templates. The first reads the whole value.
    pub fn reads(self) -> &'static [&'static str] {
        match self {
            Type::String => &["GET", "STRLEN"],
            Type::Counter => &["GET"],
            Type::Hash => &["HGETALL", "HGET @", "HLEN"],
            Type::Set => &["SMEMBERS", "SISMEMBER @", "SCARD"],
            Type::SortedSet => &["ZRANGE 0 -1 WITHSCORES", "ZSCORE @", "ZCARD"],
            Type::List => &["LRANGE 0 -1", "LLEN"],
            Type::Stream => &["XRANGE - +", "XLEN"],
        }
    }
}

/// The modelled value of a key. Only the fields for the key's type are used.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Content {
    text: Option<String>,
    /// The members of a hash, set or sorted set.
    members: BTreeMap<String, i64>,
    /// The elements of a list or stream.
    items: VecDeque<String>,
    /// The total number of entries ever added to the stream.
    added: u64,
}

impl Content {
    /// Runs a command, and returns its reply as [`render`] would.
    pub fn apply(&mut self, command: &str) -> String {
        let Content {
            text,
            members,
            items,
            ..
        } = self;
        match command.split(' ').collect::<Vec<_>>()[..] {
            ["DEL"] => flag(std::mem::take(self) != Content::default()),

            ["GET"] => or_nil(text.as_ref()),
            ["STRLEN"] => text.as_ref().map_or(0, String::len).to_string(),
            ["SET", _, "NX"] if text.is_some() => NIL.into(),
            ["SET", new] | ["SET", new, "NX"] => {
                *text = Some(new.into());
                "OK".into()
            }
            ["GETSET", new] => or_nil(text.replace(new.into())),
            ["GETDEL"] => or_nil(text.take()),
            ["APPEND", end] => {
                text.get_or_insert_default().push_str(end);
                self.apply("STRLEN")
            }
            ["INCR"] => self.add(1),
            ["INCRBY", by] => self.add(number(by)),
            ["DECRBY", by] => self.add(-number(by)),

            ["HGETALL"] => array(members.iter().map(pair)),
            ["SMEMBERS"] => array(members.keys().cloned()),
            ["ZRANGE", "0", "-1", "WITHSCORES"] => array(by_score(members).map(pair)),
            ["HLEN" | "SCARD" | "ZCARD"] => members.len().to_string(),
            ["HGET" | "ZSCORE", name] => or_nil(members.get(name)),
            ["SISMEMBER", name] => flag(members.contains_key(name)),
            ["HSETNX", name, _] | ["ZADD", "NX", _, name] if members.contains_key(name) => {
                flag(false)
            }
            ["HSET" | "HSETNX", name, new] | ["ZADD", .., new, name] => {
                flag(members.insert(name.into(), number(new)).is_none())
            }
            ["HINCRBY", name, by] | ["ZINCRBY", by, name] => {
                *members.entry(name.into()).or_default() += number(by);
                members[name].to_string()
            }
            ["SADD", ref names @ ..] => {
                let before = members.len();
                members.extend(names.iter().map(|name| (name.to_string(), 0)));
                (members.len() - before).to_string()
            }
            ["HDEL" | "SREM" | "ZREM", name] => flag(members.remove(name).is_some()),
            ["ZPOPMIN"] => {
                let least = by_score(members).next().map(pair);
                members.retain(|name, score| Some(pair((name, score))) != least);
                array(least)
            }

            ["LRANGE", "0", "-1"] | ["XRANGE", "-", "+"] => array(items.iter().cloned()),
            ["LLEN" | "XLEN"] => items.len().to_string(),
            ["LPUSH", new] => {
                items.push_front(new.into());
                items.len().to_string()
            }
            ["RPUSH", ref new @ ..] => {
                items.extend(new.iter().map(|it| it.to_string()));
                items.len().to_string()
            }
            ["LPOP"] => or_nil(items.pop_front()),
            ["RPOP"] => or_nil(items.pop_back()),
            ["XADD", ref limit @ .., "1-*", field, new] => {
                let id = format!("1-{}", self.added);
                items.push_back(format!("[{id} [{field} {new}]]"));
                self.added += 1;
                if let ["MAXLEN", most] = limit {
                    self.trim(most);
                }
                id
            }
            ["XTRIM", "MAXLEN", most] => self.trim(most).to_string(),
            _ => panic!("the model lacks {command}"),
        }
    }

    fn add(&mut self, amount: i64) -> String {
        let sum = self.text.as_deref().map_or(0, number) + amount;
        self.text.insert(sum.to_string()).clone()
    }

    fn trim(&mut self, most: &str) -> usize {
        let excess = self.items.len().saturating_sub(number(most) as usize);
        self.items.drain(..excess).count()
    }
}

/// A reply as text, sorted where Redis promises no order.
pub fn render(command: &str, reply: &Value) -> String {
    let mut items: Vec<String> = match reply {
        Value::Many(items) => items.iter().map(|it| render("", it)).collect(),
        Value::Nil => return NIL.into(),
        _ => return reply.text(),
    };
    if command == "HGETALL" {
        items = items.chunks(2).map(|it| it.join(" ")).collect();
    }
    if matches!(command, "HGETALL" | "SMEMBERS") {
        items.sort();
    }
    array(items)
}

const NIL: &str = "nil";

fn by_score(members: &BTreeMap<String, i64>) -> impl Iterator<Item = (&String, &i64)> {
    let mut sorted = Vec::from_iter(members);
    sorted.sort_by_key(|(_, score)| **score);
    sorted.into_iter()
}

fn number(text: &str) -> i64 {
    text.parse().unwrap()
}

fn flag(is_so: bool) -> String {
    u8::from(is_so).to_string()
}

fn or_nil(value: Option<impl ToString>) -> String {
    value.map_or(NIL.into(), |it| it.to_string())
}

fn pair((name, value): (&String, &i64)) -> String {
    format!("{name} {value}")
}

fn array(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", Vec::from_iter(items).join(" "))
}
