//! Short pauses of the transactions over several slots, during which backups take their snapshots: see `sync/snapshot.rs`.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a pause lasts if the backup does not end it.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The pauses in force, by the ID of their snapshot, each with its end. During a pause this node refuses new locks and intents.
#[derive(Default)]
pub struct Pauses(Mutex<BTreeMap<u64, Instant>>);

impl Pauses {
    /// Starts a pause, and returns when it expires.
    pub fn start(&self, id: u64) -> Instant {
        let (mut pauses, now) = (self.0.lock(), Instant::now());
        pauses.retain(|_, until| *until > now);
        *pauses.entry(id).or_insert(now + PAUSE_MAX)
    }

    /// When a pause expires. `None`: it is over.
    #[must_use]
    pub fn until(&self, id: u64) -> Option<Instant> {
        self.0.lock().get(&id).copied().filter(|until| *until > Instant::now())
    }

    /// Ends a pause. Returns whether it was still in force.
    pub fn end(&self, id: u64) -> bool {
        self.0.lock().remove(&id).is_some_and(|until| until > Instant::now())
    }

    /// Whether any pause is in force.
    #[must_use]
    pub fn any(&self) -> bool {
        self.0.lock().values().any(|until| *until > Instant::now())
    }
}
