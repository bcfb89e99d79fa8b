//! Client memory: one bound for all connections.
//!
//! Each connection may hold a fraction of the *free* memory, so N clients that pipeline without reading get about 1/(N+64) of the bound
//! each, and a later client still gets a share (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet
//! switches", 1998). Every connection is owed one reply of any size, so enough stalled clients fill the memory nevertheless. Those are
//! evicted when another client needs it.

use super::eviction::{Candidate, Evictor, Pinned};
use crate::config::Limits;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::Context;

/// A connection may hold this part of what is free.
const PART: usize = 64;
/// What every connection may hold whatever the others do, in bytes.
const LEAST_BYTES: usize = 16 << 10;
/// What a reply is expected to take before there was any, in bytes.
const UNKNOWN_BYTES: usize = 1 << 20;
/// While a command is under way its reply may be here as often as this: its own replica's and another's.
pub const REPLY_COPIES: usize = 2;
/// The bound is divided into equal shares for at least this many connections.
const SHARES_MIN: usize = 128;
/// The largest window of a connection is at least this, however small the bound.
const WINDOW_MAX_FLOOR: usize = 32;

/// What all connections hold together, whatever they speak.
#[derive(Debug)]
pub struct Memory {
    held_bytes: AtomicUsize,
    bytes_max: usize,
    /// What a command under way is expected to bring when its own connection cannot tell yet: a large recent reply.
    typical_bytes: AtomicUsize,
    pub(crate) evictor: Arc<Evictor>,
}

impl Memory {
    /// Creates the bound that the limits set.
    pub fn new(limits: &Limits) -> Self {
        let (held_bytes, typical_bytes) = (AtomicUsize::new(0), AtomicUsize::new(0));
        Self { held_bytes, bytes_max: limits.client_bytes_max, typical_bytes, evictor: Evictor::new(limits) }
    }

    /// A connection that held `before` bytes holds `after` now.
    pub fn change(&self, before: usize, after: usize) {
        if after > before {
            self.held_bytes.fetch_add(after - before, Relaxed);
        } else if after < before {
            self.held_bytes.fetch_sub(before - after, Relaxed);
        }
    }

    /// What one connection may hold at present, in bytes.
    fn room_bytes(&self) -> usize {
        let free = self.bytes_max.saturating_sub(self.held_bytes.load(Relaxed));
        LEAST_BYTES.max(free / PART)
    }

    /// Whether a connection that holds so much may take on more.
    pub fn has_room(&self, held_bytes: usize) -> bool {
        held_bytes <= self.room_bytes()
    }

    /// Whether a connection with no other reply pending may reserve `bytes` for one. It may always take its equal share. Beyond that it may
    /// take half of the free memory, so that large replies leave room for smaller ones, and any size while others hold at most half of the
    /// bound. `own_bytes`: its part of the total.
    pub fn has_room_for_one(&self, own_bytes: usize, bytes: usize) -> bool {
        let others = self.held_bytes.load(Relaxed).saturating_sub(own_bytes);
        bytes <= LEAST_BYTES
            || bytes <= self.bytes_max.saturating_sub(others) / 2
            || others <= self.bytes_max / 2
            || bytes <= self.equal_share_bytes()
    }

    /// What each connection may reserve for one reply even if others have filled the memory. A reservation is [`REPLY_COPIES`] times the
    /// reply, so all such replies together take at most a quarter of the bound.
    fn equal_share_bytes(&self) -> usize {
        self.bytes_max / 2 / self.evictor.connections().max(SHARES_MIN)
    }

    /// Whether a caller that holds nothing may reserve `bytes`, if necessary after stalled clients are evicted.
    fn admits_one(&self, bytes: usize) -> bool {
        self.has_room_for_one(0, bytes) || self.has_room_for_one(self.evictor.reclaim(), bytes)
    }

    /// Maximum size of a connection's requests. Any size fits while others hold at most a quarter of the bound. Otherwise requests leave
    /// a quarter free for replies. `own_bytes`: its part of the total.
    fn room_for_request(&self, own_bytes: usize) -> usize {
        let others = self.held_bytes.load(Relaxed).saturating_sub(own_bytes);
        if others <= self.bytes_max / 4 {
            return usize::MAX;
        }
        self.room_bytes().max((self.bytes_max / 4 * 3).saturating_sub(others))
    }

    /// Whether a connection may hold requests of `bytes`, if necessary after stalled clients are evicted.
    pub fn admits_request(&self, own_bytes: usize, bytes: usize) -> bool {
        bytes <= self.room_for_request(own_bytes)
            || bytes <= self.room_for_request(own_bytes + self.evictor.reclaim())
    }

    /// Maximum number of commands that return data in flight on one connection: as many replies of 1 MiB as fit into the bound, whatever
    /// the size of earlier replies.
    pub(crate) fn window_max(&self) -> usize {
        (self.bytes_max / (UNKNOWN_BYTES * REPLY_COPIES)).max(WINDOW_MAX_FLOOR)
    }

    /// Whether so little is free that the shares slow down ordinary pipelines.
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.held_bytes.load(Relaxed) > self.bytes_max - self.bytes_max / 8
    }

    /// Whether more may be read of clients that send requests before they take replies: only while half of all memory is left to
    /// the others.
    pub fn may_read_ahead(&self) -> bool {
        self.held_bytes.load(Relaxed) <= self.bytes_max / 2
    }

    /// Whether one connection holds so much that others would wait for it in vain.
    pub fn is_much(&self, bytes: usize) -> bool {
        bytes > self.bytes_max / 8
    }

    /// Takes the size of a reply into account.
    pub fn replied(&self, bytes: usize) {
        let typical = self.typical_bytes.load(Relaxed);
        let next = bytes.max(typical - typical / 256);
        if next != typical {
            self.typical_bytes.store(next, Relaxed);
        }
    }

    /// What the first reply of a connection may well take: about which nothing is known, it may be much.
    pub fn expected_bytes(&self) -> usize {
        match self.typical_bytes.load(Relaxed) {
            0 => UNKNOWN_BYTES,
            typical => typical,
        }
    }

    /// Bytes held by all connections.
    pub fn held_bytes(&self) -> usize {
        self.held_bytes.load(Relaxed)
    }
}

/// What one connection holds, where its requests are served apart from each other.
#[derive(Debug)]
pub struct Account {
    memory: Arc<Memory>,
    bytes: AtomicUsize,
    /// The part of it in replies that the client has not read.
    unread_bytes: Mutex<usize>,
    candidate: Candidate,
}

impl Account {
    /// Of a connection that holds nothing yet.
    pub fn new(memory: Arc<Memory>) -> Self {
        let candidate = memory.evictor.register();
        Self { memory, bytes: AtomicUsize::new(0), unread_bytes: Mutex::new(0), candidate }
    }

    /// Records that a part of a reply that had `before` unread bytes has `after` now.
    pub fn change_unread(&self, before: usize, after: usize) {
        let mut bytes = self.unread_bytes.lock();
        *bytes = *bytes + after - before;
        self.candidate.pin(Pinned { bytes: *bytes, private_bytes: *bytes, ..Pinned::default() });
    }

    /// Whether the connection has to close because others need its memory. If not, its task is woken when it has to.
    pub fn is_evicted(&self, cx: &Context<'_>) -> bool {
        self.candidate.is_evicted(cx)
    }

    /// The memory that it is a part of.
    pub fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Whether the connection may take on this much more.
    pub fn has_room(&self, bytes: usize) -> bool {
        match self.bytes.load(Relaxed) {
            0 => self.memory.admits_one(bytes),
            held => self.memory.has_room(held + bytes),
        }
    }

    /// Whether the connection may take on this much more of a request.
    pub fn has_room_for_request(&self, bytes: usize) -> bool {
        let held = self.bytes.load(Relaxed);
        self.memory.admits_request(held, held + bytes)
    }
}

/// Part of what a connection holds; given back when dropped.
#[derive(Debug)]
pub struct Held {
    account: Arc<Account>,
    bytes: AtomicUsize,
}

impl Held {
    /// Holds so many bytes.
    pub fn new(account: &Arc<Account>, bytes: usize) -> Self {
        let held = Self { account: account.clone(), bytes: AtomicUsize::new(0) };
        held.add(bytes);
        held
    }

    /// Holds what is for one request alone, in no connection's account; `None`: others hold too much.
    pub fn alone(memory: &Arc<Memory>, bytes: usize) -> Option<Self> {
        memory.admits_one(bytes).then(|| Self::new(&Arc::new(Account::new(memory.clone())), bytes))
    }

    /// Like [`alone`](Self::alone), but may take all free memory: for bytes that are released without waiting for a client.
    pub(crate) fn briefly(memory: &Arc<Memory>, bytes: usize) -> Option<Self> {
        let fits = memory.held_bytes() + bytes <= memory.bytes_max || memory.admits_one(bytes);
        fits.then(|| Self::new(&Arc::new(Account::new(memory.clone())), bytes))
    }

    /// Of whom.
    pub fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Holds so many more.
    pub fn add(&self, bytes: usize) {
        self.account.memory.change(0, bytes);
        self.account.bytes.fetch_add(bytes, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// Gives all of it back.
    pub fn clear(&self) {
        let bytes = self.bytes.swap(0, Relaxed);
        self.account.memory.change(bytes, 0);
        self.account.bytes.fetch_sub(bytes, Relaxed);
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn however_many_hoard_there_is_room_for_one_more_and_never_more_than_all() {
        let memory = Memory::new(&Limits { client_bytes_max: 512 << 20, ..Limits::default() });
        let mut held = vec![0usize; 1000];
        // Everyone takes in steps of 64 KiB for as long as there is room, and nobody gives anything back.
        while held.iter().any(|&bytes| memory.has_room(bytes)) {
            for bytes in &mut held {
                if memory.has_room(*bytes) {
                    memory.change(*bytes, *bytes + (64 << 10));
                    *bytes += 64 << 10;
                }
            }
        }
        assert!(memory.held_bytes() <= 512 << 20, "{}", memory.held_bytes());
        assert!(memory.has_room(0), "a newcomer is served");
        assert!(memory.has_room_for_one(0, 100) && !memory.has_room_for_one(0, 64 << 20));
        assert!(held.iter().max().unwrap() - held.iter().min().unwrap() <= 128 << 10, "all the same");
        assert!(memory.room_for_request(0) <= 1 << 20, "nor for a large request");
        assert!(memory.room_for_request(memory.held_bytes()) > 1 << 30, "unless it is all its own");
        held.into_iter().for_each(|bytes| memory.change(bytes, 0));
        assert_eq!(memory.held_bytes(), 0);
        assert!(memory.has_room_for_one(0, 1 << 30), "one may have what is never more than it asks for");
    }

    #[test]
    fn large_replies_leave_room_for_smaller_ones() {
        let memory = Memory::new(&Limits { client_bytes_max: 140 << 20, ..Limits::default() });
        while memory.has_room_for_one(0, 2 << 20) {
            memory.change(0, 2 << 20);
        }
        assert!(memory.has_room_for_one(0, 1 << 20));
    }

    /// As many as the test of a whole node has, at their worst: nobody takes anything, and each has come only when those
    /// before it have all that they get.
    #[test]
    fn those_who_come_first_leave_a_reply_for_each_of_the_others_and_one_more() {
        const REPLY_BYTES: usize = 1 << 20;
        let memory = Memory::new(&Limits { client_bytes_max: 512 << 20, ..Limits::default() });
        for hoarder in 0..200 {
            let mut held = 0;
            loop {
                let begins = match held {
                    0 => memory.has_room_for_one(0, 2 * REPLY_BYTES),
                    held => memory.has_room(held + 2 * REPLY_BYTES),
                };
                if !begins {
                    break;
                }
                memory.change(held, held + REPLY_BYTES);
                held += REPLY_BYTES;
            }
            assert!(held > 0, "hoarder {hoarder} gets nothing");
        }
        assert!(memory.has_room_for_one(0, 2 * REPLY_BYTES), "{} bytes are held", memory.held_bytes());
    }
}
