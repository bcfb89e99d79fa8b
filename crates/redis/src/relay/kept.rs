//! Buffers unanswered requests verbatim, so that they can be replayed on another node if this one stops before answering them.

use bytes::{Buf, BytesMut};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Maximum number of bytes buffered for one connection.
const BYTES_MAX: usize = 8 << 20;

/// The memory budget for the replay buffers of all connections.
#[derive(Debug)]
pub struct Room {
    free_bytes: AtomicUsize,
}

impl Room {
    /// Creates a budget of `bytes` bytes.
    #[must_use]
    pub fn new(bytes: usize) -> Arc<Self> {
        Arc::new(Self { free_bytes: AtomicUsize::new(bytes) })
    }

    fn take(&self, bytes: usize) -> bool {
        self.free_bytes.fetch_update(Relaxed, Relaxed, |free| free.checked_sub(bytes)).is_ok()
    }

    fn give_back(&self, bytes: usize) {
        self.free_bytes.fetch_add(bytes, Relaxed);
    }
}

/// The replay buffer of one connection: its unanswered requests in order, as far as they fit.
#[derive(Debug, Default)]
pub(super) struct Kept {
    room: Option<Arc<Room>>,
    bytes: BytesMut,
    /// The lengths of the complete requests, and their sum.
    lengths: VecDeque<usize>,
    whole_bytes: usize,
    /// Requests with a lower number than this are not buffered.
    from: u64,
}

impl Kept {
    /// Creates an empty buffer that draws on this budget.
    pub(super) fn within(room: &Arc<Room>) -> Self {
        let mut kept = Self::default();
        kept.room = Some(room.clone());
        kept
    }

    /// Whether this request and all later ones are buffered.
    pub(super) fn has(&self, number: u64) -> bool {
        self.from <= number
    }

    /// Returns all buffered requests, including the received part of an incomplete one.
    pub(super) fn all(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the first request, if it is complete.
    pub(super) fn first(&self) -> Option<&[u8]> {
        self.lengths.front().map(|length| &self.bytes[..*length])
    }

    /// Appends a part of a request. If it does not fit, this request and all earlier ones are dropped from the buffer.
    pub(super) fn add(&mut self, number: u64, part: &[u8]) {
        if !self.has(number) {
            return;
        }
        let fits = self.bytes.len() + part.len() <= BYTES_MAX;
        if fits && self.room.as_ref().is_none_or(|room| room.take(part.len())) {
            self.bytes.extend_from_slice(part);
        } else {
            self.forget(self.bytes.len());
            (self.lengths, self.whole_bytes, self.from) = (VecDeque::new(), 0, number + 1);
        }
    }

    /// Marks a request as complete, and returns it if it is buffered.
    pub(super) fn end(&mut self, number: u64) -> Option<&[u8]> {
        if !self.has(number) {
            return None;
        }
        let request = &self.bytes[self.whole_bytes..];
        self.lengths.push_back(request.len());
        self.whole_bytes = self.bytes.len();
        Some(request)
    }

    /// Drops the request with this number, which must be the oldest.
    pub(super) fn drop_first(&mut self, number: u64) {
        if self.has(number)
            && let Some(length) = self.lengths.pop_front()
        {
            self.whole_bytes -= length;
            self.forget(length);
        }
    }

    /// Drops all complete requests.
    pub(super) fn drop_whole(&mut self) {
        self.forget(self.whole_bytes);
        (self.lengths, self.whole_bytes) = (VecDeque::new(), 0);
    }

    fn forget(&mut self, bytes: usize) {
        self.bytes.advance(bytes);
        if let Some(room) = &self.room {
            room.give_back(bytes);
        }
        if self.bytes.is_empty() {
            // Idle connections must not retain the capacity that they needed during a burst.
            (self.bytes, self.lengths) = (BytesMut::new(), VecDeque::new());
        }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.forget(self.bytes.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_share_the_budget_and_release_it() {
        let room = Room::new(10);
        let (mut first, mut second) = (Kept::within(&room), Kept::within(&room));
        first.add(0, b"123456");
        assert_eq!(first.end(0), Some(&b"123456"[..]));
        second.add(0, b"12345");
        assert!(!second.has(0) && second.has(1) && second.all().is_empty(), "there is no room for it");
        first.drop_first(0);
        assert_eq!((first.bytes.capacity(), first.lengths.capacity()), (0, 0), "nothing is under way");
        second.add(1, b"1234567890");
        assert!(second.has(1));
        drop(second);
        assert!(room.take(10));
    }
}
