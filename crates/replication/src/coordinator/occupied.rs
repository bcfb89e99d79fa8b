//! Finds the hash slots that contain keys, so that scans can skip the rest. A nearly empty cluster has thousands of empty slots.

use super::Coordinator;
use super::get::read_quorum_size;
use crate::peers::{NO_PLACEMENT_EPOCH, Peer};
use annulus_proto::v1::{OccupiedSlots, reply, request::Operation};
use annulus_store::Consistency;
use annulus_store::database::Database;
use bytes::Bytes;
use dynamo::token::{SLOTS, slots};
use futures::future::join_all;
use std::collections::HashMap;
use std::sync::Arc;
use uuid::Uuid;

impl Coordinator {
    /// Returns, for each hash slot, whether it may contain keys. A slot counts as empty only if at least a read quorum of its
    /// replicas responds, and all that respond report it as empty. Returns `None` if this node has not received a ring yet.
    /// If `database` is set, only its keys count.
    pub async fn find_occupied_slots(
        &self,
        database: Option<Database>,
        options: Consistency,
    ) -> Option<Vec<bool>> {
        let installed_ring = self.quorum.ring.load()?;
        let peers = self.quorum.peers.all();
        let queried = peers.iter().filter(|peer| peer.is_responsive());
        // Each node reports one bit for each slot.
        let mut bitmaps_by_node: HashMap<Uuid, Bytes> =
            join_all(queried.map(|peer| self.request_occupied_slots(peer, database)))
                .await
                .into_iter()
                .flatten()
                .collect();
        bitmaps_by_node.insert(self.quorum.ring.incarnation(), self.quorum.replica.occupied_slots(database));
        let view = &installed_ring.view;
        let ring = installed_ring.view.ring();
        let mut occupied = vec![true; usize::from(SLOTS)];
        // A partition is a range of slots. `placement.preference` is its preference list: the nodes that store it.
        for (partition, placement) in (0..).zip(&ring.partitions) {
            let replicas = placement.preference.iter().filter_map(|&replica| view.member(replica));
            let bitmaps: Vec<&Bytes> =
                replicas.filter_map(|replica| bitmaps_by_node.get(&replica.incarnation)).collect();
            if bitmaps.len() >= read_quorum_size(&installed_ring, &placement.preference, options) {
                let partition_count = view.count();
                for slot in slots(partition, partition_count) {
                    let has_keys =
                        |bits: &&Bytes| bits.get(slot / 8).is_none_or(|byte| byte >> (slot % 8) & 1 > 0);
                    occupied[slot] = bitmaps.iter().any(has_keys);
                }
            }
        }
        Some(occupied)
    }

    /// Reports this node's occupied slots to a peer.
    pub fn handle_occupied_slots(&self, request: OccupiedSlots) -> reply::Result {
        let database = request.database.and_then(Database::from_number);
        reply::Result::OccupiedSlots(self.quorum.replica.occupied_slots(database))
    }

    async fn request_occupied_slots(&self, peer: &Arc<Peer>, database: Option<Database>) -> Option<(Uuid, Bytes)> {
        // The request is not about any one key or partition.
        let no_key = Bytes::new();
        let database = database.map(|database| database.number().into());
        let request =
            peer.request(no_key, NO_PLACEMENT_EPOCH, Operation::OccupiedSlots(OccupiedSlots { database }));
        match tokio::time::timeout(self.quorum.limits.replica_timeout, request).await {
            Ok(Ok(reply::Result::OccupiedSlots(bits))) => Some((peer.incarnation(), bits)),
            _ => None,
        }
    }
}
