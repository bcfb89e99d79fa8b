//! The loop that expires keys, and scans the hash slots in which work is due. It never waits for another node.

use super::collect::{Collector, OwnedSlots, is_moving};
use super::expiry::{Expiring, Expiry, Gone, Schedule, Upcoming};
use super::for_peers::{is_dead, is_removable};
use super::pages::{Kept, Pages};
use super::scan::{Budget, Scanned, SlotReader, units};
use super::sweep::Sweep;
use crate::fault_injection;
use crate::replica::{NOTES_PAUSE_MS, slot_token, storage_key};
use crate::ring_state::Installed;
use crate::storage::EngineError;
use annulus_proto::v1::DeadObject;
use annulus_redis::{kept_for_backup, transfer_is_due_from_ms};
use dynamo::ring::LEVEL_NOTES;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

/// Maximum number of actors whose version-vector entries (*notes*) are removed from an object in one collection.
const ACTORS_MAX: usize = 256;
/// Minimum interval between scans of a slot whose work is waiting for a rebalance to finish, in milliseconds.
const MOVING_PAUSE_MS: u64 = 10_000;
/// Interval between scans of a slot that retains moved data for backups, in milliseconds.
const KEPT_PAUSE_MS: u64 = 5_000;

pub(super) struct DueScanner<'a> {
    collector: &'a Collector,
    schedule: Schedule,
    budget: Budget,
    /// The budget for rescanning slots whose pages have not been swept yet.
    pages_budget: Budget,
    /// For each slot with flushed keys, the number of flushes at its last scan.
    flushes_seen: BTreeMap<u16, u64>,
    /// The ring epoch of the last round.
    epoch: Option<u64>,
}

/// The inputs of a round.
struct Round<'a> {
    installed: &'a Installed,
    /// Read before the due times are reset, so that scans see every key that was stored and had expired by this time.
    now_ms: u64,
}

/// The findings of one scan.
#[derive(Default)]
struct Found {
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
    kept: Kept,
}

impl<'a> DueScanner<'a> {
    pub fn new(collector: &'a Collector) -> Self {
        Self {
            collector,
            schedule: Schedule::new(collector.schedule_bytes_max),
            budget: Budget::default(),
            pages_budget: Budget::default(),
            flushes_seen: BTreeMap::new(),
            epoch: None,
        }
    }

    pub async fn run(mut self) {
        let Collector { ring, replica, removals, pause, .. } = self.collector;
        loop {
            tokio::time::sleep(*pause).await;
            let Some(installed) = ring.load() else { continue };
            let round = Round { installed: &installed, now_ms: replica.now_ms() };
            let owned = self.collector.owned_slots(&installed);
            let mut due = replica.counters().due_slots(&owned.0, round.now_ms);
            self.budget.start_round(&mut due);
            self.expire_scheduled(&round, &owned).await;
            self.scan_due_slots(&round, due).await;
            removals.start_round();
            self.mark_moved_slots(&installed, &owned);
            self.scan_unswept_slots(&installed, &owned).await;
        }
    }

    async fn expire_scheduled(&mut self, round: &Round<'_>, owned: &OwnedSlots) {
        let counters = self.collector.replica.counters();
        for slot in self.schedule.due_slots(round.now_ms) {
            if !owned.contains(slot) {
                self.schedule.remove(slot);
                counters.due(slot.into(), 0);
            }
            // In a slot that is due, unscheduled keys may have expired earlier. Its scan finds all of them, in order.
            if counters.is_due(slot.into(), round.now_ms) {
                continue;
            }
            let expired = self.schedule.take_expired(slot, round.now_ms);
            if let Err(error) = self.expire(round, expired).await {
                tracing::warn!(%error, slot, "cannot read an expired key");
                counters.due(slot.into(), 0);
            }
        }
    }

    /// Announces the keys whose expiry times have not changed, and queues them for removal.
    async fn expire(&mut self, round: &Round<'_>, keys: Expiring) -> Result<(), EngineError> {
        let Collector { replica, removals, announced, gone, view, .. } = self.collector;
        for (at_ms, key) in keys {
            self.budget.after_lookup().await;
            let storage_key = storage_key(round.installed.view.token(&key), &key);
            replica.prefetch([&key]).await;
            let stored = replica.stored(&storage_key)?.and_then(|encoded| Scanned::decode(storage_key, encoded));
            let Some(item) = stored.filter(|item| item.object.dead_from_ms() == Some(at_ms)) else { continue };
            self.budget.reward(units(item.bytes()));
            let expiry = Expiry { at_ms, token: item.token };
            if !replica.hides(&key, &item.object) && announced.advance(expiry, round.now_ms) {
                view.lock().expired += 1;
                replica.changes.note(&key);
                gone.push(Gone { key: item.owned_key(), expired_at_ms: Some(at_ms) });
            }
            match is_removable(replica, &item.object, round.now_ms) {
                true => removals.push(item.for_removal()),
                false => removals.marked.insert(item.token.slot()),
            }
        }
        Ok(())
    }

    async fn scan_due_slots(&mut self, round: &Round<'_>, slots: Vec<u16>) {
        let replica = &self.collector.replica;
        let counters = replica.counters();
        if slots.is_empty() || self.budget.is_spent() {
            return;
        }
        // A scan that is dropped before it finishes leaves its slot due.
        let scans: Vec<_> = slots.into_iter().map(|slot| (slot, counters.look(slot.into()))).collect();
        // The due times of queued writes were reset too, so the scans must see those writes.
        if replica.committer().barrier().await.is_err() {
            return;
        }
        let owned_objects = counters.total().items.div_ceil(replicas(round.installed)).max(1);
        for (slot, scan) in scans {
            match self.scan(round, slot, owned_objects).await {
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
    async fn scan(&mut self, round: &Round<'_>, slot: u16, owned_objects: u64) -> Result<(), EngineError> {
        let collector = self.collector;
        let flushes = collector.replica.flushes();
        let (mut reader, mut found) =
            (SlotReader::new(&collector.replica, slot, &mut self.budget), Found::default());
        collector.tracked.remove(slot);
        while let Some(page) = reader.next_page(&mut self.budget).await? {
            page.iter().try_for_each(|item| self.inspect(round, item, &mut found))?;
        }
        let Found { objects, flushed_units, has_garbage, upcoming, expiring, expiring_units, pages, kept } = found;
        if has_garbage || expiring > 0 {
            collector.tracked.insert(slot);
        }
        if has_garbage {
            collector.removals.marked.insert(slot);
        }
        // A flush makes all slots due. Their first scan is not charged to the budget, so that it does not delay other work by
        // many rounds.
        if flushed_units > 0 && self.flushes_seen.insert(slot, flushes) != Some(flushes) {
            self.budget.refund(flushed_units);
        }
        for sweep in kept.sweeps(pages.moved_bytes, || collector.spare_disk()) {
            collector.queue_sweep(slot, sweep);
        }
        pages.queue_sweeps(collector, round.installed, slot, &mut self.budget);
        let scheduled = self.schedule.replace(slot, upcoming, round.now_ms, objects as f64 / owned_objects as f64);
        if let Some(at_ms) = scheduled.rescan_at_ms {
            collector.replica.counters().due(slot.into(), at_ms);
        }
        self.budget.reward(scheduled.new_keys as i64 * expiring_units / expiring.max(1));
        self.expire(round, scheduled.expired).await
    }

    fn inspect(&mut self, round: &Round<'_>, item: &Scanned, found: &mut Found) -> Result<(), EngineError> {
        let Collector { replica, announced, .. } = self.collector;
        found.objects += 1;
        if replica.hides(&item.key, &item.object) {
            found.has_garbage = true;
            found.flushed_units += units(item.bytes());
            return Ok(());
        }
        if let Some(at_ms) = item.object.dead_from_ms().filter(|&at_ms| at_ms > 0) {
            let expiry = Expiry { at_ms, token: item.token };
            if at_ms > round.now_ms || announced.is_new(expiry, round.now_ms) {
                found.upcoming.add(expiry, &item.key, round.now_ms);
                found.expiring += 1;
                found.expiring_units += units(item.bytes());
            } else {
                found.has_garbage = true;
            }
        }
        if is_dead(&item.object, round.now_ms) {
            return Ok(());
        }
        found.kept.count(item);
        self.inspect_live(round, item, found);
        found.pages.add(replica, &round.installed.view, item)
    }

    /// Finds obsolete version-vector entries, expired hash fields, and the records of moves between slots.
    fn inspect_live(&mut self, round: &Round<'_>, item: &Scanned, found: &mut Found) {
        let (collector, Round { installed, now_ms }) = (self.collector, round);
        let (Scanned { key, object, .. }, slot) = (item, item.token.slot());
        let due = |at_ms: u64| {
            let earliest_ms = if is_moving(installed, slot) { now_ms + MOVING_PAUSE_MS } else { 0 };
            collector.replica.counters().due(slot.into(), at_ms.max(earliest_ms));
        };
        if object.notes() > collector.notes_max && installed.view.ring().level >= LEVEL_NOTES {
            due(now_ms + if object.notes() > ACTORS_MAX { 0 } else { NOTES_PAUSE_MS });
            needless_notes(installed, item).into_iter().for_each(|notes| collector.removals.push(notes));
        }
        if let Some(backup) = kept_for_backup(key) {
            due(now_ms + KEPT_PAUSE_MS);
            found.kept.add(item.owned_key(), backup >= collector.backups_ended_below.load(Relaxed));
        } else if let Some(from_ms) = object.fields_expire_from_ms() {
            due(from_ms);
            if from_ms <= *now_ms {
                found.pages.add_expired_fields(item);
            }
        } else if let Some(from_ms) = transfer_is_due_from_ms(key, object) {
            due(from_ms);
            let is_due = from_ms <= *now_ms && !fault_injection::is("transfer-left-half-way");
            if is_due && collector.queue_sweep(slot, Sweep::Transfer(item.owned_key())) {
                self.budget.reward(units(item.bytes()));
            }
        }
    }

    /// Marks the slots whose replicas have changed. Their previous owner may have known of unused pages that it did not sweep.
    fn mark_moved_slots(&mut self, installed: &Installed, owned: &OwnedSlots) {
        let (collector, view) = (self.collector, &installed.view);
        let Some(epoch) = self.epoch.replace(view.epoch()).filter(|&epoch| epoch < view.epoch()) else { return };
        let has_moved = |slot: u16| view.placement_epoch(slot_token(slot)) > epoch;
        for slot in collector.replica.counters().live_slots(&owned.0).into_iter().filter(|&slot| has_moved(slot)) {
            collector.mark_unswept(slot);
        }
    }

    /// Rescans slots for unused pages whose sweep failed or did not fit in the queue.
    async fn scan_unswept_slots(&mut self, installed: &Installed, owned: &OwnedSlots) {
        let Collector { unswept, collections, .. } = self.collector;
        let is_ready = |slot: &u16| owned.contains(*slot) && !is_moving(installed, *slot);
        let mut slots: Vec<u16> = unswept.snapshot().into_iter().filter(is_ready).collect();
        self.pages_budget.start_round(&mut slots);
        for slot in slots {
            if self.pages_budget.is_spent() || collections.is_half_full() {
                break;
            }
            unswept.remove(slot);
            if let Err(error) = self.scan_pages(installed, slot).await {
                tracing::warn!(%error, slot, "cannot scan for unused pages");
                unswept.insert(slot);
            }
        }
    }

    async fn scan_pages(&mut self, installed: &Installed, slot: u16) -> Result<(), EngineError> {
        let (replica, budget) = (&self.collector.replica, &mut self.pages_budget);
        let (mut reader, mut pages) = (SlotReader::new(replica, slot, budget), Pages::default());
        while let Some(page) = reader.next_page(budget).await? {
            page.iter().try_for_each(|item| pages.add(replica, &installed.view, item))?;
        }
        pages.queue_sweeps(self.collector, installed, slot, budget);
        Ok(())
    }
}

/// Returns n, the number of replicas of a key. A node collects the garbage among 1/n of its objects.
fn replicas(installed: &Installed) -> u64 {
    installed.view.ring().partitions.first().map_or(1, |placement| placement.preference.len().max(1) as u64)
}

/// Returns the request to remove an object's obsolete version-vector entries, or `None` if it has none.
fn needless_notes(installed: &Installed, item: &Scanned) -> Option<DeadObject> {
    if fault_injection::is("notes-kept") {
        return None;
    }
    let holders = installed.holders(item.token);
    let is_holder = |incarnation| holders.contains(&incarnation);
    let notes = item.object.needless_notes(is_holder, ACTORS_MAX);
    let lighter = item.object.without_notes(&notes, is_holder);
    (lighter != item.object).then(|| DeadObject { key: item.owned_key(), hash: 0, notes: Some(notes.encode()) })
}
