//! A cluster's whole life in one test, which `make test-system` runs: creation, loading, scaling out and in, faults and deletion.

use crate::harness::{Failures, WAIT_TIMEOUT, clean_up, cluster, delete_pod, kill_operator, load, verify};
use annulus_tests::kvc::Kvc;
use annulus_tests::workload::Workload;
use anyhow::ensure;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn scaling_and_faults_under_load_lose_no_data() -> anyhow::Result<()> {
    let kvc = cluster("life", 3, "").await?;
    let (addresses, workload) = load(&kvc).await?;

    kvc.scale(5).await?;
    // On a busy machine, the rebalance may finish between two polls.
    let seen = kvc.wait_until("moving", WAIT_TIMEOUT, |cluster| {
        cluster.status.as_ref().is_some_and(|status| {
            status.rebalance.is_some() || status.last_rebalance.as_ref().is_some_and(|last| last.to == 5)
        })
    });
    if seen.await?.status.is_some_and(|status| status.rebalance.is_none()) {
        println!("the operator is killed after the rebalance, not during it");
    }
    kill_operator().await?;
    kvc.wait_until_settled(5, WAIT_TIMEOUT).await?;
    kvc.scale(3).await?;
    let status = kvc.wait_until_settled(3, WAIT_TIMEOUT).await?.status.unwrap_or_default();
    let versions: Vec<&str> = status.node_versions.iter().map(|node| node.version.as_str()).collect();
    let operator = status.operator_version.as_deref().unwrap_or_default();
    ensure!(operator.starts_with(env!("CARGO_PKG_VERSION")), "the operator reports version {operator:?}");
    ensure!(versions.starts_with(&[operator; 3]), "the nodes report {versions:?}, and the operator {operator}");
    no_request_failed(&workload)?;

    let before = ready_pod(&kvc, "kv-1").await?;
    delete_pod(&kvc.namespace, &["kv-1"]).await?;
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while [None, before.clone()].contains(&ready_pod(&kvc, "kv-1").await?) {
        ensure!(Instant::now() < deadline, "the deleted pod did not come back");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    verify(&addresses, workload, Failures::Some).await?;
    clean_up(&kvc).await
}

/// Returns the UID of a pod, if it is ready.
async fn ready_pod(kvc: &Kvc, name: &str) -> anyhow::Result<Option<String>> {
    let pod = kvc.pods().await?.into_iter().find(|pod| pod.metadata.name.as_deref() == Some(name));
    let conditions = pod.as_ref().and_then(|pod| pod.status.as_ref()?.conditions.as_ref());
    let ready =
        conditions.into_iter().flatten().any(|condition| condition.type_ == "Ready" && condition.status == "True");
    Ok(pod.filter(|_| ready).and_then(|pod| pod.metadata.uid))
}

fn no_request_failed(workload: &Workload) -> anyhow::Result<()> {
    let failed = workload.counters.failed.load(Ordering::Relaxed);
    ensure!(
        failed == 0,
        "{failed} requests failed while the cluster was scaled: {:?}",
        workload.counters.last_error
    );
    Ok(())
}
