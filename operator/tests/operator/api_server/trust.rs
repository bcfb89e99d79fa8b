//! Tests which rings the operator trusts. It accepts the ring in the `ConfigMap` only with its own signature. If that ring and
//! all keys are lost, it accepts the nodes' ring only after an administrator approves.

use super::faults::Faults;
use super::fixture::{Fixture, NAME};
use annulus_operator::build::RING_KEY;
use dynamo::ring;
use dynamo::token::HashKey;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBECONFIG to name an API server with the CRD applied"]
async fn forged_ring_is_replaced_by_the_ring_of_the_nodes() {
    let mut fixture = Fixture::new().await;
    fixture.start_operator(&Faults::none()).await;
    fixture.create(json!({})).await;
    fixture.wait_converged().await;
    let (rings, name) = (fixture.api::<ConfigMap>(), format!("{NAME}-ring"));
    let before = rings.get(&name).await.unwrap().data.unwrap();
    let mut forged = ring::from_json(before[RING_KEY].as_bytes()).unwrap();
    (forged.epoch, forged.hash_key) = (forged.epoch + 1, HashKey([7; 16]));
    let patch = Patch::Merge(json!({"data": {RING_KEY: ring::to_json(&forged)}}));
    rings.patch(&name, &PatchParams::default(), &patch).await.unwrap();
    let restored = async || rings.get(&name).await.unwrap().data.as_ref() == Some(&before);
    fixture.eventually("restoring the nodes' ring", restored).await;
    // `wait_converged` would report a violation if any node had received the forged ring.
    fixture.wait_converged().await;
    fixture.tear_down().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBECONFIG to name an API server with the CRD applied"]
async fn unverifiable_ring_requires_manual_approval() {
    let mut fixture = Fixture::new().await;
    fixture.start_operator(&Faults::none()).await;
    fixture.create(json!({})).await;
    fixture.wait_converged().await;
    let (rings, secrets, ring) = (fixture.api::<ConfigMap>(), fixture.api::<Secret>(), format!("{NAME}-ring"));
    let before = rings.get(&ring).await.unwrap().data;
    fixture.kill_operators().await;
    rings.delete(&ring, &DeleteParams::default()).await.unwrap();
    for secret in ["authority", "peers"] {
        secrets.delete(&format!("{NAME}-{secret}"), &DeleteParams::default()).await.unwrap();
    }

    fixture.start_operator(&Faults::none()).await;
    let hint = "annulus.dev/trust-rings=true";
    fixture
        .wait_for_status("a request for manual approval", |_, status| {
            status.waiting.iter().any(|why| why.contains(hint))
        })
        .await;
    assert!(rings.get_opt(&ring).await.unwrap().is_none(), "the ring was restored without approval");
    let annotate = async |value| {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {"annulus.dev/trust-rings": value}}}));
        fixture.clusters.patch(NAME, &PatchParams::default(), &patch).await.unwrap();
    };
    annotate(json!("true")).await;
    fixture.eventually("restoring the ring", async || rings.get_opt(&ring).await.unwrap().is_some()).await;
    assert_eq!(rings.get(&ring).await.unwrap().data, before, "the restored ring differs");
    annotate(json!(null)).await;
    fixture.wait_converged().await;
    fixture.tear_down().await;
}
