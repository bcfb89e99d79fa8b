//! Counts error replies by their first word, for `INFO errorstats`.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// Maximum number of distinct error prefixes. Errors start with one of a few words, so this limit is not reached in practice.
const KINDS_MAX: usize = 128;
/// A first word with more bytes than this counts as `ERR`, as in Redis. Errors from scripts can start with any word.
const KIND_BYTES_MAX: usize = 30;

/// The number of error replies with each prefix.
#[derive(Debug, Default)]
pub(crate) struct ErrorCounts(Mutex<BTreeMap<String, u64>>);

impl ErrorCounts {
    /// Counts an error by the first word of its text.
    pub(crate) fn record(&self, text: &str) {
        let kind = text.split_once(' ').map(|(kind, _)| kind);
        let kind = kind.filter(|kind| kind.len() <= KIND_BYTES_MAX).unwrap_or("ERR");
        let mut counts = self.0.lock();
        if let Some(count) = counts.get_mut(kind) {
            *count += 1;
        } else if counts.len() < KINDS_MAX {
            counts.insert(kind.to_owned(), 1);
        }
    }

    /// Returns the total number of errors.
    pub(crate) fn total(&self) -> u64 {
        self.0.lock().values().sum()
    }

    /// Resets the counts.
    pub(crate) fn reset(&self) {
        self.0.lock().clear();
    }

    /// Returns one `INFO` line for each prefix.
    pub(crate) fn info_lines(&self) -> String {
        let mut text = String::new();
        for (kind, count) in &*self.0.lock() {
            // Writing to a string cannot fail.
            let _ = write!(text, "errorstat_{kind}:count={count}\r\n");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_without_a_valid_prefix_counts_as_err() {
        let counts = ErrorCounts::default();
        let (longest, longer) = ("x".repeat(KIND_BYTES_MAX), "x".repeat(KIND_BYTES_MAX + 1));
        for text in ["NOAUTH a", "ERR a", "word", format!("{longest} a").as_str(), format!("{longer} a").as_str()]
        {
            counts.record(text);
        }
        let expected =
            format!("errorstat_ERR:count=3\r\nerrorstat_NOAUTH:count=1\r\nerrorstat_{longest}:count=1\r\n");
        assert_eq!(counts.info_lines(), expected);
    }
}
