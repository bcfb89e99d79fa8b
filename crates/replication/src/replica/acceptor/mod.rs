//! The CASPaxos acceptor: stores each hash slot's *record* (its promised ballot and last accepted batch), and answers the slots'
//! leaders. See `dynamo::transaction`.
//!
//! A batch's objects are merged into the local data once the batch is decided. Until then, local reads of its keys wait. A record
//! and the objects that change with it are written in one storage *commit*. Changes are visible before their commit is durable, and
//! are rolled back if it fails.

mod hold;
mod patches;
mod prefetch;
mod purpose;
mod records;
mod stored_replies;
mod undecided;

pub use records::check_records;

use crate::invariant::Invariant;
use crate::replica::data::{Foundation, ObjectStore};
use crate::replica::error::ReplicaError;
use crate::replica::flush::Flushes;
use crate::replica::pause::Pauses;
use crate::replica::storage_key::slot_token;
use crate::replica::table::Table;
use crate::ring_state::RingState;
use crate::storage::{Committer, EngineError, Purpose, Submitted};
use annulus_store::config::Limits;
use bytes::Bytes;
use dynamo::transaction::{Answer, BallotNumber, BatchId, Item, Items, Message, Proposal, Record, Rejection};
use patches::clear_if_omitted;
use prefetch::MessageQueues;
use records::{IDLE_RECEIPTS_BYTES_MAX, Records, SlotKey, decode, decode_header, slot_key};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Approximate size of a record, excluding the keys and objects of its batch.
const RECORD_BYTES: usize = 256;

/// What a replica must have in order to accept a proposal.
#[derive(Default)]
struct Conditions<'a> {
    /// Keys, each with the hash that its local copy must have.
    keys: &'a [(Bytes, u64)],
    /// Whether the record must hold the previous batch, because the proposal omits that batch's objects.
    needs_previous_batch: bool,
}

/// This node as a replica of transactions. Only it reads and writes records.
pub struct Acceptor {
    records: Records,
    /// Keeps each hash slot's Paxos messages in order while they wait for the disk.
    message_queues: MessageQueues,
    /// How long a read waits for an undecided batch.
    undecided_timeout: Duration,
    ring: Arc<RingState>,
    committer: Committer,
    pauses: Arc<Pauses>,
    flushes: Arc<Flushes>,
    data: Arc<ObjectStore>,
}

impl Acceptor {
    pub(super) fn open(
        table: Table,
        limits: &Limits,
        foundation: &Foundation,
        data: Arc<ObjectStore>,
    ) -> Result<Self, EngineError> {
        Ok(Self {
            committer: table.committer.clone(),
            records: Records::open(table)?,
            message_queues: MessageQueues::default(),
            undecided_timeout: limits.replica_timeout,
            ring: foundation.ring.clone(),
            pauses: foundation.pauses.clone(),
            flushes: foundation.flushes.clone(),
            data,
        })
    }

    /// Blocks until every change that is being admitted is in the commit queue.
    pub(crate) fn wait_for_writers(&self) {
        self.records.table.overlay.fence();
        self.data.fence();
    }

    /// Handles a message from a slot's leader, provided that the leader's placement epoch matches this node's. If a [`Submitted`]
    /// commit is returned, the caller must await it before sending the answer.
    ///
    /// # Errors
    /// [`ReplicaError`]. Nothing is changed in that case.
    pub async fn handle_message(
        &self,
        slot: u16,
        message: Message,
        placement_epoch: u64,
    ) -> Result<(Answer, Option<Submitted>), ReplicaError> {
        // While the guard is held, later messages for the slot wait.
        let _guard = self.prefetch_for(slot, &message).await;
        match message {
            Message::Prepare(ballot) => {
                let promise = |record: &mut Record| match record.promise(ballot) {
                    Ok(()) => {
                        let accepted = record.last_accepted(|key| Ok(self.data.local_copy(key)?.item.object));
                        accepted.map(|accepted| (Items::new(), Answer::Promised(accepted.map(Box::new))))
                    }
                    Err(promised) => Ok((Items::new(), Answer::Refused(promised))),
                };
                self.update_record(slot, Some(placement_epoch), (Purpose::NewData, /* batch_bytes */ 0), promise)
                    .await
            }
            Message::Read { ballot, decided, keys } => {
                // Wait for any `FLUSHDB` that is in progress on these keys.
                self.flushes.wait_for_announced(keys.iter().map(key_of)).await;
                // `decided` is the last batch that the leader knows to be decided. Apply it first, so that the reads see its writes.
                if let Some(id) = decided.filter(|_| self.records.may_be_undecided(slot)) {
                    self.apply(slot, id, Items::new()).await?;
                }
                // Read under the record's lock, so that the writes of a higher ballot are ordered after all of these reads.
                let answer = self.records.inspect(slot, |record| -> Result<Answer, ReplicaError> {
                    // Fails unless the leader's placement epoch matches this node's.
                    self.data.admit(slot_token(slot), placement_epoch)?;
                    if let Err(promised) = record.check_promise(ballot) {
                        return Ok(Answer::Refused(promised));
                    }
                    let objects = keys.iter().map(|(key, hash)| {
                        let copy = self.data.local_copy(key)?;
                        // Return the object only if it differs from the leader's copy.
                        Ok((copy.hash != *hash).then_some(copy.item.object))
                    });
                    Ok(Answer::Objects(objects.collect::<Result<_, ReplicaError>>()?))
                });
                Ok((answer??, None))
            }
            Message::Accept(proposal) => self.accept(slot, proposal, Conditions::default(), placement_epoch).await,
            Message::AcceptIfCopiesMatch(mut proposal, keys) => {
                self.flushes.wait_for_announced(keys.iter().map(key_of)).await;
                let needs_previous_batch = clear_if_omitted(&mut proposal.previous_writes);
                // Apply the previous batch first, because the leader's hashes include its writes.
                let previous_writes = proposal.previous_writes.iter().filter(|item| !item.object.is_empty());
                let mut previous_writes: Items = previous_writes.cloned().collect();
                // Skip the previous batch's objects if this node has accepted that batch, because the record already has them. If a
                // failed commit rolls back that acceptance, `Record::accept` merges the objects from the proposal instead.
                if !previous_writes.is_empty()
                    && self.records.inspect(slot, |record| record.has_previous_batch(&proposal))?
                {
                    previous_writes.clear();
                }
                if let Some(previous_batch) = proposal.previous_batch
                    && (!previous_writes.is_empty() || self.records.may_be_undecided(slot))
                {
                    self.apply(slot, previous_batch, previous_writes).await?;
                }
                if !self.apply_patches(&mut proposal.items)? {
                    // A patch does not fit the local copy. One possible cause is that the slot has moved away from
                    // this node. Check for that first, because the leader must learn of it.
                    self.data.admit(slot_token(slot), placement_epoch)?;
                    return Ok((Answer::CopiesDiffer, None));
                }
                self.accept(slot, proposal, Conditions { keys: &keys, needs_previous_batch }, placement_epoch)
                    .await
            }
            Message::Decided(id) => {
                self.apply(slot, id, Items::new()).await?;
                Ok((Answer::Accepted, None))
            }
        }
    }

    /// Accepts a batch, provided that the conditions hold.
    async fn accept(
        &self,
        slot: u16,
        proposal: Proposal,
        Conditions { keys, needs_previous_batch }: Conditions<'_>,
        placement_epoch: u64,
    ) -> Result<(Answer, Option<Submitted>), ReplicaError> {
        Invariant::IntentHasOtherHome
            .require(proposal.condition.is_none_or(|condition| condition.home != slot))?;
        let bytes: usize = proposal.items.iter().chain(&proposal.previous_writes).map(bytes_of).sum();
        // A batch without writes counts as empty, even if it has receipts. Otherwise a full disk would keep a new
        // leader from taking over the slot.
        let bytes = if bytes == 0 { 0 } else { bytes + proposal.receipts.len() };
        // The purpose determines whether the write is allowed while the disk is full.
        let purpose = self.purpose_of_proposal(&proposal)?;
        let accept = |record: &mut Record| {
            // A backup briefly pauses cross-slot transactions to take its snapshot. The pause blocks only new intents. An intent
            // that is proposed again in a later ballot is allowed, because resolving other intents may depend on it. Accepting it is
            // safe, because that cannot make its transaction commit. Only an intent has a `condition`.
            let is_new_intent = proposal.condition.is_some() && proposal.id.ballot == proposal.ballot;
            if is_new_intent && self.pauses.is_any_active() {
                return Err(ReplicaError::Undecided);
            }
            if needs_previous_batch && !record.has_previous_batch(&proposal) && !record.has_accepted(proposal.id) {
                return Ok((Items::new(), Answer::CopiesDiffer));
            }
            for (key, hash) in keys {
                if self.data.local_copy(key)?.hash != *hash {
                    return Ok((Items::new(), Answer::CopiesDiffer));
                }
            }
            match record.accept(proposal) {
                Ok(decided) => Ok((decided, Answer::Accepted)),
                Err(Rejection::Promised(promised)) => Ok((Items::new(), Answer::Refused(promised))),
                // Another batch was accepted after the [check](Self::missing_keys) for missing objects.
                Err(Rejection::MissingKeys(_)) => Err(ReplicaError::Undecided),
            }
        };
        self.update_record(slot, Some(placement_epoch), (purpose, bytes), accept).await
    }

    /// If a proposal would displace the slot's undecided batch, returns the keys of that batch that the proposal lacks. Their current
    /// objects must be added to the proposal before it can be accepted: see [`Record::missing_keys`].
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub(crate) fn missing_keys(&self, slot: u16, proposal: &Proposal) -> Result<Vec<Bytes>, ReplicaError> {
        if !self.records.may_be_undecided(slot) {
            return Ok(Vec::new());
        }
        self.records.inspect(slot, |record| record.missing_keys(proposal))
    }

    /// Merges a decided batch into the local data. The writes are taken from the record if this node has accepted the batch, and
    /// otherwise from `items`, which may be empty.
    ///
    /// The placement epoch is not checked. Even if the preference list has changed, a quorum of both the old and the new list has
    /// the batch before the new list serves requests.
    ///
    /// # Errors
    /// [`ReplicaError`]. Nothing is changed in that case.
    pub async fn apply(&self, slot: u16, id: BatchId, mut items: Items) -> Result<(), ReplicaError> {
        self.defer_batch(slot, |record| !items.is_empty() && !record.has_accepted(id)).await;
        // A batch that was accepted here before the disk filled up is applied from its record, without reserving more space.
        if !self.committer.has_disk_space() && self.undecided_batch(slot)? == Some(id) {
            items.clear();
        }
        let purpose = self.purpose_of_items(&items)?;
        let bytes = items.iter().map(bytes_of).sum();
        let decide = |record: &mut Record| {
            let accepted = record.decide(id);
            Ok((if accepted.is_empty() { items } else { accepted }, ()))
        };
        self.update_record(slot, None, (purpose, bytes), decide).await.map(drop)
    }

    /// Updates a slot's record with `change`, and merges the items that `change` returns into the local data, in one commit.
    /// `bytes` is the size of the batch's writes. `placement_epoch` must match this node's, unless it is `None`.
    async fn update_record<R>(
        &self,
        slot: u16,
        placement_epoch: Option<u64>,
        (purpose, bytes): (Purpose, usize),
        change: impl FnOnce(&mut Record) -> Result<(Items, R), ReplicaError>,
    ) -> Result<(R, Option<Submitted>), ReplicaError> {
        // A change with `bytes == 0` is allowed even on a full disk. The node can therefore still make promises, which transactions
        // need in order to read. It can also still apply a batch that it has already accepted.
        let reservation = match bytes == 0 && !self.committer.has_disk_space() {
            true => self.committer.reserve_maintenance().await,
            false => self.committer.reserve_for(purpose, bytes + RECORD_BYTES).await?,
        };
        // Changes without an epoch need not be durable, so their commit can be deferred. A batch that is applied is already durable
        // in the records of a quorum.
        let reservation = if placement_epoch.is_none() { reservation.deferred() } else { reservation };
        let mut is_decided = false;
        let mut is_wait_over = false;
        let change_record = |current: Option<Bytes>| {
            placement_epoch
                .map_or(Ok(()), |placement_epoch| self.data.admit(slot_token(slot), placement_epoch))?;
            let mut record = decode(current.clone())?;
            let undecided_before = record.undecided();
            let promised_before = record.promised();
            Invariant::UndecidedSlotIsFlagged
                .check(undecided_before.is_none() || self.records.may_be_undecided(slot));
            let (items, result) = change(&mut record)?;
            let kept_promise = Invariant::PromiseNeverDecreases.require(record.promised() >= promised_before);
            // A change without an epoch may apply a decided batch, which must not be refused.
            placement_epoch.map_or(Ok(()), |_| kept_promise)?;
            is_decided = record.undecided().is_none();
            // Tasks that wait for the previously undecided batch can continue if it was decided or replaced.
            is_wait_over = undecided_before.is_some_and(|before| record.undecided() != Some(before));
            if !is_decided {
                self.records.mark_undecided(slot);
            }
            if is_wait_over || !items.is_empty() {
                self.pauses.observe(slot, &record, &items);
            }
            let encoded = record.encode_after(&slot_key(slot));
            let has_changed = match current {
                Some(current) => current != encoded[size_of::<SlotKey>()..],
                None => record != Record::default(),
            };
            if has_changed && record.receipts_bytes() > IDLE_RECEIPTS_BYTES_MAX {
                self.records.large_receipts.lock().insert(slot, Instant::now());
            }
            Ok((has_changed.then_some(encoded), items, result))
        };
        let record = (&self.records.table, &slot_key(slot)[..]);
        let changed = self.data.update_with_record(record, slot, reservation, change_record)?;
        if is_decided && self.records.may_be_undecided(slot) {
            self.records.unmark_if_decided(slot)?;
        } else if is_wait_over {
            self.records.wake(slot);
        }
        Ok(changed)
    }

    /// Returns the keys of the last batch that was accepted on a slot, and of the batch before it. The list is empty if the record
    /// cannot be read.
    fn keys_of_last_batch(&self, slot: u16) -> Vec<Bytes> {
        let found =
            self.records.inspect(slot, |record| record.last_accepted(|_| Ok::<_, Infallible>(Bytes::new())));
        let Ok(Ok(Some(batch))) = found else { return Vec::new() };
        batch.items.into_iter().chain(batch.previous_writes).map(|item| item.key).collect()
    }

    /// Returns the highest ballot that this node has promised for a slot.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn promised(&self, slot: u16) -> Result<BallotNumber, ReplicaError> {
        let (promised, _) =
            self.records.table.inspect(&slot_key(slot), |record| decode_header(record.as_deref()))??;
        Ok(promised)
    }

    /// Returns whether the slot is ready, on this node, for the next change of its preference lists. It is ready if its last batch was
    /// accepted in `placement_epoch` and is decided, or if this node has never accepted a batch on it. See
    /// [`Record::is_decided_in_epoch`].
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub(crate) fn is_decided_in_epoch(&self, slot: u16, placement_epoch: u64) -> Result<bool, ReplicaError> {
        self.records.inspect(slot, |record| record.is_decided_in_epoch(placement_epoch))
    }

    /// Removes the record of a slot, provided that this node no longer replicates the slot. Forgetting promises is safe here: if
    /// the node rejoins the slot, its promises do not count while it copies the slot's data.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub(crate) async fn remove_transaction_record(&self, slot: u16) -> Result<(), ReplicaError> {
        let reservation = self.committer.reserve_maintenance().await;
        self.records.table.remove_if(&slot_key(slot), reservation, |_| {
            let Some(installed) = self.ring.load() else { return false };
            installed.me.is_some_and(|me| !installed.placement(slot_token(slot)).contains(me))
        })?;
        self.records.unmark_if_decided(slot)
    }
}

fn key_of((key, _hash): &(Bytes, u64)) -> &Bytes {
    key
}

fn bytes_of(item: &Item) -> usize {
    item.key.len() + item.object.len()
}
