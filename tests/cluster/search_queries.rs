//! What queries mean. The expected answers follow from Redis' documentation and source, or are computed here.

use redynamo::base::rng::Rng;

use super::process::{Cluster, SPREAD};
use super::wire::{Value, Wire, request};

const CREATE: &str = "FT.CREATE i SCHEMA title TEXT WEIGHT 2 SORTABLE weight NUMERIC body TEXT tags TAG INDEXMISSING place GEO \
    v VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2";

/// Each query of dialect 2 with the keys that it matches.
const QUERIES: &[(&str, &str)] = &[
    ("*", "abcd"),
    ("", ""),
    ("the", ""),
    ("RUN", "ab"),
    ("\"running\"", "a"),
    ("@body:run", "b"),
    ("@title|body:fox", "ac"),
    ("quick fox", "ac"),
    ("\"quick fox\"", "c"),
    ("\"fox quick\"", ""),
    ("(quick fox)=>{$slop:1; $inorder:true}", "ac"),
    ("(fox quick)=>{$slop:1; $inorder:true}", ""),
    ("quick brown | dogs", "ab"),
    ("-quick", "bd"),
    ("-brown quick", "c"),
    ("quick ~brown", "ac"),
    ("qui*", "ac"),
    ("q*", ""),
    ("*own", "a"),
    ("*uic*", "ac"),
    ("w'f?x'", "ac"),
    ("%brwn%", "a"),
    ("e\\-mail", "d"),
    ("mail", ""),
    ("ÄRGER", "d"),
    ("@tags:{RED}", "ab"),
    ("@tags:{dark blue | a\\-b}", "ac"),
    ("@tags:{\"a-b\"}", "c"),
    ("@tags:{da*} @tags:{$tag}", "a"),
    ("ismissing(@tags)", "d"),
    ("@weight:[-1.5 2]", "abc"),
    ("@weight:[(-1.5 (2]", "b"),
    ("@weight:[2 +inf]", "c"),
    ("@weight>=$zero", "bc"),
    ("@weight!=0", "acd"),
    ("@place:[13.4 52.5 100 km]", "a"),
    ("@place:[13.4 52.5 1000 km]", "ab"),
    ("@v:[VECTOR_RANGE 1 $origin]", "ab"),
    ("*=>[KNN 1 @v $origin]", "a"),
    ("(-@tags:{red})=>[KNN 2 @v $origin AS d]", "c"),
];

const AGGREGATIONS: &[(&str, &str)] = &[
    (
        "GROUPBY 0 REDUCE COUNT 0 AS n REDUCE SUM 1 @weight AS s",
        "1 n 4 s 0.5",
    ),
    (
        "SORTBY 2 @weight DESC LIMIT 1 1 APPLY (@weight+1)/3*2^2 AS x",
        "4 weight 0 x 1.33333333333",
    ),
    (
        "LOAD 2 @__key @weight FILTER exists(@weight)&&@weight<0",
        "1 __key a weight -1.5",
    ),
    (
        "LOAD 1 @tags FILTER exists(@tags) APPLY split(lower(@tags)) AS t GROUPBY 1 @t REDUCE COUNT 0 AS n SORTBY 2 @n DESC MAX 1",
        "3 t red n 2",
    ),
];

fn blob(floats: &[f32]) -> Vec<u8> {
    floats.iter().flat_map(|it| it.to_le_bytes()).collect()
}

fn flat(value: &Value) -> String {
    match value {
        Value::Many(items) => Vec::from_iter(items.iter().map(flat)).join(" "),
        other => other.text(),
    }
}

fn filled(nodes: usize) -> (Cluster, Wire) {
    let cluster = Cluster::of(nodes, &["--partitions", "8", SPREAD[0], SPREAD[1]]);
    let mut wire = cluster.nodes[0].wire();
    assert_eq!(wire.say(CREATE), "OK".into());
    for fields in [
        "a/title/Running/body/the quick brown fox/tags/Red, dark blue/weight/-1.5/place/13.3,52.4",
        "b/title/dogs/body/It runs./tags/red/weight/0/place/2.35,48.85",
        "c/title/Quick, the fox!/tags/a-b/weight/2",
        "d/body/e\\-mail ärger",
        "e/body/quick/weight/heavy",
    ] {
        assert!(
            wire.call(&Vec::from_iter(format!("HSET/{fields}").split('/')))
                .int()
                > 0
        );
    }
    for (key, vector) in [(b"a", [0.0, 0.5]), (b"b", [1.0, 0.0]), (b"c", [3.0, 4.0])] {
        assert_eq!(
            wire.call(&[b"HSET", &key[..], b"v", &blob(&vector)]).int(),
            1
        );
    }
    (cluster, wire)
}

fn search(wire: &mut Wire, query: &[u8], options: &str) -> Value {
    let options = format!("DIALECT 2 {options} PARAMS 6 tag red zero 0 origin \0\0\0\0\0\0\0\0");
    let options = options.split_whitespace().map(str::as_bytes);
    wire.call(&Vec::from_iter(
        [b"FT.SEARCH", &b"i"[..], query].into_iter().chain(options),
    ))
}

fn keys(wire: &mut Wire, query: &str, options: &str) -> String {
    let reply = search(wire, query.as_bytes(), &format!("NOCONTENT {options}"));
    assert!(!reply.is_error(), "{query}: {reply:?}");
    let mut keys = Vec::from_iter(reply.items()[1..].iter().map(Value::text));
    keys.sort();
    keys.concat()
}

#[test]
fn queries_and_aggregations_have_the_same_answers_on_one_node_and_on_three_coordinators() {
    for nodes in [1, 3] {
        let (_cluster, mut wire) = filled(nodes);
        for (query, due) in QUERIES {
            assert_eq!(keys(&mut wire, query, ""), *due, "{query}");
        }
        assert_eq!(keys(&mut wire, "-brown quick", "DIALECT 1"), "bcd");
        assert_eq!(keys(&mut wire, "run", "VERBATIM"), "");
        for (query, options, due) in [
            ("*", "SORTBY title DESC NOCONTENT", "4 a c b d"),
            (
                "*",
                "SORTBY weight LIMIT 1 2 RETURN 3 title AS t",
                "4 b t dogs c t Quick, the fox!",
            ),
            (
                "*=>[KNN 9 @v $origin AS d]",
                "SORTBY d DESC RETURN 1 d",
                "3 c d 25 b d 1 a d 0.25",
            ),
        ] {
            assert_eq!(
                flat(&search(&mut wire, query.as_bytes(), options)),
                due,
                "{options}"
            );
        }
        for (stages, due) in AGGREGATIONS {
            assert_eq!(
                flat(&wire.say(&format!("FT.AGGREGATE i * {stages}"))),
                *due,
                "{stages}"
            );
        }
        assert_eq!(flat(&wire.say("FT.TAGVALS i tags")), "a-b dark blue red");
        let info = wire.say("FT.INFO i");
        assert_eq!(
            ["num_docs", "hash_indexing_failures"].map(|it| info.field(it).int()),
            [4, 1]
        );
        assert_eq!(wire.say("HGET e weight"), "heavy".into());

        // Two of four documents have "fox". With the title counted twice, their lengths are 5, 3, 4 and 2.
        let bm25 = |frequency: f64, length: f64| {
            2f64.ln() * frequency * 2.2 / (frequency + 1.2 * (0.25 + 0.75 * length / 3.5))
        };
        let scored = search(&mut wire, b"fox", "NOCONTENT WITHSCORES");
        for (at, due) in [(2, bm25(2.0, 4.0)), (4, bm25(1.0, 5.0))] {
            assert!(
                (scored.items()[at].text().parse::<f64>().unwrap() - due).abs() < 1e-6,
                "{scored:?}"
            );
        }
    }
}

#[test]
fn distances_agree_with_plain_arithmetic_for_each_metric_and_type() {
    let (cluster, mut rng) = (Cluster::of(1, &["--partitions", "8"]), Rng::new(1));
    let mut wire = cluster.nodes[0].wire();
    let [one, other] = [(); 2].map(|()| Vec::from_iter((0..43).map(|_| rng.below(9) as f32 - 4.0)));
    wire.call(&["JSON.SET", "k", "$", &format!("{{\"v\":{one:?}}}")]);
    let dot = |one: &[f32], other: &[f32]| {
        one.iter()
            .zip(other)
            .map(|(a, b)| f64::from(a * b))
            .sum::<f64>()
    };
    let (both, first, second) = (dot(&one, &other), dot(&one, &one), dot(&other, &other));
    for (metric, due) in [
        ("L2", first + second - 2.0 * both),
        ("IP", 1.0 - both),
        ("COSINE", 1.0 - both / (first * second).sqrt()),
    ] {
        for (kind, query) in [
            ("FLOAT32", blob(&other)),
            (
                "FLOAT64",
                other
                    .iter()
                    .flat_map(|it| f64::from(*it).to_le_bytes())
                    .collect(),
            ),
            (
                "BFLOAT16",
                other
                    .iter()
                    .flat_map(|it| it.to_le_bytes().into_iter().skip(2))
                    .collect(),
            ),
            ("INT8", other.iter().map(|it| *it as i8 as u8).collect()),
        ] {
            wire.say(&format!("FT.CREATE i ON JSON SCHEMA $.v AS v VECTOR FLAT 6 TYPE {kind} DIM 43 DISTANCE_METRIC {metric}"));
            let words = "FT.SEARCH/i/*=>[KNN 1 @v $q]/DIALECT/2/PARAMS/2/q"
                .split('/')
                .map(str::as_bytes);
            let reply = wire.call(&Vec::from_iter(words.chain([&query[..]])));
            let found: f64 = reply.items()[2].field("__v_score").text().parse().unwrap();
            assert!(
                (found - due).abs() < 1e-5,
                "{metric} {kind}: {found}, not {due}"
            );
            assert_eq!(wire.say("FT.DROPINDEX i"), "OK".into());
        }
    }
}

#[test]
fn a_wrong_or_oversized_query_gets_an_error_that_names_the_cause() {
    let (_cluster, mut wire) = filled(1);
    for (query, options, due) in [
        ("(quick", "", "Syntax error at offset 6"),
        ("@nothing:x", "", "Unknown field at offset 0 near nothing"),
        ("@body:{x}", "", "Expected a TAG field"),
        ("$nothing", "", "Parameter not found `nothing`"),
        (
            "*=>[KNN 1 @v $tag]",
            "",
            "blob size (3) does not match index's expected size (8)",
        ),
        ("*", "SORTBY nothing", "Property `nothing` not loaded"),
        ("*", "LIMIT 0 1000001", "LIMIT exceeds maximum of 1000000"),
        ("*", "HIGHLIGHT", "HIGHLIGHT is not supported"),
        (
            &"(".repeat(100_000),
            "",
            "depth of the query exceeds maximum of 64",
        ),
        (
            &"x ".repeat(100_000),
            "",
            "number of clauses exceeds maximum of 10000",
        ),
        (
            &"x".repeat((1 << 20) + 1),
            "",
            "length of the query in bytes exceeds",
        ),
    ] {
        let reply = search(&mut wire, query.as_bytes(), options);
        assert!(reply.error().contains(due), "{reply:?}");
    }
}

#[test]
fn unusual_documents_neither_stop_the_indexer_nor_match_wrongly() {
    let (_cluster, mut wire) = filled(1);
    assert_eq!(
        wire.say("FT.CREATE greek PREFIX 1 g LANGUAGE greek SCHEMA body TEXT"),
        "OK".into()
    );
    wire.say("HSET g body ισαισα");
    assert_eq!(flat(&wire.say("FT.SEARCH greek ισαισα NOCONTENT")), "1 g");
    for (key, tag) in [(b"x", b"\xff"), (b"y", b"\xfe")] {
        wire.call(&[b"HSET", &key[..], b"tags", tag]);
    }
    assert_eq!(
        flat(&search(&mut wire, b"@tags:{\xff}", "NOCONTENT")),
        "1 x"
    );
    wire.call(&["HSET", "long", "body", &"x".repeat(9 << 20)]);
    wire.call(&["HSET", "many", "tags", &"x,".repeat(100_001)]);
    assert_eq!(
        wire.say("FT.INFO i").field("hash_indexing_failures").int(),
        3
    );
    wire.call(&["HSET", "dense", "body", &"x ".repeat(5_000)]);
    let reply = search(
        &mut wire,
        format!("\"{}\"", "x ".repeat(1_000)).as_bytes(),
        "",
    );
    assert!(reply.error().contains("comparisons with one document"));
}

/// Splices valid texts, and changes some of their bytes.
fn mutated(rng: &mut Rng, texts: &[&str]) -> Vec<u8> {
    let mut bytes = rng.pick(texts).unwrap().as_bytes().to_vec();
    for _ in 0..=rng.below(3) {
        let (at, other) = (
            rng.below(bytes.len() as u64 + 1) as usize,
            rng.pick(texts).unwrap().bytes(),
        );
        let new = match rng.below(3) {
            0 => Vec::from_iter(
                other
                    .skip(rng.below(12) as usize)
                    .take(rng.below(40) as usize),
            ),
            1 => vec![*rng.pick(b"\\\"'*$@%-~|(){}[]:=> .e09\n\0\xc3").unwrap()],
            _ => Vec::new(),
        };
        bytes.splice(at..bytes.len().min(at + rng.below(3) as usize), new);
    }
    bytes
}

/// `REDYNAMO_FUZZ` sets the number of commands.
#[test]
fn mutated_queries_stages_and_definitions_are_answered_without_a_panic() {
    let ((cluster, mut wire), mut rng) = (filled(1), Rng::new(7));
    let [queries, stages] =
        [QUERIES, AGGREGATIONS].map(|all| Vec::from_iter(all.iter().map(|it| it.0)));
    let (count, mut accepted) = (
        std::env::var("REDYNAMO_FUZZ").map_or(5_000, |it| it.parse().unwrap()),
        0,
    );
    for turn in 0..count {
        let mut send = |start: &str, texts: &[&str]| {
            let line = [start.as_bytes(), &mutated(&mut rng, texts)].concat();
            wire.call(&Vec::from_iter(line.split(|it| *it == b' ')))
        };
        let reply = match turn % 20 {
            0 => send("FT.CREATE j", &[&CREATE["FT.CREATE i".len()..]]),
            1 => wire.say("FT.DROPINDEX j"),
            2..7 => send("FT.AGGREGATE i * ", &stages),
            _ => search(
                &mut wire,
                &mutated(&mut rng, &queries),
                ["", "DIALECT 1", "SCORER TFIDF SLOP 1"][turn % 3],
            ),
        };
        accepted += usize::from(!reply.is_error());
    }
    assert!(
        (count / 10..count * 9 / 10).contains(&accepted),
        "{accepted} of {count} were accepted"
    );
    assert!(!cluster.nodes[0].log().contains("panicked"));
    assert_eq!(keys(&mut wire, "*", ""), "abcd");
}

#[test]
fn equal_results_keep_the_order_of_their_last_writes_within_a_millisecond() {
    let cluster = Cluster::of(1, &["--partitions", "8"]);
    let mut wire = cluster.nodes[0].wire();
    assert_eq!(wire.say("FT.CREATE i SCHEMA n NUMERIC"), "OK".into());
    for round in 0..50 {
        let write = |key| request(&["HSET", key, "n", &round.to_string()]);
        wire.pipeline(&["a", "b", "c", "b", "a"].map(write));
        let found = wire.say("FT.SEARCH i * NOCONTENT");
        assert_eq!(found.items()[1..], ["c", "b", "a"].map(Value::from));
    }
}
