//! What an earlier release has stored opens and takes writes. `tests/cluster/frozen.rs` checks every kind of data.

use support::frozen::{check, unpack};
use support::process::Node;
use support::wire::Value;

fn opens_and_takes_writes(archive: &str, name: &str, keys: i64) {
    let place = tempfile::tempdir().unwrap();
    unpack(archive, place.path());
    let mut node = Node::new(place.path(), name, &[]);
    check(&mut node.serve().wire(), keys);
    assert_eq!(node.wire().say("INCR count"), Value::Int(43));
    assert_eq!(node.terminate().code(), Some(0));
    assert_eq!(node.serve().wire().say("GET count"), "43".into());
}

#[test]
fn data_of_0_1_0_opens_and_takes_writes() {
    for archive in ["data-2.tar.gz", "data-2-d12b6ca.tar.gz"] {
        opens_and_takes_writes(archive, "frozen", 12);
    }
}

#[test]
fn data_of_0_4_0_opens_and_takes_writes() {
    opens_and_takes_writes("data-5-ef61f5ca.tar.gz", "killed", 29);
}
