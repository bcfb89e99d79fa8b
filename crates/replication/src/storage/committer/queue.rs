//! The queue for group commit. The *committer* takes one group at a time from the queue, and commits it to the storage engine.
//! Each call of `push` is a *submission*. Its changes are appended to the last group, or to a new group if the last one is full.

use super::completion::{Completion, Submitted};
use crate::storage::error::StorageError;
use annulus_engine::{Mutation, check_keys};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

/// A group is full once it has this many changes.
pub(super) const GROUP_CHANGES_MAX: usize = 1024;
/// A group is full once it has this many bytes.
pub(super) const GROUP_BYTES_MAX: usize = 8 << 20;

/// Changes that must be committed atomically. Those of one key, or of a key and its slot's record, need no allocation.
#[derive(Default)]
pub(crate) struct Submission {
    pub(crate) changes: SmallVec<Mutation, 2>,
    /// Entries for the summary log.
    pub(crate) log: SmallVec<u8, 32>,
}

/// The submissions that are committed together.
#[derive(Default)]
pub(super) struct CommitGroup {
    pub(super) changes: Vec<Mutation>,
    /// Entries for the summary log, from which the node restores its key counts and checksums after a crash.
    pub(super) log: Vec<u8>,
    /// The indexes of the changes that the key log omits.
    pub(super) unlogged: Vec<usize>,
    /// Total size of `changes`.
    pub(super) bytes: usize,
    pub(super) permits: Permits,
    /// If set, the group fails with this error without reaching the engine.
    pub(super) rejection: Option<StorageError>,
    /// Delivers the group's result to the `Submitted` future of each submission.
    pub(super) completion: Arc<Completion>,
    /// No later group is committed until these tokens are cancelled.
    pub(super) holds: Vec<CancellationToken>,
}

/// The queue capacity that one or more submissions have reserved. Dropping it releases the capacity.
#[derive(Default)]
pub(super) struct Permits {
    /// Permits for bytes of data.
    pub(super) bytes: Option<OwnedSemaphorePermit>,
    /// Permits for removals and small metadata records, which are accepted even while the queue is full of data.
    pub(super) maintenance: Option<OwnedSemaphorePermit>,
    /// Whether any of the submissions adds new data, as opposed to deleting or rebalancing data. As the disk fills up, groups with
    /// new data are rejected first.
    pub(super) has_new_data: bool,
    /// Whether a caller waits for any of the submissions. If not, the group may be delayed to collect more changes.
    pub(super) is_urgent: bool,
    /// Whether the key log omits this submission. Unused for a group.
    pub(super) is_unlogged: bool,
}

#[derive(Default)]
pub(super) struct Queue {
    groups: VecDeque<CommitGroup>,
    /// Whether the committer is waiting to be woken.
    pub(super) idle: bool,
    /// Whether a timer is running that will mark the last group as urgent.
    pub(super) has_timer: bool,
    /// Whether the queue is closed to new changes. The committer then stops when the queue is empty.
    pub(super) is_closed: bool,
}

impl Queue {
    pub(super) fn push(&mut self, Submission { changes, log }: Submission, permits: Permits) -> Submitted {
        if let Err(error) = check_keys(&changes) {
            return self.push_rejected(changes.into_vec(), permits, error.into());
        }
        if !self.groups.back().is_some_and(CommitGroup::has_capacity) {
            self.groups.push_back(CommitGroup::default());
        }
        let last = self.groups.len() - 1;
        let group = &mut self.groups[last];
        group.bytes += changes.iter().map(Mutation::len_bytes).sum::<usize>();
        if permits.is_unlogged {
            group.unlogged.extend((group.changes.len()..).take(changes.len()));
        }
        group.changes.extend(changes);
        group.log.extend_from_slice(&log);
        group.permits.add(permits);
        group.completion.wait()
    }

    /// Queues rejected changes as a group of their own, because the committer's `on_committed` callback must receive all changes
    /// in order, including failed ones.
    fn push_rejected(&mut self, changes: Vec<Mutation>, permits: Permits, error: StorageError) -> Submitted {
        let group = CommitGroup { changes, permits, rejection: Some(error), ..CommitGroup::default() };
        let submitted = group.completion.wait();
        self.groups.push_back(group);
        submitted
    }

    /// Returns whether the committer has nothing to do, and stores the result in `idle`.
    pub(super) fn is_idle(&mut self) -> bool {
        self.idle = !self.is_due() && !self.is_closed;
        self.idle
    }

    /// Returns whether the first group should be committed now.
    pub(super) fn is_due(&self) -> bool {
        self.groups.len() > 1
            || self.groups.front().is_some_and(|group| group.permits.is_urgent || !group.has_capacity())
    }

    /// Returns whether a new submission would wait for several full groups.
    pub(super) fn has_backlog(&self) -> bool {
        self.groups.len() > 2
    }

    /// Marks the last group as urgent, so that it is no longer delayed.
    pub(super) fn make_urgent(&mut self) {
        if let Some(group) = self.groups.back_mut() {
            group.permits.is_urgent = true;
        }
    }

    /// Keeps the groups after the last one from being committed until the token is cancelled.
    pub(super) fn hold_after_last(&mut self, hold: CancellationToken) {
        if let Some(group) = self.groups.back_mut() {
            group.holds.push(hold);
        }
    }

    pub(super) fn pop(&mut self) -> Option<CommitGroup> {
        self.groups.pop_front()
    }

    pub(super) fn take_all(&mut self) -> VecDeque<CommitGroup> {
        std::mem::take(&mut self.groups)
    }
}

impl CommitGroup {
    /// Returns whether the group accepts more changes.
    fn has_capacity(&self) -> bool {
        self.rejection.is_none() && self.changes.len() < GROUP_CHANGES_MAX && self.bytes < GROUP_BYTES_MAX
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
