//! JSON values and paths, independent of commands and storage.
//!
//! `text` parses and formats a [`Json`] value. `path` parses a [`Path`], and `select` evaluates it. A short path can match the same
//! nodes many times, so every operation that is not linear in its input spends from a [`Budget`].

mod path;
mod precision;
mod select;
mod text;
mod value;

pub(crate) use path::Path;
pub(crate) use precision::Precision;
pub(crate) use text::{Layout, Writer};
pub(crate) use value::{Json, Number};

/// Maximum number of nested arrays and objects.
pub(crate) const LEVELS_MAX: usize = 128;
/// The steps in a new [`Budget`].
const STEPS_MAX: usize = 1 << 24;
/// Parsing, comparing or copying this many bytes counts as one step.
const STEP_BYTES: usize = 4;

/// An invalid value or path, or an exceeded limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum JsonError {
    #[error("{problem} at line {line} column {column}")]
    Syntax { problem: &'static str, line: usize, column: usize },
    #[error("invalid JSON path: {problem} at offset {offset}")]
    Path { problem: &'static str, offset: usize },
    #[error("functions, arithmetic and set operators are not supported in JSON paths")]
    UnsupportedPath,
    #[error("invalid regular expression in JSON path: {0}")]
    Pattern(String),
    #[error("value out of range for {0}")]
    OutOfRange(String),
    #[error("JSON document too deep (limit {LEVELS_MAX} levels)")]
    TooDeep,
    #[error(
        "JSON text too large (limit {bytes_max} bytes); nothing was written. Divide the document among several keys"
    )]
    TooLarge { bytes_max: usize },
    #[error(
        "the command visits too many JSON nodes; nothing was written. Use a more specific path, or fewer keys"
    )]
    TooManySteps,
}

/// Limits the time and memory of an operation. A *step* is the work of visiting one node.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    spent: usize,
}

impl Budget {
    /// Records work. Fails if the total exceeds the limit.
    pub(crate) fn spend(&mut self, steps: usize) -> Result<(), JsonError> {
        self.spent = self.spent.saturating_add(steps);
        if self.spent > STEPS_MAX { Err(JsonError::TooManySteps) } else { Ok(()) }
    }

    /// Records the work of parsing, comparing or copying bytes.
    pub(crate) fn spend_bytes(&mut self, bytes: usize) -> Result<(), JsonError> {
        self.spend(1 + bytes / STEP_BYTES)
    }

    /// Returns the steps that were executed.
    pub(crate) fn spent(&self) -> usize {
        self.spent.min(STEPS_MAX)
    }
}

#[cfg(test)]
mod tests;
