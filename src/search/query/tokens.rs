//! Splits a query into tokens. As in Redis, the longest token wins, and punctuation without a meaning counts as a space.

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Class {
    Word,
    Number,
    Quoted,
    /// `w'…'`.
    Glob,
    /// `$name`.
    Parameter,
    /// `@name`.
    Field,
    Sign,
    End,
}

#[derive(Clone, Copy)]
pub(super) struct Lexeme<'a> {
    pub(super) class: Class,
    /// Without quotes, stars, `$` and `@`, but with backslashes.
    pub(super) text: &'a str,
    /// Whether a star stands right before it, and right after it.
    pub(super) stars: (bool, bool),
    pub(super) offset: usize,
}

pub(super) struct Lexer<'a> {
    query: &'a str,
    at: usize,
    is_dialect_2_or_later: bool,
    is_after_field: bool,
}

const SIGNS: [&str; 15] = [
    "=>", "|", "(", ")", "{", "}", "[", "]", ":", ";", "-", "~", "*", "%", "\"",
];
/// These have a meaning only after the name of a field.
pub(super) const COMPARISONS: [&str; 6] = ["==", "!=", ">=", "<=", ">", "<"];

fn is_escapable(byte: &u8) -> bool {
    byte.is_ascii_punctuation() || byte.is_ascii_whitespace()
}

pub(crate) fn unescape(text: &str) -> String {
    let (mut plain, mut chars) = (String::with_capacity(text.len()), text.chars().peekable());
    while let Some(next) = chars.next() {
        let escaped =
            chars.next_if(|it| next == '\\' && it.is_ascii() && is_escapable(&(*it as u8)));
        plain.push(escaped.unwrap_or(next));
    }
    plain
}

/// Returns a name as a query must spell it.
pub(crate) fn escaped(name: &[u8]) -> Vec<u8> {
    let with_backslash = |byte: &u8| {
        (is_escapable(byte) && *byte != b'_')
            .then_some(b'\\')
            .into_iter()
            .chain([*byte])
    };
    name.iter().flat_map(with_backslash).collect()
}

fn word_length(text: &str) -> usize {
    let mut rest = text.as_bytes();
    loop {
        rest = match rest {
            [b'\\', byte, rest @ ..] if is_escapable(byte) => rest,
            [
                b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' | b'_' | 128..,
                rest @ ..,
            ] => rest,
            _ => return text.len() - rest.len(),
        };
    }
}

pub(crate) fn number_length(text: &str) -> usize {
    let bytes = text.as_bytes();
    let after_digits = |from: usize| {
        from + bytes[from..]
            .iter()
            .take_while(|it| it.is_ascii_digit())
            .count()
    };
    let after_one_of = |from: usize, set: &[u8]| {
        from + usize::from(bytes.get(from).is_some_and(|it| set.contains(it)))
    };
    let start = after_one_of(0, b"+-");
    if text[start..start + word_length(&text[start..])].eq_ignore_ascii_case("inf") {
        return start + 3;
    }
    let end = after_digits(after_one_of(after_digits(start), b"."));
    if !bytes[start..end].iter().any(u8::is_ascii_digit) {
        return 0;
    }
    let mark = after_one_of(end, b"eE");
    let exponent = after_one_of(mark, b"+-");
    if mark > end && after_digits(exponent) > exponent {
        after_digits(exponent)
    } else {
        end
    }
}

/// Returns what stands between the quote that begins `text` and the next one without a backslash.
pub(crate) fn between_quotes(text: &str, quote: char) -> Option<&str> {
    let (inside, mut is_escaped) = (text.strip_prefix(quote)?, false);
    let end = inside.find(|next| {
        let ends = next == quote && !is_escaped;
        is_escaped = next == '\\' && !is_escaped;
        ends
    })?;
    Some(&inside[..end])
}

impl<'a> Lexer<'a> {
    pub(super) fn new(query: &'a str, is_dialect_2_or_later: bool) -> Self {
        Lexer {
            query,
            at: 0,
            is_dialect_2_or_later,
            is_after_field: false,
        }
    }

    pub(super) fn next(&mut self) -> Lexeme<'a> {
        loop {
            let (offset, rest) = (self.at, &self.query[self.at..]);
            let (unstarred, mut stars) = (rest.strip_prefix('*').unwrap_or(rest), (false, false));
            let mut signs = SIGNS
                .iter()
                .chain(COMPARISONS.iter().filter(|_| self.is_after_field));
            let (class, text, length) =
                if let Some((class, text, length)) = self.value_at(unstarred) {
                    stars = (
                        unstarred.len() < rest.len(),
                        unstarred[length..].starts_with('*'),
                    );
                    (
                        class,
                        text,
                        length + usize::from(stars.0) + usize::from(stars.1),
                    )
                } else if let Some(name) = name_after(rest, '@') {
                    (Class::Field, name, name.len() + 1)
                } else if let Some(sign) = signs.find(|it| rest.starts_with(**it)) {
                    (Class::Sign, *sign, sign.len())
                } else if rest.is_empty() {
                    (Class::End, "", 0)
                } else {
                    self.at += 1;
                    continue;
                };
            self.at += length;
            self.is_after_field = class == Class::Field;
            return Lexeme {
                class,
                text,
                stars,
                offset,
            };
        }
    }

    /// Returns the value with which `text` begins, and its length there.
    fn value_at(&self, text: &'a str) -> Option<(Class, &'a str, usize)> {
        let single_quoted = |text| {
            self.is_dialect_2_or_later
                .then(|| between_quotes(text, '\''))?
        };
        if let Some(glob) = text.strip_prefix('w').and_then(single_quoted) {
            return Some((Class::Glob, glob, glob.len() + 3));
        }
        if let Some(inside) = between_quotes(text, '"').or_else(|| single_quoted(text)) {
            return Some((Class::Quoted, inside, inside.len() + 2));
        }
        if let Some(name) = name_after(text, '$') {
            return Some((Class::Parameter, name, name.len() + 1));
        }
        // In dialect 1, a point before the first digit is punctuation.
        let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
        if !self.is_dialect_2_or_later && digits.starts_with('.') {
            return None;
        }
        match (word_length(text), number_length(text)) {
            (0, 0) => None,
            (word, number) if word > number => Some((Class::Word, &text[..word], word)),
            (_, number) => Some((Class::Number, &text[..number], number)),
        }
    }
}

pub(crate) fn name_after(text: &str, mark: char) -> Option<&str> {
    let rest = text.strip_prefix(mark)?;
    Some(&rest[..word_length(rest)]).filter(|it| !it.is_empty())
}
