//! The steps of a plain write. A [`Route`] chooses each [`Step`], and the caller performs it and reports its [`StepResult`].
//!
//! Most writes take one step: `Store` on a replica of the key, and `Forward` on any other node.

use crate::hlc::Hlc;
use crate::object::{Context, Payload};
use crate::preference::MemberIndex;
use crate::ring::Placement;
use crate::timestamping::TimestampMode;

/// One write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// A value or a tombstone.
    pub payload: Payload,
    /// When the value expires, in milliseconds since 1970, or `None` for never.
    pub expires_at_ms: Option<u64>,
    /// Which existing values it replaces.
    pub causality: Causality,
}

/// Which existing values a write replaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Causality {
    /// All values that the coordinating replica knows of: the last write wins.
    Overwrite,
    /// The values that this causal context covers. An empty context replaces nothing.
    Context(Context),
}

/// A write that is durable on w replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// Timestamp the write was given.
    pub timestamp: Hlc,
    /// Covers the written value and the context of the request, and no other live value. It is empty if the write ran as a
    /// transaction or was superseded, and the timestamp may then be zero. The caller has to read the object to get both.
    pub context: Context,
    /// Whether the coordinating replica had a live value before the write.
    pub existed: bool,
}

/// What an overwrite does if its key is *claimed*: a transaction has written it, or a client has watched it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnClaim {
    /// Nothing is written.
    Reject,
    /// The write bypasses the slot's leader.
    Bypass,
}

/// The next action of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Have one of the replicas coordinate the write. Declined if none responds.
    Forward,
    /// Have the first reachable replica coordinate a deletion. Declined if it fails.
    ForwardDeletion(MemberIndex),
    /// Store the write as hints on fallbacks.
    StoreOnFallbacks,
    /// Delete the key under its slot's lock, to find out exactly whether it existed. Declined if that is not possible.
    Delete,
    /// Store the write locally, and replicate it. Declined if a claim rejects it.
    Store(OnClaim),
    /// Repeat an outdated `Store`, which has found whether the key existed.
    StoreAgain(OnClaim, bool),
    /// Run the write as a transaction. Declined if too few replicas are up, and the quorum may be sloppy.
    Transact,
    /// Acknowledge the write.
    Done(Written),
    /// Start a new attempt, with a later timestamp than this one if it is set.
    Restart(Option<Hlc>),
    /// Fail, because no replica has responded.
    Unreachable,
}

/// The result of a step that has not failed.
#[derive(Clone, Debug)]
pub enum StepResult {
    /// A quorum has stored the write.
    Written(Written),
    /// A quorum has stored the write in this mode, but a replica has a value with this later timestamp, from a clock that is ahead.
    /// That value may have been acknowledged before the write started.
    Outdated(Written, TimestampMode, Hlc),
    /// A long transaction holds the slot's lock.
    Locked,
    /// The step cannot complete the write. Each step says when.
    Declined,
}

/// Chooses the steps of one attempt of a write, on one node and with one ring.
#[derive(Clone, Copy, Debug)]
pub struct Route<'a> {
    /// The write.
    pub write: &'a Write,
    /// The replicas of its key.
    pub placement: &'a Placement,
    /// This node, unless it is a guest.
    pub me: Option<MemberIndex>,
}

impl Route<'_> {
    /// Returns the first step of a client's write. Even a replica forwards the write if its disk is full, if it is sick, or if it is
    /// still copying the partition and does not have the values to replace.
    pub fn start(
        &self,
        may_coordinate: impl FnOnce() -> bool,
        first_replica_up: impl FnOnce() -> Option<MemberIndex>,
    ) -> Step {
        if !self.me.is_some_and(|me| self.placement.serves(me)) || !may_coordinate() {
            return Step::Forward;
        }
        match self.coordinate() {
            Step::Delete => first_replica_up()
                .filter(|&first| self.me != Some(first))
                .map_or(Step::Delete, Step::ForwardDeletion),
            step => step,
        }
    }

    /// Returns the first step on the replica that coordinates the write.
    #[must_use]
    pub fn coordinate(&self) -> Step {
        let is_deletion = self.write.payload == Payload::Tombstone && self.write.causality == Causality::Overwrite;
        if is_deletion { Step::Delete } else { Step::Store(OnClaim::Reject) }
    }

    /// Returns the step that follows `step`.
    #[must_use]
    pub fn next(&self, step: &Step, result: StepResult) -> Step {
        use StepResult::{Declined, Locked, Outdated};
        match (step, result) {
            // One repetition is enough: the local clock has passed every write that was acknowledged before this one started.
            (&Step::StoreAgain(_, existed), StepResult::Written(written) | Outdated(written, ..)) => {
                Step::Done(Written { existed, ..written })
            }
            (_, StepResult::Written(written)) => Step::Done(written),
            // The node that has chosen the timestamp repeats an outdated write. With `Local`, that is this replica.
            (&Step::Store(on_claim), Outdated(written, TimestampMode::Local, _)) => {
                Step::StoreAgain(on_claim, written.existed)
            }
            (_, Outdated(_, _, later)) => Step::Restart(Some(later)),
            (Step::Forward, Declined) => match self.me {
                Some(me) if self.placement.contains(me) => self.coordinate(),
                Some(_) => Step::StoreOnFallbacks,
                // Tombstone collection waits only for members, so the hints of a guest could resurrect deleted keys.
                None => Step::Unreachable,
            },
            (Step::ForwardDeletion(_), Declined) => Step::Delete,
            (Step::Delete, Declined) => Step::Store(OnClaim::Reject),
            (Step::Store(OnClaim::Reject) | Step::StoreAgain(OnClaim::Reject, _), Declined) | (_, Locked) => {
                Step::Transact
            }
            (Step::Transact, Declined) => Step::Store(OnClaim::Bypass),
            (_, Declined) => Step::Restart(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{OnClaim::*, Step::*, *};

    #[test]
    fn steps_depend_on_the_node_and_on_earlier_results() {
        let write = &Write { payload: Payload::Tombstone, expires_at_ms: None, causality: Causality::Overwrite };
        let placement = &Placement { preference: vec![MemberIndex(0), MemberIndex(1)], pending: None, epoch: 1 };
        let route = |me: Option<u16>| Route { write, placement, me: me.map(MemberIndex) };
        for (me, has_space, steps) in [
            (Some(0), true, &[Delete, Store(Reject), Transact, Store(Bypass)][..]),
            (Some(0), false, &[Forward, Delete]),
            (Some(1), true, &[ForwardDeletion(MemberIndex(0)), Delete]),
            (Some(2), true, &[Forward, StoreOnFallbacks]),
            (None, true, &[Forward, Unreachable]),
        ] {
            assert_eq!(route(me).start(|| has_space, || Some(MemberIndex(0))), steps[0]);
            steps.windows(2).for_each(|pair| assert_eq!(route(me).next(&pair[0], StepResult::Declined), pair[1]));
        }
        let written = |existed| Written { timestamp: Hlc(1), context: Context::default(), existed };
        let outdated = |step, mode| route(Some(0)).next(&step, StepResult::Outdated(written(true), mode, Hlc(2)));
        assert_eq!(outdated(Store(Reject), TimestampMode::Final(Hlc(1))), Restart(Some(Hlc(2))));
        assert_eq!(outdated(Store(Reject), TimestampMode::default()), StoreAgain(Reject, true));
        assert_eq!(outdated(StoreAgain(Reject, false), TimestampMode::default()), Done(written(false)));
    }
}
