//! The definitions of search indexes in imports and exports.

use std::fs;

use super::files::aof;
use super::rig::{Importer, run};
use crate::process::{Cluster, Node, eventually};
use crate::wire::Value;

fn one_node() -> Cluster {
    Cluster::of(1, &["--partitions", "16"])
}

/// A snapshot with a record of the search module. A word is an integer, a double, or a string with `~` for a zero byte.
fn snapshot(encoding: u8, fields: &str) -> Vec<u8> {
    let mut file = b"REDIS0012\xf7\x81\x7e\xdf\xe2\x9d\xd7\xb1\xd0".to_vec();
    file.extend([encoding, 2, 1]);
    for word in fields.split_whitespace() {
        if let Ok(integer) = word.parse::<i64>() {
            file.extend([2, 0x81]);
            file.extend(integer.to_be_bytes());
        } else if let Ok(double) = word.parse::<f64>() {
            file.push(4);
            file.extend(double.to_le_bytes());
        } else {
            file.extend([5, word.len() as u8]);
            file.extend(word.replace('~', "\0").bytes());
        }
    }
    file.extend(b"\x00\xff\0\0\0\0\0\0\0\0");
    file
}

fn import(node: &Node, name: &str, file: &[u8], flags: &str) -> Importer {
    fs::write(node.dir.with_file_name(name), file).unwrap();
    Importer::start(name, node, flags)
}

fn definition(node: &Node, index: &str) -> Option<[Value; 3]> {
    let info = node.wire().say(&format!("FT.INFO {index}"));
    let parts = ["index_options", "index_definition", "attributes"];
    (!info.is_error()).then(|| parts.map(|it| info.field(it).clone()))
}

#[test]
fn indexes_are_read_in_the_encodings_of_redis_stack_and_redis_8() {
    let target = one_node();
    let node = &target.nodes[0];
    run(
        &mut node.wire(),
        "FT.CREATE expected PREFIX 1 p: SCORE 0.5 LANGUAGE german STOPWORDS 1 und SCHEMA title AS t TEXT WEIGHT 2 NOSTEM \
         SORTABLE g TAG SEPARATOR | CASESENSITIVE f VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC IP \
         h VECTOR HNSW 12 TYPE FLOAT64 DIM 3 DISTANCE_METRIC COSINE M 8 EF_CONSTRUCTION 90 EF_RUNTIME 7",
    );
    for (encoding, capacities, graph, index_all) in [
        (21, "1024 1024", "1 1 3 2 0 1024 8 90 7", ""),
        (23, "1024 1024", "2 1 0 1 3 2 0 1024 8 90 7", ""),
        (24, "1024 1024", "2 1 0 1 3 2 0 1024 8 90 7", "0"),
        (26, "", "2 1 0 1 3 2 0 8 90 7 0.01", "0"),
        (27, "", "2 1 0 1 3 2 0 8 90 7 0.01 1", "0"),
    ] {
        let fields = format!(
            "1 i~ 91 4  t~ 1 title~ 1 3 0 0 2.0  g~ 0 8 0 -1 7 |  f~ 0 16 0 -1 8 0 0 2 1 0 {capacities} \
             h~ 0 16 0 -1 24 {graph}  HASH~ 1 p:~ 0 0 0 0 0.5 9 {index_all}  1 und  -1  1 alias~"
        );
        import(node, "file", &snapshot(encoding, &fields), "").succeeds();
        assert_eq!(definition(node, "alias"), definition(node, "expected"));
        run(&mut node.wire(), "FT.DROPINDEX i");
    }
}

#[test]
fn refused_and_unreadable_indexes_are_named_and_the_others_imported() {
    let target = one_node();
    let node = &target.nodes[0];
    let rest = "HASH~ 1 ~ 0 0 0 0 1.0 0 -1 0";
    let fields = format!(
        "3 shapes~ 83 1 s~ 0 32 0 -1 0 {rest} good~ 83 1 n~ 0 2 0 -1 {rest} odd~ 83 1 x~ 0 64 0 -1 {rest}"
    );
    import(node, "file", &snapshot(23, &fields), "")
        .until("the index shapes")
        .until("the index odd")
        .fails("--partial");
    assert!(definition(node, "good").is_some());
}

#[test]
fn logged_commands_change_only_imported_indexes() {
    let target = one_node();
    let node = &target.nodes[0];
    run(&mut node.wire(), "FT.CREATE own SCHEMA t TEXT n NUMERIC");
    let log = "FT._CREATEIFNX flushed SCHEMA t TEXT; FLUSHALL; FT._CREATEIFNX own SCHEMA g TAG; \
        FT._DROPINDEXIFX own _FORCEKEEPDOCS; _FT._CREATEIFNX i SCHEMA t TEXT; _FT._ALIASADDIFNX a i; \
        _FT._ALTERIFNX a SCHEMA ADD n NUMERIC; FT.ALIASUPDATE deleted i; FT._ALIASDELIFX deleted; \
        FT._CREATEIFNX dropped SCHEMA t TEXT; FT._DROPINDEXIFX dropped _FORCEKEEPDOCS";
    import(node, "log", &aof(log), "--skip").succeeds();
    assert_eq!(
        definition(node, "a").unwrap(),
        definition(node, "own").unwrap()
    );
    for name in ["flushed", "deleted", "dropped"] {
        assert_eq!(definition(node, name), None);
    }
}

#[test]
fn a_node_that_starts_on_a_saved_file_has_its_indexes() {
    let source = one_node();
    let node = &source.nodes[0];
    run(
        &mut node.wire(),
        "FT.CREATE h PREFIX 2 p: q: NOOFFSETS SCORE_FIELD s STOPWORDS 0 SCHEMA t TEXT SORTABLE n NUMERIC INDEXMISSING g GEO; \
         FT.CREATE j ON JSON FILTER exists(@g) LANGUAGE french SCHEMA $.g AS g TAG $.v AS v VECTOR FLAT 6 TYPE INT8 DIM 4 DISTANCE_METRIC L2; \
         FT.ALIASADD a j; HSET p:1 t the; SAVE",
    );
    let parent = tempfile::tempdir().unwrap();
    let mut copy = Node::new(parent.path(), "copy", &["--partitions", "16"]);
    fs::create_dir_all(&copy.dir).unwrap();
    fs::copy(node.dir.join("dump.rdb"), copy.dir.join("dump.rdb")).unwrap();
    copy.serve();
    for name in ["h", "j", "a"] {
        assert_eq!(definition(&copy, name), definition(node, name));
    }
    eventually("the document is found", || {
        run(&mut copy.wire(), "FT.SEARCH h the").items()[0].int() == 1
    });
}
