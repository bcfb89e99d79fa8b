//! Tests how often the operator reconciles.

use super::fate::Fate;
use super::stage::Stage;
use serde_json::json;
use std::time::{Duration, Instant};

/// Long enough for the watch event of a write to arrive.
const BEAT: Duration = Duration::from_millis(300);
/// Allowance for reconciliations that publish no epoch: the first after a spec change, the final idle ones, and periodic resyncs.
const OTHERS: u64 = 3;

/// Changes only the replication factor, because adding or removing pods would trigger extra reconciliations.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs KUBECONFIG to name an API server with the CRD applied"]
async fn each_epoch_takes_one_reconciliation() {
    let mut stage = Stage::new().await;
    let fate = Fate::kind();
    stage.operate_with(&fate, BEAT).await;
    stage.create(json!({"partitions": 64})).await;
    stage.settled().await;
    stage.nodes.lock().unwrap().slow = true;
    for n in [2, 3] {
        let epoch = async || stage.status().await.ring.unwrap().epoch.unsigned_abs();
        let (epoch_before, rounds_before, began) = (epoch().await, fate.rounds(), Instant::now());
        stage.patch(json!({"replicationFactor": n})).await.unwrap();
        stage.settled().await;
        let (epochs, rounds) = (epoch().await - epoch_before, fate.rounds() - rounds_before);
        println!("n = {n}: {epochs} epochs, {rounds} rounds, {:?}", began.elapsed());
        assert!(rounds <= epochs + OTHERS, "{rounds} rounds for {epochs} epochs");
        let least = BEAT * u32::try_from(epochs - 1).unwrap();
        assert!(began.elapsed() >= least, "{epochs} epochs in less than {least:?}");
    }
    stage.end().await;
}
