//! The reply of `FT.INFO`. Clients rebuild a schema from it, and some read it by position.

use bytes::Bytes;

use super::content::Attribute;
use super::definition::{FieldType, IndexDefinition, SchemaField};
use super::replies::status_map;
use super::shard::ShardAnswer;
use super::vector::{COMPONENT_TYPES, METRICS};
use super::words::ENGLISH;
use redynamo_base::kind::Kind;
use redynamo_base::num::parse_i64;
use redynamo_commands::core::call::int_reply;
use redynamo_resp::Reply;

/// Figures about Redis' structures in memory, which do not exist here. Clients expect the names.
const STRUCTURES: [&str; 16] = [
    "num_records",
    "inverted_sz_mb",
    "vector_index_sz_mb",
    "total_inverted_index_blocks",
    "offset_vectors_sz_mb",
    "doc_table_size_mb",
    "sortable_values_size_mb",
    "key_table_size_mb",
    "tag_overhead_sz_mb",
    "text_overhead_sz_mb",
    "total_index_memory_sz_mb",
    "geoshapes_sz_mb",
    "records_per_doc_avg",
    "bytes_per_record_avg",
    "offsets_per_term_avg",
    "offset_bits_per_record_avg",
];
const GARBAGE_COLLECTION: [&str; 7] = [
    "bytes_collected",
    "total_ms_run",
    "total_cycles",
    "average_cycle_time_ms",
    "last_run_time_ms",
    "gc_numeric_trees_missed",
    "gc_blocks_denied",
];

/// What the client's node alone reports of an index.
pub struct NodeFigures {
    pub backlog: u64,
    pub all_cursors: usize,
    pub own_cursors: usize,
    pub most_cursors: usize,
}

pub fn info_reply(
    index: &IndexDefinition,
    answer: ShardAnswer,
    partitions: u16,
    node: NodeFigures,
) -> Reply {
    let texts = |texts: &[String]| Reply::array(texts.iter().cloned().map(Reply::bulk));
    let mut errors = errors_of(answer.failures, answer.last_failure.clone());
    errors.push(("background indexing status", Reply::status("OK")));
    let mut field_errors = vec![(0, None); index.fields.len()];
    for failures in answer.field_failures() {
        if let Some((count, last)) = field_errors.get_mut(failures.field) {
            (*count, *last) = (*count + failures.count, Some(failures.last));
        }
    }
    let mut pairs = vec![
        ("index_name", Reply::Bulk(index.name.clone())),
        ("index_options", options_reply(index)),
        ("index_definition", definition_reply(index)),
        (
            "attributes",
            Reply::array(index.fields.iter().map(field_reply)),
        ),
        ("num_docs", int_reply(answer.total)),
        ("max_doc_id", int_reply(answer.total)),
        ("num_terms", int_reply(answer.different_words)),
    ];
    pairs.extend(STRUCTURES.map(|name| {
        (
            name,
            if matches!(name, "num_records" | "total_inverted_index_blocks") {
                Reply::Int(0)
            } else {
                Reply::Double(0.0)
            },
        )
    }));
    pairs.extend([
        ("hash_indexing_failures", int_reply(answer.failures)),
        ("total_indexing_time", Reply::Double(0.0)),
        ("indexing", int_reply(answer.unbuilt_partitions > 0)),
        (
            "percent_indexed",
            Reply::Double(1.0 - answer.unbuilt_partitions as f64 / f64::from(partitions)),
        ),
        ("number_of_uses", Reply::Int(0)),
        ("cleaning", Reply::Int(0)),
        (
            "gc_stats",
            status_map(GARBAGE_COLLECTION.map(|name| (name, Reply::Double(0.0)))),
        ),
        (
            "cursor_stats",
            status_map([
                ("global_idle", int_reply(node.all_cursors)),
                ("global_total", int_reply(node.all_cursors)),
                ("index_capacity", int_reply(node.most_cursors)),
                ("index_total", int_reply(node.own_cursors)),
            ]),
        ),
    ]);
    pairs.extend(
        index
            .stop_words
            .as_deref()
            .map(|it| ("stopwords_list", texts(it))),
    );
    let dialects = ["dialect_1", "dialect_2", "dialect_3", "dialect_4"];
    let statistics = |(field, (count, last)): (&SchemaField, _)| {
        status_map([
            ("identifier", Reply::Bulk(field.attribute.path.clone())),
            ("attribute", Reply::Bulk(field.name.clone())),
            ("Index Errors", status_map(errors_of(count, last))),
        ])
    };
    pairs.extend([
        (
            "dialect_stats",
            status_map(dialects.map(|name| (name, Reply::Int(0)))),
        ),
        ("Index Errors", status_map(errors)),
        (
            "field statistics",
            Reply::array(index.fields.iter().zip(field_errors).map(statistics)),
        ),
        ("backlog", int_reply(node.backlog)),
    ]);
    status_map(pairs)
}

fn errors_of(count: u64, last: Option<(Bytes, Bytes)>) -> Vec<(&'static str, Reply)> {
    let (key, cause) = last.unwrap_or(("N/A".into(), "N/A".into()));
    vec![
        ("indexing failures", int_reply(count)),
        ("last indexing error", Reply::Bulk(cause)),
        ("last indexing error key", Reply::Bulk(key)),
    ]
}

fn options_reply(index: &IndexDefinition) -> Reply {
    let is_set = |name: &&str| {
        index
            .options
            .iter()
            .any(|it| it == name || *name == "NOHL" && it == "NOOFFSETS")
    };
    let options = ["NOFREQS", "NOFIELDS", "NOOFFSETS", "NOHL", "MAXTEXTFIELDS"];
    Reply::array(options.into_iter().filter(is_set).map(Reply::bulk))
}

fn definition_reply(index: &IndexDefinition) -> Reply {
    let path = |name, attribute: &Option<Attribute>| {
        attribute
            .as_ref()
            .map(|it| (name, Reply::Bulk(it.path.clone())))
    };
    let pairs = [
        Some((
            "key_type",
            Reply::status(if index.kind == Kind::Json {
                "JSON"
            } else {
                "HASH"
            }),
        )),
        Some((
            "prefixes",
            Reply::array(index.prefixes.iter().cloned().map(Reply::Bulk)),
        )),
        index
            .filter
            .as_ref()
            .map(|it| ("filter", Reply::Bulk(it.text.clone()))),
        (index.language != ENGLISH).then(|| ("default_language", Reply::status(index.language.0))),
        path("language_field", &index.language_field),
        Some(("default_score", Reply::Double(index.score))),
        path("score_field", &index.score_field),
        Some(("indexes_all", Reply::status("false"))),
    ];
    status_map(pairs.into_iter().flatten())
}

fn name_in<T: PartialEq>(names: &[(&'static str, T)], value: T) -> Reply {
    Reply::status(names.iter().find(|it| it.1 == value).map_or("", |it| it.0))
}

fn field_reply(field: &SchemaField) -> Reply {
    let mut pairs = vec![
        ("identifier", Reply::Bulk(field.attribute.path.clone())),
        ("attribute", Reply::Bulk(field.name.clone())),
        ("type", Reply::status(field.kind.name())),
    ];
    match &field.kind {
        FieldType::Text { weight, .. } => pairs.push(("WEIGHT", Reply::Double(*weight))),
        FieldType::Tag { separator } => {
            pairs.push(("SEPARATOR", Reply::bulk(String::from_iter(separator))))
        }
        FieldType::Numeric | FieldType::Geo => {}
        FieldType::Vector {
            space,
            algorithm,
            tuning,
        } => {
            pairs.extend([
                ("algorithm", Reply::status(algorithm)),
                ("data_type", name_in(&COMPONENT_TYPES, space.component)),
                ("dim", int_reply(space.dimensions)),
                ("distance_metric", name_in(&METRICS, space.metric)),
            ]);
            let defaults: &[(&'static str, &'static str)] = match *algorithm {
                "FLAT" => &[],
                "HNSW" => &[("M", "16"), ("ef_construction", "200")],
                _ => &[
                    ("graph_max_degree", "32"),
                    ("construction_window_size", "200"),
                    ("compression", "NO_COMPRESSION"),
                ],
            };
            for &(name, default) in defaults {
                let value = tuning
                    .iter()
                    .find(|it| it.0.eq_ignore_ascii_case(name))
                    .map_or(Bytes::from(default), |it| it.1.clone());
                pairs.push((
                    name,
                    parse_i64(&value).map_or(Reply::Bulk(value), Reply::Int),
                ));
            }
        }
    }
    let flags = field.flags.iter().map(|it| Reply::status(it));
    let flat = Reply::array(
        pairs
            .iter()
            .flat_map(|(name, value)| [Reply::status(name), value.clone()])
            .chain(flags.clone()),
    );
    pairs.push(("flags", Reply::array(flags)));
    Reply::by_protocol(flat, status_map(pairs))
}
