//! A node holds more data than memory.

use redynamo::base::rng::Rng;
use support::process::{Cluster, eventually};

use super::client::insist;

const MEGABYTES: usize = 128;
const VALUE_BYTES: usize = 50_000;

#[test]
fn twice_maxmemory_of_data_is_stored_and_read_back() {
    let cluster = Cluster::of(1, &["--maxmemory", &format!("{MEGABYTES}mb")]);
    let (mut wire, mut rng) = (cluster.nodes[0].wire(), Rng::new(1));
    let count = 2 * (MEGABYTES << 20) / VALUE_BYTES;
    // Each value is another window of a text that does not compress.
    let letter = |_| char::from(b'0' + rng.below(64) as u8);
    let text = String::from_iter((0..count * 100 + VALUE_BYTES).map(letter));
    let value = |n: usize| &text[n * 7_919 % count * 100..][..VALUE_BYTES];
    for n in 0..count {
        // A write is refused while those before it fill the memory.
        let key = n.to_string();
        eventually("there is room", || {
            wire.call(&["SET", &key, value(n)]) == "OK".into()
        });
    }
    for n in 0..count {
        assert!(
            insist(&mut wire, &format!("GET {n}")) == value(n).into(),
            "key {n}"
        );
    }
    let resident = cluster.nodes[0].resident_bytes() as usize >> 20;
    assert!(resident <= MEGABYTES * 11 / 10, "{resident} MB");
}
