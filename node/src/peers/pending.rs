//! Outstanding requests to a peer.

use super::PeerError;
use annulus_proto::v1::{Request, reply, request::Operation};
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A peer's reply, or the reason why there is none.
pub type Answer = Result<reply::Result, PeerError>;

/// Whether a healthy peer replies quickly to this operation. The other operations wait for further nodes.
pub(super) fn is_prompt(operation: &Operation) -> bool {
    !matches!(
        operation,
        Operation::Coordinate(_)
            | Operation::Transact(_)
            | Operation::Conclude(_)
            | Operation::RevokeLeases(_)
            | Operation::Attempt(_)
            | Operation::Outcome(_)
    )
}

/// A request that waits for its reply.
pub(super) struct Pending {
    pub(super) prompt: bool,
    /// Called once, with the reply or with an error when the stream closes.
    pub(super) on_reply: Box<dyn FnOnce(Answer) + Send>,
    pub(super) _held: HeldBytes,
}

/// Tracks the size of the outstanding requests to one peer. The sender keeps each request in memory until its reply arrives, and
/// the peer may too.
pub(super) struct UnansweredBytes {
    own: AtomicUsize,
    /// The total for all peers.
    all: Arc<AtomicUsize>,
    bytes_max: usize,
}

/// The reserved bytes of one request, which are released on drop.
pub(super) struct HeldBytes {
    of: Arc<UnansweredBytes>,
    bytes: usize,
}

impl UnansweredBytes {
    /// Creates the counter for a peer with no outstanding requests. `bytes_max` is the limit for all peers together.
    pub(super) fn new(all: Arc<AtomicUsize>, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { own: AtomicUsize::new(0), all, bytes_max })
    }

    /// Reserves the bytes of a request, or returns `None` if they exceed the limit. A peer may use only as many bytes as remain
    /// free, so that a slow peer cannot starve the others. A peer with no outstanding requests may be sent a request of any size.
    pub(super) fn hold(self: &Arc<Self>, bytes: usize) -> Option<HeldBytes> {
        let own = self.own.load(Relaxed);
        let free = self.bytes_max.saturating_sub(self.all.load(Relaxed));
        if own > 0 && own + bytes > free {
            return None;
        }
        self.own.fetch_add(bytes, Relaxed);
        self.all.fetch_add(bytes, Relaxed);
        Some(HeldBytes { of: self.clone(), bytes })
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.of.own.fetch_sub(self.bytes, Relaxed);
        self.of.all.fetch_sub(self.bytes, Relaxed);
    }
}

/// Outstanding requests, by ID.
#[derive(Default)]
pub(super) struct PendingRequests {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    next_id: u64,
    waiting: HashMap<u64, Pending, FxBuildHasher>,
}

impl PendingRequests {
    /// Registers a request and returns its ID, or `None` if `requests_max` requests are already outstanding.
    pub(super) fn enter(&self, pending: Pending, requests_max: usize) -> Option<u64> {
        let mut inner = self.inner.lock();
        if inner.waiting.len() >= requests_max {
            return None;
        }
        inner.next_id += 1;
        let id = inner.next_id;
        inner.waiting.insert(id, pending);
        Some(id)
    }

    /// Removes a request that has its reply or could not be sent. Returns `None` if there is no request with this ID.
    pub(super) fn take(&self, id: u64) -> Option<Pending> {
        self.inner.lock().waiting.remove(&id)
    }

    /// Removes from `requests` those that are no longer pending.
    pub(super) fn retain_waiting(&self, requests: &mut Vec<Request>) {
        let inner = self.inner.lock();
        requests.retain(|request| inner.waiting.contains_key(&request.id));
    }

    /// Removes and returns all requests, when none of them can get a reply any more.
    pub(super) fn take_all(&self) -> impl Iterator<Item = Pending> + use<> {
        std::mem::take(&mut self.inner.lock().waiting).into_values()
    }

    /// Returns the number of outstanding requests.
    pub(super) fn len(&self) -> usize {
        self.inner.lock().waiting.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_peer_leaves_queue_capacity_for_other_peers() {
        let all = Arc::default();
        let [slow, quick, idle] = [(); 3].map(|()| UnansweredBytes::new(Arc::clone(&all), 1000));
        let held: Vec<_> = std::iter::from_fn(|| slow.hold(100)).collect();
        assert_eq!(held.len(), 5);
        let more: Vec<_> = std::iter::from_fn(|| quick.hold(100)).collect();
        assert_eq!(more.len(), 3);
        assert!(idle.hold(5000).is_some(), "larger than everything, and alone");
        drop((held, more));
        assert_eq!(all.load(Relaxed), 0);
    }
}
