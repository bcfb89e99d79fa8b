//! A rolling restart under load from many clients: connections close, but no reply is an error.

use crate::harness::{Failures, WAIT_TIMEOUT, clean_up, cluster, load_with_shape, verify};
use annulus_tests::kvc::{Kvc, kubectl_ok};
use annulus_tests::workload::{Counters, Shape, connect, request};
use anyhow::ensure;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The size of the background workload, which sends `SET` and `GET`.
const SHAPE: Shape = Shape { writers: 16, keys: 4_000, value_bytes: 200 };
const NODES: i32 = 3;
/// Number of clients that send `INCR`.
const COUNTER_CLIENTS: usize = 8;
const KEYS_PER_COUNTER_CLIENT: usize = 500;

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn rolling_restart_causes_no_error_replies() -> anyhow::Result<()> {
    let extra_spec = "";
    // `kvc` is a handle for the new KeyValueCluster, which is named `kv`.
    let kvc = cluster("restarts", NODES, extra_spec).await?;
    // Write the initial keys, and start the background workload.
    let (addresses, workload) = load_with_shape(&kvc, SHAPE).await?;
    let (stop, mut counting) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
    for client in 0..COUNTER_CLIENTS {
        counting.spawn(increment_counters(addresses[0].clone(), client, workload.counters.clone(), stop.clone()));
    }
    // Restart twice: first with `kubectl`, and then by changing the pod template.
    let stdin = "";
    let rollout = ["-n", &kvc.namespace, "rollout", "restart", "statefulset/kv"];
    restart_with(&kvc, async { kubectl_ok(&rollout, stdin).await.map(drop) }).await?;
    let setting = r#"{"spec": {"podTemplate": {"env": [{"name": "RUST_LOG", "value": "info"}]}}}"#;
    restart_with(&kvc, kvc.patch(setting)).await?;
    stop.store(true, Ordering::Relaxed);
    while let Some(result) = counting.join_next().await {
        result??;
    }
    let errors = workload.counters.error_replies.lock().map(|errors| errors.clone()).unwrap_or_default();
    println!("error replies: {errors:#?}");
    // Check that no key is lost or wrong, and that every request succeeded, with retries if necessary.
    verify(&addresses, workload, Failures::None).await?;
    ensure!(errors.is_empty(), "error replies: {errors:#?}");
    clean_up(&kvc).await
}

/// Applies a change that replaces all pods, and waits until they are replaced.
pub async fn restart_with(kvc: &Kvc, change: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let uids = async || anyhow::Ok(kvc.pods().await?.into_iter().map(|pod| pod.metadata.uid).collect::<Vec<_>>());
    let (old_uids, started) = (uids().await?, Instant::now());
    change.await?;
    while uids().await?.iter().any(|uid| old_uids.contains(uid)) {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "some pods were not replaced");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    kvc.wait_until_settled(NODES, WAIT_TIMEOUT).await?;
    println!("all nodes have restarted after {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// Increments the client's own counters, and checks that each keeps increasing.
async fn increment_counters(
    address: String,
    client: usize,
    request_stats: Arc<Counters>,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    let (mut connection, mut last_values) = (connect(&address).await?, vec![0_i64; KEYS_PER_COUNTER_CLIENT]);
    for number in (0..KEYS_PER_COUNTER_CLIENT).cycle() {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("count:{client}:{number}");
        if let Some(value) = request::<i64>(&mut connection, redis::cmd("INCR").arg(&key), &request_stats).await {
            ensure!(value > last_values[number], "{key} went from {} to {value}", last_values[number]);
            last_values[number] = value;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}
