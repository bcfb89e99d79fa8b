//! Applies a random sequence of valid and invalid spec changes, some before the cluster has converged to the previous spec. Each
//! change must be applied or rejected, and reverting to `baseline` must always work. Modeled on Acto (Gu et al., SOSP 2023).

use super::faults::Faults;
use super::fixture::Fixture;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use std::time::Instant;

/// Number of random spec changes, or *transitions*, to try.
const TRANSITIONS: u32 = 220;
/// Number of transitions after which the spec is reset to the baseline.
const REVERT_EVERY: u32 = 20;

/// Returns a change of one or two spec fields. Whether it is valid may depend on the rest of the current spec.
fn random_change(rng: &mut StdRng) -> Value {
    let mut spec = random_field(rng);
    if rng.random_bool(0.3) {
        let extra_fields = random_field(rng);
        spec.as_object_mut().unwrap().extend(extra_fields.as_object().unwrap().clone());
    }
    spec
}

fn random_field(rng: &mut StdRng) -> Value {
    match rng.random_range(0..16) {
        0..=3 => json!({"replicas": rng.random_range(0..8)}),
        4..=5 => json!({"replicationFactor": rng.random_range(0..7)}),
        6 => json!({"consistency": {"read": rng.random_range(0..5), "write": rng.random_range(1..5)}}),
        7 => json!({"consistency": null}),
        8 => json!({"partitions": (one_of(rng, &[8, 16, 32, 33, 64]))}),
        9 => json!({"storage": {"size": (one_of(rng, &["512Mi", "1Gi", "big", ""]))}}),
        10 => json!({"storage": {"onScaleIn": (one_of(rng, &["Retain", "Delete", "Keep"]))}}),
        11 => json!({"image": (one_of(rng, &[Some("node:a"), Some("node:b"), Some(""), None]))}),
        12 => json!({"podTemplate": {"annotations": {"restarted": rng.random_range(0..9).to_string()}}}),
        13 => json!({"rebalance": {"maxBytesPerSecond": rng.random_range(65_535..65_600)}}),
        14 => json!({"replaceAfter": (one_of(rng, &["30m", "1s", "soon", "1h30m"]))}),
        _ => json!({"networkPolicy": rng.random_bool(0.5)}),
    }
}

fn one_of<T: Copy>(rng: &mut StdRng, values: &[T]) -> T {
    values[rng.random_range(0..values.len())]
}

fn baseline() -> Value {
    json!({
        "replicas": 3, "replicationFactor": 3, "consistency": null, "image": null, "networkPolicy": false,
        "replaceAfter": null, "storage": {"size": "1Gi", "onScaleIn": "Delete"}, "rebalance": null,
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a Kubernetes API server: make e2e"]
async fn random_specs_are_applied_or_rejected() {
    let mut rng = StdRng::seed_from_u64(2023);
    let mut fixture = Fixture::new().await;
    let no_extra_fields = json!({});
    fixture.create(no_extra_fields).await;
    fixture.start_operator(&Faults::none()).await;
    fixture.wait_converged().await;
    let (mut accepted, mut rejected, started) = (0, 0, Instant::now());
    for step in 1..=TRANSITIONS {
        let spec_change = random_change(&mut rng);
        match fixture.patch(spec_change.clone()).await {
            Ok(_) => accepted += 1,
            Err(kube::Error::Api(status)) if (400..500).contains(&status.code) => {
                assert!(
                    status.message.contains("spec"),
                    "{spec_change} is refused without saying why: {}",
                    status.message
                );
                rejected += 1;
            }
            Err(error) => panic!("{spec_change}: {error}"),
        }
        if step % REVERT_EVERY == 0 {
            fixture.patch(baseline()).await.unwrap();
            fixture.wait_converged().await;
        } else if rng.random_bool(0.4) {
            // Wait only sometimes, so that some changes are superseded before the cluster has converged to them.
            fixture.wait_converged().await;
        }
    }
    println!(
        "{TRANSITIONS} transitions, {accepted} accepted, {rejected} refused, {:.0} s",
        started.elapsed().as_secs_f64()
    );
    assert!(accepted > 80 && rejected > 30, "{accepted} accepted, {rejected} refused");
    fixture.tear_down().await;
}
