//! A host is permanently lost, together with its volumes.

use crate::harness::{Failures, WAIT_TIMEOUT, clean_up, cluster, load, verify};
use crate::hosts;
use anyhow::ensure;
use std::time::Instant;

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn nodes_on_a_lost_host_are_rebuilt_from_the_other_replicas() -> anyhow::Result<()> {
    if !hosts::can_be_removed() {
        return Ok(());
    }
    let kvc = cluster("replacement", 4, "replaceAfter: 10s").await?;
    // With four nodes on three hosts, one host has two nodes, so some keys lose two of their three replicas. The operator may be
    // on that host too, and must then be rescheduled first.
    let (host, lost) = hosts::most_crowded(&kvc).await?;
    ensure!(lost.len() == 2, "{host} has {lost:?}; expected two pods");
    let before = kvc.ring().await?;
    let (addresses, workload) = load(&kvc).await?;
    let started = Instant::now();
    hosts::lose(&host).await?;
    let replaced = hosts::wait_until_replaced(&kvc, &lost, &before).await;
    let settled = match replaced {
        Ok(()) => kvc.wait_until_settled(4, WAIT_TIMEOUT).await.map(drop),
        Err(error) => Err(error),
    };
    println!("{lost:?} of {host} recreated after {:.1} s", started.elapsed().as_secs_f64());
    hosts::start(&host).await?;
    settled?;
    verify(&addresses, workload, Failures::Some).await?;
    clean_up(&kvc).await
}
