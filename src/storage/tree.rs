//! The Merkle tree: the digest by which two replicas find where their rows of a region differ.
//!
//! The tree has three levels: a root, 32 branches and 1,024 leaves. A leaf covers a token range and is the XOR of its rows'
//! hashes, so adding and removing a row are the same operation and order does not matter. The caller computes 128-bit row hashes
//! keyed with a cluster secret, so clients cannot choose rows that cancel out.
//!
//! Trees are kept in memory and restored from checkpoints. Each takes at most 17 KiB, and an empty one allocates nothing.
//!
//! A row's hash covers its key and dots, not its payload: the payload of a dot never changes, and the engine checksums
//! its own blocks.

/// The number of leaves, which determines how precisely differences are located.
pub const LEAVES: usize = 1024;

pub const BRANCHES: usize = 32;

pub const LEAVES_PER_BRANCH: usize = LEAVES / BRANCHES;

/// The Merkle tree of one region. It allocates nothing until the first row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HashTree(Option<Box<Levels>>);

/// The hashes of one tree node's children, as exchanged between replicas.
pub type Hashes = [u128; 32];

/// The hashes of a non-empty tree. A parent is the XOR of its children, so the same XOR updates every level.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Levels {
    root: u128,
    branches: Hashes,
    leaves: [Hashes; BRANCHES],
}

impl HashTree {
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a row's hash, or removes it if present. `leaf` is taken modulo [`LEAVES`].
    #[inline]
    pub fn xor_into_leaf(&mut self, leaf: usize, hash: u128) {
        let branch = leaf / LEAVES_PER_BRANCH % BRANCHES;
        let leaf = leaf % LEAVES_PER_BRANCH;
        let levels = self.0.get_or_insert_default();
        levels.leaves[branch][leaf] ^= hash;
        levels.branches[branch] ^= hash;
        levels.root ^= hash;
    }

    /// XORs another tree into this one.
    pub fn xor_with(&mut self, other: &HashTree) {
        let leaves = other.0.iter().flat_map(|it| it.leaves.as_flattened());
        for (leaf, hash) in leaves.enumerate() {
            self.xor_into_leaf(leaf, *hash);
        }
    }

    /// Prefetches into the CPU cache the hashes that an update of `leaf` changes.
    #[inline]
    pub fn prefetch(&self, leaf: usize) -> u128 {
        let branch = leaf / LEAVES_PER_BRANCH % BRANCHES;
        let leaf = leaf % LEAVES_PER_BRANCH;
        self.0.as_ref().map_or(0, |levels| {
            levels.leaves[branch][leaf] ^ levels.branches[branch] ^ levels.root
        })
    }

    /// Returns the hash of all rows; 0 if there are none.
    #[inline]
    pub fn root(&self) -> u128 {
        self.0.as_ref().map_or(0, |levels| levels.root)
    }

    /// Returns the hashes of the root's children.
    #[inline]
    pub fn branches(&self) -> Hashes {
        self.0.as_ref().map_or([0; BRANCHES], |it| it.branches)
    }

    /// Returns the leaf hashes of a branch. `branch` is taken modulo [`BRANCHES`].
    pub fn leaves(&self, branch: usize) -> Hashes {
        self.0.as_ref().map_or([0; LEAVES_PER_BRANCH], |levels| {
            levels.leaves[branch % BRANCHES]
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use redynamo_base::rng::Rng;
    use std::collections::BTreeSet;

    type Row = (usize, u128);

    fn row() -> impl Strategy<Value = Row> {
        (
            0..LEAVES,
            any::<u128>().prop_filter("a hash of 0 is nothing", |h| *h != 0),
        )
    }

    fn tree<'a>(rows: impl IntoIterator<Item = &'a Row>) -> HashTree {
        let mut tree = HashTree::new();
        rows.into_iter()
            .for_each(|(leaf, hash)| tree.xor_into_leaf(*leaf, *hash));
        tree
    }

    /// Finds the differing leaves as a replica does, descending only where hashes differ.
    fn find(mine: &HashTree, theirs: &HashTree) -> Vec<usize> {
        if mine.root() == theirs.root() {
            return Vec::new();
        }
        let differing = |a: Hashes, b: Hashes| (0..a.len()).filter(move |at| a[*at] != b[*at]);
        differing(mine.branches(), theirs.branches())
            .flat_map(|b| {
                differing(mine.leaves(b), theirs.leaves(b))
                    .map(move |leaf| b * LEAVES_PER_BRANCH + leaf)
            })
            .collect()
    }

    proptest! {
        #[test]
        fn merkle_tree_is_independent_of_insertion_order(rows in prop::collection::btree_set(row(), 0..50), seed: u64) {
            let mut shuffled: Vec<Row> = rows.iter().copied().collect();
            Rng::new(seed).shuffle(&mut shuffled);
            prop_assert_eq!(tree(&rows), tree(&shuffled));
        }

        #[test]
        fn adding_and_removing_the_same_rows_yields_an_empty_merkle_tree(rows in prop::collection::vec(row(), 0..50)) {
            let gone = tree(rows.iter().chain(&rows));
            prop_assert_eq!(gone.root(), 0);
            prop_assert_eq!(find(&gone, &HashTree::new()), Vec::<usize>::new());
        }

        #[test]
        fn merkle_comparison_finds_exactly_the_leaves_with_differing_rows(
            common in prop::collection::btree_set(row(), 0..50),
            mine in prop::collection::btree_set(row(), 0..10),
            theirs in prop::collection::btree_set(row(), 0..10),
        ) {
            let mine: BTreeSet<Row> = common.union(&mine).copied().collect();
            let theirs: BTreeSet<Row> = common.union(&theirs).copied().collect();
            let expected: BTreeSet<usize> = mine.symmetric_difference(&theirs).map(|(leaf, _)| *leaf).collect();
            let found: BTreeSet<usize> = find(&tree(&mine), &tree(&theirs)).into_iter().collect();
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn each_merkle_tree_hash_is_the_xor_of_its_children() {
        let mut rng = Rng::new(1);
        let rows: Vec<Row> = (0..5000)
            .map(|_| (rng.below(1024) as usize, u128::from(rng.next_u64()) << 17))
            .collect();
        let tree = tree(&rows);
        let xor = |hashes: Hashes| hashes.into_iter().fold(0, |a, b| a ^ b);
        assert_eq!(tree.root(), xor(tree.branches()));
        (0..BRANCHES).for_each(|b| assert_eq!(tree.branches()[b], xor(tree.leaves(b))));
    }

    #[test]
    fn empty_merkle_tree_has_the_size_of_a_pointer() {
        assert_eq!(size_of::<HashTree>(), size_of::<usize>());
        assert_eq!(HashTree::new().leaves(31), [0; 32]);
    }
}
