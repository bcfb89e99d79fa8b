//! The sloppy part of a write's quorum: stores hints on fallbacks for the replicas that have missed the object, and decides when the
//! write may rely on them.

use super::{Event, Replication, State};
use crate::peers::{Outage, PeerResult};
use crate::replica::durable;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Hint, reply, request::Operation};
use dynamo::preference::MemberIndex;
use dynamo::quorum::{Outcome, Progress};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// Delay before an object is sent again to a replica that has missed it and is not confirmed to be down.
const RESEND_DELAY: Duration = Duration::from_millis(20);

impl Replication {
    /// Finds fallbacks for members that have not responded within the replica timeout.
    pub(super) fn request_hints_for_missing(self: &Arc<Self>) {
        let mut state = self.state.lock();
        for member in state.tally.members_without_copy_or_hint() {
            self.request_hint(&mut state, member);
        }
        self.request_skipped_hints(&mut state);
    }

    /// Asks the next fallback to store a hint for a member. The fallback may be this node. If no fallback is left, this node
    /// stores a hint that updates the member later but does not count toward the quorum.
    ///
    /// A member that reports a full disk gets only hints that count. The delivery of any hint may use the reserves of full disks,
    /// because it does not know whether the write was acknowledged. Anti-entropy updates the member once it has space.
    pub(super) fn request_hint(self: &Arc<Self>, state: &mut State, target: MemberIndex) {
        if state.hinted.contains(&target) || state.tally.has(target) {
            return;
        }
        state.hinted.push(target);
        // From now on, fallbacks may substitute for the member, even if the first fallback does not respond.
        state.tally.add_result(target, Outcome::Failed);
        let is_full = state.full.contains(&target);
        if is_full && !state.tally.counts_hints() {
            return;
        }
        let installed = state.installed.clone();
        let partition = installed.view.partition(self.token);
        while let Some(fallback) = installed.view.fallbacks(partition).nth(state.fallbacks_used) {
            state.fallbacks_used += 1;
            if self.send_hint(state, target, fallback) {
                return;
            }
        }
        if !is_full {
            let as_fallback = None;
            self.store_hint_locally(state, target, as_fallback);
        }
    }

    pub(super) fn request_another_hint(self: &Arc<Self>, state: &mut State, target: MemberIndex) {
        state.hinted.retain(|member| *member != target);
        self.request_hint(state, target);
    }

    /// Repeats the optional hints that were not stored, once the quorum needs them. They may then use a fallback's whole limit.
    pub(super) fn request_skipped_hints(self: &Arc<Self>, state: &mut State) {
        if state.skipped_hints.is_empty() || !state.tally.needs_hints() {
            return;
        }
        for (target, fallback) in std::mem::take(&mut state.skipped_hints) {
            if !self.send_hint(state, target, fallback) {
                self.request_another_hint(state, target);
            }
        }
    }

    /// Asks a fallback to store a hint for `target`. Returns `false` if the fallback is unreachable.
    fn send_hint(self: &Arc<Self>, state: &mut State, target: MemberIndex, fallback: MemberIndex) -> bool {
        if state.installed.me == Some(fallback) {
            self.store_hint_locally(state, target, Some(fallback));
            return true;
        }
        let peer = self.quorum.peers.by_index(fallback).filter(|peer| peer.is_up());
        let Some((peer, member)) = peer.zip(state.installed.view.member(target)) else { return false };
        let (replication, is_optional) = (self.clone(), !state.tally.needs_hints());
        let hint = Hint { incarnation: uuid_bytes(member.incarnation), object: self.object.clone(), is_optional };
        let on_reply = move |response: PeerResult| {
            replication.on_event(match response {
                Ok(reply::Result::Stored(_)) => Event::HintStored { target, fallback },
                reply => Event::HintFailed { target, fallback, is_optional, is_refused: reply.is_ok() },
            });
        };
        let placement_epoch = state.installed.view.placement_epoch(self.token);
        let is_sent = peer.send(self.key.clone(), placement_epoch, Operation::Hint(hint), on_reply).is_ok();
        state.outstanding += usize::from(is_sent);
        is_sent
    }

    /// Stores a hint on this node for `target`. If this node acts as a fallback, `as_fallback` is its index, and the hint counts
    /// toward the quorum.
    fn store_hint_locally(
        self: &Arc<Self>,
        state: &mut State,
        target: MemberIndex,
        as_fallback: Option<MemberIndex>,
    ) {
        let Some(incarnation) = state.installed.view.member(target).map(|member| member.incarnation) else {
            return;
        };
        let (replica, is_optional) =
            (self.quorum.replica.clone(), as_fallback.is_none() || !state.tally.needs_hints());
        let (token, key, object) = (self.token, self.key.clone(), self.object.clone());
        self.spawn(state, async move {
            let is_stored =
                durable(replica.hints.store(incarnation, token, &key, object, is_optional).await).await.is_ok();
            match (is_stored, as_fallback) {
                (true, Some(fallback)) => Event::HintStored { target, fallback },
                (false, Some(fallback)) => Event::HintFailed { target, fallback, is_optional, is_refused: true },
                // The member already counts as failed. The hint only serves for later delivery.
                (true, None) => Event::HintKept,
                (false, None) => Event::NothingToCount,
            }
        });
    }

    /// Waits until it is safe to acknowledge a write whose quorum includes hints: either the replicas that lack the object are
    /// confirmed to be down, or enough replicas have stored it after a resend.
    pub(super) async fn confirm_outage(self: &Arc<Self>) {
        let peers = &self.quorum.peers;
        loop {
            let missing = self.state.lock().tally.members_without_copy();
            let is_down = |member: MemberIndex| async move {
                (peers.check_outage(&peers.by_index(member)?).await == Outage::Confirmed).then_some(member)
            };
            let mut down: Vec<_> =
                join_all(missing.iter().copied().map(is_down)).await.into_iter().flatten().collect();
            {
                let mut state = self.state.lock();
                down.extend(&state.refused);
                if state.tally.progress() == Progress::Done && state.tally.may_rely_on_hints(&down) {
                    return;
                }
                for member in missing.into_iter().filter(|member| !down.contains(member)) {
                    self.resend(&mut state, member);
                }
            }
            tokio::time::sleep(RESEND_DELAY).await;
        }
    }

    /// Sends the object to a member again, if the last attempt has failed.
    fn resend(self: &Arc<Self>, state: &mut State, member: MemberIndex) {
        if state.failures.extract_if(.., |(failed, _)| *failed == member).count() > 0 {
            let placement_epoch = state.installed.view.placement_epoch(self.token);
            self.send(state, member, placement_epoch);
        }
    }
}
