//! The definition of an index. It is stored and sent as the arguments of its `FT.CREATE`.

use bytes::Bytes;

use super::SearchResult;
use super::content::Attribute;
use super::expression::Expression;
use super::refusals::{
    OptionValues, bad_arguments, keyword_of, over_limit, quoted, text_of, unknown_argument,
    unsupported,
};
use super::vector::{COMPONENT_TYPES, METRICS, VectorSpace};
use super::words::{ENGLISH, Language, STOP_WORDS, lowercase, term_of};
use redynamo_base::kind::Kind;
use redynamo_base::sort::IndirectSort;
use redynamo_base::wire::Wire;
use redynamo_commands::CommandError;
use redynamo_commands::core::call::{Cursor, is_one_of, keyword};

/// Redis ignores any further ones.
const MAX_STOP_WORDS: usize = 1_024;
const MAX_DEFINITION_BYTES: usize = 128 << 10;
const MAX_FIELDS: usize = 1_024;
/// A word's fields are the bits of one number.
const MAX_TEXT_FIELDS: usize = 63;
const MAX_DIMENSIONS: usize = 32_768;

/// The flags of a field, in the order of `FT.INFO`.
const FLAGS: [&str; 8] = [
    "CASESENSITIVE",
    "SORTABLE",
    "UNF",
    "NOSTEM",
    "NOINDEX",
    "WITHSUFFIXTRIE",
    "INDEXEMPTY",
    "INDEXMISSING",
];

/// The parameters of Redis' approximate vector indexes. Only `EF_RUNTIME` has an effect here.
const TUNING: &[&str] = &[
    "INITIAL_CAP",
    "BLOCK_SIZE",
    "M",
    "EF_CONSTRUCTION",
    "EF_RUNTIME",
    "EPSILON",
    "COMPRESSION",
    "CONSTRUCTION_WINDOW_SIZE",
    "GRAPH_MAX_DEGREE",
    "SEARCH_WINDOW_SIZE",
    "TRAINING_THRESHOLD",
    "REDUCE",
];

pub struct IndexDefinition {
    /// The encoded arguments. Indexes with equal definitions have equal contents, so this also identifies the index.
    pub encoded: Bytes,
    pub name: Bytes,
    pub kind: Kind,
    pub prefixes: Vec<Bytes>,
    pub filter: Option<IndexFilter>,
    pub language: Language,
    pub language_field: Option<Attribute>,
    pub score: f64,
    pub score_field: Option<Attribute>,
    /// Sorted; `None` for the default list.
    pub stop_words: Option<Vec<String>>,
    /// Options with which Redis saves memory, and which change nothing here.
    pub options: Vec<String>,
    pub fields: Vec<SchemaField>,
}

/// The condition under which a document belongs to the index.
pub struct IndexFilter {
    pub text: Bytes,
    pub(super) expression: Expression,
    /// The values of the document that the expression reads, by their names in it.
    pub(super) inputs: Vec<(Bytes, Attribute)>,
}

pub struct SchemaField {
    pub name: Bytes,
    pub attribute: Attribute,
    pub kind: FieldType,
    pub(crate) flags: Vec<&'static str>,
    /// The number of arguments that follow those of this field.
    later_arguments: usize,
}

pub enum FieldType {
    Text {
        weight: f64,
        bit: u64,
    },
    Tag {
        separator: Option<char>,
    },
    Numeric,
    Geo,
    Vector {
        space: VectorSpace,
        algorithm: &'static str,
        tuning: Vec<(String, Bytes)>,
    },
}

impl IndexDefinition {
    pub fn decode(encoded: &[u8]) -> SearchResult<IndexDefinition> {
        let args = Vec::from_bytes(Bytes::copy_from_slice(encoded));
        Self::parse(&args.map_err(|_| "ERR the definition of the index cannot be read")?)
    }

    /// Parses a whole `FT.CREATE` command.
    pub fn parse(args: &[Bytes]) -> SearchResult<IndexDefinition> {
        if args.iter().map(|it| it.len() + 1).sum::<usize>() > MAX_DEFINITION_BYTES {
            return Err(over_limit(
                "The size of the definition in bytes",
                MAX_DEFINITION_BYTES,
            ));
        }
        let mut rest = Cursor::over(args.get(1..).unwrap_or_default());
        let mut index = IndexDefinition {
            encoded: args.to_vec().to_bytes(),
            name: rest.value("FT.CREATE")?.clone(),
            kind: Kind::Hash,
            prefixes: Vec::new(),
            filter: None,
            language: ENGLISH,
            language_field: None,
            score: 1.0,
            score_field: None,
            stop_words: None,
            options: Vec::new(),
            fields: Vec::new(),
        };
        let filter = index.read_options(&mut rest)?;
        while let Some(path) = rest.next_arg() {
            index.read_field(path, &mut rest)?;
        }
        if index.fields.is_empty() {
            return Err("SEARCH_PARSE_ARGS Fields arguments are missing".into());
        }
        index.filter = filter.map(|it| index.read_filter(it)).transpose()?;
        Ok(index)
    }

    fn read_filter(&self, text: Bytes) -> SearchResult<IndexFilter> {
        let expression = Expression::parse(&text)?;
        let mut inputs: Vec<(Bytes, Attribute)> = Vec::new();
        for name in expression
            .properties()
            .into_iter()
            .filter(|it| *it != "__key")
        {
            if inputs.len() == MAX_FIELDS {
                return Err(over_limit("The number of fields", MAX_FIELDS));
            }
            if inputs.iter().all(|it| it.0 != name) {
                let declared = self
                    .field_number(name)
                    .map(|it| self.fields[it].attribute.clone());
                inputs.push((
                    name.clone(),
                    declared.map_or_else(|| Attribute::new(self.kind, name), Ok)?,
                ));
            }
        }
        Ok(IndexFilter {
            text,
            expression,
            inputs,
        })
    }

    /// Returns the text of the filter, which can be understood only with the schema.
    fn read_options(&mut self, rest: &mut Cursor) -> SearchResult<Option<Bytes>> {
        let (mut language_field, mut score_field, mut filter) = (None, None, None);
        while !rest.take("SCHEMA") {
            let argument = rest.next_arg().ok_or("SEARCH_PARSE_ARGS No schema found")?;
            let option = &keyword_of(argument)[..];
            match option {
                "ON" => {
                    let kind = keyword(
                        rest.value(option)?,
                        &[("HASH", Kind::Hash), ("JSON", Kind::Json)],
                    );
                    self.kind = kind.ok_or("SEARCH_ADD_ARGS Invalid rule type")?;
                }
                "PREFIX" => self.prefixes = rest.list(option)?.to_vec(),
                "LANGUAGE" => self.language = Language::named(rest.value(option)?)?,
                "LANGUAGE_FIELD" => language_field = Some(rest.value(option)?),
                "SCORE" => self.score = rest.number(option)?,
                "SCORE_FIELD" => score_field = Some(rest.value(option)?),
                "STOPWORDS" => {
                    let words = rest.list(option)?.iter().take(MAX_STOP_WORDS);
                    let words = words.map(|it| lowercase(&text_of(it)));
                    self.stop_words.insert(words.collect()).sort_indirect();
                }
                "NOFREQS" | "NOFIELDS" | "NOOFFSETS" | "NOHL" | "MAXTEXTFIELDS" => {
                    self.options.push(option.to_owned())
                }
                "INDEXALL" => _ = rest.value(option)?,
                "FILTER" => filter = Some(rest.value(option)?.clone()),
                "PAYLOAD_FIELD" | "TEMPORARY" | "SKIPINITIALSCAN" => {
                    return Err(unsupported(format_args!("{option} in FT.CREATE")));
                }
                _ => return Err(unknown_argument(argument)),
            }
        }
        if !(0.0..=1.0).contains(&self.score) {
            return Err("SEARCH_ADD_ARGS Invalid score".into());
        }
        if self.prefixes.is_empty() {
            self.prefixes.push(Bytes::new());
        }
        let attribute = |path| Attribute::new(self.kind, path);
        self.language_field = language_field.map(attribute).transpose()?;
        self.score_field = score_field.map(attribute).transpose()?;
        Ok(filter)
    }

    fn read_field(&mut self, path: &Bytes, rest: &mut Cursor) -> SearchResult<()> {
        let name = if rest.take("AS") {
            rest.value("AS")?
        } else {
            path
        };
        if self.field_number(name).is_some() {
            return Err(format!(
                "SEARCH_QUERY_BAD Duplicate field in schema - {}",
                quoted(name)
            )
            .into());
        }
        if self.fields.len() == MAX_FIELDS {
            return Err(over_limit("The number of fields", MAX_FIELDS));
        }
        let mut kind = self.read_field_type(name, rest)?;
        let mut flags = Vec::new();
        loop {
            // After these, a word such as `weight` names the next field.
            let takes_options = !flags.contains(&"SORTABLE") && !flags.contains(&"NOINDEX");
            match &mut kind {
                FieldType::Text { weight, .. } if takes_options && rest.take("WEIGHT") => {
                    *weight = rest.number("WEIGHT")?
                }
                FieldType::Text { .. } if takes_options && rest.take("PHONETIC") => {
                    return Err(unsupported("PHONETIC"));
                }
                FieldType::Tag { separator } if takes_options && rest.take("SEPARATOR") => {
                    match rest.value("SEPARATOR")?[..] {
                        [byte] => *separator = Some(byte.into()),
                        _ => {
                            return Err(bad_arguments(
                                "SEPARATOR",
                                "Tag separator must be a single character",
                            ));
                        }
                    }
                }
                _ => match rest.take_any(&FLAGS) {
                    Some(flag) => flags.push(flag),
                    None => break,
                },
            }
        }
        let keeps_case = self.kind == Kind::Json
            || flags.contains(&"CASESENSITIVE")
            || matches!(kind, FieldType::Numeric);
        if keeps_case && flags.contains(&"SORTABLE") {
            flags.push("UNF");
        }
        self.fields.push(SchemaField {
            name: name.clone(),
            attribute: Attribute::new(self.kind, path)?,
            kind,
            flags: FLAGS.into_iter().filter(|it| flags.contains(it)).collect(),
            later_arguments: rest.rest().len(),
        });
        Ok(())
    }

    fn read_field_type(&self, name: &Bytes, rest: &mut Cursor) -> SearchResult<FieldType> {
        let untyped = || {
            format!(
                "SEARCH_PARSE_ARGS Field `{}` does not have a type",
                quoted(name)
            )
        };
        Ok(
            match &keyword_of(rest.next_arg().ok_or_else(untyped)?)[..] {
                "TEXT" => match self.fields.iter().filter(|it| it.text_bit() != 0).count() {
                    MAX_TEXT_FIELDS => {
                        return Err(over_limit("The number of TEXT fields", MAX_TEXT_FIELDS));
                    }
                    earlier => FieldType::Text {
                        weight: 1.0,
                        bit: 1 << earlier,
                    },
                },
                "TAG" => FieldType::Tag {
                    separator: (self.kind == Kind::Hash).then_some(','),
                },
                "NUMERIC" => FieldType::Numeric,
                "GEO" => FieldType::Geo,
                "VECTOR" => read_vector_type(rest)?,
                "GEOSHAPE" => return Err(unsupported("GEOSHAPE")),
                _ => {
                    return Err(format!(
                        "SEARCH_PARSE_ARGS Invalid field type for field `{}`",
                        quoted(name)
                    )
                    .into());
                }
            },
        )
    }

    pub(super) fn field_number(&self, name: &[u8]) -> Option<usize> {
        self.fields.iter().position(|it| it.name == name)
    }

    /// Returns everything that is read of a document to index it.
    pub(super) fn attributes(&self) -> impl Iterator<Item = &Attribute> {
        let filtered = self.filter.iter().flat_map(|it| &it.inputs).map(|it| &it.1);
        self.fields
            .iter()
            .map(|it| &it.attribute)
            .chain(&self.language_field)
            .chain(&self.score_field)
            .chain(filtered)
    }

    /// Returns whether `FT.ALTER` can make this definition of an earlier one, without changing what that one indexes.
    pub fn extends(&self, earlier: &IndexDefinition) -> bool {
        if self.name != earlier.name || self.fields.len() <= earlier.fields.len() {
            return false;
        }
        let mut args = Vec::<Bytes>::from_bytes(self.encoded.clone()).unwrap_or_default();
        args.truncate(
            args.len()
                .saturating_sub(self.fields[earlier.fields.len() - 1].later_arguments),
        );
        let filtered = |index: &IndexDefinition| {
            Vec::from_iter(
                index
                    .filter
                    .iter()
                    .flat_map(|it| &it.inputs)
                    .map(|it| it.1.path.clone()),
            )
        };
        args.to_bytes() == earlier.encoded && filtered(self) == filtered(earlier)
    }

    pub(super) fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|it| key.starts_with(it))
    }

    pub(super) fn is_stop_word(&self, word: &str) -> bool {
        match &self.stop_words {
            Some(words) => words.binary_search_by(|it| it[..].cmp(word)).is_ok(),
            None => STOP_WORDS.binary_search(&word).is_ok(),
        }
    }
}

fn read_vector_type(rest: &mut Cursor) -> SearchResult<FieldType> {
    let bad = |what: &str| bad_arguments(&format!("vector similarity {what}"), "Unknown argument");
    let algorithm = rest
        .take_any(&["FLAT", "HNSW", "SVS-VAMANA"])
        .ok_or_else(|| bad("algorithm"))?;
    let mut rest = Cursor::over(rest.list("vector similarity number of parameters")?);
    let (mut component, mut dimensions, mut metric, mut tuning) = (None, None, None, Vec::new());
    while let Some(argument) = rest.next_arg() {
        let option = &keyword_of(argument)[..];
        match option {
            "TYPE" => {
                component = Some(
                    keyword(rest.value(option)?, &COMPONENT_TYPES).ok_or_else(|| bad(option))?,
                )
            }
            "DISTANCE_METRIC" => {
                metric = Some(keyword(rest.value(option)?, &METRICS).ok_or_else(|| bad(option))?)
            }
            "DIM" => match rest.count(option)? {
                0 => return Err(bad_arguments(option, "Value is outside acceptable bounds")),
                count @ ..=MAX_DIMENSIONS => dimensions = Some(count),
                _ => return Err(over_limit(option, MAX_DIMENSIONS)),
            },
            _ if is_one_of(argument, TUNING) => {
                tuning.push((option.to_owned(), rest.value(option)?.clone()))
            }
            _ => return Err(bad(option)),
        }
    }
    let missing = |option: &str| {
        CommandError::from(format!(
            "SEARCH_PARSE_ARGS Missing mandatory parameter: cannot create {algorithm} index without specifying {option} argument"
        ))
    };
    let space = VectorSpace {
        component: component.ok_or_else(|| missing("TYPE"))?,
        dimensions: dimensions.ok_or_else(|| missing("DIM"))?,
        metric: metric.ok_or_else(|| missing("DISTANCE_METRIC"))?,
    };
    Ok(FieldType::Vector {
        space,
        algorithm,
        tuning,
    })
}

impl SchemaField {
    pub fn has(&self, flag: &str) -> bool {
        self.flags.contains(&flag)
    }

    /// Returns the field's bit among the fields of a word, or 0 if it is no text.
    pub(super) fn text_bit(&self) -> u64 {
        match self.kind {
            FieldType::Text { bit, .. } => bit,
            _ => 0,
        }
    }

    pub(super) fn tag_term(&self, tag: &str) -> Bytes {
        if self.has("CASESENSITIVE") {
            term_of(tag)
        } else {
            term_of(&lowercase(tag))
        }
    }
}

impl FieldType {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            FieldType::Text { .. } => "TEXT",
            FieldType::Tag { .. } => "TAG",
            FieldType::Numeric => "NUMERIC",
            FieldType::Geo => "GEO",
            FieldType::Vector { .. } => "VECTOR",
        }
    }
}
