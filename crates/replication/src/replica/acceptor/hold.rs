//! A *hold*: the short time after a snapshot in which this node commits nothing, and so acknowledges no plain write, hint, batch or
//! flush. `annulus_backup` uses it to make a cut causally consistent.
//!
//! The node may have acknowledged a batch whose writes are not in the engine, because it does not know yet that the batch is decided. It
//! cannot wait for that during the hold, because the decision may need other nodes that are holding too. It therefore *captures* such
//! batches, and adds those that are decided to the snapshot afterwards.

use super::Acceptor;
use crate::replica::error::ReplicaError;
use crate::replica::pause::Capture;
use dynamo::token::SLOTS;
use dynamo::transaction::Item;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a hold lasts if the backup does not end it. A causally consistent cut needs one round trip within this time.
const HOLD_MAX: Duration = Duration::from_millis(90);

impl Acceptor {
    /// Starts a hold within a pause, and returns when it expires. Until then, every write that this node has acknowledged is in the engine
    /// or is captured.
    ///
    /// # Errors
    /// Fails if the pause has ended, or if a commit fails.
    pub(crate) async fn hold_writes(&self, snapshot_id: u64) -> Result<Instant, ReplicaError> {
        let mark = self.committer.wait_for_rollbacks().await;
        let hold = self.pauses.start_capture(snapshot_id, Capture::new(mark)).ok_or(ReplicaError::Undecided)?;
        let end_on_drop = hold.clone().drop_guard();
        // A batch that is being applied right now has missed the capture, so it must precede the barrier.
        self.wait_for_writers();
        self.committer.barrier_and_hold(hold.clone()).await?;
        let until = Instant::now() + HOLD_MAX;
        tokio::spawn(async move {
            let _ = timeout_at(until, hold.cancelled()).await;
            drop(end_on_drop);
        });
        for slot in (0..SLOTS).filter(|&slot| self.records.may_be_undecided(slot)) {
            self.records.inspect(slot, |record| {
                // An intent may commit after the cut. The pause has put every earlier one into some snapshot.
                if let Some(id) = record.undecided().filter(|_| record.condition().is_none()) {
                    let writes = record.clone().decide(id);
                    self.pauses.with_capture(snapshot_id, |capture| capture.add_undecided(slot, id, writes));
                }
            })?;
        }
        self.pauses.with_capture(snapshot_id, Capture::close);
        if self.committer.has_failed_since(mark) { Err(ReplicaError::Undecided) } else { Ok(until) }
    }

    /// Ends a pause's hold, if it has one, and returns the captured writes once they are decided and stored.
    ///
    /// # Errors
    /// Fails with [`ReplicaError::Undecided`] if this node does not learn within the pause that all captured batches are decided.
    pub(crate) async fn end_hold(&self, snapshot_id: u64) -> Result<Vec<Item>, ReplicaError> {
        self.pauses.end_hold(snapshot_id);
        let deadline = self.pauses.expiry(snapshot_id).unwrap_or_else(Instant::now);
        let Some(batches) = self.pauses.with_capture(snapshot_id, |capture| capture.undecided()) else {
            return Ok(Vec::new());
        };
        for (slot, id) in batches {
            self.records.wait_for(slot, id, deadline).await?;
        }
        let (mut decided, mark) = self
            .pauses
            .with_capture(snapshot_id, |capture| capture.decided())
            .flatten()
            .ok_or(ReplicaError::Undecided)?;
        decided.retain(|item| !item.object.is_empty());
        if !decided.is_empty() {
            self.committer.barrier().await?;
            if self.committer.has_failed_since(mark) {
                return Err(ReplicaError::Undecided);
            }
        }
        Ok(decided)
    }
}
