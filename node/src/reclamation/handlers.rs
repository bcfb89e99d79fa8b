//! Handles requests from the member that leads a *GC attempt*: one run of the protocol that removes dead objects from all replicas.
//! An *object* is a key's stored state: its values and version vector. It is *dead* if the key is deleted or expired. A request may
//! also name a live object, to prune obsolete entries (`context_to_prune`) from its version vector. See `dynamo::collect` for why
//! the protocol is safe.
//!
//! The stages are `Confirm` (check the objects), `Settle` (wait for operations in flight), `Check` (check again, including hints)
//! and `Remove`. This node *refuses* the objects that must not be removed. Its reply lists their positions in the request.
//! `Shrink` is not part of an attempt: see `shrink`.

use annulus_proto::v1::collect_request::Stage;
use annulus_proto::v1::{CollectReply, CollectRequest, DeadObject, Read, request::Operation};
use annulus_redis::store::is_commit_record;
use annulus_replication::peers::{Peers, read_error_status};
use annulus_replication::replica::{Digest, ObjectStats, Replica, storage_key};
use annulus_replication::ring_state::{InstalledRing, RingState};
use annulus_replication::storage::EngineError;
use annulus_replication::sync::ring_for_request;
use bytes::Bytes;
use dynamo::object::{Context, Object};
use std::time::Duration;
use tokio::sync::Semaphore;
use tonic::Status;

/// Maximum number of objects in one GC attempt.
pub(super) const OBJECTS_MAX: usize = 1024;
/// Number of lookups between yields to other tasks.
const LOOKUPS_PER_YIELD: u32 = 256;
/// Maximum number of stages that process their objects concurrently. A node takes part in dozens of concurrent
/// attempts. If all their stages ran before the runtime polled its sockets again, the node could be silent for so
/// long that its peers would consider it down.
pub(super) const ACTIVE_STAGES_MAX: usize = 8;
/// How long `settle` waits for a peer to answer its ping.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// Executes one stage of a GC attempt on this node. The pseudo-stage `Lead` instead asks this node to lead an attempt for
/// the request's objects. The future `accept_delegated` handles a `Lead` request, and is not awaited for any other stage.
///
/// # Errors
/// Fails with `FAILED_PRECONDITION` if the request has the wrong cluster, ring epoch or incarnation. Fails with `INVALID_ARGUMENT` for
/// a malformed request, and with `UNAVAILABLE` if work that it must wait for does not finish. A failed stage removes nothing, except
/// that `Remove` may have removed some of the objects.
pub(super) async fn handle_stage(
    ring: &RingState,
    replica: &Replica,
    peers: &Peers,
    request: &CollectRequest,
    active_stages: &Semaphore,
    accept_delegated: impl Future<Output = Result<Vec<u32>, Status>>,
) -> Result<CollectReply, Status> {
    let installed = ring_for_request(ring, &request.cluster, &request.incarnation, request.epoch).await?;
    if installed.view.epoch() != request.epoch {
        return Err(Status::failed_precondition(format!("this node's ring is not at epoch {}", request.epoch)));
    }
    if request.objects.len() > OBJECTS_MAX {
        return Err(Status::invalid_argument("too many objects"));
    }
    // `Settle` and `Lead` wait for other nodes, so they must not hold a permit. `Shrink` evicts keys, so it must not wait for one.
    let _permit = match request.stage() {
        Stage::Confirm | Stage::Check | Stage::Remove => Some(active_stages.acquire().await),
        _ => None,
    };
    if request.stage() != Stage::Lead {
        prefetch(&installed, replica, request).await;
    }
    let refused = match request.stage() {
        Stage::Confirm | Stage::Check => {
            let refused = refused_positions(&installed, replica, request).await?;
            repeat_missed_shrinking(&installed, replica, &request.objects, &refused).await?;
            refused
        }
        Stage::Settle => {
            settle(&installed, replica, peers).await?;
            Vec::new()
        }
        Stage::Remove => remove(&installed, replica, &request.objects).await?,
        Stage::Shrink => shrink(&installed, replica, &request.objects).await?,
        Stage::Lead => accept_delegated.await?,
        Stage::Unknown => return Err(Status::invalid_argument("no such stage")),
    };
    Ok(CollectReply { refused })
}

/// Prefetches what a stage reads. Only shrinking and pruning need whole objects.
async fn prefetch(installed: &InstalledRing, replica: &Replica, request: &CollectRequest) {
    let storage_key_of = |object: &DeadObject| storage_key(installed.view.token(&object.key), &object.key);
    let is_rewritten =
        |object: &&DeadObject| request.stage() == Stage::Shrink || object.context_to_prune.is_some();
    let (rewritten, removed): (Vec<_>, Vec<_>) = request.objects.iter().partition(is_rewritten);
    replica.data.prefetch_digests(removed.into_iter().map(storage_key_of)).await;
    replica.data.prefetch_stored(rewritten.into_iter().map(storage_key_of)).await;
}

/// Returns the positions of the objects that this node cannot confirm as removable. Also waits until the local copies of the
/// confirmed objects are durable.
async fn refused_positions(
    installed: &InstalledRing,
    replica: &Replica,
    request: &CollectRequest,
) -> Result<Vec<u32>, Status> {
    let checks_hints = request.stage() == Stage::Check;
    // Waits until earlier failed commits are rolled back, and returns their count.
    let mark = replica.committer().wait_for_rollbacks().await;
    let mut refused = Vec::new();
    for (position, object) in (0u32..).zip(&request.objects) {
        yield_periodically(position).await;
        let may_have_hint = checks_hints && replica.hints.has_any_in_slot(installed.view.token(&object.key));
        if may_have_hint || !can_confirm(installed, replica, object).map_err(read_error_status)? {
            refused.push(position);
        }
    }
    // The checks above may have read writes that were still queued. The barrier makes those writes durable, unless a commit fails.
    replica.committer().barrier().await?;
    if replica.committer().has_failed_since(mark) {
        return Err(Status::unavailable("a commit failed while the objects were checked"));
    }
    Ok(refused)
}

async fn yield_periodically(position: u32) {
    if position % LOOKUPS_PER_YIELD == LOOKUPS_PER_YIELD - 1 {
        tokio::task::yield_now().await;
    }
}

/// Whether this node confirms an object as removable. A replica of the key must have exactly this object, and consider it dead by
/// its own clock. For pruning, the replica must instead have overwritten the writes in `context_to_prune`. Any other member must have
/// no copy of the key. The key's partition must not be moving (`placement.pending`).
fn can_confirm(installed: &InstalledRing, replica: &Replica, object: &DeadObject) -> Result<bool, EngineError> {
    let token = installed.view.token(&object.key);
    let placement = installed.placement(token);
    if placement.pending.is_some() {
        return Ok(false);
    }
    let storage_key = storage_key(token, &object.key);
    // This node may have accepted a Paxos proposal that writes the key and is still undecided. If the proposal is decided later,
    // it could resurrect the key, or restore an overwritten value whose version-vector entry has been pruned.
    let may_resurrect = match (replica.acceptor.undecided_object(token, &object.key), &object.context_to_prune) {
        (Ok(None), _) => false,
        (Ok(Some(proposed)), Some(entries)) => !has_replaced(&proposed, entries),
        _ => true,
    };
    // `WATCH` depends on the key's *claim*, which makes plain writes of the key run as transactions. Removal and
    // pruning could both drop the claim.
    let is_watched = replica.observers.watchers.contains(&object.key);
    if may_resurrect || is_watched || is_needed_by_intent(replica, object) {
        return Ok(false);
    }
    let matches = match &object.context_to_prune {
        None => replica.data.digest(&storage_key)?.map(|local| is_requested_garbage(replica, object, &local)),
        Some(entries) => replica.data.stored(&storage_key)?.map(|local| has_replaced(&local, entries)),
    };
    let is_replica = installed.me.is_some_and(|me| placement.contains(me));
    Ok(matches.map_or(!is_replica, |matches| is_replica && matches))
}

/// Whether the request would prune version-vector entries that a local *intent* (the prepared writes of a cross-slot transaction)
/// still needs. Such a transaction commits by writing a hidden key in its home slot, the *commit record*. The proof of the commit
/// is the entry for the transaction's writer (`ballot.actor`) in the record's version vector. If that entry were pruned, the
/// transaction would appear aborted.
fn is_needed_by_intent(replica: &Replica, object: &DeadObject) -> bool {
    let Some(entries) = object.context_to_prune.as_ref().filter(|_| is_commit_record(&object.key)) else {
        return false;
    };
    let (Ok(entries), Ok(intents)) = (Context::decode(entries), replica.acceptor.intents()) else { return true };
    intents.iter().any(|intent| entries.get(intent.ballot.actor) > 0)
}

/// Whether the encoded object `local` has seen and overwritten all writes in the encoded version vector `entries`. Those writes
/// cannot reappear, because a replica ignores further copies of a write that it has seen.
fn has_replaced(local: &Bytes, entries: &Bytes) -> bool {
    let entries = Context::decode(entries);
    entries.is_ok_and(|entries| Object::decode(local.clone()).is_ok_and(|local| local.has_replaced(&entries)))
}

/// Whether an object is dead, and older than the *write lifetime*: how long after its timestamp a write may still be stored. A
/// younger object must stay, so that it supersedes any write that arrives late with a lower timestamp. Such a write can be a retry,
/// or the result of a transaction, which is timestamped just after the value that the transaction read. See `dynamo::timestamping`.
///
/// This rule also keeps an object whose timestamp is in the future. A replica that had removed such an object
/// would give the key's next write a lower timestamp, and that write would lose to the copies of the object on
/// other replicas.
pub(super) fn is_removable(replica: &Replica, stats: ObjectStats, now_ms: u64) -> bool {
    let age = Duration::from_millis(now_ms.saturating_sub(stats.written().millis()));
    stats.is_dead_at(now_ms) && age > replica.timestamper.write_lifetime()
}

/// Whether the local copy is the requested object, and is removable or was deleted by `FLUSHDB` or `FLUSHALL`.
fn is_requested_garbage(replica: &Replica, object: &DeadObject, local: &Digest) -> bool {
    local.hash == object.hash
        && (replica.flushes.are_stats_flushed(&object.key, local.stats)
            || is_removable(replica, local.stats, replica.clock.now_ms()))
}

/// Waits for the operations that are currently in flight on this node. Then waits until every peer has started all requests that
/// this node has sent it.
async fn settle(installed: &InstalledRing, replica: &Replica, peers: &Peers) -> Result<(), Status> {
    replica.grace_period.wait_for_in_flight().await;
    // Peers start requests in the order in which they were sent, so a reply to a ping proves that all earlier requests have
    // started.
    let members = installed.view.ring().members.iter().filter(|member| installed.me != Some(member.index));
    let pings = members.map(|member| async move {
        let unavailable = |reason: String| Status::unavailable(format!("{}: {reason}", member.name));
        let peer = peers.by_incarnation(member.incarnation).filter(|peer| peer.is_up());
        let peer = peer.ok_or_else(|| unavailable(String::from("not connected")))?;
        // The ping is an empty read. A peer holds back requests from a ring epoch that it does not have yet. The ping carries
        // this node's current epoch, so it is held back too, and cannot overtake those requests.
        let no_key = Bytes::new();
        let ping = peer.request(no_key, installed.view.epoch(), Operation::Read(Read::default()));
        let reply = tokio::time::timeout(PING_TIMEOUT, ping).await;
        let reply = reply.map_err(|elapsed| unavailable(elapsed.to_string()))?;
        reply.map(drop).map_err(|error| unavailable(error.to_string()))
    });
    futures::future::try_join_all(pings).await.map(drop)
}

/// Executes the `Remove` stage. Returns the positions of the dead objects that this replica could not remove.
async fn remove(installed: &InstalledRing, replica: &Replica, objects: &[DeadObject]) -> Result<Vec<u32>, Status> {
    let mut refused = Vec::new();
    let mut removals = Vec::new();
    for (position, object) in (0u32..).zip(objects) {
        yield_periodically(position).await;
        let token = installed.view.token(&object.key);
        let placement = installed.placement(token);
        if !installed.me.is_some_and(|me| placement.contains(me)) {
            continue;
        }
        let storage_key = storage_key(token, &object.key);
        if let Some(entries) = &object.context_to_prune {
            let entries = Context::decode(entries).map_err(|error| Status::invalid_argument(error.to_string()))?;
            let replica_ids = installed.replica_node_ids(token);
            let pruned =
                replica.data.prune_version_vector(&storage_key, installed.view.epoch(), entries, replica_ids);
            removals.extend(pruned.await?);
            continue;
        }
        let may_remove =
            |current: &Digest| placement.pending.is_none() && is_requested_garbage(replica, object, current);
        match replica.data.remove_garbage(&storage_key, installed.view.epoch(), may_remove).await? {
            Some(removal) => removals.push(removal),
            None => refused.push(position),
        }
    }
    for removal in removals {
        removal.await?;
    }
    Ok(refused)
}

/// Executes `Shrink`. Returns the positions of the objects that this node has not shrunk, in ascending order.
async fn shrink(installed: &InstalledRing, replica: &Replica, objects: &[DeadObject]) -> Result<Vec<u32>, Status> {
    let mut refused = Vec::new();
    let mut commits = Vec::new();
    for (position, object) in (0u32..).zip(objects) {
        yield_periodically(position).await;
        let storage_key = storage_key(installed.view.token(&object.key), &object.key);
        let is_unchanged = |[before, _]: [u64; 2]| before == object.hash;
        let (is_shrunk, commit) = replica.data.shrink(&storage_key, object.dead_from_ms, is_unchanged).await?;
        refused.extend((!is_shrunk).then_some(position));
        commits.extend(commit);
    }
    for commit in commits {
        commit.await?;
    }
    Ok(refused)
}

/// Shrinks each local copy that thereby becomes equal to the requested object. A replica that was down while the others shrank an
/// object can then confirm it in the next attempt, without waiting for anti-entropy.
async fn repeat_missed_shrinking(
    installed: &InstalledRing,
    replica: &Replica,
    objects: &[DeadObject],
    refused: &[u32],
) -> Result<(), Status> {
    for (position, &at) in (0u32..).zip(refused) {
        yield_periodically(position).await;
        let object = &objects[at as usize];
        if object.dead_from_ms > 0 {
            let storage_key = storage_key(installed.view.token(&object.key), &object.key);
            // The next attempt waits for the commit.
            let _ =
                replica.data.shrink(&storage_key, object.dead_from_ms, |[_, after]| after == object.hash).await?;
        }
    }
    Ok(())
}
