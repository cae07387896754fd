//! Serves incoming peer connections. Requests take effect in arrival order. Responses are sent as they become ready, several per
//! write.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::FutureExt;
use futures_util::stream::{StreamExt, poll_fn, select_all};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::task::yield_now;
use tokio::time::{Duration, Instant, timeout};

use super::files::move_to_high_descriptor;
use super::links::{Links, invalid_data_error};
use super::meeting::{
    HandshakeContext, accept_handshake, accept_without_cluster, refuse_encryption,
    set_socket_options,
};
use super::outbox::Outbox;
use super::protection::LinkPolicy;
use redynamo_base::id::NodeId;
use redynamo_base::memory::HEADROOM;
use redynamo_base::metrics;
use redynamo_base::tally::Tallied;
use redynamo_base::timeouts::server::{ACCEPT_BACKOFF, HANDSHAKE_TIMEOUT, PEER_TIME_SLICE};
use redynamo_node::{CurrentNode, Node};
use redynamo_peer::frame::{UNANSWERED, take_frame};
use redynamo_peer::{CommandRequest, NextResponse, PendingResponse, Request, Response};
use redynamo_tls::{Party, Refused, Stream};

/// The maximum number of concurrent handshakes. Further connections wait in the listen backlog.
const MAX_HANDSHAKES: usize = 64;
/// The maximum bytes of queued responses per peer. Above it, the peer's requests are not read.
const MAX_ANSWER_BYTES: usize = 16 << 20;

/// The queued responses for one peer.
#[derive(Default)]
struct ResponseQueue {
    out: Mutex<Outbox>,
    /// Whether a forwarded command has arrived or been answered since the last write.
    forwarded: AtomicBool,
    /// Notified when there is something to write.
    bell: Notify,
    /// Notified when the buffered answers have been written.
    written: Notify,
}

impl ResponseQueue {
    fn push(&self, id: u64, response: &Response) {
        if id == UNANSWERED {
            return;
        }
        let mut out = self.out.lock();
        let was_empty = out.is_empty();
        let is_urgent = matches!(response, Response::Pong { .. });
        if matches!(
            response,
            Response::Reply { .. } | Response::Finished { .. } | Response::Replies(_)
        ) {
            self.forwarded.store(true, Ordering::Relaxed);
        }
        out.push(id, is_urgent, |out| response.put(out));
        drop(out);
        if was_empty {
            self.bell.notify_one();
        }
    }

    /// Queues a response when it is ready, and then those that follow it.
    async fn push_when_ready(self: Arc<Self>, id: u64, answer: PendingResponse) {
        let mut answer = Ok(answer.await);
        while let Ok(response) = answer {
            self.push(id, &response);
            let Some(next) = response.next_response().and_then(NextResponse::take) else {
                return;
            };
            drop(response);
            answer = next.await;
        }
    }

    /// Waits until the queued responses are within their size limit.
    async fn wait_for_capacity(&self) {
        while self.out.lock().len() > MAX_ANSWER_BYTES.min(HEADROOM.limit() / 64) {
            self.written.notified().await;
        }
    }
}

/// Starts the task that accepts peers.
pub fn listen_for_peers(
    listener: TcpListener,
    current: CurrentNode,
    links: Arc<Links>,
    introduction: HandshakeContext,
) -> JoinHandle<()> {
    tokio::spawn(accept_peers(listener, current, links, introduction))
}

async fn accept_peers(
    listener: TcpListener,
    current: CurrentNode,
    links: Arc<Links>,
    introduction: HandshakeContext,
) {
    let places = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    while let Ok(place) = places.clone().acquire_owned().await {
        match listener.accept().await {
            Ok((stream, addr)) => {
                let current = current.clone();
                let links = links.clone();
                let introduction = introduction.clone();
                tokio::spawn(async move {
                    if let Err(error) =
                        serve_peer(stream, current, &links, introduction, place).await
                    {
                        tracing::debug!(%addr, %error, "a peer's connection ended");
                    }
                });
            }
            Err(error) => {
                tracing::warn!("a peer could not be accepted: {error}");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Replies to every incoming handshake that this node, `me`, belongs to no cluster.
pub async fn answer_without_cluster(
    listeners: &[TcpListener],
    me: NodeId,
    introduction: &HandshakeContext,
) -> Infallible {
    let connections = listeners
        .iter()
        .map(|listener| poll_fn(move |context| listener.poll_accept(context).map(Some)));
    let answers =
        select_all(connections).for_each_concurrent(MAX_HANDSHAKES, |accepted| async move {
            let answer = async {
                let mut stream = negotiate_tls(accepted?.0, &introduction.policy).await?;
                accept_without_cluster(&mut stream, me, introduction).await
            };
            if let Ok(Err(error)) = timeout(HANDSHAKE_TIMEOUT, answer).await {
                tracing::debug!(%error, "a peer's connection ended");
                // Avoid a busy loop if accepting keeps failing.
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        });
    answers.await;
    std::future::pending().await
}

/// Accepts TLS according to `tls-cluster`. Rejected peers keep retrying, so a repeated error is logged once a minute.
async fn negotiate_tls(socket: TcpStream, policy: &LinkPolicy) -> std::io::Result<Stream> {
    static LAST_LOGGED_ERROR: Mutex<Option<(String, Instant)>> = Mutex::new(None);
    let from = socket.peer_addr()?;
    let accepting = policy.tls.accept(socket, Party::Peer, policy.encryption());
    let Refused { error, socket } = match accepting.await {
        Ok(stream) => return Ok(stream),
        Err(refused) => refused,
    };
    let why = error.to_string();
    let is_known = LAST_LOGGED_ERROR
        .lock()
        .as_ref()
        .is_some_and(|(last, at)| *last == why && at.elapsed() < Duration::from_secs(60));
    if !is_known && error.kind() != std::io::ErrorKind::UnexpectedEof {
        tracing::warn!(
            "A connection from {from} is refused on the port for nodes: {why} (see tls-cluster)"
        );
        *LAST_LOGGED_ERROR.lock() = Some((why, Instant::now()));
    }
    if let Some(socket) = socket {
        refuse_encryption(socket).await;
    }
    Err(error)
}

async fn serve_peer(
    socket: TcpStream,
    current: CurrentNode,
    links: &Links,
    introduction: HandshakeContext,
    place: OwnedSemaphorePermit,
) -> std::io::Result<()> {
    set_socket_options(&socket);
    let policy = &introduction.policy;
    let socket = move_to_high_descriptor(socket)?;
    let mut stream = timeout(HANDSHAKE_TIMEOUT, negotiate_tls(socket, policy)).await??;
    let (member, protection, input) = timeout(
        HANDSHAKE_TIMEOUT,
        accept_handshake(&mut stream, &current.get(), &introduction),
    )
    .await??;
    let _counted = (!protection.tls).then(|| policy.tls.count_plain_link());
    drop(place);
    links.skip_reconnect_backoff(member.id);
    let answers = Arc::new(ResponseQueue::default());
    let (mut reading, mut writing) = tokio::io::split(stream);
    let write = async {
        loop {
            let (out, _) = answers.out.lock().take();
            if out.is_empty() {
                answers.bell.notified().await;
                // Yield so that other forwarded commands can add their replies to this write.
                if answers.forwarded.load(Ordering::Relaxed) {
                    yield_now().await;
                    answers.forwarded.store(false, Ordering::Relaxed);
                }
            } else {
                answers.written.notify_one();
                writing.write_all(&out).await?;
                writing.flush().await?;
                metrics::PEER_OUTPUT_BYTES.add(out.len() as u64);
            }
        }
    };
    let read = async {
        let (mut input, mut worked) = (input, Duration::ZERO);
        loop {
            while let Some(frame) = take_frame(&mut input).map_err(invalid_data_error)? {
                let request = Request::read(frame.body).map_err(invalid_data_error)?;
                // Look up the current `Node` for each request. A reference held for the whole connection would keep a failed
                // store from being closed and reopened.
                let node = current.get();
                node.wait_for_room_for_requests().await;
                answers.wait_for_capacity().await;
                let began = Instant::now();
                answer_request(&node, member.id, frame.id, request, &answers);
                worked += began.elapsed();
                // A backlog of requests would otherwise hold up their responses, and all other tasks of this thread.
                if worked > PEER_TIME_SLICE {
                    worked = Duration::ZERO;
                    yield_now().await;
                }
            }
            input.reserve(16 * 1024);
            let read = reading.read_buf(&mut input).await?;
            if read == 0 {
                return Ok(());
            }
            metrics::PEER_INPUT_BYTES.add(read as u64);
        }
    };
    tokio::select! {
        biased;
        ended = read => ended,
        ended = write => ended,
        why = policy.wait_until_disallowed(&protection) => Err(why),
    }
}

/// Executes a peer's request in arrival order, and responds at once or from a separate task. Slow requests run entirely in such a
/// task, since the peer expects no order among commands that are in flight together.
fn answer_request(
    node: &Arc<Node>,
    from: NodeId,
    id: u64,
    request: Request,
    answers: &Arc<ResponseQueue>,
) {
    if matches!(request, Request::Command(CommandRequest::Batch { .. })) {
        answers.forwarded.store(true, Ordering::Relaxed);
    }
    if node.may_take_long(&request) {
        let (node, answers) = (node.clone(), answers.clone());
        spawn(async move {
            let answer = node.answer_peer_request(from, request);
            drop(node);
            answers.push_when_ready(id, answer).await;
        });
        return;
    }
    let mut answer = node.answer_peer_request(from, request);
    match (&mut answer).now_or_never() {
        Some(response) => answers.push(id, &response),
        None => spawn(answers.clone().push_when_ready(id, answer)),
    }
}

fn spawn(answering: impl Future<Output = ()> + Send + 'static) {
    Tallied::Tasks.add(1);
    tokio::spawn(answering);
}
