//! The arguments of `FT.SEARCH` and `FT.AGGREGATE`. The client's node and each shard parse them alike.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::SearchResult;
use super::aggregate::{Stage, ValueOrder, read_stage};
use super::content::Attribute;
use super::definition::{FieldType, IndexDefinition};
use super::highlight::Highlighting;
use super::matcher::{SCORERS, Scorer};
use super::query::{ParsedQuery, Proximity, QueryOptions, parse_query};
use super::refusals::{
    OptionValues, keyword_of, over_limit, quoted, unknown_argument, unsupported,
};
use super::words::Language;
use redynamo_base::kind::Kind;
use redynamo_base::type_settings::QueryDefaults;
use redynamo_commands::core::call::{Cursor, int_as, is_one_of, keyword};

const MAX_RESULTS: usize = 1_000_000;
/// The most values in a result, and the most stages of an aggregation.
pub(super) const MAX_COLUMNS: usize = 1_024;
/// For all expressions of an aggregation together.
const MAX_EXPRESSION_BYTES: usize = 128 << 10;
const MAX_IDLE_MS: usize = 300_000;
/// The option with which a hybrid search asks the shards for a ranking.
pub(super) const UNSCORED_TAGS: &str = "_UNSCORED_TAGS";
/// The option with which the client's node says that no node of release 0.4.0 takes part in an aggregation. Those order its rows by
/// score, and compute with the text of all values of a path.
const CURRENT_SHARDS: &str = "_CURRENT_SHARDS";
pub(super) const SCORE_COLUMN: &str = "__score";

/// Puts options right after the query of a command, where the command's own override them.
fn with_options(args: &[Bytes], options: &[Bytes]) -> Vec<Bytes> {
    match args.split_at_checked(3) {
        Some((start, own)) => [start, options, own].concat(),
        None => args.to_vec(),
    }
}

/// Adds the settings of the client's node to a command, so that all shards use the same.
pub fn with_defaults(args: &[Bytes], defaults: QueryDefaults) -> Vec<Bytes> {
    if defaults == QueryDefaults::OF_REDIS {
        return args.to_vec();
    }
    let dialect = defaults.dialect.to_string();
    let options = ["DIALECT", &dialect, "SCORER", defaults.scorer];
    with_options(args, &options.map(|it| it.to_owned().into()))
}

pub fn for_current_shards(args: &[Bytes]) -> Vec<Bytes> {
    with_options(args, &[CURRENT_SHARDS.into()])
}

/// A value of each result.
#[derive(Clone)]
pub(super) struct Column {
    pub(super) name: Bytes,
    pub(super) origin: Origin,
}

#[derive(Clone)]
pub(super) enum Origin {
    /// No value. To order by it is to order by age.
    Nothing,
    Key,
    Score,
    /// A place among the query's named distances.
    Distance(usize),
    /// The sort key of a field, which the record usually has.
    Field(usize),
    Stored {
        attribute: Attribute,
        is_number: bool,
        is_sortable: bool,
    },
    /// All fields of a hash, under their own names.
    HashFields,
}

#[derive(Clone, Copy)]
pub struct CursorOptions {
    pub count: usize,
    pub idle_ms: usize,
}

pub struct SearchRequest {
    pub(super) query: ParsedQuery,
    pub(super) options: RequestOptions,
    pub(super) columns: Vec<Column>,
    /// What the results are ordered by, and whether they descend. `None` for the score.
    pub(super) order: Option<(Origin, bool)>,
    /// The places in that order that are needed.
    pub(super) page: Range<usize>,
    pub(super) stages: Vec<Stage>,
    /// Whether `order` and `page` do all that the first stage asks for.
    pub(super) is_arranged_by_shards: bool,
    pub(super) value_order: ValueOrder,
    pub(super) highlighting: Option<Highlighting>,
    /// The fields that set the language and the score of a document, which Redis leaves out of its replies.
    pub(super) hidden: Vec<Bytes>,
}

pub(super) struct RequestOptions {
    pub(super) query: QueryOptions,
    pub(super) scorer: Scorer,
    pub(super) tanh_factor: f64,
    pub(super) only_keys: Option<Vec<Bytes>>,
    /// Which of the options without a value were given.
    flags: Vec<String>,
    cursor: Option<CursorOptions>,
}

impl RequestOptions {
    fn new(index: &IndexDefinition) -> RequestOptions {
        let query = QueryOptions {
            dialect: 1,
            parameters: BTreeMap::new(),
            language: index.language,
            is_verbatim: false,
            keeps_stop_words: false,
            text_fields: u64::MAX,
            proximity: Proximity::default(),
            is_explained: false,
            scores_tags: true,
        };
        RequestOptions {
            query,
            scorer: Scorer::Bm25,
            tanh_factor: 4.0,
            only_keys: None,
            flags: Vec::new(),
            cursor: None,
        }
    }

    pub(super) fn has(&self, flag: &str) -> bool {
        self.flags.iter().any(|it| it == flag)
    }

    fn is_optimized(&self) -> bool {
        self.has("WITHOUTCOUNT") || self.query.dialect > 3 && !self.has("WITHCOUNT")
    }

    /// Reads an option that both commands have.
    fn read(
        &mut self,
        index: &IndexDefinition,
        argument: &[u8],
        rest: &mut Cursor,
    ) -> SearchResult<()> {
        let (option, query) = (&keyword_of(argument)[..], &mut self.query);
        match option {
            "DIALECT" => {
                let dialect = int_as(rest.value(option)?).filter(|it| (1..=4).contains(it));
                query.dialect = dialect.ok_or(
                    "SEARCH_PARSE_ARGS DIALECT requires a non negative integer >=1 and <= 4",
                )?;
            }
            "PARAMS" => {
                let (pairs, []) = rest.list(option)?.as_chunks() else {
                    return Err(
                        "SEARCH_ADD_ARGS Parameters must be specified in PARAM VALUE pairs".into(),
                    );
                };
                for [name, value] in pairs {
                    if query
                        .parameters
                        .insert(name.clone(), value.clone())
                        .is_some()
                    {
                        return Err(format!(
                            "SEARCH_ADD_ARGS Duplicate parameter `{}`",
                            quoted(name)
                        )
                        .into());
                    }
                }
            }
            UNSCORED_TAGS => query.scores_tags = false,
            "VERBATIM" => query.is_verbatim = true,
            "NOSTOPWORDS" => query.keeps_stop_words = true,
            "INORDER" => query.proximity.in_order = true,
            "SLOP" => query.proximity.slop = (rest.number(option)? as i64).try_into().ok(),
            "LANGUAGE" => query.language = Language::named(rest.value(option)?)?,
            "INFIELDS" => {
                let names = rest.list(option)?;
                let named = names.iter().filter_map(|it| index.field_number(it));
                let none = if names.is_empty() { u64::MAX } else { 0 };
                query.text_fields = named.fold(none, |bits, it| bits | index.fields[it].text_bit());
            }
            "INKEYS" => self.only_keys = Some(rest.list(option)?.to_vec()),
            "SCORER" => {
                let name = rest.value(option)?;
                self.scorer = keyword(name, &SCORERS)
                    .ok_or_else(|| unsupported(format_args!("The scorer '{}'", quoted(name))))?;
            }
            "BM25STD_TANH_FACTOR" => self.tanh_factor = rest.count(option)?.max(1) as f64,
            // Redis would return a part of the results after that time. All of them are a valid answer too.
            "TIMEOUT" => _ = rest.count(option)?,
            "FORMAT" if rest.take("STRING") => {}
            "NOCONTENT" | "WITHSCORES" | "WITHPAYLOADS" | "WITHSORTKEYS" | "ADDSCORES"
            | "WITHCOUNT" | "WITHOUTCOUNT" | CURRENT_SHARDS => {
                self.flags
                    .extend((!self.has(option)).then(|| option.to_owned()));
            }
            "HIGHLIGHT" | "SUMMARIZE" => {
                return Err(
                    format!("SEARCH_PARSE_ARGS {option} is not supported on FT.AGGREGATE").into(),
                );
            }
            "EXPLAINSCORE" | "EXPANDER" | "PAYLOAD" | "FORMAT" => {
                return Err(unsupported(option));
            }
            _ => return Err(unknown_argument(argument)),
        }
        Ok(())
    }
}

pub(super) fn read_page(rest: &mut Cursor) -> SearchResult<Range<usize>> {
    let numbers = rest
        .next_args(2)
        .ok_or("SEARCH_PARSE_ARGS LIMIT requires two arguments")?;
    let [Some(offset), Some(count)] = [0, 1].map(|at| int_as::<usize>(&numbers[at])) else {
        return Err("SEARCH_PARSE_ARGS LIMIT needs two numeric arguments".into());
    };
    if offset > 0 && count == 0 {
        return Err("SEARCH_LIMIT_OVER The `offset` of the LIMIT must be 0 when `num` is 0".into());
    }
    Ok(offset..offset.saturating_add(count))
}

pub(super) fn check_expressions(args: &[Bytes]) -> SearchResult<()> {
    let expressions = args
        .windows(2)
        .filter(|it| is_one_of(&it[0], &["APPLY", "FILTER"]));
    if expressions.map(|it| it[1].len()).sum::<usize>() > MAX_EXPRESSION_BYTES {
        return Err(over_limit(
            "The length of the expressions in bytes",
            MAX_EXPRESSION_BYTES,
        ));
    }
    Ok(())
}

/// Returns a property's name without its `@`.
pub(super) fn property(name: &Bytes) -> Bytes {
    name.slice(usize::from(name.starts_with(b"@"))..)
}

/// Reads the list of `RETURN` or `LOAD`, as pairs of what is read and what it is called.
pub(super) fn read_names(
    option: &str,
    rest: &mut Cursor,
    names: &mut Vec<(Bytes, Bytes)>,
) -> SearchResult<()> {
    let mut list = Cursor::over(rest.list(option)?);
    while let Some(path) = list.next_arg().map(|it| {
        if option == "LOAD" {
            property(it)
        } else {
            it.clone()
        }
    }) {
        let name = if list.take("AS") {
            list.value("AS")?
        } else {
            &path
        };
        names.push((path.clone(), name.clone()));
        if names.len() > MAX_COLUMNS {
            return Err(over_limit(option, MAX_COLUMNS));
        }
    }
    Ok(())
}

impl SearchRequest {
    fn new(
        index: &IndexDefinition,
        query: &[u8],
        options: RequestOptions,
    ) -> SearchResult<SearchRequest> {
        let query = parse_query(index, query, &options.query)?;
        let distances = query.named_distances.iter().enumerate();
        let columns = distances
            .map(|(at, (name, _))| Column {
                name: name.clone(),
                origin: Origin::Distance(at),
            })
            .collect();
        Ok(SearchRequest {
            query,
            options,
            columns,
            order: None,
            page: 0..usize::MAX,
            stages: Vec::new(),
            is_arranged_by_shards: false,
            value_order: ValueOrder::default(),
            highlighting: None,
            hidden: index
                .language_field
                .iter()
                .chain(&index.score_field)
                .map(|it| it.path.clone())
                .collect(),
        })
    }

    pub fn cursor(&self) -> Option<CursorOptions> {
        self.options.cursor
    }

    /// Returns whether each row of an aggregation follows from one match alone, so that it can be computed when it is needed.
    pub fn is_row_by_row(&self) -> bool {
        let later = &self.stages[usize::from(self.is_arranged_by_shards)..];
        self.query.nearest.is_none()
            && self.options.scorer != Scorer::Bm25Normalized
            && later
                .iter()
                .all(|it| matches!(it, Stage::Apply(..) | Stage::Filter(_)))
    }

    pub fn without_values(self) -> SearchRequest {
        SearchRequest {
            columns: Vec::new(),
            ..self
        }
    }

    /// Returns how many fields of the schema, from the first on, must be indexed for this request.
    pub fn fields_used(&self, index: &IndexDefinition) -> usize {
        let origins = self
            .columns
            .iter()
            .map(|it| &it.origin)
            .chain(self.order.iter().map(|it| &it.0));
        let sorted = origins.filter_map(|it| {
            if let Origin::Field(field) = it {
                Some(*field)
            } else {
                None
            }
        });
        let nearest = self.query.nearest.iter().map(|it| it.1.field);
        sorted
            .chain(nearest)
            .chain(self.query.filter.clause.last_field(index))
            .max()
            .map_or(0, |it| it + 1)
    }

    /// Returns whether a value comes from the shards as the text of a JSON array, of which the stages see the first item.
    pub(super) fn is_selection(&self, origin: &Origin) -> bool {
        self.options.query.dialect > 2
            && matches!(origin, Origin::Stored { attribute, .. } if attribute.is_json())
    }

    /// Answers a whole `FT.EXPLAIN` command.
    pub fn explain(index: &IndexDefinition, args: &[Bytes]) -> SearchResult<String> {
        let mut options = RequestOptions::new(index);
        options.query.is_explained = true;
        Ok(Self::read_search(index, args, options)?
            .query
            .explain(index))
    }

    /// Parses a whole `FT.SEARCH` command.
    pub fn of_search(index: &IndexDefinition, args: &[Bytes]) -> SearchResult<SearchRequest> {
        Self::read_search(index, args, RequestOptions::new(index))
    }

    fn read_search(
        index: &IndexDefinition,
        args: &[Bytes],
        mut options: RequestOptions,
    ) -> SearchResult<SearchRequest> {
        let (mut rest, mut highlighting) = (
            Cursor::over(args.get(2..).unwrap_or_default()),
            None::<Highlighting>,
        );
        let (query, mut filters) = (rest.value("FT.SEARCH")?, Vec::new());
        let (mut page, mut sorted_by, mut returned) = (0..10, None, None);
        while let Some(argument) = rest.next_arg() {
            match &keyword_of(argument)[..] {
                "LIMIT" => page = read_page(&mut rest)?,
                "RETURN" => read_names("RETURN", &mut rest, returned.get_or_insert_default())?,
                option @ ("HIGHLIGHT" | "SUMMARIZE") => highlighting
                    .get_or_insert_default()
                    .read(index, option, &mut rest)?,
                "SORTBY" => {
                    sorted_by = Some((
                        property(rest.value("SORTBY")?),
                        rest.take_any(&["ASC", "DESC"]) == Some("DESC"),
                    ))
                }
                option @ ("FILTER" | "GEOFILTER") => {
                    let (field, count) =
                        (rest.value(option)?, if option == "FILTER" { 2 } else { 4 });
                    filters.push((
                        field,
                        (0..count)
                            .map(|_| rest.value(option).cloned())
                            .collect::<SearchResult<Vec<_>>>()?,
                    ));
                }
                _ => options.read(index, argument, &mut rest)?,
            }
        }
        if page.start.max(page.len()) > MAX_RESULTS {
            return Err(over_limit(
                if page.start > MAX_RESULTS {
                    "OFFSET"
                } else {
                    "LIMIT"
                },
                MAX_RESULTS,
            ));
        }
        options.flags.extend(
            returned
                .as_ref()
                .is_some_and(Vec::is_empty)
                .then(|| "NOCONTENT".to_owned()),
        );
        highlighting
            .iter_mut()
            .try_for_each(|it| it.restrict(index, returned.as_deref()))?;
        let mut request = SearchRequest {
            page,
            highlighting,
            ..SearchRequest::new(index, query, options)?
        };
        request
            .query
            .add_filters(index, &filters, &request.options.query)?;
        if let Some((name, descends)) = sorted_by {
            let unknown = || {
                format!(
                    "SEARCH_PROP_NOT_FOUND Property `{}` not loaded nor in schema",
                    quoted(&name)
                )
            };
            let origin = request
                .origin_of(&name)
                .or_else(|| index.field_number(&name).map(Origin::Field));
            request.order = Some((origin.ok_or_else(unknown)?, descends));
            let is_sortable =
                |it: &usize| index.kind == Kind::Hash && index.fields[*it].has("SORTABLE");
            match index
                .field_number(&name)
                .filter(|it| returned.is_none() && is_sortable(it))
            {
                // Under a name that the hash lacks, Redis returns the value as it is sorted.
                Some(field) => request.columns.push(Column {
                    name,
                    origin: Origin::Field(field),
                }),
                None => request.load(index, &name, &name),
            }
        }
        match returned {
            _ if request.options.has("NOCONTENT") => request.columns.clear(),
            None => request.load_everything(index),
            Some(names) => {
                names
                    .iter()
                    .for_each(|(path, name)| request.load(index, path, name));
                request
                    .columns
                    .retain(|column| names.iter().any(|it| it.1 == column.name));
            }
        }
        Ok(request)
    }

    /// Parses a whole `FT.AGGREGATE` command.
    pub fn of_aggregate(index: &IndexDefinition, args: &[Bytes]) -> SearchResult<SearchRequest> {
        let (mut options, mut rest) = (
            RequestOptions::new(index),
            Cursor::over(args.get(2..).unwrap_or_default()),
        );
        let query = rest.value("FT.AGGREGATE")?;
        check_expressions(rest.rest())?;
        let (mut loaded, mut loads_everything, mut stages) = (Vec::new(), false, Vec::new());
        // For each loaded value, the number of stages before it.
        let mut load_places = Vec::new();
        while let Some(argument) = rest.next_arg() {
            match (&keyword_of(argument)[..], &mut options.cursor) {
                ("LOAD", _) if stages.iter().any(|it| matches!(it, Stage::Group { .. })) => {
                    return Err(
                        "SEARCH_QUERY_BAD LOAD cannot be applied after projectors or reducers"
                            .into(),
                    );
                }
                ("LOAD", _) if rest.take("*") => loads_everything = true,
                ("LOAD", _) => {
                    read_names("LOAD", &mut rest, &mut loaded)?;
                    load_places.resize(loaded.len(), stages.len());
                }
                ("WITHCURSOR", cursor) => {
                    *cursor = Some(CursorOptions {
                        count: 1_000,
                        idle_ms: MAX_IDLE_MS,
                    })
                }
                ("COUNT", Some(cursor)) => cursor.count = rest.count("COUNT")?.max(1),
                ("MAXIDLE", Some(cursor)) => {
                    cursor.idle_ms = rest.count("MAXIDLE")?.min(MAX_IDLE_MS)
                }
                (option @ ("APPLY" | "FILTER" | "GROUPBY" | "SORTBY" | "LIMIT"), _) => {
                    read_stage(option, &mut rest, &mut stages)?
                }
                _ => options.read(index, argument, &mut rest)?,
            }
        }
        let mut request = SearchRequest::new(index, query, options)?;
        if request.options.has("ADDSCORES") {
            request.columns.push(Column {
                name: SCORE_COLUMN.into(),
                origin: Origin::Score,
            });
        }
        let computed = request.columns.iter().map(|it| (0, it.name.clone()));
        let named = load_places
            .into_iter()
            .zip(loaded.iter().map(|it| it.1.clone()));
        request.value_order = ValueOrder::new(computed.chain(named), &stages);
        loaded
            .iter()
            .for_each(|(path, name)| request.load(index, path, name));
        request.load_inputs(index, &stages, loads_everything)?;
        if loads_everything {
            request.load_everything(index);
        }
        request.order = match request.query.nearest {
            Some(_) => Some((Origin::Distance(0), false)),
            None if !request.options.has(CURRENT_SHARDS) => None,
            // Only Redis' optimizer gives a `LIMIT` the best scores.
            None if request.options.is_optimized()
                && stages.iter().any(|it| matches!(it, Stage::Arrange { .. })) =>
            {
                None
            }
            None => Some((Origin::Nothing, false)),
        };
        // Redis stops at a `LIMIT`, so later rows cost nothing, and cause no error.
        let applied = stages
            .iter()
            .take_while(|it| matches!(it, Stage::Apply(..)))
            .count();
        if matches!(stages.get(applied), Some(Stage::Arrange { keys, .. }) if keys.is_empty()) {
            stages[..=applied].rotate_right(1);
        }
        // Let the shards leave out what the first stage would drop.
        if let Some(Stage::Arrange { keys, page }) = stages.first() {
            let origin = keys
                .first()
                .and_then(|(name, descends)| Some((request.sort_origin(index, name)?, *descends)));
            if keys.len() == origin.iter().len() {
                // The text of a selection has another order than its first value.
                request.is_arranged_by_shards = origin
                    .as_ref()
                    .is_none_or(|it| !request.is_selection(&it.0));
                request.order = origin.or(request.order);
                if request.is_arranged_by_shards {
                    request.page = 0..page.end;
                }
            }
        }
        Ok(SearchRequest { stages, ..request })
    }

    /// Adds the fields that the stages read, and refuses names that stand for nothing.
    fn load_inputs(
        &mut self,
        index: &IndexDefinition,
        stages: &[Stage],
        loads_everything: bool,
    ) -> SearchResult<()> {
        let (mut known, mut is_grouped) = (
            Vec::from_iter(self.columns.iter().map(|it| it.name.clone())),
            false,
        );
        // Dialect 3 shows all values of a path, but the index has only the first.
        let shows_all_values = index.kind == Kind::Json
            && self.options.query.dialect > 2
            && self.options.has(CURRENT_SHARDS);
        for stage in stages {
            for name in stage.inputs() {
                match index.field_number(name).filter(|_| !is_grouped) {
                    _ if known.contains(name) => continue,
                    None if loads_everything && !is_grouped && index.kind == Kind::Hash => continue,
                    Some(_) if loads_everything || shows_all_values => self.load(index, name, name),
                    Some(field) => self.columns.push(Column {
                        name: name.clone(),
                        origin: Origin::Field(field),
                    }),
                    None => {
                        return Err(format!(
                            "SEARCH_PROP_NOT_FOUND Property `{}` not loaded nor in schema",
                            quoted(name)
                        )
                        .into());
                    }
                }
                known.push(name.clone());
            }
            is_grouped |= matches!(stage, Stage::Group { .. });
            stage.rename_columns(&mut known);
        }
        Ok(())
    }

    /// Returns what a shard can sort by in place of a value. For a field with all its values, that is the first, which the index has.
    fn sort_origin(&self, index: &IndexDefinition, name: &Bytes) -> Option<Origin> {
        let origin = self.origin_of(name)?;
        let is_loaded = |field: &usize| matches!(&origin, Origin::Stored { attribute, .. } if attribute.path == index.fields[*field].attribute.path);
        let field = index
            .field_number(name)
            .filter(is_loaded)
            .filter(|_| self.is_selection(&origin) && self.options.has(CURRENT_SHARDS));
        Some(field.map_or(origin, Origin::Field))
    }

    fn origin_of(&self, name: &[u8]) -> Option<Origin> {
        self.columns
            .iter()
            .find(|it| it.name == name)
            .map(|it| it.origin.clone())
    }

    /// Adds a column for a field of the schema or of the document. A path that cannot exist is left out, like a missing value.
    fn load(&mut self, index: &IndexDefinition, path: &Bytes, name: &Bytes) {
        let origin = match index.field_number(path).map(|it| &index.fields[it]) {
            _ if path == "__key" => Some(Origin::Key),
            Some(field) => Some(Origin::Stored {
                attribute: field.attribute.clone(),
                is_number: matches!(field.kind, FieldType::Numeric),
                is_sortable: field.has("SORTABLE"),
            }),
            None if matches!(self.origin_of(path), Some(Origin::Distance(_))) => {
                self.origin_of(path)
            }
            None if index.kind == Kind::Json && !path.starts_with(b"$") => None,
            None => Attribute::new(index.kind, path)
                .ok()
                .map(|attribute| Origin::Stored {
                    attribute,
                    is_number: false,
                    is_sortable: false,
                }),
        };
        if self.origin_of(name).is_none() {
            self.columns.extend(origin.map(|origin| Column {
                name: name.clone(),
                origin,
            }));
        }
    }

    fn load_everything(&mut self, index: &IndexDefinition) {
        match index.kind {
            Kind::Json => self.load(index, &"$".into(), &"$".into()),
            _ => self.columns.push(Column {
                name: Bytes::new(),
                origin: Origin::HashFields,
            }),
        }
    }
}
