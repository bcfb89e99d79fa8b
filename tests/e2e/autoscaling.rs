//! The autoscaler of `examples/autoscaled.yaml` with a real metrics-server, and with its times shortened.

use crate::harness::{SHAPE, WAIT_TIMEOUT, clean_up, cluster};
use annulus_tests::kvc::{Kvc, kubectl_ok};
use annulus_tests::workload::{self, Shape, Workload};
use anyhow::{Context, ensure};
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const EXAMPLE: &str = include_str!("../../examples/autoscaled.yaml");
/// Enough data that moving it shows in the pods' CPU usage.
const DATA: Shape = Shape { writers: 24, keys: 48_000, ..SHAPE };
/// The writers mostly wait, so the load does not depend on the number of nodes.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// The resolution of metrics-server.
const METRICS_INTERVAL: Duration = Duration::from_secs(15);
/// Longer than all windows of the autoscaler.
const STABLE_AFTER: Duration = Duration::from_secs(150);

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e-autoscaler"]
async fn autoscaler_follows_a_step_in_the_load_without_oscillating() -> anyhow::Result<()> {
    let kvc = cluster("autoscaling", 3, "failureDomain: Pod\nresources: {requests: {cpu: 100m}}").await?;
    let addresses = vec![kvc.address_with_credentials(None).await?];
    let ledgers = workload::load(&addresses, DATA).await?;
    let workload = Workload::start(&addresses, DATA, ledgers, REQUEST_INTERVAL).await?;
    // The cost of the load depends on the machine. With a request of 100m, millicores equal percent.
    let target_percent = steady_millicores(&kvc).await? * 4 / 5;
    kvc.apply(&autoscaler(target_percent)?).await?;

    let sizes = sizes_until_stable(&kvc).await?;
    ensure!(sizes.is_sorted() && matches!(sizes.last(), Some(4..9)), "under load: {sizes:?}");
    let counters = workload.counters.clone();
    let ledger = workload.stop().await?;
    ensure!(counters.failed.load(Relaxed) + counters.bad_reads.load(Relaxed) == 0, "{:?}", counters.last_error);
    let sizes = sizes_until_stable(&kvc).await?;
    ensure!(sizes.iter().rev().is_sorted() && sizes.last() == Some(&3), "without load: {sizes:?}");
    let tally = workload::verify(&addresses, &ledger).await?;
    ensure!(tally.acknowledged as usize >= DATA.keys && tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    clean_up(&kvc).await
}

fn autoscaler(target_percent: u32) -> anyhow::Result<String> {
    let mut manifest = EXAMPLE.split_once("---\n").context("the example has one object")?.1.to_owned();
    for (example, test) in [
        ("name: autoscaled", "name: kv"),
        ("averageUtilization: 70", &format!("averageUtilization: {target_percent}")),
        ("stabilizationWindowSeconds: 300", "stabilizationWindowSeconds: 60"),
        ("stabilizationWindowSeconds: 3600", "stabilizationWindowSeconds: 90"),
        ("periodSeconds: 1800", "periodSeconds: 60"),
    ] {
        ensure!(manifest.contains(example), "the example lacks {example}");
        manifest = manifest.replace(example, test);
    }
    println!("the target is {target_percent}m");
    Ok(manifest)
}

/// Returns the median of several readings. A single one can be a quarter higher, and the load would then stay below the target.
async fn steady_millicores(kvc: &Kvc) -> anyhow::Result<u32> {
    let mut readings = [0; 5];
    sleep(METRICS_INTERVAL).await;
    for reading in &mut readings {
        sleep(METRICS_INTERVAL).await;
        *reading = mean_millicores(kvc).await?;
    }
    readings.sort_unstable();
    Ok(readings[readings.len() / 2])
}

async fn mean_millicores(kvc: &Kvc) -> anyhow::Result<u32> {
    let table = kubectl_ok(&["-n", &kvc.namespace, "top", "pods", "--no-headers"], "").await?;
    let usage: Vec<u32> =
        table.split_whitespace().filter_map(|word| word.strip_suffix('m')?.parse().ok()).collect();
    usage.iter().sum::<u32>().checked_div(usage.len() as u32).context("no pod has metrics")
}

/// Returns the successive sizes that the autoscaler requests, once it has kept the last one for a while.
async fn sizes_until_stable(kvc: &Kvc) -> anyhow::Result<Vec<i32>> {
    let (mut sizes, mut changed_at) = (Vec::new(), Instant::now());
    loop {
        let size = kvc.get().await?.spec.replicas;
        println!("{size} nodes use {}m each", mean_millicores(kvc).await?);
        if sizes.last() != Some(&size) {
            ensure!(!sizes.contains(&size), "the size returned to {size} after {sizes:?}");
            sizes.push(size);
            changed_at = Instant::now();
        } else if changed_at.elapsed() > STABLE_AFTER {
            return kvc.wait_until_settled(size, WAIT_TIMEOUT).await.map(|_| sizes);
        }
        sleep(Duration::from_secs(10)).await;
    }
}
