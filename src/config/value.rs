//! The value types of settings, and their parsing into canonical text. Error messages match Redis 7.2, because client test suites
//! compare them.

use super::special::WordsParser;
use redynamo_base::num;

/// The type of a setting's value.
#[derive(Clone, Copy, Debug)]
pub enum SettingKind {
    /// `yes` or `no`.
    Bool,
    /// An integer from `min` to `max`, inclusive.
    Int {
        min: i128,
        max: i128,
    },
    /// A non-negative integer in octal.
    Octal {
        max: u32,
    },
    /// Bytes, with Redis' units: `1k` is 1000, `1kb` is 1024, likewise `m mb g gb`.
    Bytes {
        min: i128,
        max: i128,
    },
    /// Bytes, or `N%` up to 100 %.
    BytesOrPercent,
    /// A TCP port from 0 to 65535, or `off`.
    PortOrOff,
    /// One of the listed keywords.
    Choice(&'static [&'static str]),
    /// Any combination of the listed keywords. The first keyword, such as `default`, stands for the empty combination.
    Flags(&'static [&'static str]),
    Text,
    /// A path, stored as absolute so that it does not depend on the working directory.
    Path,
    /// A list with a custom parser.
    Words(WordsParser),
}

impl SettingKind {
    /// Whether one statement may have several words after the name.
    pub(crate) fn takes_many(&self) -> bool {
        matches!(self, SettingKind::Flags(_) | SettingKind::Words(_))
    }

    /// Parses `words` into the canonical text that `CONFIG GET` prints. Some lists extend the `previous` value. Errors match
    /// those of Redis.
    pub fn read(&self, words: &[String], previous: &str) -> Result<String, String> {
        let word = match words {
            [word] => word.as_str(),
            _ if self.takes_many() => "",
            _ => return Err("wrong number of arguments".to_owned()),
        };
        match self {
            SettingKind::Bool => read_bool(word),
            SettingKind::Int { min, max } => within(integer(word)?, *min, *max),
            SettingKind::Octal { max } => read_octal(word, *max),
            SettingKind::Bytes { min, max } => {
                let size = bytes(word).ok_or("argument must be a memory value")?;
                within(size, *min, *max)
            }
            SettingKind::BytesOrPercent => read_bytes_or_percent(word),
            SettingKind::PortOrOff if word.eq_ignore_ascii_case("off") => Ok("off".to_owned()),
            SettingKind::PortOrOff => within(integer(word)?, 0, 65535),
            SettingKind::Choice(names) => choose(names, word),
            SettingKind::Flags(names) => read_flags(names, words),
            SettingKind::Text => Ok(word.to_owned()),
            SettingKind::Path => read_path(word),
            SettingKind::Words(read) => read(words, previous),
        }
    }

    /// Formats a byte size with the largest unit that divides it. Other values are returned unchanged.
    pub(crate) fn readable(&self, text: &str) -> String {
        let SettingKind::Bytes { .. } = self else {
            return text.to_owned();
        };
        match text.parse::<u64>() {
            Ok(bytes) if bytes > 0 && bytes % (1 << 30) == 0 => format!("{}gb", bytes >> 30),
            Ok(bytes) if bytes > 0 && bytes % (1 << 20) == 0 => format!("{}mb", bytes >> 20),
            Ok(bytes) if bytes > 0 && bytes % (1 << 10) == 0 => format!("{}kb", bytes >> 10),
            _ => text.to_owned(),
        }
    }
}

/// A whole number as Redis' `string2ll` takes it: no blanks, no plus, no leading zero.
pub(super) fn integer(word: &str) -> Result<i128, String> {
    let wrong = || "argument couldn't be parsed into an integer".to_owned();
    num::parse_i64(word.as_bytes())
        .map(i128::from)
        .ok_or_else(wrong)
}

/// Parses a size with an optional unit. Returns `None` if it is invalid or exceeds 64 bits.
pub(super) fn bytes(word: &str) -> Option<i128> {
    let digits = word.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = word.split_at_checked(digits)?;
    let factor: u64 = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1_000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    // A missing number means zero, as in Redis.
    let number = if number.is_empty() {
        0
    } else {
        number.parse::<u64>().ok()?
    };
    number.checked_mul(factor).map(i128::from)
}

/// Returns the entry of `names` that equals `word`, ignoring case.
pub(super) fn choose(names: &[&str], word: &str) -> Result<String, String> {
    match names.iter().find(|name| name.eq_ignore_ascii_case(word)) {
        Some(name) => Ok((*name).to_owned()),
        None => Err(format!(
            "argument(s) must be one of the following: {}",
            names.join(", ")
        )),
    }
}

fn read_bool(word: &str) -> Result<String, String> {
    choose(&["yes", "no"], word).map_err(|_| "argument must be 'yes' or 'no'".to_owned())
}

fn within(number: i128, min: i128, max: i128) -> Result<String, String> {
    if (min..=max).contains(&number) {
        return Ok(number.to_string());
    }
    Err(format!(
        "argument must be between {min} and {max} inclusive"
    ))
}

fn read_octal(word: &str, max: u32) -> Result<String, String> {
    match u32::from_str_radix(word, 8) {
        Ok(number) if number <= max => Ok(format!("{number:o}")),
        Ok(_) => Err(format!("argument must be between 0 and {max:o} inclusive")),
        Err(_) => Err("argument couldn't be parsed as an octal number".to_owned()),
    }
}

pub(super) fn read_bytes_or_percent(word: &str) -> Result<String, String> {
    let wrong = || "argument must be a memory or percent value".to_owned();
    let Some(percent) = word.strip_suffix('%') else {
        return within(bytes(word).ok_or_else(wrong)?, 0, i128::from(i64::MAX));
    };
    match integer(percent).map_err(|_| wrong())? {
        0 => Ok("0".to_owned()),
        percent @ 1..=100 => Ok(format!("{percent}%")),
        101.. => Err("percentage argument must be less or equal to 100".to_owned()),
        _ => Err(wrong()),
    }
}

fn read_flags(names: &[&str], words: &[String]) -> Result<String, String> {
    let words = if words.is_empty() {
        &[String::new()]
    } else {
        words
    };
    let chosen = words.iter().map(|word| choose(names, word));
    let chosen: Vec<String> = chosen.collect::<Result<_, _>>()?;
    let mut text: Vec<&str> = names.iter().skip(1).copied().collect();
    text.retain(|name| chosen.iter().any(|chosen| chosen == name));
    if text.contains(&"save") && text.contains(&"nosave") {
        return Err("shutdown options SAVE and NOSAVE can't be used simultaneously".to_owned());
    }
    Ok(if text.is_empty() {
        names.first().copied().unwrap_or_default().to_owned()
    } else {
        text.join(" ")
    })
}

pub(super) fn read_path(word: &str) -> Result<String, String> {
    let path = std::path::absolute(word).map_err(|error| error.to_string())?;
    // Rebuilding the path from its components removes a trailing slash.
    let path: std::path::PathBuf = path.components().collect();
    path.into_os_string()
        .into_string()
        .map_err(|_| "the path is not UTF-8 text".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read(kind: SettingKind, word: &str) -> Result<String, String> {
        kind.read(&[word.to_owned()], "")
    }

    #[test]
    fn byte_sizes_accept_redis_units() {
        let kind = SettingKind::Bytes {
            min: 0,
            max: u64::MAX.into(),
        };
        let cases = [
            ("0", "0"),
            ("", "0"),
            ("7b", "7"),
            ("1k", "1000"),
            ("1kb", "1024"),
            ("2M", "2000000"),
            ("512MB", "536870912"),
        ];
        for (word, text) in cases
            .into_iter()
            .chain([("1g", "1000000000"), ("1Gb", "1073741824")])
        {
            assert_eq!(read(kind, word).as_deref(), Ok(text), "{word}");
        }
        for word in ["x", "-1", "1tb", "1 kb", "1.5gb", "99999999999gb", "\u{e9}"] {
            assert_eq!(
                read(kind, word),
                Err("argument must be a memory value".to_owned()),
                "{word}"
            );
        }
    }

    #[test]
    fn out_of_range_error_states_the_bounds() {
        let kind = SettingKind::Int { min: 1, max: 65535 };
        assert_eq!(read(kind, "65535").as_deref(), Ok("65535"));
        for word in ["0", "-1", "65536"] {
            assert_eq!(
                read(kind, word),
                Err("argument must be between 1 and 65535 inclusive".to_owned()),
                "{word}"
            );
        }
        for word in ["", "x", "+1", "01", " 1", "1.0", "-0"] {
            assert_eq!(
                read(kind, word),
                Err("argument couldn't be parsed into an integer".to_owned()),
                "{word}"
            );
        }
    }

    #[test]
    fn keyword_values_are_case_insensitive_and_normalized() {
        let kind = SettingKind::Choice(&["everysec", "always", "no"]);
        assert_eq!(read(kind, "Always").as_deref(), Ok("always"));
        let error = "argument(s) must be one of the following: everysec, always, no";
        assert_eq!(read(kind, "sometimes"), Err(error.to_owned()));
        assert_eq!(read(SettingKind::Bool, "YES").as_deref(), Ok("yes"));
        assert_eq!(
            read(SettingKind::Bool, "1"),
            Err("argument must be 'yes' or 'no'".to_owned())
        );
    }

    #[test]
    fn flags_octals_and_percents_read_as_in_redis() {
        let flags = SettingKind::Flags(&["default", "save", "nosave", "now", "force"]);
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(
            flags.read(&words("force Now"), "").as_deref(),
            Ok("now force")
        );
        assert_eq!(flags.read(&words("default"), "").as_deref(), Ok("default"));
        assert!(flags.read(&words("save nosave"), "").is_err());
        assert_eq!(
            read(SettingKind::Octal { max: 0o777 }, "0700").as_deref(),
            Ok("700")
        );
        let error = "argument must be between 0 and 777 inclusive";
        assert_eq!(
            read(SettingKind::Octal { max: 0o777 }, "1000"),
            Err(error.to_owned())
        );
        assert_eq!(read(SettingKind::BytesOrPercent, "5%").as_deref(), Ok("5%"));
        assert_eq!(
            read(SettingKind::BytesOrPercent, "1kb").as_deref(),
            Ok("1024")
        );
        assert!(read(SettingKind::BytesOrPercent, "101%").is_err());
        assert!(read(SettingKind::BytesOrPercent, "-5%").is_err());
    }

    #[test]
    fn optional_port_accepts_a_number_or_off() {
        assert_eq!(read(SettingKind::PortOrOff, "OFF").as_deref(), Ok("off"));
        assert_eq!(read(SettingKind::PortOrOff, "9121").as_deref(), Ok("9121"));
        assert_eq!(
            read(SettingKind::PortOrOff, "65536"),
            Err("argument must be between 0 and 65535 inclusive".to_owned())
        );
    }

    proptest! {
        #[test]
        fn formatted_byte_sizes_round_trip(bytes in any::<u64>(), shift in 0u32..40) {
            let kind = SettingKind::Bytes { min: 0, max: u64::MAX.into() };
            let text = (bytes >> shift << shift).to_string();
            prop_assert_eq!(read(kind, &kind.readable(&text)), Ok(text));
        }
    }
}
