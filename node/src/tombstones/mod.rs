//! Garbage collection of deleted and expired data. The first reachable replica of a hash slot collects its garbage, in three
//! loops. Only the last loop needs every member of the ring, and the other two never wait for it:
//!
//! * `due_scanner` scans the slots in which work is due, and expires keys. Its schedule is in `expiry`.
//! * `sweep` runs transactions that delete unused pages and expired hash fields, and finish interrupted moves between slots.
//! * `remove` removes tombstones, expired keys and flushed keys from all replicas.
//!
//! `leader` and `handlers` are the two sides of the removal protocol, and `dynamo::collect` explains why it never resurrects a
//! deleted value.
//!
//! The queues between the loops (`sweep_queue` and `remove_queue`) are bounded. When one is full, the slot is marked, and is
//! scanned again once the queue has capacity.
//!
//! In a cache, `evict` deletes live keys before the disk fills, and `backpressure` delays writers that outpace it.

mod backpressure;
mod collector;
mod due_scanner;
mod evict;
mod expiry;
mod handlers;
mod leader;
mod legacy;
mod pages;
mod remove;
mod remove_queue;
mod scan;
mod sweep;
mod sweep_queue;

pub use backpressure::Backpressure;
pub use collector::{Collector, CollectorStats};
pub use evict::Evictor;
pub use expiry::DeadKey;
pub use sweep::run_sweeps;

use due_scanner::DueScanner;
use remove::Remover;
use std::sync::Arc;

impl Collector {
    /// Collects until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let _on_stop = RescanAfterRestart(&self);
        tokio::join!(
            DueScanner::new(&self).run(),
            Remover::new(&self).run(),
            self.leader.run_delegated(self.interval),
            self.run_housekeeping()
        );
    }

    /// Periodically clears the replica's records of removed version-vector entries and flushed keys.
    async fn run_housekeeping(&self) {
        loop {
            tokio::time::sleep(self.interval).await;
            self.replica.expire_recently_pruned();
            if let Err(error) = self.replica.scan_marked_slots().await {
                tracing::warn!(%error, "cannot scan for flushed keys");
            }
        }
    }
}

/// Marks slots with pending work as due when the collector stops. A clean shutdown saves due times, but not the collector's
/// queues.
struct RescanAfterRestart<'a>(&'a Collector);

impl Drop for RescanAfterRestart<'_> {
    fn drop(&mut self) {
        for slot in self.0.tracked.snapshot() {
            self.0.replica.counters().schedule_scan(slot.into(), 0);
        }
    }
}
