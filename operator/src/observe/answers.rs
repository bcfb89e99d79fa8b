//! Queries the status of all nodes concurrently.

use crate::nodes::GrpcNodes;
use annulus_planner::{Observation, Pod, StoredRing};
use dynamo::ring;
use futures::future::join_all;
use std::net::IpAddr;

/// Queries the status of one node.
pub async fn ask(nodes: &GrpcNodes, ip: IpAddr) -> Observation {
    match nodes.status(ip).await {
        Ok(status) => Observation::read(status),
        Err(error) => Observation::NoAnswer(error.to_string()),
    }
}

/// Queries every pod that has an IP address, and fetches the ring from nodes that may have a newer one than the `ConfigMap`.
pub(super) async fn ask_all(nodes: &GrpcNodes, pods: &mut [Pod], stored: &StoredRing, known_epoch: u64) {
    let certain = match stored {
        StoredRing::Held { ring, .. } if ring.epoch >= known_epoch => ring.epoch,
        StoredRing::Held { .. } | StoredRing::Missing | StoredRing::Damaged { .. } => 0,
    };
    join_all(pods.iter_mut().filter_map(|pod| Some((pod.ip?, pod))).map(|(ip, pod)| async move {
        let said = ask(nodes, ip).await;
        if matches!(said, Observation::NoAnswer(_)) && !pod.running {
            // Keep the reason from the pod's status, which explains more than the connection error.
            return;
        }
        pod.node = said;
        let holds = match &pod.node {
            Observation::Answer(answer) => answer.status.epoch > certain,
            Observation::Standby(standby) => standby.holds_ring,
            Observation::NoAnswer(_) => false,
        };
        if !holds {
            return;
        }
        let ring = match nodes.ring(ip).await {
            Ok(ring) => ring,
            Err(error) => {
                tracing::warn!(pod = pod.name, %error, "cannot read the ring of a node");
                // For a node that is not serving, only the ring identifies the data on its volume. Without it, treat the node as
                // unresponsive.
                if pod.standby().is_some() {
                    pod.node = Observation::NoAnswer(error.to_string());
                }
                return;
            }
        };
        let held = ring::from_json(&ring.document).ok().map(Box::new);
        match &mut pod.node {
            Observation::Answer(answer) if nodes.trusts(&ring) => answer.held = held,
            Observation::Answer(answer) => answer.unverified = true,
            // This ring cannot be verified, because the earlier cluster's keys were deleted with that cluster.
            Observation::Standby(standby) => standby.held = held,
            Observation::NoAnswer(_) => {}
        }
    }))
    .await;
}
