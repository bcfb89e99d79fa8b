//! What is derived from the local objects: their numbers and sizes, their anti-entropy checksums, and the index of expiring keys.

mod counters;
pub(super) mod counters_codec;
mod database_counters;
pub(super) mod index;
mod leaves;

pub use counters::{Counters, Delta, ObjectStats, PRUNE_INTERVAL_MS, SlotScan, Totals};
pub use database_counters::DatabaseCounters;
pub use index::{Follower, IndexEntry, IndexState, Position, Section};
pub use leaves::Leaves;

use std::sync::Arc;

/// The summaries of a node's objects. They include the writes that are not durable yet, except for the index.
#[derive(Clone)]
pub struct Summary {
    /// The numbers of keys and bytes.
    pub counters: Arc<Counters>,
    /// The anti-entropy checksums, one for each *leaf*: a small range of tokens.
    pub leaves: Arc<Leaves>,
    /// The state of the index of expiring and deleted keys.
    pub index: Arc<IndexState>,
}
