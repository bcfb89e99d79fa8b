//! Fills the fixed-size volumes of three nodes, and checks that scaling out to six nodes frees space on them.

use crate::harness::{WAIT_TIMEOUT, clean_up, fresh_namespace, manifest};
use annulus_tests::capacity::{Filler, Metrics, eventually};
use annulus_tests::kvc::{Kvc, kubectl_ok};
use anyhow::{Context, ensure};
use std::process::Command;
use std::time::{Duration, Instant};

/// The name of the namespace and of the storage class, and the prefix of the volumes.
const NAME: &str = "fixed-size";
const NO_STDIN: &str = "";
const VOLUME_BYTES: u64 = 4_000_000_000;
/// Timeout for filling the volumes, or for moving half of their data.
const BULK_TIMEOUT: Duration = Duration::from_secs(1800);

/// A block device that is backed by a file. The kubelet formats and mounts the device, and `drop` detaches it.
pub struct LoopDevice {
    pub path: String,
    _image: tempfile::NamedTempFile,
}

impl LoopDevice {
    pub fn new(bytes: u64) -> anyhow::Result<Self> {
        let image = tempfile::NamedTempFile::new()?;
        image.as_file().set_len(bytes)?;
        let attached = Command::new("losetup").args(["--find", "--show"]).arg(image.path()).output()?;
        ensure!(attached.status.success(), "losetup: {}", String::from_utf8_lossy(&attached.stderr));
        Ok(Self { path: String::from_utf8(attached.stdout)?.trim().to_owned(), _image: image })
    }

    /// Returns the manifest of a persistent volume on this device. Any host can use it, because all hosts run on this machine.
    fn volume_manifest(&self, number: usize) -> String {
        let any_host = "{required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}";
        format!(
            "apiVersion: v1\nkind: PersistentVolume\nmetadata: {{name: {NAME}-{number}, labels: {{test: {NAME}}}}}\nspec:\n  \
             capacity: {{storage: {VOLUME_BYTES}}}\n  accessModes: [ReadWriteOnce]\n  storageClassName: {NAME}\n  \
             local: {{path: {}, fsType: ext4}}\n  nodeAffinity: {any_host}\n",
            self.path
        )
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.path]).status();
    }
}

async fn delete_volumes() -> anyhow::Result<()> {
    kubectl_ok(&["delete", "persistentvolume", "-l", &format!("test={NAME}"), "--timeout=120s"], NO_STDIN)
        .await
        .map(drop)
}

/// Returns the HTTP addresses of the first three nodes. `kvc` is a handle to the `KeyValueCluster`.
async fn original_node_addresses(kvc: &Kvc) -> anyhow::Result<Vec<String>> {
    let addresses = kvc.pods().await?.into_iter().take(3).map(|pod| Some(format!("{}:9090", pod.status?.pod_ip?)));
    addresses.collect::<Option<_>>().context("a pod has no address")
}

/// Returns a node's sizes in bytes: its live data, its LSM tables, and its journals (write-ahead logs).
fn disk_use(address: &str) -> anyhow::Result<[u64; 3]> {
    let metrics = Metrics::read(address)?;
    let (used, journals) = (metrics.get("annulus_disk_used_bytes")?, metrics.get("annulus_disk_journal_bytes")?);
    Ok([metrics.get("annulus_stored_bytes")?, used - journals, journals])
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn scaling_out_frees_full_volumes_and_writes_resume() -> anyhow::Result<()> {
    fresh_namespace(NAME).await?;
    delete_volumes().await?;
    let devices = (0..6).map(|_| LoopDevice::new(VOLUME_BYTES)).collect::<anyhow::Result<Vec<_>>>()?;
    let volumes: Vec<String> =
        devices.iter().enumerate().map(|(number, device)| device.volume_manifest(number)).collect();
    kubectl_ok(&["apply", "-f", "-"], &volumes.join("---\n")).await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, NAME, "kv");
    let storage = format!("storage: {{size: 4G, storageClassName: {NAME}}}");
    kvc.apply(&manifest("kv", &format!("replicas: 3\n{storage}\nresources: {{limits: {{memory: 1Gi}}}}"))).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    let nodes = original_node_addresses(&kvc).await?;
    let report = |when: &str| {
        let uses = nodes.iter().map(|node| Ok(disk_use(node)?.map(|bytes| bytes / 1_000_000)));
        println!("{when}: MB of [live data, tables, journals] {:?}", uses.collect::<anyhow::Result<Vec<_>>>()?);
        anyhow::Ok(())
    };

    // The filler writes values through the cluster's Service, and remembers which were acknowledged. `fill` writes until all writes
    // are refused.
    let address_override = None;
    let service_address = kvc.address_with_credentials(address_override).await?;
    let mut filler = Filler::connect(&service_address)?;
    ensure!(filler.fill(BULK_TIMEOUT)?, "the volumes did not fill up");
    let (written_bytes, first_refusal) = (filler.bytes(), filler.bytes_at_first_refusal.unwrap_or(0));
    report(&format!("full with {written_bytes} bytes of values (first refusal after {first_refusal} bytes)"))?;
    ensure!(written_bytes >= VOLUME_BYTES / 4 * 3, "the values fill less than three quarters of a volume");

    let started = Instant::now();
    kvc.scale(6).await?;
    kvc.wait_until_settled(6, BULK_TIMEOUT).await?;
    report(&format!("rebalanced after {:.0?}", started.elapsed()))?;
    // Each original node must keep less than 60% of the data, and its tables must shrink to at most 130% of its live data.
    eventually(Duration::from_secs(300), || {
        nodes.iter().try_for_each(|node| {
            let [live, tables, _] = disk_use(node)?;
            ensure!(
                live < written_bytes * 3 / 5 && tables <= live * 13 / 10,
                "{node} has not freed enough space: {live} bytes of live data, {tables} bytes of tables"
            );
            Ok(())
        })
    })?;
    report(&format!("freed after {:.0?}", started.elapsed()))?;
    // New writes must succeed again, and all acknowledged values must be readable.
    filler.write(written_bytes / 10, WAIT_TIMEOUT)?;
    filler.verify()?;
    clean_up(&kvc).await?;
    delete_volumes().await
}
