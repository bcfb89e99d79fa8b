//! Quorum reads. The coordinator reads its local copy, if it has one, and queries other replicas until it has r responses. It
//! sends them the hash of the local copy, and they return their copy only if it differs (Cassandra's digest reads). Keys that are
//! requested together and have the same replicas share these messages.
//!
//! `repair` merges the responses, and ensures that later reads find the result. `fallbacks` completes a read when too few
//! replicas are up. `large` fetches large objects a few at a time.

mod fallbacks;
mod large;
mod repair;

use super::attempt::AttemptError;
use super::{Consistency, Coordinator, RequestError};
use crate::fault_injection;
use crate::peers::{Answer, Outage, Peer, PeerError};
use crate::replica::{Hashed, Here, NodeId, OperationGuard, ReplicaError};
use crate::ring_state::Installed;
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
const LOOK_PAUSE: Duration = Duration::from_millis(100);

/// A key to read, and its placement.
struct KeyRead {
    key: Bytes,
    token: Token,
    /// The epoch in which the key's preference list last changed.
    placement_epoch: u64,
    /// Number of responses required.
    needed: usize,
    /// Whether this node is eligible for a read lease on the key.
    may_have_lease: bool,
    /// `None` if this node is not a replica, or if a transaction on the key remains undecided here.
    own_copy: Option<Readable>,
}

/// Permission to return the local copy of a key, provided that no more commits have failed by the time it is read. A failed
/// commit may have rolled back an acknowledged transaction.
#[derive(Clone, Copy)]
struct Readable {
    failed_commits: u64,
}

/// A read of keys that have the same replicas, almost always a single key. It lives until the last replica has responded.
struct QuorumRead {
    coordinator: Coordinator,
    installed: Arc<Installed>,
    keys: Vec<KeyRead>,
    /// Whether fallbacks may respond in place of replicas. Only for a single key, because keys with the same replicas may have
    /// different fallbacks.
    sloppy: bool,
    began: Instant,
    /// The local copy of each key, if this node is a replica. The other replicas send only the copies that differ.
    here: Option<Vec<Hashed>>,
    state: Mutex<State>,
    /// Held until read repair has finished with the objects that were read.
    operation: OperationGuard,
}

struct State {
    quorum: ReadQuorum,
    /// Members that have not been queried yet.
    next: Vec<MemberIndex>,
    /// Each member's objects that differ from the local copies.
    answers: Vec<(MemberIndex, Vec<found::Object>)>,
    /// Nodes that hold a read lease on one of the keys, granted by a replica that has responded.
    readers: Vec<NodeId>,
    failures: Vec<String>,
    /// Replicas that cannot read their disks.
    broken: Vec<MemberIndex>,
    /// Whether a replica is temporarily unable to respond, for example because it waits for an undecided transaction.
    is_any_waiting: bool,
    /// Whether a replica is up but overloaded. An immediate retry would add to its load.
    is_any_overloaded: bool,
    /// Whether fallbacks have responded in place of replicas.
    has_fallbacks: bool,
    /// Number of outstanding responses.
    awaited: usize,
    /// Peers that have been queried.
    asked: Vec<Arc<Peer>>,
    /// Members whose stream closed during the read. Each is retried once.
    lost: Vec<MemberIndex>,
    /// The epoch of a ring in which the preference lists have changed.
    newer: Option<u64>,
    /// The client's task, while it waits.
    client: Option<Waker>,
}

impl Coordinator {
    /// Reads a key from r replicas, and returns the object as clients see it.
    pub(super) async fn read(&self, key: Bytes, options: Consistency) -> Result<Object, RequestError> {
        self.retry_on_new_ring(|| self.attempt_read(&key, options)).await
    }

    async fn attempt_read(&self, key: &Bytes, options: Consistency) -> Result<Object, AttemptError> {
        self.parts.replica.prefetch([key]).await;
        let own_copy = self.wait_for_own_copy(key).await;
        self.check_key(key)?;
        let installed = self.installed()?;
        let key_read = self.key_read(&installed, key, options, own_copy);
        if let Some(object) = self.read_alone(&installed, &key_read) {
            return Ok(object);
        }
        let quorum_read = QuorumRead::begin(self, installed, vec![key_read], options);
        quorum_read.wait_for_quorum().await?;
        Ok(quorum_read.merge(0, &quorum_read.answers()).shown().await?)
    }

    /// Reads a key locally, if that needs no quorum and no waiting.
    pub(super) fn read_now(&self, key: &Bytes, options: Consistency) -> Option<Object> {
        let own_copy = self.wait_for_own_copy(key).now_or_never()?;
        self.check_key(key).ok()?;
        let read = |installed: &_| {
            let key_read = self.key_read(installed, key, options, own_copy);
            if self.parts.replica.needs_prefetch(key_read.token, key) {
                None
            } else {
                self.read_alone(installed, &key_read)
            }
        };
        self.parts.ring.look(read)?
    }

    /// Reads keys concurrently and independently of each other.
    pub(super) async fn read_all(
        &self,
        keys: Vec<Bytes>,
        options: Consistency,
    ) -> Vec<Result<Object, RequestError>> {
        if let [key] = &keys[..] {
            // Most requests have a single key, and need no grouping.
            return vec![self.read(key.clone(), options).await];
        }
        self.parts.replica.prefetch(&keys).await;
        let mut own_copies = Vec::with_capacity(keys.len());
        for key in &keys {
            own_copies.push(self.wait_for_own_copy(key).await);
        }
        let mut read: Vec<_> = keys.iter().map(|_| None).collect();
        let mut merged = Vec::new();
        for (positions, quorum_read) in self.begin_all(&keys, &own_copies, options, &mut read) {
            match quorum_read.wait_for_quorum().await {
                Ok(()) => {
                    let answers = quorum_read.answers();
                    for (at, position) in positions.into_iter().enumerate() {
                        merged.push((position, quorum_read.merge(at, &answers)));
                    }
                }
                Err(AttemptError::Retry | AttemptError::RingChanged(_) | AttemptError::Overdue(_)) => {}
                // Any one of the keys may have caused the failure, so each is retried separately.
                Err(AttemptError::Request(RequestError::Unavailable { .. })) if positions.len() > 1 => {}
                Err(AttemptError::Request(error)) => {
                    positions.into_iter().for_each(|position| read[position] = Some(Err(error.clone())));
                }
            }
        }
        for (position, merged) in merged {
            read[position] = Some(merged.shown().await);
        }
        let left: Vec<usize> = (0..keys.len()).filter(|&at| read[at].is_none()).collect();
        let alone = left.iter().map(|&at| self.read(keys[at].clone(), options));
        for (at, alone) in left.iter().zip(futures::future::join_all(alone).await) {
            read[*at] = Some(alone);
        }
        read.into_iter().flatten().collect()
    }

    /// Reads locally the keys that need no quorum, and starts quorum reads for the rest. Keys with the same replicas share a
    /// quorum read if this node is one of those replicas, because the others then have little to send. Returns each quorum read
    /// with the positions of its keys.
    fn begin_all(
        &self,
        keys: &[Bytes],
        own_copies: &[Option<Readable>],
        options: Consistency,
        read: &mut [Option<Result<Object, RequestError>>],
    ) -> Vec<(Vec<usize>, Arc<QuorumRead>)> {
        let Ok(installed) = self.installed() else { return Vec::new() };
        let mut groups: BTreeMap<_, Vec<(usize, KeyRead)>> = BTreeMap::new();
        for (at, key) in keys.iter().enumerate().filter(|(_, key)| self.check_key(key).is_ok()) {
            let key_read = self.key_read(&installed, key, options, own_copies[at]);
            if let Some(object) = self.read_alone(&installed, &key_read) {
                read[at] = Some(Ok(object));
                continue;
            }
            let apart = if key_read.own_copy.is_some() { 0 } else { at + 1 };
            let list = &installed.placement(key_read.token).preference;
            groups.entry((list, apart)).or_default().push((at, key_read));
        }
        let begin = |keys: Vec<(usize, KeyRead)>| {
            let (positions, keys) = keys.into_iter().unzip();
            (positions, QuorumRead::begin(self, installed.clone(), keys, options))
        };
        groups.into_values().map(begin).collect()
    }

    /// Waits for an undecided transaction on the key, if there is one.
    async fn wait_for_own_copy(&self, key: &Bytes) -> Option<Readable> {
        let failed_commits = self.parts.replica.wait_until_readable(key).await.ok()?;
        Some(Readable { failed_commits })
    }

    fn key_read(
        &self,
        installed: &Installed,
        key: &Bytes,
        options: Consistency,
        own_copy: Option<Readable>,
    ) -> KeyRead {
        let token = installed.view.token(key);
        let placement = installed.placement(token);
        let list = &placement.preference;
        let needed = replicas(installed, list, options).clamp(1, list.len());
        let own_copy = own_copy.filter(|_| installed.me.is_some_and(|me| list.contains(&me)));
        // Use a quorum if the client specifies the number of replicas, or asks for strict reads, which do not rely on clocks.
        let may_be_alone = own_copy.is_some()
            && options.read.is_none()
            && !options.strict
            && !self.parts.replica.may_be_unreplicated(token);
        KeyRead {
            key: key.clone(),
            token,
            placement_epoch: placement.epoch,
            needed,
            may_have_lease: may_be_alone && self.may_have_lease(installed, list, needed),
            own_copy,
        }
    }

    /// Reads a key locally if r is 1 or this node has a read lease. Returns `None` otherwise, or if the local copy is not usable.
    fn read_alone(&self, installed: &Installed, key_read: &KeyRead) -> Option<Object> {
        let Readable { failed_commits } = key_read.own_copy?;
        let here = Here { epoch: installed.view.epoch(), failed_commits };
        if key_read.needed > 1 && !(key_read.may_have_lease && self.has_lease(key_read.token.slot(), here)) {
            return None;
        }
        let object = self.parts.replica.read(key_read.token, &key_read.key, key_read.placement_epoch).ok()?;
        let object = decode(object.unwrap_or_default()).ok()?;
        let is_replicated = key_read.needed == 1 || !self.parts.replica.may_be_unreplicated(key_read.token);
        let is_valid = is_replicated && self.parts.replica.failed_commits() == failed_commits;
        is_valid.then(|| self.parts.replica.without_flushed(&key_read.key, object))
    }
}

impl QuorumRead {
    fn begin(
        coordinator: &Coordinator,
        installed: Arc<Installed>,
        keys: Vec<KeyRead>,
        options: Consistency,
    ) -> Arc<Self> {
        // The operation must start before anything is read.
        let operation = coordinator.parts.replica.begin_operation();
        let KeyRead { token, needed, own_copy, .. } = keys[0];
        let list = &installed.placement(token).preference;
        let mut state = State {
            quorum: ReadQuorum::new(list, needed),
            next: list.iter().copied().filter(|member| installed.me != Some(*member)).collect(),
            answers: Vec::with_capacity(needed),
            readers: Vec::new(),
            failures: Vec::new(),
            broken: Vec::new(),
            is_any_waiting: own_copy.is_none() && installed.me.is_some_and(|me| list.contains(&me)),
            is_any_overloaded: false,
            has_fallbacks: false,
            awaited: 0,
            asked: Vec::with_capacity(needed),
            lost: Vec::new(),
            newer: None,
            client: None,
        };
        let here = installed.me.zip(own_copy).and_then(|(me, Readable { failed_commits })| {
            let known = |KeyRead { key, token, placement_epoch, .. }: &KeyRead| {
                let known = coordinator.parts.replica.read_hashed(*token, key, *placement_epoch);
                known.map(Option::unwrap_or_default)
            };
            match keys.iter().map(known).collect::<Result<Vec<_>, _>>() {
                // A commit has failed. Restart the read, as after a ring change.
                Ok(_) if coordinator.parts.replica.failed_commits() != failed_commits => {
                    state.newer = Some(coordinator.parts.ring.epoch());
                }
                Ok(here) => {
                    state.readers = coordinator.lease_readers(keys.iter().map(|key_read| &key_read.key));
                    state.answers.push((me, Vec::new()));
                    state.quorum.add_answer(me);
                    return Some(here);
                }
                Err(ReplicaError::RingChanged | ReplicaError::Behind) => {
                    state.newer = Some(coordinator.parts.ring.epoch());
                }
                Err(error) => {
                    state.failures.push(format!("this node ({error})"));
                    state.broken.push(me);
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
            began: Instant::now(),
            sloppy: sloppy && (!options.strict || fault_injection::is("strict-ignored-by-reads")),
            here,
            state: Mutex::new(state),
            operation,
        });
        {
            let mut state = quorum_read.state.lock();
            for _ in state.answers.len()..needed {
                quorum_read.ask_next(&mut state);
            }
        }
        quorum_read
    }

    /// Waits until enough replicas have responded. If a replica stalls, it also queries another one.
    async fn wait_for_quorum(self: &Arc<Self>) -> Result<(), AttemptError> {
        let limits = &self.coordinator.parts.limits;
        let until = self.began + limits.request_timeout;
        let mut look = self.began;
        while look < until {
            look = until.min(look + LOOK_PAUSE);
            let failure = match timeout_at(look, self.outcome()).await {
                Ok(Err(AttemptError::Request(failure))) => Some(failure),
                Ok(outcome) => return outcome,
                Err(_) => None,
            };
            {
                let mut state = self.state.lock();
                let stalled = |peer: &Arc<Peer>| peer.health().stalled_for() >= LOOK_PAUSE;
                if look - self.began >= limits.replica_timeout / 2 || state.asked.iter().any(stalled) {
                    self.ask_next(&mut state);
                }
            }
            // Boxed to keep the future small for reads that need no fallbacks.
            let outage = Box::pin(self.outage()).await;
            if outage == Some(Outage::Confirmed) && Box::pin(self.ask_fallbacks()).await {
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

    async fn outcome(&self) -> Result<(), AttemptError> {
        poll_fn(|cx| {
            let mut state = self.state.lock();
            if let Some(epoch) = state.newer {
                return Poll::Ready(Err(AttemptError::RingChanged(epoch)));
            }
            match state.quorum.progress() {
                Progress::Done => Poll::Ready(Ok(())),
                _ if state.awaited == 0 => Poll::Ready(Err(state.unavailable().into())),
                _ => {
                    state.client = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    /// Queries the next reachable member. If none is reachable, it queries the next member anyway, which may be about to
    /// reconnect.
    fn ask_next(self: &Arc<Self>, state: &mut State) {
        let Some(&first) = state.next.first() else { return };
        let peers = &self.coordinator.parts.peers;
        let up =
            |(at, &member): (usize, &MemberIndex)| Some((at, peers.by_index(member).filter(|peer| peer.is_up())?));
        let (at, peer) = match state.next.iter().enumerate().find_map(up) {
            Some((at, peer)) => (at, Some(peer)),
            None => (0, peers.by_index(first)),
        };
        let member = state.next.remove(at);
        let Some(peer) = peer else {
            return self.failed(state, member, &PeerError::Down);
        };
        if self.keys[0].may_have_lease {
            self.coordinator.misses_lease(&peer);
        }
        let (quorum_read, asked) = (self.clone(), peer.clone());
        let on_reply = move |answer| match answer {
            Ok(reply::Result::TooLarge(bytes)) => quorum_read.fetch_large(member, asked, bytes),
            answer => quorum_read.take(member, answer),
        };
        match self.send(&peer, large::SMALL_BYTES_MAX, on_reply) {
            Ok(()) => {
                state.asked.push(peer);
                state.awaited += 1;
            }
            Err(error) => {
                state.is_any_overloaded |= error == PeerError::Overloaded;
                self.failed(state, member, &error);
            }
        }
    }

    /// Sends the read to a replica. `bytes_max`: see [`Read::bytes_max`].
    fn send(
        &self,
        peer: &Arc<Peer>,
        bytes_max: u64,
        on_reply: impl FnOnce(Answer) + Send + 'static,
    ) -> Result<(), PeerError> {
        let item = |(at, key_read): (usize, &KeyRead)| read::Item {
            key: key_read.key.clone(),
            placement_epoch: key_read.placement_epoch,
            known: self.here.as_ref().map(|here| here[at].hash),
        };
        let read = Read { items: self.keys.iter().enumerate().map(item).collect(), bytes_max };
        let placement_epoch = self.keys.iter().map(|key_read| key_read.placement_epoch).max().unwrap_or_default();
        peer.send(Bytes::new(), placement_epoch, Operation::Read(read), on_reply)
    }

    /// Records that a member has failed, and queries the next one.
    fn failed(self: &Arc<Self>, state: &mut State, member: MemberIndex, why: &dyn std::fmt::Display) {
        state.failures.push(format!("{} ({why})", self.installed.name(member)));
        state.quorum.add_failure(member);
        self.ask_next(state);
    }

    /// Records a member's response.
    fn take(self: &Arc<Self>, member: MemberIndex, answer: Answer) {
        let mut state = self.state.lock();
        state.awaited -= 1;
        match answer {
            Ok(reply::Result::Found(found)) if self.here.is_some() || found.objects.len() == self.keys.len() => {
                state.answers.push((member, found.objects));
                state.readers.extend(found.readers);
                state.quorum.add_answer(member);
            }
            Ok(reply::Result::StaleEpoch(stale)) => state.newer = Some(stale.epoch),
            Ok(reply::Result::Failure(failure)) => {
                match failure.code() {
                    failure::Code::Storage => state.broken.push(member),
                    failure::Code::Unavailable | failure::Code::NotAReplica => state.is_any_waiting = true,
                    _ => state.is_any_overloaded = true,
                }
                self.failed(&mut state, member, &failure.message);
            }
            Err(PeerError::Lost) if !state.lost.contains(&member) => {
                state.lost.push(member);
                state.next.push(member);
                self.ask_next(&mut state);
            }
            answer => self.failed(&mut state, member, &answer.err().unwrap_or(PeerError::Protocol)),
        }
        let decided = state.newer.is_some() || state.awaited == 0 || state.quorum.progress() == Progress::Done;
        if let Some(client) = state.client.take_if(|_| decided) {
            drop(state);
            client.wake();
        }
    }
}

impl State {
    fn unavailable(&self) -> RequestError {
        RequestError::Unavailable {
            got: self.answers.len(),
            need: self.quorum.needed(),
            missing: self.failures.join(", "),
        }
    }
}

/// Returns the read quorum for a preference list.
fn replicas(installed: &Installed, list: &[MemberIndex], options: Consistency) -> usize {
    let quorums = &installed.view.ring().quorums;
    let scaled = || match fault_injection::is("quorums-of-another-list-length") {
        true => usize::from(quorums.r),
        false => quorums.of_list(list.len()).0,
    };
    let r = options.read.map_or_else(scaled, usize::from);
    if fault_injection::is("read-quorum-of-1") { 1 } else { r }
}

/// Decodes an object. An empty byte string means that the key is absent.
pub(super) fn decode(object: Bytes) -> Result<Object, CodecError> {
    if object.is_empty() { Ok(Object::default()) } else { Object::decode(object) }
}

/// The inverse of [`decode`].
pub(super) fn encode(object: &Object) -> Bytes {
    if object.is_empty() { Bytes::new() } else { object.encode() }
}

/// Returns the error for stored or received data that cannot be decoded.
pub(super) fn undecodable(error: impl std::fmt::Display) -> RequestError {
    RequestError::Storage(error.to_string())
}
