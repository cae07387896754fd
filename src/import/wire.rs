//! The importer's protocol helpers: logging in, reading replies, and parsing the commands of an AOF or replication stream.

use std::io::{self, BufRead, ErrorKind, Read};
use std::time::Duration;

use bytes::Bytes;

pub(crate) use super::entrance::BUFFER;
use super::entrance::Entrance;
pub(crate) use super::entrance::{Connection, host};
use super::error_code::ErrorCode;
use redynamo_base::num::parse_u64;
use redynamo_base::timeouts::cli::IMPORT_CONNECT_TIMEOUT;
use redynamo_commands::core::session::DEFAULT_USER;
use redynamo_rdb as rdb;
use redynamo_resp::Reply;
use redynamo_tls::certificate_refusal;

/// Redis' default `repl-timeout`.
pub(crate) const SILENCE: Duration = Duration::from_secs(60);

/// A command with its arguments.
pub type Args = Vec<Bytes>;

/// Makes [`Args`] of anything that converts to `Bytes`.
macro_rules! args {
    ($($word:expr),* $(,)?) => { Vec::from([$(bytes::Bytes::from($word)),*]) };
}
pub(super) use args;

/// Returns the position of the first word that is `option`, in any case.
pub(crate) fn find_option(words: &[impl AsRef<[u8]>], option: &[u8]) -> Option<usize> {
    let mut words = words.iter();
    words.position(|word| word.as_ref().eq_ignore_ascii_case(option))
}

/// Connects and logs in, without `HELLO`, which old servers lack. A refused login is `PermissionDenied`.
pub(crate) fn log_in(entrance: &Entrance) -> io::Result<Connection> {
    let mut connection = Connection::open(entrance, IMPORT_CONNECT_TIMEOUT)?;
    let user = entrance.user.as_deref();
    let greeting = match (user.filter(|it| *it != DEFAULT_USER), &entrance.password) {
        (None, None) => vec!["PING"],
        (None, Some(password)) => vec!["AUTH", password],
        (Some(user), password) => vec!["AUTH", user, password.as_deref().unwrap_or_default()],
    };
    if let Reply::Error(why) = connection.ask(&greeting)? {
        let denied = |why: &str| io::Error::new(ErrorKind::PermissionDenied, why);
        // Do not repeat the server's error message, which may contain the password.
        return Err(match ErrorCode::of_text(&why) {
            ErrorCode::NoAuth => denied("the server requires a password"),
            ErrorCode::WrongPassword | ErrorCode::Generic if greeting.len() > 1 => {
                denied("the user or password is wrong")
            }
            _ => io::Error::other(one_line(&why)),
        });
    }
    connection.set_timeouts(SILENCE, SILENCE)?;
    Ok(connection)
}

/// Truncates a server's message and strips its control characters.
pub(crate) fn one_line(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    text.chars().filter(|c| !c.is_control()).take(300).collect()
}

pub(crate) fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

/// Returns a readable description of a connection error.
pub fn describe(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => {
            "the server closed the connection".to_owned()
        }
        _ if is_timeout(error) => "the server does not answer".to_owned(),
        _ => certificate_refusal(error).unwrap_or_else(|| error.to_string()),
    }
}

/// The major and minor number of a version of Redis.
pub(crate) type RedisVersion = (u32, u32);

pub(crate) fn parse_version(text: &str) -> Option<RedisVersion> {
    let mut numbers = text.split('.').map(|number| number.parse().ok());
    numbers.next()?.zip(numbers.next()?)
}

/// A field of the reply to `INFO`.
pub(crate) fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

pub(crate) fn bulk(reply: &Reply) -> Option<Bytes> {
    if let Reply::Bulk(bytes) = reply {
        Some(bytes.clone())
    } else {
        None
    }
}

const MALFORMED: rdb::RdbError = rdb::RdbError::Damaged("command");

/// Reads commands from an AOF or replication stream. The server's decoder is unsuitable: it would parse corrupt data as inline
/// commands, and does not support AOF annotations.
pub struct Commands<R> {
    input: R,
    line: Vec<u8>,
    /// Where the next command begins.
    pub(crate) offset: u64,
}

impl<R: BufRead> Commands<R> {
    pub fn new(input: R, offset: u64) -> Commands<R> {
        Commands {
            input,
            line: Vec::new(),
            offset,
        }
    }

    /// Reads the next command and upper-cases its name. An AOF annotation is returned as `PING`.
    pub fn read(&mut self) -> Result<Args, rdb::RdbError> {
        self.read_line()?;
        if self.line.starts_with(b"#") && self.line.ends_with(b"\n") {
            return Ok(args!["PING"]);
        }
        let mut command = Vec::new();
        for at in 0..self.number(b'*')? {
            self.read_line()?;
            let length = self.number(b'$')?;
            let mut word = Vec::with_capacity(length.min(BUFFER as u64) as usize);
            (&mut self.input).take(length).read_to_end(&mut word)?;
            let mut end = [0; 2];
            self.input.read_exact(&mut end)?;
            if end != *b"\r\n" {
                return Err(MALFORMED);
            }
            self.offset += word.len() as u64 + 2;
            if at == 0 {
                word.make_ascii_uppercase();
            }
            command.push(word.into());
        }
        if command.is_empty() {
            Err(MALFORMED)
        } else {
            Ok(command)
        }
    }

    fn read_line(&mut self) -> io::Result<()> {
        self.line.clear();
        self.offset += (&mut self.input)
            .take(BUFFER as u64)
            .read_until(b'\n', &mut self.line)? as u64;
        Ok(())
    }

    fn number(&self, mark: u8) -> Result<u64, rdb::RdbError> {
        match &self.line[..] {
            [first, digits @ .., b'\r', b'\n'] if *first == mark => {
                parse_u64(digits).ok_or(MALFORMED)
            }
            [first, ..] if *first != mark => Err(MALFORMED),
            [.., b'\n'] => Err(MALFORMED),
            _ => Err(rdb::RdbError::Truncated),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use redynamo_base::rng::Rng;

    const LOGGED: &[u8] = b"*3\r\n$3\r\nset\r\n$0\r\n\r\n$4\r\na\r\nb\r\n";

    #[test]
    fn log_reader_rejects_truncated_and_malformed_commands() {
        let mut commands = Commands::new(LOGGED, 7);
        assert_eq!(commands.read().unwrap(), args!["SET", "", "a\r\nb"]);
        assert_eq!(commands.offset, 7 + LOGGED.len() as u64);
        for end in 0..LOGGED.len() {
            assert!(
                matches!(
                    Commands::new(&LOGGED[..end], 0).read(),
                    Err(rdb::RdbError::Truncated)
                ),
                "{end}"
            );
        }
        for wrong in [
            "SET a b\r\n",
            "*0\r\n",
            "*1\r\n$1\r\nabc\r\n",
            "*1\r\n$18446744073709551615\r\n",
        ] {
            assert!(
                Commands::new(wrong.as_bytes(), 0).read().is_err(),
                "{wrong}"
            );
        }
    }

    #[test]
    fn command_reader_offset_equals_the_bytes_consumed_even_for_corrupt_input() {
        let mut rng = Rng::new(1);
        for _ in 0..5000 {
            let mut log = LOGGED.repeat(3);
            for _ in 0..2 {
                log.insert(
                    rng.below(log.len() as u64) as usize,
                    *rng.pick(b"*$#\r\n-09x").unwrap(),
                );
            }
            let mut commands = Commands::new(&log[..], 0);
            while commands.read().is_ok() {
                assert_eq!(commands.offset as usize + commands.input.len(), log.len());
            }
        }
    }
}
