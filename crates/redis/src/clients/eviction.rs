//! Client eviction, as with Redis's `maxmemory-clients`: under memory pressure, the connections that pin the most memory are
//! closed.
//!
//! Memory is *pinned* if only the client can release it: unread replies and messages, an incomplete request, an open transaction,
//! a blocked command. Memory of commands that wait for the store is not pinned, so a slow disk or peer causes no eviction.
//!
//! Subscriptions are long-lived, so they do not indicate a stall. Subscribers are evicted for them only if subscriptions alone
//! use too much memory.

use crate::config::Limits;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::task::Context;
use std::time::Duration;
use tokio::time::Instant;

/// A connection that pins no more than this is never evicted, in bytes.
pub(crate) const EXEMPT_BYTES_MAX: usize = 16 << 10;
/// Minimum interval between two searches for connections to evict. Thousands of connections may wait for memory.
const SEARCH_INTERVAL: Duration = Duration::from_millis(10);

/// The memory that one connection pins.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pinned {
    pub(crate) bytes: usize,
    /// The part that no other connection refers to. A message is stored once for all its subscribers.
    pub(crate) private_bytes: usize,
    /// The memory of its subscriptions, which is not part of `bytes`.
    pub(crate) subscription_bytes: usize,
    /// Total bytes that the connection has sent and received.
    pub(crate) transferred_bytes: u64,
}

/// Tracks the connections that pin memory, and selects those to close.
#[derive(Debug)]
pub(crate) struct Evictor {
    /// [`Self::reclaim`] tolerates this many pinned bytes, and as many bytes of subscriptions.
    tolerated_bytes: usize,
    /// Above this many private bytes, connections are evicted without a grace period. The limit may legitimately be exceeded by
    /// one reply of the maximum size.
    private_bytes_max: usize,
    grace_period: Duration,
    last_id: AtomicU64,
    connections: AtomicUsize,
    registry: Mutex<Registry>,
}

#[derive(Debug, Default)]
struct Registry {
    entries: BTreeMap<u64, Entry>,
    /// Sum over the entries.
    private_bytes: usize,
    searched_at: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    pinned: Pinned,
    /// Start of its grace period.
    since: Instant,
    /// [`Pinned::transferred_bytes`] at that time.
    transferred_before: u64,
    signal: Arc<Signal>,
}

#[derive(Debug, Default)]
struct Signal {
    is_evicted: AtomicBool,
    waker: AtomicWaker,
}

/// A connection's registration with the [`Evictor`]; removed when dropped.
#[derive(Debug)]
pub(crate) struct Candidate {
    evictor: Arc<Evictor>,
    id: u64,
    signal: Arc<Signal>,
    /// Whether the connection may have a registry entry. Most connections never do, and so never take the lock.
    is_registered: AtomicBool,
}

impl Evictor {
    pub(crate) fn new(limits: &Limits) -> Arc<Self> {
        Arc::new(Self {
            tolerated_bytes: limits.client_bytes_max / 4,
            private_bytes_max: limits.client_bytes_max.saturating_add(limits.connection_reply_bytes_max),
            grace_period: limits.client_eviction_delay,
            last_id: AtomicU64::new(0),
            connections: AtomicUsize::new(0),
            registry: Mutex::default(),
        })
    }

    /// Registers a connection that pins nothing yet.
    pub(crate) fn register(self: &Arc<Self>) -> Candidate {
        let id = self.last_id.fetch_add(1, Relaxed);
        self.connections.fetch_add(1, Relaxed);
        Candidate { evictor: self.clone(), id, signal: Arc::default(), is_registered: AtomicBool::new(false) }
    }

    /// The number of registered connections.
    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Relaxed)
    }

    /// Whether enough memory is pinned that some will be released soon, either by the clients or by evicting them.
    pub(crate) fn expects_release(&self) -> bool {
        self.registry.lock().private_bytes > self.tolerated_bytes
    }

    /// Called when a client lacks memory. Among the connections that have pinned memory for the whole grace period, evicts the
    /// largest until the rest pin at most a quarter of the limit. Subscriptions may use another quarter. Returns the bytes that
    /// are about to be released.
    pub(crate) fn reclaim(&self) -> usize {
        let (mut registry, now) = (self.registry.lock(), Instant::now());
        if registry.searched_at.is_some_and(|at| now < at + SEARCH_INTERVAL) {
            return 0;
        }
        registry.searched_at = Some(now);
        let overdue = |entry: &Entry| if now - entry.since >= self.grace_period { entry.pinned.bytes } else { 0 };
        registry.evict_down_to(self.tolerated_bytes, overdue)
            + registry.evict_down_to(self.tolerated_bytes, |entry| entry.pinned.subscription_bytes)
    }
}

impl Registry {
    fn remove(&mut self, id: u64) -> Option<Entry> {
        let entry = self.entries.remove(&id)?;
        self.private_bytes -= entry.pinned.private_bytes;
        Some(entry)
    }

    /// Evicts the largest entries until the rest total at most `bytes_max`. Returns the total size of the evicted entries.
    fn evict_down_to(&mut self, bytes_max: usize, size: impl Fn(&Entry) -> usize) -> usize {
        let mut sizes: Vec<(usize, u64)> = self.entries.iter().map(|(id, entry)| (size(entry), *id)).collect();
        let excess = sizes.iter().map(|(bytes, _)| bytes).sum::<usize>().saturating_sub(bytes_max);
        sizes.sort_by_key(|(bytes, _)| Reverse(*bytes));
        let mut released = 0;
        for (bytes, id) in sizes {
            if released >= excess {
                break;
            }
            if let Some(Entry { signal, .. }) = self.remove(id) {
                signal.is_evicted.store(true, SeqCst);
                signal.waker.wake();
            }
            released += bytes;
        }
        released
    }
}

impl Candidate {
    /// Reports the memory that the connection pins now. The grace period restarts whenever that amount is negligible, and
    /// whenever the client has transferred a quarter of that amount, because a busy client is not stalled.
    pub(crate) fn pin(&self, pinned: Pinned) {
        let is_registered = pinned.bytes.max(pinned.subscription_bytes) > EXEMPT_BYTES_MAX;
        if !is_registered && !self.is_registered.load(Relaxed) {
            return;
        }
        let mut registry = self.evictor.registry.lock();
        self.is_registered.store(is_registered, Relaxed);
        let before = registry.remove(self.id);
        // An evicted connection that has not closed yet must not cause a second eviction.
        if !is_registered || self.signal.is_evicted.load(SeqCst) {
            return;
        }
        // A subscriber has an entry even while it pins a negligible amount, and that time must not count towards the grace
        // period.
        let before = before.filter(|entry| entry.pinned.bytes.min(pinned.bytes) > EXEMPT_BYTES_MAX);
        let progress_min = pinned.bytes as u64 / 4;
        let (since, transferred_before) = match before {
            Some(entry) if pinned.transferred_bytes < entry.transferred_before + progress_min => {
                (entry.since, entry.transferred_before)
            }
            _ => (Instant::now(), pinned.transferred_bytes),
        };
        registry.entries.insert(self.id, Entry { pinned, since, transferred_before, signal: self.signal.clone() });
        registry.private_bytes += pinned.private_bytes;
        if registry.private_bytes > self.evictor.private_bytes_max {
            registry.evict_down_to(self.evictor.private_bytes_max, |entry| entry.pinned.private_bytes);
        }
    }

    /// Whether the connection has been evicted. If not, its task is woken when that happens.
    pub(crate) fn is_evicted(&self, cx: &Context<'_>) -> bool {
        self.signal.waker.register(cx.waker());
        self.signal.is_evicted.load(SeqCst)
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        self.pin(Pinned::default());
        self.evictor.connections.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;
    use tokio::time::advance;

    const MIB: usize = 1 << 20;

    fn evictor() -> Arc<Evictor> {
        Evictor::new(&Limits { client_bytes_max: 100 * MIB, ..Limits::default() })
    }

    fn private(mebibytes: usize) -> Pinned {
        Pinned { bytes: mebibytes * MIB, private_bytes: mebibytes * MIB, ..Pinned::default() }
    }

    fn pinning(evictor: &Arc<Evictor>, pinned: Pinned) -> Candidate {
        let candidate = evictor.register();
        candidate.pin(pinned);
        candidate
    }

    fn is_evicted(candidate: &Candidate) -> bool {
        candidate.is_evicted(&Context::from_waker(Waker::noop()))
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_largest_stalled_connections_are_evicted() {
        let evictor = evictor();
        let [small, large, medium, reading] = [10, 30, 20, 40].map(|size| pinning(&evictor, private(size)));
        assert_eq!(evictor.reclaim(), 0, "all are in their grace period");
        advance(evictor.grace_period).await;
        reading.pin(Pinned::default());
        reading.pin(private(40));
        large.pin(private(29));
        assert_eq!(evictor.reclaim(), 49 * MIB);
        assert_eq!([&small, &large, &medium, &reading].map(is_evicted), [false, true, true, false]);
        large.pin(private(29));
        drop(reading);
        advance(evictor.grace_period).await;
        assert_eq!(evictor.reclaim(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_quickly_is_not_stalled() {
        let evictor = evictor();
        let [quick, slow] = [40, 30].map(|size| pinning(&evictor, private(size)));
        advance(evictor.grace_period).await;
        quick.pin(Pinned { transferred_bytes: 10 << 20, ..private(40) });
        slow.pin(Pinned { transferred_bytes: 1 << 20, ..private(30) });
        evictor.reclaim();
        assert_eq!([&quick, &slow].map(is_evicted), [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn grace_period_is_skipped_far_above_the_limit_except_for_shared_messages() {
        let evictor = evictor();
        let subscriber = pinning(&evictor, Pinned { bytes: 500 * MIB, ..Pinned::default() });
        let [large, small] = [100, 32].map(|size| pinning(&evictor, private(size)));
        assert!(!is_evicted(&large));
        small.pin(private(33));
        assert_eq!([&subscriber, &large, &small].map(is_evicted), [false, true, false]);
    }
}
