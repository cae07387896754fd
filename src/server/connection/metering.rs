//! Counts a connection's requests for its user, and makes them wait for the user's rate.
//!
//! A request waits between two batches. The connection then holds nothing that others need, and reads no input, which slows the
//! client down.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::{Duration, Instant};

use tokio::time::sleep_until;

use super::Called;
use crate::clients::{Client, Clients};
use crate::observe::user_meters::{UserMeter, UserMeters};
use redynamo_commands::Session;
use redynamo_commands::core::spec::Flags;

/// A connection's link to the meter of its user.
pub(super) struct Metering {
    meter: Arc<UserMeter>,
    /// The commands and time that the meter does not have yet.
    commands: u64,
    time: Duration,
    /// The end of the time that is counted. The commands of a pipeline overlap, and their time counts once.
    counted_until: Instant,
    turn: RateTurn,
}

#[derive(Clone, Copy)]
enum RateTurn {
    Unreserved,
    /// The next request may start at this moment.
    At(tokio::time::Instant),
    Come,
}

impl Metering {
    pub(super) fn new(meter: Arc<UserMeter>) -> Metering {
        Metering {
            meter,
            commands: 0,
            time: Duration::ZERO,
            counted_until: Instant::now(),
            turn: RateTurn::Unreserved,
        }
    }

    #[inline]
    pub(super) fn count(&mut self, began: Instant, ended: Instant) {
        self.commands += 1;
        self.time += ended.saturating_duration_since(began.max(self.counted_until));
        self.counted_until = ended;
    }

    /// Passes the counts on to the meter.
    #[inline]
    pub(super) fn report(&mut self) {
        if self.commands > 0 {
            self.meter.count(
                std::mem::take(&mut self.commands),
                std::mem::take(&mut self.time),
            );
        }
    }

    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.turn, RateTurn::At(_))
    }

    /// Changes the meter after a login.
    #[inline]
    pub(super) fn follow_user(&mut self, session: &Session, meters: &UserMeters) {
        if *self.meter.name() != session.user {
            *self = Metering::new(meters.of(&session.user));
        }
    }

    /// Returns whether a request must first [wait](Self::wait) for its user's rate.
    #[inline]
    pub(super) fn must_wait(&mut self, session: &Session, called: &Called) -> bool {
        self.meter.has_rate() && self.reserve_turn(session, called)
    }

    #[cold]
    fn reserve_turn(&mut self, session: &Session, called: &Called) -> bool {
        // Every connection begins as `default`, whose rate must not hold up the logins of others, or the search for a master.
        let is_login = called.as_ref().is_ok_and(|it| it.flags.has(Flags::NO_AUTH));
        let is_free = is_login || !session.authenticated || session.is_sentinel;
        let due = match self.turn {
            RateTurn::Unreserved if !is_free => self.meter.reserve(),
            _ => None,
        };
        self.turn = due.map_or(RateTurn::Unreserved, RateTurn::At);
        due.is_some()
    }

    pub(super) async fn wait(&mut self, clients: &Clients, client: &Client) {
        let RateTurn::At(due) = self.turn else {
            return;
        };
        let (meter, began) = (&self.meter, Instant::now());
        // The node wakes the connection's task when it stops, or dismisses the client.
        let is_pointless = poll_fn(|_| {
            let must_end = clients.is_stopping() || client.is_dismissed.load(Ordering::SeqCst);
            if must_end || !meter.has_rate() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });
        let turn = tokio::select! {
            biased;
            () = meter.rate_changed() => RateTurn::Unreserved,
            () = is_pointless => RateTurn::Unreserved,
            () = sleep_until(due) => RateTurn::Come,
        };
        meter.count_wait(began.elapsed());
        self.turn = turn;
    }
}

impl Drop for Metering {
    fn drop(&mut self) {
        self.report();
    }
}
