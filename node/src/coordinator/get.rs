//! A read: this node's own copy, if it has one, and those of as many others as r says. They are told the hash of what is
//! here, and send what they have only if it differs (Cassandra's digest reads); then all is merged, and a replica that had less is
//! repaired. Keys that are asked for at once and have the same replicas are read together.

use super::attempt::AttemptError;
use super::{Consistency, Coordinator, RequestError};
use crate::fault_injection;
use crate::peers::{Answer, Peer, PeerError};
use crate::replica::{Hashed, Here, OperationGuard, ReplicaError};
use crate::ring_state::Installed;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Read, ReadHint, found, read, reply, request::Operation};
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

/// How often it is looked whether a replica that was asked has stalled, so that another one is asked as well.
const LOOK_PAUSE: Duration = Duration::from_millis(100);

/// A key that is read, and where.
struct KeyRead {
    key: Bytes,
    token: Token,
    /// Epoch since which the list is what it is.
    placement_epoch: u64,
    /// How many replicas are asked.
    needed: usize,
    /// Whether this node may read it alone by a lease.
    may_have_lease: bool,
    /// `None`: this node is no replica, or a transaction on the key stays undecided here.
    own_copy: Option<Readable>,
}

/// This node's copy of a key may be shown, unless more commits have failed once it is read: these may have taken back an answered
/// transaction.
#[derive(Clone, Copy)]
struct Readable {
    failed_commits: u64,
}

/// Keys that are read at the same replicas, until the last of these has answered. Almost always it is one key.
struct QuorumRead {
    coordinator: Coordinator,
    installed: Arc<Installed>,
    keys: Vec<KeyRead>,
    /// Whether fallbacks may answer for others. Only of one key: others of the same replicas may have other fallbacks.
    sloppy: bool,
    began: Instant,
    /// What is here of each key, if this node is a replica: the others send only what differs from it.
    here: Option<Vec<Hashed>>,
    state: Mutex<State>,
    /// Until what was read has been used for repair.
    operation: OperationGuard,
}

struct State {
    quorum: ReadQuorum,
    /// Members that were not asked.
    next: Vec<MemberIndex>,
    /// How many fallbacks were needed so far.
    fallbacks: usize,
    /// What members have that differs from what is here.
    answers: Vec<(MemberIndex, Vec<found::Object>)>,
    failures: Vec<String>,
    /// How many have yet to answer.
    awaited: usize,
    /// Those that were asked.
    asked: Vec<Arc<Peer>>,
    /// Those to which the stream ended meanwhile. Each is asked once more.
    lost: Vec<MemberIndex>,
    /// The lists are others in a ring of this epoch.
    newer: Option<u64>,
    /// The client's task, while it waits.
    client: Option<Waker>,
}

impl Coordinator {
    /// Reads a key from r replicas, as it is shown.
    pub(super) async fn read(&self, key: Bytes, options: Consistency) -> Result<Object, RequestError> {
        self.retry_on_new_ring(|| self.attempt_read(&key, options)).await
    }

    async fn attempt_read(&self, key: &Bytes, options: Consistency) -> Result<Object, AttemptError> {
        let own_copy = self.wait_for_own_copy(key).await;
        self.check_key(key)?;
        let installed = self.installed()?;
        let key_read = self.key_read(&installed, key, options, own_copy);
        if let Some(object) = self.read_alone(&installed, &key_read) {
            return Ok(object);
        }
        let quorum_read = QuorumRead::begin(self, installed, vec![key_read], options);
        quorum_read.wait_for_quorum().await?;
        Ok(quorum_read.shown(0, &quorum_read.answers())?)
    }

    /// Reads a key alone, if there is nothing to wait for.
    pub(super) fn read_now(&self, key: &Bytes, options: Consistency) -> Option<Object> {
        let own_copy = self.wait_for_own_copy(key).now_or_never()?;
        self.check_key(key).ok()?;
        let read = |installed: &_| self.read_alone(installed, &self.key_read(installed, key, options, own_copy));
        self.parts.ring.look(read)?
    }

    /// Reads keys, each for itself, all at once.
    pub(super) async fn read_all(
        &self,
        keys: Vec<Bytes>,
        options: Consistency,
    ) -> Vec<Result<Object, RequestError>> {
        if let [key] = &keys[..] {
            // Most are alone, and need nothing that puts several together.
            return vec![self.read(key.clone(), options).await];
        }
        let mut own_copies = Vec::with_capacity(keys.len());
        for key in &keys {
            own_copies.push(self.wait_for_own_copy(key).await);
        }
        let mut read: Vec<_> = keys.iter().map(|_| None).collect();
        for (positions, quorum_read) in self.begin_all(&keys, &own_copies, options, &mut read) {
            match quorum_read.wait_for_quorum().await {
                Ok(()) => {
                    let answers = quorum_read.answers();
                    for (at, position) in positions.into_iter().enumerate() {
                        read[position] = Some(quorum_read.shown(at, &answers));
                    }
                }
                Err(AttemptError::Retry | AttemptError::RingChanged(_) | AttemptError::Overdue(_)) => {}
                // Any of several keys may be the reason: each is read by itself.
                Err(AttemptError::Request(RequestError::Unavailable { .. })) if positions.len() > 1 => {}
                Err(AttemptError::Request(error)) => {
                    positions.into_iter().for_each(|position| read[position] = Some(Err(error.clone())));
                }
            }
        }
        let left: Vec<usize> = (0..keys.len()).filter(|&at| read[at].is_none()).collect();
        let alone = left.iter().map(|&at| self.read(keys[at].clone(), options));
        for (at, alone) in left.iter().zip(futures::future::join_all(alone).await) {
            read[*at] = Some(alone);
        }
        read.into_iter().flatten().collect()
    }

    /// Reads what is read here alone, and begins to read the others, each with those that have the same replicas, if this node is
    /// one of them: then the others have little to send. Returns the positions of the keys of each quorum read.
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
        // Clients that say how many are to be asked, or trust no clock, have them asked.
        let may_be_alone = own_copy.is_some() && options.read.is_none() && !options.strict;
        KeyRead {
            key: key.clone(),
            token,
            placement_epoch: placement.epoch,
            needed,
            may_have_lease: may_be_alone && self.may_have_lease(installed, list, needed),
            own_copy,
        }
    }

    /// Reads a key of which this node is the one replica to be asked. `None`: it is not, or it cannot answer.
    fn read_alone(&self, installed: &Installed, key_read: &KeyRead) -> Option<Object> {
        let Readable { failed_commits } = key_read.own_copy?;
        let here = Here { epoch: installed.view.epoch(), failed_commits };
        if key_read.needed > 1 && !(key_read.may_have_lease && self.has_lease(key_read.token.slot(), here)) {
            return None;
        }
        let object = self.parts.replica.read(key_read.token, &key_read.key, key_read.placement_epoch).ok()?;
        let object = decode(object.unwrap_or_default()).ok()?;
        let is_valid = self.parts.replica.failed_commits() == failed_commits;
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
        // Before anything is read.
        let operation = coordinator.parts.replica.begin_operation();
        let KeyRead { token, needed, own_copy, .. } = keys[0];
        let list = &installed.placement(token).preference;
        let mut state = State {
            quorum: ReadQuorum::new(list, needed),
            next: list.iter().copied().filter(|member| installed.me != Some(*member)).collect(),
            fallbacks: 0,
            answers: Vec::with_capacity(needed),
            failures: Vec::new(),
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
                // The read begins anew, as after a change of the ring.
                Ok(_) if coordinator.parts.replica.failed_commits() != failed_commits => {
                    state.newer = Some(coordinator.parts.ring.epoch());
                }
                Ok(here) => {
                    state.answers.push((me, Vec::new()));
                    state.quorum.add_answer(me);
                    return Some(here);
                }
                Err(ReplicaError::RingChanged | ReplicaError::Behind) => {
                    state.newer = Some(coordinator.parts.ring.epoch());
                }
                Err(error) => {
                    state.failures.push(format!("this node ({error})"));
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

    /// Returns once enough have answered. Where a replica has stalled, another one is asked as well.
    async fn wait_for_quorum(self: &Arc<Self>) -> Result<(), AttemptError> {
        let limits = &self.coordinator.parts.limits;
        let until = self.began + limits.request_timeout;
        let mut look = self.began;
        while look < until {
            look = until.min(look + LOOK_PAUSE);
            if let Ok(outcome) = timeout_at(look, self.outcome()).await {
                return outcome;
            }
            let mut state = self.state.lock();
            let stalled = |peer: &Arc<Peer>| peer.health().stalled_for() >= LOOK_PAUSE;
            if look - self.began >= limits.replica_timeout / 2 || state.asked.iter().any(stalled) {
                self.ask_next(&mut state);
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

    /// Asks the next member that can be reached. If none can, the next one, should it be back in a moment, and a fallback.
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
            return self.failed(state, member, None, &PeerError::Down);
        };
        if self.keys[0].may_have_lease {
            self.coordinator.misses_lease(&peer);
        }
        let item = |(at, key_read): (usize, &KeyRead)| read::Item {
            key: key_read.key.clone(),
            placement_epoch: key_read.placement_epoch,
            known: self.here.as_ref().map(|here| here[at].hash),
        };
        let read = Read { items: self.keys.iter().enumerate().map(item).collect() };
        let placement_epoch = self.keys.iter().map(|key_read| key_read.placement_epoch).max().unwrap_or_default();
        let quorum_read = self.clone();
        let on_reply = move |answer| quorum_read.take(member, None, answer);
        match peer.send(Bytes::new(), placement_epoch, Operation::Read(read), on_reply) {
            Ok(()) => {
                let is_up = peer.is_up();
                state.asked.push(peer);
                state.awaited += 1;
                if !is_up && self.sloppy {
                    self.ask_fallback(state, member);
                }
            }
            Err(error) => self.failed(state, member, None, &error),
        }
    }

    /// A member has not answered, or a fallback in its place: another one is asked.
    fn failed(
        self: &Arc<Self>,
        state: &mut State,
        member: MemberIndex,
        fallback: Option<MemberIndex>,
        why: &dyn std::fmt::Display,
    ) {
        let name = self.installed.name(member);
        state.failures.push(match fallback.map(|fallback| self.installed.name(fallback)) {
            None => format!("{name} ({why})"),
            Some(fallback) => format!("{fallback} in the place of {name} ({why})"),
        });
        state.quorum.add_failure(member);
        if !state.next.is_empty() {
            self.ask_next(state);
        } else if self.sloppy {
            self.ask_fallback(state, member);
        }
    }

    /// Asks the next reachable fallback for what it holds in the place of a member.
    fn ask_fallback(self: &Arc<Self>, state: &mut State, target: MemberIndex) {
        let (view, key_read) = (&self.installed.view, &self.keys[0]);
        let Some(incarnation) = view.member(target).map(|member| member.incarnation) else { return };
        while let Some(fallback) = view.fallbacks(view.partition(key_read.token)).nth(state.fallbacks) {
            state.fallbacks += 1;
            if self.installed.me == Some(fallback) {
                let held = self.coordinator.parts.replica.hints.read(incarnation, key_read.token, &key_read.key);
                let Ok(object) = held else { continue };
                state.answers.push((target, vec![found::Object { at: 0, object: object.unwrap_or_default() }]));
                state.quorum.add_answer(target);
                return;
            }
            let peer = self.coordinator.parts.peers.by_index(fallback).filter(|peer| peer.is_up());
            let hint = ReadHint { incarnation: uuid_bytes(incarnation) };
            let asked = peer.is_some_and(|peer| {
                let quorum_read = self.clone();
                let on_reply = move |answer| quorum_read.take(target, Some(fallback), answer);
                peer.send(key_read.key.clone(), key_read.placement_epoch, Operation::ReadHint(hint), on_reply)
                    .is_ok()
            });
            if asked {
                state.awaited += 1;
                return;
            }
        }
    }

    /// Takes note of an answer for a member: its own, or that of the fallback in its place.
    fn take(self: &Arc<Self>, member: MemberIndex, fallback: Option<MemberIndex>, answer: Answer) {
        let mut state = self.state.lock();
        state.awaited -= 1;
        match answer {
            Ok(reply::Result::Found(found)) if self.here.is_some() || found.objects.len() == self.keys.len() => {
                state.answers.push((member, found.objects));
                state.quorum.add_answer(member);
            }
            Ok(reply::Result::StaleEpoch(stale)) => state.newer = Some(stale.epoch),
            Err(PeerError::Lost) if fallback.is_none() && !state.lost.contains(&member) => {
                state.lost.push(member);
                state.next.push(member);
                self.ask_next(&mut state);
            }
            answer => {
                let why = match answer {
                    Ok(reply::Result::Failure(failure)) => failure.message,
                    Ok(_) => PeerError::Protocol.to_string(),
                    Err(error) => error.to_string(),
                };
                self.failed(&mut state, member, fallback, &why);
            }
        }
        let decided = state.newer.is_some() || state.awaited == 0 || state.quorum.progress() == Progress::Done;
        if let Some(client) = state.client.take_if(|_| decided) {
            drop(state);
            client.wake();
        }
    }

    /// Takes what has been answered.
    fn answers(&self) -> Vec<(MemberIndex, Vec<found::Object>)> {
        std::mem::take(&mut self.state.lock().answers)
    }

    /// What the answers say of one of the keys, as it is shown.
    fn shown(&self, at: usize, answers: &[(MemberIndex, Vec<found::Object>)]) -> Result<Object, RequestError> {
        let merged = self.merged(at, answers)?;
        Ok(self.coordinator.parts.replica.without_flushed(&self.keys[at].key, merged))
    }

    /// The same as one; a replica that has less than that is sent it.
    fn merged(&self, at: usize, answers: &[(MemberIndex, Vec<found::Object>)]) -> Result<Object, RequestError> {
        let here = self.here.as_ref().map(|here| here[at].value.clone()).unwrap_or_default();
        if answers.iter().all(|(_, objects)| objects.is_empty()) {
            return decode(here).map_err(undecodable);
        }
        let found = |(member, objects): &(MemberIndex, Vec<found::Object>)| {
            let other = objects.iter().find(|found| found.at as usize == at);
            (*member, other.map_or_else(|| here.clone(), |found| found.object.clone()))
        };
        let answers: Vec<(MemberIndex, Bytes)> = answers.iter().map(found).collect();
        let first = answers.first().map(|(_, object)| object.clone()).unwrap_or_default();
        let same = |object: &Bytes| object.as_ptr() == first.as_ptr() || *object == first;
        if answers.iter().all(|(_, object)| same(object)) {
            return decode(first).map_err(undecodable);
        }
        let mut merged = Object::default();
        for (_, object) in &answers {
            merged = merged.merge(&decode(object.clone()).map_err(undecodable)?);
        }
        // As for hints: what a program that is no member sends late could bring deleted keys back.
        if self.installed.me.is_none() {
            return Ok(merged);
        }
        let encoded = merged.encode();
        for (member, _) in answers.iter().filter(|(_, object)| *object != encoded) {
            self.repair(*member, &self.keys[at], encoded.clone());
        }
        Ok(merged)
    }

    fn repair(&self, member: MemberIndex, key_read: &KeyRead, merged: Bytes) {
        let &KeyRead { ref key, token, placement_epoch, .. } = key_read;
        let key = key.clone();
        if self.installed.me == Some(member) {
            let (replica, operation) = (self.coordinator.parts.replica.clone(), self.operation.clone());
            tokio::spawn(async move {
                let _ = replica.merge(token, &key, merged, placement_epoch).await;
                drop(operation);
            });
        } else if let Some(peer) = self.coordinator.parts.peers.by_index(member) {
            // Anti-entropy sees to those that cannot be reached.
            let operation = self.operation.clone();
            let _ = peer.send(key, placement_epoch, Operation::Store(merged), |_| drop(operation));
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

/// How many replicas a read asks.
fn replicas(installed: &Installed, list: &[MemberIndex], options: Consistency) -> usize {
    let quorums = &installed.view.ring().quorums;
    let scaled = || match fault_injection::is("quorums-of-another-list-length") {
        true => usize::from(quorums.r),
        false => quorums.of_list(list.len()).0,
    };
    let r = options.read.map_or_else(scaled, usize::from);
    if fault_injection::is("read-quorum-of-1") { 1 } else { r }
}

/// An empty text stands for "nothing here".
pub(super) fn decode(object: Bytes) -> Result<Object, CodecError> {
    if object.is_empty() { Ok(Object::default()) } else { Object::decode(object) }
}

/// The error for something that was stored or answered and cannot be read.
pub(super) fn undecodable(error: impl std::fmt::Display) -> RequestError {
    RequestError::Storage(error.to_string())
}
