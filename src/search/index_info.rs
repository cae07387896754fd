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
const ALWAYS_ZERO: [&str; 12] = [
    "num_records",
    "inverted_sz_mb",
    "vector_index_sz_mb",
    "offset_vectors_sz_mb",
    "doc_table_size_mb",
    "sortable_values_size_mb",
    "key_table_size_mb",
    "total_index_memory_sz_mb",
    "records_per_doc_avg",
    "bytes_per_record_avg",
    "offsets_per_term_avg",
    "offset_bits_per_record_avg",
];

pub fn info_reply(index: &IndexDefinition, answer: ShardAnswer, partitions: u16) -> Reply {
    let texts = |texts: &[String]| Reply::array(texts.iter().cloned().map(Reply::bulk));
    let (failed_key, cause) = answer.last_failure.unwrap_or(("N/A".into(), "N/A".into()));
    let errors = status_map([
        ("indexing failures", int_reply(answer.failures)),
        ("last indexing error", Reply::Bulk(cause)),
        ("last indexing error key", Reply::Bulk(failed_key)),
        ("background indexing status", Reply::status("OK")),
    ]);
    let mut pairs = vec![
        ("index_name", Reply::Bulk(index.name.clone())),
        ("index_options", texts(&index.options)),
        ("index_definition", definition_reply(index)),
        (
            "attributes",
            Reply::array(index.fields.iter().map(field_reply)),
        ),
        ("num_docs", int_reply(answer.total)),
        ("max_doc_id", int_reply(answer.total)),
        ("num_terms", int_reply(answer.different_words)),
    ];
    pairs.extend(ALWAYS_ZERO.map(|name| {
        (
            name,
            if name == "num_records" {
                Reply::Int(0)
            } else {
                Reply::Double(0.0)
            },
        )
    }));
    pairs.extend([
        ("hash_indexing_failures", int_reply(answer.failures)),
        ("indexing", int_reply(answer.unbuilt_partitions > 0)),
        (
            "percent_indexed",
            Reply::Double(1.0 - answer.unbuilt_partitions as f64 / f64::from(partitions)),
        ),
    ]);
    pairs.extend(
        index
            .stop_words
            .as_deref()
            .map(|it| ("stopwords_list", texts(it))),
    );
    pairs.push(("Index Errors", errors));
    status_map(pairs)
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
