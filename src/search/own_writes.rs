//! The documents that a script or transaction has written before it searches. They are not stored yet, so they travel with the
//! query, and each shard [lays them over](super::index::IndexSnapshot::with_own_writes) its index.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::content::{DocumentCopy, OpenDocument};
use super::search_request::{Origin, SearchRequest};
use super::{Allowance, IndexDefinition, SearchResult};
use redynamo_base::wire::{Wire, wire};
use redynamo_model::Draft;
use redynamo_replica::INDEXED_DB;

pub(super) struct OwnWrites {
    /// Whether the step has emptied the database, so that no stored document counts.
    pub(super) has_flushed: bool,
    /// `None` for a key that holds no document now.
    pub(super) documents: Vec<(Bytes, Option<DocumentCopy>)>,
}

wire!(struct OwnWrites { has_flushed, documents });

/// Copies what the index and the requests need of the draft's documents. Empty if the draft has changed none.
pub fn encode_own_writes(
    index: &IndexDefinition,
    requests: &[SearchRequest],
    draft: &mut Draft,
) -> SearchResult<Bytes> {
    let (has_flushed, mut keys) = draft.working_set().changes_in(INDEXED_DB);
    keys.retain(|it| index.covers(it));
    if keys.is_empty() && !has_flushed {
        return Ok(Bytes::new());
    }
    let origins = || {
        requests
            .iter()
            .flat_map(|it| &it.columns)
            .map(|it| &it.origin)
    };
    let loaded = origins().filter_map(|it| match it {
        Origin::Stored { attribute, .. } => Some(attribute),
        _ => None,
    });
    let mut attributes = BTreeMap::new();
    attributes.extend(index.attributes().chain(loaded).map(|it| (&it.path, it)));
    let needs_all = origins().any(|it| matches!(it, Origin::HashFields));
    let mut allowance = Allowance::without_deadline();
    let mut copy_of = |mut document: OpenDocument| -> SearchResult<DocumentCopy> {
        let mut contents = Vec::new();
        for attribute in attributes.values() {
            contents.extend(
                document
                    .get(attribute)?
                    .map(|it| (attribute.path.clone(), it)),
            );
        }
        let hash_fields = if needs_all {
            document.hash_fields()?
        } else {
            Vec::new()
        };
        let sizes = hash_fields
            .iter()
            .map(|it| it.0.len() + it.1.memory_bytes());
        allowance.keep(
            contents
                .iter()
                .map(|it| it.1.size_bytes())
                .chain(sizes)
                .sum(),
        )?;
        Ok(DocumentCopy {
            contents,
            hash_fields,
        })
    };
    let mut documents = Vec::new();
    for key in keys {
        let copy = draft.with_read_view(|view| {
            OpenDocument::open(view, &key, index.kind)?
                .map(&mut copy_of)
                .transpose()
        })?;
        documents.push((key, copy));
    }
    Ok(OwnWrites {
        has_flushed,
        documents,
    }
    .to_bytes())
}
