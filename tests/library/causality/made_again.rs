//! A large sorted set is deleted and recreated atomically, while another replica concurrently adds a member. That replica must
//! recount the rows and rebuild the index.
//!
//! Searching the changed rows for each stored row would take quadratic time and lock the partition for minutes. Computation takes
//! no simulated time, so the simulator detects such work only if it reads the disk (`Plant::RowsSoughtFromTheFirst`).

use std::ops::Range;

use redynamo::base::kind::{Kind, RowTag};
use redynamo::causality::expiry::Deadline;
use redynamo::model::name::with_hash_prefix;
use redynamo::model::score::to_stored_bytes;
use redynamo::model::{Draft, ElementRange, Fault, KeyReader, Ttl};

use super::real::{Machine, REGION};

const MEMBERS: u64 = 100_000;

fn add(draft: &mut Draft, members: Range<u64>) -> Result<(), Fault> {
    draft.open_key_for_write(b"z", Kind::Zset)?;
    for member in members {
        let name = with_hash_prefix(format!("e{member}").as_bytes());
        let score = to_stored_bytes(member as f64);
        draft.put_element(b"z", Kind::Zset, &name, score, Ttl::Set(Deadline::Never))?;
    }
    Ok(())
}

/// How many members the key summary counts, and how many the index lists.
fn sizes(machine: &Machine) -> (u64, u64) {
    machine.replica.with_region_view(REGION, 0, |view| {
        let held = view.open_collection(b"z", Kind::Zset).unwrap().unwrap();
        let index = view.iter_elements(b"z", held, RowTag::ZSET_INDEX, ElementRange::default());
        (held.count, index.unwrap().count() as u64)
    })
}

#[test]
fn recreating_a_large_sorted_set_keeps_a_concurrently_added_member() {
    let [coordinator, owner] = [1, 2].map(Machine::new);
    let (_, filled) = coordinator.run(|draft| add(draft, 0..MEMBERS)).unwrap();
    owner.apply(&filled.unwrap()).unwrap();
    let (_, unseen) = owner.run(|draft| add(draft, MEMBERS..MEMBERS + 1)).unwrap();
    let made_again = coordinator.run(|draft| {
        draft.remove(b"z")?;
        add(draft, 2 * MEMBERS..3 * MEMBERS)
    });
    owner.apply(&made_again.unwrap().1.unwrap()).unwrap();
    coordinator.apply(&unseen.unwrap()).unwrap();
    for machine in [&owner, &coordinator] {
        assert_eq!(sizes(machine), (MEMBERS + 1, MEMBERS + 1));
    }
    assert_eq!(
        owner.replica.reclaimer().merkle_root_and_clock_hash(REGION),
        coordinator
            .replica
            .reclaimer()
            .merkle_root_and_clock_hash(REGION)
    );
}
