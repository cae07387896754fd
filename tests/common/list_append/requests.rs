//! The parts of steps as Redis commands, and their replies as answers.

use super::history::{Account, Element, Key, Op, Outcome};
use crate::wire::Value;

/// Runs the commands in its arguments, each as database, number of words, and words. So it need not declare its keys.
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

/// What a client sends before it waits.
#[derive(Debug)]
pub enum Request {
    Command(Command),
    /// Of a key, until the next transaction or failure.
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
    /// A script of these commands, which declares the keys of at most so many.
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
    /// The number of its node.
    fn node(&self) -> usize;

    /// Sends a request once. A failure says what is known of it.
    async fn send(&mut self, request: Request) -> Result<Value, Outcome>;
}

/// Where the keys of a workload lie.
pub struct Keyspace {
    /// For each database in use, what the names of its keys begin with.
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

    /// The first bank is counters of one database, which `MGET` reads. The second is a counter and hash fields in all databases.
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

/// An element of a string: its number over and over, so that a misplaced page or patch shows.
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

/// The part with its answer; none if the reply does not fit it.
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
