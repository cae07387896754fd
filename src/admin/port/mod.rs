//! The HTTP admin port: /metrics for Prometheus, /health for supervisors, /ready for load balancers, and the console for
//! people. It serves one request per connection.

mod console;
mod http;

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};

use self::console::{ConsoleLogins, HttpClient};
use self::http::{HttpRequest, MAX_HEAD, Parsed, Status, parse, response};
use crate::probe::probed_health;
use crate::scrape::metrics;
use redynamo_base::timeouts::replication::READY_TIMEOUT;
use redynamo_base::timeouts::server::{ACCEPT_BACKOFF, ADMIN_REQUEST_TIMEOUT};
use redynamo_peer::env::blocking;
use redynamo_server::{Server, Unready};
use redynamo_tls::Party;

/// The maximum number of concurrent requests. Others wait in the listener's backlog.
const AT_ONCE: usize = 64;
/// The input bytes that are drained after a response, so that closing the socket does not discard the response.
const LINGER_BYTES: u64 = 64 * 1024;

/// The state that the listeners of the admin port share.
pub struct AdminPort {
    server: Arc<Server>,
    console_logins: ConsoleLogins,
}

impl AdminPort {
    pub fn new(server: &Arc<Server>) -> Arc<Self> {
        Arc::new(Self {
            server: server.clone(),
            console_logins: ConsoleLogins::default(),
        })
    }

    /// Serves the admin port for as long as the listener lives.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        let places = Arc::new(Semaphore::new(AT_ONCE));
        while let Ok(place) = places.clone().acquire_owned().await {
            match listener.accept().await {
                Ok((stream, address)) => {
                    let port = self.clone();
                    tokio::spawn(async move {
                        // A client that is too slow, or whose socket fails, is dropped.
                        serve_client(stream, address, &port).await;
                        drop(place);
                    });
                }
                Err(error) => {
                    tracing::warn!("a connection to the admin port could not be accepted: {error}");
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }
}

async fn serve_client(socket: TcpStream, address: SocketAddr, port: &AdminPort) -> Option<()> {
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
    exchange(stream, client, deadline, port).await.ok()
}

/// Reads one request and writes its response. Only the console's commands may go on past `deadline`.
async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    client: HttpClient,
    mut deadline: Instant,
    port: &AdminPort,
) -> std::io::Result<()> {
    let mut input = Vec::with_capacity(1024);
    let response = loop {
        match parse(&input) {
            Parsed::Whole(request) => {
                let body = input
                    .get(request.head_bytes..)
                    .unwrap_or_default()
                    .chain(&mut stream);
                let began = Instant::now();
                let of_console = console::answer(port, client, &request, body).await;
                deadline += began.elapsed();
                break match of_console {
                    Some(answer) => answer,
                    None => timeout_at(deadline, answer(&port.server, request)).await?,
                };
            }
            Parsed::Refused(status) => {
                break response(status, "unsupported request\n", false);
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
        stream.shutdown().await?;
        tokio::io::copy(&mut stream.take(LINGER_BYTES), &mut tokio::io::sink()).await
    };
    timeout_at(deadline, respond).await?.map(drop)
}

async fn answer(
    server: &Arc<Server>,
    HttpRequest { method, path, .. }: HttpRequest<'_>,
) -> Vec<u8> {
    let head_only = method == "HEAD";
    if !head_only && method != "GET" {
        let body = "only GET and HEAD are supported\n";
        return response(Status::NotAllowed, body, false);
    }
    let (status, body) = match path {
        "/metrics" => page(server).await,
        "/health" => match server.health() {
            Ok(()) => verdict(Ok(())),
            Err(why) => (Status::Ok, format!("alive, not ready: {why}\n")),
        },
        "/ready" => verdict(probed_health(server, READY_TIMEOUT).await),
        _ => (
            Status::NotFound,
            "/metrics, /health and /ready are served here\n".to_owned(),
        ),
    };
    response(status, &body, head_only)
}

async fn page(server: &Arc<Server>) -> (Status, String) {
    if server.is_starting() {
        return verdict(server.health());
    }
    let server = server.clone();
    match blocking(&**server.node().executor.env(), move || metrics(&server)).await {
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
        let port = AdminPort::new(server);
        let (_, read, _) = tokio::join!(
            send,
            reader.read_to_string(&mut answer),
            exchange(theirs, client, deadline, &port)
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
        let long = format!("GET / HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(9000));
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

    #[tokio::test]
    async fn the_admin_port_responds_over_tcp() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = tokio::spawn(AdminPort::new(&server()).serve(listener));
        let mut answer = String::new();
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream
            .write_all(b"GET /ready HTTP/1.1\r\n\r\n")
            .await
            .unwrap();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(answer.ends_with("ok\n"));
        serving.abort();
    }
}
