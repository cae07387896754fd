//! `redynamo ping` and `redynamo wait`: liveness and readiness checks.

use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::client::{hung_up, silent_for};
use super::mistakes::with_cure;
use super::output::eprint_line;
use super::survey::{Entrance, Own, connect, probed_info};
use redynamo_import::{Connection, ErrorCode};
use redynamo_resp::Reply;
use redynamo_resp::client_side::not_a_reply;

/// Sends `PING` and returns the RESP reply line without CRLF, such as `+PONG`.
pub fn ping(entrance: &Entrance, timeout: Duration) -> io::Result<String> {
    Connection::open(entrance, timeout)
        .and_then(|connection| ask(connection).map_err(|error| silent_for(timeout, error)))
        .map_err(|error| with_cure(entrance, hung_up(entrance, error)))
}

/// How often to poll a node for readiness.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until a node serves clients, has caught up, and reports nothing pending in the cluster. Polls at least once. On timeout,
/// returns the last reason why it was not ready.
pub fn wait(entrance: &Entrance, timeout: Duration) -> Result<(), String> {
    let began = Instant::now();
    loop {
        let lacks =
            match connect(entrance).and_then(|mut client| probed_info(&mut client, "redynamo")) {
                Ok(info) => match Own::of(&info, &Reply::Nil, &Reply::Nil) {
                    own if !own.text("restart_pending").is_empty() => {
                        own.text("restart_pending").to_owned()
                    }
                    own if !own.text("writes_refused").is_empty() => {
                        format!("the node takes no writes: {}", own.text("writes_refused"))
                    }
                    own if !own.has_caught_up() => {
                        "the node has not yet caught up with the other nodes".to_owned()
                    }
                    own => {
                        warn_of_missing_nodes(&own);
                        return Ok(());
                    }
                },
                // Retrying cannot fix a permission error.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    return Err(error.to_string());
                }
                Err(error) => error.to_string(),
            };
        if began.elapsed() >= timeout {
            let address = &entrance.address;
            return Err(format!("The node at {address} is not ready: {lacks}"));
        }
        sleep(CHECK_INTERVAL);
    }
}

/// Warns if members are down and one more failure would lose a quorum. `redynamo wait` does not wait for those members, because
/// they may never return.
fn warn_of_missing_nodes(own: &Own) {
    let (live, all) = (own.number("nodes_live"), own.number("nodes"));
    if live < all && own.number("failures_tolerated") < 1.0 {
        eprint_line(format_args!(
            "Warning: only {live} of {all} nodes are up, and keys lose their quorum if another stops: see 'redynamo status'"
        ));
    }
}

/// Returns whether a reply to `PING` shows that the node is serving. An authentication error counts as serving.
pub fn is_serving(answer: &str) -> bool {
    let code = answer.strip_prefix('-').map(ErrorCode::of_text);
    answer == "+PONG" || matches!(code, Some(ErrorCode::NoAuth | ErrorCode::NoPermission))
}

fn ask(mut connection: Connection) -> io::Result<String> {
    match connection.ask(&["PING"])? {
        Reply::Simple(text) => Ok(format!("+{}", String::from_utf8_lossy(&text))),
        Reply::Error(text) => Ok(format!("-{}", String::from_utf8_lossy(&text))),
        _ => Err(not_a_reply()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpListener;

    fn answered(answer: &'static [u8]) -> io::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut asked = [0; 14];
            stream.read_exact(&mut asked).unwrap();
            assert_eq!(&asked, b"*1\r\n$4\r\nPING\r\n");
            stream.write_all(answer).unwrap();
        });
        let result = ping(
            &Entrance {
                address,
                ..Entrance::default()
            },
            Duration::from_secs(20),
        );
        server.join().unwrap();
        result
    }

    #[test]
    fn ping_returns_only_the_first_reply_line() {
        assert_eq!(answered(b"+PONG\r\n+more\r\n").unwrap(), "+PONG");
        assert_eq!(
            answered(b"").unwrap_err().kind(),
            io::ErrorKind::UnexpectedEof
        );
    }

    #[test]
    fn noauth_reply_counts_as_serving_and_loading_does_not() {
        assert!(is_serving("+PONG"));
        assert!(is_serving("-NOAUTH Authentication required."));
        assert!(!is_serving("-LOADING"));
        assert!(!is_serving(""));
    }

    #[test]
    fn ping_to_a_closed_port_fails() {
        let free = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        assert!(
            ping(
                &Entrance {
                    address: free.to_string(),
                    ..Entrance::default()
                },
                Duration::from_secs(20)
            )
            .is_err()
        );
    }
}
