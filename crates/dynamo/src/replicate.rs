//! The decisions of a quorum write: which members get the object, which fallbacks get hints, and when the write has its quorum.
//!
//! The caller passes each [`Event`] to the [`WriteMachine`], and then performs the [`Action`]s that it has queued. Each action ends in
//! exactly one event. A write continues after its quorum, until all its actions have ended.
//!
//! While a partition moves, it has a current and a *pending* preference list, and a write needs a quorum in both.

mod events;
mod hints;

pub use events::{Action, Event, Hint, Refusal, StoreReply};

use crate::detector::RESENDS_MAX;
use crate::hlc::Hlc;
use crate::preference::{MemberIndex, Members};
use crate::quorum::{self, Progress, WriteQuorum};
use crate::ring::{Placement, RingView};
use crate::token::Token;
use hints::Hints;
use smallvec::SmallVec;
use std::sync::Arc;

/// A ring, and this node's place in it.
#[derive(Clone, Debug)]
pub struct LocalRing {
    /// The ring.
    pub view: Arc<RingView>,
    /// `None` if this node is not a member.
    pub me: Option<MemberIndex>,
}

/// What a client requires of a write.
#[derive(Clone, Copy, Debug, Default)]
pub struct Requirements {
    /// Replaces the ring's w.
    pub copies: Option<u8>,
    /// Whether hints do not count, even if the ring allows that.
    pub is_strict: bool,
}

/// Whether the caller has submitted a local copy before the write starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalCopy {
    /// It has. The caller reports the outcome as if it had performed [`Action::Store`] for this node.
    Submitted,
    /// It has not. If this node is a replica, it gets an action like any other.
    Absent,
}

/// What a write needs to know about its surroundings. It asks only when a decision depends on the answer.
pub trait Surroundings {
    /// Whether a member other than this node appears to be up.
    fn is_up(&self, member: MemberIndex) -> bool;
    /// Whether the write has exceeded its timeout.
    fn has_timed_out(&self) -> bool;
}

/// How far a write has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It has no quorum yet, and some action has not ended.
    Waiting,
    /// It has its quorum.
    Complete,
    /// Its quorum includes hints. It is complete once [`WriteMachine::on_outages_checked`] says so.
    NeedsConfirmedOutage,
    /// All actions have ended without a quorum: see [`WriteMachine::failure`].
    Failed,
}

/// Why a write has no quorum.
#[derive(Debug, PartialEq, Eq)]
pub enum Failure<'a> {
    /// Disks are full, and nothing was stored. Has the error of one member.
    DiskFull(&'a str),
    /// The write may have been stored, and may still take effect.
    Unavailable {
        /// The number of copies and hints in the list that is furthest from its quorum.
        got: usize,
        /// The quorum of that list.
        need: usize,
        /// The members without a copy or a hint, each with its error if it has one.
        missing: Vec<(MemberIndex, Option<&'a str>)>,
    },
}

/// What makes a write wait for the holders of the read leases that one member has granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseDelay {
    /// Nothing: the holders have the object.
    Over,
    /// A holder lacks the object, but the write also waits for another replica.
    Harmless,
    /// A revocation of the leases would help the write.
    Blocking,
}

/// The members that have not stored the object.
#[derive(Debug, Default)]
struct Failures {
    /// One entry for each failed request, with its reason.
    reasons: Vec<(MemberIndex, String)>,
    /// The members whose storage has refused the object, in order.
    refusals: Vec<(MemberIndex, Refusal)>,
}

/// The state of one write.
#[derive(Debug)]
pub struct WriteMachine {
    ring: LocalRing,
    /// Unlike the key's partition number, its token does not change when the partition count grows.
    token: Token,
    copies: Option<u8>,
    tally: WriteQuorum,
    /// The members that have been sent the object.
    sent: Members,
    hints: Hints,
    failures: Failures,
    /// Whether any node may have stored the object, or a hint with it.
    may_be_stored: bool,
    /// The ID of this node, if it has the object before any other. Its own read leases then cannot hide the write.
    exempt_holder: Option<u64>,
    future_timestamp: Hlc,
    is_claimed: bool,
    /// The actions that the caller has yet to start, the oldest first.
    actions: SmallVec<Action, 5>,
    /// Number of actions that have not ended, including those in `actions`.
    unfinished_actions: usize,
}

impl WriteMachine {
    /// Prepares the write of the key with this token.
    #[must_use]
    pub fn new(ring: LocalRing, token: Token, requirements: Requirements, local_copy: LocalCopy) -> Self {
        let is_sloppy = ring.view.ring().quorums.sloppy && !requirements.is_strict;
        let tally = WriteQuorum::new(&lists(&ring.view, token, requirements.copies), is_sloppy);
        let has_copy = ring.me.filter(|_| local_copy == LocalCopy::Submitted);
        Self {
            exempt_holder: has_copy.and_then(|me| ring.view.member(me)).map(|member| member.node_id()),
            ring,
            token,
            copies: requirements.copies,
            tally,
            sent: has_copy.into_iter().collect(),
            hints: Hints::default(),
            failures: Failures::default(),
            may_be_stored: false,
            future_timestamp: Hlc::default(),
            is_claimed: false,
            actions: SmallVec::new(),
            unfinished_actions: usize::from(has_copy.is_some()),
        }
    }

    /// Sends the object to the members of both lists that have not been sent it.
    pub fn start(&mut self, surroundings: &impl Surroundings) {
        let placement = placement(&self.ring.view, self.token);
        let pending = placement.pending.iter().flat_map(|pending| &pending.list);
        for member in Members::from_iter(placement.preference.iter().chain(pending).copied()) {
            if !self.sent.contains(&member) {
                self.sent.push(member);
                self.send(member, surroundings);
            }
        }
    }

    /// Returns the next action that the caller must start.
    pub fn next_action(&mut self) -> Option<Action> {
        (!self.actions.is_empty()).then(|| self.actions.remove(0))
    }

    /// Processes the end of an action.
    pub fn handle(&mut self, event: Event, surroundings: &impl Surroundings) {
        self.unfinished_actions -= 1;
        self.may_be_stored |= event.may_have_stored();
        match event {
            Event::Stored { member, reply } => self.record_copy(member, &reply),
            Event::NotSent { member, reason } | Event::Failed { member, reason } => {
                self.record_failure(member, reason, surroundings);
            }
            Event::Refused { member, refusal } => {
                if refusal.is_disk_full {
                    self.tally.discard_hints(member);
                }
                let reason = refusal.reason.clone();
                self.failures.refusals.push((member, refusal));
                self.record_failure(member, reason, surroundings);
            }
            Event::StreamClosed { member, reason } => {
                let earlier = self.failures.reasons.iter().filter(|(failed, _)| *failed == member).count();
                self.record_failure(member, reason, surroundings);
                // Storing an object is idempotent, so resending is safe.
                if earlier == 0 || (earlier < RESENDS_MAX && !surroundings.has_timed_out()) {
                    self.send(member, surroundings);
                }
            }
            // After the timeout, do not retry with a newer ring, because garbage collection waits for this write
            // to end.
            Event::RingChanged { member, .. } if surroundings.has_timed_out() => {
                self.record_failure(member, String::from("it has a newer ring"), surroundings);
            }
            Event::RingChanged { member, epoch } => {
                self.sent.retain(|sent| *sent != member);
                self.queue(Action::WaitForRing(epoch));
            }
            Event::RingInstalled(ring) => self.follow_ring(ring, surroundings),
            Event::HintStored(hint) => self.record_hint(hint),
            Event::HintRefused(hint) | Event::HintUnanswered(hint) => self.record_failed_hint(hint, surroundings),
            Event::HintNotSent(hint) => self.request_another_hint(hint.target, surroundings),
            Event::LeasesRevoked(member) => self.tally.ignore_lease_holders(member),
            Event::HintKept | Event::HintNotKept | Event::LeasesKept => {}
        }
        self.request_skipped_hints(surroundings);
    }

    /// Requests hints for the members that have not responded within the replica timeout.
    pub fn on_replica_timeout(&mut self, surroundings: &impl Surroundings) {
        for member in self.tally.members_without_copy_or_hint() {
            self.request_hint(member, surroundings);
        }
        self.request_skipped_hints(surroundings);
    }

    /// Returns the members whose outage the caller must check after [`Outcome::NeedsConfirmedOutage`].
    #[must_use]
    pub fn members_without_copy(&self) -> Members {
        self.tally.members_without_copy()
    }

    /// Processes the result of an outage check: of the `checked` members, those in `down` are confirmed to be
    /// down. Returns whether the write is complete. If it is not, the object is resent to the other checked
    /// members whose requests have failed, and the caller repeats the check later.
    pub fn on_outages_checked(
        &mut self,
        checked: &[MemberIndex],
        mut down: Members,
        surroundings: &impl Surroundings,
    ) -> bool {
        down.extend(self.failures.refusals.iter().map(|(member, _)| *member));
        if self.tally.progress() == Progress::Done && self.tally.may_rely_on_hints(&down) {
            return true;
        }
        for &member in checked.iter().filter(|member| !down.contains(member)) {
            // If no failure is recorded for the member, its last request is still in flight, so do not resend.
            let has_failed = self.failures.reasons.extract_if(.., |(failed, _)| *failed == member).count() > 0;
            if has_failed {
                self.send(member, surroundings);
            }
        }
        false
    }

    /// Returns how far the write has got.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        let confirmed_down = [];
        match self.tally.progress() {
            Progress::Done if self.tally.may_rely_on_hints(&confirmed_down) => Outcome::Complete,
            Progress::Done => Outcome::NeedsConfirmedOutage,
            _ if self.unfinished_actions == 0 => Outcome::Failed,
            _ => Outcome::Waiting,
        }
    }

    /// Describes an [`Outcome::Failed`].
    #[must_use]
    pub fn failure(&self) -> Failure<'_> {
        let last_refusal = self.failures.refusals.last().map(|(_, refusal)| refusal);
        if let Some(refusal) = last_refusal.filter(|refusal| refusal.is_disk_full && !self.may_be_stored) {
            return Failure::DiskFull(&refusal.reason);
        }
        let with_reason = |member| {
            let failure = self.failures.reasons.iter().find(|(failed, _)| *failed == member);
            (member, failure.map(|(_, reason)| reason.as_str()))
        };
        let missing = self.tally.members_without_copy_or_hint().into_iter().map(with_reason).collect();
        let (got, need) = self.tally.worst_progress();
        Failure::Unavailable { got, need, missing }
    }

    /// Returns how the read leases that a member has granted delay the write.
    #[must_use]
    pub fn lease_delay(&self, grantor: MemberIndex) -> LeaseDelay {
        if !self.tally.is_awaiting_lease_holder(grantor) {
            return LeaseDelay::Over;
        }
        // A quorum without the grantor's copy may include hints, which count only after an outage is confirmed.
        let would_help = self.tally.is_blocked_by_leases() || self.tally.progress() == Progress::Done;
        if would_help { LeaseDelay::Blocking } else { LeaseDelay::Harmless }
    }

    /// Returns the ring that the write currently uses.
    #[must_use]
    pub fn ring(&self) -> &LocalRing {
        &self.ring
    }

    /// Whether the storage of any member has refused the object.
    #[must_use]
    pub fn was_refused(&self) -> bool {
        !self.failures.refusals.is_empty()
    }

    /// Returns the latest [`StoreReply::future_timestamp`] so far.
    #[must_use]
    pub fn future_timestamp(&self) -> Hlc {
        self.future_timestamp
    }

    /// Whether any member has reported that the key is claimed.
    #[must_use]
    pub fn is_claimed(&self) -> bool {
        self.is_claimed
    }

    fn queue(&mut self, action: Action) {
        self.actions.push(action);
        self.unfinished_actions += 1;
    }

    /// A member that appears to be down gets the object anyway, in case it is up. But its hint is requested without waiting.
    fn send(&mut self, member: MemberIndex, surroundings: &impl Surroundings) {
        self.queue(Action::Store(member));
        if !self.is_reachable(member, surroundings) {
            self.request_hint(member, surroundings);
        }
    }

    fn is_reachable(&self, member: MemberIndex, surroundings: &impl Surroundings) -> bool {
        self.ring.me == Some(member) || surroundings.is_up(member)
    }

    /// A member's copy counts only once the nodes with a read lease from that member have the object too.
    fn record_copy(&mut self, member: MemberIndex, reply: &StoreReply) {
        self.is_claimed |= reply.is_claimed;
        self.future_timestamp = self.future_timestamp.max(reply.future_timestamp);
        let view = &self.ring.view;
        for &holder in reply.lease_holders.iter().filter(|&&holder| Some(holder) != self.exempt_holder) {
            let is_holder =
                |index: &MemberIndex| view.member(*index).is_some_and(|found| found.node_id() == holder);
            let replica = placement(view, self.token).replicas().into_iter().find(is_holder);
            self.tally.require_lease_holder(member, replica);
        }
        self.tally.add_result(member, quorum::Outcome::Stored);
        if self.tally.is_awaiting_lease_holder(member) {
            self.queue(Action::RevokeLeasesIfBlocking(member));
        }
    }

    fn record_failure(&mut self, member: MemberIndex, reason: String, surroundings: &impl Surroundings) {
        self.failures.reasons.push((member, reason));
        self.request_hint(member, surroundings);
    }

    /// Switches to a ring if it is newer. Copies that are already stored still count, and new members of the lists get the object.
    fn follow_ring(&mut self, ring: LocalRing, surroundings: &impl Surroundings) {
        if ring.view.epoch() > self.ring.view.epoch() {
            self.tally = self.tally.replace_lists(&lists(&ring.view, self.token, self.copies));
            self.hints.fallbacks_used = 0;
            self.ring = ring;
        }
        self.start(surroundings);
    }
}

/// Returns the members with full disks, if they leave too few others in a preference list for the quorum of a write. Otherwise returns
/// no members. Such a write should be refused before it is stored anywhere. `copies` replaces the ring's w.
pub fn blocking_full_members(
    view: &RingView,
    token: Token,
    copies: Option<u8>,
    is_full: impl Fn(MemberIndex) -> bool,
) -> Members {
    let blocking = |(list, w): (&[MemberIndex], usize)| {
        let full: Members = list.iter().copied().filter(|&member| is_full(member)).collect();
        (list.len() - full.len() < w.min(list.len())).then_some(full)
    };
    lists(view, token, copies).into_iter().find_map(blocking).unwrap_or_default()
}

fn placement(view: &RingView, token: Token) -> &Placement {
    &view.ring().partitions[view.partition(token) as usize]
}

/// Returns the current and any pending preference list of a token's partition, each with its write quorum.
fn lists(view: &RingView, token: Token, copies: Option<u8>) -> SmallVec<(&[MemberIndex], usize), 2> {
    let write_quorum = |list: &[MemberIndex]| {
        let (_, w) = view.ring().quorums.for_list(list.len());
        copies.map_or(w, usize::from)
    };
    let placement = placement(view, token);
    let pending = placement.pending.iter().map(|pending| pending.list.as_slice());
    std::iter::once(placement.preference.as_slice())
        .chain(pending)
        .map(|list| (list, write_quorum(list)))
        .collect()
}
