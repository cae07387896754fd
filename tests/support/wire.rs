//! A minimal blocking RESP client, and requests to the admin port.

use std::io::{BufRead, BufReader, Error, ErrorKind, Read, Result, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

/// The socket timeout, which turns a hang into a test failure.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// A RESP2 or RESP3 reply. Equivalent types of the two protocols share a variant.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    Nil,
    Int(i64),
    /// A simple or bulk string, a double, a boolean, a big number.
    Text(Vec<u8>),
    Error(String),
    /// An array, set or push message, or a map as alternating keys and values.
    Many(Vec<Value>),
}

impl Value {
    pub fn text(&self) -> String {
        match self {
            Value::Text(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            Value::Error(text) => text.clone(),
            Value::Int(number) => number.to_string(),
            other => panic!("no text: {other:?}"),
        }
    }

    pub fn int(&self) -> i64 {
        match self {
            Value::Int(number) => *number,
            other => panic!("no integer: {other:?}"),
        }
    }

    pub fn items(&self) -> &[Value] {
        match self {
            Value::Many(items) => items,
            other => panic!("no array: {other:?}"),
        }
    }

    pub fn error(&self) -> &str {
        match self {
            Value::Error(text) => text,
            other => panic!("no error: {other:?}"),
        }
    }

    pub fn is_error(&self) -> bool {
        matches!(self, Value::Error(_))
    }

    /// Returns the value for `name` in a map reply. Panics if it is missing.
    pub fn field(&self, name: &str) -> &Value {
        let pairs = self.items().as_chunks::<2>().0.iter();
        let found = pairs
            .filter(|pair| pair[0] == Value::Text(name.as_bytes().to_vec()))
            .map(|pair| &pair[1])
            .next();
        found.unwrap_or_else(|| panic!("no field {name} in {self:?}"))
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Value {
        Value::Text(text.as_bytes().to_vec())
    }
}

/// A client connection that speaks RESP.
pub struct Wire<S = TcpStream> {
    stream: BufReader<S>,
}

impl Wire {
    pub fn open(port: u16) -> Result<Wire> {
        Wire::over(TcpStream::connect((Ipv4Addr::LOCALHOST, port))?, TIMEOUT)
    }

    /// Connects to `address`, using `timeout` for connecting, reading and writing.
    pub fn dial(address: SocketAddr, timeout: Duration) -> Result<Wire> {
        Wire::over(TcpStream::connect_timeout(&address, timeout)?, timeout)
    }

    fn over(stream: TcpStream, timeout: Duration) -> Result<Wire> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(Wire::new(stream))
    }

    /// Connects to a loopback port. Panics on failure.
    pub fn to(port: u16) -> Wire {
        Wire::open(port).unwrap_or_else(|error| panic!("port {port}: {error}"))
    }

    /// A second handle on the connection, for writing while this one reads.
    pub fn writer(&self) -> TcpStream {
        self.stream.get_ref().try_clone().unwrap()
    }
}

impl<S: Read + Write> Wire<S> {
    pub fn new(stream: S) -> Wire<S> {
        Wire {
            stream: BufReader::with_capacity(64 * 1024, stream),
        }
    }

    /// Sends a command and returns its reply. Panics on I/O errors.
    pub fn call<A: AsRef<[u8]>>(&mut self, args: &[A]) -> Value {
        self.try_call(args).unwrap_or_else(|error| {
            let shown: Vec<_> = args
                .iter()
                .map(|arg| String::from_utf8_lossy(arg.as_ref()).into_owned())
                .collect();
            panic!("{shown:?}: {error}")
        })
    }

    /// Splits `line` at whitespace, sends it as a command, and returns the reply.
    pub fn say(&mut self, line: &str) -> Value {
        self.call(&line.split_whitespace().collect::<Vec<_>>())
    }

    pub fn try_call<A: AsRef<[u8]>>(&mut self, args: &[A]) -> Result<Value> {
        self.send(&request(args))?;
        self.read()
    }

    /// Sends all requests in one write, and returns their replies.
    pub fn pipeline(&mut self, requests: &[Vec<u8>]) -> Vec<Value> {
        self.send(&requests.concat()).unwrap();
        requests.iter().map(|_| self.read().unwrap()).collect()
    }

    pub fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    /// Reads the next reply.
    pub fn read(&mut self) -> Result<Value> {
        self.read_copying(&mut std::io::sink())
    }

    /// Reads one line, including its line ending.
    pub fn read_line(&mut self) -> Result<Vec<u8>> {
        let mut line = Vec::new();
        self.stream.read_until(b'\n', &mut line).map(|_| line)
    }

    /// Reads the next reply, and copies its exact bytes to `raw`.
    pub fn read_copying(&mut self, raw: &mut impl Write) -> Result<Value> {
        let line = self.read_line()?;
        raw.write_all(&line)?;
        let Some(line) = line.strip_suffix(b"\r\n") else {
            return Err(ErrorKind::UnexpectedEof.into());
        };
        let (mark, rest) = line.split_first().ok_or(ErrorKind::InvalidData)?;
        let text = String::from_utf8_lossy(rest).into_owned();
        let number = || {
            text.parse::<i64>()
                .map_err(|_| Error::new(ErrorKind::InvalidData, text.clone()))
        };
        match mark {
            b'+' | b',' | b'#' | b'(' => Ok(Value::Text(rest.to_vec())),
            b'-' => Ok(Value::Error(text)),
            b':' => number().map(Value::Int),
            b'_' => Ok(Value::Nil),
            b'$' | b'=' | b'!' => self.bulk(number()?, raw),
            b'*' | b'~' | b'>' => self.many(number()?, raw),
            b'%' => self.many(number()? * 2, raw),
            _ => Err(Error::new(
                ErrorKind::InvalidData,
                format!("a reply that begins {:?}", char::from(*mark)),
            )),
        }
    }

    fn bulk(&mut self, length: i64, raw: &mut impl Write) -> Result<Value> {
        let Ok(length) = usize::try_from(length) else {
            return Ok(Value::Nil);
        };
        let mut bytes = vec![0; length + 2];
        self.stream.read_exact(&mut bytes)?;
        raw.write_all(&bytes)?;
        bytes.truncate(length);
        Ok(Value::Text(bytes))
    }

    fn many(&mut self, count: i64, raw: &mut impl Write) -> Result<Value> {
        if count < 0 {
            return Ok(Value::Nil);
        }
        (0..count)
            .map(|_| self.read_copying(raw))
            .collect::<Result<_>>()
            .map(Value::Many)
    }
}

/// Encodes a command as a RESP array.
pub fn request<A: AsRef<[u8]>>(args: &[A]) -> Vec<u8> {
    let mut out = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        out.extend_from_slice(format!("${}\r\n", arg.as_ref().len()).as_bytes());
        out.extend_from_slice(arg.as_ref());
        out.extend_from_slice(b"\r\n");
    }
    out
}

/// Returns the full HTTP response for `path` on an admin port.
pub fn page(address: impl Into<SocketAddr>, path: &str, timeout: Duration) -> Result<String> {
    let mut wire = Wire::dial(address.into(), timeout)?;
    wire.send(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes())?;
    std::io::read_to_string(wire.stream)
}
