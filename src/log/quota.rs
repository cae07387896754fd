//! A rate limit per logging call site, so that a repeated error cannot fill the disk. The number of dropped lines is logged
//! periodically.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::OptionalWriter;

use redynamo_base::metrics;

/// The maximum number of lines per call site in each `WITHIN` window.
const MOST: u32 = 50;
const WITHIN: Duration = Duration::from_secs(10);

/// The log rate limiter. It wraps the output writer instead of being a `tracing-subscriber` filter, because an event rejected by
/// such a filter would cause the next event to be dropped too.
#[derive(Debug)]
pub(crate) struct Quota<W> {
    output: W,
    places: Mutex<HashMap<Identifier, Said>>,
}

/// The number of lines that a call site has logged in the current rate-limiting period.
#[derive(Debug)]
struct Said {
    since: Instant,
    lines: u32,
}

impl Said {
    fn nothing(now: Instant) -> Said {
        Said {
            since: now,
            lines: 0,
        }
    }

    /// Counts a line, and returns whether it is within the rate limit.
    fn more(&mut self, now: Instant) -> bool {
        if now.saturating_duration_since(self.since) >= WITHIN {
            *self = Said::nothing(now);
        }
        self.lines = self.lines.saturating_add(1);
        self.lines <= MOST
    }
}

impl<W> Quota<W> {
    pub(crate) fn new(output: W) -> Quota<W> {
        Quota {
            output,
            places: Mutex::default(),
        }
    }

    fn allows(&self, place: &Metadata<'_>) -> bool {
        let now = Instant::now();
        // Levels more verbose than notice are not rate-limited.
        *place.level() > Level::INFO
            || self
                .places
                .lock()
                .entry(place.callsite())
                .or_insert_with(|| Said::nothing(now))
                .more(now)
    }
}

impl<'w, W: MakeWriter<'w>> MakeWriter<'w> for Quota<W> {
    type Writer = OptionalWriter<W::Writer>;

    fn make_writer(&'w self) -> Self::Writer {
        OptionalWriter::some(self.output.make_writer())
    }

    fn make_writer_for(&'w self, place: &Metadata<'_>) -> Self::Writer {
        if self.allows(place) {
            return OptionalWriter::some(self.output.make_writer_for(place));
        }
        metrics::LOG_LINES_LEFT_OUT.increment();
        OptionalWriter::none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_over_the_rate_limit_are_dropped_until_the_next_window() {
        let start = Instant::now();
        let mut said = Said::nothing(start);
        assert_eq!(
            (0..1000).filter(|_| said.more(start)).count(),
            MOST as usize
        );
        assert!(!said.more(start + WITHIN - Duration::from_millis(1)));
        assert!(said.more(start + WITHIN));
    }
}
