//! Leads *GC attempts*: runs of the protocol that removes dead objects (tombstones and expired values) from all replicas. In each
//! stage of an attempt, the leader sends the same request to all members of the ring. Each member replies with the objects that it
//! *refuses*, because it is not safe to remove them. `dynamo::collect` defines the stages.
//!
//! The *owner* of a hash slot is the node that collects the slot's garbage. The *first member* is the member with the lowest index.
//! Owners *delegate* small batches to the first member, which combines them into one attempt. This saves messages, because an attempt
//! needs as many for one key as for a thousand.

use super::handlers::{ACTIVE_STAGES_MAX, OBJECTS_MAX, handle_stage};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{CollectReply, CollectRequest, DeadObject, collect_request};
use annulus_replication::peers::{CallError, Peers, call};
use annulus_replication::replica::Replica;
use annulus_replication::ring_state::{InstalledRing, RingState};
use bytes::Bytes;
use dynamo::collect::{GcAttempt, Stage};
use dynamo::preference::MemberIndex;
use dynamo::ring::Member;
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tonic::{Code, Response, Status};

/// Timeout for one stage on a member, which may itself have to wait for its peers.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the reply to a delegation. It covers the first member's wait for other delegations, and one or two attempts.
const DELEGATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of the keys and version-vector entries in one attempt, unless a single object is larger.
const KEYS_BYTES_MAX: usize = 1 << 20;
/// Maximum size of the keys that an owner delegates. Above this size it leads its own attempt, which costs little per key.
const DELEGATION_BYTES_MAX: usize = 64 << 10;
/// Interval between checks that all members are still reachable during a removal.
const REACHABILITY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of owners whose objects wait for the next attempt.
const DELEGATIONS_MAX: usize = 256;
/// After an attempt, the first member delays the next one by this many times the attempt's duration. This leaves most of the machine
/// to other work.
const DELAY_FACTOR: u32 = 20;
/// The delay after an attempt is at most this many times the `delay_min` of `Leader::run_delegated`.
const DELAY_MULTIPLE_MAX: u32 = 5;

/// The reason why an attempt failed. A failure in the last stage may leave the objects on some replicas but not on others. A later
/// attempt completes the removal.
#[derive(Debug, thiserror::Error)]
pub(super) enum CollectError {
    #[error("{0} is unreachable")]
    Unreachable(String),
    #[error(transparent)]
    Call(#[from] CallError),
}

/// Leads the members through the stages of an attempt.
pub(super) struct Leader {
    pub ring: Arc<RingState>,
    pub replica: Arc<Replica>,
    pub peers: Arc<Peers>,
    active_stages: Semaphore,
    /// Queues delegations for `run_delegated`, which locks `receiver` while it runs.
    sender: mpsc::Sender<Delegation>,
    receiver: tokio::sync::Mutex<mpsc::Receiver<Delegation>>,
}

/// Dead objects from an owner, and the channel for the reply: the positions of the objects that were not removed.
struct Delegation {
    objects: Vec<DeadObject>,
    refused: oneshot::Sender<Result<Vec<u32>, Status>>,
}

impl Leader {
    pub fn new(ring: Arc<RingState>, replica: Arc<Replica>, peers: Arc<Peers>) -> Self {
        let (sender, receiver) = mpsc::channel(DELEGATIONS_MAX);
        Self {
            ring,
            replica,
            peers,
            active_stages: Semaphore::new(ACTIVE_STAGES_MAX),
            sender,
            receiver: receiver.into(),
        }
    }

    /// Executes one stage of an attempt on this node, or accepts delegated objects if the request's stage is `Lead`.
    pub async fn handle_request(&self, request: &CollectRequest) -> Result<CollectReply, Status> {
        let accept_delegated = async { self.accept_delegated(request.objects.clone()).await };
        handle_stage(&self.ring, &self.replica, &self.peers, request, &self.active_stages, accept_delegated).await
    }

    /// Removes objects from all replicas, and returns for each whether it was removed. With `may_wait`, a small batch may be
    /// delegated to the first member, where it waits for the batches of other owners.
    pub async fn remove(
        &self,
        installed: &InstalledRing,
        objects: &[DeadObject],
        may_wait: bool,
    ) -> Result<Vec<bool>, CollectError> {
        // Keep checking reachability. Otherwise, a member that hangs would stall the caller until a call times out.
        let unreachable = async {
            loop {
                if let Err(error) = self.check_all_reachable(installed) {
                    return error;
                }
                tokio::time::sleep(REACHABILITY_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            error = unreachable => Err(error),
            removed = self.delegate_or_lead(installed, objects, may_wait) => removed,
        }
    }

    /// Delegates the objects to the first member if they are few and `may_wait` is set. Otherwise, or if the first member cannot
    /// accept them, leads concurrent attempts on this node.
    async fn delegate_or_lead(
        &self,
        installed: &InstalledRing,
        objects: &[DeadObject],
        may_wait: bool,
    ) -> Result<Vec<bool>, CollectError> {
        if may_wait
            && objects.len() < OBJECTS_MAX
            && keys_bytes(objects) <= DELEGATION_BYTES_MAX
            && let Some(refused) = self.delegate(installed, objects).await?
        {
            let refused: BTreeSet<u32> = refused.into_iter().collect();
            return Ok((0..).take(objects.len()).map(|at| !refused.contains(&at)).collect());
        }
        let attempts = batches(objects).map(|batch| async move {
            let removed = self.lead(installed, batch).await?;
            Ok::<_, CollectError>((0..batch.len()).map(|at| removed.contains(&at)).collect::<Vec<_>>())
        });
        Ok(try_join_all(attempts.collect::<Vec<_>>()).await?.concat())
    }

    /// Fails if a member is unreachable or its storage is down, because nothing can be removed then.
    pub fn check_all_reachable(&self, installed: &InstalledRing) -> Result<(), CollectError> {
        let members = installed.view.ring().members.iter().filter(|member| installed.me != Some(member.index));
        let is_up =
            |member: &&Member| self.peers.by_incarnation(member.incarnation).is_some_and(|peer| peer.can_store());
        let down = members.filter(|member| !is_up(member)).map(|member| member.name.clone()).next();
        down.map_or(Ok(()), |name| Err(CollectError::Unreachable(name)))
    }

    /// Asks the first member to collect these objects together with those of other owners. Returns the positions of the objects
    /// that were not removed, or `None` if the first member cannot accept them.
    async fn delegate(
        &self,
        installed: &InstalledRing,
        objects: &[DeadObject],
    ) -> Result<Option<Vec<u32>>, CollectError> {
        let Some(first) = installed.view.ring().members.iter().min_by_key(|member| member.index) else {
            return Ok(None);
        };
        let stage = collect_request::Stage::Lead;
        let peer = self.peers.by_incarnation(first.incarnation);
        // A member that has never connected may not be running, or may run a release that this node refuses.
        if installed.me != Some(first.index) && !peer.is_some_and(|peer| peer.has_connected()) {
            return Ok(None);
        }
        match self.call_member(installed, first, stage, objects.to_vec(), DELEGATION_TIMEOUT).await {
            Ok((_, refused)) => Ok(Some(refused)),
            Err(CallError::Status(status)) if status.code() == Code::ResourceExhausted => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Accepts objects from an owner, and waits until they have been processed. Returns the positions of the objects that
    /// were not removed.
    pub async fn accept_delegated(&self, objects: Vec<DeadObject>) -> Result<Vec<u32>, Status> {
        if objects.len() > OBJECTS_MAX {
            return Err(Status::invalid_argument("too many objects"));
        }
        let (refused, reply) = oneshot::channel();
        let sent = self.sender.try_send(Delegation { objects, refused });
        sent.map_err(|_| Status::resource_exhausted("too many members are waiting for tombstone collection"))?;
        reply.await.unwrap_or_else(|_| Err(Status::unavailable("the node is stopping")))
    }

    /// Leads attempts for delegated objects, forever. An attempt starts at least `delay_min` after its first delegation arrives, so
    /// that delegations from other owners can share it.
    pub async fn run_delegated(&self, delay_min: Duration) {
        let mut receiver = self.receiver.lock().await;
        let mut delay = delay_min;
        while let Some(first) = receiver.recv().await {
            tokio::time::sleep(delay).await;
            let mut delegations = vec![first];
            delegations.extend(std::iter::from_fn(|| receiver.try_recv().ok()));
            let started = Instant::now();
            while !delegations.is_empty() {
                let rest = delegations.split_off(count_fitting(&delegations));
                self.lead_combined(std::mem::replace(&mut delegations, rest)).await;
            }
            delay = delay_after(started.elapsed(), delay_min);
        }
    }

    /// Leads one attempt for several owners.
    async fn lead_combined(&self, delegations: Vec<Delegation>) {
        let Some(installed) = self.ring.load() else { return };
        let objects: Vec<DeadObject> =
            delegations.iter().flat_map(|delegation| delegation.objects.clone()).collect();
        let removed = self.lead(&installed, &objects).await;
        let removed = removed.map_err(|error| Status::unavailable(error.to_string()));
        let mut offset = 0;
        for Delegation { objects, refused } in delegations {
            let owner_positions = offset..offset + objects.len();
            offset = owner_positions.end;
            let not_removed = |removed: &BTreeSet<usize>| {
                (0u32..)
                    .zip(owner_positions)
                    .filter(|(_, position)| !removed.contains(position))
                    .map(|(at, _)| at)
                    .collect()
            };
            // The owner may have stopped waiting.
            let _ = refused.send(removed.as_ref().map(not_removed).map_err(Clone::clone));
        }
    }

    /// Leads all members through the stages. Returns the positions of the objects that were removed everywhere.
    async fn lead(
        &self,
        installed: &InstalledRing,
        objects: &[DeadObject],
    ) -> Result<BTreeSet<usize>, CollectError> {
        self.check_all_reachable(installed)?;
        // Unlike `check_all_reachable`, `unreachable` pings idle peers that have not been heard from recently.
        if let Some(peer) = self.peers.unreachable().await.first() {
            return Err(CollectError::Unreachable(peer.name().to_owned()));
        }
        let members = &installed.view.ring().members;
        let mut attempt = GcAttempt::new(members.iter().map(|member| member.index), objects.len());
        while attempt.stage() != Stage::Done {
            let positions: Vec<usize> = attempt.remaining().collect();
            let remaining: Vec<DeadObject> = positions.iter().map(|&position| objects[position].clone()).collect();
            let stage = proto_stage(attempt.stage());
            let pending: Vec<MemberIndex> = attempt.pending().collect();
            let recipients = members.iter().filter(|member| pending.contains(&member.index));
            let mut replies: FuturesUnordered<_> = recipients
                .map(|member| self.call_member(installed, member, stage, remaining.clone(), CALL_TIMEOUT))
                .collect();
            while let Some(reply) = replies.next().await {
                let (member, refused) = reply?;
                let refused = refused.into_iter().filter_map(|at| positions.get(at as usize).copied());
                attempt.record_response(member, refused);
            }
        }
        Ok(attempt.remaining().collect())
    }

    /// Sends the request for a stage to a member, which may be this node. Returns the member's index, and the positions of the
    /// objects that it refuses.
    pub async fn call_member(
        &self,
        installed: &InstalledRing,
        member: &Member,
        stage: collect_request::Stage,
        objects: Vec<DeadObject>,
        timeout: Duration,
    ) -> Result<(MemberIndex, Vec<u32>), CallError> {
        // `Settle` only waits for operations in flight, so it needs no objects.
        let objects = if stage == collect_request::Stage::Settle { Vec::new() } else { objects };
        let request = CollectRequest {
            cluster: uuid_bytes(self.ring.cluster()),
            epoch: installed.view.epoch(),
            incarnation: uuid_bytes(member.incarnation),
            stage: stage.into(),
            objects,
        };
        if installed.me == Some(member.index) {
            let local = async { self.handle_request(&request).await.map(Response::new) };
            return Ok((member.index, call(timeout, local).await?.refused));
        }
        let (mut client, _) = self.peers.client(member.index).await?;
        Ok((member.index, call(timeout, client.collect(request)).await?.refused))
    }
}

/// Returns how many delegations, counted from the front, fit into one attempt. The result is at least 1.
fn count_fitting(delegations: &[Delegation]) -> usize {
    let mut objects = 0;
    let mut bytes = 0;
    let fits = |delegation: &&Delegation| {
        objects += delegation.objects.len();
        bytes += keys_bytes(&delegation.objects);
        objects <= OBJECTS_MAX && bytes <= KEYS_BYTES_MAX
    };
    delegations.iter().take_while(fits).count().max(1)
}

/// Splits objects into batches that each fit into one attempt.
pub(super) fn batches(mut objects: &[DeadObject]) -> impl Iterator<Item = &[DeadObject]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |object: &&DeadObject| {
            bytes += object_bytes(object);
            bytes <= KEYS_BYTES_MAX
        };
        let count = objects.iter().take(OBJECTS_MAX).take_while(fits).count().max(1);
        objects.split_off(..count)
    })
}

fn keys_bytes(objects: &[DeadObject]) -> usize {
    objects.iter().map(object_bytes).sum()
}

/// Returns the size of an object's key, plus that of the obsolete version-vector entries to prune from it, if any.
pub(super) fn object_bytes(object: &DeadObject) -> usize {
    object.key.len() + object.context_to_prune.as_ref().map_or(0, Bytes::len)
}

/// Returns the delay after an attempt that took `duration`.
fn delay_after(duration: Duration, delay_min: Duration) -> Duration {
    (duration * DELAY_FACTOR).clamp(delay_min, delay_min * DELAY_MULTIPLE_MAX)
}

fn proto_stage(stage: Stage) -> collect_request::Stage {
    match stage {
        Stage::Confirm => collect_request::Stage::Confirm,
        Stage::Settle | Stage::SettleAgain => collect_request::Stage::Settle,
        Stage::Check => collect_request::Stage::Check,
        Stage::Remove => collect_request::Stage::Remove,
        Stage::Done => collect_request::Stage::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_bounded_in_objects_and_bytes() {
        let sizes = |objects: usize, key_bytes: usize| {
            let objects = vec![DeadObject { key: vec![7; key_bytes].into(), ..DeadObject::default() }; objects];
            batches(&objects).map(<[_]>::len).collect::<Vec<_>>()
        };
        assert_eq!(sizes(2 * OBJECTS_MAX + 1, 1), [OBJECTS_MAX, OBJECTS_MAX, 1]);
        assert_eq!(sizes(3, KEYS_BYTES_MAX / 2), [2, 1]);
        assert_eq!(sizes(2, KEYS_BYTES_MAX + 1), [1, 1]);
    }

    #[test]
    fn attempt_combines_as_many_delegations_as_fit() {
        let delegation = |objects: usize, key_bytes: usize| Delegation {
            objects: vec![DeadObject { key: vec![7; key_bytes].into(), ..DeadObject::default() }; objects],
            refused: oneshot::channel().0,
        };
        assert_eq!(count_fitting(&[delegation(OBJECTS_MAX, 1), delegation(1, 1)]), 1);
        assert_eq!(count_fitting(&[delegation(1000, 1), delegation(24, 1), delegation(1, 1)]), 2);
        assert_eq!(
            count_fitting(&[delegation(1, KEYS_BYTES_MAX + 1), delegation(1, 1)]),
            1,
            "an oversized batch gets its own attempt"
        );
        assert_eq!(count_fitting(&[delegation(3, 1000), delegation(4, 1000)]), 2);
    }
}
