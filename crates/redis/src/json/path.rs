//! Parses paths in Redis's dialect of JSONPath. It differs from RFC 9535 as follows:
//!
//! * A *legacy* path has no leading `$`, as in `.`, `.a` or `a[0]`. Commands then return one value instead of an array.
//! * Unquoted names may contain characters such as `-`, `:` and `/`, and a dot may precede a bracket.
//! * Filters have `=~` for regular expressions, and no functions. A comparison holds if it holds for any nodes of its operands.
//! * The step of a slice must be positive.

use super::text::{Scanner, UnknownEscape};
use super::value::Json;
use super::{JsonError, LEVELS_MAX};
use std::borrow::Cow;

/// Maximum length of a path.
const PATH_BYTES_MAX: usize = 64 << 10;
/// Maximum number of nested parentheses. It bounds the stack.
const NESTING_MAX: usize = 40;
/// A filter counts as this many parentheses, because its evaluation may recurse through a whole document.
const FILTER_NESTING: usize = 8;

/// A parsed path.
#[derive(Debug)]
pub(crate) struct Path<'a> {
    /// The path as it was written.
    pub(crate) text: &'a str,
    pub(crate) is_legacy: bool,
    pub(super) segments: Vec<Segment<'a>>,
}

/// Selects children of a node.
#[derive(Debug)]
pub(super) struct Segment<'a> {
    /// Whether the selectors also apply to all descendants of the node (`..`).
    pub(super) is_recursive: bool,
    pub(super) selectors: Vec<Selector<'a>>,
}

#[derive(Debug)]
pub(super) enum Selector<'a> {
    Name(Cow<'a, str>),
    Wildcard,
    Index(i64),
    Slice { start: i64, end: i64, step: usize },
    Filter(Box<Condition<'a>>),
}

#[derive(Debug)]
pub(super) enum Condition<'a> {
    Any(Vec<Self>),
    All(Vec<Self>),
    Not(Box<Self>),
    Exists(Operand<'a>),
    Compare(Operand<'a>, Comparison, Operand<'a>),
}

#[derive(Debug)]
pub(super) enum Operand<'a> {
    Literal(Json<'a>),
    /// A path from the node that is being tested (`@`).
    Relative(Vec<Segment<'a>>),
    /// A path from the root (`$`).
    Absolute(Vec<Segment<'a>>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    Less,
    LessOrEqual,
    Matches,
}

impl<'a> Path<'a> {
    /// Parses a JSONPath or a legacy path.
    pub(crate) fn parse(text: &'a [u8]) -> Result<Self, JsonError> {
        if text.len() > PATH_BYTES_MAX {
            return Err(JsonError::Path { problem: "length limit exceeded", offset: PATH_BYTES_MAX });
        }
        let text = str::from_utf8(text)
            .map_err(|error| JsonError::Path { problem: "invalid UTF-8", offset: error.valid_up_to() })?;
        let mut scanner = Scanner { text, offset: 0 };
        path(&mut scanner).map_err(|error| match error {
            JsonError::Syntax { .. } if is_at_extension(&scanner) => JsonError::UnsupportedPath,
            JsonError::Syntax { problem, .. } => JsonError::Path { problem, offset: scanner.offset },
            error => error,
        })
    }

    pub(crate) fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    /// Whether the path consists of single names and indexes, and so matches at most one node.
    pub(crate) fn is_singular(&self) -> bool {
        self.segments.iter().all(|segment| {
            !segment.is_recursive && matches!(segment.selectors[..], [Selector::Name(_) | Selector::Index(_)])
        })
    }

    /// Removes the last segment of a singular path, and returns its name. Returns `None` if it is an index.
    pub(crate) fn pop_name(&mut self) -> Option<Cow<'a, str>> {
        if let Selector::Name(name) = self.segments.pop()?.selectors.pop()? { Some(name) } else { None }
    }
}

/// Whether parsing has stopped at a function or an operator that recent versions of Redis have.
fn is_at_extension(scanner: &Scanner<'_>) -> bool {
    let rest = scanner.text[scanner.offset..].trim_start();
    let after_word = rest.trim_start_matches(|character: char| character.is_ascii_lowercase());
    let operators = ["+ ", "- ", "* ", "/ ", "% ", "in ", "nin ", "subsetof ", "anyof ", "noneof "];
    after_word.starts_with('(') || operators.iter().any(|operator| rest.starts_with(operator))
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || !byte.is_ascii() || b"_-:/$#@~^`".contains(&byte)
}

fn path<'a>(scanner: &mut Scanner<'a>) -> Result<Path<'a>, JsonError> {
    let text = scanner.text;
    let mut all = Vec::new();
    let first = scanner.take_while(is_name_byte);
    match first {
        "" if text.is_empty() => return Err(scanner.error("expected a name")),
        "" if text == "." => scanner.offset += 1,
        "" if scanner.accept("*") => {
            all.push(Segment { is_recursive: false, selectors: vec![Selector::Wildcard] })
        }
        "" | "$" => {}
        name => all.push(Segment { is_recursive: false, selectors: vec![Selector::Name(name.into())] }),
    }
    all.extend(segments(scanner, 0)?);
    match scanner.peek() {
        Some(_) => Err(scanner.error("unexpected character")),
        None => Ok(Path { text, is_legacy: first != "$", segments: all }),
    }
}

fn segments<'a>(scanner: &mut Scanner<'a>, nesting: usize) -> Result<Vec<Segment<'a>>, JsonError> {
    let mut segments = Vec::new();
    loop {
        let end = scanner.offset;
        let has_dot = scanner.accept_after_spaces(".");
        let is_recursive = scanner.accept(".");
        let selectors = if scanner.peek() == Some(b'[') {
            scanner.list("]", |scanner| selector(scanner, nesting))?
        } else if !has_dot {
            scanner.offset = end;
            return Ok(segments);
        } else if scanner.accept("*") {
            vec![Selector::Wildcard]
        } else {
            let name = scanner.take_while(is_name_byte);
            Vec::from_iter((!name.is_empty()).then(|| Selector::Name(name.into())))
        };
        if selectors.is_empty() {
            return Err(scanner.error("expected a name or an index"));
        }
        segments.push(Segment { is_recursive, selectors });
    }
}

fn selector<'a>(scanner: &mut Scanner<'a>, nesting: usize) -> Result<Selector<'a>, JsonError> {
    if matches!(scanner.peek(), Some(b'"' | b'\'')) {
        return scanner.string(UnknownEscape::Reject).map(Selector::Name);
    } else if scanner.accept("*") {
        return Ok(Selector::Wildcard);
    } else if scanner.accept("?") {
        return Ok(Selector::Filter(Box::new(condition(scanner, nesting + FILTER_NESTING)?)));
    }
    let start = index(scanner)?;
    if !scanner.accept_after_spaces(":") {
        return start.map(Selector::Index).ok_or_else(|| scanner.error("expected a quoted name or an index"));
    }
    let end = index(scanner)?;
    let step = if scanner.accept_after_spaces(":") { index(scanner)? } else { None };
    let step = usize::try_from(step.unwrap_or(1)).ok().filter(|&step| step > 0);
    let step = step.ok_or_else(|| scanner.error("expected a positive step"))?;
    Ok(Selector::Slice { start: start.unwrap_or(0), end: end.unwrap_or(i64::MAX), step })
}

fn index(scanner: &mut Scanner<'_>) -> Result<Option<i64>, JsonError> {
    scanner.skip_spaces();
    match scanner.take_while(|byte| byte.is_ascii_digit() || byte == b'-') {
        "" => Ok(None),
        digits => digits.parse().map(Some).map_err(|_| scanner.error("invalid index")),
    }
}

fn condition<'a>(scanner: &mut Scanner<'a>, nesting: usize) -> Result<Condition<'a>, JsonError> {
    if nesting > NESTING_MAX {
        return Err(JsonError::Path { problem: "nesting limit exceeded", offset: scanner.offset });
    }
    let mut alternatives = Vec::new();
    while alternatives.is_empty() || scanner.accept_after_spaces("||") {
        let mut terms = Vec::new();
        while terms.is_empty() || scanner.accept_after_spaces("&&") {
            let is_negated = scanner.accept_after_spaces("!");
            let term = term(scanner, nesting)?;
            terms.push(if is_negated { Condition::Not(Box::new(term)) } else { term });
        }
        alternatives.push(Condition::All(terms));
    }
    Ok(Condition::Any(alternatives))
}

fn term<'a>(scanner: &mut Scanner<'a>, nesting: usize) -> Result<Condition<'a>, JsonError> {
    if scanner.accept_after_spaces("(") {
        let inner = condition(scanner, nesting + 1)?;
        return if scanner.accept_after_spaces(")") { Ok(inner) } else { Err(scanner.error("expected `)`")) };
    }
    let left = operand(scanner, nesting)?;
    let operators = ["==", "!=", "=~", "<=", ">=", "<", ">"];
    let Some(operator) = operators.into_iter().find(|operator| scanner.accept_after_spaces(operator)) else {
        return match left {
            Operand::Literal(_) => Err(scanner.error("expected a comparison")),
            path => Ok(Condition::Exists(path)),
        };
    };
    let right = operand(scanner, nesting)?;
    Ok(match operator {
        "==" => Condition::Compare(left, Comparison::Equal, right),
        "!=" => Condition::Not(Box::new(Condition::Compare(left, Comparison::Equal, right))),
        "<" => Condition::Compare(left, Comparison::Less, right),
        ">" => Condition::Compare(right, Comparison::Less, left),
        "<=" => Condition::Compare(left, Comparison::LessOrEqual, right),
        ">=" => Condition::Compare(right, Comparison::LessOrEqual, left),
        _ => Condition::Compare(left, Comparison::Matches, right),
    })
}

fn operand<'a>(scanner: &mut Scanner<'a>, nesting: usize) -> Result<Operand<'a>, JsonError> {
    if scanner.accept_after_spaces("@") {
        segments(scanner, nesting).map(Operand::Relative)
    } else if scanner.accept("$") {
        segments(scanner, nesting).map(Operand::Absolute)
    } else if matches!(scanner.peek(), Some(b'"' | b'\'')) {
        scanner.string(UnknownEscape::Retain).map(Json::String).map(Operand::Literal)
    } else {
        scanner.value(LEVELS_MAX).map(Operand::Literal)
    }
}
