//! The statistics of `HOTKEYS`. Its errors are tested in `tests/differential/newer/hotkeys.txt`.

use super::cluster_mode::{cluster_of, modes};
use super::process::{Cluster, eventually};
use super::users::ok;
use super::wire::{Value, Wire, request};

fn result(wire: &mut Wire, field: &str) -> Value {
    wire.say("HOTKEYS GET").items()[0].field(field).clone()
}

#[test]
fn hotkeys_ranks_keys_by_network_bytes_and_cpu_time() {
    let cluster = Cluster::of(1, &[]);
    let wire = &mut cluster.nodes[0].wire();
    ok(
        wire,
        &[
            "HOTKEYS START METRICS 2 CPU NET COUNT 4",
            "SET a 1",
            "MSET b 1 c 2",
        ],
    );
    wire.say("GET none");
    // Redis 8.8 gives these figures.
    let ranked = [("a", 32), ("none", 28), ("c", 23), ("b", 23)]
        .map(|(key, bytes)| [key.into(), Value::Int(bytes)]);
    assert_eq!(result(wire, "by-net-bytes").items(), ranked.concat());
    assert_eq!(result(wire, "net-bytes-all-commands-all-slots").int(), 107);
    assert!(result(wire, "by-cpu-time-us").field("a").int() > 0);

    // More keys than the ranking holds.
    let cold: Vec<_> = (0..2_000)
        .map(|n| request(&["GET", &format!("{n:01000}")]))
        .collect();
    for some in cold.chunks(20) {
        wire.pipeline(some);
        wire.pipeline(&[
            request(&["MULTI"]),
            request(&["SET", "hot", &"v".repeat(200)]),
            request(&["EXEC"]),
        ]);
    }
    assert!(
        wire.say("INFO")
            .text()
            .contains("hotkeys-tracking-active:1")
    );
    ok(wire, &["HOTKEYS STOP", "SET hot v"]);
    let ranked = result(wire, "by-net-bytes");
    assert_eq!(
        (ranked.items().len(), ranked.field("hot").int()),
        (8, 23_900)
    );

    ok(wire, &["HOTKEYS START METRICS 1 CPU DURATION 1"]);
    eventually("it ends by itself", || {
        result(wire, "tracking-active").int() == 0
    });
    assert_eq!(result(wire, "collection-duration-ms").int(), 1000);
}

#[test]
fn hotkeys_honours_the_sample_and_slots_options() {
    let cluster = cluster_of(1);
    let wire = &mut Wire::to(modes(&cluster)[0]);
    assert_eq!(
        wire.say("HOTKEYS START METRICS 1 NET SLOTS 2 1 1").error(),
        "ERR duplicate slot number"
    );
    ok(
        wire,
        &["HOTKEYS START METRICS 1 NET SAMPLE 4 SLOTS 4 15495 3 1 2"],
    );
    for key in ["a", "b"] {
        wire.pipeline(&vec![request(&["GET", key]); 400]);
    }
    let slots = result(wire, "selected-slots");
    assert_eq!(slots.items()[0].items(), [Value::Int(1), Value::Int(3)]);
    assert_eq!(slots.items()[1].items(), [Value::Int(15495)]);
    assert_eq!(
        result(wire, "net-bytes-all-commands-all-slots").int(),
        20_000
    );
    assert_eq!(
        result(wire, "net-bytes-all-commands-selected-slots").int(),
        10_000
    );
    let sampled = result(wire, "net-bytes-sampled-commands-selected-slots");
    assert!((1_000..4_000).contains(&sampled.int()));
    assert_eq!(result(wire, "by-net-bytes").items(), ["a".into(), sampled]);
}
