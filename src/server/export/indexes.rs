//! Index definitions as Redis' search module takes them: a record in a snapshot, and then commands.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use redynamo_base::kind::Kind;
use redynamo_base::num::parse_u64;
use redynamo_executor::Executor;
use redynamo_rdb::ModuleField;
use redynamo_rdb::saved_indexes::{
    FIELD_OPTIONS, FLAT, GEO, HAS_STOP_WORDS, HNSW, MANY_TEXT_FIELDS, NUMERIC, SAVED_COMPONENTS,
    SAVED_LANGUAGES, SAVED_METRICS, SAVINGS, SEARCH_MODULE, SavedIndex, TAG, TEXT, VECTOR,
    read_indexes,
};
use redynamo_rdb::write::put_module_record;
use redynamo_resp::encode_command;
use redynamo_search::IndexDefinition;
use redynamo_search::definition::{FieldType, SchemaField};
use redynamo_search::vector::{COMPONENT_TYPES, METRICS, VectorSpace};

/// The oldest encoding that holds every kind of field.
const ENCODING: u64 = 21;
const ABSENT: u64 = u64::MAX;
/// The flags of every tag field. The lowest bit is `CASESENSITIVE`.
const TAG_FLAGS: u64 = 6;
/// Redis' default for the initial capacity and the block size of a vector index.
const VECTORS_PER_BLOCK: u64 = 1_024;

// The flags of an index that summarize its fields. Redis does not derive them when it loads one.
const HAS_RENAMED_FIELD: u64 = 0x4000;
const HAS_VECTORS: u64 = 0x8000;
const OMITS_EMPTY_VALUES: u64 = 0x8_0000;

/// The fields of the module's record; none if there is no index.
#[derive(Default, PartialEq)]
pub(crate) struct ExportedIndexes(Vec<ModuleField>);

impl ExportedIndexes {
    pub(crate) async fn read(executor: &Arc<Executor>) -> Option<ExportedIndexes> {
        let catalog = executor.searcher().read_catalog().await.ok()?;
        let (mut record, definitions) = (ExportedIndexes::default(), catalog.definitions());
        if !definitions.is_empty() {
            record.integers([definitions.len() as u64]);
        }
        for encoded in definitions {
            let index = IndexDefinition::decode(&encoded).ok()?;
            record.index(&index)?;
            let aliases = catalog.aliases().filter(|it| *it.1 == index.name);
            record.texts(aliases.map(|it| it.0));
        }
        Some(record)
    }

    /// Appends nothing if there is no index, so that the file loads without the module.
    pub(crate) fn put_record(&self, out: &mut Vec<u8>) {
        if !self.0.is_empty() {
            put_module_record(out, SEARCH_MODULE, ENCODING, &self.0);
        }
    }

    /// Appends the commands for a follower that has the indexes `sent`. An altered index is created anew.
    pub(crate) fn put_changes(&self, sent: &ExportedIndexes, out: &mut BytesMut) {
        // Reading the records back gives the options in the order that Redis requires.
        let [old, new] = [sent, self].map(|it| read_indexes(&it.0, ENCODING).0);
        let is_among = |index: &SavedIndex, others: &[SavedIndex]| {
            others
                .iter()
                .any(|it| it.name == index.name && it.arguments == index.arguments)
        };
        for index in &old {
            for alias in &index.aliases {
                if !new.iter().any(|it| it.aliases.contains(alias)) {
                    encode_command(&[b"FT.ALIASDEL", &alias[..]], out);
                }
            }
            if !is_among(index, &new) {
                encode_command(&[b"FT.DROPINDEX", &index.name[..]], out);
            }
        }
        for index in new.iter().filter(|it| !old.contains(it)) {
            if !is_among(index, &old) {
                let mut words = vec![&b"FT.CREATE"[..], &index.name[..]];
                words.extend(index.arguments.iter().map(|it| &it[..]));
                encode_command(&words, out);
            }
            for alias in &index.aliases {
                encode_command(&[b"FT.ALIASUPDATE", &alias[..], &index.name[..]], out);
            }
        }
    }

    fn integers<const N: usize>(&mut self, values: [u64; N]) {
        self.0.extend(values.map(ModuleField::Integer));
    }

    fn text(&mut self, text: &[u8]) {
        self.0
            .push(ModuleField::Text([text, b"\0"].concat().into()));
    }

    /// Appends a list, or an optional text.
    fn texts<'a>(&mut self, texts: impl IntoIterator<Item = &'a Bytes>) {
        let texts: Vec<&Bytes> = texts.into_iter().collect();
        self.integers([texts.len() as u64]);
        texts.into_iter().for_each(|it| self.text(it));
    }

    fn index(&mut self, index: &IndexDefinition) -> Option<()> {
        let is_json = index.kind == Kind::Json;
        self.text(&index.name);
        self.integers([index_flags(index), index.fields.len() as u64]);
        for (at, field) in index.fields.iter().enumerate() {
            self.field(field, &index.fields[..at], is_json)?;
        }
        self.text(if is_json { b"JSON" } else { b"HASH" });
        self.texts(&index.prefixes);
        self.texts(index.filter.iter().map(|it| &it.text));
        let (payload_field, timeout) = (None, ABSENT);
        for attribute in [&index.language_field, &index.score_field, &payload_field] {
            self.texts(attribute.iter().map(|it| &it.path));
        }
        self.0.push(ModuleField::Double(index.score));
        self.integers([number_of(index.language.0, SAVED_LANGUAGES)?]);
        if let Some(words) = &index.stop_words {
            self.integers([words.len() as u64]);
            self.0
                .extend(words.iter().map(|it| ModuleField::Text(it.clone().into())));
        }
        self.integers([timeout]);
        Some(())
    }

    fn field(&mut self, field: &SchemaField, earlier: &[SchemaField], is_json: bool) -> Option<()> {
        let number_among = |is_counted: fn(&SchemaField) -> bool| {
            if is_counted(field) {
                earlier.iter().filter(|it| is_counted(it)).count() as u64
            } else {
                ABSENT
            }
        };
        let (kind, path) = (type_of(field), &field.attribute.path);
        self.text(&field.name);
        self.texts((*path != field.name).then_some(path));
        let options = FIELD_OPTIONS
            .iter()
            .filter(|it| field.has(it.0) && kind & it.2 != 0);
        let sort_column = number_among(|it| it.has("SORTABLE") && type_of(it) != VECTOR);
        self.integers([kind, options.map(|it| it.1).sum(), sort_column]);
        match &field.kind {
            FieldType::Text { weight, .. } => {
                self.integers([number_among(|it| type_of(it) == TEXT && !it.has("NOINDEX"))]);
                self.0.push(ModuleField::Double(*weight));
            }
            FieldType::Tag { separator } => {
                self.integers([TAG_FLAGS | u64::from(field.has("CASESENSITIVE"))]);
                self.0.push(ModuleField::Text(
                    vec![separator.unwrap_or('\0') as u8].into(),
                ));
            }
            FieldType::Vector {
                space,
                algorithm,
                tuning,
            } => {
                let graph = (*algorithm != "FLAT").then_some(&tuning[..]);
                self.vector(*space, graph, is_json && may_select_several(path))?;
            }
            FieldType::Numeric | FieldType::Geo => {}
        }
        Some(())
    }

    /// `graph` has the parameters of an approximate index. All are written as HNSW, the only one in Redis 8.0.
    fn vector(
        &mut self,
        space: VectorSpace,
        graph: Option<&[(String, Bytes)]>,
        has_several: bool,
    ) -> Option<()> {
        let component = COMPONENT_TYPES.iter().find(|it| it.1 == space.component)?.0;
        let metric = METRICS.iter().find(|it| it.1 == space.metric)?.0;
        self.integers([
            space.blob_bytes() as u64,
            if graph.is_some() { HNSW } else { FLAT },
            number_of(component, SAVED_COMPONENTS)?,
            space.dimensions as u64,
            number_of(metric, SAVED_METRICS)?,
            u64::from(has_several),
            VECTORS_PER_BLOCK,
        ]);
        let Some(tuning) = graph else {
            self.integers([VECTORS_PER_BLOCK]);
            return Some(());
        };
        for (option, least, default) in [
            ("M", 2, 16),
            ("EF_CONSTRUCTION", 1, 200),
            ("EF_RUNTIME", 1, 10),
        ] {
            let given = tuning
                .iter()
                .find(|it| it.0 == option)
                .and_then(|it| parse_u64(&it.1));
            self.integers([given.unwrap_or(default).max(least)]);
        }
        Some(())
    }
}

fn number_of(name: &str, names: &[&str]) -> Option<u64> {
    names.iter().position(|it| *it == name).map(|at| at as u64)
}

/// Returns whether a JSON path has a wildcard, descent, filter, slice or list outside its quoted names.
fn may_select_several(path: &[u8]) -> bool {
    let path = String::from_utf8_lossy(path);
    let mut unquoted = path.split(['"', '\'']).step_by(2);
    unquoted.any(|it| it.contains(['*', '?', ':', ',']) || it.contains(".."))
}

fn type_of(field: &SchemaField) -> u64 {
    match field.kind {
        FieldType::Text { .. } => TEXT,
        FieldType::Tag { .. } => TAG,
        FieldType::Numeric => NUMERIC,
        FieldType::Geo => GEO,
        FieldType::Vector { .. } => VECTOR,
    }
}

fn index_flags(index: &IndexDefinition) -> u64 {
    let has = |option: &str| index.options.iter().any(|it| it == option);
    let count = |is_counted: fn(&SchemaField) -> bool| {
        index.fields.iter().filter(|it| is_counted(it)).count()
    };
    let all = SAVINGS.iter().fold(0u64, |flags, it| flags | it.1);
    let stored = SAVINGS
        .iter()
        .filter(|it| has(it.0))
        .fold(all, |flags, it| flags & !it.1);
    let is_wide = has("MAXTEXTFIELDS") || count(|it| type_of(it) == TEXT) > 32;
    let omits_empty = count(|it| matches!(type_of(it), TEXT | TAG) && !it.has("INDEXEMPTY")) > 0;
    let others = [
        (HAS_STOP_WORDS, index.stop_words.is_some()),
        (MANY_TEXT_FIELDS, is_wide && !has("NOFIELDS")),
        (
            HAS_RENAMED_FIELD,
            count(|it| it.name != it.attribute.path) > 0,
        ),
        (HAS_VECTORS, count(|it| type_of(it) == VECTOR) > 0),
        (OMITS_EMPTY_VALUES, omits_empty),
    ];
    others
        .iter()
        .filter(|it| it.1)
        .fold(stored, |flags, it| flags | it.0)
}
