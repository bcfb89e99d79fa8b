//! Scaling out and in under load, including a scale-out that is reversed.

use crate::harness::{Failures, WAIT_TIMEOUT, clean_up, cluster, load, verify};
use annulus_tests::kvc::kubectl_ok;
use anyhow::{Context, ensure};
use std::collections::BTreeSet;

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn scaling_out_and_in_loses_nothing_and_moves_the_minimum() -> anyhow::Result<()> {
    let kvc = cluster("scale-out-in", 3, "").await?;
    let (addresses, workload) = load(&kvc).await?;
    let mut incarnations = BTreeSet::new();
    // The last step reuses a volume that was retained when its node left.
    for to in [5, 3, 4] {
        kvc.scale(to).await?;
        let settled = kvc.wait_until_settled(to, WAIT_TIMEOUT).await?;
        let last = settled.status.and_then(|status| status.last_rebalance).context("no rebalance reported")?;
        println!("to {to}: {} bytes moved, at least {}", last.bytes_moved, last.bytes_minimum);
        ensure!(last.to == to && last.bytes_minimum > 0, "{last:?}");
        ensure!(last.bytes_moved as f64 <= 1.1 * last.bytes_minimum as f64, "{last:?}");
        if to > 3 {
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
