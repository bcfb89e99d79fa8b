//! A cluster that is deleted and recreated adopts its old volumes. A `Kvc` is a test's handle to a `KeyValueCluster`.

use crate::harness::{SHAPE, WAIT_TIMEOUT, clean_up, fresh_namespace, load, manifest};
use annulus_tests::kvc::{Kvc, kubectl_ok};
use annulus_tests::workload;
use anyhow::{Context, ensure};

const NO_STDIN: &str = "";
/// Connects to the cluster's Service, not to another address.
const VIA_SERVICE: Option<&str> = None;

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
    // Write `SHAPE.keys` keys. The ledger records the acknowledged writes, for the check below.
    let (addresses, workload) = load(&kvc).await?;
    let ledger = workload.stop().await?;
    let old_ring = kvc.ring().await?;

    kubectl_ok(&["-n", &kvc.namespace, "delete", "kvc", "kv"], NO_STDIN).await?;
    kvc.apply(&manifest).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;

    let new_ring = kvc.ring().await?;
    // The ring has the UID of the new cluster, but keeps the old `hash_key`: the seed with which the stored keys were hashed.
    ensure!(new_ring.hash_key == old_ring.hash_key && new_ring.cluster != old_ring.cluster);
    // A known incarnation shows that the volume was adopted.
    for member in &new_ring.members {
        let old_member =
            old_ring.member_by_incarnation(member.incarnation).context("a node was rebuilt instead of adopted")?;
        ensure!(old_member.name == member.name);
    }
    let password = |address: &str| address.split('@').next().map(str::to_owned);
    let address = kvc.address_with_credentials(VIA_SERVICE).await?;
    ensure!(password(&address) == password(&addresses[0]), "the password changed");
    let tally = workload::verify(&[address], &ledger).await?;
    println!("{tally:?}");
    ensure!(tally.acknowledged as usize >= SHAPE.keys && tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    let events =
        kubectl_ok(&["-n", &kvc.namespace, "get", "events", "-o", "jsonpath={.items[*].reason}"], NO_STDIN)
            .await?;
    ensure!(events.contains("VolumesAdopted"), "{events}");
    clean_up(&kvc).await
}
