//! Keyspace notifications for deletions, while the ring has nodes of version 0.4.0 or earlier. In such a ring, commands do not
//! publish events. The garbage collector (`Collector`) instead publishes an event for each new tombstone that its scans find.

use super::collector::Collector;
use super::expiry::{DeadKey, EVENT_AGE_MAX_MS};
use super::handlers::is_dead;
use super::scan::ScannedObject;
use dynamo::hlc::Hlc;
use std::collections::BTreeMap;

/// Reports each deletion at most once.
pub(super) struct DeletionEvents<'a> {
    collector: &'a Collector,
    /// When this value was created. Earlier deletions are not reported.
    started_ms: u64,
    /// For each hash slot, the time up to which deletion events have been published. It defaults to `started_ms`.
    deletions_announced_ms: BTreeMap<u16, u64>,
}

impl<'a> DeletionEvents<'a> {
    pub fn new(collector: &'a Collector) -> Self {
        Self { collector, started_ms: collector.replica.now_ms(), deletions_announced_ms: BTreeMap::new() }
    }

    /// Records that a scan of `slot` starts now, and returns the `after_ms` to pass to `announce_deletion` during that scan. This is
    /// the time of the slot's previous scan, but at most `EVENT_AGE_MAX_MS` ago. Returns `None` if no reachable peer runs version
    /// 0.4.0 or earlier. A peer lists its features in `hello`, its handshake message.
    pub fn deletions_to_announce(&mut self, slot: u16, now_ms: u64) -> Option<u64> {
        let announced_ms = self.deletions_announced_ms.insert(slot, now_ms).unwrap_or(self.started_ms);
        let has_old_peer = !self
            .collector
            .leader
            .peers
            .all()
            .iter()
            .all(|peer| !peer.is_up() || peer.hello().supports_keyspace_events);
        has_old_peer.then(|| announced_ms.max(now_ms.saturating_sub(EVENT_AGE_MAX_MS)))
    }

    /// Queues the event for a key that was deleted after `after_ms`. Does nothing if `after_ms` is `None`.
    pub fn announce_deletion(&self, item: &ScannedObject, after_ms: Option<u64>, now_ms: u64) {
        let deleted_ms = item.object.max_timestamp().map_or(0, Hlc::millis);
        if after_ms.is_some_and(|after_ms| deleted_ms > after_ms) && is_dead(&item.object, now_ms) {
            // Without an expiry time, the event reports a deletion.
            self.collector.dead_keys.push(DeadKey { key: item.owned_key(), expired_at_ms: None });
        }
    }
}
