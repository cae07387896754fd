//! The HTTP admin port: /metrics for Prometheus, /health for supervisors, /ready for load balancers, and the console for
//! people. It serves one request per connection.

mod console;
mod http;
mod lobby;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout_at};

use self::console::{ConsoleCalls, ConsoleLogins, HttpClient};
use self::http::{HttpRequest, MAX_HEAD, Parsed, Status, parse, response};
use self::lobby::{Guest, Lobby};
use crate::probe::probed_health;
use crate::scrape::metrics;
use redynamo_base::timeouts::replication::READY_TIMEOUT;
use redynamo_base::timeouts::server::{ACCEPT_BACKOFF, ADMIN_REQUEST_TIMEOUT};
use redynamo_peer::env::blocking;
use redynamo_server::{Server, Unready};
use redynamo_tls::Party;

/// Further scrapes wait, since each takes a thread.
const SCRAPES_AT_ONCE: usize = 4;
/// The input bytes that are drained after a response, so that closing the socket does not discard the response. It covers a
/// post that was refused unread.
const LINGER_BYTES: u64 = 16 << 20;

/// The state that the listeners of the admin port share.
pub struct AdminPort {
    server: Arc<Server>,
    console_logins: ConsoleLogins,
    console_calls: ConsoleCalls,
    scrapes: Arc<Semaphore>,
}

impl AdminPort {
    pub fn new(server: &Arc<Server>) -> Arc<Self> {
        Arc::new(Self {
            server: server.clone(),
            console_logins: ConsoleLogins::default(),
            console_calls: ConsoleCalls::default(),
            scrapes: Arc::new(Semaphore::new(SCRAPES_AT_ONCE)),
        })
    }

    /// Serves the admin port for as long as the listener lives.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        let mut lobby = Lobby::default();
        loop {
            match listener.accept().await {
                Ok((stream, address)) => {
                    let port = self.clone();
                    let serve = |guest| async move {
                        // A client that is too slow, or whose socket fails, is dropped.
                        serve_client(stream, address, &guest, &port).await;
                    };
                    lobby.admit(serve).await;
                    // A burst of connections must not displace one whose request has not been looked at.
                    yield_now().await;
                }
                Err(error) => {
                    tracing::warn!("a connection to the admin port could not be accepted: {error}");
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }
}

async fn serve_client(
    socket: TcpStream,
    address: SocketAddr,
    guest: &Guest,
    port: &AdminPort,
) -> Option<()> {
    let server = &port.server;
    let (local_address, tls) = (
        socket.local_addr().ok()?,
        server.settings().config().tls.admin_port,
    );
    let deadline = Instant::now() + ADMIN_REQUEST_TIMEOUT;
    let stream = timeout_at(deadline, server.accept_or_log(socket, Party::Admin, tls))
        .await
        .ok()??;
    let client = HttpClient {
        address,
        local_address,
        is_tls: stream.is_tls(),
    };
    exchange(stream, client, guest, deadline, port).await.ok()
}

/// Reads one request and writes its response. Only the console's commands may go on past `deadline`.
async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    client: HttpClient,
    guest: &Guest,
    mut deadline: Instant,
    port: &AdminPort,
) -> std::io::Result<()> {
    let mut input = Vec::with_capacity(1024);
    let response: Bytes = loop {
        match parse(&input) {
            Parsed::Whole(request) => {
                let body = input
                    .get(request.head_bytes..)
                    .unwrap_or_default()
                    .chain(&mut stream);
                let began = Instant::now();
                let of_console = console::answer(port, client, guest, &request, body).await;
                deadline += began.elapsed();
                break match of_console {
                    Some(answer) => answer,
                    None => timeout_at(deadline, answer(port, guest, request))
                        .await?
                        .into(),
                };
            }
            Parsed::Refused(status) => {
                break response(status, "unsupported request\n", false).into();
            }
            Parsed::Partial => {}
        }
        let capacity = (MAX_HEAD + 4).saturating_sub(input.len()) as u64;
        if timeout_at(deadline, (&mut stream).take(capacity).read_buf(&mut input)).await?? == 0 {
            return Ok(());
        }
    };
    let respond = async {
        stream.write_all(&response).await?;
        drop(response);
        stream.shutdown().await?;
        tokio::io::copy(&mut stream.take(LINGER_BYTES), &mut tokio::io::sink()).await
    };
    timeout_at(deadline, respond).await?.map(drop)
}

async fn answer(
    port: &AdminPort,
    guest: &Guest,
    HttpRequest { method, path, .. }: HttpRequest<'_>,
) -> Vec<u8> {
    let (server, head_only) = (&port.server, method == "HEAD");
    if !head_only && method != "GET" {
        let body = "only GET and HEAD are supported\n";
        return response(Status::NotAllowed, body, false);
    }
    let (status, body) = match path {
        "/metrics" => page(port, guest).await,
        "/health" => match server.health() {
            Ok(()) => verdict(Ok(())),
            Err(why) => (Status::Ok, format!("alive, not ready: {why}\n")),
        },
        "/ready" => verdict(
            guest
                .being_answered(probed_health(server, READY_TIMEOUT))
                .await,
        ),
        _ => (
            Status::NotFound,
            "/metrics, /health and /ready are served here\n".to_owned(),
        ),
    };
    response(status, &body, head_only)
}

async fn page(port: &AdminPort, guest: &Guest) -> (Status, String) {
    let server = port.server.clone();
    if server.is_starting() {
        return verdict(server.health());
    }
    let turn = port.scrapes.clone().acquire_owned().await;
    let env = server.node().executor.env().clone();
    // The thread goes on if the connection is ended, so it keeps the turn.
    let scrape = move || {
        let _turn = turn;
        metrics(&server)
    };
    match guest.being_answered(blocking(&*env, scrape)).await {
        Some(page) => (Status::Ok, page),
        None => verdict(Err(Unready::Stopping)),
    }
}

fn verdict(result: Result<(), Unready>) -> (Status, String) {
    match result {
        Ok(()) => (Status::Ok, "ok\n".to_owned()),
        Err(why) => (Status::Unavailable, format!("{why}\n")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{server, server_among, server_and_store};
    use tokio::io::duplex;

    /// Sends `parts` in order, and returns the response.
    async fn ask(server: &Arc<Server>, parts: &[&str]) -> String {
        let (client, theirs) = duplex(64);
        let (mut reader, mut writer) = tokio::io::split(client);
        let send = async {
            for part in parts {
                // Ignore write errors: the server may refuse the request and close the connection before reading all of it.
                let _ = writer.write_all(part.as_bytes()).await;
            }
            let _ = writer.shutdown().await;
        };
        let mut answer = String::new();
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let client = HttpClient {
            address,
            local_address: address,
            is_tls: false,
        };
        let deadline = Instant::now() + ADMIN_REQUEST_TIMEOUT * 10;
        let (port, guest) = (AdminPort::new(server), Guest::default());
        let (_, read, _) = tokio::join!(
            send,
            reader.read_to_string(&mut answer),
            exchange(theirs, client, &guest, deadline, &port)
        );
        read.unwrap();
        answer
    }

    fn status(answer: &str) -> &str {
        answer.split(' ').nth(1).unwrap_or_default()
    }

    #[tokio::test]
    async fn metrics_are_served_for_a_fragmented_request() {
        let server = server();
        let answer = ask(
            &server,
            &["GET /met", "rics HTTP/1.1\r", "\nHost: x\r\n", "\r\n"],
        )
        .await;
        assert_eq!(status(&answer), "200");
        assert!(answer.contains("\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n"));
        assert!(answer.contains("\n# TYPE redynamo_command_duration_seconds histogram\n"));
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.contains(&format!("Content-Length: {}\r\n", body.len())));
    }

    #[tokio::test]
    async fn unknown_paths_methods_and_malformed_requests_are_rejected() {
        let server = server();
        let long = format!("GET / HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(MAX_HEAD));
        let cases = [
            ("GET /console/../x HTTP/1.1\r\n\r\n", "404"),
            ("GET /metrics/ HTTP/1.1\r\n\r\n", "404"),
            ("POST /metrics HTTP/1.1\r\n\r\n", "405"),
            ("*1\r\n$4\r\nPING\r\n", "400"),
            (long.as_str(), "431"),
            ("HEAD /health HTTP/1.1\r\n\r\n", "200"),
        ];
        for (request, expected) in cases {
            let answer = ask(&server, &[request]).await;
            assert_eq!(status(&answer), expected, "{request:.40}");
        }
        assert!(
            ask(&server, &["HEAD /health HTTP/1.1\r\n\r\n"])
                .await
                .ends_with("\r\n\r\n"),
            "no body"
        );
    }

    #[tokio::test]
    async fn a_node_whose_store_has_failed_is_alive_and_not_ready() {
        let (server, store) = server_and_store("");
        assert!(
            ask(&server, &["GET /health HTTP/1.0\r\n\r\n"])
                .await
                .ends_with("\r\n\r\nok\n")
        );
        store.fail_writes("no space left");
        crate::testing::run(&server, "set k v");
        server.node().replica().committer().commit_pending();
        for (path, code) in [("/ready", "503"), ("/health", "200")] {
            let answer = ask(&server, &[&format!("GET {path} HTTP/1.0\r\n\r\n")]).await;
            assert_eq!(status(&answer), code);
            assert!(
                answer.ends_with("the store takes no more writes: no space left\n"),
                "{answer}"
            );
        }
    }

    #[tokio::test]
    async fn a_node_with_unreachable_peers_is_not_ready() {
        let server = server_among(3, "").0;
        for (path, code) in [("/ready", "503"), ("/health", "200")] {
            let answer = ask(&server, &[&format!("GET {path} HTTP/1.1\r\n\r\n")]).await;
            assert_eq!(status(&answer), code);
            assert!(
                answer.contains("no quorum: node-2 is unreachable"),
                "{answer}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_probe_gets_through_while_silent_connections_are_open() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = tokio::spawn(AdminPort::new(&server()).serve(listener));
        // The clock does not advance while this runs, so no connection times out.
        let (_holds_clock, released) = std::sync::mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv_timeout(ADMIN_REQUEST_TIMEOUT * 12));
        let (began, mut silent) = (Instant::now(), Vec::new());
        for _ in 0..=lobby::MAX_CONNECTIONS {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        let mut answer = String::new();
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream
            .write_all(b"GET /ready HTTP/1.1\r\n\r\n")
            .await
            .unwrap();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(answer.ends_with("ok\n") && began.elapsed().is_zero());
        serving.abort();
    }
}
