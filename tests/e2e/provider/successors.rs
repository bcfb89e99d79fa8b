//! Tests that an intact volume is deleted only if its node can start on a new one, and that the advice for full disks works.

use crate::capacity::LoopDevice;
use crate::harness::{WAIT_TIMEOUT, clean_up, cluster, eventually, fresh_namespace, manifest, wait_for_condition};
use crate::hosts::{self, pods_by_host, run_outside};
use crate::migration::{claims, wait_until_migrated};
use annulus_tests::capacity::Filler;
use annulus_tests::kvc::{Kvc, kubectl_ok};
use anyhow::{Context, ensure};
use serde_json::json;
use std::time::Duration;

const CLASS: &str = "annulus-test-manual";
const REBUILD: &str = r#"{"spec": {"storage": {"onHostChange": "Rebuild"}}}"#;

/// Creates a volume of a class without a provisioner. Its file system has `actual_mebibytes`.
async fn add_disk(host: u32, size: &str, actual_mebibytes: u64) -> anyhow::Result<LoopDevice> {
    let device = LoopDevice::new(actual_mebibytes << 20)?;
    let on_host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [format!("node-{host}")]});
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": CLASS, "labels": {"test": CLASS}},
        "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer",
    });
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": device.path.replace("/dev/", "manual-"), "labels": {"test": CLASS}},
        "spec": {
            "capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "storageClassName": CLASS,
            "local": {"path": device.path, "fsType": "ext4"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_host]}]}},
        },
    });
    kubectl_ok(&["apply", "-f", "-"], &format!("{class}\n{volume}")).await?;
    Ok(device)
}

/// Creates a cluster of three nodes with volumes of 512 MiB.
async fn small_cluster(test: &str, storage: &str, extra_spec: &str) -> anyhow::Result<Kvc> {
    fresh_namespace(test).await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, test, "kv");
    let spec = format!("replicas: 3\npartitions: 256\nstorage: {{size: 512Mi, {storage}}}\n{extra_spec}");
    kvc.apply(&manifest("kv", &spec)).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    Ok(kvc)
}

async fn clean_up_with_disks(kvc: &Kvc) -> anyhow::Result<()> {
    clean_up(kvc).await?;
    kubectl_ok(&["delete", "pv,storageclass", "-l", &format!("test={CLASS}"), "--timeout=120s"], "")
        .await
        .map(drop)
}

async fn drain(host: &str) -> anyhow::Result<()> {
    kubectl_ok(&["drain", host, "--force", "--delete-emptydir-data", "--timeout=240s"], "").await.map(drop)
}

/// Checks that the PVCs stay for a while after `change`, and uncordons the host.
async fn keeps_volumes(
    kvc: &Kvc,
    host: &str,
    change: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let original = claims(kvc).await?;
    change.await?;
    tokio::time::sleep(Duration::from_secs(25)).await;
    kubectl_ok(&["uncordon", host], "").await?;
    let found = claims(kvc).await?;
    ensure!(
        original.iter().all(|claim| found.contains(claim)),
        "a volume was deleted: {found:?} were {original:?}"
    );
    kvc.wait_until_settled(original.len().try_into()?, WAIT_TIMEOUT).await.map(drop)
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make provider"]
async fn free_disk_on_a_tainted_host_is_no_successor() -> anyhow::Result<()> {
    hosts::require_local()?;
    let mut disks = Vec::new();
    for host in 1..=3 {
        disks.push(add_disk(host, "512Mi", 512).await?);
    }
    let kvc = small_cluster("tainted", &format!("storageClassName: {CLASS}, onHostChange: Rebuild"), "").await?;
    kubectl_ok(&["taint", "node", "node-4", "annulus-test:NoSchedule"], "").await?;
    disks.push(add_disk(4, "512Mi", 512).await?);
    let kept = keeps_volumes(&kvc, "node-1", drain("node-1")).await;
    kubectl_ok(&["taint", "node", "node-4", "annulus-test-"], "").await?;
    kept?;
    drain("node-1").await?;
    let moved = eventually(async || {
        ensure!(pods_by_host(&kvc).await?.contains_key("node-4"), "{:?}", kvc.get().await?.status);
        Ok(())
    });
    let moved = moved.await;
    kubectl_ok(&["uncordon", "node-1"], "").await?;
    moved?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    clean_up_with_disks(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make provider"]
async fn reboot_of_one_of_four_hosts_moves_no_data() -> anyhow::Result<()> {
    let kvc = cluster("reboot", 4, "").await?;
    ensure!(pods_by_host(&kvc).await?.len() == 4, "pods share a host");
    kvc.patch(REBUILD).await?;
    keeps_volumes(&kvc, "node-2", drain("node-2")).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make provider"]
async fn rolling_restart_waits_for_a_cordoned_host() -> anyhow::Result<()> {
    let kvc = cluster("cordoned", 3, "").await?;
    kvc.patch(REBUILD).await?;
    let mut hosts = pods_by_host(&kvc).await?.into_iter();
    let (host, _) = hosts.find(|(_, pods)| pods == &["kv-2"]).context("kv-2 shares its host")?;
    let edit = async {
        kubectl_ok(&["cordon", &host], "").await?;
        kvc.patch(r#"{"spec": {"podTemplate": {"labels": {"edited": "true"}}}}"#).await
    };
    keeps_volumes(&kvc, &host, edit).await?;
    clean_up(&kvc).await
}

/// Karpenter provisions no host for a pod with `matchFields`.
#[tokio::test]
#[ignore = "needs a Kubernetes: make provider"]
async fn check_for_an_empty_pool_names_no_hosts() -> anyhow::Result<()> {
    let kvc = cluster("empty-pool", 3, "").await?;
    let storage = json!({"onHostChange": "Replace"});
    kvc.patch(
        &json!({"spec": {"storage": storage, "podTemplate": {"nodeSelector": {"pool": "empty"}}}}).to_string(),
    )
    .await?;
    let mut affinity = String::new();
    eventually(async || {
        let path = "jsonpath={.items[0].spec.template.spec.affinity}";
        affinity = kubectl_ok(&["-n", &kvc.namespace, "get", "jobs", "-o", path], "").await?;
        Ok(())
    })
    .await?;
    ensure!(affinity.contains("podAntiAffinity") && !affinity.contains("node-"), "{affinity}");
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make provider"]
async fn full_disks_are_replaced_by_larger_ones() -> anyhow::Result<()> {
    hosts::require_local()?;
    // The smallest disk fills first, which leaves hints on the others.
    let mut disks = vec![add_disk(1, "512Mi", 280).await?];
    for host in 2..=3 {
        disks.push(add_disk(host, "512Mi", 300).await?);
    }
    let kvc = small_cluster("full-disks", &format!("storageClassName: {CLASS}"), "").await?;
    let address = kvc.address_with_credentials(None).await?;
    let mut filler = Filler::connect(&address)?;
    ensure!(filler.fill(WAIT_TIMEOUT)?, "the volumes did not fill up");
    wait_for_condition(&kvc, "Ready", "raise spec.storage.size").await?;
    kvc.patch(r#"{"spec": {"storage": {"size": "1Gi"}}}"#).await?;
    wait_for_condition(&kvc, "Ready", "no PersistentVolume with that class and at least 1Gi").await?;
    for host in 1..=3 {
        disks.push(add_disk(host, "1Gi", 1024).await?);
    }
    wait_until_migrated(&kvc, 3, &format!("{CLASS} 1Gi")).await?;
    filler.reconnect(&address)?;
    filler.write(10 << 20, WAIT_TIMEOUT)?;
    filler.verify()?;
    clean_up_with_disks(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make provider"]
async fn file_system_that_other_files_have_filled_costs_no_volume() -> anyhow::Result<()> {
    hosts::require_local()?;
    let directory = format!("{}/node-4/volumes", std::env::var("ANNULUS_RUN_DIR")?);
    run_outside(&["mount", "-t", "tmpfs", "-o", "size=1000m", "tmpfs", &directory]).await?;
    let result = fill_shared_file_system(&format!("{directory}/other-files")).await;
    run_outside(&["umount", "--lazy", &directory]).await.and(result)
}

async fn fill_shared_file_system(file: &str) -> anyhow::Result<()> {
    let on_one_host = "podTemplate: {nodeSelector: {kubernetes.io/hostname: node-4}}";
    let kvc = small_cluster("shared-disk", "", on_one_host).await?;
    let original = claims(&kvc).await?;
    run_outside(&["fallocate", "--length", "960M", file]).await?;
    wait_for_condition(&kvc, "Degraded", "DiskFull").await?;
    let status = kvc.get().await?.status.unwrap_or_default();
    kvc.patch(r#"{"spec": {"storage": {"size": "1Gi"}}}"#).await?;
    let deletion = async {
        while claims(&kvc).await?.contains(&original[0]) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        anyhow::bail!("a volume was deleted, after {:?} at {:?}", status.waiting, status.disk_use)
    };
    tokio::select! {
        refused = wait_for_condition(&kvc, "Ready", "MiB free, but") => refused?,
        deleted = deletion => return deleted,
    }
    let is_explained = status.waiting.iter().any(|why| why.contains("free space there"));
    ensure!(is_explained && status.disk_use.as_deref() == Some("100%"), "{status:?}");
    run_outside(&["rm", file]).await?;
    wait_until_migrated(&kvc, 3, &original[0].1.replace("512Mi", "1Gi")).await?;
    clean_up(&kvc).await
}
