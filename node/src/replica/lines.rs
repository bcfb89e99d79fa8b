//! Wait queues for blocking commands such as `BLPOP`. A node maintains the queues for the keys that it replicates, and wakes its
//! own clients when their turn comes.

use annulus_redis::store::Awaited;
use bytes::Bytes;
use dynamo::line::{LASTS_MS, Line, TURN_MS};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

/// How long a cross-slot program may have exclusive use of a hash slot.
const PROGRAM_TURN_MS: u64 = 2000;

/// Identifies a blocked client: the node that it is connected to, and its number on that node.
pub type Client = (Uuid, u64);
/// A client's position in a wait queue: the time at which it blocked, in Unix milliseconds, and its identity.
pub type Standing = (u64, Client);

/// All wait queues of a node.
#[derive(Default)]
pub struct Lines {
    lines: Mutex<BTreeMap<Awaited, Line<Client>>>,
    /// Whether any queue exists. Lets writes skip the locks, since writes are frequent and blocked clients are rare.
    is_any: AtomicBool,
    /// The queues whose key may now have an item for the first client.
    changed: Mutex<BTreeSet<Awaited>>,
    more: Notify,
    /// When to next check for clients that have disappeared or missed their turn. Activity never postpones it. `None` if there
    /// are no queues.
    sweep_at: Mutex<Option<Instant>>,
    /// Notified when a woken client submits its request or leaves its queues.
    come: Notify,
    /// The wakeup channels of this node's blocked clients, by client number.
    called: Mutex<BTreeMap<u64, oneshot::Sender<()>>>,
}

impl Lines {
    /// Adds a client to the queues for `awaited`, or renews its entries.
    pub fn enter(&self, awaited: &[Awaited], since_ms: u64, client: Client, now_ms: u64) {
        let mut lines = self.lines.lock();
        for awaited in awaited {
            let new = || if awaited.is_turn() { Line::with_turns_of(PROGRAM_TURN_MS) } else { Line::default() };
            // Copy the bytes, because a slice would retain the whole request buffer.
            let (key, what) = (Bytes::copy_from_slice(&awaited.key), Bytes::copy_from_slice(&awaited.what));
            lines.entry(Awaited { key, what }).or_insert_with(new).enter(since_ms, client, now_ms);
        }
        self.is_any.store(!lines.is_empty(), Ordering::SeqCst);
        drop(lines);
        self.sweep_within(LASTS_MS);
        // An item may have arrived before the client was queued.
        self.changed(awaited.iter().map(|awaited| &awaited.key));
    }

    /// Removes a client from its queues, and removes any queue that becomes empty.
    pub fn leave(&self, awaited: &[Awaited], since_ms: u64, client: Client) {
        let mut lines = self.lines.lock();
        for awaited in awaited {
            let Some(line) = lines.get_mut(awaited) else { continue };
            line.leave(since_ms, client);
            if line.is_empty() {
                lines.remove(awaited);
            }
        }
        self.is_any.store(!lines.is_empty(), Ordering::SeqCst);
        drop(lines);
        self.come.notify_waiters();
        self.changed(awaited.iter().map(|awaited| &awaited.key));
    }

    /// Marks the queues of these keys for a check, because their values have changed.
    pub fn changed<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) {
        if !self.is_any.load(Ordering::SeqCst) {
            return;
        }
        let (lines, mut changed) = (self.lines.lock(), self.changed.lock());
        for key in keys {
            let first = Awaited { key: key.clone(), what: Bytes::new() };
            let of_key =
                lines.range(first..).map(|(awaited, _)| awaited).take_while(|awaited| awaited.key == *key);
            changed.extend(of_key.cloned());
        }
        let is_any_changed = !changed.is_empty();
        drop((lines, changed));
        if is_any_changed {
            self.more.notify_one();
        }
    }

    /// Waits until a client may need to be woken, and returns the affected queues.
    pub async fn next(&self, now_ms: impl Fn() -> u64) -> Vec<Awaited> {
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
                Some(at) => drop(timeout_at(at, self.more.notified()).await),
                None => self.more.notified().await,
            }
        }
    }

    /// Schedules a sweep, unless an earlier one is scheduled.
    fn sweep_within(&self, delay_ms: u64) {
        let at = Instant::now() + Duration::from_millis(delay_ms);
        let mut sweep_at = self.sweep_at.lock();
        *sweep_at = Some(sweep_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Removes clients that have disappeared, and returns the queues in which a client was woken.
    fn sweep(&self, now_ms: u64) -> Vec<Awaited> {
        let mut lines = self.lines.lock();
        let due = lines.iter().filter(|(_, line)| line.has_called()).map(|(awaited, _)| awaited.clone()).collect();
        lines.retain(|_, line| !line.is_empty_at(now_ms));
        self.is_any.store(!lines.is_empty(), Ordering::SeqCst);
        if !lines.is_empty() {
            self.sweep_within(if lines.values().any(Line::has_called) { TURN_MS } else { LASTS_MS });
        }
        due
    }

    /// Returns the clients to wake now that a key has `things` items. `held` is the hash of the key's value.
    pub fn call(&self, awaited: &Awaited, things: usize, held: u64, now_ms: u64) -> Vec<Client> {
        let called =
            self.lines.lock().get_mut(awaited).map_or_else(Vec::new, |line| line.call(things, held, now_ms));
        if !called.is_empty() {
            self.sweep_within(TURN_MS);
        }
        called
    }

    /// Delays a woken client's request until all woken clients ahead of it in the queues of `keys` have submitted theirs or timed
    /// out. This preserves FIFO order.
    pub async fn let_others_go_first(
        &self,
        keys: &[Bytes],
        (since_ms, client): Standing,
        now_ms: impl Fn() -> u64,
    ) {
        let come = async {
            loop {
                let mut come = pin!(self.come.notified());
                come.as_mut().enable();
                let now_ms = now_ms();
                if !self.of_keys(keys, |line| line.has_to_wait(since_ms, client, now_ms)).contains(&true) {
                    return;
                }
                come.await;
            }
        };
        let _ = tokio::time::timeout(Duration::from_millis(TURN_MS), come).await;
    }

    /// Records that a woken client's request has entered the transaction queue of the hash slot.
    pub fn come(&self, keys: &[Bytes], (since_ms, client): Standing) {
        self.of_keys(keys, |line| line.come(since_ms, client));
        self.come.notify_waiters();
    }

    fn of_keys<R>(&self, keys: &[Bytes], mut look: impl FnMut(&mut Line<Client>) -> R) -> Vec<R> {
        let (mut lines, mut found) = (self.lines.lock(), Vec::new());
        for key in keys {
            let first = Awaited { key: key.clone(), what: Bytes::new() };
            let of_key = lines.range_mut(first..).take_while(|(awaited, _)| awaited.key == *key);
            found.extend(of_key.map(|(_, line)| look(line)));
        }
        found
    }

    /// Returns whether a client currently has the turn in this queue.
    pub fn is_taken(&self, awaited: &Awaited, now_ms: u64) -> bool {
        self.lines.lock().get(awaited).is_some_and(|line| line.is_taken(now_ms))
    }

    /// Registers a local blocked client, and returns the channel on which it is woken.
    pub fn listen(&self, number: u64) -> oneshot::Receiver<()> {
        let (called, told) = oneshot::channel();
        self.called.lock().insert(number, called);
        told
    }

    /// Unregisters a local blocked client.
    pub fn forget(&self, number: u64) {
        self.called.lock().remove(&number);
    }

    /// Wakes a local blocked client. Does nothing if the client has left.
    pub fn tell(&self, number: u64) {
        if let Some(client) = self.called.lock().remove(&number) {
            let _ = client.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    fn awaited(key: &str) -> [Awaited; 1] {
        [Awaited { key: Bytes::from(key.to_owned()), what: Bytes::new() }]
    }

    fn client(number: u64) -> Client {
        (Uuid::nil(), number)
    }

    /// Runs the queues as a node does, while the key `busy` changes every 50 ms. Only the key `full` has an item. Returns the
    /// clients that were woken.
    async fn run_while_busy(lines: &Lines, duration_ms: u64) -> Vec<Client> {
        let (start, mut woken) = (Instant::now(), Vec::new());
        let now_ms = || u64::try_from(start.elapsed().as_millis()).unwrap();
        let wake = async {
            loop {
                for awaited in lines.next(now_ms).await {
                    woken.extend(lines.call(&awaited, usize::from(awaited.key == "full"), 1, now_ms()));
                }
            }
        };
        let write = async {
            while now_ms() < duration_ms {
                lines.changed([&Bytes::from("busy")]);
                sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::select! { biased; () = write => {}, () = wake => {} }
        woken
    }

    #[test]
    fn a_queue_is_removed_when_its_last_client_leaves() {
        let lines = Lines::default();
        lines.enter(&awaited("reply"), 0, client(1), 0);
        lines.enter(&awaited("reply"), 0, client(2), 0);
        lines.leave(&awaited("reply"), 0, client(1));
        assert_eq!(lines.lines.lock().len(), 1);
        lines.leave(&awaited("reply"), 0, client(2));
        assert!(lines.lines.lock().is_empty() && !lines.is_any.load(Ordering::SeqCst));
    }

    #[test]
    fn a_queue_does_not_retain_the_buffer_of_its_request() {
        let (lines, read) = (Lines::default(), Bytes::from(b"key and the rest of the buffer".to_vec()));
        lines.enter(&[Awaited { key: read.slice(..3), what: read.slice(4..7) }], 0, client(1), 0);
        assert!(read.is_unique());
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_queues_are_removed_on_a_busy_node() {
        let lines = Lines::default();
        lines.enter(&awaited("reply"), 0, client(1), 0);
        run_while_busy(&lines, 2 * LASTS_MS + 100).await;
        assert!(lines.lines.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_client_is_woken_on_a_busy_node_if_the_first_is_gone() {
        let lines = Lines::default();
        lines.enter(&awaited("full"), 0, client(1), 0);
        lines.enter(&awaited("full"), 1, client(2), 0);
        assert_eq!(run_while_busy(&lines, 3 * TURN_MS).await, [client(1), client(2)]);
    }
}
