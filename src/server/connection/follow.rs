//! Serves a follower: a Redis replica, or a tool that has sent `SYNC` or `PSYNC`. It receives a snapshot of the cluster, then the
//! later changes. Partial resynchronization is not supported: after any interruption, the follower receives a new snapshot.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep, timeout};

use crate::clients::Client;
use crate::clients::follower_lag::FollowerProgress;
use crate::dispatch::Server;
use crate::export::indexes::ExportedIndexes;
use crate::export::rdb_file::RdbFile;
use crate::observe::system::run_id;
use redynamo_base::id::ClusterId;
use redynamo_base::num::parse_u64;
use redynamo_base::timeouts::server::FOLLOWER_TIMEOUT;
use redynamo_commands::core::session::ClientMode;
use redynamo_commands::node::follow::Follower;
use redynamo_commands::{Call, Session, find};
use redynamo_executor::Executor;
use redynamo_executor::export::{Export, ExportError, ExportSummary, ReplicaSink, ReplicaStream};
use redynamo_rdb::write::functions_payload;
use redynamo_replication::step::scanner::ScanScope;
use redynamo_resp::{Decoder, Limits, Protocol, Reply, encode, encode_command};
use redynamo_tls::Stream;

/// The interval between batches of changes sent to a Redis replica. Writes to one row within an interval are coalesced.
const ROUND_EVERY: Duration = Duration::from_millis(20);
/// The interval of keepalives to a follower, and of checks for changed function libraries and search indexes.
const TICK: Duration = Duration::from_secs(1);

/// Why a follower was disconnected.
#[derive(Debug, thiserror::Error)]
enum FollowError {
    #[error("the follower has closed the connection")]
    Closed,
    #[error("the follower has read nothing for {} seconds", FOLLOWER_TIMEOUT.as_secs())]
    Stalled,
    #[error("the follower's user has lost the permission to replicate")]
    Denied,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Export(#[from] ExportError),
}

/// The sending half of a follower's connection.
struct Sender<'a> {
    executor: Arc<Executor>,
    cluster: ClusterId,
    client: &'a Client,
    wants: Follower,
    writer: WriteHalf<&'a mut Stream>,
    /// Set when the follower sends data. A replica that is loading its snapshot reads nothing, but sends line feeds.
    has_sent: &'a AtomicBool,
    /// Whether the snapshot has started, after which no error reply can be sent.
    has_begun: bool,
    /// The code of the function libraries last sent to the follower.
    libraries: Vec<Bytes>,
    /// The search indexes last sent to the follower.
    indexes: ExportedIndexes,
}

impl Server {
    /// Serves a connection that has requested a snapshot, until it closes.
    pub(super) async fn serve_follower(
        &self,
        client: &Client,
        session: &Session,
        stream: &mut Stream,
    ) {
        let addr = &session.addr;
        tracing::info!("Follower {addr} (a Redis replica or an export) asks for a snapshot");
        client.state.lock().progress = Some(Box::new(FollowerProgress::new()));
        let wants = session.follower;
        // Redis Cluster tools request a snapshot from every node, so each node sends only its own slots.
        let scope = if session.mode == ClientMode::Cluster && !wants.exports {
            ScanScope::OwnSlots
        } else {
            ScanScope::Everywhere
        };
        let (reader, writer) = tokio::io::split(stream);
        let has_sent = AtomicBool::new(false);
        let executor = self.node().executor.clone();
        let mut sender = Sender {
            executor,
            cluster: self.node().membership().cluster,
            client,
            wants,
            writer,
            has_sent: &has_sent,
            has_begun: false,
            libraries: Vec::new(),
            indexes: ExportedIndexes::default(),
        };
        let ended = tokio::select! {
            ended = sender.run(scope) => ended,
            ended = listen(reader, client, &has_sent) => ended,
            () = self.lose_right(session.clone()) => Err(FollowError::Denied),
        };
        match ended {
            Ok(()) | Err(FollowError::Closed) => tracing::info!("Follower {addr} has left"),
            Err(error) => {
                tracing::warn!("Follower {addr} is disconnected: {error}");
                if !sender.has_begun {
                    let _ = sender
                        .send_reply(&Reply::error(format!("ERR no snapshot: {error}")))
                        .await;
                }
            }
        }
        let _ = timeout(TICK, sender.writer.shutdown()).await;
    }

    /// Resolves when the session's ACL user loses permission for the command that started replication, such as `PSYNC`.
    async fn lose_right(&self, mut session: Session) {
        let (command, db) = (session.follower.command, session.db);
        if let Some(spec) = command.and_then(|name| find(name.as_bytes())) {
            self.revoked(&mut session, &Call { spec, args: &[] }, db)
                .await;
        }
    }
}

/// Reads acknowledgements. Anything else that a follower sends is ignored.
async fn listen(
    mut reader: ReadHalf<&mut Stream>,
    client: &Client,
    has_sent: &AtomicBool,
) -> Result<(), FollowError> {
    let mut decoder = Decoder::new(Limits {
        authenticated: false,
        ..Limits::default()
    });
    let mut input = BytesMut::new();
    while reader.read_buf(&mut input).await? > 0 {
        has_sent.store(true, Ordering::Relaxed);
        while let Some(args) = decoder
            .decode(&mut input)
            .map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?
        {
            if let [_replconf, option, offset, ..] = &args[..]
                && let Some(offset) =
                    parse_u64(offset).filter(|_| option.eq_ignore_ascii_case(b"ACK"))
            {
                note(client, |progress| progress.note_acknowledged(offset));
            }
        }
    }
    Err(FollowError::Closed)
}

fn note(client: &Client, change: impl FnOnce(&mut FollowerProgress)) {
    let mut state = client.state.lock();
    state.active = Instant::now();
    if let Some(progress) = &mut state.progress {
        change(progress);
    }
}

impl Sender<'_> {
    async fn run(&mut self, scope: ScanScope) -> Result<(), FollowError> {
        let (executor, wants) = (self.executor.clone(), self.wants);
        let export = self
            .while_waiting(Export::begin(&executor, scope, &wants))
            .await?;
        let sending = async {
            self.send_snapshot(&export).await?;
            if wants.snapshot_only {
                Ok(())
            } else {
                self.send_changes(&export).await
            }
        };
        tokio::select! {
            sent = sending => sent,
            error = export.send_keepalives_until_error() => Err(error.into()),
        }
    }

    /// Sends newlines as keepalives until `work` is done, so that the follower does not time out.
    async fn while_waiting<T>(
        &mut self,
        work: impl Future<Output = Result<T, ExportError>>,
    ) -> Result<T, FollowError> {
        let mut work = pin!(work);
        loop {
            match timeout(TICK, &mut work).await {
                Ok(done) => return Ok(done?),
                Err(_) => self.send(b"\n").await?,
            }
        }
    }

    async fn send_snapshot(&mut self, export: &Export) -> Result<(), FollowError> {
        let (executor, wants) = (self.executor.clone(), self.wants);
        let mut file = self
            .while_waiting(RdbFile::of(&executor, export, wants))
            .await?;
        self.libraries = std::mem::take(&mut file.libraries);
        self.indexes = std::mem::take(&mut file.indexes);
        self.has_begun = true;
        note(self.client, |progress| progress.state = "send_bulk");
        if self.wants.command == Some("PSYNC") {
            // Each follower receives a different stream, so each gets a new replication id. It begins with that of the cluster.
            let mut id = format!("{}{}", self.cluster, run_id());
            id.truncate(40);
            note(self.client, |it| it.replication_id.clone_from(&id));
            self.send(format!("+FULLRESYNC {id} 0\r\n").as_bytes())
                .await?;
        }
        if self.wants.exports {
            self.send_reply(&file.summary.to_reply()).await?;
        } else {
            self.send(format!("${}\r\n", file.summary.bytes).as_bytes())
                .await?;
        }
        while let Some(bytes) = file.next().await? {
            self.send(&bytes).await?;
        }
        let ExportSummary {
            keys,
            with_siblings,
            bytes,
            ..
        } = file.summary;
        tracing::info!(
            "Sent a snapshot of {keys} keys, {with_siblings} of them with siblings, in {bytes} bytes"
        );
        Ok(())
    }

    async fn send_changes(&mut self, export: &Export) -> Result<(), FollowError> {
        // Mark a Redis replica that sent `SYNC` as online now. One that sent `PSYNC` is marked online at its first
        // acknowledgement.
        if self.wants.command == Some("SYNC") {
            note(self.client, |progress| progress.state = "online");
        }
        let (mut changes, mut last_tick) = (ReplicaStream::new(export), Instant::now());
        loop {
            let began = Instant::now();
            let mut sent = changes.send_batch(self).await?;
            if last_tick.elapsed() >= TICK {
                last_tick = began;
                sent += self.send_tick().await?;
            }
            note(self.client, |it| it.note_round(began, sent as u64));
            sleep(ROUND_EVERY).await;
        }
    }

    /// Sends the function libraries and search indexes if they have changed, and a `PING`. Returns the number of bytes sent.
    async fn send_tick(&mut self) -> Result<usize, FollowError> {
        let mut commands = BytesMut::new();
        // If they cannot be read, the next tick retries.
        let executor = &self.executor;
        if let Some(libraries) = executor.libraries().library_codes(executor).await
            && libraries != self.libraries
        {
            let dump = functions_payload(&libraries);
            encode_command(&[b"FUNCTION", b"RESTORE", &dump, b"FLUSH"], &mut commands);
            self.libraries = libraries;
        }
        if let Some(indexes) = ExportedIndexes::read(executor).await
            && indexes != self.indexes
        {
            indexes.put_changes(&self.indexes, &mut commands);
            self.indexes = indexes;
        }
        encode_command(&[b"PING"], &mut commands);
        self.send(&commands).await?;
        Ok(commands.len())
    }

    async fn send_reply(&mut self, reply: &Reply) -> Result<(), FollowError> {
        let mut out = BytesMut::new();
        encode(reply, Protocol::Resp3, &mut out);
        self.send(&out).await
    }
}

impl ReplicaSink for Sender<'_> {
    type Error = FollowError;

    async fn send(&mut self, bytes: &[u8]) -> Result<(), FollowError> {
        let mut writing = pin!(async {
            self.writer.write_all(bytes).await?;
            self.writer.flush().await
        });
        loop {
            self.has_sent.store(false, Ordering::Relaxed);
            match timeout(FOLLOWER_TIMEOUT, &mut writing).await {
                Ok(written) => return Ok(written?),
                Err(_) if self.has_sent.load(Ordering::Relaxed) => {}
                Err(_) => return Err(FollowError::Stalled),
            }
        }
    }
}
