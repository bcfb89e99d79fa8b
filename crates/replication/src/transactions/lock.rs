//! The lock of a hash slot, on the slot's leader. It is held by one *batch*: a group of transactions that execute and commit together.
//!
//! A batch first locks its own slot, the *home slot*. If it needs keys in other slots, it locks those too. Deadlocks are prevented by
//! *wait-die* (Rosenkrantz, Stearns and Lewis, 1978): a batch that holds locks must not wait for an older batch that may still
//! request more locks. Instead, the younger batch releases its locks and retries. It keeps its age, so it eventually becomes the
//! oldest.

use super::leader::Leadership;
use parking_lot::Mutex;
use std::pin::pin;
use tokio::sync::{MutexGuard, Notify};
use tokio::time::Instant;

/// The priority of a cross-slot batch. Lower is older.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Age {
    /// When the batch's oldest transaction arrived, in milliseconds since 1970.
    pub(super) since_ms: u64,
    /// The batch's home slot, which breaks ties.
    pub(super) home: u16,
}

/// A first-in, first-out lock around the leader's state of one slot.
#[derive(Default)]
pub(super) struct SlotLock {
    /// What the leader retains between batches, such as its Paxos ballot.
    leadership: tokio::sync::Mutex<Leadership>,
    /// The age of the batch that holds this lock, as long as that batch may request other locks. Otherwise `None`.
    owner_age: Mutex<Option<Age>>,
    /// Notified when `owner_age` is set to an age.
    age_set: Notify,
    long_use: Mutex<Option<LongUse>>,
}

/// The latest use of a lock by a long batch.
#[derive(Clone, Copy)]
pub(super) enum LongUse {
    /// The batch holds the lock, and has this deadline.
    Until(Instant),
    /// The batch has released the lock at this time.
    Ended(Instant),
}

/// Holds a [`SlotLock`] until it is dropped.
pub(super) struct SlotGuard<'a> {
    lock: &'a SlotLock,
    pub(super) leadership: MutexGuard<'a, Leadership>,
}

impl SlotLock {
    /// Waits for the lock. The caller must not hold another slot's lock.
    pub(super) async fn lock(&self) -> SlotGuard<'_> {
        SlotGuard { lock: self, leadership: self.leadership.lock().await }
    }

    /// Waits for the lock on behalf of a batch that holds other locks. Gives up and returns `None` if an older batch that may
    /// request more locks holds this lock, or acquires it during the wait.
    pub(super) async fn lock_for(&self, age: Age) -> Option<SlotGuard<'_>> {
        let taken_by_older = async {
            loop {
                let mut age_set = pin!(self.age_set.notified());
                age_set.as_mut().enable();
                if self.is_held_by_older(age) {
                    return;
                }
                age_set.await;
            }
        };
        let guard = tokio::select! {
            biased;
            guard = self.lock() => guard,
            () = taken_by_older => return None,
        };
        self.set_age(Some(age));
        Some(guard)
    }

    /// Whether the lock is held by an older batch that may request more locks. If so, a batch of this age must not wait for it.
    pub(super) fn is_held_by_older(&self, age: Age) -> bool {
        self.owner_age.lock().is_some_and(|owner_age| owner_age < age)
    }

    /// Records the age of the lock's owner, which may now request other locks. `None` means that it will request no more. Only the
    /// owner calls this.
    pub(super) fn set_age(&self, age: Option<Age>) {
        *self.owner_age.lock() = age;
        if age.is_some() {
            self.age_set.notify_waiters();
        }
    }

    /// Records that the lock's owner is long, and has this deadline. Only the owner calls this.
    pub(super) fn hold_until(&self, deadline: Instant) {
        *self.long_use.lock() = Some(LongUse::Until(deadline));
    }

    pub(super) fn long_use(&self) -> Option<LongUse> {
        *self.long_use.lock()
    }
}

impl SlotGuard<'_> {
    /// Lets younger batches wait for the lock, since the owner will request no more locks. The lock stays held.
    pub(super) fn allow_younger_waiters(&self) {
        self.lock.set_age(None);
    }
}

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        self.allow_younger_waiters();
        if let Some(long_use @ LongUse::Until(_)) = &mut *self.lock.long_use.lock() {
            *long_use = LongUse::Ended(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn age(since_ms: u64) -> Age {
        Age { since_ms, home: 0 }
    }

    #[tokio::test]
    async fn only_older_batches_wait_while_the_owner_may_request_more_locks() {
        let lock = SlotLock::default();
        let owner = lock.lock_for(age(2)).await.unwrap();
        // A younger batch is refused.
        assert!(lock.lock_for(age(3)).await.is_none());
        // An older batch waits: its future is not ready.
        assert!(lock.lock_for(age(1)).now_or_never().is_none());
        owner.allow_younger_waiters();
        let mut younger = Box::pin(lock.lock_for(age(3)));
        assert!((&mut younger).now_or_never().is_none());
        drop(owner);
        assert!(younger.await.is_some());
    }

    #[tokio::test]
    async fn a_waiter_is_refused_when_an_older_batch_gets_the_lock_before_it() {
        let lock = SlotLock::default();
        let owner = lock.lock().await;
        let (mut older, mut younger) = (Box::pin(lock.lock_for(age(1))), Box::pin(lock.lock_for(age(2))));
        assert!((&mut older).now_or_never().is_none() && (&mut younger).now_or_never().is_none());
        drop(owner);
        let _owner = older.await.unwrap();
        assert!(younger.await.is_none());
    }
}
