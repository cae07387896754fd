//! Starts local Redis and redynamo servers on free ports, and stops them when the test ends.

use std::net::{Ipv4Addr, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use redynamo::resp::Protocol;

use super::wire::Connection;
use support::launch::Scratch;
use support::ports::free_ports;
use support::program::{program, redis_server};

/// Makes redynamo emulate Redis 7.2, so that `XINFO` and Lua scripts can be compared with Redis 7.
pub const AS_7_2: &[&str] = &["--redis-version", "7.2"];

/// A running server process.
pub struct Server(Scratch);

impl Server {
    /// Starts Redis without persistence.
    pub fn redis() -> Server {
        Server::redis_with(&[])
    }

    /// Starts Redis with additional settings.
    pub fn redis_with(words: &[&str]) -> Server {
        // Redis checks the timeouts of blocked clients `hz` times per second.
        let usual = [
            "--appendonly",
            "no",
            "--hz",
            "500",
            "--enable-debug-command",
            "yes",
        ];
        Server::start(redis_server("redis-server").args(usual).args(words))
    }

    /// Starts the server binary whose path is in the environment variable `variable`.
    pub fn named_by(variable: &str) -> Server {
        let program = std::env::var_os(variable)
            .unwrap_or_else(|| panic!("{variable} must name a server's program"));
        Server::start(&mut redis_server(program))
    }

    pub fn two_of_redis() -> [Server; 2] {
        [Server::redis(), Server::redis()]
    }

    /// Starts a single-node Redis Cluster with no slots assigned.
    pub fn redis_cluster() -> Server {
        let bus = free_port().to_string();
        let words = ["--cluster-enabled", "yes", "--cluster-port", &bus];
        Server::start(redis_server("redis-server").args(words))
    }

    /// Starts redynamo. The environment variable `REDYNAMO` overrides the binary.
    pub fn ours() -> Server {
        Server::ours_with(&[])
    }

    /// Starts redynamo, and directs connections to its port for Redis Cluster clients.
    pub fn our_cluster_mode() -> Server {
        let port = free_port();
        let mut server = Server::ours_with(&["--cluster-port", &port.to_string()]);
        server.0.port = port;
        server
    }

    /// Starts a cluster of two nodes, each of which coordinates half of the keys.
    pub fn our_cluster() -> [Server; 2] {
        Server::our_cluster_with(&[])
    }

    /// Starts a two-node redynamo cluster with additional settings.
    pub fn our_cluster_with(words: &[&str]) -> [Server; 2] {
        let peer_port = free_port();
        let first = Server::ours_at(
            peer_port,
            &[
                &["--node-name", "first", "--spread-coordinators", "yes"],
                words,
            ]
            .concat(),
        );
        let second = Server::ours_with(
            &[
                &[
                    "--node-name",
                    "second",
                    "--join",
                    &format!("127.0.0.1:{peer_port}"),
                ],
                words,
            ]
            .concat(),
        );
        for server in [&first, &second] {
            let wait = program()
                .args(["wait", "--port", &server.0.port.to_string()])
                .output();
            assert!(
                wait.as_ref().is_ok_and(|wait| wait.status.success()),
                "{wait:?}"
            );
        }
        [first, second]
    }

    /// Starts redynamo with additional settings.
    pub fn ours_with(words: &[&str]) -> Server {
        Server::ours_at(free_port(), words)
    }

    fn ours_at(peer_port: u16, words: &[&str]) -> Server {
        let peer_port = peer_port.to_string();
        Server::start(
            program()
                .args([
                    "--admin-port",
                    "off",
                    "--peer-port",
                    &peer_port,
                    "--loglevel",
                    "warning",
                    "--enable-debug-command",
                    "yes",
                ])
                .args(words),
        )
    }

    pub fn connect(&self, protocol: Protocol) -> Connection {
        Connection::open(self.0.port, protocol).expect("a server that answers")
    }

    /// Opens a raw TCP connection.
    pub fn dial(&self) -> TcpStream {
        let stream =
            TcpStream::connect((Ipv4Addr::LOCALHOST, self.0.port)).expect("a server that listens");
        let timeout = Some(Duration::from_secs(30));
        stream
            .set_read_timeout(timeout)
            .and_then(|()| stream.set_write_timeout(timeout))
            .unwrap();
        stream
    }

    fn start(command: &mut Command) -> Server {
        command.stdout(Stdio::null());
        Server(Scratch::serve(command, |port| answered(port).is_some()))
    }

    /// Reconnects until the server is below `maxclients` and replies to PING.
    pub fn admitted(&self) -> Connection {
        let began = Instant::now();
        loop {
            if let Some(connection) = answered(self.0.port) {
                return connection;
            }
            assert!(began.elapsed() < Duration::from_secs(30), "no room");
        }
    }
}

fn answered(port: u16) -> Option<Connection> {
    let mut connection = Connection::open(port, Protocol::Resp2).ok()?;
    let answer = connection.try_call(&[Bytes::from_static(b"PING")]).ok()?;
    (answer.as_ref() == b"+PONG\r\n").then_some(connection)
}

fn free_port() -> u16 {
    let [port] = free_ports();
    port
}

/// Milliseconds since the epoch.
pub fn wall_clock_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis() as u64
}
