//! Upgrades the chart of the previous release under load, rolls it back, upgrades it again, and raises the data level.
//! `make upgrade-chart` installs that release first, with images whose tag is `released`.

use crate::backups::{TYPED_KEYS, execute, read_typed_keys};
use crate::harness::{Failures, WAIT_TIMEOUT, clean_up, cluster, load, verify};
use annulus_tests::kvc::{Kvc, is_settled};
use annulus_tests::workload::connect;
use anyhow::{Context, ensure};
use dynamo::ring::DATA_LEVEL_MAX;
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
        let level = wait_for_version(&kvc, version).await?;
        println!("the operator and all nodes run {version}");
        ensure!(level == before.data_level, "the data level changed to {level:?} by itself");
        client = connect(&addresses[0]).await?;
        ensure!(read_typed_keys(&mut client).await? == values, "the values differ after helm {command}");
    }

    kvc.patch(&format!(r#"{{"spec": {{"dataLevel": {DATA_LEVEL_MAX}}}}}"#)).await?;
    kvc.wait_until("at the newest data level", WAIT_TIMEOUT, |cluster| {
        let level = cluster.status.as_ref().and_then(|status| status.data_level);
        is_settled(cluster, 3) && level.map(i32::unsigned_abs) == Some(DATA_LEVEL_MAX)
    })
    .await?;
    ensure!(read_typed_keys(&mut client).await? == values, "the values differ at the newest data level");
    verify(&addresses, workload, Failures::None).await?;
    clean_up(&kvc).await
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

/// Waits until the operator and all nodes run `version`, and returns the data level.
async fn wait_for_version(kvc: &Kvc, version: &str) -> anyhow::Result<Option<i32>> {
    let cluster = kvc
        .wait_until(&format!("running {version}"), WAIT_TIMEOUT, |cluster| {
            let Some(status) = &cluster.status else { return false };
            let versions = status.node_versions.iter().map(|node| &node.version).chain(&status.operator_version);
            is_settled(cluster, 3) && versions.filter(|found| found.starts_with(version)).count() == 4
        })
        .await?;
    Ok(cluster.status.and_then(|status| status.data_level))
}
