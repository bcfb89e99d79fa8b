//! Checks of invariants at run time. A failure is counted and logged, but never panics: all replicas receive the same input, so they
//! would all stop together. A panic elsewhere counts as a failure too.

use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The conditions that only a bug or corrupt data can violate. Their names are the values of a metric's label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// A write raises its actor's counter.
    WriteRaisesCounter,
    /// A stored write is later than the key's values and its database's flush time.
    WriteIsLatest,
    /// A write that is stored with a proposed timestamp has exactly that one.
    ProposedTimestampIsKept,
    /// A coordinated write is queued for a commit.
    WriteHasCommit,
    /// A slot's promised ballot never decreases.
    PromiseNeverDecreases,
    /// An intent's home is another slot.
    IntentHasOtherHome,
    /// A batch writes only to the slots that it has locked.
    WrittenSlotsAreLocked,
    /// A slot with an undecided batch has its flag set, so that reads wait.
    UndecidedSlotIsFlagged,
    /// A batch writes only the keys of its slot.
    AppliedKeyIsInSlot,
    /// The outcome of a two-phase commit never changes.
    OutcomeNeverChanges,
    /// A slot's number of objects is not negative.
    ItemCountIsNotNegative,
    /// The key log's durable position never decreases.
    KeyLogNeverGoesBack,
    /// Each series of births is higher than the previous one.
    BirthSeriesIncrease,
    /// No task or thread panics.
    NoPanic,
}

/// The error for a write that would violate an invariant. Nothing was written.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("refused because of an internal error: the invariant {0:?} has failed")]
pub struct Violation(Invariant);

static FAILURES: Mutex<BTreeMap<Invariant, u64>> = Mutex::new(BTreeMap::new());

impl Invariant {
    /// Records a failure unless the invariant holds.
    #[inline]
    pub(crate) fn check(self, holds: bool) {
        if !holds {
            self.fail();
        }
    }

    /// Like [`Self::check`], and also refuses the write. Call it before anything is staged, and never for a decided batch.
    #[inline]
    pub(crate) fn require(self, holds: bool) -> Result<(), Violation> {
        if holds { Ok(()) } else { Err(self.fail()) }
    }

    /// Records a failure. Only the first, second, fourth and so on are logged.
    #[cold]
    pub(crate) fn fail(self) -> Violation {
        let failures = *FAILURES.lock().entry(self).and_modify(|failures| *failures += 1).or_insert(1);
        if failures.is_power_of_two() {
            tracing::error!(invariant = ?self, failures, "an invariant has failed; please report this bug");
        }
        Violation(self)
    }
}

/// Counts each further panic in this process as a failure of [`Invariant::NoPanic`]. A panic ends only its own task, so it could go
/// unnoticed otherwise. Call this once.
pub fn count_panics() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        previous_hook(panic);
        Invariant::NoPanic.fail();
    }));
}

/// Returns the invariants that have failed in this process, and how often.
#[must_use]
pub fn failures() -> BTreeMap<Invariant, u64> {
    FAILURES.lock().clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn panic_of_a_task_is_counted() {
        count_panics();
        assert!(tokio::spawn(async { panic!("deliberately") }).await.is_err());
        assert!(failures().contains_key(&Invariant::NoPanic));
    }
}
