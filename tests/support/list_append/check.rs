//! Finds the anomalies of a history, in time that is nearly linear in its size. `tests/sim/anomalies.rs` has an example of each.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write};

use super::graph::{Dependency, Graph};
use super::history::{ACCOUNTS, Account, Element, Key, Kind, Op, Outcome, Step};

/// A consistency violation in a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Anomaly {
    MalformedReply,
    /// A read returned an element that was never appended to that key.
    GarbageRead,
    Duplicate,
    /// Two reads of a key, neither of which is a prefix of the other.
    IncompatibleOrder,
    /// A read returned an element from an aborted transaction (Adya's G1a).
    AbortedRead,
    /// A read observed an intermediate state of another transaction (G1b).
    IntermediateRead,
    /// A transaction's read contradicts its own earlier reads or appends.
    Internal,
    /// The length that an append returned does not match its elements' position.
    WrongLength,
    /// A key was not read at the end, so lost writes would go undetected.
    NoFinalRead,
    LostAppend,
    /// Only some of a transaction's writes are in the final state.
    HalfStep,
    /// A transaction took effect after it returned `UNKNOWN` and a later operation had observed its absence.
    LateUnknown,
    /// No serial order agrees with the reads and with real time (G0, G1c, G2).
    Cycle,
    WrongTotal,
    /// A final balance is not the sum of the transfers that happened.
    WrongBalance,
}

/// How often each anomaly occurs, and its first example.
pub type Findings = BTreeMap<Anomaly, (usize, String)>;

/// The index of a transaction in the history, and the elements that it read.
type Reading<'a> = (usize, &'a [Element]);

pub fn check(steps: &[Step]) -> Findings {
    let mut checker = Checker::new(steps);
    let orders = checker.version_orders();
    checker.check_final_reads();
    checker.check_banks();
    let mut graph = Graph::new(steps);
    let mut observed = BTreeMap::<Key, Vec<(usize, usize)>>::new();
    for (at, step) in steps.iter().enumerate() {
        if matches!(step.outcome, Outcome::Malformed(_)) {
            checker.report(Anomaly::MalformedReply, "no server may answer so", &[at]);
        }
        if checker.happened[at] {
            for (key, version) in checker.versions_read(at) {
                observed.entry(key).or_default().push((at, version));
            }
        }
    }
    for (key, order) in orders {
        let mut observed = observed.remove(&key).unwrap_or_default();
        checker.add_reads(key, order, &observed, &mut graph);
        let written = checker.add_writes(key, order, &mut graph);
        observed.extend(&written);
        checker.check_unknown(key, &written, observed);
    }
    checker.check_cycles(&graph);
    checker.findings
}

/// The transaction that appended an element.
#[derive(Clone, Copy)]
struct Origin {
    step: usize,
    /// The element's index among its transaction's appends to the key.
    rank: usize,
    /// Whether this is the transaction's last append to the key.
    is_last: bool,
    /// The key's length after this element, if a reply reported it.
    length: Option<usize>,
}

struct Checker<'a> {
    steps: &'a [Step],
    origins: BTreeMap<(Key, Element), Origin>,
    /// Per transaction, whether it committed: it was acknowledged, or a read observed its writes.
    happened: Vec<bool>,
    findings: Findings,
}

impl<'a> Checker<'a> {
    fn new(steps: &'a [Step]) -> Checker<'a> {
        let mut origins = BTreeMap::new();
        for (at, step) in steps.iter().enumerate() {
            let mut own = BTreeMap::<Key, Vec<_>>::new();
            for op in &step.ops {
                if let Op::Append(key, new, length) = op {
                    let told = |it: &Element| (*it, length.filter(|_| new.last() == Some(it)));
                    own.entry(*key).or_default().extend(new.iter().map(told));
                }
            }
            for (key, elements) in own {
                for (rank, &(element, length)) in elements.iter().enumerate() {
                    let origin = Origin {
                        step: at,
                        rank,
                        is_last: rank + 1 == elements.len(),
                        length,
                    };
                    let former = origins.insert((key, element), origin);
                    assert!(former.is_none(), "{element} was sent twice");
                }
            }
        }
        let happened = steps.iter().map(|it| it.outcome == Outcome::Done).collect();
        Checker {
            steps,
            origins,
            happened,
            findings: Findings::new(),
        }
    }

    fn report(&mut self, anomaly: Anomaly, what: impl Display, steps: &[usize]) {
        let (count, example) = self.findings.entry(anomaly).or_default();
        if *count == 0 {
            *example = what.to_string();
            for at in steps {
                write!(example, "\n    {}", self.steps[*at]).unwrap();
            }
        }
        *count += 1;
    }

    /// Returns each key's version order, which is its longest read. Keys with inconsistent reads are reported and omitted.
    fn version_orders(&mut self) -> BTreeMap<Key, &'a [Element]> {
        let mut reads = BTreeMap::<Key, Vec<Reading>>::new();
        for (at, step) in self.steps.iter().enumerate() {
            for (key, elements) in step.reads() {
                reads.entry(key).or_default().push((at, elements));
            }
        }
        let mut orders = BTreeMap::new();
        for (key, reads) in reads {
            let (longest, order) = *reads.iter().max_by_key(|(_, it)| it.len()).unwrap();
            let mut is_order = self.check_elements(key, (longest, order));
            for (at, read) in reads {
                if let Some(place) = read.iter().zip(order).position(|(a, b)| a != b) {
                    is_order = false;
                    self.check_elements(key, (at, read));
                    let (one, other) = (read[place], order[place]);
                    let writer = |it| self.origins.get(&(key, it)).map(|origin| origin.step);
                    let steps = [writer(one), Some(at), writer(other), Some(longest)];
                    let steps: Vec<usize> = steps.into_iter().flatten().collect();
                    let what = format!("{key}[{place}] is read as {one} and as {other}");
                    self.report(Anomaly::IncompatibleOrder, what, &steps);
                }
            }
            if is_order {
                orders.insert(key, order);
            }
        }
        orders
    }

    /// Marks the writers of a read's elements as committed. Returns false for an unknown, duplicate or aborted element.
    fn check_elements(&mut self, key: Key, (at, read): Reading) -> bool {
        let mut met = BTreeSet::new();
        let mut is_sound = true;
        for element in read {
            let writer = self.origins.get(&(key, *element)).map(|it| it.step);
            let (anomaly, steps) = match writer {
                None => (Anomaly::GarbageRead, vec![at]),
                Some(it) if !met.insert(element) => (Anomaly::Duplicate, vec![it, at]),
                Some(it) if self.steps[it].is_refused() => (Anomaly::AbortedRead, vec![it, at]),
                Some(it) => {
                    self.happened[it] = true;
                    continue;
                }
            };
            is_sound = false;
            self.report(anomaly, format!("{element} in {key}"), &steps);
        }
        is_sound
    }

    fn check_final_reads(&mut self) {
        let steps = self.steps.iter().enumerate();
        let mut last = BTreeMap::new();
        for (at, step) in steps.clone().filter(|(_, it)| it.kind == Kind::Final) {
            last.extend(
                step.reads()
                    .map(|(key, all)| (key, (at, BTreeSet::from_iter(all)))),
            );
        }
        for (at, step) in steps {
            if let Some((key, _)) = step.appended().find(|(key, _)| !last.contains_key(key)) {
                self.report(Anomaly::NoFinalRead, key, &[at]);
                continue;
            }
            let is_kept = |(key, element): &(Key, Element)| last[key].1.contains(element);
            let Some((key, element)) = step.appended().find(|it| !is_kept(it)) else {
                continue;
            };
            let (what, steps) = (format!("{key} ends without {element}"), [at, last[&key].0]);
            if let Some((key, element)) = step.appended().find(is_kept) {
                self.report(
                    Anomaly::HalfStep,
                    format!("{what}, but {key} has {element}"),
                    &steps,
                );
            } else if step.outcome == Outcome::Done {
                self.report(Anomaly::LostAppend, what, &steps);
            }
        }
    }

    fn check_banks(&mut self) {
        let steps = self.steps.iter().enumerate();
        let mut sums = BTreeMap::<Account, i64>::new();
        for (_, step) in steps.clone().filter(|(at, _)| self.happened[*at]) {
            for op in &step.ops {
                if let Op::Add(account, amount) = op {
                    *sums.entry(*account).or_default() += amount;
                }
            }
        }
        for (at, step) in steps {
            let total: i64 = step.balances().map(|(_, balance)| balance).sum();
            if step.balances().count() == usize::from(ACCOUNTS) && total != 0 {
                self.report(Anomaly::WrongTotal, format!("off by {total}"), &[at]);
            }
            for (account, balance) in step.balances().filter(|_| step.kind == Kind::Final) {
                let sum = sums.get(&account).copied().unwrap_or_default();
                if sum != balance {
                    self.report(
                        Anomaly::WrongBalance,
                        format!("the transfers add up to {sum}"),
                        &[at],
                    );
                }
            }
        }
    }

    /// Returns the version of each key that a transaction read: the key's length without the transaction's own appends.
    fn versions_read(&mut self, at: usize) -> BTreeMap<Key, usize> {
        let mut own = BTreeMap::<Key, Vec<Element>>::new();
        let mut versions = BTreeMap::new();
        for op in &self.steps[at].ops {
            if let Op::Append(key, new, _) = op {
                own.entry(*key).or_default().extend(new);
            }
            let Op::Read(key, Some(read)) = op else {
                continue;
            };
            let is_own = |it: &Element| {
                self.origins
                    .get(&(*key, *it))
                    .is_some_and(|origin| origin.step == at)
            };
            let what = match read.strip_suffix(&own.entry(*key).or_default()[..]) {
                None => "does not end with the step's own appends",
                Some(before) if before.last().is_some_and(is_own) => "shows an append too early",
                Some(before) if *versions.entry(*key).or_insert(before.len()) != before.len() => {
                    "changes within the step"
                }
                Some(_) => continue,
            };
            self.report(Anomaly::Internal, format!("{key} {what}"), &[at]);
        }
        versions
    }

    /// Adds write-read and read-write edges, which order each reader between the writers of its version and of the next.
    fn add_reads(
        &mut self,
        key: Key,
        order: &[Element],
        reads: &[(usize, usize)],
        graph: &mut Graph,
    ) {
        for &(at, version) in reads {
            if let Some(last) = order[..version].last() {
                let origin = self.origins[&(key, *last)];
                if !origin.is_last {
                    self.report(
                        Anomaly::IntermediateRead,
                        format!("{key} up to {last}"),
                        &[origin.step, at],
                    );
                    continue;
                }
                graph.add(origin.step, at, Dependency::WriteRead(key));
            }
            if let Some(next) = order.get(version) {
                graph.add(
                    at,
                    self.origins[&(key, *next)].step,
                    Dependency::ReadWrite(key),
                );
            }
        }
    }

    /// Adds a key's write-write edges. Returns each writer with the version that it appended to.
    fn add_writes(
        &mut self,
        key: Key,
        order: &[Element],
        graph: &mut Graph,
    ) -> Vec<(usize, usize)> {
        let mut written = Vec::new();
        let mut previous: Option<Origin> = None;
        for (place, element) in order.iter().enumerate() {
            let origin = self.origins[&(key, *element)];
            let what = || format!("{key}[{place}] is {element}");
            if origin.length.is_some_and(|length| length != place + 1) {
                self.report(Anomaly::WrongLength, what(), &[origin.step]);
            }
            if origin.rank == 0 {
                written.push((origin.step, place));
            }
            if let Some(previous) = previous.replace(origin) {
                graph.add(previous.step, origin.step, Dependency::WriteWrite(key));
                if previous.step == origin.step && previous.rank > origin.rank {
                    self.report(Anomaly::Internal, what(), &[origin.step]);
                }
            }
        }
        written
    }

    /// Detects writes that took effect too long after an `UNKNOWN` reply. Both lists hold (transaction, key version that it saw).
    fn check_unknown(
        &mut self,
        key: Key,
        written: &[(usize, usize)],
        mut observed: Vec<(usize, usize)>,
    ) {
        let steps = self.steps;
        observed.retain(|(at, _)| steps[*at].outcome == Outcome::Done);
        observed.sort_by_key(|(_, version)| *version);
        let mut observed = observed.into_iter().peekable();
        // The last-started transaction that did not observe the current writer.
        let mut latest = None;
        for &(writer, version) in written {
            while let Some((at, _)) = observed.next_if(|(_, found)| *found <= version) {
                latest = latest.max(Some((steps[at].began, at)));
            }
            if let (Outcome::Unknown(_), Some((began, at))) = (&steps[writer].outcome, latest)
                && began > steps[writer].ended
            {
                let what = format!("{key} was answered without the step, which then appeared");
                self.report(Anomaly::LateUnknown, what, &[writer, at]);
            }
        }
    }

    fn check_cycles(&mut self, graph: &Graph) {
        let Some(cycle) = graph.short_cycle() else {
            return;
        };
        let steps: Vec<usize> = cycle.iter().map(|(at, _)| *at).collect();
        let reason = |(&(at, why), next): (&(usize, Dependency), &usize)| {
            let (one, next) = (self.steps[at].began, self.steps[*next].began);
            match why {
                Dependency::WriteWrite(key) => format!("T{one} wrote {key} before T{next} (ww)"),
                Dependency::WriteRead(key) => format!("T{one} was seen in {key} by T{next} (wr)"),
                Dependency::ReadWrite(key) => format!("T{one} read {key} without T{next} (rw)"),
                Dependency::Connection => format!("its connection sent T{one} in this order"),
                Dependency::RealTime => format!("T{one} ended before T{next} began"),
            }
        };
        let reasons: Vec<String> = cycle
            .iter()
            .zip(steps.iter().cycle().skip(1))
            .map(reason)
            .collect();
        self.report(Anomaly::Cycle, reasons.join("; "), &steps);
    }
}
