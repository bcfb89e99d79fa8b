//! The loop that expires keys, and scans the hash slots in which work is due. It never waits for another node.

use super::collector::{Collector, OwnedSlots, is_moving};
use super::expiry::{DeadKey, ExpiringKeys, Expiry, Schedule, Upcoming};
use super::handlers::{is_dead, is_removable};
use super::pages::{Pages, RetainedMoves};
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

/// Maximum number of actors whose version-vector entries are removed from an object in one GC attempt.
const ACTORS_MAX: usize = 256;
/// Minimum interval between scans of a slot whose work is waiting for a rebalance to finish, in milliseconds.
const MOVING_RESCAN_INTERVAL_MS: u64 = 10_000;
/// Interval between scans of a slot that retains moved data for backups, in milliseconds.
const RETAINED_RESCAN_INTERVAL_MS: u64 = 5_000;

pub(super) struct DueScanner<'a> {
    collector: &'a Collector,
    schedule: Schedule,
    budget: Budget,
    /// The budget for rescanning slots whose pages have not been swept yet.
    pages_budget: Budget,
    /// For each slot with flushed keys, the number of flushes at its last scan.
    flush_version_at_scan: BTreeMap<u16, u64>,
    /// The ring epoch of the last pass.
    epoch: Option<u64>,
}

/// The inputs of a pass.
struct Pass<'a> {
    installed: &'a InstalledRing,
    /// Read before the due times are reset, so that scans see every key that was stored and had expired by this time.
    now_ms: u64,
}

/// The findings of one scan.
#[derive(Default)]
struct Findings {
    objects: u64,
    /// The cost of scanning the flushed objects.
    flushed_units: i64,
    /// Whether there are flushed keys, or expired keys that need no event.
    has_garbage: bool,
    upcoming: Upcoming,
    /// The number of keys with an expiry time, and the cost of scanning them.
    expiring: i64,
    expiring_units: i64,
    pages: Pages,
    retained: RetainedMoves,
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
            self.mark_moved_slots(&installed, &owned);
            self.scan_unswept_slots(&installed, &owned).await;
        }
    }

    async fn expire_scheduled(&mut self, pass: &Pass<'_>, owned: &OwnedSlots) {
        let counters = self.collector.replica.counters();
        for slot in self.schedule.due_slots(pass.now_ms) {
            if !owned.contains(slot) {
                self.schedule.remove(slot);
                counters.schedule_scan(slot.into(), 0);
            }
            // In a slot that is due, unscheduled keys may have expired earlier. Its scan finds all of them, in order.
            if counters.is_due(slot.into(), pass.now_ms) {
                continue;
            }
            let expired = self.schedule.take_expired(slot, pass.now_ms);
            if let Err(error) = self.expire(pass, expired).await {
                tracing::warn!(%error, slot, "cannot read an expired key");
                counters.schedule_scan(slot.into(), 0);
            }
        }
    }

    /// Announces the keys whose expiry times have not changed, and queues them for removal.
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
            if !replica.is_flushed(&key, &item.object) && announced_expiries.advance(expiry, pass.now_ms) {
                stats.lock().expired += 1;
                replica.change_tracker.record(&key);
                dead_keys.push(DeadKey { key: item.owned_key(), expired_at_ms: Some(at_ms) });
            }
            match is_removable(replica, &item.object, pass.now_ms) {
                true => removals.push(item.removal_request()),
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
        // The due times of queued writes were reset too, so the scans must see those writes.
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
    /// of objects that share the schedule.
    async fn scan(&mut self, pass: &Pass<'_>, slot: u16, owned_objects: u64) -> Result<(), EngineError> {
        let collector = self.collector;
        let flushes = collector.replica.flush_version();
        let (mut reader, mut findings) =
            (SlotReader::new(&collector.replica, slot, &mut self.budget), Findings::default());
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
        // A flush makes all slots due. Their first scan is not charged to the budget, so that it does not delay other work by
        // many passes.
        if flushed_units > 0 && self.flush_version_at_scan.insert(slot, flushes) != Some(flushes) {
            self.budget.refund(flushed_units);
        }
        for sweep in retained.sweeps(pages.moved_bytes, || collector.available_disk()) {
            collector.queue_sweep(slot, sweep);
        }
        pages.queue_sweeps(collector, pass.installed, slot, &mut self.budget);
        let scheduled = self.schedule.replace(slot, upcoming, pass.now_ms, objects as f64 / owned_objects as f64);
        if let Some(at_ms) = scheduled.rescan_at_ms {
            collector.replica.counters().schedule_scan(slot.into(), at_ms);
        }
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
        findings.retained.count(item);
        self.inspect_live(pass, item, findings);
        findings.pages.add(replica, &pass.installed.view, item)
    }

    /// Finds obsolete version-vector entries, expired hash fields, and the records of moves between slots.
    fn inspect_live(&mut self, pass: &Pass<'_>, item: &ScannedObject, findings: &mut Findings) {
        let (collector, Pass { installed, now_ms }) = (self.collector, pass);
        let (ScannedObject { key, object, .. }, slot) = (item, item.token.slot());
        let schedule_scan = |at_ms: u64| {
            let earliest_ms = if is_moving(installed, slot) { now_ms + MOVING_RESCAN_INTERVAL_MS } else { 0 };
            collector.replica.counters().schedule_scan(slot.into(), at_ms.max(earliest_ms));
        };
        if object.obsolete_entries() > collector.obsolete_entries_max
            && installed.view.ring().level >= DATA_LEVEL_4
        {
            schedule_scan(now_ms + if object.obsolete_entries() > ACTORS_MAX { 0 } else { PRUNE_INTERVAL_MS });
            prunable_entries(installed, item).into_iter().for_each(|request| collector.removals.push(request));
        }
        if let Some(backup) = retained_for_backup(key) {
            schedule_scan(now_ms + RETAINED_RESCAN_INTERVAL_MS);
            findings.retained.add(item.owned_key(), backup >= collector.backups_ended_below.load(Relaxed));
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

    /// Marks the slots whose replicas have changed. Their previous owner may have known of unused pages that it did not sweep.
    fn mark_moved_slots(&mut self, installed: &InstalledRing, owned: &OwnedSlots) {
        let (collector, view) = (self.collector, &installed.view);
        let Some(epoch) = self.epoch.replace(view.epoch()).filter(|&epoch| epoch < view.epoch()) else { return };
        let has_moved = |slot: u16| view.placement_epoch(slot_token(slot)) > epoch;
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

/// Returns n, the number of replicas of a key. A node collects the garbage among 1/n of its objects.
fn replication_factor(installed: &InstalledRing) -> u64 {
    installed.view.ring().partitions.first().map_or(1, |placement| placement.preference.len().max(1) as u64)
}

/// Returns the request to remove an object's obsolete version-vector entries, or `None` if it has none.
fn prunable_entries(installed: &InstalledRing, item: &ScannedObject) -> Option<DeadObject> {
    if fault_injection::is_enabled("version-vector-not-pruned") {
        return None;
    }
    let incarnations = installed.replica_node_ids(item.token);
    let is_replica = |incarnation| incarnations.contains(&incarnation);
    let entries = item.object.prunable_entries(is_replica, ACTORS_MAX);
    let pruned = item.object.pruned(&entries, is_replica);
    (pruned != item.object).then(|| DeadObject {
        key: item.owned_key(),
        hash: 0,
        context_to_prune: Some(entries.encode()),
    })
}
