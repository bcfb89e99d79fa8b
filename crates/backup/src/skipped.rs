//! The keys and function libraries that a restore or live migration *skips*, because the cluster cannot store them.

use crate::Error;
use annulus_redis::dataset::Key;
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;

/// Maximum number of skipped keys that are logged. Further keys are only counted.
pub const LOGGED_KEYS_MAX: u64 = 1000;
/// Maximum length of the list in a report. The operator shortens a whole message to 1000 characters.
const LIST_BYTES_MAX: usize = 600;
/// Maximum length of a key's name in a description, after escaping.
const NAME_BYTES_MAX: usize = 200;

/// The number of skipped keys and libraries, and the descriptions of the first ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Skipped {
    /// Number of skipped keys and libraries.
    pub count: u64,
    listed: Vec<String>,
}

impl Skipped {
    /// Lists as many of `descriptions` as fit into a report.
    pub fn new<'a>(count: u64, descriptions: impl Iterator<Item = &'a String>) -> Self {
        let mut skipped = Self { count, listed: Vec::new() };
        for description in descriptions {
            if !skipped.list(description) {
                break;
            }
        }
        skipped
    }

    /// Describes a skipped key, with the reason.
    #[must_use]
    pub fn describe(Key { database, name }: &Key, why: &str) -> String {
        let mut escaped = name.iter().flat_map(|byte| byte.escape_ascii()).map(char::from);
        let start: String = escaped.by_ref().take(NAME_BYTES_MAX).collect();
        let ellipsis = if escaped.next().is_some() { "..." } else { "" };
        format!("key \"{start}{ellipsis}\" in database {database}: {}", why.trim_start_matches("ERR "))
    }

    /// Records and logs a skipped key or library.
    pub fn add(&mut self, description: &str) {
        self.count += 1;
        self.list(description);
        if self.count <= LOGGED_KEYS_MAX {
            tracing::warn!("skipped {description}");
        }
    }

    /// Adds a description to the list, if it fits. The first one always does.
    fn list(&mut self, description: &str) -> bool {
        let description = &description[..description.floor_char_boundary(LIST_BYTES_MAX)];
        let bytes: usize = self.listed.iter().map(|listed| listed.len() + "; ".len()).sum();
        let fits = bytes + description.len() <= LIST_BYTES_MAX;
        self.listed.extend(fits.then(|| description.to_owned()));
        fits
    }

    /// Whether nothing was skipped.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Checks that nothing was skipped, unless that is allowed.
    ///
    /// # Errors
    /// Fails with [`Error::Skipped`].
    pub fn check(&self, is_allowed: bool) -> Result<(), Error> {
        if is_allowed || self.is_empty() { Ok(()) } else { Err(Error::Skipped) }
    }

    pub(crate) fn serialize_count<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(self.count)
    }
}

impl fmt::Display for Skipped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "skipped {}: {}", self.count, self.listed.join("; "))?;
        match self.count.saturating_sub(self.listed.len() as u64) {
            0 => Ok(()),
            more => write!(f, "; and {more} more (the log lists up to {LOGGED_KEYS_MAX})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_of_many_long_keys_fits_into_the_status() {
        let mut skipped = Skipped::default();
        for database in 0..5000 {
            skipped.add(&Skipped::describe(&Key { database, name: vec![0xff; 1000].into() }, "ERR too large"));
        }
        let text = format!("{}; {skipped}", Error::Skipped);
        assert!(text.len() < 1000 && text.contains("skipped 5000: key \"\\xff"), "{text}");
        assert!(text.contains("...\" in database 1: too large; and 4998 more"), "{text}");
    }
}
