//! The measurement behind `HOTKEYS`: the time and the network traffic of commands, shared equally among their keys.
//!
//! Measuring costs a lock and some allocations per command, so it runs only on request. The cheaper sampling in
//! [`hot`](super::hot) is always on, but counts only calls.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::system::{self, wall};
use redynamo_base::limits::MAX_KEY_BYTES;
use redynamo_base::rng::Rng;
use redynamo_commands::core::call::int_reply;
use redynamo_commands::core::facts::CpuFacts;
use redynamo_commands::core::operator::{HotkeysOptions, HotkeysRequest};
use redynamo_commands::{Answer, Call};
use redynamo_resp::Reply;
use redynamo_ring::Slot;

/// The memory limit of one ranking of keys.
const RANKING_BYTES: usize = 1 << 20;
const ENTRY_BYTES: usize = 96;
/// The minimum capacity of a ranking: twice the largest `COUNT` of `HOTKEYS`.
const LEAST_ENTRIES: usize = 128;

/// The running `HOTKEYS` measurement, or the results of the last one.
#[derive(Default)]
pub(crate) struct KeyCosts {
    is_active: AtomicBool,
    measurement: Mutex<Option<Measurement>>,
}

/// The keys and request size of a command, or of each command in a transaction, for `HOTKEYS`.
pub(crate) struct MeteredCalls(Vec<(Vec<Bytes>, u64)>);

struct Measurement {
    options: HotkeysOptions,
    began_wall: Duration,
    began: (Instant, CpuFacts),
    ended: Option<(Duration, CpuFacts)>,
    /// Total microseconds and bytes for: sampled commands in the selected slots, all commands in those slots, and all commands.
    sums: [[u64; 2]; 3],
    by_time: Ranking,
    by_bytes: Ranking,
    rng: Rng,
}

/// The keys with the highest cost, found by lossy counting: when the table is full, the cheaper half is dropped.
#[derive(Default)]
struct Ranking {
    /// Each key's cost since it entered the ranking, and an upper bound on its cost before that.
    keys: HashMap<Bytes, (u64, u64)>,
    /// An upper bound on the cost of any key that was dropped from the ranking.
    dropped: u64,
    bytes: usize,
    total: u64,
}

impl KeyCosts {
    /// Starts measuring the per-key cost of commands that are about to run. Returns `None` unless `HOTKEYS` is measuring.
    #[inline]
    pub(crate) fn begin<'a>(
        &self,
        calls: impl IntoIterator<Item = Call<'a>>,
    ) -> Option<Box<MeteredCalls>> {
        self.is_active
            .load(Relaxed)
            .then(|| Box::new(MeteredCalls(calls.into_iter().map(meter).collect())))
    }

    /// Records the cost of finished commands. A transaction's reply bytes are divided among its commands by `weights`.
    pub(crate) fn end(
        &self,
        calls: &MeteredCalls,
        took: Duration,
        reply_bytes: u64,
        weights: &[u64],
    ) {
        let mut measurement = self.measurement.lock();
        let Some(measurement) = self.active(&mut measurement) else {
            return;
        };
        let weight = |at: usize| weights.get(at).copied().unwrap_or(1);
        let total: u64 = (0..calls.0.len()).map(weight).sum();
        for (at, (keys, request_bytes)) in calls.0.iter().enumerate() {
            let micros = took.as_micros() as u64 / calls.0.len() as u64;
            let bytes = request_bytes + reply_bytes.saturating_mul(weight(at)) / total.max(1);
            measurement.count(keys, micros.max(1), bytes);
        }
    }

    /// Answers `HOTKEYS`.
    pub(crate) fn answer(&self, request: HotkeysRequest) -> Answer {
        let mut measurement = self.measurement.lock();
        match (request, self.active(&mut measurement)) {
            (HotkeysRequest::Start(_), Some(_)) => {
                return Err("ERR hotkey tracking session already in progress".into());
            }
            (HotkeysRequest::Start(options), None) => {
                *measurement = Some(Measurement::new(options?));
                self.is_active.store(true, Relaxed);
            }
            (HotkeysRequest::Stop, Some(active)) => self.stop(active),
            (HotkeysRequest::Stop, None) => return Ok(Reply::Nil),
            (HotkeysRequest::Reset, Some(_)) => {
                return Err("ERR hotkey tracking session in progress, stop tracking first".into());
            }
            (HotkeysRequest::Reset, None) => *measurement = None,
            (HotkeysRequest::Get(slots), _) => {
                return Ok(measurement
                    .as_ref()
                    .map_or(Reply::Nil, |it| it.results(&slots)));
            }
        }
        Ok(Reply::ok())
    }

    /// Returns whether the `HOTKEYS` measurement is still running; `None` if there is neither a running nor a finished one.
    pub(crate) fn activity(&self) -> Option<bool> {
        let mut measurement = self.measurement.lock();
        measurement
            .is_some()
            .then(|| self.active(&mut measurement).is_some())
    }

    /// Returns the running `HOTKEYS` measurement, if any. Stops it if its duration has elapsed.
    fn active<'m>(&self, measurement: &'m mut Option<Measurement>) -> Option<&'m mut Measurement> {
        let running = measurement.as_mut().filter(|it| it.ended.is_none())?;
        if running.began.0.elapsed() < running.longest() {
            return Some(running);
        }
        self.stop(running);
        None
    }

    fn stop(&self, measurement: &mut Measurement) {
        measurement.ended = Some(measurement.so_far());
        self.is_active.store(false, Relaxed);
    }
}

impl MeteredCalls {
    /// Returns the approximate size of each command's reply within an `EXEC` reply, for dividing the bytes sent among the
    /// commands. Empty unless `reply` has one item per command.
    pub(crate) fn weights(&self, reply: &Reply) -> Vec<u64> {
        match reply {
            Reply::Array(items) if items.len() == self.0.len() => {
                items.iter().map(|it| it.weight() as u64).collect()
            }
            _ => Vec::new(),
        }
    }
}

fn meter(call: Call) -> (Vec<Bytes>, u64) {
    if !call.spec.allows(call.args.len()) {
        return (Vec::new(), 0);
    }
    let header = |number: usize| number.max(1).ilog10() as usize + 4;
    let encoded = |arg: &Bytes| header(arg.len()) + arg.len() + 2;
    let bytes = header(call.args.len()) + call.args.iter().map(encoded).sum::<usize>();
    let keys = call.keys().filter(|key| key.len() <= MAX_KEY_BYTES);
    (keys.cloned().collect(), bytes as u64)
}

impl Measurement {
    fn new(options: HotkeysOptions) -> Measurement {
        Measurement {
            options,
            began_wall: wall(),
            began: (Instant::now(), system::cpu()),
            ended: None,
            sums: Default::default(),
            by_time: Ranking::default(),
            by_bytes: Ranking::default(),
            rng: Rng::new(wall().as_nanos() as u64),
        }
    }

    fn longest(&self) -> Duration {
        self.options
            .seconds
            .map_or(Duration::MAX, Duration::from_secs)
    }

    fn so_far(&self) -> (Duration, CpuFacts) {
        let lasted = self.began.0.elapsed().min(self.longest());
        (lasted, system::cpu())
    }

    fn count(&mut self, keys: &[Bytes], micros: u64, bytes: u64) {
        let Some(first) = keys.first() else { return };
        let slots = self.options.slots.as_ref();
        let is_selected = slots.is_none_or(|it| it.contains(&Slot::of(first).number()));
        let is_sampled = is_selected && self.rng.below(self.options.sample) == 0;
        for (sum, counts) in self.sums.iter_mut().zip([is_sampled, is_selected, true]) {
            if counts {
                *sum = [sum[0] + micros, sum[1] + bytes];
            }
        }
        for key in keys.iter().filter(|_| is_sampled) {
            if self.options.cpu {
                self.by_time.add(key, micros.div_ceil(keys.len() as u64));
            }
            if self.options.net {
                self.by_bytes.add(key, bytes / keys.len() as u64);
            }
        }
    }

    fn results(&self, own_slots: &BTreeSet<u16>) -> Reply {
        let (options, now) = (&self.options, self.so_far());
        let ((lasted, cpu), before) = (self.ended.as_ref().unwrap_or(&now), &self.began.1);
        let [sampled, selected, all] = self.sums;
        let selects = options.slots.is_some();
        let samples = selects && options.sample > 1;
        let slots = options.slots.as_ref().unwrap_or(own_slots);
        let mut fields = vec![
            ("tracking-active", Reply::Int(self.ended.is_none().into())),
            ("sample-ratio", int_reply(options.sample)),
            ("selected-slots", ranges(slots)),
        ];
        let mut add = |name, number| fields.push((name, int_reply(number)));
        if samples {
            add("sampled-commands-selected-slots-us", sampled[0]);
        }
        if selects {
            add("all-commands-selected-slots-us", selected[0]);
        }
        add("all-commands-all-slots-us", all[0]);
        if samples {
            add("net-bytes-sampled-commands-selected-slots", sampled[1]);
        }
        if selects {
            add("net-bytes-all-commands-selected-slots", selected[1]);
        }
        add("net-bytes-all-commands-all-slots", all[1]);
        let began_ms = self.began_wall.as_millis() as u64;
        add("collection-start-time-unix-ms", began_ms);
        add("collection-duration-ms", lasted.as_millis() as u64);
        if options.cpu {
            let ms = |now_us: u64, before_us| now_us.saturating_sub(before_us) / 1000;
            add("total-cpu-time-user-ms", ms(cpu.user_us, before.user_us));
            add("total-cpu-time-sys-ms", ms(cpu.system_us, before.system_us));
        }
        if options.net {
            add("total-net-bytes", self.by_bytes.total);
        }
        if options.cpu {
            fields.push(("by-cpu-time-us", self.by_time.top(options.count)));
        }
        if options.net {
            fields.push(("by-net-bytes", self.by_bytes.top(options.count)));
        }
        Reply::array([Reply::map(fields)])
    }
}

impl Ranking {
    fn add(&mut self, key: &Bytes, weight: u64) {
        self.total += weight;
        if let Some((known, _)) = self.keys.get_mut(key) {
            *known += weight;
            return;
        }
        if self.bytes > RANKING_BYTES && self.keys.len() >= LEAST_ENTRIES {
            let mut keys: Vec<_> = self.keys.drain().collect();
            keys.sort_unstable_by_key(|(_, (known, before))| Reverse(known + before));
            for (key, (known, before)) in keys.split_off(keys.len() / 2) {
                self.dropped = self.dropped.max(known + before);
                self.bytes -= key.len() + ENTRY_BYTES;
            }
            self.keys.extend(keys);
        }
        // Copy the key, because a slice would keep the connection's read buffer alive.
        self.keys
            .insert(Bytes::copy_from_slice(key), (weight, self.dropped));
        self.bytes += key.len() + ENTRY_BYTES;
    }

    fn top(&self, count: usize) -> Reply {
        let mut keys = Vec::from_iter(self.keys.iter().map(|(key, (weight, _))| (*weight, key)));
        keys.sort_unstable();
        let top = keys.into_iter().rev().take(count);
        Reply::array(top.flat_map(|(weight, key)| [Reply::Bulk(key.clone()), int_reply(weight)]))
    }
}

/// Formats slots as contiguous ranges, each as its first and last slot, or as a single slot.
fn ranges(slots: &BTreeSet<u16>) -> Reply {
    let slots: Vec<u64> = slots.iter().copied().map(u64::from).collect();
    let runs = slots.chunk_by(|slot, next| slot + 1 == *next);
    Reply::array(runs.map(|run| match run {
        [first, .., last] => Reply::array([int_reply(*first), int_reply(*last)]),
        single => Reply::array(single.iter().copied().map(int_reply)),
    }))
}
