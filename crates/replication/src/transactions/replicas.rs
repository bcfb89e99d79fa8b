//! The exchange between a slot's leader and its replicas: how the leader runs its rounds, and how this node responds as a replica.
//!
//! The leader runs `CASPaxos`. Each proposal is a *batch*: the writes of one or more transactions. A `Proposer` is the leader's state
//! machine, which performs no I/O. A slot's replicas are the *members* (nodes) in its preference list. While the slot moves to other
//! nodes, it has two lists: the *serving* list, which answers reads, and a pending list. Both lists must accept a batch.

use super::Transactions;
use super::error::BallotError;
use super::placement::SlotPlacement;
use super::round::{Round, Shortening, Unanswered};
use crate::peers::PeerError;
use crate::quorum::attempt::AttemptError;
use crate::quorum::codec::encode_object;
use crate::replica::ReplicaError;
use crate::storage::Submitted;
use annulus_proto::v1::{Failure, failure, reply};
use annulus_store::RequestError;
use bytes::Bytes;
use dynamo::preference::Members;
use dynamo::transaction::{Answer, BallotNumber, Item, Message, Proposer, Step};
use futures::future::BoxFuture;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a leader waits for the other replica after one has reported different copies. That replica may be down, and a quorum read
/// does not need it.
const MISMATCH_WAIT: Duration = Duration::from_millis(100);

/// What a leader has learned in its past rounds.
#[derive(Default)]
pub(super) struct PastRounds {
    /// The highest ballot seen.
    pub(super) highest_ballot: BallotNumber,
    /// The ballot and round of the last proposal that a quorum has accepted, and its requests to the other replicas.
    last_proposal: Option<(BallotNumber, u64, Unanswered)>,
}

impl PastRounds {
    /// Tells the proposer which replicas have accepted its last proposal after a quorum had already done so.
    /// Returns the replicas that have not responded yet, but are expected to accept.
    ///
    /// A replica is expected to accept only if it was known to have the batch before that proposal. A replica that
    /// has fallen behind is therefore sent the previous batch's objects two proposals later, however late its
    /// refusals arrive.
    pub(super) fn report_late_acceptances(&mut self, proposer: &mut Proposer) -> Members {
        let last_proposal = self.last_proposal.take().filter(|(ballot, ..)| *ballot == proposer.ballot());
        let Some((_, round, unanswered)) = last_proposal else { return Members::new() };
        let (accepted, expected) = unanswered.acceptances();
        accepted.into_iter().for_each(|member| proposer.record_late_acceptance(round, member));
        expected
    }
}

/// Describes a reply that is not a Paxos answer.
fn reason_for(refusal: reply::Result) -> String {
    match refusal {
        reply::Result::StaleEpoch(_) => String::from("the replicas of the hash slot have changed"),
        reply::Result::Failure(Failure { message, .. }) => message,
        _ => PeerError::Protocol.to_string(),
    }
}

impl Transactions {
    /// Fails if this node's storage is broken, or if it can connect to no other replica. A takeover would then only preempt a healthy
    /// leader, which may still reach this node.
    pub(super) fn check_can_lead(&self, placement: &SlotPlacement) -> Result<(), RequestError> {
        if self.quorum.replica.committer().is_broken() {
            return Err(RequestError::Storage(String::from("storage has failed; the node must restart")));
        }
        let (replicas, need) = placement.lists().reading;
        let peers = &self.quorum.peers;
        let others = replicas.iter().filter_map(|&member| peers.by_index(member));
        if need <= 1 || others.clone().any(|peer| peer.is_connected() || peer.is_connecting()) {
            return Ok(());
        }
        let missing: Vec<_> = others.map(|peer| format!("{} ({})", peer.name(), PeerError::Down)).collect();
        Err(RequestError::Unavailable { got: 1, need, missing: missing.join(", ") })
    }

    /// Sends the proposer's messages to all replicas and passes their responses to it, until it has a result.
    ///
    /// If the leader computed a batch from its own copies of the keys, without a quorum read, it first sends `AcceptIfCopiesMatch`
    /// to the other replicas, shortened by `shortening`. Once one of them accepts, the proposer returns
    /// `AcceptLocally`, and then `Decided`.
    ///
    /// `DiskFull` is not returned if any replica may have accepted the batch without saying so (`is_uncertain`).
    pub(super) async fn run_proposer(
        self: &Arc<Self>,
        placement: &SlotPlacement,
        past_rounds: &mut PastRounds,
        proposer: &mut Proposer,
        shortening: Option<&Shortening>,
    ) -> Result<Step, BallotError> {
        let mut newer_epoch = None;
        let mut failures = Vec::new();
        loop {
            // Each round of messages gets its own timeout, because both the prepare and the accept phase may wait for slow disks.
            let mut timer = pin!(sleep(self.quorum.limits.replica_timeout * 2));
            let round = proposer.round();
            let mut requests = Round::new(self, placement);
            proposer.broadcasts().for_each(|(members, message)| requests.send(&members, message, shortening));
            let mut disk_full = None;
            let mut is_uncertain = false;
            let mut is_accepted = false;
            let step = loop {
                let response = tokio::select! {
                    biased;
                    response = requests.next() => response,
                    () = &mut timer => None,
                };
                let Some((member, answer)) = response else {
                    failures.push(String::from("timed out waiting for a response"));
                    is_uncertain = true;
                    break proposer.time_out();
                };
                let answer = answer.map_err(|refusal| {
                    match &refusal {
                        reply::Result::StaleEpoch(stale) => newer_epoch = newer_epoch.max(Some(stale.epoch)),
                        reply::Result::Failure(failure) => match failure::Code::try_from(failure.code) {
                            Ok(failure::Code::DiskFull) => disk_full = Some(failure.message.clone()),
                            Ok(failure::Code::Unknown | failure::Code::Storage) | Err(_) => is_uncertain = true,
                            Ok(_) => {}
                        },
                        _ => {}
                    }
                    failures.push(format!("{} ({})", placement.installed.name(member), reason_for(refusal)));
                });
                // Record an acceptance even if it comes from the pending list. Once that list becomes the serving list, this one
                // acceptance may be enough for a later leader to find the batch and decide it.
                is_accepted |= answer.is_ok();
                match proposer.on_reply(round, member, answer.ok()) {
                    Step::Waiting if proposer.has_mismatch() => {
                        let deadline = timer.deadline().min(Instant::now() + MISMATCH_WAIT);
                        timer.as_mut().reset(deadline);
                    }
                    Step::Waiting => {}
                    // A `DiskFull` error must say whether any replica has accepted the batch, so wait for the remaining responses.
                    Step::Failed { .. } if disk_full.is_some() && !requests.is_complete() => {}
                    Step::AcceptLocally(me, message) => requests.send(&[me], *message, shortening),
                    step => break step,
                }
            };
            match step {
                Step::Send | Step::Waiting | Step::AcceptLocally(..) => {}
                Step::TookOver | Step::Read(_) | Step::InDoubt(_) => return Ok(step),
                Step::Decided(..) | Step::Prepared(_) => {
                    // A takeover may decide a batch without proposing it. Its late responses may be large.
                    let unanswered = requests.finish().filter(|_| proposer.has_proposed());
                    past_rounds.last_proposal = unanswered.map(|requests| (proposer.ballot(), round, requests));
                    return Ok(step);
                }
                Step::Preempted(promised) => {
                    past_rounds.highest_ballot = promised.max(past_rounds.highest_ballot);
                    return Err(BallotError::Preempted);
                }
                Step::Failed { .. } if proposer.has_mismatch() => return Err(BallotError::CopiesDiffer),
                Step::Failed { got, need } => {
                    if let Some(reason) = disk_full.filter(|_| newer_epoch.is_none() && !is_uncertain) {
                        return Err(BallotError::DiskFull { reason, is_accepted });
                    }
                    let error = RequestError::Unavailable { got, need, missing: failures.join(", ") };
                    return Err(newer_epoch.map_or(error.into(), AttemptError::RingChanged).into());
                }
            }
        }
    }

    /// Responds to a leader as a replica of its slot. If the result includes a `Submitted` write, the caller must wait until that
    /// write is durable before it sends the answer: see [`Acceptor::handle_message`].
    ///
    /// [`Acceptor::handle_message`]: crate::replica::Acceptor::handle_message
    pub(super) async fn answer_as_replica(
        self: &Arc<Self>,
        slot: u16,
        mut message: Message,
        placement_epoch: u64,
    ) -> Result<(Answer, Option<Submitted>), ReplicaError> {
        if let Message::Accept(proposal) | Message::AcceptIfCopiesMatch(proposal, _) = &mut message {
            // The proposal may replace an accepted batch whose outcome this replica has missed. In that case, read that batch's keys
            // from a quorum, so that its writes are not lost.
            let missing_keys = self.quorum.replica.acceptor.missing_keys(slot, proposal)?;
            if !missing_keys.is_empty() {
                let objects = self.read_as_replica(slot, placement_epoch, proposal.ballot, missing_keys).await;
                proposal.previous_writes.extend(objects.ok_or(ReplicaError::Undecided)?);
            }
        }
        let leader = match &message {
            Message::Prepare(ballot) => Some(ballot.actor),
            Message::Accept(proposal) | Message::AcceptIfCopiesMatch(proposal, _) => Some(proposal.ballot.actor),
            Message::Read { .. } | Message::Decided(_) => None,
        };
        let answer = self.quorum.replica.acceptor.handle_message(slot, message, placement_epoch).await?;
        // Revoke the read leases that this node has granted. Otherwise a lease holder could miss a decided batch and serve stale
        // values. The leader may keep its lease, because it applies the batch before it replies to any client.
        if let Some(leader) = leader {
            self.quorum.revoke_leases(slot, Some(leader.node())).await;
        }
        Ok(answer)
    }

    /// Reads keys from a quorum, using the leader's `ballot` although this node may not be the leader. Returns `None` if too few
    /// replicas are reachable, the lists have changed, or a replica has promised a higher ballot.
    fn read_as_replica(
        self: &Arc<Self>,
        slot: u16,
        placement_epoch: u64,
        ballot: BallotNumber,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'_, Option<Vec<Item>>> {
        Box::pin(async move {
            let placement = SlotPlacement {
                installed: self.quorum.installed().ok()?,
                slot,
                placement_epoch,
                is_serving: true,
            };
            self.quorum.replica.data.prefetch(&keys).await;
            let local_copies = keys
                .iter()
                .map(|key| self.quorum.replica.data.local_copy(key))
                .collect::<Result<Vec<_>, _>>()
                .ok()?;
            let mut reader = Box::new(Proposer::for_catch_up(placement.lists(), ballot, local_copies));
            let Ok(Step::Read(objects)) =
                self.run_proposer(&placement, &mut PastRounds::default(), &mut reader, None).await
            else {
                return None;
            };
            Some(objects.into_iter().map(|(key, object)| Item { key, object: encode_object(&object) }).collect())
        })
    }
}
