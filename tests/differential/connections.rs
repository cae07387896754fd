//! Connections below the level of commands: clients that write before they read, speak another
//! protocol, or are refused.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

use redynamo::resp::Protocol;

use super::script::words;
use super::servers::Server;

/// Starts Redis and redynamo with the same settings.
fn both(words: &[&str]) -> [Server; 2] {
    [Server::redis_with(words), Server::ours_with(words)]
}

/// Reads until the server closes the connection, or resets it because input was left unread.
fn rest(stream: &mut TcpStream) -> Vec<u8> {
    let mut all = Vec::new();
    match stream.read_to_end(&mut all) {
        Ok(_) => all,
        Err(error) if error.kind() == ErrorKind::ConnectionReset => all,
        Err(error) => panic!("the connection does not end: {error}"),
    }
}

/// redis-py, go-redis, phpredis and others send pipelines this way. The kernel buffers only a few megabytes.
#[test]
#[ignore = "needs redis-server"]
fn a_whole_pipeline_may_be_sent_before_the_first_reply_is_read() {
    const COUNT: usize = 500_000;
    for server in both(&[]) {
        server
            .connect(Protocol::Resp2)
            .call(&words(&format!("SET key:1 {}", "x".repeat(100))));
        let mut stream = server.dial();
        stream
            .write_all(&b"*2\r\n$3\r\nGET\r\n$5\r\nkey:1\r\n".repeat(COUNT))
            .expect("it reads on");
        let reply = format!("$100\r\n{}\r\n", "x".repeat(100)).into_bytes();
        let mut replies = vec![0; reply.len() * 1_000];
        for _ in 0..COUNT / 1_000 {
            stream.read_exact(&mut replies).unwrap();
            assert!(replies.chunks(reply.len()).all(|one| one == reply));
        }
        stream.write_all(b"PING\r\n").unwrap();
        assert_eq!(
            stream.read(&mut replies).unwrap(),
            7,
            "it goes on as before"
        );
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_client_over_its_output_buffer_limit_is_disconnected() {
    for server in both(&["--client-output-buffer-limit", "normal 1mb 0 0"]) {
        server
            .connect(Protocol::Resp2)
            .call(&words(&format!("SET key:1 {}", "x".repeat(1_000))));
        let mut stream = server.dial();
        let requests = b"*2\r\n$3\r\nGET\r\n$5\r\nkey:1\r\n".repeat(1_000);
        let ended = (0..500).find_map(|_| stream.write_all(&requests).err());
        let ended = ended
            .expect("half a gigabyte of replies is too much")
            .kind();
        assert!(
            matches!(ended, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe),
            "{ended}"
        );
        assert_eq!(
            server
                .connect(Protocol::Resp2)
                .call(&words("PING"))
                .as_ref(),
            b"+PONG\r\n"
        );
    }
}

/// A web page can make a browser send such requests to a local server, with arbitrary commands in the body.
#[test]
#[ignore = "needs redis-server"]
fn an_http_request_gets_no_reply_and_its_body_is_not_executed() {
    let web_pages = [
        "POST / HTTP/1.1\r\nHost: localhost\r\nContent-Type: text/plain\r\n\r\nSET pwned yes\r\n",
        "post / HTTP/1.0\r\n\r\nSET pwned yes\r\n",
        "OPTIONS / HTTP/1.1\r\nHost: localhost\r\n\r\nSET pwned yes\r\n",
        "PUT / HTTP/1.1\r\nhost: localhost\r\n\r\nSET pwned yes\r\n",
        "*1\r\n$4\r\nPOST\r\n*3\r\n$3\r\nSET\r\n$5\r\npwned\r\n$3\r\nyes\r\n",
        "MULTI\r\nPOST / HTTP/1.1\r\n\r\nSET pwned yes\r\nEXEC\r\n",
    ];
    for server in both(&[]).into_iter().chain([Server::our_cluster_mode()]) {
        for request in web_pages {
            let mut stream = server.dial();
            stream.write_all(request.as_bytes()).unwrap();
            assert_eq!(rest(&mut stream), b"", "{request}");
        }
        assert_eq!(
            server
                .connect(Protocol::Resp2)
                .call(&words("GET pwned"))
                .as_ref(),
            b"$-1\r\n"
        );
        let mut stream = server.dial();
        stream
            .write_all(b"HOST localhost\r\nSET hosts 1\r\nQUIT\r\n")
            .unwrap();
        assert!(
            rest(&mut stream).ends_with(b"+OK\r\n+OK\r\n"),
            "it takes more than a word that looks like it"
        );
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_request_may_have_more_than_a_million_arguments() {
    for server in both(&[]) {
        let mut stream = server.dial();
        stream.write_all(b"*1200001\r\n$3\r\nDEL\r\n").unwrap();
        stream.write_all(&b"$1\r\na\r\n".repeat(1_200_000)).unwrap();
        let mut reply = [0; 4];
        stream.read_exact(&mut reply).unwrap();
        assert_eq!(&reply, b":0\r\n");
        let mut stream = server.dial();
        stream.write_all(b"*2147483648\r\n").unwrap();
        assert_eq!(
            rest(&mut stream),
            b"-ERR Protocol error: invalid multibulk length\r\n"
        );
    }
}

/// Redis resets the connection in this case, so most clients never see its error reply.
#[test]
fn a_client_refused_while_still_sending_can_read_the_error() {
    let strict = Server::ours_with(&["--proto-max-bulk-len", "1mb"]);
    let mut stream = strict.dial();
    stream
        .write_all(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$20000000\r\n")
        .unwrap();
    stream
        .write_all(&vec![b'x'; 20_000_000])
        .expect("it is read to its end");
    assert_eq!(
        rest(&mut stream),
        b"-ERR Protocol error: invalid bulk length\r\n"
    );
    let small = Server::ours_with(&["--maxclients", "2"]);
    let _held = [small.admitted(), small.admitted()];
    let mut last = small.dial();
    last.write_all(&b"PING\r\n".repeat(1_000)).unwrap();
    assert_eq!(rest(&mut last), b"-ERR max number of clients reached\r\n");
}
