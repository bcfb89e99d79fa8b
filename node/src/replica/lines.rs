//! Clients that wait in line for something to take from keys that this node holds, and those of its own that are called.

use annulus_redis::store::Awaited;
use bytes::Bytes;
use dynamo::line::{LASTS_MS, Line, TURN_MS};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use uuid::Uuid;

/// How long a program over several slots has one to itself.
const PROGRAM_TURN_MS: u64 = 2000;

/// A client that waits: at which node, and its number there.
pub type Client = (Uuid, u64);
/// Where it stands in line: since when it waits, in milliseconds since 1970, and who it is.
pub type Standing = (u64, Client);

/// All lines of a node.
#[derive(Default)]
pub struct Lines {
    lines: Mutex<BTreeMap<Awaited, Line<Client>>>,
    /// Whether there is any. Keys are changed all the time, and hardly ever does anyone wait.
    is_any: AtomicBool,
    /// Those in which there may be something for the first client.
    changed: Mutex<BTreeSet<Awaited>>,
    more: Notify,
    /// A client that was called has come, or does not wait any more.
    come: Notify,
    /// Clients of this node that wait, by number.
    called: Mutex<BTreeMap<u64, oneshot::Sender<()>>>,
}

impl Lines {
    /// A client waits for one of these from now on, or goes on waiting.
    pub fn enter(&self, awaited: &[Awaited], since_ms: u64, client: Client, now_ms: u64) {
        let mut lines = self.lines.lock();
        for awaited in awaited {
            let new = || if awaited.is_turn() { Line::with_turns_of(PROGRAM_TURN_MS) } else { Line::default() };
            lines.entry(awaited.clone()).or_insert_with(new).enter(since_ms, client, now_ms);
        }
        self.is_any.store(true, Ordering::SeqCst);
        drop(lines);
        // Something may have come before the client did.
        self.changed(awaited.iter().map(|awaited| &awaited.key));
    }

    /// A client waits no more.
    pub fn leave(&self, awaited: &[Awaited], since_ms: u64, client: Client) {
        for awaited in awaited {
            if let Some(line) = self.lines.lock().get_mut(awaited) {
                line.leave(since_ms, client);
            }
        }
        self.come.notify_waiters();
        self.changed(awaited.iter().map(|awaited| &awaited.key));
    }

    /// Keys hold something else than before.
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
        drop((lines, changed));
        self.more.notify_one();
    }

    /// Waits until someone may have to be called, and returns for what.
    pub async fn next(&self, now_ms: impl Fn() -> u64) -> Vec<Awaited> {
        loop {
            let changed = std::mem::take(&mut *self.changed.lock());
            if !changed.is_empty() {
                return changed.into_iter().collect();
            }
            let pause = self.pause();
            if tokio::time::timeout(pause, self.more.notified()).await.is_err() {
                let due = self.due(now_ms());
                if !due.is_empty() {
                    return due;
                }
            }
        }
    }

    /// How long until a client that was called has had enough time, or may have left without a word.
    fn pause(&self) -> Duration {
        let lines = self.lines.lock();
        match lines.values().any(Line::has_called) {
            _ if lines.is_empty() => Duration::MAX,
            true => Duration::from_millis(TURN_MS),
            false => Duration::from_millis(LASTS_MS),
        }
    }

    /// Forgets clients that have left, and returns for what a client was called.
    fn due(&self, now_ms: u64) -> Vec<Awaited> {
        let mut lines = self.lines.lock();
        let due = lines.iter().filter(|(_, line)| line.has_called()).map(|(awaited, _)| awaited.clone()).collect();
        lines.retain(|_, line| !line.is_empty_at(now_ms));
        self.is_any.store(!lines.is_empty(), Ordering::SeqCst);
        due
    }

    /// Whom to call now that there are so many things in a key; `held`: hash of what it holds.
    pub fn call(&self, awaited: &Awaited, things: usize, held: u64, now_ms: u64) -> Vec<Client> {
        self.lines.lock().get_mut(awaited).map_or_else(Vec::new, |line| line.call(things, held, now_ms))
    }

    /// Returns once those have come who were called before a client that comes to take something from some keys, or have had their time.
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

    /// The client's request is in the queue of the hash slot.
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

    /// Whether a client has the turn that is awaited.
    pub fn is_taken(&self, awaited: &Awaited, now_ms: u64) -> bool {
        self.lines.lock().get(awaited).is_some_and(|line| line.is_taken(now_ms))
    }

    /// Tells when a client of this node is called.
    pub fn listen(&self, number: u64) -> oneshot::Receiver<()> {
        let (called, told) = oneshot::channel();
        self.called.lock().insert(number, called);
        told
    }

    /// A client of this node listens no more.
    pub fn forget(&self, number: u64) {
        self.called.lock().remove(&number);
    }

    /// Calls a client of this node. Who is not there any more is not missed.
    pub fn tell(&self, number: u64) {
        if let Some(client) = self.called.lock().remove(&number) {
            let _ = client.send(());
        }
    }
}
