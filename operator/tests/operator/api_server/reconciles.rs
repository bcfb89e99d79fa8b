//! Tests how often the operator reconciles.

use super::faults::Faults;
use super::fixture::Fixture;
use serde_json::json;
use std::time::{Duration, Instant};

/// Long enough for the watch event of a write to arrive.
const REQUEUE_INTERVAL: Duration = Duration::from_millis(300);
/// Allowance for reconciliations that publish no epoch: the first after a spec change, the final idle ones, and periodic resyncs.
const EXTRA_RECONCILES_MAX: u64 = 3;

/// Changes only the replication factor, because adding or removing pods would trigger extra reconciliations.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBECONFIG to name an API server with the CRD applied"]
async fn each_epoch_takes_one_reconciliation() {
    let mut fixture = Fixture::new().await;
    let faults = Faults::none();
    fixture.start_operator_with_interval(&faults, REQUEUE_INTERVAL).await;
    fixture.create(json!({"partitions": 64})).await;
    fixture.wait_converged().await;
    fixture.nodes.lock().unwrap().slow = true;
    for n in [2, 3] {
        let epoch = async || fixture.status().await.ring.unwrap().epoch.unsigned_abs();
        let (epoch_before, reconciles_before, started) = (epoch().await, faults.reconciles(), Instant::now());
        fixture.patch(json!({"replicationFactor": n})).await.unwrap();
        fixture.wait_converged().await;
        let (epochs, reconciles) = (epoch().await - epoch_before, faults.reconciles() - reconciles_before);
        println!("n = {n}: {epochs} epochs, {reconciles} reconciles, {:?}", started.elapsed());
        assert!(reconciles <= epochs + EXTRA_RECONCILES_MAX, "{reconciles} reconciles for {epochs} epochs");
        let least = REQUEUE_INTERVAL * u32::try_from(epochs - 1).unwrap();
        assert!(started.elapsed() >= least, "{epochs} epochs in less than {least:?}");
    }
    fixture.tear_down().await;
}
