//! JSON that is read and written exactly as by Python's `json` module.
//!
//! `serde_json` keeps the order of keys only with a feature that Cargo would also enable for the
//! proof verifier, and it formats numbers and non-ASCII text differently.

use std::fmt::{self, Display, Formatter, Write};
use std::ops::Index;

/// Keeps the parser's recursion far below the stack size.
const DEPTH_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Json {
    Null,
    Bool(bool),
    /// Decimal digits, because integers have no size limit.
    Integer(String),
    Float(f64),
    String(String),
    Array(Vec<Json>),
    Object(Vec<(String, Json)>),
}

impl Json {
    pub(super) fn object<const N: usize>(fields: [(&str, Self); N]) -> Self {
        Self::Object(fields.into_iter().map(|(key, value)| (key.into(), value)).collect())
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let text = str::from_utf8(bytes).map_err(|error| error.to_string())?;
        let mut parser = Parser { rest: text };
        let value = parser.value(0).filter(|_| parser.skip_space().is_empty());
        value.ok_or_else(|| format!("syntax error at byte {}", text.len() - parser.rest.len()))
    }

    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        let Self::Object(fields) = self else { return None };
        fields.iter().rfind(|(name, _)| name == key).map(|(_, value)| value)
    }

    pub(super) fn get_mut(&mut self, key: &str) -> Option<&mut Self> {
        let Self::Object(fields) = self else { return None };
        fields.iter_mut().rfind(|(name, _)| name == key).map(|(_, value)| value)
    }

    pub(super) fn as_integer(&self) -> Option<i64> {
        if let Self::Integer(digits) = self { digits.parse().ok() } else { None }
    }

    /// Returns a number, or zero for other types.
    pub(super) fn as_float(&self) -> f64 {
        match self {
            Self::Integer(digits) => digits.parse().unwrap_or_default(),
            Self::Float(value) => *value,
            _ => 0.0,
        }
    }

    /// Returns a string, which is empty for other types.
    pub(super) fn as_str(&self) -> &str {
        if let Self::String(text) = self { text } else { "" }
    }

    /// Returns an array, which is empty for other types.
    pub(super) fn as_array(&self) -> &[Self] {
        if let Self::Array(items) = self { items } else { &[] }
    }
}

impl Index<&str> for Json {
    type Output = Self;

    /// Returns an object's field, or null if there is none.
    fn index(&self, key: &str) -> &Self {
        self.get(key).unwrap_or(&Self::Null)
    }
}

impl From<&str> for Json {
    fn from(text: &str) -> Self {
        Self::String(text.into())
    }
}

impl From<i64> for Json {
    fn from(value: i64) -> Self {
        Self::Integer(value.to_string())
    }
}

impl Display for Json {
    fn fmt(&self, out: &mut Formatter) -> fmt::Result {
        let separator = |index| if index == 0 { "" } else { ", " };
        match self {
            Self::Null => out.write_str("null"),
            Self::Bool(value) => value.fmt(out),
            Self::Integer(digits) => out.write_str(digits),
            Self::Float(value) => out.write_str(&float_text(*value).replace("inf", "Infinity")),
            Self::String(text) => write_string(text, out),
            Self::Array(items) => {
                out.write_char('[')?;
                for (index, item) in items.iter().enumerate() {
                    write!(out, "{}{item}", separator(index))?;
                }
                out.write_char(']')
            }
            Self::Object(fields) => {
                out.write_char('{')?;
                for (index, (key, value)) in fields.iter().enumerate() {
                    out.write_str(separator(index))?;
                    write_string(key, out)?;
                    write!(out, ": {value}")?;
                }
                out.write_char('}')
            }
        }
    }
}

/// Formats a float like Python, whose exponents have a sign and at least two digits.
pub(super) fn float_text(value: f64) -> String {
    let text = format!("{value:?}");
    match text.split_once('e') {
        Some((digits, exponent)) => format!("{digits}e{:+03}", exponent.parse().unwrap_or(0)),
        None => text,
    }
}

const ESCAPES: [(char, char); 7] =
    [('"', '"'), ('\\', '\\'), ('\n', 'n'), ('\r', 'r'), ('\t', 't'), ('\x08', 'b'), ('\x0c', 'f')];

fn write_string(text: &str, out: &mut Formatter) -> fmt::Result {
    out.write_char('"')?;
    for character in text.chars() {
        if let Some((_, letter)) = ESCAPES.iter().find(|(plain, _)| *plain == character) {
            write!(out, "\\{letter}")?;
        } else if matches!(character, ' '..='~') {
            out.write_char(character)?;
        } else {
            for unit in character.encode_utf16(&mut [0; 2]) {
                write!(out, "\\u{unit:04x}")?;
            }
        }
    }
    out.write_char('"')
}

/// Methods return `None` at a syntax error, which is then at the start of `rest`.
struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn value(&mut self, depth: usize) -> Option<Json> {
        if depth > DEPTH_MAX {
            None
        } else if self.token("[") {
            self.items("]", |parser| parser.value(depth + 1)).map(Json::Array)
        } else if self.token("{") {
            let field = |parser: &mut Self| {
                let key = parser.string().filter(|_| parser.token(":"))?;
                Some((key, parser.value(depth + 1)?))
            };
            self.items("}", field).map(Json::Object)
        } else if self.rest.starts_with('"') {
            self.string().map(Json::String)
        } else {
            self.scalar()
        }
    }

    fn items<T>(&mut self, end: &str, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = Vec::new();
        while !self.token(end) {
            if !items.is_empty() && !self.token(",") {
                return None;
            }
            items.push(item(self)?);
        }
        Some(items)
    }

    fn scalar(&mut self) -> Option<Json> {
        let is_end = |c: char| !c.is_ascii_alphanumeric() && !"+-.".contains(c);
        let (word, rest) = self.rest.split_at(self.rest.find(is_end).unwrap_or(self.rest.len()));
        let unsigned = word.strip_prefix('-').unwrap_or(word);
        let fraction = unsigned.trim_start_matches(|c: char| c.is_ascii_digit());
        let whole = &unsigned[..unsigned.len() - fraction.len()];
        let lacks_digits = |text: &str| !text.starts_with(|c: char| c.is_ascii_digit());
        let value = match word {
            "null" => Json::Null,
            "true" | "false" => Json::Bool(word == "true"),
            "NaN" | "Infinity" | "-Infinity" => Json::Float(word.parse().ok()?),
            _ if whole.is_empty() || (whole.len() > 1 && whole.starts_with('0')) => return None,
            _ if fraction.strip_prefix('.').is_some_and(lacks_digits) => return None,
            _ if fraction.is_empty() => {
                Json::Integer(if whole == "0" { whole } else { word }.into())
            }
            _ => Json::Float(word.parse().ok()?),
        };
        self.rest = rest;
        Some(value)
    }

    fn string(&mut self) -> Option<String> {
        self.token("\"").then_some(())?;
        let mut units = Vec::new();
        loop {
            let character = match self.next().filter(|character| *character >= ' ')? {
                '"' => return Some(String::from_utf16_lossy(&units)),
                '\\' => match self.next()? {
                    '/' => '/',
                    'u' => {
                        let (digits, rest) = self.rest.split_at_checked(4)?;
                        let unit = u16::from_str_radix(digits, 16).ok();
                        units.push(unit.filter(|_| !digits.starts_with('+'))?);
                        self.rest = rest;
                        continue;
                    }
                    letter => ESCAPES.iter().find(|(_, escaped)| *escaped == letter)?.0,
                },
                character => character,
            };
            units.extend_from_slice(character.encode_utf16(&mut [0; 2]));
        }
    }

    fn next(&mut self) -> Option<char> {
        let character = self.rest.chars().next()?;
        self.rest = &self.rest[character.len_utf8()..];
        Some(character)
    }

    /// Consumes `token` if it comes next, after any white space.
    fn token(&mut self, token: &str) -> bool {
        self.skip_space().strip_prefix(token).inspect(|rest| self.rest = rest).is_some()
    }

    fn skip_space(&mut self) -> &'a str {
        self.rest = self.rest.trim_start_matches([' ', '\t', '\n', '\r']);
        self.rest
    }
}

#[cfg(test)]
mod tests {
    use super::Json;

    const SAMPLE: &str =
        r#"{"a": [1, -2.5, 1e-07, 1e+16, null, true], "\u00b5\ud83d\ude00\n": {}}"#;

    #[test]
    fn output_of_python_is_reproduced() {
        assert_eq!(Json::parse(SAMPLE.as_bytes()).unwrap().to_string(), SAMPLE);
    }

    #[test]
    fn invalid_documents_are_rejected() {
        let deep = "[".repeat(100_000);
        for text in ["", "[1,]", "[,1]", "01", "1.", "1e", "+1", "{1: 2}", "\"\\x\"", "1 2", &deep]
        {
            assert!(Json::parse(text.as_bytes()).is_err(), "{text}");
        }
    }

    #[test]
    fn mutated_documents_are_rejected_or_survive_a_round_trip() {
        let mut state = 31_usize;
        let mut random = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % bound
        };
        let alphabet = [SAMPLE, "µ€"].concat().chars().collect::<Vec<_>>();
        for _ in 0..20_000 {
            let mut text: Vec<char> = SAMPLE.chars().collect();
            for _ in 0..=random(3) {
                let start = random(text.len());
                let end = text.len().min(start + random(3));
                text.splice(start..end, [alphabet[random(alphabet.len())]]);
            }
            if let Ok(value) = Json::parse(String::from_iter(text).as_bytes()) {
                assert_eq!(Json::parse(value.to_string().as_bytes()), Ok(value));
            }
        }
    }
}
