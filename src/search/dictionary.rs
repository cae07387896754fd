//! Looks up the terms of a query in an index: their counts, and the terms that match a pattern.

use bytes::Bytes;

use super::index::IndexSnapshot;
use super::index::row_names::{after_all, field_of, last_number};
use super::query::{Clause, Scope, TermPattern, Terms};
use super::words::STEM_MARK;
use super::{Allowance, SearchResult};

/// A new scan costs about as much as passing this many terms.
const TERMS_PER_SEEK: usize = 12;
/// The work for each term grows with the length of a fuzzy word, so longer ones are only compared with terms of their length.
const MAX_SKIPPING_CHARS: usize = 64;

pub(super) fn look_up_terms(
    index: &IndexSnapshot,
    clause: &mut Clause,
    allowance: &mut Allowance,
) -> SearchResult<()> {
    let Clause::Terms(Terms {
        scope,
        counts,
        patterns,
    }) = clause
    else {
        let mut parts = clause.parts_mut().iter_mut();
        return parts.try_for_each(|it| look_up_terms(index, &mut it.clause, allowance));
    };
    let row_of = |term: &[u8]| index.names.term((field_of(*scope), term));
    for (term, count) in &mut *counts {
        *count = index.count(&row_of(term))?;
    }
    for pattern in patterns {
        let (all, start) = (row_of(pattern.prefix()), row_of(b"").len());
        let has_stems = matches!(scope, Scope::Text(_)) && pattern.prefix().is_empty();
        let (mut rows, mut next, mut passed) = (index.rows(&all, &all), Bytes::new(), 0);
        while let Some((name, head)) = rows.next().transpose()? {
            let term = name.get(start..).unwrap_or_default();
            allowance.spend(1 + term.len() / 8)?;
            if *term < *next {
                passed += 1;
                if passed == TERMS_PER_SEEK {
                    rows = index.rows(&row_of(&next), &all);
                }
            } else if has_stems && term.starts_with(&[STEM_MARK as u8]) {
                (next, passed) = (after_all(&[STEM_MARK as u8]), 0);
            } else if let Some(later) = next_possible(pattern, term) {
                (next, passed) = (later, 0);
            } else if pattern.matches(term) {
                allowance.keep(64 + term.len())?;
                counts.insert(Bytes::copy_from_slice(term), last_number(&head));
            }
        }
    }
    Ok(())
}

/// If the start of a term is already too far from a fuzzy word, returns a later text before which no term matches.
fn next_possible(pattern: &TermPattern, term: &[u8]) -> Option<Bytes> {
    let (TermPattern::Fuzzy(word, edits, _), Ok(text)) = (pattern, str::from_utf8(term)) else {
        return None;
    };
    if word.len() > MAX_SKIPPING_CHARS {
        return None;
    }
    // Takes the edit distances from a text to each start of the word, and returns those with one more letter, if any is near.
    let extended = |distances: &[usize], letter: char, longer: &mut Vec<usize>| {
        longer.clear();
        longer.push(distances[0] + 1);
        for (at, (wanted, before)) in word.iter().zip(distances.windows(2)).enumerate() {
            let replaced = before[0] + usize::from(*wanted != letter);
            longer.push(replaced.min(before[1].min(longer[at]) + 1));
        }
        longer.iter().any(|it| it <= edits)
    };
    let (mut distances, mut longer) = (Vec::from_iter(0..=word.len()), Vec::new());
    for (at, letter) in text.char_indices() {
        if !extended(&distances, letter, &mut longer) {
            // No letter does better than this one, except one of the word.
            let later = word.iter().filter(|it| **it > letter);
            let next = later
                .filter(|it| extended(&distances, **it, &mut longer))
                .min();
            // No text has the byte 0xff.
            let next = next.map_or(vec![u8::MAX], |it| it.to_string().into_bytes());
            return Some([&term[..at], &next].concat().into());
        }
        std::mem::swap(&mut distances, &mut longer);
    }
    None
}
