//! Deliberate bugs for testing the deterministic simulation in `tests/sim`, whose checkers must detect each of them.
//!
//! Without the feature `planted`, which no shipped build enables, [`is_enabled`] is `false` at compile time and the bugs are
//! compiled out.

use dynamo::object::{Change, Object};

/// The name of the bug that is enabled for the whole process.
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

/// Called after this replica has merged another replica's copy of a key (`remote`) with its own (`local`). If the enabled bug
/// corrupts this merge, returns the operation, such as an increment, that the caller must apply to the merged object.
#[cfg(feature = "planted")]
#[must_use]
pub(crate) fn after_merge(local: &Object, remote: &Object) -> Option<Change> {
    // The integer value of a key that a transaction, such as `INCR`, has written.
    let counter_value = |object: &Object| {
        let counter = object.visible_ignoring_expiry().filter(|_| object.is_transactional())?;
        std::str::from_utf8(&counter.string()).ok()?.parse::<i64>().ok()
    };
    if is_enabled("merge-sums-counters") {
        // Treats the other replica's whole count as new increments.
        let (local_count, remote_count) = (counter_value(local)?, counter_value(remote)?);
        return (local_count != remote_count).then_some(Change::Increment { by: remote_count });
    }
    None
}

/// Returns `None`: no bug can alter a merge in this build.
#[cfg(not(feature = "planted"))]
#[must_use]
pub(crate) const fn after_merge(_local: &Object, _remote: &Object) -> Option<Change> {
    None
}
