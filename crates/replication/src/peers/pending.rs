//! Tracks the requests that were sent to a peer and are *pending*: still waiting for their replies.

use super::PeerError;
use super::frames::FRAME_BYTES_MAX;
use annulus_proto::v1::{Request, reply, request::Operation};
use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A peer's reply, or the reason why there is none.
pub type PeerResult = Result<reply::Result, PeerError>;

/// Whether a healthy peer replies quickly to this operation. The operations listed below are the exceptions: for them, the peer
/// itself has to wait for other nodes.
pub(super) fn has_prompt_reply(operation: &Operation) -> bool {
    !matches!(
        operation,
        Operation::Coordinate(_)
            | Operation::Transact(_)
            | Operation::RecoverPartition(_)
            | Operation::RevokeLeases(_)
            | Operation::Attempt(_)
            | Operation::Outcome(_)
    )
}

/// Whether a request contains data that its receiver must store. Only such requests count against its `WriteBudget` while they
/// run. Any other request may be waiting for a later message on the same stream, so counting it could block the stream and
/// cause a deadlock. Only the sender limits the number of those other requests.
pub(super) fn is_write(request: &Request) -> bool {
    matches!(request.operation, Some(Operation::Store(_) | Operation::Hint(_) | Operation::Paxos(_)))
}

/// Estimates the encoded size of a request, with its patches applied. The literals are rough allowances for fixed-size fields.
pub(super) fn request_bytes(request: &Request) -> usize {
    let bytes = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
    let operation = match &request.operation {
        Some(Operation::Store(object)) => object.len(),
        Some(Operation::Hint(hint)) => hint.object.len() + 16,
        Some(Operation::Coordinate(write)) => bytes(&write.value) + bytes(&write.change) + 64,
        Some(Operation::Publish(message) | Operation::HasSubscribers(message)) => {
            message.channel.len() + message.payload.len()
        }
        Some(Operation::Expired(expired)) => expired.keys.iter().map(|expired| expired.key.len() + 16).sum(),
        Some(Operation::Transact(transact)) => {
            let keys: usize = transact.keys.iter().map(|key| key.len() + 16).sum();
            keys + transact.program.len() + bytes(&transact.change) + transact.acknowledged.len() * 24
        }
        Some(Operation::Messages(messages)) => prost::Message::encoded_len(messages),
        Some(Operation::Attempt(attempt)) => prost::Message::encoded_len(attempt),
        Some(Operation::Paxos(paxos)) => paxos.message.len() + (paxos.saved_bytes as usize).min(FRAME_BYTES_MAX),
        Some(Operation::Read(read)) => {
            read.command.len() + read.items.iter().map(|item| item.key.len() + 32).sum::<usize>()
        }
        Some(Operation::GrantLease(grant)) => grant.slots.len() * 12,
        _ => 16,
    };
    32 + request.key.len() + operation
}

/// A request that waits for its reply.
pub(super) struct Pending {
    /// Whether a healthy peer replies quickly: see [`has_prompt_reply`].
    pub(super) is_prompt: bool,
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
}

/// The reserved bytes of one request, which are released on drop.
pub(super) struct Reservation {
    counter: Arc<OutstandingBytes>,
    bytes: usize,
}

impl OutstandingBytes {
    /// Creates the counter for a peer with no pending requests. `bytes_max` is the limit for all peers together.
    pub(super) fn new(total: Arc<AtomicUsize>, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { peer: AtomicUsize::new(0), total, bytes_max })
    }

    /// Reserves the bytes of a request, or returns `None` if they exceed the limit. This peer's bytes, including the request,
    /// must not exceed the bytes that are still free. A slow peer therefore gets at most about half of `bytes_max`, and cannot starve
    /// the other peers. A peer with no pending requests may be sent a request of any size. `share` returns the part of the free
    /// bytes that this request may use.
    pub(super) fn reserve(self: &Arc<Self>, bytes: usize, share: fn(usize) -> usize) -> Option<Reservation> {
        let peer_bytes = self.peer.load(Relaxed);
        let free = self.bytes_max.saturating_sub(self.total.load(Relaxed));
        if peer_bytes > 0 && peer_bytes + bytes > share(free) {
            return None;
        }
        self.peer.fetch_add(bytes, Relaxed);
        self.total.fetch_add(bytes, Relaxed);
        Some(Reservation { counter: self.clone(), bytes })
    }

    /// Whether this peer has reserved about half of what it may.
    pub(super) fn is_half_full(&self) -> bool {
        self.peer.load(Relaxed) * 3 > self.bytes_max.saturating_sub(self.total.load(Relaxed))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.counter.peer.fetch_sub(self.bytes, Relaxed);
        self.counter.total.fetch_sub(self.bytes, Relaxed);
    }
}

/// Pending requests, by ID.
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
    /// Registers a request and returns its ID, or `None` if `requests_max` requests are already pending.
    pub(super) fn register(&self, pending: Pending, requests_max: usize) -> Option<u64> {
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

    /// Removes and returns all requests. Call it when none of them can get a reply any more.
    pub(super) fn take_all(&self) -> impl Iterator<Item = Pending> + use<> {
        std::mem::take(&mut self.inner.lock().waiting).into_values()
    }

    /// Returns the number of pending requests.
    pub(super) fn len(&self) -> usize {
        self.inner.lock().waiting.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
