//! A client that behaves like a library: it prefers one node, fails over to others, and retries only commands that certainly had
//! no effect.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use redynamo::base::rng::Rng;
use simulator::history::Outcome;

use super::logbook::Logbook;
use super::wire::{Value, Wire};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum attempts for a refused command, and the initial backoff.
const TRIES: u32 = 4;
const PAUSE: Duration = Duration::from_millis(50);
/// Connection attempts before a command counts as not sent.
const DOORS: usize = 8;

/// The result of a command: a reply, a definite failure or an unknown outcome.
#[derive(Debug, Clone, PartialEq)]
pub enum Told {
    Answer(Value),
    NotDone(String),
    Unknown(String),
}

impl Told {
    pub fn outcome(&self) -> Outcome {
        match self {
            Told::Answer(_) => Outcome::Done,
            Told::NotDone(_) => Outcome::NotDone,
            Told::Unknown(_) => Outcome::Unknown,
        }
    }

    /// Classifies an error as a definite failure or an unknown outcome. Returns `None` for other errors.
    pub fn of_error(text: String) -> Option<Told> {
        let word = text.split(' ').next().unwrap_or_default();
        match word {
            _ if text.contains(" not done: ") => Some(Told::NotDone(text)),
            "BUSY" | "OOM" | "LOADING" => Some(Told::NotDone(text)),
            "UNKNOWN" => Some(Told::Unknown(text)),
            _ => None,
        }
    }
}

pub struct Client {
    pub number: usize,
    pub rng: Rng,
    pub book: Arc<Logbook>,
    addresses: Vec<SocketAddr>,
    home: usize,
    at: usize,
    /// The node that the client last tried to use.
    tried: usize,
    /// A command to send first on every new connection.
    greeting: Option<Vec<String>>,
    wire: Option<Wire>,
    /// Disables retries and failover.
    stubborn: bool,
}

impl Client {
    /// Creates a client whose preferred node is `number` modulo the node count.
    pub fn new(number: usize, addresses: &[SocketAddr], rng: Rng, book: &Arc<Logbook>) -> Client {
        let home = number % addresses.len();
        let addresses = addresses.to_vec();
        let book = book.clone();
        Client {
            number,
            rng,
            book,
            addresses,
            home,
            at: home,
            tried: home,
            greeting: None,
            wire: None,
            stubborn: false,
        }
    }

    /// Disables retries and failover.
    pub fn stubborn(mut self) -> Client {
        self.stubborn = true;
        self
    }

    /// Sets a command to send first on every new connection.
    pub fn greeting(mut self, words: &[&str]) -> Client {
        self.greeting = Some(words.iter().map(|word| (*word).to_owned()).collect());
        self
    }

    /// Sends a command with retries, and counts its outcome under `kind`.
    pub fn send<A: AsRef<[u8]>>(&mut self, kind: &'static str, args: &[A]) -> Told {
        let began = Instant::now();
        let mut told = self.try_once(kind, args);
        for attempt in 1..TRIES {
            if self.stubborn || !matches!(told, Told::NotDone(_)) {
                break;
            }
            sleep(PAUSE * 2u32.pow(attempt - 1));
            told = self.try_once(kind, args);
        }
        self.book.count(kind, self.tried, began, told.outcome());
        self.write_down(kind, began, args, &told);
        told
    }

    fn write_down<A: AsRef<[u8]>>(&self, kind: &str, began: Instant, args: &[A], told: &Told) {
        let shown: Vec<String> = args
            .iter()
            .map(|arg| end_of(&String::from_utf8_lossy(arg.as_ref())))
            .collect();
        let told = match told {
            Told::Answer(Value::Text(text)) => end_of(&String::from_utf8_lossy(text)),
            Told::Answer(Value::Many(_)) => "many".to_owned(),
            other => format!("{other:?}"),
        };
        let client = self.number;
        let node = self.tried + 1;
        let took = began.elapsed().as_millis();
        self.book.line(format_args!(
            "client {client} at node {node}, {kind} in {took} ms: {} -> {told}",
            shown.join(" ")
        ));
    }

    fn try_once<A: AsRef<[u8]>>(&mut self, kind: &str, args: &[A]) -> Told {
        let began = Instant::now();
        let Some(wire) = self.connect() else {
            return self.noted(
                kind,
                began,
                Told::NotDone("no node accepts connections".to_owned()),
            );
        };
        match wire.try_call(args) {
            Ok(Value::Error(text)) => match Told::of_error(text.clone()) {
                Some(told) => self.noted(kind, began, told),
                None => {
                    self.book.violation(format!(
                        "an error that says neither done nor unknown: {text}"
                    ));
                    Told::Unknown(text)
                }
            },
            Ok(answer) => {
                self.wander();
                Told::Answer(answer)
            }
            Err(error) => {
                self.leave();
                self.noted(kind, began, Told::Unknown(format!("connection: {error}")))
            }
        }
    }

    fn noted(&self, kind: &str, began: Instant, told: Told) -> Told {
        if let Told::NotDone(text) | Told::Unknown(text) = &told {
            self.book.count_error(kind, self.tried, began, text);
        }
        told
    }

    /// Returns the connection, reconnecting if necessary.
    fn connect(&mut self) -> Option<&mut Wire> {
        self.tried = self.at;
        for _ in 0..DOORS {
            if self.wire.is_some() {
                break;
            }
            self.tried = self.at;
            self.wire = self.open();
            if self.wire.is_none() {
                self.leave();
                sleep(Duration::from_millis(20));
            }
        }
        self.wire.as_mut()
    }

    fn open(&self) -> Option<Wire> {
        let mut wire = Wire::dial(self.addresses[self.at], TIMEOUT).ok()?;
        match &self.greeting {
            None => Some(wire),
            Some(words) => wire
                .try_call(words)
                .ok()
                .filter(|answer| !answer.is_error())
                .map(|_| wire),
        }
    }

    /// Drops the connection, and picks a random node unless failover is disabled.
    fn leave(&mut self) {
        self.wire = None;
        if !self.stubborn {
            self.at = self.rng.below(self.addresses.len() as u64) as usize;
        }
    }

    /// Occasionally switches to a random node, or back to the preferred one.
    fn wander(&mut self) {
        let strays = self.rng.chance(0.01);
        if !self.stubborn && (strays || (self.at != self.home && self.rng.chance(0.05))) {
            self.leave();
            self.at = if strays { self.at } else { self.home };
        }
    }
}

/// Returns the last 40 characters, which hold the newest part of a long value.
fn end_of(text: &str) -> String {
    let length = text.chars().count();
    text.chars().skip(length.saturating_sub(40)).collect()
}
