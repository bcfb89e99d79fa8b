//! Batches that a leader has left undecided, since it died or was cut off, or because the lists of its slot are about to change.

use super::leader::Leader;
use super::{pause_after, preference_list};
use crate::coordinator::attempt::{AttemptError, BallotError};
use crate::coordinator::{Coordinator, RequestError};
use crate::replica::slot_token;
use dynamo::transaction::{BallotNumber, BatchId};
use std::collections::HashMap;
use std::time::Duration;

/// Pause between two looks at what is undecided.
const UNDECIDED_PAUSE: Duration = Duration::from_millis(500);

impl Coordinator {
    /// Has a batch decided on a slot by the lists since that epoch, unless one was.
    pub(in crate::coordinator) async fn conclude(
        &self,
        slot: u16,
        placement_epoch: u64,
    ) -> Result<(), AttemptError> {
        let is_done = || self.parts.replica.is_decided_since(slot, placement_epoch);
        let mut overtaken = 0;
        while !is_done()? {
            let mut leadership = self.slot(slot).leadership.lock().await;
            // The batch before may have done it.
            if is_done()? {
                break;
            }
            let _operation = self.parts.replica.begin_operation();
            let placement =
                self.slot_placement(slot, false)?.filter(|placement| placement.placement_epoch == placement_epoch);
            let placement = placement.ok_or(AttemptError::Retry)?;
            // Taking over does it.
            leadership.proposer = None;
            match Leader::begin(self, &placement, &mut leadership, true).await {
                Ok(leader) => {
                    leader.keep_ballot();
                    return Ok(());
                }
                Err(BallotError::Overtaken | BallotError::Differs) => {
                    drop(leadership);
                    overtaken += 1;
                    pause_after(overtaken).await;
                }
                Err(BallotError::DiskFull { why, .. }) => return Err(RequestError::DiskFull(why).into()),
                Err(BallotError::Failed(error)) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Decides batches that stay undecided here for longer than a healthy leader takes: it may have died, or
/// this node has not heard from it.
pub async fn recover_pending_transactions(coordinator: Coordinator) {
    let mut before: HashMap<u16, ((BatchId, BallotNumber), usize)> = HashMap::new();
    loop {
        tokio::time::sleep(UNDECIDED_PAUSE).await;
        let Some(installed) = coordinator.parts.ring.load() else { continue };
        let mut now = HashMap::new();
        for (slot, batch) in coordinator.parts.replica.undecided() {
            let Ok(promised) = coordinator.parts.replica.promised(slot) else { continue };
            // A newer promise says that another leader is deciding it.
            let state = (batch, promised);
            let looks = before.get(&slot).filter(|(known, _)| *known == state).map_or(1, |(_, looks)| looks + 1);
            let rank = preference_list(&installed, slot).iter().position(|&member| installed.me == Some(member));
            // One after the other, so that holders do not overtake each other.
            if rank.is_some_and(|rank| looks > 2 * rank + 1) {
                let placement_epoch = installed.view.placement_epoch(slot_token(slot));
                let concluded = coordinator.in_time(coordinator.conclude(slot, placement_epoch)).await;
                tracing::debug!(slot, ?concluded, "deciding what was left undecided");
            } else if rank.is_none() {
                let _ = coordinator.parts.replica.forget_transactions(slot).await;
            }
            now.insert(slot, (state, looks));
        }
        before = now;
    }
}
