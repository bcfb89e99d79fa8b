//! An implementation of Lua 5.1 patterns that replaces Lua's own, which is unsafe for untrusted scripts. Lua's matcher cannot be
//! interrupted, and even a short pattern can take years to match. Some patterns also overflow the stack, which crashes the process.
//! This implementation raises a script error in both cases.
//!
//! `patterns.lua` builds `string.find`, `match`, `gmatch` and `gsub` from the functions that `install` passes to it.

use mlua::{Lua, LuaString, MultiValue, Value};
use std::ops::Range;

/// Maximum number of captures in a pattern, as in Lua.
const CAPTURES_MAX: usize = 32;
/// Maximum recursion depth of matching, as in later versions of Lua.
const DEPTH_MAX: usize = 200;
/// Number of matching steps between checks of the script's time limit.
const STEPS_PER_CHECK: usize = 1 << 16;
/// Comparing this many bytes counts as one matching step.
const BYTES_PER_STEP: usize = 64;

/// The reason why matching failed.
enum Failure {
    /// The pattern is invalid.
    Pattern(&'static str),
    /// The script was stopped.
    Stopped(mlua::Error),
}

type MatchResult<T> = Result<T, Failure>;

const INVALID_CAPTURE: Failure = Failure::Pattern("invalid capture index");

impl From<mlua::Error> for Failure {
    fn from(error: mlua::Error) -> Self {
        Self::Stopped(error)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Capture {
    /// An unfinished capture, with its start offset.
    Open(usize),
    /// A finished capture, with its start and end offsets.
    Closed(usize, usize),
    /// A position capture, `()`, with its offset.
    Position(usize),
}

struct Matcher<'a> {
    lua: &'a Lua,
    /// The string that is searched.
    subject: &'a [u8],
    pattern: &'a [u8],
    captures: Vec<Capture>,
    depth: usize,
    /// Steps since the last check of the time limit.
    steps: usize,
}

/// Replaces Lua's pattern functions with those of this module.
pub(super) fn install(lua: &Lua) -> mlua::Result<()> {
    let native = lua.create_table()?;
    // `super::function` wraps a function so that each call first checks the script's time limit.
    native.set("find", super::function(lua, find)?)?;
    native.set("match", super::function(lua, first_match)?)?;
    native.set("search", super::function(lua, search)?)?;
    native.set("expand", super::function(lua, expand)?)?;
    lua.load(include_str!("patterns.lua")).set_name("=patterns").call(native)
}

/// The arguments of `string.find`: subject, pattern, `init` and `plain`.
type FindArguments = (LuaString, LuaString, Option<i64>, bool);

/// Implements `string.find`.
fn find(lua: &Lua, (subject, pattern, from, plain): FindArguments) -> mlua::Result<MultiValue> {
    let (subject, pattern) = (subject.as_bytes(), pattern.as_bytes());
    let from = start_offset(from, subject.len());
    let plain = plain || !pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte));
    let mut matcher = Matcher::new(lua, &subject, &pattern);
    let found = if plain { matcher.find_text(&pattern, from) } else { matcher.find_from(from) };
    to_lua_result(lua, found, |(start, end)| {
        let bounds = [start + 1, end].map(|offset| Value::Integer(offset as i64));
        let captures =
            if matcher.captures.is_empty() { Vec::new() } else { matcher.capture_values(start, end)? };
        Ok(bounds.into_iter().chain(captures).collect())
    })
}

/// Implements `string.match`.
fn first_match(lua: &Lua, (subject, pattern, from, _): FindArguments) -> mlua::Result<MultiValue> {
    let (subject, pattern) = (subject.as_bytes(), pattern.as_bytes());
    let mut matcher = Matcher::new(lua, &subject, &pattern);
    let found = matcher.find_from(start_offset(from, subject.len()));
    to_lua_result(lua, found, |(start, end)| matcher.capture_values(start, end))
}

/// Finds the next match for `gmatch` and `gsub`. If `anchored` is set, the match must start at `from`; otherwise it may start later.
/// Returns the zero-based start and end of the match, and its captures.
fn search(
    lua: &Lua,
    (subject, pattern, from, anchored): (LuaString, LuaString, usize, bool),
) -> mlua::Result<MultiValue> {
    let (subject, pattern) = (subject.as_bytes(), pattern.as_bytes());
    let mut matcher = Matcher::new(lua, &subject, &pattern);
    let found = matcher.search(from, anchored);
    to_lua_result(lua, found, |(start, end)| {
        let bounds = [start, end].map(|offset| Value::Integer(offset as i64));
        Ok(bounds.into_iter().chain(matcher.capture_values(start, end)?).collect())
    })
}

/// Expands a replacement string of `gsub`: `%0` becomes the `whole` match, and `%1` to `%9` become the captures.
fn expand(lua: &Lua, (text, whole, captures): (LuaString, LuaString, MultiValue)) -> mlua::Result<MultiValue> {
    let text = text.as_bytes();
    let mut expanded = Vec::new();
    let mut at = 0;
    while let Some(&byte) = text.get(at) {
        at += 1;
        super::check_output_size(expanded.len())?;
        if byte != b'%' {
            expanded.push(byte);
            continue;
        }
        let next = text.get(at).copied().unwrap_or(0);
        at += 1;
        match next {
            b'0' => expanded.extend_from_slice(&whole.as_bytes()),
            b'1'..=b'9' => match captures.get(usize::from(next - b'1')) {
                Some(capture) => {
                    let capture = lua.coerce_string(capture.clone())?;
                    capture.iter().for_each(|capture| expanded.extend_from_slice(&capture.as_bytes()));
                }
                None => return to_lua_result(lua, Err::<Option<()>, _>(INVALID_CAPTURE), |()| Ok(Vec::new())),
            },
            other => expanded.push(other),
        }
    }
    to_lua_result(lua, Ok(Some(())), |()| Ok(vec![Value::String(lua.create_string(&expanded)?)]))
}

/// Converts a result for `patterns.lua`. A match yields `true` followed by its `values`, and no match yields `true, nil`. An invalid
/// pattern yields `false` and the reason.
fn to_lua_result<T>(
    lua: &Lua,
    found: MatchResult<Option<T>>,
    values: impl FnOnce(T) -> MatchResult<Vec<Value>>,
) -> mlua::Result<MultiValue> {
    match found.and_then(|found| found.map_or(Ok(vec![Value::Nil]), values)) {
        Ok(values) => Ok(std::iter::once(Value::Boolean(true)).chain(values).collect()),
        Err(Failure::Pattern(reason)) => {
            Ok([Value::Boolean(false), Value::String(lua.create_string(reason)?)].into_iter().collect())
        }
        Err(Failure::Stopped(error)) => Err(error),
    }
}

/// Converts Lua's `init` argument, which is one-based or counts from the end, to an offset.
fn start_offset(from: Option<i64>, length: usize) -> usize {
    let from = from.unwrap_or(1);
    let from = if from < 0 { from + length as i64 + 1 } else { from };
    usize::try_from(from - 1).unwrap_or(0).min(length)
}

impl<'a> Matcher<'a> {
    fn new(lua: &'a Lua, subject: &'a [u8], pattern: &'a [u8]) -> Self {
        // As in Lua, a pattern ends at a zero byte. To match a zero byte, a pattern must use `%z`.
        let pattern = pattern.split(|&byte| byte == 0).next().unwrap_or_default();
        Self { lua, subject, pattern, captures: Vec::new(), depth: 0, steps: 0 }
    }

    /// Accounts for `steps` steps of work, and fails if the script has run too long.
    fn count_steps(&mut self, steps: usize) -> MatchResult<()> {
        self.steps += steps;
        if self.steps >= STEPS_PER_CHECK {
            self.steps = 0;
            super::check_time_limit(self.lua)?;
        }
        Ok(())
    }

    /// Finds a literal string.
    fn find_text(&mut self, text: &[u8], from: usize) -> MatchResult<Option<(usize, usize)>> {
        for start in from..=self.subject.len().saturating_sub(text.len()) {
            self.count_steps(1 + text.len() / BYTES_PER_STEP)?;
            if self.subject[start..].starts_with(text) {
                return Ok(Some((start, start + text.len())));
            }
        }
        Ok(None)
    }

    /// Finds the pattern, which may be anchored with `^`.
    fn find_from(&mut self, from: usize) -> MatchResult<Option<(usize, usize)>> {
        let anchored = self.pattern.strip_prefix(b"^");
        self.pattern = anchored.unwrap_or(self.pattern);
        self.search(from, anchored.is_some())
    }

    /// Returns the start and end of the first match.
    fn search(&mut self, from: usize, anchored: bool) -> MatchResult<Option<(usize, usize)>> {
        for start in from..=self.subject.len() {
            self.captures.clear();
            if let Some(end) = self.match_at(0, start)? {
                return Ok(Some((start, end)));
            }
            if anchored {
                break;
            }
        }
        Ok(None)
    }

    /// Returns the captures of a match, or the whole match if there are none.
    fn capture_values(&self, start: usize, end: usize) -> MatchResult<Vec<Value>> {
        let text = |start, end| Ok(Value::String(self.lua.create_string(&self.subject[start..end])?));
        if self.captures.is_empty() {
            return Ok(vec![text(start, end)?]);
        }
        let value = |capture: &Capture| match *capture {
            Capture::Open(_) => Err(Failure::Pattern("unfinished capture")),
            Capture::Closed(start, end) => text(start, end),
            Capture::Position(index) => Ok(Value::Integer(index as i64 + 1)),
        };
        self.captures.iter().map(value).collect()
    }

    /// Matches the pattern from offset `at` against the subject from offset `from`. Returns the end of the match.
    fn match_at(&mut self, at: usize, from: usize) -> MatchResult<Option<usize>> {
        if self.depth >= DEPTH_MAX {
            return Err(Failure::Pattern("pattern too complex"));
        }
        self.depth += 1;
        let found = self.match_items(at, from);
        self.depth -= 1;
        found
    }

    /// The body of `match_at`: matches one pattern item after another.
    fn match_items(&mut self, mut at: usize, mut from: usize) -> MatchResult<Option<usize>> {
        loop {
            self.count_steps(1)?;
            match self.pattern[at..] {
                [] => return Ok(Some(from)),
                [b'(', b')', ..] => return self.start_capture(Capture::Position(from), at + 2, from),
                [b'(', ..] => return self.start_capture(Capture::Open(from), at + 1, from),
                [b')', ..] => return self.close_capture(at + 1, from),
                [b'$'] => return Ok((from == self.subject.len()).then_some(from)),
                [b'%', b'b', open, close, ..] => {
                    let Some(end) = self.match_balanced(open, close, from)? else { return Ok(None) };
                    at += 4;
                    from = end;
                }
                [b'%', b'b', ..] => return Err(Failure::Pattern("unbalanced pattern")),
                // A frontier, `%f[set]`: the previous character must not be in the set, and the current character must be.
                [b'%', b'f', ..] => {
                    at += 2;
                    if self.pattern.get(at) != Some(&b'[') {
                        return Err(Failure::Pattern("missing '[' after '%f' in pattern"));
                    }
                    let end = self.class_end(at)?;
                    let before = from.checked_sub(1).map(|at| self.subject[at]);
                    let here = self.subject.get(from);
                    let class = &self.pattern[at..end];
                    if is_in_class(before.unwrap_or(0), class) || !is_in_class(here.copied().unwrap_or(0), class) {
                        return Ok(None);
                    }
                    at = end;
                }
                [b'%', digit @ b'0'..=b'9', ..] => {
                    let Some(end) = self.match_backreference(digit, from)? else { return Ok(None) };
                    at += 2;
                    from = end;
                }
                _ => {
                    let end = self.class_end(at)?;
                    let is_match = self.matches_class(at..end, from);
                    match self.pattern.get(end) {
                        Some(b'?') => {
                            if is_match && let Some(found) = self.match_at(end + 1, from + 1)? {
                                return Ok(Some(found));
                            }
                            at = end + 1;
                        }
                        Some(b'*') => return self.match_greedy(at..end, from),
                        Some(b'+') if is_match => return self.match_greedy(at..end, from + 1),
                        Some(b'-') => return self.match_lazy(at..end, from),
                        Some(b'+') => return Ok(None),
                        _ if is_match => (at, from) = (end, from + 1),
                        _ => return Ok(None),
                    }
                }
            }
        }
    }

    /// Matches a greedy repetition: takes as many characters as possible, and backtracks until the rest matches.
    fn match_greedy(&mut self, class: Range<usize>, from: usize) -> MatchResult<Option<usize>> {
        let mut end = from;
        while self.matches_class(class.clone(), end) {
            self.count_steps(1 + class.len() / BYTES_PER_STEP)?;
            end += 1;
        }
        for end in (from..=end).rev() {
            let found = self.match_at(class.end + 1, end)?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// Matches a lazy repetition: takes as few characters as are needed for the rest to match.
    fn match_lazy(&mut self, class: Range<usize>, mut from: usize) -> MatchResult<Option<usize>> {
        loop {
            let found = self.match_at(class.end + 1, from)?;
            if found.is_some() || !self.matches_class(class.clone(), from) {
                return Ok(found);
            }
            self.count_steps(class.len() / BYTES_PER_STEP)?;
            from += 1;
        }
    }

    /// Whether the subject's character at `index` belongs to a character class. `class` is the position of the class in the pattern.
    fn matches_class(&self, class: Range<usize>, index: usize) -> bool {
        self.subject.get(index).is_some_and(|&byte| is_in_class(byte, &self.pattern[class]))
    }

    /// Starts a capture, and matches the rest of the pattern.
    fn start_capture(&mut self, capture: Capture, at: usize, from: usize) -> MatchResult<Option<usize>> {
        if self.captures.len() >= CAPTURES_MAX {
            return Err(Failure::Pattern("too many captures"));
        }
        self.captures.push(capture);
        let found = self.match_at(at, from)?;
        if found.is_none() {
            self.captures.pop();
        }
        Ok(found)
    }

    /// Closes the innermost open capture, and matches the rest of the pattern.
    fn close_capture(&mut self, at: usize, from: usize) -> MatchResult<Option<usize>> {
        let open = self.captures.iter().rposition(|capture| matches!(capture, Capture::Open(_)));
        let open = open.ok_or(Failure::Pattern("invalid pattern capture"))?;
        let Capture::Open(start) = self.captures[open] else { return Ok(None) };
        self.captures[open] = Capture::Closed(start, from);
        let found = self.match_at(at, from)?;
        if found.is_none() {
            self.captures[open] = Capture::Open(start);
        }
        Ok(found)
    }

    /// Matches a back-reference to an earlier capture.
    fn match_backreference(&mut self, digit: u8, from: usize) -> MatchResult<Option<usize>> {
        let captured =
            usize::from(digit).checked_sub(usize::from(b'1')).and_then(|index| self.captures.get(index));
        match captured {
            Some(&Capture::Closed(start, end)) => {
                self.count_steps((end - start) / BYTES_PER_STEP)?;
                let same = self.subject[from..].starts_with(&self.subject[start..end]);
                Ok(same.then_some(from + end - start))
            }
            Some(Capture::Position(_)) => Ok(None),
            Some(Capture::Open(_)) | None => Err(INVALID_CAPTURE),
        }
    }

    /// Matches `%b`. Returns the offset after the `close` character that balances the `open` character at `from`.
    fn match_balanced(&mut self, open: u8, close: u8, from: usize) -> MatchResult<Option<usize>> {
        if self.subject.get(from) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1;
        for index in from + 1..self.subject.len() {
            self.count_steps(1)?;
            let byte = self.subject[index];
            if byte == close {
                depth -= 1;
                if depth == 0 {
                    return Ok(Some(index + 1));
                }
            } else if byte == open {
                depth += 1;
            }
        }
        Ok(None)
    }

    /// Returns the end of the character class that starts at offset `at` of the pattern.
    fn class_end(&mut self, at: usize) -> MatchResult<usize> {
        let pattern = self.pattern;
        let byte = |index: usize| pattern.get(index).copied();
        match byte(at) {
            Some(b'%') if byte(at + 1).is_none() => Err(Failure::Pattern("malformed pattern (ends with '%')")),
            Some(b'%') => Ok(at + 2),
            Some(b'[') => {
                let mut index = if byte(at + 1) == Some(b'^') { at + 2 } else { at + 1 };
                loop {
                    // Skip one character before checking for `]`, because a `]` at the start of a set is a literal.
                    let skipped = byte(index).ok_or(Failure::Pattern("malformed pattern (missing ']')"))?;
                    index += if skipped == b'%' && byte(index + 1).is_some() { 2 } else { 1 };
                    if byte(index) == Some(b']') {
                        self.count_steps((index - at) / BYTES_PER_STEP)?;
                        return Ok(index + 1);
                    }
                }
            }
            _ => Ok(at + 1),
        }
    }
}

/// Whether a byte belongs to a class: `.`, `%a`, `[…]`, or a literal character.
fn is_in_class(byte: u8, class: &[u8]) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => is_in_named_class(byte, *letter),
        [b'[', b'^', set @ .., _] => !is_in_set(byte, set),
        [b'[', set @ .., _] => is_in_set(byte, set),
        _ => class == [byte],
    }
}

fn is_in_set(byte: u8, mut set: &[u8]) -> bool {
    loop {
        let (found, rest) = match set {
            [] => return false,
            [b'%', letter, rest @ ..] => (is_in_named_class(byte, *letter), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [literal, rest @ ..] => (*literal == byte, rest),
        };
        if found {
            return true;
        }
        set = rest;
    }
}

/// Whether a byte belongs to the class `%letter`. An uppercase letter denotes the complement. A character that names no class
/// matches only itself.
fn is_in_named_class(byte: u8, letter: u8) -> bool {
    let is_member = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    is_member != letter.is_ascii_uppercase()
}

#[cfg(test)]
mod tests {
    use super::*;
    use mlua::{Function, LuaOptions, StdLib};
    use proptest::prelude::*;

    fn lua() -> Lua {
        Lua::new_with(StdLib::STRING | StdLib::TABLE, LuaOptions::new()).unwrap()
    }

    /// Calls every pattern function with the given arguments, and returns the results as text.
    const CALL_ALL: &str = r##"
        local subject, pattern, replacement, from = ...
        local function describe(ok, ...)
          if not ok then return "error" end
          local all = {}
          for index = 1, select("#", ...) do all[index] = tostring((select(index, ...))) end
          return table.concat(all, "|")
        end
        local function each()
          local all = {}
          for first, second in subject:gmatch(pattern) do all[#all + 1] = tostring(first) .. "," .. tostring(second) end
          return table.concat(all, ";")
        end
        return table.concat({
          describe(pcall(string.find, subject, pattern, from)), describe(pcall(string.find, subject, pattern, from, true)),
          describe(pcall(string.match, subject, pattern, from)), describe(pcall(each)),
          describe(pcall(string.gsub, subject, pattern, replacement)), describe(pcall(string.gsub, subject, pattern, replacement, 1)),
          describe(pcall(string.gsub, subject, pattern, { a = "x", ab = 1, b = false })),
          describe(pcall(string.gsub, subject, pattern, function(first, second) return second or first == "a" and "<>" end)),
        }, " / ")
    "##;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]
        #[test]
        fn pattern_functions_match_those_of_lua(
            subject in "[ab(){} ]{0,10}",
            pattern in r"([ab.{}\[\])^$*+?%-]|%[abdfs1()]|\[[ab%^-]{1,3}\]|\([ab.]{0,2}[*+?-]?\)|%f\[a\]){0,7}",
            replacement in "[x%012]{0,3}",
            from in -4_i64..12,
        ) {
            thread_local! {
                static INTERPRETERS: [(Lua, Function); 2] = [false, true].map(|is_replaced| {
                    let lua = lua();
                    if is_replaced {
                        install(&lua).unwrap();
                    }
                    let call_all = lua.load(CALL_ALL).into_function().unwrap();
                    (lua, call_all)
                });
            }
            let [builtin, ours] = INTERPRETERS.with(|interpreters| interpreters.each_ref().map(|(_, call_all)| {
                call_all.call::<String>((&subject[..], &pattern[..], &replacement[..], from)).unwrap()
            }));
            prop_assert_eq!(ours, builtin);
        }
    }
}
