//! Reads the values of a hash or JSON document from the replica.

use std::sync::Arc;

use bytes::Bytes;

use super::SearchResult;
use super::datum::{Datum, ResultRow};
use super::refusals::{quoted, text_of};
use redynamo_base::codec::DecodeError;
use redynamo_base::id::Region;
use redynamo_base::kind::Kind;
use redynamo_base::memory::HEADROOM;
use redynamo_base::wire::wire;
use redynamo_commands::json::{Json, JsonPath};
use redynamo_model::key_reader::earliest_deadline;
use redynamo_model::name::{strip_hash_prefix, with_hash_prefix};
use redynamo_model::order::{first_insertion, sort_by_insertion};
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
    pub(super) fn is_json(&self) -> bool {
        self.parsed.is_some()
    }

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
#[derive(Clone)]
pub(super) enum Content {
    Field(Bytes),
    /// All values that the path selects; at least one.
    Json(Vec<Json>),
}

wire!(
    Content,
    |it, out| match it {
        Content::Field(value) => Some(value.clone()).encode(out),
        Content::Json(values) => {
            let texts = Vec::from_iter(values.iter().map(|it| Bytes::from(it.compact())));
            (None::<Bytes>, texts).encode(out)
        }
    },
    |reader| match Option::decode(reader)? {
        Some(value) => Content::Field(value),
        None => Content::Json(reader.list(|reader| {
            Json::of_compact(&reader.bytes()?).ok_or(DecodeError::Invalid("JSON value"))
        })?),
    }
);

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
            Content::Json(values) => values.first().map_or(Datum::Null, Datum::of_json),
        }
    }

    pub(super) fn is_single(&self) -> bool {
        match self {
            Content::Field(_) => true,
            Content::Json(values) => {
                matches!(&values[..], [only] if !matches!(only, Json::Array(_) | Json::Null))
            }
        }
    }

    /// Returns the value that dialect 3 and `SORTABLE` fields compare. An empty array has none.
    pub(super) fn first_item(&self) -> Option<Datum> {
        match self {
            Content::Field(_) => Some(self.first()),
            Content::Json(values) => Datum::of_first_item(values),
        }
    }

    /// Returns the value as dialect 3 shows it.
    pub(super) fn all(self) -> Option<Datum> {
        match self {
            Content::Field(value) => Some(Datum::Text(value)),
            Content::Json(values) => match values.first() {
                Some(Json::Array(items)) if items.is_empty() => None,
                _ => Some(Datum::Text(Json::Array(values).compact().into())),
            },
        }
    }
}

/// What one search needs of a document that is not stored yet.
pub(super) struct DocumentCopy {
    /// By their paths.
    pub(super) contents: Vec<(Bytes, Content)>,
    pub(super) hash_fields: ResultRow,
}

wire!(struct DocumentCopy { contents, hash_fields });

enum Backing<'a, 'v> {
    Rows {
        view: &'a mut View<'v>,
        key: &'a [u8],
        collection: CollectionInfo,
    },
    Copy(&'a DocumentCopy),
}

/// A document that cannot change while it is read.
pub(super) struct OpenDocument<'a, 'v> {
    backing: Backing<'a, 'v>,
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
        OpenDocument::open(view, key, kind)?
            .as_mut()
            .map(&mut read)
            .transpose()
    })
}

impl<'a, 'v> OpenDocument<'a, 'v> {
    pub(super) fn open(
        view: &'a mut View<'v>,
        key: &'a [u8],
        kind: Kind,
    ) -> SearchResult<Option<Self>> {
        let collection = match view.open_collection(key, kind) {
            Ok(Some(collection)) => collection,
            Ok(None) | Err(Fault::WrongKind) => return Ok(None),
            Err(fault) => return Err(fault.into()),
        };
        let head = view.cell(key)?;
        Ok(Some(OpenDocument {
            fingerprint: fingerprint(&head, 0, 0),
            written_ms: view.kind_summary(key, kind)?.map_or(0, |it| it.latest),
            deadline: earliest_deadline(&head, 0),
            backing: Backing::Rows {
                view,
                key,
                collection,
            },
        }))
    }

    /// The copy counts as newer than every stored document.
    pub(super) fn of_copy(copy: &'a DocumentCopy) -> Self {
        OpenDocument {
            backing: Backing::Copy(copy),
            fingerprint: Bytes::new(),
            written_ms: u64::MAX,
            deadline: None,
        }
    }

    pub(super) fn get(&mut self, attribute: &Attribute) -> SearchResult<Option<Content>> {
        let (view, key, collection) = match &mut self.backing {
            Backing::Rows {
                view,
                key,
                collection,
            } => (view, *key, *collection),
            Backing::Copy(copy) => {
                return Ok(copy
                    .contents
                    .iter()
                    .find(|it| it.0 == attribute.path)
                    .map(|it| it.1.clone()));
            }
        };
        if let Some(path) = &attribute.parsed {
            let values = path.select(view, key, collection)?;
            return Ok((!values.is_empty()).then_some(Content::Json(values)));
        }
        let field = view.element(key, collection, &with_hash_prefix(&attribute.path))?;
        Ok(field.map(|it| Content::Field(it.visible_value(view.now()))))
    }

    pub(super) fn hash_fields(&mut self) -> SearchResult<ResultRow> {
        let (view, key, collection) = match &mut self.backing {
            Backing::Rows {
                view,
                key,
                collection,
            } => (view, *key, *collection),
            Backing::Copy(copy) => return Ok(copy.hash_fields.clone()),
        };
        let (mut fields, now) = (Vec::new(), view.now());
        let mut growth = HEADROOM.growth();
        view.for_each_element(key, collection, |field| {
            fields.push(field);
            growth.measure().map_err(Fault::from)
        })?;
        sort_by_insertion(&mut fields, |it| first_insertion(&it.cell));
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
