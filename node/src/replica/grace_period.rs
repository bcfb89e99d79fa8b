//! Grace periods: waits until all operations that were in flight at a given moment have finished.
//!
//! An operation reads objects from a replica and passes them on: to a peer, into a hint, or back into a replica. A tombstone is
//! removed only after all operations that may have read an older value have finished; see `dynamo::collect`. As in sleepable
//! read-copy-update (SRCU), there are two alternating counters: new operations use one while the other drains.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Tracks in-flight operations.
#[derive(Debug, Default)]
pub struct GracePeriod {
    generation: AtomicU64,
    in_flight: [AtomicUsize; 2],
}

/// Keeps an operation registered as in flight until it is dropped.
#[derive(Debug)]
pub struct OperationGuard {
    grace_period: Arc<GracePeriod>,
    parity: usize,
}

impl GracePeriod {
    /// Registers an operation. Call it before reading the first object, and hold the guard until the last object has been
    /// delivered.
    #[must_use]
    pub fn enter(self: &Arc<Self>) -> OperationGuard {
        loop {
            let generation = self.generation.load(SeqCst);
            let parity = parity(generation);
            self.in_flight[parity].fetch_add(1, SeqCst);
            // Retry if the counters were switched in between, because a waiter may have missed this increment.
            if self.generation.load(SeqCst) == generation {
                return OperationGuard { grace_period: self.clone(), parity };
            }
            self.in_flight[parity].fetch_sub(1, SeqCst);
        }
    }

    /// Waits until all operations that are in flight at the time of the call have finished. Does not wait for operations that
    /// start later.
    pub async fn wait_for_in_flight(&self) {
        // Two switches are needed: the first waits for the inactive counter to drain, and the second for the counter that was
        // active at the call.
        let until = self.generation.load(SeqCst) + 2;
        loop {
            let generation = self.generation.load(SeqCst);
            if generation >= until {
                return;
            }
            if self.in_flight[parity(generation + 1)].load(SeqCst) == 0 {
                // This has no effect if another waiter has already switched the counters.
                let _ = self.generation.compare_exchange(generation, generation + 1, SeqCst, SeqCst);
            } else {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}

impl Clone for OperationGuard {
    fn clone(&self) -> Self {
        // The counter cannot drain in between, because `self` is still counted in it.
        self.grace_period.in_flight[self.parity].fetch_add(1, SeqCst);
        Self { grace_period: self.grace_period.clone(), parity: self.parity }
    }
}

impl Drop for OperationGuard {
    fn drop(&mut self) {
        self.grace_period.in_flight[self.parity].fetch_sub(1, SeqCst);
    }
}

fn parity(generation: u64) -> usize {
    usize::from(generation % 2 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn grace_period_waits_only_for_earlier_operations() {
        let grace_period: Arc<GracePeriod> = Arc::default();
        grace_period.wait_for_in_flight().await;
        for _ in 0..5 {
            let before = grace_period.enter();
            let copy = before.clone();
            let mut passed = Box::pin(grace_period.wait_for_in_flight());
            assert!(passed.as_mut().now_or_never().is_none());
            let after = grace_period.enter();
            drop(before);
            tokio::time::sleep(POLL_INTERVAL * 3).await;
            assert!(passed.as_mut().now_or_never().is_none(), "a clone of the guard is still alive");
            drop(copy);
            tokio::time::timeout(POLL_INTERVAL * 10, passed).await.expect("later operations are not waited for");
            drop(after);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn grace_period_never_ends_early_under_load() {
        let grace_period: Arc<GracePeriod> = Arc::default();
        let tasks = (0..8).map(|_| {
            let grace_period = grace_period.clone();
            tokio::spawn(async move {
                for _ in 0..200 {
                    let ended = Arc::new(AtomicU64::new(0));
                    let operation = grace_period.enter();
                    let finisher = {
                        let ended = ended.clone();
                        tokio::spawn(async move {
                            tokio::task::yield_now().await;
                            ended.store(1, SeqCst);
                            drop(operation);
                        })
                    };
                    grace_period.wait_for_in_flight().await;
                    assert_eq!(ended.load(SeqCst), 1);
                    finisher.await.unwrap();
                }
            })
        });
        for task in tasks.collect::<Vec<_>>() {
            task.await.unwrap();
        }
    }
}
