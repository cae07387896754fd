//! What an index keeps of one document: its record, and its vectors. Postings and columns follow from the record.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::SearchResult;
use super::content::{Attribute, Content, OpenDocument, read_document};
use super::datum::Datum;
use super::definition::{FieldType, IndexDefinition, SchemaField};
use super::refusals::{quoted, text_of};
use super::vector::VectorSpace;
use super::words::{Language, fold_case, split_words, term_of};
use redynamo_base::codec::{put_bytes, put_varint, split_varint};
use redynamo_base::num::parse_f64;
use redynamo_base::wire::wire;
use redynamo_commands::CommandError;
use redynamo_commands::geo::Point;
use redynamo_commands::json::Json;
use redynamo_replica::Replica;

/// The limits for the indexed fields of one document, whose rows are held in memory and written in one batch.
const MAX_BYTES: usize = 8 << 20;
const MAX_TERMS: usize = 100_000;
/// A longer value is read from the document for sorting, unless its field is `SORTABLE`.
pub(super) const MAX_SORT_KEY_BYTES: usize = 128;
/// The positions between two values of one field, so that no phrase spans them.
const GAP_BETWEEN_VALUES: u64 = 99;

#[derive(Clone, Default, PartialEq)]
pub(super) struct Record {
    pub(super) key: Bytes,
    pub(super) fingerprint: Bytes,
    /// The time of the last write and its stamp. They order results that are otherwise equal.
    pub(super) written: (u64, u64),
    /// After this time the record may describe values that have expired.
    pub(super) deadline: Option<u64>,
    /// Why the document cannot be indexed. It then has no values, and matches nothing.
    pub(super) failure: Option<Bytes>,
    pub(super) score: f64,
    /// The number of words, each counted with the weight of its field.
    pub(super) length: u64,
    /// One for each field of the schema; `None` if the document lacks it. After a failure, they end with the field that caused it.
    pub(super) fields: Vec<Option<FieldValues>>,
    /// The encoded [`Word`]s in ascending order. Most queries need not decode them.
    words: Bytes,
}

#[derive(Clone, Default, PartialEq)]
pub(super) struct FieldValues {
    /// Sorted, without duplicates.
    pub(super) tags: Vec<Bytes>,
    /// For a `GEO` field, the geohashes.
    pub(super) numbers: Vec<f64>,
    pub(super) sort_key: Option<Datum>,
}

wire!(struct Record { key, fingerprint, written, deadline, failure, score, length, fields, words });
wire!(struct FieldValues { tags, numbers, sort_key });

pub(super) struct Word<'a> {
    pub(super) text: &'a [u8],
    /// The bits of the text fields that have the word.
    pub(super) fields: u64,
    pub(super) frequency: u64,
    positions: &'a [u8],
}

pub(super) fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let number;
    (number, *bytes) = split_varint(bytes)?;
    Some(number)
}

fn take_slice<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(bytes)?;
    bytes.split_off(..length as usize)
}

impl Word<'_> {
    pub(super) fn positions(&self) -> impl Iterator<Item = u64> {
        let mut rest = self.positions;
        std::iter::from_fn(move || take_number(&mut rest))
    }
}

impl Record {
    pub(super) fn words(&self) -> impl Iterator<Item = Word<'_>> {
        let mut rest = &self.words[..];
        std::iter::from_fn(move || {
            Some(Word {
                text: take_slice(&mut rest)?,
                fields: take_number(&mut rest)?,
                frequency: take_number(&mut rest)?,
                positions: take_slice(&mut rest)?,
            })
        })
    }

    pub(super) fn may_have_expired(&self, now: u64) -> bool {
        self.deadline.is_some_and(|it| it <= now)
    }

    pub(super) fn failed_field(&self) -> Option<usize> {
        self.failure.as_ref().and(self.fields.len().checked_sub(1))
    }

    pub(super) fn field(&self, number: usize) -> Option<&FieldValues> {
        self.fields.get(number)?.as_ref()
    }
}

pub(super) struct Indexed {
    pub(super) record: Record,
    /// The vectors of each field that has any, one after the other.
    pub(super) vectors: Vec<(usize, Bytes)>,
}

impl Indexed {
    /// Derives what the index must hold for `key`, as it is at `now`. At time 0 nothing has expired.
    pub(super) fn read(
        replica: &Replica,
        index: &IndexDefinition,
        key: &Bytes,
        now: u64,
    ) -> SearchResult<Option<Indexed>> {
        let source = read_document(replica, (key, index.kind), now, |document| {
            Source::read(index, key, document)
        })?;
        Ok(source.flatten().map(|it| it.analyze(index)))
    }

    pub(super) fn vectors_of(&self, field: usize) -> Option<&Bytes> {
        self.vectors.iter().find(|it| it.0 == field).map(|it| &it.1)
    }
}

/// The indexed values of a document. They are analyzed after its key is unlocked.
pub(super) struct Source {
    record: Record,
    language: Language,
    contents: Vec<Option<Content>>,
}

/// Returns the language that a document names, if it is a known one.
pub(super) fn language_in(content: Option<Content>) -> Option<Language> {
    Language::named(&content?.first().text()?).ok()
}

impl Source {
    /// `None` if the filter of the index leaves the document out.
    pub(super) fn read(
        index: &IndexDefinition,
        key: &Bytes,
        document: &mut OpenDocument,
    ) -> SearchResult<Option<Source>> {
        let mut record = Record {
            key: key.clone(),
            fingerprint: document.fingerprint.clone(),
            written: (document.written_ms, 0),
            deadline: document.deadline,
            ..Record::default()
        };
        let mut bytes = 0;
        let mut get = |attribute: Option<&Attribute>| {
            let Some(attribute) = attribute.filter(|_| record.failure.is_none()) else {
                return Ok(None);
            };
            let read = document.get(attribute);
            bytes += read
                .iter()
                .flatten()
                .map(Content::size_bytes)
                .sum::<usize>();
            record.failure = Some(match read {
                // A path that is too costly for this document would be so at every try.
                Err(CommandError::Refused(text)) => text.into_owned().into(),
                _ if bytes > MAX_BYTES => {
                    format!("SEARCH_LIMIT_OVER The indexed fields exceed {MAX_BYTES} bytes").into()
                }
                read => return read,
            });
            Ok(None)
        };
        if let Some(filter) = &index.filter {
            let mut row = vec![("__key".into(), Datum::Text(key.clone()))];
            for (name, attribute) in &filter.inputs {
                row.extend(get(Some(attribute))?.map(|it| (name.clone(), it.first())));
            }
            if !filter.expression.admits(&row) {
                return Ok(None);
            }
        }
        let language = language_in(get(index.language_field.as_ref())?);
        let score = get(index.score_field.as_ref())?.and_then(|it| it.first().number());
        let contents = index
            .fields
            .iter()
            .map(|it| get(Some(&it.attribute)))
            .collect::<SearchResult<_>>()?;
        record.score = score.unwrap_or(index.score);
        Ok(Some(Source {
            record,
            language: language.unwrap_or(index.language),
            contents,
        }))
    }

    pub(super) fn analyze(self, index: &IndexDefinition) -> Indexed {
        let Source {
            mut record,
            language,
            contents,
        } = self;
        let mut analyzer = Analyzer {
            index,
            language,
            words: BTreeMap::new(),
            position: 0,
            length: 0,
            terms: 0,
            vectors: Vec::new(),
        };
        let mut analyze = |(number, content): (usize, Option<Content>)| {
            content
                .map(|it| analyzer.add_field(number, &it))
                .transpose()
                .map_err(|why| (number, why))
        };
        match contents.into_iter().enumerate().map(&mut analyze).collect() {
            Ok(fields) if record.failure.is_none() => record.fields = fields,
            failed => {
                if let (None, Err((field, why))) = (&record.failure, failed) {
                    (record.failure, record.fields) = (Some(why.into()), vec![None; field + 1]);
                }
                return Indexed {
                    record,
                    vectors: Vec::new(),
                };
            }
        }
        let mut words = Vec::new();
        for (text, word) in &analyzer.words {
            put_bytes(&mut words, text);
            put_varint(&mut words, word.fields);
            put_varint(&mut words, word.frequency);
            put_bytes(&mut words, &word.positions);
        }
        (record.words, record.length) = (words.into(), analyzer.length);
        Indexed {
            record,
            vectors: analyzer.vectors,
        }
    }
}

#[derive(Default)]
struct Occurrences {
    fields: u64,
    frequency: u64,
    positions: Vec<u8>,
}

struct Analyzer<'a> {
    index: &'a IndexDefinition,
    language: Language,
    words: BTreeMap<Bytes, Occurrences>,
    position: u64,
    length: u64,
    /// The number of different words, tags and numbers. Stems do not count.
    terms: usize,
    vectors: Vec<(usize, Bytes)>,
}

impl Analyzer<'_> {
    /// Fails with the text that `FT.INFO` shows.
    fn add_field(&mut self, number: usize, content: &Content) -> Result<FieldValues, String> {
        let (field, mut values) = (&self.index.fields[number], FieldValues::default());
        if let FieldType::Vector { space, .. } = field.kind {
            let vectors = vectors_in(content, space)?;
            self.vectors
                .extend((!vectors.is_empty()).then(|| (number, vectors.into())));
            return Ok(values);
        }
        if field.has("NOINDEX") && !field.has("SORTABLE") {
            return Ok(values);
        }
        let mut tags = BTreeSet::new();
        let scalars = scalars_in(content, &field.kind)?;
        // Unless it is `SORTABLE`, such a value is compared as the document has it.
        let is_converted = matches!(content, Content::Json(it) if matches!(it[..], [Json::Array(_) | Json::Bool(_)]));
        values.sort_key = scalars
            .first()
            .filter(|_| !is_converted || field.has("SORTABLE"))
            .and_then(|it| sort_key_of(field, it));
        for (at, scalar) in scalars.iter().enumerate().filter(|_| !field.has("NOINDEX")) {
            let Datum::Text(bytes) = scalar else {
                values.numbers.extend(scalar.number());
                continue;
            };
            let text = text_of(bytes);
            match field.kind {
                FieldType::Text { weight, .. } => {
                    self.position += if at > 0 { GAP_BETWEEN_VALUES } else { 0 };
                    self.add_text(field, weight, &text);
                }
                FieldType::Tag {
                    separator: Some(separator),
                } => {
                    for tag in text.split(separator) {
                        if tags.len() <= MAX_TERMS {
                            tags.insert(field.tag_term(tag.trim_ascii()));
                        }
                    }
                }
                FieldType::Tag { separator: None } => _ = tags.insert(field.tag_term(&text)),
                _ => values.numbers.extend(place_in(&text)?.map(|it| it.score())),
            }
        }
        values.tags.extend(
            tags.into_iter()
                .filter(|it| !it.is_empty() || field.has("INDEXEMPTY")),
        );
        let mut numbers = Vec::from_iter(values.numbers.iter().map(|it| it.to_bits()));
        numbers.sort_unstable();
        numbers.dedup();
        self.terms += values.tags.len() + numbers.len();
        if self.terms > MAX_TERMS {
            return Err(format!(
                "SEARCH_LIMIT_OVER The indexed fields exceed {MAX_TERMS} words, tags and numbers"
            ));
        }
        Ok(values)
    }

    fn add_text(&mut self, field: &SchemaField, weight: f64, text: &str) {
        let count = |weight: f64| u64::from(weight as u16).max(1);
        if text.is_empty() && field.has("INDEXEMPTY") {
            self.add_word(field, "", count(weight));
        }
        let (index, stems) = (self.index, !field.has("NOSTEM"));
        for word in split_words(text).filter(|it| !index.is_stop_word(it)) {
            if self.terms > MAX_TERMS {
                return;
            }
            self.position += 1;
            self.length += count(weight);
            let known = self.words.len();
            self.add_word(field, &word, count(weight));
            self.terms += self.words.len() - known;
            if let Some(stem) = stems.then(|| self.language.marked_stem(&word)).flatten() {
                self.add_word(field, &stem, count(weight / 5.0));
            }
        }
    }

    fn add_word(&mut self, field: &SchemaField, text: &str, count: u64) {
        let word = self.words.entry(term_of(text)).or_default();
        word.fields |= field.text_bit();
        word.frequency += count;
        put_varint(&mut word.positions, self.position);
    }
}

fn sort_key_of(field: &SchemaField, value: &Datum) -> Option<Datum> {
    match value {
        Datum::Text(text) if !field.has("SORTABLE") && text.len() > MAX_SORT_KEY_BYTES => None,
        Datum::Text(text) if field.has("SORTABLE") && !field.has("UNF") => {
            Some(Datum::Text(fold_case(&text_of(text)).into()))
        }
        other => Some(other.clone()),
    }
}

fn coordinates_in(text: &str) -> Option<[f64; 2]> {
    let (longitude, latitude) = text.split_once([',', ' '])?;
    Some([longitude.parse().ok()?, latitude.trim().parse().ok()?])
}

/// Parses `longitude,latitude`.
pub(super) fn point_in(text: &str) -> Option<Point> {
    let [longitude, latitude] = coordinates_in(text)?;
    Point::new(longitude, latitude)
}

/// `None` for a place with a `NaN`, which programs write for an unknown one. Redis indexes such a document.
fn place_in(text: &str) -> Result<Option<Point>, String> {
    if text.len() > 128 {
        return Err("SEARCH_PARSE_ARGS Geo string cannot be longer than 128 bytes".into());
    }
    let [longitude, latitude] =
        coordinates_in(text).ok_or("SEARCH_PARSE_ARGS Invalid geo string")?;
    match Point::new(longitude, latitude) {
        None if !longitude.is_nan() && !latitude.is_nan() => Err(format!(
            "SEARCH_GEO_COORDINATES_INVALID Invalid geo coordinates: {longitude:.6}, {latitude:.6}"
        )),
        point => Ok(point),
    }
}

/// Returns Redis' reason why a field cannot have a single value of this type.
fn wrong_type(value: &Json) -> String {
    let reason = match value {
        Json::String(_) => "String type can represent only TEXT, TAG, GEO or GEOMETRY field",
        Json::Bool(_) => "Boolean type can be represent only TAG field",
        Json::Object(_) => "Object type can represent only GEOMETRY fields",
        _ => "Numeric type can represent only NUMERIC field",
    };
    format!("SEARCH_JSON_TYPE_INVALID Invalid JSON type: {reason}")
}

/// Returns the numbers of a numeric field, or the strings of another.
fn scalars_in(content: &Content, kind: &FieldType) -> Result<Vec<Datum>, String> {
    let is_numeric = matches!(kind, FieldType::Numeric);
    let values = match content {
        Content::Field(value) if is_numeric => {
            let invalid = || {
                format!(
                    "SEARCH_NUMERIC_VALUE_INVALID Invalid numeric value: '{}'",
                    quoted(value)
                )
            };
            return Ok(vec![Datum::Number(parse_f64(value).ok_or_else(invalid)?)]);
        }
        Content::Field(value) => return Ok(vec![Datum::Text(value.clone())]),
        Content::Json(values) => match &values[..] {
            [Json::Bool(truth)] if matches!(kind, FieldType::Tag { .. }) => {
                return Ok(vec![Datum::Text(truth.to_string().into())]);
            }
            [Json::Array(items)] => items,
            _ => values,
        },
    };
    let scalar = |value: &Json| match (value, value.as_f64()) {
        (Json::String(text), _) if !is_numeric => Ok(Datum::Text(text.clone().into())),
        (_, Some(number)) if is_numeric => Ok(Datum::Number(number)),
        _ if content.is_single() => Err(wrong_type(value)),
        _ if is_numeric => {
            Err("SEARCH_VALUE_BAD NUMERIC fields can only contain numeric or nulls".into())
        }
        _ => Err("SEARCH_VALUE_BAD TEXT/TAG fields can only contain strings or nulls".into()),
    };
    values
        .iter()
        .filter(|it| **it != Json::Null)
        .map(scalar)
        .collect()
}

fn vectors_in(content: &Content, space: VectorSpace) -> Result<Vec<u8>, String> {
    let values = match content {
        Content::Json(values) => values,
        Content::Field(blob) => {
            let (given, expected) = (blob.len(), space.blob_bytes());
            return space.encode_blob(blob).ok_or_else(|| {
                format!("SEARCH_VECTOR_BLOB_SIZE_MISMATCH Could not add vector with blob size {given} (expected size {expected})")
            });
        }
    };
    let mut vectors = Vec::new();
    for value in values.iter().filter(|it| **it != Json::Null) {
        let Json::Array(items) = value else {
            return Err(wrong_type(value));
        };
        let (given, expected) = (items.len(), space.dimensions);
        if given != expected {
            return Err(format!(
                "SEARCH_VECTOR_LEN_BAD Invalid vector length. Expected {expected}, got {given}"
            ));
        }
        let component = |(at, item): (usize, &Json)| {
            let number = item.as_f64().and_then(|it| space.round(it));
            number.ok_or_else(|| format!("SEARCH_GENERIC Invalid vector element at index {at}"))
        };
        vectors.extend(
            space.encode(
                &items
                    .iter()
                    .enumerate()
                    .map(component)
                    .collect::<Result<Vec<_>, _>>()?,
            ),
        );
    }
    Ok(vectors)
}
