//! Measures a connection's commands for the statistics, the slow log, hot keys and traces.

use std::time::{Duration, Instant};

use super::{Connection, Running};
use crate::dispatch::Server;
use crate::observe::spans::Followed;
use crate::observe::system::wall;
use redynamo_commands::core::handling::Mark;
use redynamo_commands::{Call, Prefixed, Spec};
use redynamo_replication::shared::trace::{Trace, sorted_formatted_events};
use redynamo_resp::{Arguments, Reply};

impl Running {
    /// A command that is neither traced nor considered for the slow log.
    pub(super) fn unwatched(spec: Option<&'static Spec>, began: Instant) -> Running {
        Running {
            spec,
            began,
            held: None,
            trace: None,
            metered: None,
            wrapped: None,
            inner: Vec::new(),
        }
    }

    #[inline]
    pub(super) fn begin(
        server: &Server,
        spec: Option<&'static Spec>,
        args: &Arguments,
        began: Instant,
    ) -> Running {
        server.hot.see(spec, args);
        let call = spec.map(|spec| Call { spec, args });
        let wrapped = call.and_then(|call| Some(Prefixed::of(&call)?.inner));
        let mut running = Running {
            held: server.slow.hold(spec, args),
            metered: server.key_costs.begin(wrapped.or(call)),
            wrapped: wrapped.map(|it| it.spec),
            ..Running::unwatched(spec, began)
        };
        running.begin_trace(server);
        running
    }

    /// Begins a trace if the collector, the command or the slow log wants one.
    #[inline]
    pub(super) fn begin_trace(&mut self, server: &Server) {
        let exported = server.spans.draw();
        if exported
            || self.spec.is_some_and(|spec| spec.has(Mark::Traces))
            || self.held.is_some() && server.slow.follows()
        {
            let trace = Trace::begin_with_queue_time(self.began.elapsed());
            self.trace = Some((trace, exported));
        }
    }
}

impl Connection {
    /// Records a command that has ended at `now`, and returns its duration.
    #[inline]
    pub(super) fn record(
        &mut self,
        running: &mut Running,
        reply: &Reply,
        now: Instant,
    ) -> Duration {
        let (server, took) = (&self.server, now.saturating_duration_since(running.began));
        let only_waits = running.spec.is_some_and(|it| it.has(Mark::WaitsForWrites));
        self.metering
            .count(if only_waits { now } else { running.began }, now);
        if let Some(spec) = running.spec {
            if running.wrapped.is_some() {
                server.stats.ran(spec, took, reply.is_error());
            }
            let spec = running.wrapped.unwrap_or(spec);
            server.stats.ran(spec, took, reply.is_error());
            server.spikes.ran(spec, took);
            if spec.is_work_on_keys() {
                server.current.load().executor.record_latency(took, reply);
            }
            server.stats.looked_up(spec, reply);
        }
        if let Reply::Array(replies) = reply {
            for (spec, reply) in running.inner.iter().zip(replies) {
                server.stats.ran_in_step(spec, reply);
            }
        }
        let steps = || {
            running.trace.as_ref().map_or(Vec::new(), |(trace, _)| {
                sorted_formatted_events(&server.node().executor, trace)
            })
        };
        if let Some(held) = running.held.take() {
            server.slow.note(held, took, &self.session, steps);
        }
        if let (Some((_, true)), Some(spec)) = (&running.trace, running.spec) {
            server.spans.take(Followed {
                name: spec.full_name(),
                ended: wall(),
                took,
                failed: reply.is_error(),
                steps: steps(),
            });
        }
        if let Reply::Error(text) = reply {
            server.stats.error(text);
        }
        took
    }
}
