//! Applies changes to several regions atomically: encodes all rows, submits them as one write-ahead log record, and only then
//! updates the in-memory state. See rule 16 (one step).

use super::RowWriter;
use super::storing::{COMMIT_BEFORE_CACHING_MIN_ROWS, STAGED_MIN_ROWS, needs_staging};
use crate::pages::PageChanges;
use crate::region::RegionState;
use redynamo_base::id::{Db, Region};
use redynamo_model::changed_keys::site_dots_of;
use redynamo_model::{Fault, RegionChanges};
use redynamo_storage::{Change, CommitTicket};

/// Caps the factor by which the row threshold for staging a batch (writing it to its own file) grows. The threshold is `STAGED_MIN_ROWS`
/// times the number of locked regions. Staging costs two syncs and a flush, and benefits only the writers of unlocked regions,
/// who then need not wait for the batch.
const MAX_STAGING_FACTOR: usize = 16;

/// A locked region and a draft's changes to it.
pub(crate) type RegionDraft<'s> = (&'s mut RegionState, Region, RegionChanges);

impl RowWriter<'_> {
    /// Empties the regions of `flushed_dbs`, and commits the changes of all regions, atomically. On error, nothing changes.
    pub(crate) fn flush_dbs_and_commit_drafts(
        &self,
        mut drafts: Vec<RegionDraft>,
        flushed_dbs: &[Db],
    ) -> Result<CommitTicket, Fault> {
        // New rows are encoded against the emptied region, so the tombstones take effect in memory before they are submitted.
        let (mut records, mut former) = (Vec::new(), Vec::new());
        let mut hide = |(at, (state, region, _)): (usize, &mut RegionDraft)| {
            if flushed_dbs.contains(&region.db) && !state.clock.is_empty() {
                former.push((at, state.clear.clone()));
                let clear = state.clock.clone();
                self.extend_range_tombstone(state, *region, &clear)?;
                state.reset_derived_state();
                records.push(state.to_store_change(*region));
            }
            Ok(())
        };
        let hidden = drafts.iter_mut().enumerate().try_for_each(&mut hide);
        let committed = hidden.and_then(|()| self.submit_changes_and_drafts(records, &mut drafts));
        for (at, clear) in former {
            let (state, region, _) = &mut drafts[at];
            match committed {
                Ok(ticket) => state.hidden_until = Some(ticket),
                Err(_) => {
                    state.restore_range_tombstone(clear);
                    state.feeds.discard();
                    state.is_miscounted |= self.rebuild_derived_state(state, *region).is_err();
                }
            }
        }
        committed
    }

    /// Submits `changes`, followed by those of the drafts.
    fn submit_changes_and_drafts(
        &self,
        mut changes: Vec<Change>,
        drafts: &mut [RegionDraft],
    ) -> Result<CommitTicket, Fault> {
        let (mut pages, mut count) = (PageChanges::default(), changes.len());
        let (mut regions, mut site_dots) = (Vec::with_capacity(drafts.len()), Vec::new());
        for (state, region, draft) in drafts {
            let (state, region, (changed, counter)) =
                (&mut **state, *region, std::mem::take(draft));
            if counter > state.counter {
                self.identity
                    .check_may_issue_dots(state.own_actor_dot(counter).actor, counter)?;
            }
            site_dots.extend(site_dots_of(&changed).map(|it| (regions.len(), it)));
            let dots = self.new_dots(state, region, counter);
            let (updates, gained) = self.to_updates(state, region, changed, &dots, false)?;
            let mut ready = self.encode_updates(state, region, updates, &gained, &mut pages)?;
            let (rows, row_count) = ready.take_store_changes_and_count();
            changes.extend(rows);
            count += row_count;
            regions.push((state, region, gained, ready, counter));
        }
        changes.extend(pages.to_store_changes());

        let count = count.max(changes.len());
        let min_rows = STAGED_MIN_ROWS * regions.len().min(MAX_STAGING_FACTOR);
        let is_large = needs_staging(&changes, min_rows);
        // A staged (separately written) batch stores the region's whole clock. Avoid one while a long command has reserved keys:
        // that command may store the clock too, and each copy would lack the other's dots.
        let is_unreserved = |state: &RegionState| state.reserved_keys().is_none();
        let ticket = if is_large && regions.iter().all(|(state, ..)| is_unreserved(state)) {
            let records = regions.iter_mut().map(|(state, region, gained, ready, _)| {
                let derived = &ready.notes[ready.derived_at..];
                (&mut **state, *region, &*gained, derived)
            });
            self.commit_staged_batch(records, changes)?
        } else {
            let mut notes = Vec::new();
            for (.., ready, _) in &regions {
                notes.extend_from_slice(&ready.notes);
            }
            self.intake.submit(changes, &notes)?
        };
        if count >= COMMIT_BEFORE_CACHING_MIN_ROWS {
            self.committer.commit_pending();
        }

        self.pages.record_submitted_changes(pages, ticket);
        let mut site_dots = site_dots.into_iter().peekable();
        for (at, (state, region, gained, ready, counter)) in regions.into_iter().enumerate() {
            self.update_memory_state(state, ready, gained, ticket);
            state.counter = counter;
            if let Some((_, dots)) = site_dots.next_if(|it| it.0 == at) {
                // The step has committed, and a store that refuses this leaves only gaps in the clock.
                let _ = self.add_site_dots(state, region, &dots);
            }
        }
        Ok(ticket)
    }
}
