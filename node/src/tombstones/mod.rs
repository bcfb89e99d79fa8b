//! Garbage collection. The first reachable replica of a hash slot collects its garbage, in three loops. Only the last loop needs
//! every member of the ring, and the other two never wait for it:
//!
//! * `due` scans the slots in which work is due, and expires keys. Its schedule is in `expiry`.
//! * `sweep` runs transactions that delete unused pages and expired hash fields, and finish interrupted moves between slots.
//! * `remove` removes tombstones, expired keys and flushed keys from all replicas.
//!
//! `lead` and `for_peers` are the two sides of the removal protocol, and `dynamo::collect` explains why it never resurrects a
//! deleted value.
//!
//! The queues between the loops are bounded. When one is full, the slot is marked, and is scanned again once the queue has
//! capacity.
//!
//! In a cache, `evict` deletes live keys before the disk fills, and `backpressure` delays writers that outpace it.

mod backpressure;
mod collect;
mod due;
mod evict;
mod expiry;
mod for_peers;
mod lead;
mod pages;
mod remove;
mod scan;
mod sweep;

pub use backpressure::Backpressure;
pub use collect::{Collector, CollectorView};
pub use evict::Evictor;
pub use expiry::Gone;
pub use sweep::sweep_collections;
