//! A client as small as the subcommands need it: one command, one reply, in RESP3.

use std::io::{self, BufRead, BufReader, Error, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bytes::Bytes;
use rustls::{ClientConnection, StreamOwned};

use super::error_code::ErrorCode;
use super::survey::{Entrance, Own};
use crate::base::num::parse_i64;
use crate::commands::core::session::DEFAULT_USER;
use crate::resp::Reply;
pub use crate::resp::parts::{field, int, items, text};

/// Nothing that is asked here has a longer answer, or a deeper one.
const MAX_BYTES: usize = 64 << 20;
const MAX_DEPTH: usize = 16;

/// The kind of error by which a node says that it is starting.
pub const STARTING: ErrorKind = ErrorKind::ResourceBusy;

/// A socket, with TLS or without.
pub trait Duplex: Read + Write + Send {}

impl<T: Read + Write + Send> Duplex for T {}

/// A socket on which nothing may take longer than `timeout`.
pub fn dial(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let mut connected = Err(Error::new(ErrorKind::NotFound, "no such address"));
    let unresolved = |error| Error::new(ErrorKind::NotFound, error);
    for candidate in address.to_socket_addrs().map_err(unresolved)? {
        connected = connected.or_else(|_| TcpStream::connect_timeout(&candidate, timeout));
    }
    let socket = connected?;
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    Ok(socket)
}

/// Connects to a node; nothing may take longer than `timeout`.
pub fn open(entrance: &Entrance, timeout: Duration) -> io::Result<Box<dyn Duplex>> {
    if entrance.address.contains('/') {
        let socket = UnixStream::connect(&entrance.address)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        return Ok(Box::new(socket));
    }
    let socket = dial(&entrance.address, timeout)?;
    let Some(tls) = &entrance.tls else {
        return Ok(Box::new(socket));
    };
    let session = ClientConnection::new(tls.clone(), socket.peer_addr()?.ip().into())
        .map_err(Error::other)?;
    Ok(Box::new(StreamOwned::new(session, socket)))
}

/// Adds advice to the error for a connection that the node closed at the first request.
pub fn hung_up(entrance: &Entrance, error: Error) -> Error {
    let advice = match entrance.tls {
        Some(_) => "it hangs up; is this its tls-port, and does it want --cert FILE --key FILE?",
        None => "it hangs up; if this port speaks TLS, say --tls --cacert FILE",
    };
    match error.kind() {
        kind @ (ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => {
            Error::new(kind, advice)
        }
        _ => error,
    }
}

/// Words the error of a read that has timed out.
pub fn silent_for(timeout: Duration, error: Error) -> Error {
    if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) {
        return error;
    }
    let why = format!(
        "it takes connections, and is silent for {} s",
        timeout.as_secs()
    );
    Error::new(ErrorKind::TimedOut, why)
}

/// A connection to a node.
pub struct NodeClient {
    stream: BufReader<Box<dyn Duplex>>,
    timeout: Duration,
}

impl NodeClient {
    /// Connects and logs in; nothing may take longer than `timeout`.
    pub fn connect(entrance: &Entrance, timeout: Duration) -> io::Result<NodeClient> {
        let mut client = NodeClient {
            stream: BufReader::new(open(entrance, timeout)?),
            timeout,
        };
        let mut words = vec!["HELLO", "3"];
        let (user, password) = (entrance.user.as_deref(), entrance.password.as_deref());
        if user.or(password).is_some() {
            words.extend([
                "AUTH",
                user.unwrap_or(DEFAULT_USER),
                password.unwrap_or_default(),
            ]);
        }
        client
            .ask(&words)
            .map_err(|error| admitted(hung_up(entrance, error)))?;
        Ok(client)
    }

    /// Sends a command and returns its reply. An error reply becomes an `Err`.
    pub fn ask(&mut self, words: &[&str]) -> io::Result<Reply> {
        let said = match self.exchange(words)? {
            Reply::Error(said) => String::from_utf8_lossy(&said).into_owned(),
            reply => return Ok(reply),
        };
        Err(match ErrorCode::of_text(&said) {
            ErrorCode::Loading => {
                let info = self.exchange(&["INFO", "redynamo"])?;
                match Own::of(&info, &Reply::Nil, &Reply::Nil).text("not_serving") {
                    "" => Error::new(STARTING, said),
                    why => Error::new(STARTING, why),
                }
            }
            ErrorCode::NoPermission => Error::new(
                ErrorKind::PermissionDenied,
                format!("{said}; grant that with ACL SETUSER, or name another --user"),
            ),
            _ => Error::other(said),
        })
    }

    fn exchange(&mut self, words: &[&str]) -> io::Result<Reply> {
        let mut request = format!("*{}\r\n", words.len());
        words
            .iter()
            .for_each(|word| request.push_str(&format!("${}\r\n{word}\r\n", word.len())));
        let written = self.stream.get_mut().write_all(request.as_bytes());
        written
            .and_then(|()| read(&mut self.stream, MAX_DEPTH))
            .map_err(|error| silent_for(self.timeout, error))
    }

    /// Sends `SYNC`. Returns the reply, and the connection, on which the snapshot follows.
    pub fn sync(mut self) -> io::Result<(Reply, impl BufRead)> {
        self.stream.get_mut().write_all(b"SYNC\r\n")?;
        // The node sends line feeds while it prepares the snapshot.
        while self.stream.fill_buf()?.starts_with(b"\n") {
            self.stream.consume(1);
        }
        match read(&mut self.stream, MAX_DEPTH)? {
            Reply::Error(text) => Err(Error::other(String::from_utf8_lossy(&text).into_owned())),
            reply => Ok((reply, self.stream)),
        }
    }
}

/// What a greeting was refused with, and what to type, if it was for want of a password.
fn admitted(error: Error) -> Error {
    let why = match ErrorCode::of_text(error.to_string()) {
        ErrorCode::NoAuth => {
            "it wants a password: say --requirepass PASSWORD, or set REDISCLI_AUTH"
        }
        ErrorCode::WrongPassword => {
            "it has another password than that of --requirepass, or of REDISCLI_AUTH, or no such --user"
        }
        _ => return error,
    };
    Error::new(ErrorKind::PermissionDenied, why)
}

/// A reply that may hold whole values.
pub fn read_any_size(input: &mut impl BufRead) -> io::Result<Reply> {
    read_within(input, MAX_DEPTH, usize::MAX)
}

fn read(input: &mut impl BufRead, depth: usize) -> io::Result<Reply> {
    read_within(input, depth, MAX_BYTES)
}

fn read_within(input: &mut impl BufRead, depth: usize, longest: usize) -> io::Result<Reply> {
    let mut line = Vec::new();
    input.take(MAX_BYTES as u64).read_until(b'\n', &mut line)?;
    let line = line.strip_suffix(b"\r\n").ok_or(ErrorKind::UnexpectedEof)?;
    let (mark, rest) = line.split_first().ok_or_else(odd)?;
    let number = || parse_i64(rest).ok_or_else(odd);
    Ok(match mark {
        b'+' => Reply::Simple(Bytes::copy_from_slice(rest)),
        b'-' => Reply::Error(Bytes::copy_from_slice(rest)),
        b':' => Reply::Int(number()?),
        b'_' => Reply::Nil,
        b'#' => Reply::Bool(rest == b"t"),
        b',' => Reply::Double(
            str::from_utf8(rest)
                .ok()
                .and_then(|text| text.parse().ok())
                .ok_or_else(odd)?,
        ),
        b'$' => bulk(input, number()?, longest)?.map_or(Reply::Nil, Reply::Bulk),
        // Three letters say of which kind a text is.
        b'=' => bulk(input, number()?, longest)?.map_or(Reply::Nil, |text| {
            Reply::Bulk(text.slice(text.len().min(4)..))
        }),
        b'*' | b'~' => Reply::Array(many(input, number()?, depth, longest)?),
        b'%' => {
            let mut parts = many(input, number()?.saturating_mul(2), depth, longest)?.into_iter();
            Reply::Map(std::iter::from_fn(|| Some((parts.next()?, parts.next()?))).collect())
        }
        _ => return Err(odd()),
    })
}

fn bulk(input: &mut impl Read, length: i64, longest: usize) -> io::Result<Option<Bytes>> {
    let Ok(length) = usize::try_from(length) else {
        return Ok(None);
    };
    if length > longest {
        return Err(odd());
    }
    let mut bytes = Vec::with_capacity(length.min(MAX_BYTES));
    input.take(length as u64).read_to_end(&mut bytes)?;
    input.read_exact(&mut [0; 2])?;
    Ok(Some(bytes.into()))
}

fn many(
    input: &mut impl BufRead,
    count: i64,
    depth: usize,
    longest: usize,
) -> io::Result<Vec<Reply>> {
    let depth = depth.checked_sub(1).ok_or_else(odd)?;
    (0..count)
        .map(|_| read_within(input, depth, longest))
        .collect()
}

/// The error for bytes that are no reply.
pub fn odd() -> Error {
    Error::new(ErrorKind::InvalidData, "this is no answer of a node")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::core::session::Protocol;
    use crate::resp::encode;
    use bytes::BytesMut;

    #[test]
    fn what_nodes_encode_is_read_and_anything_else_is_an_error() {
        let reply = Reply::map([
            (
                "a",
                Reply::array([
                    Reply::Int(-7),
                    Reply::Nil,
                    Reply::Bool(true),
                    Reply::Double(1.5),
                ]),
            ),
            ("b", Reply::bulk("two\r\nlines")),
        ]);
        let mut wire = BytesMut::new();
        encode(&reply, Protocol::Resp3, &mut wire);
        let got = read(&mut &wire[..], MAX_DEPTH).unwrap();
        assert_eq!(got, reply);
        assert_eq!(
            (int(&items(field(&got, "a"))[0]), text(field(&got, "b"))),
            (Some(-7), "two\r\nlines".to_owned())
        );
        assert_eq!(field(&got, "c"), &Reply::Nil);
        for end in 0..wire.len() {
            assert!(read(&mut &wire[..end], MAX_DEPTH).is_err(), "{end}");
        }
        let deep = "*1\r\n".repeat(100);
        for wrong in ["", "\r\n", "?\r\n", ":x\r\n", "$99999999999\r\n", &deep] {
            assert!(
                read(&mut wrong.as_bytes(), MAX_DEPTH).is_err(),
                "{wrong:.20}"
            );
        }
    }
}
