//! Deleting a cluster retains or deletes its volumes, as `spec.storage.onDelete` specifies. A `Kvc` is a test's handle to a
//! `KeyValueCluster`.

use crate::harness::{WAIT_TIMEOUT, clean_up, cluster};
use crate::restarts::restart_with;
use annulus_tests::kvc::{Kvc, kubectl_ok};
use annulus_tests::workload;
use anyhow::ensure;
use redis::AsyncCommands;
use std::time::Duration;

const REPLICAS: i32 = 3;
const NO_EXTRA_SPEC: &str = "";
const NO_STDIN: &str = "";
/// Connects to the cluster's Service, not to another address.
const VIA_SERVICE: Option<&str> = None;

/// Deletes the cluster, and waits until its pods are gone and the number of volume claims is `expected`.
async fn delete_and_expect_volumes(kvc: &Kvc, expected: usize) -> anyhow::Result<()> {
    kubectl_ok(&["-n", &kvc.namespace, "delete", "kvc", &kvc.name, "--wait=true", "--timeout=120s"], NO_STDIN)
        .await?;
    let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
    loop {
        let pods = kubectl_ok(&["-n", &kvc.namespace, "get", "pods", "-o", "name"], NO_STDIN).await?;
        let volumes = kubectl_ok(&["-n", &kvc.namespace, "get", "pvc", "-o", "name"], NO_STDIN).await?;
        if pods.is_empty() && volumes.lines().count() == expected {
            return Ok(());
        }
        ensure!(
            std::time::Instant::now() < deadline,
            "expected {expected} volume claims and no pods, but found:\n{volumes}{pods}"
        );
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn delete_policy_deletes_the_volumes_with_the_cluster() -> anyhow::Result<()> {
    let kvc = cluster("delete-delete", REPLICAS, NO_EXTRA_SPEC).await?;
    let patch = r#"{"spec":{"storage":{"onDelete":"Delete"}}}"#;
    kubectl_ok(&["-n", &kvc.namespace, "patch", "kvc", "kv", "--type=merge", "-p", patch], NO_STDIN).await?;
    tokio::time::sleep(Duration::from_secs(5)).await;
    delete_and_expect_volumes(&kvc, 0).await?;
    clean_up(&kvc).await
}

/// Sets `onDelete` to `policy`, and waits until the volume claims have the expected owners. `owner_kinds` lists the kind of each
/// claim's owner, separated by spaces.
async fn set_on_delete(kvc: &Kvc, policy: &str, owner_kinds: &str) -> anyhow::Result<()> {
    kvc.patch(&format!(r#"{{"spec":{{"storage":{{"onDelete":"{policy}"}}}}}}"#)).await?;
    let output_format = "jsonpath={.items[*].metadata.ownerReferences[*].kind}";
    let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
    loop {
        let found = kubectl_ok(&["-n", &kvc.namespace, "get", "pvc", "-o", output_format], NO_STDIN).await?;
        if found == owner_kinds {
            return Ok(());
        }
        ensure!(std::time::Instant::now() < deadline, "with {policy}, the volumes are owned by: {found}");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn deleting_only_the_stateful_set_retains_the_volumes() -> anyhow::Result<()> {
    let kvc = cluster("delete-workload", REPLICAS, NO_EXTRA_SPEC).await?;
    set_on_delete(&kvc, "Delete", "KeyValueCluster KeyValueCluster KeyValueCluster").await?;
    let () =
        workload::connect(&kvc.address_with_credentials(VIA_SERVICE).await?).await?.set("kept", "value").await?;
    let delete = ["-n", &kvc.namespace, "delete", "statefulset", "kv", "--wait=true", "--timeout=120s"];
    // Delete the StatefulSet, and wait until the operator has replaced all pods.
    restart_with(&kvc, async { kubectl_ok(&delete, NO_STDIN).await.map(drop) }).await?;
    let kept: Option<String> =
        workload::connect(&kvc.address_with_credentials(VIA_SERVICE).await?).await?.get("kept").await?;
    ensure!(kept.as_deref() == Some("value"), "the data is gone: {kept:?}");
    set_on_delete(&kvc, "Retain", "").await?;
    delete_and_expect_volumes(&kvc, 3).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn retain_policy_keeps_the_volumes_of_a_deleted_cluster() -> anyhow::Result<()> {
    let kvc = cluster("delete-retain", REPLICAS, NO_EXTRA_SPEC).await?;
    let mut connection = workload::connect(&kvc.address_with_credentials(VIA_SERVICE).await?).await?;
    let () = connection.set("kept", "value").await?;
    delete_and_expect_volumes(&kvc, 3).await?;
    clean_up(&kvc).await
}
