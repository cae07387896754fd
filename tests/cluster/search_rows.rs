//! Which values the rows of a search have, and in which order. The expected answers follow from Redis' source.

use super::process::{Cluster, SPREAD};
use super::search_queries::flat;
use super::wire::Wire;

/// Runs `check` on one node and on three coordinators, after some commands whose words are separated by spaces.
fn with_data(commands: &[&str], check: impl Fn(&mut Wire)) {
    for nodes in [1, 3] {
        let cluster = Cluster::of(nodes, &["--partitions", "8", SPREAD[0], SPREAD[1]]);
        let mut wire = cluster.nodes[0].wire();
        for command in commands {
            let reply = wire.say(command);
            assert!(!reply.is_error(), "{command}: {reply:?}");
            // Documents of different nodes are ordered by the millisecond of their last write.
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
        check(&mut wire);
    }
}

fn assert_answers(wire: &mut Wire, answers: &[(&str, &str)]) {
    for (command, due) in answers {
        assert_eq!(flat(&wire.say(command)), *due, "{command}");
    }
}

#[test]
fn an_aggregation_returns_the_oldest_rows_first_and_their_values_as_they_are_mentioned() {
    let data = [
        "FT.CREATE i SCHEMA t TEXT n NUMERIC",
        "HSET c t fox,and,many,other,words n 1",
        "HSET a t fox,fox n 2",
        "HSET b t fox n 3",
    ];
    with_data(&data, |wire| {
        assert_answers(
            wire,
            &[
                ("FT.AGGREGATE i fox LOAD 1 @n", "3 n 1 n 2 n 3"),
                ("FT.AGGREGATE i fox LOAD 1 @n LIMIT 0 1", "3 n 1"),
                ("FT.AGGREGATE i fox LOAD 1 @n LIMIT 1 1", "3 n 2"),
                (
                    "FT.AGGREGATE i * FILTER @n==3 APPLY @n+1 AS x LOAD 1 @__key APPLY @t AS y",
                    "1 n 3 x 4 __key b t fox y fox",
                ),
            ],
        );
    });
}

#[test]
fn a_json_array_is_compared_as_text_or_by_its_first_item_as_in_redis() {
    let data = [
        "FT.CREATE i ON JSON SCHEMA $.a AS plain NUMERIC $.a AS sorted NUMERIC SORTABLE $.ok AS ok TAG",
        r#"JSON.SET x $ {"a":[9,1],"ok":true}"#,
        r#"JSON.SET y $ {"a":[10],"ok":true}"#,
        r#"JSON.SET z $ {"a":[],"ok":true}"#,
    ];
    with_data(&data, |wire| {
        assert_answers(
            wire,
            &[
                ("FT.SEARCH i * NOCONTENT SORTBY plain DIALECT 2", "3 y x z"),
                ("FT.SEARCH i * NOCONTENT SORTBY plain DIALECT 3", "3 x y z"),
                ("FT.SEARCH i * NOCONTENT SORTBY sorted DIALECT 2", "3 x y z"),
                (
                    "FT.AGGREGATE i * SORTBY 2 @sorted DESC MAX 2 DIALECT 3",
                    "3 sorted [[10]] sorted [[9,1]]",
                ),
                (
                    "FT.AGGREGATE i * APPLY @sorted+1 AS x LIMIT 0 1 DIALECT 3",
                    "3 sorted [[9,1]] x 10",
                ),
                ("FT.AGGREGATE i * GROUPBY 1 @ok", "1 ok 1"),
            ],
        );
    });
}

#[test]
fn a_range_gives_its_distance_only_to_documents_that_match_by_it() {
    let data = [
        "FT.CREATE i ON JSON SCHEMA $.t AS t TAG $.v[*] AS v VECTOR FLAT 6 TYPE INT8 DIM 1 DISTANCE_METRIC L2",
        r#"JSON.SET x $ {"t":"one","v":[[1]]}"#,
        r#"JSON.SET y $ {"t":"two","v":[[100],[2]]}"#,
    ];
    with_data(&data, |wire| {
        let query = "(@v:[VECTOR_RANGE 9 $q]=>{$YIELD_DISTANCE_AS:d} @t:{one} | @t:{two})=>[KNN 2 @v $q AS k]";
        let options = "DIALECT 2 SORTBY k RETURN 2 d k PARAMS 2 q \0".split(' ');
        let words = ["FT.SEARCH", "i", query].into_iter().chain(options);
        let reply = wire.call(&Vec::from_iter(words));
        assert_eq!(flat(&reply), "2 x k 1 d 1 y k 4");
    });
}

#[test]
fn the_oldest_of_equally_near_documents_are_the_neighbours() {
    let data = [
        "FT.CREATE i SCHEMA n NUMERIC v VECTOR FLAT 6 TYPE INT8 DIM 1 DISTANCE_METRIC L2",
        "HSET a n 1 v 5",
        "HSET b n 2 v 5",
        "HSET c n 3 v 5",
        "HSET d n 4 v 5",
        "HSET e n 5 v 5",
        "HSET nearest n 6 v 4",
        "HSET a n 7",
    ];
    with_data(&data, |wire| {
        for (order, due) in [("ASC", "3 b c nearest"), ("DESC", "3 nearest c b")] {
            let options = format!("DIALECT 2 NOCONTENT SORTBY n {order} PARAMS 2 q 3");
            let words = ["FT.SEARCH", "i", "*=>[KNN 3 @v $q]"];
            let reply = wire.call(&Vec::from_iter(words.into_iter().chain(options.split(' '))));
            assert_eq!(flat(&reply), due, "{order}");
        }
    });
}

#[test]
fn failures_are_counted_for_the_field_that_causes_them() {
    let data = [
        "FT.CREATE i SCHEMA place GEO n NUMERIC",
        "HSET a place NaN,NaN n 1",
        "HSET b n bad",
        "HSET c n bad",
        "HSET d n worse",
        "DEL b",
    ];
    with_data(&data, |wire| {
        let info = wire.say("FT.INFO i");
        let errors =
            |field: usize| info.field("field statistics").items()[field].field("Index Errors");
        assert_eq!(
            [0, 1].map(|it| errors(it).field("indexing failures").int()),
            [0, 2]
        );
        assert!(
            errors(1)
                .field("last indexing error")
                .text()
                .contains("Invalid numeric value")
        );
        assert_eq!(flat(&wire.say("FT.SEARCH i * NOCONTENT")), "1 a");
    });
}

#[test]
fn settings_give_a_query_its_dialect_and_scorer() {
    let data = ["FT.CREATE i SCHEMA t TEXT n NUMERIC", "HSET a t fox n 0.7"];
    with_data(&data, |wire| {
        let matches =
            |wire: &mut Wire| wire.call(&["FT.SEARCH", "i", "@n:[0 .5]"]).items()[0].int();
        assert_eq!(matches(wire), 1);
        assert_answers(
            wire,
            &[
                (
                    "CONFIG SET search-default-dialect 2 search-default-scorer docscore",
                    "OK",
                ),
                ("FT.CONFIG GET DEFAULT_SCORER", "DEFAULT_SCORER DOCSCORE"),
                ("FT.SEARCH i fox NOCONTENT WITHSCORES", "1 a 1"),
                ("FT.CONFIG SET TIMEOUT 100", "OK"),
                ("CONFIG GET search-timeout", "search-timeout 100"),
            ],
        );
        assert_eq!(matches(wire), 0);
    });
}
