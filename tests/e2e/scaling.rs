//! Scaling out and in under load, including a scale-out that is reversed.
//!
//! `cluster` creates the `KeyValueCluster` `kv` with 256 partitions, from a namespace, a number of nodes and extra lines for its spec.
//! `load` starts a workload on it. `verify` stops the workload, and checks that no write was lost.

use crate::harness::{Failures, WAIT_TIMEOUT, clean_up, cluster, load, verify};
use annulus_tests::kvc::kubectl_ok;
use anyhow::{Context, ensure};
use std::collections::BTreeSet;

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn scaling_out_and_in_loses_nothing_and_moves_the_minimum() -> anyhow::Result<()> {
    let kvc = cluster("scale-out-in", 3, "").await?;
    let (addresses, workload) = load(&kvc).await?;
    // Nodes join the ring under their incarnations. A node that has left must rejoin with a new one.
    let mut incarnations = BTreeSet::new();
    // In the last step, kv-3 reuses the volume that was retained when it left.
    for replicas in [5, 3, 4] {
        kvc.scale(replicas).await?;
        let settled = kvc.wait_until_settled(replicas, WAIT_TIMEOUT).await?;
        let rebalance =
            settled.status.and_then(|status| status.last_rebalance).context("no rebalance reported")?;
        println!(
            "scaled to {replicas} nodes: moved {} bytes; the minimum is {}",
            rebalance.bytes_moved, rebalance.bytes_minimum
        );
        ensure!(rebalance.to == replicas && rebalance.bytes_minimum > 0, "{rebalance:?}");
        ensure!(rebalance.bytes_moved as f64 <= 1.1 * rebalance.bytes_minimum as f64, "{rebalance:?}");
        if replicas > 3 {
            let ring = kvc.ring().await?;
            let fourth =
                ring.members.iter().find(|member| member.name == "kv-3").context("kv-3 is not a member")?;
            ensure!(incarnations.insert(fourth.incarnation), "kv-3 rejoined with its old incarnation");
        }
    }
    verify(&addresses, workload, Failures::None).await?;
    let volumes = kubectl_ok(&["-n", &kvc.namespace, "get", "pvc", "-o", "name"], "").await?;
    ensure!(volumes.lines().count() == 5, "onScaleIn defaults to Retain, but the volumes are:\n{volumes}");
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn scale_in_with_delete_policy_deletes_the_volume() -> anyhow::Result<()> {
    let kvc = cluster("scale-by-one", 3, "").await?;
    kubectl_ok(
        &[
            "-n",
            &kvc.namespace,
            "patch",
            "kvc",
            "kv",
            "--type=merge",
            "-p",
            r#"{"spec":{"storage":{"onScaleIn":"Delete"}}}"#,
        ],
        "",
    )
    .await?;
    let (addresses, workload) = load(&kvc).await?;
    kvc.scale(4).await?;
    kvc.wait_until_settled(4, WAIT_TIMEOUT).await?;
    kvc.scale(3).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    verify(&addresses, workload, Failures::None).await?;
    let volumes = kubectl_ok(&["-n", &kvc.namespace, "get", "pvc", "-o", "name"], "").await?;
    ensure!(volumes.lines().count() == 3, "onScaleIn is Delete, but the volumes are:\n{volumes}");
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn scale_out_can_be_reversed_during_the_rebalance() -> anyhow::Result<()> {
    let kvc = cluster("reverse", 3, "rebalance: {maxBytesPerSecond: 1048576}").await?;
    let (addresses, workload) = load(&kvc).await?;
    kvc.scale(5).await?;
    // Wait until the rebalance is in progress, with fewer than 250 of the 256 partitions left to move.
    kvc.wait_until("moving", WAIT_TIMEOUT, |cluster| {
        let rebalance = cluster.status.as_ref().and_then(|status| status.rebalance.as_ref());
        rebalance.is_some_and(|rebalance| rebalance.to == 5 && rebalance.partitions_left < 250)
    })
    .await?;
    kvc.scale(3).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    verify(&addresses, workload, Failures::None).await?;
    clean_up(&kvc).await
}
