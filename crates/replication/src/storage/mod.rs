//! Local storage: an ordered key-value engine on one disk, group commit, and the data directory with its identity and lock.
//!
//! Writes go through a [`Committer`], which makes all queued changes durable with one `fdatasync`. Reads go through a [`Reader`],
//! which uses another thread if a read would block on the disk.

// Allocates the IDs under which this node writes in version vectors.
mod actor_ids;
mod committer;
mod directory;
// Rejects writes before the disk runs out of space.
mod disk_guard;
mod error;
mod key_log;
mod latency;
mod pacer;
mod reader;
mod stats;
// A log from which the object counters and anti-entropy checksums are restored at startup.
mod summary_log;

pub use actor_ids::ActorIds;
pub use annulus_engine::{
    DiskSpace, Engine, EngineError, FjallEngine, FjallOptions, INDEX_PREFIX, KEY_BYTES_MAX, Keyspace, LiveData,
    LiveDataReport, MemoryEngine, MemoryKeyspaces, Mutation, Page, RangeSnapshot, ReadFault, ScanRange, ScanStats,
    now_ms,
};
pub(crate) use committer::Submission;
pub use committer::{CommitListener, Committer, Reservation, RollbackMark, Submitted};
pub use directory::{DataDirectory, DirectoryError};
pub use disk_guard::Purpose;
pub use error::StorageError;
pub(crate) use key_log::FLUSH_TIMES_KEY;
pub use key_log::KeyLog;
pub(crate) use latency::LatencySampler;
pub(crate) use pacer::Pacer;
pub use reader::{Reader, Work};
pub use stats::{DiskMetrics, StorageStats};
pub use summary_log::SummaryLog;
