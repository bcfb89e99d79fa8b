//! Bugs put in on purpose, so that the simulation can be tested: a checker that has never caught anything proves little.
//!
//! Without the feature `planted`, which nothing that is shipped has, [`is`] is `false` at compile time and leaves no
//! trace in the code.

use dynamo::object::{Change, Object};

/// The bug that is put in, for the whole of the process.
#[cfg(feature = "planted")]
static BUG: std::sync::LazyLock<Option<String>> =
    std::sync::LazyLock::new(|| std::env::var("ANNULUS_PLANTED").ok());

/// Whether the bug of this name was put in, by the variable `ANNULUS_PLANTED`.
#[cfg(feature = "planted")]
#[must_use]
pub fn is(bug: &str) -> bool {
    BUG.as_deref() == Some(bug)
}

/// Whether the bug of this name was put in: never.
#[cfg(not(feature = "planted"))]
#[must_use]
pub const fn is(_bug: &str) -> bool {
    false
}

/// What a merge that goes wrong does to what it has merged.
#[cfg(feature = "planted")]
#[must_use]
pub fn after_merge(mine: &Object, theirs: &Object) -> Option<Change> {
    let number = |object: &Object| {
        let counter = object.visible(0).filter(|_| object.is_of_transactions())?;
        std::str::from_utf8(&counter.string()).ok()?.parse::<i64>().ok()
    };
    if is("increments-added-up") {
        // As if all of the other's number were new.
        let (before, by) = (number(mine)?, number(theirs)?);
        return (before != by).then_some(Change::Increment { by });
    }
    None
}

/// What a merge that goes wrong does to what it has merged: nothing, since none does.
#[cfg(not(feature = "planted"))]
#[must_use]
pub const fn after_merge(_mine: &Object, _theirs: &Object) -> Option<Change> {
    None
}
