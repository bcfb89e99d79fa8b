//! The leader of a hash slot, which runs the protocol of `dynamo::transaction` with the other replicas over the network.
//!
//! A leader *takes over* by running Paxos phase 1 with a new ballot. It then proposes *batches*, each with the writes of one or more
//! transactions. The ballot ends when another replica takes over, the preference lists change, or a commit to the local disk fails.
//! If it ends after a batch was proposed, the next ballot determines that batch's outcome.
//!
//! In a two-phase commit across slots, a slot's part is an *intent*: a batch that is decided only if the transaction commits in its
//! home slot. Until the leader knows that outcome, the intent is *in doubt*.

use super::error::BallotError;
use super::leaders::{is_me, leader_of};
use super::placement::SlotPlacement;
use super::replicas::PastRounds;
use super::round::Shortening;
use super::{Transactions, unavailable};
use crate::peers::Peer;
use crate::quorum::QuorumClient;
use crate::quorum::codec::decode_error;
use crate::quorum::replicate::Replication;
use crate::replica::ReplicaError;
use crate::storage::RollbackMark;
use annulus_proto::v1::request::Operation;
use bytes::Bytes;
use dynamo::object::{Actor, Object};
use dynamo::transaction::{
    BallotNumber, BatchId, CommitCondition, Fencing, Item, Items, Message, NewBatch, Proposer, Receipts, Step,
    TransactionId,
};
use futures::FutureExt;
use parking_lot::MutexGuard;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A leader skips the quorum read before a proposal only if it has heard from another replica within this time. A partitioned
/// leader therefore fails in the read, before it proposes anything, and its clients know that nothing was written. Safety does not
/// depend on this limit.
const LAST_CONTACT_MAX: Duration = Duration::from_millis(200);
/// Another leader's ballot counts as a preemption only if this node has used the slot within this time.
const DUEL_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// A leader that was preempted takes over, completes the last proposal, reads its keys, and may propose its batch again.
const ROUNDS_TO_FINISH: u32 = 4;

/// The state that a leader retains between batches.
#[derive(Default)]
pub(super) struct Leadership {
    /// The current ballot, or `None` if the leader must take over first.
    pub(super) proposer: Option<Box<Proposer>>,
    /// Taken when the ballot started. A commit that fails later may have rolled back the ballot's writes.
    mark: RollbackMark,
    /// The value of `NodeClock::rewind_count` when the ballot started.
    rewinds: u64,
    /// The ring epoch at the last comparison of the slot's lists with those of the ballot.
    ring_epoch: u64,
    past_rounds: PastRounds,
    /// When this node last started a batch or a takeover.
    last_attempt: Option<Instant>,
}

/// This node acting as the leader of a slot. Dropping it ends the ballot, unless the ballot is [kept](Leader::keep_ballot).
pub(super) struct Leader<'a> {
    transactions: &'a Arc<Transactions>,
    placement: &'a SlotPlacement,
    leadership: &'a mut Leadership,
    proposer: Box<Proposer>,
}

/// A leader's ballot after a quorum has accepted its intent. Dropping it ends the ballot.
pub(super) struct Prepared(pub(super) Box<Proposer>);

impl Leadership {
    /// Returns the former leader, if it has just preempted this node although this node is now the slot's first
    /// replica.
    fn preempting_predecessor(&self, quorum: &QuorumClient, slot: u16) -> Result<Option<Arc<Peer>>, BallotError> {
        if self.last_attempt.is_none_or(|attempt| attempt.elapsed() > DUEL_INTERVAL_MAX) {
            return Ok(None);
        }
        let rival = self.past_rounds.highest_ballot.max(quorum.replica.acceptor.promised(slot)?).actor.node();
        if rival == quorum.ring.node_id() || !leader_of(quorum, slot).is_ok_and(|leader| is_me(quorum, leader)) {
            return Ok(None);
        }
        Ok(quorum.peers.by_node_id(rival))
    }
}

/// Gives a former leader the time to learn the outcome of its last proposal, for which it needs a ballot of its
/// own. Without this wait, a slow former leader of a busy slot would be preempted every time, and its clients
/// would get `UNCERTAIN`.
async fn wait_for_predecessor(predecessor: Arc<Peer>, wait_max: Duration) {
    for _ in 0..ROUNDS_TO_FINISH {
        // Do not wait for a sick leader. The nodes that have sent it transactions do not wait for it either, and
        // resend them.
        if predecessor.is_up() && !predecessor.is_unfit() {
            sleep(predecessor.round_time().min(wait_max / ROUNDS_TO_FINISH)).await;
        }
    }
}

impl<'a> Leader<'a> {
    /// Continues the current ballot, or takes over with a higher ballot. Also *fences* the ballot `fence`, if given: afterwards, each
    /// batch of that ballot is either decided or can never be decided. Fails if the slot has an in-doubt intent.
    pub(super) async fn begin(
        transactions: &'a Arc<Transactions>,
        placement: &'a SlotPlacement,
        leadership: &'a mut Leadership,
        fence: Option<BallotNumber>,
    ) -> Result<Self, BallotError> {
        match Self::take_over(transactions, placement, leadership, fence).await? {
            (leader, None) => Ok(leader),
            (_, Some(condition)) => Err(BallotError::InDoubt(condition)),
        }
    }

    /// Continues a [kept](Leader::keep_ballot) ballot without any checks. The slot must have stayed locked since `keep_ballot`.
    pub(super) fn resume(
        transactions: &'a Arc<Transactions>,
        placement: &'a SlotPlacement,
        leadership: &'a mut Leadership,
    ) -> Result<Self, BallotError> {
        let proposer = leadership.proposer.take().ok_or(BallotError::Preempted)?;
        Ok(Self { transactions, placement, leadership, proposer })
    }

    /// Fences the ballot `fence`, and then reads a key. Unlike [`Self::begin`], this works while the slot has an in-doubt intent.
    pub(super) async fn fence_and_read(
        transactions: &'a Arc<Transactions>,
        placement: &'a SlotPlacement,
        leadership: &'a mut Leadership,
        fence: BallotNumber,
        key: Bytes,
    ) -> Result<Object, BallotError> {
        let (mut leader, in_doubt) = Self::take_over(transactions, placement, leadership, Some(fence)).await?;
        if in_doubt.is_some() {
            // Propose the intent again without resolving it. That fences the earlier ballots.
            leader.proposer.resolve(/* unknown_outcome */ None);
            let Step::Prepared(_) = leader.run_proposer().await? else { return Err(unexpected_step()) };
        }
        let (_, object) = leader.read(BTreeSet::from([key])).await?.pop().ok_or_else(unexpected_step)?;
        if in_doubt.is_none() {
            leader.keep_ballot();
        }
        Ok(object)
    }

    /// Continues the current ballot, or takes over with a higher ballot. If the takeover finds an in-doubt intent, the result also has
    /// the intent's commit condition.
    async fn take_over(
        transactions: &'a Arc<Transactions>,
        placement: &'a SlotPlacement,
        leadership: &'a mut Leadership,
        fence: Option<BallotNumber>,
    ) -> Result<(Self, Option<CommitCondition>), BallotError> {
        let replica = &transactions.quorum.replica;
        // Load the slot's Paxos state into the cache.
        replica.acceptor.prefetch_record(placement.slot).await;
        if let Some(predecessor) = leadership.preempting_predecessor(&transactions.quorum, placement.slot)? {
            Box::pin(wait_for_predecessor(predecessor, transactions.quorum.limits.replica_timeout)).await;
        }
        leadership.last_attempt = Some(Instant::now());
        let mark = replica.committer().wait_for_rollbacks().await;
        let promised = replica.acceptor.promised(placement.slot)?;
        let ring_epoch = placement.installed.view.epoch();
        let is_same_ring = std::mem::replace(&mut leadership.ring_epoch, ring_epoch) == ring_epoch;
        if let Some(proposer) = leadership.proposer.take()
            && (is_same_ring || *proposer.lists() == placement.lists())
            && leadership.mark == mark
            && leadership.rewinds == replica.clock.rewind_count()
            // A higher promise means that another leader has taken over, so proposals in this ballot would fail.
            && promised <= proposer.ballot()
            && fence.is_none_or(|fence| proposer.has_fenced(fence))
        {
            let leader = Self { transactions, placement, leadership, proposer };
            leader.expire_receipts();
            return Ok((leader, None));
        }
        transactions.check_can_lead(placement)?;
        if promised != BallotNumber::default() && promised.actor.node() != transactions.quorum.ring.node_id() {
            transactions.statistics.leader_changes.inc();
        }
        leadership.mark = mark;
        leadership.rewinds = replica.clock.rewind_count();
        let highest = leadership.past_rounds.highest_ballot.max(promised).max(fence.unwrap_or_default());
        let ballot = BallotNumber::above(highest, replica.data.transaction_actor());
        leadership.past_rounds.highest_ballot = ballot;
        let fencing = if fence.is_some() { Fencing::Immediate } else { Fencing::Deferred };
        let proposer = Box::new(Proposer::take_over(placement.lists(), ballot, fencing));
        let mut leader = Self { transactions, placement, leadership, proposer };
        let mut step = leader.run_proposer().await?;
        leader.adopt_receipts()?;
        if let Step::InDoubt(condition) = step {
            let Some(is_committed) = transactions.known_outcome(condition).await else {
                return Ok((leader, Some(condition)));
            };
            transactions.statistics.resolved_intents.inc();
            step = match leader.proposer.resolve(Some(is_committed)).ok_or_else(unexpected_step)? {
                Step::Send => leader.run_proposer().await?,
                step => step,
            };
        }
        match step {
            Step::TookOver => {}
            Step::Decided(batch, items) => {
                replica.data.prefetch(items.iter().map(|item| &item.key)).await;
                leader.apply(batch, items).await?;
            }
            _ => return Err(unexpected_step()),
        }
        Ok((leader, None))
    }

    /// Replaces this node's copy of the slot's receipts with those that the takeover has found.
    fn adopt_receipts(&mut self) -> Result<(), BallotError> {
        let found = self.proposer.take_found_receipts();
        self.receipts().take_over(found, self.transactions.now_ms()).map_err(decode_error)?;
        self.expire_receipts();
        Ok(())
    }

    fn expire_receipts(&self) {
        self.transactions.expire_receipts(std::iter::once(self.placement.slot));
    }

    /// Returns the receipts of the transactions that this ballot and earlier ones have executed.
    pub(super) fn receipts(&self) -> MutexGuard<'a, Receipts> {
        self.transactions.slot(self.placement.slot).receipts.lock()
    }

    /// Keeps the ballot for the next batch.
    pub(super) fn keep_ballot(self) {
        self.leadership.proposer = Some(self.proposer);
    }

    pub(super) fn ballot(&self) -> BallotNumber {
        self.proposer.ballot()
    }

    /// Whether this node has promised a higher ballot to another leader.
    pub(super) fn is_preempted(&self) -> Result<bool, BallotError> {
        Ok(self.transactions.quorum.replica.acceptor.promised(self.placement.slot)? > self.ballot())
    }

    /// Returns the actor of all writes in the ballot.
    pub(super) fn actor(&self) -> Actor {
        self.ballot().actor
    }

    /// Whether a batch may be computed from this node's copies of its keys, without a quorum read.
    pub(super) fn may_use_local_copies(&self) -> bool {
        let lists = self.proposer.lists();
        let peers = &self.transactions.quorum.peers;
        let is_recent = |peer: Arc<Peer>| peer.is_up() && peer.health().was_heard_within(LAST_CONTACT_MAX);
        let (read_list, _) = &lists.reading;
        let mut other_replicas = read_list.iter().filter_map(|&member| peers.by_index(member));
        // Such a batch is decided only once this node has stored it.
        peers.diagnosis().unfit.is_none() && lists.allows_local_copies() && other_replicas.any(is_recent)
    }

    /// Returns the required number of acknowledgements if it exceeds the quorum that every batch needs anyway.
    pub(super) fn acks_above_quorum(&self, required_acks: Option<u8>) -> Option<usize> {
        let lists = &self.proposer.lists().accepting;
        required_acks.map(usize::from).filter(|&count| lists.iter().any(|list| count > list.required))
    }

    /// Reads keys from a quorum. A plain write that may be on only one replica is first written back. Otherwise a read-only
    /// transaction could return a value that later reads miss.
    pub(super) async fn read(&mut self, keys: BTreeSet<Bytes>) -> Result<Vec<(Bytes, Object)>, BallotError> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let replica = &self.transactions.quorum.replica;
        let installed = &self.placement.installed;
        let local_copies = keys.iter().map(|key| replica.data.local_copy(key)).collect::<Result<Vec<_>, _>>()?;
        self.proposer.read(local_copies);
        let Step::Read(objects) = self.run_proposer().await? else { return Err(unexpected_step()) };
        let differing = self.proposer.differing().iter().map(|&index| &objects[index]);
        let write_backs: Vec<_> = differing
            .filter(|(_, object)| object.is_winner_plain_write())
            .map(|(key, object)| {
                Replication::write_back(&self.transactions.quorum, installed, key, object.encode())
            })
            .collect();
        for write_back in write_backs {
            write_back.wait_for_write_back().await?;
        }
        Ok(objects)
    }

    /// Confirms with a quorum that no higher ballot has been promised.
    pub(super) async fn confirm_ballot(&mut self) -> Result<(), BallotError> {
        self.proposer.read(Vec::new());
        self.run_proposer().await.map(drop)
    }

    /// Proposes a batch with the writes `items` and with receipts for `replies`, and applies it once a quorum has accepted it.
    ///
    /// If the batch was computed from local copies, `local_hashes` has the hash of each copy. Replicas check that their copies match.
    /// `required_acks` is the number of replicas that must accept the batch, or 0 if a quorum is enough.
    pub(super) async fn decide(
        mut self,
        items: Items,
        replies: BTreeMap<TransactionId, Option<Bytes>>,
        local_hashes: Option<Vec<(Bytes, u64)>>,
        required_acks: usize,
    ) -> Result<(), BallotError> {
        let presumed_current = self.leadership.past_rounds.report_late_acceptances(&mut self.proposer);
        let batch = self.new_batch(items, replies).await?;
        let mut shortening = Shortening { patched: None, presumed_current };
        match local_hashes.zip(self.placement.installed.me) {
            Some((keys, me)) => {
                shortening.patched = self.transactions.quorum.replica.acceptor.create_patches(&batch.items)?;
                self.proposer.propose_from_local(me, keys, batch)
            }
            None => self.proposer.propose(batch, required_acks),
        };
        let step = self.run_proposer_with(Some(&shortening)).await?;
        self.finish(step).await
    }

    /// Runs the first phase of two-phase commit: proposes an intent, and waits until a quorum has accepted it. `required_acks` is as
    /// for [`Self::decide`].
    pub(super) async fn prepare(
        mut self,
        items: Items,
        condition: CommitCondition,
        required_acks: usize,
    ) -> Result<Prepared, BallotError> {
        self.leadership.past_rounds.report_late_acceptances(&mut self.proposer);
        let batch = self.new_batch(items, BTreeMap::new()).await?;
        self.proposer.prepare(batch, required_acks, condition);
        let Step::Prepared(intent) = self.run_proposer().await? else { return Err(unexpected_step()) };
        let replica = &self.transactions.quorum.replica;
        let slot = self.placement.slot;
        // The transaction may commit from now on. Reads under a lease wait only for intents that this node has stored, so drop the
        // slot's read lease if this node has not stored the intent.
        if replica.acceptor.undecided_batch(slot)? != Some(intent) {
            replica.read_leases.drop_slot(slot);
        }
        Ok(Prepared(self.proposer))
    }

    /// Applies an intent whose transaction has committed in its home slot.
    pub(super) async fn commit(
        transactions: &'a Arc<Transactions>,
        placement: &'a SlotPlacement,
        leadership: &'a mut Leadership,
        Prepared(mut proposer): Prepared,
    ) -> Result<(), BallotError> {
        let step = proposer.commit().ok_or_else(unexpected_step)?;
        Self { transactions, placement, leadership, proposer }.finish(step).await
    }

    /// Applies a batch that has just been decided, and keeps the ballot.
    async fn finish(self, step: Step) -> Result<(), BallotError> {
        let Step::Decided(batch, items) = step else { return Err(unexpected_step()) };
        self.receipts().mark_decided();
        // End the ballot if applying fails, because the local copies are then not a valid base for another batch.
        if self.apply(batch, items).await.is_ok() {
            self.keep_ballot();
        }
        Ok(())
    }

    /// Returns the content of the next proposal, and adds receipts for `replies` to the slot's receipts. If the
    /// proposal is not decided, the ballot must end, because these receipts would then be false.
    async fn new_batch(
        &mut self,
        items: Items,
        replies: BTreeMap<TransactionId, Option<Bytes>>,
    ) -> Result<NewBatch, BallotError> {
        let previous_writes = self.previous_writes(&items).await?;
        let mut receipts = self.receipts();
        let now_ms = self.transactions.now_ms();
        for (id, reply) in replies {
            match reply {
                Some(reply) => receipts.add(id, &reply, now_ms),
                None => receipts.add_without_reply(id, now_ms),
            }
        }
        Ok(NewBatch { items, previous_writes, receipts: receipts.propose(now_ms) })
    }

    /// Returns the keys that the previous batch wrote, with their current objects if any replica may have missed that batch. Also
    /// prefetches the keys of `items`, the writes of the next batch.
    async fn previous_writes(&self, items: &[Item]) -> Result<Items, BallotError> {
        let replica = &self.transactions.quorum.replica;
        let keys = self.proposer.previous_keys();
        let needs_objects = self.proposer.needs_previous_objects();
        let previous_keys = keys.iter().filter(|_| needs_objects);
        replica.data.prefetch(items.iter().map(|item| &item.key).chain(previous_keys)).await;
        let mut writes = Items::with_capacity(keys.len());
        for key in keys {
            let object = if needs_objects { replica.data.local_copy(key)?.item.object } else { Bytes::new() };
            writes.push(Item { key: key.clone(), object });
        }
        // After a failed disk commit, the objects that were read may lack the previous batch.
        if replica.committer().has_failed_since(self.leadership.mark) {
            Err(BallotError::Preempted)
        } else {
            Ok(writes)
        }
    }

    fn run_proposer(&mut self) -> impl Future<Output = Result<Step, BallotError>> {
        self.run_proposer_with(None)
    }

    fn run_proposer_with(
        &mut self,
        shortening: Option<&Shortening>,
    ) -> impl Future<Output = Result<Step, BallotError>> {
        self.transactions.run_proposer(
            self.placement,
            &mut self.leadership.past_rounds,
            &mut self.proposer,
            shortening,
        )
    }

    /// Applies a decided batch, and notifies the other replicas so that they apply it too. Fails if it could not be applied
    /// locally.
    async fn apply(&self, batch: BatchId, items: Items) -> Result<(), ReplicaError> {
        let quorum = &self.transactions.quorum;
        let placement = self.placement;
        let mut applied = pin!(async {
            // The slot may have moved to other nodes since the batch was proposed.
            if placement.installed.me.is_some_and(|me| self.proposer.replicas().contains(&me)) {
                quorum.replica.acceptor.apply(placement.slot, batch, items).await?;
            }
            Ok(())
        });
        let immediate_result = applied.as_mut().now_or_never();
        if !matches!(immediate_result, Some(Ok(()))) {
            // The other replicas are notified below, so they may return the batch's values before this node has applied the batch.
            // Drop the slot's read lease, because a local read could then return an older value.
            quorum.replica.read_leases.drop_slot(placement.slot);
        }
        let decided = placement.paxos_message(&Message::Decided(batch), quorum.replica.clock.now());
        for member in self.proposer.replicas().into_iter().filter(|&member| placement.installed.me != Some(member))
        {
            if let Some(peer) = quorum.peers.by_index(member) {
                // If this message is lost, the replica learns the decision from the next proposal or through recovery.
                peer.notify(placement.placement_epoch, Operation::Paxos(decided.clone()));
            }
        }
        match immediate_result {
            Some(applied) => applied,
            None => applied.await,
        }
    }
}

fn unexpected_step() -> BallotError {
    unavailable("internal error: unexpected step of a proposer").into()
}
