//! The Redis client that the command-line tools use: a blocking [`Connection`] to a node or a Redis server, and authentication.

use std::io::{self, BufRead, BufReader, BufWriter, Error, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};

use super::error_code::ErrorCode;
use super::survey::{Entrance, Own};
use redynamo_commands::core::session::DEFAULT_USER;
use redynamo_resp::Reply;
use redynamo_resp::client_side::{read_reply, write_command};
pub use redynamo_resp::parts::{field, items};
pub(crate) use redynamo_resp::parts::{int, text};

pub(crate) const BUFFER: usize = 64 << 10;
/// The maximum length of a string in a reply to a subcommand.
const MAX_BYTES: usize = 64 << 20;

/// The error kind for a node that is still starting.
pub(crate) const STARTING: ErrorKind = ErrorKind::ResourceBusy;

/// Returns whether a field of a map is the boolean `true`.
pub(crate) fn is_true(map: &Reply, name: &str) -> bool {
    *field(map, name) == Reply::Bool(true)
}

/// A plaintext or TLS socket.
pub trait Duplex: Read + Write + Send {}

impl<T: Read + Write + Send> Duplex for T {}

fn dial(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let mut connected = Err(Error::new(ErrorKind::NotFound, "no such address"));
    let unresolved = |error| Error::new(ErrorKind::NotFound, error);
    for candidate in address.to_socket_addrs().map_err(unresolved)? {
        connected = connected.or_else(|_| TcpStream::connect_timeout(&candidate, timeout));
    }
    connected
}

/// The host of `host:port`, without brackets.
pub fn host(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// A connection over TCP, TLS or a Unix socket.
pub struct Connection {
    pub input: BufReader<Box<dyn Duplex>>,
    /// The most bytes that a string in a reply may have.
    longest: usize,
    /// A second handle to the socket, for setting timeouts.
    socket: Socket,
}

impl Connection {
    /// Connects without logging in. `timeout` applies to each socket operation.
    pub fn open(entrance: &Entrance, timeout: Duration) -> io::Result<Connection> {
        let connection = if entrance.address.contains('/') {
            Connection::over(UnixStream::connect(&entrance.address)?)?
        } else {
            let socket = dial(&entrance.address, timeout)?;
            socket.set_nodelay(true)?;
            let mut stream: Box<dyn Duplex> = Box::new(socket.try_clone()?);
            if let Some(tls) = &entrance.tls {
                let name = ServerName::try_from(host(&entrance.address).to_owned())
                    .unwrap_or(socket.peer_addr()?.ip().into());
                let session = ClientConnection::new(tls.clone(), name).map_err(Error::other)?;
                stream = Box::new(StreamOwned::new(session, stream));
            }
            Connection::new(stream, Socket::Tcp(socket))
        };
        connection.set_timeouts(timeout, timeout)?;
        Ok(connection)
    }

    /// Uses a socket that is connected already, without timeouts.
    pub fn over(socket: UnixStream) -> io::Result<Connection> {
        let stream = Box::new(socket.try_clone()?);
        Ok(Connection::new(stream, Socket::Unix(socket)))
    }

    fn new(stream: Box<dyn Duplex>, socket: Socket) -> Connection {
        Connection {
            input: BufReader::with_capacity(BUFFER, stream),
            longest: usize::MAX,
            socket,
        }
    }

    pub(crate) fn set_timeouts(&self, read: Duration, write: Duration) -> io::Result<()> {
        let (read, write) = (Some(read), Some(write));
        match &self.socket {
            Socket::Tcp(it) => it.set_read_timeout(read).and(it.set_write_timeout(write)),
            Socket::Unix(it) => it.set_read_timeout(read).and(it.set_write_timeout(write)),
        }
    }

    pub fn output(&mut self) -> impl Write {
        BufWriter::with_capacity(BUFFER, self.input.get_mut())
    }

    pub fn send<A: AsRef<[u8]>>(&mut self, commands: &[impl AsRef<[A]>]) -> io::Result<()> {
        let mut out = self.output();
        commands
            .iter()
            .try_for_each(|command| write_command(&mut out, command.as_ref()))?;
        out.flush()
    }

    pub fn reply(&mut self) -> io::Result<Reply> {
        read_reply(&mut self.input, self.longest)
    }

    pub fn ask(&mut self, command: &[impl AsRef<[u8]>]) -> io::Result<Reply> {
        self.send(&[command])?;
        self.reply()
    }
}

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
            connection: Connection {
                longest: MAX_BYTES,
                ..Connection::open(entrance, timeout)?
            },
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
