//! Hibernates a cluster with an archiver in the middle of a rebalance, and resumes it.

use crate::following::{CLAIM, has_condition, has_phase};
use crate::harness::{
    WAIT_TIMEOUT, clean_up, cluster, eventually, kill_operator, load, verify_without_errors, wait_for_condition,
};
use crate::quotas::is_archived;
use annulus_operator::crd::KeyValueCluster;
use annulus_tests::kvc::{Kvc, kubectl_ok};
use annulus_tests::workload;
use anyhow::{Context, ensure};
use k8s_openapi::jiff::Timestamp;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Returns one field of all objects of a kind in the cluster's namespace.
pub async fn list(kvc: &Kvc, kind: &str, field: &str) -> anyhow::Result<String> {
    kubectl_ok(&["-n", &kvc.namespace, "get", kind, "-o", &format!("jsonpath={{.items[*].{field}}}")], "").await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn hibernated_cluster_has_no_pods_and_resumes_with_its_data() -> anyhow::Result<()> {
    let spec = "replaceAfter: 10s\nbackup: {to: pvc://archive/kv, continuous: {}, schedule: '0 3 29 2 *'}";
    let kvc = cluster("hibernation", 3, spec).await?;
    kvc.apply(CLAIM).await?;
    let refusal = kvc.scale(0).await.err().context("the cluster was scaled to zero")?;
    ensure!(refusal.to_string().contains("set spec.hibernate"), "{refusal}");
    let (addresses, workload) = load(&kvc).await?;
    kvc.wait_until("archived", WAIT_TIMEOUT, is_archived).await?;
    kvc.patch(r#"{"spec": {"replicas": 4, "rebalance": {"maxBytesPerSecond": 65536}}}"#).await?;
    wait_for_condition(&kvc, "Rebalancing", "True").await?;
    let volumes = list(&kvc, "pvc", "metadata.uid").await?;
    let failed = workload.counters.failed.load(Ordering::Relaxed);
    ensure!(failed == 0, "{failed} requests failed: {:?}", workload.counters.last_error);

    // The clients keep writing until the nodes have stopped.
    kvc.patch(r#"{"spec": {"hibernate": true}}"#).await?;
    wait_for_condition(&kvc, "Ready", "True Hibernated").await?;
    let (ledger, ring) = (workload.stop().await?, kvc.ring().await?);
    ensure!(ring.target.is_some(), "the rebalance finished before the hibernation");
    eventually(async || {
        let pods = list(&kvc, "pods", "metadata.name").await?;
        ensure!(pods.is_empty(), "{pods} still exist");
        Ok(())
    })
    .await?;
    ensure!(list(&kvc, "cronjobs", "spec.suspend").await? == "true", "backups are still scheduled");
    // Longer than `replaceAfter`, and with a new operator.
    kill_operator().await?;
    tokio::time::sleep(Duration::from_secs(30)).await;
    let hibernated = kvc.get().await?;
    ensure!(has_phase(&hibernated, "Hibernated"), "{:?}", hibernated.status);
    ensure!(!has_condition(&hibernated, "Degraded") && !has_condition(&hibernated, "Available"));
    ensure!(kvc.ring().await? == ring && list(&kvc, "pods", "metadata.name").await?.is_empty());

    let resumed_at = Timestamp::now();
    kvc.patch(r#"{"spec": {"hibernate": null, "rebalance": null}}"#).await?;
    kvc.wait_until_settled(4, WAIT_TIMEOUT).await?;
    ensure!(list(&kvc, "pvc", "metadata.uid").await? == volumes, "a volume was replaced");
    let tally = workload::verify(&addresses, &ledger).await?;
    ensure!(tally.acknowledged > 0 && tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    let (addresses, workload) = load(&kvc).await?;
    let has_new_recovery_point = |cluster: &KeyValueCluster| {
        let archive = cluster.status.as_ref().and_then(|status| status.backup.as_ref()?.archive.as_ref());
        archive.and_then(|archive| archive.progress.up_to.as_ref()).is_some_and(|at| at.0 > resumed_at)
    };
    kvc.wait_until("archived again", WAIT_TIMEOUT, has_new_recovery_point).await?;
    verify_without_errors(&addresses, workload).await?;
    clean_up(&kvc).await
}
