//! Tests of the failure detector over hours of simulated time on seeded lossy networks.

use super::*;
use redynamo_base::rng::Rng;

const NODE: NodeId = NodeId(1);
const TIMEOUT: Duration = Duration::from_millis(2000);

fn at(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A detector that monitors one peer over a network that drops each message with probability `loss`.
struct Watch {
    detector: Detector,
    rng: Rng,
    loss: f64,
    /// The number of pending replies by arrival time.
    arriving: BTreeMap<u64, u32>,
    now: u64,
}

impl Watch {
    fn new(seed: u64, loss: f64) -> Watch {
        let mut detector = Detector::new(TIMEOUT);
        detector.note_health_reply(NODE, at(0), Health::HEALTHY);
        Watch {
            detector,
            rng: Rng::new(seed),
            loss,
            arriving: BTreeMap::new(),
            now: 0,
        }
    }

    /// Advances to the next ping. Returns whether the peer is then considered live.
    fn step(&mut self, answers: bool) -> bool {
        let (due, wait) = self
            .detector
            .take_due_pings_and_next_wait(&[NODE], at(self.now));
        for _ in due {
            let lost = self.rng.chance(self.loss) || self.rng.chance(self.loss);
            if answers && !lost {
                *self
                    .arriving
                    .entry(self.now + 1 + self.rng.below(40))
                    .or_default() += 1;
            }
        }
        let next = self.now + (wait.as_millis() as u64).max(1);
        let later = self.arriving.split_off(&(next + 1));
        for (when, _) in std::mem::replace(&mut self.arriving, later) {
            self.detector
                .note_health_reply(NODE, at(when), Health::HEALTHY);
        }
        self.now = next;
        self.detector.is_live(NODE, at(self.now))
    }

    /// Counts how often a live peer is wrongly considered down.
    fn false_alarms(&mut self, hours: u64) -> usize {
        let end = self.now + hours * 3_600_000;
        let mut live = true;
        let mut alarms = 0;
        while self.now < end {
            let is_live = self.step(true);
            alarms += usize::from(live && !is_live);
            live = is_live;
        }
        alarms
    }

    /// Returns the milliseconds needed to detect that the peer has stopped replying.
    fn detection(&mut self) -> u64 {
        let began = self.now;
        while self.step(false) {}
        self.now - began
    }
}

#[test]
fn live_peer_is_never_marked_down_in_a_day_with_20_percent_message_loss() {
    let alarms: usize = (0..4)
        .map(|seed| Watch::new(seed, 0.2).false_alarms(6))
        .sum();
    assert_eq!(alarms, 0);
    assert_eq!(Watch::new(9, 0.3).false_alarms(2), 0);
}

#[test]
fn a_live_peer_is_wrongly_marked_down_at_80_percent_message_loss() {
    assert!(Watch::new(1, 0.8).false_alarms(1) > 10);
}

#[test]
fn silent_peer_is_marked_down_within_three_seconds_despite_earlier_message_loss() {
    for (seed, loss) in (0..200).map(|seed| (seed, [0.0, 0.1, 0.2, 0.4][seed as usize % 4])) {
        let mut watch = Watch::new(seed, loss);
        (0..200 + seed).for_each(|_| _ = watch.step(true));
        if watch.detector.is_live(NODE, at(watch.now)) {
            let took = watch.detection();
            assert!(took <= 3_000, "seed {seed}, loss {loss}: {took} ms");
        }
    }
    let mut calm = Watch::new(1, 0.0);
    (0..200).for_each(|_| _ = calm.step(true));
    let took = calm.detection();
    assert!(
        (1_000..2_000).contains(&took),
        "sooner than the patience on a network that loses nothing: {took} ms"
    );
}

#[test]
fn unanswered_call_makes_a_peer_suspect_until_it_replies() {
    let mut detector = Detector::new(TIMEOUT);
    detector.note_health_reply(NODE, at(1_000), Health::HEALTHY);
    assert!(!detector.is_suspect(NODE, at(1_010)));
    let pace = detector.take_due_pings_and_next_wait(&[NODE], at(1_010)).1;
    assert!(detector.note_failure_and_check_first(NODE, at(1_010), SuspicionCause::Unanswered));
    assert!(
        (0..50).all(|_| !detector.note_failure_and_check_first(
            NODE,
            at(1_010),
            SuspicionCause::Unanswered
        )),
        "the first is news"
    );
    assert!(
        detector.is_live(NODE, at(1_010)) && detector.is_suspect(NODE, at(1_010)),
        "suspect, not dead"
    );
    assert_eq!(
        detector.take_due_pings_and_next_wait(&[NODE], at(1_010)).1,
        pace / 4,
        "it is asked more often"
    );
    detector.note_health_reply(NODE, at(1_100), Health::HEALTHY);
    assert!(!detector.is_suspect(NODE, at(1_100)));
}

#[test]
fn two_send_failures_or_a_refused_connection_mark_a_peer_down() {
    let mut detector = Detector::new(TIMEOUT);
    detector.note_health_reply(NODE, at(1_000), Health::HEALTHY);
    detector.note_failure_and_check_first(NODE, at(1_001), SuspicionCause::Unsent);
    detector.note_failure_and_check_first(NODE, at(1_002), SuspicionCause::Unsent);
    assert!(
        detector.is_live(NODE, at(1_002)),
        "calls that fail together are one failure"
    );
    detector.note_failure_and_check_first(NODE, at(1_251), SuspicionCause::Unsent);
    assert!(!detector.is_live(NODE, at(1_251)));
    detector.note_response(NODE, at(1_260));
    assert!(detector.is_live(NODE, at(1_260)) && detector.health(NODE) == Health::HEALTHY);
    detector.note_restart(NODE);
    assert_eq!(
        detector.health(NODE),
        Health::default(),
        "a restarted node has not reported its health yet"
    );
    detector.mark_down(NODE, at(1_261));
    assert!(!detector.is_live(NODE, at(1_261)));
    assert_eq!(detector.diagnosis(NODE, at(1_261)).silence, None);
}

#[test]
fn incoming_ping_does_not_mark_its_sender_live() {
    let mut detector = Detector::new(TIMEOUT);
    assert!(!detector.sees_me_live(NODE, at(0)));
    detector.note_ping(NODE, at(900), Health::HEALTHY, false);
    assert!(
        !detector.sees_me_live(NODE, at(900)),
        "it does not know whether this node is there"
    );
    detector.note_ping(NODE, at(1_000), Health::HEALTHY, true);
    assert!(detector.sees_me_live(NODE, at(3_000)) && !detector.sees_me_live(NODE, at(3_001)));
    assert!(!detector.is_live(NODE, at(1_000)) && !detector.health(NODE).ready);
    detector.note_health_reply(NODE, at(1_100), Health::default());
    detector.note_ping(NODE, at(1_200), Health::HEALTHY, true);
    assert!(detector.health(NODE).ready);
}

#[test]
fn indirect_probes_tell_a_broken_link_from_a_crash_but_never_mark_a_peer_live() {
    let x = NodeId(7);
    let y = NodeId(8);
    let mut detector = Detector::new(TIMEOUT);
    let verdict = |detector: &Detector, now| detector.diagnosis(NODE, at(now)).verdict;
    assert_eq!(verdict(&detector, 0), PeerLiveness::Away);
    detector.note_health_reply(NODE, at(1_000), Health::HEALTHY);
    assert_eq!(verdict(&detector, 1_100), PeerLiveness::Live);
    assert_eq!(verdict(&detector, 1_800), PeerLiveness::Suspect);
    detector.note_indirect_probe(NODE, x, at(4_000), Some(at(100)));
    detector.note_indirect_probe(NODE, y, at(4_000), None);
    let opinion = detector.diagnosis(NODE, at(4_000));
    assert_eq!(
        (opinion.verdict, opinion.reached_by, opinion.missed_by),
        (PeerLiveness::Cut, vec![x], vec![y])
    );
    assert!(
        !detector.is_live(NODE, at(4_000)),
        "others' word makes nobody live"
    );
    detector.note_indirect_probe(NODE, x, at(6_000), Some(at(2_100)));
    assert_eq!(verdict(&detector, 6_000), PeerLiveness::Dead);
    assert_eq!(
        verdict(&detector, 20_000),
        PeerLiveness::Away,
        "old reports expire"
    );
}

#[test]
fn suspect_peer_is_periodically_probed_through_other_nodes() {
    let mut detector = Detector::new(TIMEOUT);
    detector.note_health_reply(NODE, at(0), Health::HEALTHY);
    let asked: Vec<u64> = (0..100)
        .map(|n| n * 100)
        .filter(|now| {
            !detector
                .take_due_indirect_probes(&[NODE], at(*now))
                .is_empty()
        })
        .collect();
    assert_eq!(asked, [600, 4_600, 8_600]);
    detector.note_health_reply(NODE, at(9_000), Health::HEALTHY);
    assert!(
        detector
            .take_due_indirect_probes(&[NODE], at(9_100))
            .is_empty()
    );
    detector.note_failure_and_check_first(NODE, at(9_200), SuspicionCause::Unanswered);
    assert_eq!(
        detector.take_due_indirect_probes(&[NODE], at(9_200)),
        [NODE]
    );
}

#[test]
fn phi_approximates_negative_log10_of_the_normal_tail_probability() {
    for (deviations, phi) in [(0.0, 0.301), (1.2816, 1.0), (2.3263, 2.0), (3.719, 4.0)] {
        let found = phi_of_deviations(deviations);
        assert!((found - phi).abs() < 0.3, "{deviations}: {found}");
    }
    assert_eq!(phi_of_deviations(100.0), MAX_PHI);
    assert!(phi_of_deviations(-100.0) < 0.01);
}

#[test]
fn peer_is_reached_through_a_third_node_unless_a_refused_connection_suggests_it_died() {
    let mut detector = Detector::new(TIMEOUT);
    let other = NodeId(70);
    let third = NodeId(71);
    let way = |detector: &Detector, now| {
        detector.find_relay(NODE, at(now), [NODE, other, third].into_iter())
    };
    [NODE, other]
        .iter()
        .for_each(|node| detector.note_health_reply(*node, at(1_000), Health::HEALTHY));
    assert_eq!(way(&detector, 1_000), None, "no node has reported yet");
    detector.note_unavailable_reported_by(third, at(1_000), Some(Vec::new()));
    assert_eq!(
        way(&detector, 1_000),
        None,
        "one that is away itself is no way"
    );
    detector.note_unavailable_reported_by(other, at(1_000), Some(vec![NODE]));
    assert_eq!(way(&detector, 1_000), None);
    detector.note_unavailable_reported_by(other, at(1_000), Some(Vec::new()));
    assert_eq!(way(&detector, 1_000), Some(other));
    detector.mark_down(NODE, at(1_001));
    assert_eq!(
        way(&detector, 1_002),
        None,
        "it has ended, and the others have yet to notice"
    );
    detector.note_health_reply(other, at(1_900), Health::HEALTHY);
    detector.note_unavailable_reported_by(other, at(1_900), Some(Vec::new()));
    assert_eq!(
        way(&detector, 1_900),
        Some(other),
        "they should have: only the link is broken"
    );
    detector.note_unavailable_reported_by(other, at(1_900), None);
    assert_eq!(way(&detector, 1_900), None, "it knows of other members");
}
