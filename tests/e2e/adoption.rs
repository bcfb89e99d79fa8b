//! A cluster that is deleted and recreated adopts its old volumes.

use crate::harness::{SHAPE, WAIT_TIMEOUT, clean_up, fresh_namespace, load, manifest};
use annulus_tests::kvc::{Kvc, kubectl_ok};
use annulus_tests::workload;
use anyhow::{Context, ensure};

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn recreated_cluster_adopts_its_volumes_and_data() -> anyhow::Result<()> {
    fresh_namespace("adoption").await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, "adoption", "kv");
    let manifest = manifest("kv", "replicas: 3\npartitions: 64\nstorage: {size: 1Gi}");
    kvc.apply(&manifest).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    // Scale beyond the manifest's replica count, so that the recreated cluster has a surplus member.
    kvc.scale(4).await?;
    kvc.wait_until_settled(4, WAIT_TIMEOUT).await?;
    let (addresses, workload) = load(&kvc).await?;
    let ledger = workload.stop().await?;
    let before = kvc.ring().await?;

    kubectl_ok(&["-n", &kvc.namespace, "delete", "kvc", "kv"], "").await?;
    kvc.apply(&manifest).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;

    let after = kvc.ring().await?;
    ensure!(after.hash_key == before.hash_key && after.cluster != before.cluster);
    for member in &after.members {
        let known =
            before.member_by_incarnation(member.incarnation).context("a node was rebuilt instead of adopted")?;
        ensure!(known.name == member.name);
    }
    let password = |address: &str| address.split('@').next().map(str::to_owned);
    let address = kvc.address_with_credentials(None).await?;
    ensure!(password(&address) == password(&addresses[0]), "the password changed");
    let tally = workload::verify(&[address], &ledger).await?;
    println!("{tally:?}");
    ensure!(tally.acknowledged as usize >= SHAPE.keys && tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    let events =
        kubectl_ok(&["-n", &kvc.namespace, "get", "events", "-o", "jsonpath={.items[*].reason}"], "").await?;
    ensure!(events.contains("VolumesAdopted"), "{events}");
    clean_up(&kvc).await
}
