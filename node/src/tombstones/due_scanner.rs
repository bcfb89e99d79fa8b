//! The garbage collector's loop that expires keys and scans hash slots for garbage. It never waits for another node.
//!
//! Each slot has a *due time*, at which it needs its next scan. A scan adds the slot's next expiries to an in-memory schedule, and
//! queues two kinds of work for other loops:
//!
//! * *Removals* erase dead (deleted or expired) keys from all replicas.
//! * *Sweeps* are transactions that delete expired hash fields, delete unused pages, or finish transfers. A *page* is a separately
//!   stored part of a large collection. A *transfer* moves a value to another slot, for a command such as `RENAME`.
//!
//! A key is *flushed* if `FLUSHDB` or `FLUSHALL` has hidden it but it is still stored. A node *owns* the slots whose garbage it
//! collects.
//!
//! Each iteration of the loop is a *pass*. A `Budget` limits how much a pass scans, in the units of `scan_cost`. Finding work earns
//! more budget (`credit`).

use super::collector::{Collector, OwnedSlots, is_moving};
use super::expiry::{DeadKey, ExpiringKeys, Expiry, Schedule, Upcoming};
use super::handlers::{is_dead, is_removable};
use super::pages::{Pages, RetainedTransfers};
use super::scan::{Budget, ScannedObject, SlotReader, scan_cost};
use super::sweep_queue::Sweep;
use crate::fault_injection;
use crate::replica::{PRUNE_INTERVAL_MS, slot_token, storage_key};
use crate::ring_state::InstalledRing;
use crate::storage::EngineError;
use annulus_proto::v1::DeadObject;
use annulus_redis::{retained_for_backup, transfer_due_at_ms};
use dynamo::ring::DATA_LEVEL_4;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

/// Maximum number of obsolete version-vector entries that one request prunes from an object. An entry is *obsolete* once later writes
/// have replaced all its values.
const PRUNED_ENTRIES_MAX: usize = 256;
/// Minimum interval between scans of a slot whose work is waiting for a rebalance to finish, in milliseconds.
const MOVING_RESCAN_INTERVAL_MS: u64 = 10_000;
/// Interval between scans of a slot that retains finished transfers for backups, in milliseconds.
const RETAINED_RESCAN_INTERVAL_MS: u64 = 5_000;
/// A due time that has always passed.
const IMMEDIATELY: u64 = 0;

pub(super) struct DueScanner<'a> {
    collector: &'a Collector,
    schedule: Schedule,
    budget: Budget,
    /// The budget for rescanning slots whose pages have not been swept yet.
    pages_budget: Budget,
    /// For each slot with flushed keys, the replica's `flush_version` at the slot's last scan. Each flush raises the version.
    flush_version_at_scan: BTreeMap<u16, u64>,
    /// The ring's epoch (its version number) in the last pass.
    epoch: Option<u64>,
}

/// The inputs of a pass.
struct Pass<'a> {
    /// The node's current ring.
    installed: &'a InstalledRing,
    /// The time at which the pass started. The clock is read before the scans begin, so they see every stored key that had expired
    /// by `now_ms`.
    now_ms: u64,
}

/// The findings of one scan.
#[derive(Default)]
struct Findings {
    objects: u64,
    /// The cost of scanning the flushed objects.
    flushed_units: i64,
    /// Whether there are flushed keys, or expired keys for which no `expired` event remains to be published.
    has_garbage: bool,
    /// The earliest expiries, for the schedule.
    upcoming: Upcoming,
    /// The number of keys that will expire, or whose `expired` event is still to be published.
    expiring: i64,
    /// The cost of scanning the `expiring` keys.
    expiring_units: i64,
    /// Unused pages and expired hash fields.
    pages: Pages,
    /// Finished transfers whose data is retained for backups.
    retained: RetainedTransfers,
}

impl<'a> DueScanner<'a> {
    pub fn new(collector: &'a Collector) -> Self {
        Self {
            collector,
            schedule: Schedule::new(collector.schedule_bytes_max),
            budget: Budget::default(),
            pages_budget: Budget::default(),
            flush_version_at_scan: BTreeMap::new(),
            epoch: None,
        }
    }

    pub async fn run(mut self) {
        let Collector { ring, replica, removals, interval, .. } = self.collector;
        loop {
            tokio::time::sleep(*interval).await;
            let Some(installed) = ring.load() else { continue };
            let pass = Pass { installed: &installed, now_ms: replica.now_ms() };
            let owned = self.collector.owned_slots(&installed);
            let mut due = replica.counters().due_slots(&owned.0, pass.now_ms);
            self.budget.start_pass(&mut due);
            self.expire_scheduled(&pass, &owned).await;
            self.scan_due_slots(&pass, due).await;
            removals.start_pass();
            self.mark_rebalanced_slots(&installed, &owned);
            self.scan_unswept_slots(&installed, &owned).await;
        }
    }

    async fn expire_scheduled(&mut self, pass: &Pass<'_>, owned: &OwnedSlots) {
        let counters = self.collector.replica.counters();
        for slot in self.schedule.due_slots(pass.now_ms) {
            if !owned.contains(slot) {
                self.schedule.remove(slot);
                counters.schedule_scan(slot.into(), IMMEDIATELY);
            }
            // Skip a slot that is due for a scan, and let the scan expire its keys. A slot's keys must expire in order, and keys that
            // are not in the schedule may have expired before the scheduled ones.
            if counters.is_due(slot.into(), pass.now_ms) {
                continue;
            }
            let expired = self.schedule.take_expired(slot, pass.now_ms);
            if let Err(error) = self.expire(pass, expired).await {
                tracing::warn!(%error, slot, "cannot read an expired key");
                counters.schedule_scan(slot.into(), IMMEDIATELY);
            }
        }
    }

    /// Queues an `expired` event and a removal for each key. Skips keys whose expiry time has changed since they were scheduled.
    async fn expire(&mut self, pass: &Pass<'_>, keys: ExpiringKeys) -> Result<(), EngineError> {
        let Collector { replica, removals, announced_expiries, dead_keys, stats, .. } = self.collector;
        for (at_ms, key) in keys {
            self.budget.after_lookup().await;
            let storage_key = storage_key(pass.installed.view.token(&key), &key);
            replica.prefetch([&key]).await;
            let stored =
                replica.stored(&storage_key)?.and_then(|encoded| ScannedObject::decode(storage_key, encoded));
            let Some(item) = stored.filter(|item| item.object.dead_from_ms() == Some(at_ms)) else { continue };
            self.budget.credit(scan_cost(item.bytes()));
            let expiry = Expiry { at_ms, token: item.token };
            // `advance` returns whether the expiry still needs an event, and records it as announced.
            if !replica.is_flushed(&key, &item.object) && announced_expiries.advance(expiry, pass.now_ms) {
                stats.lock().expired += 1;
                // Invalidate client-side caches.
                replica.change_tracker.record(&key);
                dead_keys.push(DeadKey { key: item.owned_key(), expired_at_ms: Some(at_ms) });
            }
            match is_removable(replica, &item.object, pass.now_ms) {
                true => removals.push(item.removal_request()),
                // It is too early to remove the key. Mark its slot, so that the removal loop finds the key later.
                false => removals.marked.insert(item.token.slot()),
            }
        }
        Ok(())
    }

    async fn scan_due_slots(&mut self, pass: &Pass<'_>, slots: Vec<u16>) {
        let replica = &self.collector.replica;
        let counters = replica.counters();
        if slots.is_empty() || self.budget.is_spent() {
            return;
        }
        // A scan that is dropped before it finishes leaves its slot due.
        let scans: Vec<_> = slots.into_iter().map(|slot| (slot, counters.start_scan(slot.into()))).collect();
        // Wait until all queued writes are committed, so that the scans see them. `start_scan` has just erased any due times that
        // those writes had set.
        if replica.committer().barrier().await.is_err() {
            return;
        }
        let owned_objects = counters.total().items.div_ceil(replication_factor(pass.installed)).max(1);
        for (slot, scan) in scans {
            match self.scan(pass, slot, owned_objects).await {
                Ok(()) => scan.end(),
                Err(error) => tracing::warn!(%error, slot, "cannot scan for expired keys"),
            }
            if self.budget.is_spent() {
                break;
            }
        }
    }

    /// Scans a slot, and passes the work that it finds to the schedule and the queues. `owned_objects` is the approximate number
    /// of objects in all slots that this node collects. The slot gets a proportional share of the schedule's memory.
    async fn scan(&mut self, pass: &Pass<'_>, slot: u16, owned_objects: u64) -> Result<(), EngineError> {
        let collector = self.collector;
        let flush_version = collector.replica.flush_version();
        let (mut reader, mut findings) =
            (SlotReader::new(&collector.replica, slot, &mut self.budget), Findings::default());
        // `tracked` lists the slots that must be rescanned after a restart, because their pending work is recorded only in memory.
        // The slot is added back below if the scan finds such work.
        collector.tracked.remove(slot);
        while let Some(batch) = reader.next_batch(&mut self.budget).await? {
            batch.iter().try_for_each(|item| self.inspect(pass, item, &mut findings))?;
        }
        let Findings { objects, flushed_units, has_garbage, upcoming, expiring, expiring_units, pages, retained } =
            findings;
        if has_garbage || expiring > 0 {
            collector.tracked.insert(slot);
        }
        if has_garbage {
            collector.removals.marked.insert(slot);
        }
        // A slot's first scan after a flush is not charged for the flushed objects. A flush makes all slots due, so charging for
        // these objects would delay other work by many passes.
        if flushed_units > 0 && self.flush_version_at_scan.insert(slot, flush_version) != Some(flush_version) {
            self.budget.refund(flushed_units);
        }
        // `moved_bytes` is the size of the pages of transferred collections, which counts as retained data.
        for sweep in retained.sweeps(pages.moved_bytes, || collector.available_disk()) {
            collector.queue_sweep(slot, sweep);
        }
        pages.queue_sweeps(collector, pass.installed, slot, &mut self.budget);
        let memory_share = objects as f64 / owned_objects as f64;
        let scheduled = self.schedule.replace(slot, upcoming, pass.now_ms, memory_share);
        if let Some(at_ms) = scheduled.rescan_at_ms {
            collector.replica.counters().schedule_scan(slot.into(), at_ms);
        }
        // Credit each newly scheduled key with the mean cost of scanning an expiring key.
        self.budget.credit(scheduled.new_keys as i64 * expiring_units / expiring.max(1));
        self.expire(pass, scheduled.expired).await
    }

    fn inspect(
        &mut self,
        pass: &Pass<'_>,
        item: &ScannedObject,
        findings: &mut Findings,
    ) -> Result<(), EngineError> {
        let Collector { replica, announced_expiries, .. } = self.collector;
        findings.objects += 1;
        if replica.is_flushed(&item.key, &item.object) {
            findings.has_garbage = true;
            findings.flushed_units += scan_cost(item.bytes());
            return Ok(());
        }
        // `dead_from_ms` is 0 for a deleted key, which has no expiry.
        if let Some(at_ms) = item.object.dead_from_ms().filter(|&at_ms| at_ms > 0) {
            let expiry = Expiry { at_ms, token: item.token };
            if at_ms > pass.now_ms || announced_expiries.is_new(expiry, pass.now_ms) {
                findings.upcoming.add(expiry, &item.key, pass.now_ms);
                findings.expiring += 1;
                findings.expiring_units += scan_cost(item.bytes());
            } else {
                findings.has_garbage = true;
            }
        }
        if is_dead(&item.object, pass.now_ms) {
            return Ok(());
        }
        // Add the object's size to the retained bytes, if it holds a transferred value.
        findings.retained.count(item);
        self.inspect_live(pass, item, findings);
        findings.pages.add(replica, &pass.installed.view, item)
    }

    /// Finds obsolete version-vector entries, expired hash fields, and the records of transfers.
    fn inspect_live(&mut self, pass: &Pass<'_>, item: &ScannedObject, findings: &mut Findings) {
        let (collector, Pass { installed, now_ms }) = (self.collector, pass);
        let (ScannedObject { key, object, .. }, slot) = (item, item.token.slot());
        let schedule_scan = |at_ms: u64| {
            let earliest_ms =
                if is_moving(installed, slot) { now_ms + MOVING_RESCAN_INTERVAL_MS } else { IMMEDIATELY };
            collector.replica.counters().schedule_scan(slot.into(), at_ms.max(earliest_ms));
        };
        if object.obsolete_entries() > collector.obsolete_entries_max
            && installed.view.ring().level >= DATA_LEVEL_4
        {
            let delay_ms = if object.obsolete_entries() > PRUNED_ENTRIES_MAX { 0 } else { PRUNE_INTERVAL_MS };
            schedule_scan(now_ms + delay_ms);
            prune_request(installed, item).into_iter().for_each(|request| collector.removals.push(request));
        }
        if let Some(backup_number) = retained_for_backup(key) {
            schedule_scan(now_ms + RETAINED_RESCAN_INTERVAL_MS);
            let is_needed = backup_number >= collector.backups_ended_below.load(Relaxed);
            findings.retained.add(item.owned_key(), is_needed);
        } else if let Some(from_ms) = object.first_field_expiry_ms() {
            schedule_scan(from_ms);
            if from_ms <= *now_ms {
                findings.pages.add_expired_fields(item);
            }
        } else if let Some(from_ms) = transfer_due_at_ms(key, object) {
            schedule_scan(from_ms);
            let is_due = from_ms <= *now_ms && !fault_injection::is_enabled("abandoned-transfer-not-recovered");
            if is_due && collector.queue_sweep(slot, Sweep::Transfer(item.owned_key())) {
                self.budget.credit(scan_cost(item.bytes()));
            }
        }
    }

    /// Marks the slots whose replicas have changed since the last pass, so that they are scanned for unused pages. A slot's previous
    /// owner may have found such pages and not swept them.
    fn mark_rebalanced_slots(&mut self, installed: &InstalledRing, owned: &OwnedSlots) {
        let (collector, view) = (self.collector, &installed.view);
        let Some(last_epoch) = self.epoch.replace(view.epoch()).filter(|&epoch| epoch < view.epoch()) else {
            return;
        };
        // `placement_epoch` is the ring epoch in which the slot's replicas last changed.
        let has_moved = |slot: u16| view.placement_epoch(slot_token(slot)) > last_epoch;
        for slot in collector.replica.counters().live_slots(&owned.0).into_iter().filter(|&slot| has_moved(slot)) {
            collector.mark_unswept(slot);
        }
    }

    /// Rescans slots for unused pages whose sweep failed or did not fit in the queue.
    async fn scan_unswept_slots(&mut self, installed: &InstalledRing, owned: &OwnedSlots) {
        let Collector { unswept, collection_sweeps, .. } = self.collector;
        let is_ready = |slot: &u16| owned.contains(*slot) && !is_moving(installed, *slot);
        let mut slots: Vec<u16> = unswept.snapshot().into_iter().filter(is_ready).collect();
        self.pages_budget.start_pass(&mut slots);
        for slot in slots {
            if self.pages_budget.is_spent() || collection_sweeps.is_half_full() {
                break;
            }
            unswept.remove(slot);
            if let Err(error) = self.scan_pages(installed, slot).await {
                tracing::warn!(%error, slot, "cannot scan for unused pages");
                unswept.insert(slot);
            }
        }
    }

    async fn scan_pages(&mut self, installed: &InstalledRing, slot: u16) -> Result<(), EngineError> {
        let (replica, budget) = (&self.collector.replica, &mut self.pages_budget);
        let (mut reader, mut pages) = (SlotReader::new(replica, slot, budget), Pages::default());
        while let Some(batch) = reader.next_batch(budget).await? {
            batch.iter().try_for_each(|item| pages.add(replica, &installed.view, item))?;
        }
        pages.queue_sweeps(self.collector, installed, slot, budget);
        Ok(())
    }
}

/// Returns n, the number of replicas of a key. A node owns the slots of about 1/n of the objects that it stores.
fn replication_factor(installed: &InstalledRing) -> u64 {
    installed.view.ring().partitions.first().map_or(1, |placement| placement.preference.len().max(1) as u64)
}

/// Returns the request to remove an object's obsolete version-vector entries, or `None` if it has none.
fn prune_request(installed: &InstalledRing, item: &ScannedObject) -> Option<DeadObject> {
    if fault_injection::is_enabled("version-vector-not-pruned") {
        return None;
    }
    let replica_ids = installed.replica_node_ids(item.token);
    let is_replica = |node_id| replica_ids.contains(&node_id);
    let entries = item.object.prunable_entries(is_replica, PRUNED_ENTRIES_MAX);
    let pruned = item.object.pruned(&entries, is_replica);
    (pruned != item.object).then(|| DeadObject {
        key: item.owned_key(),
        // With `context_to_prune`, the object stays and `hash` is unused.
        hash: 0,
        context_to_prune: Some(entries.encode()),
    })
}
