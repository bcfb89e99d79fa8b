//! Recovers undecided batches. A leader that crashes or is partitioned may leave its last batch undecided. Rebalancing also uses
//! recovery, to decide a slot's last batch again before the slot's preference lists change.
//!
//! A slot has one preference list, and a second one while it moves to other nodes.

use super::error::BallotError;
use super::leader::Leader;
use super::{Transactions, back_off};
use crate::quorum::attempt::AttemptError;
use crate::quorum::preference_list;
use crate::replica::slot_token;
use annulus_store::RequestError;
use dynamo::token::SLOTS;
use dynamo::transaction::{BallotNumber, BatchId};
use futures::StreamExt;
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks for undecided batches.
const RECOVERY_INTERVAL: Duration = Duration::from_millis(500);
/// A sick node waits this many more checks. It has probably just missed the decision, and would preempt a healthy leader.
const SICK_EXTRA_CHECKS: usize = 60;
/// Number of checks over which the receipts of all slots are examined once.
const EXPIRY_ROUNDS: u16 = 32;
/// Maximum number of slots that are [recovered](Transactions::recover_slot) concurrently.
pub(super) const RECOVERY_CONCURRENCY: usize = 64;

impl Transactions {
    /// Recovers a slot: ensures that its last batch has been decided by the preference lists of `placement_epoch`. Takes over as the
    /// slot's leader if necessary. Does nothing if this node has never accepted a batch for the slot.
    pub(super) async fn recover_slot(
        self: &Arc<Self>,
        slot: u16,
        placement_epoch: u64,
    ) -> Result<(), AttemptError> {
        let is_done = || self.quorum.replica.acceptor.is_decided_in_epoch(slot, placement_epoch);
        let mut preemptions = 0;
        while !is_done()? {
            let mut guard = self.slot(slot).lock.lock().await;
            // The lock's previous owner may have decided a batch.
            if is_done()? {
                break;
            }
            // Delay garbage collection of tombstones while this node passes values on to other replicas.
            let _operation = self.quorum.replica.grace_period_guard();
            let placement =
                self.placement_if_serving(slot)?.filter(|placement| placement.placement_epoch == placement_epoch);
            let placement = placement.ok_or(AttemptError::Retry)?;
            // Force a takeover by discarding the current ballot. A takeover always decides a batch if it has to *fence* a ballot, that
            // is, settle that ballot's batches. Any ballot has this effect, so pass the lowest.
            guard.leadership.proposer = None;
            let ballot_to_fence = Some(BallotNumber::default());
            let taken_over = Leader::begin(self, &placement, &mut guard.leadership, ballot_to_fence).await;
            let Err(error) = taken_over.map(Leader::keep_ballot) else { break };
            drop(guard);
            match error {
                // The slot has prepared writes of a cross-slot transaction. Ask the transaction's home slot for the outcome.
                BallotError::InDoubt(condition) => Box::pin(self.learn_outcome(condition)).await?,
                BallotError::Preempted
                | BallotError::CopiesDiffer
                | BallotError::Flushed
                | BallotError::ValueExpired
                | BallotError::Abandoned
                | BallotError::Blocked(_) => {
                    preemptions += 1;
                    back_off(preemptions).await;
                }
                BallotError::DiskFull { reason, .. } => return Err(RequestError::DiskFull(reason).into()),
                BallotError::Failed(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Tries to decide the undecided batches of some slots.
    pub(super) async fn recover_slots(self: &Arc<Self>, slots: Vec<u16>) {
        let Ok(installed) = &self.quorum.installed() else { return };
        let recover = |slot| async move {
            let placement_epoch = installed.view.placement_epoch(slot_token(slot));
            let recovered = self.quorum.with_timeout(self.recover_slot(slot, placement_epoch)).await;
            tracing::debug!(slot, ?recovered, "recovering an undecided batch");
        };
        futures::stream::iter(slots).for_each_concurrent(RECOVERY_CONCURRENCY, recover).await;
    }
}

/// Decides batches that remain undecided on this node for longer than a healthy leader takes. The leader may have crashed, or its
/// decision may not have reached this node. Also drops the stored replies of slots that have become idle.
pub fn recover_pending_transactions(transactions: Arc<Transactions>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let acceptor = &transactions.quorum.replica.acceptor;
        // For each slot: its undecided batch and promised ballot, and the number of consecutive checks that found them unchanged.
        let mut previous: HashMap<u16, ((BatchId, BallotNumber), usize)> = HashMap::new();
        for round in (0..EXPIRY_ROUNDS).cycle() {
            tokio::time::sleep(RECOVERY_INTERVAL).await;
            let Some(installed) = transactions.quorum.ring.load() else { continue };
            let mut current = HashMap::new();
            let mut overdue = Vec::new();
            for (slot, batch) in acceptor.undecided() {
                let Ok(promised) = acceptor.promised(slot) else { continue };
                // A newer promise means that another leader is deciding the batch, so `checks` restarts at 1.
                let state = (batch, promised);
                let checks =
                    previous.get(&slot).filter(|(seen, _)| *seen == state).map_or(1, |(_, checks)| checks + 1);
                let peers = &transactions.quorum.peers;
                let ranked = peers.ranked(preference_list(&installed, slot));
                let rank = ranked.iter().position(|&member| installed.me == Some(member));
                let extra_checks = if peers.diagnosis().is_dispensable { SICK_EXTRA_CHECKS } else { 0 };
                // Stagger recovery by rank, so that replicas do not preempt each other.
                if rank.is_some_and(|rank| checks > 2 * rank + 1 + extra_checks) {
                    overdue.push(slot);
                } else if rank.is_none() {
                    // This node no longer serves the slot, so remove the slot's Paxos state. The call does nothing if the node is in the
                    // second list of a moving slot.
                    let _ = acceptor.remove_transaction_record(slot).await;
                }
                current.insert(slot, (state, checks));
            }
            transactions.recover_slots(overdue).await;
            previous = current;
            transactions.expire_receipts((round..SLOTS).step_by(EXPIRY_ROUNDS.into()));
            acceptor.drop_stored_replies(transactions.quorum.replica.lifetimes.reply).await;
        }
    })
}
