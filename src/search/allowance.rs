//! Bounds the time and memory of one query on one node.

use super::SearchResult;
use super::refusals::over_limit;
use redynamo_base::memory::{Growth, HEADROOM};

const MAX_KEPT_BYTES: usize = 512 << 20;
/// The units of work between two looks at the clock. A unit takes up to a few microseconds.
const WORK_PER_CHECK: usize = 1_024;

pub struct Allowance<'a> {
    must_end: &'a dyn Fn() -> bool,
    unchecked_work: usize,
    kept_bytes: usize,
    growth: Growth,
}

impl<'a> Allowance<'a> {
    pub fn new(must_end: &'a dyn Fn() -> bool) -> Self {
        Allowance {
            must_end,
            unchecked_work: 0,
            kept_bytes: 0,
            growth: HEADROOM.growth(),
        }
    }

    /// For work that its input bounds.
    pub(super) fn without_deadline() -> Self {
        Allowance::new(&|| false)
    }

    pub(super) fn spend(&mut self, work: usize) -> SearchResult<()> {
        self.unchecked_work += work;
        if self.unchecked_work >= WORK_PER_CHECK {
            self.unchecked_work = 0;
            if (self.must_end)() {
                return Err("SEARCH_TIMEOUT Timeout limit was reached".into());
            }
        }
        Ok(())
    }

    pub(super) fn keep(&mut self, bytes: usize) -> SearchResult<()> {
        self.kept_bytes = self.kept_bytes.saturating_add(bytes);
        if self.kept_bytes > MAX_KEPT_BYTES {
            return Err(over_limit(
                "The size of the results in bytes",
                MAX_KEPT_BYTES,
            ));
        }
        self.growth.keep(bytes)?;
        self.spend(1 + bytes / 1_024)
    }
}
