//! Runs the operator on the Kubernetes objects of earlier releases, as `tests/released/record-objects.sh` has recorded them. No node
//! responds, so the operator has only these objects to go by.

use crate::fake_api::ApiServer;
use crate::rbac::{run_operator, store_cluster};
use annulus_operator::build::{ring_config_map, signed_ring};
use annulus_operator::crd::{JobPhase, KeyValueCluster, KeyValueClusterStatus};
use annulus_operator::credentials;
use annulus_operator::validate::validate;
use annulus_proto::v1::SignedRing;
use serde_json::{Value, json};

const VERSION_0_6: &str = include_str!("../../../../tests/released/796adca0/objects.json");
const VERSION_0_11: &str = include_str!("../../../../tests/released/a27b1561/objects.json");
const OLD_IMAGE: &str = "localhost/annulus-node:released";
const NEW_IMAGE: &str = "node:1";
const STATEFUL_SET: &str = "/apis/apps/v1/namespaces/default/statefulsets/demo";
const RING: &str = "/api/v1/namespaces/default/configmaps/demo-ring";
const PODS: &str = "/api/v1/namespaces/default/pods";

fn objects(recording: &str) -> Vec<Value> {
    serde_json::from_str(recording).unwrap()
}

fn list(items: &[Value]) -> Value {
    json!({"kind": "List", "metadata": {"resourceVersion": "1"}, "items": items})
}

/// A fake API server with the objects of a recording.
struct Stored {
    server: ApiServer,
    cluster: KeyValueCluster,
}

impl Stored {
    async fn new(recording: &str) -> Self {
        let mut objects = objects(recording);
        let cluster: KeyValueCluster = serde_json::from_value(objects.remove(0)).unwrap();
        let server = ApiServer::default();
        store_cluster(&server, &cluster);
        // Without an address, the operator does not try to reach a node.
        objects
            .iter_mut()
            .filter(|object| object["kind"] == "Pod")
            .for_each(|pod| pod["status"]["podIP"] = json!(null));
        for object in &objects {
            let version = object["apiVersion"].as_str().unwrap();
            let root = if version.contains('/') { "apis" } else { "api" };
            let plural = object["kind"].as_str().unwrap().to_lowercase().replace("policy", "policie") + "s";
            let collection = format!("/{root}/{version}/namespaces/default/{plural}");
            let same_kind = objects.iter().filter(|other| other["kind"] == object["kind"]);
            server.insert(&collection, list(&same_kind.cloned().collect::<Vec<_>>()));
            server
                .insert(&format!("{collection}/{}", object["metadata"]["name"].as_str().unwrap()), object.clone());
        }
        // The recording has no keys, so sign its ring document with new ones.
        let keys = credentials::ensure(&server.client(), &cluster, None, None).await.unwrap();
        let document = signed_ring(&serde_json::from_value(server.get(RING)).unwrap()).unwrap().document;
        let signature = keys.signer.sign(&document).unwrap().into();
        let signed = ring_config_map(&cluster, 0, &SignedRing { document, signature }, None);
        let mut config_map = server.get(RING);
        config_map["binaryData"] = json!(signed.binary_data);
        server.insert(RING, config_map);
        Self { server, cluster }
    }

    /// Runs a new operator until it has written the status, and returns the paths of its other writes.
    async fn reconcile(&mut self) -> Vec<String> {
        self.cluster.metadata.generation = self.cluster.metadata.generation.map(|generation| generation + 1);
        store_cluster(&self.server, &self.cluster);
        let earlier_writes = self.server.writes().len();
        let writes = || self.server.writes().into_iter().skip(earlier_writes);
        let status = || writes().find(|(_, path, _)| path.ends_with("/status"));
        run_operator(&self.server, |_| status().is_some()).await;
        let paths = writes().map(|(_, path, _)| path).filter(|path| !path.ends_with("/status")).collect();
        let (.., written) = status().unwrap();
        self.cluster.status = serde_json::from_value(written["status"].clone()).unwrap();
        paths
    }

    fn status(&self) -> &KeyValueClusterStatus {
        self.cluster.status.as_ref().unwrap()
    }

    /// Returns the replica count and the image of the `StatefulSet`.
    fn workload(&self) -> Value {
        let spec = &self.server.get(STATEFUL_SET)["spec"];
        json!([spec["replicas"], spec["template"]["spec"]["containers"][0]["image"]])
    }

    /// Checks that the operator has read the ring, the last rebalance and the last backup.
    fn assert_history_is_kept(&self, level: i32) {
        let status = self.status();
        let available = status.conditions.iter().find(|condition| condition.type_ == "Available").unwrap();
        assert_eq!(available.reason, "PartitionsWithoutQuorum", "the ring is known, and no node responds");
        assert_eq!((status.data_level, status.ring.as_ref().unwrap().members), (Some(level), 4));
        assert!(status.last_rebalance.as_ref().is_some_and(|last| last.to == 4 && last.target_epoch > 0));
        let backup = status.backup.clone().unwrap().last_success.unwrap();
        assert_eq!((backup.name.as_deref(), backup.phase), (Some("recorded"), JobPhase::Succeeded));
    }
}

#[test]
fn resources_with_removed_fields_are_read() {
    for (recording, level) in
        [VERSION_0_6, VERSION_0_11].into_iter().flat_map(|text| (1..=6).map(move |n| (text, n)))
    {
        let mut resource = objects(recording).remove(0);
        assert!(resource["spec"]["rebalance"]["parallelMoves"].is_i64());
        assert!(resource["status"]["lastRebalance"]["since"].is_i64());
        resource["spec"]["dataLevel"] = json!(level);
        // Version 0.1.0 wrote `since` without `targetEpoch`.
        resource["status"]["rebalance"] = json!({
            "since": 2, "from": 3, "to": 4, "partitionsLeft": 1, "bytesMoved": 0, "bytesTotal": 0, "bytesMinimum": 0, "bytesBefore": 0,
        });
        let cluster: KeyValueCluster = serde_json::from_value(resource).unwrap();
        assert_eq!(validate(&cluster, Some(NEW_IMAGE)).unwrap().replicas, 4);
    }
}

#[test]
fn status_of_the_previous_operator_shows_old_nodes_and_levels() {
    let shows_old_release = |pointer: &str, value: Value| {
        let mut status = objects(VERSION_0_11).remove(0)["status"].take();
        *status.pointer_mut(pointer).unwrap() = value;
        serde_json::from_value::<KeyValueClusterStatus>(status).unwrap().shows_old_release()
    };
    assert!(shows_old_release("/dataLevel", json!(5)));
    assert!(shows_old_release("/nodeVersions/1/version", json!("0.10.0 (83d2c74e0000)")));
    assert!(shows_old_release("/operatorVersion", json!(null)));
    assert!(!shows_old_release("/nodeVersions/1/version", json!(annulus_version::VERSION)), "after a rollback");
    assert!(!KeyValueClusterStatus::default().shows_old_release());
}

#[tokio::test]
async fn cluster_of_the_previous_release_gets_the_new_image() {
    let mut stored = Stored::new(VERSION_0_11).await;
    stored.reconcile().await;
    assert_eq!(stored.workload(), json!([4, NEW_IMAGE]));
    assert!(!stored.status().shows_old_release());
    stored.assert_history_is_kept(6);
}

#[tokio::test]
async fn objects_of_an_older_cluster_are_unchanged_until_it_hibernates() {
    let mut stored = Stored::new(VERSION_0_6).await;
    let template = stored.server.get(STATEFUL_SET)["spec"]["template"].clone();
    // The second operator reads the status of the first.
    for _ in 0..2 {
        let mut writes = stored.reconcile().await;
        writes.retain(|path| !path.contains("/events") && !path.contains("/secrets"));
        assert_eq!(writes, [""; 0]);
        assert!(stored.status().shows_old_release());
        stored.assert_history_is_kept(5);
    }

    stored.cluster.spec.hibernate = true;
    stored.reconcile().await;
    assert_eq!(stored.workload(), json!([0, OLD_IMAGE]));
    assert_eq!(stored.server.get(STATEFUL_SET)["spec"]["template"], template);

    stored.server.insert(PODS, list(&[]));
    stored.reconcile().await;
    assert_eq!(stored.workload(), json!([0, NEW_IMAGE]));
    assert!(!stored.status().shows_old_release());

    stored.cluster.spec.hibernate = false;
    stored.reconcile().await;
    assert_eq!(stored.workload(), json!([4, NEW_IMAGE]));
}

#[tokio::test]
async fn held_cluster_blocks_and_admits_clients() {
    const SERVICE: &str = "/api/v1/namespaces/default/services/demo";
    const CRON_JOB: &str = "/apis/batch/v1/namespaces/default/cronjobs/demo-backup";
    let mut stored = Stored::new(VERSION_0_6).await;
    let open = stored.server.get(SERVICE)["spec"]["selector"].clone();
    let status = stored.cluster.status.clone();
    let backup = stored.cluster.status.as_mut().unwrap().backup.as_mut().unwrap();
    backup.last_success.as_mut().unwrap().taken_over = Some("a standby".to_owned());
    stored.reconcile().await;
    assert_ne!(stored.server.get(SERVICE)["spec"]["selector"], open, "a replaced primary accepts clients");

    // The objects are now those of a cluster whose restore has just ended.
    stored.cluster.status = status;
    let writes = stored.reconcile().await;
    assert_eq!(stored.server.get(SERVICE)["spec"]["selector"], open);
    assert!(writes.iter().any(|path| path == CRON_JOB), "the schedule stays suspended: {writes:?}");
    assert_eq!(stored.workload(), json!([4, OLD_IMAGE]));
}
