//! The leader of a hash slot, and the other holders: `dynamo::transaction` over the network.
//!
//! A leader *takes over* by preparing a ballot of its own, and keeps that for as long as it can. It ends when another holder takes over, the lists
//! change, or a commit fails here. One that is lost after a batch was proposed leaves open whether that is decided; the next one
//! tells.

use super::holders::SlotPlacement;
use super::unavailable;
use crate::coordinator::Coordinator;
use crate::coordinator::attempt::BallotError;
use crate::coordinator::replicate::Replication;
use crate::fault_injection;
use crate::peers::Peer;
use crate::replica::ReplicaError;
use bytes::Bytes;
use dynamo::object::{Actor, Object};
use dynamo::ring::LEVEL_FIRST;
use dynamo::transaction::{BallotNumber, BatchId, Condition, Item, Message, Proposer, Step};
use futures::FutureExt;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// A leader proposes without reading first only if it has heard from another replica this recently. Safety does not depend on it. But a leader
/// that is cut off can then fail a batch before it is proposed, so that its clients know that nothing was written.
const OWN_COPIES_FOR: Duration = Duration::from_millis(200);

/// What a leader keeps between two batches.
#[derive(Default)]
pub(super) struct Leadership {
    /// Its ballot. `None`: it has to take over.
    pub(super) proposer: Option<Box<Proposer>>,
    /// Number of failed commits when the ballot began. A later failure may have taken back what it relies on.
    failed_commits: u64,
    /// The highest ballot heard of.
    highest: BallotNumber,
}

/// This node as the leader of a slot. Unless it is [kept](Leader::keep_ballot), its ballot has ended.
pub(super) struct Leader<'a> {
    coordinator: &'a Coordinator,
    placement: &'a SlotPlacement,
    leadership: &'a mut Leadership,
    proposer: Box<Proposer>,
}

/// The ballot of a leader whose intent a quorum has accepted. Dropping it ends the ballot.
pub(super) struct Prepared(pub(super) Box<Proposer>);

impl<'a> Leader<'a> {
    /// Continues the ballot in force, or prepares a higher one. Afterwards, a batch of the ballot `fence` is decided or never will be.
    pub(super) async fn begin(
        coordinator: &'a Coordinator,
        placement: &'a SlotPlacement,
        leadership: &'a mut Leadership,
        fence: Option<BallotNumber>,
    ) -> Result<Self, BallotError> {
        match Self::take_over(coordinator, placement, leadership, fence).await? {
            (leader, None) => Ok(leader),
            (_, Some(condition)) => Err(BallotError::InDoubt(condition)),
        }
    }

    /// Continues the ballot that was kept while the caller held the slot's lock.
    pub(super) fn resume(
        coordinator: &'a Coordinator,
        placement: &'a SlotPlacement,
        leadership: &'a mut Leadership,
    ) -> Result<Self, BallotError> {
        let proposer = leadership.proposer.take().ok_or(BallotError::Overtaken)?;
        Ok(Self { coordinator, placement, leadership, proposer })
    }

    /// Reads a key as it is once no batch of the ballot `fence` can be decided any more. It works while the slot has an intent in doubt.
    pub(super) async fn read_after(
        coordinator: &'a Coordinator,
        placement: &'a SlotPlacement,
        leadership: &'a mut Leadership,
        fence: BallotNumber,
        key: Bytes,
    ) -> Result<Object, BallotError> {
        let fence = Some(fence).filter(|_| !fault_injection::is("home-unfenced"));
        let (mut leader, doubt) = Self::take_over(coordinator, placement, leadership, fence).await?;
        if let Some(condition) = doubt.filter(|_| fault_injection::is("home-resolves-first")) {
            return Err(BallotError::InDoubt(condition));
        }
        if doubt.is_some() && !fault_injection::is("intent-not-proposed-again") {
            leader.proposer.resolve(None);
            let Step::Prepared(_) = leader.ask().await? else { return Err(unexpected_step()) };
        }
        let (_, object) = leader.read(BTreeSet::from([key])).await?.pop().ok_or_else(unexpected_step)?;
        if doubt.is_none() {
            leader.keep_ballot();
        }
        Ok(object)
    }

    /// Also returns the condition of an intent that it has found, if the outcome is unknown here.
    async fn take_over(
        coordinator: &'a Coordinator,
        placement: &'a SlotPlacement,
        leadership: &'a mut Leadership,
        fence: Option<BallotNumber>,
    ) -> Result<(Self, Option<Condition>), BallotError> {
        let replica = &coordinator.parts.replica;
        replica.prefetch_record(placement.slot).await;
        let failed_commits = replica.after_failures().await;
        let promised = replica.promised(placement.slot)?;
        if let Some(proposer) = leadership.proposer.take()
            && *proposer.lists() == placement.lists()
            && leadership.failed_commits == failed_commits
            // Else another leader has taken over, and what is proposed in this ballot is lost.
            && promised <= proposer.ballot()
            && fence.is_none_or(|fence| proposer.has_fenced(fence))
        {
            return Ok((Self { coordinator, placement, leadership, proposer }, None));
        }
        leadership.failed_commits = failed_commits;
        let highest = leadership.highest.max(promised).max(fence.unwrap_or_default());
        leadership.highest = BallotNumber::above(highest, replica.transaction_actor());
        let proposer = Box::new(Proposer::take_over(placement.lists(), leadership.highest, fence.is_some()));
        let mut leader = Self { coordinator, placement, leadership, proposer };
        let mut step = leader.ask().await?;
        if let Step::InDoubt(condition) = step {
            let Some(is_committed) = coordinator.known_outcome(condition).await else {
                return Ok((leader, Some(condition)));
            };
            coordinator.parts.slots.statistics.resolved_intents.inc();
            step = match leader.proposer.resolve(Some(is_committed)).ok_or_else(unexpected_step)? {
                Step::Ask => leader.ask().await?,
                step => step,
            };
        }
        match step {
            Step::TookOver => {}
            Step::Decided(batch, items) => {
                replica.prefetch(items.iter().map(|item| &item.key)).await;
                leader.apply(batch, items).await?;
            }
            _ => return Err(unexpected_step()),
        }
        Ok((leader, None))
    }

    /// Keeps the ballot for the next batch.
    pub(super) fn keep_ballot(self) {
        self.leadership.proposer = Some(self.proposer);
    }

    pub(super) fn ballot(&self) -> BallotNumber {
        self.proposer.ballot()
    }

    /// The actor of all that is written in the ballot.
    pub(super) fn actor(&self) -> Actor {
        self.ballot().actor
    }

    /// Whether a batch may be computed from what this node has. Nodes of level 1 cannot answer such proposals.
    pub(super) fn may_use_own_copies(&self) -> bool {
        let is_understood = self.placement.installed.view.ring().level > LEVEL_FIRST;
        let (lists, peers) = (self.proposer.lists(), &self.coordinator.parts.peers);
        let is_recent = |peer: Arc<Peer>| peer.is_up() && peer.health().was_heard_within(OWN_COPIES_FOR);
        let mut others = lists.reading.0.iter().filter_map(|&member| peers.by_index(member));
        is_understood && lists.allows_own_copies() && others.any(is_recent)
    }

    /// How many replicas must have a batch, if so many are wanted and no batch has to be at as many in any case.
    pub(super) fn replicas_above_quorum(&self, replicas: Option<u8>) -> Option<usize> {
        let lists = &self.proposer.lists().accepting;
        replicas.map(usize::from).filter(|&replicas| lists.iter().any(|list| replicas > list.least))
    }

    /// Reads keys from a quorum. A plain write among them that only one replica may have is written back first: a transaction that
    /// writes nothing would otherwise show a value that later reads miss.
    pub(super) async fn read(&mut self, keys: BTreeSet<Bytes>) -> Result<Vec<(Bytes, Object)>, BallotError> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let (replica, installed) = (&self.coordinator.parts.replica, &self.placement.installed);
        let known = keys.iter().map(|key| replica.own_copy(key)).collect::<Result<Vec<_>, _>>()?;
        self.proposer.read(known);
        let Step::Read(objects) = self.ask().await? else { return Err(unexpected_step()) };
        let differing = self.proposer.differing().iter().map(|&at| &objects[at]);
        let write_backs: Vec<_> = differing
            .filter(|(_, object)| object.shows_plain_write())
            .map(|(key, object)| Replication::write_back(self.coordinator, installed, key, object.encode()))
            .collect();
        for write_back in write_backs {
            write_back.wait_for_write_back().await?;
        }
        Ok(objects)
    }

    /// Confirms with a quorum that no higher ballot has been promised.
    pub(super) async fn confirm(&mut self) -> Result<(), BallotError> {
        self.proposer.read(Vec::new());
        self.ask().await.map(drop)
    }

    /// Proposes a batch, and applies it once a quorum has accepted it. `own_hashes`: hashes of the keys that it was computed from, if those are
    /// this node's copies. `replicas`: how many must have it, if more than a quorum.
    pub(super) async fn decide(
        mut self,
        items: Vec<Item>,
        own_hashes: Option<Vec<(Bytes, u64)>>,
        replicas: usize,
    ) -> Result<(), BallotError> {
        let previous_writes = self.previous_writes(&items).await?;
        match own_hashes.zip(self.placement.installed.me) {
            Some((keys, me)) => self.proposer.propose_from_own(me, keys, items, previous_writes),
            None => self.proposer.propose(items, previous_writes, replicas),
        };
        let step = self.ask().await?;
        self.finish(step).await
    }

    /// Has a quorum accept an intent. `replicas`: how many must have it, if more than a quorum.
    pub(super) async fn prepare(
        mut self,
        items: Vec<Item>,
        condition: Condition,
        replicas: usize,
    ) -> Result<Prepared, BallotError> {
        let previous_writes = self.previous_writes(&items).await?;
        self.proposer.prepare(items, previous_writes, replicas, condition);
        let Step::Prepared(intent) = self.ask().await? else { return Err(unexpected_step()) };
        let (replica, slot) = (&self.coordinator.parts.replica, self.placement.slot);
        // The attempt may commit from now on, and reads here wait only for an intent that this node has.
        if replica.undecided_batch(slot)? != Some(intent) && !fault_injection::is("lease-kept") {
            replica.read_leases.drop(slot);
        }
        Ok(Prepared(self.proposer))
    }

    /// Applies an intent whose attempt has committed.
    pub(super) async fn commit(
        coordinator: &'a Coordinator,
        placement: &'a SlotPlacement,
        leadership: &'a mut Leadership,
        Prepared(mut proposer): Prepared,
    ) -> Result<(), BallotError> {
        let step = proposer.commit().ok_or_else(unexpected_step)?;
        Self { coordinator, placement, leadership, proposer }.finish(step).await
    }

    /// Applies a batch that has just been decided, and keeps the ballot.
    async fn finish(self, step: Step) -> Result<(), BallotError> {
        let Step::Decided(batch, items) = step else { return Err(unexpected_step()) };
        // Else what this node has is no base for another batch.
        if self.apply(batch, items).await.is_ok() {
            self.keep_ballot();
        }
        Ok(())
    }

    /// The current objects of the keys of the last batch, for replicas that have not accepted it. `items`: those of the next batch.
    async fn previous_writes(&self, items: &[Item]) -> Result<Vec<Item>, BallotError> {
        let replica = &self.coordinator.parts.replica;
        replica.prefetch(items.iter().map(|item| &item.key).chain(self.proposer.keys_before())).await;
        let writes = self.proposer.keys_before().iter().map(|key| Ok(replica.own_copy(key)?.item));
        let writes = writes.collect::<Result<Vec<_>, ReplicaError>>()?;
        // After a failed commit, the last batch may be missing in what was read.
        if replica.failed_commits() == self.leadership.failed_commits {
            Ok(writes)
        } else {
            Err(BallotError::Overtaken)
        }
    }

    async fn ask(&mut self) -> Result<Step, BallotError> {
        self.coordinator.ask_holders(self.placement, &mut self.leadership.highest, &mut self.proposer).await
    }

    /// Applies a batch that is decided, and has the other holders do so. An error: that has failed here.
    async fn apply(&self, batch: BatchId, items: Vec<Item>) -> Result<(), ReplicaError> {
        let (parts, placement) = (&self.coordinator.parts, self.placement);
        let mut applied = pin!(async {
            // Else the slot has moved to other nodes since the batch was proposed.
            if placement.installed.me.is_some_and(|me| self.proposer.holders().contains(&me)) {
                parts.replica.apply(placement.slot, batch, items).await?;
            }
            Ok(())
        });
        let at_once = applied.as_mut().now_or_never();
        if !matches!(at_once, Some(Ok(()))) && !fault_injection::is("told-before-applied") {
            // Others need not wait for a disk that stands still: they are told, and this node no longer reads the slot alone.
            parts.replica.read_leases.drop(placement.slot);
        }
        let decided = placement.ballot(&Message::Decided(batch), parts.replica.now());
        // A node that stops waits for the answers.
        let operation = parts.replica.begin_operation();
        for member in self.proposer.holders().into_iter().filter(|&member| placement.installed.me != Some(member))
        {
            if let Some(peer) = parts.peers.by_index(member) {
                // Should it not arrive, the next proposal tells, or the holder finds out.
                let operation = operation.clone();
                let _ = peer.send(Bytes::new(), placement.placement_epoch, decided.clone(), |_| drop(operation));
            }
        }
        match at_once {
            Some(applied) => applied,
            None => applied.await,
        }
    }
}

fn unexpected_step() -> BallotError {
    unavailable("internal error: unexpected step of a proposer").into()
}
