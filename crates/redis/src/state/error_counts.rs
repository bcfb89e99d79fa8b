//! Counts error replies by their prefix (the first word, such as `ERR` or `NOAUTH`), for `INFO errorstats`.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// Maximum number of distinct prefixes. Errors with further prefixes are not counted. The server itself uses only a few prefixes,
/// but scripts can raise errors that start with any word.
const PREFIXES_MAX: usize = 128;
/// A prefix with more bytes than this counts as `ERR`, as in Redis.
const PREFIX_BYTES_MAX: usize = 30;

/// The number of error replies with each prefix.
#[derive(Debug, Default)]
pub(crate) struct ErrorCounts(Mutex<BTreeMap<String, u64>>);

impl ErrorCounts {
    /// Counts an error by its prefix. An error that is a single word counts as `ERR`.
    pub(crate) fn record(&self, text: &str) {
        let prefix = text.split_once(' ').map(|(prefix, _)| prefix);
        let prefix = prefix.filter(|prefix| prefix.len() <= PREFIX_BYTES_MAX).unwrap_or("ERR");
        let mut counts = self.0.lock();
        if let Some(count) = counts.get_mut(prefix) {
            *count += 1;
        } else if counts.len() < PREFIXES_MAX {
            counts.insert(prefix.to_owned(), 1);
        }
    }

    /// Returns the total number of errors.
    pub(crate) fn total(&self) -> u64 {
        self.0.lock().values().sum()
    }

    pub(crate) fn reset(&self) {
        self.0.lock().clear();
    }

    /// Returns one `INFO` line for each prefix.
    pub(crate) fn info_lines(&self) -> String {
        let mut text = String::new();
        for (prefix, count) in &*self.0.lock() {
            // Writing to a string cannot fail.
            let _ = write!(text, "errorstat_{prefix}:count={count}\r\n");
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
        let (longest, too_long) = ("x".repeat(PREFIX_BYTES_MAX), "x".repeat(PREFIX_BYTES_MAX + 1));
        for text in
            ["NOAUTH a", "ERR a", "word", format!("{longest} a").as_str(), format!("{too_long} a").as_str()]
        {
            counts.record(text);
        }
        let expected =
            format!("errorstat_ERR:count=3\r\nerrorstat_NOAUTH:count=1\r\nerrorstat_{longest}:count=1\r\n");
        assert_eq!(counts.info_lines(), expected);
    }
}
