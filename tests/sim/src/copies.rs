//! Tracks the copies of each key on all disks, so that when a disk drops data, the checker can immediately verify that another
//! disk has it. Also tracks what each disk has ever stored, to verify that hints were delivered.
//!
//! An *object* is a key's stored state, and its `Context` is its version vector. An *event*, or `Dot`, is one write: the ID of the
//! writer (the *actor*) and a counter. A disk's number is the low 64 bits of its node's incarnation.

use crate::expiry::is_expiring_key;
use crate::freshness::is_in_flushed_database;
use crate::oracle::{CollectedEvents, is_collected};
use annulus_replication::replica::split_storage_key;
use bytes::Bytes;
use dynamo::object::{Actor, Context, Dot, Object};
use dynamo::ring::RingView;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use uuid::Uuid;

/// The location of a copy: a disk and, for a hint, the hint's key.
type Location = (u64, Option<Bytes>);

/// The copies of all keys on all disks.
#[derive(Default)]
pub struct CopyTracker {
    by_key: BTreeMap<Bytes, BTreeMap<Location, StoredCopy>>,
    /// Whether any disk has been destroyed. If so, removals are not checked, because data may be lost through no fault of the nodes.
    pub was_disk_destroyed: bool,
    /// Violations: data that was dropped although no other disk has it.
    pub dropped: Vec<String>,
    /// Every version of the ring in this simulation run.
    pub rings: Vec<RingView>,
    /// Violations: hints that were removed before their targets had the data.
    pub undelivered: Vec<String>,
    /// The disks that have been full.
    pub full_disks: BTreeSet<u64>,
    /// For each disk and key, the highest counter ever stored for each actor.
    highest_counters: BTreeMap<(u64, Bytes), BTreeMap<Actor, u64>>,
}

/// Whether a key was written and then deleted. False for a key that expires instead.
pub fn is_deleted(object: &Object) -> bool {
    // `dead_from_ms` is the time from which the key is unreadable: 0 for a tombstone, and the expiry time for a value that expires.
    !object.is_empty() && object.dead_from_ms() == Some(0)
}

struct StoredCopy {
    /// The events that the copy includes.
    events: Context,
    /// Whether the data must be retained on some disk. False for tombstones, for keys that expire, and for keys in the one
    /// database on which the simulated clients run `FLUSHDB`.
    must_survive: bool,
}

impl CopyTracker {
    /// Records that a disk has stored this object for a key.
    pub fn record_object(&mut self, disk: u64, key: &Bytes, object: &Object) {
        let highest_counters = self.highest_counters.entry((disk, key.clone())).or_default();
        for (actor, counter) in object.context().iter() {
            let last = highest_counters.entry(actor).or_default();
            *last = counter.max(*last);
        }
        self.put((disk, None), key, object);
    }

    /// Records that a disk has stored this hint.
    pub fn record_hint(&mut self, disk: u64, hint_key: &Bytes, key: &Bytes, object: &Object) {
        self.put((disk, Some(hint_key.clone())), key, object);
    }

    fn put(&mut self, location: Location, key: &Bytes, object: &Object) {
        let copy = StoredCopy {
            events: object.context(),
            must_survive: !is_in_flushed_database(key) && !is_expiring_key(key) && !is_deleted(object),
        };
        self.by_key.entry(key.clone()).or_default().insert(location, copy);
    }

    /// Records that a disk has removed a hint. If the hint's data `must_survive`, it must have reached either the node that the hint
    /// was for (its *target*), or all of the key's replicas in some version of the ring. A majority of them can replace a full node.
    pub fn record_hint_removal(&mut self, disk: u64, hint_key: &Bytes, key: &Bytes) {
        let Some(locations) = self.by_key.get_mut(key) else { return };
        let Some(removed) = locations.remove(&(disk, Some(hint_key.clone()))) else { return };
        if !removed.must_survive || self.was_disk_destroyed {
            return;
        }
        let has_received = |incarnation: Uuid| {
            let highest_counters = self.highest_counters.get(&(incarnation.as_u64_pair().1, key.clone()));
            removed.events.iter().all(|(actor, counter)| {
                highest_counters.and_then(|counters| counters.get(&actor)) >= Some(&counter)
            })
        };
        // `hint_key` has three parts: the target's 16-byte incarnation, the token of `key` (its position on the ring), and `key`.
        let target = hint_key.get(..16).and_then(|id| Uuid::from_slice(id).ok());
        let token = split_storage_key(&hint_key.slice(16.min(hint_key.len())..)).map(|(token, _)| token);
        let (Some(target), Some(token)) = (target, token) else { return };
        let was_full = |incarnation: Uuid| self.full_disks.contains(&incarnation.as_u64_pair().1);
        let is_delivered = |ring: &RingView| {
            let replicas = ring.placement(ring.partition(token)).map(|placement| placement.replicas());
            let replicas = replicas.unwrap_or_default().into_iter().filter_map(|member| ring.member(member));
            let (reached, missed): (Vec<_>, Vec<_>) =
                replicas.map(|member| member.incarnation).partition(|&id| has_received(id));
            let are_refusals =
                (missed.contains(&target) && was_full(target)) || missed.iter().all(|&id| was_full(id));
            missed.is_empty() || (are_refusals && reached.len() > usize::from(ring.ring().quorums.n) / 2)
        };
        if !has_received(target) && !self.rings.iter().any(is_delivered) {
            let key = String::from_utf8_lossy(key);
            self.undelivered
                .push(format!("a hint of {key} for {target} was removed before all replicas had its data"));
        }
    }

    /// Records that a disk has dropped its object for a key. If the object `must_survive`, each of its events must be in another
    /// copy, unless garbage collection has removed that event (`collected`).
    pub fn record_object_removal(&mut self, disk: u64, key: &Bytes, collected: &CollectedEvents) {
        let Some(locations) = self.by_key.get_mut(key) else { return };
        let Some(removed) = locations.remove(&(disk, None)) else { return };
        if !removed.must_survive || self.was_disk_destroyed {
            return;
        }
        let at_any_time = Duration::MAX;
        let is_accounted_for = |actor, counter| {
            locations.values().any(|copy| copy.events.get(actor) >= counter)
                || is_collected(collected, key, Dot { actor, counter }, at_any_time)
        };
        if let Some((actor, counter)) =
            removed.events.iter().find(|&(actor, counter)| !is_accounted_for(actor, counter))
        {
            let key = String::from_utf8_lossy(key);
            self.dropped
                .push(format!("{key} was dropped with event {counter} of {actor:?}, which no other disk has"));
        }
    }

    /// Records that a disk was removed after its node reported that the removal was safe. Each object on the disk is checked
    /// as in `record_object_removal`.
    pub fn record_disk_retirement(&mut self, disk: u64, collected: &CollectedEvents) {
        let keys: Vec<Bytes> = self.by_key.keys().cloned().collect();
        for key in keys {
            self.record_object_removal(disk, &key, collected);
        }
        self.forget_disk(disk);
    }

    /// Forgets all copies on a disk.
    pub fn forget_disk(&mut self, disk: u64) {
        for locations in self.by_key.values_mut() {
            locations.retain(|(on_disk, _), _| *on_disk != disk);
        }
    }
}
