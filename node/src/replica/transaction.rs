//! What this node remembers of the transactions on each hash slot, and how it answers their leaders: see
//! `dynamo::transaction`.
//!
//! A record is kept beside the objects and committed together with those that change with it. What a batch writes is merged
//! like what comes from any other replica, but only once the batch is decided; until then its keys are not read here.

use super::{Objects, RecordChange, Replica, ReplicaError, storage_key, token_and_key};
use crate::fault_injection;
use crate::storage::{EngineError, Purpose, ScanRange, Space, Submitted};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{CodecError, Object};
use dynamo::token::{SLOTS, Token, slot, slot_tokens};
use dynamo::transaction::{
    Answer, BallotNumber, BatchId, Condition, Item, Message, OwnCopy, Proposal, Record, Rejection,
};
use futures::future::try_join_all;
use std::convert::Infallible;
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// Slots share so many notifiers for the tasks that wait for a decision.
const WAKERS: usize = 256;
/// What a record takes besides the keys and objects of its batch, about.
const RECORD_BYTES: usize = 256;

/// The records of all hash slots.
pub(super) struct Records {
    pub(super) objects: Objects,
    /// Slots whose last batch may be undecided: a look at the record tells.
    undecided: Arc<Vec<AtomicBool>>,
    decided: Vec<Notify>,
}

impl Records {
    pub(super) fn open(objects: Objects) -> Result<Self, EngineError> {
        let undecided: Arc<Vec<_>> = Arc::new((0..SLOTS).map(|_| AtomicBool::new(false)).collect());
        let mark = |undecided: &[AtomicBool], key: &[u8]| {
            let slot = key.first_chunk().map(|slot| usize::from(u16::from_be_bytes(*slot)));
            if let Some(slot) = slot.and_then(|slot| undecided.get(slot)) {
                slot.store(true, Ordering::Release);
            }
        };
        objects.reader.engine().visit(Space::Slots, &ScanRange::everything(), &mut |key, record| {
            let record = Record::decode(Bytes::copy_from_slice(record));
            if record.is_ok_and(|record| record.undecided().is_some()) {
                mark(&undecided, key);
            }
            ControlFlow::Continue(())
        })?;
        objects.overlay.tell_of_taken_back({
            let undecided = undecided.clone();
            Box::new(move |key, _| mark(&undecided, key))
        });
        let decided = (0..WAKERS).map(|_| Notify::new()).collect();
        Ok(Self { objects, undecided, decided })
    }

    pub(super) fn may_be_undecided(&self, slot: u16) -> bool {
        self.undecided[usize::from(slot)].load(Ordering::Acquire)
    }

    fn look<R>(&self, slot: u16, look: impl FnOnce(&Record) -> R) -> Result<R, ReplicaError> {
        let looked = self.objects.look(&slot_key(slot), |record| Ok::<_, CodecError>(look(&decode(record)?)));
        Ok(looked??)
    }

    /// Wakes the tasks that wait for the slot, unless its last batch is undecided.
    fn unmark_if_decided(&self, slot: u16) -> Result<(), ReplicaError> {
        self.look(slot, |record| {
            if record.undecided().is_none() {
                self.undecided[usize::from(slot)].store(false, Ordering::Release);
            }
        })?;
        self.wake(slot);
        Ok(())
    }

    /// Returns once a batch is no longer the undecided one of its slot.
    async fn wait_for(&self, slot: u16, batch: BatchId, until: Instant) -> Result<(), ReplicaError> {
        loop {
            let mut woken = std::pin::pin!(self.decided[usize::from(slot) % WAKERS].notified());
            woken.as_mut().enable();
            if self.look(slot, Record::undecided)? != Some(batch) {
                return Ok(());
            }
            timeout_at(until, woken).await.map_err(|_| ReplicaError::Undecided)?;
        }
    }

    /// Wakes the tasks that wait for a batch on the slot.
    fn wake(&self, slot: u16) {
        self.decided[usize::from(slot) % WAKERS].notify_waiters();
    }
}

impl Replica {
    /// Answers a leader of transactions, if it means the same lists. The answer may be given once the [`Submitted`] has
    /// resolved; `None`: at once.
    ///
    /// # Errors
    /// [`ReplicaError`]; nothing was changed.
    pub async fn answer(
        &self,
        slot: u16,
        message: Message,
        placement_epoch: u64,
    ) -> Result<(Answer, Option<Submitted>), ReplicaError> {
        let _turn = self.prefetch_for(slot, &message).await;
        match message {
            Message::Prepare(ballot) => {
                let promise = |record: &mut Record| match record.promise(ballot) {
                    Ok(()) => {
                        let found = record.found(|key| Ok(self.own_copy(key)?.item.object));
                        found.map(|found| (Vec::new(), Answer::Promised(found)))
                    }
                    Err(promised) => Ok((Vec::new(), Answer::Refused(promised))),
                };
                self.change_record(slot, Some(placement_epoch), (Purpose::Data, 0), promise).await
            }
            Message::Read { ballot, decided, keys } => {
                self.announced_flushes().wait(keys.iter().map(key_of)).await;
                if let Some(id) = decided.filter(|_| self.records.may_be_undecided(slot)) {
                    self.apply(slot, id, Vec::new()).await?;
                }
                // Under the lock of the record: what a higher ballot writes comes after all of this.
                let answer = self.records.look(slot, |record| -> Result<Answer, ReplicaError> {
                    self.admit(slot_token(slot), placement_epoch)?;
                    if let Err(promised) = record.check_promise(ballot) {
                        return Ok(Answer::Refused(promised));
                    }
                    let objects = keys.iter().map(|(key, hash)| {
                        let known = self.own_copy(key)?;
                        Ok((known.hash != *hash).then_some(known.item.object))
                    });
                    Ok(Answer::Objects(objects.collect::<Result<_, ReplicaError>>()?))
                });
                Ok((answer??, None))
            }
            Message::Accept(proposal) => self.accept(slot, proposal, &[], placement_epoch).await,
            Message::AcceptIf(proposal, keys) => {
                self.announced_flushes().wait(keys.iter().map(key_of)).await;
                // What the batch before it wrote is part of what the keys hold.
                let before = proposal.before.iter().filter(|item| !item.object.is_empty());
                let mut before: Vec<Item> = before.cloned().collect();
                // Should a failed commit take that batch back, `Record::accept` still merges these objects.
                if !before.is_empty() && self.records.look(slot, |record| record.has_previous(&proposal))? {
                    before.clear();
                }
                if let Some(previous) = proposal.previous
                    && (!before.is_empty() || self.records.may_be_undecided(slot))
                {
                    self.apply(slot, previous, before).await?;
                }
                self.accept(slot, proposal, &keys, placement_epoch).await
            }
            Message::Decided(id) => {
                self.apply(slot, id, Vec::new()).await?;
                Ok((Answer::Accepted, None))
            }
        }
    }

    /// Accepts a batch if these keys hold what the leader has, by its hash.
    async fn accept(
        &self,
        slot: u16,
        proposal: Proposal,
        keys: &[(Bytes, u64)],
        placement_epoch: u64,
    ) -> Result<(Answer, Option<Submitted>), ReplicaError> {
        let bytes = proposal.items.iter().chain(&proposal.before).map(bytes_of).sum();
        let purpose = self.purpose_of_proposal(&proposal)?;
        let accept = |record: &mut Record| {
            // An intent that a later ballot proposes again cannot lead to a commit, and is needed to resolve others.
            let is_new_intent = proposal.condition.is_some() && proposal.id.ballot == proposal.ballot;
            if is_new_intent && self.pauses.any() && !fault_injection::is("cut-unpaused") {
                return Err(ReplicaError::Undecided);
            }
            for (key, hash) in keys {
                if self.own_copy(key)?.hash != *hash {
                    return Ok((Vec::new(), Answer::Differs));
                }
            }
            match record.accept(proposal) {
                Ok(decided) => Ok((decided, Answer::Accepted)),
                Err(Rejection::Promised(promised)) => Ok((Vec::new(), Answer::Refused(promised))),
                // Another batch was accepted since it was [looked](Replica::lacks) what is lacking.
                Err(Rejection::Lacks(_)) => Err(ReplicaError::Undecided),
            }
        };
        self.change_record(slot, Some(placement_epoch), (purpose, bytes), accept).await
    }

    /// Keys whose present objects have to come with a proposal: see [`Record::lacks`].
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub fn lacks(&self, slot: u16, proposal: &Proposal) -> Result<Vec<Bytes>, ReplicaError> {
        if !self.records.may_be_undecided(slot) {
            return Ok(Vec::new());
        }
        self.records.look(slot, |record| record.lacks(proposal))
    }

    /// Merges a batch that is decided into what is here, whatever the lists are: should they have changed, a quorum of both has
    /// the batch before the new one serves. `items`: what it writes, for a leader that may not have accepted
    /// it itself.
    ///
    /// # Errors
    /// [`ReplicaError`]; nothing was changed.
    pub async fn apply(&self, slot: u16, id: BatchId, mut items: Vec<Item>) -> Result<(), ReplicaError> {
        // What was accepted here in time needs no more room.
        if !self.committer().has_room() && self.undecided_batch(slot)? == Some(id) {
            items.clear();
        }
        let (purpose, bytes) = (self.purpose_of_items(&items)?, items.iter().map(bytes_of).sum());
        let decide = |record: &mut Record| {
            // The batch that replaces an aborted intent is the first of its ballot.
            let has_same_id =
                fault_injection::is("abort-keeps-id") && id.number == 1 && record.condition().is_some();
            let own = record.decide(record.undecided().filter(|_| has_same_id).unwrap_or(id));
            Ok((if own.is_empty() { items } else { own }, ()))
        };
        self.change_record(slot, None, (purpose, bytes), decide).await.map(drop)
    }

    /// Changes a record, and merges what that returns into the objects, in one commit.
    async fn change_record<R>(
        &self,
        slot: u16,
        placement_epoch: Option<u64>,
        (purpose, bytes): (Purpose, usize),
        change: impl FnOnce(&mut Record) -> Result<(Vec<Item>, R), ReplicaError>,
    ) -> Result<(R, Option<Submitted>), ReplicaError> {
        // With a full disk, ballots still begin, so that their transactions read, and what was accepted in time is applied.
        let reservation = match bytes == 0 && !self.committer().has_room() {
            true => self.committer().reserve_control().await,
            false => self.committer().reserve_for(purpose, bytes + RECORD_BYTES).await?,
        };
        // A decision, the only change without an epoch, is not awaited: a quorum has the batch durably, in its records.
        let reservation = if placement_epoch.is_none() { reservation.deferred() } else { reservation };
        let (mut newest, mut is_decided, mut has_ended) = (Vec::new(), false, false);
        let mut keys = Vec::new();
        let decide = |current: Option<Bytes>| {
            placement_epoch.map_or(Ok(()), |placement_epoch| self.admit(slot_token(slot), placement_epoch))?;
            let before = decode(current)?;
            let mut record = before.clone();
            let (items, result) = change(&mut record)?;
            is_decided = record.undecided().is_none();
            has_ended = before.undecided().is_some_and(|before| record.undecided() != Some(before));
            if !is_decided {
                self.records.undecided[usize::from(slot)].store(true, Ordering::Release);
            }
            let items = items.into_iter().filter(|item| !item.object.is_empty());
            Ok(RecordChange {
                record: (record != before).then(|| record.encode()),
                objects: items
                    .map(|item| (storage_key(self.token_of(&item.key), &item.key), item.object))
                    .collect(),
                result,
            })
        };
        let merge = |storage_key: &Bytes, current: Option<Bytes>, incoming: Bytes| {
            let Some((token, key)) = token_and_key(storage_key) else { return Ok(None) };
            let object = Object::decode(incoming.clone())?;
            let merged = self.merged(token, key, current, incoming, &object)?;
            newest.push(object);
            keys.push(storage_key.slice_ref(key));
            Ok::<_, ReplicaError>(merged)
        };
        let changed =
            self.records.objects.update_with(slot_key(slot), &self.objects, reservation, decide, merge)?;
        newest.iter().for_each(|object| self.observe_object(object));
        keys.iter().zip(&newest).for_each(|(key, object)| self.note_hidden(slot, key, object));
        self.lines.changed(&keys);
        keys.iter().for_each(|key| self.changes.note(key));
        if is_decided && self.records.may_be_undecided(slot) {
            self.records.unmark_if_decided(slot)?;
        } else if has_ended {
            self.records.wake(slot);
        }
        Ok(changed)
    }

    /// What is here of a key now, for a leader of transactions here.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub fn own_copy(&self, key: &Bytes) -> Result<OwnCopy, ReplicaError> {
        let known = self.objects.read(&storage_key(self.token_of(key), key))?.unwrap_or_default();
        // A leader that has not heard of a flush has something else than the others, also of keys that are not there: what it writes could
        // be older than the flush.
        let hash = known.hash.wrapping_add(self.flushed.of(key).0);
        Ok(OwnCopy { item: Item { key: key.clone(), object: known.value }, hash })
    }

    /// The keys of the last batch that was accepted on a slot, and of the one before it. A record that cannot be read has none.
    pub(super) fn keys_of_last_batch(&self, slot: u16) -> Vec<Bytes> {
        let found = self.records.look(slot, |record| record.found(|_| Ok::<_, Infallible>(Bytes::new())));
        let Ok(Ok(Some(batch))) = found else { return Vec::new() };
        batch.items.into_iter().chain(batch.before).map(|item| item.key).collect()
    }

    /// The token of a key in the current ring.
    pub(crate) fn token_of(&self, key: &[u8]) -> Token {
        self.ring.look(|installed| installed.view.token(key)).unwrap_or_default()
    }

    /// The highest ballot that was promised here for a slot.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub fn promised(&self, slot: u16) -> Result<BallotNumber, ReplicaError> {
        self.records.look(slot, Record::promised)
    }

    /// Whether the lists of a slot may change on, as far as this node knows: see [`Record::is_decided_since`].
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub fn is_decided_since(&self, slot: u16, placement_epoch: u64) -> Result<bool, ReplicaError> {
        self.records.look(slot, |record| record.is_decided_since(placement_epoch))
    }

    /// The undecided batch of a slot, if there is one here.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub fn undecided_batch(&self, slot: u16) -> Result<Option<BatchId>, ReplicaError> {
        self.records.look(slot, Record::undecided)
    }

    /// The conditions of all undecided intents here.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub fn intents(&self) -> Result<Vec<Condition>, ReplicaError> {
        let marked = (0..SLOTS).filter(|&slot| self.records.may_be_undecided(slot));
        marked.filter_map(|slot| self.records.look(slot, Record::condition).transpose()).collect()
    }

    /// Slots with a batch here of which it is not known whether it was decided.
    #[must_use]
    pub fn undecided(&self) -> Vec<(u16, BatchId)> {
        let marked = (0..SLOTS).filter(|&slot| self.records.may_be_undecided(slot));
        let batch = |slot| {
            let batch = self.undecided_batch(slot).ok()?;
            if batch.is_none() {
                // Marked after a failed commit.
                let _ = self.records.unmark_if_decided(slot);
            }
            batch.map(|batch| (slot, batch))
        };
        marked.filter_map(batch).collect()
    }

    /// Forgets the transactions on a slot that no list names this node for. It may be named again only as one that has yet to
    /// be filled, whose promises do not count.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub async fn forget_transactions(&self, slot: u16) -> Result<(), ReplicaError> {
        let reservation = self.committer().reserve_control().await;
        self.records.objects.remove_if(&slot_key(slot), reservation, |_| {
            let Some(installed) = self.ring.load() else { return false };
            installed.me.is_some_and(|me| !installed.placement(slot_token(slot)).names(me))
        })?;
        self.records.unmark_if_decided(slot)
    }

    /// Whether a batch that writes the key is here and may be undecided.
    #[must_use]
    pub fn is_written_by_undecided(&self, token: Token, key: &[u8]) -> bool {
        !matches!(self.undecided_item(token.slot(), key), Ok(None))
    }

    /// What the undecided batch here writes to the key, if there is one.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub fn undecided_object(&self, token: Token, key: &[u8]) -> Result<Option<Bytes>, ReplicaError> {
        Ok(self.undecided_item(token.slot(), key)?.map(|(_, item)| item.object))
    }

    /// The newest timestamp of that.
    pub(super) fn undecided_timestamp(&self, token: Token, key: &[u8]) -> Result<Option<Hlc>, ReplicaError> {
        let object = self.undecided_object(token, key)?;
        // One that was deleted and removed everywhere may be proposed again, as nothing.
        let object = object.filter(|object| !object.is_empty());
        Ok(object.map(Object::decode).transpose()?.and_then(|object| object.max_timestamp()))
    }

    /// The undecided batch here that writes the key, and what it writes. Quick when there is none on the slot, as most often.
    fn undecided_item(&self, slot: u16, key: &[u8]) -> Result<Option<(BatchId, Item)>, ReplicaError> {
        if !self.records.may_be_undecided(slot) {
            return Ok(None);
        }
        self.records.look(slot, |record| record.undecided_item(key).map(|(id, item)| (id, item.clone())))
    }

    /// Returns once all that was acknowledged of some slots by now, as far as this node has a part in it, can be read in the engine.
    ///
    /// # Errors
    /// [`ReplicaError::Undecided`] after some time, or the engine's.
    pub async fn wait_until_stored(&self, slots: RangeInclusive<u16>, until: Instant) -> Result<(), ReplicaError> {
        loop {
            let failed_commits = self.after_failures().await;
            let undecided = slots.clone().filter(|&slot| self.records.may_be_undecided(slot));
            let decided =
                undecided.map(|slot| self.wait_while_undecided(slot, until, move || self.undecided_batch(slot)));
            try_join_all(decided).await?;
            self.committer().barrier().await?;
            // Else what was merged may have been taken back.
            if self.failed_commits() == failed_commits {
                return Ok(());
            }
        }
    }

    /// Returns once what is here of a key may be told: if a batch that writes it is undecided now, once that has become part of
    /// the data. To be awaited before anything is read for a client or for another node. Returns how many commits have failed: if more
    /// have once the key is read, what it held may have been taken back.
    ///
    /// # Errors
    /// [`ReplicaError::Undecided`] after some time, or the engine's. Then others have to be asked.
    pub async fn wait_until_readable(&self, key: &[u8]) -> Result<u64, ReplicaError> {
        let (failed_commits, slot) = (self.after_failures().await, slot(key));
        let passes = fault_injection::is("readers-pass") && self.records.look(slot, Record::condition)?.is_some();
        if self.records.may_be_undecided(slot) && !passes {
            let undecided = || Ok(self.undecided_item(slot, key)?.map(|(id, _)| id));
            self.wait_while_undecided(slot, Instant::now() + self.undecided_max, undecided).await?;
        }
        Ok(failed_commits)
    }

    /// Returns once no batch is met any more, or one that was met has become part of the data.
    async fn wait_while_undecided(
        &self,
        slot: u16,
        until: Instant,
        meet: impl Fn() -> Result<Option<BatchId>, ReplicaError>,
    ) -> Result<(), ReplicaError> {
        loop {
            let failed_commits = self.after_failures().await;
            let Some(met) = meet()? else { return Ok(()) };
            self.records.wait_for(slot, met, until).await?;
            // What was merged may have been taken back.
            if self.failed_commits() == failed_commits {
                return Ok(());
            }
        }
    }
}

pub(super) fn slot_key(slot: u16) -> Bytes {
    Bytes::copy_from_slice(&slot.to_be_bytes())
}

/// A token of the slot, to find its lists by.
pub(crate) fn slot_token(slot: u16) -> Token {
    Token(slot_tokens(slot).0)
}

fn key_of((key, _hash): &(Bytes, u64)) -> &Bytes {
    key
}

fn bytes_of(item: &Item) -> usize {
    item.key.len() + item.object.len()
}

/// Nothing stands for a slot without transactions.
fn decode(record: Option<Bytes>) -> Result<Record, CodecError> {
    record.map_or_else(|| Ok(Record::default()), Record::decode)
}
