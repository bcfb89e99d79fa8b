//! Wait queues for clients that are blocked in commands such as `BLPOP`, on any node. The first reachable replica of a key is the
//! *owner* of the key's queue. The owner also leads the key's transactions, so it is the first to know when items are added or
//! removed.
//!
//! A client is identified by its number and by its node's incarnation.
//!
//! The `condition` of an `AwaitedKey` encodes what the client waits for: any element, or certain stream entries.

use crate::parts::NodeParts;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Stored, Wait, reply, request::Operation, wait};
use annulus_redis::available_items;
use annulus_redis::store::{AwaitedKey, WaitPosition};
use annulus_replication::peers::Peers;
use annulus_replication::quorum::{QuorumClient, preference_list};
use annulus_replication::replica::Replica;
use annulus_replication::ring_state::RingState;
use annulus_replication::transactions::leader_while_disk_full;
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use dynamo::token::slot;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;
use uuid::Uuid;

/// The `placement_epoch` of peer requests that do not depend on a particular version of the preference lists.
const NO_PLACEMENT_EPOCH: u64 = 0;

/// Adds blocked clients to the wait queues of their keys, and wakes them in order. The queues that this node owns are stored in
/// `replica.observers.wait_queues`.
pub(crate) struct WaitQueues {
    ring: Arc<RingState>,
    replica: Arc<Replica>,
    peers: Arc<Peers>,
    quorum: Arc<QuorumClient>,
}

/// What a client does with its wait queues.
#[derive(Clone, Copy, PartialEq, Eq)]
enum QueueChange {
    Join,
    Leave,
}

impl WaitQueues {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self {
            ring: parts.ring.clone(),
            replica: parts.replica.clone(),
            peers: parts.peers.clone(),
            quorum: parts.coordinator.quorum.clone(),
        }
    }

    /// Wakes blocked clients when items become available in keys that this node stores.
    pub(crate) async fn wake_blocked_clients(self: Arc<Self>) {
        let replica = &self.replica;
        loop {
            // `next_due` waits until some queues may have a client to wake.
            for awaited in replica.observers.wait_queues.next_due(|| replica.clock.now_ms()).await {
                let now_ms = replica.clock.now_ms();
                replica.data.prefetch([&awaited.key]).await;
                let Ok(local) = replica.data.local_copy(&awaited.key) else { continue };
                let Ok(object) = Object::decode(local.item.object) else { continue };
                let object = replica.flushes.without_flushed(&awaited.key, object);
                let available = available_items(&object, &awaited.condition, now_ms);
                // `version` changes with the key's value, so that clients are not woken again for a value that they could not use.
                let version = local.hash;
                for (node, number) in
                    replica.observers.wait_queues.select_to_wake(&awaited, available, version, now_ms)
                {
                    self.wake(node, number);
                }
            }
        }
    }

    /// Wakes the blocked client with this number on `node`.
    fn wake(&self, node: Uuid, number: u64) {
        // The reply is ignored. A lost wakeup only causes a delay, because blocked clients also poll periodically.
        if node == self.ring.incarnation() {
            self.replica.observers.wait_queues.wake_client(number);
        } else if let Some(peer) = self.peers.by_incarnation(node) {
            let no_key = Bytes::new();
            let on_reply = drop;
            let _ = peer.send(no_key, NO_PLACEMENT_EPOCH, Operation::WakeClient(number), on_reply);
        }
    }

    /// Adds a client to wait queues, and returns a future that completes when the client is woken. Returns `None` if any of the
    /// queues has no usable owner.
    pub(crate) fn join(&self, awaited: &[AwaitedKey], position: WaitPosition) -> Option<BoxFuture<'static, ()>> {
        let woken = self.replica.observers.wait_queues.register_client(position.number);
        self.notify_queue_owners(awaited, position, QueueChange::Join).then(|| woken.map(drop).boxed())
    }

    /// Removes a client from its wait queues.
    pub(crate) fn leave(&self, awaited: &[AwaitedKey], position: WaitPosition) {
        self.replica.observers.wait_queues.unregister_client(position.number);
        self.notify_queue_owners(awaited, position, QueueChange::Leave);
    }

    /// Notifies the owner of each queue that a client joins or leaves it. Returns whether all the notifications could be sent.
    fn notify_queue_owners(&self, awaited: &[AwaitedKey], position: WaitPosition, change: QueueChange) -> bool {
        let Some(installed) = self.ring.load() else { return false };
        let peer = |member: MemberIndex| self.peers.by_index(member).filter(|peer| peer.is_up());
        let mut by_owner: BTreeMap<MemberIndex, Vec<wait::Key>> = BTreeMap::new();
        for AwaitedKey { key, condition } in awaited.iter().cloned() {
            let Some(owner) = self.peers.first_replica(&installed, preference_list(&installed, slot(&key))) else {
                return false;
            };
            by_owner.entry(owner).or_default().push(wait::Key { key, condition });
        }
        let WaitPosition { since_ms, number } = position;
        let node = uuid_bytes(self.ring.incarnation());
        by_owner.into_iter().all(|(owner, keys)| {
            let wait =
                Wait { keys, since_ms, node: node.clone(), number, is_leaving: change == QueueChange::Leave };
            match peer(owner) {
                // The owner is this node.
                None => self.handle_wait(&wait).is_some(),
                Some(peer) if !peer.has_connected() => false,
                Some(peer) => peer.send(Bytes::new(), NO_PLACEMENT_EPOCH, Operation::Wait(wait), drop).is_ok(),
            }
        })
    }

    /// Updates this node's wait queues for a local or remote client. Returns `None` if the request has an invalid node ID.
    ///
    /// While this node's disk is full, the next replica leads a key's slot instead, so the update is forwarded to that replica.
    pub(crate) fn handle_wait(&self, wait: &Wait) -> Option<reply::Result> {
        let Wait { keys, since_ms, node, number, is_leaving } = wait;
        let awaited = keys.iter().cloned().map(|wait::Key { key, condition }| AwaitedKey { key, condition });
        let awaited: Vec<AwaitedKey> =
            awaited.filter(|awaited| !self.forward_if_disk_full(awaited, wait)).collect();
        let replica = &self.replica;
        let client = (Uuid::from_slice(node).ok()?, *number);
        match is_leaving {
            true => replica.observers.wait_queues.leave(&awaited, *since_ms, client),
            false => replica.observers.wait_queues.enter(&awaited, *since_ms, client, replica.clock.now_ms()),
        }
        Some(reply::Result::Stored(Stored::default()))
    }

    /// Forwards a queue update to the replica that leads the slot in place of this node, if there is one. Returns whether it was
    /// forwarded.
    fn forward_if_disk_full(&self, awaited: &AwaitedKey, wait: &Wait) -> bool {
        let installed = self.ring.load();
        let next =
            installed.and_then(|installed| leader_while_disk_full(&self.quorum, &installed, slot(&awaited.key)));
        let next = next.and_then(|next| self.peers.by_index(next)).filter(|next| next.has_connected());
        let AwaitedKey { key, condition } = awaited.clone();
        let wait = || Wait { keys: vec![wait::Key { key, condition }], ..wait.clone() };
        next.is_some_and(|next| next.send(Bytes::new(), NO_PLACEMENT_EPOCH, Operation::Wait(wait()), drop).is_ok())
    }
}
