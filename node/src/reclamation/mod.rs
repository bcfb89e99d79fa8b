//! Reclaims space: garbage collection of deleted data, expiry and eviction.
//!
//! A hash slot's garbage is collected by the slot's first reachable replica, in three loops. Only the `remove` loop needs
//! every member of the ring to be reachable. The other two never wait for that loop.
//!
//! * `due_scanner` has `announce` publish the events of expired keys, and scans the slots that have other work.
//! * `sweep` runs transactions that delete expired hash fields and unused *pages* (the separately stored B+tree nodes of large
//!   collections). It also finishes commands such as `RENAME` that were interrupted while moving a value between slots.
//! * `remove` removes tombstones, expired keys and the keys hidden by `FLUSHDB` or `FLUSHALL` from all replicas, a `wave` at a time.
//!   While it cannot, `shrink` replaces the expired values with tombstones.
//!
//! `collector` holds the state that the loops share. A `cursor` finds expired and deleted keys in the replica's index. `scan` finds the
//! other garbage in a slot, and `pages` turns it into work for `sweep`. `leader` sends the requests of the removal protocol, and
//! `handlers` responds to them. `dynamo::collect` explains why the protocol never resurrects a deleted value.
//!
//! The queues between the loops are bounded. If work does not fit, its slot is scanned again once the queue has capacity.
//!
//! In cache mode, `evict` deletes live keys from a `sample` before the disk fills, and `backpressure` delays writes while eviction is
//! behind.

mod announce;
mod backpressure;
mod collector;
mod cursor;
mod due_scanner;
mod evict;
mod expiry;
mod handlers;
mod leader;
mod pages;
mod removals;
mod remove;
mod restore_gate;
mod sample;
mod scan;
mod shrink;
mod sweep;
mod sweep_queue;
mod wave;

pub use backpressure::Backpressure;
pub use collector::{Blockage, Collector, CollectorStats};
pub use evict::Evictor;
pub use expiry::DeadKey;
pub use sweep::run_sweeps;

use due_scanner::DueScanner;
use remove::Remover;
use std::sync::Arc;

impl Collector {
    /// Collects garbage until the future is dropped. The sweep loop is started separately, with [`run_sweeps`].
    pub async fn run(self: Arc<Self>) {
        let _on_stop = self.rescan_on_drop();
        tokio::join!(
            DueScanner::new(&self).run(),
            Remover::new(&self).run(),
            // Other nodes may delegate small removals to this node, which combines them to save messages.
            self.leader.run_delegated(self.interval),
            self.run_housekeeping()
        );
    }

    /// Periodically drops bookkeeping that the replica no longer needs: its list of recently pruned version-vector entries, and its
    /// marks on slots that no longer contain keys hidden by `FLUSHDB` or `FLUSHALL`.
    async fn run_housekeeping(&self) {
        loop {
            tokio::time::sleep(self.interval).await;
            self.replica.data.expire_recently_pruned();
            if let Err(error) = self.replica.flushes.scan_marked_slots().await {
                tracing::warn!(%error, "cannot scan for flushed keys");
            }
        }
    }
}
