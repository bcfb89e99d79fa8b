//! Requests sent to a peer and not yet answered.

use super::PeerError;
use annulus_proto::v1::{Request, reply, request::Operation};
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// What a peer answered, or why it did not.
pub type Answer = Result<reply::Result, PeerError>;

/// Whether an answer comes soon unless something is wrong with the peer. Others wait for third parties.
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

/// A request that waits for its answer.
pub(super) struct Pending {
    pub(super) prompt: bool,
    /// Called once, with the answer or with the end of the stream.
    pub(super) on_reply: Box<dyn FnOnce(Answer) + Send>,
    pub(super) _held: HeldBytes,
}

/// Bytes of the requests that a peer has yet to answer. The sender keeps each until then, and so may the peer.
pub(super) struct UnansweredBytes {
    own: AtomicUsize,
    /// Those of all peers.
    all: Arc<AtomicUsize>,
    bytes_max: usize,
}

/// Bytes of one request; given back when dropped.
pub(super) struct HeldBytes {
    of: Arc<UnansweredBytes>,
    bytes: usize,
}

impl UnansweredBytes {
    /// Of a peer that owes no answer. `bytes_max`: for all peers together.
    pub(super) fn new(all: Arc<AtomicUsize>, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { own: AtomicUsize::new(0), all, bytes_max })
    }

    /// Counts a request; `None`: it is too much. A peer may hold as much as it leaves free, so that one which is slow does not
    /// take the room of the others. One that owes nothing is sent any request, however large.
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

/// Unanswered requests by their id.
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
    /// Gives a request its number; `None` if there are `requests_max` already.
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

    /// Takes out a request that was answered, or was not sent. `None`: there is none with this number.
    pub(super) fn take(&self, id: u64) -> Option<Pending> {
        self.inner.lock().waiting.remove(&id)
    }

    /// Drops those requests that have ended.
    pub(super) fn retain_waiting(&self, requests: &mut Vec<Request>) {
        let inner = self.inner.lock();
        requests.retain(|request| inner.waiting.contains_key(&request.id));
    }

    /// Takes out every request: none of them will be answered.
    pub(super) fn take_all(&self) -> impl Iterator<Item = Pending> + use<> {
        std::mem::take(&mut self.inner.lock().waiting).into_values()
    }

    /// How many are unanswered.
    pub(super) fn len(&self) -> usize {
        self.inner.lock().waiting.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_does_not_answer_leaves_room_for_the_others() {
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
