//! The rate limit for copying between nodes. The current ring sets the number of bytes per second in each direction.

use crate::ring_state::RingState;
use dynamo::limiter::TokenBucket;
use dynamo::ring::COPY_BYTES_PER_SECOND;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Maximum number of concurrent exports on a node.
const EXPORTS_MAX: usize = 32;

/// Maximum time before a waiter notices a changed limit.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The limits that all copying on a node shares.
pub(crate) struct CopyLimits {
    /// Limits outgoing pages, handed-over objects and delivered hints.
    pub(super) sending: Limiter,
    /// Limits incoming pages of partitions.
    pub(super) receiving: Limiter,
    /// Limits the number of concurrent exports. The backup controls its own read rate.
    pub(super) exports: Arc<Semaphore>,
}

/// The rate limiter for one direction.
pub(super) struct Limiter {
    ring: Arc<RingState>,
    started: Instant,
    bucket: Mutex<TokenBucket>,
    bytes: AtomicU64,
}

impl CopyLimits {
    /// Creates limits that follow this node's current ring.
    pub(super) fn new(ring: &Arc<RingState>) -> Self {
        let limiter = || Limiter {
            ring: ring.clone(),
            started: Instant::now(),
            bucket: Mutex::default(),
            bytes: AtomicU64::new(0),
        };
        Self { sending: limiter(), receiving: limiter(), exports: Arc::new(Semaphore::new(EXPORTS_MAX)) }
    }

    /// Bytes sent to other nodes by copying since the process started.
    pub(crate) fn sent_bytes(&self) -> u64 {
        self.sending.bytes.load(Relaxed)
    }
}

impl Limiter {
    /// Waits until more may be copied.
    pub(super) async fn ready(&self) {
        loop {
            let wait = self.bucket.lock().refill(self.bytes_per_second(), self.started.elapsed());
            if wait.is_zero() {
                return;
            }
            tokio::time::sleep(wait.min(WAIT_MAX)).await;
        }
    }

    /// Counts bytes that were copied.
    pub(super) fn consume(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Relaxed);
        self.bucket.lock().take(bytes);
    }

    pub(super) fn bytes_per_second(&self) -> u64 {
        self.ring.load().map_or(COPY_BYTES_PER_SECOND, |installed| installed.view.ring().copy_bytes_per_second)
    }
}
