//! Finds the keys that have just expired, and queues one `expired` event for each.

use super::collector::Collector;
use super::cursor::Cursor;
use super::expiry::{DeadKey, EVENT_AGE_MAX_MS, Expiry};
use super::scan::OwnedSlots;
use annulus_redis::last_fields_event;
use annulus_replication::replica::{Follower, Section};
use annulus_replication::ring_state::starts_in;
use annulus_replication::storage::EngineError;
use bytes::Bytes;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// Interval between searches for expired keys, if their events are enabled explicitly. Redis has the same default.
const PROMPT_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node that has restarted may hold back events, while it lacks the writes that it has missed.
const CATCH_UP_MAX: Duration = Duration::from_secs(20);

/// Follows the index as the clock advances, and queues the events.
pub(super) struct Announcer<'a> {
    collector: &'a Collector,
    cursor: Cursor,
    /// After a restart, the time until which events may be held back. `None` on the node's first start.
    catch_up_until: Option<Instant>,
}

impl<'a> Announcer<'a> {
    pub fn new(collector: &'a Collector) -> Self {
        let cursor = Cursor::new(Section::Expiring, Follower::Events);
        let catch_up_until = (starts_in(collector.ring.run()) > 1).then(|| Instant::now() + CATCH_UP_MAX);
        Self { collector, cursor, catch_up_until }
    }

    /// Waits for the collector's next pass. If an application has enabled `expired` events, queues them meanwhile.
    pub async fn wait_for_next_pass(&mut self) {
        let Collector { ring, replica, broker, interval, .. } = self.collector;
        let next_pass = Instant::now() + *interval;
        while broker.events.classes().0.has_expired() && Instant::now() + PROMPT_INTERVAL < next_pass {
            // Stay one interval behind, so that a write that has just extended an expiry can still reach this replica.
            let until_ms = replica.clock.now_ms();
            sleep(PROMPT_INTERVAL).await;
            // A transaction that is still executing may extend an expiry too.
            if timeout_at(next_pass, replica.grace_period.wait_for_in_flight()).await.is_ok()
                && let Some(installed) = ring.load()
            {
                self.announce_until(&self.collector.owned_slots(&installed), until_ms).await;
            }
        }
        sleep_until(next_pass).await;
    }

    /// Queues the events of the keys in the owned slots that have expired by `now_ms`.
    pub async fn announce_until(&mut self, owned: &OwnedSlots, now_ms: u64) {
        // After a restart, wait for the first pass of anti-entropy. A write that this node has missed may have set
        // a key that expires before the others of its slot, or may have extended an expiry.
        if self.catch_up_until.is_some_and(|until| Instant::now() < until)
            && self.collector.anti_entropy.stats().passes == 0
        {
            return;
        }
        // A slot's events must be in order, so wait for the entries that are still being committed. Failed commits are found later.
        let _ = self.collector.replica.committer().barrier().await;
        if let Err(error) = self.follow(owned, now_ms).await {
            tracing::warn!(%error, "cannot read expired keys");
            self.cursor.revisit(0);
        }
    }

    async fn follow(&mut self, owned: &OwnedSlots, now_ms: u64) -> Result<(), EngineError> {
        let Collector { replica, broker, announced_expiries: watermarks, dead_keys, stats, .. } = self.collector;
        let cursor = &mut self.cursor;
        cursor.start_cycle(replica, owned, now_ms.saturating_sub(EVENT_AGE_MAX_MS), now_ms);
        while let Some(entries) = cursor.next_batch(replica).await? {
            for entry in entries.iter().filter(|entry| owned.contains(entry.token.slot())) {
                let expiry = Expiry { at_ms: entry.position.at_ms, token: entry.token };
                // Usually the index entry is enough. Check it against the object's digest only if the index may be
                // stale, or if a flush may have hidden the key.
                if (replica.summary.index.is_stale() || replica.flushes.may_have_flushed(entry.token.slot()))
                    && watermarks.is_new(expiry, now_ms)
                {
                    replica.data.prefetch_digests([entry.storage_key.clone()]).await;
                    let digest = replica.data.indexed_digest(entry)?;
                    if digest.is_none_or(|digest| replica.flushes.are_stats_flushed(entry.key(), digest.stats)) {
                        continue;
                    }
                }
                // Read the object first, because it may be removed once the watermark has advanced.
                let mut fields_event = None;
                if broker.events.has_hash_subscribers() && watermarks.is_new(expiry, now_ms) {
                    replica.data.prefetch_stored([entry.storage_key.clone()]).await;
                    if let Some(object) = replica.data.indexed_object(entry)? {
                        fields_event = last_fields_event(entry.key(), &object, expiry.at_ms).map(Box::new);
                    }
                }
                dead_keys.wait_for_room().await;
                if watermarks.advance(expiry, now_ms) {
                    stats.lock().expired += 1;
                    // Invalidate client-side caches.
                    replica.observers.change_tracker.record(entry.key());
                    let key = Bytes::copy_from_slice(entry.key());
                    dead_keys.push(DeadKey { key, expired_at_ms: expiry.at_ms, fields_event });
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
