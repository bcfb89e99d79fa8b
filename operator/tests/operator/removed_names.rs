//! Tests the report of a DNS name that the operator has redirected to the Service, and cannot give back to a new pod.

use crate::fake_api::ApiServer;
use crate::rbac::{cluster, run_operator, store_cluster};
use annulus_operator::build::removed_names_slice;
use annulus_operator::crd::KeyValueCluster;
use serde_json::json;

const SLICE_PATH: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/demo-removed-nodes";
const SLICES: &str = "discovery.k8s.io/endpointslices";

/// Runs a new operator with this number of pods, and stores the status in `cluster`. Returns the messages about DNS names.
async fn reconcile(server: &ApiServer, cluster: &mut KeyValueCluster, pods: u32) -> Vec<String> {
    let pods: Vec<_> = (0..pods).map(|ordinal| json!({"metadata": {"name": format!("demo-{ordinal}")}})).collect();
    server.insert("/api/v1/namespaces/default/pods", json!({"kind": "List", "metadata": {}, "items": pods}));
    cluster.metadata.generation = cluster.metadata.generation.map(|generation| generation + 1);
    store_cluster(server, cluster);
    let earlier_writes = server.writes().len();
    let written =
        || server.writes().into_iter().skip(earlier_writes).find(|(_, path, _)| path.ends_with("/status"));
    run_operator(server, |_| written().is_some()).await;
    let (.., written) = written().unwrap();
    cluster.status = serde_json::from_value(written["status"].clone()).unwrap();
    let waiting = cluster.status.iter().flat_map(|status| &status.waiting);
    waiting.filter(|message| message.contains("DNS")).cloned().collect()
}

#[tokio::test]
async fn status_names_the_new_pods_whose_names_still_resolve_to_the_service() {
    let server = ApiServer::default();
    // While it is paused, the operator leaves the slice as this test stores it.
    let mut cluster = cluster(json!({"replicas": 3, "paused": true}));
    server.insert(SLICE_PATH, json!(removed_names_slice(&cluster, 3..5, [10, 0, 0, 7].into())));
    assert_eq!(reconcile(&server, &mut cluster, 5).await, [""; 0], "a scale-in redirects the names first");

    server.revoke(SLICES, &["get", "create", "patch", "delete"]);
    cluster.spec.replicas = 6;
    let messages = reconcile(&server, &mut cluster, 6).await;
    assert!(matches!(&messages[..], [only] if only.contains(" of demo-3, demo-4 also ")), "{messages:?}");
    let conditions = &cluster.status.as_ref().unwrap().conditions;
    let degraded = conditions.iter().find(|condition| condition.type_ == "Degraded").unwrap();
    assert_eq!(degraded.reason, "NamesRedirected");

    server.revoke(SLICES, &[]);
    server.remove(SLICE_PATH);
    assert_eq!(reconcile(&server, &mut cluster, 6).await, [""; 0]);
}

#[tokio::test]
async fn platform_that_has_never_allowed_the_redirection_causes_no_report() {
    let server = ApiServer::default();
    server.revoke(SLICES, &["get", "create", "patch", "delete"]);
    assert_eq!(reconcile(&server, &mut cluster(json!({"replicas": 5})), 5).await, [""; 0]);
}
