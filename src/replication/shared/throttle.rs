//! Throttles background work (Dynamo paper, §6.5). Its rate in bytes per second, the **slice**, shrinks as the p99 latency of
//! client commands nears a limit, and grows otherwise. [`RateController`] computes the rate; [`Throttle`] enforces it and collects
//! the latencies.
//!
//! The limit is twice the baseline ("calm"): the percentile while no background work runs. It is
//! measured in idle times, and in brief pauses of long-running work ("listening"). The baseline
//! follows the median of the latest measurements. It falls at once but rises slowly, because
//! measurements include compactions and other nodes' background work, and two nodes that took each
//! other's load for normal would drive each other's limits up.
//!
//! The background rate has a minimum, so the work always finishes. Unless clients are badly slowed, it also gets a quarter of the
//! processors regardless of the latency limit: on an idle machine, commands are so fast that any load doubles their latency.
//!
//! The rate changes in proportion to the distance from the latency limit, which converges where AIMD would oscillate. The
//! baseline is a recent median, because pooled samples would treat an earlier bulk load as normal. Both ends of a sync throttle
//! it, since either may be serving clients.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::MutexGuard;
use tokio::time::{Instant, sleep, timeout};

use redynamo_base::lanes::Lanes;
use redynamo_base::latency::{BucketCounts, DecayingWindow, Latencies};
use redynamo_replica::ROW_COST_BYTES;

/// How often the background rate is recomputed.
pub const INTERVAL: Duration = Duration::from_millis(200);

/// The cost, in bytes, of a row that is only read and hashed for comparison.
const ROW_READ_COST_BYTES: usize = 16;
/// The initial and maximum background rates, in bytes per second.
const INITIAL_BYTES_PER_S: u64 = 4 << 20;
const MAX_BYTES_PER_S: u64 = 1 << 30;
/// The minimum rate of catch-up in bytes a second, regardless of latency, since commands wait for
/// it.
const MIN_CATCH_UP_BYTES_PER_S: u64 = 16 << 20;
/// A coordinator's catch-up may exceed the background rate limit, and other repairs then pause to make up for the excess. This is
/// the longest such pause, at the current rate.
const MAX_REPAIR_PAUSE: Duration = Duration::from_secs(1);
/// The largest burst, as time at the current rate.
const MAX_BURST_TIME: Duration = Duration::from_millis(20);
/// The target number of anti-entropy batches per second. A batch's size is the allowed byte rate divided by this number, clamped
/// to the page limits. Large batches block commands while they are merged; small ones waste time on messages.
const PAGES_PER_S: u64 = 64;
const MIN_PAGE_BYTES: u64 = 16 << 10;
const MAX_PAGE_BYTES: u64 = 128 << 10;

/// How many latency samples are considered: enough for a meaningful percentile.
const WINDOW_SAMPLES: f32 = 300.0;
/// The minimum number of samples for a latency estimate.
const MIN_SAMPLES: f32 = 10.0;
/// The decay factor of latency samples: they keep at most this fraction of their weight per throttle interval.
const SAMPLE_DECAY: f32 = 0.9;
const PERCENTILE: f32 = 0.99;

/// A measurement of the baseline latency ends after `BASELINE_SAMPLES` samples or `BASELINE_MAX_INTERVALS` intervals.
const BASELINE_SAMPLES: f32 = 150.0;
const BASELINE_MAX_INTERVALS: u32 = 25;
/// The baseline (client latency without background work) is the median of this many measurements.
const BASELINE_MEASUREMENTS: usize = 11;

/// The limit on client latency, as a multiple of the latency without background work.
const LATENCY_LIMIT_FACTOR: u32 = 2;
/// The lowest latency limit that the throttle chooses automatically. Clients do not notice shorter delays.
const MIN_LATENCY_LIMIT: Duration = Duration::from_millis(1);
/// The throttle aims to keep client latency below its limit by this fraction of the limit.
const LATENCY_MARGIN: f64 = 0.3;
/// The smallest and largest factor by which the rate changes per interval.
const MIN_RATE_FACTOR: f64 = 0.5;
const MAX_RATE_FACTOR: f64 = 1.25;
/// The fraction of the processors guaranteed to background work. The guarantee does not apply if a latency limit is configured,
/// or while client latency exceeds the overload thresholds.
const GUARANTEED_CPU_SHARE: f64 = 0.25;
/// Background work loses its guaranteed CPU share when the clients' p99 latency exceeds two thresholds: this duration, and this
/// multiple of their p99 latency without background work.
const OVERLOAD_LATENCY: Duration = Duration::from_millis(3);
const OVERLOAD_BASELINE_FACTOR: u32 = 2;
/// The averaging window for the throughput of background work, in seconds of running time. Whenever the accumulated time exceeds
/// it, the accumulated time and bytes are halved.
const THROUGHPUT_WINDOW_S: f64 = 1.0;

/// The largest factor by which one measurement may raise the baseline latency. The first applies when there is no background
/// work, the second when the work is only paused for the measurement.
const MAX_BASELINE_RISE_IDLE: f64 = 1.05;
const MAX_BASELINE_RISE_PAUSED: f64 = 1.02;

/// The number of intervals without background work before latencies count toward the baseline.
const COOLDOWN_INTERVALS: u32 = 1;
/// Background work pauses regularly, so that client latency can be measured without it. It runs for `EARLY_WORK_INTERVALS` throttle intervals
/// before each of the first `EARLY_PAUSES`, and for `STEADY_WORK_INTERVALS` before later ones.
const EARLY_WORK_INTERVALS: u32 = 5;
const STEADY_WORK_INTERVALS: u32 = 25;
const BASELINE_PAUSE_INTERVALS: u32 = COOLDOWN_INTERVALS + 2;
/// After this many pauses to measure the baseline latency, background work is paused less often.
const EARLY_PAUSES: u32 = 6;
/// After this many throttle intervals without background work, its rate limit is lowered to at most the initial rate, [`INITIAL_BYTES_PER_S`].
const IDLE_RESET_INTERVALS: u32 = 25;

/// The priority class of background work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkPriority {
    /// Work that no command waits for: repairs, hint delivery and cleanup.
    Repair,
    /// A coordinator pulls writes that it may have missed. Commands wait or are slower until it finishes.
    CatchUp,
}

impl WorkPriority {
    /// Converts the `catch_up` flag of a peer's request to a priority class.
    pub fn from_catch_up_flag(catch_up: bool) -> WorkPriority {
        if catch_up {
            WorkPriority::CatchUp
        } else {
            WorkPriority::Repair
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ThrottleSettings {
    pub throttle: bool,
    /// The clients' p99 latency above which background work is slowed down. If `None`, it is derived from their latency without
    /// background work.
    pub limit: Option<Duration>,
    /// The minimum background rate, in bytes per second.
    pub floor: u64,
    /// The byte budget for the rows in one message of background work.
    pub page: u64,
    pub processors: usize,
}

impl Default for ThrottleSettings {
    fn default() -> Self {
        ThrottleSettings {
            throttle: true,
            limit: None,
            floor: 1 << 20,
            page: MAX_PAGE_BYTES,
            processors: 1,
        }
    }
}

/// The reason for the current background rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThrottleReason {
    /// No background work is waiting.
    Idle,
    /// Client latency allows a higher rate.
    Growing,
    /// Client latency is near or above its limit.
    Latency,
    /// The background rate cannot be lowered further: it is at its configured minimum, or at the CPU share guaranteed to
    /// background work.
    Floor,
    /// Background work is paused, to measure the clients' latency without it.
    Listening,
    /// The throttle is turned off.
    Unlimited,
}

impl ThrottleReason {
    pub const ALL: [ThrottleReason; 6] = [
        ThrottleReason::Idle,
        ThrottleReason::Growing,
        ThrottleReason::Latency,
        ThrottleReason::Floor,
        ThrottleReason::Listening,
        ThrottleReason::Unlimited,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            ThrottleReason::Idle => "idle",
            ThrottleReason::Growing => "growing",
            ThrottleReason::Latency => "latency",
            ThrottleReason::Floor => "floor",
            ThrottleReason::Listening => "listening",
            ThrottleReason::Unlimited => "unlimited",
        }
    }
}

/// The current rate limit for background work, and the measurements behind it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackgroundRate {
    pub bytes_per_s: u64,
    pub reason: ThrottleReason,
    /// The recent p99 latency of client commands; `None` with too few samples.
    pub foreground: Option<Duration>,
    /// The p99 latency without background work (the baseline); `None` if not yet measured.
    pub calm: Option<Duration>,
    /// The p99 latency limit; `None` if not yet known.
    pub limit: Option<Duration>,
}

/// Computes the background rate from each interval's measurements. Reads no clock.
#[derive(Debug)]
pub(crate) struct RateController {
    rules: ThrottleSettings,
    slice: f64,
    reason: ThrottleReason,
    /// Recent latencies of client commands.
    lately: DecayingWindow,
    /// The baseline p99 latency.
    calm: BaselineLatency,
    /// The number of consecutive intervals without background work.
    quiet: u32,
    /// `worked` counts the throttle intervals since background work last paused to measure the baseline latency. `listen` counts
    /// the intervals left in the current pause.
    worked: u32,
    listen: u32,
    /// How many times background work has paused to measure the baseline client latency. Reset after a long period without
    /// background work.
    listened: u32,
    pace: WorkThroughput,
}

/// The observed throughput of background work on one processor.
#[derive(Debug, Default)]
struct WorkThroughput {
    bytes: f64,
    seconds: f64,
}

impl WorkThroughput {
    fn record(&mut self, bytes: u64, took: Duration) {
        (self.bytes, self.seconds) = (self.bytes + bytes as f64, self.seconds + took.as_secs_f64());
        if self.seconds > THROUGHPUT_WINDOW_S {
            (self.bytes, self.seconds) = (self.bytes / 2.0, self.seconds / 2.0);
        }
    }

    /// Returns the bytes that background work processes per second of running time; 0 if no time was measured, as in a
    /// simulation.
    fn bytes_per_s(&self) -> f64 {
        if self.seconds > 0.0 {
            self.bytes / self.seconds
        } else {
            0.0
        }
    }
}

/// Estimates the clients' p99 latency without background work (the baseline).
#[derive(Debug, Default)]
struct BaselineLatency {
    /// The client latencies collected for the current measurement of the baseline.
    times: DecayingWindow,
    intervals: u32,
    latest: VecDeque<Duration>,
    believed: Option<Duration>,
}

impl BaselineLatency {
    /// Updates the baseline (the clients' latency without background work) with `client_latencies` from an interval without
    /// such work. The new baseline is at most `max_rise_factor` times the old one.
    fn update(&mut self, client_latencies: &BucketCounts, max_rise_factor: f64) {
        self.times.add(client_latencies);
        self.intervals += 1;
        let enough =
            self.times.weight() >= BASELINE_SAMPLES || self.intervals >= BASELINE_MAX_INTERVALS;
        if !enough || self.times.weight() < MIN_SAMPLES {
            return;
        }
        self.latest
            .extend(std::mem::take(&mut self.times).quantile(PERCENTILE));
        self.intervals = 0;
        if self.latest.len() > BASELINE_MEASUREMENTS {
            self.latest.pop_front();
        }
        let mut sorted: Vec<Duration> = self.latest.iter().copied().collect();
        sorted.sort_unstable();
        let now = sorted.get((sorted.len() - 1) / 2).copied();
        let most = self.believed.map(|before| before.mul_f64(max_rise_factor));
        self.believed = now.map(|now| most.map_or(now, |most| now.min(most)));
    }
}

impl RateController {
    pub(crate) fn new(settings: ThrottleSettings) -> RateController {
        RateController {
            rules: settings,
            slice: INITIAL_BYTES_PER_S as f64,
            reason: ThrottleReason::Idle,
            lately: DecayingWindow::default(),
            calm: BaselineLatency::default(),
            quiet: 0,
            worked: 0,
            listen: 0,
            listened: 0,
            pace: WorkThroughput::default(),
        }
    }

    pub(crate) fn set_settings(&mut self, settings: ThrottleSettings) {
        self.rules = settings;
    }

    /// Adjusts the rate of background work after an interval. `bytes_used` holds the bytes of background
    /// work, and `has_pending_work` whether such work asked to run.
    pub(crate) fn update_rate_after_interval(
        &mut self,
        client_latencies: &BucketCounts,
        bytes_used: u64,
        has_pending_work: bool,
    ) {
        let fresh = self.add_latency_samples(client_latencies);
        let calm = bytes_used == 0 && (!has_pending_work || self.listen > 0);
        self.quiet = if calm {
            self.quiet.saturating_add(1)
        } else {
            0
        };
        if self.quiet > COOLDOWN_INTERVALS {
            let rise = if self.listen > 0 {
                MAX_BASELINE_RISE_PAUSED
            } else {
                MAX_BASELINE_RISE_IDLE
            };
            self.calm.update(client_latencies, rise);
        }
        self.reason = self.update_background_rate(bytes_used, has_pending_work, fresh);
    }

    /// Adds `client_latencies` to the histogram of recent latencies, reducing the weight of older samples. Returns
    /// the new samples' fraction of the total weight, but at least `1 - SAMPLE_DECAY`.
    fn add_latency_samples(&mut self, client_latencies: &BucketCounts) -> f64 {
        let new = client_latencies.total() as f32;
        let old = self.lately.weight();
        let keep = if old > 0.0 {
            ((WINDOW_SAMPLES - new) / old).clamp(0.0, SAMPLE_DECAY)
        } else {
            SAMPLE_DECAY
        };
        self.lately.fade(keep);
        self.lately.add(client_latencies);
        f64::from((new / self.lately.weight().max(1.0)).clamp(1.0 - SAMPLE_DECAY, 1.0))
    }

    fn update_background_rate(
        &mut self,
        bytes_used: u64,
        has_pending_work: bool,
        new_sample_weight: f64,
    ) -> ThrottleReason {
        if !self.rules.throttle {
            self.listen = 0;
            return ThrottleReason::Unlimited;
        }
        if !has_pending_work && self.listen == 0 {
            if self.quiet >= IDLE_RESET_INTERVALS {
                self.slice = self.slice.min(INITIAL_BYTES_PER_S as f64);
                (self.worked, self.listened) = (0, 0);
            }
            return ThrottleReason::Idle;
        }
        if self.decide_if_paused_for_baseline() {
            return ThrottleReason::Listening;
        }
        self.worked += 1;
        self.adjust_rate_to_latency(bytes_used, new_sample_weight)
    }

    /// Decides whether work pauses in the next interval to measure the baseline.
    fn decide_if_paused_for_baseline(&mut self) -> bool {
        let known = self.lately.weight() >= MIN_SAMPLES;
        if self.listen > 0 {
            self.listen -= 1;
        } else if known
            && self.rules.limit.is_none()
            && (self.worked >= self.intervals_per_baseline_probe() || self.needs_first_baseline())
        {
            self.listen = BASELINE_PAUSE_INTERVALS;
            self.listened += 1;
        }
        if self.listen > 0 {
            self.worked = 0;
        }
        self.listen > 0
    }

    /// Returns how many intervals background work runs before it pauses to measure the baseline latency.
    fn intervals_per_baseline_probe(&self) -> u32 {
        if self.listened < EARLY_PAUSES {
            EARLY_WORK_INTERVALS
        } else {
            STEADY_WORK_INTERVALS
        }
    }

    /// Returns whether background work is about to start although the baseline (client latency without background work) is
    /// neither known nor being measured.
    fn needs_first_baseline(&self) -> bool {
        self.calm.believed.is_none() && self.worked == 0 && self.reason != ThrottleReason::Listening
    }

    fn adjust_rate_to_latency(
        &mut self,
        bytes_used: u64,
        new_sample_weight: f64,
    ) -> ThrottleReason {
        let change = match (self.client_latency(), self.latency_limit()) {
            (Some(now), Some(limit)) => {
                let slack = 1.0 - now.as_secs_f64() / limit.as_secs_f64().max(1e-6);
                (1.0 + slack - LATENCY_MARGIN)
                    .clamp(MIN_RATE_FACTOR, MAX_RATE_FACTOR)
                    .powf(new_sample_weight)
            }
            _ => MAX_RATE_FACTOR,
        };
        // Raise the rate only if it was used: otherwise low latency does not show that a higher rate is safe.
        let used_up = bytes_used as f64 >= self.slice * INTERVAL.as_secs_f64() / 2.0;
        let grown = if used_up {
            self.slice * MAX_RATE_FACTOR
        } else {
            self.slice
        };
        let floor = self.rules.floor as f64;
        let free = self.guaranteed_bytes_per_s();
        let next = if change < 1.0 || used_up {
            self.slice * change
        } else {
            self.slice
        };
        let most = MAX_BYTES_PER_S as f64;
        let next = next.max(grown.min(free));
        self.slice = next.clamp(floor.min(most), most.max(floor));
        if change < 1.0 && self.slice <= floor.max(free) {
            ThrottleReason::Floor
        } else if change < 1.0 {
            ThrottleReason::Latency
        } else {
            ThrottleReason::Growing
        }
    }

    /// Returns the rate, in bytes per second, that corresponds to the CPU share guaranteed to background work. There is no
    /// guarantee, and the result is 0, if a latency limit is configured explicitly or the clients' p99 latency exceeds both
    /// overload thresholds.
    fn guaranteed_bytes_per_s(&self) -> f64 {
        let most =
            OVERLOAD_LATENCY.max(self.calm.believed.unwrap_or_default() * OVERLOAD_BASELINE_FACTOR);
        if self.rules.limit.is_some() || self.client_latency().is_some_and(|now| now > most) {
            0.0
        } else {
            self.pace.bytes_per_s() * self.rules.processors as f64 * GUARANTEED_CPU_SHARE
        }
    }

    fn client_latency(&self) -> Option<Duration> {
        self.lately
            .quantile(PERCENTILE)
            .filter(|_| self.lately.weight() >= MIN_SAMPLES)
    }

    fn latency_limit(&self) -> Option<Duration> {
        let derived = || Some((self.calm.believed? * LATENCY_LIMIT_FACTOR).max(MIN_LATENCY_LIMIT));
        self.rules.limit.or_else(derived)
    }

    pub(crate) fn current_rate(&self) -> BackgroundRate {
        let bytes_per_s = match self.reason {
            ThrottleReason::Unlimited => u64::MAX,
            ThrottleReason::Listening => 0,
            _ => self.slice as u64,
        };
        BackgroundRate {
            bytes_per_s,
            reason: self.reason,
            foreground: self.client_latency(),
            calm: self.calm.believed,
            limit: self.latency_limit(),
        }
    }
}

/// The rate limiter for background work. Repairs and catch-up each have their own FIFO queue.
#[derive(Debug)]
pub struct Throttle {
    foreground: Lanes<Latencies>,
    state: Mutex<TokenBuckets>,
    turns: [tokio::sync::Mutex<()>; 2],
    /// Lets only one background repair use the CPU at a time.
    permit: tokio::sync::Mutex<()>,
    /// Whether background work requested any bytes in this interval.
    wanted: AtomicBool,
    throttled_micros: AtomicU64,
}

#[derive(Debug)]
struct TokenBuckets {
    controller: RateController,
    /// The token balance in bytes; negative when overdrawn.
    balance: f64,
    /// The token balance, in bytes, of a separate bucket that guarantees catch-up its minimum rate.
    catch_up: f64,
    at: Instant,
    used: u64,
}

impl Throttle {
    pub fn new(settings: ThrottleSettings) -> Throttle {
        let state = TokenBuckets {
            controller: RateController::new(settings),
            balance: 0.0,
            catch_up: 0.0,
            at: Instant::now(),
            used: 0,
        };
        Throttle {
            foreground: Lanes::default(),
            state: Mutex::new(state),
            turns: Default::default(),
            permit: tokio::sync::Mutex::default(),
            wanted: AtomicBool::new(false),
            throttled_micros: AtomicU64::new(0),
        }
    }

    pub fn set_settings(&self, settings: ThrottleSettings) {
        self.state.lock().controller.set_settings(settings);
    }

    /// Records the latency of a client's command.
    #[inline]
    pub fn record_latency(&self, took: Duration) {
        self.foreground.mine().note(took);
    }

    /// Waits until background work may transfer about `bytes` bytes. A request may overdraw the balance, which delays later ones.
    pub async fn acquire_bytes(&self, priority: WorkPriority, bytes: u64) {
        self.wanted.store(true, Ordering::Relaxed);
        let began = Instant::now();
        let _turn = self.turns[priority as usize].lock().await;
        while let Some(pause) = self.acquire_or_get_retry_delay(priority, bytes) {
            sleep(pause).await;
            self.wanted.store(true, Ordering::Relaxed);
        }
        self.throttled_micros
            .fetch_add(began.elapsed().as_micros() as u64, Ordering::Relaxed);
    }

    /// Waits until background work may move `rows` rows of `bytes` bytes in total.
    pub async fn acquire_rows(&self, priority: WorkPriority, rows: usize, bytes: usize) {
        self.acquire_bytes(priority, transfer_cost_bytes(rows, bytes))
            .await;
    }

    /// Like [`Throttle::acquire_rows`], but waits no longer than `max_wait`, because a peer is waiting. The cost is charged
    /// either way.
    pub async fn acquire_rows_within(
        &self,
        priority: WorkPriority,
        rows: usize,
        bytes: usize,
        max_wait: Duration,
    ) {
        let acquiring = self.acquire_rows(priority, rows, bytes);
        if timeout(max_wait, acquiring).await.is_err() {
            let mut state = self.state.lock();
            state.spend(priority, transfer_cost_bytes(rows, bytes));
            self.throttled_micros
                .fetch_add(max_wait.as_micros() as u64, Ordering::Relaxed);
        }
    }

    /// Returns the permit to hold while a batch of rows is read, compared or merged. Only one repair holds it at a time, because
    /// the limit on bytes per second cannot restrain the CPU use of batches that have already started. Catch-up does not wait for
    /// it.
    pub async fn acquire_permit(&self, priority: WorkPriority) -> Permit<'_> {
        let turn = match priority {
            WorkPriority::Repair => Some(self.permit.lock().await),
            WorkPriority::CatchUp => None,
        };
        Permit {
            _turn: turn,
            began: Instant::now(),
            state: &self.state,
        }
    }

    /// Admits `bytes` of background work and returns `None` if the rate limit allows it. Otherwise returns how long to wait
    /// before asking again.
    fn acquire_or_get_retry_delay(&self, priority: WorkPriority, bytes: u64) -> Option<Duration> {
        let mut state = self.state.lock();
        let slice = state.controller.current_rate();
        state.refill(slice.bytes_per_s);
        let mut due = time_until_refilled(state.balance, slice.bytes_per_s);
        if priority == WorkPriority::CatchUp {
            let guaranteed = time_until_refilled(state.catch_up, MIN_CATCH_UP_BYTES_PER_S);
            due = due.min(guaranteed);
        }
        if slice.reason == ThrottleReason::Unlimited || due.is_zero() {
            state.spend(priority, bytes);
            return None;
        }
        Some(due.clamp(Duration::from_millis(1), INTERVAL / 4))
    }

    /// Computes the rate for the next interval. Call every [`INTERVAL`].
    pub fn recompute_rate(&self) {
        let seen = self.foreground.all().map(Latencies::take).sum();
        let wanted = self.wanted.swap(false, Ordering::Relaxed);
        let mut state = self.state.lock();
        let used = std::mem::take(&mut state.used);
        let rate = state.controller.current_rate().bytes_per_s;
        state.refill(rate);
        state
            .controller
            .update_rate_after_interval(&seen, used, wanted);
    }

    /// Returns the current rate limit and its reason.
    pub fn current_rate(&self) -> BackgroundRate {
        self.state.lock().controller.current_rate()
    }

    /// Returns the byte budget for the rows of one message.
    pub fn max_bytes_per_message(&self, priority: WorkPriority) -> usize {
        let least = if priority == WorkPriority::CatchUp {
            MIN_CATCH_UP_BYTES_PER_S
        } else {
            0
        };
        let state = self.state.lock();
        let most = state.controller.rules.page;
        (state.controller.current_rate().bytes_per_s.max(least) / PAGES_PER_S)
            .clamp(MIN_PAGE_BYTES.min(most), most) as usize
    }

    /// Returns the total time that background work has waited.
    pub fn total_wait(&self) -> Duration {
        Duration::from_micros(self.throttled_micros.load(Ordering::Relaxed))
    }
}

pub struct Permit<'a> {
    _turn: Option<MutexGuard<'a, ()>>,
    began: Instant,
    state: &'a Mutex<TokenBuckets>,
}

impl Permit<'_> {
    /// Releases the permit, and records the work done for the throughput estimate.
    pub fn record_and_release(self, rows: usize, bytes: usize) {
        let pace = &mut self.state.lock().controller.pace;
        pace.record(transfer_cost_bytes(rows, bytes), self.began.elapsed());
    }
}

impl TokenBuckets {
    fn spend(&mut self, priority: WorkPriority, bytes: u64) {
        self.used = self.used.saturating_add(bytes);
        let after = self.balance - bytes as f64;
        match priority {
            WorkPriority::Repair => self.balance = after,
            WorkPriority::CatchUp => {
                self.catch_up -= bytes as f64;
                let rate = self.controller.slice;
                self.balance =
                    after.max((-rate * MAX_REPAIR_PAUSE.as_secs_f64()).min(self.balance));
            }
        }
    }

    fn refill(&mut self, bytes_per_s: u64) {
        let now = Instant::now();
        let past = now.saturating_duration_since(self.at).as_secs_f64();
        let refilled = |balance: f64, rate: f64| {
            (balance + rate * past).min(rate * MAX_BURST_TIME.as_secs_f64())
        };
        self.balance = refilled(self.balance, bytes_per_s as f64);
        self.catch_up = refilled(self.catch_up, MIN_CATCH_UP_BYTES_PER_S as f64);
        self.at = now;
    }
}

/// Returns how long work must wait until a token bucket's `balance`, refilled at `bytes_per_s`, is no longer negative.
fn time_until_refilled(balance: f64, bytes_per_s: u64) -> Duration {
    match bytes_per_s {
        0 => INTERVAL,
        _ => Duration::try_from_secs_f64((-balance).max(0.0) / bytes_per_s as f64)
            .unwrap_or(INTERVAL),
    }
}

/// Returns the cost, in bytes, of reading `rows` rows.
pub fn read_cost_bytes(rows: usize) -> usize {
    rows.saturating_mul(ROW_READ_COST_BYTES)
}

/// Returns the cost of transferring rows: their bytes plus an overhead per row.
fn transfer_cost_bytes(rows: usize, bytes: usize) -> u64 {
    (bytes as u64).saturating_add((rows as u64).saturating_mul(ROW_COST_BYTES as u64))
}

#[cfg(test)]
#[path = "throttle_tests.rs"]
mod tests;
