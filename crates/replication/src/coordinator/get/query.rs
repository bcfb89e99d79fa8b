//! Sends the queries of a quorum read, and collects the responses. It queries as few replicas as it needs, and another one whenever
//! a replica fails or stalls.

use super::summary::Wanted;
use super::{KeyRead, QuorumRead, State, large};
use crate::peers::{Outage, Peer, PeerError, PeerResult, RESENDS_MAX};
use crate::quorum::QuorumClient;
use crate::quorum::attempt::AttemptError;
use crate::replica::{HashedValue, ReplicaError};
use crate::ring_state::InstalledRing;
use annulus_proto::v1::{Found, Read, failure, read, reply, request::Operation};
use annulus_store::{Consistency, RequestError};
use bytes::Bytes;
use dynamo::preference::MemberIndex;
use dynamo::quorum::{Progress, ReadQuorum};
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Interval between checks for a stalled replica. A stall triggers a hedged read from another replica.
pub(super) const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// What a query must contribute to a read that accepts summaries. At most r − 1 queries only confirm, so a quorum includes another one.
#[derive(Clone, Copy, PartialEq)]
enum Role {
    /// The object or, in the first query, the reply to the command.
    Content,
    /// A hash that confirms another replica's content.
    Confirmation,
}

impl QuorumRead {
    pub(super) fn start(
        quorum: &Arc<QuorumClient>,
        installed: Arc<InstalledRing>,
        key_read: KeyRead,
        options: Consistency,
        started: Option<Instant>,
    ) -> Arc<Self> {
        // Take the guard before reading anything. The read may see a deleted value, whose tombstone must outlive read repair.
        let (operation, now) = (quorum.replica.grace_period_guard(), Instant::now());
        let KeyRead { token, needed, read_permit, nearby, .. } = key_read;
        let list = &installed.placement(token).preference;
        let mut unqueried = quorum.peers.ranked(list);
        unqueried.retain(|member| installed.me != Some(*member));
        unqueried.sort_by_key(|&member| nearby != Some(member));
        let mut state = State {
            tally: ReadQuorum::new(list, needed),
            unqueried,
            first_queried: None,
            expects_lease: false,
            is_leased: false,
            summaries: Vec::new(),
            responses: Vec::with_capacity(needed),
            lease_holders: Vec::new(),
            failures: Vec::new(),
            storage_failed: Vec::new(),
            is_any_waiting: read_permit.is_none() && installed.me.is_some_and(|me| list.contains(&me)),
            is_any_overloaded: false,
            has_fallbacks: false,
            outstanding: 0,
            queried: Vec::with_capacity(needed),
            disconnected: Vec::new(),
            newer_epoch: None,
            waker: None,
        };
        let local_copy = installed.me.zip(read_permit).and_then(|(me, permit)| {
            match quorum.replica.read(permit, |local| local.object(token, &key_read.key, key_read.placement_epoch))
            {
                Ok(Some(copy)) => {
                    state.lease_holders = quorum.replica.read_leases.holders(token.slot(), Instant::now());
                    state.responses.push((me, copy.value.clone()));
                    state.tally.add_response(me);
                    return Some(copy);
                }
                // After a failed commit, restart the read as after a ring change.
                Ok(None) | Err(ReplicaError::RingChanged | ReplicaError::RingBehind) => {
                    state.newer_epoch = Some(quorum.ring.epoch());
                }
                Err(error) => {
                    state.failures.push(format!("this node ({error})"));
                    state.storage_failed.push(me);
                    state.tally.add_failure(me);
                }
            }
            None
        });
        let sloppy = installed.view.ring().quorums.sloppy;
        let quorum_read = Arc::new(Self {
            quorum: quorum.clone(),
            installed,
            key_read,
            started: now
                - started.map_or(Duration::ZERO, |started| (now - started).min(quorum.limits.replica_timeout / 2)),
            sloppy: sloppy && !options.strict,
            local_copy,
            state: Mutex::new(state),
            operation,
        });
        quorum_read.send_first_queries();
        quorum_read
    }

    fn send_first_queries(self: &Arc<Self>) {
        let (mut state, KeyRead { needed, accepts_lease, .. }) = (self.state.lock(), &self.key_read);
        let is_likely_leased = |member| self.quorum.lease_predictor.predicts_lease(member, self.started);
        for _ in state.responses.len()..*needed {
            state.expects_lease = *accepts_lease && state.first_queried.is_some_and(is_likely_leased);
            if !state.expects_lease {
                let role = if state.first_queried.is_some() { Role::Confirmation } else { Role::Content };
                self.query_next(&mut state, role);
            }
        }
    }

    /// Sends the query that was held back, if any.
    fn stop_expecting_lease(self: &Arc<Self>, state: &mut State) {
        if std::mem::take(&mut state.expects_lease) {
            self.query_next(state, Role::Confirmation);
        }
    }

    /// Waits until enough replicas have responded. If a replica stalls, queries an additional replica.
    pub(super) async fn wait_for_quorum(self: &Arc<Self>) -> Result<(), AttemptError> {
        let limits = &self.quorum.limits;
        let deadline = self.started + limits.request_timeout;
        let mut next_check = self.started;
        while next_check < deadline {
            next_check = deadline.min(next_check + STALL_CHECK_INTERVAL);
            // `failure` is `None` if the read is still in progress at `next_check`.
            let failure = match timeout_at(next_check, self.outcome()).await {
                Ok(Err(AttemptError::Request(failure))) => Some(failure),
                Ok(outcome) => return outcome,
                Err(_) => None,
            };
            {
                let mut state = self.state.lock();
                self.stop_expecting_lease(&mut state);
                let stalled = |peer: &Arc<Peer>| peer.health().stalled_for() >= STALL_CHECK_INTERVAL;
                if next_check - self.started >= limits.replica_timeout / 2 || state.queried.iter().any(stalled) {
                    self.query_next(&mut state, Role::Content);
                }
            }
            // Probe whether the replicas that have not responded are down. If so, fallbacks may respond in their place.
            // `query_fallbacks` returns whether the quorum was reached. Both futures are boxed to keep this function's future small.
            let outage = Box::pin(self.check_outage()).await;
            if outage == Some(Outage::Confirmed) && Box::pin(self.query_fallbacks()).await {
                return Ok(());
            }
            if let Some(failure) = failure {
                let State { is_any_waiting, is_any_overloaded, .. } = *self.state.lock();
                let may_succeed = (is_any_waiting || outage == Some(Outage::Unconfirmed)) && !is_any_overloaded;
                return Err(if may_succeed { AttemptError::Retry } else { failure.into() });
            }
        }
        Err(RequestError::TimedOut(limits.request_timeout).into())
    }

    /// Waits until the quorum is complete or can no longer be reached.
    async fn outcome(&self) -> Result<(), AttemptError> {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            if let Some(epoch) = state.newer_epoch {
                return Poll::Ready(Err(AttemptError::RingChanged(epoch)));
            }
            match state.tally.progress() {
                Progress::Done => Poll::Ready(Ok(())),
                _ if state.is_leased => Poll::Ready(Ok(())),
                _ if state.outstanding == 0 => Poll::Ready(Err(state.unavailable().into())),
                _ => {
                    state.waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    /// Queries the next reachable member. If none is reachable, queries the next member anyway, because that member may be
    /// about to reconnect.
    fn query_next(self: &Arc<Self>, state: &mut State, role: Role) {
        let Some(&first) = state.unqueried.first() else { return };
        let peers = &self.quorum.peers;
        let if_up = |(index, &member): (usize, &MemberIndex)| {
            Some((index, peers.by_index(member).filter(|peer| peer.is_up())?))
        };
        let (index, peer) = match state.unqueried.iter().enumerate().find_map(if_up) {
            Some((index, peer)) => (index, Some(peer)),
            None => (0, peers.by_index(first)),
        };
        let member = state.unqueried.remove(index);
        let Some(peer) = peer else {
            return self.record_failure(state, member, &PeerError::Down);
        };
        if self.key_read.is_lease_eligible {
            // With a lease from this peer, the query would be unnecessary. After repeated misses, the coordinator requests a lease.
            self.quorum.record_lease_miss(&peer);
        }
        let (quorum_read, queried) = (self.clone(), peer.clone());
        let on_reply = move |response| match response {
            Ok(reply::Result::TooLarge(bytes)) => quorum_read.fetch_large(member, queried, bytes),
            response => quorum_read.on_response(member, response),
        };
        let read = match (&self.key_read.wanted, role) {
            // A hash under a lease would not complete the read.
            (Wanted::OneObject | Wanted::Reply(_), Role::Confirmation) => {
                Read { accepts_summary: true, accepts_lease: false, ..self.request() }
            }
            (Wanted::Reply(command), Role::Content) if state.first_queried.is_none() => {
                let now_ms = self.quorum.replica.clock.now_ms();
                Read { accepts_summary: true, command: command.clone(), now_ms, ..self.request() }
            }
            _ => self.request(),
        };
        match self.send(&peer, read, on_reply) {
            Ok(()) => {
                state.first_queried.get_or_insert(member);
                state.queried.push(peer);
                state.outstanding += 1;
            }
            Err(error) => {
                state.is_any_overloaded |= error == PeerError::Overloaded;
                self.record_failure(state, member, &error);
            }
        }
    }

    /// Returns a request for the object. If that is large, the replica returns only its size.
    pub(super) fn request(&self) -> Read {
        let items = vec![self.key_read.item(self.local_copy.as_ref())];
        let (bytes_max, accepts_lease) = (large::SMALL_BYTES_MAX as u64, self.key_read.accepts_lease);
        Read { items, bytes_max, accepts_lease, ..Read::default() }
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

    /// Records that a member has failed, and queries the next one.
    fn record_failure(self: &Arc<Self>, state: &mut State, member: MemberIndex, reason: &dyn std::fmt::Display) {
        state.failures.push(format!("{} ({reason})", self.installed.name(member)));
        state.tally.add_failure(member);
        self.query_next(state, Role::Content);
    }

    /// Whether a response has what was requested. A replica omits an object that equals the local copy.
    fn is_complete(&self, found: &Found) -> bool {
        match found.summary {
            Some(_) => !matches!(self.key_read.wanted, Wanted::Objects),
            None => self.local_copy.is_some() || !found.objects.is_empty(),
        }
    }

    /// Records a member's response.
    pub(super) fn on_response(self: &Arc<Self>, member: MemberIndex, response: PeerResult) {
        let mut state = self.state.lock();
        state.outstanding -= 1;
        let accepts_lease = self.key_read.accepts_lease;
        let is_leased = accepts_lease && matches!(&response, Ok(reply::Result::Found(found)) if found.is_leased);
        if accepts_lease && state.first_queried == Some(member) {
            self.quorum.lease_predictor.record(member, is_leased, self.started);
        }
        if state.is_leased {
            return;
        }
        match response {
            Ok(reply::Result::Found(mut found)) if self.is_complete(&found) => {
                if is_leased {
                    // Another replica's newer value would need a write-back. It is not acknowledged yet, so it can be ignored.
                    state.responses.clear();
                    state.summaries.clear();
                    state.lease_holders.clear();
                    (state.is_leased, state.expects_lease) = (true, false);
                }
                match found.summary {
                    Some(summary) => state.summaries.push((member, summary)),
                    None => {
                        let local_copy = || self.local_copy.clone().unwrap_or_default().value;
                        state
                            .responses
                            .push((member, found.objects.pop().map_or_else(local_copy, |found| found.object)));
                    }
                }
                state.lease_holders.extend(found.lease_holders);
                state.tally.add_response(member);
            }
            Ok(reply::Result::StaleEpoch(stale)) => state.newer_epoch = Some(stale.epoch),
            Ok(reply::Result::Failure(failure)) => {
                match failure.code() {
                    failure::Code::Storage => state.storage_failed.push(member),
                    failure::Code::Unavailable | failure::Code::NotAReplica => state.is_any_waiting = true,
                    _ => state.is_any_overloaded = true,
                }
                self.record_failure(&mut state, member, &failure.message);
            }
            Err(PeerError::Lost)
                if state.disconnected.iter().filter(|&&lost| lost == member).count() < RESENDS_MAX =>
            {
                state.disconnected.push(member);
                state.unqueried.push(member);
                self.query_next(&mut state, Role::Content);
            }
            response => self.record_failure(&mut state, member, &response.err().unwrap_or(PeerError::Protocol)),
        }
        self.stop_expecting_lease(&mut state);
        let decided = state.is_leased
            || state.newer_epoch.is_some()
            || state.outstanding == 0
            || state.tally.progress() == Progress::Done;
        if let Some(waker) = state.waker.take_if(|_| decided) {
            drop(state);
            waker.wake();
        }
    }
}

impl KeyRead {
    pub(super) fn item(&self, local_copy: Option<&HashedValue>) -> read::Item {
        let requester_hash = local_copy.map(|copy| copy.hash);
        read::Item { key: self.key.clone(), placement_epoch: self.placement_epoch, requester_hash }
    }
}

impl State {
    fn unavailable(&self) -> RequestError {
        RequestError::Unavailable {
            got: self.responses.len() + self.summaries.len(),
            need: self.tally.needed(),
            missing: self.failures.join(", "),
        }
    }
}
