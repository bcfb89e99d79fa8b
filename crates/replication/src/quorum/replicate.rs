//! Replicates one object to its key's replicas. Uses fallbacks for replicas that are unreachable.
//!
//! Each response is passed to the [`Replication`], which counts it in the [`WriteQuorum`], immediately sends any follow-up
//! messages, and wakes the client's task when the quorum is decided. No task has to wait for individual or late responses.
//!
//! While a partition moves, it has a current and a *pending* preference list of members, and a write needs a quorum in both. These
//! lists have a placement epoch. Requests carry it, so that a replica can detect an outdated ring.

mod grouped;
mod handlers;
mod hints;

use super::QuorumClient;
use crate::peers::{PeerError, PeerResult, RESENDS_MAX};
use crate::replica::{NodeId, OperationGuard, ReplicaError, durable};
use crate::ring_state::InstalledRing;
use crate::storage::{CommitListener, StorageError, Submitted};
use annulus_proto::v1::{RevokeLeases, Stored, failure, reply, request::Operation};
use annulus_store::{Consistency, RequestError};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::preference::{MemberIndex, Members};
use dynamo::quorum::{Outcome, Progress, WriteQuorum};
use dynamo::token::Token;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a write that is otherwise complete waits for nodes with a read lease on its key, before it asks to revoke the leases.
const LEASE_HOLDER_TIMEOUT: Duration = Duration::from_millis(5);

/// The replication of one object. It lives until its last message has completed.
pub(crate) struct Replication {
    quorum: Arc<QuorumClient>,
    /// The key's position on the ring. Unlike the key's partition number, it does not change when the partition count grows.
    token: Token,
    key: Bytes,
    object: Bytes,
    consistency: Consistency,
    /// This node's index in the ring at the start of the write. Set only if the caller has already submitted a local copy.
    local_copy_member: Option<MemberIndex>,
    pub(crate) started: Instant,
    state: Mutex<State>,
    /// Keeps garbage collection from removing a tombstone while this possibly older object is in flight.
    operation: OperationGuard,
}

struct State {
    /// The version of the ring that the write currently uses.
    installed: Arc<InstalledRing>,
    tally: WriteQuorum,
    /// Members that have been sent the object.
    sent: Members,
    /// Members for which a hint has been requested.
    hinted: Vec<MemberIndex>,
    /// Optional hints that were not stored, as (target, fallback). They are requested again if the quorum comes to need hints.
    skipped_hints: Vec<(MemberIndex, MemberIndex)>,
    /// Number of fallbacks used so far.
    fallbacks_used: usize,
    /// Members whose request has failed, with the reason.
    failures: Vec<(MemberIndex, String)>,
    /// Members that cannot store the object, for example because their disk is full.
    refused: Vec<MemberIndex>,
    /// Those of them whose disk is full.
    full: Members,
    /// The error of a member whose disk is full.
    disk_full: Option<String>,
    /// Whether any node may have stored the object, or a hint with it.
    may_be_stored: bool,
    /// See [`Replication::future_timestamp`].
    future_timestamp: Hlc,
    /// Whether another replica has reported that the key is claimed.
    is_claimed: bool,
    /// See [`Replication::flush_time`].
    flush_time: Option<Hlc>,
    /// Number of outstanding responses and background tasks.
    outstanding: usize,
    /// Wakes the client's task, if it is waiting.
    waker: Option<Waker>,
}

/// The result of one message or background task.
enum Event {
    /// The member has stored the object durably. It has granted read leases to `lease_holders`.
    Stored { member: MemberIndex, lease_holders: Vec<NodeId>, future_timestamp: Hlc, is_claimed: bool },
    /// The member has revoked its read leases.
    LeasesRevoked(MemberIndex),
    /// The fallback has durably stored a hint for the target.
    HintStored { target: MemberIndex, fallback: MemberIndex },
    /// The fallback has failed to store the hint or, unless `is_refused`, to respond.
    HintFailed { target: MemberIndex, fallback: MemberIndex, is_optional: bool, is_refused: bool },
    /// A hint that does not count toward the quorum was stored locally, because no fallback is left.
    HintKept,
    /// A task has finished without storing anything.
    NothingToCount,
    /// The member has a newer ring, with version `epoch`, in which the key's preference lists have changed.
    RingChanged { member: MemberIndex, epoch: u64 },
    /// The newer ring is installed, or the wait for it has timed out.
    RingInstalled,
    /// The request failed. The member may or may not have stored the object.
    Failed { member: MemberIndex, reason: String },
    /// The member's storage has rejected the object, or has failed.
    Refused { member: MemberIndex, reason: String, is_full: bool },
    /// The stream to the member closed before the member responded.
    StreamClosed(MemberIndex),
}

impl Replication {
    /// Prepares to replicate an object. The caller must have acquired the `operation` guard before it created the object.
    /// `local_commit` tracks the commit of the local copy, if there is one.
    pub(crate) fn new(
        quorum: &Arc<QuorumClient>,
        installed: Arc<InstalledRing>,
        (token, key): (Token, Bytes),
        object: Bytes,
        consistency: Consistency,
        local_commit: Option<Submitted>,
        operation: OperationGuard,
    ) -> Arc<Self> {
        let local_copy_member = installed.me.filter(|_| local_commit.is_some());
        let state = State {
            tally: write_quorum(&installed, token, consistency),
            installed,
            sent: local_copy_member.into_iter().collect(),
            hinted: Vec::new(),
            skipped_hints: Vec::new(),
            fallbacks_used: 0,
            failures: Vec::new(),
            refused: Vec::new(),
            full: Members::new(),
            disk_full: None,
            may_be_stored: false,
            future_timestamp: Hlc::default(),
            is_claimed: false,
            flush_time: None,
            outstanding: local_copy_member.iter().len(),
            waker: None,
        };
        let replication = Arc::new(Self {
            quorum: quorum.clone(),
            token,
            key,
            object,
            consistency,
            local_copy_member,
            started: Instant::now(),
            state: Mutex::new(state),
            operation,
        });
        if let Some(local_commit) = local_commit {
            // The result for the local copy arrives through `impl CommitListener`, below.
            local_commit.add_listener(replication.clone());
        }
        replication
    }

    /// Sends the object to the replicas.
    pub(crate) fn start(self: &Arc<Self>) {
        self.send_to_replicas(&mut self.state.lock());
    }

    /// Replicates an object that a read has found, so that later reads find it on any majority. The read must still hold its own
    /// `OperationGuard` when it calls this function.
    pub(crate) fn write_back(
        quorum: &Arc<QuorumClient>,
        installed: &Arc<InstalledRing>,
        key: &Bytes,
        object: Bytes,
    ) -> Arc<Self> {
        let token = installed.view.token(key);
        let replicas = installed.placement(token).preference.len();
        let consistency =
            Consistency { write: u8::try_from(replicas / 2 + 1).ok(), strict: true, ..Consistency::default() };
        let operation = quorum.replica.grace_period_guard();
        let local_commit = None;
        let replication = Self::new(
            quorum,
            installed.clone(),
            (token, key.clone()),
            object,
            consistency,
            local_commit,
            operation,
        );
        replication.start();
        replication
    }

    /// Waits until a majority has the object. Succeeds without a majority if a replica's storage has rejected the object, so that
    /// the value stays readable when disks are full.
    pub(crate) async fn wait_for_write_back(self: &Arc<Self>) -> Result<(), RequestError> {
        let stored = self.wait_for_quorum().await;
        stored.or_else(|error| if self.state.lock().refused.is_empty() { Err(error) } else { Ok(()) })
    }

    /// Waits until a quorum has stored the object durably, or until that is no longer possible.
    pub(crate) async fn wait_for_quorum(self: &Arc<Self>) -> Result<(), RequestError> {
        let limits = &self.quorum.limits;
        let (deadline, timed_out) =
            (self.started + limits.request_timeout, |_| RequestError::TimedOut(limits.request_timeout));
        if let Ok(outcome) = timeout_at(self.started + limits.replica_timeout, self.wait_for_outcome()).await {
            outcome?;
        } else {
            self.request_hints_for_missing();
            timeout_at(deadline, self.wait_for_outcome()).await.map_err(timed_out)??;
        }
        // Return if the quorum is safe although no member is confirmed to be down. That is the case if the quorum needs no hints.
        let confirmed_down = [];
        if self.state.lock().tally.may_rely_on_hints(&confirmed_down) {
            return Ok(());
        }
        // Boxed to keep the future small for writes without hints.
        timeout_at(deadline, Box::pin(self.confirm_outage())).await.map_err(timed_out)
    }

    /// Returns the latest timestamp of the key that a replica has reported as possibly
    /// [ahead of the wall clock](crate::replica::Replica::future_timestamp). Returns zero if no replica has reported one. If it is
    /// later than this write's timestamp, the write would lose to an older value, so the caller repeats it with a new timestamp.
    pub(crate) fn future_timestamp(&self) -> Hlc {
        self.state.lock().future_timestamp
    }

    /// Returns the time of the last flush of the key's database, as of the moment at which the write had its quorum. The caller may ask
    /// much later, and a flush in between has simply followed the write.
    pub(crate) fn flush_time(&self) -> Hlc {
        self.state.lock().flush_time.unwrap_or_else(|| self.quorum.replica.flushes.time_of(&self.key))
    }

    /// Whether a replica has reported that the key is claimed by transactions.
    pub(crate) fn is_claimed(&self) -> bool {
        self.state.lock().is_claimed
    }

    /// Waits until the quorum is complete or can no longer be reached.
    async fn wait_for_outcome(&self) -> Result<(), RequestError> {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            match state.tally.progress() {
                Progress::Done => Poll::Ready(Ok(())),
                _ if state.outstanding == 0 => Poll::Ready(Err(state.unavailable_error())),
                _ => {
                    state.waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    /// Records a result, and sends any follow-up messages.
    fn on_event(self: &Arc<Self>, event: Event) {
        let mut state = self.state.lock();
        state.outstanding -= 1;
        state.may_be_stored |= event.may_have_stored();
        match event {
            Event::Stored { member, lease_holders, future_timestamp, is_claimed } => {
                state.is_claimed |= is_claimed;
                state.future_timestamp = state.future_timestamp.max(future_timestamp);
                self.require_lease_holders(&mut state, member, &lease_holders);
                state.tally.add_result(member, Outcome::Stored);
                if state.tally.is_awaiting_lease_holder(member) {
                    self.revoke_leases_if_slow(&mut state, member);
                }
            }
            Event::LeasesRevoked(member) => state.tally.ignore_lease_holders(member),
            Event::HintStored { target, fallback } => {
                state.tally.add_result(target, Outcome::StoredByFallback(fallback));
            }
            // An optional hint is offered to only one fallback. In a long outage, all of them are at their limit.
            Event::HintFailed { target, fallback, is_optional: true, .. } => {
                state.skipped_hints.push((target, fallback))
            }
            Event::HintFailed { target, .. } => self.request_another_hint(&mut state, target),
            Event::HintKept | Event::NothingToCount => {}
            Event::Failed { member, reason } => self.record_failure(&mut state, member, reason),
            Event::Refused { member, reason, is_full } => {
                state.disk_full = is_full.then(|| reason.clone());
                state.refused.push(member);
                state.full.extend(is_full.then_some(member));
                self.record_failure(&mut state, member, reason);
            }
            Event::StreamClosed(member) => {
                let failures = state.failures.iter().filter(|(failed, _)| *failed == member).count();
                self.record_failure(&mut state, member, PeerError::Lost.to_string());
                if failures == 0 || (failures < RESENDS_MAX && !self.has_timed_out()) {
                    // Storing an object is idempotent, so resending is safe.
                    let placement_epoch = state.installed.view.placement_epoch(self.token);
                    self.send(&mut state, member, placement_epoch);
                }
            }
            // Stop following the ring at some point, because garbage collection waits for this replication.
            Event::RingChanged { member, .. } if self.has_timed_out() => {
                self.record_failure(&mut state, member, String::from("it has a newer ring"));
            }
            Event::RingChanged { member, epoch } => {
                state.sent.retain(|sent| *sent != member);
                self.wait_for_ring(&mut state, epoch);
            }
            Event::RingInstalled => self.follow_ring(&mut state),
        }
        self.request_skipped_hints(&mut state);
        let is_done = state.tally.progress() == Progress::Done;
        if is_done && state.flush_time.is_none() && state.tally.may_rely_on_hints(&[]) {
            state.flush_time = Some(self.quorum.replica.flushes.time_of(&self.key));
        }
        let decided = is_done || state.outstanding == 0;
        if let Some(waker) = state.waker.take_if(|_| decided) {
            drop(state);
            waker.wake();
        }
    }

    /// Makes a member's copy count toward the quorum only once the nodes with a read lease from that member also have the object.
    /// This node is exempt as a lease holder if it submitted its local copy before sending the object.
    fn require_lease_holders(&self, state: &mut State, member: MemberIndex, lease_holders: &[NodeId]) {
        let State { installed, tally, .. } = state;
        let own_id = self.local_copy_member.map(|_| self.quorum.ring.node_id());
        for &holder in lease_holders.iter().filter(|&&holder| Some(holder) != own_id) {
            // A `NodeId` is the low 64 bits of an incarnation.
            let is_holder = |index: &MemberIndex| {
                installed.view.member(*index).is_some_and(|member| member.incarnation.as_u64_pair().1 == holder)
            };
            tally.require_lease_holder(
                member,
                installed.placement(self.token).replicas().into_iter().find(is_holder),
            );
        }
    }

    /// Asks a member to revoke the read leases that it has granted, if the lease holders delay the write.
    fn revoke_leases_if_slow(self: &Arc<Self>, state: &mut State, member: MemberIndex) {
        let (replication, quorum) = (self.clone(), self.quorum.clone());
        let (is_local, peer) = (state.installed.me == Some(member), quorum.peers.by_index(member));
        self.spawn(state, async move {
            let mut has_waited = false;
            while !replication.has_timed_out() {
                tokio::time::sleep(LEASE_HOLDER_TIMEOUT).await;
                let is_blocked = {
                    let tally = &replication.state.lock().tally;
                    if !tally.is_awaiting_lease_holder(member) {
                        return Event::NothingToCount;
                    }
                    // Also revoke if the quorum is complete without this member's copy. If the quorum includes hints, `confirm_outage`
                    // may still need that copy to count.
                    tally.is_blocked_by_leases() || tally.progress() == Progress::Done
                };
                // The lease holder causes no delay while the write also waits for another replica. Once only the lease holder is
                // missing, give it one more `LEASE_HOLDER_TIMEOUT`.
                if !is_blocked || !std::mem::replace(&mut has_waited, true) {
                    continue;
                }
                if is_local {
                    let exempt_holder = None;
                    replication.quorum.revoke_leases(replication.token.slot(), exempt_holder).await;
                    return Event::LeasesRevoked(member);
                }
                let Some(peer) = &peer else { return Event::NothingToCount };
                let ignored_epoch = 0;
                let revoked = peer
                    .request(replication.key.clone(), ignored_epoch, Operation::RevokeLeases(RevokeLeases {}))
                    .await;
                if matches!(revoked, Ok(reply::Result::Stored(_))) {
                    return Event::LeasesRevoked(member);
                }
            }
            Event::NothingToCount
        });
    }

    fn has_timed_out(&self) -> bool {
        self.started.elapsed() >= self.quorum.limits.request_timeout
    }

    fn record_failure(self: &Arc<Self>, state: &mut State, member: MemberIndex, reason: String) {
        state.failures.push((member, reason));
        self.request_hint(state, member);
    }

    /// Runs local work in a background task, and records its result.
    fn spawn(self: &Arc<Self>, state: &mut State, work: impl Future<Output = Event> + Send + 'static) {
        state.outstanding += 1;
        let replication = self.clone();
        tokio::spawn(async move { replication.on_event(work.await) });
    }

    fn wait_for_ring(self: &Arc<Self>, state: &mut State, epoch: u64) {
        let ring = self.quorum.ring.clone();
        self.spawn(state, async move {
            ring.wait_for_epoch(epoch).await;
            Event::RingInstalled
        });
    }

    /// Switches to the current ring. Copies that are already stored still count, and new members of the lists are also sent the
    /// object.
    fn follow_ring(self: &Arc<Self>, state: &mut State) {
        let Some(installed) = self.quorum.ring.load() else { return };
        if installed.view.epoch() > state.installed.view.epoch() {
            state.tally = state.tally.replace_lists(&write_lists(&installed, self.token, self.consistency));
            state.fallbacks_used = 0;
            state.installed = installed;
        }
        self.send_to_replicas(state);
    }

    fn send_to_replicas(self: &Arc<Self>, state: &mut State) {
        let installed = state.installed.clone();
        let placement = installed.placement(self.token);
        for &member in
            placement.preference.iter().chain(placement.pending.iter().flat_map(|pending| &pending.list))
        {
            if !state.sent.contains(&member) {
                state.sent.push(member);
                self.send(state, member, placement.epoch);
            }
        }
    }

    fn send(self: &Arc<Self>, state: &mut State, member: MemberIndex, placement_epoch: u64) {
        if state.installed.me == Some(member) {
            // The caller submitted no local copy: for example, this is a write-back, or this node has only just become a replica.
            return self.store_locally(state, member, placement_epoch);
        }
        let Some(peer) = self.quorum.peers.by_index(member) else {
            return self.record_failure(state, member, PeerError::Down.to_string());
        };
        let (store, replication) = (Operation::Store(self.object.clone()), self.clone());
        let on_reply = move |response| replication.on_event(Event::from_store_response(member, response));
        if let Err(error) = peer.send(self.key.clone(), placement_epoch, store, on_reply) {
            return self.record_failure(state, member, error.to_string());
        }
        state.outstanding += 1;
        // If the peer appears to be down, request a hint without waiting. The object was sent anyway, in case the peer is up.
        if !peer.is_up() {
            self.request_hint(state, member);
        }
    }

    fn store_locally(self: &Arc<Self>, state: &mut State, member: MemberIndex, placement_epoch: u64) {
        let (replication, replica) = (self.clone(), self.quorum.replica.clone());
        let (token, key, object) = (self.token, self.key.clone(), self.object.clone());
        self.spawn(state, async move {
            match durable(replica.data.merge(&replication.operation, token, &key, object, placement_epoch).await)
                .await
            {
                Ok(()) => replication.local_stored_event(member),
                Err(ReplicaError::RingChanged) => {
                    Event::RingChanged { member, epoch: replication.quorum.ring.epoch() }
                }
                Err(error) => {
                    let is_full = matches!(error, ReplicaError::Storage(StorageError::DiskFull { .. }));
                    Event::Refused { member, reason: error.to_string(), is_full }
                }
            }
        });
    }

    fn local_stored_event(&self, member: MemberIndex) -> Event {
        let lease_holders = self.quorum.replica.read_leases.holders(self.token.slot(), Instant::now());
        Event::Stored { member, lease_holders, future_timestamp: Hlc::default(), is_claimed: false }
    }
}

impl State {
    fn unavailable_error(&self) -> RequestError {
        // `DiskFull` promises that the write has no effect.
        if let Some(reason) = self.disk_full.clone().filter(|_| !self.may_be_stored) {
            return RequestError::DiskFull(reason);
        }
        let missing: Vec<String> = self
            .tally
            .members_without_copy_or_hint()
            .into_iter()
            .map(|index| {
                let name = self.installed.name(index);
                let reason = self.failures.iter().find(|(member, _)| *member == index);
                format!("{name} ({})", reason.map_or("no response", |(_, reason)| reason.as_str()))
            })
            .collect();
        let (got, need) = self.tally.worst_progress();
        RequestError::Unavailable { got, need, missing: missing.join(", ") }
    }
}

impl Event {
    fn may_have_stored(&self) -> bool {
        !matches!(
            self,
            Self::Refused { is_full: true, .. } | Self::HintFailed { is_refused: true, .. } | Self::NothingToCount
        )
    }

    /// Converts a member's response to a `Store` request.
    fn from_store_response(member: MemberIndex, response: PeerResult) -> Self {
        match response {
            Ok(reply::Result::Stored(Stored { lease_holders, future_timestamp, is_claimed })) => {
                Self::Stored { member, lease_holders, future_timestamp: Hlc(future_timestamp), is_claimed }
            }
            Ok(reply::Result::StaleEpoch(stale)) => Self::RingChanged { member, epoch: stale.epoch },
            Ok(reply::Result::Failure(failure)) => match failure.code() {
                code @ (failure::Code::DiskFull | failure::Code::Storage) => {
                    Self::Refused { member, reason: failure.message, is_full: code == failure::Code::DiskFull }
                }
                _ => Self::Failed { member, reason: failure.message },
            },
            Ok(_) => Self::Failed { member, reason: PeerError::Protocol.to_string() },
            Err(PeerError::Lost) => Self::StreamClosed(member),
            Err(error) => Self::Failed { member, reason: error.to_string() },
        }
    }
}

impl CommitListener for Replication {
    fn on_outcome(self: Arc<Self>, outcome: Result<(), StorageError>) {
        let Some(member) = self.local_copy_member else { return };
        self.on_event(match outcome {
            Ok(()) => self.local_stored_event(member),
            Err(error) => {
                let is_full = matches!(error, StorageError::DiskFull { .. });
                Event::Refused { member, reason: error.to_string(), is_full }
            }
        });
    }
}

/// Returns the current and any pending preference list of a token's partition, each with its write quorum.
fn write_lists(
    installed: &InstalledRing,
    token: Token,
    consistency: Consistency,
) -> SmallVec<[(&[MemberIndex], usize); 2]> {
    let (placement, quorums) = (installed.placement(token), &installed.view.ring().quorums);
    // `for_list` returns (r, w) for a list of this length.
    let w = |list: &[MemberIndex]| consistency.write.map_or_else(|| quorums.for_list(list.len()).1, usize::from);
    let pending = placement.pending.iter().map(|pending| pending.list.as_slice());
    std::iter::once(placement.preference.as_slice()).chain(pending).map(|list| (list, w(list))).collect()
}

fn write_quorum(installed: &InstalledRing, token: Token, consistency: Consistency) -> WriteQuorum {
    let sloppy = installed.view.ring().quorums.sloppy && !consistency.strict;
    WriteQuorum::new(&write_lists(installed, token, consistency), sloppy)
}
