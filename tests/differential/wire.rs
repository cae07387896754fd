//! A connection that returns replies as raw bytes, and a parser for comparing them.

use bytes::Bytes;
use redynamo::resp::Protocol;

use support::wire::{Wire, request};

pub struct Connection(Wire);

impl Connection {
    /// Connects to a local port, and negotiates RESP3 if requested.
    pub fn open(port: u16, protocol: Protocol) -> std::io::Result<Connection> {
        let mut connection = Connection(Wire::open(port)?);
        if protocol == Protocol::Resp3 {
            connection.try_call(&[Bytes::from_static(b"HELLO"), Bytes::from_static(b"3")])?;
        }
        Ok(connection)
    }

    /// Sends a command and returns the raw reply.
    pub fn call(&mut self, args: &[Bytes]) -> Bytes {
        self.try_call(args)
            .unwrap_or_else(|error| panic!("{args:?}: {error}"))
    }

    /// Sends a command and returns the raw reply, or the I/O error.
    pub fn try_call(&mut self, args: &[Bytes]) -> std::io::Result<Bytes> {
        self.send(args)?;
        self.read_reply()
    }

    pub fn send(&mut self, args: &[Bytes]) -> std::io::Result<()> {
        self.0.send(&request(args))
    }

    /// Sends commands at once, and returns their replies.
    pub fn pipeline(&mut self, calls: &[Vec<Bytes>]) -> Vec<Bytes> {
        let requests: Vec<Vec<u8>> = calls.iter().map(|args| request(args)).collect();
        self.0.send(&requests.concat()).unwrap();
        calls
            .iter()
            .map(|args| {
                self.read_reply()
                    .unwrap_or_else(|error| panic!("{args:?}: {error}"))
            })
            .collect()
    }

    /// Reads the next reply or push message.
    pub fn read_reply(&mut self) -> std::io::Result<Bytes> {
        let mut raw = Vec::new();
        match self.0.read_copying(&mut raw) {
            Ok(_) => Ok(raw.into()),
            Err(error) if raw.is_empty() => Err(error),
            // Callers take an error for a closed connection, which a broken reply must not pass for.
            Err(error) => panic!("{}: {error}", raw.escape_ascii()),
        }
    }

    /// Runs commands as a transaction, and returns their replies.
    pub fn transaction(&mut self, calls: &[Vec<Bytes>]) -> Vec<Bytes> {
        self.call(&["MULTI".into()]);
        self.pipeline(calls);
        self.send(&["EXEC".into()]).unwrap();
        let line = String::from_utf8(self.0.read_line().unwrap()).unwrap();
        assert_eq!(line, format!("*{}\r\n", calls.len()), "{calls:?}");
        calls.iter().map(|_| self.read_reply().unwrap()).collect()
    }
}

/// Parses a RESP header into its type byte and length. A missing length becomes -1.
fn header(line: &[u8]) -> (u8, i64) {
    let text = std::str::from_utf8(line.get(1..).unwrap_or_default()).unwrap_or_default();
    (
        line.first().copied().unwrap_or(0),
        text.trim_end().parse().unwrap_or(-1),
    )
}

fn is_long(mark: u8) -> bool {
    matches!(mark, b'$' | b'=' | b'!')
}

fn elements(mark: u8, count: i64) -> i64 {
    match mark {
        b'*' | b'~' | b'>' => count.max(0),
        b'%' => count.max(0) * 2,
        _ => 0,
    }
}

/// A parsed RESP reply.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Frame {
    /// The raw bytes of a scalar reply, including its type byte.
    Leaf(Vec<u8>),
    /// The type byte and elements of an aggregate reply.
    Many(u8, Vec<Frame>),
}

/// Normalizes a score: Redis 7.0 prints 17 digits, and 7.2 the shortest form that round-trips.
fn score(text: &str) -> Option<Vec<u8>> {
    // Redis preserves negative zero in large sorted sets.
    let text = if text == "-0" { "0" } else { text };
    let value: f64 = text.parse().ok()?;
    let digits = text.bytes().filter(u8::is_ascii_digit).count();
    (digits > 15 || value.to_string() == text).then(|| format!("{value:e}").into_bytes())
}

impl Frame {
    /// Parses exactly one reply.
    pub fn parse(mut bytes: &[u8]) -> Frame {
        let frame = Frame::take(&mut bytes);
        assert!(bytes.is_empty(), "one reply");
        frame
    }

    fn take(bytes: &mut &[u8]) -> Frame {
        let end = bytes
            .iter()
            .position(|&byte| byte == b'\n')
            .map_or(bytes.len(), |at| at + 1);
        let (line, rest) = bytes.split_at(end);
        let (mark, count) = header(line);
        if matches!(mark, b'*' | b'~' | b'>' | b'%') && count >= 0 {
            *bytes = rest;
            return Frame::Many(
                mark,
                (0..elements(mark, count))
                    .map(|_| Frame::take(bytes))
                    .collect(),
            );
        }
        let body = if is_long(mark) && count >= 0 {
            count as usize + 2
        } else {
            0
        };
        let (leaf, rest) = bytes.split_at(end + body);
        *bytes = rest;
        Frame::Leaf(leaf.to_vec())
    }

    /// Returns the structure of the reply: each non-null scalar is reduced to its type byte.
    pub fn shape(&self) -> Frame {
        match self {
            Frame::Many(mark, items) => {
                Frame::Many(*mark, items.iter().map(Frame::shape).collect())
            }
            Frame::Leaf(leaf) if leaf.starts_with(b"$-1") => self.clone(),
            Frame::Leaf(leaf) => Frame::Leaf(leaf.get(..1).unwrap_or_default().to_vec()),
        }
    }

    /// Returns the reply without the field `name` and its value, at any depth.
    pub fn without(&self, name: &[u8]) -> Frame {
        let Frame::Many(mark, items) = self else {
            return self.clone();
        };
        let is = |item: &Frame| matches!(item, Frame::Leaf(leaf) if leaf.trim_ascii_end().ends_with(name));
        let named = |at: usize| is(&items[at]) || at > 0 && is(&items[at - 1]);
        Frame::Many(
            *mark,
            (0..items.len())
                .filter(|at| !named(*at))
                .map(|at| items[at].without(name))
                .collect(),
        )
    }

    /// Normalizes a stream reply: idle times become short or long, and all current timestamps become equal.
    pub fn timeless(&self) -> Frame {
        const PRESENT: std::ops::Range<u64> = 1_000_000_000_000..4_000_000_000_000;
        let number = |it: &Frame| match it {
            Frame::Leaf(leaf) if leaf.starts_with(b":") => it.text().parse::<u64>().ok(),
            _ => None,
        };
        let Frame::Many(mark, items) = self else {
            let is_present = number(self).is_some_and(|it| PRESENT.contains(&it));
            return if is_present {
                Frame::Leaf("now".into())
            } else {
                self.clone()
            };
        };
        let mut items: Vec<_> = items.iter().map(Frame::timeless).collect();
        if let [id, _, idle, _] = &mut items[..]
            && number(id).is_none()
            && number(idle).is_some()
        {
            *idle = Frame::Leaf("short".into());
        }
        Frame::Many(*mark, items)
    }

    /// Returns the number of elements, or `None` for a scalar.
    pub fn lengths(&self) -> Option<usize> {
        match self {
            Frame::Many(_, items) => Some(items.len()),
            Frame::Leaf(_) => None,
        }
    }

    /// Returns the reply with all scores in a canonical format.
    pub fn scores(&self) -> Frame {
        match self {
            Frame::Many(mark, items) => {
                Frame::Many(*mark, items.iter().map(Frame::scores).collect())
            }
            Frame::Leaf(leaf) if matches!(leaf.first(), Some(b'$' | b',')) => {
                score(&self.text()).map_or_else(|| self.clone(), Frame::Leaf)
            }
            leaf => leaf.clone(),
        }
    }

    /// Returns the reply with the elements of every aggregate sorted.
    pub fn sorted(&self) -> Frame {
        match self {
            Frame::Many(mark, items) => {
                let mut items: Vec<_> = items.iter().map(Frame::sorted).collect();
                items.sort();
                Frame::Many(*mark, items)
            }
            leaf => leaf.clone(),
        }
    }

    /// Returns the text of a scalar reply. Panics on an aggregate.
    pub fn text(&self) -> String {
        let Frame::Leaf(leaf) = self else {
            panic!("{self:?} is an aggregate")
        };
        let (line, body) = leaf.split_at(
            leaf.iter()
                .position(|&byte| byte == b'\n')
                .map_or(leaf.len(), |at| at + 1),
        );
        let text = if body.is_empty() {
            line.get(1..).unwrap_or_default()
        } else {
            body
        };
        String::from_utf8_lossy(text).trim_end().to_owned()
    }

    /// Returns the elements of an aggregate, or an empty slice for a scalar.
    pub fn items(&self) -> &[Frame] {
        match self {
            Frame::Many(_, items) => items,
            Frame::Leaf(_) => &[],
        }
    }
}

/// Returns whether two integer replies differ by at most `most`. Negative replies are status codes and must be equal.
pub fn near(redis: &[u8], ours: &[u8], most: u64) -> bool {
    let number = |reply: &[u8]| Frame::parse(reply).text().parse::<i64>().unwrap();
    let (redis, ours) = (number(redis), number(ours));
    if redis < 0 || ours < 0 {
        redis == ours
    } else {
        redis.abs_diff(ours) <= most
    }
}
