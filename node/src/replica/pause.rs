//! Short pauses of cross-slot transactions. A backup pauses these transactions while it takes a snapshot on each node, so that the
//! snapshots are consistent with each other. See `sync/snapshot.rs`.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a pause lasts if the backup does not end it.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The expiry time of each active pause, by snapshot ID. During a pause, cross-slot transactions on this node cannot lock more hash
/// slots, and this node rejects new *intents*: the prepared writes of two-phase commit.
#[derive(Default)]
pub struct Pauses(Mutex<BTreeMap<u64, Instant>>);

impl Pauses {
    /// Starts a pause, and returns its expiry time.
    pub fn start(&self, snapshot_id: u64) -> Instant {
        let (mut pauses, now) = (self.0.lock(), Instant::now());
        pauses.retain(|_, until| *until > now);
        *pauses.entry(snapshot_id).or_insert(now + PAUSE_MAX)
    }

    /// Returns the expiry time of a pause, or `None` if it is no longer active.
    #[must_use]
    pub fn expiry(&self, snapshot_id: u64) -> Option<Instant> {
        self.0.lock().get(&snapshot_id).copied().filter(|until| *until > Instant::now())
    }

    /// Ends a pause. Returns whether it was still active.
    pub fn end(&self, snapshot_id: u64) -> bool {
        self.0.lock().remove(&snapshot_id).is_some_and(|until| until > Instant::now())
    }

    /// Returns whether any pause is active.
    #[must_use]
    pub fn is_any_active(&self) -> bool {
        self.0.lock().values().any(|until| *until > Instant::now())
    }
}
