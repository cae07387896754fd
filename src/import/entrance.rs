//! A blocking [`Connection`] to a node or a Redis server, and the [`Entrance`] that says how to reach it.

use std::io::{self, BufReader, BufWriter, Error, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use redynamo_admin::survey::SurveyedNode;
use redynamo_config::Config;
use redynamo_resp::Reply;
use redynamo_resp::client_side::{read_reply, write_command};
use redynamo_resp::parts::field;
use redynamo_tls::{self as tls, TlsError};

pub(crate) const BUFFER: usize = 64 << 10;

/// The address, credentials and TLS settings for connecting to a node.
#[derive(Debug, Clone, Default)]
pub struct Entrance {
    /// `host:port` of a node, or the path of its Unix socket, which has a slash.
    pub address: String,
    /// The user to log in as; none for `default`.
    pub user: Option<String>,
    pub password: Option<String>,
    pub tls: Option<Arc<ClientConfig>>,
}

impl Entrance {
    /// Returns the connection parameters for the node that `config` describes. Uses TLS if it has a TLS port or `wanted` is set.
    pub fn of(config: &Config, wanted: bool) -> Result<Entrance, TlsError> {
        let address = config.tls_address();
        let mut entrance = Entrance {
            tls: (wanted || address.is_some())
                .then(|| tls::for_command_line(&config.tls))
                .transpose()?,
            address: address.unwrap_or_else(|| config.client_address()),
            user: None,
            password: config.requirepass.as_ref().map(|it| it.as_str().to_owned()),
        };
        if let Some(path) = &config.unix_socket
            && !config.has_client_port()
        {
            entrance.use_socket(path);
        }
        Ok(entrance)
    }

    /// Replaces the address with the path of a Unix socket.
    pub fn use_socket(&mut self, path: &Path) {
        self.address = Path::new(".").join(path).display().to_string();
    }

    /// Returns the connection parameters for another node of the cluster.
    pub fn at(&self, node: &SurveyedNode) -> Entrance {
        let address = if self.tls.is_some() && !node.tls_address.is_empty() {
            &node.tls_address
        } else if node.address.ends_with(":0") {
            // A node without a TCP port has no peers, so it must be the node that is already connected.
            &self.address
        } else {
            &node.address
        };
        Entrance {
            address: address.clone(),
            ..self.clone()
        }
    }
}

/// Returns whether a field of a map is the boolean `true`.
pub fn is_true(map: &Reply, name: &str) -> bool {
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

    /// Makes a reply an error if one of its strings has more than `bytes`.
    pub fn with_longest_string(self, bytes: usize) -> Connection {
        Connection {
            longest: bytes,
            ..self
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
