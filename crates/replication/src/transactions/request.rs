//! A transaction at the leader of its home slot, from its arrival until its reply.
//!
//! A batch that needs keys outside the home slot must lock their slots, the *other slots*.

use super::withdrawal::Ticket;
use super::{Transaction, extra_timeout};
use crate::quorum::attempt::AttemptError;
use crate::replica::OperationGuard;
use annulus_store::{OTHER_SLOTS_MAX, RequestError, reads_too_slow};
use bytes::Bytes;
use dynamo::token::{SLOTS, slot};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A large transaction gets the time for this many slots, whatever their number. The remaining quarter of its sender's time is a margin.
const LARGE_SLOTS: usize = SLOTS as usize * 3 / 4;
/// Initial backoff after another slot could not be locked.
const BACKOFF: Duration = Duration::from_millis(1);
/// Added to `BACKOFF` for each other slot of the transaction, because the retry must lock them all again.
const BACKOFF_PER_SLOT: Duration = Duration::from_micros(50);
const BACKOFF_DOUBLINGS_MAX: u32 = 5;
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The reply to a client.
pub(super) type Reply = Result<Bytes, AttemptError>;

/// A transaction that waits for its result.
pub(super) struct QueuedTransaction {
    pub(super) ticket: Ticket,
    pub(super) keys: Vec<Bytes>,
    /// Total size of its keys' values in the home slot.
    pub(super) home_bytes: usize,
    pub(super) transaction: Transaction,
    /// The other slots that it needs: those of `keys`, and those of any further keys that it accessed while it ran.
    pub(super) other_slots: BTreeSet<u16>,
    /// Slots in which a read has failed. Their keys are no longer read speculatively, only when the transaction certainly needs them.
    pub(super) failed_slots: BTreeSet<u16>,
    /// When it first arrived, in milliseconds since 1970.
    pub(super) since_ms: u64,
    /// Whether its sender has declared it as large, or its commands have turned out to compute for long.
    pub(super) is_large: bool,
    /// The base deadline for its wait for other slots, to which those slots add [extra time](extra_time). It is shortly before the
    /// request times out, in time to tell the client that nothing was written.
    pub(super) deadline: Instant,
    /// Number of times that another slot has blocked it.
    pub(super) retries: u32,
    /// How long it has executed in attempts that read much data from other slots.
    pub(super) large_read_time: Duration,
    pub(super) discovery: DiscoveryHistory,
    /// Whether it gets its own batch, because it takes long to discover its keys, or was in a batch that read too many bytes.
    pub(super) needs_own_batch: bool,
    pub(super) reply_tx: oneshot::Sender<Reply>,
    /// Delays the garbage collection of tombstones and version vector entries. If another leader preempts this one, this
    /// leader needs them to find out whether the transaction committed.
    pub(super) _operation: OperationGuard,
}

/// What a transaction retains across its attempts, so that a retry does not renew its limits.
#[derive(Default)]
pub(super) struct DiscoveryHistory {
    /// When the transaction first lacked keys.
    pub(super) started: Option<Instant>,
    /// Number of slots that waiting runs have added to the transaction. They earn no time for further waiting.
    pub(super) waited_slots: usize,
    /// Number of times that it has needed new keys although a waiting run had just read all its keys.
    pub(super) divergences: u32,
}

/// Returns the time added to the request timeout of a transaction that needs this many other slots.
pub(super) fn extra_time(is_large: bool, slots: usize) -> Duration {
    extra_timeout(if is_large { LARGE_SLOTS } else { slots })
}

/// Whether a transaction that needs this many other slots may hold them for long.
pub(super) fn is_long(is_large: bool, slots: usize) -> bool {
    is_large || slots > OTHER_SLOTS_MAX
}

impl QueuedTransaction {
    /// Whether this node still waits for its reply.
    pub(super) fn is_awaited(&self) -> bool {
        !self.reply_tx.is_closed() && !self.ticket.is_withdrawn()
    }

    /// Returns its deadline, with the extra time for the slots that it is known to need.
    pub(super) fn full_deadline(&self) -> Instant {
        self.deadline + extra_time(self.is_large, self.other_slots.len())
    }

    pub(super) fn reply(self, reply: Reply) {
        // The client may have stopped waiting.
        let _ = self.reply_tx.send(reply);
    }

    /// Returns the error for a transaction that has not got its locks and keys in time. The error normally reports
    /// an overload. If the transaction's own reads have taken much of the time, a retry would fail too, so the
    /// error says instead that the reads are too slow.
    pub(super) fn timeout_error(&self, request_timeout: Duration) -> RequestError {
        match self.large_read_time > request_timeout / 2 {
            true => reads_too_slow(request_timeout),
            false => RequestError::Overloaded("the hash slots of the transaction could not be locked in time"),
        }
    }

    /// Handles a read of `keys` that has failed in `slots`. The transaction certainly needs only the first key; the remaining keys
    /// are guesses at what it will access next. If a retry without `slots` may succeed, adds them to `failed_slots` and returns
    /// `true`.
    pub(super) fn try_avoid_slots(&mut self, slots: &BTreeSet<u16>, keys: &[Bytes]) -> bool {
        if self.failed_slots.is_superset(slots) || keys.first().is_some_and(|key| slots.contains(&slot(key))) {
            return false;
        }
        self.other_slots.retain(|slot| !slots.contains(slot));
        self.failed_slots.extend(slots);
        true
    }

    pub(super) fn backoff(&self) -> Duration {
        let slots = u32::try_from(self.other_slots.len()).unwrap_or(u32::MAX);
        let delay_max = (BACKOFF + BACKOFF_PER_SLOT * slots) * (1 << self.retries.min(BACKOFF_DOUBLINGS_MAX));
        delay_max.min(BACKOFF_MAX).mul_f64(rand::random_range(0.5..1.0))
    }
}
