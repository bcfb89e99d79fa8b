//! Evaluates a path, depth first. The matches are in the order of RFC 9535, and may repeat.

use super::path::{Comparison, Condition, Operand, Path, Segment, Selector};
use super::value::{Json, Location};
use super::{Budget, JsonError};
use regex_lite::{Regex, RegexBuilder};

/// The steps that a match costs, for the memory and the reply that it needs.
const MATCH_STEPS: usize = 16;
/// Maximum size of a compiled regular expression.
const PATTERN_BYTES_MAX: usize = 64 << 10;
/// Searching one byte of text costs one step for this many bytes of a compiled regular expression.
const PATTERN_STEP_BYTES: usize = 256;
/// Maximum number of compiled regular expressions that an evaluation caches.
const PATTERNS_MAX: usize = 16;

impl Path<'_> {
    /// Returns the matching nodes.
    pub(crate) fn select<'v>(
        &'v self,
        root: &'v Json<'v>,
        budget: &mut Budget,
    ) -> Result<Vec<&'v Json<'v>>, JsonError> {
        let mut nodes = Vec::new();
        Evaluation::new(root, budget).walk(&self.segments, root, &mut |node, _| {
            nodes.push(node);
            MATCH_STEPS
        })?;
        Ok(nodes)
    }

    /// Returns the locations of the matching nodes.
    pub(crate) fn locate(&self, root: &Json<'_>, budget: &mut Budget) -> Result<Vec<Location>, JsonError> {
        let mut locations = Vec::new();
        Evaluation::new(root, budget).walk(&self.segments, root, &mut |_, location| {
            locations.push(location.to_vec());
            MATCH_STEPS + 2 * location.len()
        })?;
        Ok(locations)
    }
}

/// Receives a match and its location, and returns the steps that it costs.
type OnMatch<'f, 'v> = dyn FnMut(&'v Json<'v>, &[usize]) -> usize + 'f;

struct Evaluation<'b, 'v> {
    root: &'v Json<'v>,
    budget: &'b mut Budget,
    /// The location of the current node.
    location: Location,
    /// Compiled regular expressions, each with an upper bound on its size.
    patterns: Vec<(Regex, usize)>,
}

impl<'b, 'v> Evaluation<'b, 'v> {
    fn new(root: &'v Json<'v>, budget: &'b mut Budget) -> Self {
        Self { root, budget, location: Vec::new(), patterns: Vec::new() }
    }

    fn walk(
        &mut self,
        segments: &'v [Segment<'v>],
        node: &'v Json<'v>,
        on_match: &mut OnMatch<'_, 'v>,
    ) -> Result<(), JsonError> {
        let Some((segment, rest)) = segments.split_first() else {
            return self.budget.spend(on_match(node, &self.location));
        };
        self.budget.spend(segment.selectors.len())?;
        for selector in &segment.selectors {
            for position in candidates(selector, node, self.budget)? {
                let Some(child) = node.child(position) else { break };
                if let Selector::Filter(condition) = selector
                    && !self.holds(condition, child)?
                {
                    continue;
                }
                self.location.push(position);
                self.walk(rest, child, on_match)?;
                self.location.pop();
            }
        }
        if segment.is_recursive {
            for (position, child) in (0..).map_while(|position| node.child(position)).enumerate() {
                self.location.push(position);
                self.walk(segments, child, on_match)?;
                self.location.pop();
            }
        }
        Ok(())
    }

    fn holds(&mut self, condition: &'v Condition<'v>, node: &'v Json<'v>) -> Result<bool, JsonError> {
        self.budget.spend(1)?;
        match condition {
            Condition::Any(terms) => any(terms, |term| self.holds(term, node)),
            Condition::All(terms) => Ok(!any(terms, |term| Ok(!self.holds(term, node)?))?),
            Condition::Not(inner) => Ok(!self.holds(inner, node)?),
            Condition::Exists(operand) => Ok(!self.values(operand, node)?.is_empty()),
            Condition::Compare(left, comparison, right) => {
                let (left, right) = (self.values(left, node)?, self.values(right, node)?);
                if left.is_empty() && right.is_empty() {
                    return Ok(matches!(comparison, Comparison::Equal | Comparison::LessOrEqual));
                }
                any(&left, |left| any(&right, |right| self.compare(left, *comparison, right)))
            }
        }
    }

    fn values(&mut self, operand: &'v Operand<'v>, node: &'v Json<'v>) -> Result<Vec<&'v Json<'v>>, JsonError> {
        let (segments, start) = match operand {
            Operand::Literal(value) => return Ok(vec![value]),
            Operand::Relative(segments) => (segments, node),
            Operand::Absolute(segments) => (segments, self.root),
        };
        let mut values = Vec::new();
        self.walk(segments, start, &mut |value, _| {
            values.push(value);
            MATCH_STEPS / 4
        })?;
        Ok(values)
    }

    fn compare(&mut self, left: &Json<'v>, comparison: Comparison, right: &Json<'v>) -> Result<bool, JsonError> {
        self.budget.spend(1)?;
        match (comparison, left, right) {
            (Comparison::Equal, ..) => left.equals(right, |left, right| left.compare(right).is_eq(), self.budget),
            (Comparison::LessOrEqual, ..) => {
                any(&[Comparison::Less, Comparison::Equal], |&comparison| self.compare(left, comparison, right))
            }
            (Comparison::Less, Json::Number(left), Json::Number(right)) => Ok(left.compare(*right).is_lt()),
            (Comparison::Less, Json::String(left), Json::String(right)) => {
                self.budget.spend_bytes(left.len().min(right.len())).map(|()| left < right)
            }
            (Comparison::Matches, Json::String(text), Json::String(pattern)) => self.search(text, pattern),
            _ => Ok(false),
        }
    }

    fn search(&mut self, text: &str, pattern: &str) -> Result<bool, JsonError> {
        self.budget.spend_bytes(pattern.len())?;
        let cached = self.patterns.iter().position(|(regex, _)| regex.as_str() == pattern);
        if cached.is_none() {
            self.patterns.truncate(PATTERNS_MAX - 1);
            self.patterns.push(compile(pattern, self.budget)?);
        }
        let (regex, bytes) = &self.patterns[cached.unwrap_or(self.patterns.len() - 1)];
        self.budget.spend((text.len() + 1) * (bytes / PATTERN_STEP_BYTES))?;
        Ok(regex.is_match(text))
    }
}

/// Compiles a regular expression, and returns an upper bound on its size. The library does not report the size, so this function
/// raises the size limit until it suffices.
fn compile(pattern: &str, budget: &mut Budget) -> Result<(Regex, usize), JsonError> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(JsonError::Pattern(String::from("it is too long")));
    }
    let mut bytes = 2 * PATTERN_STEP_BYTES;
    loop {
        budget.spend_bytes(bytes + 16 * pattern.len())?;
        match RegexBuilder::new(pattern).size_limit(bytes).build() {
            Ok(regex) => return Ok((regex, bytes)),
            Err(error) if bytes >= PATTERN_BYTES_MAX => return Err(JsonError::Pattern(error.to_string())),
            Err(_) => bytes *= 2,
        }
    }
}

/// Returns the positions of the children that a selector selects or, if it is a filter, tests. They may lie beyond the last child.
fn candidates(
    selector: &Selector<'_>,
    node: &Json<'_>,
    budget: &mut Budget,
) -> Result<impl Iterator<Item = usize> + use<>, JsonError> {
    let count = node.child_count();
    let resolve = |index: i64| usize::try_from(if index < 0 { index + count as i64 } else { index }).ok();
    let only = |position: Option<usize>| position.map_or(0..0, |position| position..position + 1).step_by(1);
    Ok(match (selector, node) {
        (Selector::Wildcard | Selector::Filter(_), _) => (0..count).step_by(1),
        (Selector::Name(name), _) => only(node.position_of(name, budget)?),
        (&Selector::Index(index), Json::Array(_)) => only(resolve(index)),
        (&Selector::Slice { start, end, step }, Json::Array(_)) => {
            (resolve(start).unwrap_or(0)..resolve(end).unwrap_or(0)).step_by(step)
        }
        _ => only(None),
    })
}

/// Like [`Iterator::any`], for a test that can fail.
fn any<'i, T>(items: &'i [T], test: impl FnMut(&'i T) -> Result<bool, JsonError>) -> Result<bool, JsonError> {
    items.iter().map(test).find(|result| !matches!(result, Ok(false))).unwrap_or(Ok(false))
}
