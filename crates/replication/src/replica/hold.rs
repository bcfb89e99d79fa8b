//! A *hold*: the short time after a snapshot in which this node commits nothing, and so acknowledges no plain write, hint, batch or
//! flush. `annulus_backup` uses it to make a cut causally consistent.
//!
//! The node may have acknowledged a batch whose writes are not in the engine, because it does not know yet that the batch is decided. It
//! cannot wait for that during the hold, because the decision may need other nodes that are holding too. It therefore *captures* such
//! batches, and adds those that are decided to the snapshot afterwards.

use super::read::RollbackMark;
use super::{Replica, ReplicaError};
use crate::fault_injection;
use bytes::Bytes;
use dynamo::token::SLOTS;
use dynamo::transaction::{BatchId, Item, Items, Record};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a hold lasts if the backup does not end it. A causally consistent cut needs one round trip within this time.
const HOLD_MAX: Duration = Duration::from_millis(90);

/// The writes of transactions that belong in a snapshot, but may not be in the engine.
pub(super) struct Capture {
    /// A commit that fails after this mark may have rolled back captured writes, which the key log then lacks.
    mark: RollbackMark,
    /// The writes that are known to be decided.
    decided: Vec<Item>,
    /// The batches that were undecided when the hold started, with their writes, by hash slot.
    undecided: BTreeMap<u16, (BatchId, Items)>,
    /// Whether `undecided` is complete. Until then, every batch that is applied is captured.
    is_closed: bool,
}

impl Capture {
    pub(super) fn new(mark: RollbackMark) -> Self {
        Self { mark, decided: Vec::new(), undecided: BTreeMap::new(), is_closed: false }
    }

    /// Observes a change of a slot's record, which merges `applied` into the data.
    pub(super) fn observe(&mut self, slot: u16, record: &Record, applied: &[Item]) {
        if self.undecided.get(&slot).is_some_and(|(id, _)| proves_decision(record, *id)) {
            self.decided.extend(self.undecided.remove(&slot).into_iter().flat_map(|(_, items)| items));
        }
        if !self.is_closed {
            self.decided.extend_from_slice(applied);
        }
    }
}

impl Replica {
    /// Starts a hold within a pause, and returns when it expires. Until then, every write that this node has acknowledged is in the engine
    /// or is captured.
    ///
    /// # Errors
    /// Fails if the pause has ended, or if a commit fails.
    pub(crate) async fn hold_writes(&self, snapshot_id: u64) -> Result<Instant, ReplicaError> {
        let mark = self.wait_for_rollbacks().await;
        let hold = self.pauses.start_capture(snapshot_id, Capture::new(mark)).ok_or(ReplicaError::Undecided)?;
        let end_on_drop = hold.clone().drop_guard();
        if fault_injection::is_enabled("archive-cut-without-hold") {
            hold.cancel();
        }
        // A batch that is being applied right now has missed the capture, so it must precede the barrier.
        self.wait_for_writers();
        self.committer().barrier_and_hold(hold.clone()).await?;
        let until = Instant::now() + HOLD_MAX;
        tokio::spawn(async move {
            let _ = timeout_at(until, hold.cancelled()).await;
            drop(end_on_drop);
        });
        for slot in (0..SLOTS).filter(|&slot| self.records.may_be_undecided(slot)) {
            self.records.inspect(slot, |record| {
                // An intent may commit after the cut. The pause has put every earlier one into some snapshot.
                let undecided = record.undecided().filter(|_| record.condition().is_none());
                let batch = undecided.map(|id| (slot, (id, record.clone().decide(id))));
                self.pauses.with_capture(snapshot_id, |capture| capture.undecided.extend(batch));
            })?;
        }
        self.pauses.with_capture(snapshot_id, |capture| capture.is_closed = true);
        if self.has_failed_since(mark) { Err(ReplicaError::Undecided) } else { Ok(until) }
    }

    /// Ends a pause's hold, if it has one, and returns the captured writes once they are decided and stored.
    ///
    /// # Errors
    /// Fails with [`ReplicaError::Undecided`] if this node does not learn within the pause that all captured batches are decided.
    pub(crate) async fn end_hold(&self, snapshot_id: u64) -> Result<Vec<Item>, ReplicaError> {
        self.pauses.end_hold(snapshot_id);
        let batches = |capture: &mut Capture| -> Vec<_> {
            capture.undecided.iter().map(|(&slot, &(id, _))| (slot, id)).collect()
        };
        let deadline = self.pauses.expiry(snapshot_id).unwrap_or_else(Instant::now);
        let Some(batches) = self.pauses.with_capture(snapshot_id, batches) else { return Ok(Vec::new()) };
        for (slot, id) in batches {
            self.records.wait_for(slot, id, deadline).await?;
        }
        let decided =
            |capture: &mut Capture| capture.undecided.is_empty().then(|| (capture.decided.clone(), capture.mark));
        let (mut decided, mark) =
            self.pauses.with_capture(snapshot_id, decided).flatten().ok_or(ReplicaError::Undecided)?;
        decided
            .retain(|item| !item.object.is_empty() && !fault_injection::is_enabled("archive-cut-omits-undecided"));
        if !decided.is_empty() {
            self.committer().barrier().await?;
            if self.has_failed_since(mark) {
                return Err(ReplicaError::Undecided);
            }
        }
        Ok(decided)
    }
}

/// Whether a record shows that a batch is decided. A leader proposes another batch in the same ballot only after that.
fn proves_decision(record: &Record, id: BatchId) -> bool {
    if record.has_accepted(id) {
        return record.undecided().is_none();
    }
    let Ok(later) = record.last_accepted(|_| Ok::<_, Infallible>(Bytes::new()));
    later.is_some_and(|later| later.previous_batch == Some(id) || later.ballot == id.ballot)
}
