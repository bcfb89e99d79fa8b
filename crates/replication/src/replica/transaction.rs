//! The CASPaxos acceptor: stores each hash slot's *record* (its promised ballot and last accepted batch), and answers the slots'
//! leaders. See `dynamo::transaction`.
//!
//! A batch's objects are merged into the local data once the batch is decided. Until then, local reads of its keys wait. A record
//! and the objects that change with it are written in one storage *commit*. Changes are visible before their commit is durable, and
//! are rolled back if it fails.

use super::objects::RecordChange;
use super::patches::clear_if_omitted;
use super::storage_key::temporary_key;
use super::{Objects, Replica, ReplicaError, token_and_key};
use crate::fault_injection;
use crate::storage::{EngineError, Keyspace, Purpose, ScanRange, Submitted};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{CodecError, Object};
use dynamo::token::{SLOTS, Token, slot, slot_tokens};
use dynamo::transaction::{
    Answer, BallotNumber, BatchId, CommitCondition, Item, Items, LocalCopy, Message, Proposal, Record, Rejection,
};
use futures::future::try_join_all;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// Number of notifiers for the tasks that wait for a decision. Several slots share each notifier.
const NOTIFIERS: usize = 256;
/// Approximate size of a record, excluding the keys and objects of its batch.
const RECORD_BYTES: usize = 256;
/// Receipts up to this size stay in the record of an idle slot. Larger ones [lose their replies](Replica::drop_stored_replies).
pub(super) const IDLE_RECEIPTS_BYTES_MAX: usize = 256;

/// The transaction records of all hash slots.
pub(super) struct Records {
    /// The storage for the encoded records, keyed by slot number.
    pub(super) objects: Objects,
    /// For each slot, a flag that is set if its last batch may be undecided. Only the record shows whether it really is.
    undecided: Arc<Vec<AtomicBool>>,
    /// Notified when a batch is decided or replaced. See [`NOTIFIERS`].
    decided: Vec<Notify>,
    /// The slots whose receipts exceed [`IDLE_RECEIPTS_BYTES_MAX`], each with the time at which its record last changed.
    pub(super) large_receipts: Mutex<BTreeMap<u16, Instant>>,
}

/// What a replica must have in order to accept a proposal.
#[derive(Default)]
struct Conditions<'a> {
    /// Keys, each with the hash that its local copy must have.
    keys: &'a [(Bytes, u64)],
    /// Whether the record must hold the previous batch, because the proposal omits that batch's objects.
    needs_previous_batch: bool,
}

impl Records {
    pub(super) fn open(objects: Objects) -> Result<Self, EngineError> {
        let undecided: Arc<Vec<_>> = Arc::new((0..SLOTS).map(|_| AtomicBool::new(false)).collect());
        let mark = |undecided: &[AtomicBool], key: &[u8]| {
            if let Some(slot) = slot_of_key(key).and_then(|slot| undecided.get(usize::from(slot))) {
                slot.store(true, Ordering::Release);
            }
        };
        let mut large_receipts = BTreeMap::new();
        objects.reader.engine().visit(Keyspace::Slots, &ScanRange::everything(), &mut |key, record| {
            let record = Record::decode(Bytes::copy_from_slice(record)).unwrap_or_default();
            if record.undecided().is_some() {
                mark(&undecided, key);
            }
            if record.receipts_bytes() > IDLE_RECEIPTS_BYTES_MAX {
                large_receipts.extend(slot_of_key(key).map(|slot| (slot, Instant::now())));
            }
            ControlFlow::Continue(())
        })?;
        // A rollback may restore a record whose batch is undecided.
        objects.overlay.on_rollback({
            let undecided = undecided.clone();
            Box::new(move |key, _| mark(&undecided, key))
        });
        let decided = (0..NOTIFIERS).map(|_| Notify::new()).collect();
        Ok(Self { objects, undecided, decided, large_receipts: Mutex::new(large_receipts) })
    }

    pub(super) fn may_be_undecided(&self, slot: u16) -> bool {
        self.undecided[usize::from(slot)].load(Ordering::Acquire)
    }

    pub(super) fn inspect<R>(&self, slot: u16, f: impl FnOnce(&Record) -> R) -> Result<R, ReplicaError> {
        let result = self.objects.inspect(&slot_key(slot), |record| Ok::<_, CodecError>(f(&decode(record)?)));
        Ok(result??)
    }

    /// Clears the slot's `undecided` flag if its last batch is decided. In either case, wakes the tasks that wait for the slot.
    fn unmark_if_decided(&self, slot: u16) -> Result<(), ReplicaError> {
        self.objects.inspect(&slot_key(slot), |record| {
            let (_, is_marked_decided) = decode_header(record.as_deref())?;
            if is_marked_decided || decode(record)?.undecided().is_none() {
                self.undecided[usize::from(slot)].store(false, Ordering::Release);
            }
            Ok::<_, CodecError>(())
        })??;
        self.wake(slot);
        Ok(())
    }

    /// Waits until `batch` is no longer the slot's undecided batch.
    pub(super) async fn wait_for(&self, slot: u16, batch: BatchId, deadline: Instant) -> Result<(), ReplicaError> {
        loop {
            let mut woken = std::pin::pin!(self.decided[usize::from(slot) % NOTIFIERS].notified());
            woken.as_mut().enable();
            if self.inspect(slot, Record::undecided)? != Some(batch) {
                return Ok(());
            }
            timeout_at(deadline, woken).await.map_err(|_| ReplicaError::Undecided)?;
        }
    }

    /// Wakes the tasks that wait for a batch on the slot.
    fn wake(&self, slot: u16) {
        self.decided[usize::from(slot) % NOTIFIERS].notify_waiters();
    }
}

impl Replica {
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
                        let accepted = record.last_accepted(|key| Ok(self.local_copy(key)?.item.object));
                        accepted.map(|accepted| (Items::new(), Answer::Promised(accepted.map(Box::new))))
                    }
                    Err(promised) => Ok((Items::new(), Answer::Refused(promised))),
                };
                let batch_bytes = 0;
                self.update_record(slot, Some(placement_epoch), (Purpose::NewData, batch_bytes), promise).await
            }
            Message::Read { ballot, decided, keys } => {
                // Wait for any `FLUSHDB` that is in progress on these keys.
                self.announced_flushes().wait(keys.iter().map(key_of)).await;
                // `decided` is the last batch that the leader knows to be decided. Apply it first, so that the reads see its writes.
                if let Some(id) = decided.filter(|_| self.records.may_be_undecided(slot)) {
                    self.apply(slot, id, Items::new()).await?;
                }
                // Read under the record's lock, so that the writes of a higher ballot are ordered after all of these reads.
                let answer = self.records.inspect(slot, |record| -> Result<Answer, ReplicaError> {
                    // Fails unless the leader's placement epoch matches this node's.
                    self.admit(slot_token(slot), placement_epoch)?;
                    if let Err(promised) = record.check_promise(ballot) {
                        return Ok(Answer::Refused(promised));
                    }
                    let objects = keys.iter().map(|(key, hash)| {
                        let copy = self.local_copy(key)?;
                        // Return the object only if it differs from the leader's copy.
                        Ok((copy.hash != *hash).then_some(copy.item.object))
                    });
                    Ok(Answer::Objects(objects.collect::<Result<_, ReplicaError>>()?))
                });
                Ok((answer??, None))
            }
            Message::Accept(proposal) => self.accept(slot, proposal, Conditions::default(), placement_epoch).await,
            Message::AcceptIfCopiesMatch(mut proposal, keys) => {
                self.announced_flushes().wait(keys.iter().map(key_of)).await;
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
                    // The base is also missing if the slot has moved away, which the leader must learn.
                    self.admit(slot_token(slot), placement_epoch)?;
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
        let bytes: usize = proposal.items.iter().chain(&proposal.previous_writes).map(bytes_of).sum();
        // A batch without writes counts as empty despite its receipts, so that a full disk does not prevent a takeover.
        let bytes = if bytes == 0 { 0 } else { bytes + proposal.receipts.len() };
        // The purpose determines whether the write is allowed while the disk is full.
        let purpose = self.purpose_of_proposal(&proposal)?;
        let accept = |record: &mut Record| {
            // A backup briefly pauses cross-slot transactions to take its snapshot. The pause blocks only new intents. An intent
            // that is proposed again in a later ballot is allowed, because resolving other intents may depend on it. Accepting it is
            // safe, because that cannot make its transaction commit. Only an intent has a `condition`.
            let is_new_intent = proposal.condition.is_some() && proposal.id.ballot == proposal.ballot;
            if is_new_intent
                && self.pauses.is_any_active()
                && !fault_injection::is_enabled("snapshot-without-pausing-intents")
            {
                return Err(ReplicaError::Undecided);
            }
            if needs_previous_batch && !record.has_previous_batch(&proposal) && !record.has_accepted(proposal.id) {
                return Ok((Items::new(), Answer::CopiesDiffer));
            }
            for (key, hash) in keys {
                if self.local_copy(key)?.hash != *hash {
                    return Ok((Items::new(), Answer::CopiesDiffer));
                }
            }
            match record.accept(proposal) {
                Ok(decided) => Ok((decided, Answer::Accepted)),
                Err(Rejection::Promised(promised)) => Ok((Items::new(), Answer::Refused(promised))),
                // Another batch was accepted after the [check](Replica::missing_keys) for missing objects.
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
        if !self.committer().has_disk_space() && self.undecided_batch(slot)? == Some(id) {
            items.clear();
        }
        let (purpose, bytes) = (self.purpose_of_items(&items)?, items.iter().map(bytes_of).sum());
        let decide = |record: &mut Record| {
            // An injected bug: mistake the batch that replaces an aborted intent, which is number 1 of its ballot, for that intent.
            let is_mistaken_for_intent = fault_injection::is_enabled("aborted-intent-id-reused")
                && id.number == 1
                && record.condition().is_some();
            let accepted = record.decide(record.undecided().filter(|_| is_mistaken_for_intent).unwrap_or(id));
            Ok((if accepted.is_empty() { items } else { accepted }, ()))
        };
        self.update_record(slot, None, (purpose, bytes), decide).await.map(drop)
    }

    /// Updates a slot's record with `change`, and merges the items that `change` returns into the local data, in one commit.
    /// `bytes` is the size of the batch's writes. `placement_epoch` must match this node's, unless it is `None`.
    pub(super) async fn update_record<R>(
        &self,
        slot: u16,
        placement_epoch: Option<u64>,
        (purpose, bytes): (Purpose, usize),
        change: impl FnOnce(&mut Record) -> Result<(Items, R), ReplicaError>,
    ) -> Result<(R, Option<Submitted>), ReplicaError> {
        // A change with `bytes == 0` is allowed even on a full disk. The node can therefore still make promises, which transactions
        // need in order to read. It can also still apply a batch that it has already accepted.
        let reservation = match bytes == 0 && !self.committer().has_disk_space() {
            true => self.committer().reserve_maintenance().await,
            false => self.committer().reserve_for(purpose, bytes + RECORD_BYTES).await?,
        };
        // Changes without an epoch need not be durable, so their commit can be deferred. A batch that is applied is already durable
        // in the records of a quorum.
        let reservation = if placement_epoch.is_none() { reservation.deferred() } else { reservation };
        let (mut is_decided, mut is_wait_over) = (false, false);
        // The keys of the merged items, and the newest timestamp in each.
        let (mut keys, mut timestamps) = (SmallVec::<[Bytes; 1]>::new(), SmallVec::<[Option<Hlc>; 1]>::new());
        let change_record = |current: Option<Bytes>| {
            placement_epoch.map_or(Ok(()), |placement_epoch| self.admit(slot_token(slot), placement_epoch))?;
            let mut record = decode(current.clone())?;
            let undecided_before = record.undecided();
            let (items, result) = change(&mut record)?;
            is_decided = record.undecided().is_none();
            // Tasks that wait for the previously undecided batch can continue if it was decided or replaced.
            is_wait_over = undecided_before.is_some_and(|before| record.undecided() != Some(before));
            if !is_decided {
                self.records.undecided[usize::from(slot)].store(true, Ordering::Release);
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
            let items = items.into_iter().filter(|item| !item.object.is_empty());
            let objects = items.map(|Item { key, object }| {
                let storage_key = temporary_key(self.token_of(&key), &key);
                keys.push(key);
                (storage_key, object)
            });
            Ok(RecordChange { record: has_changed.then_some(encoded), objects: objects.collect(), result })
        };
        let merge = |storage_key: &[u8], current: Option<Bytes>, incoming: Bytes| {
            let object = Object::decode(incoming.clone())?;
            timestamps.push(object.max_timestamp());
            let Some((token, key)) = token_and_key(storage_key) else { return Ok(None) };
            Ok::<_, ReplicaError>(self.merged(token, key, current, incoming, &object)?)
        };
        let changed =
            self.records.objects.update_with(&slot_key(slot), &self.objects, reservation, change_record, merge)?;
        // Advance the clock past the new timestamps, and schedule garbage collection for objects that a `FLUSHDB` hides.
        timestamps.iter().flatten().for_each(|&newest| self.observe(newest));
        keys.iter().zip(timestamps).for_each(|(key, newest)| self.mark_if_hidden(slot, key, newest));
        // Notify blocked clients (`BLPOP`) and client-side caches.
        self.wait_queues.mark_changed(&keys);
        keys.iter().for_each(|key| self.change_tracker.record(key));
        if is_decided && self.records.may_be_undecided(slot) {
            self.records.unmark_if_decided(slot)?;
        } else if is_wait_over {
            self.records.wake(slot);
        }
        Ok(changed)
    }

    /// Returns the local copy of a key, with the hash that a slot's leader and replicas compare.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn local_copy(&self, key: &Bytes) -> Result<LocalCopy, ReplicaError> {
        let token = self.token_of(key);
        self.last_reads.record(token);
        let hashed = self.objects.read(&temporary_key(token, key))?.unwrap_or_default();
        // Include the time of the database's last `FLUSHDB` in the hash, even for missing keys, so that the hashes differ if the
        // leader has missed a flush. If they matched, the leader could give its writes timestamps that the flush hides.
        let hash = hashed.hash.wrapping_add(self.flushed.time_of(key).0);
        Ok(LocalCopy { item: Item { key: key.clone(), object: hashed.value }, hash })
    }

    /// Returns the keys of the last batch that was accepted on a slot, and of the batch before it. The list is empty if the record
    /// cannot be read.
    pub(super) fn keys_of_last_batch(&self, slot: u16) -> Vec<Bytes> {
        let found =
            self.records.inspect(slot, |record| record.last_accepted(|_| Ok::<_, Infallible>(Bytes::new())));
        let Ok(Ok(Some(batch))) = found else { return Vec::new() };
        batch.items.into_iter().chain(batch.previous_writes).map(|item| item.key).collect()
    }

    /// Returns the token of a key in the current ring.
    pub(crate) fn token_of(&self, key: &[u8]) -> Token {
        self.ring.with_current(|installed| installed.view.token(key)).unwrap_or_default()
    }

    /// Returns the highest ballot that this node has promised for a slot.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn promised(&self, slot: u16) -> Result<BallotNumber, ReplicaError> {
        let (promised, _) =
            self.records.objects.inspect(&slot_key(slot), |record| decode_header(record.as_deref()))??;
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

    /// Returns the slot's undecided batch on this node, if any.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub(crate) fn undecided_batch(&self, slot: u16) -> Result<Option<BatchId>, ReplicaError> {
        self.records.inspect(slot, Record::undecided)
    }

    /// Returns the commit conditions of all undecided intents on this node. Each condition identifies a cross-slot transaction.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn intents(&self) -> Result<Vec<CommitCondition>, ReplicaError> {
        let marked = (0..SLOTS).filter(|&slot| self.records.may_be_undecided(slot));
        marked.filter_map(|slot| self.records.inspect(slot, Record::condition).transpose()).collect()
    }

    /// Returns each slot that has a batch whose outcome this node does not know, with the ID of that batch.
    #[must_use]
    pub fn undecided(&self) -> Vec<(u16, BatchId)> {
        let marked = (0..SLOTS).filter(|&slot| self.records.may_be_undecided(slot));
        let batch = |slot| {
            let batch = self.undecided_batch(slot).ok()?;
            if batch.is_none() {
                // The slot's flag was set only because of a failed commit.
                let _ = self.records.unmark_if_decided(slot);
            }
            batch.map(|batch| (slot, batch))
        };
        marked.filter_map(batch).collect()
    }

    /// Removes the record of a slot, provided that this node no longer replicates the slot. Forgetting promises is safe here: if
    /// the node rejoins the slot, its promises do not count while it copies the slot's data.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub(crate) async fn remove_transaction_record(&self, slot: u16) -> Result<(), ReplicaError> {
        let reservation = self.committer().reserve_maintenance().await;
        self.records.objects.remove_if(&slot_key(slot), reservation, |_| {
            let Some(installed) = self.ring.load() else { return false };
            installed.me.is_some_and(|me| !installed.placement(slot_token(slot)).contains(me))
        })?;
        self.records.unmark_if_decided(slot)
    }

    /// Returns whether this node may have an undecided batch that writes the key.
    #[must_use]
    pub(crate) fn is_written_by_undecided(&self, token: Token, key: &[u8]) -> bool {
        !matches!(self.undecided_item(token.slot(), key), Ok(None))
    }

    /// Returns the object that the slot's undecided batch writes to the key, if any.
    ///
    /// # Errors
    /// Fails if the engine cannot be read.
    pub fn undecided_object(&self, token: Token, key: &[u8]) -> Result<Option<Bytes>, ReplicaError> {
        Ok(self.undecided_item(token.slot(), key)?.map(|(_, item)| item.object))
    }

    /// Returns the newest timestamp in the object that the slot's undecided batch writes to the key.
    pub(super) fn undecided_timestamp(&self, token: Token, key: &[u8]) -> Result<Option<Hlc>, ReplicaError> {
        let object = self.undecided_object(token, key)?;
        // If the key was deleted and garbage-collected on all replicas, the batch may be proposed again with an empty object.
        let object = object.filter(|object| !object.is_empty());
        Ok(object.map(Object::decode).transpose()?.and_then(|object| object.max_timestamp()))
    }

    /// Returns the undecided batch that writes the key, and its item for the key. Fast in the common case that the slot has no
    /// undecided batch.
    fn undecided_item(&self, slot: u16, key: &[u8]) -> Result<Option<(BatchId, Item)>, ReplicaError> {
        if !self.records.may_be_undecided(slot) {
            return Ok(None);
        }
        self.records.inspect(slot, |record| record.undecided_item(key).map(|(id, item)| (id, item.clone())))
    }

    /// Waits until the engine contains all writes to `slots` that this node has acknowledged so far.
    ///
    /// # Errors
    /// Fails with [`ReplicaError::Undecided`] if a batch is still undecided at `deadline`. Also fails if the engine fails.
    pub(crate) async fn wait_until_stored(
        &self,
        slots: RangeInclusive<u16>,
        deadline: Instant,
    ) -> Result<(), ReplicaError> {
        loop {
            let mark = self.wait_for_rollbacks().await;
            self.wait_until_decided(slots.clone(), deadline).await?;
            self.committer().barrier().await?;
            // Retry if a commit has failed, because the merged writes may have been rolled back.
            if !self.has_failed_since(mark) {
                return Ok(());
            }
        }
    }

    /// Waits until the batches that are now undecided in `slots` are decided or replaced. Fails at `deadline`.
    pub async fn wait_until_decided(
        &self,
        slots: impl Iterator<Item = u16>,
        deadline: Instant,
    ) -> Result<(), ReplicaError> {
        let undecided = slots.filter(|&slot| self.records.may_be_undecided(slot));
        let decided =
            undecided.map(|slot| self.wait_while_undecided(slot, deadline, move || self.undecided_batch(slot)));
        try_join_all(decided).await.map(drop)
    }

    /// If an undecided batch writes a key, waits until that batch is decided or replaced.
    pub(super) async fn wait_until_key_is_decided(&self, key: &[u8]) -> Result<(), ReplicaError> {
        let slot = slot(key);
        let skips_wait = fault_injection::is_enabled("reads-ignore-intents")
            && self.records.inspect(slot, Record::condition)?.is_some();
        if self.records.may_be_undecided(slot) && !skips_wait {
            let undecided = || Ok(self.undecided_item(slot, key)?.map(|(id, _)| id));
            // Boxed to keep the futures of all reads small.
            Box::pin(self.wait_while_undecided(slot, Instant::now() + self.undecided_timeout, undecided)).await?;
        }
        Ok(())
    }

    /// If `find_batch` returns an undecided batch, waits until that batch is decided or replaced.
    async fn wait_while_undecided(
        &self,
        slot: u16,
        deadline: Instant,
        find_batch: impl Fn() -> Result<Option<BatchId>, ReplicaError>,
    ) -> Result<(), ReplicaError> {
        loop {
            let mark = self.wait_for_rollbacks().await;
            let Some(batch) = find_batch()? else { return Ok(()) };
            self.records.wait_for(slot, batch, deadline).await?;
            // Retry if a commit has failed, because the merged writes may have been rolled back.
            if !self.has_failed_since(mark) {
                return Ok(());
            }
        }
    }
}

type SlotKey = [u8; 2];

pub(super) fn slot_key(slot: u16) -> SlotKey {
    slot.to_be_bytes()
}

fn slot_of_key(key: &[u8]) -> Option<u16> {
    key.first_chunk().copied().map(u16::from_be_bytes)
}

/// Returns a token in the slot, for looking up the slot's preference lists.
pub fn slot_token(slot: u16) -> Token {
    Token(slot_tokens(slot).0)
}

fn key_of((key, _hash): &(Bytes, u64)) -> &Bytes {
    key
}

fn bytes_of(item: &Item) -> usize {
    item.key.len() + item.object.len()
}

/// Decodes a record. A slot that has had no transactions has no stored record, and gets the default.
fn decode(record: Option<Bytes>) -> Result<Record, CodecError> {
    record.map_or_else(|| Ok(Record::default()), Record::decode)
}

/// Like [`decode`], for [`Record::decode_header`].
fn decode_header(record: Option<&[u8]>) -> Result<(BallotNumber, bool), CodecError> {
    record.map_or_else(|| Ok(Default::default()), Record::decode_header)
}
