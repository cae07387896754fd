//! Parses a query by recursive descent, with the precedence that Redis' parsers give it.
//!
//! From dialect 2 on, `|` binds more loosely than juxtaposition, and `-` or `@field:` takes one operand, with the patterns, numbers
//! and parameters that follow it. In dialect 1, `|` binds more tightly, a run of words is one operand, and `-` takes what follows it.

mod field_clauses;

use std::collections::BTreeMap;

use bytes::Bytes;

use super::tokens::{Class, Lexeme, Lexer, escaped, unescape};
use super::{Clause, ParsedQuery, Probe, Proximity, Scope, TermPattern, Terms, Weighted};
use crate::SearchResult;
use crate::definition::IndexDefinition;
use crate::refusals::{over_limit, quoted, text_of};
use crate::words::{Language, STEM_MARK, lowercase, split_words, term_of};
use redynamo_base::num::parse_f64;
use redynamo_commands::CommandError;

/// This includes each use of a parameter.
const MAX_QUERY_BYTES: usize = 1 << 20;
/// Redis' parser has a stack of this size.
const MAX_DEPTH: usize = 256;
const MAX_CLAUSES: usize = 10_000;
/// A shorter prefix or suffix matches nothing.
const MIN_AFFIX_BYTES: usize = 2;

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
    pub(crate) is_explained: bool,
    /// False in the rankings of a hybrid search.
    pub(crate) scores_tags: bool,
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
    nearest_in_words: Option<String>,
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
        nearest_in_words: None,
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
        nearest_in_words,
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
        nearest_in_words,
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

/// Returns the parts of a clause of the same kind as `joined`, if further parts may be added to them.
fn open_parts<'a>(weighted: &'a mut Weighted, joined: &Clause) -> Option<&'a mut Vec<Weighted>> {
    match (&mut weighted.clause, joined) {
        _ if weighted.named_fields != u64::MAX => None,
        (
            Clause::All(
                parts,
                Proximity {
                    is_phrase: false, ..
                },
            ),
            Clause::All(..),
        )
        | (Clause::Any(parts), Clause::Any(_)) => Some(parts),
        _ => None,
    }
}

fn negated(inner: Weighted) -> Weighted {
    match inner.clause {
        Clause::Not(twice) => *twice,
        _ => Clause::Not(Box::new(inner)).into(),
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

    /// Reads a value that stands for a word or tag. A backslash escapes in a parameter too.
    fn term(&mut self) -> SearchResult<String> {
        let (class, value) = (self.next.class, self.value()?);
        Ok(if class == Class::Parameter {
            unescape(&text_of(&value))
        } else {
            text_of(&value).into_owned()
        })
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
            self.intersection(fields, &|_| false)
        } else {
            self.union(fields)
        }
    }

    fn explained(&self, clause: Clause, lines: impl FnOnce() -> Vec<String>) -> Weighted {
        Weighted {
            lines: if self.options.is_explained {
                lines()
            } else {
                Vec::new()
            },
            ..clause.into()
        }
    }

    fn empty_intersection(&self) -> Clause {
        Clause::All(Vec::new(), self.options.proximity)
    }

    /// Adds a clause to the other one if that is of the kind of `joined` already, and else both to `joined`. This is how Redis
    /// builds its tree, whose shape and order decide what `SLOP` and `INORDER` mean.
    fn join(
        &self,
        left: Option<Weighted>,
        right: Option<Weighted>,
        mut joined: Clause,
    ) -> Option<Weighted> {
        let (mut left, mut right) = match (left, right) {
            (Some(left), Some(right)) => (left, right),
            (left, right) => return left.or(right),
        };
        if let Some(parts) = open_parts(&mut left, &joined) {
            parts.push(right);
            return Some(left);
        }
        if let Some(parts) = open_parts(&mut right, &joined).filter(|_| self.options.dialect > 1) {
            parts.push(left);
            return Some(right);
        }
        if let Clause::All(parts, _) | Clause::Any(parts) = &mut joined {
            parts.extend([left, right]);
        }
        Some(joined.into())
    }

    fn union(&mut self, fields: u64) -> Parsed {
        let mut all = None;
        loop {
            let next = if self.options.dialect == 1 {
                self.operand(fields)
            } else {
                self.intersection(fields, &|_| false)
            };
            all = self.join(all, next?, Clause::Any(Vec::new()));
            if !self.take("|") {
                return Ok(all);
            }
        }
    }

    fn intersection(&mut self, fields: u64, ends: &dyn Fn(&Self) -> bool) -> Parsed {
        let mut all = None;
        loop {
            let next = if self.options.dialect == 1 {
                self.union(fields)
            } else {
                self.bound_operands(fields)
            };
            all = self.join(all, next?, self.empty_intersection());
            if self.next.class == Class::End || self.is_at(&["|", ")"]) || ends(self) {
                return Ok(all);
            }
        }
    }

    /// Reads an operand, and those after it that bind to it more tightly than any sign.
    fn bound_operands(&mut self, fields: u64) -> Parsed {
        let mut operands = vec![self.operand(fields)?];
        while matches!(
            self.next.class,
            Class::Number | Class::Parameter | Class::Glob
        ) || self.next.stars != (false, false)
            || self.is_at(&["%"])
        {
            operands.push(self.operand(fields)?);
        }
        Ok(operands.into_iter().rfold(None, |right, left| {
            self.join(left, right, self.empty_intersection())
        }))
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
        let parsed = if self.is_at(&["-", "~"]) {
            self.signed(fields)
        } else if self.take("(") {
            self.expression(fields)
                .and_then(|inner| self.expect(")").map(|()| inner))
        } else if self.take("*") {
            Ok(Some(Clause::Everything.into()))
        } else if self.next.class == Class::Field {
            self.field_clause(fields)
        } else {
            self.text_clause(fields)
        };
        self.depth -= 1;
        self.with_attributes(parsed?)
    }

    fn signed(&mut self, fields: u64) -> Parsed {
        let negates = self.advance().text == "-";
        let ends = |it: &Self| {
            it.is_at(&["~"]) || negates && (it.is_at(&["-"]) || it.next.class == Class::Quoted)
        };
        let inner = if self.options.dialect == 1 {
            self.intersection(fields, &ends)
        } else {
            self.bound_operands(fields)
        };
        Ok(inner?.map(|it| {
            if negates {
                negated(it)
            } else {
                Clause::Optional(Box::new(it)).into()
            }
        }))
    }

    fn text_clause(&mut self, fields: u64) -> Parsed {
        let Lexeme {
            class, text, stars, ..
        } = self.next;
        let (pattern, line) = if self.is_at(&["%"]) {
            let edits = (0..3).take_while(|_| self.take("%")).count();
            let word = lowercase(&self.term()?);
            (0..edits).try_for_each(|_| self.expect("%"))?;
            (
                Some(TermPattern::Fuzzy(
                    word.chars().collect(),
                    edits,
                    self.options.dialect > 1,
                )),
                format!("FUZZY{{{word}}}"),
            )
        } else if class == Class::Glob || stars != (false, false) {
            self.pattern(&|it| term_of(&lowercase(it)))?
        } else if class == Class::Quoted && !text.is_empty() {
            return self.phrase(fields);
        } else {
            return self.words(fields);
        };
        let terms = Terms {
            scope: Scope::Text(fields),
            counts: BTreeMap::new(),
            patterns: Vec::from_iter(pattern),
        };
        Ok(Some(self.explained(Clause::Terms(terms), || vec![line])))
    }

    fn phrase(&mut self, fields: u64) -> Parsed {
        let mut words = Vec::new();
        let text = self.advance().text;
        // Unlike in a document, a dollar sign is part of a word here.
        let text = if self.options.dialect > 1 {
            text.replace("\\$", "$").replace('$', "\\$")
        } else {
            text.into()
        };
        for word in split_words(&text) {
            words.extend(self.word(&word, fields, Class::Quoted)?);
        }
        let proximity = Proximity {
            slop: Some(0),
            in_order: true,
            is_phrase: true,
        };
        Ok(match words.len() {
            0 => Some(Clause::Any(words).into()),
            1 if self.options.dialect == 1 => words.pop(),
            _ => Some(Clause::All(words, proximity).into()),
        })
    }

    /// Reads a word, or in dialect 1 a run of words. A stop word cannot be one of the first two of a run.
    fn words(&mut self, fields: u64) -> Parsed {
        let (class, mut all) = (self.next.class, None);
        for count in 1.. {
            let word = lowercase(&self.term()?);
            if word == "ismissing" && self.options.dialect > 1 && self.take("(") {
                return self.missing().map(Some);
            }
            let next = self.word(&word, fields, class)?;
            all = self.join(all, next, self.empty_intersection());
            let is_cut = || all.is_none() || self.is_stop_word(&lowercase(self.next.text));
            if self.options.dialect > 1 || !self.is_at_plain_word() || count == 1 && is_cut() {
                break;
            }
        }
        Ok(all)
    }

    fn is_stop_word(&self, word: &str) -> bool {
        !self.options.keeps_stop_words && self.index.is_stop_word(word)
    }

    fn word(&mut self, word: &str, fields: u64, class: Class) -> Parsed {
        self.count_clause()?;
        let mut searched = self
            .index
            .fields
            .iter()
            .filter(|it| it.text_bit() & fields != 0);
        let is_named = fields != u64::MAX;
        if word.is_empty() && is_named && !searched.clone().any(|it| it.has("INDEXEMPTY")) {
            return Err(NO_EMPTY_VALUES.into());
        }
        if class != Class::Parameter && self.is_stop_word(word) {
            return Ok(None);
        }
        let mut forms = vec![if word.is_empty() {
            "\"\"".into()
        } else {
            word.to_owned()
        }];
        let is_number = class == Class::Parameter && parse_f64(word.as_bytes()).is_some();
        if class != Class::Quoted
            && !is_number
            && !self.options.is_verbatim
            && searched.any(|it| !it.has("NOSTEM"))
        {
            let stem = self.options.language.stem(word);
            forms.push(format!("{STEM_MARK}{stem}"));
            forms.extend((stem != word).then_some(stem));
        }
        let mut counts = BTreeMap::new();
        counts.extend(
            forms[1..]
                .iter()
                .map(|it| &it[..])
                .chain([word])
                .map(|it| (term_of(it), 0)),
        );
        let terms = Terms {
            scope: Scope::Text(fields),
            counts,
            patterns: Vec::new(),
        };
        Ok(Some(self.explained(Clause::Terms(terms), || forms)))
    }

    /// Reads a glob, or a value with stars. `None` if it is too short to match. Also returns its explanation.
    fn pattern(
        &mut self,
        normalize: &dyn Fn(&str) -> Bytes,
    ) -> SearchResult<(Option<TermPattern>, String)> {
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
            let pattern =
                TermPattern::Glob(normalize(&glob.replace("\\[", "[").replace('[', "\\[")));
            return Ok((Some(pattern), format!("WILDCARD{{{}}}", unescape(&glob))));
        }
        let affix = normalize(&self.term()?);
        let (is_long, text) = (affix.len() >= MIN_AFFIX_BYTES, text_of(&affix).into_owned());
        let (pattern, line) = match stars {
            (true, true) => (TermPattern::Infix(affix), format!("INFIX{{*{text}*}}")),
            (true, false) => (TermPattern::Suffix(affix), format!("SUFFIX{{*{text}}}")),
            (false, _) => (TermPattern::Prefix(affix), format!("PREFIX{{{text}*}}")),
        };
        Ok((is_long.then_some(pattern), line))
    }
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
            text.extend(
                [
                    b"@",
                    &escaped(field)[..],
                    b":[",
                    &values.join(&b' ')[..],
                    b"] ",
                ]
                .concat(),
            );
        }
        let parts = vec![
            self.filter.clone(),
            parse_query(index, &text, options)?.filter,
        ];
        self.filter = Clause::All(parts, Proximity::default()).into();
        Ok(())
    }
}
