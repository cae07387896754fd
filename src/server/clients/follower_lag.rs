//! How far a follower is behind, for `INFO replication` and `ROLE`.

use std::collections::VecDeque;

use tokio::time::Instant;

use redynamo_commands::Session;
use redynamo_commands::core::facts::FollowerFacts;

/// The maximum number of unacknowledged batches of changes that are tracked per follower.
const MAX_ROUNDS: usize = 4096;

/// What a follower was sent, and what it has acknowledged. Offsets count the bytes after the snapshot.
#[derive(Debug)]
pub(crate) struct FollowerProgress {
    /// The replica state as `INFO replication` shows it.
    pub(crate) state: &'static str,
    pub(crate) replication_id: String,
    finished_rounds: u64,
    sent: u64,
    acknowledged: Option<u64>,
    /// The end offset and start time of each unacknowledged batch of changes.
    rounds: VecDeque<(u64, Instant)>,
    /// The Redis replica has acknowledged all writes made before this time. Its lag is measured from here.
    complete_until: Instant,
}

impl FollowerProgress {
    pub(crate) fn new() -> FollowerProgress {
        FollowerProgress {
            state: "wait_bgsave",
            replication_id: String::new(),
            finished_rounds: 0,
            sent: 0,
            acknowledged: None,
            rounds: VecDeque::new(),
            complete_until: Instant::now(),
        }
    }

    pub(crate) fn note_round(&mut self, began: Instant, bytes: u64) {
        self.sent += bytes;
        self.finished_rounds += 1;
        if self.rounds.len() == MAX_ROUNDS {
            self.rounds.pop_back();
        }
        self.rounds.push_back((self.sent, began));
        self.advance();
    }

    pub(crate) fn note_acknowledged(&mut self, offset: u64) {
        self.state = "online";
        self.acknowledged = Some(offset);
        self.advance();
    }

    fn advance(&mut self) {
        while let Some(&(offset, began)) = self.rounds.front()
            && Some(offset) <= self.acknowledged
        {
            self.complete_until = began;
            self.rounds.pop_front();
        }
    }

    /// Returns the follower's state for `INFO replication` and `ROLE`.
    pub(crate) fn facts(&self, session: &Session) -> FollowerFacts {
        let host = session.addr.rsplit_once(':').map_or("", |(host, _)| host);
        FollowerFacts {
            ip: host.trim_matches(['[', ']']).to_owned(),
            port: session.follower.port,
            state: self.state,
            replication_id: self.replication_id.clone(),
            rounds: self.finished_rounds,
            sent: self.sent,
            acknowledged: self.acknowledged.unwrap_or(0),
            lag: self.complete_until.elapsed(),
        }
    }
}
