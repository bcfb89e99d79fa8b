//! One round of a leader's requests to the replicas of its slot: sends the messages, and collects the responses.

use super::Transactions;
use super::placement::SlotPlacement;
use crate::peers::{PeerError, PeerResult, failure_reply, invalid_request};
use crate::replica::ReplicaError;
use annulus_proto::v1::{PaxosMessage, failure, reply, request::Operation};
use bytes::Bytes;
use dynamo::detector::RESENDS_MAX;
use dynamo::preference::{MemberIndex, Members};
use dynamo::transaction::{Answer, Item, Items, Message, Proposal, patch};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::HashSet;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// A round in progress. Dropping it ends the resending of requests, but their responses still reach the inbox.
pub(super) struct Round<'a> {
    transactions: &'a Arc<Transactions>,
    placement: &'a SlotPlacement,
    inbox: Arc<Inbox>,
    sent: SmallVec<Sent, 2>,
    /// Number of replicas whose response `next` has yet to return.
    outstanding: usize,
}

/// A request to another node.
struct Sent {
    member: MemberIndex,
    request: PaxosMessage,
    resends: usize,
    /// Whether the replica is expected to accept. That requires that the request is a proposal, that the replica
    /// was known to have the preceding batch, and that no response to the request has been taken yet.
    is_expected_to_accept: bool,
}

/// How a conditional proposal is shortened for the peers that support patches.
pub(super) struct Shortening {
    /// The proposal's items, if any of them is a patch.
    pub(super) patched: Option<Items>,
    /// The replicas that have presumably accepted the previous batch, although their responses have not arrived.
    /// If both batches write a large object, these replicas are not sent the previous batch's version again.
    pub(super) presumed_current: Members,
}

/// The requests of a finished round that had no response yet.
pub(super) struct Unanswered {
    inbox: Arc<Inbox>,
    expected_to_accept: Members,
}

/// The responses that have arrived and have not been taken, and the task that waits for them.
#[derive(Default)]
struct Inbox(Mutex<(Responses, Option<Waker>)>);

type Responses = SmallVec<(MemberIndex, Response), 2>;

enum Response {
    Answer(Answer),
    /// A reply that is not a Paxos answer, such as a failure or `StaleEpoch`.
    Refusal(Box<reply::Result>),
    Error(PeerError),
}

impl Inbox {
    fn push(&self, member: MemberIndex, response: Response) {
        let mut inbox = self.0.lock();
        inbox.0.push((member, response));
        let waker = inbox.1.take();
        drop(inbox);
        waker.into_iter().for_each(Waker::wake);
    }

    async fn pop(&self) -> (MemberIndex, Response) {
        poll_fn(|cx| {
            let (responses, waker) = &mut *self.0.lock();
            if responses.is_empty() {
                *waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(responses.remove(0))
        })
        .await
    }
}

impl Unanswered {
    /// Returns the replicas that have accepted the round's proposal meanwhile, and those that are still expected to.
    pub(super) fn acceptances(mut self) -> (Members, Members) {
        let (responses, _) = &*self.inbox.0.lock();
        self.expected_to_accept.retain(|member| responses.iter().all(|(responder, _)| responder != member));
        let accepted =
            responses.iter().filter(|(_, response)| matches!(response, Response::Answer(Answer::Accepted)));
        (accepted.map(|(member, _)| *member).collect(), self.expected_to_accept)
    }
}

impl From<PeerResult> for Response {
    fn from(result: PeerResult) -> Self {
        match result {
            Ok(reply::Result::Stored(_)) => Self::Answer(Answer::Accepted),
            Ok(reply::Result::PaxosAnswer(answer)) => Answer::decode(answer)
                .map_or_else(|error| Self::Refusal(invalid_request(error).into()), Self::Answer),
            Ok(refusal) => Self::Refusal(refusal.into()),
            Err(error) => Self::Error(error),
        }
    }
}

impl<'a> Round<'a> {
    pub(super) fn new(transactions: &'a Arc<Transactions>, placement: &'a SlotPlacement) -> Self {
        Self { transactions, placement, inbox: Arc::default(), sent: SmallVec::new(), outstanding: 0 }
    }

    /// Sends a message to replicas, which may include this node.
    pub(super) fn send(&mut self, members: &[MemberIndex], message: Message, shortening: Option<&Shortening>) {
        let quorum = &self.transactions.quorum;
        let placement = self.placement;
        let is_expected_to_accept = match &message {
            Message::Accept(proposal) | Message::AcceptIfCopiesMatch(proposal, _) => {
                proposal.previous_writes.iter().all(|item| item.object.is_empty())
            }
            _ => false,
        };
        let me = placement.installed.me;
        // Each form of the message is encoded at most once.
        let mut whole = None;
        let mut with_previous = None;
        let mut without_previous = None;
        let patched = shortening.and_then(|how| how.patched.as_ref());
        self.outstanding += members.len();
        for &member in members.iter().filter(|&&member| me != Some(member)) {
            let omits_previous = shortening.is_some_and(|how| how.presumed_current.contains(&member));
            let request = match &message {
                Message::AcceptIfCopiesMatch(proposal, keys) if omits_previous || patched.is_some() => {
                    let items = patched.unwrap_or(&proposal.items);
                    let encoded = if omits_previous { &mut without_previous } else { &mut with_previous };
                    encoded.get_or_insert_with(|| self.encode_shortened(proposal, keys, items, omits_previous))
                }
                _ => whole.get_or_insert_with(|| placement.paxos_message(&message, quorum.replica.clock.now())),
            };
            self.send_to_peer(member, request.clone());
            self.sent.push(Sent { member, request: request.clone(), resends: 0, is_expected_to_accept });
        }
        if let Some(me) = me.filter(|me| members.contains(me)) {
            self.answer_locally(me, message);
        }
    }

    fn encode_shortened(
        &self,
        proposal: &Proposal,
        keys: &[(Bytes, u64)],
        items: &[Item],
        omits_previous: bool,
    ) -> PaxosMessage {
        let bytes = |items: &[Item]| items.iter().map(|item| item.object.len() as u64).sum::<u64>();
        let mut shortened = Proposal { items: items.into(), ..proposal.clone() };
        let written: HashSet<_> = items.iter().filter(|_| omits_previous).map(|item| &item.key).collect();
        for item in &mut shortened.previous_writes {
            // Omit an object only if this proposal writes its key again. If the replica refuses, the next proposal
            // repairs only the keys that this one writes.
            if item.object.len() > patch::WHOLE_BYTES_MAX && written.contains(&item.key) {
                item.object = Bytes::from_static(patch::OMITTED);
            }
        }
        let message = Message::AcceptIfCopiesMatch(shortened, keys.to_vec());
        PaxosMessage {
            saved_bytes: bytes(&proposal.items).saturating_sub(bytes(items)),
            ..self.placement.paxos_message(&message, self.transactions.quorum.replica.clock.now())
        }
    }

    fn send_to_peer(&self, member: MemberIndex, request: PaxosMessage) {
        let peer = self.transactions.quorum.peers.by_index(member);
        let inbox = self.inbox.clone();
        let on_reply = move |result: PeerResult| inbox.push(member, result.into());
        // A Paxos request names a slot, so its key is empty.
        let sent = peer.ok_or(PeerError::Down).and_then(|peer| {
            peer.send(Bytes::new(), self.placement.placement_epoch, Operation::Paxos(request), on_reply)
        });
        if let Err(error) = sent {
            self.inbox.push(member, Response::Error(error));
        }
    }

    /// Uses a task, so that the local work completes even if other replicas form a quorum first.
    fn answer_locally(&self, me: MemberIndex, message: Message) {
        let transactions = self.transactions.clone();
        let inbox = self.inbox.clone();
        let slot = self.placement.slot;
        let placement_epoch = self.placement.placement_epoch;
        // This guard keeps garbage collection from removing tombstones while the task may still store an older value of a key.
        let operation = transactions.quorum.replica.grace_period_guard();
        tokio::spawn(Box::pin(async move {
            let _operation = operation;
            let answered = match transactions.answer_as_replica(slot, message, placement_epoch).await {
                Ok((answer, Some(durable))) => durable.await.map(|()| answer).map_err(ReplicaError::from),
                answered => answered.map(|(answer, _)| answer),
            };
            let refusal = |error| Response::Refusal(transactions.quorum.error_reply(error).into());
            inbox.push(me, answered.map_or_else(refusal, Response::Answer));
        }));
    }

    /// Waits for the next response. `Err` holds a reply that is not a Paxos answer. Returns `None` once all replicas have responded.
    /// Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<(MemberIndex, Result<Answer, reply::Result>)> {
        while self.outstanding > 0 {
            let (member, response) = self.inbox.pop().await;
            let mut sent = self.sent.iter_mut().find(|sent| sent.member == member);
            sent.iter_mut().for_each(|sent| sent.is_expected_to_accept = false);
            let is_resent = sent.as_ref().is_some_and(|sent| sent.resends > 0);
            let unknown = |error: &PeerError| failure_reply(failure::Code::Unknown, &error.to_string());
            let answer = match (response, sent) {
                // Resending is safe, because a replica gives the same answer to a duplicate.
                (Response::Error(PeerError::Lost), Some(sent)) if sent.resends < RESENDS_MAX => {
                    sent.resends += 1;
                    let request = sent.request.clone();
                    self.send_to_peer(member, request);
                    continue;
                }
                (Response::Answer(answer), _) => Ok(answer),
                // If a resent request fails, the replica may still have accepted an earlier copy.
                (Response::Error(_), _) if is_resent => Err(unknown(&PeerError::Lost)),
                (Response::Refusal(refusal), _) => match *refusal {
                    reply::Result::Failure(_) if is_resent => Err(unknown(&PeerError::Lost)),
                    refusal => Err(refusal),
                },
                (Response::Error(error @ (PeerError::Down | PeerError::Overloaded)), _) => {
                    Err(failure_reply(failure::Code::Unavailable, &error.to_string()))
                }
                (Response::Error(error), _) => Err(unknown(&error)),
            };
            self.outstanding -= 1;
            return Some((member, answer));
        }
        None
    }

    /// Whether `next` has returned the responses of all replicas.
    pub(super) fn is_complete(&self) -> bool {
        self.outstanding == 0
    }

    /// Ends the round. Returns `None` if all replicas have responded.
    pub(super) fn finish(self) -> Option<Unanswered> {
        // The waker would keep the memory of its task allocated.
        self.inbox.0.lock().1 = None;
        let expected = self.sent.iter().filter(|sent| sent.is_expected_to_accept).map(|sent| sent.member);
        (self.outstanding > 0).then(|| Unanswered { inbox: self.inbox, expected_to_accept: expected.collect() })
    }
}
