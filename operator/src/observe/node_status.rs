//! Queries the status of all nodes concurrently.
//!
//! A node is in *quarantine* if it responds but cannot use its data, for example because the data belongs to a deleted cluster.

use crate::nodes::NodeClient;
use annulus_planner::{Location, Observation, Pod, StoredRing};
use annulus_proto::v1::{PodLocation, StatusRequest};
use dynamo::ring;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

/// When each silent node first missed a status request, by the UID of its pod. An operator restart resets the timers.
#[derive(Clone, Debug, Default)]
pub struct SilentSince(BTreeMap<String, Instant>);

impl SilentSince {
    /// Records which nodes are silent, and sets their `silent_seconds`.
    pub fn record(&mut self, pods: &mut [Pod], now: Instant) {
        let previous = std::mem::take(&mut self.0);
        for pod in pods.iter_mut().filter(|pod| matches!(pod.node, Observation::Unreachable(_))) {
            let since = previous.get(&pod.uid).copied().unwrap_or(now);
            pod.silent_seconds = now.duration_since(since).as_secs();
            self.0.insert(pod.uid.clone(), since);
        }
    }
}

/// Queries the status of one node.
pub async fn query_node(nodes: &NodeClient, ip: IpAddr, request: StatusRequest) -> Observation {
    match nodes.status(ip, request).await {
        Ok(status) => Observation::from_status(status),
        Err(error) => Observation::Unreachable(error.to_string()),
    }
}

/// Queries every pod that has an IP address, and records the result in `pod.node`. Also fetches the ring from quarantined nodes, and
/// from nodes that may have a newer ring than `stored`, the ring in the `ConfigMap`.
///
/// An *epoch* is a version number of the ring. `known_epoch` is the epoch in the status of the `KeyValueCluster`. If `stored` has a
/// lower epoch, `stored` is treated as missing.
pub(super) async fn query_nodes(
    nodes: &NodeClient,
    pods: &mut [Pod],
    locations: &BTreeMap<String, Location>,
    stored: &StoredRing,
    known_epoch: u64,
) {
    let locations = locations.clone().into_iter().map(|(pod, Location { host, zone, .. })| PodLocation {
        pod,
        host,
        zone: zone.unwrap_or_default(),
    });
    let request = &StatusRequest { locations: locations.collect() };
    let trusted_epoch = match stored {
        StoredRing::Valid { ring, .. } if ring.epoch >= known_epoch => ring.epoch,
        // Epochs start at 1, so every node's ring counts as newer.
        StoredRing::Valid { .. } | StoredRing::Missing | StoredRing::Corrupt { .. } => 0,
    };
    join_all(pods.iter_mut().filter_map(|pod| Some((pod.ip?, pod))).map(|(ip, pod)| async move {
        let observation = query_node(nodes, ip, request.clone()).await;
        if matches!(observation, Observation::Unreachable(_)) && !pod.running {
            // `pod.node` already has a reason from the pod's status. Keep it, because it explains more than the connection error.
            return;
        }
        pod.node = observation;
        let should_fetch_ring = match &pod.node {
            Observation::Serving(serving) => serving.status.epoch > trusted_epoch,
            Observation::Quarantine(quarantine) => quarantine.holds_ring,
            Observation::Unreachable(_) => false,
        };
        if !should_fetch_ring {
            return;
        }
        let signed = match nodes.ring(ip).await {
            Ok(signed) => signed,
            Err(error) => {
                tracing::warn!(pod = pod.name, %error, "cannot read the ring of a node");
                // The ring shows where a quarantined node's data came from. Without it, treat the node as unreachable.
                if pod.quarantine().is_some() {
                    pod.node = Observation::Unreachable(error.to_string());
                }
                return;
            }
        };
        let parsed = ring::from_json(&signed.document).ok().map(Box::new);
        match &mut pod.node {
            Observation::Serving(serving) if nodes.trusts(&signed) => serving.ring = parsed,
            Observation::Serving(serving) => serving.has_unverified_ring = true,
            Observation::Quarantine(quarantine) if quarantine.has_old_level() && !nodes.trusts(&signed) => {}
            // Skip the signature check: the ring may be that of a deleted cluster, whose signing keys were deleted with it.
            Observation::Quarantine(quarantine) => quarantine.ring = parsed,
            Observation::Unreachable(_) => {}
        }
    }))
    .await;
}
