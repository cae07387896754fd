//! The lines of `redis.log`, and the events for the history. They wait until the script has taken effect, since a run may be discarded and repeated.

use tracing::{Level, enabled};

use redynamo_base::history::ClientEvent;

/// Further lines are dropped, since the script may never end.
const MAX_BYTES: usize = 1 << 20;
/// The memory of a line, apart from its text.
const LINE_BYTES: usize = 64;
/// Enough for a flush of each database.
const MAX_EVENTS: usize = 256;

/// Lines that are not written yet, each with its level in Redis' numbering.
#[derive(Debug, Default)]
pub struct ScriptLog {
    lines: Vec<(i64, String)>,
    bytes: usize,
    dropped: usize,
    events: Vec<ClientEvent>,
}

impl ScriptLog {
    pub(super) fn push(&mut self, level: i64, text: String) {
        let is_shown = match level {
            0 => enabled!(Level::TRACE),
            1 => enabled!(Level::DEBUG),
            2 => enabled!(Level::INFO),
            _ => enabled!(Level::WARN),
        };
        if is_shown && self.bytes >= MAX_BYTES {
            self.dropped += 1;
        } else if is_shown {
            self.bytes += LINE_BYTES + text.len();
            self.lines.push((level, text));
        }
    }

    /// Adds the lines of a later script.
    pub fn append(&mut self, later: ScriptLog) {
        self.dropped += later.dropped;
        for (level, text) in later.lines {
            self.push(level, text);
        }
    }

    pub fn add_event(&mut self, event: ClientEvent) {
        if self.events.len() < MAX_EVENTS && !self.events.contains(&event) {
            self.events.push(event);
        }
    }

    /// Writes the lines and records the events of a script that has taken effect.
    pub fn commit(self) {
        self.events.iter().for_each(ClientEvent::record);
        self.write();
    }

    /// Writes only the lines.
    pub fn write(self) {
        for (level, text) in self.lines {
            match level {
                0 => tracing::trace!("{text}"),
                1 => tracing::debug!("{text}"),
                2 => tracing::info!("{text}"),
                _ => tracing::warn!("{text}"),
            }
        }
        if self.dropped > 0 {
            tracing::warn!("A script has logged {} further lines", self.dropped);
        }
    }
}
