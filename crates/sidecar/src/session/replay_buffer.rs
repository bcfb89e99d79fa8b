//! Buffers a client's unanswered requests verbatim. If a node stops before it has answered them, the sidecar can replay them on
//! another node.
//!
//! The caller numbers the requests of a connection consecutively, and identifies each request by that `number`.

use annulus_redis::protocol::HANDOVER_BYTES_MAX;
use bytes::{Buf, BytesMut};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Maximum number of bytes buffered for one connection.
const BYTES_MAX: usize = 8 << 20;
const _: () = assert!(BYTES_MAX >= HANDOVER_BYTES_MAX);

/// The memory budget for the replay buffers of all connections.
#[derive(Debug)]
pub struct ReplayBudget {
    free_bytes: AtomicUsize,
}

impl ReplayBudget {
    /// Creates a budget of `bytes` bytes.
    #[must_use]
    pub fn new(bytes: usize) -> Arc<Self> {
        Arc::new(Self { free_bytes: AtomicUsize::new(bytes) })
    }

    fn try_reserve(&self, bytes: usize) -> bool {
        self.free_bytes.try_update(Relaxed, Relaxed, |free| free.checked_sub(bytes)).is_ok()
    }

    fn release(&self, bytes: usize) {
        self.free_bytes.fetch_add(bytes, Relaxed);
    }
}

/// The replay buffer of one connection: its most recent unanswered requests, in order.
#[derive(Debug, Default)]
pub(super) struct ReplayBuffer {
    /// `None` in a default buffer, which is limited only by `BYTES_MAX`.
    budget: Option<Arc<ReplayBudget>>,
    /// The complete requests, followed by the received part of an incomplete request.
    bytes: BytesMut,
    /// The length of each complete request.
    lengths: VecDeque<usize>,
    /// The sum of `lengths`.
    complete_bytes: usize,
    /// Requests with a lower number than this are not buffered.
    first_buffered: u64,
}

impl ReplayBuffer {
    /// Creates an empty buffer that draws on this budget.
    pub(super) fn new(budget: &Arc<ReplayBudget>) -> Self {
        let mut buffer = Self::default();
        buffer.budget = Some(budget.clone());
        buffer
    }

    /// Creates an empty buffer that draws on the budget of this one.
    pub(super) fn with_same_budget(&self) -> Self {
        self.budget.as_ref().map_or_else(Self::default, Self::new)
    }

    /// Whether request `number` and all later requests are buffered.
    pub(super) fn has(&self, number: u64) -> bool {
        self.first_buffered <= number
    }

    /// Returns all buffered requests, including the received part of an incomplete one.
    pub(super) fn all(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the first request, if it is complete.
    pub(super) fn first(&self) -> Option<&[u8]> {
        self.lengths.front().map(|length| &self.bytes[..*length])
    }

    /// Appends a part of request `number`. If the part does not fit, the buffer drops that request and all earlier requests.
    pub(super) fn add(&mut self, number: u64, part: &[u8]) {
        if !self.has(number) {
            return;
        }
        let fits = self.bytes.len() + part.len() <= BYTES_MAX;
        if fits && self.budget.as_ref().is_none_or(|budget| budget.try_reserve(part.len())) {
            self.bytes.extend_from_slice(part);
        } else {
            self.discard(self.bytes.len());
            self.lengths = VecDeque::new();
            self.complete_bytes = 0;
            self.first_buffered = number + 1;
        }
    }

    /// Marks a request as complete, and returns it if it is buffered.
    pub(super) fn end(&mut self, number: u64) -> Option<&[u8]> {
        if !self.has(number) {
            return None;
        }
        let request = &self.bytes[self.complete_bytes..];
        self.lengths.push_back(request.len());
        self.complete_bytes = self.bytes.len();
        Some(request)
    }

    /// Drops the request with this number, which must be the oldest.
    pub(super) fn drop_first(&mut self, number: u64) {
        if self.has(number)
            && let Some(length) = self.lengths.pop_front()
        {
            self.complete_bytes -= length;
            self.discard(length);
        }
    }

    /// Drops all complete requests.
    pub(super) fn drop_complete(&mut self) {
        self.discard(self.complete_bytes);
        self.lengths = VecDeque::new();
        self.complete_bytes = 0;
    }

    fn discard(&mut self, bytes: usize) {
        self.bytes.advance(bytes);
        if let Some(budget) = &self.budget {
            budget.release(bytes);
        }
        if self.bytes.is_empty() {
            // Idle connections must not retain the capacity that they needed during a burst.
            self.bytes = BytesMut::new();
            self.lengths = VecDeque::new();
        }
    }
}

impl Drop for ReplayBuffer {
    fn drop(&mut self) {
        self.discard(self.bytes.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_share_the_budget_and_release_it() {
        let budget = ReplayBudget::new(10);
        let (mut first, mut second) = (ReplayBuffer::new(&budget), ReplayBuffer::new(&budget));
        first.add(0, b"123456");
        assert_eq!(first.end(0), Some(&b"123456"[..]));
        second.add(0, b"12345");
        assert!(
            !second.has(0) && second.has(1) && second.all().is_empty(),
            "request 0 exceeds the remaining budget"
        );
        first.drop_first(0);
        assert_eq!((first.bytes.capacity(), first.lengths.capacity()), (0, 0), "an empty buffer frees its memory");
        second.add(1, b"1234567890");
        assert!(second.has(1));
        drop(second);
        assert!(budget.try_reserve(10));
    }
}
