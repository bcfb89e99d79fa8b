//! Tests `kubectl annulus top`, and the part of `explain` that also needs a node.

use crate::backups::run_plugin;
use crate::harness::{clean_up, cluster};
use annulus_tests::workload::connect;
use anyhow::ensure;

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn top_lists_the_hot_key_first() -> anyhow::Result<()> {
    let (namespace, replicas, extra_spec) = ("hot-keys", 3, "");
    let kvc = cluster(namespace, replicas, extra_spec).await?;
    let mut connection = connect(&kvc.address_with_credentials(None).await?).await?;
    let load = tokio::spawn(async move {
        loop {
            let mut pipeline = redis::pipe();
            pipeline.get("hot");
            (1..20).for_each(|_| _ = pipeline.get(format!("key:{}", rand::random_range(0..1_000_000))));
            if let Err(error) = pipeline.exec_async(&mut connection).await {
                return error;
            }
        }
    });
    tokio::time::sleep(std::time::Duration::from_secs(8)).await;
    let output = run_plugin(&kvc, &["top", &kvc.name]).await?;
    let explanation = run_plugin(&kvc, &["explain", &kvc.name]).await?;
    ensure!(explanation.contains("\nLatency: ") && explanation.contains("3 nodes served"), "{explanation}");
    ensure!(!load.is_finished(), "a request has failed: {}", load.await?);
    load.abort();
    println!("{output}");
    let first_row = output.lines().nth(2).unwrap_or_default();
    ensure!(output.contains("on 3 of 3 nodes") && first_row.contains(" kv-") && first_row.ends_with(" hot"));
    clean_up(&kvc).await
}
