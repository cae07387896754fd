//! The upper bits of client ids, which tell the runs of all nodes apart without any agreement between them.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use redynamo_base::id::NodeId;

const PREFIX_BITS: u32 = 20;

/// Returns the prefix for the clients of `me`, given the id and incarnation of each member. A single node has 0. Each run of a
/// member draws three candidates, and uses the first that no other has drawn.
pub(crate) fn id_prefix(me: NodeId, runs: impl Iterator<Item = (NodeId, u64)>) -> u64 {
    let (own, others): (Vec<_>, Vec<_>) = runs.partition(|(id, _)| *id == me);
    if others.is_empty() {
        return 0;
    }
    let taken = Vec::from_iter(others.into_iter().flat_map(candidates));
    let mut own = own.into_iter().flat_map(candidates);
    own.find(|it| *it != 0 && !taken.contains(it)).unwrap_or(0)
}

fn candidates((id, incarnation): (NodeId, u64)) -> [u64; 3] {
    let hash = xxh3_64_with_seed(&id.0.to_be_bytes(), incarnation);
    [0, 1, 2].map(|at| (hash >> (at * PREFIX_BITS)) % (1 << PREFIX_BITS))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn members_that_draw_the_same_prefix_use_different_ones() {
        let mut drawn = HashMap::new();
        let draws_again = |id| Some([drawn.insert(candidates((id, 1))[0], id)?, id]);
        let pair = (1..).map(NodeId).find_map(draws_again).unwrap();
        let prefixes = pair.map(|me| id_prefix(me, pair.into_iter().map(|id| (id, 1))));
        assert_ne!(prefixes[0], prefixes[1]);
        assert!(!prefixes.contains(&candidates((pair[0], 1))[0]));
    }
}
