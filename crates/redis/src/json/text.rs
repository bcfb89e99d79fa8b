//! Parses and formats JSON text (RFC 8259).
//!
//! Paths share the [`Scanner`] for their strings and numbers. `serde_json` does not fit: it stops one level short of Redis, and rounds
//! some numbers incorrectly unless a feature is enabled for the whole workspace.

use super::value::{Json, Number};
use super::{JsonError, LEVELS_MAX};
use std::borrow::Cow;
use std::fmt::Write as _;

impl<'a> Json<'a> {
    /// Parses a complete JSON text.
    pub(crate) fn parse(text: &'a [u8]) -> Result<Self, JsonError> {
        let text =
            str::from_utf8(text).map_err(|error| syntax_error("invalid UTF-8", text, error.valid_up_to()))?;
        let mut scanner = Scanner { text, offset: 0 };
        let value = scanner.value(LEVELS_MAX)?;
        scanner.skip_spaces();
        if scanner.peek().is_some() { Err(scanner.error("trailing characters")) } else { Ok(value) }
    }

    /// Estimates the memory that a parsed text needs.
    pub(crate) fn parsed_bytes(text: &[u8]) -> usize {
        // One of these characters precedes each nested value and each name.
        let nodes = text.iter().filter(|byte| matches!(byte, b',' | b':' | b'[' | b'{')).count();
        text.len() + nodes.min(text.len() / 2) * size_of::<Self>()
    }

    /// Formats the value without whitespace. Fails if the text is too long or too deeply nested.
    pub(crate) fn to_text(&self, bytes_max: usize) -> Result<String, JsonError> {
        let mut writer = Writer::new(Layout::default(), bytes_max);
        writer.value(self).map(|()| writer.finish())
    }
}

fn syntax_error(problem: &'static str, text: &[u8], offset: usize) -> JsonError {
    let mut lines = text[..text.len().min(offset + 1)].rsplit(|&byte| byte == b'\n');
    let column = lines.next().map_or(0, <[u8]>::len);
    JsonError::Syntax { problem, line: 1 + lines.count(), column }
}

/// A position in a text, which is always at a character boundary.
pub(super) struct Scanner<'a> {
    pub(super) text: &'a str,
    pub(super) offset: usize,
}

impl<'a> Scanner<'a> {
    pub(super) fn error(&self, problem: &'static str) -> JsonError {
        syntax_error(problem, self.text.as_bytes(), self.offset)
    }

    pub(super) fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.offset).copied()
    }

    /// Consumes `token` if it is next.
    #[inline]
    pub(super) fn accept(&mut self, token: &str) -> bool {
        let is_next = self.text.as_bytes()[self.offset..].starts_with(token.as_bytes());
        self.offset += if is_next { token.len() } else { 0 };
        is_next
    }

    /// Consumes any whitespace, and then `token` if it is next.
    #[inline]
    pub(super) fn accept_after_spaces(&mut self, token: &str) -> bool {
        self.skip_spaces();
        self.accept(token)
    }

    /// Consumes bytes while they match. The predicate must treat all non-ASCII bytes alike.
    pub(super) fn take_while(&mut self, matches: impl Fn(u8) -> bool) -> &'a str {
        let rest = &self.text[self.offset..];
        let length = rest.bytes().position(|byte| !matches(byte)).unwrap_or(rest.len());
        self.offset += length;
        &rest[..length]
    }

    pub(super) fn skip_spaces(&mut self) {
        while matches!(self.peek(), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.offset += 1;
        }
    }

    /// Parses a value with at most `levels` nested arrays and objects.
    pub(super) fn value(&mut self, levels: usize) -> Result<Json<'a>, JsonError> {
        self.skip_spaces();
        match self.peek() {
            Some(b'"') => self.string(UnknownEscape::Reject).map(Json::String),
            Some(b'-' | b'0'..=b'9') => self.number().map(Json::Number),
            Some(b'[' | b'{') if levels == 0 => Err(JsonError::TooDeep),
            Some(b'[') => self.list("]", |scanner| scanner.value(levels - 1)).map(Json::Array),
            Some(b'{') => {
                self.list("}", |scanner| Ok((scanner.name()?, scanner.value(levels - 1)?))).map(Json::object)
            }
            _ if self.accept("null") => Ok(Json::Null),
            _ if self.accept("true") => Ok(Json::Boolean(true)),
            _ if self.accept("false") => Ok(Json::Boolean(false)),
            _ => Err(self.error("expected value")),
        }
    }

    /// Parses an opening bracket, items that are separated by commas, and the bracket `close`.
    pub(super) fn list<T>(
        &mut self,
        close: &str,
        mut item: impl FnMut(&mut Self) -> Result<T, JsonError>,
    ) -> Result<Vec<T>, JsonError> {
        self.offset += 1;
        let mut items = Vec::new();
        while !self.accept_after_spaces(close) {
            if !items.is_empty() && !self.accept(",") {
                return Err(self.error("expected a comma or a closing bracket"));
            }
            self.skip_spaces();
            items.push(item(self)?);
        }
        // Spare capacity would multiply the memory of a document that consists of tiny arrays.
        items.shrink_to_fit();
        Ok(items)
    }

    /// Parses the name of a member, and the colon.
    fn name(&mut self) -> Result<Cow<'a, str>, JsonError> {
        if self.peek() != Some(b'"') {
            return Err(self.error("key must be a string"));
        }
        let name = self.string(UnknownEscape::Reject)?;
        if self.accept_after_spaces(":") { Ok(name) } else { Err(self.error("expected `:`")) }
    }

    fn number(&mut self) -> Result<Number, JsonError> {
        let start = self.offset;
        let digits = |scanner: &mut Self| match scanner.take_while(|byte| byte.is_ascii_digit()) {
            "" => Err(scanner.error("invalid number")),
            _ => Ok(()),
        };
        self.accept("-");
        if !self.accept("0") {
            digits(self)?;
        }
        if self.accept(".") {
            digits(self)?;
        }
        if self.accept("e") || self.accept("E") {
            self.offset += usize::from(matches!(self.peek(), Some(b'+' | b'-')));
            digits(self)?;
        }
        let text = &self.text[start..self.offset];
        let integer = text.parse().ok().filter(|_| text != "-0").and_then(Number::from_integer);
        integer.or_else(|| Number::from_float(text.parse().ok()?)).ok_or_else(|| self.error("number out of range"))
    }

    /// Parses a string. The next byte must be its opening quote.
    pub(super) fn string(&mut self, unknown: UnknownEscape) -> Result<Cow<'a, str>, JsonError> {
        let quote = self.text.as_bytes()[self.offset];
        self.offset += 1;
        let is_plain = |byte| byte != quote && byte != b'\\' && byte >= b' ';
        let mut string = Cow::Borrowed(self.take_while(is_plain));
        while self.accept("\\") {
            string.to_mut().push(self.escape(quote, unknown)?);
            string.to_mut().push_str(self.take_while(is_plain));
        }
        if self.peek() != Some(quote) {
            return Err(self.error("unterminated string or unescaped control character"));
        }
        self.offset += 1;
        Ok(string)
    }

    /// Parses an escape sequence after its backslash.
    fn escape(&mut self, quote: u8, unknown: UnknownEscape) -> Result<char, JsonError> {
        if self.accept("u") {
            return self.code_point().ok_or_else(|| self.error("invalid Unicode escape"));
        }
        let character = match self.peek() {
            Some(b'b') => '\x08',
            Some(b'f') => '\x0c',
            Some(b'n') => '\n',
            Some(b'r') => '\r',
            Some(b't') => '\t',
            Some(byte) if [quote, b'\\', b'/'].contains(&byte) => char::from(byte),
            _ if unknown == UnknownEscape::Retain => return Ok('\\'),
            _ => return Err(self.error("invalid escape")),
        };
        self.offset += 1;
        Ok(character)
    }

    fn code_point(&mut self) -> Option<char> {
        let first = self.code_unit()?;
        char::from_u32(first.into()).or_else(|| {
            let second = self.accept("\\u").then(|| self.code_unit())??;
            char::decode_utf16([first, second]).next()?.ok()
        })
    }

    fn code_unit(&mut self) -> Option<u16> {
        let digits = self.text.get(self.offset..self.offset + 4).filter(|digits| !digits.starts_with('+'))?;
        self.offset += 4;
        u16::from_str_radix(digits, 16).ok()
    }
}

/// How to treat an escape sequence that JSON does not have, such as `\d` in a regular expression.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum UnknownEscape {
    Reject,
    Retain,
}

/// The whitespace in formatted text. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Layout<'a> {
    /// Starts a line, once for each level.
    pub(crate) indent: &'a str,
    /// Ends a line.
    pub(crate) newline: &'a str,
    /// Follows a colon.
    pub(crate) space: &'a str,
}

/// Builds a JSON text of limited length.
pub(crate) struct Writer<'a> {
    text: String,
    layout: Layout<'a>,
    level: usize,
    bytes_max: usize,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(layout: Layout<'a>, bytes_max: usize) -> Self {
        Self { text: String::new(), layout, level: 0, bytes_max }
    }

    pub(crate) fn finish(self) -> String {
        self.text
    }

    pub(crate) fn value(&mut self, value: &Json<'_>) -> Result<(), JsonError> {
        self.nested_value(value, LEVELS_MAX)
    }

    /// Writes items between brackets, separated by commas.
    pub(crate) fn list<T>(
        &mut self,
        [open, close]: [&str; 2],
        items: &[T],
        mut write: impl FnMut(&mut Self, &T) -> Result<(), JsonError>,
    ) -> Result<(), JsonError> {
        self.push(open)?;
        self.level += 1;
        for (index, item) in items.iter().enumerate() {
            if index > 0 {
                self.text.push(',');
            }
            self.start_line()?;
            write(self, item)?;
        }
        self.level -= 1;
        if !items.is_empty() {
            self.start_line()?;
        }
        self.push(close)
    }

    /// Writes the name of a member, and the colon.
    pub(crate) fn name(&mut self, name: &str) -> Result<(), JsonError> {
        self.string(name)?;
        self.text.push(':');
        self.push(self.layout.space)
    }

    fn nested_value(&mut self, value: &Json<'_>, levels: usize) -> Result<(), JsonError> {
        match value {
            Json::Null => self.push("null"),
            Json::Boolean(boolean) => self.push(if *boolean { "true" } else { "false" }),
            Json::Number(Number::Integer(integer)) => self.format(format_args!("{integer}")),
            Json::Number(Number::Unsigned(integer)) => self.format(format_args!("{integer}")),
            // `Debug` writes the shortest text that preserves the value, always with a fraction or an exponent.
            Json::Number(Number::Float(float)) => self.format(format_args!("{float:?}")),
            Json::String(string) => self.string(string),
            Json::Array(_) | Json::Object(_) if levels == 0 => Err(JsonError::TooDeep),
            Json::Array(elements) => {
                self.list(["[", "]"], elements, |writer, element| writer.nested_value(element, levels - 1))
            }
            Json::Object(members) => self.list(["{", "}"], members, |writer, (name, value)| {
                writer.name(name)?;
                writer.nested_value(value, levels - 1)
            }),
        }
    }

    fn string(&mut self, mut rest: &str) -> Result<(), JsonError> {
        self.text.push('"');
        while let Some(offset) = rest.bytes().position(|byte| matches!(byte, ..b' ' | b'"' | b'\\')) {
            self.push(&rest[..offset])?;
            match rest.as_bytes()[offset] {
                b'"' => self.push("\\\""),
                b'\\' => self.push("\\\\"),
                b'\x08' => self.push("\\b"),
                b'\x0c' => self.push("\\f"),
                b'\n' => self.push("\\n"),
                b'\r' => self.push("\\r"),
                b'\t' => self.push("\\t"),
                byte => self.format(format_args!("\\u{byte:04x}")),
            }?;
            rest = &rest[offset + 1..];
        }
        self.push(rest)?;
        self.push("\"")
    }

    fn start_line(&mut self) -> Result<(), JsonError> {
        let Layout { indent, newline, .. } = self.layout;
        self.push(newline)?;
        if indent.is_empty() { Ok(()) } else { (0..self.level).try_for_each(|_| self.push(indent)) }
    }

    fn format(&mut self, arguments: std::fmt::Arguments<'_>) -> Result<(), JsonError> {
        // Writing to a string cannot fail.
        let _ = self.text.write_fmt(arguments);
        self.check_length()
    }

    #[inline]
    fn push(&mut self, text: &str) -> Result<(), JsonError> {
        self.text.push_str(text);
        self.check_length()
    }

    fn check_length(&self) -> Result<(), JsonError> {
        let bytes_max = self.bytes_max;
        if self.text.len() > bytes_max { Err(JsonError::TooLarge { bytes_max }) } else { Ok(()) }
    }
}
