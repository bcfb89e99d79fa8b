//! Queries the status of all nodes concurrently.

use crate::nodes::NodeClient;
use annulus_planner::{Observation, Pod, StoredRing};
use dynamo::ring;
use futures::future::join_all;
use std::net::IpAddr;

/// Queries the status of one node.
pub async fn query_node(nodes: &NodeClient, ip: IpAddr) -> Observation {
    match nodes.status(ip).await {
        Ok(status) => Observation::from_status(status),
        Err(error) => Observation::Unreachable(error.to_string()),
    }
}

/// Queries every pod that has an IP address, and fetches the ring from nodes that may have a newer one than the `ConfigMap`.
pub(super) async fn query_nodes(nodes: &NodeClient, pods: &mut [Pod], stored: &StoredRing, known_epoch: u64) {
    let trusted_epoch = match stored {
        StoredRing::Valid { ring, .. } if ring.epoch >= known_epoch => ring.epoch,
        StoredRing::Valid { .. } | StoredRing::Missing | StoredRing::Corrupt { .. } => 0,
    };
    join_all(pods.iter_mut().filter_map(|pod| Some((pod.ip?, pod))).map(|(ip, pod)| async move {
        let observation = query_node(nodes, ip).await;
        if matches!(observation, Observation::Unreachable(_)) && !pod.running {
            // Keep the reason from the pod's status, which explains more than the connection error.
            return;
        }
        pod.node = observation;
        let has_newer_ring = match &pod.node {
            Observation::Serving(answer) => answer.status.epoch > trusted_epoch,
            Observation::Standby(standby) => standby.holds_ring,
            Observation::Unreachable(_) => false,
        };
        if !has_newer_ring {
            return;
        }
        let ring = match nodes.ring(ip).await {
            Ok(ring) => ring,
            Err(error) => {
                tracing::warn!(pod = pod.name, %error, "cannot read the ring of a node");
                // A node that is not serving is identified only by its ring. If that cannot be read, treat the node as
                // unresponsive.
                if pod.standby().is_some() {
                    pod.node = Observation::Unreachable(error.to_string());
                }
                return;
            }
        };
        let held = ring::from_json(&ring.document).ok().map(Box::new);
        match &mut pod.node {
            Observation::Serving(answer) if nodes.trusts(&ring) => answer.ring = held,
            Observation::Serving(answer) => answer.has_unverified_ring = true,
            // This ring cannot be verified, because the earlier cluster's keys were deleted with that cluster.
            Observation::Standby(standby) => standby.ring = held,
            Observation::Unreachable(_) => {}
        }
    }))
    .await;
}
