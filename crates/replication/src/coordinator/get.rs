//! Quorum reads. The coordinator reads its local copy, if it has one, and queries other replicas until it has r responses. Each query
//! contains the hash of the local copy, and a replica returns its own copy only if that differs (Cassandra's digest reads). With
//! `grouped`, the keys of a pipeline share these messages.
//!
//! [`dynamo::read`] makes the decisions, and `query` exchanges the messages. On a node that is not a replica, `leaseholder` saves one of them, and `summary` keeps the others
//! small.
//!
//! `repair` merges the responses, and ensures that later reads find the result. `fallbacks` completes a read when too few replicas are
//! up. `large` fetches large objects a few at a time.

mod fallbacks;
mod grouped;
mod large;
mod leaseholder;
mod query;
mod repair;
mod summary;

pub(super) use large::SMALL_BYTES_MAX;

use super::Coordinator;
use crate::quorum::attempt::AttemptError;
use crate::quorum::codec::{decode_error, decode_object};
use crate::quorum::{QuorumClient, preference_list};
use crate::replica::{HashedValue, HolderState, OperationGuard, ReadPermit};
use crate::ring_state::InstalledRing;
use annulus_store::{Consistency, Found, ReadOutcome, RequestError};
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use dynamo::read::{Conclusion, ReadMachine, Wanted};
use dynamo::token::{Token, slot};
use futures::TryFutureExt;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::sync::Arc;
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

/// A read of one key. It lives until the last replica has responded.
struct QuorumRead {
    quorum: Arc<QuorumClient>,
    installed: Arc<InstalledRing>,
    key_read: KeyRead,
    /// Whether fallbacks may respond in place of replicas.
    sloppy: bool,
    started: Instant,
    /// Set if this node is a replica. The other replicas then send their copies only if those differ.
    local_copy: Option<HashedValue>,
    machine: Mutex<ReadMachine>,
    client: AtomicWaker,
    /// Held until read repair has finished. It delays the removal of tombstones, so that read repair cannot resurrect a value.
    operation: OperationGuard,
}

impl Coordinator {
    /// Reads a key from r replicas, and returns the object as clients see it.
    pub fn read(&self, key: Bytes, options: Consistency) -> impl Future<Output = Result<Object, RequestError>> {
        self.find(key, options).map_ok(|found| found.object)
    }

    /// Like [`Self::read`], and also reports whether fallbacks have responded.
    pub fn find(&self, key: Bytes, options: Consistency) -> impl Future<Output = Result<Found, RequestError>> {
        self.read_since(key, options, None)
    }

    /// `started` is set if the read has already waited as part of a group. It then queries further replicas sooner.
    async fn read_since(
        &self,
        key: Bytes,
        options: Consistency,
        started: Option<Instant>,
    ) -> Result<Found, RequestError> {
        let wanted = Wanted::OneObject;
        match self.quorum.retry_on_new_ring(|| self.attempt_read(&key, options, &wanted, started)).await? {
            ReadOutcome::Object(found) => Ok(found),
            ReadOutcome::Reply(_) => Err(decode_error("a replica has replied to a command that was not sent")),
        }
    }

    /// Whether this node is in the list that serves the reads of a key.
    #[must_use]
    pub fn is_replica_of(&self, key: &[u8]) -> bool {
        let is_replica = |installed: &InstalledRing| {
            installed.me.is_some_and(|me| preference_list(installed, slot(key)).contains(&me))
        };
        self.quorum.ring.with_current(is_replica).unwrap_or(false)
    }

    /// Like [`Self::read`], but lets a replica execute `command`, a program that only reads the key.
    pub async fn execute_read(
        &self,
        key: Bytes,
        options: Consistency,
        command: Bytes,
    ) -> Result<ReadOutcome, RequestError> {
        let wanted = Wanted::Reply(command);
        self.quorum.retry_on_new_ring(|| self.attempt_read(&key, options, &wanted, None)).await
    }

    /// Makes one attempt to read a key. `wanted` says what to request from the replicas. It is ignored if this
    /// node reads its own copy.
    async fn attempt_read(
        &self,
        key: &Bytes,
        options: Consistency,
        wanted: &Wanted,
        started: Option<Instant>,
    ) -> Result<ReadOutcome, AttemptError> {
        self.quorum.replica.clock.wall.settled().await;
        // A key has the same token in every ring.
        let token =
            self.quorum.ring.with_current(|installed| installed.view.token(key)).ok_or(RequestError::NoRing)?;
        let mut read_permit = None;
        if self.uses_local_copies(options) {
            let replica = &self.quorum.replica;
            if replica.data.needs_prefetch(token, key) {
                replica.data.prefetch([key]).await;
            }
            read_permit = replica.wait_until_readable(token, key).await.ok();
        }
        let installed = self.quorum.installed()?;
        let mut key_read = self.key_read(&installed, (token, key), options, read_permit);
        if let Some(object) = self.read_locally(&installed, &key_read) {
            return Ok(ReadOutcome::Object(object.into()));
        }
        if key_read.read_permit.is_none() {
            key_read.wanted = wanted.clone();
        }
        loop {
            let quorum_read =
                QuorumRead::start(&self.quorum, installed.clone(), key_read.clone(), options, started);
            quorum_read.wait_for_quorum().await?;
            match quorum_read.conclude() {
                Conclusion::Objects(objects) => {
                    let object = quorum_read.merge(&objects).await?;
                    return Ok(ReadOutcome::Object(Found { object, is_from_fallbacks: objects.has_fallbacks }));
                }
                Conclusion::Reply(reply) => return Ok(ReadOutcome::Reply(reply)),
                Conclusion::NeedsObjects => key_read.wanted = Wanted::Objects,
            }
        }
    }

    /// Reads a key locally, if that needs no quorum and no waiting.
    pub fn try_read(&self, key: &Bytes, options: Consistency) -> Option<Object> {
        let read = |installed: &InstalledRing| {
            let slot = slot(key);
            let list = preference_list(installed, slot);
            // Return early if the read needs a quorum and there is no lease. For a client that is not
            // cluster-aware, this is the case for most keys.
            if read_quorum_size(installed, list, options) > 1 && !self.quorum.replica.read_leases.may_hold(slot) {
                return None;
            }
            let token = installed.view.token(key);
            let read_permit = self.quorum.replica.try_permit(token, key);
            let key_read = self.key_read(installed, (token, key), options, read_permit);
            if self.quorum.replica.data.needs_prefetch(key_read.token, key)
                || self.quorum.replica.clock.wall.is_in_doubt()
            {
                None
            } else {
                self.read_locally(installed, &key_read)
            }
        };
        self.quorum.ring.with_current(read)?
    }

    /// Whether a read may use this node's copies. A sick node leaves reads to the other replicas. The exception is
    /// a read for which the client has specified a quorum, because that quorum may need this node.
    fn uses_local_copies(&self, options: Consistency) -> bool {
        options.read.is_some() || !self.quorum.peers.diagnosis().is_dispensable
    }

    fn key_read(
        &self,
        installed: &InstalledRing,
        (token, key): (Token, &Bytes),
        options: Consistency,
        read_permit: Option<ReadPermit>,
    ) -> KeyRead {
        let placement = installed.placement(token);
        let list = &placement.preference;
        let needed = read_quorum_size(installed, list, options);
        let read_permit = read_permit.filter(|_| installed.me.is_some_and(|me| list.contains(&me)));
        // Use no lease if the client specifies r, or asks for strict reads, which must not rely on clocks. Also use none if the key
        // may have an *unreplicated* write: a write that this node has coordinated and stored, but that no quorum has stored yet.
        let allows_lease = options.read.is_none() && !options.strict && self.quorum.limits.read_leases;
        let is_lease_eligible = read_permit.is_some()
            && allows_lease
            && self.quorum.is_lease_eligible(installed, list, needed)
            && !self.quorum.replica.unreplicated.may_contain(token);
        let nearby = if read_permit.is_none() && needed > 1 { self.nearby_replica(installed, list) } else { None };
        let is_outsider = installed.me.is_some_and(|me| !list.contains(&me));
        KeyRead {
            key: key.clone(),
            token,
            placement_epoch: placement.epoch,
            needed,
            is_lease_eligible,
            accepts_lease: allows_lease && needed == 2 && is_outsider && nearby.is_none(),
            wanted: if read_permit.is_some() { Wanted::Objects } else { Wanted::OneObject },
            nearby,
            read_permit,
        }
    }

    /// With zone-local reads, returns a healthy replica in this node's zone, unless the first replica is in that zone. A quorum of two
    /// still includes the first replica, which holds the read lease.
    fn nearby_replica(&self, installed: &InstalledRing, list: &[MemberIndex]) -> Option<MemberIndex> {
        let me = installed.me.filter(|_| self.quorum.limits.zone_local_reads)?;
        let peers = &self.quorum.peers;
        let is_nearby = |member: MemberIndex| installed.view.are_in_same_zone(me, member);
        let is_fit = |member| peers.by_index(member).is_some_and(|peer| peer.is_up() && !peer.is_unfit());
        // Consider only whether this node marks the member as slow. Nodes in other zones may mark it merely
        // because it is far from them.
        let is_healthy = |member| is_fit(member) && !peers.ranking().marks(me, member);
        peers.first_other_replica(installed, list).filter(|&first| !is_nearby(first))?;
        list.iter().copied().find(|&member| is_nearby(member) && is_healthy(member))
    }

    /// Reads a key locally if r is 1 or this node has a read lease. Returns `None` otherwise, or if the local copy is not usable.
    fn read_locally(&self, installed: &InstalledRing, key_read: &KeyRead) -> Option<Object> {
        let replica = &self.quorum.replica;
        let permit = key_read.read_permit?;
        let lease_state = HolderState { epoch: installed.view.epoch(), mark: permit.mark() };
        if key_read.needed > 1
            && !(key_read.is_lease_eligible && self.quorum.has_lease(key_read.token.slot(), lease_state))
        {
            return None;
        }
        let read = replica.read(permit, |local| {
            let object =
                decode_object(local.object(key_read.token, &key_read.key, key_read.placement_epoch)?.value)?;
            // Check after the read, because an unreplicated write may have changed the local copy meanwhile.
            Ok((object, key_read.needed == 1 || !replica.unreplicated.may_contain(key_read.token)))
        });
        let (object, is_replicated) = read.ok()??;
        is_replicated.then(|| replica.flushes.without_flushed(&key_read.key, object))
    }
}

/// Returns the read quorum for a preference list.
pub(super) fn read_quorum_size(installed: &InstalledRing, list: &[MemberIndex], options: Consistency) -> usize {
    let quorums = &installed.view.ring().quorums;
    // `for_list` returns `(r, w)`, scaled if the length of the list differs from the ring's replication factor.
    let r = options.read.map_or_else(|| quorums.for_list(list.len()).0, usize::from);
    r.clamp(1, list.len())
}
