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
    ("@title:running quick", "a"),
    ("@title:running qui*", ""),
    ("-brown qui*", "bcd"),
    ("--brown", "a"),
    ("$mail", "d"),
    ("\"$fox\"", ""),
    ("@tags:{$dash*}", "c"),
    ("qui*", "ac"),
    ("q*", ""),
    ("*own", "a"),
    ("*uic*", "ac"),
    ("w'f?x'", "ac"),
    ("%brwn%", "a"),
    ("%bronw%", "a"),
    ("%borwn%", ""),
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
    (
        "APPLY split('') AS t GROUPBY 1 @t REDUCE COUNT 0 AS n APPLY exists(@t) AS t",
        "1 t 0 n 4",
    ),
];

fn blob(floats: &[f32]) -> Vec<u8> {
    floats.iter().flat_map(|it| it.to_le_bytes()).collect()
}

pub fn flat(value: &Value) -> String {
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
    let options = format!(
        "DIALECT 2 {options} PARAMS 10 mail e\\-mail dash a\\- tag red zero 0 origin \0\0\0\0\0\0\0\0"
    );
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
        for (query, options, due) in [
            ("run", "VERBATIM", ""),
            ("fox", "INFIELDS 0", "ac"),
            ("-brown \"quick fox\"", "DIALECT 1", "c"),
            ("fox ~dogs -brown", "DIALECT 1", "ac"),
            ("@title:running the fox", "DIALECT 1", "a"),
            ("@title:running quick fox", "DIALECT 1", ""),
        ] {
            assert_eq!(keys(&mut wire, query, options), due, "{query}");
        }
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
        ("*", "EXPLAINSCORE", "EXPLAINSCORE is not supported"),
        ("*", "SUMMARIZE LEN x", "Bad arguments for SUMMARIZE"),
        (
            "*",
            "SUMMARIZE FIELDS 1 nothing",
            "No such property `nothing`",
        ),
        (
            &"(".repeat(100_000),
            "",
            "depth of the query exceeds maximum of 256",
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
    wire.call(&[
        "HSET",
        "many",
        "tags",
        &String::from_iter((0..100_001).map(|n| format!("{n},"))),
    ]);
    wire.call(&["HSET", "same", "tags", &"x,".repeat(100_001)]);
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
                [
                    "",
                    "DIALECT 1",
                    "SCORER TFIDF SLOP 1",
                    "HIGHLIGHT SUMMARIZE LEN 2",
                ][turn % 4],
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

#[test]
fn infinities_sort_keys_and_limits_follow_redis() {
    let cluster = Cluster::of(1, &[]);
    let mut wire = cluster.nodes[0].wire();
    wire.say("FT.CREATE i SCHEMA t TAG SORTABLE n NUMERIC");
    for line in ["a t Maße n inf", "b t MASSF n -inf", "c t massa n 0"] {
        wire.say(&format!("HSET {line}"));
    }
    let answers = [
        ("FT.SEARCH i @n>inf|@n<-inf DIALECT 2", "0"),
        ("FT.SEARCH i * SORTBY t NOCONTENT", "3 c a b"),
        ("FT.AGGREGATE i * LIMIT 0 0 SORTBY 1 @t MAX 1", "3"),
        (
            "FT.AGGREGATE i * LIMIT 0 1 SORTBY 1 @t MAX 0",
            "3 t massa t masse t massf",
        ),
        (
            "FT.AGGREGATE i * WITHSORTKEYS SORTBY 1 @t MAX 1",
            "3 $massa t massa",
        ),
    ];
    for (line, answer) in answers {
        assert_eq!(flat(&wire.say(line)), answer, "{line}");
    }
}

#[test]
fn an_empty_value_is_refused_only_if_it_is_written_out_for_a_field_without_such_values() {
    let cluster = Cluster::of(1, &[]);
    let mut wire = cluster.nodes[0].wire();
    wire.say("FT.CREATE plain SCHEMA t TEXT g TAG");
    wire.say("FT.CREATE empty SCHEMA t TEXT INDEXEMPTY");
    wire.call(&["HSET", "k", "t", "", "g", ""]);
    let mut ask = |index, query, option| {
        wire.call(&[
            "FT.SEARCH",
            index,
            query,
            option,
            "RETURN",
            "1",
            "t",
            "DIALECT",
            "2",
            "PARAMS",
            "2",
            "p",
            "",
        ])
    };
    assert!(ask("plain", "@t:''", "VERBATIM").is_error());
    assert!(ask("plain", "@g:{''}", "VERBATIM").is_error());
    assert_eq!(flat(&ask("plain", "''", "VERBATIM")), "0");
    assert_eq!(flat(&ask("plain", "@g:{$p}", "VERBATIM")), "0");
    assert_eq!(flat(&ask("empty", "''", "HIGHLIGHT")), "1 k t <b></b>");
    assert_eq!(flat(&ask("empty", "''", "SUMMARIZE")), "1 k t ... ");
}

#[test]
fn clauses_nest_as_deeply_as_in_redis() {
    let (_cluster, mut wire) = filled(1);
    let in_pairs = (1..250).fold("@tags:{red}".to_owned(), |all, n| {
        format!("({all} | @tags:{{n{n}}})")
    });
    assert_eq!(keys(&mut wire, &in_pairs, ""), "ab");
    let alternating = (1..255).fold("fox".to_owned(), |all, n| {
        format!("({all} {})", ["| owl", "quick"][n % 2])
    });
    for options in ["", "DIALECT 1", "SCORER TFIDF"] {
        assert_eq!(keys(&mut wire, &alternating, options), "ac");
    }
}

#[test]
fn stems_do_not_count_towards_the_limit_of_different_words() {
    let (_cluster, mut wire) = filled(1);
    let letter = |n: usize| char::from(b"bcdfghjklmnpqrtvwxz"[n % 19]);
    let word = |n: usize| {
        format!(
            "a{}s ",
            String::from_iter([1, 19, 361, 6_859].map(|it| letter(n / it)))
        )
    };
    wire.call(&[
        "HSET",
        "z",
        "body",
        &String::from_iter((0..51_000).map(word)),
    ]);
    assert_eq!(keys(&mut wire, "acbbb", ""), "z");
}

#[test]
fn the_stages_of_dialect_3_see_the_first_value_of_a_path() {
    let (_cluster, mut wire) = filled(3);
    wire.say("FT.CREATE j ON JSON SCHEMA $..price AS price NUMERIC $colour AS colour TAG");
    for price in [5, 10, 2] {
        wire.say(&format!(
            r#"JSON.SET j{price} $ {{"price":{price},"part":{{"price":1}},"colour":"red"}}"#
        ));
    }
    for (stages, due) in [
        (
            "GROUPBY 1 @colour REDUCE SUM 1 @price AS sum REDUCE MAX 1 @price AS most",
            r#"1 colour ["red"] sum 17 most 10"#,
        ),
        (
            "FILTER @price>7&&@colour=='red' APPLY @price*2 AS colour",
            "1 price [10,1] colour 20",
        ),
        (
            "SORTBY 2 @price ASC MAX 2 APPLY upper(@colour) AS colour",
            "3 price [2,1] colour RED price [5,1] colour RED",
        ),
    ] {
        let reply = wire.say(&format!(
            "FT.AGGREGATE j @colour:{{red}} LOAD 2 @price @colour {stages} DIALECT 3"
        ));
        assert_eq!(flat(&reply), due, "{stages}");
    }
    let unloaded = wire.say("FT.AGGREGATE j * FILTER @price==5 GROUPBY 1 @price DIALECT 3");
    assert_eq!(flat(&unloaded), "1 price [5,1]");
    wire.say("FT.CREATE s ON JSON SCHEMA $.price AS one NUMERIC SORTABLE $..price AS all NUMERIC SORTABLE");
    let sorted = wire.say("FT.SEARCH s * SORTBY one LIMIT 0 1 RETURN 2 one all DIALECT 3");
    assert_eq!(flat(&sorted), "3 j2 one 2 all [2,1]");
    let loaded = wire.say("FT.AGGREGATE s * LOAD 1 @one SORTBY 2 @one DESC MAX 2 DIALECT 3");
    assert_eq!(flat(&loaded), "3 one 10 one 5");
}

#[test]
fn a_filter_decides_which_documents_an_index_has() {
    let (_cluster, mut wire) = filled(3);
    assert_eq!(wire.say("FT.CREATE f FILTER @w>=0&&@__key!='c'||@body=='quick' SCORE_FIELD rank SCHEMA weight AS w TAG"), "OK".into());
    assert_eq!(flat(&wire.say("FT.SEARCH f * NOCONTENT")), "1 b");
    wire.say("HSET a weight 1");
    wire.say("HSET b weight -1");
    wire.say("HSET z body quick rank 0.5");
    assert_eq!(
        flat(&wire.say("FT.SEARCH f * RETURN 2 w rank")),
        "2 a w 1 z "
    );
}

#[test]
fn matches_are_highlighted_and_summarized() {
    let (_cluster, mut wire) = filled(3);
    let filler = "one two three four five six seven eight nine ten";
    wire.call(&[
        "HSET",
        "z",
        "title",
        filler,
        "body",
        &format!("{filler} Owls,  hunting. {filler} owl {filler}"),
    ]);
    for (query, options, due) in [
        (
            "run",
            "HIGHLIGHT RETURN 2 title body SORTBY title DESC",
            "2 a title <b>Running</b> body the quick brown fox b title dogs body It <b>runs</b>.",
        ),
        (
            "qui* -brown",
            "HIGHLIGHT FIELDS 1 title TAGS [ ] RETURN 2 title tags",
            "1 c title [Quick], the fox! tags a-b",
        ),
        (
            "owl hunt",
            "SUMMARIZE FIELDS 1 body LEN 4 SEPARATOR | HIGHLIGHT TAGS [ ] RETURN 1 body",
            "1 z body nine ten [Owls], [hunting]. one two|nine ten [owl] one two|",
        ),
        (
            "owl hunt",
            "SUMMARIZE FRAGS 1 LEN 2 RETURN 2 title body",
            "1 z title one two three body ten Owls, hunting. one... ",
        ),
    ] {
        assert_eq!(
            flat(&search(&mut wire, query.as_bytes(), options)),
            due,
            "{options}"
        );
    }
}

#[test]
fn a_hybrid_search_fuses_two_rankings() {
    let (_cluster, mut wire) = filled(3);
    let tagged = wire.say("FT.HYBRID i SEARCH @tags:{a\\-b} YIELD_SCORE_AS s VSIM @v $o KNN 2 K 1 LOAD 0 PARAMS 2 o \0\0\0\0\0\0\0\0");
    assert_eq!(flat(tagged.field("results")).trim(), "s 0");
    // By words the order is c, a; by distance it is a, b, c.
    for (options, due) in [
        (
            "COMBINE RRF 2 CONSTANT 1",
            "3 __key a __score 0.833333333333 __key c __score 0.75 __key b __score 0.333333333333",
        ),
        (
            "KNN 2 K 1 FILTER @weight:[0] YIELD_SCORE_AS near COMBINE LINEAR 6 ALPHA 0 BETA 2 YIELD_SCORE_AS all LIMIT 0 1",
            "3 __key b near 0.5 all 1",
        ),
        (
            "RANGE 2 RADIUS 1 COMBINE RRF 2 WINDOW 1 LOAD 1 @weight SORTBY 2 @weight DESC",
            "2 weight 2 weight -1.5",
        ),
        ("GROUPBY 0 REDUCE SUM 1 @weight AS sum", "1 sum 0.5"),
    ] {
        let reply = wire.say(&format!(
            "FT.HYBRID i SEARCH fox VSIM @v $origin {options} PARAMS 2 origin \0\0\0\0\0\0\0\0"
        ));
        assert!(!reply.is_error(), "{options}: {reply:?}");
        assert_eq!(
            ["total_results", "results"]
                .map(|it| flat(reply.field(it)))
                .join(" "),
            due,
            "{options}"
        );
    }
}

#[test]
fn an_explanation_shows_the_tree_of_a_query_in_the_default_dialect() {
    let (cluster, mut wire) = filled(3);
    let explain = |wire: &mut Wire, query: &str| wire.call(&["FT.EXPLAIN", "i", query]).text();
    assert_eq!(
        explain(&mut wire, "@title:runs (-@weight:[(1 inf] | @tags:{a|bc*})"),
        "INTERSECT {\n  @title:UNION {\n    @title:runs\n    @title:+run(expanded)\n    @title:run(expanded)\n  }\n  NOT{\n    UNION {\n      \
         NUMERIC {1.000000 < @weight <= inf}\n      TAG:@tags {\n        a\n        PREFIX{bc*}\n      }\n    }\n  }\n}\n"
    );
    let mut other = cluster.nodes[2].wire();
    for (dialect, outermost, found) in [(2, "UNION {", 2), (1, "INTERSECT {", 1)] {
        assert_eq!(
            wire.say(&format!("FT.CONFIG SET default_dialect {dialect}")),
            "OK".into()
        );
        assert_eq!(
            flat(&other.say("FT.CONFIG GET DEFAULT_DIALECT")),
            format!("DEFAULT_DIALECT {dialect}")
        );
        assert_eq!(
            explain(&mut other, "qui* bro* | dogs").lines().next(),
            Some(outermost)
        );
        assert_eq!(
            other.call(&["FT.SEARCH", "i", "qui* bro* | dogs"]).items()[0].int(),
            found
        );
    }
    assert!(
        wire.say("FT.CONFIG SET MINPREFIX 1")
            .error()
            .contains("not supported")
    );
    assert!(wire.say("FT.CONFIG SET DEFAULT_DIALECT 5").is_error());
}
