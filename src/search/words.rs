//! Splits text into words and tags as Redis does, and finds stems.

use bytes::Bytes;
use frostem::{Algorithm, Stemmer};

use super::SearchResult;
use super::refusals::{quoted, unsupported};

/// Longer words and tags are cut, in documents and queries alike.
const MAX_TERM_BYTES: usize = 4_096;
/// Precedes a stem among the words of a document.
pub(super) const STEM_MARK: char = '+';
const MIN_STEMMED_BYTES: usize = 4;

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

    /// Returns the term under which a document's word is indexed besides itself.
    pub(super) fn marked_stem(self, word: &str) -> Option<String> {
        let stem = (word.len() >= MIN_STEMMED_BYTES).then(|| self.stem(word))?;
        (stem != word).then(|| format!("{STEM_MARK}{stem}"))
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

/// Redis sorts by the folded case, in which `ß` is `ss` and `ς` is `σ`. The capitals lead there for all but the dotless `ı`.
pub(super) fn fold_case(text: &str) -> String {
    let mut folded = String::with_capacity(text.len());
    for letter in text.chars().flat_map(char::to_lowercase) {
        if letter.is_ascii() || letter == 'ı' {
            folded.push(letter);
        } else {
            folded.extend(letter.to_uppercase().flat_map(char::to_lowercase));
        }
    }
    folded
}

pub(super) fn term_of(text: &str) -> Bytes {
    Bytes::copy_from_slice(&text.as_bytes()[..text.len().min(MAX_TERM_BYTES)])
}

pub(super) fn is_separator(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t') || byte.is_ascii_punctuation() && !matches!(byte, b'_' | b'\\')
}

/// Returns the words of a text in lower case. As in Redis, a line break does not end a word, and a backslash protects the next
/// character.
pub(super) fn split_words(text: &str) -> impl Iterator<Item = String> {
    let mut chars = text.chars();
    std::iter::from_fn(move || {
        let mut word = String::with_capacity(16);
        while let Some(next) = chars.next() {
            if next.is_ascii_alphanumeric() {
                word.push(next.to_ascii_lowercase());
            } else if next == '\\' {
                word.extend(chars.next().into_iter().flat_map(char::to_lowercase));
            } else if u8::try_from(next).is_ok_and(is_separator) {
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
