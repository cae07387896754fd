//! Tells from the handshake of StackExchange.Redis whether it was given this node's address or found it through Sentinel.
//!
//! That library never writes to a replica. With a plain address, such as a load balancer's, it must therefore see a master on
//! every node, whereas with Sentinel it fails over only if it sees exactly one. The two handshakes differ in one request: without
//! Sentinel, the library reads its tie-breaker key. It does so after it has asked for the role, but without waiting for the reply.

use memchr::memmem;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::Connection;
use redynamo_base::timeouts::server::CLIENT_HANDSHAKE_WAIT;
use redynamo_commands::core::session::Discovery;
use redynamo_resp::Arguments;
use redynamo_tls::Stream;

/// Part of the library's name, and of the default client name in its `HELLO`.
const LIBRARY: &[u8] = b"SE.Redis";
/// An upper bound for the size of the handshake.
const HANDSHAKE_BYTES: usize = 4096;

impl Connection {
    /// Sets the session's [`Discovery`] before a request for the node's role runs.
    pub(super) async fn detect_discovery(&mut self, args: &Arguments, stream: &mut Stream) {
        if self.session.discovery != Discovery::Unknown
            || !self.server.sentinel.reports_roles_to(&self.session)
            || !self.is_stack_exchange(args)
        {
            return;
        }
        let reading = async {
            loop {
                let input = self.requests.buffer();
                let found = discovery_of(input);
                if found.is_some() || input.len() >= HANDSHAKE_BYTES {
                    return found;
                }
                let count = stream.read_buf(input).await.ok().filter(|it| *it > 0)?;
                self.server.stats.here().input_bytes.add(count as u64);
            }
        };
        let found = timeout(CLIENT_HANDSHAKE_WAIT, reading).await;
        self.session.discovery = found.ok().flatten().unwrap_or(Discovery::Sentinel);
    }

    fn is_stack_exchange(&self, args: &Arguments) -> bool {
        let mut names = args.iter().chain([&self.session.lib_name]);
        // Versions that do not send their name are recognized by the request that precedes their `INFO`.
        names.any(|name| memmem::find(name, LIBRARY).is_some())
            || self
                .last
                .is_some_and(|it| it.full_name() == "sentinel|masters")
    }
}

/// Classifies the rest of a handshake, or returns `None` if it is incomplete. It ends with `ECHO`, or `PING` if that is disabled.
fn discovery_of(input: &[u8]) -> Option<Discovery> {
    let signs = [
        ("*2\r\n$3\r\nGET\r\n", Discovery::Address),
        ("*2\r\n$4\r\nECHO\r\n", Discovery::Sentinel),
        ("*1\r\n$4\r\nPING\r\n", Discovery::Sentinel),
    ];
    let found = signs
        .into_iter()
        .filter_map(|(request, means)| Some((memmem::find(input, request.as_bytes())?, means)));
    found.min_by_key(|(at, _)| *at).map(|(_, means)| means)
}
