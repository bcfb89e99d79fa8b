//! Errors of writes to local storage.

use annulus_engine::{EngineError, KEY_BYTES_MAX};

/// The reason why a write failed. Each variant states whether the write may have been stored.
///
/// Writes are queued and committed to disk in order. When a commit fails, all writes queued after it fail with the same error, because
/// they may have been computed from the writes that failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// The free disk space is below the reserve that the node keeps free. Nothing was written, and reads are unaffected.
    #[error("disk full: {bytes_free} bytes free, {bytes_reserved} reserved; writes resume when space is freed")]
    DiskFull {
        /// The space available for new writes.
        bytes_free: u64,
        /// The threshold below which writes are rejected.
        bytes_reserved: u64,
    },
    /// A key is empty or too long. Nothing was written.
    #[error("a key has {bytes} bytes; storage accepts 1 to {KEY_BYTES_MAX}")]
    KeyLength {
        /// The length of the key.
        bytes: usize,
    },
    /// One commit failed, but storage still accepts new writes. The write was stored either completely or not at all.
    #[error("the commit failed: {0}")]
    CommitFailed(String),
    /// A disk write failed or the engine panicked. Unlike after [`Self::CommitFailed`], storage rejects all writes until the
    /// process restarts. The write may have been stored.
    #[error("storage has failed: {0}")]
    Fatal(String),
    /// Storage has shut down, and no longer commits writes. Nothing was written.
    #[error("storage is closed")]
    Closed,
}

impl From<EngineError> for StorageError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::KeyLength { bytes } => Self::KeyLength { bytes },
            EngineError::Broken(reason) => Self::Fatal(reason),
            other => Self::CommitFailed(other.to_string()),
        }
    }
}
