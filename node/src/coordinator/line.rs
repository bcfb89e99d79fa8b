//! Wait queues (*lines*) for blocked clients of any node. The first reachable replica of a key maintains its queue. That replica
//! also leads the key's transactions, so it is the first to know when items are added or removed.

use super::Coordinator;
use super::slot::preference_list;
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Stored, Wait, reply, request::Operation, wait};
use annulus_redis::available_items;
use annulus_redis::store::{Awaited, PlaceInLine};
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use dynamo::token::slot;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use uuid::Uuid;

/// Wakes blocked clients when items become available in keys that this node stores.
pub async fn call_blocked_clients(coordinator: Coordinator) {
    let replica = coordinator.parts.replica.clone();
    loop {
        for awaited in replica.lines.next(|| replica.now_ms()).await {
            let now_ms = replica.now_ms();
            let (things, held) = if awaited.is_turn() {
                // A turn gives one client exclusive use of a hash slot, so at most one is available at a time.
                (usize::from(!replica.lines.is_taken(&awaited, now_ms)), now_ms)
            } else {
                replica.prefetch([&awaited.key]).await;
                let Ok(known) = replica.own_copy(&awaited.key) else { continue };
                let Ok(object) = Object::decode(known.item.object) else { continue };
                let object = replica.without_flushed(&awaited.key, object);
                (available_items(&object, &awaited.what, now_ms), known.hash)
            };
            for (node, number) in replica.lines.call(&awaited, things, held, now_ms) {
                coordinator.call(node, number);
            }
        }
    }
}

impl Coordinator {
    fn call(&self, node: Uuid, number: u64) {
        // The reply is ignored, because blocked clients also poll periodically.
        if node == self.parts.ring.incarnation() {
            self.parts.replica.lines.tell(number);
        } else if let Some(peer) = self.parts.peers.by_incarnation(node) {
            let _ = peer.send(Bytes::new(), 0, Operation::Called(number), drop);
        }
    }

    /// Adds a client to wait queues, and returns a future that completes when the client is woken. Returns `None` if no node can
    /// maintain one of the queues.
    pub(super) fn wait_for_turn(&self, awaited: &[Awaited], place: PlaceInLine) -> Option<BoxFuture<'static, ()>> {
        let called = self.parts.replica.lines.listen(place.number);
        self.tell_keepers(awaited, place, false).then(|| called.map(drop).boxed())
    }

    /// Notifies the nodes that maintain the queues that a client is waiting or, with `leaves`, has stopped waiting. Returns
    /// whether every queue has such a node.
    pub(super) fn tell_keepers(&self, awaited: &[Awaited], place: PlaceInLine, leaves: bool) -> bool {
        let Some(installed) = self.parts.ring.load() else { return false };
        let peer = |member: MemberIndex| self.parts.peers.by_index(member).filter(|peer| peer.is_up());
        let is_up = |member: &&MemberIndex| installed.me == Some(**member) || peer(**member).is_some();
        let mut keepers: BTreeMap<MemberIndex, Vec<wait::Awaited>> = BTreeMap::new();
        for Awaited { key, what } in awaited.iter().cloned() {
            let Some(&keeper) = preference_list(&installed, slot(&key)).iter().find(is_up) else { return false };
            keepers.entry(keeper).or_default().push(wait::Awaited { key, what });
        }
        let PlaceInLine { since_ms, number } = place;
        let node = uuid_bytes(self.parts.ring.incarnation());
        let is_turn = awaited.iter().any(Awaited::is_turn);
        keepers.into_iter().all(|(keeper, awaited)| {
            let wait = Wait { awaited, since_ms, node: node.clone(), number, leaves };
            match peer(keeper) {
                None => self.waits_for(&wait).is_some(),
                Some(peer) if !peer.hello().keeps_lines || (is_turn && !peer.hello().gives_turns) => false,
                Some(peer) => peer.send(Bytes::new(), 0, Operation::Wait(wait), drop).is_ok(),
            }
        })
    }

    /// Updates this node's wait queues for a local or remote client. If another replica leads a slot in place of this node, the
    /// update is forwarded to it.
    pub(super) fn waits_for(&self, wait: &Wait) -> Option<reply::Result> {
        let Wait { awaited, since_ms, node, number, leaves } = wait;
        let awaited = awaited.iter().cloned().map(|wait::Awaited { key, what }| Awaited { key, what });
        let awaited: Vec<Awaited> = awaited.filter(|awaited| !self.is_kept_by_next(awaited, wait)).collect();
        let (replica, client) = (&self.parts.replica, (Uuid::from_slice(node).ok()?, *number));
        match leaves {
            true => replica.lines.leave(&awaited, *since_ms, client),
            false => replica.lines.enter(&awaited, *since_ms, client, replica.now_ms()),
        }
        Some(reply::Result::Stored(Stored::default()))
    }

    /// Forwards a queue update to the replica that leads the slot in place of this node, if there is one. Returns whether it was
    /// forwarded.
    fn is_kept_by_next(&self, awaited: &Awaited, wait: &Wait) -> bool {
        let installed = self.parts.ring.load().filter(|_| !awaited.is_turn());
        let next = installed.and_then(|installed| self.stand_in(&installed, slot(&awaited.key)));
        let next = next.and_then(|next| self.parts.peers.by_index(next)).filter(|next| next.hello().keeps_lines);
        let Awaited { key, what } = awaited.clone();
        let wait = || Wait { awaited: vec![wait::Awaited { key, what }], ..wait.clone() };
        next.is_some_and(|next| next.send(Bytes::new(), 0, Operation::Wait(wait()), drop).is_ok())
    }
}
