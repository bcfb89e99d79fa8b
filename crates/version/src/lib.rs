//! The version and commit of the running binary.
//!
//! Each binary starts with `annulus_version::init(annulus_version::source_commit!())`, and the libraries read the commit at run
//! time. The commit is not compiled into any library, so the libraries need no rebuild after each commit.
#![forbid(unsafe_code)]

use std::sync::OnceLock;

pub use annulus_commit::source_commit;

/// The version of Annulus, such as `0.6.0`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&str> = OnceLock::new();
static VERSION_AND_COMMIT: OnceLock<String> = OnceLock::new();

/// Records the commit that the binary was built from, if it is known. Only the first call with a commit has an effect.
pub fn init(commit: Option<&'static str>) {
    if let Some(commit) = commit {
        COMMIT.get_or_init(|| commit);
    }
}

/// Returns the abbreviated Git commit ID. Returns `unknown` if the build could not determine the commit, or [`init`] was not called.
#[must_use]
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or("unknown")
}

/// Returns the version and commit as `--version` prints them. Call [`init`] first, because the result is cached.
#[must_use]
pub fn full() -> &'static str {
    VERSION_AND_COMMIT.get_or_init(|| describe(VERSION, commit()))
}

/// Formats a version and commit, as in `0.6.0 (0123456789ab)`. Nodes before 0.6.0 report an empty commit, which is omitted.
#[must_use]
pub fn describe(version: &str, commit: &str) -> String {
    if commit.is_empty() { version.to_owned() } else { format!("{version} ({commit})") }
}

/// The labels of a build-info metric.
pub type Labels = [(&'static str, &'static str); 2];

/// Returns the version and commit as the labels of a build-info metric.
#[must_use]
pub fn labels() -> Labels {
    [("version", VERSION), ("commit", commit())]
}
