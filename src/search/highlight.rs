//! `HIGHLIGHT` and `SUMMARIZE`: marks the matched words in the returned texts, and cuts the texts down to the passages around them.
//!
//! The index has no offsets, so a text is split into words again. Lengths are estimated as in Redis, to give the same passages.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::datum::{Datum, ResultRow};
use super::definition::{IndexDefinition, SchemaField};
use super::refusals::{OptionValues, over_limit, quoted, text_of};
use super::search_request::MAX_COLUMNS;
use super::words::{Language, is_separator, split_words, term_of};
use super::{Allowance, SearchResult};
use redynamo_base::kind::Kind;
use redynamo_base::sort::IndirectSort;
use redynamo_commands::core::call::Cursor;

/// Matches that are further apart, in words, belong to different passages.
const MAX_GAP: usize = 8;
const BYTES_PER_WORD: usize = 6;

#[derive(Clone)]
struct Summary {
    passages: usize,
    words: usize,
    separator: Bytes,
}

#[derive(Clone, Default)]
struct Style {
    tags: Option<[Bytes; 2]>,
    summary: Option<Summary>,
}

#[derive(Default)]
pub(super) struct Highlighting {
    common: Style,
    /// If there are any, the other fields stay as they are.
    by_field: BTreeMap<Bytes, Style>,
}

/// Matches that lie close together.
#[derive(Default)]
struct Passage<'a> {
    matches: Vec<Range<usize>>,
    /// The number of words between them.
    other_words: usize,
    terms: BTreeMap<&'a [u8], f64>,
}

impl Passage<'_> {
    fn span(&self) -> Range<usize> {
        self.matches.first().map_or(0, |it| it.start)..self.matches.last().map_or(0, |it| it.end)
    }
}

/// What is known of the document whose texts are marked.
pub(super) struct Found<'a> {
    pub(super) index: &'a IndexDefinition,
    pub(super) language: Language,
    /// The matched words and stems, with their rarities.
    pub(super) terms: BTreeMap<&'a [u8], f64>,
}

impl Highlighting {
    /// Reads what follows `HIGHLIGHT` or `SUMMARIZE`.
    pub(super) fn read(
        &mut self,
        index: &IndexDefinition,
        option: &str,
        rest: &mut Cursor,
    ) -> SearchResult<()> {
        if index.kind == Kind::Json {
            return Err(
                "SEARCH_QUERY_BAD HIGHLIGHT/SUMMARIZE is not supported with JSON indexes".into(),
            );
        }
        if index
            .options
            .iter()
            .any(|it| it == "NOHL" || it == "NOOFFSETS")
        {
            return Err("SEARCH_QUERY_BAD Cannot use HIGHLIGHT/SUMMARIZE because NOOFSETS was specified at index level".into());
        }
        let (names, given) = read_style(option, rest)
            .map_err(|_| format!("SEARCH_PARSE_ARGS Bad arguments for {option}"))?;
        if names.len() + self.by_field.len() > 2 * MAX_COLUMNS {
            return Err(over_limit(option, MAX_COLUMNS));
        }
        if names.is_empty() {
            self.common = given.clone().or(&self.common);
        }
        for name in names {
            let style = self.by_field.entry(name.clone()).or_default();
            *style = given.clone().or(style);
        }
        Ok(())
    }

    /// Fails if a field that is named and returned is not in the schema. `returned` is the list of `RETURN`.
    pub(super) fn restrict(
        &mut self,
        index: &IndexDefinition,
        returned: Option<&[(Bytes, Bytes)]>,
    ) -> SearchResult<()> {
        if let Some(returned) = returned {
            let style_of = |name: &Bytes| self.by_field.get(name).cloned().unwrap_or_default();
            self.by_field = returned
                .iter()
                .map(|it| (it.1.clone(), style_of(&it.1)))
                .collect();
        }
        let is_styled = |style: &Style| style.tags.is_some() || style.summary.is_some();
        match self
            .by_field
            .iter()
            .find(|it| is_styled(it.1) && index.field_number(it.0).is_none())
        {
            Some((name, _)) => {
                Err(format!("SEARCH_PROP_NOT_FOUND No such property `{}`", quoted(name)).into())
            }
            None => Ok(()),
        }
    }

    pub(super) fn apply(
        &self,
        found: &Found,
        row: &mut ResultRow,
        allowance: &mut Allowance,
    ) -> SearchResult<()> {
        for (name, value) in row {
            let style = match self.by_field.get(name) {
                Some(own) => own.clone().or(&self.common),
                None if self.by_field.is_empty() => self.common.clone(),
                None => continue,
            };
            let Datum::Text(text) = value else { continue };
            let field = found
                .index
                .field_number(name)
                .map(|it| &found.index.fields[it]);
            let field = field.filter(|it| it.text_bit() != 0 && !it.has("NOINDEX"));
            allowance.spend(text.len() / BYTES_PER_WORD)?;
            let passages = field.map_or_else(Vec::new, |it| found.passages(it, text));
            let marks = style
                .tags
                .iter()
                .flatten()
                .chain(style.summary.iter().map(|it| &it.separator));
            let count: usize = passages.iter().map(|it| it.matches.len()).sum();
            allowance.keep(count.saturating_mul(marks.map(Bytes::len).sum()))?;
            *text = match &style.summary {
                Some(summary) if !passages.is_empty() => {
                    summarize(text, passages, summary, &style.tags).into()
                }
                Some(summary) if style.tags.is_none() => beginning_of(text, summary).into(),
                _ => marked(
                    text,
                    0..text.len(),
                    passages.iter().flat_map(|it| &it.matches),
                    &style.tags,
                )
                .into(),
            };
        }
        Ok(())
    }
}

impl Style {
    fn or(self, other: &Style) -> Style {
        Style {
            tags: self.tags.or(other.tags.clone()),
            summary: self.summary.or(other.summary.clone()),
        }
    }
}

fn read_style<'a>(option: &str, rest: &mut Cursor<'a>) -> SearchResult<(&'a [Bytes], Style)> {
    let names = if rest.take("FIELDS") {
        rest.list(option)?
    } else {
        &[]
    };
    if option == "HIGHLIGHT" {
        let mut tags = ["<b>".into(), "</b>".into()];
        while rest.take("TAGS") {
            tags = [rest.value(option)?.clone(), rest.value(option)?.clone()];
        }
        return Ok((
            names,
            Style {
                tags: Some(tags),
                summary: None,
            },
        ));
    }
    let mut summary = Summary {
        passages: 3,
        words: 20,
        separator: "... ".into(),
    };
    while let Some(setting) = rest.take_any(&["FRAGS", "LEN", "SEPARATOR"]) {
        match setting {
            "FRAGS" => summary.passages = rest.count(option)?,
            "LEN" => summary.words = rest.count(option)?,
            _ => summary.separator = rest.value(option)?.clone(),
        }
    }
    Ok((
        names,
        Style {
            tags: None,
            summary: Some(summary),
        },
    ))
}

impl<'a> Found<'a> {
    fn passages(&self, field: &SchemaField, text: &[u8]) -> Vec<Passage<'a>> {
        let (mut passages, mut gap, mut start) = (Vec::<Passage>::new(), MAX_GAP, 0);
        if text.is_empty() && field.has("INDEXEMPTY") && self.terms.contains_key(&b""[..]) {
            passages.push(Passage::default());
            passages[0].matches.push(0..0);
        }
        let mut is_escaped = false;
        let ends_word = |byte: &u8| {
            let ends = is_separator(*byte) && !is_escaped;
            is_escaped = *byte == b'\\' && !is_escaped;
            ends
        };
        for written in text.split(ends_word) {
            // As in Redis, the mark ends even at a separator that is escaped.
            let place = start..start + written.iter().take_while(|it| !is_separator(**it)).count();
            start += written.len() + 1;
            let Some(word) = split_words(&text_of(written))
                .next()
                .filter(|it| !self.index.is_stop_word(it))
            else {
                continue;
            };
            let stem = || {
                self.language
                    .marked_stem(&word)
                    .filter(|_| !field.has("NOSTEM"))
            };
            let find = |term: &str| self.terms.get_key_value(&term_of(term)[..]);
            let Some((term, rarity)) = find(&word).or_else(|| find(&stem()?)) else {
                gap += 1;
                continue;
            };
            if gap >= MAX_GAP {
                passages.push(Passage::default());
                gap = 0;
            }
            if let Some(passage) = passages.last_mut() {
                passage.matches.push(place);
                passage.other_words += std::mem::take(&mut gap);
                passage.terms.insert(*term, *rarity);
            }
        }
        passages
    }
}

/// Returns a part of a text, with tags around the matches, which all lie in that part.
fn marked<'a>(
    text: &[u8],
    part: Range<usize>,
    matches: impl Iterator<Item = &'a Range<usize>>,
    tags: &Option<[Bytes; 2]>,
) -> Vec<u8> {
    let (mut out, mut done) = (Vec::new(), part.start);
    for (place, [open, close]) in matches.filter_map(|it| Some((it, tags.as_ref()?))) {
        out.extend(
            [&text[done..place.start], open, &text[place.clone()], close]
                .into_iter()
                .flatten(),
        );
        done = place.end;
    }
    out.extend(&text[done..part.end]);
    out
}

fn with_single_spaces(mut text: Vec<u8>) -> Vec<u8> {
    text.iter_mut()
        .filter(|it| it.is_ascii_whitespace() || **it == 0x0b)
        .for_each(|it| *it = b' ');
    text.dedup_by(|one, other| [*one, *other] == *b"  ");
    text
}

/// Returns the passages with the rarest words, in the order of the text.
fn summarize(
    text: &[u8],
    mut passages: Vec<Passage>,
    summary: &Summary,
    tags: &Option<[Bytes; 2]>,
) -> Vec<u8> {
    let rarity = |passage: &Passage| passage.terms.values().sum::<f64>();
    let by_place = |one: &Passage, other: &Passage| one.span().start.cmp(&other.span().start);
    passages.sort_indirect_by(|one, other| {
        rarity(other)
            .total_cmp(&rarity(one))
            .then(by_place(one, other))
    });
    passages.truncate(summary.passages);
    passages.sort_indirect_by(by_place);
    let mut out = Vec::new();
    for (at, passage) in passages.iter().enumerate() {
        let first = at.checked_sub(1).map_or(0, |it| passages[it].span().end);
        let last = passages
            .get(at + 1)
            .map_or(text.len().saturating_sub(1), |it| it.span().start);
        let part = match summary.words.checked_sub(passage.other_words) {
            Some(words @ 1..) if !text.is_empty() => with_context(
                text,
                passage.span(),
                (words / 2).saturating_mul(BYTES_PER_WORD),
                (first, last),
            ),
            _ => passage.span(),
        };
        out.extend(with_single_spaces(marked(
            text,
            part,
            passage.matches.iter(),
            tags,
        )));
        out.extend(&summary.separator);
    }
    out
}

/// Widens a span by up to `bytes` on each side, but not beyond a first and a last byte, and leaves out the outermost words, which
/// may be cut.
fn with_context(
    text: &[u8],
    span: Range<usize>,
    bytes: usize,
    (first, last): (usize, usize),
) -> Range<usize> {
    let inner_length = |from_outside: &mut dyn Iterator<Item = &u8>| {
        from_outside
            .skip_while(|it| !is_separator(**it))
            .skip_while(|it| is_separator(**it))
            .count()
    };
    let (first, last) = (
        first.max(span.start.saturating_sub(bytes)),
        last.min(span.end.saturating_add(bytes)),
    );
    let before = inner_length(&mut text[first..span.start].iter());
    let after = text
        .get(span.end + 1..=last)
        .map_or(0, |it| inner_length(&mut it.iter().rev()));
    span.start - before..(span.end + after).min(last) + 1
}

/// Returns the summary of a text without matches.
fn beginning_of(text: &[u8], summary: &Summary) -> Vec<u8> {
    let words = summary
        .words
        .saturating_mul(summary.passages)
        .saturating_add(1);
    let mut head =
        with_single_spaces(text[..text.len().min(words.saturating_mul(BYTES_PER_WORD))].to_vec());
    head.truncate(head.iter().rposition(|it| is_separator(*it)).unwrap_or(0) + 1);
    head.trim_ascii_end().to_vec()
}
