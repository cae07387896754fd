//! The Redis client of the command-line tools: logs in, and gives advice when that fails.

use std::io::{self, BufRead, Error, ErrorKind};
use std::time::Duration;

use super::survey::{Entrance, Own};
use redynamo_commands::core::session::DEFAULT_USER;
pub(crate) use redynamo_import::is_true;
use redynamo_import::{Connection, ErrorCode};
use redynamo_resp::Reply;
pub(crate) use redynamo_resp::parts::{field, int, items, text};

/// The maximum length of a string in a reply to a subcommand.
const MAX_BYTES: usize = 64 << 20;

/// The error kind for a node that is still starting.
pub(crate) const STARTING: ErrorKind = ErrorKind::ResourceBusy;

/// Adds advice to the error for a connection that the node closed at the first request.
pub(crate) fn hung_up(entrance: &Entrance, error: Error) -> Error {
    let advice = match entrance.tls {
        Some(_) => {
            "the node closed the connection; check that this is its tls-port, and whether it requires --cert FILE --key FILE"
        }
        None => "the node closed the connection; if this port uses TLS, pass --tls --cacert FILE",
    };
    match error.kind() {
        kind @ (ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => {
            Error::new(kind, advice)
        }
        _ => error,
    }
}

/// Gives a read timeout a descriptive message. Other errors are returned unchanged.
pub(crate) fn silent_for(timeout: Duration, error: Error) -> Error {
    if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) {
        return error;
    }
    let seconds = timeout.as_secs();
    let why = format!("connected, but the server is silent for {seconds} s");
    Error::new(ErrorKind::TimedOut, why)
}

/// A logged-in connection to a node.
pub(crate) struct NodeClient {
    connection: Connection,
    timeout: Duration,
}

impl NodeClient {
    /// Connects and logs in. `timeout` applies to each socket operation.
    pub(crate) fn connect(entrance: &Entrance, timeout: Duration) -> io::Result<NodeClient> {
        let mut client = NodeClient {
            connection: Connection::open(entrance, timeout)?.with_longest_string(MAX_BYTES),
            timeout,
        };
        let mut words = vec!["HELLO", "3"];
        let (user, password) = (entrance.user.as_deref(), entrance.password.as_deref());
        if user.or(password).is_some() {
            let user = user.unwrap_or(DEFAULT_USER);
            words.extend(["AUTH", user, password.unwrap_or_default()]);
        }
        client
            .ask(&words)
            .map_err(|error| admitted(hung_up(entrance, error)))?;
        Ok(client)
    }

    /// Sends a command and returns its reply. An error reply becomes an `Err`.
    pub(crate) fn ask(&mut self, words: &[&str]) -> io::Result<Reply> {
        let message = match self.exchange(words)? {
            Reply::Error(message) => String::from_utf8_lossy(&message).into_owned(),
            reply => return Ok(reply),
        };
        Err(match ErrorCode::of_text(&message) {
            ErrorCode::Loading => {
                let info = self.exchange(&["INFO", "redynamo"])?;
                match Own::of(&info, &Reply::Nil, &Reply::Nil).text("not_serving") {
                    "" => Error::new(STARTING, message),
                    why => Error::new(STARTING, why),
                }
            }
            ErrorCode::NoPermission => Error::new(
                ErrorKind::PermissionDenied,
                format!("{message}; grant that with ACL SETUSER, or name another --user"),
            ),
            _ => Error::other(message),
        })
    }

    fn exchange(&mut self, words: &[&str]) -> io::Result<Reply> {
        self.connection
            .ask(words)
            .map_err(|error| silent_for(self.timeout, error))
    }

    /// Sends `SYNC`. Returns the reply, and the connection, on which the snapshot follows.
    pub(crate) fn sync(mut self) -> io::Result<(Reply, impl BufRead)> {
        self.connection.send(&[["SYNC"]])?;
        // The node sends line feeds while it prepares the snapshot.
        while self.connection.input.fill_buf()?.starts_with(b"\n") {
            self.connection.input.consume(1);
        }
        match self.connection.reply()? {
            Reply::Error(text) => Err(Error::other(String::from_utf8_lossy(&text).into_owned())),
            reply => Ok((reply, self.connection.input)),
        }
    }
}

/// Replaces an authentication error from `HELLO` with advice on which flags to pass.
fn admitted(error: Error) -> Error {
    let why = match ErrorCode::of_text(error.to_string()) {
        ErrorCode::NoAuth => {
            "the node requires a password: pass --requirepass PASSWORD, or set REDISCLI_AUTH"
        }
        ErrorCode::WrongPassword => {
            "authentication failed: check --user and the password in --requirepass or REDISCLI_AUTH"
        }
        _ => return error,
    };
    Error::new(ErrorKind::PermissionDenied, why)
}
