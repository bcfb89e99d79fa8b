//! Determines whether a cross-slot transaction has committed, for a slot leader that has found one of its *intents*: writes that were
//! prepared in two-phase commit. Each intent has a [`CommitCondition`], which identifies one *attempt* to commit the transaction. The
//! condition names the home slot, and the Paxos ballot that the attempt uses in that slot.
//!
//! Any copy of the commit record can prove a commit. Only the leader of the home slot can prove an abort. It first fences the
//! attempt's ballot with a higher one, so that the attempt can no longer commit, and then reads the commit record from a quorum.

use super::error::BallotError;
use super::leader::Leader;
use super::leaders::{is_me, leader_of, leader_while_disk_full};
use super::{Transactions, back_off};
use crate::invariant::Invariant;
use crate::quorum::attempt::AttemptError;
use crate::quorum::codec::decode_object;
use crate::quorum::forward::error_from_failure;
use annulus_proto::v1::{failure, reply, request::Operation};
use annulus_store::{RequestError, commit_record};
use dynamo::preference::MemberIndex;
use dynamo::transaction::CommitCondition;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// Maximum number of cached outcomes.
const OUTCOMES_MAX: usize = 256;

/// A cache of recent outcomes (`true` means committed), so that this node asks for an outcome only once, even if several of its
/// slots have intents of the same attempt. An outcome never changes.
#[derive(Default)]
pub(super) struct Outcomes(Mutex<VecDeque<(CommitCondition, bool)>>);

impl Outcomes {
    pub(super) fn record(&self, condition: CommitCondition, is_committed: bool) {
        let mut outcomes = self.0.lock();
        if let Some((_, was_committed)) = outcomes.iter().find(|(cached, _)| *cached == condition) {
            Invariant::OutcomeNeverChanges.check(*was_committed == is_committed);
        } else {
            outcomes.truncate(OUTCOMES_MAX - 1);
            outcomes.push_front((condition, is_committed));
        }
    }

    fn get(&self, condition: CommitCondition) -> Option<bool> {
        self.0.lock().iter().find(|(cached, _)| *cached == condition).map(|(_, is_committed)| *is_committed)
    }
}

impl Transactions {
    /// Returns whether an attempt has committed, from the cache or the local commit record. Returns `None` if another node must be
    /// asked.
    pub(super) async fn known_outcome(&self, condition: CommitCondition) -> Option<bool> {
        if let Some(is_committed) = self.outcomes.get(condition) {
            return Some(is_committed);
        }
        let replica = &self.quorum.replica;
        let key = commit_record(condition.home);
        replica.data.prefetch([&key]).await;
        let record = decode_object(replica.data.local_copy(&key).ok()?.item.object).ok()?;
        // A local copy may be stale, so it cannot prove an abort.
        condition.is_met_by(&record).then_some(true)
    }

    /// Finds out whether an attempt has committed, if necessary from the leader of its home slot. Caches the result for
    /// [`known_outcome`](Self::known_outcome). The caller must not hold any slot's lock.
    pub(super) async fn learn_outcome(self: &Arc<Self>, condition: CommitCondition) -> Result<(), RequestError> {
        let query = || async {
            match self.known_outcome(condition).await {
                Some(is_committed) => Ok(is_committed),
                None => match leader_of(&self.quorum, condition.home)? {
                    leader if is_me(&self.quorum, leader) => self.determine_outcome(condition).await,
                    leader => self.request_outcome(leader, condition).await,
                },
            }
        };
        let is_committed = self.quorum.with_timeout(self.quorum.retry_on_new_ring(query)).await?;
        self.outcomes.record(condition, is_committed);
        Ok(())
    }

    async fn request_outcome(
        &self,
        member: MemberIndex,
        condition: CommitCondition,
    ) -> Result<bool, AttemptError> {
        let peer = self.quorum.peers.by_index(member).ok_or(AttemptError::Retry)?;
        let request = peer.request_until_suspected(Operation::Outcome(condition.encode()));
        match self.quorum.unless_demoted(member, condition.home, request).await.ok_or(AttemptError::Retry)? {
            Ok(reply::Result::IsCommitted(is_committed)) => Ok(is_committed),
            Ok(reply::Result::Failure(failure)) if failure.code() != failure::Code::NotAReplica => {
                let error = error_from_failure(failure);
                let may_retry = self.quorum.may_fail_over(member, condition.home, &error).await;
                Err(if may_retry { AttemptError::Retry } else { error.into() })
            }
            _ => Err(AttemptError::Retry),
        }
    }

    /// Determines whether an attempt has committed, as the leader of its home slot. If the attempt is still running, waits for it
    /// to end.
    pub(super) async fn determine_outcome(
        self: &Arc<Self>,
        condition: CommitCondition,
    ) -> Result<bool, AttemptError> {
        if let Some(substitute) = leader_while_disk_full(&self.quorum, &*self.quorum.installed()?, condition.home)
        {
            return self.request_outcome(substitute, condition).await;
        }
        let mut preemptions = 0;
        loop {
            let mut guard = self.slot(condition.home).lock.lock().await;
            if let Some(is_committed) = self.known_outcome(condition).await {
                return Ok(is_committed);
            }
            // `fence_and_read` may copy old values to other replicas, so delay garbage collection of tombstones until it is done.
            let _operation = self.quorum.replica.grace_period_guard();
            let placement = self.placement_if_serving(condition.home)?.ok_or(AttemptError::Retry)?;
            let key = commit_record(condition.home);
            match Leader::fence_and_read(self, &placement, &mut guard.leadership, condition.ballot, key).await {
                Ok(record) => {
                    let is_committed = condition.is_met_by(&record);
                    self.outcomes.record(condition, is_committed);
                    return Ok(is_committed);
                }
                Err(BallotError::DiskFull { reason, .. }) => return Err(RequestError::DiskFull(reason).into()),
                Err(BallotError::Failed(error)) => return Err(error),
                Err(_) => {
                    drop(guard);
                    preemptions += 1;
                    back_off(preemptions).await;
                }
            }
        }
    }
}
