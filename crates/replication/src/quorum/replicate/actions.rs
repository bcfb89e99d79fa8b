//! Performs the actions of a [`WriteMachine`], and turns their results into its events.

use super::Replication;
use crate::peers::{NO_PLACEMENT_EPOCH, PeerError, PeerResult};
use crate::replica::{ReplicaError, durable};
use crate::storage::{CommitListener, StorageError};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{self as proto, RevokeLeases, Stored, failure, reply, request::Operation};
use dynamo::hlc::Hlc;
use dynamo::preference::MemberIndex;
use dynamo::replicate::{
    Action, Event, Hint, LeaseDelay, LocalRing, Refusal, StoreReply, Surroundings, WriteMachine,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a write that is otherwise complete waits for nodes with a read lease on its key, before it asks to revoke the leases.
const LEASE_HOLDER_TIMEOUT: Duration = Duration::from_millis(5);

impl Replication {
    pub(super) fn perform_actions(self: &Arc<Self>, machine: &mut WriteMachine) {
        while let Some(action) = machine.next_action() {
            self.perform(action, machine);
        }
    }

    /// Starts an action. If it fails at once, the machine gets its event at once.
    pub(super) fn perform(self: &Arc<Self>, action: Action, machine: &mut WriteMachine) {
        let ring = machine.ring();
        match action {
            Action::Store(member) if ring.me == Some(member) => self.store_locally(ring, member),
            Action::Store(member) => {
                if let Err(error) = self.send_object(ring, member) {
                    machine.handle(Event::NotSent { member, reason: error.to_string() }, &**self);
                }
            }
            Action::StoreHint(hint) if ring.me == Some(hint.fallback) => {
                let stored = self.store_hint_locally(ring, hint.target, hint.is_optional);
                self.spawn(async move {
                    if stored.await { Event::HintStored(hint) } else { Event::HintRefused(hint) }
                });
            }
            Action::StoreHint(hint) => {
                if self.send_hint(ring, hint).is_err() {
                    machine.handle(Event::HintNotSent(hint), &**self);
                }
            }
            Action::KeepHint(target) => {
                let stored = self.store_hint_locally(ring, target, /* is_optional */ true);
                self.spawn(async move { if stored.await { Event::HintKept } else { Event::HintNotKept } });
            }
            Action::RevokeLeasesIfBlocking(grantor) => {
                self.spawn(self.clone().revoke_leases_if_blocking(grantor, ring.me));
            }
            Action::WaitForRing(epoch) => self.wait_for_ring(ring.clone(), epoch),
        }
    }

    /// Runs local work in a background task, and passes its event to the machine.
    fn spawn(self: &Arc<Self>, work: impl Future<Output = Event> + Send + 'static) {
        let replication = self.clone();
        tokio::spawn(async move { replication.on_event(work.await) });
    }

    /// The request has the placement epoch, so that the member can detect an outdated ring.
    fn send_object(self: &Arc<Self>, ring: &LocalRing, member: MemberIndex) -> Result<(), PeerError> {
        let peer = self.quorum.peers.by_index(member).ok_or(PeerError::Down)?;
        let replication = self.clone();
        let on_reply = move |response| replication.on_event(store_event(member, response));
        let placement_epoch = ring.view.placement_epoch(self.token);
        peer.send(self.key.clone(), placement_epoch, Operation::Store(self.object.clone()), on_reply)
    }

    /// Needed only if the caller has submitted no local copy: in a write-back, or if this node has only just become a replica.
    fn store_locally(self: &Arc<Self>, ring: &LocalRing, member: MemberIndex) {
        let replication = self.clone();
        let placement_epoch = ring.view.placement_epoch(self.token);
        self.spawn(async move {
            let Self { quorum, token, key, object, operation, .. } = &*replication;
            let merged = quorum.replica.data.merge(operation, *token, key, object.clone(), placement_epoch).await;
            match durable(merged).await {
                Ok(()) => replication.local_stored_event(member),
                Err(ReplicaError::RingChanged) => Event::RingChanged { member, epoch: quorum.ring.epoch() },
                Err(error) => {
                    let is_disk_full = matches!(error, ReplicaError::Storage(StorageError::DiskFull { .. }));
                    Event::Refused { member, refusal: Refusal { reason: error.to_string(), is_disk_full } }
                }
            }
        });
    }

    fn local_stored_event(&self, member: MemberIndex) -> Event {
        let lease_holders = self.quorum.replica.read_leases.holders(self.token.slot(), Instant::now());
        Event::Stored { member, reply: StoreReply { lease_holders, ..StoreReply::default() } }
    }

    fn send_hint(self: &Arc<Self>, ring: &LocalRing, hint: Hint) -> Result<(), PeerError> {
        let peer = self.quorum.peers.by_index(hint.fallback).ok_or(PeerError::Down)?;
        let incarnation = uuid_bytes(ring.view.member(hint.target).ok_or(PeerError::Down)?.incarnation);
        let request = proto::Hint { incarnation, object: self.object.clone(), is_optional: hint.is_optional };
        let replication = self.clone();
        let on_reply = move |response: PeerResult| {
            replication.on_event(match response {
                Ok(reply::Result::Stored(_)) => Event::HintStored(hint),
                Ok(_) => Event::HintRefused(hint),
                Err(_) => Event::HintUnanswered(hint),
            });
        };
        peer.send(self.key.clone(), ring.view.placement_epoch(self.token), Operation::Hint(request), on_reply)
    }

    /// The future returns whether the hint is durable.
    fn store_hint_locally(
        self: &Arc<Self>,
        ring: &LocalRing,
        target: MemberIndex,
        is_optional: bool,
    ) -> impl Future<Output = bool> + use<> {
        let replication = self.clone();
        let incarnation = ring.view.member(target).map(|member| member.incarnation);
        async move {
            let Some(incarnation) = incarnation else { return false };
            let Self { quorum, token, key, object, .. } = &*replication;
            durable(quorum.replica.hints.store(incarnation, *token, key, object.clone(), is_optional).await)
                .await
                .is_ok()
        }
    }

    /// Once only lease holders are missing, they get one more `LEASE_HOLDER_TIMEOUT`. The grantor is then asked to revoke their leases.
    async fn revoke_leases_if_blocking(self: Arc<Self>, grantor: MemberIndex, me: Option<MemberIndex>) -> Event {
        let mut was_blocking = false;
        while !self.has_timed_out() {
            sleep(LEASE_HOLDER_TIMEOUT).await;
            let delay = self.machine.lock().lease_delay(grantor);
            match delay {
                LeaseDelay::Over => break,
                LeaseDelay::Harmless => {}
                LeaseDelay::Blocking if !was_blocking => was_blocking = true,
                LeaseDelay::Blocking if me == Some(grantor) => {
                    self.quorum.revoke_leases(self.token.slot(), /* exempt_holder */ None).await;
                    return Event::LeasesRevoked(grantor);
                }
                LeaseDelay::Blocking => {
                    let Some(peer) = self.quorum.peers.by_index(grantor) else { break };
                    let request = peer.request(
                        self.key.clone(),
                        NO_PLACEMENT_EPOCH,
                        Operation::RevokeLeases(RevokeLeases {}),
                    );
                    if matches!(request.await, Ok(reply::Result::Stored(_))) {
                        return Event::LeasesRevoked(grantor);
                    }
                }
            }
        }
        Event::LeasesKept
    }

    fn wait_for_ring(self: &Arc<Self>, current: LocalRing, epoch: u64) {
        let ring = self.quorum.ring.clone();
        self.spawn(async move {
            ring.wait_for_epoch(epoch).await;
            Event::RingInstalled(ring.load().map_or(current, |installed| installed.local_ring()))
        });
    }
}

/// Converts a member's response to a `Store` request.
pub(super) fn store_event(member: MemberIndex, response: PeerResult) -> Event {
    match response {
        Ok(reply::Result::Stored(Stored { lease_holders, future_timestamp, is_claimed })) => {
            let reply = StoreReply { lease_holders, future_timestamp: Hlc(future_timestamp), is_claimed };
            Event::Stored { member, reply }
        }
        Ok(reply::Result::StaleEpoch(stale)) => Event::RingChanged { member, epoch: stale.epoch },
        Ok(reply::Result::Failure(failure)) => match failure.code() {
            code @ (failure::Code::DiskFull | failure::Code::Storage) => {
                let refusal = Refusal { reason: failure.message, is_disk_full: code == failure::Code::DiskFull };
                Event::Refused { member, refusal }
            }
            _ => Event::Failed { member, reason: failure.message },
        },
        Ok(_) => Event::Failed { member, reason: PeerError::Protocol.to_string() },
        Err(error @ PeerError::Lost) => Event::StreamClosed { member, reason: error.to_string() },
        Err(error) => Event::Failed { member, reason: error.to_string() },
    }
}

impl CommitListener for Replication {
    fn on_outcome(self: Arc<Self>, outcome: Result<(), StorageError>) {
        let Some(member) = self.local_copy_member else { return };
        self.on_event(match outcome {
            Ok(()) => self.local_stored_event(member),
            Err(error) => {
                let is_disk_full = matches!(error, StorageError::DiskFull { .. });
                Event::Refused { member, refusal: Refusal { reason: error.to_string(), is_disk_full } }
            }
        });
    }
}
