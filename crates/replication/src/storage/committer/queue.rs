//! The queue for group commit. The *committer* takes one batch at a time from the queue, and commits it to the storage engine.
//! Each call of `push` is a *submission*. Its changes are appended to the last batch, or to a new batch if the last one is full.

use super::completion::{Completion, Submitted};
use crate::fault_injection;
use crate::storage::error::StorageError;
use annulus_engine::{Change, check_keys};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

/// A batch is full once it has this many changes.
pub(super) const BATCH_CHANGES_MAX: usize = 1024;
/// A batch is full once it has this many bytes.
pub(super) const BATCH_BYTES_MAX: usize = 8 << 20;

/// Changes that must be committed atomically. Those of one key, or of a key and its slot's record, need no allocation.
#[derive(Default)]
pub(crate) struct Submission {
    pub(crate) changes: SmallVec<[Change; 2]>,
    /// Entries for the summary log.
    pub(crate) log: SmallVec<[u8; 32]>,
}

/// The submissions that are committed together.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) changes: Vec<Change>,
    /// Entries for the summary log, from which the node restores its key counts and checksums after a crash.
    pub(super) log: Vec<u8>,
    /// The indexes of the changes that the key log omits.
    pub(super) unlogged: Vec<usize>,
    /// Total size of `changes`.
    pub(super) bytes: usize,
    pub(super) permits: Permits,
    /// If set, the batch fails with this error without reaching the engine.
    pub(super) rejection: Option<StorageError>,
    /// Delivers the batch's result to the `Submitted` future of each submission.
    pub(super) completion: Arc<Completion>,
    /// No later batch is committed until these tokens are cancelled.
    pub(super) holds: Vec<CancellationToken>,
}

/// The queue capacity that one or more submissions have reserved. Dropping it releases the capacity.
#[derive(Default)]
pub(super) struct Permits {
    /// Permits for bytes of data.
    pub(super) bytes: Option<OwnedSemaphorePermit>,
    /// Permits for removals and small metadata records, which are accepted even while the queue is full of data.
    pub(super) maintenance: Option<OwnedSemaphorePermit>,
    /// Whether any of the submissions adds new data, as opposed to deleting or rebalancing data. As the disk fills up, batches with
    /// new data are rejected first.
    pub(super) has_new_data: bool,
    /// Whether a caller waits for any of the submissions. If not, the batch may be delayed to collect more changes.
    pub(super) is_urgent: bool,
    /// Whether the key log omits this submission. Unused for a batch.
    pub(super) is_unlogged: bool,
}

#[derive(Default)]
pub(super) struct Queue {
    batches: VecDeque<Batch>,
    /// Whether the committer is waiting to be woken.
    pub(super) idle: bool,
    /// Whether a timer is running that will mark the last batch as urgent.
    pub(super) has_timer: bool,
    /// Whether the queue is closed to new changes. The committer then stops when the queue is empty.
    pub(super) is_closed: bool,
}

impl Queue {
    pub(super) fn push(&mut self, Submission { changes, log }: Submission, permits: Permits) -> Submitted {
        if let Err(error) = check_keys(&changes) {
            return self.push_rejected(changes.into_vec(), permits, error.into());
        }
        if !self.batches.back().is_some_and(Batch::has_capacity) {
            self.batches.push_back(Batch::default());
        }
        let last = self.batches.len() - 1;
        let batch = &mut self.batches[last];
        batch.bytes += changes.iter().map(Change::len_bytes).sum::<usize>();
        if permits.is_unlogged {
            batch.unlogged.extend((batch.changes.len()..).take(changes.len()));
        }
        batch.changes.extend(changes);
        batch.log.extend_from_slice(&log);
        batch.permits.add(permits);
        // A deliberate bug, to check that the tests detect it.
        if fault_injection::is_enabled("ack-before-sync") {
            return Submitted::completed(Ok(()));
        }
        batch.completion.wait()
    }

    /// Queues rejected changes as a batch of their own, because the committer's `on_committed` callback must receive all changes
    /// in order, including failed ones.
    fn push_rejected(&mut self, changes: Vec<Change>, permits: Permits, error: StorageError) -> Submitted {
        let batch = Batch { changes, permits, rejection: Some(error), ..Batch::default() };
        let submitted = batch.completion.wait();
        self.batches.push_back(batch);
        submitted
    }

    /// Returns whether the committer has nothing to do, and stores the result in `idle`.
    pub(super) fn is_idle(&mut self) -> bool {
        self.idle = !self.is_due() && !self.is_closed;
        self.idle
    }

    /// Returns whether the first batch should be committed now.
    pub(super) fn is_due(&self) -> bool {
        self.batches.len() > 1
            || self.batches.front().is_some_and(|batch| batch.permits.is_urgent || !batch.has_capacity())
    }

    /// Returns whether a new submission would wait for several full batches.
    pub(super) fn has_backlog(&self) -> bool {
        self.batches.len() > 2
    }

    /// Marks the last batch as urgent, so that it is no longer delayed.
    pub(super) fn make_urgent(&mut self) {
        if let Some(batch) = self.batches.back_mut() {
            batch.permits.is_urgent = true;
        }
    }

    /// Keeps the batches after the last one from being committed until the token is cancelled.
    pub(super) fn hold_after_last(&mut self, hold: CancellationToken) {
        if let Some(batch) = self.batches.back_mut() {
            batch.holds.push(hold);
        }
    }

    pub(super) fn pop(&mut self) -> Option<Batch> {
        self.batches.pop_front()
    }

    pub(super) fn take_all(&mut self) -> VecDeque<Batch> {
        std::mem::take(&mut self.batches)
    }
}

impl Batch {
    /// Returns whether the batch accepts more changes.
    fn has_capacity(&self) -> bool {
        self.rejection.is_none() && self.changes.len() < BATCH_CHANGES_MAX && self.bytes < BATCH_BYTES_MAX
    }
}

impl Permits {
    fn add(&mut self, more: Self) {
        self.has_new_data |= more.has_new_data;
        self.is_urgent |= more.is_urgent;
        for (permits, more) in [(&mut self.bytes, more.bytes), (&mut self.maintenance, more.maintenance)] {
            match (permits, more) {
                (Some(permits), Some(more)) => permits.merge(more),
                (permits, Some(more)) => *permits = Some(more),
                (_, None) => {}
            }
        }
    }
}
