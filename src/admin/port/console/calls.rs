//! Reads the commands of a post and runs them, within a share of `maxmemory`.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::ConsoleError;
use crate::port::http::HttpRequest;
use crate::port::lobby::Guest;
use redynamo_base::memory::{Budget, HEADROOM, Share};
use redynamo_base::timeouts::server::{ADMIN_REQUEST_TIMEOUT, CONSOLE_CALL_TIMEOUT};
use redynamo_commands::acl::DenialReason;
use redynamo_commands::{Call, Session};
use redynamo_config::Requirement;
use redynamo_resp::client_side::encode_command;
use redynamo_resp::{Arguments, Decoder, Limits};
use redynamo_server::Server;
use redynamo_tls::Stream;

/// All that the page sends. The admin port is often open to more machines than the client port is.
const COMMANDS: &[&str] = &[
    "SELECT",
    "DYNAMO.OVERVIEW",
    "DYNAMO.TRANSFERS",
    "DYNAMO.EVENTS",
    "DYNAMO.ACTIVITY",
    "DYNAMO.USAGE",
    "DYNAMO.LARGEST",
    "DYNAMO.BACKUP",
    "DYNAMO.BACKUPS",
    "DYNAMO.SIBLINGS",
    "DYNAMO.WHERE",
    "DYNAMO.GET",
    "DYNAMO.PUT",
    "DYNAMO.DEL",
];
const MAX_COMMANDS_PER_POST: usize = 8;
const MAX_WORDS_PER_COMMAND: usize = 16;
/// Only keys and values make a post larger. Up to this size, it needs neither rights nor a reservation.
const SMALL_BYTES: usize = 16 << 10;
/// The limit of a post, and of its replies.
pub(super) const MAX_POST_BYTES: usize = 8 << 20;
/// A post is held as received and as passed on, and its replies as received and as a response.
const COPIES: usize = 2;
/// All posts together hold at most this, and at most an eighth of `maxmemory`.
const MAX_HELD_BYTES: usize = 64 << 20;
/// Far fewer than the port has connections, so that calls never displace a probe.
const CALLS_AT_ONCE: usize = 16;

/// The memory and the turns that all posts share.
pub(crate) struct ConsoleCalls {
    memory: Arc<Budget>,
    turns: Semaphore,
}

impl Default for ConsoleCalls {
    fn default() -> Self {
        Self {
            memory: Arc::default(),
            turns: Semaphore::new(CALLS_AT_ONCE),
        }
    }
}

impl ConsoleCalls {
    /// Runs a post. Returns its replies, followed by that of `QUIT`, and the reservation to hold until they are sent.
    pub(super) async fn run(
        &self,
        server: &Arc<Server>,
        session: Session,
        guest: &Guest,
        request: &HttpRequest<'_>,
        body: impl AsyncRead + Unpin,
    ) -> Result<(Vec<u8>, Share), ConsoleError> {
        let length = announced_length(request)?;
        if length > SMALL_BYTES && !may_send_keys(server, &session) {
            return Err(ConsoleError::NoRightToKeys);
        }
        self.memory
            .set_limit(MAX_HELD_BYTES.min(HEADROOM.limit() / 8));
        let mut share = self.memory.force(0);
        reserve(&mut share, length)?;
        if HEADROOM.check(COPIES * length).is_err() {
            return Err(ConsoleError::NoMemory);
        }
        let requests = encode_allowed(read_commands(body, length).await?, length)?;
        let call = async {
            let _turn = self.turns.acquire().await;
            let exchange = exchange(server, session, requests, &mut share);
            guest.being_answered(exchange).await
        };
        let replies = timeout(CONSOLE_CALL_TIMEOUT, call).await;
        Ok((replies.map_err(|_| ConsoleError::NoReply)??, share))
    }
}

/// Reads the one command of a login.
pub(super) async fn read_login(
    request: &HttpRequest<'_>,
    body: impl AsyncRead + Unpin,
) -> Result<Arguments, ConsoleError> {
    let length = announced_length(request)?;
    if length > SMALL_BYTES {
        return Err(ConsoleError::TooLarge);
    }
    let commands = read_commands(body, length).await?;
    commands.into_iter().next().ok_or(ConsoleError::Malformed)
}

fn announced_length(request: &HttpRequest) -> Result<usize, ConsoleError> {
    match request.header("content-length").map(str::parse) {
        Some(Ok(length @ ..=MAX_POST_BYTES)) => Ok(length),
        Some(Ok(_)) => Err(ConsoleError::TooLarge),
        _ => Err(ConsoleError::Malformed),
    }
}

/// Whether the user may read or write the versions of any key. Which keys is checked when the commands run.
fn may_send_keys(server: &Server, session: &Session) -> bool {
    let examples: [&[&'static str]; 2] = [&["DYNAMO.GET", "k"], &["DYNAMO.PUT", "k", "-", "v"]];
    examples.into_iter().any(|words| {
        let mut args: Arguments = words.iter().copied().map(Bytes::from).collect();
        server.lookup(&mut args).is_ok_and(|spec| {
            let verdict = session.may(&Call { spec, args: &args }, session.db);
            !verdict.is_err_and(|denial| denial.reason == DenialReason::Command)
        })
    })
}

/// Grows `share` to what a post or a reply of this length needs.
fn reserve(share: &mut Share, length: usize) -> Result<(), ConsoleError> {
    let lacking = (COPIES * length).saturating_sub(share.bytes());
    (length <= SMALL_BYTES || share.grow(lacking))
        .then_some(())
        .ok_or(ConsoleError::NoMemory)
}

async fn read_commands(
    mut body: impl AsyncRead + Unpin,
    length: usize,
) -> Result<Vec<Arguments>, ConsoleError> {
    let mut input = BytesMut::zeroed(length);
    let Ok(Ok(_)) = timeout(ADMIN_REQUEST_TIMEOUT, body.read_exact(&mut input)).await else {
        return Err(ConsoleError::Malformed);
    };
    let mut decoder = Decoder::new(Limits {
        max_bulk: length,
        max_arguments: MAX_WORDS_PER_COMMAND,
        ..Limits::default()
    });
    let mut commands = Vec::new();
    while !input.is_empty() {
        let command = decoder.decode(&mut input).ok().flatten();
        let command = command.filter(|_| commands.len() < MAX_COMMANDS_PER_POST);
        commands.push(command.ok_or(ConsoleError::Malformed)?);
    }
    Ok(commands)
}

/// Encodes the commands and a `QUIT`, unless one of them is not the page's.
fn encode_allowed(commands: Vec<Arguments>, length: usize) -> Result<BytesMut, ConsoleError> {
    let mut requests = BytesMut::with_capacity(length + "*1\r\n$4\r\nQUIT\r\n".len());
    for command in commands {
        let is_allowed = |name: &Bytes| COMMANDS.iter().any(|it| name == it);
        if !command.first().is_some_and(is_allowed) {
            return Err(ConsoleError::Malformed);
        }
        let words = Vec::from_iter(command.iter().map(|it| &it[..]));
        encode_command(&words, &mut requests);
    }
    encode_command(&[b"QUIT"], &mut requests);
    Ok(requests)
}

/// Sends requests through a client connection within this process, and reads until it closes.
async fn exchange(
    server: &Arc<Server>,
    session: Session,
    requests: BytesMut,
    share: &mut Share,
) -> Result<Vec<u8>, ConsoleError> {
    if server.is_full() {
        return Err(ConsoleError::Full);
    }
    let no_reply = |_| ConsoleError::NoReply;
    let (mut ours, theirs) = UnixStream::pair().map_err(no_reply)?;
    server
        .clone()
        .serve(Stream::Unix(theirs), Requirement::No, session);
    ours.write_all(&requests).await.map_err(no_reply)?;
    drop(requests);
    let (mut replies, mut chunk) = (Vec::new(), vec![0; SMALL_BYTES]);
    loop {
        let count = ours.read(&mut chunk).await.map_err(no_reply)?;
        match replies.len() + count {
            _ if count == 0 => return Ok(replies),
            length @ ..=MAX_POST_BYTES => reserve(share, length)?,
            _ => return Err(ConsoleError::TooLarge),
        }
        replies.extend_from_slice(chunk.get(..count).unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::port::http::{Parsed, parse};
    use crate::testing::server;
    use redynamo_base::memory::{Headroom, MemoryGauge};

    #[tokio::test(start_paused = true)]
    async fn a_post_beyond_the_share_of_maxmemory_is_refused_unread() {
        let (server, calls, guest) = (server(), ConsoleCalls::default(), Guest::default());
        let gauge = MemoryGauge {
            resident: |_| 0,
            taken_by_thread: || 0,
        };
        Headroom::separate_this_thread();
        HEADROOM.set_limit(128 << 20, gauge);
        let head = b"POST / HTTP/1.1\r\nContent-Length: 7000000\r\n\r\n";
        let Parsed::Whole(request) = parse(head) else {
            panic!()
        };
        let post = || async {
            let (_silent, body) = tokio::io::duplex(1);
            let session = Session::new(1, String::new(), String::new(), true);
            let outcome = calls.run(&server, session, &guest, &request, body).await;
            outcome.err()
        };
        let mut first = Box::pin(post());
        assert_eq!(first.as_mut().now_or_never(), None);
        assert_eq!(post().now_or_never(), Some(Some(ConsoleError::NoMemory)));
        drop(first);
        assert_eq!(post().now_or_never(), None, "it waits for its body");
    }
}
