//! Pods, processes and Kubernetes objects are forcibly removed under load.
//!
//! `cluster(namespace, replicas, extra_spec)` creates a `KeyValueCluster` named `kv`. `load` fills it and starts a workload, and
//! `verify` checks that no write was lost. `Failures::Some` allows failed requests, and `Failures::None` does not. The last argument
//! of `kubectl_ok` is the standard input.

use crate::harness::{Failures, WAIT_TIMEOUT, clean_up, cluster, load, node_process, verify};
use annulus_tests::kvc::kubectl_ok;
use anyhow::{Context, ensure};
use std::time::Duration;

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn killing_a_pod_and_a_process_loses_no_data() -> anyhow::Result<()> {
    let kvc = cluster("kill", 3, "").await?;
    let (addresses, workload) = load(&kvc).await?;
    kubectl_ok(&["-n", &kvc.namespace, "delete", "pod", "kv-1", "--grace-period=0", "--force"], "").await?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    let restarts_before = restart_count(&kvc, "kv-2").await?;
    let pid = node_process(&kvc, "kv-2").await?;
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL)?;
    let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
    while restart_count(&kvc, "kv-2").await? == restarts_before {
        ensure!(std::time::Instant::now() < deadline, "the killed process was not started again");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    verify(&addresses, workload, Failures::Some).await?;
    clean_up(&kvc).await
}

async fn restart_count(kvc: &annulus_tests::kvc::Kvc, pod: &str) -> anyhow::Result<i32> {
    let pods = kvc.pods().await?;
    let pod = pods.into_iter().find(|found| found.metadata.name.as_deref() == Some(pod)).context("no such pod")?;
    let statuses = pod.status.and_then(|status| status.container_statuses).unwrap_or_default();
    Ok(statuses.iter().map(|status| status.restart_count).sum())
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn rebalance_completes_after_the_operator_is_killed() -> anyhow::Result<()> {
    let kvc = cluster("operator-kill", 3, "rebalance: {maxBytesPerSecond: 1048576}").await?;
    let (addresses, workload) = load(&kvc).await?;
    kvc.scale(5).await?;
    // Wait until the rebalance to 5 nodes has fewer than 250 of the ring's 256 partitions left to move.
    kvc.wait_until("moving", WAIT_TIMEOUT, |cluster| {
        let rebalance = cluster.status.as_ref().and_then(|status| status.rebalance.as_ref());
        rebalance.is_some_and(|rebalance| rebalance.to == 5 && rebalance.partitions_left < 250)
    })
    .await?;
    let selector = "app.kubernetes.io/name=annulus-operator";
    kubectl_ok(&["-n", "annulus-system", "delete", "pod", "-l", selector, "--grace-period=0", "--force"], "")
        .await?;
    kvc.wait_until_settled(5, WAIT_TIMEOUT).await?;
    verify(&addresses, workload, Failures::None).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn deleted_ring_configmap_is_restored_from_the_nodes() -> anyhow::Result<()> {
    let kvc = cluster("ring-deleted", 3, "").await?;
    let (addresses, workload) = load(&kvc).await?;
    let get_ring = ["-n", &kvc.namespace, "get", "configmap", "kv-ring", "-o", r"jsonpath={.data.ring\.json}"];
    let before = kubectl_ok(&get_ring, "").await?;
    ensure!(!before.is_empty(), "there is no ring document");
    kubectl_ok(&["-n", &kvc.namespace, "delete", "configmap", "kv-ring"], "").await?;
    let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
    let after = loop {
        if let Ok(after) = kubectl_ok(&get_ring, "").await
            && !after.is_empty()
        {
            break after;
        }
        ensure!(std::time::Instant::now() < deadline, "the ring document did not come back");
        tokio::time::sleep(Duration::from_millis(500)).await;
    };
    ensure!(before == after, "the restored ring differs:\n{before}\n{after}");
    verify(&addresses, workload, Failures::None).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn manual_scaling_of_the_statefulset_is_reverted() -> anyhow::Result<()> {
    let kvc = cluster("by-hand", 4, "").await?;
    let (addresses, workload) = load(&kvc).await?;
    kubectl_ok(&["-n", &kvc.namespace, "scale", "statefulset/kv", "--replicas=3"], "").await?;
    let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
    loop {
        let events = ["-n", &kvc.namespace, "get", "events", "-o", "jsonpath={.items[*].message}"];
        let replicas = ["-n", &kvc.namespace, "get", "statefulset/kv", "-o", "jsonpath={.spec.replicas}"];
        // The Event tells the user to scale the KeyValueCluster instead.
        if kubectl_ok(&replicas, "").await? == "4"
            && kubectl_ok(&events, "").await?.contains("kubectl scale kvc/kv")
        {
            break;
        }
        ensure!(std::time::Instant::now() < deadline, "the change was not reverted with an explanatory Event");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    kvc.wait_until_settled(4, WAIT_TIMEOUT).await?;
    verify(&addresses, workload, Failures::Some).await?;
    clean_up(&kvc).await
}
