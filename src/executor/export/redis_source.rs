//! A coordinator's side of an export: it turns the first cut of a feed into RDB records, and later changes into Redis commands.

use bytes::BytesMut;

use super::records::{RdbEncoder, decode_row};
use super::{CHUNK_BYTES, ExportError};
use redynamo_base::id::Region;
use redynamo_commands::dump::changes::Changes;
use redynamo_model::{Fault, View};
use redynamo_peer::{CommandPart, FeedPlan};
use redynamo_replica::{BatchFeed, DirtyKeys, DirtyKeysError, RegionDifference};
use redynamo_replication::Replicator;
use redynamo_resp::{Reply, encode_command};

/// The memory limit for an export's unsent changes. It equals Redis' default output buffer limit for a replica.
pub(super) const MAX_UNSENT_CHANGE_BYTES: usize = 256 << 20;
/// The size of commands at which a cut gives up, because writes wait while they are generated.
const MAX_BYTES_AT_CUT: usize = 4 << 20;

pub(super) struct RedisSource {
    plan: FeedPlan,
    /// `None` after the first cut, unless changes are wanted.
    feed: Option<BatchFeed>,
    /// A preliminary pass that computes the snapshot's length and RDB version, which must be sent before its data.
    to_measure: Option<RdbEncoder>,
    to_send: Option<RdbEncoder>,
    /// The changed regions that remain in the current pass.
    pass: Vec<Region>,
    changes: Changes,
    unsent: BytesMut,
}

impl RedisSource {
    pub(super) fn new(plan: FeedPlan, regions: Vec<Region>) -> RedisSource {
        RedisSource {
            feed: Some(BatchFeed::of_former_rows(regions, MAX_UNSENT_CHANGE_BYTES)),
            to_measure: None,
            to_send: None,
            pass: Vec::new(),
            changes: Changes::new(plan.version),
            unsent: BytesMut::new(),
            plan,
        }
    }

    pub(super) fn take_snapshot(&mut self, core: &Replicator) -> Result<(), ExportError> {
        let feed = self.feed.as_mut().ok_or(ExportError::Lost)?;
        let mut passes = [Vec::new(), Vec::new()];
        core.replica().committer().commit_pending();
        for cut in feed.cut(core.replica(), false)? {
            if let (RegionDifference::Unknown(copies), true) = (cut.changes, self.plan.snapshot) {
                let pairs = passes.iter_mut().zip(copies);
                pairs.for_each(|(pass, copy)| pass.push(copy));
            }
        }
        let now = core.env().now_ms();
        [self.to_measure, self.to_send] =
            passes.map(|it| Some(RdbEncoder::new(it, now, self.plan.version)));
        self.feed.take_if(|_| !self.plan.changes);
        Ok(())
    }

    pub(super) fn measure_next_chunk(&mut self) -> Result<Reply, ExportError> {
        let encoder = self.to_measure.as_mut().ok_or(ExportError::Lost)?;
        let (_, has_ended) = encoder.next_chunk()?;
        let measured = self.to_measure.take_if(|_| has_ended);
        Ok(measured.map_or(Reply::Nil, |records| records.summary.to_reply()))
    }

    /// Answers `FeedStep::Read`. After the snapshot, the changes of each region are a transaction.
    pub(super) fn read(&mut self, core: &Replicator) -> Result<Reply, ExportError> {
        if let Some(records) = &mut self.to_send {
            let (bytes, has_ended) = records.next_chunk()?;
            self.to_send.take_if(|_| has_ended);
            return Ok(Reply::array([Reply::Bulk(bytes), Reply::Bool(has_ended)]));
        }
        self.continue_pass(core, true)?;
        Ok(Reply::array(self.next_chunk()))
    }

    /// Answers `FeedStep::ReadCommands`.
    pub(super) fn read_commands(
        &mut self,
        core: &Replicator,
        part: CommandPart,
    ) -> Result<Reply, ExportError> {
        match part {
            CommandPart::Changes => self.continue_pass(core, false)?,
            CommandPart::Cut => {}
            CommandPart::FieldExpiries => self.changes.move_field_expiries_to(&mut self.unsent),
        }
        let [bytes, has_ended] = self.next_chunk();
        let flags = [self.unsent.is_empty(), self.changes.has_field_expiries()];
        let [ends_with_command, has_expiries] = flags.map(Reply::Bool);
        Ok(Reply::array([
            bytes,
            has_ended,
            ends_with_command,
            has_expiries,
        ]))
    }

    /// Generates the commands of all changes while commits are held back. Returns false if some remain for the next pass.
    pub(super) fn cut(&mut self, core: &Replicator) -> Result<bool, ExportError> {
        self.pass = self.changed_regions(core)?;
        self.generate(core, MAX_BYTES_AT_CUT, false)?;
        Ok(std::mem::take(&mut self.pass).is_empty())
    }

    fn changed_regions(&self, core: &Replicator) -> Result<Vec<Region>, ExportError> {
        let feed = self.feed.as_ref().ok_or(ExportError::Lost)?;
        Ok(feed.changed_regions(core.replica()))
    }

    fn continue_pass(
        &mut self,
        core: &Replicator,
        has_transactions: bool,
    ) -> Result<(), ExportError> {
        if !self.unsent.is_empty() {
            return Ok(());
        }
        if self.pass.is_empty() {
            self.pass = self.changed_regions(core)?;
        }
        self.generate(core, CHUNK_BYTES, has_transactions)
    }

    /// Generates the commands of whole regions, until they take `enough` bytes.
    fn generate(
        &mut self,
        core: &Replicator,
        enough: usize,
        has_transactions: bool,
    ) -> Result<(), ExportError> {
        let feed = self.feed.as_mut().ok_or(ExportError::Lost)?;
        while self.unsent.len() < enough
            && let Some(&region) = self.pass.last()
        {
            let add = |view: &mut View, keys: DirtyKeys| {
                let mut keys = keys.iter();
                keys.try_for_each(|(head, key)| self.changes.add(view, &decode_row(head)?.key, key))
            };
            match feed.take_changed_keys(core.replica(), (region, core.env().now_ms()), add) {
                // A script has locked the region, which stays in the pass.
                Err(DirtyKeysError::Fault(Fault::Busy(_))) => break,
                taken => taken?,
            }
            self.pass.pop();
            let commands = self.changes.take_commands();
            if commands.is_empty() {
                continue;
            }
            let out = &mut self.unsent;
            encode_command(&[b"SELECT", region.db.0.to_string().as_bytes()], out);
            if has_transactions {
                encode_command(&[b"MULTI"], out);
                out.extend_from_slice(&commands);
                encode_command(&[b"EXEC"], out);
                self.changes.move_field_expiries_to(out);
            } else {
                out.extend_from_slice(&commands);
            }
        }
        Ok(())
    }

    /// Returns the next bytes, and whether they end the pass.
    fn next_chunk(&mut self) -> [Reply; 2] {
        let bytes = if self.unsent.len() > CHUNK_BYTES {
            self.unsent.split_to(CHUNK_BYTES)
        } else {
            std::mem::take(&mut self.unsent)
        };
        let has_ended = self.pass.is_empty() && self.unsent.is_empty();
        [Reply::Bulk(bytes.freeze()), Reply::Bool(has_ended)]
    }
}
