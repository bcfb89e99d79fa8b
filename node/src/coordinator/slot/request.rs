//! A transaction at the leader of its home slot, from its arrival until its reply.

use super::Transaction;
use crate::coordinator::attempt::AttemptError;
use crate::replica::OperationGuard;
use bytes::Bytes;
use dynamo::token::slot;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A batch takes no more transactions once it needs this many other slots.
pub(super) const OTHER_SLOTS_MAX: usize = 256;
/// Initial backoff after a lock was refused. `BACKOFF_PER_SLOT` is added for each slot that must be locked again.
const BACKOFF: Duration = Duration::from_millis(1);
const BACKOFF_PER_SLOT: Duration = Duration::from_micros(50);
const BACKOFF_DOUBLINGS_MAX: u32 = 5;
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The reply to a client.
pub(super) type Reply = Result<Bytes, AttemptError>;

/// A transaction that waits for its result.
pub(super) struct QueuedTransaction {
    pub(super) keys: Vec<Bytes>,
    /// Total size of its keys' values in the home slot.
    pub(super) home_bytes: usize,
    pub(super) transaction: Transaction,
    /// The other slots that it has declared or requested.
    pub(super) other_slots: BTreeSet<u16>,
    /// Slots from which a read has failed. Their keys are no longer read speculatively.
    pub(super) failed_slots: BTreeSet<u16>,
    /// When it arrived, in milliseconds since 1970.
    pub(super) since_ms: u64,
    /// When it stops waiting for other slots. This is early enough to report that nothing was written. Each slot
    /// [adds](super::extra_timeout) to it.
    pub(super) deadline: Instant,
    /// Number of times that another slot has blocked it.
    pub(super) retries: u32,
    /// Whether it gets its own batch, because an earlier batch exceeded the read limit.
    pub(super) needs_own_batch: bool,
    pub(super) reply_tx: oneshot::Sender<Reply>,
    /// Keeps tombstones and version vectors from being collected, because after a lost ballot they show whether the transaction
    /// committed.
    pub(super) _operation: OperationGuard,
}

impl QueuedTransaction {
    pub(super) fn reply(self, reply: Reply) {
        // The client may have stopped waiting.
        let _ = self.reply_tx.send(reply);
    }

    /// Records that reading `keys` has failed in some slots. Only the first key is certainly needed. Returns whether the
    /// transaction may succeed without these slots.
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
