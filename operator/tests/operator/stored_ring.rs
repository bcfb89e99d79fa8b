//! Tests that the ring's `ConfigMap` is trusted only with the operator's signature, including across key rotations. Permission to
//! write ConfigMaps therefore gives no control over the nodes' ring.

use crate::fake_api::{ApiServer, UID};
use crate::world::World;
use annulus_operator::apply::ActionExecutor;
use annulus_operator::build::{Defaults, RING_KEY, build, ring_config_map};
use annulus_operator::crd::KeyValueCluster;
use annulus_operator::credentials::ensure;
use annulus_operator::events;
use annulus_operator::nodes::NodeClient;
use annulus_operator::observe::observe;
use annulus_operator::status::{StatusInput, status};
use annulus_planner::{Action, Observed, Plan, StoredRing};
use dynamo::ring::{Ring, from_json, to_json};
use dynamo::token::HashKey;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const RING: &str = "/api/v1/namespaces/default/configmaps/demo-ring";
const AUTHORITY: &str = "/api/v1/namespaces/default/secrets/demo-authority";
const PEERS: &str = "/api/v1/namespaces/default/secrets/demo-peers";

fn cluster(annotations: &Value) -> KeyValueCluster {
    serde_json::from_value(json!({
        "apiVersion": "annulus.dev/v1alpha1", "kind": "KeyValueCluster",
        "metadata": {"name": "demo", "namespace": "default", "uid": UID, "annotations": annotations},
        "spec": {"storage": {"size": "1Gi"}},
    }))
    .unwrap()
}

/// Returns the node client of a freshly started operator.
async fn nodes(server: &ApiServer, cluster: &KeyValueCluster) -> NodeClient {
    let credentials = ensure(&server.client(), cluster, None, None).await.unwrap();
    NodeClient { timeout: Duration::from_secs(1), credentials: Some(Arc::new(credentials)) }
}

/// Returns the observations of a freshly started operator.
async fn observe_after_restart(server: &ApiServer, annotations: &Value) -> Observed {
    let cluster = cluster(annotations);
    let nodes = nodes(server, &cluster).await;
    observe(&server.client(), &nodes, &cluster, None).await.unwrap().observed
}

/// Returns a fake API server with a published ring.
async fn published() -> (ApiServer, Ring) {
    let (server, cluster, mut world) = (ApiServer::default(), cluster(&json!({})), World::new(3, 1));
    world.converge();
    let ring = Ring { cluster: UID.parse().unwrap(), ..world.ring().unwrap().clone() };
    let signed = nodes(&server, &cluster).await.sign(&ring).unwrap();
    let config_map = ring_config_map(&cluster, ring.epoch, &signed, None);
    server.insert(RING, serde_json::to_value(config_map).unwrap());
    (server, ring)
}

#[tokio::test]
async fn forged_ring_in_the_config_map_is_rejected() {
    let (server, ring) = published().await;
    let mut found = server.get(RING);
    let forged = Ring { epoch: ring.epoch + 1, hash_key: HashKey([7; 16]), ..ring.clone() };
    assert!(from_json(to_json(&forged).as_bytes()).is_ok());
    found["data"][RING_KEY] = json!(to_json(&forged));
    server.insert(RING, found);
    // The annotation applies only to the nodes' rings, not to the ConfigMap.
    for annotations in [json!({}), json!({"annulus.dev/trust-rings": "true"})] {
        let observed = observe_after_restart(&server, &annotations).await;
        assert!(matches!(observed.stored, StoredRing::Corrupt { .. }), "{:?}", observed.stored);
        let restored = Action::RestoreRing { ring: Box::new(ring.clone()), from: "demo-0".to_owned() };
        let note = events::for_action(&restored, &observed, "demo").remove(0).note.unwrap();
        assert!(
            note.ends_with(
                "from demo-0, since the ConfigMap was unusable: its ring is not signed by the operator"
            ),
            "{note}"
        );
    }
}

/// Applications that use the old password will soon be rejected.
#[tokio::test]
async fn regenerated_password_is_reported() {
    let (server, ring) = published().await;
    let (client, cluster) = (server.client(), cluster(&json!({})));
    let nodes = nodes(&server, &cluster).await;
    let snapshot = observe(&client, &nodes, &cluster, None).await.unwrap();
    let built = build(&cluster, &Defaults::default(), None);
    let executor = ActionExecutor {
        client: &client,
        nodes: &nodes,
        cluster: &cluster,
        snapshot: &snapshot,
        desired_objects: &built,
    };
    let action = Some(Action::ApplyObjects { replicas: 3, decommissioned: BTreeSet::new() });
    executor.apply(&Plan { action, ..Plan::default() }).await.unwrap();

    let snapshot = observe(&client, &nodes, &cluster, None).await.unwrap();
    let status = status(&StatusInput {
        cluster: &cluster,
        observed: &snapshot.observed,
        invalid: None,
        plan: &Plan::default(),
        failed: None,
        ring: Some(&ring),
        volume_size: None,
        volumes_in_use: &snapshot.volumes_in_use,
        left_volumes: &snapshot.leftover.names,
        is_rotating_ca: false,
        password_since: snapshot.stable.password_since(),
        now: Timestamp::now(),
    });
    let message =
        status.conditions.into_iter().find(|condition| condition.type_ == "AuthRequired").unwrap().message;
    assert!(
        message.contains("Secret demo-user. It was deleted, and has had a new password since 20"),
        "{message}"
    );
}

/// Nodes reload a Secret at different times, so those that reload first must still be accepted by the others.
#[tokio::test]
async fn nodes_stay_connected_when_all_secrets_are_deleted() {
    let (server, ring) = published().await;
    let cluster = cluster(&json!({}));
    let before = ensure(&server.client(), &cluster, None, None).await.unwrap();
    assert!(!before.is_rotating_ca);
    for lost in [AUTHORITY, PEERS] {
        server.remove(lost);
    }
    let after = ensure(&server.client(), &cluster, None, Some(&before)).await.unwrap();
    assert!(after.is_rotating_ca && after.node_bundle.authorities.ends_with(&before.node_bundle.authorities));
    assert_eq!(after.node_bundle.certificate, before.node_bundle.certificate);
    // A new operator, which has never seen the old credentials, continues from the Secret.
    let observed = observe_after_restart(&server, &json!({})).await;
    assert_eq!(observed.ring(), Some(&ring));
}

#[tokio::test]
async fn ring_stays_valid_after_its_signing_key_is_rotated() {
    let (server, ring) = published().await;
    // First rotate the CA, and then give the nodes credentials without any of the old keys.
    for lost in [AUTHORITY, PEERS] {
        server.remove(lost);
        let observed = observe_after_restart(&server, &json!({})).await;
        assert_eq!(observed.ring(), Some(&ring), "without {lost}: {:?}", observed.stored);
    }
    for lost in [AUTHORITY, PEERS] {
        server.remove(lost);
    }
    let observed = observe_after_restart(&server, &json!({})).await;
    assert!(observed.ring().is_none(), "there is nothing left to verify it with");
}
