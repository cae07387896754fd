//! The Lua `cjson` library, with the same output as in Redis.
//!
//! Object members appear in Lua's table order, as in Redis. Numbers are written with 14 digits. They are parsed as in C,
//! including `0x10`, `inf` and `nan` unless the script disables that.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Lua, MultiValue, Table, Value};

use super::number::put_number;
use super::parameters::{expected, string, whole};
use super::{Failure, is_too_long, library, values};
use redynamo_base::num::parse_f64;

/// The `cjson` options that a script can change. They last until the script ends.
#[derive(Debug, Clone, Copy)]
struct Settings {
    sparse_convert: bool,
    sparse_ratio: i64,
    sparse_safe: i64,
    encode_depth: i64,
    decode_depth: i64,
    precision: i64,
    keep_buffer: bool,
    encode_invalid: Invalid,
    decode_invalid: bool,
    mark_arrays: bool,
}

/// How NaN and infinities are encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Invalid {
    Refuse,
    Write,
    Null,
}

const DEFAULT: Settings = Settings {
    sparse_convert: false,
    sparse_ratio: 2,
    sparse_safe: 10,
    encode_depth: 1000,
    decode_depth: 1000,
    precision: 14,
    keep_buffer: true,
    encode_invalid: Invalid::Refuse,
    decode_invalid: true,
    mark_arrays: false,
};

/// The hard limit on nesting, regardless of the script's settings, because each level uses thread stack.
const MAX_DEPTH: i64 = 200;

/// The metatable field that makes `cjson` encode even an empty table as an array. Also that metatable's Lua registry key.
const ARRAY_MARK: &str = "__is_cjson_array";

/// The library's settings, which are reset between scripts.
#[derive(Clone, Default)]
pub(super) struct Json(Rc<Cell<Option<Settings>>>);

impl Json {
    /// Creates the metatable that marks decoded JSON arrays. `prelude.lua` sets its marker field and makes it read-only.
    pub(super) fn array_metatable(lua: &Lua) -> mlua::Result<Table> {
        let table = lua.create_table()?;
        lua.set_named_registry_value(ARRAY_MARK, &table)?;
        Ok(table)
    }

    /// Restores the default settings.
    pub(super) fn reset(&self) {
        self.0.set(None);
    }

    fn settings(&self) -> Settings {
        self.0.get().unwrap_or(DEFAULT)
    }

    /// Builds the function table of the `cjson` library.
    pub(super) fn functions(&self, lua: &Lua) -> mlua::Result<Table> {
        let table = lua.create_table()?;
        let json = self.clone();
        library(lua, &table, "encode", move |lua, args| {
            let value = exactly_one("encode", &args)?;
            let text = values::encoded(lua, || {
                let mut writer = Writer {
                    array_metatable: lua.named_registry_value(ARRAY_MARK)?,
                    settings: json.settings(),
                    out: Vec::with_capacity(128),
                };
                writer.value(value, 0).map(|()| writer.out)
            });
            Ok(vec![text?])
        })?;
        let json = self.clone();
        library(lua, &table, "decode", move |lua, args| {
            exactly_one("decode", &args)?;
            let text = string(lua, "decode", &args, 0)?;
            let text = text.as_bytes();
            if text.len() >= 2 && (text[0] == 0 || text[1] == 0) {
                return Err("JSON parser does not support UTF-16 or UTF-32".into());
            }
            let mut reader = Reader {
                lua,
                text: &text,
                at: 0,
                depth: 0,
                settings: json.settings(),
            };
            let first = reader.token();
            let value = values::decoded(lua, &text, || reader.value(first))?;
            match reader.token() {
                (_, Token::End) => Ok(vec![value]),
                other => Err(reader.unexpected("the end", other)),
            }
        })?;
        for name in SETTING_FUNCTIONS {
            let json = self.clone();
            library(lua, &table, name, move |lua, args| {
                let mut settings = json.settings();
                let values = settings.configure(lua, name, &args);
                json.0.set(Some(settings));
                values
            })?;
        }
        Ok(table)
    }
}

/// The functions that change a setting and return its value.
const SETTING_FUNCTIONS: [&str; 8] = [
    "encode_sparse_array",
    "encode_max_depth",
    "encode_number_precision",
    "encode_keep_buffer",
    "encode_invalid_numbers",
    "decode_max_depth",
    "decode_array_with_array_mt",
    "decode_invalid_numbers",
];

impl Settings {
    /// Runs one of the [`SETTING_FUNCTIONS`]. The arguments before an invalid one still take effect.
    fn configure(
        &mut self,
        lua: &Lua,
        name: &str,
        args: &MultiValue,
    ) -> Result<Vec<Value>, Failure> {
        let flag = |setting: &mut bool| {
            *setting = truth(name, args)?.unwrap_or(*setting);
            Ok::<_, Failure>(Value::Boolean(*setting))
        };
        let integer = |setting: &mut i64, at, least: i64, most: i32| {
            let value = whole(name, args, at)?.unwrap_or(*setting);
            if !(least..=most.into()).contains(&value) {
                let why = format!("expected integer between {least} and {most}");
                return Err(format!("bad argument #1 to '{name}' ({why})").into());
            }
            *setting = value;
            Ok::<_, Failure>(Value::Number(value as f64))
        };
        Ok(match name {
            "encode_sparse_array" => vec![
                flag(&mut self.sparse_convert)?,
                integer(&mut self.sparse_ratio, 1, 0, i32::MAX)?,
                integer(&mut self.sparse_safe, 2, 0, i32::MAX)?,
            ],
            "encode_max_depth" => vec![integer(&mut self.encode_depth, 0, 1, i32::MAX)?],
            "encode_number_precision" => vec![integer(&mut self.precision, 0, 1, 14)?],
            "encode_keep_buffer" => vec![flag(&mut self.keep_buffer)?],
            "decode_max_depth" => vec![integer(&mut self.decode_depth, 0, 1, i32::MAX)?],
            "decode_array_with_array_mt" => vec![flag(&mut self.mark_arrays)?],
            "decode_invalid_numbers" => vec![flag(&mut self.decode_invalid)?],
            _ => {
                self.encode_invalid = match args.front() {
                    Some(Value::String(word)) if word.as_bytes() == *b"null" => Invalid::Null,
                    _ => match truth(name, args)? {
                        Some(true) => Invalid::Write,
                        Some(false) => Invalid::Refuse,
                        None => self.encode_invalid,
                    },
                };
                vec![match self.encode_invalid {
                    Invalid::Null => Value::String(lua.create_string("null")?),
                    now => Value::Boolean(now == Invalid::Write),
                }]
            }
        })
    }
}

fn exactly_one<'a>(name: &str, args: &'a MultiValue) -> Result<&'a Value, Failure> {
    let only = args.front().filter(|_| args.len() == 1);
    only.ok_or_else(|| format!("bad argument #1 to '{name}' (expected 1 argument)").into())
}

/// Parses the argument of an on/off setting. Returns `None` if the script only queries the setting.
fn truth(name: &str, args: &MultiValue) -> Result<Option<bool>, Failure> {
    match args.front() {
        None | Some(Value::Nil) => Ok(None),
        Some(Value::Boolean(value)) => Ok(Some(*value)),
        Some(Value::String(word)) => match &*word.as_bytes() {
            b"on" => Ok(Some(true)),
            b"off" => Ok(Some(false)),
            other => {
                let other = String::from_utf8_lossy(other);
                Err(format!("bad argument #1 to '{name}' (invalid option '{other}')").into())
            }
        },
        Some(_) => Err(expected(name, args, 0, "string")),
    }
}

/// Encodes a value as JSON.
struct Writer {
    array_metatable: Table,
    settings: Settings,
    out: Vec<u8>,
}

impl Writer {
    fn value(&mut self, value: &Value, depth: i64) -> Result<(), Failure> {
        match value {
            Value::Nil => self.out.extend(b"null"),
            Value::LightUserData(data) if data.0.is_null() => self.out.extend(b"null"),
            Value::Boolean(true) => self.out.extend(b"true"),
            Value::Boolean(false) => self.out.extend(b"false"),
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Integer(whole) => self.number(*whole as f64)?,
            Value::Number(number) => self.number(*number)?,
            Value::Table(table) => self.table(table, depth.saturating_add(1))?,
            other => return Err(cannot(other, "type not supported")),
        }
        // Limit the output size as well as the depth: a table that contains itself several times produces exponential output long
        // before it reaches the depth limit.
        if is_too_long(self.out.len()) {
            Err("Cannot serialise, the text is too long".into())
        } else {
            Ok(())
        }
    }

    fn table(&mut self, table: &Table, depth: i64) -> Result<(), Failure> {
        if depth > self.settings.encode_depth.min(MAX_DEPTH) {
            return Err(format!("Cannot serialise, excessive nesting ({depth})").into());
        }
        // No metamethod may run here: it could call the encoder recursively and bypass the depth limit.
        let is_marked = match table.metatable() {
            Some(metatable) => {
                metatable == self.array_metatable || metatable.raw_get::<bool>(ARRAY_MARK)?
            }
            None => false,
        };
        let length = if is_marked {
            Some(table.raw_len() as i64)
        } else {
            self.length(table)?
        };
        match length {
            Some(0) if is_marked => self.out.extend(b"[]"),
            Some(length) if length > 0 => {
                for at in 1..=length {
                    self.out.push(if at == 1 { b'[' } else { b',' });
                    self.value(&table.raw_get(at)?, depth)?;
                }
                self.out.push(b']');
            }
            _ => {
                self.out.push(b'{');
                for (at, pair) in table.pairs::<Value, Value>().enumerate() {
                    let (key, value) = pair?;
                    if at > 0 {
                        self.out.push(b',');
                    }
                    self.key(&key)?;
                    self.value(&value, depth)?;
                }
                self.out.push(b'}');
            }
        }
        Ok(())
    }

    fn key(&mut self, key: &Value) -> Result<(), Failure> {
        match key {
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Integer(_) | Value::Number(_) => {
                self.out.push(b'"');
                self.number(values::number(key).unwrap_or_default())?;
                self.out.push(b'"');
            }
            other => return Err(cannot(other, "table key must be a number or string")),
        }
        self.out.push(b':');
        Ok(())
    }

    /// Returns the table's array length, or `None` if it is not an array.
    fn length(&self, table: &Table) -> Result<Option<i64>, Failure> {
        let mut highest = 0_i64;
        let mut count = 0_i64;
        for pair in table.pairs::<Value, Value>() {
            let at = match pair?.0 {
                Value::Integer(at) => at as f64,
                Value::Number(at) => at,
                _ => return Ok(None),
            };
            if at < 1.0 || at.fract() != 0.0 {
                return Ok(None);
            }
            highest = highest.max(at as i64);
            count += 1;
        }
        let ratio = self.settings.sparse_ratio;
        let is_sparse = ratio > 0 && highest > count.saturating_mul(ratio);
        if is_sparse && highest > self.settings.sparse_safe {
            return if self.settings.sparse_convert {
                Ok(None)
            } else {
                Err("Cannot serialise table: excessively sparse array".into())
            };
        }
        Ok(Some(highest))
    }

    fn number(&mut self, number: f64) -> Result<(), Failure> {
        match self.settings.encode_invalid {
            _ if number.is_finite() => {
                put_number(number, self.settings.precision as usize, &mut self.out)
            }
            Invalid::Refuse => return Err("Cannot serialise number: must not be NaN or Inf".into()),
            Invalid::Null => self.out.extend(b"null"),
            Invalid::Write if number.is_nan() => self.out.extend(b"nan"),
            Invalid::Write if number > 0.0 => self.out.extend(b"inf"),
            Invalid::Write => self.out.extend(b"-inf"),
        }
        Ok(())
    }

    fn string(&mut self, text: &[u8]) {
        self.out.push(b'"');
        for &byte in text {
            match byte {
                b'"' | b'\\' | b'/' => self.out.extend([b'\\', byte]),
                8 => self.out.extend(b"\\b"),
                b'\t' => self.out.extend(b"\\t"),
                b'\n' => self.out.extend(b"\\n"),
                12 => self.out.extend(b"\\f"),
                b'\r' => self.out.extend(b"\\r"),
                0..32 | 127 => self.out.extend(format!("\\u{byte:04x}").bytes()),
                _ => self.out.push(byte),
            }
        }
        self.out.push(b'"');
    }
}

fn cannot(value: &Value, why: &str) -> Failure {
    format!("Cannot serialise {}: {why}", values::type_name(value)).into()
}

enum Token {
    Object,
    ObjectEnd,
    Array,
    ArrayEnd,
    Colon,
    Comma,
    End,
    Text(Vec<u8>),
    Number(f64),
    Truth(bool),
    Null,
    Wrong(&'static str),
}

/// A JSON parser. Bytes past the end of the input read as 0, like a C string's terminator.
struct Reader<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    at: usize,
    depth: i64,
    settings: Settings,
}

impl Reader<'_> {
    fn byte(&self, at: usize) -> u8 {
        self.text.get(at).copied().unwrap_or(0)
    }

    /// Returns the offset and value of the next token.
    fn token(&mut self) -> (usize, Token) {
        while matches!(self.byte(self.at), b' ' | b'\t' | b'\n' | b'\r') {
            self.at += 1;
        }
        let begin = self.at;
        let single = match self.byte(begin) {
            b'{' => Token::Object,
            b'}' => Token::ObjectEnd,
            b'[' => Token::Array,
            b']' => Token::ArrayEnd,
            b':' => Token::Colon,
            b',' => Token::Comma,
            0 => return (begin, Token::End),
            b'"' => {
                let token = self.string();
                let wrong = matches!(token, Token::Wrong(_));
                return (if wrong { self.at } else { begin }, token);
            }
            b'-' | b'0'..=b'9' => return (begin, self.number()),
            _ => return (begin, self.word()),
        };
        self.at += 1;
        (begin, single)
    }

    fn word(&mut self) -> Token {
        let rest = self.text.get(self.at..).unwrap_or_default();
        let words = [
            (&b"true"[..], Token::Truth(true)),
            (b"false", Token::Truth(false)),
            (b"null", Token::Null),
        ];
        for (word, token) in words {
            if rest.starts_with(word) {
                self.at += word.len();
                return token;
            }
        }
        let is_number = |word| begins_with(rest, word);
        if self.settings.decode_invalid && ["inf", "nan", "+"].into_iter().any(is_number) {
            return self.number();
        }
        Token::Wrong("invalid token")
    }

    fn number(&mut self) -> Token {
        let rest = self.text.get(self.at..).unwrap_or_default();
        if !self.settings.decode_invalid && is_no_json(rest) {
            return Token::Wrong("invalid number");
        }
        match longest_number(rest) {
            Some((value, length)) => {
                self.at += length;
                Token::Number(value)
            }
            None => Token::Wrong("invalid number"),
        }
    }

    fn string(&mut self) -> Token {
        let mut out = Vec::new();
        self.at += 1;
        loop {
            let rest = self.text.get(self.at..).unwrap_or_default();
            let plain = memchr::memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len());
            out.extend_from_slice(rest.get(..plain).unwrap_or_default());
            self.at += plain;
            match self.byte(self.at) {
                b'"' => {
                    self.at += 1;
                    return Token::Text(out);
                }
                b'\\' => {}
                _ => return Token::Wrong("unexpected end of string"),
            }
            let escaped = match self.byte(self.at + 1) {
                byte @ (b'"' | b'\\' | b'/') => byte,
                b'b' => 8,
                b't' => b'\t',
                b'n' => b'\n',
                b'f' => 12,
                b'r' => b'\r',
                b'u' => match self.unicode() {
                    Some(letter) => {
                        out.extend(letter.encode_utf8(&mut [0; 4]).bytes());
                        continue;
                    }
                    None => return Token::Wrong("invalid unicode escape code"),
                },
                _ => return Token::Wrong("invalid escape code"),
            };
            out.push(escaped);
            self.at += 2;
        }
    }

    /// Decodes a `\u` escape or a surrogate pair.
    fn unicode(&mut self) -> Option<char> {
        let code = |at: usize| {
            let digits = self.text.get(at..at.checked_add(4)?)?;
            digits.iter().try_fold(0, |code, &digit| {
                Some(code << 4 | char::from(digit).to_digit(16)?)
            })
        };
        let first = code(self.at + 2)?;
        let (letter, length) = match first {
            0xD800..0xDC00 => {
                let second = code(self.at + 8)
                    .filter(|_| self.text.get(self.at + 6..self.at + 8) == Some(b"\\u"))?;
                let low = second.checked_sub(0xDC00).filter(|low| *low < 0x400)?;
                (0x10000 + ((first - 0xD800) << 10) + low, 12)
            }
            _ => (first, 6),
        };
        let letter = char::from_u32(letter)?;
        self.at += length;
        Some(letter)
    }

    fn value(&mut self, (begin, token): (usize, Token)) -> Result<Value, Failure> {
        Ok(match token {
            Token::Text(text) => Value::String(self.lua.create_string(text)?),
            Token::Number(number) => Value::Number(number),
            Token::Truth(truth) => Value::Boolean(truth),
            Token::Null => Value::NULL,
            Token::Object => Value::Table(self.object()?),
            Token::Array => Value::Table(self.array()?),
            other => return Err(self.unexpected("value", (begin, other))),
        })
    }

    fn descend(&mut self) -> Result<(), Failure> {
        self.depth += 1;
        if self.depth > self.settings.decode_depth.min(MAX_DEPTH) {
            let Reader { depth, at, .. } = self;
            let why = format!("Found too many nested data structures ({depth}) at character {at}");
            return Err(why.into());
        }
        Ok(())
    }

    fn object(&mut self) -> Result<Table, Failure> {
        self.descend()?;
        let table = self.lua.create_table()?;
        let mut token = self.token();
        if !matches!(token.1, Token::ObjectEnd) {
            loop {
                let key = match token {
                    (_, Token::Text(key)) => self.lua.create_string(key)?,
                    other => return Err(self.unexpected("object key string", other)),
                };
                match self.token() {
                    (_, Token::Colon) => {}
                    other => return Err(self.unexpected("colon", other)),
                }
                token = self.token();
                table.raw_set(key, self.value(token)?)?;
                match self.token() {
                    (_, Token::ObjectEnd) => break,
                    (_, Token::Comma) => token = self.token(),
                    other => return Err(self.unexpected("comma or object end", other)),
                }
            }
        }
        self.depth -= 1;
        Ok(table)
    }

    fn array(&mut self) -> Result<Table, Failure> {
        self.descend()?;
        let table = self.lua.create_table()?;
        if self.settings.mark_arrays {
            table.set_metatable(Some(self.lua.named_registry_value(ARRAY_MARK)?))?;
        }
        let mut token = self.token();
        if !matches!(token.1, Token::ArrayEnd) {
            for at in 1.. {
                table.raw_set(at, self.value(token)?)?;
                match self.token() {
                    (_, Token::ArrayEnd) => break,
                    (_, Token::Comma) => token = self.token(),
                    other => return Err(self.unexpected("comma or array end", other)),
                }
            }
        }
        self.depth -= 1;
        Ok(table)
    }

    fn unexpected(&self, wanted: &str, (at, found): (usize, Token)) -> Failure {
        let found = match found {
            Token::Object => "T_OBJ_BEGIN",
            Token::ObjectEnd => "T_OBJ_END",
            Token::Array => "T_ARR_BEGIN",
            Token::ArrayEnd => "T_ARR_END",
            Token::Text(_) => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Truth(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::Colon => "T_COLON",
            Token::Comma => "T_COMMA",
            Token::End => "T_END",
            Token::Wrong(why) => why,
        };
        let place = at + 1;
        format!("Expected {wanted} but found {found} at character {place}").into()
    }
}

/// Returns whether the number uses syntax that C accepts and JSON does not.
fn is_no_json(text: &[u8]) -> bool {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    match digits {
        [b'0', b'x' | b'X' | b'0'..=b'9', ..] => true,
        [b'0'..=b'9', ..] => false,
        _ => true,
    }
}

/// Returns whether `text` begins with `word`, in either case.
fn begins_with(text: &[u8], word: &str) -> bool {
    text.get(..word.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(word.as_bytes()))
}

/// Parses the longest numeric prefix of `text` like C's `strtod`, and returns its value and length.
fn longest_number(text: &[u8]) -> Option<(f64, usize)> {
    let signed = usize::from(matches!(text.first(), Some(b'-' | b'+')));
    let rest = text.get(signed..)?;
    let negative = text.first() == Some(&b'-');
    let with_sign = |value: f64| if negative { -value } else { value };
    for (word, value) in [
        ("infinity", f64::INFINITY),
        ("inf", f64::INFINITY),
        ("nan", f64::NAN),
    ] {
        if begins_with(rest, word) {
            return Some((with_sign(value), signed + word.len()));
        }
    }
    if rest.len() > 2 && begins_with(rest, "0x") {
        let most = rest
            .iter()
            .take_while(|byte| byte.is_ascii_hexdigit() || b"xXpP.+-".contains(byte))
            .count();
        let read = (3..=most)
            .rev()
            .find_map(|length| Some((parse_f64(&rest[..length])?, signed + length)));
        let (value, length) = read.unwrap_or((0.0, signed + 1));
        return Some((with_sign(value), length));
    }
    let digits = |from: usize| {
        let tail = rest.get(from..).unwrap_or_default();
        tail.iter().take_while(|b| b.is_ascii_digit()).count()
    };
    let whole = digits(0);
    let fraction = if rest.get(whole) == Some(&b'.') {
        1 + digits(whole + 1)
    } else {
        0
    };
    if whole == 0 && fraction <= 1 {
        return None;
    }
    let mut length = whole + fraction;
    if matches!(rest.get(length), Some(b'e' | b'E')) {
        let sign = usize::from(matches!(rest.get(length + 1), Some(b'+' | b'-')));
        let exponent = digits(length + 1 + sign);
        length += if exponent > 0 { 1 + sign + exponent } else { 0 };
    }
    let value: f64 = str::from_utf8(rest.get(..length)?).ok()?.parse().ok()?;
    Some((with_sign(value), signed + length))
}
