//! The apply path for a draft of several regions: all of them are made ready, then submitted as one record of the
//! write-ahead log, and only then does memory change. See rule 16 (one step).

use super::ApplyPath;
use super::storing::{COMMITTED_ROWS, STAGED};
use crate::base::id::Region;
use crate::model::Fault;
use crate::model::draft::RegionChanges;
use crate::replica::clock_notes::note;
use crate::replica::pages::PageChanges;
use crate::replica::region::RegionState;
use crate::storage::{Change, Ticket};

/// Staging spares other writers a wait, and costs two syncs and a flush. The more regions a step holds, the fewer writers
/// it can spare, so it needs up to this many times the rows.
const MOST_STAGING_FACTOR: usize = 16;

/// What a draft changed in a region that the caller holds.
pub(in crate::replica) type RegionDraft<'s> = (&'s mut RegionState, Region, RegionChanges);

impl ApplyPath<'_> {
    /// Commits all of these, or with an error none.
    pub(in crate::replica) fn commit_together(
        &self,
        drafts: Vec<RegionDraft>,
    ) -> Result<Ticket, Fault> {
        let mut pages = PageChanges::default();
        let mut changes = Vec::new();
        let mut regions = Vec::with_capacity(drafts.len());
        for (state, region, (changed, counter)) in drafts {
            if counter > state.counter {
                self.identity.cover(state.dot(counter).actor, counter)?;
            }
            let (_, updates, gained) =
                self.updates_of_draft(state, region, changed, counter, None)?;
            let mut ready = self.make_ready(state, region, updates, &gained, &mut pages)?;
            changes.extend(ready.changes().0);
            regions.push((state, region, gained, ready, counter));
        }
        changes.extend(pages.changes());

        let count = changes.len();
        let is_large = count >= STAGED.0 * regions.len().min(MOST_STAGING_FACTOR)
            || changes.iter().map(Change::weight).sum::<usize>() >= STAGED.1;
        // A reservation may stage its region's record too, and each would lack the other's dots.
        let ticket = if is_large && regions.iter().all(|(state, ..)| state.reserved().is_none()) {
            let records = regions.iter_mut();
            self.commit_large(
                records.map(|(state, region, gained, ..)| (&mut **state, *region, &*gained)),
                changes,
            )?
        } else {
            let mut notes = Vec::new();
            for (_, region, gained, ..) in &regions {
                notes.extend_from_slice(&note(*region, gained));
            }
            self.intake.submit(changes, &notes)?
        };
        if count >= COMMITTED_ROWS {
            self.committer.commit_pending();
        }

        self.pages.submitted(pages, ticket);
        for (state, _, gained, ready, counter) in regions {
            self.take_submitted(state, ready, gained, ticket);
            state.counter = counter;
        }
        Ok(ticket)
    }
}
