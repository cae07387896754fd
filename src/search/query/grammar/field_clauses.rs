//! The clauses that begin with the name of a field, and the attributes of clauses.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{NO_EMPTY_VALUES, Parsed, Parser, error_at};
use crate::SearchResult;
use crate::definition::FieldType;
use crate::query::tokens::{COMPARISONS, Class, Lexeme, unescape};
use crate::query::{Clause, Probe, Scope, Terms, Weighted};
use crate::refusals::{keyword_of, quoted, text_of, unsupported};
use crate::words::term_of;
use redynamo_base::num::{format_significant, parse_f64};
use redynamo_commands::CommandError;
use redynamo_commands::core::call::{int_as, is_one_of, keyword};
use redynamo_commands::geo::{Point, unit};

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

/// A number, and whether a range leaves it out.
type Bound = (f64, bool);

impl<'a> Parser<'a> {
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

    pub(super) fn missing(&mut self) -> SearchResult<Weighted> {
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
        Ok(
            self.explained(Clause::Missing(field.ok_or_else(undeclared)?), || {
                vec![format!("ISMISSING{{{}}}", unescape(name.text))]
            }),
        )
    }

    pub(super) fn field_clause(&mut self, fields: u64) -> Parsed {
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
                let mut inner = if self.options.dialect == 1 {
                    self.union(fields & named)
                } else {
                    self.bound_operands(fields & named)
                }?;
                inner.iter_mut().for_each(|it| name_fields(it, named));
                return Ok(inner);
            }
        };
        self.expect(closing)?;
        let weight = if closing == "}" && !self.options.scores_tags {
            0.0
        } else {
            1.0
        };
        let clause = clause.map(|it| Weighted { weight, ..it });
        Ok(Some(clause.unwrap_or(Clause::Any(Vec::new()).into())))
    }

    fn tags(&mut self, name: Lexeme) -> Parsed {
        let number = self.field(name, Some("TAG"))?;
        let field = number.map(|it| &self.index.fields[it]);
        let normalize = |tag: &str| field.map_or_else(|| term_of(tag), |it| it.tag_term(tag));
        let (mut counts, mut patterns) = (BTreeMap::new(), Vec::new());
        let mut lines = vec![format!("TAG:@{} {{", unescape(name.text))];
        loop {
            let Lexeme { class, stars, .. } = self.next;
            if class == Class::Glob || stars != (false, false) {
                let (pattern, line) = self.pattern(&normalize)?;
                patterns.extend(pattern);
                lines.push(line);
            } else {
                let (mut words, mut written) = (Vec::new(), Vec::new());
                let is_parameter = self.next.class == Class::Parameter;
                while words.is_empty()
                    || self.is_at_plain_word()
                    || self.next.class == Class::Parameter && self.next.stars == (false, false)
                {
                    let (Lexeme { class, text, .. }, word) = (self.next, self.term()?);
                    written.push(if matches!(class, Class::Parameter | Class::Quoted) {
                        word.clone()
                    } else {
                        text.to_owned()
                    });
                    words.push(word);
                }
                let tag = words.join(" ");
                if tag.is_empty() && !is_parameter && !field.is_some_and(|it| it.has("INDEXEMPTY"))
                {
                    return Err(NO_EMPTY_VALUES.into());
                }
                counts.insert(normalize(&tag), 0);
                match &written[..] {
                    [_] if tag.is_empty() => lines.push("\"\"".into()),
                    [_] => lines.extend(written),
                    _ => lines.extend(
                        ["INTERSECT {".into()]
                            .into_iter()
                            .chain(written.iter().map(|it| format!("  {it}")))
                            .chain(["}".into()]),
                    ),
                }
            }
            if !self.take("|") {
                return Ok(number.map(|it| {
                    self.explained(
                        Clause::Terms(Terms {
                            scope: Scope::Tag(it),
                            counts,
                            patterns,
                        }),
                        || lines,
                    )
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
            ">" | ">=" => ((number, sign == ">"), (f64::INFINITY, false)),
            "<" | "<=" => ((f64::NEG_INFINITY, false), (number, sign == "<")),
            _ => ((number, false), (number, false)),
        };
        let range = self.range(field, low, high);
        Ok(Some(if sign == "!=" {
            Clause::Not(Box::new(range)).into()
        } else {
            range
        }))
    }

    fn range(&self, field: usize, (low, is_above): Bound, (high, is_below): Bound) -> Weighted {
        let clause = if is_above && low == f64::INFINITY || is_below && high == f64::NEG_INFINITY {
            Clause::Any(Vec::new())
        } else {
            Clause::Between {
                field,
                low: if is_above { low.next_up() } else { low },
                high: if is_below { high.next_down() } else { high },
            }
        };
        let [from, to] = [is_above, is_below].map(|it| if it { "<" } else { "<=" });
        let name = text_of(&self.index.fields[field].name);
        self.explained(clause, || {
            vec![format!(
                "NUMERIC {{{low:.6} {from} @{name} {to} {high:.6}}}"
            )]
        })
    }

    fn bound(&mut self) -> SearchResult<Bound> {
        let is_left_out = self.take("(");
        Ok((self.number()?, is_left_out))
    }

    /// Reads a numeric range, a circle or a vector range.
    fn bracketed(&mut self, name: Lexeme) -> Parsed {
        if self.take_keyword("VECTOR_RANGE") {
            let radius = self.number()?;
            if radius < 0.0 {
                return Err(vector_error(&format!(
                    "negative radius ({radius}) given in a range query"
                )));
            }
            let source = source_in_words(self.next, name);
            let line = || {
                vec![format!(
                    "Vectors that are within {} distance radius from {source}",
                    format_significant(radius, 6)
                )]
            };
            let clause = Clause::Within(self.probe(name, Some(radius))?, None);
            return Ok(Some(self.explained(clause, line)));
        }
        let low = self.bound()?;
        let high = if self.is_at(&["]"]) && self.options.dialect > 1 {
            low
        } else {
            self.bound()?
        };
        if self.is_at(&["]"]) {
            return Ok(self
                .field(name, Some("NUMERIC"))?
                .map(|field| self.range(field, low, high)));
        }
        let (radius, unit_name) = (self.number()?, self.value()?);
        let metres =
            radius * unit(&unit_name).map_err(|_| "SEARCH_SYNTAX Invalid GeoFilter unit")?;
        let centre = Point::new(low.0, high.0).ok_or("SEARCH_SYNTAX Invalid GeoFilter lat/lon")?;
        if metres <= 0.0 {
            return Err("SEARCH_SYNTAX Invalid GeoFilter radius".into());
        }
        let line = || {
            let (field, unit) = (unescape(name.text), text_of(&unit_name).to_lowercase());
            vec![format!(
                "GEO {field}:{{{:.6},{:.6} --> {radius:.6} {unit}}}",
                low.0, high.0
            )]
        };
        Ok(self.field(name, Some("GEO"))?.map(|field| {
            self.explained(
                Clause::Near {
                    field,
                    centre,
                    metres,
                },
                line,
            )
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
            effort: None,
            distance_name: None,
        })
    }

    /// Reads what follows `=>`.
    pub(super) fn with_attributes(&mut self, mut parsed: Option<Weighted>) -> Parsed {
        while self.take("=>") {
            if self.take("[") {
                self.nearest_neighbours()?;
            } else {
                self.apply_attributes(parsed.as_mut().unwrap_or(&mut Clause::Everything.into()))?;
            }
        }
        Ok(parsed)
    }

    /// Reads `KNN k @field $vector …]`, which applies to the whole query and ends it.
    fn nearest_neighbours(&mut self) -> SearchResult<()> {
        if !self.take_keyword("KNN") {
            return Err(self.syntax_error());
        }
        let count = int_as(&self.value()?).ok_or_else(|| self.syntax_error())?;
        let field = self.expect_class(Class::Field)?;
        let mut words = format!(
            "K={count} nearest vectors to {}",
            source_in_words(self.next, field)
        );
        let (mut probe, mut attributes) = (self.probe(field, None)?, Vec::new());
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
            } else if is_one_of(attribute.as_bytes(), TUNING) {
                if is_one_of(attribute.as_bytes(), &["EF_RUNTIME"]) {
                    probe.effort = int_as(&value);
                }
                words += &format!(", {attribute} = {}", quoted(value));
            } else {
                return Err(invalid_attribute(attribute));
            }
        }
        self.nearest_in_words = Some(format!("{words}, yields distance as `{}`", quoted(&name)));
        self.name_distance(name, &probe)?;
        self.named_distances.rotate_right(1);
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
                (attribute @ ("SLOP" | "INORDER"), clause) => {
                    let near = match clause {
                        Clause::All(_, near) => near,
                        _ => &mut target.idle_proximity,
                    };
                    if attribute == "SLOP" {
                        near.slop = int_as::<i64>(&value).ok_or_else(invalid)?.try_into().ok()
                    } else {
                        near.in_order = truth()?
                    }
                }
                ("PHONETIC", _) if truth()? => return Err(unsupported("PHONETIC")),
                ("PHONETIC", _) => {}
                ("YIELD_DISTANCE_AS", Clause::Within(probe, _)) => {
                    target.lines.iter_mut().for_each(|it| {
                        *it += &format!(", yields distance as `{}`", quoted(&value))
                    });
                    probe.distance_name = Some(value.clone());
                    self.name_distance(value, probe)?
                }
                (tuning, Clause::Within(..)) if TUNING.contains(&tuning) => target
                    .lines
                    .iter_mut()
                    .for_each(|it| *it += &format!(", {name} = {}", quoted(&value))),
                _ => return Err(invalid_attribute(name)),
            }
        }
        Ok(())
    }
}

fn name_fields(weighted: &mut Weighted, bits: u64) {
    weighted.named_fields &= bits;
    weighted
        .clause
        .parts_mut()
        .iter_mut()
        .for_each(|it| name_fields(it, bits));
}

fn source_in_words(parameter: Lexeme, field: Lexeme) -> String {
    format!(
        "`${}` in vector index associated with field @{}",
        parameter.text,
        unescape(field.text)
    )
}

fn vector_error(problem: &str) -> CommandError {
    format!("SEARCH_QUERY_BAD Error parsing vector similarity query: {problem}").into()
}

fn invalid_attribute(name: &str) -> CommandError {
    format!("SEARCH_OPTION_INVALID Invalid attribute {}", quoted(name)).into()
}
