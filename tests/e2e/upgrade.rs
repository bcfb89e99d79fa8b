//! Upgrades the chart of an earlier release under load. `make upgrade-chart` installs that release before each test, with images whose
//! tag is `released`.

use crate::backups::{TYPED_KEYS, execute, read_typed_keys, run_plugin};
use crate::following::CLAIM;
use crate::harness::{
    Failures, WAIT_TIMEOUT, clean_up, cluster, eventually, load, verify, wait_for_condition, wait_for_event,
};
use crate::hibernation::list;
use annulus_tests::kvc::{Kvc, is_settled, kubectl_ok};
use annulus_tests::workload::{self, connect};
use anyhow::{Context, ensure};
use dynamo::ring::DATA_LEVEL;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::json;
use std::sync::atomic::Ordering;
use tokio::process::Command;

const UPGRADE: &str =
    "upgrade annulus ../charts/annulus --reset-then-reuse-values --set image.tag=dev,nodeImage.tag=dev";
const CURRENT_VERSION: &str = env!("CARGO_PKG_VERSION");

#[tokio::test]
#[ignore = "needs a Kubernetes with the previous release: make upgrade-chart"]
async fn helm_upgrade_and_rollback_under_load_lose_no_data() -> anyhow::Result<()> {
    let kvc = cluster("upgrade", 3, "").await?;
    let before = kvc.get().await?.status.context("the cluster has no status")?;
    let released_version = before.operator_version.context("the operator reports no version")?;
    ensure!(!released_version.starts_with(CURRENT_VERSION), "the installed operator is {released_version}");
    let (addresses, workload) = load(&kvc).await?;
    let mut client = connect(&addresses[0]).await?;
    for (write, _) in TYPED_KEYS {
        execute(&mut client, write).await?;
    }
    let values = read_typed_keys(&mut client).await?;

    for (command, version) in
        [(UPGRADE, CURRENT_VERSION), ("rollback annulus", &released_version), (UPGRADE, CURRENT_VERSION)]
    {
        helm(command).await?;
        wait_for_version(&kvc, version).await?;
        println!("the operator and all nodes run {version}");
        client = connect(&addresses[0]).await?;
        ensure!(read_typed_keys(&mut client).await? == values, "the values differ after helm {command}");
    }
    verify(&addresses, workload, Failures::None).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes with version 0.6.0: make upgrade-chart-old"]
async fn old_cluster_serves_through_an_upgrade_and_resumes_with_its_data() -> anyhow::Result<()> {
    let kvc = cluster("upgrade-old", 3, "backup: {to: pvc://archive/kv, schedule: '0 3 29 2 *'}").await?;
    kvc.apply(CLAIM).await?;
    let ring = kvc.ring().await?;
    ensure!(ring.level == 5, "the cluster has data level {}", ring.level);
    let volumes = list(&kvc, "pvc", "metadata.uid").await?;
    let (addresses, workload) = load(&kvc).await?;
    let mut client = connect(&addresses[0]).await?;
    for (write, _) in TYPED_KEYS {
        execute(&mut client, write).await?;
    }
    let values = read_typed_keys(&mut client).await?;

    let refusal = helm(UPGRADE).await.err().context("the chart was upgraded")?.to_string();
    ensure!(refusal.contains("upgrade-old/kv (version 0.6.0, data level 5)"), "{refusal}");
    helm(&format!("{UPGRADE},allowOldClusters=true")).await?;
    wait_for_condition(&kvc, "ReleaseTooOld", "True").await?;
    wait_for_event(&kvc, "ReleaseTooOld").await?;

    evict(&kvc, "kv-1").await?;
    println!("{}", run_plugin(&kvc, &["backup", "kv"]).await?);
    let pods = list(&kvc, "pods", "spec.containers[0].image").await?;
    let scheduled = list(&kvc, "cronjobs", "spec.jobTemplate.spec.template.spec.containers[0].image").await?;
    for image in pods.split(' ').chain([scheduled.as_str()]) {
        ensure!(image.ends_with(":released"), "the held cluster uses {image}");
    }
    ensure!(kvc.ring().await? == ring, "the ring of the held cluster has changed");
    let failed = workload.counters.failed.load(Ordering::Relaxed);
    ensure!(failed == 0, "{failed} requests failed: {:?}", workload.counters.last_error);
    ensure!(workload.counters.bad_reads.load(Ordering::Relaxed) == 0, "some reads were stale or wrong");

    // The steps in docs/troubleshooting.md. The clients keep writing until the nodes have stopped.
    kvc.patch(r#"{"spec": {"hibernate": true}}"#).await?;
    wait_for_condition(&kvc, "Ready", "True Hibernated").await?;
    let ledger = workload.stop().await?;
    kvc.patch(r#"{"spec": {"hibernate": null, "image": null}}"#).await?;
    wait_for_version(&kvc, CURRENT_VERSION).await?;
    ensure!(kvc.ring().await?.level == DATA_LEVEL, "the data level was not raised");
    ensure!(list(&kvc, "pvc", "metadata.uid").await? == volumes, "a volume was replaced");
    let tally = workload::verify(&addresses, &ledger).await?;
    ensure!(tally.acknowledged > 0 && tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    client = connect(&addresses[0]).await?;
    ensure!(read_typed_keys(&mut client).await? == values, "the values differ after the upgrade");
    println!("{}", run_plugin(&kvc, &["backup", "kv"]).await?);
    helm(&format!("{UPGRADE},allowOldClusters=false")).await?;
    clean_up(&kvc).await
}

/// Evicts a pod as a drain does, and waits until its successor is ready.
async fn evict(kvc: &Kvc, name: &str) -> anyhow::Result<()> {
    let find = async || kvc.pods().await?.into_iter().find(|pod| pod.name_any() == name).context("no such pod");
    let evicted = find().await?.uid();
    let path = format!("/api/v1/namespaces/{}/pods/{name}/eviction", kvc.namespace);
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
    kubectl_ok(&["create", "--raw", &path, "-f", "-"], &eviction.to_string()).await?;
    eventually(async || {
        let pod = find().await?;
        ensure!(pod.uid() != evicted && is_ready(&pod), "{name} has not returned");
        Ok(())
    })
    .await
}

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

pub async fn helm(command: &str) -> anyhow::Result<()> {
    let output = Command::new("helm")
        .args(command.split(' '))
        .args(["--namespace=annulus-system", "--wait"])
        .output()
        .await?;
    ensure!(output.status.success(), "helm {command}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Waits until the operator and all nodes run `version`.
async fn wait_for_version(kvc: &Kvc, version: &str) -> anyhow::Result<()> {
    kvc.wait_until(&format!("running {version}"), WAIT_TIMEOUT, |cluster| {
        let Some(status) = &cluster.status else { return false };
        let versions = status.node_versions.iter().map(|node| &node.version).chain(&status.operator_version);
        is_settled(cluster, 3) && versions.filter(|found| found.starts_with(version)).count() == 4
    })
    .await
    .map(drop)
}
