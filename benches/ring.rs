//! Compares the layout planner with the three partitioning strategies of the Dynamo paper (§6.2, figure 8), and measures how much
//! data moves when membership changes. Efficiency is mean load divided by maximum load. Metadata per node grows with the number
//! of tokens or partitions. Run with `cargo bench --bench ring`.

use std::collections::BTreeSet;
use std::time::Instant;

use redynamo::base::id::NodeId;
use redynamo::base::rng::Rng;
use redynamo::ring::{Layout, LayoutMember, Partitions, plan};

const NODES: usize = 30;
const REPLICAS: usize = 3;
/// Efficiency is averaged over this many random rings.
const RINGS: u64 = 20;

fn main() {
    redynamo::base::invariant::stop_checking();
    println!("{NODES} nodes, N = {REPLICAS}: mean load by the highest, mean of {RINGS} rings\n");
    println!(
        "| entries | 1: random tokens, cut by them | 2: random tokens, equal parts | 3: Q/S tokens each | redynamo |"
    );
    println!("|---|---|---|---|---|");
    for parts in [64u16, 128, 256, 512, 1024, 2048, 4096] {
        let mean = |efficiency: &dyn Fn(&mut Rng) -> f64| {
            (0..RINGS)
                .map(|seed| efficiency(&mut Rng::new(seed)))
                .sum::<f64>()
                / RINGS as f64
        };
        let tokens = usize::from(parts) / NODES;
        let by_tokens = mean(&|rng| cut_by_tokens(&some_tokens(rng, tokens)));
        let equal = mean(&|rng| equal_parts(&some_tokens(rng, tokens), parts.into()));
        let dealt = mean(&|rng| dealt_parts(rng, parts.into()));
        println!(
            "| {parts} | {by_tokens:.3} | {equal:.3} | {dealt:.3} | {:.3} |",
            planned(parts)
        );
    }
    println!(
        "\nPartitions that change hands (Q = 1024, N = {REPLICAS}), and the least possible:\n"
    );
    grow();
    large();
}

/// Tokens of all nodes on a ring of length 1, in order.
fn some_tokens(rng: &mut Rng, each: usize) -> Vec<(f64, usize)> {
    let mut place = || rng.next_u64() as f64 / u64::MAX as f64;
    let mut tokens: Vec<(f64, usize)> = (0..NODES)
        .flat_map(|node| vec![node; each.max(1)])
        .map(|node| (place(), node))
        .collect();
    tokens.sort_by(|one, other| one.0.total_cmp(&other.0));
    tokens
}

/// Returns the first N distinct nodes on the ring, starting at token `from`.
fn owners(tokens: &[(f64, usize)], from: usize) -> BTreeSet<usize> {
    let mut owners = BTreeSet::new();
    for step in 0..tokens.len() {
        owners.insert(tokens[(from + step) % tokens.len()].1);
        if owners.len() == REPLICAS {
            break;
        }
    }
    owners
}

fn efficiency(loads: &[f64]) -> f64 {
    loads.iter().sum::<f64>() / loads.len() as f64 / loads.iter().copied().fold(0.0, f64::max)
}

/// Strategy 1: the range between two adjacent tokens belongs to the next N nodes on the ring.
fn cut_by_tokens(tokens: &[(f64, usize)]) -> f64 {
    let mut loads = vec![0.0; NODES];
    for (at, (end, _)) in tokens.iter().enumerate() {
        let start = if at == 0 {
            tokens[tokens.len() - 1].0 - 1.0
        } else {
            tokens[at - 1].0
        };
        owners(tokens, at)
            .into_iter()
            .for_each(|node| loads[node] += end - start);
    }
    efficiency(&loads)
}

/// Strategy 2: equal-sized partitions, each owned by the next N nodes on the ring.
fn equal_parts(tokens: &[(f64, usize)], parts: usize) -> f64 {
    let mut loads = vec![0.0; NODES];
    for part in 0..parts {
        let end = (part + 1) as f64 / parts as f64;
        let from = tokens.partition_point(|(token, _)| *token < end) % tokens.len();
        owners(tokens, from)
            .into_iter()
            .for_each(|node| loads[node] += 1.0);
    }
    efficiency(&loads)
}

/// Strategy 3: equal-sized partitions, assigned evenly to nodes and replicated on their ring successors.
fn dealt_parts(rng: &mut Rng, parts: usize) -> f64 {
    let mut dealt: Vec<usize> = (0..parts).map(|part| part % NODES).collect();
    rng.shuffle(&mut dealt);
    let tokens: Vec<(f64, usize)> = dealt.into_iter().map(|node| (0.0, node)).collect();
    let mut loads = vec![0.0; NODES];
    (0..parts).for_each(|part| {
        owners(&tokens, part)
            .into_iter()
            .for_each(|node| loads[node] += 1.0)
    });
    efficiency(&loads)
}

fn even(count: usize) -> Vec<LayoutMember> {
    (0..count)
        .map(|id| LayoutMember {
            id: NodeId(id as u64),
            weight: 1,
            zone: String::new(),
        })
        .collect()
}

fn cut(parts: u16) -> Partitions {
    Partitions::new(parts).expect("a power of two")
}

/// Returns the load-balancing efficiency of redynamo's layout planner.
fn planned(parts: u16) -> f64 {
    let layout = plan(&even(NODES), cut(parts), REPLICAS as u8, None);
    let loads: Vec<f64> = layout
        .members()
        .iter()
        .map(|member| layout.share(member.id).owned as f64)
        .collect();
    efficiency(&loads)
}

fn grow() {
    println!("| nodes | moved | least |\n|---|---|---|");
    let mut last = plan(&even(1), cut(1024), REPLICAS as u8, None);
    for count in [2, 3, 5, 8, 3, 30, 31, 30] {
        let next = plan(&even(count), cut(1024), REPLICAS as u8, Some(&last));
        println!(
            "| {} to {count} | {} | {} |",
            last.members().len(),
            last.moves(&next).len(),
            next.min_moves(&last)
        );
        last = next;
    }
}

/// Times the planner for 100 nodes of mixed weights in five zones: from scratch, and after adding a node.
fn large() {
    let mut rng = Rng::new(7);
    let mut member = |id: u64| LayoutMember {
        id: NodeId(id),
        weight: 1 + rng.below(8) as u32,
        zone: format!("zone-{}", id % 5),
    };
    let mut members: Vec<LayoutMember> = (0..100).map(&mut member).collect();
    println!("\n100 nodes of weights 1 to 8 in 5 zones:\n");
    for parts in [256, 1024, 4096] {
        let timed = |members: &[LayoutMember], last: Option<&Layout>| {
            let began = Instant::now();
            let layout = plan(members, cut(parts), REPLICAS as u8, last);
            assert_eq!(
                layout.check(),
                Ok(()),
                "load follows weight within one partition"
            );
            (layout, began.elapsed().as_secs_f64())
        };
        let (first, fresh) = timed(&members, None);
        members.push(member(100));
        let (next, more) = timed(&members, Some(&first));
        members.pop();
        let moved = first.moves(&next).len();
        let least = next.min_moves(&first);
        println!(
            "- Q = {parts}: planned in {fresh:.2} s; one more in {more:.2} s, {moved} moved, {least} at least"
        );
    }
}
