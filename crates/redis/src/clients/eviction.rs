//! Client eviction, as with Redis's `maxmemory-clients`: under memory pressure, the connections that pin the most memory are
//! closed.
//!
//! Memory is *pinned* if only the client can release it: unread replies and messages, an incomplete request, an open transaction,
//! a blocked command. Memory of commands that wait for the store is not pinned, so a slow disk or peer causes no eviction.
//!
//! The memory of subscriptions is counted separately, because they are long-lived and do not indicate a stalled client. It causes
//! evictions only if subscriptions alone use too much memory.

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

/// A connection is never evicted while its pinned memory and its subscriptions each use at most this many bytes.
pub(crate) const EXEMPT_BYTES_MAX: usize = 16 << 10;
/// Minimum interval between two searches for connections to evict. Thousands of connections may be waiting for memory, and
/// each of them requests a search.
const SEARCH_INTERVAL: Duration = Duration::from_millis(10);

/// The memory that one connection pins.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pinned {
    pub(crate) bytes: usize,
    /// The part of `bytes` that no other connection shares. Pub/sub messages are shared: each is stored once for all subscribers.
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
    /// Above this many private bytes in total, connections are evicted without a grace period. The value is `client_bytes_max` plus
    /// one reply of the maximum size, because such a reply may legitimately exceed `client_bytes_max`.
    private_bytes_max: usize,
    /// How long a stalled connection may pin memory before [`Self::reclaim`] can evict it.
    grace_period: Duration,
    next_id: AtomicU64,
    connections: AtomicUsize,
    registry: Mutex<Registry>,
}

#[derive(Debug, Default)]
struct Registry {
    entries: BTreeMap<u64, Entry>,
    /// The sum of [`Pinned::private_bytes`] over all entries.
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
    /// Whether the connection may have a registry entry. Most connections never have one, and so never lock the registry.
    may_have_entry: AtomicBool,
}

impl Evictor {
    pub(crate) fn new(limits: &Limits) -> Arc<Self> {
        Arc::new(Self {
            tolerated_bytes: limits.client_bytes_max / 4,
            private_bytes_max: limits.client_bytes_max.saturating_add(limits.connection_reply_bytes_max),
            grace_period: limits.client_eviction_delay,
            next_id: AtomicU64::new(0),
            connections: AtomicUsize::new(0),
            registry: Mutex::default(),
        })
    }

    /// Registers a connection that pins nothing yet.
    pub(crate) fn register(self: &Arc<Self>) -> Candidate {
        let id = self.next_id.fetch_add(1, Relaxed);
        self.connections.fetch_add(1, Relaxed);
        Candidate { evictor: self.clone(), id, signal: Arc::default(), may_have_entry: AtomicBool::new(false) }
    }

    /// The number of registered connections.
    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Relaxed)
    }

    /// Whether some memory will be released soon. That is the case if `private_bytes` exceeds `tolerated_bytes`: either the clients
    /// release the excess, or they are evicted.
    pub(crate) fn expects_release(&self) -> bool {
        self.registry.lock().private_bytes > self.tolerated_bytes
    }

    /// Called when a client lacks memory. Among the connections that have pinned memory for the whole grace period, evicts the
    /// largest until the rest pin at most `tolerated_bytes`. Then evicts the largest subscribers until subscriptions use at most
    /// `tolerated_bytes` too. Returns the bytes that are about to be released.
    pub(crate) fn reclaim(&self) -> usize {
        let mut registry = self.registry.lock();
        let now = Instant::now();
        if registry.searched_at.is_some_and(|at| now < at + SEARCH_INTERVAL) {
            return 0;
        }
        registry.searched_at = Some(now);
        let overdue_bytes =
            |entry: &Entry| if now - entry.since >= self.grace_period { entry.pinned.bytes } else { 0 };
        registry.evict_down_to(self.tolerated_bytes, overdue_bytes)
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
    /// Reports the memory that the connection pins now. The grace period restarts if the connection pins at most
    /// `EXEMPT_BYTES_MAX`. A busy client is not stalled, so the period also restarts when the bytes transferred during the period
    /// reach a quarter of `pinned.bytes`.
    pub(crate) fn pin(&self, pinned: Pinned) {
        let needs_entry = pinned.bytes.max(pinned.subscription_bytes) > EXEMPT_BYTES_MAX;
        if !needs_entry && !self.may_have_entry.load(Relaxed) {
            return;
        }
        let mut registry = self.evictor.registry.lock();
        self.may_have_entry.store(needs_entry, Relaxed);
        let previous = registry.remove(self.id);
        // An evicted connection that has not closed yet must not cause a second eviction.
        if !needs_entry || self.signal.is_evicted.load(SeqCst) {
            return;
        }
        // A subscriber may have an entry even while it pins at most `EXEMPT_BYTES_MAX`. That time must not count towards the grace
        // period.
        let previous = previous.filter(|entry| entry.pinned.bytes.min(pinned.bytes) > EXEMPT_BYTES_MAX);
        let progress_min = pinned.bytes as u64 / 4;
        let (since, transferred_before) = match previous {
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

    /// Whether the connection has been evicted. If not, its task will be woken when it is evicted.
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

    fn private_mib(mebibytes: usize) -> Pinned {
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
        let [small, large, medium, reading] = [10, 30, 20, 40].map(|size| pinning(&evictor, private_mib(size)));
        assert_eq!(evictor.reclaim(), 0, "all are in their grace period");
        advance(evictor.grace_period).await;
        // `reading` drains its replies, which restarts its grace period. `large` only shrinks a little, which does not.
        reading.pin(Pinned::default());
        reading.pin(private_mib(40));
        large.pin(private_mib(29));
        assert_eq!(evictor.reclaim(), 49 * MIB);
        assert_eq!([&small, &large, &medium, &reading].map(is_evicted), [false, true, true, false]);
        large.pin(private_mib(29));
        drop(reading);
        advance(evictor.grace_period).await;
        assert_eq!(evictor.reclaim(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_reads_quickly_is_not_stalled() {
        let evictor = evictor();
        let [quick, slow] = [40, 30].map(|size| pinning(&evictor, private_mib(size)));
        advance(evictor.grace_period).await;
        quick.pin(Pinned { transferred_bytes: 10 << 20, ..private_mib(40) });
        slow.pin(Pinned { transferred_bytes: 1 << 20, ..private_mib(30) });
        evictor.reclaim();
        assert_eq!([&quick, &slow].map(is_evicted), [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn exceeding_private_bytes_max_evicts_immediately_but_shared_messages_do_not_count() {
        let evictor = evictor();
        let subscriber = pinning(&evictor, Pinned { bytes: 500 * MIB, ..Pinned::default() });
        // `private_bytes_max` is 132 MiB: the limit of 100 MiB, plus a maximum reply of 32 MiB.
        let [large, small] = [100, 32].map(|size| pinning(&evictor, private_mib(size)));
        assert!(!is_evicted(&large));
        small.pin(private_mib(33));
        assert_eq!([&subscriber, &large, &small].map(is_evicted), [false, true, false]);
    }
}
