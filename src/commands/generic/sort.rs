//! `SORT` and `SORT_RO`, which order the elements of a list, set or sorted set by value or by external keys.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::core::call::{Call, int, int_reply};
use crate::core::errors::{Answer, CommandError, SYNTAX, WRONG_TYPE};
use crate::elements::member_of;
use crate::list;
use crate::zset::RankWindow;
use redynamo_base::kind::Kind;
use redynamo_base::limits::MAX_KEY_BYTES;
use redynamo_base::num::parse_f64;
use redynamo_model::name::with_hash_prefix;
use redynamo_model::{Draft, Fault, KeyReader, View};
use redynamo_resp::Reply;

/// The parsed options of `SORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Sort {
    by: By,
    /// The `GET` patterns. Without any, the elements themselves are returned.
    gets: Vec<Pattern>,
    descending: bool,
    alpha: bool,
    limit: Option<(i64, i64)>,
    /// The destination key of `STORE`.
    store: Option<Bytes>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum By {
    Element,
    /// Sort by the value that the pattern names for each element.
    Pattern(Pattern),
    /// Keep the existing order.
    Nothing,
}

/// A `BY` or `GET` pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Pattern {
    /// The element itself: `#`.
    Element,
    /// A pattern that names a key or hash field to look up. The element being sorted replaces the `*` in the key name.
    Key {
        /// The key name before the `*`.
        before: Bytes,
        /// The key name after the `*`.
        behind: Bytes,
        /// The hash field to read, or `None` to read the key as a string.
        field: Option<Bytes>,
    },
    /// A pattern without `*`, which names no key.
    Nothing,
}

impl Pattern {
    fn parse(text: &Bytes) -> Pattern {
        if text == "#" {
            return Pattern::Element;
        }
        let Some(star) = text.iter().position(|byte| *byte == b'*') else {
            return Pattern::Nothing;
        };
        let rest = text.slice(star + 1..);
        let arrow = rest
            .windows(2)
            .position(|pair| pair == b"->")
            .filter(|at| at + 2 < rest.len());
        let behind = arrow.map_or_else(|| rest.clone(), |at| rest.slice(..at));
        Pattern::Key {
            before: text.slice(..star),
            behind,
            field: arrow.map(|at| rest.slice(at + 2..)),
        }
    }

    /// Substitutes `element` into the pattern. Returns the key and the optional hash field.
    fn key_of(&self, element: &[u8]) -> Option<(Bytes, Option<Bytes>)> {
        let Pattern::Key {
            before,
            behind,
            field,
        } = self
        else {
            return None;
        };
        let key = [before, element, behind].concat();
        Some((key.into(), field.clone()))
    }
}

impl Sort {
    /// Parses the options after the key.
    fn parse(call: &Call) -> Result<Sort, CommandError> {
        let mut sort = Sort {
            by: By::Element,
            gets: Vec::new(),
            descending: false,
            alpha: false,
            limit: None,
            store: None,
        };
        let mut rest = call.cursor(2);
        while let Some(option) = rest.next_arg() {
            let mut value = || rest.expect();
            match option.to_ascii_uppercase().as_slice() {
                b"ASC" => sort.descending = false,
                b"DESC" => sort.descending = true,
                b"ALPHA" => sort.alpha = true,
                b"LIMIT" => {
                    let (start, count) = (value()?, value()?);
                    sort.limit = Some((int(start)?, int(count)?));
                }
                b"STORE" if call.spec.name == "SORT" => sort.store = Some(value()?.clone()),
                b"GET" => sort.gets.push(Pattern::parse(value()?)),
                b"BY" => {
                    let text = value()?;
                    let pattern = text.contains(&b'*').then(|| Pattern::parse(text));
                    sort.by = pattern.map_or(By::Nothing, By::Pattern);
                }
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(sort)
    }

    /// Returns the `BY` pattern that supplies the sort weights.
    fn weighed_by(&self) -> Option<&Pattern> {
        if let By::Pattern(pattern) = &self.by {
            Some(pattern)
        } else {
            None
        }
    }

    /// Returns whether a `BY` or `GET` pattern reads other keys.
    fn reads_undeclared_keys(&self) -> bool {
        let key = |pattern: &Pattern| matches!(pattern, Pattern::Key { .. });
        self.weighed_by().is_some_and(key) || self.gets.iter().any(key)
    }

    /// Sorts the elements and applies `LIMIT`. With a `BY` pattern, `weights` holds each element's weight, or `None` for a
    /// missing value.
    fn arrange(
        &self,
        kind: Option<Kind>,
        mut elements: Vec<Bytes>,
        weights: Option<Vec<Option<Bytes>>>,
    ) -> Result<Vec<Bytes>, CommandError> {
        // A set is sorted even with `BY nosort`, because it has no order of its own and, as in Redis, `STORE` and scripts need a
        // deterministic result.
        let by_nothing = self.by == By::Nothing && kind != Some(Kind::Set);
        if !by_nothing {
            elements = self.in_order(elements, weights)?;
        } else if self.descending {
            elements.reverse();
        }
        let Some((start, count)) = self.limit else {
            return Ok(elements);
        };
        let start = usize::try_from(start.max(0)).unwrap_or(usize::MAX);
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        Ok(elements.into_iter().skip(start).take(count).collect())
    }

    /// Sorts elements by weight, or by value without weights. Numeric ties are ordered by element bytes; `ALPHA` ties keep their
    /// order.
    fn in_order(
        &self,
        elements: Vec<Bytes>,
        weights: Option<Vec<Option<Bytes>>>,
    ) -> Result<Vec<Bytes>, CommandError> {
        let weights = weights.unwrap_or_else(|| elements.iter().cloned().map(Some).collect());
        let directed = |order: Ordering| {
            if self.descending {
                order.reverse()
            } else {
                order
            }
        };
        if self.alpha || self.by == By::Nothing {
            let mut weighed: Vec<_> = weights.into_iter().zip(elements).collect();
            let text = |weight: &Option<Bytes>| weight.as_ref().map(|text| self.compared(text));
            weighed.sort_by(|(a, _), (b, _)| directed(text(a).cmp(&text(b))));
            return Ok(weighed.into_iter().map(|(_, element)| element).collect());
        }
        let numbers = weights
            .iter()
            .map(|weight| weight.as_deref().map_or(Some(0.0), number));
        let numbers: Option<Vec<f64>> = numbers.collect();
        let numbers = numbers.ok_or("ERR One or more scores can't be converted into double")?;
        let mut weighed: Vec<_> = numbers.into_iter().zip(elements).collect();
        let order = |a: &f64, b: &f64| a.partial_cmp(b).unwrap_or(Ordering::Equal);
        weighed.sort_by(|(a, one), (b, other)| directed(order(a, b).then_with(|| one.cmp(other))));
        Ok(weighed.into_iter().map(|(_, element)| element).collect())
    }

    /// Returns the bytes that `SORT ALPHA` compares. Without `STORE`, Redis compares C strings, which end at the first NUL.
    fn compared(&self, text: &Bytes) -> Bytes {
        let end = text
            .iter()
            .position(|byte| *byte == 0)
            .filter(|_| self.store.is_none());
        text.slice(..end.unwrap_or(text.len()))
    }
}

/// Parses a number as C does: leading spaces are skipped, a NUL ends it, and an empty text is 0.
fn number(text: &[u8]) -> Option<f64> {
    match text.split(|byte| *byte == 0).next()?.trim_ascii_start() {
        [] => Some(0.0),
        text => parse_f64(text),
    }
}

/// Returns a key's type and its elements in their natural order.
fn elements_of(
    reader: &mut impl KeyReader,
    key: &[u8],
) -> Result<(Option<Kind>, Vec<Bytes>), CommandError> {
    let (holds, now) = (reader.contents(key)?, reader.now());
    let Some(kind) = holds.kind() else {
        return Ok((None, Vec::new()));
    };
    let Some(held) = holds
        .collection(kind)
        .filter(|_| matches!(kind, Kind::List | Kind::Set | Kind::Zset))
    else {
        return Err(WRONG_TYPE.into());
    };
    if kind == Kind::Zset {
        let members = RankWindow::end(false, u64::MAX).read(reader, key, held)?;
        let members = members.into_iter().map(|scored| scored.member);
        return Ok((Some(kind), members.collect()));
    }
    let mut elements = Vec::new();
    reader.for_each_element(key, held, |element| {
        elements.push(if kind == Kind::List {
            element.visible_value(now)
        } else {
            member_of(&element)
        });
        Ok::<(), Fault>(())
    })?;
    Ok((Some(kind), elements))
}

/// Returns the positions of the source key and the `STORE` destination.
pub(super) fn keys(args: &[Bytes]) -> Vec<usize> {
    let (mut keys, mut at) = (vec![1], 2);
    while let Some(option) = args.get(at) {
        at += match option.to_ascii_uppercase().as_slice() {
            b"LIMIT" => 3,
            b"GET" | b"BY" => 2,
            b"STORE" => {
                keys.truncate(1);
                keys.extend(Some(at + 1).filter(|at| *at < args.len()));
                2
            }
            _ => 1,
        };
    }
    keys
}

/// Returns whether a call reads keys that its arguments do not name.
pub(super) fn reads_undeclared_keys(call: &Call) -> bool {
    Sort::parse(call).is_ok_and(|sort| sort.reads_undeclared_keys())
}

/// Reads the value that `pattern` names for `element`. A key of the wrong type counts as missing.
fn look_up(view: &mut View, pattern: &Pattern, element: &[u8]) -> Result<Option<Bytes>, Fault> {
    let named = pattern.key_of(element);
    let Some((key, field)) = named.filter(|(key, _)| key.len() <= MAX_KEY_BYTES) else {
        return Ok(None);
    };
    let (holds, now) = (view.contents(&key)?, view.now());
    match (holds.kind(), holds.collection(Kind::Hash), field) {
        (Some(Kind::Text), _, None) => view.string_bytes(&key),
        (Some(Kind::Hash), Some(held), Some(field)) => {
            let found = view.element(&key, held, &with_hash_prefix(&field))?;
            Ok(found.map(|found| found.visible_value(now)))
        }
        _ => Ok(None),
    }
}

/// Sorts the elements of `key` and applies the `GET` patterns.
fn sorted(sort: &Sort, view: &mut View, key: &[u8]) -> Result<Vec<Option<Bytes>>, CommandError> {
    let (kind, elements) = elements_of(view, key)?;
    let weights = sort.weighed_by().map(|by| {
        let weights = elements.iter().map(|element| look_up(view, by, element));
        weights.collect::<Result<Vec<_>, _>>()
    });
    let elements = sort.arrange(kind, elements, weights.transpose()?)?;
    if sort.gets.is_empty() {
        return Ok(elements.into_iter().map(Some).collect());
    }
    let mut shown = Vec::new();
    for element in &elements {
        for get in &sort.gets {
            shown.push(match get {
                Pattern::Element => Some(element.clone()),
                _ => look_up(view, get, element)?,
            });
        }
    }
    Ok(shown)
}

pub(super) fn sort_ro(call: &Call, view: &mut View) -> Answer {
    let shown = sorted(&Sort::parse(call)?, view, call.arg(1))?;
    Ok(Reply::array(shown.into_iter().map(Reply::bulk_or_nil)))
}

pub(super) fn sort(call: &Call, draft: &mut Draft) -> Answer {
    let sort = Sort::parse(call)?;
    let shown = draft.with_read_view(|view| sorted(&sort, view, call.arg(1)))?;
    let Some(target) = &sort.store else {
        return Ok(Reply::array(shown.into_iter().map(Reply::bulk_or_nil)));
    };
    let shown: Vec<Bytes> = shown.into_iter().map(Option::unwrap_or_default).collect();
    list::replace(draft, target, &shown)?;
    Ok(int_reply(shown.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(pattern: &'static str, element: &[u8]) -> Option<(Bytes, Option<Bytes>)> {
        Pattern::parse(&Bytes::from_static(pattern.as_bytes())).key_of(element)
    }

    #[test]
    fn sort_patterns_expand_to_key_and_hash_field_names_as_in_redis() {
        assert_eq!(key("w_*", b"1"), Some(("w_1".into(), None)));
        assert_eq!(
            key("a*b*->f->g", b"1"),
            Some(("a1b*".into(), Some("f->g".into())))
        );
        assert_eq!(
            key("a*->", b"1"),
            Some(("a1->".into(), None)),
            "an arrow to nothing is a part of the name"
        );
        assert_eq!(
            key("a->b*", b"1"),
            Some(("a->b1".into(), None)),
            "and so is one before the element"
        );
        assert_eq!((key("#", b"1"), key("constant", b"1")), (None, None));
    }

    #[test]
    fn sort_destination_is_the_key_of_the_last_store_option() {
        let args = |line: &str| -> Vec<Bytes> {
            line.split(' ')
                .map(|word| Bytes::copy_from_slice(word.as_bytes()))
                .collect()
        };
        assert_eq!(
            keys(&args("SORT k BY store GET store STORE a store b")),
            [1, 9]
        );
        assert_eq!(keys(&args("SORT k LIMIT store 1 DESC")), [1]);
        assert_eq!(keys(&args("SORT k STORE")), [1]);
    }
}
