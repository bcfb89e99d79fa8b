//! End-to-end tests in which PVCs, pods or the `KeyValueCluster` are deleted by mistake. Lost data must be reported, and recoverable
//! data preserved.
//!
//! A `Kvc` is a test's handle on one `KeyValueCluster`. `cluster` creates one in a new namespace, and `load` fills it with data and
//! starts a workload. The workload records its writes in a `Ledger`, against which the data is verified.

use crate::harness::{WAIT_TIMEOUT, clean_up, cluster, fresh_namespace, load, manifest, wait_for_condition};
use annulus_operator::crd::KeyValueCluster;
use annulus_tests::kvc::{Kvc, kubectl_ok};
use annulus_tests::ledger::Ledger;
use annulus_tests::workload;
use anyhow::{Context, ensure};
use std::time::Duration;

const NO_STDIN: &str = "";
const NO_EXTRA_SPEC: &str = "";

/// Runs `kubectl delete` in the cluster's namespace, without waiting for the objects to disappear.
async fn delete(kvc: &Kvc, arguments: &[&str]) -> anyhow::Result<()> {
    kubectl_ok(&[&["-n", &kvc.namespace, "delete", "--wait=false"], arguments].concat(), NO_STDIN).await.map(drop)
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn loss_of_all_volumes_is_reported_until_confirmed() -> anyhow::Result<()> {
    let kvc = cluster("lost-volumes", 3, NO_EXTRA_SPEC).await?;
    delete(&kvc, &["pvc,pod", "-l", "annulus.dev/cluster=kv"]).await?;
    // The phase is `Rebalancing` while partitions are being assigned to the new nodes. Wait until it becomes `Degraded`.
    let is_serving = |status: &annulus_operator::crd::KeyValueClusterStatus| {
        let only_loss_remains = status.waiting.len() == 1 && status.phase.as_deref() == Some("Degraded");
        status.ready_replicas == 3 && status.lost_data.is_some() && only_loss_remains
    };
    let resource = kvc
        .wait_until("serving again", WAIT_TIMEOUT, |resource| resource.status.as_ref().is_some_and(is_serving))
        .await?;
    let status = resource.status.context("the cluster has no status")?;
    let lost_incarnations = status.lost_data.context("nothing is lost")?.incarnations.join(",");
    // This annotation confirms the loss.
    kvc.patch(&format!(r#"{{"metadata": {{"annotations": {{"annulus.dev/give-up": "{lost_incarnations}"}}}}}}"#))
        .await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    clean_up(&kvc).await
}

/// A spec whose volumes are retained when their claims are deleted.
const RETAINED_VOLUMES_SPEC: &str =
    "replicas: 3\npartitions: 64\nstorage: {size: 1Gi, storageClassName: standard-retain}";

/// Runs the command that a status message contains between `before` and `after`.
async fn run_suggested_command(message: &str, before: &str, after: &str) -> anyhow::Result<()> {
    let command = message.split_once(before).and_then(|(_, rest)| Some(rest.split_once(after)?.0));
    let command = command.with_context(|| format!("there is no command in: {message}"))?;
    println!("running the suggested command: {command}");
    let exit_status =
        tokio::process::Command::new("bash").args(["-euo", "pipefail", "-c", command]).status().await?;
    ensure!(exit_status.success(), "the command failed: {command}");
    Ok(())
}

/// Creates a cluster with retained volumes and writes to it. Returns the cluster and the ledger of the writes.
async fn create_with_retained_volumes(namespace: &str) -> anyhow::Result<(Kvc, Ledger)> {
    fresh_namespace(namespace).await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, namespace, "kv");
    kvc.apply(&manifest("kv", RETAINED_VOLUMES_SPEC)).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    let (_, workload) = load(&kvc).await?;
    Ok((kvc, workload.stop().await?))
}

/// Reads all keys through the cluster's Service, and checks that none has lost an acknowledged write or has an unknown value.
async fn verify_all(kvc: &Kvc, ledger: &Ledger) -> anyhow::Result<()> {
    let tally = workload::verify(&[kvc.address_with_credentials(None).await?], ledger).await?;
    ensure!(tally.acknowledged > 0 && tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    Ok(())
}

/// The first deletion releases the original volumes, and the pods get empty ones. The second deletion releases the empty volumes too.
/// The command that the status suggests must rebind the original volumes, which hold the data.
#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn suggested_command_rebinds_volumes_after_claims_are_deleted_twice() -> anyhow::Result<()> {
    let (kvc, ledger) = create_with_retained_volumes("retained").await?;
    let is_reported = |waiting: &String| waiting.contains("rebind these with ");
    for _ in 0..2 {
        let old_pod_uids: Vec<_> = kvc.pods().await?.into_iter().map(|pod| pod.metadata.uid).collect();
        delete(&kvc, &["pvc,pod", "-l", "annulus.dev/cluster=kv"]).await?;
        while kvc.pods().await?.iter().any(|pod| old_pod_uids.contains(&pod.metadata.uid)) {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        let names_all_three_pods = |resource: &KeyValueCluster| {
            let waiting = resource.status.as_ref().map(|status| &status.waiting);
            waiting.is_some_and(|waiting| {
                waiting.iter().any(|reason| is_reported(reason) && reason.matches(" pod/").count() == 3)
            })
        };
        kvc.wait_until("reporting the problem", WAIT_TIMEOUT, names_all_three_pods).await?;
    }
    let waiting = kvc.get().await?.status.context("the cluster has no status")?.waiting;
    run_suggested_command(
        waiting.iter().find(|reason| is_reported(reason)).context("the status suggests no command")?,
        "rebind these with ",
        ". To accept the loss",
    )
    .await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    verify_all(&kvc, &ledger).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn suggested_command_recovers_the_data_of_a_deleted_namespace() -> anyhow::Result<()> {
    let (kvc, ledger) = create_with_retained_volumes("deleted").await?;
    // Delete the namespace with everything in it, and create it again.
    fresh_namespace("deleted").await?;
    kvc.apply(&manifest("kv", RETAINED_VOLUMES_SPEC)).await?;
    let empty_status =
        kvc.wait_until_settled(3, WAIT_TIMEOUT).await?.status.context("the cluster has no status")?;
    // This condition reports that an earlier cluster with the same name has left volumes behind.
    let volumes_left = empty_status
        .conditions
        .iter()
        .find(|condition| condition.type_ == "VolumesLeft" && condition.status == "True");
    run_suggested_command(
        &volumes_left.context("the status suggests no command")?.message,
        ", run ",
        ", and apply the manifest again",
    )
    .await?;
    // Request more space than the old volumes have, so that Kubernetes does not bind them merely because their size fits.
    kvc.apply(&manifest("kv", &RETAINED_VOLUMES_SPEC.replace("1Gi", "2Gi"))).await?;
    // A new, empty ring would have epoch (version) 1, so a higher epoch shows that the old ring is back.
    let has_old_ring = |resource: &KeyValueCluster| {
        let status = resource.status.as_ref();
        status.is_some_and(|status| {
            status.ready_replicas == 3 && status.ring.as_ref().is_some_and(|ring| ring.epoch > 1)
        })
    };
    let status =
        kvc.wait_until("back", WAIT_TIMEOUT, has_old_ring).await?.status.context("the cluster has no status")?;
    ensure!(status.left_volumes.is_empty(), "{:?}", status.left_volumes);
    verify_all(&kvc, &ledger).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn deleting_claims_of_running_pods_loses_no_data() -> anyhow::Result<()> {
    let kvc = cluster("deleted-claims", 3, NO_EXTRA_SPEC).await?;
    let (addresses, workload) = load(&kvc).await?;
    let ledger = workload.stop().await?;
    let old_ring = kvc.ring().await?;
    delete(&kvc, &["pvc", "--all"]).await?;
    // Restarting a node would now lose its data. The status must warn of that quickly, without waiting for a periodic reconcile.
    let is_reported = |waiting: &[String]| waiting.iter().any(|reason| reason.contains("do not restart"));
    kvc.wait_until("reporting the problem", Duration::from_secs(15), |resource| {
        resource.status.as_ref().is_some_and(|status| is_reported(&status.waiting))
    })
    .await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    let new_ring = kvc.ring().await?;
    // Every node has moved to a new volume.
    ensure!(new_ring.members.iter().all(|member| old_ring.member_by_incarnation(member.incarnation).is_none()));
    let tally = workload::verify(&addresses, &ledger).await?;
    ensure!(tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn recreated_cluster_adopts_orphaned_objects() -> anyhow::Result<()> {
    fresh_namespace("orphaned").await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, "orphaned", "kv");
    // With `onDelete: Delete`, deleting the old StatefulSet would also delete the PVCs, unless the operator prevents it.
    let spec = "replicas: 3\npartitions: 64\nstorage: {size: 1Gi, onDelete: Delete}";
    let backup = "backup: {to: pvc://archive/kv, schedule: \"0 3 * * *\"}";
    let manifest = manifest("kv", &format!("{spec}\n{backup}"));
    kvc.apply(&manifest).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    let (_, workload) = load(&kvc).await?;
    let ledger = workload.stop().await?;
    delete(&kvc, &["kvc", "kv", "--cascade=orphan"]).await?;
    kubectl_ok(&["-n", "orphaned", "wait", "kvc/kv", "--for=delete", "--timeout=60s"], NO_STDIN).await?;
    kvc.apply(&manifest).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    let owner_path = "jsonpath={.metadata.ownerReferences[*].uid}";
    let owner = kubectl_ok(&["-n", "orphaned", "get", "cronjob", "kv-backup", "-o", owner_path], NO_STDIN).await?;
    ensure!(Some(owner) == kvc.get().await?.metadata.uid, "the backup CronJob was not adopted");
    let tally = workload::verify(&[kvc.address_with_credentials(None).await?], &ledger).await?;
    ensure!(tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn commands_of_the_manual_save_the_deleted_claims_of_orphaned_pods() -> anyhow::Result<()> {
    fresh_namespace("owned").await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, "owned", "kv");
    let manifest = manifest("kv", "replicas: 2\nreplicationFactor: 2\npartitions: 16");
    kvc.apply(&manifest).await?;
    kvc.wait_until_settled(2, WAIT_TIMEOUT).await?;
    let ledger = load(&kvc).await?.1.stop().await?;
    delete(&kvc, &["kvc", "kv", "--cascade=orphan"]).await?;
    kubectl_ok(&["-n", "owned", "wait", "kvc/kv", "--for=delete", "--timeout=60s"], NO_STDIN).await?;
    delete(&kvc, &["pvc", "--all"]).await?;
    kvc.apply(&manifest).await?;
    wait_for_condition(&kvc, "Ready", "once it no longer owns its PVCs").await?;

    let names = ["-n", "owned", "get", "pvc", "-o", "jsonpath={.items[*].spec.volumeName}"];
    let (_, remedy) =
        include_str!("../../docs/troubleshooting.md").split_once("### ClaimsOwned").context("no remedy")?;
    let remedy = remedy.replace("VOLUME VOLUME", &kubectl_ok(&names, NO_STDIN).await?);
    run_suggested_command(&remedy.replace("demo", "kv").replace("kubectl ", "kubectl -n owned "), "```sh", "```")
        .await?;
    kvc.wait_until_settled(2, WAIT_TIMEOUT).await?;
    verify_all(&kvc, &ledger).await?;
    clean_up(&kvc).await
}
