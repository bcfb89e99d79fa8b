//! Client memory: one limit for all connections.
//!
//! Each connection may hold 1/64 of the *free* memory. N clients that pipeline without reading therefore get about 1/(N+64) of the
//! limit each, and a later client still gets a share (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory
//! packet switches", 1998).
//!
//! A connection with no pending reply may exceed its share for one reply. The memory can therefore still fill up if many clients are
//! *stalled*, for example because they do not read their replies. The `Evictor` disconnects them when another client needs memory.

use super::eviction::{Candidate, Evictor, Pinned};
use crate::config::Limits;
use crate::protocol::error::CommandError;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::Context;

/// A connection may hold the free memory divided by this.
const FREE_MEMORY_DIVISOR: usize = 64;
/// Bytes that every connection may hold, regardless of what other connections hold.
const GUARANTEED_BYTES: usize = 16 << 10;
/// The expected size of a reply before any has been observed, in bytes.
const INITIAL_REPLY_ESTIMATE_BYTES: usize = 1 << 20;
/// Number of copies of a reply that may be in memory while its command is in flight: one from the local replica and one from
/// a remote replica.
pub const REPLY_COPIES: usize = 2;
/// [`Memory::equal_share_bytes`] assumes at least this many connections.
const SHARES_MIN: usize = 128;
/// Lower bound of [`Memory::window_max`], however small the memory limit is.
const WINDOW_MAX_FLOOR: usize = 32;

/// The memory that all client connections hold together, over any protocol.
#[derive(Debug)]
pub struct Memory {
    held_bytes: AtomicUsize,
    bytes_max: usize,
    /// The size of a large recent reply. It is the estimate for connections that have had no reply yet.
    typical_bytes: AtomicUsize,
    pub(crate) evictor: Arc<Evictor>,
}

impl Memory {
    /// Creates the accounting for the client memory limit in `limits`.
    pub fn new(limits: &Limits) -> Self {
        let held_bytes = AtomicUsize::new(0);
        let typical_bytes = AtomicUsize::new(0);
        Self { held_bytes, bytes_max: limits.client_bytes_max, typical_bytes, evictor: Evictor::new(limits) }
    }

    /// Records that a connection's usage has changed from `before` to `after` bytes.
    pub fn update_usage(&self, before: usize, after: usize) {
        if after > before {
            self.held_bytes.fetch_add(after - before, Relaxed);
        } else if after < before {
            self.held_bytes.fetch_sub(before - after, Relaxed);
        }
    }

    /// Returns how many bytes one connection may currently hold.
    fn connection_bytes_max(&self) -> usize {
        let free = self.bytes_max.saturating_sub(self.held_bytes.load(Relaxed));
        GUARANTEED_BYTES.max(free / FREE_MEMORY_DIVISOR)
    }

    /// Whether a connection that holds `held_bytes` may allocate more.
    pub fn has_capacity(&self, held_bytes: usize) -> bool {
        held_bytes <= self.connection_bytes_max()
    }

    /// Whether a connection with no pending reply may reserve `bytes` for a reply. `own_bytes` is what the connection already holds.
    ///
    /// It may always reserve `GUARANTEED_BYTES` or `equal_share_bytes`. While other connections hold at most half of the limit, it
    /// may reserve any amount. Otherwise it may reserve half of the free memory, so that large replies leave space for smaller ones.
    pub fn can_reserve_reply(&self, own_bytes: usize, bytes: usize) -> bool {
        let others = self.held_bytes.load(Relaxed).saturating_sub(own_bytes);
        bytes <= GUARANTEED_BYTES
            || bytes <= self.bytes_max.saturating_sub(others) / 2
            || others <= self.bytes_max / 2
            || bytes <= self.equal_share_bytes()
    }

    /// Returns the bytes that each connection may reserve for one reply even if the memory is full. These shares add up to at most
    /// half of the limit. A reservation covers two copies ([`REPLY_COPIES`]), so the finished replies use at most a quarter.
    fn equal_share_bytes(&self) -> usize {
        self.bytes_max / 2 / self.evictor.connections().max(SHARES_MIN)
    }

    /// Whether a caller that holds nothing may reserve `bytes`. Evicts stalled clients if the reservation does not fit.
    fn admits_reply(&self, bytes: usize) -> bool {
        // `reclaim` evicts clients and returns the bytes that they will release. Passing those as `own_bytes` counts them as free.
        self.can_reserve_reply(0, bytes) || self.can_reserve_reply(self.evictor.reclaim(), bytes)
    }

    /// Returns the maximum that a connection counts as its estimate for replies that have not arrived yet. A
    /// higher estimate could keep the connection's own command from reserving the memory for its reply.
    pub(crate) fn estimate_bytes_max(&self) -> usize {
        self.bytes_max / 4
    }

    /// Fails if a request that holds `own_bytes` may be unable to reserve `bytes` more even on an idle node.
    pub(crate) fn check_request_fits(&self, own_bytes: usize, bytes: usize) -> Result<(), CommandError> {
        let bytes_max = self.bytes_max - self.estimate_bytes_max();
        match own_bytes + self.estimate_bytes_max() > self.bytes_max / 2 && own_bytes + bytes > bytes_max {
            true => Err(CommandError::MemoryLimit { bytes: own_bytes + bytes, bytes_max }),
            false => Ok(()),
        }
    }

    /// Returns the maximum size of a connection's requests. Any size fits while other connections hold at most a quarter of the
    /// limit. Otherwise requests must leave a quarter free for replies. `own_bytes` is what the connection already holds.
    fn request_bytes_max(&self, own_bytes: usize) -> usize {
        let others = self.held_bytes.load(Relaxed).saturating_sub(own_bytes);
        if others <= self.bytes_max / 4 {
            return usize::MAX;
        }
        self.connection_bytes_max().max((self.bytes_max / 4 * 3).saturating_sub(others))
    }

    /// Whether a connection may hold requests of `bytes`. Evicts stalled clients if the requests do not fit.
    pub fn admits_request(&self, own_bytes: usize, bytes: usize) -> bool {
        bytes <= self.request_bytes_max(own_bytes)
            || bytes <= self.request_bytes_max(own_bytes + self.evictor.reclaim())
    }

    /// Returns the maximum number of data-returning commands in flight on one connection (its window). It is the number
    /// of 1 MiB replies that fit into the limit, regardless of the size of earlier replies.
    pub(crate) fn window_max(&self) -> usize {
        (self.bytes_max / (INITIAL_REPLY_ESTIMATE_BYTES * REPLY_COPIES)).max(WINDOW_MAX_FLOOR)
    }

    /// Whether so little memory is free that the per-connection limit slows down ordinary pipelines.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.held_bytes.load(Relaxed) > self.bytes_max - self.bytes_max / 8
    }

    /// Whether the server may *read ahead*: buffer the requests of a client that sends its whole pipeline before it reads any reply.
    /// Reading ahead is allowed only while at least half of the memory is free.
    pub fn may_read_ahead(&self) -> bool {
        self.held_bytes.load(Relaxed) <= self.bytes_max / 2
    }

    /// Whether `bytes` exceeds an eighth of the limit. If [`Self::may_read_ahead`] is `false`, a connection whose read-ahead buffer
    /// is this large fails instead of waiting for free memory.
    pub fn is_large_share(&self, bytes: usize) -> bool {
        bytes > self.bytes_max / 8
    }

    /// Updates `typical_bytes` with an observed reply. The estimate rises immediately, but falls by at most 1/256 per reply.
    pub fn record_reply_size(&self, bytes: usize) {
        let typical = self.typical_bytes.load(Relaxed);
        let next = bytes.max(typical - typical / 256);
        if next != typical {
            self.typical_bytes.store(next, Relaxed);
        }
    }

    /// Returns the estimated size of a connection's first reply. Nothing is known about that reply, so the estimate is high.
    pub fn expected_reply_bytes(&self) -> usize {
        match self.typical_bytes.load(Relaxed) {
            0 => INITIAL_REPLY_ESTIMATE_BYTES,
            typical => typical,
        }
    }

    /// Bytes held by all connections.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes.load(Relaxed)
    }
}

/// The memory account of a connection whose requests are served independently of each other, as in gRPC.
#[derive(Debug)]
pub struct Account {
    memory: Arc<Memory>,
    bytes: AtomicUsize,
    /// The part of `bytes` that is in replies that the client has not read.
    unread_bytes: Mutex<usize>,
    /// The connection's registration with the `Evictor`.
    candidate: Candidate,
}

impl Account {
    /// Creates an empty account.
    pub fn new(memory: Arc<Memory>) -> Self {
        let candidate = memory.evictor.register();
        Self { memory, bytes: AtomicUsize::new(0), unread_bytes: Mutex::new(0), candidate }
    }

    /// Records that a reply buffer now has `after` unread bytes instead of `before`, and reports the new total to the `Evictor`.
    pub fn change_unread(&self, before: usize, after: usize) {
        let mut bytes = self.unread_bytes.lock();
        *bytes = *bytes + after - before;
        self.candidate.pin(Pinned { bytes: *bytes, private_bytes: *bytes, ..Pinned::default() });
    }

    /// Whether the connection has been evicted to free its memory. If not, the task of `cx` is woken on eviction.
    pub fn is_evicted(&self, cx: &Context<'_>) -> bool {
        self.candidate.is_evicted(cx)
    }

    /// Returns the shared client memory that this account belongs to.
    pub fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Whether the connection may allocate `bytes` more.
    pub fn has_capacity(&self, bytes: usize) -> bool {
        match self.bytes.load(Relaxed) {
            0 => self.memory.admits_reply(bytes),
            held => self.memory.has_capacity(held + bytes),
        }
    }

    /// Whether the connection may allocate `bytes` more for a request.
    pub fn has_capacity_for_request(&self, bytes: usize) -> bool {
        let held = self.bytes.load(Relaxed);
        self.memory.admits_request(held, held + bytes)
    }
}

/// A memory reservation in a connection's account, released when dropped.
#[derive(Debug)]
pub struct MemoryReservation {
    account: Arc<Account>,
    bytes: AtomicUsize,
}

impl MemoryReservation {
    /// Reserves `bytes` in the account.
    pub fn new(account: &Arc<Account>, bytes: usize) -> Self {
        let reservation = Self { account: account.clone(), bytes: AtomicUsize::new(0) };
        reservation.add(bytes);
        reservation
    }

    /// Reserves `bytes` for a single request, outside any connection's account. Returns `None` if too little is free.
    pub fn try_new(memory: &Arc<Memory>, bytes: usize) -> Option<Self> {
        memory.admits_reply(bytes).then(|| Self::new(&Arc::new(Account::new(memory.clone())), bytes))
    }

    /// Like [`try_new`](Self::try_new), but may take all free memory. Use it only for memory whose release does
    /// not depend on a client, or that evicting the client releases.
    pub(crate) fn try_new_transient(memory: &Arc<Memory>, bytes: usize) -> Option<Self> {
        let fits = memory.held_bytes() + bytes <= memory.bytes_max || memory.admits_reply(bytes);
        fits.then(|| Self::new(&Arc::new(Account::new(memory.clone())), bytes))
    }

    /// Returns the account of this reservation.
    pub fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Returns the size of the reservation.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Grows the reservation by `bytes`.
    pub fn add(&self, bytes: usize) {
        self.account.memory.update_usage(0, bytes);
        self.account.bytes.fetch_add(bytes, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// Releases the whole reservation.
    pub fn clear(&self) {
        let bytes = self.bytes.swap(0, Relaxed);
        self.account.memory.update_usage(bytes, 0);
        self.account.bytes.fetch_sub(bytes, Relaxed);
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_clients_stay_within_the_limit_and_leave_memory_for_a_new_one() {
        let memory = Memory::new(&Limits { client_bytes_max: 512 << 20, ..Limits::default() });
        let mut held = vec![0usize; 1000];
        // Each client allocates 64 KiB at a time for as long as it may, and releases nothing.
        while held.iter().any(|&bytes| memory.has_capacity(bytes)) {
            for bytes in &mut held {
                if memory.has_capacity(*bytes) {
                    memory.update_usage(*bytes, *bytes + (64 << 10));
                    *bytes += 64 << 10;
                }
            }
        }
        assert!(memory.held_bytes() <= 512 << 20, "{}", memory.held_bytes());
        assert!(memory.has_capacity(0), "a new client is served");
        assert!(memory.can_reserve_reply(0, 100) && !memory.can_reserve_reply(0, 64 << 20));
        assert!(
            held.iter().max().unwrap() - held.iter().min().unwrap() <= 128 << 10,
            "all clients get equal shares"
        );
        assert!(memory.request_bytes_max(0) <= 1 << 20, "a large request does not fit");
        assert!(
            memory.request_bytes_max(memory.held_bytes()) > 1 << 30,
            "a connection that holds all the used memory may send a request of any size"
        );
        held.into_iter().for_each(|bytes| memory.update_usage(bytes, 0));
        assert_eq!(memory.held_bytes(), 0);
        assert!(memory.can_reserve_reply(0, 1 << 30), "a single reply may have any size");
    }

    #[test]
    fn large_replies_leave_memory_for_smaller_ones() {
        let memory = Memory::new(&Limits { client_bytes_max: 140 << 20, ..Limits::default() });
        while memory.can_reserve_reply(0, 2 << 20) {
            memory.update_usage(0, 2 << 20);
        }
        assert!(memory.can_reserve_reply(0, 1 << 20));
    }

    /// The worst case for 200 clients: no client reads, and each connects only after the earlier clients have taken all the memory
    /// that they can get.
    #[test]
    fn early_clients_leave_memory_for_one_reply_to_each_later_client() {
        const REPLY_BYTES: usize = 1 << 20;
        let memory = Memory::new(&Limits { client_bytes_max: 512 << 20, ..Limits::default() });
        for hoarder in 0..200 {
            let mut held = 0;
            loop {
                let is_admitted = match held {
                    0 => memory.can_reserve_reply(0, 2 * REPLY_BYTES),
                    held => memory.has_capacity(held + 2 * REPLY_BYTES),
                };
                if !is_admitted {
                    break;
                }
                memory.update_usage(held, held + REPLY_BYTES);
                held += REPLY_BYTES;
            }
            assert!(held > 0, "hoarder {hoarder} gets nothing");
        }
        assert!(memory.can_reserve_reply(0, 2 * REPLY_BYTES), "{} bytes are held", memory.held_bytes());
    }
}
