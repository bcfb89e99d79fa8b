//! Tests the compute resources of nodes and Jobs.

use crate::backups::{cluster, defaults};
use crate::status::compute_status;
use annulus_operator::build::build;
use annulus_operator::crd::KeyValueCluster;
use annulus_planner::{Observed, Plan};
use serde_json::{Value, json};

fn node_resources(cluster: &KeyValueCluster) -> Value {
    let pod = build(cluster, &defaults(), None).stateful_set.spec.unwrap().template.spec.unwrap();
    json!(pod.containers[0].resources)
}

#[test]
fn only_new_clusters_get_a_default_memory_limit_and_both_kinds_keep_their_default() {
    let mut upgraded = cluster(&json!({}));
    upgraded.status = serde_json::from_value(json!({"phase": "Running", "operatorVersion": "0.7.0"})).unwrap();
    let mut new = cluster(&json!({}));
    // The API server sets this default.
    new.status = serde_json::from_value(json!({"observedGeneration": -1})).unwrap();
    for (mut cluster, expected) in [
        (upgraded, json!({"requests": {"cpu": "100m", "memory": "256Mi"}})),
        (new, json!({"requests": {"cpu": "100m", "memory": "1Gi"}, "limits": {"memory": "1Gi"}})),
    ] {
        for second in 0..3 {
            assert_eq!(node_resources(&cluster), expected, "after {second} reconciliations");
            compute_status(&Observed::default(), &Plan::default(), None, &mut cluster, second);
        }
    }
    assert_eq!(node_resources(&cluster(&json!({"resources": {}}))), json!({}));
}
