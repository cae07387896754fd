//! Converts workload operations to Redis commands, and replies to results.

use super::history::{Account, Element, Key, Op, Outcome};
use crate::wire::Value;

/// A script that runs the commands in `ARGV`, so that keys can stay undeclared. Each is encoded as database, argument count and
/// arguments.
pub const SCRIPT: &str = "
local replies, db, at = {}, ARGV[1], 1
while at <= #ARGV do
    if ARGV[at] ~= db then
        db = ARGV[at]
        redis.call('SELECT', db)
    end
    local last = at + 1 + tonumber(ARGV[at + 1])
    replies[#replies + 1] = redis.call(unpack(ARGV, at + 2, last))
    at = last + 1
end
return replies";

/// A command and its database.
#[derive(Debug, Clone)]
pub struct Command {
    pub db: u8,
    pub words: Vec<String>,
}

/// One round trip of a client.
#[derive(Debug)]
pub enum Request {
    Command(Command),
    /// Watches a key until the next transaction or failure.
    Watch {
        db: u8,
        key: String,
    },
    Transaction(Vec<Command>),
    /// A call of [`SCRIPT`].
    Script {
        db: u8,
        keys: Vec<String>,
        args: Vec<String>,
    },
}

impl Request {
    /// Builds a script call that runs `commands` and declares at most `declared` of their keys.
    pub fn script(commands: Vec<Command>, declared: usize) -> Request {
        let db = commands[0].db;
        let keys = commands.iter().filter(|it| it.db == db).take(declared);
        let keys = keys.map(|it| it.words[1].clone()).collect();
        let mut args = Vec::new();
        for Command { db, words } in commands {
            args.extend([db.to_string(), words.len().to_string()]);
            args.extend(words);
        }
        Request::Script { db, keys, args }
    }

    /// One `MGET` for these `GET`s of one database.
    pub fn mget(gets: &[Command]) -> Request {
        let mut words = vec!["MGET".to_owned()];
        words.extend(gets.iter().map(|it| it.words[1].clone()));
        Request::Command(Command {
            db: gets[0].db,
            words,
        })
    }
}

/// A connection to a simulated or a real node.
pub trait Connection {
    /// Returns the number of the connected node.
    fn node(&self) -> usize;

    /// Sends a request without retrying. The error indicates whether it may have taken effect.
    async fn send(&mut self, request: Request) -> Result<Value, Outcome>;
}

/// The key names and element sizes of a workload.
pub struct Keyspace {
    /// The key prefix for each database in use.
    pub prefixes: Vec<String>,
    /// The bytes of each element of a large string.
    pub wide: usize,
}

impl Keyspace {
    pub fn command(&self, op: &Op) -> Command {
        match op {
            Op::Append(key, new, _) => match key.width {
                None => self.on_key("RPUSH", *key, new.iter().map(Element::to_string).collect()),
                Some(width) => self.on_key(
                    "APPEND",
                    *key,
                    vec![new.iter().map(|it| spelled(*it, width)).collect()],
                ),
            },
            Op::Read(key, _) if key.width.is_some() => self.on_key("GET", *key, Vec::new()),
            Op::Read(key, _) => self.on_key("LRANGE", *key, vec!["0".into(), "-1".into()]),
            Op::Add(account, amount) => self.on_account("INCRBY", *account, Some(*amount)),
            Op::Balance(account, _) => self.on_account("GET", *account, None),
        }
    }

    fn on_key(&self, name: &str, key: Key, rest: Vec<String>) -> Command {
        let prefix = &self.prefixes[usize::from(key.db)];
        let mut words = vec![name.to_owned(), format!("{prefix}{key}")];
        words.extend(rest);
        Command { db: key.db, words }
    }

    /// Builds a command for an account. Bank 0 uses counters in one database, for `MGET`; bank 1 uses a counter and hash fields
    /// across databases.
    pub fn on_account(&self, name: &str, account: Account, amount: Option<i64>) -> Command {
        let db = (account.bank * account.number) % self.prefixes.len() as u8;
        let prefix = &self.prefixes[usize::from(db)];
        let mut words = if account.bank == 0 || account.number == 0 {
            vec![name.to_owned(), format!("{prefix}{account}")]
        } else {
            vec![
                format!("H{name}"),
                format!("{prefix}hash"),
                account.to_string(),
            ]
        };
        words.extend(amount.map(|amount| amount.to_string()));
        Command { db, words }
    }
}

/// Encodes an element by repeating its number for `width` bytes, so that misplaced data is detected.
fn spelled(element: Element, width: usize) -> String {
    let once = format!("{element},");
    once.repeat(width.div_ceil(once.len()))[..width].to_owned()
}

fn parse<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn elements_of(key: Key, reply: &Value) -> Option<Vec<Element>> {
    match (key.width, reply) {
        (Some(_), Value::Nil) => Some(Vec::new()),
        (Some(width), Value::Text(text)) => {
            let element = |part: &[u8]| {
                let number = parse(part.split(|byte| *byte == b',').next()?)?;
                (spelled(number, width).as_bytes() == part).then_some(number)
            };
            text.chunks(width).map(element).collect()
        }
        (None, Value::Many(items)) => {
            let element = |item: &Value| match item {
                Value::Text(text) => parse(text),
                _ => None,
            };
            items.iter().map(element).collect()
        }
        _ => None,
    }
}

/// Returns `op` with its result filled in, or `None` if the reply is malformed.
pub fn answered(op: &Op, reply: &Value) -> Option<Op> {
    match (op, reply) {
        (Op::Append(key, new, _), Value::Int(length)) => {
            let (length, width) = (usize::try_from(*length).ok()?, key.width.unwrap_or(1));
            length
                .is_multiple_of(width)
                .then(|| Op::Append(*key, new.clone(), Some(length / width)))
        }
        (Op::Read(key, _), _) => Some(Op::Read(*key, Some(elements_of(*key, reply)?))),
        (Op::Add(..), Value::Int(_) | Value::Text(_)) => Some(op.clone()),
        (Op::Balance(account, _), Value::Nil) => Some(Op::Balance(*account, Some(0))),
        (Op::Balance(account, _), Value::Text(text)) => {
            Some(Op::Balance(*account, Some(parse(text)?)))
        }
        _ => None,
    }
}
