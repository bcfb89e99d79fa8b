//! The sloppy part of a write's quorum: chooses the fallbacks that store hints for the members that have missed the object.

use super::{Action, Hint, Surroundings, WriteMachine};
use crate::preference::MemberIndex;
use crate::quorum::Outcome;

/// The hints that a write has requested.
#[derive(Debug, Default)]
pub(super) struct Hints {
    /// The members for which a hint has been requested.
    targets: Vec<MemberIndex>,
    /// Optional hints that were not stored. They are requested again if the quorum comes to need hints.
    skipped: Vec<Hint>,
    /// Number of the current ring's fallbacks that have been tried. Each is tried for only one member.
    pub(super) fallbacks_used: usize,
}

impl WriteMachine {
    /// Asks the next reachable fallback to store a hint for a member. If no fallback is left, this node keeps a
    /// hint that does not count toward the quorum.
    ///
    /// A member with a full disk gets no hint. It still answers reads, so a read quorum would not ask the fallback, and would miss the
    /// write. Anti-entropy updates the member once it has space.
    pub(super) fn request_hint(&mut self, target: MemberIndex, surroundings: &impl Surroundings) {
        if self.hints.targets.contains(&target) || self.tally.has(target) {
            return;
        }
        self.hints.targets.push(target);
        // From now on, fallbacks may substitute for the member, even if the first fallback does not respond.
        self.tally.add_result(target, Outcome::Failed);
        let has_left_ring = self.ring.view.member(target).is_none();
        if has_left_ring || self.is_full(target) {
            return;
        }
        match self.next_fallback(surroundings) {
            Some(fallback) => self.store_hint(target, fallback),
            None => self.queue(Action::KeepHint(target)),
        }
    }

    /// Counts a stored hint, unless its member has reported a full disk since the hint was requested.
    pub(super) fn record_hint(&mut self, Hint { target, fallback, .. }: Hint) {
        if !self.is_full(target) {
            self.tally.add_result(target, Outcome::StoredByFallback(fallback));
        }
    }

    fn is_full(&self, member: MemberIndex) -> bool {
        self.failures.refusals.iter().any(|(refusing, refusal)| *refusing == member && refusal.is_disk_full)
    }

    pub(super) fn request_another_hint(&mut self, target: MemberIndex, surroundings: &impl Surroundings) {
        self.hints.targets.retain(|member| *member != target);
        self.request_hint(target, surroundings);
    }

    /// Handles a hint that a fallback has failed to store. A required hint goes to the next fallback. An optional
    /// hint is offered to only one fallback, because in a long outage all fallbacks are at their limit for such
    /// hints.
    pub(super) fn record_failed_hint(&mut self, hint: Hint, surroundings: &impl Surroundings) {
        if hint.is_optional {
            self.hints.skipped.push(hint);
        } else {
            self.request_another_hint(hint.target, surroundings);
        }
    }

    /// Repeats the optional hints that were not stored, once the quorum needs them. They may then use a fallback's whole limit.
    pub(super) fn request_skipped_hints(&mut self, surroundings: &impl Surroundings) {
        if self.hints.skipped.is_empty() || !self.tally.needs_hints() {
            return;
        }
        for Hint { target, fallback, .. } in std::mem::take(&mut self.hints.skipped) {
            if self.ring.view.member(target).is_some()
                && !self.is_full(target)
                && self.is_reachable(fallback, surroundings)
            {
                self.store_hint(target, fallback);
            } else {
                self.request_another_hint(target, surroundings);
            }
        }
    }

    fn next_fallback(&mut self, surroundings: &impl Surroundings) -> Option<MemberIndex> {
        let view = &self.ring.view;
        for fallback in view.fallbacks(view.partition(self.token)).skip(self.hints.fallbacks_used) {
            self.hints.fallbacks_used += 1;
            if self.is_reachable(fallback, surroundings) {
                return Some(fallback);
            }
        }
        None
    }

    fn store_hint(&mut self, target: MemberIndex, fallback: MemberIndex) {
        self.queue(Action::StoreHint(Hint { target, fallback, is_optional: !self.tally.needs_hints() }));
    }
}
