//! Wait queues for blocking commands such as `BLPOP`. A node maintains the queues for the keys that it replicates. It also has a
//! wakeup channel for each blocked client that is connected to it.
//!
//! When a key has *items* (such as list elements), the clients at the front of its queue are woken. Each woken client then submits
//! its command again, and is said to *arrive* when the command has been queued for execution. A key has one queue for each
//! [`AwaitedKey::condition`]. For example, clients that wait for different entries of a stream are in different queues.
//!
//! The same queues implement advisory locks on hash slots: the woken client holds the lock. Cross-slot transactions take these
//! locks when they conflict.

use annulus_store::AwaitedKey;
use bytes::Bytes;
use dynamo::wait_queue::{ENTRY_TTL_MS, WAKEUP_TIMEOUT_MS, WaitQueue};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

/// Identifies a blocked client: the node that it is connected to, and its number on that node.
pub type ClientId = (Uuid, u64);
/// A client's position in a wait queue: the time at which it blocked, in Unix milliseconds, and its identity.
pub type QueuePosition = (u64, ClientId);

/// All wait queues of a node.
#[derive(Default)]
pub struct WaitQueueTable {
    queues: Mutex<BTreeMap<AwaitedKey, WaitQueue<ClientId>>>,
    /// Whether any queue exists. This lets `mark_changed`, which runs on every write, skip the mutexes when no client is blocked.
    has_queues: AtomicBool,
    /// The queues whose key may now have an item for the first client.
    changed: Mutex<BTreeSet<AwaitedKey>>,
    /// Notified when `changed` is not empty.
    has_work: Notify,
    /// When to next run `sweep`, which removes the clients that have timed out. `None` if no sweep is scheduled.
    /// A scheduled sweep is never postponed. If it were, a busy node might never sweep.
    sweep_at: Mutex<Option<Instant>>,
    /// Notified when a woken client arrives or leaves its queues.
    arrived: Notify,
    /// The wakeup channels of this node's blocked clients, by client number.
    wakeups: Mutex<BTreeMap<u64, oneshot::Sender<()>>>,
}

impl WaitQueueTable {
    /// Adds a client to the queues for `awaited`, or renews its entries, which expire after `ENTRY_TTL_MS`. `since_ms` is when the
    /// client first blocked.
    pub fn enter(&self, awaited: &[AwaitedKey], since_ms: u64, client: ClientId, now_ms: u64) {
        let mut queues = self.queues.lock();
        for awaited in awaited {
            // Copy the bytes, because a slice would retain the whole request buffer.
            let key = Bytes::copy_from_slice(&awaited.key);
            let condition = Bytes::copy_from_slice(&awaited.condition);
            queues.entry(AwaitedKey { key, condition }).or_default().enter(since_ms, client, now_ms);
        }
        self.has_queues.store(!queues.is_empty(), Ordering::SeqCst);
        drop(queues);
        self.sweep_within(ENTRY_TTL_MS);
        // An item may have been added before the client was queued.
        self.mark_changed(awaited.iter().map(|awaited| &awaited.key));
    }

    /// Removes a client from its queues, and removes any queue that becomes empty.
    pub fn leave(&self, awaited: &[AwaitedKey], since_ms: u64, client: ClientId) {
        let mut queues = self.queues.lock();
        for awaited in awaited {
            let Some(queue) = queues.get_mut(awaited) else { continue };
            queue.leave(since_ms, client);
            if queue.is_empty() {
                queues.remove(awaited);
            }
        }
        self.has_queues.store(!queues.is_empty(), Ordering::SeqCst);
        drop(queues);
        self.arrived.notify_waiters();
        self.mark_changed(awaited.iter().map(|awaited| &awaited.key));
    }

    /// Marks the queues of these keys for a check, because their values have changed.
    pub(crate) fn mark_changed<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) {
        if !self.has_queues.load(Ordering::SeqCst) {
            return;
        }
        let queues = self.queues.lock();
        let mut changed = self.changed.lock();
        for key in keys {
            // The empty condition sorts first among the queues of a key.
            let first = AwaitedKey { key: key.clone(), condition: Bytes::new() };
            let queues_of_key =
                queues.range(first..).map(|(awaited, _)| awaited).take_while(|awaited| awaited.key == *key);
            changed.extend(queues_of_key.cloned());
        }
        let is_any_changed = !changed.is_empty();
        drop((queues, changed));
        if is_any_changed {
            self.has_work.notify_one();
        }
    }

    /// Waits until a client may need to be woken, and returns the affected queues.
    pub async fn next_due(&self, now_ms: impl Fn() -> u64) -> Vec<AwaitedKey> {
        loop {
            let mut due = std::mem::take(&mut *self.changed.lock());
            if self.sweep_at.lock().take_if(|at| *at <= Instant::now()).is_some() {
                due.extend(self.sweep(now_ms()));
            }
            if !due.is_empty() {
                return due.into_iter().collect();
            }
            let sweep_at = *self.sweep_at.lock();
            match sweep_at {
                Some(at) => drop(timeout_at(at, self.has_work.notified()).await),
                None => self.has_work.notified().await,
            }
        }
    }

    /// Schedules a sweep in `delay_ms`, unless an earlier one is scheduled.
    fn sweep_within(&self, delay_ms: u64) {
        let at = Instant::now() + Duration::from_millis(delay_ms);
        let mut sweep_at = self.sweep_at.lock();
        *sweep_at = Some(sweep_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Removes the clients that did not renew their entry, or did not leave in time after being woken. Returns the queues that had a
    /// woken client, because the next client may have to be woken in its place.
    fn sweep(&self, now_ms: u64) -> Vec<AwaitedKey> {
        let mut queues = self.queues.lock();
        let due =
            queues.iter().filter(|(_, queue)| queue.has_woken()).map(|(awaited, _)| awaited.clone()).collect();
        queues.retain(|_, queue| !queue.expire_and_check_empty(now_ms));
        self.has_queues.store(!queues.is_empty(), Ordering::SeqCst);
        if !queues.is_empty() {
            self.sweep_within(if queues.values().any(WaitQueue::has_woken) {
                WAKEUP_TIMEOUT_MS
            } else {
                ENTRY_TTL_MS
            });
        }
        due
    }

    /// Returns the clients to wake now that a key has `items` items. `object_hash` is the hash of the key's value. If a woken
    /// client finds nothing to take, no other client is woken until that hash changes.
    pub fn select_to_wake(
        &self,
        awaited: &AwaitedKey,
        items: usize,
        object_hash: u64,
        now_ms: u64,
    ) -> Vec<ClientId> {
        let woken = self
            .queues
            .lock()
            .get_mut(awaited)
            .map_or_else(Vec::new, |queue| queue.wake(items, object_hash, now_ms));
        if !woken.is_empty() {
            self.sweep_within(WAKEUP_TIMEOUT_MS);
        }
        woken
    }

    /// Delays a woken client's command until the woken clients ahead of it in the queues of `keys` have arrived or timed out. This
    /// preserves FIFO order.
    pub(crate) async fn wait_for_turn(
        &self,
        keys: &[Bytes],
        (since_ms, client): QueuePosition,
        now_ms: impl Fn() -> u64,
    ) {
        let wait = async {
            loop {
                let mut arrived = pin!(self.arrived.notified());
                arrived.as_mut().enable();
                let now_ms = now_ms();
                if !self.map_queues(keys, |queue| queue.must_wait(since_ms, client, now_ms)).contains(&true) {
                    return;
                }
                arrived.await;
            }
        };
        let _ = tokio::time::timeout(Duration::from_millis(WAKEUP_TIMEOUT_MS), wait).await;
    }

    /// Records that a woken client has arrived: its command is queued for execution by the leader of the hash slot.
    pub(crate) fn mark_arrived(&self, keys: &[Bytes], (since_ms, client): QueuePosition) {
        self.map_queues(keys, |queue| queue.mark_arrived(since_ms, client));
        self.arrived.notify_waiters();
    }

    /// Calls `f` on every queue of these keys, and returns the results.
    fn map_queues<R>(&self, keys: &[Bytes], mut f: impl FnMut(&mut WaitQueue<ClientId>) -> R) -> Vec<R> {
        let mut queues = self.queues.lock();
        let mut results = Vec::new();
        for key in keys {
            // The empty condition sorts first among the queues of a key.
            let first = AwaitedKey { key: key.clone(), condition: Bytes::new() };
            let queues_of_key = queues.range_mut(first..).take_while(|(awaited, _)| awaited.key == *key);
            results.extend(queues_of_key.map(|(_, queue)| f(queue)));
        }
        results
    }

    /// Registers a local blocked client, and returns the channel on which it is woken.
    pub fn register_client(&self, number: u64) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.wakeups.lock().insert(number, sender);
        receiver
    }

    /// Unregisters a local blocked client.
    pub fn unregister_client(&self, number: u64) {
        self.wakeups.lock().remove(&number);
    }

    /// Wakes a local blocked client. Does nothing if the client has left.
    pub fn wake_client(&self, number: u64) {
        if let Some(client) = self.wakeups.lock().remove(&number) {
            let _ = client.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    /// The time at which the clients block and enter their queues, unless a test says otherwise.
    const START_MS: u64 = 0;
    /// An arbitrary hash for the value of every key.
    const OBJECT_HASH: u64 = 1;

    fn awaited(key: &str) -> [AwaitedKey; 1] {
        [AwaitedKey { key: Bytes::from(key.to_owned()), condition: Bytes::new() }]
    }

    fn client(number: u64) -> ClientId {
        (Uuid::nil(), number)
    }

    /// Runs the queues as a node does, while the key `busy` is marked as changed every 50 ms. Only the key `full` has an item.
    /// Returns the clients that were woken.
    async fn run_while_busy(table: &WaitQueueTable, duration_ms: u64) -> Vec<ClientId> {
        let (start, mut woken) = (Instant::now(), Vec::new());
        let now_ms = || u64::try_from(start.elapsed().as_millis()).unwrap();
        let wake = async {
            loop {
                for awaited in table.next_due(now_ms).await {
                    woken.extend(table.select_to_wake(
                        &awaited,
                        usize::from(awaited.key == "full"),
                        OBJECT_HASH,
                        now_ms(),
                    ));
                }
            }
        };
        let write = async {
            while now_ms() < duration_ms {
                table.mark_changed([&Bytes::from("busy")]);
                sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! { biased; () = write => {}, () = wake => {} }
        woken
    }

    #[test]
    fn a_queue_is_removed_when_its_last_client_leaves() {
        let table = WaitQueueTable::default();
        table.enter(&awaited("reply"), START_MS, client(1), START_MS);
        table.enter(&awaited("reply"), START_MS, client(2), START_MS);
        table.leave(&awaited("reply"), START_MS, client(1));
        assert_eq!(table.queues.lock().len(), 1);
        table.leave(&awaited("reply"), START_MS, client(2));
        assert!(table.queues.lock().is_empty() && !table.has_queues.load(Ordering::SeqCst));
    }

    #[test]
    fn a_queue_does_not_retain_the_buffer_of_its_request() {
        let (table, buffer) = (WaitQueueTable::default(), Bytes::from(b"key and the rest of the buffer".to_vec()));
        table.enter(
            &[AwaitedKey { key: buffer.slice(..3), condition: buffer.slice(4..7) }],
            START_MS,
            client(1),
            START_MS,
        );
        assert!(buffer.is_unique());
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_queues_are_removed_on_a_busy_node() {
        let table = WaitQueueTable::default();
        table.enter(&awaited("reply"), START_MS, client(1), START_MS);
        run_while_busy(&table, 2 * ENTRY_TTL_MS + 100).await;
        assert!(table.queues.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_client_is_woken_on_a_busy_node_if_the_first_is_gone() {
        let table = WaitQueueTable::default();
        table.enter(&awaited("full"), START_MS, client(1), START_MS);
        table.enter(&awaited("full"), START_MS + 1, client(2), START_MS);
        assert_eq!(run_while_busy(&table, 3 * WAKEUP_TIMEOUT_MS).await, [client(1), client(2)]);
    }
}
