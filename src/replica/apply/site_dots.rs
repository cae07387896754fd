//! Completes a region's clock with the dots of another site that no version has. See rule 35 (links).

use super::RowWriter;
use crate::checkpoint::region_notes::dead_dots_log_entry;
use crate::region::RegionState;
use redynamo_base::id::Region;
use redynamo_causality::Clock;
use redynamo_model::Fault;

impl RowWriter<'_> {
    /// Adds the dead ones among another site's dots to the clock, after its versions. A crash between the two only leaves gaps in
    /// the clock, which the next batch fills.
    pub(super) fn add_site_dots(
        &self,
        state: &mut RegionState,
        region: Region,
        dots: &Clock,
    ) -> Result<(), Fault> {
        let dead = dots.without(&state.clock);
        if !dead.is_empty() {
            state.last = self
                .intake
                .submit([], &dead_dots_log_entry(region, &dead))?;
            state.syncs_in_flight.record_superseded(&dead);
            state.clock.join(&dead);
            state.noted = true;
            state.record_remote_change();
        }
        state.applied.join(dots);
        Ok(())
    }
}
