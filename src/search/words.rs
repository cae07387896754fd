//! Splits text into words and tags as Redis does, and finds stems.

use bytes::Bytes;
use frostem::{Algorithm, Stemmer};

use super::SearchResult;
use super::refusals::{quoted, unsupported};

/// Longer words and tags are cut, in documents and queries alike.
const MAX_TERM_BYTES: usize = 4_096;
/// Precedes a stem among the words of a document.
pub(super) const STEM_MARK: char = '+';
pub(super) const MIN_STEMMED_BYTES: usize = 4;

pub(super) const STOP_WORDS: [&str; 33] = [
    "a", "an", "and", "are", "as", "at", "be", "but", "by", "for", "if", "in", "into", "is", "it",
    "no", "not", "of", "on", "or", "such", "that", "the", "their", "then", "there", "these",
    "they", "this", "to", "was", "will", "with",
];

#[derive(Clone, Copy, PartialEq)]
pub struct Language(pub &'static str, Algorithm);

pub(super) const ENGLISH: Language = Language("english", Algorithm::English);

impl Language {
    pub(super) fn named(name: &[u8]) -> SearchResult<Language> {
        let found = Algorithm::from_name(&quoted(name))
            .ok()
            .map(|it| Language(it.name(), it));
        found.ok_or_else(|| unsupported(format_args!("The language '{}'", quoted(name))))
    }

    pub(super) fn stem(self, word: &str) -> String {
        // The stemmers take quadratic time, and no real word is this long.
        if word.len() > 128 {
            return word.to_owned();
        }
        Stemmer::new(self.1).stem(word).into_owned()
    }
}

/// Unlike `str::to_lowercase`, this treats a letter the same at the end of a prefix as inside a word.
pub(super) fn lowercase(text: &str) -> String {
    text.chars().flat_map(char::to_lowercase).collect()
}

pub(super) fn term_of(text: &str) -> Bytes {
    Bytes::copy_from_slice(&text.as_bytes()[..text.len().min(MAX_TERM_BYTES)])
}

/// Returns the words of a text in lower case. As in Redis, a line break does not end a word, and a backslash protects the next
/// character.
pub(super) fn split_words(text: &str) -> impl Iterator<Item = String> {
    let mut chars = text.chars();
    std::iter::from_fn(move || {
        let mut word = String::new();
        while let Some(next) = chars.next() {
            if next == '\\' {
                word.extend(chars.next().into_iter().flat_map(char::to_lowercase));
            } else if matches!(next, ' ' | '\t') || next.is_ascii_punctuation() && next != '_' {
                if !word.is_empty() {
                    break;
                }
            } else if !next.is_ascii_control() {
                word.extend(next.to_lowercase());
            }
        }
        (!word.is_empty()).then_some(word)
    })
}
