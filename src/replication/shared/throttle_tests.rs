//! Tests the throttle against a model of a machine whose client latency grows with background work.

use proptest::prelude::*;

use super::*;
use redynamo_base::rng::Rng;

const MIB: u64 = 1 << 20;

/// A simulated machine whose p99 latency grows linearly with the background rate.
struct Machine {
    /// The p99 latency without background work.
    calm: Duration,
    /// The background rate, in bytes per second, that doubles the latency.
    bears: u64,
    /// The number of client commands per throttle interval.
    commands: u64,
    controller: RateController,
    rng: Rng,
}

/// The observations of one interval.
#[derive(Clone, Copy)]
struct Seen {
    slice: BackgroundRate,
    used: u64,
    truth: Duration,
}

impl Machine {
    fn new(bears: u64, commands: u64, rules: ThrottleSettings) -> Machine {
        let calm = Duration::from_millis(4);
        let controller = RateController::new(rules);
        Machine {
            calm,
            bears,
            commands,
            controller,
            rng: Rng::new(7),
        }
    }

    /// Simulates one interval. If `wants` is set, background work uses its full rate.
    fn interval(&mut self, wants: bool) -> Seen {
        let slice = self.controller.current_rate();
        let rate = if wants {
            slice.bytes_per_s.min(64 * self.bears)
        } else {
            0
        };
        let used = (rate as f64 * INTERVAL.as_secs_f64()) as u64;
        let truth = self.calm.mul_f64(1.0 + rate as f64 / self.bears as f64);
        // 95 % of the commands take a quarter of the nominal latency, and the rest 0.4 to 1.2 times that latency.
        let times = (0..self.commands).map(|_| match self.rng.below(20) {
            0 => truth.mul_f64(0.4 + self.rng.below(80) as f64 / 100.0),
            _ => truth / 4,
        });
        let seen: BucketCounts = times.collect();
        self.controller
            .update_rate_after_interval(&seen, used, wants);
        Seen { slice, used, truth }
    }

    fn run(&mut self, intervals: usize, wants: bool) -> Vec<Seen> {
        (0..intervals).map(|_| self.interval(wants)).collect()
    }
}

#[test]
fn the_background_rate_stabilizes_with_client_latency_under_its_limit() {
    for bears in [2 * MIB, 20 * MIB, 200 * MIB] {
        let mut machine = Machine::new(bears, 400, ThrottleSettings::default());
        machine.run(50, false);
        machine.run(150, true);
        let steady = machine.run(500, true);
        let working: Vec<_> = steady
            .iter()
            .filter(|seen| seen.slice.reason != ThrottleReason::Listening)
            .collect();
        let over = working
            .iter()
            .filter(|seen| seen.truth > machine.calm * 2)
            .count();
        assert!(
            over * 20 < working.len(),
            "{over} of {} intervals over twice the calm",
            working.len()
        );
        let rates: Vec<u64> = working.iter().map(|seen| seen.slice.bytes_per_s).collect();
        let least = *rates.iter().min().unwrap();
        let most = *rates.iter().max().unwrap();
        assert!(most <= bears * 3 / 2, "{most} is more than {bears} bear");
        assert!(most <= 6 * least, "it swings between {least} and {most}");
        let mean = rates.iter().sum::<u64>() / rates.len() as u64;
        assert!(mean >= bears / 8, "{mean} leaves {bears} unused");
    }
}

#[test]
fn the_background_rate_drops_within_two_seconds_when_client_latency_rises() {
    let mut machine = Machine::new(100 * MIB, 400, ThrottleSettings::default());
    machine.run(50, false);
    machine.run(200, true);
    let before = machine.controller.current_rate().bytes_per_s.max(1);
    machine.bears /= 50;
    let seen = machine.run(10, true);
    let slice = machine.controller.current_rate();
    assert!(slice.bytes_per_s < before / 8, "{before} to {slice:?}");
    assert!(seen.iter().any(|seen| matches!(
        seen.slice.reason,
        ThrottleReason::Latency | ThrottleReason::Floor
    )));
}

#[test]
fn background_work_keeps_its_minimum_rate_even_above_the_configured_latency_limit() {
    let rules = ThrottleSettings {
        limit: Some(Duration::from_millis(1)),
        ..ThrottleSettings::default()
    };
    let mut machine = Machine::new(MIB, 400, rules);
    let seen = machine.run(100, true);
    assert!(
        seen.iter()
            .all(|seen| seen.slice.bytes_per_s >= rules.floor),
        "a fixed limit needs no listening"
    );
    let last = seen.last().unwrap();
    assert_eq!(
        (last.slice.bytes_per_s, last.slice.reason),
        (rules.floor, ThrottleReason::Floor)
    );
    assert!(last.used > 0, "and work goes on");
}

/// Returns a throttle controller that has run against a simulated load. Client commands take `busy` while background work runs,
/// and 0.3 ms otherwise. One processor does 40 MiB/s of background work.
fn idling(busy: Duration, rules: ThrottleSettings) -> RateController {
    let mut controller = RateController::new(rules);
    controller.pace.record(40 * MIB, Duration::from_secs(1));
    let times = |took: Duration| std::iter::repeat_n(took, 50).collect::<BucketCounts>();
    (0..50).for_each(|_| {
        controller.update_rate_after_interval(&times(Duration::from_micros(300)), 0, false)
    });
    for _ in 0..100 {
        let slice = controller.current_rate().bytes_per_s;
        let used = (slice as f64 * INTERVAL.as_secs_f64()) as u64;
        controller.update_rate_after_interval(
            &times(if used > 0 {
                busy
            } else {
                Duration::from_micros(300)
            }),
            used,
            true,
        );
    }
    controller
}

#[test]
fn background_work_gets_a_quarter_of_the_cpu_unless_client_latency_is_high() {
    let rules = ThrottleSettings {
        processors: 2,
        ..ThrottleSettings::default()
    };
    let slice = |busy, rules| idling(Duration::from_millis(busy), rules).slice.round() as u64;
    assert_eq!(
        slice(2, rules),
        20 * MIB,
        "seven times as long is next to nothing"
    );
    assert_eq!(slice(5, rules), rules.floor);
    let limited = ThrottleSettings {
        limit: Some(Duration::from_millis(1)),
        ..rules
    };
    assert_eq!(
        slice(2, limited),
        limited.floor,
        "who sets a limit means it"
    );
}

#[test]
fn without_clients_the_throttle_raises_its_limit_only_while_background_work_reaches_it() {
    let mut machine = Machine::new(100 * MIB, 0, ThrottleSettings::default());
    machine.run(100, true);
    assert_eq!(
        machine.controller.current_rate().reason,
        ThrottleReason::Growing
    );
    assert!(machine.controller.current_rate().bytes_per_s > 500 * MIB);
    let mut machine = Machine::new(100 * MIB, 0, ThrottleSettings::default());
    (0..100).for_each(|_| {
        machine
            .controller
            .update_rate_after_interval(&BucketCounts::default(), 1000, true)
    });
    assert_eq!(
        machine.controller.current_rate().bytes_per_s,
        INITIAL_BYTES_PER_S,
        "nobody knows whether more would be borne"
    );
}

#[test]
fn background_work_pauses_occasionally_to_measure_baseline_latency() {
    let mut machine = Machine::new(20 * MIB, 400, ThrottleSettings::default());
    let seen = machine.run(1000, true);
    assert_eq!(
        seen.get(1).map(|seen| seen.slice.reason),
        Some(ThrottleReason::Listening),
        "nothing is known of calm yet"
    );
    let listening = seen
        .iter()
        .filter(|seen| seen.slice.reason == ThrottleReason::Listening)
        .count();
    assert!((50..200).contains(&listening), "{listening} of 1000");
    let calm = machine.controller.current_rate().calm.unwrap();
    assert!(
        calm >= machine.calm * 9 / 10 && calm <= machine.calm * 3 / 2,
        "{calm:?}"
    );
}

#[test]
fn the_baseline_latency_estimate_rises_slowly() {
    let mut machine = Machine::new(20 * MIB, 400, ThrottleSettings::default());
    machine.run(100, false);
    let before = machine.controller.current_rate().calm.unwrap();
    machine.calm *= 10;
    machine.run(14, false);
    let after = machine.controller.current_rate().calm.unwrap();
    assert!(after > before && after < before * 2, "{before:?} {after:?}");
    machine.run(100, false);
    assert!(
        machine.controller.current_rate().calm.unwrap() > before * 8,
        "in the end it is believed"
    );
}

#[test]
fn the_baseline_latency_estimate_falls_soon_after_an_overload_ends() {
    let mut machine = Machine::new(20 * MIB, 400, ThrottleSettings::default());
    machine.calm *= 40;
    machine.commands *= 50;
    machine.run(100, false);
    machine.calm /= 40;
    machine.commands /= 50;
    machine.run(60, true);
    assert!(
        machine.controller.current_rate().calm.unwrap() <= machine.calm * 3 / 2,
        "{:?}",
        machine.controller.current_rate()
    );
}

#[test]
fn an_idle_throttle_reports_idle_and_returns_to_its_initial_rate() {
    let mut machine = Machine::new(500 * MIB, 400, ThrottleSettings::default());
    machine.run(50, false);
    assert_eq!(
        machine.controller.current_rate().reason,
        ThrottleReason::Idle
    );
    machine.run(100, true);
    assert!(machine.controller.current_rate().bytes_per_s > INITIAL_BYTES_PER_S);
    machine.run(IDLE_RESET_INTERVALS as usize + 1, false);
    assert_eq!(
        (
            machine.controller.current_rate().bytes_per_s,
            machine.controller.current_rate().reason
        ),
        (INITIAL_BYTES_PER_S, ThrottleReason::Idle)
    );
}

#[test]
fn a_disabled_throttle_reports_an_unlimited_rate() {
    let mut machine = Machine::new(
        MIB,
        400,
        ThrottleSettings {
            throttle: false,
            ..ThrottleSettings::default()
        },
    );
    machine.run(10, true);
    assert_eq!(machine.controller.current_rate().bytes_per_s, u64::MAX);
    assert_eq!(
        machine.controller.current_rate().reason,
        ThrottleReason::Unlimited
    );
}

#[test]
fn throttle_reasons_have_distinct_names() {
    let names: std::collections::BTreeSet<_> = ThrottleReason::ALL
        .iter()
        .map(|reason| reason.name())
        .collect();
    assert_eq!(names.len(), ThrottleReason::ALL.len());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn the_background_rate_stays_within_bounds_for_any_measurements(
        steps in proptest::collection::vec((0u64..3_000_000, 0u64..500, 0u64..10_000_000, any::<bool>()), 1..200)
    ) {
        let rules = ThrottleSettings::default();
        let mut controller = RateController::new(rules);
        for (us, commands, used, wanted) in steps {
            let seen = std::iter::repeat_n(Duration::from_micros(us), commands as usize).collect();
            controller.update_rate_after_interval(&seen, used, wanted);
            let slice = controller.current_rate();
            prop_assert!(slice.reason == ThrottleReason::Listening || slice.bytes_per_s >= rules.floor);
            prop_assert!(slice.bytes_per_s <= MAX_BYTES_PER_S);
        }
    }
}

/// Requests `bytes` from the throttle `pieces` times, and returns the simulated time that this took.
async fn take_all(
    throttle: &std::sync::Arc<Throttle>,
    work: WorkPriority,
    pieces: u64,
    bytes: u64,
) -> Duration {
    let began = Instant::now();
    let stepping = async {
        loop {
            sleep(INTERVAL).await;
            throttle.recompute_rate();
        }
    };
    let taking = async {
        for _ in 0..pieces {
            throttle.acquire_bytes(work, bytes).await;
        }
    };
    tokio::select! {
        () = stepping => {}
        () = taking => {}
    }
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn the_throttle_limits_throughput_to_its_current_rate() {
    let rules = ThrottleSettings {
        limit: Some(Duration::from_micros(1)),
        floor: MIB,
        ..ThrottleSettings::default()
    };
    let throttle = std::sync::Arc::new(Throttle::new(rules));
    // Simulate a steady load of slow client commands, so that the throttle keeps background work at its minimum rate.
    let load = throttle.clone();
    let slow = tokio::spawn(async move {
        loop {
            (0..50).for_each(|_| load.record_latency(Duration::from_millis(50)));
            sleep(INTERVAL / 4).await;
        }
    });
    take_all(&throttle, WorkPriority::Repair, 100, MIB / 4).await;
    assert_eq!(throttle.current_rate().reason, ThrottleReason::Floor);
    let took = take_all(&throttle, WorkPriority::Repair, 80, MIB / 4).await;
    assert!(
        (19.0..22.0).contains(&took.as_secs_f64()),
        "20 MiB at 1 MiB a second took {took:?}"
    );
    assert!(throttle.total_wait() > Duration::from_secs(15));
    slow.abort();
}

#[tokio::test(start_paused = true)]
async fn catch_up_traffic_overtakes_throttled_repairs_but_delays_them_only_about_a_second() {
    let rules = ThrottleSettings {
        limit: Some(Duration::from_micros(1)),
        floor: MIB,
        ..ThrottleSettings::default()
    };
    let throttle = std::sync::Arc::new(Throttle::new(rules));
    let load = throttle.clone();
    let slow = tokio::spawn(async move {
        loop {
            (0..50).for_each(|_| load.record_latency(Duration::from_millis(50)));
            sleep(INTERVAL / 4).await;
        }
    });
    take_all(&throttle, WorkPriority::Repair, 100, MIB / 4).await;
    let repairs = throttle.clone();
    let waiting =
        tokio::spawn(async move { repairs.acquire_bytes(WorkPriority::Repair, 64 * MIB).await });
    let took = take_all(&throttle, WorkPriority::CatchUp, 128, MIB / 4).await;
    assert!(
        (1.5..3.0).contains(&took.as_secs_f64()),
        "32 MiB at 16 MiB a second took {took:?}"
    );
    waiting.abort();

    let fresh = std::sync::Arc::new(Throttle::new(rules));
    take_all(&fresh, WorkPriority::CatchUp, 128, MIB / 4).await;
    let began = Instant::now();
    take_all(&fresh, WorkPriority::Repair, 1, 1).await;
    assert!(
        began.elapsed() < Duration::from_millis(1300),
        "{:?}",
        began.elapsed()
    );
    slow.abort();
}

#[tokio::test(start_paused = true)]
async fn throttled_requests_are_admitted_in_fifo_order() {
    let throttle = std::sync::Arc::new(Throttle::new(ThrottleSettings::default()));
    let order = std::sync::Arc::new(Mutex::new(Vec::new()));
    let mut tasks = Vec::new();
    for at in 0..8 {
        let throttle = throttle.clone();
        let order = order.clone();
        tasks.push(tokio::spawn(async move {
            throttle.acquire_bytes(WorkPriority::Repair, 3 * MIB).await;
            order.lock().push(at);
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(*order.lock(), (0..8).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_disabled_throttle_never_waits_and_a_cancelled_request_is_not_charged() {
    let gate = Throttle::new(ThrottleSettings {
        throttle: false,
        ..ThrottleSettings::default()
    });
    gate.recompute_rate();
    let began = Instant::now();
    for _ in 0..1000 {
        gate.acquire_rows(WorkPriority::Repair, 1000, 1 << 30).await;
    }
    assert_eq!(began.elapsed(), Duration::ZERO);

    let gate = Throttle::new(ThrottleSettings::default());
    gate.acquire_bytes(WorkPriority::Repair, 40 * MIB).await;
    let began = Instant::now();
    gate.acquire_rows_within(WorkPriority::Repair, 1, 0, Duration::from_millis(300))
        .await;
    assert_eq!(
        began.elapsed(),
        Duration::from_millis(300),
        "who is waited for waits no longer"
    );
    assert!(
        tokio::time::timeout(
            Duration::from_secs(1),
            gate.acquire_bytes(WorkPriority::Repair, 1 << 40)
        )
        .await
        .is_err()
    );
    let began = Instant::now();
    gate.acquire_bytes(WorkPriority::Repair, 1).await;
    assert!(
        began.elapsed() < Duration::from_secs(12),
        "what gave up waiting was not taken"
    );
}
