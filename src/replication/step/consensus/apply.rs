//! What follows the outcome of a step: its deltas are applied if it has committed, and its intents are removed.

use bytes::Bytes;

use super::Consensus;
use crate::MANY_ARGUMENTS;
use crate::shared::effects::WriterScope;
use redynamo_base::id::Region;
use redynamo_base::sort::set_of;
use redynamo_commands::core::caching::WriterId;
use redynamo_model::changed_keys::count_rows;
use redynamo_model::intent::Intent;
use redynamo_model::{Delta, Fault, KeySet};
use redynamo_replica::Replica;
use redynamo_replica::intent_payload::EvaluatedPart;

/// What a step changes in one region: as this node has evaluated it, or as an intent has it.
pub(crate) trait CommittedPart: Send + Sync {
    fn region(&self) -> Region;
    fn row_count(&self) -> usize;
    fn first_row(&self) -> Option<&Bytes>;
    fn key_set(&self) -> KeySet;
    fn apply_to(self, replica: &Replica, now: u64) -> Result<(), Fault>;
}

impl CommittedPart for EvaluatedPart {
    fn region(&self) -> Region {
        self.changes.region
    }

    fn row_count(&self) -> usize {
        count_rows(&self.changes.keys)
    }

    fn first_row(&self) -> Option<&Bytes> {
        self.changes.keys.first().map(|key| &key.head)
    }

    fn key_set(&self) -> KeySet {
        self.changes.key_set()
    }

    fn apply_to(self, replica: &Replica, now: u64) -> Result<(), Fault> {
        replica.apply_own_part(self, now)
    }
}

impl CommittedPart for &Delta {
    fn region(&self) -> Region {
        self.region
    }

    fn row_count(&self) -> usize {
        self.rows.len()
    }

    fn first_row(&self) -> Option<&Bytes> {
        self.rows.first().map(|(row, _)| row)
    }

    fn key_set(&self) -> KeySet {
        self.keys()
    }

    fn apply_to(self, replica: &Replica, now: u64) -> Result<(), Fault> {
        replica.apply(self, now, false).map(drop)
    }
}

/// Applies the parts of a committed step at their coordinator.
pub(crate) async fn apply_committed_parts(
    consensus: &Consensus,
    parts: Vec<impl CommittedPart>,
    writer: Option<WriterId>,
) -> Result<(), Fault> {
    let now = consensus.core.env.now_ms();
    let rows: usize = parts.iter().map(|part| part.row_count()).sum();
    let _in_progress = parts
        .first()
        .filter(|_| rows >= MANY_ARGUMENTS)
        .map(|part| consensus.core.begin_large_operation(part.region()));
    for some in parts.chunks(16) {
        let rows = some
            .iter()
            .filter_map(|it| Some((it.region().db, it.first_row()?)));
        consensus.replica.reader().prefetch_rows(rows);
    }
    for part in parts {
        consensus
            .core
            .running_scripts
            .await_no_slow_script_in(part.region())
            .await;
        consensus
            .transfers
            .await_keys_released(part.region(), || part.key_set())
            .await;
        let _writer = writer.map(WriterScope::enter);
        part.apply_to(&consensus.replica, now)?;
    }
    Ok(())
}

/// Drops the patches that can never apply because their base version was superseded, for example by an unfenced write. A
/// patch's dot stays unseen, so anti-entropy fetches the result if any replica has it.
pub fn drop_patches_with_stale_base(replica: &Replica, delta: &mut Delta) {
    let region = delta.region;
    let overtaken = delta.large_values().filter_map(|(row, dot, text)| {
        let base = text.as_patch()?.base?;
        let is_gone = !replica.has_seen_dot(region, dot)
            && replica.has_seen_dot(region, base)
            && !replica
                .reader()
                .read_cell(region, row)
                .ok()?
                .contains_dot(base);
        is_gone.then(|| row.clone())
    });
    let overtaken = set_of(overtaken);
    if overtaken.is_empty() {
        return;
    }
    let mut rows = std::mem::take(&mut delta.rows);
    for (_, change) in rows.iter_mut().filter(|(row, _)| overtaken.contains(row)) {
        change.new.clear();
        // The marker among these dots tells a takeover that the part has committed. See rule 18 (fences).
        change.superseded.retain(|dot| delta.has_issued_dot(*dot));
    }
    delta.rows = rows;
}

/// Removes an intent whose deltas are applied, or whose step is aborted.
pub fn remove_intent(consensus: &Consensus, intent: &Intent, committed: bool) -> Result<(), Fault> {
    // Save the replies of forwarded commands before removing the intent that holds them. A concurrent lookup of a lost reply
    // checks intents first and saved replies second, and could otherwise find it in neither.
    if committed {
        consensus.recent_replies.store_replies_of(intent);
        if !consensus.core.view.load().is_self_ready() {
            consensus.recent_steps.push(intent);
        }
    }
    consensus.replica.intents().remove(&intent.id)?;
    consensus
        .publisher
        .on_intent_stored_or_removed(intent, false);
    consensus.locks.unlock_decided_intent_keys(&intent.id);
    Ok(())
}
