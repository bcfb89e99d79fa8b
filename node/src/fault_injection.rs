//! Deliberate bugs that test the simulation itself: a checker that has never found a bug proves little.
//!
//! Without the feature `planted`, which no shipped build enables, [`is_enabled`] is `false` at compile time and the bugs are
//! compiled out.

use dynamo::object::{Change, Object};

/// The bug that is enabled for the whole process.
#[cfg(feature = "planted")]
static BUG: std::sync::LazyLock<Option<String>> =
    std::sync::LazyLock::new(|| std::env::var("ANNULUS_PLANTED").ok());

/// Returns whether the environment variable `ANNULUS_PLANTED` enables the bug with this name.
#[cfg(feature = "planted")]
#[must_use]
pub fn is_enabled(bug: &str) -> bool {
    BUG.as_deref() == Some(bug)
}

/// Returns `false`: no bug can be enabled in this build.
#[cfg(not(feature = "planted"))]
#[must_use]
pub const fn is_enabled(_bug: &str) -> bool {
    false
}

/// Returns the incorrect change that an injected bug applies to the result of a merge, if there is one.
#[cfg(feature = "planted")]
#[must_use]
pub fn after_merge(local: &Object, remote: &Object) -> Option<Change> {
    let number = |object: &Object| {
        let counter = object.visible_ignoring_expiry().filter(|_| object.is_transactional())?;
        std::str::from_utf8(&counter.string()).ok()?.parse::<i64>().ok()
    };
    if is_enabled("merge-sums-counters") {
        // Treats the other replica's whole count as new increments.
        let (before, by) = (number(local)?, number(remote)?);
        return (before != by).then_some(Change::Increment { by });
    }
    None
}

/// Returns `None`: no bug can alter a merge in this build.
#[cfg(not(feature = "planted"))]
#[must_use]
pub const fn after_merge(_mine: &Object, _theirs: &Object) -> Option<Change> {
    None
}
