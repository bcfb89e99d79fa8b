//! Replaces all volumes under load: for another storage class, a smaller size, and another pool of hosts.

use crate::harness::{
    WAIT_TIMEOUT, clean_up, cluster, eventually, kill_operator, load, verify_without_errors, wait_for_condition,
};
use crate::hosts::pods_by_host;
use crate::upgrade::helm;
use annulus_tests::kvc::{Kvc, kubectl_ok};
use anyhow::{Context, ensure};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use serde_json::json;
use std::time::Duration;

const SLOWLY: &str = r#"{"spec": {"rebalance": {"maxBytesPerSecond": 65536}}}"#;
const FULL_SPEED: &str = r#"{"spec": {"rebalance": null}}"#;
/// Timeout for replacing all volumes.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(600);

/// Creates the class `fast`, which is like the default class, and the class `broken`, whose provisioner does not run.
async fn create_classes(kvc: &Kvc) -> anyhow::Result<()> {
    let path = r#"jsonpath={.items[?(@.metadata.annotations.storageclass\.kubernetes\.io/is-default-class=="true")].provisioner}"#;
    let default_provisioner = kubectl_ok(&["get", "storageclass", "-o", path], "").await?;
    for (name, provisioner) in [("fast", default_provisioner.as_str()), ("broken", "example.com/nothing")] {
        let class = json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": format!("annulus-test-{name}")},
            "provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer",
        });
        kvc.apply(&class.to_string()).await?;
    }
    Ok(())
}

async fn delete_classes() -> anyhow::Result<()> {
    kubectl_ok(&["delete", "storageclass", "annulus-test-fast", "annulus-test-broken"], "").await.map(drop)
}

async fn set_storage(kvc: &Kvc, class: Option<&str>, size: &str) -> anyhow::Result<()> {
    let class = class.map(|class| format!("annulus-test-{class}"));
    kvc.patch(&json!({"spec": {"storage": {"storageClassName": class, "size": size}}}).to_string()).await
}

/// Returns the UID of each PVC in the namespace, and its class and size.
pub async fn claims(kvc: &Kvc) -> anyhow::Result<Vec<(String, String)>> {
    let api: Api<PersistentVolumeClaim> = Api::namespaced(kvc.client(), &kvc.namespace);
    let describe = |claim: PersistentVolumeClaim| {
        let spec = claim.spec.as_ref()?;
        let size = spec.resources.as_ref()?.requests.as_ref()?.get("storage")?;
        Some((claim.uid()?, format!("{} {}", spec.storage_class_name.as_ref()?, size.0)))
    };
    api.list(&ListParams::default())
        .await?
        .into_iter()
        .map(describe)
        .collect::<Option<_>>()
        .context("an incomplete PVC")
}

/// Waits until the cluster has settled, and the namespace has only its PVCs, all with this class and size.
pub async fn wait_until_migrated(
    kvc: &Kvc,
    replicas: i32,
    expected: &str,
) -> anyhow::Result<Vec<(String, String)>> {
    kvc.wait_until_settled(replicas, MIGRATION_TIMEOUT).await?;
    let found = claims(kvc).await?;
    ensure!(
        found.iter().take(replicas.try_into()?).all(|(_, kind)| kind == expected),
        "ready too early: {found:?}"
    );
    eventually(async || {
        let (found, jobs) =
            (claims(kvc).await?, kubectl_ok(&["-n", &kvc.namespace, "get", "jobs", "-o", "name"], "").await?);
        ensure!(found.len() == usize::try_from(replicas)? && jobs.is_empty(), "left over: {found:?} {jobs}");
        Ok(())
    })
    .await?;
    claims(kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn class_and_size_change_under_load_although_the_operator_is_killed() -> anyhow::Result<()> {
    let kvc = cluster("migration", 3, "").await?;
    create_classes(&kvc).await?;
    let (addresses, workload) = load(&kvc).await?;
    let original = claims(&kvc).await?;

    // The edit is reverted while the first node is rebuilt. That node moves back, and the others keep their volumes.
    kvc.patch(SLOWLY).await?;
    set_storage(&kvc, Some("fast"), "512Mi").await?;
    wait_for_condition(&kvc, "Rebalancing", "True").await?;
    wait_for_condition(&kvc, "Ready", "False").await?;
    ensure!(claims(&kvc).await?[0].1 == "annulus-test-fast 512Mi", "{:?}", claims(&kvc).await?);
    set_storage(&kvc, None, "1Gi").await?;
    kvc.patch(FULL_SPEED).await?;
    let reverted = wait_until_migrated(&kvc, 3, &original[0].1).await?;
    ensure!(reverted[1..] == original[1..], "{reverted:?} were {original:?}");

    set_storage(&kvc, Some("fast"), "512Mi").await?;
    // The operator is killed when the second volume has just been deleted.
    let started = std::time::Instant::now();
    while kvc.get().await?.status.is_none_or(|status| !status.waiting.iter().any(|text| text.contains("1 left"))) {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "the second volume was not replaced");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    kill_operator().await?;
    ensure!(claims(&kvc).await?.contains(&original[2]), "the change finished before the operator was killed");
    wait_until_migrated(&kvc, 3, "annulus-test-fast 512Mi").await?;
    verify_without_errors(&addresses, workload).await?;
    clean_up(&kvc).await?;
    delete_classes().await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn volumes_are_kept_if_the_data_does_not_fit_or_no_volume_can_be_provisioned() -> anyhow::Result<()> {
    let kvc = cluster("migration-refused", 3, "").await?;
    create_classes(&kvc).await?;
    let (addresses, workload) = load(&kvc).await?;
    let original = claims(&kvc).await?;
    set_storage(&kvc, Some("misspelled"), "1Gi").await?;
    wait_for_condition(&kvc, "Degraded", "StorageClass \"annulus-test-misspelled\" does not exist").await?;
    set_storage(&kvc, Some("broken"), "1Gi").await?;
    annulus_tests::capacity::Filler::connect(&addresses[0])?.write(140 << 20, WAIT_TIMEOUT)?;
    wait_for_condition(&kvc, "Degraded", "True NoNewVolume").await?;
    wait_for_condition(&kvc, "Degraded", "example.com/nothing").await?;
    set_storage(&kvc, None, "512Mi").await?;
    wait_for_condition(&kvc, "Degraded", "True VolumeTooSmall").await?;
    set_storage(&kvc, None, "1Gi").await?;
    ensure!(wait_until_migrated(&kvc, 3, &original[0].1).await? == original, "a volume was replaced");
    verify_without_errors(&addresses, workload).await?;
    clean_up(&kvc).await?;
    delete_classes().await
}

/// Returns the names of the `PersistentVolumes` whose claims have or had a name that starts with `prefix`.
async fn volumes_of(kvc: &Kvc, prefix: &str) -> anyhow::Result<Vec<String>> {
    let is_selected = |volume: &PersistentVolume| {
        let claim = volume.spec.clone().and_then(|spec| spec.claim_ref).unwrap_or_default();
        claim.namespace.as_ref() == Some(&kvc.namespace) && claim.name.is_some_and(|name| name.starts_with(prefix))
    };
    let volumes = Api::<PersistentVolume>::all(kvc.client()).list(&ListParams::default()).await?;
    Ok(volumes.into_iter().filter(is_selected).map(|volume| volume.name_any()).collect())
}

/// Waits until checks have left this many volumes, and the status names exactly those.
async fn wait_for_check_volumes(kvc: &Kvc, count: usize) -> anyhow::Result<()> {
    eventually(async || {
        let left = volumes_of(kvc, "kv-check-").await?;
        let reported = kvc.get().await?.status.and_then(|status| status.storage).unwrap_or_default().check_volumes;
        ensure!(left.len() == count && reported == left, "{left:?} are left, and {reported:?} are reported");
        Ok(())
    })
    .await
}

async fn free_check_volumes_in(classes: &[&str]) -> anyhow::Result<()> {
    helm(&format!(
        "upgrade annulus ../charts/annulus --reuse-values --set-json freeCheckVolumesIn={}",
        json!(classes)
    ))
    .await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn retained_volumes_of_checks_are_freed_or_else_reported() -> anyhow::Result<()> {
    let kvc = cluster("migration-retain", 3, "").await?;
    kvc.patch(r#"{"spec": {"storage": {"storageClassName": "standard-retain"}}}"#).await?;
    wait_until_migrated(&kvc, 3, "standard-retain 1Gi").await?;
    wait_for_check_volumes(&kvc, 3).await?;

    free_check_volumes_in(&["standard-retain"]).await?;
    wait_for_check_volumes(&kvc, 0).await?;
    kvc.patch(r#"{"spec": {"storage": {"size": "512Mi"}}}"#).await?;
    wait_until_migrated(&kvc, 3, "standard-retain 512Mi").await?;
    wait_for_check_volumes(&kvc, 0).await?;
    free_check_volumes_in(&[]).await?;
    let with_data = volumes_of(&kvc, "data-kv-").await?;
    ensure!(with_data.len() >= 6, "the old volumes of the nodes were not retained: {with_data:?}");
    let patch = r#"--patch={"spec": {"persistentVolumeReclaimPolicy": "Delete"}}"#;
    for name in with_data {
        kubectl_ok(&["patch", "pv", &name, patch], "").await?;
    }
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn only_node_hands_its_data_to_a_temporary_one() -> anyhow::Result<()> {
    let kvc = cluster("migration-single", 1, "replicationFactor: 1").await?;
    let (addresses, workload) = load(&kvc).await?;
    let class = claims(&kvc).await?[0].1.replace(" 1Gi", "");
    kvc.patch(r#"{"spec": {"storage": {"size": "512Mi", "onScaleIn": "Delete"}}}"#).await?;
    wait_until_migrated(&kvc, 1, &format!("{class} 512Mi")).await?;
    verify_without_errors(&addresses, workload).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn nodes_with_local_volumes_move_to_another_pool() -> anyhow::Result<()> {
    let hosts = kubectl_ok(&["get", "nodes", "-o", "jsonpath={.items[*].metadata.name}"], "").await?;
    let hosts: Vec<&str> = hosts.split(' ').collect();
    ensure!(hosts.len() > 1, "this test needs several hosts: make e2e ONLY=migration");
    for (index, host) in hosts.iter().enumerate() {
        let label = format!("annulus-test-pool={}", if index == 0 { "old" } else { "new" });
        kubectl_ok(&["label", "--overwrite", "node", host, &label], "").await?;
    }
    let kvc = cluster("migration-pools", 3, "podTemplate: {nodeSelector: {annulus-test-pool: old}}").await?;
    let (addresses, workload) = load(&kvc).await?;
    let pod_uids = async || anyhow::Ok(kvc.pods().await?.into_iter().map(|pod| pod.uid()).collect::<Vec<_>>());
    let (original_pods, original) = (pod_uids().await?, claims(&kvc).await?);

    kvc.patch(r#"{"spec": {"podTemplate": {"nodeSelector": {"annulus-test-pool": "new"}}}}"#).await?;
    wait_for_condition(&kvc, "Degraded", "True VolumeOnWrongHost").await?;
    tokio::time::sleep(Duration::from_secs(10)).await;
    ensure!(pod_uids().await? == original_pods, "a pod was restarted, although it cannot start again");
    // A pod that is evicted meanwhile stays pending, and the status names the cause.
    kubectl_ok(&["-n", &kvc.namespace, "delete", "pod", "kv-1"], "").await?;
    wait_for_condition(&kvc, "Progressing", "set spec.storage.onHostChange to Replace").await?;
    eventually(async || {
        let status = kvc.get().await?.status.unwrap_or_default();
        let is_explained =
            status.waiting.len() == 3 && status.waiting.iter().all(|text| text.contains("is local to"));
        ensure!((status.replicas, status.ready_replicas) == (3, 2) && is_explained, "{:?}", status.waiting);
        Ok(())
    })
    .await?;

    kvc.patch(r#"{"spec": {"storage": {"onHostChange": "Replace"}}}"#).await?;
    let moved = wait_until_migrated(&kvc, 3, &original[0].1).await?;
    ensure!(moved.iter().all(|claim| !original.contains(claim)), "{moved:?} were {original:?}");
    ensure!(!pods_by_host(&kvc).await?.contains_key(hosts[0]), "a pod is still in the old pool");
    verify_without_errors(&addresses, workload).await?;
    kubectl_ok(&["label", "nodes", "--all", "annulus-test-pool-"], "").await?;
    clean_up(&kvc).await
}
