//! Queues the requests to a peer, and tracks those that are *pending*: still waiting for their replies. A *notice* gets no reply.

use super::PeerError;
use super::operations::request_bytes;
use annulus_proto::v1::{Request, reply};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxBuildHasher;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// Maximum number of requests in one frame.
const BATCH_REQUESTS_MAX: usize = 512;
/// Size at which no more requests are added to a frame. The last request may take the frame beyond this size.
pub(super) const BATCH_BYTES_MAX: usize = 1 << 20;
/// A request is *oversized* if it exceeds the limit for all outstanding requests divided by this.
const OVERSIZED_DIVISOR: usize = 4;
/// The ID of every notice.
pub(super) const NOTICE_ID: u64 = 0;
/// How long a notice waits to share a frame. It may delay reads on the peer by as much.
const NOTICE_DELAY: Duration = Duration::from_millis(1);
/// A notice waits to share a frame only if at least this many requests are pending. It stops waiting once no
/// request is pending.
const BUSY_REQUESTS_MIN: usize = 2;

/// A peer's reply, or the reason why there is none.
pub type PeerResult = Result<reply::Result, PeerError>;

/// A request that waits for its reply.
pub(super) struct Pending {
    /// Whether a healthy peer replies quickly, because it does not have to wait for other nodes.
    pub(super) is_prompt: bool,
    /// When it was queued, on the clock of the peer's failure detector.
    pub(super) sent_at: Duration,
    /// Called once: with the reply, or with an error if the connection to the peer closes first.
    pub(super) on_reply: Box<dyn FnOnce(PeerResult) + Send>,
    pub(super) _reservation: Reservation,
}

/// Tracks the size of the pending requests to one peer. Until its reply arrives, each request takes memory on this node, and
/// possibly on the peer too.
pub(super) struct OutstandingBytes {
    /// The bytes for this peer.
    peer: AtomicUsize,
    /// The total for all peers.
    total: Arc<AtomicUsize>,
    /// The limit on `total`.
    bytes_max: usize,
    /// Whether this peer has an oversized request that is not counted.
    has_uncounted: AtomicBool,
}

/// The reserved bytes of one request, which are released on drop.
pub(super) struct Reservation {
    counter: Arc<OutstandingBytes>,
    /// `None` if the request is not counted.
    bytes: Option<usize>,
}

impl OutstandingBytes {
    /// Creates the counter for a peer with no pending requests. `bytes_max` is the limit for all peers together.
    pub(super) fn new(total: Arc<AtomicUsize>, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { peer: AtomicUsize::new(0), total, bytes_max, has_uncounted: AtomicBool::new(false) })
    }

    /// Reserves the bytes of a request, or returns `None` if they exceed the limit.
    ///
    /// This peer's bytes, including the request, must not exceed the bytes that are still free. A slow peer
    /// therefore gets at most about half of `bytes_max`, and cannot starve the other peers. `share` returns the
    /// part of the free bytes that this request may use. A peer with no pending requests may exceed the limit.
    ///
    /// Each peer may also have one oversized request that is not counted. If it were counted, it would never fit
    /// on a busy stream, and once admitted it would block all other requests.
    pub(super) fn reserve(self: &Arc<Self>, bytes: usize, share: fn(usize) -> usize) -> Option<Reservation> {
        let is_oversized = bytes > self.bytes_max / OVERSIZED_DIVISOR;
        if is_oversized && !self.has_uncounted.swap(true, Relaxed) {
            return Some(Reservation { counter: self.clone(), bytes: None });
        }
        // A second oversized request must fit together with the first, which is assumed to have the same size.
        let peer_bytes = self.peer.load(Relaxed) + if is_oversized { bytes } else { 0 };
        let free = self.bytes_max.saturating_sub(self.total.load(Relaxed));
        if peer_bytes > 0 && peer_bytes + bytes > share(free) {
            return None;
        }
        self.peer.fetch_add(bytes, Relaxed);
        self.total.fetch_add(bytes, Relaxed);
        Some(Reservation { counter: self.clone(), bytes: Some(bytes) })
    }

    /// Whether this peer has reserved about half of what it may.
    pub(super) fn is_half_full(&self) -> bool {
        self.peer.load(Relaxed) * 3 > self.bytes_max.saturating_sub(self.total.load(Relaxed))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let Some(bytes) = self.bytes else { return self.counter.has_uncounted.store(false, Relaxed) };
        self.counter.peer.fetch_sub(bytes, Relaxed);
        self.counter.total.fetch_sub(bytes, Relaxed);
    }
}

/// The pending requests by ID, and the queue of the requests and notices that have not been sent.
#[derive(Default)]
pub(super) struct PendingRequests {
    inner: Mutex<Inner>,
    /// Notified when the queue becomes due earlier.
    is_due_earlier: Notify,
}

#[derive(Default)]
struct Inner {
    last_id: u64,
    waiting: HashMap<u64, Pending, FxBuildHasher>,
    queue: VecDeque<Request>,
    due: Due,
    is_closed: bool,
}

/// When the queue must be sent.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    Now,
    At(Instant),
    #[default]
    Never,
}

impl PendingRequests {
    /// Gives a request its ID and queues it, unless `requests_max` requests are pending.
    pub(super) fn push(
        &self,
        mut request: Request,
        pending: Pending,
        requests_max: usize,
    ) -> Result<(), PeerError> {
        let mut inner = self.inner.lock();
        if inner.is_closed {
            return Err(PeerError::Down);
        }
        if inner.waiting.len() >= requests_max {
            return Err(PeerError::Overloaded);
        }
        inner.last_id += 1;
        request.id = inner.last_id;
        inner.waiting.insert(request.id, pending);
        inner.queue.push_back(request);
        self.send_by(inner, Due::Now);
        Ok(())
    }

    /// Queues a notice, or drops it if the queue has `requests_max` entries. On a busy stream, it waits briefly for the next request.
    pub(super) fn push_notice(&self, notice: Request, requests_max: usize) {
        let mut inner = self.inner.lock();
        if inner.queue.len() < requests_max {
            inner.queue.push_back(notice);
            let is_busy = inner.waiting.len() >= BUSY_REQUESTS_MIN;
            self.send_by(inner, if is_busy { Due::At(Instant::now() + NOTICE_DELAY) } else { Due::Now });
        }
    }

    fn send_by(&self, mut inner: MutexGuard<'_, Inner>, due: Due) {
        if due < inner.due {
            inner.due = due;
            drop(inner);
            self.is_due_earlier.notify_one();
        }
    }

    /// Waits until the queue must be sent. Cancel-safe.
    pub(super) async fn wait_until_due(&self) {
        loop {
            let due = self.inner.lock().due;
            match due {
                Due::Never => self.is_due_earlier.notified().await,
                Due::At(due) if Instant::now() < due => _ = timeout_at(due, self.is_due_earlier.notified()).await,
                Due::At(_) | Due::Now => return,
            }
        }
    }

    /// Removes the requests for the next frame from the queue.
    pub(super) fn next_batch(&self) -> Vec<Request> {
        let mut inner = self.inner.lock();
        let mut bytes = 0;
        let fits = |request: &&Request| {
            let has_room = bytes < BATCH_BYTES_MAX;
            bytes += request_bytes(request);
            has_room
        };
        let count = inner.queue.iter().take(BATCH_REQUESTS_MAX).take_while(fits).count();
        if count < inner.queue.len() {
            return inner.queue.drain(..count).collect();
        }
        inner.due = Due::Never;
        std::mem::replace(&mut inner.queue, VecDeque::with_capacity(count)).into()
    }

    /// Removes a request that has its reply. Returns `None` if there is no request with this ID.
    pub(super) fn take(&self, id: u64) -> Option<Pending> {
        let mut inner = self.inner.lock();
        let pending = inner.waiting.remove(&id);
        if inner.waiting.is_empty() && !inner.queue.is_empty() {
            self.send_by(inner, Due::Now);
        }
        pending
    }

    /// Removes and returns all requests, also the queued ones. Call it when none of them can get a reply any more.
    pub(super) fn take_all(&self) -> impl Iterator<Item = Pending> + use<> {
        let mut inner = self.inner.lock();
        (inner.queue, inner.due) = Default::default();
        std::mem::take(&mut inner.waiting).into_values()
    }

    /// Rejects all further requests.
    pub(super) fn close(&self) {
        self.inner.lock().is_closed = true;
    }

    /// Returns the number of pending requests.
    pub(super) fn len(&self) -> usize {
        self.inner.lock().waiting.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn notice_waits_only_on_a_busy_stream_and_only_for_the_next_request() {
        let (requests, bytes) = (PendingRequests::default(), OutstandingBytes::new(Arc::default(), 1000));
        let push = || {
            let _reservation = bytes.reserve(1, |free| free).unwrap();
            requests.push(
                Request::default(),
                Pending { is_prompt: true, sent_at: Duration::ZERO, on_reply: Box::new(drop), _reservation },
                9,
            )
        };
        let notice_and = async |then: &dyn Fn()| {
            let started = Instant::now();
            requests.push_notice(Request::default(), 9);
            then();
            requests.wait_until_due().await;
            (started.elapsed(), Vec::from_iter(requests.next_batch().iter().map(|request| request.id)))
        };
        assert_eq!(notice_and(&|| ()).await, (Duration::ZERO, vec![NOTICE_ID]));
        for id in 1..=3 {
            assert_eq!(notice_and(&|| push().unwrap()).await, (Duration::ZERO, vec![NOTICE_ID, id]));
        }
        assert_eq!(notice_and(&|| ()).await, (NOTICE_DELAY, vec![NOTICE_ID]));
        assert_eq!(notice_and(&|| (1..=3).for_each(|id| drop(requests.take(id)))).await.0, Duration::ZERO);
        requests.close();
        assert_eq!(push(), Err(PeerError::Down));
    }

    #[test]
    fn oversized_request_neither_waits_for_others_nor_displaces_them() {
        let peer = OutstandingBytes::new(Arc::default(), 1000);
        let reserve = |bytes| peer.reserve(bytes, |free| free);
        let (_before, oversized) = (reserve(100).unwrap(), reserve(5000).unwrap());
        assert!(reserve(100).is_some() && reserve(5000).is_none());
        drop(oversized);
        assert!(reserve(5000).is_some());
    }

    #[test]
    fn slow_peer_leaves_queue_capacity_for_other_peers() {
        let total = Arc::default();
        let [slow, quick, idle] = [(); 3].map(|()| OutstandingBytes::new(Arc::clone(&total), 1000));
        let slow_reservations: Vec<_> = std::iter::from_fn(|| slow.reserve(100, |free| free)).collect();
        assert_eq!(slow_reservations.len(), 5);
        let quick_reservations: Vec<_> = std::iter::from_fn(|| quick.reserve(100, |free| free)).collect();
        assert_eq!(quick_reservations.len(), 3);
        assert!(idle.reserve(5000, |free| free).is_some(), "an idle peer accepts a request above the limit");
        drop((slow_reservations, quick_reservations));
        assert_eq!(total.load(Relaxed), 0);
    }
}
