//! The ring's `ConfigMap` is trusted only with the operator's signature, including across key rotations. Permission to write
//! ConfigMaps therefore gives no control over the nodes' ring.

use crate::fake_api::{ApiServer, UID};
use crate::world::World;
use annulus_operator::apply::ActionExecutor;
use annulus_operator::build::{Defaults, RING_KEY, build, ring_config_map};
use annulus_operator::crd::KeyValueCluster;
use annulus_operator::credentials::ensure;
use annulus_operator::events;
use annulus_operator::nodes::GrpcNodes;
use annulus_operator::observe::observe;
use annulus_operator::status::{Round, status};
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
async fn nodes(server: &ApiServer, cluster: &KeyValueCluster) -> GrpcNodes {
    let credentials = ensure(&server.client(), cluster, None, None).await.unwrap();
    GrpcNodes { timeout: Duration::from_secs(1), credentials: Some(Arc::new(credentials)) }
}

/// Returns the observations of a freshly started operator.
async fn look(server: &ApiServer, annotations: &Value) -> Observed {
    let cluster = cluster(annotations);
    let nodes = nodes(server, &cluster).await;
    observe(&server.client(), &nodes, &cluster, None).await.unwrap().observed
}

/// Returns a fake API server with a published ring.
async fn published() -> (ApiServer, Ring) {
    let (server, cluster, mut world) = (ApiServer::default(), cluster(&json!({})), World::new(3, 1));
    world.settle();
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
        let observed = look(&server, &annotations).await;
        assert!(matches!(observed.stored, StoredRing::Damaged { .. }), "{:?}", observed.stored);
        let restored = Action::RestoreRing { ring: Box::new(ring.clone()), from: "demo-0".to_owned() };
        let note = events::of_action(&restored, &observed, "demo").remove(0).note.unwrap();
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
    let seen = observe(&client, &nodes, &cluster, None).await.unwrap();
    let built = build(&cluster, &Defaults::default(), None);
    let executor =
        ActionExecutor { client: &client, nodes: &nodes, cluster: &cluster, seen: &seen, built: &built };
    let action = Some(Action::ApplyObjects { replicas: 3, proven: BTreeSet::new() });
    executor.apply(&Plan { action, ..Plan::default() }).await.unwrap();

    let seen = observe(&client, &nodes, &cluster, None).await.unwrap();
    let status = status(&Round {
        cluster: &cluster,
        observed: &seen.observed,
        invalid: None,
        plan: &Plan::default(),
        failed: None,
        ring: Some(&ring),
        volume_size: None,
        volumes_in_use: &seen.volumes_in_use,
        left_volumes: &seen.left.names,
        authority_is_new: false,
        password_since: seen.stable.password_since(),
        now: Timestamp::now(),
    });
    let said = status.conditions.into_iter().find(|condition| condition.type_ == "AuthRequired").unwrap().message;
    assert!(said.contains("Secret demo-user. It was deleted, and has had a new password since 20"), "{said}");
}

/// Nodes reload a Secret at different times, so those that reload first must still be accepted by the others.
#[tokio::test]
async fn nodes_stay_connected_when_all_secrets_are_deleted() {
    let (server, ring) = published().await;
    let cluster = cluster(&json!({}));
    let before = ensure(&server.client(), &cluster, None, None).await.unwrap();
    assert!(!before.authority_is_new);
    for lost in [AUTHORITY, PEERS] {
        server.remove(lost);
    }
    let after = ensure(&server.client(), &cluster, None, Some(&before)).await.unwrap();
    assert!(after.authority_is_new && after.members.authorities.ends_with(&before.members.authorities));
    assert_eq!(after.members.certificate, before.members.certificate);
    // A new operator, which has never seen the old credentials, continues from the Secret.
    let observed = look(&server, &json!({})).await;
    assert_eq!(observed.ring(), Some(&ring));
}

#[tokio::test]
async fn ring_stays_valid_after_its_signing_key_is_rotated() {
    let (server, ring) = published().await;
    // First rotate the CA, and then give the nodes credentials without any of the old keys.
    for lost in [AUTHORITY, PEERS] {
        server.remove(lost);
        let observed = look(&server, &json!({})).await;
        assert_eq!(observed.ring(), Some(&ring), "without {lost}: {:?}", observed.stored);
    }
    for lost in [AUTHORITY, PEERS] {
        server.remove(lost);
    }
    let observed = look(&server, &json!({})).await;
    assert!(observed.ring().is_none(), "there is nothing left to verify it with");
}
