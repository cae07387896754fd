//! The changes that follow an export's snapshot, as commands for a Redis replica. Each batch is one transaction, so the replica
//! shows only states that the cluster has had.
//!
//! ```text
//! MULTI ─▶ the changes so far ─▶ a cut ─▶ the changes up to the cut ─▶ EXEC ─▶ the expiries of hash fields
//!                 ▲                               │ no moment
//!                 └───────────────────────────────┘
//! ```
//!
//! Most commands are thus generated while writes go on. Without cuts, each region's changes are a transaction of their own.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::{Instant, sleep_until};

use super::paced_cuts::PacedCuts;
use super::{Export, ExportError};
use redynamo_cluster::BATCH_STREAMS;
use redynamo_peer::{CommandPart, FeedStep};
use redynamo_resp::parts::items;
use redynamo_resp::{Reply, encode_command};

/// A transaction ends without a moment at this size, because the replica keeps it in memory and blocks while it runs.
const MAX_TRANSACTION_BYTES: usize = 32 << 20;
/// How long a batch tries to end at a moment.
const MAX_WAIT_FOR_MOMENT: Duration = Duration::from_secs(1);
const CUT_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Where the bytes for a replica go.
pub trait ReplicaSink: Send {
    type Error: From<ExportError>;

    fn send(&mut self, bytes: &[u8]) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

pub struct ReplicaStream<'a> {
    export: &'a Export,
    cuts: PacedCuts,
    /// The bytes of the current batch.
    sent: usize,
    /// The value of `sent` when the open transaction began.
    transaction_began_at: Option<usize>,
    has_field_expiries: bool,
}

impl<'a> ReplicaStream<'a> {
    /// Call it once the snapshot has been read to its end.
    pub fn new(export: &'a Export) -> ReplicaStream<'a> {
        ReplicaStream {
            export,
            cuts: PacedCuts::new(),
            sent: 0,
            transaction_began_at: None,
            has_field_expiries: false,
        }
    }

    /// Sends at least the changes that were made before the call, and returns their size.
    pub async fn send_batch<S: ReplicaSink>(&mut self, sink: &mut S) -> Result<usize, S::Error> {
        let feeds = &self.export.cut;
        if feeds.has_same_coordinators() && feeds.executor.view().load().all_support(BATCH_STREAMS)
        {
            self.send_up_to_moment(sink).await?;
        } else {
            let mut pass = self.export.next_read_pass();
            while let Some(bytes) = pass.next().await? {
                self.send(sink, &bytes).await?;
            }
        }
        Ok(std::mem::take(&mut self.sent))
    }

    async fn send_up_to_moment<S: ReplicaSink>(&mut self, sink: &mut S) -> Result<(), S::Error> {
        let (mut earliest, mut deadline) = (Instant::now(), None);
        loop {
            let start = earliest.max(self.cuts.earliest_next());
            if start > Instant::now() {
                sleep_until(start).await;
            }
            self.send_part(sink, CommandPart::Changes).await?;
            let deadline = *deadline.get_or_insert(Instant::now() + MAX_WAIT_FOR_MOMENT);
            if self.sent == 0 || Instant::now() > deadline {
                break;
            }
            if let Some(cut) = self.cuts.take(&self.export.cut, 0, false).await? {
                self.send_part(sink, CommandPart::Cut).await?;
                if cut.is_whole {
                    break;
                }
            }
            earliest = Instant::now() + CUT_RETRY_PAUSE;
        }
        self.end_transaction(sink).await?;
        if self.has_field_expiries {
            self.send_part(sink, CommandPart::FieldExpiries).await?;
        }
        self.has_field_expiries = false;
        Ok(())
    }

    async fn send_part<S: ReplicaSink>(
        &mut self,
        sink: &mut S,
        part: CommandPart,
    ) -> Result<(), S::Error> {
        let feeds = &self.export.cut;
        for node in &feeds.nodes {
            loop {
                let reply = feeds
                    .request_from_node(*node, FeedStep::ReadCommands(part))
                    .await?;
                let [
                    Reply::Bulk(bytes),
                    Reply::Bool(has_ended),
                    Reply::Bool(ends_with_command),
                    Reply::Bool(has_expiries),
                ] = items(&reply)
                else {
                    return Err(ExportError::Lost.into());
                };
                self.has_field_expiries |= has_expiries;
                let begins = !bytes.is_empty() && part != CommandPart::FieldExpiries;
                if begins && self.transaction_began_at.is_none() {
                    self.transaction_began_at = Some(self.sent);
                    self.send(sink, &command(b"MULTI")).await?;
                }
                self.send(sink, bytes).await?;
                let is_full = |began| self.sent - began > MAX_TRANSACTION_BYTES;
                if *ends_with_command && self.transaction_began_at.is_some_and(is_full) {
                    self.end_transaction(sink).await?;
                }
                if *has_ended {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn end_transaction<S: ReplicaSink>(&mut self, sink: &mut S) -> Result<(), S::Error> {
        if self.transaction_began_at.take().is_some() {
            self.send(sink, &command(b"EXEC")).await?;
        }
        Ok(())
    }

    async fn send<S: ReplicaSink>(&mut self, sink: &mut S, bytes: &[u8]) -> Result<(), S::Error> {
        self.sent += bytes.len();
        sink.send(bytes).await
    }
}

fn command(name: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    encode_command(&[name], &mut out);
    out.freeze()
}
