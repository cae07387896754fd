//! The text of `FT.EXPLAIN`: a query's tree of clauses in Redis' notation.

use super::{Clause, ParsedQuery, Scope, Terms, Weighted};
use crate::IndexDefinition;
use crate::refusals::text_of;
use redynamo_base::num::format_significant;

struct Explanation<'a> {
    index: &'a IndexDefinition,
    text: String,
}

impl ParsedQuery {
    pub(crate) fn explain(&self, index: &IndexDefinition) -> String {
        let mut explanation = Explanation {
            index,
            text: String::new(),
        };
        match (&self.nearest_in_words, &self.filter.clause) {
            (None, _) => explanation.clause(&self.filter, 0),
            (Some(nearest), Clause::Everything) => {
                explanation.line(0, &format!("VECTOR {{{nearest}}}"))
            }
            (Some(nearest), _) => {
                explanation.line(0, "VECTOR {");
                explanation.clause(&self.filter, 1);
                explanation.line(0, &format!("}} => {{{nearest}}}"));
            }
        }
        explanation.text
    }
}

impl Explanation<'_> {
    fn line(&mut self, depth: usize, line: &str) {
        self.text.extend([&"  ".repeat(depth), line, "\n"]);
    }

    fn clause(&mut self, weighted: &Weighted, depth: usize) {
        let (fields, attributes) = (self.fields(weighted.named_fields), attributes_of(weighted));
        let (heading, tags) = match (&weighted.clause, &weighted.lines[..]) {
            (
                Clause::Terms(Terms {
                    scope: Scope::Text(_),
                    patterns,
                    ..
                }),
                [word, stems @ ..],
            ) if patterns.is_empty() => {
                let weight = (weighted.weight != 1.0).then(|| {
                    format!(
                        " => {{$weight: {};}}",
                        format_significant(weighted.weight, 6)
                    )
                });
                let word = format!("{fields}{word}{}", weight.unwrap_or_default());
                if stems.is_empty() {
                    return self.line(depth, &word);
                }
                self.line(depth, &format!("{fields}UNION {{"));
                self.line(depth + 1, &word);
                stems
                    .iter()
                    .for_each(|it| self.line(depth + 1, &format!("{fields}{it}(expanded)")));
                return self.line(depth, "}");
            }
            (Clause::Within(..), [range]) => {
                return self.line(depth, &format!("VECTOR {{{range}}}{attributes}"));
            }
            (_, [line]) => return self.line(depth, &format!("{fields}{line}{attributes}")),
            (_, [heading, tags @ ..]) => (&heading[..], tags.iter()),
            (Clause::All(_, near), _) if near.is_phrase => ("EXACT {", [].iter()),
            (Clause::All(..), _) => ("INTERSECT {", [].iter()),
            (Clause::Any(parts), _) if !parts.is_empty() => ("UNION {", [].iter()),
            (Clause::Not(_), _) => ("NOT{", [].iter()),
            (Clause::Optional(_), _) => ("OPTIONAL{", [].iter()),
            (Clause::Everything, _) => return self.line(depth, "<WILDCARD>"),
            _ => return self.line(depth, "<empty>"),
        };
        self.line(depth, &format!("{fields}{heading}"));
        tags.for_each(|it| self.line(depth + 1, it));
        weighted
            .clause
            .parts()
            .iter()
            .for_each(|it| self.clause(it, depth + 1));
        self.line(depth, &format!("}}{attributes}"));
    }

    fn fields(&self, bits: u64) -> String {
        let named = self
            .index
            .fields
            .iter()
            .filter(|it| it.text_bit() & bits != 0);
        match bits {
            u64::MAX => String::new(),
            0 => "@NULL:".into(),
            _ => format!(
                "@{}:",
                Vec::from_iter(named.map(|it| text_of(&it.name))).join("|")
            ),
        }
    }
}

fn attributes_of(weighted: &Weighted) -> String {
    let mut attributes = String::new();
    if weighted.weight != 1.0 {
        attributes += &format!(" $weight: {};", format_significant(weighted.weight, 6));
    }
    let near = match weighted.clause {
        Clause::All(_, near) => near,
        _ => weighted.idle_proximity,
    };
    if !near.is_phrase && (near.slop.is_some() || near.in_order) {
        attributes.extend(near.slop.map(|it| format!(" $slop: {it};")));
        attributes += &format!(" $inorder: {};", near.in_order);
    }
    if attributes.is_empty() {
        attributes
    } else {
        format!(" => {{{attributes} }}")
    }
}
