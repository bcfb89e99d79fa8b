//! Sends the queries of a quorum read, and passes their responses to its [`ReadMachine`], which decides.

use super::{KeyRead, QuorumRead, large};
use crate::peers::{Outage, Peer, PeerError, PeerResult};
use crate::quorum::QuorumClient;
use crate::quorum::attempt::AttemptError;
use crate::replica::{HashedValue, ReplicaError};
use crate::ring_state::InstalledRing;
use annulus_proto::v1::{Found, Read, failure, read, reply, request::Operation};
use annulus_store::{Consistency, RequestError};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::preference::MemberIndex;
use dynamo::read::{
    Ask, Cause, Content, End, Event, Failure, Local, Outcome, Plan, Query, ReadMachine, Response, Summary,
    Surroundings, Wanted,
};
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Interval between checks for a stalled replica. A stall triggers a hedged read from another replica.
pub(super) const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl QuorumRead {
    /// `started` is set if the read has already waited as part of a group.
    pub(super) fn start(
        quorum: &Arc<QuorumClient>,
        installed: Arc<InstalledRing>,
        key_read: KeyRead,
        options: Consistency,
        started: Option<Instant>,
    ) -> Arc<Self> {
        // Take the guard before reading anything. The read may see a deleted value, whose tombstone must outlive read repair.
        let operation = quorum.replica.grace_period_guard();
        let now = Instant::now();
        let waited =
            started.map_or(Duration::ZERO, |started| (now - started).min(quorum.limits.replica_timeout / 2));
        let KeyRead { token, needed, accepts_lease, nearby, .. } = key_read;
        let list = &installed.placement(token).preference;
        let mut order = quorum.peers.query_order(&installed, list);
        order.sort_by_key(|&member| nearby != Some(member));
        let plan = Plan { list, order, needed, wanted: key_read.wanted.clone(), accepts_lease };
        let (local, local_copy) = key_read.read_local_copy(quorum, &installed);
        let quorum_read = Arc::new(Self {
            machine: Mutex::new(ReadMachine::start(plan, local)),
            quorum: quorum.clone(),
            sloppy: installed.view.ring().quorums.sloppy && !options.strict,
            installed,
            key_read,
            started: now - waited,
            local_copy,
            client: AtomicWaker::new(),
            operation,
        });
        quorum_read.send_queries(&mut quorum_read.machine.lock());
        quorum_read
    }

    /// Waits until enough replicas have responded. If a replica stalls, queries an additional replica.
    pub(super) async fn wait_for_quorum(self: &Arc<Self>) -> Result<(), AttemptError> {
        let limits = &self.quorum.limits;
        let deadline = self.started + limits.request_timeout;
        let mut next_check = self.started;
        while next_check < deadline {
            next_check = deadline.min(next_check + STALL_CHECK_INTERVAL);
            // `failure` is `None` if the read is still in progress at `next_check`.
            let failure = match timeout_at(next_check, self.wait_for_outcome()).await {
                Ok(Err(AttemptError::Request(failure))) => Some(failure),
                Ok(outcome) => return outcome,
                Err(_) => None,
            };
            self.check_for_stalls(next_check - self.started);
            // Probe whether the replicas that have not responded are down. If so, fallbacks may respond in their place.
            // `query_fallbacks` returns whether the quorum was reached. Both futures are boxed to keep this function's future small.
            let outage = Box::pin(self.check_outage()).await;
            if outage == Some(Outage::Confirmed) && Box::pin(self.query_fallbacks()).await {
                return Ok(());
            }
            if let Some(failure) = failure {
                let should_retry = self.machine.lock().should_retry(outage == Some(Outage::Unconfirmed));
                return Err(if should_retry { AttemptError::Retry } else { failure.into() });
            }
        }
        Err(RequestError::TimedOut(limits.request_timeout).into())
    }

    /// Waits until the read is complete or can no longer be completed.
    async fn wait_for_outcome(&self) -> Result<(), AttemptError> {
        poll_fn(|cx| {
            let machine = self.machine.lock();
            match machine.outcome() {
                Outcome::Waiting => {
                    self.client.register(cx.waker());
                    Poll::Pending
                }
                Outcome::Complete => Poll::Ready(Ok(())),
                Outcome::RingChanged(epoch) => Poll::Ready(Err(AttemptError::RingChanged(epoch))),
                Outcome::Failed => Poll::Ready(Err(self.describe_failure(&machine).into())),
            }
        })
        .await
    }

    fn describe_failure(&self, machine: &ReadMachine) -> RequestError {
        let describe = |Failure { member, reason, .. }: &Failure| {
            let name = if self.installed.me == Some(*member) { "this node" } else { self.installed.name(*member) };
            format!("{name} ({reason})")
        };
        let (got, need) = machine.progress();
        RequestError::Unavailable {
            got,
            need,
            missing: Vec::from_iter(machine.failures().iter().map(describe)).join(", "),
        }
    }

    fn check_for_stalls(self: &Arc<Self>, waited: Duration) {
        let is_stalled = |member: &MemberIndex| {
            let peer = self.quorum.peers.by_index(*member);
            peer.is_some_and(|peer| peer.health().stalled_for() >= STALL_CHECK_INTERVAL)
        };
        let mut machine = self.machine.lock();
        machine.handle(Event::Delayed);
        self.send_queries(&mut machine);
        if waited >= self.quorum.limits.replica_timeout / 2 || machine.queried().iter().any(is_stalled) {
            machine.handle(Event::Stalled);
            self.send_queries(&mut machine);
        }
    }

    fn send_queries(self: &Arc<Self>, machine: &mut ReadMachine) {
        while let Some(Query { member, ask }) = machine.next_query(&**self) {
            if let Err(error) = self.send_query(member, ask) {
                let cause = if error == PeerError::Overloaded { Cause::Overloaded } else { Cause::Unreachable };
                machine.handle(Event::Ended(member, End::NotSent(cause, error.to_string())));
            }
        }
    }

    fn send_query(self: &Arc<Self>, member: MemberIndex, ask: Ask) -> Result<(), PeerError> {
        let peer = self.quorum.peers.by_index(member).ok_or(PeerError::Down)?;
        if self.key_read.is_lease_eligible {
            // With a lease from this peer, the query would be unnecessary. After repeated misses, the coordinator requests a lease.
            self.quorum.record_lease_miss(&peer);
        }
        let read = match ask {
            Ask::Object => self.request(),
            // Do not ask for a read under a lease: a hash alone would not complete the read, even from a
            // leaseholder.
            Ask::Hash => Read { accepts_summary: true, accepts_lease: false, ..self.request() },
            Ask::Reply(command) => {
                let now_ms = self.quorum.replica.clock.now_ms();
                Read { accepts_summary: true, command, now_ms, ..self.request() }
            }
        };
        let quorum_read = self.clone();
        let queried = peer.clone();
        self.send(&peer, read, move |response| match response {
            Ok(reply::Result::TooLarge(bytes)) => quorum_read.fetch_large(member, queried, bytes),
            response => quorum_read.on_response(member, response),
        })
    }

    /// Returns a request for the object. If that is large, the replica returns only its size.
    pub(super) fn request(&self) -> Read {
        let items = vec![self.key_read.item(self.local_copy.as_ref())];
        let bytes_max = large::SMALL_BYTES_MAX as u64;
        Read { items, bytes_max, accepts_lease: self.key_read.accepts_lease, ..Read::default() }
    }

    pub(super) fn send(
        &self,
        peer: &Arc<Peer>,
        read: Read,
        on_reply: impl FnOnce(PeerResult) + Send + 'static,
    ) -> Result<(), PeerError> {
        // The key is in the item, so the request's own key is empty.
        peer.send(Bytes::new(), self.key_read.placement_epoch, Operation::Read(read), on_reply)
    }

    /// Passes a member's response to the machine.
    pub(super) fn on_response(self: &Arc<Self>, member: MemberIndex, response: PeerResult) {
        let mut machine = self.machine.lock();
        if self.key_read.accepts_lease && machine.first_queried() == Some(member) {
            let is_leased = matches!(&response, Ok(reply::Result::Found(found)) if found.is_leased);
            self.quorum.lease_predictor.record(member, is_leased, self.started);
        }
        machine.handle(Event::Ended(member, self.end_of_query(response)));
        self.send_queries(&mut machine);
        let outcome = machine.outcome();
        drop(machine);
        if outcome != Outcome::Waiting {
            self.client.wake();
        }
    }

    fn end_of_query(&self, response: PeerResult) -> End {
        let failed = |error: PeerError| End::Failed(Cause::Unreachable, error.to_string());
        match response {
            Ok(reply::Result::Found(found)) => {
                self.parse(found).map_or_else(|| failed(PeerError::Protocol), End::Response)
            }
            Ok(reply::Result::StaleEpoch(stale)) => End::RingChanged(stale.epoch),
            Ok(reply::Result::Failure(failure)) => {
                let cause = match failure.code() {
                    failure::Code::Storage => Cause::Storage,
                    failure::Code::Unavailable | failure::Code::NotAReplica => Cause::Unready,
                    _ => Cause::Overloaded,
                };
                End::Failed(cause, failure.message)
            }
            Ok(_) => failed(PeerError::Protocol),
            Err(error @ PeerError::Lost) => End::StreamClosed(error.to_string()),
            Err(error) => failed(error),
        }
    }

    /// Returns `None` if a response lacks what was requested.
    fn parse(&self, mut found: Found) -> Option<Response> {
        let content = match (found.summary, found.objects.pop()) {
            (Some(_), _) if self.key_read.wanted == Wanted::Objects => return None,
            (Some(summary), _) => Content::Summary(Summary {
                hash: summary.hash,
                reply: summary.reply,
                flushed: Hlc(summary.flushed),
            }),
            (None, Some(found)) => Content::Object(found.object),
            // A replica omits an object that equals the local copy.
            (None, None) => Content::Object(self.local_copy.as_ref()?.value.clone()),
        };
        Some(Response { content, is_leased: found.is_leased, lease_holders: found.lease_holders })
    }
}

impl Surroundings for QuorumRead {
    fn is_up(&self, member: MemberIndex) -> bool {
        self.quorum.peers.by_index(member).is_some_and(|peer| peer.is_up())
    }

    fn predicts_lease(&self, member: MemberIndex) -> bool {
        self.quorum.lease_predictor.predicts_lease(member, self.started)
    }
}

impl KeyRead {
    pub(super) fn item(&self, local_copy: Option<&HashedValue>) -> read::Item {
        let requester_hash = local_copy.map(|copy| copy.hash);
        read::Item { key: self.key.clone(), placement_epoch: self.placement_epoch, requester_hash }
    }

    /// Returns this node's part in the read, and its copy if it has read one.
    fn read_local_copy(&self, quorum: &QuorumClient, installed: &InstalledRing) -> (Local, Option<HashedValue>) {
        let Some((me, permit)) = installed.me.zip(self.read_permit) else {
            let is_replica =
                installed.me.is_some_and(|me| installed.placement(self.token).preference.contains(&me));
            return (if is_replica { Local::Unready } else { Local::Outsider }, None);
        };
        match quorum.replica.read(permit, |local| local.object(self.token, &self.key, self.placement_epoch)) {
            Ok(Some(copy)) => {
                let lease_holders = quorum.replica.read_leases.holders(self.token.slot(), Instant::now());
                (Local::Copy { me, object: copy.value.clone(), lease_holders }, Some(copy))
            }
            // After a failed commit, restart the read as after a ring change.
            Ok(None) | Err(ReplicaError::RingChanged | ReplicaError::RingBehind) => {
                (Local::Outdated(quorum.ring.epoch()), None)
            }
            Err(error) => (Local::Failed { me, reason: error.to_string() }, None),
        }
    }
}
