//! The messages between a slot's leader and its replicas: how the leader sends them, and how this node responds as a replica.
//!
//! The leader runs `CASPaxos`. Each proposal is a *batch*: the writes of one or more transactions. A `Proposer` is the leader's state
//! machine, which performs no I/O. A slot's replicas are the *members* (nodes) in its preference list. While the slot moves to other
//! nodes, it has two lists: the *serving* list, which answers reads, and a pending list. Both lists must accept a batch.

use super::{Transactions, preference_list};
use crate::coordinator::RequestError;
use crate::coordinator::attempt::{AttemptError, BallotError};
use crate::coordinator::get::encode_object;
use crate::fault_injection;
use crate::peers::{PeerError, RESENDS_MAX, failure_reply, invalid_request};
use crate::replica::{ReplicaError, slot_token};
use crate::ring_state::InstalledRing;
use crate::storage::Submitted;
use annulus_proto::v1::{Failure, PaxosMessage, failure, reply, request::Operation};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::preference::MemberIndex;
use dynamo::transaction::{Answer, BallotNumber, Item, Message, Proposer, ReplicaLists, Step};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a leader waits for the other replica after one has reported different copies. That replica may be down, and a quorum read
/// does not need it.
const MISMATCH_WAIT: Duration = Duration::from_millis(100);

/// The ring, and therefore the preference lists, that a leader uses for a slot.
pub(super) struct SlotPlacement {
    pub(super) installed: Arc<InstalledRing>,
    pub(super) slot: u16,
    /// The version (epoch) of the ring in which the slot's lists last changed.
    pub(super) placement_epoch: u64,
    /// Whether this node is in the list that currently serves the slot.
    pub(super) is_serving: bool,
}

impl SlotPlacement {
    /// Wraps a message for a replica, together with the current time.
    pub(super) fn paxos_request(&self, message: &Message, Hlc(now): Hlc) -> Operation {
        Operation::Paxos(PaxosMessage { slot: self.slot.into(), message: message.encode(), now })
    }

    /// Returns the replicas that must agree, and their quorums.
    pub(super) fn lists(&self) -> ReplicaLists {
        let placement = self.installed.placement(slot_token(self.slot));
        let mut lists = ReplicaLists::of(self.installed.view.ring(), placement);
        if fault_injection::is_enabled("transaction-without-quorum") {
            // Reduce the read quorum and all accept quorums to one replica.
            lists.reading.1 = 1;
            lists.accepting.iter_mut().for_each(|list| (list.required, list.preferred) = (1, 1));
        }
        lists
    }
}

impl Transactions {
    /// Returns the placement with which this node can lead a slot, or `None` if it is not in the serving list.
    pub(super) fn placement_if_serving(&self, slot: u16) -> Result<Option<SlotPlacement>, RequestError> {
        let placement = self.slot_placement(slot)?;
        Ok(placement.is_serving.then_some(placement))
    }

    /// Returns the current placement of a slot, whether or not this node is in the serving list.
    pub(super) fn slot_placement(&self, slot: u16) -> Result<SlotPlacement, RequestError> {
        let installed = self.cluster.installed()?;
        let is_serving = installed.me.is_some_and(|me| preference_list(&installed, slot).contains(&me));
        let placement_epoch = installed.view.placement_epoch(slot_token(slot));
        Ok(SlotPlacement { installed, slot, placement_epoch, is_serving })
    }

    /// Fails if this node's storage is broken, or if it can connect to no other replica. A takeover would then only preempt a healthy
    /// leader, which may still reach this node.
    pub(super) fn check_can_lead(&self, placement: &SlotPlacement) -> Result<(), RequestError> {
        if self.cluster.replica.committer().is_broken() {
            return Err(RequestError::Storage(String::from("storage has failed; the node must restart")));
        }
        let ((replicas, need), peers) = (placement.lists().reading, &self.cluster.peers);
        let others = replicas.iter().filter_map(|&member| peers.by_index(member));
        if need <= 1 || others.clone().any(|peer| peer.is_connected() || peer.is_connecting()) {
            return Ok(());
        }
        let missing: Vec<_> = others.map(|peer| format!("{} ({})", peer.name(), PeerError::Down)).collect();
        Err(RequestError::Unavailable { got: 1, need, missing: missing.join(", ") })
    }

    /// Sends the proposer's messages to all replicas and passes their responses to it, until it has a result. If a replica has
    /// promised a higher ballot, raises `highest_ballot` to that ballot.
    ///
    /// If the leader computed a batch from its own copies of the keys, without a quorum read, it first sends `AcceptIfCopiesMatch`
    /// to the other replicas. Once one of them accepts, the proposer returns `AcceptLocally`, and then `Decided`.
    ///
    /// `DiskFull` is not returned if any replica may have accepted the batch without saying so (`is_uncertain`).
    pub(super) async fn run_proposer(
        self: &Arc<Self>,
        placement: &SlotPlacement,
        highest_ballot: &mut BallotNumber,
        proposer: &mut Proposer,
    ) -> Result<Step, BallotError> {
        let (mut newer_epoch, mut failures) = (None, Vec::new());
        loop {
            // Each round of messages gets its own timeout, because both the prepare and the accept phase may wait for slow disks.
            let mut deadline = Instant::now() + self.cluster.limits.replica_timeout * 2;
            let round = proposer.round();
            let requests = proposer
                .messages()
                .into_iter()
                .map(|(member, message)| self.send_to_replica(placement, member, message));
            let mut answers: FuturesUnordered<_> = requests.collect();
            let (mut disk_full, mut is_uncertain, mut is_accepted) = (None, false, false);
            let step = loop {
                let Ok(Some((member, answer))) = timeout_at(deadline, answers.next()).await else {
                    failures.push(String::from("timed out waiting for a response"));
                    is_uncertain = true;
                    break proposer.time_out();
                };
                let answer = answer.map_err(|refusal| {
                    let reason = match refusal {
                        reply::Result::StaleEpoch(stale) => {
                            newer_epoch = newer_epoch.max(Some(stale.epoch));
                            String::from("the replicas of the hash slot have changed")
                        }
                        reply::Result::Failure(Failure { code, message, .. }) => {
                            match failure::Code::try_from(code) {
                                Ok(failure::Code::DiskFull) => disk_full = Some(message.clone()),
                                Ok(failure::Code::Unknown | failure::Code::Storage) | Err(_) => {
                                    is_uncertain = true
                                }
                                Ok(_) => {}
                            }
                            message
                        }
                        _ => PeerError::Protocol.to_string(),
                    };
                    failures.push(format!("{} ({reason})", placement.installed.name(member)));
                });
                // Record an acceptance even if it comes from the pending list. Once that list becomes the serving list, this one
                // acceptance may be enough for a later leader to find the batch and decide it.
                is_accepted |= answer.is_ok();
                match proposer.on_reply(round, member, answer.ok()) {
                    Step::Waiting if proposer.has_mismatch() => {
                        deadline = deadline.min(Instant::now() + MISMATCH_WAIT)
                    }
                    Step::Waiting => {}
                    // A `DiskFull` error must say whether any replica has accepted the batch, so wait for the remaining responses.
                    Step::Failed { .. } if disk_full.is_some() && !answers.is_empty() => {}
                    Step::AcceptLocally(me, message) => {
                        answers.push(self.send_to_replica(placement, me, *message))
                    }
                    step => break step,
                }
            };
            match step {
                Step::Send | Step::Waiting | Step::AcceptLocally(..) => {}
                Step::TookOver | Step::Read(_) | Step::Decided(..) | Step::Prepared(_) | Step::InDoubt(_) => {
                    return Ok(step);
                }
                Step::Preempted(promised) => {
                    *highest_ballot = promised.max(*highest_ballot);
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

    /// Sends a message to a replica, which may be this node, and waits for its answer. `Err` holds a reply that is not a Paxos answer,
    /// such as a failure or `StaleEpoch`.
    async fn send_to_replica(
        self: &Arc<Self>,
        placement: &SlotPlacement,
        member: MemberIndex,
        message: Message,
    ) -> (MemberIndex, Result<Answer, reply::Result>) {
        if placement.installed.me == Some(member) {
            return (member, self.answer_locally(placement, message).await);
        }
        let answer = match self.cluster.peers.by_index(member) {
            Some(peer) => {
                let request = || placement.paxos_request(&message, self.cluster.replica.now());
                // A Paxos request names a slot, so its key is empty.
                let send = || peer.request(Bytes::new(), placement.placement_epoch, request());
                let mut answer = send().await;
                // Resending is safe, because a replica gives the same answer to a duplicate. If a retry is refused, keep the `Lost`
                // error, because the replica may have accepted an earlier message.
                for _ in 0..RESENDS_MAX {
                    if !matches!(answer, Err(PeerError::Lost)) {
                        break;
                    }
                    match send().await {
                        Ok(reply::Result::Failure(_))
                        | Err(PeerError::Down | PeerError::Overloaded | PeerError::Protocol) => break,
                        retried => answer = retried,
                    }
                }
                answer
            }
            None => Err(PeerError::Down),
        };
        let answer = match answer {
            Ok(reply::Result::Stored(_)) => Ok(Answer::Accepted),
            Ok(reply::Result::PaxosAnswer(answer)) => Answer::decode(answer).map_err(invalid_request),
            Ok(refusal) => Err(refusal),
            Err(error @ (PeerError::Down | PeerError::Overloaded)) => {
                Err(failure_reply(failure::Code::Unavailable, &error.to_string()))
            }
            Err(error) => Err(failure_reply(failure::Code::Unknown, &error.to_string())),
        };
        (member, answer)
    }

    async fn answer_locally(
        self: &Arc<Self>,
        placement: &SlotPlacement,
        message: Message,
    ) -> Result<Answer, reply::Result> {
        let transactions = self.clone();
        let (slot, placement_epoch) = (placement.slot, placement.placement_epoch);
        // This guard keeps garbage collection from removing tombstones while the task below may still store an older value of a key.
        let operation = self.cluster.replica.grace_period_guard();
        // Use a task, so that the local work completes even if other replicas form a quorum first.
        let answered = tokio::spawn(async move {
            let _operation = operation;
            let (answer, durable) = transactions.answer_as_replica(slot, message, placement_epoch).await?;
            if let Some(durable) = durable {
                durable.await?;
            }
            Ok::<_, ReplicaError>(answer)
        });
        match answered.await {
            Ok(answer) => answer.map_err(|error| self.cluster.error_reply(error)),
            Err(error) => Err(failure_reply(failure::Code::Unknown, &error.to_string())),
        }
    }

    /// Responds to a leader as a replica of its slot. If the result includes a `Submitted` write, the caller must wait until that
    /// write is durable before it sends the answer: see [`Replica::handle_message`].
    ///
    /// [`Replica::handle_message`]: crate::replica::Replica::handle_message
    pub(super) async fn answer_as_replica(
        self: &Arc<Self>,
        slot: u16,
        mut message: Message,
        placement_epoch: u64,
    ) -> Result<(Answer, Option<Submitted>), ReplicaError> {
        if let Message::Accept(proposal) | Message::AcceptIfCopiesMatch(proposal, _) = &mut message {
            // The proposal may replace an accepted batch whose outcome this replica has missed. In that case, read that batch's keys
            // from a quorum, so that its writes are not lost.
            let missing_keys = self.cluster.replica.missing_keys(slot, proposal)?;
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
        let answer = self.cluster.replica.handle_message(slot, message, placement_epoch).await?;
        // Revoke the read leases that this node has granted. Otherwise a lease holder could miss a decided batch and serve stale
        // values. The leader may keep its lease, because it applies the batch before it replies to any client.
        if let Some(leader) = leader.filter(|_| !fault_injection::is_enabled("batches-ignore-lease-holders")) {
            self.cluster.revoke_leases(slot, Some(leader.node())).await;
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
                installed: self.cluster.installed().ok()?,
                slot,
                placement_epoch,
                is_serving: true,
            };
            self.cluster.replica.prefetch(&keys).await;
            let local_copies =
                keys.iter().map(|key| self.cluster.replica.local_copy(key)).collect::<Result<Vec<_>, _>>().ok()?;
            let mut reader = Box::new(Proposer::for_catch_up(placement.lists(), ballot, local_copies));
            let Ok(Step::Read(objects)) =
                self.run_proposer(&placement, &mut BallotNumber::default(), &mut reader).await
            else {
                return None;
            };
            Some(objects.into_iter().map(|(key, object)| Item { key, object: encode_object(&object) }).collect())
        })
    }
}
