//! An approximate search finds nearly the same neighbours as an exact one.

use super::*;
use redynamo_base::rng::Rng;
use redynamo_base::type_settings::TypeSettings;

const DIMENSIONS: usize = 24;
const DOCUMENTS: u64 = 6_000;

fn any_vector(rng: &mut Rng) -> Bytes {
    let mut centre = Rng::new(rng.below(20));
    let component = |_| (centre.below(100) + rng.below(100)) as f32 - 90.0;
    (0..DIMENSIONS)
        .map(component)
        .flat_map(f32::to_le_bytes)
        .collect()
}

fn put(indexes: &LocalIndexes, number: u64, vector: Bytes) {
    let line = format!("HSET k{number} third {} rare {} v", number % 3, number % 50);
    write_words(indexes, &[words(&line), vec![vector]].concat());
}

fn found(shard: &Shard, (query, vector): (&str, &Bytes), is_exact: bool) -> Vec<Bytes> {
    shard
        .index
        .replica
        .row_cache()
        .set_type_settings(TypeSettings {
            has_exact_vectors: is_exact,
            ..TypeSettings::default()
        });
    let options = words("NOCONTENT LIMIT 0 10000 DIALECT 2 PARAMS 2 v");
    let args = [
        words("FT.SEARCH i"),
        vec![query.to_owned().into()],
        options,
        vec![vector.clone()],
    ];
    let request = SearchRequest::of_search(shard.definition(), &args.concat()).unwrap();
    let answer = shard.search(&request, &mut Allowance::without_deadline());
    answer.unwrap().hits.into_iter().map(|it| it.key).collect()
}

fn definition(metric: &str) -> String {
    format!(
        "FT.CREATE i SCHEMA third TAG rare TAG v VECTOR HNSW 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC {metric}"
    )
}

fn assert_recall(metric: &str, radius: f64) {
    let (definition, mut rng) = (definition(metric), Rng::new(1));
    let indexes = with_indexes(&[&definition]);
    (0..DOCUMENTS).for_each(|n| put(&indexes, n, any_vector(&mut rng)));
    settle(&indexes);
    for n in 0..500 {
        put(&indexes, n, any_vector(&mut rng));
        write(&indexes, &format!("DEL k{}", n + 500));
    }
    let shard = shard_of(&indexes, &definition, (&[PARTITION], 0));
    assert!(shard.index.lists(2).unwrap().len() > 10);
    for query in [
        "*=>[KNN 10 @v $v]",
        "*=>[KNN 100 @v $v EF_RUNTIME 200]",
        "@third:{1}=>[KNN 10 @v $v]",
        "@rare:{7}=>[KNN 10 @v $v]",
        &format!("@v:[VECTOR_RANGE {radius} $v]"),
    ] {
        let (mut due, mut missed) = (0, 0);
        for _ in 0..20 {
            let vector = any_vector(&mut rng);
            let [exact, near] = [true, false].map(|it| found(&shard, (query, &vector), it));
            assert!(near.len() == exact.len() || query.contains("RANGE"));
            due += exact.len();
            missed += exact.iter().filter(|it| !near.contains(it)).count();
        }
        assert!(
            due >= 20 && missed * 100 <= due * 3,
            "{query}: {missed} of {due}"
        );
    }
}

#[test]
fn euclidean_neighbours_are_found() {
    assert_recall("L2", 25_000.0);
}

#[test]
fn cosine_neighbours_are_found() {
    assert_recall("COSINE", 0.3);
}

#[test]
fn inner_product_neighbours_are_found() {
    assert_recall("IP", 0.0);
}

#[test]
fn equal_vectors_and_those_without_a_direction_fill_lists_like_others() {
    let (definition, mut rng) = (definition("COSINE"), Rng::new(1));
    let indexes = with_indexes(&[&definition]);
    let (same, single) = (any_vector(&mut rng), any_vector(&mut rng));
    for n in 0..2_400 {
        put(
            &indexes,
            n,
            if n % 2 == 0 {
                same.clone()
            } else {
                vec![0; same.len()].into()
            },
        );
    }
    put(&indexes, 2_400, single.clone());
    let shard = shard_of(&indexes, &definition, (&[PARTITION], 0));
    let lists = shard.index.lists(2).unwrap();
    let sizes = Vec::from_iter(lists.iter().map(|it| it.content));
    assert!(
        sizes.len() < 20 && sizes.iter().all(|it| *it < 1_024),
        "{sizes:?}"
    );
    assert_eq!(
        found(&shard, ("*=>[KNN 1 @v $v]", &single), false),
        ["k2400"]
    );
    assert_eq!(
        found(&shard, ("*=>[KNN 3000 @v $v]", &single), false).len(),
        2_401
    );
}
