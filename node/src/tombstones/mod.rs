//! Garbage collection. The first reachable replica of a hash slot collects for it, in three loops. Only the last one needs every
//! member of the ring, and the others never wait for it:
//!
//! * `due` scans the slots in which something is due, and expires keys. `expiry` has its schedule.
//! * `sweep` runs the transactions that delete pages of collections and expired hash fields, and finish interrupted moves between slots.
//! * `remove` removes tombstones, expired keys and flushed keys from all replicas. `lead` and `for_peers` are the two sides of its
//!   protocol; `dynamo::collect` explains why no deleted value returns.
//!
//! The queues between them are bounded. When one is full, the slot is marked and scanned again once there is room.

mod collect;
mod due;
mod expiry;
mod for_peers;
mod lead;
mod pages;
mod remove;
mod scan;
mod sweep;

pub use collect::{Collector, CollectorView};
pub use expiry::Gone;
pub use sweep::sweep_collections;
