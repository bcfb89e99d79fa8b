//! Quorum reads. The coordinator reads its local copy, if it has one, and queries other replicas until it has r responses. Each
//! query contains the hash of the local copy, and a replica returns its own copy only if that differs (Cassandra's digest reads).
//! Keys that are requested together and have the same replicas share these messages. An *object* is the stored state of one key.
//!
//! `repair` merges the responses, and ensures that later reads find the result. `fallbacks` completes a read when too few
//! replicas are up. `large` fetches large objects a few at a time. `fault_injection` enables deliberate bugs, in tests only.

mod fallbacks;
mod large;
mod repair;

use super::attempt::AttemptError;
use super::{Consistency, Coordinator, RequestError};
use crate::fault_injection;
use crate::peers::{Outage, Peer, PeerError, PeerResult};
use crate::replica::{HashedValue, HolderState, NodeId, OperationGuard, ReplicaError};
use crate::ring_state::InstalledRing;
use annulus_proto::v1::{Read, failure, found, read, reply, request::Operation};
use bytes::Bytes;
use dynamo::object::{CodecError, Object};
use dynamo::preference::MemberIndex;
use dynamo::quorum::{Progress, ReadQuorum};
use dynamo::token::Token;
use futures::FutureExt;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Interval between checks for a stalled replica. A stall triggers a hedged read from another replica.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A key to read, and its placement.
struct KeyRead {
    key: Bytes,
    token: Token,
    /// The epoch (version) of the ring in which the key's preference list last changed.
    placement_epoch: u64,
    /// Number of responses required.
    needed: usize,
    /// Whether this node is eligible for a read lease on the key.
    is_lease_eligible: bool,
    /// `None` if this node is not a replica, or if it has not learned in time whether a transaction on the key has committed.
    read_permit: Option<ReadPermit>,
}

/// Permission to return the local copy of a key. It is valid only while this node's count of failed disk commits equals
/// `failed_commits`, because a failed disk commit may have rolled back the local copy of an acknowledged transaction.
#[derive(Clone, Copy)]
struct ReadPermit {
    failed_commits: u64,
}

/// A read of keys that have the same replicas, almost always a single key. It lives until the last replica has responded.
struct QuorumRead {
    coordinator: Coordinator,
    installed: Arc<InstalledRing>,
    keys: Vec<KeyRead>,
    /// Whether fallbacks may respond in place of replicas. Set only in reads of a single key, because keys with the same
    /// replicas may have different fallbacks.
    sloppy: bool,
    started: Instant,
    /// The local copy of each key, if this node is a replica. The other replicas send only the copies that differ.
    local_objects: Option<Vec<HashedValue>>,
    state: Mutex<State>,
    /// Held until read repair has finished. It delays the removal of tombstones, so that read repair cannot resurrect a value.
    operation: OperationGuard,
}

struct State {
    quorum: ReadQuorum,
    /// Members that have not been queried yet.
    unqueried: Vec<MemberIndex>,
    /// Each member's objects that differ from the local copies.
    responses: Vec<(MemberIndex, Vec<found::Object>)>,
    /// The nodes to which the responding replicas have granted a read lease on any of the keys.
    lease_holders: Vec<NodeId>,
    /// The name of each failed member with the reason, for the error message.
    failures: Vec<String>,
    /// Replicas that cannot read their disks.
    storage_failed: Vec<MemberIndex>,
    /// Whether a replica is temporarily unable to respond, for example because it waits for an undecided transaction.
    is_any_waiting: bool,
    /// Whether a replica is up but overloaded. An immediate retry would add to its load.
    is_any_overloaded: bool,
    /// Whether fallbacks have responded in place of replicas.
    has_fallbacks: bool,
    /// Number of outstanding responses.
    outstanding: usize,
    /// Peers that have been queried.
    queried: Vec<Arc<Peer>>,
    /// Members whose stream closed during the read. Each is retried once.
    disconnected: Vec<MemberIndex>,
    /// If set, the read must restart with a ring of at least this epoch, usually because a preference list has changed.
    newer_epoch: Option<u64>,
    /// Wakes the client's task, if it is waiting.
    waker: Option<Waker>,
}

impl Coordinator {
    /// Reads a key from r replicas, and returns the object as clients see it.
    pub(crate) async fn read(&self, key: Bytes, options: Consistency) -> Result<Object, RequestError> {
        self.retry_on_new_ring(|| self.attempt_read(&key, options)).await
    }

    async fn attempt_read(&self, key: &Bytes, options: Consistency) -> Result<Object, AttemptError> {
        self.parts.replica.prefetch([key]).await;
        let read_permit = self.wait_for_read_permit(key).await;
        self.check_key(key)?;
        let installed = self.installed()?;
        let key_read = self.key_read(&installed, key, options, read_permit);
        if let Some(object) = self.read_locally(&installed, &key_read) {
            return Ok(object);
        }
        let quorum_read = QuorumRead::start(self, installed, vec![key_read], options);
        quorum_read.wait_for_quorum().await?;
        let key_index = 0;
        Ok(quorum_read.merge(key_index, &quorum_read.responses()).finish().await?)
    }

    /// Reads a key locally, if that needs no quorum and no waiting.
    pub(crate) fn try_read(&self, key: &Bytes, options: Consistency) -> Option<Object> {
        let read_permit = self.wait_for_read_permit(key).now_or_never()?;
        self.check_key(key).ok()?;
        let read = |installed: &_| {
            let key_read = self.key_read(installed, key, options, read_permit);
            if self.parts.replica.needs_prefetch(key_read.token, key) {
                None
            } else {
                self.read_locally(installed, &key_read)
            }
        };
        self.parts.ring.with_current(read)?
    }

    /// Reads keys concurrently and independently of each other.
    pub(crate) async fn read_all(
        &self,
        keys: Vec<Bytes>,
        options: Consistency,
    ) -> Vec<Result<Object, RequestError>> {
        if let [key] = &keys[..] {
            // Most requests have a single key, and need no grouping.
            return vec![self.read(key.clone(), options).await];
        }
        self.parts.replica.prefetch(&keys).await;
        let mut read_permits = Vec::with_capacity(keys.len());
        for key in &keys {
            read_permits.push(self.wait_for_read_permit(key).await);
        }
        let mut results: Vec<_> = keys.iter().map(|_| None).collect();
        let mut merged = Vec::new();
        for (positions, quorum_read) in self.start_reads(&keys, &read_permits, options, &mut results) {
            match quorum_read.wait_for_quorum().await {
                Ok(()) => {
                    let responses = quorum_read.responses();
                    for (index, position) in positions.into_iter().enumerate() {
                        merged.push((position, quorum_read.merge(index, &responses)));
                    }
                }
                // The keys remain without a result, so they are retried below.
                Err(AttemptError::Retry | AttemptError::RingChanged(_) | AttemptError::TimestampRejected(_)) => {}
                // Any one of the keys may have caused the failure, so each is retried separately.
                Err(AttemptError::Request(RequestError::Unavailable { .. })) if positions.len() > 1 => {}
                Err(AttemptError::Request(error)) => {
                    positions.into_iter().for_each(|position| results[position] = Some(Err(error.clone())));
                }
            }
        }
        for (position, merged) in merged {
            results[position] = Some(merged.finish().await);
        }
        let remaining: Vec<usize> = (0..keys.len()).filter(|&index| results[index].is_none()).collect();
        let retried = remaining.iter().map(|&index| self.read(keys[index].clone(), options));
        for (index, retried) in remaining.iter().zip(futures::future::join_all(retried).await) {
            results[*index] = Some(retried);
        }
        results.into_iter().flatten().collect()
    }

    /// Reads the keys that need no quorum locally, into `results`, and starts quorum reads for the rest. Returns each quorum read
    /// with the positions of its keys.
    ///
    /// Keys with the same replicas share a quorum read only if this node can read its own copies. The other replicas then send
    /// only the copies that differ, so their replies stay small.
    fn start_reads(
        &self,
        keys: &[Bytes],
        read_permits: &[Option<ReadPermit>],
        options: Consistency,
        results: &mut [Option<Result<Object, RequestError>>],
    ) -> Vec<(Vec<usize>, Arc<QuorumRead>)> {
        let Ok(installed) = self.installed() else { return Vec::new() };
        let mut groups: BTreeMap<_, Vec<(usize, KeyRead)>> = BTreeMap::new();
        for (index, key) in keys.iter().enumerate().filter(|(_, key)| self.check_key(key).is_ok()) {
            let key_read = self.key_read(&installed, key, options, read_permits[index]);
            if let Some(object) = self.read_locally(&installed, &key_read) {
                results[index] = Some(Ok(object));
                continue;
            }
            // Keys with a local copy share group 0 of their preference list. Any other key gets a group of its own.
            let group_id = if key_read.read_permit.is_some() { 0 } else { index + 1 };
            let list = &installed.placement(key_read.token).preference;
            groups.entry((list, group_id)).or_default().push((index, key_read));
        }
        let start = |keys: Vec<(usize, KeyRead)>| {
            let (positions, keys) = keys.into_iter().unzip();
            (positions, QuorumRead::start(self, installed.clone(), keys, options))
        };
        groups.into_values().map(start).collect()
    }

    /// Waits until no transaction on the key is undecided. Returns `None` after a timeout or a storage error.
    async fn wait_for_read_permit(&self, key: &Bytes) -> Option<ReadPermit> {
        let failed_commits = self.parts.replica.wait_until_readable(key).await.ok()?;
        Some(ReadPermit { failed_commits })
    }

    fn key_read(
        &self,
        installed: &InstalledRing,
        key: &Bytes,
        options: Consistency,
        read_permit: Option<ReadPermit>,
    ) -> KeyRead {
        let token = installed.view.token(key);
        let placement = installed.placement(token);
        let list = &placement.preference;
        let needed = read_quorum_size(installed, list, options).clamp(1, list.len());
        let read_permit = read_permit.filter(|_| installed.me.is_some_and(|me| list.contains(&me)));
        // Use no lease if the client specifies r, or asks for strict reads, which must not rely on clocks. Also use none if the key
        // may have an *unreplicated* write: a write that this node has coordinated and stored, but that no quorum has stored yet.
        let may_use_lease = read_permit.is_some()
            && options.read.is_none()
            && !options.strict
            && !self.parts.replica.may_be_unreplicated(token);
        KeyRead {
            key: key.clone(),
            token,
            placement_epoch: placement.epoch,
            needed,
            is_lease_eligible: may_use_lease && self.is_lease_eligible(installed, list, needed),
            read_permit,
        }
    }

    /// Reads a key locally if r is 1 or this node has a read lease. Returns `None` otherwise, or if the local copy is not usable.
    fn read_locally(&self, installed: &InstalledRing, key_read: &KeyRead) -> Option<Object> {
        let ReadPermit { failed_commits } = key_read.read_permit?;
        let lease_state = HolderState { epoch: installed.view.epoch(), failed_commits };
        if key_read.needed > 1
            && !(key_read.is_lease_eligible && self.has_lease(key_read.token.slot(), lease_state))
        {
            return None;
        }
        let object = self.parts.replica.read(key_read.token, &key_read.key, key_read.placement_epoch).ok()?;
        let object = decode_object(object.unwrap_or_default()).ok()?;
        // Check after the read, because an unreplicated write or a failed commit may have changed the local copy meanwhile.
        let is_replicated = key_read.needed == 1 || !self.parts.replica.may_be_unreplicated(key_read.token);
        let is_valid = is_replicated && self.parts.replica.failed_commits() == failed_commits;
        // `without_flushed` hides the values that `FLUSHDB` or `FLUSHALL` has deleted.
        is_valid.then(|| self.parts.replica.without_flushed(&key_read.key, object))
    }
}

impl QuorumRead {
    fn start(
        coordinator: &Coordinator,
        installed: Arc<InstalledRing>,
        keys: Vec<KeyRead>,
        options: Consistency,
    ) -> Arc<Self> {
        // Take the guard before reading anything. The read may see a deleted value, whose tombstone must outlive read repair.
        let operation = coordinator.parts.replica.grace_period_guard();
        let KeyRead { token, needed, read_permit, .. } = keys[0];
        let list = &installed.placement(token).preference;
        let mut state = State {
            quorum: ReadQuorum::new(list, needed),
            unqueried: list.iter().copied().filter(|member| installed.me != Some(*member)).collect(),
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
        let local_objects = installed.me.zip(read_permit).and_then(|(me, ReadPermit { failed_commits })| {
            let read_hashed = |KeyRead { key, token, placement_epoch, .. }: &KeyRead| {
                let hashed = coordinator.parts.replica.read_hashed(*token, key, *placement_epoch);
                hashed.map(Option::unwrap_or_default)
            };
            match keys.iter().map(read_hashed).collect::<Result<Vec<_>, _>>() {
                // A disk commit has failed since the permit was issued. Restart the read, as after a ring change.
                Ok(_) if coordinator.parts.replica.failed_commits() != failed_commits => {
                    state.newer_epoch = Some(coordinator.parts.ring.epoch());
                }
                Ok(local_objects) => {
                    state.lease_holders = coordinator.lease_holders(keys.iter().map(|key_read| &key_read.key));
                    state.responses.push((me, Vec::new()));
                    state.quorum.add_response(me);
                    return Some(local_objects);
                }
                Err(ReplicaError::RingChanged | ReplicaError::RingBehind) => {
                    state.newer_epoch = Some(coordinator.parts.ring.epoch());
                }
                Err(error) => {
                    state.failures.push(format!("this node ({error})"));
                    state.storage_failed.push(me);
                    state.quorum.add_failure(me);
                }
            }
            None
        });
        let sloppy = installed.view.ring().quorums.sloppy && keys.len() == 1;
        let quorum_read = Arc::new(Self {
            coordinator: coordinator.clone(),
            installed,
            keys,
            started: Instant::now(),
            sloppy: sloppy && (!options.strict || fault_injection::is_enabled("strict-ignored-by-reads")),
            local_objects,
            state: Mutex::new(state),
            operation,
        });
        {
            let mut state = quorum_read.state.lock();
            for _ in state.responses.len()..needed {
                quorum_read.query_next(&mut state);
            }
        }
        quorum_read
    }

    /// Waits until enough replicas have responded. If a replica stalls, queries an additional replica.
    async fn wait_for_quorum(self: &Arc<Self>) -> Result<(), AttemptError> {
        let limits = &self.coordinator.parts.limits;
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
                let stalled = |peer: &Arc<Peer>| peer.health().stalled_for() >= STALL_CHECK_INTERVAL;
                if next_check - self.started >= limits.replica_timeout / 2 || state.queried.iter().any(stalled) {
                    self.query_next(&mut state);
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
            match state.quorum.progress() {
                Progress::Done => Poll::Ready(Ok(())),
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
    fn query_next(self: &Arc<Self>, state: &mut State) {
        let Some(&first) = state.unqueried.first() else { return };
        let peers = &self.coordinator.parts.peers;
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
        if self.keys[0].is_lease_eligible {
            // With a lease from this peer, the query would be unnecessary. After repeated misses, the coordinator requests a lease.
            self.coordinator.record_lease_miss(&peer);
        }
        let (quorum_read, queried) = (self.clone(), peer.clone());
        let on_reply = move |response| match response {
            Ok(reply::Result::TooLarge(bytes)) => quorum_read.fetch_large(member, queried, bytes),
            response => quorum_read.on_response(member, response),
        };
        match self.send(&peer, large::SMALL_BYTES_MAX, on_reply) {
            Ok(()) => {
                state.queried.push(peer);
                state.outstanding += 1;
            }
            Err(error) => {
                state.is_any_overloaded |= error == PeerError::Overloaded;
                self.record_failure(state, member, &error);
            }
        }
    }

    /// Sends the read to a replica. If the objects exceed `bytes_max`, the replica returns only their size. A `bytes_max` of zero
    /// means no limit.
    fn send(
        &self,
        peer: &Arc<Peer>,
        bytes_max: u64,
        on_reply: impl FnOnce(PeerResult) + Send + 'static,
    ) -> Result<(), PeerError> {
        let item = |(index, key_read): (usize, &KeyRead)| read::Item {
            key: key_read.key.clone(),
            placement_epoch: key_read.placement_epoch,
            requester_hash: self.local_objects.as_ref().map(|local_objects| local_objects[index].hash),
        };
        let read = Read { items: self.keys.iter().enumerate().map(item).collect(), bytes_max };
        let placement_epoch = self.keys.iter().map(|key_read| key_read.placement_epoch).max().unwrap_or_default();
        // The keys are in the items, so the request's own key is empty.
        peer.send(Bytes::new(), placement_epoch, Operation::Read(read), on_reply)
    }

    /// Records that a member has failed, and queries the next one.
    fn record_failure(self: &Arc<Self>, state: &mut State, member: MemberIndex, reason: &dyn std::fmt::Display) {
        state.failures.push(format!("{} ({reason})", self.installed.name(member)));
        state.quorum.add_failure(member);
        self.query_next(state);
    }

    /// Records a member's response.
    fn on_response(self: &Arc<Self>, member: MemberIndex, response: PeerResult) {
        let mut state = self.state.lock();
        state.outstanding -= 1;
        match response {
            // A replica omits the objects that equal the local copies. Without local copies, it must send an object for each key.
            Ok(reply::Result::Found(found))
                if self.local_objects.is_some() || found.objects.len() == self.keys.len() =>
            {
                state.responses.push((member, found.objects));
                state.lease_holders.extend(found.lease_holders);
                state.quorum.add_response(member);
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
            Err(PeerError::Lost) if !state.disconnected.contains(&member) => {
                state.disconnected.push(member);
                state.unqueried.push(member);
                self.query_next(&mut state);
            }
            response => self.record_failure(&mut state, member, &response.err().unwrap_or(PeerError::Protocol)),
        }
        let decided =
            state.newer_epoch.is_some() || state.outstanding == 0 || state.quorum.progress() == Progress::Done;
        if let Some(waker) = state.waker.take_if(|_| decided) {
            drop(state);
            waker.wake();
        }
    }
}

impl State {
    fn unavailable(&self) -> RequestError {
        RequestError::Unavailable {
            got: self.responses.len(),
            need: self.quorum.needed(),
            missing: self.failures.join(", "),
        }
    }
}

/// Returns the read quorum for a preference list.
fn read_quorum_size(installed: &InstalledRing, list: &[MemberIndex], options: Consistency) -> usize {
    let quorums = &installed.view.ring().quorums;
    // `for_list` returns `(r, w)`, scaled if the length of the list differs from the ring's replication factor.
    let scaled = || match fault_injection::is_enabled("quorums-of-another-list-length") {
        true => usize::from(quorums.r),
        false => quorums.for_list(list.len()).0,
    };
    let r = options.read.map_or_else(scaled, usize::from);
    if fault_injection::is_enabled("read-quorum-of-1") { 1 } else { r }
}

/// Decodes an object. An empty byte string means that the key is absent.
pub(super) fn decode_object(object: Bytes) -> Result<Object, CodecError> {
    if object.is_empty() { Ok(Object::default()) } else { Object::decode(object) }
}

/// The inverse of [`decode_object`].
pub(super) fn encode_object(object: &Object) -> Bytes {
    if object.is_empty() { Bytes::new() } else { object.encode() }
}

/// Returns the error for stored or received data that cannot be decoded.
pub(super) fn decode_error(error: impl std::fmt::Display) -> RequestError {
    RequestError::Storage(error.to_string())
}
