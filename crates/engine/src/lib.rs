//! The storage engine of a node: fjall 3.1 behind the trait [`Engine`]. [`FjallEngine`] stores data on disk, and [`MemoryEngine`]
//! is for tests and the simulation.
//!
//! | modules | purpose |
//! |---|---|
//! | `open`, `store`, `tree`, `layout`, `snapshot` | the LSM trees of a store, the mapping of keys to trees, and snapshots |
//! | `maintenance`, `compaction`, `split`, `lifecycle` | background threads |
//! | `accounting`, `reclaim`, `headroom` | budgeting and reclaiming disk space |
//! | `inspection`, `journal`, `manifest`, `last_sync`, `needed_journal`, `corruption` | detecting corruption and missing files |
//!
//! The versions of fjall and lsm-tree are pinned: `journal`, `manifest` and `tree` parse their files, and the background threads
//! call functions outside their documented interface. Review those first when upgrading.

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
mod reclaim;
mod snapshot;
mod split;
mod store;
#[cfg(test)]
mod tests;
mod tree;

pub use corruption::now_ms;
pub use engine::{
    Change, DiskSpace, DiskUsage, Engine, EngineError, KEY_BYTES_MAX, Keyspace, LiveData, LiveDataReport, Page,
    RangeSnapshot, ScanRange, check_keys,
};
pub use fjall_engine::{BeforeSplit, FjallEngine, FjallOptions};
pub use memory_engine::{MemoryEngine, MemoryKeyspaces, ScanStats};
