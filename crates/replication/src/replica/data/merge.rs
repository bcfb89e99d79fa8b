//! Merges objects from other replicas, and from decided transactions, into the local copies.

use super::ObjectStore;
use super::write::new_value;
use crate::invariant::Invariant;
use crate::replica::error::ReplicaError;
use crate::replica::grace_period::OperationGuard;
use crate::replica::storage_key::{temporary_key, token_and_key};
use crate::replica::table::{NewValue, RecordChange, Table};
use crate::storage::{Purpose, Reservation, Submitted};
use annulus_store::is_page;
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{CodecError, Object};
use dynamo::token::Token;
use dynamo::transaction::{Item, Items};
use smallvec::SmallVec;

/// How long after the repair of a page its slot is scanned for unused pages. One scan then covers many repairs.
const REPAIRED_PAGE_SCAN_DELAY_MS: u64 = 5_000;

/// How another replica's object has reached this node. The purpose determines whether a full disk accepts it, except that a deleted,
/// expired or flushed object always counts as a deletion.
#[derive(Clone, Copy, Debug)]
enum Origin {
    Request(Purpose),
    Pull(Purpose),
}

impl ObjectStore {
    /// Merges another replica's object into the local copy. Returns a future that resolves when the result is durable, or `None`
    /// if `incoming` contains nothing new.
    ///
    /// The guard must have been taken before `incoming` was read. Otherwise the object could resurrect a key whose tombstone has been
    /// collected since.
    ///
    /// # Errors
    /// [`ReplicaError`]. Nothing is stored in that case.
    pub fn merge(
        &self,
        _: &OperationGuard,
        token: Token,
        key: &[u8],
        incoming: Bytes,
        placement_epoch: u64,
    ) -> impl Future<Output = Result<Option<Submitted>, ReplicaError>> {
        self.merge_under_callers_guard(token, key, incoming, placement_epoch)
    }

    /// Like [`Self::merge`], within a peer's request, a two-phase commit or the delivery of hints. Each holds a guard throughout.
    pub(crate) async fn merge_under_callers_guard(
        &self,
        token: Token,
        key: &[u8],
        incoming: Bytes,
        placement_epoch: u64,
    ) -> Result<Option<Submitted>, ReplicaError> {
        self.prefetch([key]).await;
        self.merge_from(Origin::Request(Purpose::NewData), token, key, incoming, placement_epoch).await
    }

    /// Like [`Self::merge`], for one of the many objects in a page, whose keys the caller must [prefetch](Self::prefetch). They share
    /// commits, and do not displace the objects that clients use from the cache.
    pub(crate) fn merge_pulled(
        &self,
        _: &OperationGuard,
        purpose: Purpose,
        token: Token,
        key: &[u8],
        incoming: Bytes,
        placement_epoch: u64,
    ) -> impl Future<Output = Result<Option<Submitted>, ReplicaError>> {
        self.merge_from(Origin::Pull(purpose), token, key, incoming, placement_epoch)
    }

    /// Like [`Self::merge_under_callers_guard`], for a hint that a full disk has refused. It may use a part of the reserve, and an
    /// object that this node already has needs no space.
    ///
    /// # Errors
    /// [`ReplicaError`]. Nothing is stored in that case.
    pub(crate) async fn merge_refused_hint(
        &self,
        token: Token,
        key: &[u8],
        incoming: Bytes,
        placement_epoch: u64,
    ) -> Result<Option<Submitted>, ReplicaError> {
        self.prefetch([key]).await;
        let local = self.table.read(&temporary_key(token, key))?.map(|stored| Object::decode(stored.value));
        let local = local.transpose()?.unwrap_or_default();
        let object = Object::decode(incoming.clone())?;
        let is_new = local.merge(&object).without_lost_overwrites() != local;
        let purpose = if is_new { Purpose::Handoff } else { Purpose::Deletion };
        self.merge_from(Origin::Request(purpose), token, key, incoming, placement_epoch).await
    }

    async fn merge_from(
        &self,
        origin: Origin,
        token: Token,
        key: &[u8],
        incoming: Bytes,
        placement_epoch: u64,
    ) -> Result<Option<Submitted>, ReplicaError> {
        let object = Object::decode(incoming.clone())?;
        if object.is_transactional() {
            self.pauses.defer_while(|| true).await;
        }
        let (purpose, is_pulled) = match origin {
            Origin::Request(purpose) => (purpose, false),
            Origin::Pull(purpose) => (purpose, true),
        };
        let is_fill = purpose == Purpose::Rebalancing && self.ring.is_filling(token);
        let purpose = self.purpose_of_object(key, &object, purpose);
        let reservation = self.table.committer.reserve_for(purpose, key.len() + incoming.len()).await?;
        let reservation = if is_fill { reservation.unlogged() } else { reservation };
        let reservation = if is_pulled { reservation.deferred() } else { reservation };
        let ((), submitted) = self.table.update(&temporary_key(token, key), reservation, |current| {
            self.admit(token, placement_epoch)?;
            let Some(merged) = self.merged(token, key, current, incoming, &object)? else {
                return Ok((None, ()));
            };
            // Schedule garbage collection if a flush hides the object.
            self.flushes.mark_if_hidden(token.slot(), key, object.max_timestamp());
            // Pages are normally written by transactions, so a page that is merged here comes from a repair. Its
            // collection may have been deleted long ago, so schedule a scan for unused pages.
            if is_page(key) && object.visible_ignoring_expiry().is_some() {
                let due_ms = self.clock.now_ms() + REPAIRED_PAGE_SCAN_DELAY_MS;
                self.summary.counters.schedule_scan(token.slot().into(), due_ms);
            }
            Ok::<_, ReplicaError>((Some(NewValue { is_cached: !is_pulled, ..merged }), ()))
        })?;
        // Advance the clock past the object's timestamps.
        self.clock.observe_object(&object);
        if submitted.is_some() {
            // Invalidate client-side caches.
            self.observers.change_tracker.record(key);
        }
        Ok(submitted)
    }

    /// Returns the encoded result of merging another replica's object with the local copy, `current`. Returns `None` if the other
    /// object contains nothing new. `incoming` is that object's encoding, and `object` its decoded form. Hold the key's lock.
    fn merged(
        &self,
        token: Token,
        key: &[u8],
        current: Option<Bytes>,
        incoming: Bytes,
        object: &Object,
    ) -> Result<Option<NewValue>, CodecError> {
        // `invalidate_returned` stops this node from reusing one of its actors if `object` has dots of that actor that the local copy
        // lacks. Reusing the actor could repeat a dot.
        let Some(current) = current else {
            self.actors.invalidate_returned(token, None, object.counters());
            return Ok(Some(new_value(key, None, object, incoming)));
        };
        if current == incoming {
            return Ok(None);
        }
        let local_bytes = current.len();
        let local = Object::decode(current)?;
        self.actors.invalidate_returned(token, Some(&local), object.counters());
        // The stored value may be from before a restart, or from a time at which this node's own clock was ahead.
        if let Some(stored) = local.max_timestamp().filter(|&stored| Some(stored) > object.max_timestamp()) {
            self.clock.record_if_ahead(stored);
        }
        // The merge may have restored version vector entries that were recently pruned, so prune them again.
        let merged = self.recently_pruned.reapply(key, local.merge(object)).without_lost_overwrites();
        if merged == local {
            return Ok(None);
        }
        let encoded = if merged == *object { incoming } else { merged.encode() };
        Ok(Some(new_value(key, Some((&local, local_bytes)), &merged, encoded)))
    }

    /// Updates the record at `record_key` in `records`, and merges objects of its `slot`, in one commit. `change` runs under the
    /// record's lock. It returns the [new record](RecordChange::record), the objects, and a result for the caller.
    pub(in crate::replica) fn update_with_record<R>(
        &self,
        (records, record_key): (&Table, &[u8]),
        slot: u16,
        reservation: Reservation,
        change: impl FnOnce(Option<Bytes>) -> Result<(Option<Bytes>, Items, R), ReplicaError>,
    ) -> Result<(R, Option<Submitted>), ReplicaError> {
        // The keys of the merged items, and the newest timestamp in each.
        let mut keys = SmallVec::<Bytes, 1>::new();
        let mut timestamps = SmallVec::<Option<Hlc>, 1>::new();
        let change_record = |current: Option<Bytes>| {
            let (record, items, result) = change(current)?;
            let items = items.into_iter().filter(|item| !item.object.is_empty());
            let objects = items.map(|Item { key, object }| {
                let storage_key = temporary_key(self.ring.token_of(&key), &key);
                keys.push(key);
                (storage_key, object)
            });
            Ok(RecordChange { record, objects: objects.collect(), result })
        };
        let merge = |storage_key: &[u8], current: Option<Bytes>, incoming: Bytes| {
            let object = Object::decode(incoming.clone())?;
            timestamps.push(object.max_timestamp());
            let Some((token, key)) = token_and_key(storage_key) else { return Ok(None) };
            Invariant::AppliedKeyIsInSlot.check(token.slot() == slot);
            Ok::<_, ReplicaError>(self.merged(token, key, current, incoming, &object)?)
        };
        let changed = records.update_with(record_key, &self.table, reservation, change_record, merge)?;
        // Advance the clock past the new timestamps, and schedule garbage collection for objects that a `FLUSHDB` hides.
        timestamps.iter().flatten().for_each(|&newest| self.clock.observe(newest));
        keys.iter().zip(timestamps).for_each(|(key, newest)| self.flushes.mark_if_hidden(slot, key, newest));
        // Notify blocked clients (`BLPOP`) and client-side caches.
        self.observers.wait_queues.mark_changed(&keys);
        keys.iter().for_each(|key| self.observers.change_tracker.record(key));
        Ok(changed)
    }
}
