//! The loop that removes *garbage* (tombstones, expired keys and keys hidden by `FLUSHDB` or `FLUSHALL`) from all replicas.
//!
//! Each *pass* of the loop takes the queued garbage, scans hash slots for more, and removes it in batches called *waves*. Scan cost
//! is measured in *units*. A pass has a [`Budget`] of units, and earns more by finding garbage. A *marked* slot awaits a scan.
//!
//! Removal requires that every member of the ring is reachable, and that the slot's partition is not moving. Otherwise the slot is
//! *blocked*: this loop only counts its expired keys, so that `DBSIZE` can exclude them.

use super::collector::{Collector, is_moving};
use super::expiry::Expiry;
use super::handlers::{self, OBJECTS_MAX};
use super::leader::{CollectError, object_bytes};
use super::legacy::DeletionEvents;
use super::pages::Pages;
use super::remove_queue::Blocked;
use super::scan::{Budget, SlotReader, scan_cost};
use crate::ring_state::InstalledRing;
use crate::storage::EngineError;
use annulus_proto::v1::DeadObject;
use annulus_redis::database::{Database, is_in_other_database};
use bytes::Bytes;
use dynamo::token::slot;
use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of objects in a wave. One run of the removal protocol handles at most `OBJECTS_MAX` objects, but spends most of
/// its time waiting for in-flight writes. A wave therefore starts several runs concurrently.
const WAVE_OBJECTS_MAX: usize = 16 * OBJECTS_MAX;
/// Maximum total size of the keys in a wave.
const WAVE_KEY_BYTES_MAX: usize = 2 << 20;
/// Maximum scan cost of a wave (about 128 MiB of objects), so that large values are freed soon after they are found.
const WAVE_UNITS_MAX: i64 = 65_536;
/// The wave size grows after a wave that is faster than this. Small waves cannot keep up with busy clients, because each stage of
/// the removal protocol waits in a queue at every replica.
const FAST_WAVE_DURATION: Duration = Duration::from_secs(10);
/// The wave size shrinks after a wave that is slower than this. Removal is expensive: every replica reads each object three times.
/// If waves did not shrink, they could stall replicas with a slow disk or CPU, and time out. All their work would then be repeated.
const SLOW_WAVE_DURATION: Duration = Duration::from_secs(22);

pub(super) struct Remover<'a> {
    /// The state that all garbage collection loops of this node share.
    collector: &'a Collector,
    budget: Budget,
    /// The objects that this pass has taken from the queue.
    queued: BTreeMap<Bytes, DeadObject>,
    wave: Wave,
    /// The number of objects at which a wave is full.
    wave_size_limit: usize,
    /// Publishes keyspace events for deleted keys, while the ring has nodes that are too old to publish them.
    deletion_events: DeletionEvents<'a>,
    /// Slots with garbage that was too recent to be removed, and when to scan them again.
    postponed: BTreeMap<u16, Instant>,
}

/// Objects that are removed together.
#[derive(Default)]
struct Wave {
    objects: Vec<DeadObject>,
    /// The scan cost of each object.
    units: Vec<i64>,
    total_units: i64,
    key_bytes: usize,
}

impl Wave {
    fn is_full(&self, objects_max: usize) -> bool {
        self.objects.len() >= objects_max
            || self.key_bytes >= WAVE_KEY_BYTES_MAX
            || self.total_units >= WAVE_UNITS_MAX
    }
}

/// Returns the object limit for the next wave, given the `current` limit. The last wave had `objects` objects and took `duration`,
/// which is `None` if the wave failed.
fn next_wave_size_limit(current: usize, objects: usize, duration: Option<Duration>) -> usize {
    let next = match duration {
        Some(duration) if duration < FAST_WAVE_DURATION => current.max(2 * objects),
        Some(duration) if duration < SLOW_WAVE_DURATION => current,
        // Do not shrink after a small, slow wave: it may have been waiting to be combined with the waves of other nodes.
        Some(_) if objects < OBJECTS_MAX => current,
        _ => current / 2,
    };
    next.clamp(OBJECTS_MAX, WAVE_OBJECTS_MAX)
}

/// The reason why a pass failed.
#[derive(Debug, thiserror::Error)]
enum PassError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Collect(#[from] CollectError),
}

impl<'a> Remover<'a> {
    pub fn new(collector: &'a Collector) -> Self {
        let (budget, wave) = (Budget::default(), Wave::default());
        Self {
            collector,
            budget,
            queued: BTreeMap::new(),
            wave,
            wave_size_limit: 4 * OBJECTS_MAX,
            deletion_events: DeletionEvents::new(collector),
            postponed: BTreeMap::new(),
        }
    }

    pub async fn run(mut self) {
        let Collector { ring, removals, stats, .. } = self.collector;
        loop {
            removals.next_pass.notified().await;
            let Some(installed) = ring.load() else { continue };
            (self.queued, _) = take(&mut *removals.queue.lock());
            let outcome = self.pass(&installed).await;
            let (queued, wave) = (take(&mut self.queued), take(&mut self.wave));
            let Err(error) = outcome else { continue };
            match error {
                PassError::Engine(_) => tracing::warn!(%error, "tombstone scan failed"),
                PassError::Collect(_) => tracing::debug!(%error, "tombstone collection failed"),
            }
            // Take back the budget that the failed wave had earned.
            self.budget.credit(-wave.total_units);
            queued.values().chain(&wave.objects).for_each(|object| removals.retry_later(object));
            let mut stats = stats.lock();
            stats.failed += 1;
            stats.blocked_by = Some(error.to_string());
        }
    }

    async fn pass(&mut self, installed: &InstalledRing) -> Result<(), PassError> {
        let Collector { replica, removals, leader, .. } = self.collector;
        let reachability = leader.check_all_reachable(installed);
        let are_all_reachable = reachability.is_ok();
        let is_removable = |slot: u16| are_all_reachable && !is_moving(installed, slot);
        for object in self.queued.values().filter(|object| !is_removable(slot(&object.key))) {
            removals.retry_later(object);
        }
        self.queued.retain(|key, _| is_removable(slot(key)));
        let (mut slots, now) = (self.slots_to_scan(installed, is_removable), Instant::now());
        self.postponed.retain(|&slot, until| *until > now && is_removable(slot));
        slots.retain(|slot| !self.postponed.contains_key(slot));
        for object in self.queued.values().cloned().collect::<Vec<_>>() {
            // A queued object was found without a scan.
            let scan_units = 0;
            self.add_to_wave(installed, object, scan_units).await?;
        }
        self.budget.start_pass(&mut slots);
        let checksums: Vec<u64> = slots.iter().map(|&slot| replica.slot_checksum(slot)).collect();
        // The checksums include writes that are not committed yet. Wait for those writes, so that the scans see them.
        if !slots.is_empty() && replica.committer().barrier().await.is_err() {
            slots.clear();
        }
        for (slot, checksum) in slots.into_iter().zip(checksums) {
            if self.budget.is_spent() {
                break;
            }
            removals.marked.remove(slot);
            let blocked_checksum = (!is_removable(slot)).then_some(checksum);
            let scanned = self.scan(installed, slot, blocked_checksum).await;
            scanned.inspect_err(|_| removals.marked.insert(slot))?;
        }
        self.remove_wave(installed).await?;
        // An unreachable member is an error only if some slot is blocked.
        let has_blocked_slots = !removals.blocked.lock().is_empty();
        if has_blocked_slots { Ok(reachability?) } else { Ok(()) }
    }

    /// Returns the slots with garbage that this node is responsible for. A blocked slot is omitted if it has not changed since its
    /// last scan.
    fn slots_to_scan(&self, installed: &InstalledRing, is_removable: impl Fn(u16) -> bool) -> Vec<u16> {
        let Collector { replica, removals, .. } = self.collector;
        let owned = self.collector.owned_slots(installed);
        let mut blocked = removals.blocked.lock();
        blocked.retain(|&slot, _| {
            let is_blocked = owned.contains(slot) && !is_removable(slot);
            if !is_blocked {
                removals.marked.insert(slot);
            }
            is_blocked
        });
        let mut slots = removals.marked.snapshot();
        slots.retain(|&slot| owned.contains(slot));
        let changed = blocked.iter().filter(|&(&slot, blocked)| blocked.checksum != replica.slot_checksum(slot));
        slots.extend(changed.map(|(&slot, _)| slot));
        let with_tombstones = replica.counters().dead_slots(&owned.0).into_iter();
        slots.extend(with_tombstones.filter(|&slot| !blocked.contains_key(&slot) && !is_moving(installed, slot)));
        slots.into_iter().collect()
    }

    /// Adds the garbage of a slot to the wave. For a blocked slot, `blocked_checksum` is its current checksum, and the scan only
    /// counts its expired keys.
    async fn scan(
        &mut self,
        installed: &InstalledRing,
        slot: u16,
        blocked_checksum: Option<u64>,
    ) -> Result<(), PassError> {
        let Collector { replica, removals, announced_expiries, .. } = self.collector;
        // `flushes` identifies the last flush of database 0. A later flush invalidates the count of expired keys.
        let (now_ms, flushes) = (replica.now_ms(), replica.last_flush_version(Database::default()));
        let deleted_after_ms = self.deletion_events.deletions_to_announce(slot, now_ms);
        // Large collections are stored as several objects, called pages. `pages` finds unused pages, which another loop deletes.
        let (mut reader, mut pages, mut expired) =
            (SlotReader::new(replica, slot, &mut self.budget), Pages::default(), 0);
        while let Some(batch) = reader.next_batch(&mut self.budget).await? {
            for item in batch.iter().filter(|item| installed.view.token(&item.key) == item.token) {
                let is_flushed = replica.is_flushed(&item.key, &item.object);
                match item.object.dead_from_ms().filter(|&at_ms| at_ms <= now_ms) {
                    _ if is_flushed => {}
                    // The object is still live.
                    None => {
                        pages.add(replica, &installed.view, item)?;
                        continue;
                    }
                    // The key was deleted rather than expired.
                    Some(0) => self.deletion_events.announce_deletion(item, deleted_after_ms, now_ms),
                    Some(at_ms) => {
                        // The key has expired. Count it only if it is in database 0.
                        expired += u64::from(
                            !is_in_other_database(&item.key) && item.object.visible_ignoring_expiry().is_some(),
                        );
                        // Skip the key if its `expired` keyspace event is still unpublished. The loop that publishes the event
                        // also queues the key, or marks its slot.
                        if announced_expiries.is_new(Expiry { at_ms, token: item.token }, now_ms) {
                            continue;
                        }
                    }
                }
                match blocked_checksum {
                    Some(_) => {}
                    // Already added from the queue. The replicas would refuse a duplicate, which would cause another scan.
                    None if self.queued.get(&item.key).is_some_and(|queued| *queued == item.removal_request()) => {
                    }
                    None if is_flushed || handlers::is_removable(replica, &item.object, now_ms) => {
                        self.add_to_wave(installed, item.removal_request(), scan_cost(item.bytes())).await?;
                    }
                    // Too recent: a delayed older write may still arrive, until `write_lifetime` has passed.
                    None => {
                        removals.marked.insert(slot);
                        let remaining =
                            replica.write_lifetime().saturating_sub(handlers::age(&item.object, now_ms));
                        let until = Instant::now() + remaining;
                        self.postponed
                            .entry(slot)
                            .and_modify(|earliest| *earliest = until.min(*earliest))
                            .or_insert(until);
                    }
                }
            }
        }
        if let Some(checksum) = blocked_checksum {
            removals.blocked.lock().insert(slot, Blocked { checksum, flushes, expired });
        }
        pages.queue_sweeps(self.collector, installed, slot, &mut self.budget);
        Ok(())
    }

    /// Adds an object to the wave, and removes the wave's objects if it is full. `units` is the scan cost of the object.
    async fn add_to_wave(
        &mut self,
        installed: &InstalledRing,
        object: DeadObject,
        units: i64,
    ) -> Result<(), CollectError> {
        self.budget.credit(units);
        self.wave.key_bytes += object_bytes(&object);
        self.wave.total_units += units;
        self.wave.objects.push(object);
        self.wave.units.push(units);
        if self.wave.is_full(self.wave_size_limit) { self.remove_wave(installed).await } else { Ok(()) }
    }

    /// Removes the objects of the wave from all replicas. After an error they are still in the wave.
    async fn remove_wave(&mut self, installed: &InstalledRing) -> Result<(), CollectError> {
        let Collector { leader, removals, stats, .. } = self.collector;
        if self.wave.objects.is_empty() {
            return Ok(());
        }
        // With `may_wait`, a small wave may wait to be combined with the waves of other nodes. That saves messages, but takes
        // seconds. A full wave does not wait, because more garbage is likely to follow.
        let (may_wait, started) = (!self.wave.is_full(self.wave_size_limit), Instant::now());
        let removed = leader.remove(installed, &self.wave.objects, may_wait).await;
        let duration = removed.is_ok().then(|| started.elapsed());
        self.wave_size_limit = next_wave_size_limit(self.wave_size_limit, self.wave.objects.len(), duration);
        let removed = removed?;
        let Wave { objects, units, .. } = take(&mut self.wave);
        let mut collected = 0;
        for ((object, units), is_removed) in objects.iter().zip(units).zip(removed) {
            if is_removed {
                // If `context_to_prune` is set, the object is live and only its version vector was trimmed, so do not count it.
                collected += u64::from(object.context_to_prune.is_none());
            } else {
                // Garbage that was not removed earns no scan budget.
                self.budget.credit(-units);
                removals.retry_later(object);
            }
        }
        let mut stats = stats.lock();
        stats.collected += collected;
        stats.blocked_by = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waves_grow_while_they_are_fast_and_shrink_when_they_are_slow_or_fail() {
        let next = |current, objects, seconds: Option<u64>| {
            next_wave_size_limit(current, objects, seconds.map(Duration::from_secs))
        };
        assert_eq!([1, 15, 25].map(|seconds| next(4096, 4096, Some(seconds))), [8192, 4096, 2048]);
        assert_eq!(
            [1, 25].map(|seconds| next(4096, 10, Some(seconds))),
            [4096; 2],
            "a small wave does not change the size"
        );
        assert_eq!([next(4096, 4096, None), next(OBJECTS_MAX, 10, None)], [2048, OBJECTS_MAX]);
        assert_eq!(next(WAVE_OBJECTS_MAX, WAVE_OBJECTS_MAX, Some(0)), WAVE_OBJECTS_MAX);
    }
}
