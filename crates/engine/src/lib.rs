//! The storage engine of a node, behind the trait [`Engine`]. [`FjallEngine`] stores data on disk with fjall 3.1, an LSM-tree
//! library. [`MemoryEngine`] is for tests and the simulation.
//!
//! | modules | purpose |
//! |---|---|
//! | `open`, `store`, `tree`, `layout`, `snapshot` | a node's LSM trees, the mapping of keys to trees, and snapshots |
//! | `maintenance`, `compaction`, `split`, `lifecycle` | background threads, including the one that splits a single tree into shards |
//! | `accounting`, `reclaim`, `headroom` | budgeting and reclaiming disk space |
//! | `inspection`, `journal`, `manifest`, `last_sync`, `needed_journal`, `corruption` | detecting corruption and missing files |
//!
//! The versions of fjall and of its dependency lsm-tree are pinned, for two reasons. The modules `journal`, `manifest` and `tree`
//! parse the files of those crates, and the background threads call undocumented functions of them. Review these modules and threads
//! first when upgrading either crate.

mod accounting;
mod compaction;
mod corruption;
mod engine;
mod fjall_engine;
mod headroom;
mod inspection;
mod journal;
mod last_sync;
mod layout;
mod lifecycle;
mod maintenance;
mod manifest;
mod memory_engine;
mod needed_journal;
mod open;
mod platform;
mod reclaim;
mod snapshot;
mod split;
mod store;
#[cfg(test)]
mod tests;
mod tree;

pub use corruption::now_ms;
pub use engine::{
    DiskSpace, DiskUsage, Engine, EngineError, INDEX_PREFIX, KEY_BYTES_MAX, Keyspace, LiveData, LiveDataReport,
    Mutation, Page, RangeSnapshot, ScanRange, check_keys,
};
pub use fjall_engine::{BeforeSplit, FjallEngine, FjallOptions};
pub use memory_engine::{MemoryEngine, MemoryKeyspaces, ReadFault, ScanStats};
