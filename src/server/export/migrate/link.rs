//! Connections to the targets of `MIGRATE`. They are kept for a while, since tools move keys one call at a time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::MigrateError;
use redynamo_base::timeouts::server::MIGRATE_IDLE_TIMEOUT;
use redynamo_commands::dump::migrate::{MigrateTarget, Migration};
use redynamo_resp::Reply;
use redynamo_resp::client_side::{encode_command, read_reply};
use redynamo_tls::{Stream, Tls};

/// The maximum number of idle connections, as in Redis.
const MAX_IDLE: usize = 64;
/// The write timeout applies to each chunk of this size.
const WRITE_BYTES: usize = 64 << 10;
const MAX_REPLY_BYTES: u64 = 4096;

/// The idle connections to `MIGRATE` targets.
#[derive(Default)]
pub(crate) struct LinkPool(Arc<Mutex<Idle>>);

#[derive(Default)]
struct Idle {
    links: Vec<(Link, Instant)>,
    has_reaper: bool,
}

/// A connection that has logged in and chosen its database.
pub(super) struct Link {
    target: MigrateTarget,
    stream: BufReader<Stream>,
    timeout: Duration,
}

impl LinkPool {
    pub(crate) fn count(&self) -> usize {
        self.0.lock().links.len()
    }

    /// Opens or reuses a connection. Reuse requires the same credentials, so that no client gets another's permissions.
    pub(super) async fn open(
        &self,
        migration: &Migration,
        tls: Option<&Tls>,
    ) -> Result<Link, MigrateError> {
        let fits = |(link, _): &mut (Link, Instant)| {
            link.target == migration.target && link.stream.get_ref().is_tls() == tls.is_some()
        };
        let kept = self.0.lock().links.extract_if(.., fits).next();
        if let Some((link, _)) = kept {
            let began = Instant::now();
            match link.greet(migration).await {
                // The target has closed the pooled connection, so open a new one.
                Err(MigrateError::Read | MigrateError::Write)
                    if began.elapsed() < migration.timeout => {}
                greeted => return greeted,
            }
        }
        let stream = timeout(migration.timeout, connect(&migration.target, tls)).await;
        let stream = BufReader::new(stream.ok().flatten().ok_or(MigrateError::Connect)?);
        Link {
            target: migration.target.clone(),
            stream,
            timeout: migration.timeout,
        }
        .greet(migration)
        .await
    }

    pub(super) fn keep(&self, link: Link) {
        let mut idle = self.0.lock();
        if idle.links.len() < MAX_IDLE {
            idle.links.push((link, Instant::now()));
        }
        if !std::mem::replace(&mut idle.has_reaper, true) {
            tokio::spawn(close_old(self.0.clone()));
        }
    }
}

async fn close_old(idle: Arc<Mutex<Idle>>) {
    loop {
        sleep(MIGRATE_IDLE_TIMEOUT / 10).await;
        let mut idle = idle.lock();
        idle.links
            .retain(|(_, since)| since.elapsed() < MIGRATE_IDLE_TIMEOUT);
        if idle.links.is_empty() {
            idle.has_reaper = false;
            return;
        }
    }
}

async fn connect(target: &MigrateTarget, tls: Option<&Tls>) -> Option<Stream> {
    let port: u16 = str::from_utf8(&target.port).ok()?.parse().ok()?;
    let host = str::from_utf8(&target.host).ok()?;
    let socket = TcpStream::connect((host, port)).await.ok()?;
    socket.set_nodelay(true).ok()?;
    match tls {
        Some(tls) => tls.connect(socket).await.ok(),
        None => Some(Stream::Plain(socket)),
    }
}

impl Link {
    /// Sends `AUTH` and `SELECT`, and awaits both replies, so that no key is written to the wrong database.
    async fn greet(mut self, migration: &Migration) -> Result<Link, MigrateError> {
        self.timeout = migration.timeout;
        let mut commands = BytesMut::new();
        let login = &migration.target.login;
        if !login.is_empty() {
            let mut words = vec![&b"AUTH"[..]];
            words.extend(login.iter().map(|word| &word[..]));
            encode_command(&words, &mut commands);
        }
        let db = migration.db.to_string();
        encode_command(&[b"SELECT", db.as_bytes()], &mut commands);
        self.send(&commands).await?;
        if !login.is_empty() {
            self.reply().await?;
        }
        self.reply().await?;
        Ok(self)
    }

    pub(crate) async fn send(&mut self, commands: &[u8]) -> Result<(), MigrateError> {
        for part in commands.chunks(WRITE_BYTES) {
            within(self.timeout, self.stream.write_all(part))
                .await
                .ok_or(MigrateError::Write)?;
        }
        within(self.timeout, self.stream.flush())
            .await
            .ok_or(MigrateError::Write)
    }

    /// Reads a reply. Only `OK` counts as success, because the local key is then deleted.
    pub(crate) async fn reply(&mut self) -> Result<(), MigrateError> {
        let mut line = Vec::new();
        let mut bounded = (&mut self.stream).take(MAX_REPLY_BYTES);
        within(self.timeout, bounded.read_until(b'\n', &mut line))
            .await
            .ok_or(MigrateError::Read)?;
        match read_reply(&mut &line[..], 0) {
            Ok(Reply::Simple(text)) if text == "OK" => Ok(()),
            Ok(Reply::Error(error)) => Err(MigrateError::Target(
                String::from_utf8_lossy(&error).into_owned(),
            )),
            _ => Err(MigrateError::Read),
        }
    }
}

async fn within<T>(limit: Duration, step: impl Future<Output = io::Result<T>>) -> Option<T> {
    timeout(limit, step).await.ok()?.ok()
}
