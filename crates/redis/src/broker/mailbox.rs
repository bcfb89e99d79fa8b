//! The messages that wait for one connection.

use super::Delivery;
use super::events::ALL_DATABASES;
use super::handover::Position;
use super::tenant::Tenant;
use bytes::Bytes;
use futures::task::AtomicWaker;
use parking_lot::{Mutex, RwLock};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

/// Memory overhead of a message in a mailbox, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 64;
/// An empty mailbox retains capacity for at most this many messages.
const RETAINED_MESSAGES_MAX: usize = 64;

/// The bounded queue of messages for one connection.
#[derive(Debug)]
pub struct Mailbox {
    pub(super) messages: Mutex<VecDeque<Delivery>>,
    bytes: AtomicUsize,
    bytes_max: usize,
    has_overflowed: AtomicBool,
    pub(super) has_gap: AtomicBool,
    /// This node's run, once the connection gets all further messages from another node.
    pub(super) detached_from: OnceLock<u64>,
    /// What the connection has received from its previous node.
    pub(super) resumed_after: OnceLock<Position>,
    waker: AtomicWaker,
    /// The tenant of the connection's user.
    pub(crate) tenant: RwLock<Arc<Tenant>>,
    /// The databases that the user may access, one bit each.
    pub(crate) databases: AtomicU32,
}

impl Mailbox {
    /// Creates an empty mailbox with a capacity of `bytes_max` bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        let messages = Mutex::default();
        let bytes = AtomicUsize::new(0);
        let has_overflowed = AtomicBool::new(false);
        Self {
            messages,
            bytes,
            bytes_max,
            has_overflowed,
            has_gap: AtomicBool::new(false),
            detached_from: OnceLock::new(),
            resumed_after: OnceLock::new(),
            waker: AtomicWaker::new(),
            tenant: RwLock::default(),
            databases: AtomicU32::new(ALL_DATABASES),
        }
    }

    /// Registers a waker that is woken by the next message, or when the connection has to close.
    pub fn register(&self, waker: &Waker) {
        self.waker.register(waker);
    }

    /// Wakes the connection that owns this mailbox.
    pub(crate) fn wake(&self) {
        self.waker.wake();
    }

    /// Removes and returns the oldest message.
    pub fn take(&self) -> Option<Delivery> {
        let mut messages = self.messages.lock();
        let delivery = messages.pop_front()?;
        if messages.is_empty() {
            messages.shrink_to(RETAINED_MESSAGES_MAX);
        }
        self.bytes.fetch_sub(delivery_bytes(&delivery), SeqCst);
        Some(delivery)
    }

    /// Drops the messages for which `is_wanted` returns `false`.
    pub(crate) fn retain(&self, is_wanted: impl Fn(&Delivery) -> bool) {
        self.messages.lock().retain(|delivery| {
            let is_retained = is_wanted(delivery);
            if !is_retained {
                self.bytes.fetch_sub(delivery_bytes(delivery), SeqCst);
            }
            is_retained
        });
    }

    /// Returns the size of the queued messages, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.load(SeqCst)
    }

    /// Whether the mailbox has overflowed, which means that messages were lost.
    #[must_use]
    pub fn has_overflowed(&self) -> bool {
        self.has_overflowed.load(SeqCst)
    }

    /// Whether this node may have missed messages for the mailbox.
    pub(crate) fn has_gap(&self) -> bool {
        self.has_gap.load(SeqCst)
    }

    /// Whether the connection is handed over to another node.
    pub(crate) fn is_detached(&self) -> bool {
        self.detached_from.get().is_some()
    }

    /// Queues a message. If it does not fit, the mailbox overflows: this message and all later messages are dropped.
    pub(crate) fn put(&self, delivery: Delivery) {
        let bytes = delivery_bytes(&delivery);
        let mut messages = self.messages.lock();
        if self.bytes.load(SeqCst) + bytes > self.bytes_max {
            self.has_overflowed.store(true, SeqCst);
        } else if !self.has_overflowed() && !self.has_gap() && !self.is_detached() {
            self.bytes.fetch_add(bytes, SeqCst);
            messages.push_back(delivery);
        }
        drop(messages);
        self.wake();
    }
}

fn delivery_bytes(delivery: &Delivery) -> usize {
    let Delivery { message, pattern } = delivery;
    message.channel.len() + message.payload.len() + pattern.as_ref().map_or(0, Bytes::len) + MESSAGE_OVERHEAD_BYTES
}
