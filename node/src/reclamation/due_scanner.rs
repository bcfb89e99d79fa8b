//! The garbage collector's loop that publishes `expired` events, and scans hash slots for the garbage that is not in the index. It
//! never waits for another node.
//!
//! Each slot has a *due time*, at which it needs its next scan. A scan finds two kinds of work for other loops:
//!
//! * *Removals* erase flushed keys and obsolete version-vector entries from all replicas.
//! * *Sweeps* are transactions that delete expired hash fields, delete unused pages, or finish [transfers](annulus_store::old).
//!
//! A key is *flushed* if `FLUSHDB` or `FLUSHALL` has hidden it but it is still stored. A node *owns* the slots whose garbage it
//! collects.
//!
//! Each iteration of the loop is a *pass*. A `Budget` limits how much a pass scans, in the units of `scan_cost`. Finding work earns
//! more budget (`credit`).

use super::announce::Announcer;
use super::collector::{Collector, is_moving};
use super::pages::Pages;
use super::scan::{Budget, OwnedSlots, ScannedObject, SlotReader, scan_cost};
use super::sweep_queue::Sweep;
use annulus_proto::v1::DeadObject;
use annulus_replication::replica::{PRUNE_INTERVAL_MS, slot_token};
use annulus_replication::ring_state::InstalledRing;
use annulus_replication::storage::EngineError;
use annulus_store::old::is_unfinished_transfer;
use dynamo::hlc::Hlc;
use dynamo::object::Object;
use std::collections::BTreeMap;

/// Maximum number of obsolete version-vector entries that one request prunes from an object. An entry is *obsolete* once later writes
/// have replaced all its values.
const PRUNED_ENTRIES_MAX: usize = 256;
/// Minimum interval between scans of a slot whose work is waiting for a rebalance to finish, in milliseconds.
const MOVING_RESCAN_INTERVAL_MS: u64 = 10_000;
/// A due time that has always passed.
const IMMEDIATELY: u64 = 0;

pub(super) struct DueScanner<'a> {
    collector: &'a Collector,
    announcer: Announcer<'a>,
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
    /// The time at which the pass started.
    now_ms: u64,
}

/// The findings of one scan.
#[derive(Default)]
struct Findings {
    /// The cost of scanning the flushed objects.
    flushed_units: i64,
    /// Unused pages and expired hash fields.
    pages: Pages,
}

impl<'a> DueScanner<'a> {
    pub fn new(collector: &'a Collector) -> Self {
        Self {
            collector,
            announcer: Announcer::new(collector),
            budget: Budget::default(),
            pages_budget: Budget::default(),
            flush_version_at_scan: BTreeMap::new(),
            epoch: None,
        }
    }

    pub async fn run(mut self) {
        let Collector { ring, replica, removals, .. } = self.collector;
        loop {
            self.announcer.wait_for_next_pass().await;
            let Some(installed) = ring.load() else { continue };
            let pass = Pass { installed: &installed, now_ms: replica.clock.now_ms() };
            let owned = self.collector.owned_slots(&installed);
            let mut due = replica.summary.counters.due_slots(&owned.0, pass.now_ms);
            self.budget.start_pass(&mut due);
            self.announcer.announce_until(&owned, pass.now_ms).await;
            self.scan_due_slots(&pass, due).await;
            removals.start_pass();
            self.mark_rebalanced_slots(&installed, &owned);
            self.scan_unswept_slots(&installed, &owned).await;
        }
    }

    async fn scan_due_slots(&mut self, pass: &Pass<'_>, slots: Vec<u16>) {
        let replica = &self.collector.replica;
        let counters = &replica.summary.counters;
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
        for (slot, scan) in scans {
            match self.scan(pass, slot).await {
                Ok(()) => scan.end(),
                Err(error) => tracing::warn!(%error, slot, "cannot scan for garbage"),
            }
            if self.budget.is_spent() {
                break;
            }
        }
    }

    /// Scans a slot, and passes the work that it finds to the other loops.
    async fn scan(&mut self, pass: &Pass<'_>, slot: u16) -> Result<(), EngineError> {
        let collector = self.collector;
        let flush_version = collector.replica.flushes.version();
        let mut reader = SlotReader::new(&collector.replica, slot, &mut self.budget);
        let mut findings = Findings::default();
        // `tracked` lists the slots that must be rescanned after a restart, because their pending work is recorded only in memory.
        // The slot is added back below if the scan finds such work.
        collector.tracked.remove(slot);
        while let Some(batch) = reader.next_batch(&mut self.budget).await? {
            batch.iter().try_for_each(|item| self.inspect(pass, item, &mut findings))?;
        }
        let Findings { flushed_units, pages } = findings;
        if flushed_units > 0 {
            collector.tracked.insert(slot);
            collector.removals.flushed.insert(slot);
        }
        // A slot's first scan after a flush is not charged for the flushed objects. A flush makes all slots due, so charging for
        // these objects would delay other work by many passes.
        if flushed_units > 0 && self.flush_version_at_scan.insert(slot, flush_version) != Some(flush_version) {
            self.budget.refund(flushed_units);
        }
        pages.queue_sweeps(collector, pass.installed, slot, &mut self.budget);
        Ok(())
    }

    fn inspect(
        &mut self,
        pass: &Pass<'_>,
        item: &ScannedObject,
        findings: &mut Findings,
    ) -> Result<(), EngineError> {
        let replica = &self.collector.replica;
        if replica.flushes.is_flushed(&item.key, &item.object) {
            findings.flushed_units += scan_cost(item.bytes());
            return Ok(());
        }
        if is_dead(&item.object, pass.now_ms) {
            return Ok(());
        }
        self.inspect_live(pass, item, findings);
        findings.pages.add(replica, &pass.installed.view, item)
    }

    /// Finds obsolete version-vector entries, expired hash fields, and the records of transfers.
    fn inspect_live(&mut self, pass: &Pass<'_>, item: &ScannedObject, findings: &mut Findings) {
        let collector = self.collector;
        let Pass { installed, now_ms } = pass;
        let ScannedObject { key, object, .. } = item;
        let slot = item.token.slot();
        let schedule_scan = |at_ms: u64| {
            let earliest_ms =
                if is_moving(installed, slot) { now_ms + MOVING_RESCAN_INTERVAL_MS } else { IMMEDIATELY };
            collector.replica.summary.counters.schedule_scan(slot.into(), at_ms.max(earliest_ms));
        };
        if object.obsolete_entries() > collector.obsolete_entries_max {
            let delay_ms = if object.obsolete_entries() > PRUNED_ENTRIES_MAX { 0 } else { PRUNE_INTERVAL_MS };
            schedule_scan(now_ms + delay_ms);
            prune_request(installed, item).into_iter().for_each(|request| collector.removals.prune(request));
        }
        if let Some(from_ms) = object.first_field_expiry_ms() {
            schedule_scan(from_ms);
            if from_ms <= *now_ms {
                findings.pages.add_expired_fields(item);
            }
        } else if is_unfinished_transfer(key, object) {
            schedule_scan(IMMEDIATELY);
            if collector.queue_sweep(slot, Sweep::Transfer(item.owned_key())) {
                self.budget.credit(scan_cost(item.bytes()));
            }
        }
    }

    /// Marks the slots whose replicas have changed since the last pass, so that they are scanned for unused pages. A slot's previous
    /// owner may have found such pages and not swept them.
    fn mark_rebalanced_slots(&mut self, installed: &InstalledRing, owned: &OwnedSlots) {
        let collector = self.collector;
        let view = &installed.view;
        let Some(last_epoch) = self.epoch.replace(view.epoch()).filter(|&epoch| epoch < view.epoch()) else {
            return;
        };
        // `placement_epoch` is the ring epoch in which the slot's replicas last changed.
        let has_moved = |slot: u16| view.placement_epoch(slot_token(slot)) > last_epoch;
        let slots = collector.replica.summary.counters.slots_with_internal_keys(&owned.0);
        for slot in slots.into_iter().filter(|&slot| has_moved(slot)) {
            collector.mark_unswept(slot);
        }
    }

    /// Rescans slots for unused pages whose sweep failed or did not fit in the queue.
    async fn scan_unswept_slots(&mut self, installed: &InstalledRing, owned: &OwnedSlots) {
        let Collector { unswept, sweeps, .. } = self.collector;
        let is_ready = |slot: &u16| owned.contains(*slot) && !is_moving(installed, *slot);
        let mut slots: Vec<u16> = unswept.snapshot().into_iter().filter(is_ready).collect();
        self.pages_budget.start_pass(&mut slots);
        for slot in slots {
            if self.pages_budget.is_spent() || sweeps.is_half_full() {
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
        let replica = &self.collector.replica;
        let budget = &mut self.pages_budget;
        let mut reader = SlotReader::new(replica, slot, budget);
        let mut pages = Pages::default();
        while let Some(batch) = reader.next_batch(budget).await? {
            batch.iter().try_for_each(|item| pages.add(replica, &installed.view, item))?;
        }
        pages.queue_sweeps(self.collector, installed, slot, budget);
        Ok(())
    }
}

/// Whether an object is deleted or expired, and its timestamp has passed.
fn is_dead(object: &Object, now_ms: u64) -> bool {
    let is_past = object.max_timestamp().is_none_or(|newest| newest < Hlc::from_wall(now_ms));
    is_past && !object.is_empty() && !object.is_live_at(now_ms)
}

/// Returns the request to remove an object's obsolete version-vector entries, or `None` if it has none.
fn prune_request(installed: &InstalledRing, item: &ScannedObject) -> Option<DeadObject> {
    let replica_ids = installed.replica_node_ids(item.token);
    let is_replica = |node_id| replica_ids.contains(&node_id);
    let entries = item.object.prunable_entries(is_replica, PRUNED_ENTRIES_MAX);
    let pruned = item.object.pruned(&entries, is_replica);
    (pruned != item.object).then(|| DeadObject {
        key: item.owned_key(),
        context_to_prune: Some(entries.encode()),
        ..DeadObject::default()
    })
}
