//! Replicates one object to the replicas of its key, using fallbacks for those that are unreachable.
//!
//! Each response is passed to the [`Replication`], which counts it in the [`WriteQuorum`], immediately sends any follow-up
//! messages, and wakes the client's task when the quorum is decided. No task has to wait for individual responses, or for those
//! that arrive after the reply to the client.

use super::{Consistency, Coordinator, RequestError};
use crate::fault_injection;
use crate::peers::{Answer, Outage, PeerError};
use crate::replica::{NodeId, OperationGuard, ReplicaError};
use crate::ring_state::Installed;
use crate::storage::{OnDurable, StorageError, Submitted};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Hint, RevokeLeases, Stored, failure, reply, request::Operation};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::preference::MemberIndex;
use dynamo::quorum::{Outcome, Progress, WriteQuorum};
use dynamo::token::Token;
use futures::future::join_all;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

/// How long a write that is otherwise complete waits for nodes with a read lease on its key, before it has the leases revoked.
const READER_PATIENCE: Duration = Duration::from_millis(5);
/// Delay before an object is sent again to a replica that has missed it and is not confirmed to be down.
const RESEND_PAUSE: Duration = Duration::from_millis(20);

/// The replication of one object. It lives until its last message has completed.
pub(super) struct Replication {
    coordinator: Coordinator,
    /// A token instead of a partition number, which changes when the partition count grows.
    token: Token,
    key: Bytes,
    object: Bytes,
    options: Consistency,
    /// This node's index in the ring that the write started with, if it stored the object before sending it.
    me: Option<MemberIndex>,
    began: Instant,
    state: Mutex<State>,
    _operation: OperationGuard,
}

struct State {
    installed: Arc<Installed>,
    quorum: WriteQuorum,
    sent: Vec<MemberIndex>,
    /// Members for which a hint has been requested.
    covered: Vec<MemberIndex>,
    /// Number of fallbacks used so far.
    fallbacks: usize,
    failures: Vec<(MemberIndex, String)>,
    /// Members that cannot store the object, for example because their disk is full.
    refused: Vec<MemberIndex>,
    dated_ahead: Hlc,
    /// Number of outstanding responses and background tasks.
    awaited: usize,
    /// The client's task, while it waits.
    client: Option<Waker>,
}

/// The result of one message or background task.
enum Arrival {
    /// The member has stored the object durably. It has granted read leases to `readers`.
    Stored { member: MemberIndex, readers: Vec<NodeId>, dated_ahead: Hlc },
    /// The member has revoked its read leases.
    LeasesRevoked(MemberIndex),
    /// The fallback has durably stored a hint for the target.
    HintStored { target: MemberIndex, fallback: MemberIndex },
    /// The fallback has failed to store the hint.
    HintFailed { target: MemberIndex },
    /// A task has finished that does not count toward the quorum, such as storing a hint locally when no fallback is left.
    NothingToCount,
    /// The member has a ring with this epoch, in which the preference lists have changed.
    RingChanged { member: MemberIndex, epoch: u64 },
    /// The newer ring is installed, or the wait for it has timed out.
    RingReached,
    /// The request failed. The member may or may not have stored the object.
    Failed { member: MemberIndex, why: String },
    /// The member's storage has rejected the object, or has failed.
    Refused { member: MemberIndex, why: String },
    /// The stream to the member has closed.
    Lost(MemberIndex),
}

impl Replication {
    /// Starts to replicate an object, which must have been created after `operation` started. `durable` tracks the commit of the
    /// local copy, if there is one.
    pub(super) fn begin(
        coordinator: &Coordinator,
        installed: Arc<Installed>,
        key: Bytes,
        object: Bytes,
        options: Consistency,
        durable: Option<Submitted>,
        operation: OperationGuard,
    ) -> Arc<Self> {
        let token = installed.view.token(&key);
        let me = installed.me.filter(|_| durable.is_some());
        let state = State {
            quorum: quorum(&installed, token, options),
            installed,
            sent: Vec::with_capacity(4),
            covered: Vec::new(),
            fallbacks: 0,
            failures: Vec::new(),
            refused: Vec::new(),
            dated_ahead: Hlc::default(),
            awaited: 0,
            client: None,
        };
        let replication = Arc::new(Self {
            coordinator: coordinator.clone(),
            token,
            key,
            object,
            options,
            me,
            began: Instant::now(),
            state: Mutex::new(state),
            _operation: operation,
        });
        {
            let mut state = replication.state.lock();
            if let Some(me) = me {
                state.sent.push(me);
                state.awaited += 1;
            }
            replication.send_to_holders(&mut state);
        }
        if let Some(durable) = durable {
            // The result for the local copy arrives through `impl OnDurable`, below.
            durable.tell(replication.clone());
        }
        replication
    }

    /// Writes an object that was read back to the replicas of its key, so that later reads find it on any majority. Must be
    /// called while the operation that read it is still running.
    pub(super) fn write_back(
        coordinator: &Coordinator,
        installed: &Arc<Installed>,
        key: &Bytes,
        object: Bytes,
    ) -> Arc<Self> {
        let replicas = installed.placement(installed.view.token(key)).preference.len();
        let options =
            Consistency { write: u8::try_from(replicas / 2 + 1).ok(), strict: true, ..Consistency::default() };
        let operation = coordinator.parts.replica.begin_operation();
        Self::begin(coordinator, installed.clone(), key.clone(), object, options, None, operation)
    }

    /// Waits until a majority has the object. If a replica's storage rejects it, the failure is ignored, so that the value stays
    /// readable.
    pub(super) async fn wait_for_write_back(self: &Arc<Self>) -> Result<(), RequestError> {
        let stored = self.wait_for_quorum().await;
        stored.or_else(|error| if self.state.lock().refused.is_empty() { Err(error) } else { Ok(()) })
    }

    /// Waits until a quorum has stored the object durably, or until that is no longer possible.
    pub(super) async fn wait_for_quorum(self: &Arc<Self>) -> Result<(), RequestError> {
        let limits = &self.coordinator.parts.limits;
        let (until, timed_out) =
            (self.began + limits.request_timeout, RequestError::TimedOut(limits.request_timeout));
        match timeout_at(self.began + limits.replica_timeout, self.outcome()).await {
            Ok(decided) => decided?,
            Err(_) => {
                self.cover_silent();
                timeout_at(until, self.outcome()).await.map_err(|_| timed_out.clone())??;
            }
        }
        if self.state.lock().quorum.may_rely_on_hints(&[]) {
            return Ok(());
        }
        // Boxed to keep the future small for writes without hints.
        timeout_at(until, Box::pin(self.confirm_outage())).await.map_err(|_| timed_out)
    }

    /// Waits until the replicas that hints substitute for are confirmed to be down, or until enough of them have the object after
    /// all.
    async fn confirm_outage(self: &Arc<Self>) {
        let peers = &self.coordinator.parts.peers;
        loop {
            let missing = self.state.lock().quorum.without_copy();
            let is_down = |member: MemberIndex| async move {
                (peers.outage(&peers.by_index(member)?).await == Outage::Confirmed).then_some(member)
            };
            let mut down: Vec<_> =
                join_all(missing.iter().copied().map(is_down)).await.into_iter().flatten().collect();
            {
                let mut state = self.state.lock();
                down.extend(&state.refused);
                if state.quorum.progress() == Progress::Done && state.quorum.may_rely_on_hints(&down) {
                    return;
                }
                for member in missing.into_iter().filter(|member| !down.contains(member)) {
                    self.send_again(&mut state, member);
                }
            }
            tokio::time::sleep(RESEND_PAUSE).await;
        }
    }

    /// Sends the object to a member again, if the last attempt has failed.
    fn send_again(self: &Arc<Self>, state: &mut State, member: MemberIndex) {
        if state.failures.extract_if(.., |(failed, _)| *failed == member).count() > 0 {
            let placement_epoch = state.installed.view.placement_epoch(self.token);
            self.send(state, member, placement_epoch);
        }
    }

    /// Returns the key's latest timestamp that a responding replica has reported as
    /// [ahead](crate::replica::Replica::dated_ahead).
    pub(super) fn dated_ahead(&self) -> Hlc {
        self.state.lock().dated_ahead
    }

    async fn outcome(&self) -> Result<(), RequestError> {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            match state.quorum.progress() {
                Progress::Done => Poll::Ready(Ok(())),
                _ if state.awaited == 0 => Poll::Ready(Err(state.unavailable())),
                _ => {
                    state.client = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    /// Records a result, and sends any follow-up messages.
    fn take(self: &Arc<Self>, arrival: Arrival) {
        let mut state = self.state.lock();
        state.awaited -= 1;
        match arrival {
            Arrival::Stored { member, readers, dated_ahead } => {
                state.dated_ahead = state.dated_ahead.max(dated_ahead);
                if fault_injection::is("quorum-counts-a-node-twice")
                    && let Some(&other) = state.quorum.missing().iter().find(|other| **other != member)
                {
                    state.quorum.add_result(other, Outcome::Stored);
                }
                if !fault_injection::is("readers-ignored") {
                    self.require_readers(&mut state, member, &readers);
                }
                state.quorum.add_result(member, Outcome::Stored);
                if state.quorum.awaits_reader(member) {
                    self.revoke_leases_if_slow(&mut state, member);
                }
            }
            Arrival::LeasesRevoked(member) => state.quorum.forget_readers(member),
            Arrival::HintStored { target, fallback } => {
                state.quorum.add_result(target, Outcome::StoredByFallback(fallback));
            }
            Arrival::HintFailed { target } => {
                state.covered.retain(|member| *member != target);
                self.cover(&mut state, target);
            }
            Arrival::NothingToCount => {}
            Arrival::Failed { member, why } => self.failed(&mut state, member, why),
            Arrival::Refused { member, why } => {
                state.refused.push(member);
                self.failed(&mut state, member, why);
            }
            Arrival::Lost(member) => {
                let first = state.failures.iter().all(|(failed, _)| *failed != member);
                self.failed(&mut state, member, PeerError::Lost.to_string());
                if first {
                    // Storing an object is idempotent, so resending is safe.
                    let placement_epoch = state.installed.view.placement_epoch(self.token);
                    self.send(&mut state, member, placement_epoch);
                }
            }
            Arrival::RingChanged { member, epoch } => {
                state.sent.retain(|sent| *sent != member);
                self.wait_for_ring(&mut state, epoch);
            }
            Arrival::RingReached => self.follow_ring(&mut state),
        }
        let decided = state.client.is_some() && (state.awaited == 0 || state.quorum.progress() == Progress::Done);
        if let Some(client) = state.client.take_if(|_| decided) {
            drop(state);
            client.wake();
        }
    }

    /// Makes a member's copy count only once its lease readers also have the object. If this node stored the object before
    /// sending it, it need not wait for itself.
    fn require_readers(&self, state: &mut State, member: MemberIndex, readers: &[NodeId]) {
        let State { installed, quorum, .. } = state;
        let own = self.me.map(|_| self.coordinator.parts.ring.node_id());
        for &reader in readers.iter().filter(|&&reader| Some(reader) != own) {
            let is_reader = |index: &MemberIndex| {
                installed.view.member(*index).is_some_and(|member| member.incarnation.as_u64_pair().1 == reader)
            };
            quorum.require_reader(member, installed.placement(self.token).holders().into_iter().find(is_reader));
        }
    }

    /// Asks a member to revoke its read leases if their readers delay the write.
    fn revoke_leases_if_slow(self: &Arc<Self>, state: &mut State, member: MemberIndex) {
        let (replication, parts) = (self.clone(), self.coordinator.parts.clone());
        let (is_here, peer) = (state.installed.me == Some(member), parts.peers.by_index(member));
        self.spawn(state, async move {
            let mut has_waited = false;
            while replication.began.elapsed() < parts.limits.request_timeout {
                tokio::time::sleep(READER_PATIENCE).await;
                let waits = {
                    let quorum = &replication.state.lock().quorum;
                    if !quorum.awaits_reader(member) {
                        return Arrival::NothingToCount;
                    }
                    // The quorum may have been completed by hints, in which case the reader is down.
                    quorum.waits_for_readers() || quorum.progress() == Progress::Done
                };
                // While the write still waits for another copy, the reader causes no delay. After that, it gets one more
                // interval.
                if !waits || !std::mem::replace(&mut has_waited, true) {
                    continue;
                }
                if is_here {
                    replication.coordinator.revoke_leases(replication.token.slot(), None).await;
                    return Arrival::LeasesRevoked(member);
                }
                let Some(peer) = &peer else { return Arrival::NothingToCount };
                let revoked =
                    peer.request(replication.key.clone(), 0, Operation::RevokeLeases(RevokeLeases {})).await;
                if matches!(revoked, Ok(reply::Result::Stored(_))) {
                    return Arrival::LeasesRevoked(member);
                }
            }
            Arrival::NothingToCount
        });
    }

    fn failed(self: &Arc<Self>, state: &mut State, member: MemberIndex, why: String) {
        state.failures.push((member, why));
        self.cover(state, member);
    }

    /// Runs local work in a background task, and records its result.
    fn spawn(self: &Arc<Self>, state: &mut State, work: impl Future<Output = Arrival> + Send + 'static) {
        state.awaited += 1;
        let replication = self.clone();
        tokio::spawn(async move { replication.take(work.await) });
    }

    fn wait_for_ring(self: &Arc<Self>, state: &mut State, epoch: u64) {
        let ring = self.coordinator.parts.ring.clone();
        self.spawn(state, async move {
            ring.reached(epoch).await;
            Arrival::RingReached
        });
    }

    /// Switches to the current ring. Copies that are already stored still count, and new members of the lists are also sent the
    /// object.
    fn follow_ring(self: &Arc<Self>, state: &mut State) {
        let Some(installed) = self.coordinator.parts.ring.load() else { return };
        if installed.view.epoch() > state.installed.view.epoch() {
            state.quorum = state.quorum.replace_lists(&lists(&installed, self.token, self.options));
            state.fallbacks = 0;
            state.installed = installed;
        }
        self.send_to_holders(state);
    }

    fn send_to_holders(self: &Arc<Self>, state: &mut State) {
        let installed = state.installed.clone();
        let placement = installed.placement(self.token);
        let pending = placement.pending.iter().filter(|_| !fault_injection::is("second-list-ignored"));
        for &member in placement.preference.iter().chain(pending.flat_map(|pending| &pending.list)) {
            if !state.sent.contains(&member) {
                state.sent.push(member);
                self.send(state, member, placement.epoch);
            }
        }
    }

    fn send(self: &Arc<Self>, state: &mut State, member: MemberIndex, placement_epoch: u64) {
        if state.installed.me == Some(member) {
            // This node became a replica while the write was in flight.
            return self.store_here(state, member, placement_epoch);
        }
        let Some(peer) = self.coordinator.parts.peers.by_index(member) else {
            return self.failed(state, member, PeerError::Down.to_string());
        };
        let (store, replication) = (Operation::Store(self.object.clone()), self.clone());
        let on_reply = move |answer| replication.take(Arrival::of_store(member, answer));
        if let Err(error) = peer.send(self.key.clone(), placement_epoch, store, on_reply) {
            return self.failed(state, member, error.to_string());
        }
        state.awaited += 1;
        // The peer appears to be down. It was sent the object in case it is up after all, but the write does not wait for it.
        if !peer.is_up() {
            self.cover(state, member);
        }
    }

    fn store_here(self: &Arc<Self>, state: &mut State, member: MemberIndex, placement_epoch: u64) {
        let (replication, replica) = (self.clone(), self.coordinator.parts.replica.clone());
        let (token, key, object) = (self.token, self.key.clone(), self.object.clone());
        self.spawn(state, async move {
            match replica.store(token, &key, object, placement_epoch).await {
                Ok(()) => replication.stored_here(member),
                Err(ReplicaError::RingChanged) => {
                    Arrival::RingChanged { member, epoch: replication.coordinator.parts.ring.epoch() }
                }
                Err(error) => Arrival::Refused { member, why: error.to_string() },
            }
        });
    }

    fn stored_here(&self, member: MemberIndex) -> Arrival {
        let readers = self.coordinator.parts.replica.read_leases.readers(self.token.slot(), Instant::now());
        Arrival::Stored { member, readers, dated_ahead: Hlc::default() }
    }

    /// Finds fallbacks for members that have not responded within the replica timeout.
    fn cover_silent(self: &Arc<Self>) {
        let mut state = self.state.lock();
        for member in state.quorum.missing() {
            self.cover(&mut state, member);
        }
    }

    /// Asks the next fallback to store a hint for a member. If no fallback is left, this node stores the hint. That hint updates
    /// the member later, but counts toward the quorum only if this node is not a replica itself.
    fn cover(self: &Arc<Self>, state: &mut State, target: MemberIndex) {
        if state.covered.contains(&target) || state.quorum.has(target) {
            return;
        }
        state.covered.push(target);
        // From now on, fallbacks may substitute for the member, even if the first one does not respond.
        state.quorum.add_result(target, Outcome::Failed);
        let installed = state.installed.clone();
        let Some(member) = installed.view.member(target) else { return };
        let incarnation = member.incarnation;
        let partition = installed.view.partition(self.token);
        while let Some(fallback) = installed.view.fallbacks(partition).nth(state.fallbacks) {
            state.fallbacks += 1;
            if installed.me == Some(fallback) {
                return self.hint_here(state, target, Some(fallback), incarnation);
            }
            let peer = self.coordinator.parts.peers.by_index(fallback).filter(|peer| peer.is_up());
            let hint = Hint { incarnation: uuid_bytes(incarnation), object: self.object.clone() };
            let asked = peer.is_some_and(|peer| {
                let replication = self.clone();
                let on_reply = move |answer: Answer| {
                    replication.take(match answer {
                        Ok(reply::Result::Stored(_)) => Arrival::HintStored { target, fallback },
                        _ => Arrival::HintFailed { target },
                    });
                };
                let placement_epoch = installed.view.placement_epoch(self.token);
                peer.send(self.key.clone(), placement_epoch, Operation::Hint(hint), on_reply).is_ok()
            });
            if asked {
                state.awaited += 1;
                return;
            }
        }
        self.hint_here(state, target, None, incarnation);
    }

    fn hint_here(
        self: &Arc<Self>,
        state: &mut State,
        target: MemberIndex,
        stands_in: Option<MemberIndex>,
        incarnation: Uuid,
    ) {
        let replica = self.coordinator.parts.replica.clone();
        let (token, key, object) = (self.token, self.key.clone(), self.object.clone());
        self.spawn(state, async move {
            let held = match replica.hints.hold(incarnation, token, &key, object).await {
                Ok(Some(durable)) => durable.await.is_ok(),
                Ok(None) => true,
                Err(_) => false,
            };
            match (held, stands_in) {
                (true, Some(fallback)) => Arrival::HintStored { target, fallback },
                (false, Some(_)) => Arrival::HintFailed { target },
                // The member already counts as failed. The hint only serves for later delivery.
                (_, None) => Arrival::NothingToCount,
            }
        });
    }
}

impl State {
    fn unavailable(&self) -> RequestError {
        let missing: Vec<String> = self
            .quorum
            .missing()
            .into_iter()
            .map(|index| {
                let name = self.installed.name(index);
                let why = self.failures.iter().find(|(member, _)| *member == index);
                format!("{name} ({})", why.map_or("no response", |(_, why)| why.as_str()))
            })
            .collect();
        let (got, need) = self.quorum.furthest_behind();
        RequestError::Unavailable { got, need, missing: missing.join(", ") }
    }
}

impl Arrival {
    /// Converts a member's response to a `Store` request.
    fn of_store(member: MemberIndex, answer: Answer) -> Self {
        match answer {
            Ok(reply::Result::Stored(Stored { readers, dated_ahead })) => {
                Self::Stored { member, readers, dated_ahead: Hlc(dated_ahead) }
            }
            Ok(reply::Result::StaleEpoch(stale)) => Self::RingChanged { member, epoch: stale.epoch },
            Ok(reply::Result::Failure(failure)) => match failure.code() {
                failure::Code::DiskFull | failure::Code::Storage => Self::Refused { member, why: failure.message },
                _ => Self::Failed { member, why: failure.message },
            },
            Ok(_) => Self::Failed { member, why: PeerError::Protocol.to_string() },
            Err(PeerError::Lost) => Self::Lost(member),
            Err(error) => Self::Failed { member, why: error.to_string() },
        }
    }
}

impl OnDurable for Replication {
    fn durable(self: Arc<Self>, outcome: Result<(), StorageError>) {
        let Some(member) = self.me else { return };
        self.take(match outcome {
            Ok(()) => self.stored_here(member),
            Err(error) => Arrival::Refused { member, why: error.to_string() },
        });
    }
}

/// Returns the current and any pending preference list of a token's partition, each with its write quorum.
fn lists(installed: &Installed, token: Token, options: Consistency) -> Vec<(&[MemberIndex], usize)> {
    let (placement, quorums) = (installed.placement(token), &installed.view.ring().quorums);
    let w = |list: &[MemberIndex]| options.write.map_or_else(|| quorums.of_list(list.len()).1, usize::from);
    let pending = placement.pending.iter().filter(|_| !fault_injection::is("second-list-ignored"));
    let pending = pending.map(|pending| pending.list.as_slice());
    std::iter::once(placement.preference.as_slice()).chain(pending).map(|list| (list, w(list))).collect()
}

fn quorum(installed: &Installed, token: Token, options: Consistency) -> WriteQuorum {
    let strict = options.strict && !fault_injection::is("strict-ignored-by-writes");
    let sloppy = installed.view.ring().quorums.sloppy && !strict;
    WriteQuorum::new(&lists(installed, token, options), sloppy)
}
