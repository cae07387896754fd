//! Parses a query by recursive descent. From dialect 2 on, `|` binds more loosely than juxtaposition, and `-` or `@field:` takes
//! one operand. In dialect 1, `|` binds more tightly, a run of words is one operand, and `-` takes what follows it.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::tokens::{COMPARISONS, Class, Lexeme, Lexer, unescape};
use super::{Clause, ParsedQuery, Probe, Proximity, Scope, TermPattern, Terms, Weighted};
use crate::SearchResult;
use crate::definition::{FieldType, IndexDefinition};
use crate::refusals::{keyword_of, over_limit, quoted, text_of, unsupported};
use crate::words::{Language, STEM_MARK, lowercase, split_words, term_of};
use redynamo_base::num::parse_f64;
use redynamo_commands::CommandError;
use redynamo_commands::core::call::{int_as, is_one_of, keyword};
use redynamo_commands::geo::{Point, unit};

/// This includes each use of a parameter.
const MAX_QUERY_BYTES: usize = 1 << 20;
const MAX_DEPTH: usize = 64;
const MAX_CLAUSES: usize = 10_000;
/// A shorter prefix or suffix matches nothing.
const MIN_AFFIX_BYTES: usize = 2;

/// The attributes that tune an approximate vector search.
const TUNING: &[&str] = &[
    "EF_RUNTIME",
    "EPSILON",
    "HYBRID_POLICY",
    "BATCH_SIZE",
    "SHARD_K_RATIO",
    "SEARCH_WINDOW_SIZE",
    "USE_SEARCH_HISTORY",
    "SEARCH_BUFFER_CAPACITY",
];

/// The options of a request that decide what its query means.
pub(crate) struct QueryOptions {
    pub(crate) dialect: usize,
    pub(crate) parameters: BTreeMap<Bytes, Bytes>,
    pub(crate) language: Language,
    pub(crate) is_verbatim: bool,
    pub(crate) keeps_stop_words: bool,
    /// The bits of the text fields that are searched.
    pub(crate) text_fields: u64,
    pub(crate) proximity: Proximity,
}

/// `None` stands for a stop word, which the clause around it leaves out.
type Parsed = SearchResult<Option<Weighted>>;

struct Parser<'a> {
    index: &'a IndexDefinition,
    options: &'a QueryOptions,
    lexer: Lexer<'a>,
    next: Lexeme<'a>,
    last_word: &'a str,
    depth: usize,
    clauses: usize,
    bytes: usize,
    nearest: Option<(usize, Probe)>,
    named_distances: Vec<(Bytes, Probe)>,
}

pub(crate) fn parse_query(
    index: &IndexDefinition,
    query: &[u8],
    options: &QueryOptions,
) -> SearchResult<ParsedQuery> {
    check_length(query.len())?;
    let query = text_of(query);
    let mut lexer = Lexer::new(&query, options.dialect > 1);
    let mut parser = Parser {
        index,
        options,
        next: lexer.next(),
        lexer,
        last_word: "",
        depth: 0,
        clauses: 0,
        bytes: query.len(),
        nearest: None,
        named_distances: Vec::new(),
    };
    let filter = if parser.next.class == Class::End {
        None
    } else {
        parser.expression(options.text_fields)?
    };
    parser.expect_class(Class::End)?;
    let Parser {
        nearest,
        named_distances,
        ..
    } = parser;
    let empty = if nearest.is_some() {
        Clause::Everything
    } else {
        Clause::Any(Vec::new())
    };
    Ok(ParsedQuery {
        filter: filter.unwrap_or(empty.into()),
        nearest,
        named_distances,
    })
}

fn check_length(bytes: usize) -> SearchResult<()> {
    if bytes > MAX_QUERY_BYTES {
        return Err(over_limit(
            "The length of the query in bytes",
            MAX_QUERY_BYTES,
        ));
    }
    Ok(())
}

fn join(
    mut parts: Vec<Weighted>,
    clause: impl FnOnce(Vec<Weighted>) -> Clause,
) -> Option<Weighted> {
    if parts.len() > 1 {
        Some(clause(parts).into())
    } else {
        parts.pop()
    }
}

fn error_at(problem: &str, offset: usize, near: &str) -> CommandError {
    format!(
        "SEARCH_SYNTAX {problem} at offset {offset} near {}",
        quoted(near)
    )
    .into()
}

const NO_EMPTY_VALUES: &str = "SEARCH_SYNTAX Use `INDEXEMPTY` in field creation in order to index and query for empty strings";

impl<'a> Parser<'a> {
    fn advance(&mut self) -> Lexeme<'a> {
        if self.next.class != Class::Sign {
            self.last_word = self.next.text;
        }
        std::mem::replace(&mut self.next, self.lexer.next())
    }

    fn is_at(&self, signs: &[&str]) -> bool {
        self.next.class == Class::Sign && signs.contains(&self.next.text)
    }

    fn take(&mut self, sign: &str) -> bool {
        self.is_at(&[sign]).then(|| self.advance()).is_some()
    }

    fn take_keyword(&mut self, word: &str) -> bool {
        let is_there = self.next.class == Class::Word && self.next.text.eq_ignore_ascii_case(word);
        is_there.then(|| self.advance()).is_some()
    }

    fn expect(&mut self, sign: &str) -> SearchResult<()> {
        if self.take(sign) {
            Ok(())
        } else {
            Err(self.syntax_error())
        }
    }

    fn expect_class(&mut self, class: Class) -> SearchResult<Lexeme<'a>> {
        if self.next.class == class {
            Ok(self.advance())
        } else {
            Err(self.syntax_error())
        }
    }

    fn syntax_error(&self) -> CommandError {
        let near = if matches!(self.next.class, Class::Sign | Class::End) {
            self.last_word
        } else {
            self.next.text
        };
        error_at("Syntax error", self.next.offset, near)
    }

    fn is_at_plain_word(&self) -> bool {
        matches!(self.next.class, Class::Word | Class::Number) && self.next.stars == (false, false)
    }

    fn parameter(&mut self, name: &str) -> SearchResult<Bytes> {
        let value = self.options.parameters.get(name.as_bytes());
        let value = value.ok_or_else(|| {
            format!(
                "SEARCH_PARAM_NOT_FOUND Parameter not found `{}`",
                quoted(name)
            )
        })?;
        self.bytes += value.len();
        check_length(self.bytes).map(|()| value.clone())
    }

    /// Reads a word, number, string or parameter.
    fn value(&mut self) -> SearchResult<Bytes> {
        match self.next.class {
            Class::Word | Class::Number | Class::Quoted => Ok(unescape(self.advance().text).into()),
            Class::Parameter if self.options.dialect > 1 => {
                let name = self.advance().text;
                self.parameter(name)
            }
            _ => Err(self.syntax_error()),
        }
    }

    fn number(&mut self) -> SearchResult<f64> {
        let sign = if self.take("-") { -1.0 } else { 1.0 };
        let Lexeme {
            class: Class::Number | Class::Parameter,
            text,
            ..
        } = self.next
        else {
            return Err(self.syntax_error());
        };
        let value = self.value()?;
        let invalid = || {
            format!(
                "SEARCH_NUMERIC_VALUE_INVALID Invalid numeric value ({}) for parameter `{}`",
                quoted(&value),
                quoted(text)
            )
        };
        Ok(sign * parse_f64(&value).ok_or_else(invalid)?)
    }

    fn expression(&mut self, fields: u64) -> Parsed {
        if self.options.dialect == 1 {
            self.intersection(fields, &[])
        } else {
            self.union(fields)
        }
    }

    fn union(&mut self, fields: u64) -> Parsed {
        let mut parts = Vec::new();
        loop {
            parts.extend(if self.options.dialect == 1 {
                self.operand(fields)?
            } else {
                self.intersection(fields, &[])?
            });
            if !self.take("|") {
                return Ok(join(parts, Clause::Any));
            }
        }
    }

    fn intersection(&mut self, fields: u64, ends_before: &[&str]) -> Parsed {
        let mut parts = Vec::new();
        loop {
            parts.extend(if self.options.dialect == 1 {
                self.union(fields)?
            } else {
                self.operand(fields)?
            });
            if self.next.class == Class::End || self.is_at(&["|", ")"]) || self.is_at(ends_before) {
                return Ok(join(parts, |parts| {
                    Clause::All(parts, self.options.proximity)
                }));
            }
        }
    }

    fn count_clause(&mut self) -> SearchResult<()> {
        self.clauses += 1;
        if self.clauses > MAX_CLAUSES {
            return Err(over_limit("The number of clauses", MAX_CLAUSES));
        }
        Ok(())
    }

    /// Reads one clause with its signs and attributes. All recursion passes through here.
    fn operand(&mut self, fields: u64) -> Parsed {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(over_limit("The depth of the query", MAX_DEPTH));
        }
        self.count_clause()?;
        let mut parsed = if self.is_at(&["-", "~"]) {
            let wrap = if self.advance().text == "-" {
                Clause::Not
            } else {
                Clause::Optional
            };
            let inner = if self.options.dialect == 1 {
                self.intersection(fields, &["-", "~"])?
            } else {
                self.operand(fields)?
            };
            inner.map(|it| wrap(Box::new(it)).into())
        } else if self.take("(") {
            let inner = self.expression(fields)?;
            self.expect(")")?;
            inner
        } else if self.take("*") {
            Some(Clause::Everything.into())
        } else if self.next.class == Class::Field {
            self.field_clause(fields)?
        } else {
            self.text_clause(fields)?
        };
        while self.take("=>") {
            if self.take("[") {
                self.nearest_neighbours()?;
            } else {
                self.apply_attributes(parsed.as_mut().unwrap_or(&mut Clause::Everything.into()))?;
            }
        }
        self.depth -= 1;
        Ok(parsed)
    }

    fn text_clause(&mut self, fields: u64) -> Parsed {
        let (
            Lexeme {
                class, text, stars, ..
            },
            scope,
        ) = (self.next, Scope::Text(fields));
        let mut terms = Terms {
            scope,
            counts: BTreeMap::new(),
            patterns: Vec::new(),
        };
        if self.is_at(&["%"]) {
            let edits = (0..3).take_while(|_| self.take("%")).count();
            let word = lowercase(&text_of(&self.value()?));
            (0..edits).try_for_each(|_| self.expect("%"))?;
            terms
                .patterns
                .push(TermPattern::Fuzzy(word.chars().collect(), edits));
        } else if class == Class::Glob || stars != (false, false) {
            terms
                .patterns
                .extend(self.pattern(&|it| term_of(&lowercase(it)))?);
        } else if class == Class::Quoted && !text.is_empty() {
            let mut words = Vec::new();
            for word in split_words(self.advance().text) {
                words.extend(self.word(&word, fields, Class::Quoted)?);
            }
            if let Some(phrase) = join(words, |words| {
                Clause::All(
                    words,
                    Proximity {
                        slop: Some(0),
                        in_order: true,
                    },
                )
            }) {
                return Ok(Some(phrase));
            }
        } else {
            let mut words = Vec::new();
            loop {
                let word = lowercase(&text_of(&self.value()?));
                if word == "ismissing" && self.options.dialect > 1 && self.take("(") {
                    return self.missing().map(Some);
                }
                words.extend(self.word(&word, fields, class)?);
                if self.options.dialect > 1 || !self.is_at_plain_word() {
                    return Ok(join(words, |words| {
                        Clause::All(words, self.options.proximity)
                    }));
                }
            }
        }
        Ok(Some(Clause::Terms(terms).into()))
    }

    fn word(&mut self, word: &str, fields: u64, class: Class) -> Parsed {
        self.count_clause()?;
        let mut searched = self
            .index
            .fields
            .iter()
            .filter(|it| it.text_bit() & fields != 0);
        if word.is_empty() && !searched.clone().any(|it| it.has("INDEXEMPTY")) {
            return Err(NO_EMPTY_VALUES.into());
        }
        if class != Class::Parameter
            && !self.options.keeps_stop_words
            && self.index.is_stop_word(word)
        {
            return Ok(None);
        }
        let mut counts = BTreeMap::new();
        counts.insert(term_of(word), 0);
        if class != Class::Quoted
            && !self.options.is_verbatim
            && searched.any(|it| !it.has("NOSTEM"))
        {
            let stem = self.options.language.stem(word);
            counts.extend([format!("{STEM_MARK}{stem}"), stem].map(|it| (term_of(&it), 0)));
        }
        Ok(Some(
            Clause::Terms(Terms {
                scope: Scope::Text(fields),
                counts,
                patterns: Vec::new(),
            })
            .into(),
        ))
    }

    /// Reads a glob, or a value with stars. `None` if it is too short to match.
    fn pattern(&mut self, normalize: &dyn Fn(&str) -> Bytes) -> SearchResult<Option<TermPattern>> {
        let Lexeme {
            class, text, stars, ..
        } = self.next;
        self.count_clause()?;
        if class == Class::Glob {
            self.advance();
            let given = text
                .strip_prefix('$')
                .map(|name| self.parameter(name))
                .transpose()?;
            let glob = given.as_deref().map_or(text.into(), text_of);
            // Unlike in the patterns of `KEYS`, a bracket has no meaning.
            return Ok(Some(TermPattern::Glob(normalize(
                &glob.replace("\\[", "[").replace('[', "\\["),
            ))));
        }
        let affix = normalize(&text_of(&self.value()?));
        Ok((affix.len() >= MIN_AFFIX_BYTES).then(|| match stars {
            (true, true) => TermPattern::Infix(affix),
            (true, false) => TermPattern::Suffix(affix),
            (false, _) => TermPattern::Prefix(affix),
        }))
    }

    /// Looks up a field that must have one of these types. Only in dialect 1 may there be none.
    fn field(&self, name: Lexeme, kind: Option<&str>) -> SearchResult<Option<usize>> {
        match (
            self.index.field_number(unescape(name.text).as_bytes()),
            kind,
        ) {
            (Some(number), _)
                if kind.is_none_or(|it| it == self.index.fields[number].kind.name()) =>
            {
                Ok(Some(number))
            }
            _ if self.options.dialect == 1 => Ok(None),
            (Some(_), Some(kind)) => Err(error_at(
                &format!("Expected a {kind} field"),
                name.offset,
                name.text,
            )),
            _ => Err(error_at("Unknown field", name.offset, name.text)),
        }
    }

    fn missing(&mut self) -> SearchResult<Weighted> {
        let name = self.expect_class(Class::Field)?;
        self.expect(")")?;
        let field = self
            .field(name, None)?
            .filter(|it| self.index.fields[*it].has("INDEXMISSING"));
        let undeclared = || {
            error_at(
                "'ismissing' requires defining the field with 'INDEXMISSING'",
                name.offset,
                name.text,
            )
        };
        Ok(Clause::Missing(field.ok_or_else(undeclared)?).into())
    }

    fn field_clause(&mut self, fields: u64) -> Parsed {
        let mut names = vec![self.advance()];
        if self.is_at(&COMPARISONS) {
            return self.comparison(names[0]);
        }
        while self.take("|") {
            names.push(self.expect_class(Class::Word)?);
        }
        self.expect(":")?;
        let (clause, closing) = match names[..] {
            [name] if self.take("{") => (self.tags(name)?, "}"),
            [name] if self.take("[") => (self.bracketed(name)?, "]"),
            _ => {
                let mut named = 0;
                for name in names {
                    named |= self
                        .field(name, Some("TEXT"))?
                        .map_or(0, |it| self.index.fields[it].text_bit());
                }
                return if self.options.dialect == 1 {
                    self.union(fields & named)
                } else {
                    self.operand(fields & named)
                };
            }
        };
        self.expect(closing)?;
        Ok(Some(clause.unwrap_or(Clause::Any(Vec::new())).into()))
    }

    fn tags(&mut self, name: Lexeme) -> SearchResult<Option<Clause>> {
        let number = self.field(name, Some("TAG"))?;
        let field = number.map(|it| &self.index.fields[it]);
        let normalize = |tag: &str| field.map_or_else(|| term_of(tag), |it| it.tag_term(tag));
        let (mut counts, mut patterns) = (BTreeMap::new(), Vec::new());
        loop {
            let Lexeme { class, stars, .. } = self.next;
            if class == Class::Glob || stars != (false, false) {
                patterns.extend(self.pattern(&normalize)?);
            } else {
                let mut tag = text_of(&self.value()?).into_owned();
                if class == Class::Parameter {
                    tag = unescape(&tag);
                }
                while self.is_at_plain_word() {
                    tag.extend([" ", &unescape(self.advance().text)]);
                }
                if tag.is_empty() && !field.is_some_and(|it| it.has("INDEXEMPTY")) {
                    return Err(NO_EMPTY_VALUES.into());
                }
                counts.insert(normalize(&tag), 0);
            }
            if !self.take("|") {
                return Ok(number.map(|it| {
                    Clause::Terms(Terms {
                        scope: Scope::Tag(it),
                        counts,
                        patterns,
                    })
                }));
            }
        }
    }

    fn comparison(&mut self, name: Lexeme) -> Parsed {
        let field = self
            .field(name, Some("NUMERIC"))?
            .ok_or_else(|| self.syntax_error())?;
        let (sign, number) = (self.advance().text, self.number()?);
        let (low, high) = match sign {
            ">" => (number.next_up(), f64::INFINITY),
            ">=" => (number, f64::INFINITY),
            "<" => (f64::NEG_INFINITY, number.next_down()),
            "<=" => (f64::NEG_INFINITY, number),
            _ => (number, number),
        };
        let range = Weighted::from(Clause::Between { field, low, high });
        Ok(Some(if sign == "!=" {
            Clause::Not(Box::new(range)).into()
        } else {
            range
        }))
    }

    /// Reads a numeric range, a circle or a vector range.
    fn bracketed(&mut self, name: Lexeme) -> SearchResult<Option<Clause>> {
        if self.take_keyword("VECTOR_RANGE") {
            let radius = self.number()?;
            if radius < 0.0 {
                return Err(vector_error(&format!(
                    "negative radius ({radius}) given in a range query"
                )));
            }
            return Ok(Some(Clause::Within(
                self.probe(name, Some(radius))?,
                Vec::new(),
            )));
        }
        let low = if self.take("(") {
            self.number()?.next_up()
        } else {
            self.number()?
        };
        let high = if self.is_at(&["]"]) && self.options.dialect > 1 {
            low
        } else if self.take("(") {
            self.number()?.next_down()
        } else {
            self.number()?
        };
        if self.is_at(&["]"]) {
            return Ok(self
                .field(name, Some("NUMERIC"))?
                .map(|field| Clause::Between { field, low, high }));
        }
        let metres = self.number()?
            * unit(&self.value()?).map_err(|_| "SEARCH_SYNTAX Invalid GeoFilter unit")?;
        let centre = Point::new(low, high).ok_or("SEARCH_SYNTAX Invalid GeoFilter lat/lon")?;
        if metres <= 0.0 {
            return Err("SEARCH_SYNTAX Invalid GeoFilter radius".into());
        }
        Ok(self.field(name, Some("GEO"))?.map(|field| Clause::Near {
            field,
            centre,
            metres,
        }))
    }

    fn probe(&mut self, name: Lexeme, radius: Option<f64>) -> SearchResult<Probe> {
        let field = self
            .field(name, Some("VECTOR"))?
            .ok_or_else(|| self.syntax_error())?;
        let (FieldType::Vector { space, .. }, Class::Parameter) =
            (&self.index.fields[field].kind, self.next.class)
        else {
            return Err(self.syntax_error());
        };
        let blob = self.value()?;
        let vector = space.encode_blob(&blob).ok_or_else(|| {
            let (given, expected) = (blob.len(), space.blob_bytes());
            vector_error(&format!("query vector blob size ({given}) does not match index's expected size ({expected})."))
        })?;
        Ok(Probe {
            field,
            space: *space,
            vector: vector.into(),
            radius,
        })
    }

    /// Reads `KNN k @field $vector …]`, which applies to the whole query and ends it.
    fn nearest_neighbours(&mut self) -> SearchResult<()> {
        if !self.take_keyword("KNN") {
            return Err(self.syntax_error());
        }
        let count = int_as(&self.value()?).ok_or_else(|| self.syntax_error())?;
        let field = self.expect_class(Class::Field)?;
        let (probe, mut attributes) = (self.probe(field, None)?, Vec::new());
        while !self.take("]") {
            attributes.push((self.expect_class(Class::Word)?.text, self.value()?));
        }
        if self.take("=>") {
            attributes.extend(self.attributes()?);
        }
        let mut name = Bytes::from(format!("__{}_score", unescape(field.text)));
        for (attribute, value) in attributes {
            if is_one_of(attribute.as_bytes(), &["AS", "YIELD_DISTANCE_AS"]) {
                name = value;
            } else if !is_one_of(attribute.as_bytes(), TUNING) {
                return Err(invalid_attribute(attribute));
            }
        }
        self.name_distance(name, &probe)?;
        self.nearest = Some((count, probe));
        self.expect_class(Class::End).map(drop)
    }

    fn name_distance(&mut self, name: Bytes, probe: &Probe) -> SearchResult<()> {
        if self.index.field_number(&name).is_some() {
            return Err(format!(
                "SEARCH_INDEX_EXISTS Property `{}` already exists in schema",
                quoted(name)
            )
            .into());
        }
        if self.named_distances.iter().any(|it| it.0 == name) {
            return Err(format!(
                "SEARCH_FIELD_DUP Property `{}` specified more than once",
                quoted(name)
            )
            .into());
        }
        self.named_distances.push((name, probe.clone()));
        self.count_clause()
    }

    /// Reads `{$name: value; …}`.
    fn attributes(&mut self) -> SearchResult<Vec<(&'a str, Bytes)>> {
        let mut attributes = Vec::new();
        self.expect("{")?;
        while !self.take("}") {
            let name = self.expect_class(Class::Parameter)?.text;
            self.expect(":")?;
            attributes.push((name, self.value()?));
            if !self.is_at(&["}"]) {
                self.expect(";")?;
            }
        }
        Ok(attributes)
    }

    fn apply_attributes(&mut self, target: &mut Weighted) -> SearchResult<()> {
        for (name, value) in self.attributes()? {
            let invalid = || {
                format!(
                    "SEARCH_SYNTAX Invalid value ({}) for `{}`",
                    quoted(&value),
                    quoted(name)
                )
            };
            let truth = || {
                keyword(
                    &value,
                    &[("true", true), ("1", true), ("false", false), ("0", false)],
                )
                .ok_or_else(invalid)
            };
            match (&keyword_of(name.as_bytes())[..], &mut target.clause) {
                ("WEIGHT", _) => {
                    target.weight = parse_f64(&value)
                        .filter(|it| *it >= 0.0)
                        .ok_or_else(invalid)?
                }
                ("SLOP", Clause::All(_, near)) => {
                    near.slop = int_as::<i64>(&value).ok_or_else(invalid)?.try_into().ok()
                }
                ("INORDER", Clause::All(_, near)) => near.in_order = truth()?,
                ("PHONETIC", _) if truth()? => return Err(unsupported("PHONETIC")),
                ("SLOP" | "INORDER" | "PHONETIC", _) => {}
                ("YIELD_DISTANCE_AS", Clause::Within(probe, _)) => {
                    self.name_distance(value, probe)?
                }
                (tuning, Clause::Within(..)) if TUNING.contains(&tuning) => {}
                _ => return Err(invalid_attribute(name)),
            }
        }
        Ok(())
    }
}

fn vector_error(problem: &str) -> CommandError {
    format!("SEARCH_QUERY_BAD Error parsing vector similarity query: {problem}").into()
}

fn invalid_attribute(name: &str) -> CommandError {
    format!("SEARCH_OPTION_INVALID Invalid attribute {}", quoted(name)).into()
}

impl ParsedQuery {
    /// Adds the options `FILTER` and `GEOFILTER`, each a field and what a query would have in brackets.
    pub(crate) fn add_filters(
        &mut self,
        index: &IndexDefinition,
        filters: &[(&Bytes, Vec<Bytes>)],
        options: &QueryOptions,
    ) -> SearchResult<()> {
        if filters.is_empty() {
            return Ok(());
        }
        let mut text = Vec::new();
        for (field, values) in filters {
            text.push(b'@');
            for byte in field.iter() {
                text.extend(
                    (byte.is_ascii() && !byte.is_ascii_alphanumeric())
                        .then_some(b'\\')
                        .into_iter()
                        .chain([*byte]),
                );
            }
            text.extend([b":[", &values.join(&b' ')[..], b"] "].concat());
        }
        let parts = vec![
            self.filter.clone(),
            parse_query(index, &text, options)?.filter,
        ];
        self.filter = Clause::All(parts, Proximity::default()).into();
        Ok(())
    }
}
