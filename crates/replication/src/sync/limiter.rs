//! Rate limits for background copying between nodes: rebalancing, anti-entropy and hint delivery. The limit in bytes per second is
//! a setting in the current ring, and applies separately to sending and receiving. Copying is slower while it yields to clients.

use crate::replica::Replica;
use crate::ring_state::RingState;
use dynamo::limiter::TokenBucket;
use dynamo::ring::COPY_BYTES_PER_SECOND;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Maximum number of concurrent exports on a node. An *export* streams a range of hash slots to a backup.
const EXPORTS_MAX: usize = 32;

/// Maximum time for which [`Limiter::ready`] sleeps before it checks whether the limit has changed.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Minimum and maximum page size, in bytes. Between these, a page is 1/64 of the per-second rate limit, so that several pulls
/// make progress concurrently at any limit.
const PAGE_BYTES: (u64, u64) = (4 << 10, 512 << 10);
/// The maximum while copying yields to clients, who may have to wait for several pages.
const YIELDING_PAGE_BYTES_MAX: u64 = 64 << 10;

/// The limits that all copying on a node shares.
pub struct CopyLimits {
    /// Limits the data that other nodes pull from this node, and the hints that this node delivers.
    pub(super) sending: Limiter,
    /// Limits the data that this node pulls from other nodes.
    pub(super) receiving: Limiter,
    /// Limits the number of concurrent exports. Exports have no rate limit here, because the backup controls its own read rate.
    pub(super) exports: Arc<Semaphore>,
}

/// The rate limiter for one direction.
pub(super) struct Limiter {
    ring: Arc<RingState>,
    replica: Arc<Replica>,
    started: Instant,
    bucket: Mutex<TokenBucket>,
    total_bytes: AtomicU64,
}

impl CopyLimits {
    /// Creates limits that follow this node's current ring.
    pub(super) fn new(ring: &Arc<RingState>, replica: &Arc<Replica>) -> Self {
        let limiter = || Limiter {
            ring: ring.clone(),
            replica: replica.clone(),
            started: Instant::now(),
            bucket: Mutex::default(),
            total_bytes: AtomicU64::new(0),
        };
        Self { sending: limiter(), receiving: limiter(), exports: Arc::new(Semaphore::new(EXPORTS_MAX)) }
    }

    /// Bytes sent to other nodes by copying since the process started.
    pub fn sent_bytes(&self) -> u64 {
        self.sending.total_bytes.load(Relaxed)
    }
}

impl Limiter {
    /// Waits until more may be copied.
    pub(super) async fn ready(&self) {
        self.replica.pacer.ready().await;
        loop {
            let wait = self.bucket.lock().refill(self.bytes_per_second(), self.started.elapsed());
            if wait.is_zero() {
                return;
            }
            tokio::time::sleep(wait.min(WAIT_MAX)).await;
        }
    }

    /// Charges the limiter for bytes that were already copied. If they exceed the limit, the next call of `ready` waits.
    pub(super) fn consume(&self, bytes: u64) {
        self.total_bytes.fetch_add(bytes, Relaxed);
        self.bucket.lock().take(bytes);
    }

    /// Returns how much to copy in one step.
    pub(super) fn page_bytes(&self) -> u64 {
        let bytes_max = if self.replica.pacer.is_yielding() { YIELDING_PAGE_BYTES_MAX } else { PAGE_BYTES.1 };
        (self.bytes_per_second() / 64).clamp(PAGE_BYTES.0, bytes_max)
    }

    /// Returns how long copying takes at the limit, in whole seconds.
    pub(super) fn time_for(&self, bytes: u64) -> Duration {
        Duration::from_secs(bytes / self.bytes_per_second().max(1))
    }

    /// Returns the limit from the current ring, or the default if this node has no ring yet.
    fn bytes_per_second(&self) -> u64 {
        self.ring.load().map_or(COPY_BYTES_PER_SECOND, |installed| installed.view.ring().copy_bytes_per_second)
    }
}
