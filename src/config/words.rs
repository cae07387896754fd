//! Splits lines into words and quotes words, by the rules of redis.conf. Double quotes allow C-style and `\xHH` escapes, single
//! quotes only `\'`. A closing quote must be followed by whitespace or the end of the line.

use std::iter::Peekable;
use std::str::Bytes;

/// Splits a line into words. Fails on unbalanced quotes or invalid UTF-8.
pub(super) fn split(line: &str) -> Result<Vec<String>, &'static str> {
    let mut bytes = line.bytes().peekable();
    let mut words = Vec::new();
    loop {
        while bytes.next_if(is_blank).is_some() {}
        if bytes.peek().is_none() {
            return Ok(words);
        }
        let word = word(&mut bytes).ok_or("Unbalanced quotes in configuration line")?;
        words.push(String::from_utf8(word).map_err(|_| "Configuration line is not UTF-8 text")?);
    }
}

/// Double-quotes a word for a configuration file, if necessary.
pub(super) fn quote(word: &str) -> String {
    let bare = |b: u8| b.is_ascii_graphic() && !matches!(b, b'"' | b'\'' | b'\\') || b >= 0x80;
    let readable = !word.starts_with('#') && !word.contains(char::REPLACEMENT_CHARACTER);
    if !word.is_empty() && readable && word.bytes().all(bare) {
        return word.to_owned();
    }
    let mut quoted = String::from("\"");
    for c in word.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            // Escape U+FFFD, because the configuration parser would mistake the literal character for invalid UTF-8.
            char::REPLACEMENT_CHARACTER => quoted.push_str("\\xef\\xbf\\xbd"),
            c if c.is_ascii_control() => quoted.push_str(&format!("\\x{:02x}", u32::from(c))),
            c => quoted.push(c),
        }
    }
    quoted.push('"');
    quoted
}

fn is_blank(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}

/// Reads one word. Returns `None` if its quotes are unbalanced.
fn word(bytes: &mut Peekable<Bytes<'_>>) -> Option<Vec<u8>> {
    let mut word = Vec::new();
    while let Some(byte) = bytes.next_if(|byte| !is_blank(byte)) {
        match byte {
            b'"' | b'\'' => return quoted(bytes, byte, word),
            byte => word.push(byte),
        }
    }
    Some(word)
}

/// Reads the rest of a word, up to the closing `quote`.
fn quoted(bytes: &mut Peekable<Bytes<'_>>, quote: u8, mut word: Vec<u8>) -> Option<Vec<u8>> {
    loop {
        word.push(match bytes.next()? {
            byte if byte == quote => return bytes.peek().is_none_or(is_blank).then_some(word),
            b'\\' if quote == b'"' => escape(bytes)?,
            b'\\' => bytes.next_if_eq(&b'\'').unwrap_or(b'\\'),
            byte => byte,
        });
    }
}

/// Decodes a backslash escape in double quotes. As in Redis, `\x` without two hexadecimal digits is an `x`.
fn escape(bytes: &mut Peekable<Bytes<'_>>) -> Option<u8> {
    Some(match bytes.next()? {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        b'x' => hexadecimal(bytes).unwrap_or(b'x'),
        byte => byte,
    })
}

/// Consumes two hexadecimal digits, or nothing.
fn hexadecimal(bytes: &mut Peekable<Bytes<'_>>) -> Option<u8> {
    let mut ahead = bytes.clone();
    let mut digit = || char::from(ahead.next()?).to_digit(16);
    let (high, low) = (digit()?, digit()?);
    *bytes = ahead;
    u8::try_from(high << 4 | low).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn words_are_split_as_redis_splits_them() {
        let cases: [(&str, &[&str]); 9] = [
            ("", &[]),
            ("  \t ", &[]),
            ("port 6379", &["port", "6379"]),
            (r#"requirepass "a b""#, &["requirepass", "a b"]),
            (r#"save """#, &["save", ""]),
            (r#"a "\x41\x4a\n\q\xzz""#, &["a", "AJ\nqxzz"]),
            (r"a 'it\'s' '\n'", &["a", "it's", r"\n"]),
            (r#"a b"c d""#, &["a", "bc d"]),
            ("a\u{e9} \u{1f600}", &["a\u{e9}", "\u{1f600}"]),
        ];
        for (line, words) in cases {
            assert_eq!(split(line).unwrap(), words, "{line}");
        }
    }

    #[test]
    fn quotes_that_do_not_balance_are_refused() {
        for line in [r#"a "b"#, r#"a "b"c"#, "a 'b", "a 'b'c", r#"a "\"#] {
            assert_eq!(
                split(line),
                Err("Unbalanced quotes in configuration line"),
                "{line}"
            );
        }
        assert_eq!(
            split(r#"a "\xff""#),
            Err("Configuration line is not UTF-8 text")
        );
    }

    proptest! {
        #[test]
        fn a_quoted_word_reads_back_as_itself(word in any::<String>()) {
            prop_assert_eq!(split(&quote(&word)).unwrap(), vec![word]);
        }

        #[test]
        fn splitting_an_arbitrary_config_line_into_words_does_not_panic(line in any::<String>()) {
            let _ = split(&line);
        }
    }
}
