//! The loop that removes *garbage* (tombstones, expired keys and keys hidden by `FLUSHDB` or `FLUSHALL`) from all replicas.
//!
//! Each *pass* of the loop follows the index to find expired and deleted keys, scans the slots that have flushed keys, and removes
//! the garbage in batches called *waves*. Each of these sources has a [`Budget`], and earns more by finding garbage that is removed.
//! Garbage that cannot be removed therefore costs little, and delays no other source.
//!
//! Removal requires that every member of the ring is reachable, and that the slot's partition is not moving. Otherwise the slot is
//! *blocked*. Expired keys that stay are shrunk to tombstones. If that is not possible either, this loop counts them, so that
//! `DBSIZE` can exclude them.

use super::collector::{Collector, is_moving};
use super::cursor::Cursor;
use super::expiry::Expiry;
use super::handlers::is_removable;
use super::removals::ExpiredCounts;
use super::scan::{Budget, OwnedSlots, SlotReader, scan_cost};
use super::wave::{Source, Wave};
use annulus_proto::v1::DeadObject;
use annulus_redis::database::Database;
use annulus_replication::replica::{Digest, Follower, IndexEntry, Section};
use annulus_replication::ring_state::InstalledRing;
use annulus_replication::storage::EngineError;
use bytes::Bytes;
use dynamo::token::slot;
use std::mem::take;
use std::time::Duration;
use tokio::time::Instant;

/// Reading this many entries of the index costs one unit of a budget.
const ENTRIES_PER_UNIT: usize = 8;
/// Looking up the object of an entry costs this many units, in addition to the cost of its size.
const LOOKUP_UNITS: i64 = 3;

/// A blocked pass ends after this time, so that a brief failure does not make it shrink a whole backlog that could be removed.
const BLOCKED_PASS_MAX: Duration = Duration::from_secs(2);

pub(super) struct Remover<'a> {
    collector: &'a Collector,
    /// A cursor and a budget for each section of the index, in the order in which `Section` declares them.
    cursors: [(Cursor, Budget); 2],
    flush_budget: Budget,
    wave: Wave,
    /// The count of the current cycle over the expiring keys.
    expired: ExpiredCounts,
}

/// The state of one pass.
struct Pass<'a> {
    installed: &'a InstalledRing,
    owned: OwnedSlots,
    now_ms: u64,
    started: Instant,
    has_filled_a_wave: bool,
    /// Why nothing can be removed in the rest of this pass: a member is unreachable, or a wave has failed.
    failure: Option<String>,
}

impl Pass<'_> {
    fn is_blocked(&self, slot: u16) -> bool {
        self.failure.is_some() || is_moving(self.installed, slot)
    }
}

impl<'a> Remover<'a> {
    pub fn new(collector: &'a Collector) -> Self {
        let follow = |section| (Cursor::new(section, Follower::Removal), Budget::default());
        let cursors = [Section::Expiring, Section::Deleted].map(follow);
        Self {
            collector,
            cursors,
            flush_budget: Budget::default(),
            wave: Wave::new(),
            expired: ExpiredCounts::default(),
        }
    }

    pub async fn run(mut self) {
        let Collector { ring, replica, removals, leader, .. } = self.collector;
        loop {
            removals.next_pass.notified().await;
            let Some(installed) = ring.load() else { continue };
            let mut pass = Pass {
                installed: &installed,
                owned: self.collector.owned_slots(&installed),
                now_ms: replica.clock.now_ms(),
                started: Instant::now(),
                has_filled_a_wave: false,
                failure: leader.check_all_reachable(&installed).err().map(|error| error.to_string()),
            };
            if let Err(error) = self.find_garbage(&mut pass).await {
                tracing::warn!(%error, "cannot read deleted or expired keys");
                self.cursors.iter_mut().for_each(|(cursor, _)| cursor.revisit(0));
            }
            self.finish_wave(&mut pass).await;
            let mut expired = removals.expired.lock();
            let (cursor, _) = &self.cursors[Section::Expiring as usize];
            if cursor.has_ended() {
                *expired = ExpiredCounts { unvisited_from_ms: cursor.next_from_ms(), ..take(&mut self.expired) };
            }
            expired.by_slot.retain(|&(slot, _), _| pass.owned.contains(slot) && pass.is_blocked(slot));
            let has_expired = !expired.by_slot.is_empty();
            drop(expired);
            self.collector.record_pass(pass.failure, has_expired);
        }
    }

    async fn find_garbage(&mut self, pass: &mut Pass<'_>) -> Result<(), EngineError> {
        let (pruning, _) = take(&mut *self.collector.removals.pruning.lock());
        for (key, object) in pruning {
            if !pass.is_blocked(slot(&key)) {
                // The object costs no units here, because the scan that found it was already charged for it.
                self.add_to_wave(pass, object, Source::Pruning, 0).await;
            }
        }
        self.follow(pass, Section::Expiring, pass.now_ms).await?;
        if pass.failure.is_none() {
            // A younger tombstone must stay, because a delayed older write may still arrive.
            let lifetime_ms = self.collector.replica.timestamper.write_lifetime().as_millis() as u64;
            self.follow(pass, Section::Deleted, pass.now_ms.saturating_sub(lifetime_ms + 1)).await?;
        }
        self.scan_flushed_slots(pass).await
    }

    /// Visits the entries of a section up to `latest_ms`, or as many of them as the budget allows.
    async fn follow(&mut self, pass: &mut Pass<'_>, section: Section, latest_ms: u64) -> Result<(), EngineError> {
        let replica = &self.collector.replica;
        let (cursor, budget) = &mut self.cursors[section as usize];
        budget.start_pass(&mut []);
        if cursor.start_cycle(replica, &pass.owned, 0, latest_ms) && section == Section::Expiring {
            let flush = replica.flushes.version();
            self.expired = ExpiredCounts { flush, ..ExpiredCounts::default() };
        }
        loop {
            let (cursor, budget) = &mut self.cursors[section as usize];
            let is_over = budget.is_spent() || pass.failure.is_some() && pass.started.elapsed() > BLOCKED_PASS_MAX;
            let batch = if is_over { None } else { cursor.next_batch(replica).await? };
            let Some(mut entries) = batch else { return Ok(()) };
            budget.charge(entries.len().div_ceil(ENTRIES_PER_UNIT) as i64).await;
            entries.retain(|entry| pass.owned.contains(entry.token.slot()));
            let (to_visit, blocked): (Vec<_>, Vec<_>) =
                entries.into_iter().partition(|entry| Self::needs_object(pass, entry));
            blocked.iter().for_each(|entry| self.postpone(pass, section, entry.position.at_ms, entry.key()));
            replica.data.prefetch_digests(to_visit.iter().map(|entry| entry.storage_key.clone())).await;
            for entry in to_visit {
                self.visit(pass, entry).await?;
            }
        }
    }

    /// Whether an entry's object may be removed or shrunk, or is needed to decide whether the key counts as expired.
    fn needs_object(pass: &Pass<'_>, entry: &IndexEntry) -> bool {
        !pass.is_blocked(entry.token.slot()) || entry.position.section == Section::Expiring
    }

    async fn visit(&mut self, pass: &mut Pass<'_>, entry: IndexEntry) -> Result<(), EngineError> {
        let Collector { replica, removals, announced_expiries, .. } = self.collector;
        let section = entry.position.section;
        let at_ms = entry.position.at_ms;
        let slot = entry.token.slot();
        let key = entry.key();
        let token = entry.token;
        let digest = replica.data.indexed_digest(&entry)?;
        let units = LOOKUP_UNITS + scan_cost(digest.map_or(0, |digest| digest.stats.bytes()));
        self.cursors[section as usize].1.charge(units).await;
        let Some(Digest { hash, stats }) = digest.filter(|_| pass.installed.view.token(key) == token) else {
            return Ok(());
        };
        if replica.flushes.are_stats_flushed(key, stats) {
            removals.flushed.insert(slot);
            return Ok(());
        }
        let is_expiring = section == Section::Expiring;
        let is_ready = match pass.is_blocked(slot) {
            // The key's `expired` event has not been published yet.
            _ if is_expiring && announced_expiries.is_new(Expiry { at_ms, token }, pass.now_ms) => false,
            true => is_expiring && stats.is_shrinkable,
            false => is_removable(replica, stats, pass.now_ms),
        };
        if is_ready {
            let object =
                DeadObject { key: Bytes::copy_from_slice(key), hash, dead_from_ms: at_ms, context_to_prune: None };
            self.add_to_wave(pass, object, Source::Index(section), units).await;
        } else {
            self.postpone(pass, section, at_ms, key);
        }
        Ok(())
    }

    /// Leaves the key of an entry for the next cycle.
    fn postpone(&mut self, pass: &Pass<'_>, section: Section, at_ms: u64, key: &[u8]) {
        self.cursors[section as usize].0.revisit(at_ms);
        if section == Section::Expiring && Database::of_key(key).is_client_database() && pass.is_blocked(slot(key))
        {
            *self.expired.by_slot.entry((slot(key), Database::of_key(key))).or_default() += 1;
        }
    }

    async fn scan_flushed_slots(&mut self, pass: &mut Pass<'_>) -> Result<(), EngineError> {
        let Collector { replica, removals, .. } = self.collector;
        let mut slots: Vec<u16> = removals.flushed.snapshot().into_iter().collect();
        slots.retain(|&slot| pass.owned.contains(slot) && !pass.is_blocked(slot));
        self.flush_budget.start_pass(&mut slots);
        for slot in slots {
            if self.flush_budget.is_spent() || pass.is_blocked(slot) {
                break;
            }
            removals.flushed.remove(slot);
            let mut reader = SlotReader::new(replica, slot, &mut self.flush_budget);
            while let Some(batch) =
                reader.next_batch(&mut self.flush_budget).await.inspect_err(|_| removals.flushed.insert(slot))?
            {
                for item in batch.iter().filter(|item| replica.flushes.is_flushed(&item.key, &item.object)) {
                    if pass.installed.view.token(&item.key) == item.token {
                        self.add_to_wave(pass, item.removal_request(), Source::Flush, scan_cost(item.bytes()))
                            .await;
                    }
                }
            }
        }
        Ok(())
    }

    /// Adds an object whose lookup or scan has cost `units`, and finishes the wave if it is full.
    async fn add_to_wave(&mut self, pass: &mut Pass<'_>, object: DeadObject, source: Source, units: i64) {
        self.budget_of(source).credit(units);
        self.wave.push(object, source, units);
        if self.wave.is_full() {
            self.finish_wave(pass).await;
        }
    }

    fn budget_of(&mut self, source: Source) -> &mut Budget {
        match source {
            Source::Index(section) => &mut self.cursors[section as usize].1,
            Source::Flush | Source::Pruning => &mut self.flush_budget,
        }
    }

    /// Removes the objects of the wave from all replicas, and shrinks the expired ones that cannot be removed.
    async fn finish_wave(&mut self, pass: &mut Pass<'_>) {
        // A small wave may wait to be combined with the waves of other nodes. That saves messages, but takes seconds. After a full wave,
        // none waits, because more garbage is likely to follow.
        pass.has_filled_a_wave |= self.wave.is_full();
        let may_wait = !pass.has_filled_a_wave;
        let (objects, sources) = self.wave.take();
        let mut is_done = self.remove(pass, &objects, may_wait).await;
        let may_shrink = |at: &usize| !is_done[*at] && sources[*at].0 == Source::Index(Section::Expiring);
        let to_shrink: Vec<usize> = (0..objects.len()).filter(may_shrink).collect();
        if !to_shrink.is_empty() {
            let expired: Vec<DeadObject> = to_shrink.iter().map(|&at| objects[at].clone()).collect();
            let is_shrunk = self.collector.shrink_expired(pass.installed, &expired).await;
            to_shrink.into_iter().zip(is_shrunk).for_each(|(at, is_shrunk)| is_done[at] = is_shrunk);
        }
        for ((object, (source, units)), _) in
            objects.iter().zip(sources).zip(is_done).filter(|(_, is_done)| !is_done)
        {
            // Garbage that stays earns no budget.
            self.budget_of(source).credit(-units);
            match source {
                Source::Index(section) => self.postpone(pass, section, object.dead_from_ms, &object.key),
                Source::Flush => self.collector.removals.flushed.insert(slot(&object.key)),
                Source::Pruning => {}
            }
        }
    }

    /// Removes the objects that are not blocked. Returns for each object whether it was removed.
    async fn remove(&mut self, pass: &mut Pass<'_>, objects: &[DeadObject], may_wait: bool) -> Vec<bool> {
        let mut is_removed = vec![false; objects.len()];
        if objects.iter().all(|object| pass.is_blocked(slot(&object.key))) {
            return is_removed;
        }
        // At least one object is not blocked, so any blocked ones are in moving partitions. They can stay in the
        // request, because their replicas refuse them.
        let started = Instant::now();
        let outcome = self.collector.leader.remove(pass.installed, objects, may_wait).await;
        self.wave.adapt(objects.len(), outcome.is_ok().then(|| started.elapsed()));
        match outcome {
            Ok(removed) => is_removed = removed,
            Err(error) => pass.failure = Some(error.to_string()),
        }
        // If `context_to_prune` is set, the object is live and only its version vector was trimmed, so do not count it.
        let is_collected =
            |(object, is_removed): &(&DeadObject, &bool)| **is_removed && object.context_to_prune.is_none();
        self.collector.stats.lock().collected +=
            objects.iter().zip(&is_removed).filter(is_collected).count() as u64;
        is_removed
    }
}
