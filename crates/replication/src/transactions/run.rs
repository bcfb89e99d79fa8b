//! One in-memory execution of a batch: the objects that it has read, and the writes and replies that it has produced. A batch runs
//! again if its ballot ends before it is decided.

use super::copies::WorkingCopies;
use super::error::BallotError;
use super::exactly_once::Delivery;
use super::home::Locks;
use super::leader::Leader;
use super::request::Reply;
use super::unavailable;
use crate::replica::Replica;
use annulus_store::database::Database;
use annulus_store::{OVERSIZED_ABOVE_BYTES, Objects, RequestError, check_written_bytes, commit_record};
use bytes::Bytes;
use dynamo::hlc::{Clock, Hlc};
use dynamo::object::{Object, Payload, Value};
use dynamo::token::slot;
use dynamo::transaction::{BallotNumber, CommitCondition, TransactionId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Where a leader reads the keys of a batch.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ReadFrom {
    /// The local copies. This saves a round trip. Other replicas accept the batch only if their copies match.
    LocalCopies,
    Quorum,
}

/// One in-memory execution of a batch, and its results.
pub(super) struct Run {
    /// The objects that were read, updated with the writes so far.
    pub(super) copies: Arc<WorkingCopies>,
    /// Hashes of the local copies that were read, for other replicas to compare. `None` if the keys were read from a quorum.
    pub(super) local_hashes: Option<Vec<(Bytes, u64)>>,
    pub(super) written: BTreeSet<Bytes>,
    /// Issues the timestamps of the writes. It is a copy of the node's clock, stopped before anything was read. `FLUSHDB` hides all
    /// values with timestamps below its own. If a concurrent flush hides the values that were read, it therefore hides the writes too.
    pub(super) clock: Clock,
    /// The newest timestamp of any written object.
    pub(super) newest_timestamp: Option<Hlc>,
    pub(super) replies: Vec<Reply>,
    /// The replies that are stored with the writes, by the IDs of their transactions.
    pub(super) receipts: BTreeMap<TransactionId, Option<Bytes>>,
    /// The databases that the batch flushes. If there are any, the batch has only one transaction.
    pub(super) flushed: BTreeSet<Database>,
    /// Size of all writes and replies.
    pub(super) bytes: usize,
}

impl Run {
    pub(super) fn new(replica: Arc<Replica>, home: u16, from: ReadFrom) -> Self {
        let local_hashes = (from == ReadFrom::LocalCopies).then(Vec::new);
        let clock = replica.clock.stopped();
        let written = BTreeSet::new();
        let replies = Vec::new();
        let copies = Arc::new(WorkingCopies::new(replica, home));
        Self {
            copies,
            local_hashes,
            written,
            clock,
            newest_timestamp: None,
            replies,
            receipts: BTreeMap::new(),
            flushed: BTreeSet::new(),
            bytes: 0,
        }
    }

    /// Reads keys in any slots.
    pub(super) async fn read(
        &mut self,
        leader: &mut Leader<'_>,
        locks: &mut Locks<'_>,
        keys: BTreeSet<Bytes>,
    ) -> Result<(), BallotError> {
        let replica = self.copies.replica.clone();
        let home = self.copies.home;
        replica.flushes.wait_for_announced(keys.iter()).await;
        // `locks` may still hold locks from an earlier run of the batch. The commit record is then needed even if all keys are in
        // the home slot.
        if locks.is_empty() && keys.iter().all(|key| slot(key) == home) {
            return self.read_home(leader, keys).await;
        }
        let (mut home_keys, other_keys): (BTreeSet<_>, BTreeSet<_>) =
            keys.into_iter().partition(|key| slot(key) == home);
        let record = commit_record(home);
        if !self.copies.objects.lock().contains_key(&record) {
            replica.data.prefetch([&record]).await;
            home_keys.insert(record);
        }
        let (home_read, locked) =
            Box::pin(futures::future::join(self.read_home(leader, home_keys), locks.read(other_keys))).await;
        let locked = home_read.and(locked.map_err(BallotError::Blocked))?;
        // Catch up with the clocks of the other slots' leaders, because the batch writes under their actors. An actor's counter in a
        // new object starts at the write's timestamp. If that timestamp were too old, the actor could reuse a counter from before the
        // key was deleted and garbage-collected.
        //
        // Although the stopped clock advances here, a later `FLUSHDB` still hides the batch's writes, because the replicas that were
        // read have seen `locked.clock`.
        replica.clock.observe(locked.clock);
        self.clock.advance_to(locked.clock.min(replica.clock.now()));
        self.copies.actors.lock().extend(locked.actors);
        self.copies.add(locked.objects);
        Ok(())
    }

    /// Reads keys in the home slot, from a quorum or locally.
    async fn read_home(&mut self, leader: &mut Leader<'_>, keys: BTreeSet<Bytes>) -> Result<(), BallotError> {
        let Some(hashes) = &mut self.local_hashes else {
            self.copies.add(leader.read(keys).await?);
            return Ok(());
        };
        for key in keys {
            let (local, object) = self.copies.read_local(&key)?;
            hashes.push((local.item.key, local.hash));
            self.copies.add([(key, object)]);
        }
        Ok(())
    }

    /// Whether a quorum read returns the same objects as the local reads did.
    pub(super) async fn is_confirmed_by_quorum(&self, leader: &mut Leader<'_>) -> Result<bool, BallotError> {
        let found = leader.read(self.local_hashes.iter().flatten().map(|(key, _)| key.clone()).collect()).await?;
        let is_same = |(key, object): (Bytes, Object)| {
            Some(&self.copies.replica.flushes.without_flushed(&key, object))
                == self.copies.objects.lock().get(&key)
        };
        Ok(found.into_iter().all(is_same))
    }

    /// Adds a write of the home slot's commit record. Returns the condition under which the intents take effect. The condition holds
    /// once this write is decided.
    pub(super) fn write_commit_record(&mut self, ballot: BallotNumber) -> Result<CommitCondition, RequestError> {
        let home = self.copies.home;
        let key = commit_record(self.copies.home);
        let before = self.copies.get(&key).ok_or_else(|| unavailable("the commit record was not read"))?;
        // A wall time of 0 keeps the clock stopped.
        let timestamp = self.clock.next_after(/* wall_ms */ 0, before.max_timestamp().unwrap_or_default());
        let value =
            Value { timestamp, expires_at_ms: None, payload: Payload::Bytes(Bytes::new()), is_overwrite: false };
        let record = before.overwrite(ballot.actor, value);
        let counter = record.counter_of(ballot.actor);
        self.write(vec![(key, record)])?;
        Ok(CommitCondition { home, ballot, counter })
    }

    /// Records the writes of a transaction that has executed, and its receipt if it needs one. Returns its reply.
    pub(super) fn complete(
        &mut self,
        delivery: &Delivery,
        reply: Bytes,
        writes: Vec<(Bytes, Object)>,
        mut flushed: BTreeSet<Database>,
    ) -> Result<Bytes, RequestError> {
        let receipt_id = delivery.receipt_id(!writes.is_empty() || !flushed.is_empty());
        self.write(writes)?;
        // A flush takes effect after the commit, so the receipt does not prove it.
        self.receipts.extend(receipt_id.map(|id| (id, flushed.is_empty().then(|| reply.clone()))));
        self.flushed.append(&mut flushed);
        Ok(reply)
    }

    /// Records a transaction's writes. Fails, and records nothing, if they are too large.
    fn write(&mut self, writes: Vec<(Bytes, Object)>) -> Result<(), RequestError> {
        self.bytes += check_written_bytes(&writes)?;
        self.newest_timestamp =
            writes.iter().filter_map(|(_, object)| object.max_timestamp()).max().max(self.newest_timestamp);
        self.written.extend(writes.iter().map(|(key, _)| key.clone()));
        let mut objects = self.copies.objects.lock();
        for (key, object) in writes {
            // If the replaced object was oversized, `rewritten` may have left its siblings out of the new copy.
            // Counting the replaced object's size ends the batch, so that no later transaction reads the
            // incomplete copy.
            let replaced_bytes = objects.insert(key, object).map(|replaced| replaced.encoded_len());
            self.bytes += replaced_bytes.filter(|&bytes| bytes > OVERSIZED_ABOVE_BYTES).unwrap_or(0);
        }
        Ok(())
    }
}
