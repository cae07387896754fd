//! The replica's side of `PSYNC`: performs the handshake, downloads the snapshot, and buffers the replication stream on disk.

use std::fs::File;
use std::io::{BufRead, ErrorKind, Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::error::{ImportError, Result};
use super::job::Job;
use super::progress::{ImportProgress, ImportStage};
use super::source::Primary;
use super::spool::Spool;
use super::wire::{BUFFER, Connection, SILENCE, is_timeout, one_line};
use redynamo_resp::Reply;

/// How often the applied replication offset is acknowledged to the source.
const ACK_EVERY: Duration = Duration::from_millis(100);

/// A connection on which `PSYNC` has been answered.
pub(crate) struct Link {
    primary: Primary,
    connection: Connection,
    /// The source's replication id.
    pub(crate) history: String,
    /// The replication offset of the snapshot in a full resynchronization; `None` in a partial one.
    pub(crate) snapshot_at: Option<u64>,
}

impl Link {
    /// Connects to the source as a Redis replica, and sends `PSYNC` for the changes after offset `received`, or for a full
    /// snapshot if that is `None`. `history` is the source's replication id, empty on the first connection.
    pub(crate) fn open(
        job: &Job,
        primary: &mut Primary,
        history: &str,
        received: Option<u64>,
    ) -> Result<Link> {
        primary.locate()?;
        let (mut connection, primary) = (primary.connect()?, primary.at(&primary.entrance.address));
        let (id, from) = received.map_or(("?", "-1".to_owned()), |offset| {
            (history, (offset + 1).to_string())
        });
        // Old servers reject `REPLCONF capa`, so an error reply is ignored.
        let greeted = connection.ask(&["REPLCONF", "capa", "eof", "capa", "psync2"]);
        // Valkey 9 sends hashes with expiring fields only to replicas that can read them.
        let greeted = greeted.and_then(|_| connection.ask(&["REPLCONF", "version", "9.0.0"]));
        greeted
            .and_then(|_| connection.send(&[["PSYNC", id, &from]]))
            .map_err(|error| primary.broken(error))?;
        let mut link = Link {
            primary,
            connection,
            history: history.to_owned(),
            snapshot_at: None,
        };
        let answer = link.line(job)?;
        match answer.split(' ').collect::<Vec<_>>()[..] {
            ["+CONTINUE"] if received.is_some() => {}
            ["+CONTINUE", id] if received.is_some() => id.clone_into(&mut link.history),
            // Refuse a full resynchronization under a new replication id: the source may have restarted empty, and copying it
            // would erase the imported data.
            ["+FULLRESYNC", id, _]
                if !history.is_empty() && !link.primary.is_same_history(id, history) =>
            {
                return Err(ImportError::CannotResume(
                    "the source has a new replication id: either the import was paused for longer than the source's \
                     repl-backlog-ttl, or the source has restarted or failed over",
                ));
            }
            ["+FULLRESYNC", id, offset] => {
                let offset = offset.parse().ok().and_then(|at: i64| at.try_into().ok());
                link.snapshot_at = Some(offset.ok_or_else(|| link.unexpected(&answer))?);
                id.clone_into(&mut link.history);
            }
            _ => return Err(link.unexpected(&answer)),
        }
        Ok(link)
    }

    fn unexpected(&self, line: &str) -> ImportError {
        let refusal = line
            .strip_prefix('-')
            .map(|why| self.primary.checked(Ok(Reply::error(why.to_owned()))));
        refusal.and_then(Result::err).unwrap_or_else(|| {
            self.primary
                .refuses(format!("the source replied to PSYNC with {line:?}"))
        })
    }

    /// The next line, after the empty ones that the source sends while it prepares a snapshot.
    fn line(&mut self, job: &Job) -> Result<String> {
        loop {
            job.check_abort()?;
            let mut line = Vec::new();
            let mut input = (&mut self.connection.input).take(BUFFER as u64);
            match input.read_until(b'\n', &mut line) {
                Ok(0) => return Err(self.primary.broken(ErrorKind::UnexpectedEof.into())),
                Ok(1) => {}
                Ok(_) => return Ok(one_line(&line)),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(self.primary.broken(error)),
            }
        }
    }

    /// Downloads the snapshot, which is either length-prefixed or terminated by an EOF marker.
    pub(crate) fn download(
        &mut self,
        job: &Job,
        path: &Path,
        progress: &Mutex<ImportProgress>,
    ) -> Result<()> {
        let header = self.line(job)?;
        let mark = header.strip_prefix("$EOF:").map(str::as_bytes);
        let length = header
            .strip_prefix('$')
            .and_then(|length| length.parse::<u64>().ok());
        if mark.is_none() && length.is_none() {
            return Err(self.unexpected(&header));
        }
        progress
            .lock()
            .begin(ImportStage::Receiving, length.unwrap_or(0));
        let (mut file, mut done, mut tail) = (File::create(path)?, 0, Vec::new());
        let mark_length = mark.map_or(0, <[u8]>::len);
        // Read until the announced length or the EOF marker. Checking the last bytes received is enough to find the marker,
        // because the source sends nothing after it until it gets an acknowledgement.
        while length != Some(done) && mark != Some(&tail) {
            job.check_abort()?;
            let bytes = match self.connection.input.fill_buf() {
                Ok([]) => {
                    let why = "the source closed the connection during the snapshot";
                    return Err(self.primary.unavailable(why));
                }
                Ok(bytes) => bytes,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(self.primary.broken(error)),
            };
            let count = length
                .map_or(u64::MAX, |length| length - done)
                .min(bytes.len() as u64) as usize;
            file.write_all(&bytes[..count])?;
            tail.extend(&bytes[count.saturating_sub(mark_length)..count]);
            tail.drain(..tail.len().saturating_sub(mark_length));
            self.connection.input.consume(count);
            done += count as u64;
            progress.lock().done = done;
        }
        Ok(file.set_len(done - mark_length as u64)?)
    }

    /// Appends the replication stream to the disk buffer `spool` until that is closed, reconnecting as needed. Returns a new link
    /// if the source requires a full resynchronization.
    pub(crate) fn receive(mut self, job: &Job, spool: &Spool) -> Result<Option<Link>> {
        loop {
            match self.receive_until_break(spool) {
                Err(error @ ImportError::SourceUnavailable { .. }) => {
                    job.report(&format!("{error}. Reconnecting."))
                }
                outcome => return outcome.map(|()| None),
            }
            let reconnected = job.retry(|| {
                if spool.is_closed() {
                    return Ok(None);
                }
                let received = Some(spool.received());
                Link::open(job, &mut self.primary, &self.history, received).map(Some)
            })?;
            match reconnected {
                Some(link) if link.snapshot_at.is_none() => self = link,
                other => return Ok(other),
            }
            spool.set_history(&self.history);
            let address = &self.primary.entrance.address;
            job.report(&format!("Reconnected to {address}; no change was missed."));
        }
    }

    fn receive_until_break(&mut self, spool: &Spool) -> Result<()> {
        let broken = |error| self.primary.broken(error);
        self.connection
            .set_timeouts(ACK_EVERY, SILENCE)
            .map_err(broken)?;
        let (mut last_received, mut ack_due, mut writer) =
            (Instant::now(), Instant::now(), spool.writer());
        while !spool.is_closed() {
            if Instant::now() >= ack_due {
                self.connection
                    .send(&[["REPLCONF", "ACK", &spool.applied().to_string()]])
                    .map_err(broken)?;
                ack_due = Instant::now() + ACK_EVERY;
            }
            match self.connection.input.fill_buf() {
                Ok([]) => return Err(broken(ErrorKind::UnexpectedEof.into())),
                Ok(bytes) => {
                    let count = writer.append(bytes)?;
                    self.connection.input.consume(count);
                    last_received = Instant::now();
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if is_timeout(&error) && last_received.elapsed() < SILENCE => {}
                Err(error) => return Err(broken(error)),
            }
        }
        Ok(())
    }
}
