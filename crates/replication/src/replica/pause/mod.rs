//! Short pauses of cross-slot transactions. A backup pauses these transactions while it takes a snapshot on each node, so that the
//! snapshots are consistent with each other. See `sync/snapshot.rs`.
//!
//! Transactions on a single slot continue during a pause, so a late snapshot may contain transactions that the
//! other snapshots lack. It must contain each of them completely, and together with its predecessors. A node's
//! snapshot is *due* while other nodes may have taken theirs, but this node has not. During that time, the node
//! defers repairs, and also defers batches that would skip other batches.

mod capture;

pub(super) use capture::Capture;

use dynamo::transaction::{Item, Record};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

/// How long a pause lasts if the backup does not end it.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Interval between checks of whether deferred work can continue.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The pauses, by snapshot ID. During a pause, cross-slot transactions on this node cannot lock more hash
/// slots, and this node rejects new *intents*: the prepared writes of two-phase commit.
#[derive(Default)]
pub struct Pauses(Mutex<BTreeMap<u64, Pause>>);

struct Pause {
    until: Instant,
    /// Whether other nodes may have taken their snapshots, while this node has not.
    is_snapshot_due: bool,
    /// Dropping this ends the pause's hold.
    hold: Option<DropGuard>,
    /// Set from the start of the hold.
    capture: Option<Capture>,
}

impl Pauses {
    /// Starts a pause, and returns its expiry time.
    pub fn start(&self, snapshot_id: u64) -> Instant {
        let mut pauses = self.0.lock();
        let now = Instant::now();
        pauses.retain(|_, pause| pause.until > now);
        let new = Pause { until: now + PAUSE_MAX, is_snapshot_due: false, hold: None, capture: None };
        pauses.entry(snapshot_id).or_insert(new).until
    }

    /// Returns the expiry time of a pause, or `None` if it is no longer active.
    #[must_use]
    pub fn expiry(&self, snapshot_id: u64) -> Option<Instant> {
        self.0.lock().get(&snapshot_id).map(|pause| pause.until).filter(|until| *until > Instant::now())
    }

    /// Ends a pause. Returns whether it was still active.
    pub fn end(&self, snapshot_id: u64) -> bool {
        self.0.lock().remove(&snapshot_id).is_some_and(|pause| pause.until > Instant::now())
    }

    /// Returns whether any pause is active.
    #[must_use]
    pub(crate) fn is_any_active(&self) -> bool {
        self.0.lock().values().any(|pause| pause.until > Instant::now())
    }

    /// Records whether the snapshot of a pause is due.
    pub(crate) fn set_snapshot_due(&self, snapshot_id: u64, is_due: bool) {
        self.0.lock().entry(snapshot_id).and_modify(|pause| pause.is_snapshot_due = is_due);
    }

    /// Starts to capture batches. Returns a token that is cancelled when the hold must end, or `None` if there is no such pause.
    pub(in crate::replica) fn start_capture(
        &self,
        snapshot_id: u64,
        capture: Capture,
    ) -> Option<CancellationToken> {
        let mut pauses = self.0.lock();
        let hold = CancellationToken::new();
        let pause = pauses.get_mut(&snapshot_id)?;
        pause.hold = Some(hold.clone().drop_guard());
        pause.capture = Some(capture);
        Some(hold)
    }

    pub(in crate::replica) fn with_capture<R>(
        &self,
        snapshot_id: u64,
        f: impl FnOnce(&mut Capture) -> R,
    ) -> Option<R> {
        self.0.lock().get_mut(&snapshot_id)?.capture.as_mut().map(f)
    }

    /// Passes a change of a slot's record to all captures. The caller must hold the record's lock.
    pub(in crate::replica) fn observe(&self, slot: u16, record: &Record, applied: &[Item]) {
        for pause in self.0.lock().values_mut() {
            // Nothing removes an expired pause until the next one starts.
            pause.capture.take_if(|_| pause.until <= Instant::now());
            pause.capture.iter_mut().for_each(|capture| capture.observe(slot, record, applied));
        }
    }

    pub(in crate::replica) fn end_hold(&self, snapshot_id: u64) {
        self.0.lock().entry(snapshot_id).and_modify(|pause| pause.hold = None);
    }

    pub(in crate::replica) fn is_snapshot_due(&self) -> bool {
        self.0.lock().values().any(|pause| pause.is_snapshot_due && pause.until > Instant::now())
    }

    /// Waits while a snapshot is due and `condition` holds. Pauses that start later do not matter, because their
    /// snapshots include every transaction that is decided by now.
    pub(in crate::replica) async fn defer_while(&self, condition: impl Fn() -> bool) {
        let mut since = None;
        while self.is_snapshot_due() && since.get_or_insert_with(Instant::now).elapsed() < PAUSE_MAX && condition()
        {
            // The box keeps the futures of all writes small.
            Box::pin(sleep(POLL_INTERVAL)).await;
        }
    }
}
