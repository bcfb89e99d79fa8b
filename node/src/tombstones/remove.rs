//! The loop that removes tombstones, expired keys and flushed keys from all replicas, in batches called *waves*.
//!
//! Removal requires that every member of the ring is reachable, and that the partition is not moving. Until then, this loop only
//! counts the expired keys, so that `DBSIZE` can exclude them.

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

/// Maximum number of objects in a wave, and maximum size of their keys. A wave runs concurrent GC attempts, because an attempt
/// spends most of its time in grace periods, which they can share.
const WAVE_OBJECTS_MAX: usize = 16 * OBJECTS_MAX;
const WAVE_KEY_BYTES_MAX: usize = 2 << 20;
/// Maximum scan cost of a wave (about 128 MiB), so that large values are freed soon after they are found.
const WAVE_UNITS_MAX: i64 = 65_536;
/// Waves grow while they take less than the first of these times, and shrink when they take more than the second. Small waves
/// cannot keep up with busy clients, because each stage queues at every replica. But every replica reads each object three times,
/// so on a slow disk or CPU the largest wave would stall the replicas and time out, and all its work would be repeated.
const WAVE_DURATION: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(22));

pub(super) struct Remover<'a> {
    collector: &'a Collector,
    budget: Budget,
    /// The objects that this pass has taken from the queue.
    queued: BTreeMap<Bytes, DeadObject>,
    wave: Wave,
    /// The number of objects at which a wave is full.
    wave_objects: usize,
    deletion_events: DeletionEvents<'a>,
    /// Slots with dead objects that were too recent to be removed, and when to scan them again.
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

/// Returns the size of the next wave. The previous one had `objects` objects, and `duration` is its duration, or `None` if it
/// failed.
fn next_wave_objects(current: usize, objects: usize, duration: Option<Duration>) -> usize {
    let next = match duration {
        Some(duration) if duration < WAVE_DURATION.0 => current.max(2 * objects),
        Some(duration) if duration < WAVE_DURATION.1 => current,
        // A small wave may be slow only because it waits for those of other nodes.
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
            wave_objects: 4 * OBJECTS_MAX,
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
            self.add(installed, object, 0).await?;
        }
        self.budget.start_pass(&mut slots);
        let checksums: Vec<u64> = slots.iter().map(|&slot| replica.slot_checksum(slot)).collect();
        // The scans must see the writes that these checksums include.
        if !slots.is_empty() && replica.committer().barrier().await.is_err() {
            slots.clear();
        }
        for (slot, checksum) in slots.into_iter().zip(checksums) {
            if self.budget.is_spent() {
                break;
            }
            removals.marked.remove(slot);
            let scanned = self.scan(installed, slot, (!is_removable(slot)).then_some(checksum)).await;
            scanned.inspect_err(|_| removals.marked.insert(slot))?;
        }
        self.remove_wave(installed).await?;
        let has_garbage = !removals.blocked.lock().is_empty();
        if has_garbage { Ok(reachability?) } else { Ok(()) }
    }

    /// Returns this node's slots with garbage, except blocked slots that have not changed since their last scan.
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
        let dead = replica.counters().dead_slots(&owned.0).into_iter();
        slots.extend(dead.filter(|&slot| !blocked.contains_key(&slot) && !is_moving(installed, slot)));
        slots.into_iter().collect()
    }

    /// Adds the garbage of a slot to the wave. If `blocked_checksum` is set, the slot is blocked and has this checksum, and its
    /// garbage is only counted.
    async fn scan(
        &mut self,
        installed: &InstalledRing,
        slot: u16,
        blocked_checksum: Option<u64>,
    ) -> Result<(), PassError> {
        let Collector { replica, removals, announced_expiries, .. } = self.collector;
        let (now_ms, flushes) = (replica.now_ms(), replica.last_flush_version(Database::default()));
        let deleted_after_ms = self.deletion_events.deletions_to_announce(slot, now_ms);
        let (mut reader, mut pages, mut expired) =
            (SlotReader::new(replica, slot, &mut self.budget), Pages::default(), 0);
        while let Some(batch) = reader.next_batch(&mut self.budget).await? {
            for item in batch.iter().filter(|item| installed.view.token(&item.key) == item.token) {
                let is_flushed = replica.is_flushed(&item.key, &item.object);
                match item.object.dead_from_ms().filter(|&at_ms| at_ms <= now_ms) {
                    _ if is_flushed => {}
                    None => {
                        pages.add(replica, &installed.view, item)?;
                        continue;
                    }
                    Some(0) => self.deletion_events.announce_deletion(item, deleted_after_ms, now_ms),
                    Some(at_ms) => {
                        expired += u64::from(
                            !is_in_other_database(&item.key) && item.object.visible_ignoring_expiry().is_some(),
                        );
                        // Skip the key until its `expired` event is published, which also queues it.
                        if announced_expiries.is_new(Expiry { at_ms, token: item.token }, now_ms) {
                            continue;
                        }
                    }
                }
                match blocked_checksum {
                    Some(_) => {}
                    // A duplicate would be refused, which would cause another scan.
                    None if self.queued.get(&item.key).is_some_and(|queued| *queued == item.removal_request()) => {
                    }
                    None if is_flushed || handlers::is_removable(replica, &item.object, now_ms) => {
                        self.add(installed, item.removal_request(), scan_cost(item.bytes())).await?;
                    }
                    None => {
                        removals.marked.insert(slot);
                        let remaining =
                            replica.write_lifetime().saturating_sub(handlers::age(&item.object, now_ms));
                        let until = Instant::now() + remaining;
                        self.postponed.entry(slot).and_modify(|first| *first = until.min(*first)).or_insert(until);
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
    async fn add(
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
        if self.wave.is_full(self.wave_objects) { self.remove_wave(installed).await } else { Ok(()) }
    }

    /// Removes the objects of the wave from all replicas. After an error they are still in the wave.
    async fn remove_wave(&mut self, installed: &InstalledRing) -> Result<(), CollectError> {
        let Collector { leader, removals, stats, .. } = self.collector;
        if self.wave.objects.is_empty() {
            return Ok(());
        }
        // Delegating saves messages but takes seconds, so a full wave, which has more garbage behind it, does not wait.
        let (may_wait, started) = (!self.wave.is_full(self.wave_objects), Instant::now());
        let removed = leader.remove(installed, &self.wave.objects, may_wait).await;
        let duration = removed.is_ok().then(|| started.elapsed());
        self.wave_objects = next_wave_objects(self.wave_objects, self.wave.objects.len(), duration);
        let removed = removed?;
        let Wave { objects, units, .. } = take(&mut self.wave);
        let mut collected = 0;
        for ((object, units), is_removed) in objects.iter().zip(units).zip(removed) {
            if is_removed {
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
            next_wave_objects(current, objects, seconds.map(Duration::from_secs))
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
