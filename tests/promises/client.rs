//! A client that tries again until it is served.

use std::thread;
use std::time::Duration;

use support::launch::holds_within;
use support::process::TIMEOUT;
use support::wire::{Value, Wire};

/// Sends a command until the reply is no error. The command must be one that may run twice.
pub fn insist(wire: &mut Wire, line: &str) -> Value {
    let mut reply = Value::Nil;
    let is_served = holds_within(TIMEOUT, 20, || {
        reply = wire.say(line);
        !reply.is_error()
    });
    assert!(is_served, "{line:.60}: {reply:?}");
    reply
}

/// Writes numbered keys before, during and after `event`. Returns how many there are; all were confirmed.
pub fn write_around(wire: &mut Wire, event: impl FnOnce() + Send) -> usize {
    let mut count = 0;
    let mut write = || {
        assert_eq!(
            insist(wire, &format!("SET key:{count} {count}")),
            "OK".into()
        );
        count += 1;
    };
    (0..100).for_each(|_| write());
    thread::scope(|scope| {
        let event = scope.spawn(event);
        while !event.is_finished() {
            write();
            // Few keys are enough, and each is read again.
            thread::sleep(Duration::from_millis(2));
        }
    });
    (0..100).for_each(|_| write());
    count
}

/// Asserts that the keys of [`write_around`] are there.
pub fn assert_written(wire: &mut Wire, count: usize) {
    for n in 0..count {
        let value = insist(wire, &format!("GET key:{n}"));
        assert_eq!(value, n.to_string().as_str().into());
    }
}
