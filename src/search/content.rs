//! Reads the values of a hash or JSON document from the replica.

use std::sync::Arc;

use bytes::Bytes;

use super::SearchResult;
use super::datum::{Datum, ResultRow};
use super::refusals::{quoted, text_of};
use redynamo_base::id::Region;
use redynamo_base::kind::Kind;
use redynamo_base::memory::HEADROOM;
use redynamo_commands::json::{Json, JsonPath};
use redynamo_model::key_reader::earliest_deadline;
use redynamo_model::name::{strip_hash_prefix, with_hash_prefix};
use redynamo_model::order::sort_by_insertion;
use redynamo_model::{CollectionInfo, Fault, KeyReader, KeySet, View};
use redynamo_replica::{AccessRequest, ExpectedDuration, INDEXED_DB, Replica, fingerprint};
use redynamo_ring::slot::Token;

/// A field of a hash, or a path in a JSON document.
#[derive(Clone)]
pub struct Attribute {
    pub path: Bytes,
    parsed: Option<Arc<JsonPath>>,
}

impl Attribute {
    pub(super) fn new(kind: Kind, path: &Bytes) -> SearchResult<Attribute> {
        let invalid = || format!("SEARCH_PARSE_ARGS Invalid JSONPath '{}'", quoted(path));
        let parse = || {
            JsonPath::parse(&text_of(path))
                .map(Arc::new)
                .ok_or_else(invalid)
        };
        Ok(Attribute {
            path: path.clone(),
            parsed: (kind == Kind::Json).then(parse).transpose()?,
        })
    }
}

/// What a document holds for an attribute.
pub(super) enum Content {
    Field(Bytes),
    /// All values that the path selects; at least one.
    Json(Vec<Json>),
}

fn size_of_json(value: &Json) -> usize {
    8 + match value {
        Json::String(text) => text.len(),
        Json::Array(items) => items.iter().map(size_of_json).sum(),
        Json::Object(members) => members
            .iter()
            .map(|(name, it)| name.len() + size_of_json(it))
            .sum(),
        _ => 0,
    }
}

impl Content {
    pub(super) fn size_bytes(&self) -> usize {
        match self {
            Content::Field(value) => value.len(),
            Content::Json(values) => values.iter().map(size_of_json).sum(),
        }
    }

    /// Returns the value as dialects 1 and 2 show it.
    pub(super) fn first(&self) -> Datum {
        match self {
            Content::Field(value) => Datum::Text(value.clone()),
            Content::Json(values) => match values.first() {
                None | Some(Json::Null) => Datum::Null,
                Some(Json::Bool(truth)) => Datum::of_truth(*truth),
                Some(Json::String(text)) => Datum::Text(text.clone().into()),
                Some(other) => other
                    .as_f64()
                    .map_or_else(|| Datum::Text(other.compact().into()), Datum::Number),
            },
        }
    }

    /// Returns the value as dialect 3 shows it.
    pub(super) fn all(self) -> Datum {
        match self {
            Content::Field(value) => Datum::Text(value),
            Content::Json(values) => Datum::Text(Json::Array(values).compact().into()),
        }
    }
}

/// A document whose key is locked.
pub(super) struct OpenDocument<'a, 'v> {
    view: &'a mut View<'v>,
    key: &'a [u8],
    collection: CollectionInfo,
    /// Differs after every change of the key.
    pub(super) fingerprint: Bytes,
    pub(super) written_ms: u64,
    /// The earliest deadline of the key or of one of its fields.
    pub(super) deadline: Option<u64>,
}

/// Calls `read` with the document at `key`, if one of this type exists at `now`. A long read is begun twice.
pub(super) fn read_document<T>(
    replica: &Replica,
    (key, kind): (&[u8], Kind),
    now: u64,
    mut read: impl FnMut(&mut OpenDocument) -> SearchResult<T>,
) -> SearchResult<Option<T>> {
    let token = Token::of(key);
    let region = Region {
        db: INDEXED_DB,
        partition: replica.partitions().of_token(token),
    };
    let access = AccessRequest {
        keys: &|| KeySet::from_iter([token]),
        length: ExpectedDuration::Unknown,
        may_refuse: false,
    };
    replica.with_view_of_keys((region, access), now, |view| {
        let collection = match view.open_collection(key, kind) {
            Ok(Some(collection)) => collection,
            Ok(None) | Err(Fault::WrongKind) => return Ok(None),
            Err(fault) => return Err(fault.into()),
        };
        let head = view.cell(key)?;
        let written_ms = view.kind_summary(key, kind)?.map_or(0, |it| it.latest);
        let (fingerprint, deadline) = (fingerprint(&head, 0, 0), earliest_deadline(&head, 0));
        read(&mut OpenDocument {
            view,
            key,
            collection,
            fingerprint,
            written_ms,
            deadline,
        })
        .map(Some)
    })
}

impl OpenDocument<'_, '_> {
    pub(super) fn get(&mut self, attribute: &Attribute) -> SearchResult<Option<Content>> {
        if let Some(path) = &attribute.parsed {
            let values = path.select(self.view, self.key, self.collection)?;
            return Ok((!values.is_empty()).then_some(Content::Json(values)));
        }
        let field = self.view.element(
            self.key,
            self.collection,
            &with_hash_prefix(&attribute.path),
        )?;
        Ok(field.map(|it| Content::Field(it.visible_value(self.view.now()))))
    }

    pub(super) fn hash_fields(&mut self) -> SearchResult<ResultRow> {
        let (mut fields, now) = (Vec::new(), self.view.now());
        let mut growth = HEADROOM.growth();
        self.view
            .for_each_element(self.key, self.collection, |field| {
                fields.push(field);
                growth.measure().map_err(Fault::from)
            })?;
        sort_by_insertion(&mut fields, |it| &it.cell);
        Ok(fields
            .iter()
            .map(|it| {
                (
                    strip_hash_prefix(&it.name),
                    Datum::Text(it.visible_value(now)),
                )
            })
            .collect())
    }
}
