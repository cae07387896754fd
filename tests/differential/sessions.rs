//! Test scripts with several connections, for commands that affect other clients.
//!
//! A line begins with a connection's name: `one> SUBSCRIBE a` sends a command and compares the reply; `one>2 SUBSCRIBE a b`
//! expects two replies; `one<` compares the next incoming message. `! ` and `~ ` work as in single-connection scripts. `@waits`
//! pauses until every connection with an outstanding command is blocked. A final PING on each connection detects unexpected
//! messages.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use redynamo::resp::Protocol;

use super::script::{Compared, words};
use super::servers::Server;
use super::wire::{Connection, Frame};

enum Line {
    Sleep(Duration),
    Waits,
    Ask {
        connection: String,
        text: String,
        replies: usize,
        compared: Compared,
    },
    Hear {
        connection: String,
    },
}

impl Line {
    fn parse(line: &str) -> Option<Line> {
        if line.is_empty() || line.starts_with('#') {
            return None;
        }
        if let Some(ms) = line.strip_prefix("@sleep ") {
            return Some(Line::Sleep(Duration::from_millis(
                ms.parse().expect("milliseconds"),
            )));
        }
        if line == "@waits" {
            return Some(Line::Waits);
        }
        if let Some(connection) = line.strip_suffix('<') {
            return Some(Line::Hear {
                connection: connection.to_owned(),
            });
        }
        let (connection, rest) = line.split_once('>').expect("a connection");
        let (replies, rest) = rest.split_once(' ').expect("a command");
        let (text, compared) = match rest.split_at_checked(2) {
            Some(("! ", rest)) => (rest, Compared::InShape),
            Some(("~ ", rest)) => (rest, Compared::InAnyOrder),
            _ => (rest, Compared::Exactly),
        };
        let replies = if replies.is_empty() {
            1
        } else {
            replies.parse().expect("a number of replies")
        };
        Some(Line::Ask {
            connection: connection.to_owned(),
            text: text.to_owned(),
            replies,
            compared,
        })
    }
}

/// One connection to each of the two servers under comparison.
struct Pair {
    redis: Connection,
    other: Connection,
}

/// The state of a script that runs against two servers.
struct Stage<'s> {
    redis: &'s Server,
    other: &'s Server,
    protocol: Protocol,
    pairs: BTreeMap<String, Pair>,
    /// The connections that have sent a command and not yet read its reply.
    silent: BTreeSet<String>,
    wrong: Vec<String>,
}

impl Stage<'_> {
    fn pair(&mut self, name: &str) -> &mut Pair {
        let redis = self.redis;
        let other = self.other;
        let protocol = self.protocol;
        let open = || Pair {
            redis: redis.connect(protocol),
            other: other.connect(protocol),
        };
        self.pairs.entry(name.to_owned()).or_insert_with(open)
    }

    fn play(&mut self, line: &Line) {
        match line {
            Line::Sleep(duration) => std::thread::sleep(*duration),
            Line::Waits => [self.redis, self.other]
                .into_iter()
                .for_each(|server| until_waiting(server, self.silent.len())),
            Line::Hear { connection } => {
                self.hear(connection, "what comes by itself", Compared::Exactly)
            }
            Line::Ask {
                connection,
                text,
                replies,
                compared,
            } => {
                let args = words(text);
                if *replies == 0 {
                    self.silent.insert(connection.clone());
                }
                let pair = self.pair(connection);
                // Ignore send errors: the next read reports a closed connection.
                let _ = (pair.redis.send(&args), pair.other.send(&args));
                for _ in 0..*replies {
                    self.hear(connection, text, *compared);
                }
                if text == "QUIT" {
                    self.hear(connection, "what comes after QUIT", Compared::Exactly);
                    self.pairs.remove(connection);
                }
            }
        }
    }

    fn hear(&mut self, connection: &str, text: &str, compared: Compared) {
        self.silent.remove(connection);
        let pair = self.pair(connection);
        let (expected, answer) = (heard(&mut pair.redis), heard(&mut pair.other));
        let same = match compared {
            Compared::Exactly => expected == answer,
            Compared::InShape => Frame::parse(&expected).shape() == Frame::parse(&answer).shape(),
            Compared::InAnyOrder => {
                Frame::parse(&expected).sorted() == Frame::parse(&answer).sorted()
            }
        };
        if !same {
            let shown = |bytes: &Bytes| String::from_utf8_lossy(bytes).escape_debug().to_string();
            let expected = shown(&expected);
            let answer = shown(&answer);
            self.wrong.push(format!(
                "{connection}: {text}\n    Redis: {expected}\n    other: {answer}"
            ));
        }
    }
}

/// Waits until the server has `count` blocked clients.
fn until_waiting(server: &Server, count: usize) {
    let mut asked = server.connect(Protocol::Resp2);
    let began = Instant::now();
    let waiting = format!("blocked_clients:{count}\r\n");
    while !String::from_utf8_lossy(&asked.call(&words("INFO clients"))).contains(&waiting) {
        assert!(
            began.elapsed() < Duration::from_secs(30),
            "{count} clients should wait"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Reads the next reply. A timeout or closed connection becomes an error reply.
fn heard(connection: &mut Connection) -> Bytes {
    connection
        .read_reply()
        .unwrap_or_else(|error| format!("-nothing: {:?}\r\n", error.kind()).into())
}

#[test]
#[ignore = "needs redis-server"]
fn multi_client_test_scripts_are_deterministic_on_real_redis() {
    let [one, other] = Server::two_of_redis();
    compare(&one, &other);
}

#[test]
#[ignore = "needs redis-server"]
fn the_server_matches_redis_on_every_multi_client_script() {
    let redis = Server::redis();
    compare(&redis, &Server::ours());
}

fn compare(redis: &Server, other: &Server) {
    let mut wrong = Vec::new();
    for protocol in [Protocol::Resp2, Protocol::Resp3] {
        for (name, lines) in all() {
            let mut stage = Stage {
                redis,
                other,
                protocol,
                pairs: BTreeMap::new(),
                silent: BTreeSet::new(),
                wrong: Vec::new(),
            };
            stage.play(&Line::parse("clean> FLUSHALL").unwrap());
            stage.play(&Line::parse("clean> CONFIG SET notify-keyspace-events ''").unwrap());
            lines.iter().for_each(|line| stage.play(line));
            let connections: Vec<String> = stage.pairs.keys().cloned().collect();
            for connection in connections {
                stage.play(&Line::Ask {
                    connection,
                    text: "PING end".into(),
                    replies: 1,
                    compared: Compared::Exactly,
                });
            }
            wrong.extend(
                stage
                    .wrong
                    .into_iter()
                    .map(|line| format!("{name} in {protocol:?}: {line}")),
            );
        }
    }
    assert!(
        wrong.is_empty(),
        "{} lines:\n{}",
        wrong.len(),
        wrong.join("\n")
    );
}

fn all() -> Vec<(String, Vec<Line>)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/differential/sessions");
    let mut files: Vec<_> = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    assert!(!files.is_empty());
    let read = |path: &Path| {
        fs::read_to_string(path)
            .unwrap()
            .lines()
            .map(str::trim)
            .filter_map(Line::parse)
            .collect()
    };
    let name = |path: &Path| {
        path.file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    };
    files.iter().map(|path| (name(path), read(path))).collect()
}
