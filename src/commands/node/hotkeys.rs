//! Parses `HOTKEYS` requests. The `server` module performs the measurement.

use std::collections::BTreeSet;

use crate::core::call::{Call, Cursor, is_one_of};
use crate::core::errors::{Answer, CommandError, SYNTAX};
use crate::core::host::Host;
use crate::core::operator::{HotkeysOptions, HotkeysRequest};
use crate::core::session::{ClientMode, Session};
use crate::core::spec::{Flags, Group, Handler, NodeFn, Spec};
use crate::core::syntax::ArgumentKind;
use crate::help;
use redynamo_base::num::parse_i64;
use redynamo_ring::slot::SLOTS;

pub static TABLE: &[Spec] = &[
    sub("GET", "", get)
        .doc("Returns the keys that took the most time or network traffic.", "8.6.0", "O(K), K the number of keys returned")
        .tips(&["nondeterministic_output", "request_policy:special", "response_policy:special"]),
    help::spec("HOTKEYS", Group::Server, "8.6.1"),
    sub("RESET", "", |_, _, host| host.hotkeys(HotkeysRequest::Reset)).doc("Discards the results of hot key tracking, which must be stopped first.", "8.6.0", "O(1)"),
    sub("START", "METRICS count [CPU] [NET] [COUNT k] [DURATION seconds] [SAMPLE ratio] [SLOTS count slot [slot ...]]", start)
        .arity(-2)
.argument_kinds(&[("k", ArgumentKind::Integer), ("ratio", ArgumentKind::Integer)])
        .doc("Begins to measure which keys this node's clients use most.", "8.6.0", "O(1)"),
    sub("STOP", "", |_, _, host| host.hotkeys(HotkeysRequest::Stop)).doc("Stops tracking hot keys, and keeps the results for HOTKEYS GET.", "8.6.0", "O(1)"),
];

const fn sub(name: &'static str, syntax: &'static str, run: NodeFn) -> Spec {
    Spec::new(name, syntax, Group::Server, Handler::Node(run))
        .of("HOTKEYS")
        .flags(Flags::ADMIN.and(Flags::NOSCRIPT))
        .tips(&["request_policy:special"])
}

fn get(_: &Call, session: &Session, host: &dyn Host) -> Answer {
    host.hotkeys(HotkeysRequest::Get(own_slots(session, host)))
}

fn start(call: &Call, session: &Session, host: &dyn Host) -> Answer {
    host.hotkeys(HotkeysRequest::Start(options(call, session, host)))
}

fn options(
    call: &Call,
    session: &Session,
    host: &dyn Host,
) -> Result<HotkeysOptions, CommandError> {
    let mut rest = call.cursor(2);
    if !rest.take("METRICS") || rest.rest().is_empty() {
        return Err("ERR METRICS parameter is required".into());
    }
    let count = positive(&mut rest, 2, "ERR METRICS count must be > 0 and <= 2")?;
    let metrics = rest
        .next_args(count as usize)
        .ok_or("ERR METRICS count does not match number of metric types provided")?;
    let has = |name: &str| match metrics.iter().filter(|it| is_one_of(it, &[name])).count() {
        2 => Err(format!("ERR METRICS {name} defined more than once!")),
        times => Ok(times == 1),
    };
    let mut options = HotkeysOptions {
        cpu: has("CPU")?,
        net: has("NET")?,
        count: 10,
        seconds: None,
        sample: 1,
        slots: None,
    };
    if !options.cpu && !options.net {
        return Err("ERR METRICS no valid metrics passed. Supported: CPU|NET".into());
    }
    while rest.rest().len() >= 2 {
        if rest.take("COUNT") {
            options.count = positive(&mut rest, 64, "ERR COUNT must be between 1 and 64")? as usize;
        } else if rest.take("DURATION") {
            let error = "ERR DURATION must be between 1 and 1000000";
            options.seconds = Some(positive(&mut rest, 1_000_000, error)?);
        } else if rest.take("SAMPLE") {
            let error = "ERR SAMPLE ratio must be positive";
            options.sample = positive(&mut rest, i32::MAX.into(), error)?;
        } else if !rest.take("SLOTS") {
            return Err(SYNTAX.into());
        } else if session.mode != ClientMode::Cluster {
            return Err("ERR SLOTS parameter cannot be used in non-cluster mode".into());
        } else if options.slots.is_some() {
            return Err("ERR SLOTS parameter already specified".into());
        } else {
            options.slots = Some(slots(&mut rest, &own_slots(session, host))?);
        }
    }
    rest.finish().map(|()| options)
}

fn slots(rest: &mut Cursor, own: &BTreeSet<u16>) -> Result<BTreeSet<u16>, CommandError> {
    let error = "ERR SLOTS count must be between 1 and 16384";
    let count = positive(rest, SLOTS.into(), error)?;
    let mut slots = BTreeSet::new();
    let args = rest.next_args(count as usize);
    for arg in args.ok_or("ERR not enough slot numbers provided")? {
        let slot = parse_i64(arg).and_then(|slot| u16::try_from(slot).ok());
        let slot = slot
            .filter(|slot| *slot < SLOTS)
            .ok_or("ERR Invalid or out of range slot")?;
        if !own.contains(&slot) {
            return Err(format!("ERR slot {slot} not handled by this node").into());
        }
        if !slots.insert(slot) {
            return Err("ERR duplicate slot number".into());
        }
    }
    Ok(slots)
}

/// Returns the slots that this client routes to this node: all slots in standalone mode.
fn own_slots(session: &Session, host: &dyn Host) -> BTreeSet<u16> {
    if session.mode != ClientMode::Cluster {
        return (0..SLOTS).collect();
    }
    let cluster = host.cluster();
    let own = cluster
        .slots
        .iter()
        .filter(|(.., node)| cluster.nodes.get(*node).is_some_and(|it| it.myself));
    own.flat_map(|(first, last, _)| *first..=*last).collect()
}

fn positive(rest: &mut Cursor, most: i64, error: &'static str) -> Result<u64, CommandError> {
    let number = parse_i64(rest.expect()?).filter(|it| (1..=most).contains(it));
    Ok(number.ok_or(error)?.unsigned_abs())
}
