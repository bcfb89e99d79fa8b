//! Garbage collection of dead objects (tombstones and expired values), without resurrecting the values that they replaced.
//!
//! A replica that has dropped a tombstone would accept an older value as new. A dead object may therefore be removed only when no
//! older value can still arrive: none is on a disk, in a hint, or in flight. Cassandra waits ten days (`gc_grace_seconds`) and
//! relies on a repair running in that time, and Riak waits three seconds. This protocol does not depend on time. In each *attempt*,
//! one member of the ring leads all members through the following stages. If a response is missing at any stage, the attempt ends
//! and nothing more is removed.
//!
//! 1. **Confirm.** Every replica of the key has durably stored exactly this object, and no other member has a copy of the key.
//!    From now on, a read of any replica returns the dead object or a newer one.
//! 2. **Settle.** An older value that was read or written earlier may still be in flight, as a write to a slow replica or a late
//!    read repair. Every member waits until all operations that were in progress when the request arrived have finished (a grace
//!    period, as in read-copy-update: McKenney and Slingwine, 1998). Each member then waits until its peers have started to
//!    process all requests that it sent them.
//! 3. **Settle again.** Repeats stage 2, to wait for the operations that those requests started on the peers.
//! 4. **Check.** Repeats stage 1, and also checks that no member may have a hint for the key. An in-flight write that could not be
//!    delivered has become a hint by now.
//! 5. **Remove.** Each replica removes the object if it is unchanged. A replica that misses this stage keeps the tombstone. That
//!    is harmless: anti-entropy copies it back to the other replicas, and a later attempt collects it.
//!
//! The same protocol prunes the [obsolete version vector entries](crate::object::Object::obsolete_entries) of live objects, even
//! while the objects change. An entry is obsolete when later writes have replaced all its values. Every replica confirms that its
//! copy has replaced those values, and the stages ensure that no older copy can still arrive.
//!
//! While any member is down, even one that is not a replica of the key, nothing is collected: that member may have a hint or an
//! old copy. Expired values are then [shrunk](crate::object::Object::shrunk) to tombstones instead, which needs no proof, because
//! the object keeps its dots. But a tombstone wins on every replica, so one wrong clock must not decide that a value has expired:
//! see [`majority_time_ms`].

use crate::preference::MemberIndex;
use std::collections::BTreeSet;

/// Returns the latest time that the wall clocks of a majority of a preference list have reached, or `None` if too few are known.
/// `clock_ms` returns a member's clock, in milliseconds since 1970.
#[must_use]
pub fn majority_time_ms(list: &[MemberIndex], clock_ms: impl Fn(MemberIndex) -> Option<u64>) -> Option<u64> {
    let mut clocks: Vec<u64> = list.iter().copied().filter_map(clock_ms).collect();
    clocks.sort_unstable();
    clocks.into_iter().nth_back(list.len() / 2)
}

/// A stage of the protocol, which all members execute before the next one starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Refuse an object if this member is a replica without exactly that object, or has a copy without being a replica.
    Confirm,
    /// Wait for all operations in flight.
    Settle,
    /// Wait again, for the operations that requests from other members started during `Settle`.
    SettleAgain,
    /// Like `Confirm`, and also refuse the objects for which there may be hints.
    Check,
    /// Remove the objects that are unchanged.
    Remove,
    /// The attempt has finished.
    Done,
}

/// One attempt to garbage-collect a batch of dead objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GcAttempt {
    members: BTreeSet<MemberIndex>,
    stage: Stage,
    /// Members that have not responded in this stage.
    pending: BTreeSet<MemberIndex>,
    /// Positions in the batch of the objects that no member has refused.
    remaining: BTreeSet<usize>,
}

impl GcAttempt {
    /// Starts an attempt to collect a batch of `object_count` objects. `members` must be all members of the ring, including
    /// the one that leads the attempt.
    #[must_use]
    pub fn new(members: impl IntoIterator<Item = MemberIndex>, object_count: usize) -> Self {
        let members: BTreeSet<MemberIndex> = members.into_iter().collect();
        let remaining: BTreeSet<usize> = (0..object_count).collect();
        let stage = if remaining.is_empty() || members.is_empty() { Stage::Done } else { Stage::Confirm };
        Self { pending: members.clone(), members, stage, remaining }
    }

    /// Returns the stage to request from the members that have not responded.
    #[must_use]
    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// Returns the members that have not responded in this stage.
    pub fn pending(&self) -> impl Iterator<Item = MemberIndex> {
        self.pending.iter().copied()
    }

    /// Returns the positions of the objects that may still be collected, in ascending order. After the last stage, these are the
    /// objects that were collected.
    pub fn remaining(&self) -> impl Iterator<Item = usize> {
        self.remaining.iter().copied()
    }

    /// Records that a member has completed the current stage, except for the objects at the positions in `refused`. When all
    /// members have responded, the next stage starts with the remaining objects.
    ///
    /// The caller must pass only responses to the current stage, and only one from each member.
    pub fn record_response(&mut self, member: MemberIndex, refused: impl IntoIterator<Item = usize>) {
        if !self.pending.remove(&member) {
            return;
        }
        for position in refused {
            self.remaining.remove(&position);
        }
        if self.pending.is_empty() {
            self.stage = self.next_stage();
            if self.stage != Stage::Done {
                self.pending.clone_from(&self.members);
            }
        }
    }

    fn next_stage(&self) -> Stage {
        match self.stage {
            _ if self.remaining.is_empty() => Stage::Done,
            Stage::Confirm => Stage::Settle,
            Stage::Settle => Stage::SettleAgain,
            Stage::SettleAgain => Stage::Check,
            Stage::Check => Stage::Remove,
            Stage::Remove | Stage::Done => Stage::Done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minority_of_clocks_cannot_advance_the_time() {
        let time = |clocks: &[Option<u64>]| {
            let list: Vec<MemberIndex> = (0..).take(clocks.len()).map(MemberIndex).collect();
            majority_time_ms(&list, |member| clocks[usize::from(member.0)])
        };
        assert_eq!(time(&[Some(900), Some(10), Some(11)]), Some(11));
        assert_eq!(time(&[Some(900), None, Some(11)]), Some(11));
        assert_eq!(time(&[Some(900), None, None]), None);
        assert_eq!(time(&[Some(900), Some(900), Some(11), None]), Some(11));
        assert_eq!(time(&[Some(7)]), Some(7));
    }

    #[test]
    fn object_is_not_removed_if_any_member_refuses() {
        let members = [1, 2, 3].map(MemberIndex);
        // Try all combinations of refusals. The mask has 12 bits: 2 stages (0 is `Confirm`, 1 is `Check`) × 3 members × 2 objects.
        for refusal_mask in 0..1u32 << 12 {
            let refuses = |stage: usize, member: usize, object: usize| {
                refusal_mask >> (stage * 6 + member * 2 + object) & 1 == 1
            };
            let mut attempt = GcAttempt::new(members, 2);
            let mut stages_seen = Vec::new();
            while attempt.stage() != Stage::Done {
                let stage = attempt.stage();
                stages_seen.push(stage);
                if stage == Stage::Remove {
                    for object in attempt.remaining() {
                        for (stage, member) in [(0, 0), (0, 1), (0, 2), (1, 0), (1, 1), (1, 2)] {
                            assert!(!refuses(stage, member, object));
                        }
                    }
                }
                for (member_number, member) in members.into_iter().enumerate() {
                    assert!(attempt.pending().any(|pending| pending == member));
                    assert_eq!(attempt.stage(), stage, "the stage must not advance before all members respond");
                    let stage_number = match stage {
                        Stage::Confirm => Some(0),
                        Stage::Check => Some(1),
                        _ => None,
                    };
                    let refused = (0..2)
                        .filter(|&object| stage_number.is_some_and(|stage| refuses(stage, member_number, object)));
                    attempt.record_response(member, refused.collect::<Vec<_>>());
                }
            }
            let are_all_refused =
                (0..2).all(|object| (0..2).any(|stage| (0..3).any(|member| refuses(stage, member, object))));
            assert_eq!(stages_seen.contains(&Stage::Remove), !are_all_refused);
            assert!(stages_seen.windows(2).all(|pair| pair[0] < pair[1]));
        }
        assert_eq!(GcAttempt::new(members, 0).stage(), Stage::Done);
    }
}
