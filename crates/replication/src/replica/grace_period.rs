//! A *grace period* is a wait until all operations that were in flight at a given moment have finished.
//!
//! Tombstone garbage collection (`dynamo::collect`) needs this wait. An *operation* is any work that reads stored values and passes
//! them on: to a peer, into a hint, or back into storage. If a tombstone were removed while an operation still held an older value,
//! that value could resurrect the key.
//!
//! As in sleepable read-copy-update (SRCU), there are two alternating counters: new operations use one while the other drains.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Tracks in-flight operations.
#[derive(Debug, Default)]
pub struct GracePeriod {
    /// Number of times that the counters were switched. Its parity is the index of the active counter, which new operations use.
    generation: AtomicU64,
    /// The two counters of in-flight operations.
    in_flight: [AtomicUsize; 2],
}

/// Keeps an operation registered as in flight until the guard is dropped.
#[derive(Debug)]
pub struct OperationGuard {
    grace_period: Arc<GracePeriod>,
    parity: usize,
}

impl GracePeriod {
    /// Registers an operation. Call it before reading the first value, and hold the guard until the last value has been
    /// delivered.
    #[must_use]
    pub fn enter(self: &Arc<Self>) -> OperationGuard {
        loop {
            let generation = self.generation.load(SeqCst);
            let parity = parity(generation);
            self.in_flight[parity].fetch_add(1, SeqCst);
            // Retry if the generation has changed since it was loaded, because a waiter may have missed this increment.
            if self.generation.load(SeqCst) == generation {
                return OperationGuard { grace_period: self.clone(), parity };
            }
            self.in_flight[parity].fetch_sub(1, SeqCst);
        }
    }

    /// Waits until all operations that are in flight at the time of the call have finished. Does not wait for operations that
    /// start later.
    pub async fn wait_for_in_flight(&self) {
        // Each switch first waits for the inactive counter to drain. Two switches are needed to drain both counters.
        let target_generation = self.generation.load(SeqCst) + 2;
        loop {
            let generation = self.generation.load(SeqCst);
            if generation >= target_generation {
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
        // Unlike in `enter`, no retry is needed: the counter cannot reach zero while `self` is counted in it.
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
            let earlier = grace_period.enter();
            let earlier_clone = earlier.clone();
            let mut wait = Box::pin(grace_period.wait_for_in_flight());
            assert!(wait.as_mut().now_or_never().is_none());
            let later = grace_period.enter();
            drop(earlier);
            tokio::time::sleep(POLL_INTERVAL * 3).await;
            assert!(wait.as_mut().now_or_never().is_none(), "a clone of the guard is still alive");
            drop(earlier_clone);
            tokio::time::timeout(POLL_INTERVAL * 10, wait).await.expect("later operations are not waited for");
            drop(later);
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
