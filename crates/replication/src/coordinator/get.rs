//! Quorum reads. The coordinator reads its local copy, if it has one, and queries other replicas until it has r responses. Each query
//! contains the hash of the local copy, and a replica returns its own copy only if that differs (Cassandra's digest reads). Keys that
//! are requested together and have the same replicas share these messages.
//!
//! `query` exchanges the messages. On a node that is not a replica, `leaseholder` saves one of them, and `summary` keeps the others
//! small.
//!
//! `repair` merges the responses, and ensures that later reads find the result. `fallbacks` completes a read when too few replicas are
//! up. `large` fetches large objects a few at a time.

mod fallbacks;
mod large;
mod leaseholder;
mod query;
mod repair;
mod summary;

pub(super) use leaseholder::LeasePredictor;

use super::attempt::AttemptError;
use super::{Cluster, Consistency, Coordinator, RequestError, preference_list};
use crate::fault_injection;
use crate::peers::Peer;
use crate::replica::{HashedValue, HolderState, NodeId, OperationGuard, ReadPermit};
use crate::ring_state::InstalledRing;
use annulus_proto::v1::found;
use annulus_store::ReadOutcome;
use bytes::Bytes;
use dynamo::object::{CodecError, Object};
use dynamo::preference::{MemberIndex, Members};
use dynamo::quorum::ReadQuorum;
use dynamo::token::{Token, slot};
use futures::FutureExt;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;
use summary::{Conclusion, Wanted};
use tokio::time::Instant;

/// A key to read, and its placement.
#[derive(Clone)]
struct KeyRead {
    key: Bytes,
    token: Token,
    /// The epoch (version) of the ring in which the key's preference list last changed.
    placement_epoch: u64,
    /// Number of responses required.
    needed: usize,
    /// Whether this node is eligible for a read lease on the key.
    is_lease_eligible: bool,
    /// Whether this node is not a replica, and accepts the response of a leaseholder in place of a quorum.
    accepts_lease: bool,
    wanted: Wanted,
    /// The replica in this node's zone, if it is to be queried before the first replica.
    nearby: Option<MemberIndex>,
    /// `None` if this node is not a replica, is sick, or has not learned in time whether a transaction on the key has committed.
    read_permit: Option<ReadPermit>,
}

/// A read of keys that have the same replicas, almost always a single key. It lives until the last replica has responded.
struct QuorumRead {
    cluster: Arc<Cluster>,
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
    unqueried: Members,
    /// The member that was queried first.
    first_queried: Option<MemberIndex>,
    /// Whether one query is being held back, because the first replica probably has a read lease.
    expects_lease: bool,
    /// Whether a replica has responded under a read lease. That response completes the read.
    is_leased: bool,
    /// The responses that have a summary instead of the object.
    summaries: Vec<(MemberIndex, found::Summary)>,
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
    /// Members whose stream closed during the read, once for each time.
    disconnected: Vec<MemberIndex>,
    /// If set, the read must restart with a ring of at least this epoch, usually because a preference list has changed.
    newer_epoch: Option<u64>,
    /// Wakes the client's task, if it is waiting.
    waker: Option<Waker>,
}

impl Coordinator {
    /// Reads a key from r replicas, and returns the object as clients see it.
    pub async fn read(&self, key: Bytes, options: Consistency) -> Result<Object, RequestError> {
        self.read_object(&key, options, &Wanted::OneObject).await
    }

    /// Whether this node is in the list that serves the reads of a key.
    #[must_use]
    pub fn is_replica_of(&self, key: &[u8]) -> bool {
        let is_replica = |installed: &InstalledRing| {
            installed.me.is_some_and(|me| preference_list(installed, slot(key)).contains(&me))
        };
        self.cluster.ring.with_current(is_replica).unwrap_or(false)
    }

    /// Like [`Self::read`], but lets a replica execute `command`, a program that only reads the key.
    pub async fn execute_read(
        &self,
        key: Bytes,
        options: Consistency,
        command: Bytes,
    ) -> Result<ReadOutcome, RequestError> {
        let wanted = Wanted::Reply(command);
        self.cluster.retry_on_new_ring(|| self.attempt_read(&key, options, &wanted)).await
    }

    async fn read_object(
        &self,
        key: &Bytes,
        options: Consistency,
        wanted: &Wanted,
    ) -> Result<Object, RequestError> {
        match self.cluster.retry_on_new_ring(|| self.attempt_read(key, options, wanted)).await? {
            ReadOutcome::Object(object) => Ok(object),
            ReadOutcome::Reply(_) => Err(decode_error("a replica has replied to a command that was not sent")),
        }
    }

    /// `wanted` applies unless this node reads its own copy.
    async fn attempt_read(
        &self,
        key: &Bytes,
        options: Consistency,
        wanted: &Wanted,
    ) -> Result<ReadOutcome, AttemptError> {
        self.cluster.replica.wall.settled().await;
        let mut read_permit = None;
        if self.uses_local_copies(options) {
            self.cluster.replica.prefetch([key]).await;
            read_permit = self.cluster.replica.wait_until_readable(key).await.ok();
        }
        self.cluster.check_key(key)?;
        let installed = self.cluster.installed()?;
        let mut key_read = self.key_read(&installed, key, options, read_permit);
        if let Some(object) = self.read_locally(&installed, &key_read) {
            return Ok(ReadOutcome::Object(object));
        }
        if key_read.read_permit.is_none() {
            key_read.wanted = wanted.clone();
        }
        loop {
            let quorum_read = QuorumRead::start(&self.cluster, installed.clone(), vec![key_read.clone()], options);
            quorum_read.wait_for_quorum().await?;
            let key_index = 0;
            let merged = match quorum_read.conclude() {
                Conclusion::Objects(responses) => quorum_read.merge(key_index, &responses),
                Conclusion::Reply(reply) => return Ok(ReadOutcome::Reply(reply)),
                Conclusion::NeedsObjects => {
                    key_read.wanted = Wanted::Objects;
                    continue;
                }
            };
            return Ok(ReadOutcome::Object(merged.finish().await?));
        }
    }

    /// Reads a key locally, if that needs no quorum and no waiting.
    pub fn try_read(&self, key: &Bytes, options: Consistency) -> Option<Object> {
        let read_permit = self.cluster.replica.wait_until_readable(key).now_or_never()?.ok();
        self.cluster.check_key(key).ok()?;
        let read = |installed: &_| {
            let key_read = self.key_read(installed, key, options, read_permit);
            if self.cluster.replica.needs_prefetch(key_read.token, key) || self.cluster.replica.wall.is_in_doubt()
            {
                None
            } else {
                self.read_locally(installed, &key_read)
            }
        };
        self.cluster.ring.with_current(read)?
    }

    /// Reads keys concurrently and independently of each other.
    pub async fn read_all(&self, keys: Vec<Bytes>, options: Consistency) -> Vec<Result<Object, RequestError>> {
        if let [key] = &keys[..] {
            // Most requests have a single key, and need no grouping.
            return vec![self.read(key.clone(), options).await];
        }
        self.cluster.replica.wall.settled().await;
        let mut read_permits = vec![None; keys.len()];
        if self.uses_local_copies(options) {
            self.cluster.replica.prefetch(&keys).await;
            for (permit, key) in read_permits.iter_mut().zip(&keys) {
                *permit = self.cluster.replica.wait_until_readable(key).await.ok();
            }
        }
        let mut results: Vec<_> = keys.iter().map(|_| None).collect();
        let mut merged = Vec::new();
        for (positions, quorum_read) in self.start_reads(&keys, &read_permits, options, &mut results) {
            match quorum_read.wait_for_quorum().await {
                Ok(()) => {
                    let Conclusion::Objects(responses) = quorum_read.conclude() else { continue };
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
        let retried = remaining.iter().map(|&index| self.read_object(&keys[index], options, &Wanted::Objects));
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
        let Ok(installed) = self.cluster.installed() else { return Vec::new() };
        let mut groups: BTreeMap<_, Vec<(usize, KeyRead)>> = BTreeMap::new();
        for (index, key) in keys.iter().enumerate().filter(|(_, key)| self.cluster.check_key(key).is_ok()) {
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
            (positions, QuorumRead::start(&self.cluster, installed.clone(), keys, options))
        };
        groups.into_values().map(start).collect()
    }

    /// A sick node leaves reads to the other replicas, unless the client has asked for a quorum that may need it.
    fn uses_local_copies(&self, options: Consistency) -> bool {
        options.read.is_some() || !self.cluster.peers.diagnosis().is_dispensable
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
        let allows_lease = options.read.is_none() && !options.strict && self.cluster.limits.read_leases;
        let may_use_lease =
            read_permit.is_some() && allows_lease && !self.cluster.replica.may_be_unreplicated(token);
        let nearby = if read_permit.is_none() && needed > 1 { self.nearby_replica(installed, list) } else { None };
        let is_outsider = installed.me.is_some_and(|me| !list.contains(&me));
        KeyRead {
            key: key.clone(),
            token,
            placement_epoch: placement.epoch,
            needed,
            is_lease_eligible: may_use_lease && self.cluster.is_lease_eligible(installed, list, needed),
            accepts_lease: allows_lease && needed == 2 && is_outsider && nearby.is_none(),
            wanted: if read_permit.is_some() { Wanted::Objects } else { Wanted::OneObject },
            nearby,
            read_permit,
        }
    }

    /// With zone-local reads, returns a healthy replica in this node's zone, unless the first replica is in that zone. A quorum of two
    /// still includes the first replica, which holds the read lease, and whose read times guide eviction.
    fn nearby_replica(&self, installed: &InstalledRing, list: &[MemberIndex]) -> Option<MemberIndex> {
        let (me, peers) = (installed.me.filter(|_| self.cluster.limits.zone_local_reads)?, &self.cluster.peers);
        let is_nearby = |member: MemberIndex| installed.view.are_in_same_zone(me, member);
        let is_healthy = |member| peers.by_index(member).is_some_and(|peer| peer.is_up() && !peer.is_unfit());
        peers.first_other_replica(list).filter(|&first| !is_nearby(first))?;
        list.iter().copied().find(|&member| is_nearby(member) && is_healthy(member))
    }

    /// Reads a key locally if r is 1 or this node has a read lease. Returns `None` otherwise, or if the local copy is not usable.
    fn read_locally(&self, installed: &InstalledRing, key_read: &KeyRead) -> Option<Object> {
        let (replica, permit) = (&self.cluster.replica, key_read.read_permit?);
        let lease_state = HolderState { epoch: installed.view.epoch(), mark: permit.mark() };
        if key_read.needed > 1
            && !(key_read.is_lease_eligible && self.cluster.has_lease(key_read.token.slot(), lease_state))
        {
            return None;
        }
        let read = replica.read(permit, |local| {
            let object =
                decode_object(local.object(key_read.token, &key_read.key, key_read.placement_epoch)?.value)?;
            // Check after the read, because an unreplicated write may have changed the local copy meanwhile.
            Ok((object, key_read.needed == 1 || !replica.may_be_unreplicated(key_read.token)))
        });
        let (object, is_replicated) = read.ok()??;
        is_replicated.then(|| replica.without_flushed(&key_read.key, object))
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
