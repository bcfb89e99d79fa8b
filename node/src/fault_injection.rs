//! Deliberate bugs that test the simulation itself: a checker that has never found a bug proves little.
//!
//! Without the feature `planted`, which no shipped build enables, [`is`] is `false` at compile time and the bugs are compiled
//! out.

use dynamo::object::{Change, Object};

/// The bug that is enabled for the whole process.
#[cfg(feature = "planted")]
static BUG: std::sync::LazyLock<Option<String>> =
    std::sync::LazyLock::new(|| std::env::var("ANNULUS_PLANTED").ok());

/// Returns whether the environment variable `ANNULUS_PLANTED` enables the bug with this name.
#[cfg(feature = "planted")]
#[must_use]
pub fn is(bug: &str) -> bool {
    BUG.as_deref() == Some(bug)
}

/// Returns `false`: no bug can be enabled in this build.
#[cfg(not(feature = "planted"))]
#[must_use]
pub const fn is(_bug: &str) -> bool {
    false
}

/// Returns the incorrect change that an injected bug applies to the result of a merge, if there is one.
#[cfg(feature = "planted")]
#[must_use]
pub fn after_merge(mine: &Object, theirs: &Object) -> Option<Change> {
    let number = |object: &Object| {
        let counter = object.visible(0).filter(|_| object.is_of_transactions())?;
        std::str::from_utf8(&counter.string()).ok()?.parse::<i64>().ok()
    };
    if is("increments-added-up") {
        // Treats the other replica's whole count as new increments.
        let (before, by) = (number(mine)?, number(theirs)?);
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
