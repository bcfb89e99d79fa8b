//! Tracks the copies of each key on all disks, so that when a disk drops data, the checker can immediately verify that another
//! disk has it. Also tracks what each disk has ever stored, to verify that hints were delivered.

use crate::answered::is_flushed;
use crate::oracle::{Collected, is_collected};
use annulus_node::replica::split_storage_key;
use bytes::Bytes;
use dynamo::object::{Actor, Context, Dot, Object};
use dynamo::ring::RingView;
use std::collections::BTreeMap;
use std::time::Duration;
use uuid::Uuid;

/// The location of a copy: a disk and, for a hint, the hint's key.
type Place = (u64, Option<Bytes>);

/// The copies of all keys on all disks.
#[derive(Default)]
pub struct Holdings {
    by_key: BTreeMap<Bytes, BTreeMap<Place, Held>>,
    /// Whether a disk was destroyed. Data that only this disk had is then lost through no fault of the nodes.
    pub anything_destroyed: bool,
    /// Violations: data that was dropped although no other disk has it.
    pub dropped: Vec<String>,
    /// All rings of the run.
    pub rings: Vec<RingView>,
    /// Violations: hints that were removed before their targets had the data.
    pub undelivered: Vec<String>,
    /// For each disk and key, the highest counter ever stored for each actor.
    ever: BTreeMap<(u64, Bytes), BTreeMap<Actor, u64>>,
}

/// Whether a key was written and then fully deleted, as opposed to expiring at some time.
pub fn is_deleted(object: &Object) -> bool {
    !object.is_empty() && object.dead_from_ms() == Some(0)
}

struct Held {
    seen: Context,
    /// Whether the data must be retained on some disk. False for tombstones, and for keys in the database that clients flush.
    live: bool,
}

impl Holdings {
    /// Records that a disk has stored this object for a key.
    pub fn object(&mut self, disk: u64, key: &Bytes, object: &Object) {
        let ever = self.ever.entry((disk, key.clone())).or_default();
        for (actor, counter) in object.context().iter() {
            let last = ever.entry(actor).or_default();
            *last = counter.max(*last);
        }
        self.put((disk, None), key, object);
    }

    /// Records that a disk has stored this hint.
    pub fn hint(&mut self, disk: u64, hint_key: &Bytes, key: &Bytes, object: &Object) {
        self.put((disk, Some(hint_key.clone())), key, object);
    }

    fn put(&mut self, place: Place, key: &Bytes, object: &Object) {
        let held = Held { seen: object.context(), live: !is_flushed(key) && !is_deleted(object) };
        self.by_key.entry(key.clone()).or_default().insert(place, held);
    }

    /// Records that a disk has removed a hint. Unless the hint is for a tombstone, its data must have reached its target, or all
    /// replicas of the key in some ring.
    pub fn hint_removed(&mut self, disk: u64, hint_key: &Bytes, key: &Bytes) {
        let Some(places) = self.by_key.get_mut(key) else { return };
        let Some(gone) = places.remove(&(disk, Some(hint_key.clone()))) else { return };
        if !gone.live || self.anything_destroyed {
            return;
        }
        let has = |incarnation: Uuid| {
            let ever = self.ever.get(&(incarnation.as_u64_pair().1, key.clone()));
            gone.seen.iter().all(|(actor, counter)| ever.and_then(|ever| ever.get(&actor)) >= Some(&counter))
        };
        let target = hint_key.get(..16).and_then(|id| Uuid::from_slice(id).ok());
        let token = split_storage_key(&hint_key.slice(16.min(hint_key.len())..)).map(|(token, _)| token);
        let (Some(target), Some(token)) = (target, token) else { return };
        let all_have = |ring: &RingView| {
            let holders = ring.placement(ring.partition(token)).map(|placement| placement.holders());
            let holders = holders.unwrap_or_default().into_iter().filter_map(|member| ring.member(member));
            holders.map(|member| member.incarnation).all(has)
        };
        if !has(target) && !self.rings.iter().any(all_have) {
            let key = String::from_utf8_lossy(key);
            self.undelivered.push(format!("a hint of {key} for {target} is gone, which not all holders have had"));
        }
    }

    /// Records that a disk has dropped its object for a key. Unless it is a tombstone, all its events must be on other disks.
    pub fn object_removed(&mut self, disk: u64, key: &Bytes, collected: &Collected) {
        let Some(places) = self.by_key.get_mut(key) else { return };
        let Some(gone) = places.remove(&(disk, None)) else { return };
        if !gone.live || self.anything_destroyed {
            return;
        }
        let elsewhere = |actor, counter| {
            places.values().any(|held| held.seen.get(actor) >= counter)
                || is_collected(collected, key, Dot { actor, counter }, Duration::MAX)
        };
        if let Some((actor, counter)) = gone.seen.iter().find(|&(actor, counter)| !elsewhere(actor, counter)) {
            let key = String::from_utf8_lossy(key);
            self.dropped
                .push(format!("{key} was dropped with event {counter} of {actor:?}, which no disk has else"));
        }
    }

    /// Records that a disk was removed because its node reported that this was safe. As for dropped objects, all its events must
    /// be on other disks.
    pub fn given_up(&mut self, disk: u64, collected: &Collected) {
        let keys: Vec<Bytes> = self.by_key.keys().cloned().collect();
        for key in keys {
            self.object_removed(disk, &key, collected);
        }
        self.forget(disk);
    }

    /// Forgets all copies on a disk.
    pub fn forget(&mut self, disk: u64) {
        for places in self.by_key.values_mut() {
            places.retain(|(at, _), _| *at != disk);
        }
    }
}
