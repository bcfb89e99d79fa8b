//! Finds the hash slots that contain keys, so that scans can skip the rest. A nearly empty cluster has thousands of empty slots.

use super::Coordinator;
use crate::peers::Peer;
use annulus_proto::v1::{OccupiedSlots, reply, request::Operation};
use bytes::Bytes;
use dynamo::token::{SLOTS, slots};
use futures::future::join_all;
use std::collections::HashMap;
use std::sync::Arc;
use uuid::Uuid;

impl Coordinator {
    /// Returns, for each hash slot, whether it may contain keys. A slot counts as empty only if at least a read quorum of its
    /// replicas responds, and all report it as empty.
    pub(crate) async fn find_occupied_slots(&self) -> Option<Vec<bool>> {
        let installed = self.parts.ring.load()?;
        let peers = self.parts.peers.all();
        // Version 0.4.0 and earlier do not report their occupied slots.
        let queried = peers.iter().filter(|peer| peer.is_up() && peer.hello().supports_occupied_slots);
        let mut bitmaps: HashMap<Uuid, Bytes> =
            join_all(queried.map(|peer| self.request_occupied_slots(peer))).await.into_iter().flatten().collect();
        bitmaps.insert(self.parts.ring.incarnation(), self.parts.replica.occupied_slots());
        let (view, ring) = (&installed.view, installed.view.ring());
        let mut occupied = vec![true; usize::from(SLOTS)];
        for (partition, placement) in (0..).zip(&ring.partitions) {
            let replicas = placement.preference.iter().filter_map(|&replica| view.member(replica));
            let bitmaps: Vec<&Bytes> = replicas.filter_map(|replica| bitmaps.get(&replica.incarnation)).collect();
            if bitmaps.len() >= ring.quorums.for_list(placement.preference.len()).0.max(1) {
                for slot in slots(partition, view.count()) {
                    let has_keys =
                        |bits: &&Bytes| bits.get(slot / 8).is_none_or(|byte| byte >> (slot % 8) & 1 > 0);
                    occupied[slot] = bitmaps.iter().any(has_keys);
                }
            }
        }
        Some(occupied)
    }

    async fn request_occupied_slots(&self, peer: &Arc<Peer>) -> Option<(Uuid, Bytes)> {
        let request = peer.request(Bytes::new(), 0, Operation::OccupiedSlots(OccupiedSlots {}));
        match tokio::time::timeout(self.parts.limits.replica_timeout, request).await {
            Ok(Ok(reply::Result::OccupiedSlots(bits))) => Some((peer.incarnation(), bits)),
            _ => None,
        }
    }
}
