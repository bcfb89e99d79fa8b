//! Fault injection: the operator crashes after any write, its requests fail, or two operators run at once. The cluster must still
//! converge, and nothing may be removed without proof.

use super::fate::Fate;
use super::stage::{NAME, Stage};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::DeleteParams;
use serde_json::{Value, json};
use std::time::Instant;

/// Returns reversible spec changes, so that each can be repeated: a description, the change, its inverse, and the stride between
/// crash points, in writes.
fn transitions() -> [(&'static str, Value, Value, usize); 4] {
    [
        ("scale 3 <-> 4, volumes deleted", json!({"replicas": 4}), json!({"replicas": 3}), 1),
        ("n 3 <-> 2", json!({"replicationFactor": 2}), json!({"replicationFactor": 3}), 1),
        ("another image and back", json!({"image": "node:2"}), json!({"image": "node:3"}), 1),
        (
            "scale and n at once",
            json!({"replicas": 5, "replicationFactor": 5}),
            json!({"replicas": 3, "replicationFactor": 3}),
            3,
        ),
    ]
}

/// Applies a spec change with an operator that crashes after `writes` writes, and lets a second operator finish. Returns the
/// first operator's number of writes.
async fn interrupted(stage: &mut Stage, wish: &Value, writes: u64) -> u64 {
    let fate = Fate::dies_after(writes);
    stage.operate(&fate).await;
    stage.patch(wish.clone()).await.unwrap();
    tokio::select! {
        () = fate.died() => {}
        () = stage.settled() => {}
    }
    stage.kill_operators().await;
    stage.operate(&Fate::kind()).await;
    stage.settled().await;
    stage.kill_operators().await;
    fate.writes()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBECONFIG to name an API server with the CRD applied"]
async fn operator_crash_after_any_write_is_recovered_by_its_replacement() {
    let mut stage = Stage::new().await;
    stage.create(json!({})).await;
    stage.operate(&Fate::kind()).await;
    stage.settled().await;
    stage.kill_operators().await;
    for (what, there, back, stride) in transitions() {
        let started = Instant::now();
        let mut deaths = 0;
        for writes in (1..).step_by(stride) {
            let made = interrupted(&mut stage, &there, writes).await;
            let made_back = interrupted(&mut stage, &back, writes).await;
            // Neither direction reached this crash point, so all of them have been covered.
            if made < writes && made_back < writes {
                break;
            }
            deaths += u64::from(made >= writes) + u64::from(made_back >= writes);
        }
        println!("{what}: {deaths} deaths, {:.0} s", started.elapsed().as_secs_f64());
        assert!(deaths > 8, "{what} hardly writes anything");
    }
    stage.operate(&Fate::kind()).await;
    stage.end().await;
}

/// The operator crashes at each step of creating the cluster, and the ring's `ConfigMap` is then deleted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBECONFIG to name an API server with the CRD applied"]
async fn cluster_is_created_and_ring_restored_despite_operator_crashes() {
    for writes in 1.. {
        let mut stage = Stage::new().await;
        let fate = Fate::dies_after(writes);
        stage.operate(&fate).await;
        stage.create(json!({})).await;
        tokio::select! {
            () = fate.died() => {}
            () = stage.settled() => {}
        }
        stage.kill_operators().await;
        stage.operate(&Fate::kind()).await;
        stage.settled().await;
        let rings = stage.api::<ConfigMap>();
        let ring = format!("{NAME}-ring");
        let before = rings.get(&ring).await.unwrap().data;
        rings.delete(&ring, &DeleteParams::default()).await.unwrap();
        stage.eventually("the ring's return", async || rings.get_opt(&ring).await.unwrap().is_some()).await;
        assert_eq!(rings.get(&ring).await.unwrap().data, before, "another ring");
        let made = fate.writes();
        stage.end().await;
        if made < writes {
            println!("a cluster is made: {} deaths", writes - 1);
            assert!(writes > 8, "making a cluster hardly writes anything");
            return;
        }
    }
}

/// Two operators run concurrently, and 10% of each one's requests fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBECONFIG to name an API server with the CRD applied"]
async fn two_operators_converge_with_an_unreliable_api_server() {
    let mut stage = Stage::new().await;
    stage.create(json!({})).await;
    let (one, other) = (Fate::unreliable(1, 0.1), Fate::unreliable(2, 0.1));
    stage.operate(&one).await;
    stage.operate(&other).await;
    stage.settled().await;
    for (what, there, back, _) in transitions() {
        let started = Instant::now();
        for wish in [&there, &back] {
            stage.patch(wish.clone()).await.unwrap();
            stage.settled().await;
        }
        println!(
            "{what}: {:.0} s, {} and {} writes",
            started.elapsed().as_secs_f64(),
            one.writes(),
            other.writes()
        );
    }
    assert!(one.writes() > 20 && other.writes() > 20, "one of them hardly acted");
    stage.end().await;
}
