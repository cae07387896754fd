//! Finds the values that a path selects, in Redis' order.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use regex_automata::meta::Regex;

use super::document::{Document, Node, Result};
use super::json_value::Json;
use super::jsonpath::{Comparison, Condition, Operand, Path, Selector};
use redynamo_model::{CollectionInfo, KeyReader, View};

/// Limits the regex cache: a compiled pattern can take megabytes, and a document can supply any number of patterns.
const CACHED_PATTERNS: usize = 16;

/// How many compiled patterns are kept for later commands, and the size limit of each.
const KEPT_PATTERNS: usize = 8;
const KEPT_PATTERN_BYTES: usize = 2 << 20;

/// Compiling a regex costs as much of the work budget as reading this many bytes.
const PATTERN_EFFORT: usize = 64 << 10;

impl<L: KeyReader> Document<'_, L> {
    pub(crate) fn select(&mut self, path: Path) -> Result<Vec<Node>> {
        self.follow(&path.parse()?)
    }

    /// Returns the JSON values that `path` matches, or `None` for a malformed path, which some commands treat as no match.
    pub(crate) fn select_if_valid(&mut self, path: Path) -> Result<Option<Vec<Node>>> {
        path.parse().ok().map(|it| self.follow(&it)).transpose()
    }

    pub(crate) fn follow(&mut self, selectors: &[Selector]) -> Result<Vec<Node>> {
        let root = self.root()?;
        Search {
            document: self,
            root: root.clone(),
            patterns: BTreeMap::new(),
        }
        .follow(root, selectors)
    }
}

/// A path that is parsed once for many documents.
pub struct JsonPath(Vec<Selector>);

impl JsonPath {
    /// Unlike the JSON commands, search takes `$name` for `$.name`.
    pub fn parse(text: &str) -> Option<JsonPath> {
        let path = text.strip_prefix('$').filter(|_| Path(text).is_legacy());
        Path(path.unwrap_or(text)).parse().ok().map(JsonPath)
    }

    pub fn select(
        &self,
        view: &mut View,
        key: &[u8],
        collection: CollectionInfo,
    ) -> Result<Vec<Json>> {
        let mut document = Document::new(view, key, collection);
        let nodes = document.follow(&self.0)?;
        document.values(&nodes)
    }
}

/// Clamps an index to `0..=length`. A negative index counts from the end.
pub(super) fn clamped(index: i64, length: u64) -> u64 {
    if index < 0 {
        length.saturating_add_signed(index)
    } else {
        index.unsigned_abs().min(length)
    }
}

struct Search<'a, 'd, L> {
    document: &'a mut Document<'d, L>,
    root: Node,
    /// Compiled regexes; `None` for a malformed pattern, which matches nothing.
    patterns: BTreeMap<String, Option<Arc<Regex>>>,
}

impl<L: KeyReader> Search<'_, '_, L> {
    fn follow(&mut self, start: Node, selectors: &[Selector]) -> Result<Vec<Node>> {
        let mut found = vec![start];
        for selector in selectors {
            if found.is_empty() {
                break;
            }
            for node in std::mem::take(&mut found) {
                if node.shallow().is_container() {
                    self.step(node, selector, &mut found)?;
                }
            }
        }
        Ok(found)
    }

    fn step(&mut self, node: Node, selector: &Selector, found: &mut Vec<Node>) -> Result<()> {
        match selector {
            Selector::Members(names) => {
                for name in names {
                    found.extend(self.document.member(&node, name)?);
                }
            }
            Selector::Indexes(_) | Selector::Slice { .. } if !node.shallow().is_array() => {}
            Selector::Indexes(indexes) => {
                for index in indexes {
                    let length = if *index < 0 {
                        self.document.length(&node)?
                    } else {
                        u64::MAX
                    };
                    found.extend(self.document.element(&node, clamped(*index, length))?);
                }
            }
            Selector::Slice { start, end, step } => {
                let length = self.document.length(&node)?;
                let elements = self
                    .document
                    .elements(&node, clamped(*start, length)..clamped(*end, length))?;
                found.extend(elements.into_iter().step_by(*step));
            }
            Selector::Children => found.extend(self.document.children(&node)?),
            Selector::Descendants => {
                // Skip scalars: another selector always follows `..`, and it cannot match inside a scalar.
                let mut stack = vec![node];
                while let Some(node) = stack.pop() {
                    let children = self.document.children(&node)?.into_iter().rev();
                    stack.extend(children.filter(|child| child.shallow().is_container()));
                    found.push(node);
                }
            }
            Selector::Filter(condition) => {
                for child in self.document.children(&node)? {
                    if self.holds(condition, &child)? {
                        found.push(child);
                    }
                }
            }
        }
        Ok(())
    }

    fn holds(&mut self, condition: &Condition, node: &Node) -> Result<bool> {
        match condition {
            Condition::Any(parts) | Condition::All(parts) => {
                let decisive = matches!(condition, Condition::Any(_));
                for part in parts {
                    if self.holds(part, node)? == decisive {
                        return Ok(decisive);
                    }
                }
                Ok(!decisive)
            }
            Condition::Exists(operand) => Ok(!self.values(operand, node, false)?.is_empty()),
            Condition::Compare(left, comparison, right) => {
                // An array or object never equals a literal, so its contents need not be read for that comparison.
                let whole = ![left, right]
                    .iter()
                    .any(|it| matches!(it, Operand::Literal(_)));
                let left = self.values(left, node, whole)?;
                let right = self.values(right, node, whole)?;
                Ok(self.any_pair(&left, *comparison, &right)?
                    != (*comparison == Comparison::Unequal))
            }
        }
    }

    fn values(&mut self, operand: &Operand, node: &Node, whole: bool) -> Result<Vec<Json>> {
        self.document.effort.spend(0)?;
        let nodes = match operand {
            Operand::Literal(value) => return Ok(vec![value.clone()]),
            Operand::FromCurrent(selectors) => self.follow(node.clone(), selectors)?,
            Operand::FromRoot(selectors) => self.follow(self.root.clone(), selectors)?,
        };
        if whole {
            self.document.values(&nodes)
        } else {
            Ok(nodes.iter().map(|node| node.shallow().clone()).collect())
        }
    }

    /// Returns whether any pair of values satisfies the comparison. For `!=` it tests equality, and the caller negates the
    /// result.
    fn any_pair(&mut self, left: &[Json], comparison: Comparison, right: &[Json]) -> Result<bool> {
        for (one, other) in left
            .iter()
            .flat_map(|one| right.iter().map(move |other| (one, other)))
        {
            self.document.effort.spend(match one {
                Json::String(text) => text.len(),
                _ => 0,
            })?;
            let order = order(one, other);
            let holds = match comparison {
                Comparison::Equal | Comparison::Unequal => {
                    order.map_or_else(|| one == other, Ordering::is_eq)
                }
                Comparison::Less => order.is_some_and(Ordering::is_lt),
                Comparison::AtMost => order.is_some_and(Ordering::is_le),
                Comparison::Greater => order.is_some_and(Ordering::is_gt),
                Comparison::AtLeast => order.is_some_and(Ordering::is_ge),
                Comparison::Matches => self.matches(one, other)?,
            };
            if holds {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn matches(&mut self, text: &Json, pattern: &Json) -> Result<bool> {
        let (Json::String(text), Json::String(pattern)) = (text, pattern) else {
            return Ok(false);
        };
        if !self.patterns.contains_key(pattern) {
            self.document
                .effort
                .spend(PATTERN_EFFORT + 1024 * pattern.len())?;
            if self.patterns.len() == CACHED_PATTERNS {
                self.patterns.pop_last();
            }
            self.patterns.insert(pattern.clone(), compiled(pattern));
        }
        Ok(matches!(self.patterns.get(pattern), Some(Some(regex)) if regex.is_match(text)))
    }
}

/// Compiles a pattern, unless it is among the latest. `None` if it is malformed.
fn compiled(pattern: &str) -> Option<Arc<Regex>> {
    static LATEST: Mutex<VecDeque<(String, Arc<Regex>)>> = Mutex::new(VecDeque::new());
    if let Some((_, known)) = LATEST.lock().iter().find(|it| it.0 == pattern) {
        return Some(known.clone());
    }
    let small = Regex::config().nfa_size_limit(Some(KEPT_PATTERN_BYTES));
    let regex = match Regex::builder().configure(small).build(pattern) {
        Err(error) if error.size_limit().is_some() => {
            return Regex::new(pattern).ok().map(Arc::new);
        }
        built => Arc::new(built.ok()?),
    };
    let mut latest = LATEST.lock();
    latest.push_front((pattern.to_owned(), regex.clone()));
    latest.truncate(KEPT_PATTERNS);
    Some(regex)
}

/// Compares two scalars. Returns `None` for arrays, objects and values of different types.
fn order(one: &Json, other: &Json) -> Option<Ordering> {
    match (one, other) {
        (Json::Null, Json::Null) => Some(Ordering::Equal),
        (Json::Bool(one), Json::Bool(other)) => Some(one.cmp(other)),
        (Json::Int(one), Json::Int(other)) => Some(one.cmp(other)),
        (Json::String(one), Json::String(other)) => Some(one.cmp(other)),
        _ => one.as_f64()?.partial_cmp(&other.as_f64()?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_pattern_is_compiled_once() {
        // Other tests may displace it meanwhile.
        let is_kept = |_| {
            let [first, second] = [r"^\w{3,20}@"; 2].map(|it| compiled(it).unwrap());
            Arc::ptr_eq(&first, &second)
        };
        assert!((0..3).any(is_kept));
    }
}
