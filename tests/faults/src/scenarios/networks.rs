//! Fault scenarios with network partitions: complete, one-way, bridged and flapping.

use super::{Report, Scenario, sleep_seconds};
use crate::cluster::Cluster;
use crate::load::Load;
use anyhow::ensure;

/// The nodes that receive client requests. Both can reach a quorum in every scenario.
const CLIENT_NODES: &[usize] = &[0, 1];
/// The links whose loss isolates node 2, each given as (receiver, sender).
const ISOLATE_NODE_2: &[(usize, usize)] = &[(2, 0), (2, 1), (0, 2), (1, 2)];

pub(super) fn scenarios() -> Vec<Scenario> {
    // The third argument, `in_short_suite`, says whether `annulus-faults --short` includes the scenario.
    let scenario = |name, description, in_short_suite, run| Scenario {
        name,
        description,
        nodes: 3,
        in_short_suite,
        allows_stale_reads: false,
        run,
    };
    vec![
        scenario("halves", "one node is cut off from the two others for 5 s", true, |cluster| {
            Box::pin(partition(cluster, ISOLATE_NODE_2, 5.0))
        }),
        scenario("one-way", "nothing that one node sends to another arrives, for 5 s", false, |cluster| {
            Box::pin(partition(cluster, &[(0, 2)], 5.0))
        }),
        scenario("bridge", "two nodes see each other only through the third, for 5 s", false, |cluster| {
            Box::pin(partition(cluster, &[(0, 1), (1, 0)], 5.0))
        }),
        scenario("flapping", "one node is isolated six times, for 1 s each", false, |cluster| {
            Box::pin(flapping(cluster))
        }),
    ]
}

/// Drops all packets on these links, each given as (receiver, sender).
fn cut_links(cluster: &Cluster, links: &[(usize, usize)]) -> anyhow::Result<()> {
    links.iter().try_for_each(|&(receiver, sender)| {
        cluster.nodes[receiver].net.drop_packets_from(&cluster.nodes[sender].net.address)
    })
}

fn heal(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.nodes.iter().try_for_each(|node| node.net.heal())
}

/// Cuts links, each given as (receiver, sender), while clients send requests. No request may fail.
async fn partition(
    cluster: &mut Cluster,
    links: &[(usize, usize)],
    duration_seconds: f64,
) -> anyhow::Result<Report> {
    let load = Load::start(cluster, CLIENT_NODES).await?;
    sleep_seconds(1.0).await;
    let before_ms = load.take_latency_max_ms();
    cut_links(cluster, links)?;
    sleep_seconds(duration_seconds).await;
    let during_ms = load.take_latency_max_ms();
    heal(cluster)?;
    let outcome = load.stop_and_verify(cluster).await?;
    ensure!(outcome.failed == 0, "{} requests failed at nodes that could reach a quorum", outcome.failed);
    Ok(Report { outcome, details: format!("longest request {before_ms:.0} ms before, {during_ms:.0} ms during") })
}

async fn flapping(cluster: &mut Cluster) -> anyhow::Result<Report> {
    let load = Load::start(cluster, CLIENT_NODES).await?;
    for _ in 0..6 {
        cut_links(cluster, ISOLATE_NODE_2)?;
        sleep_seconds(1.0).await;
        heal(cluster)?;
        sleep_seconds(1.0).await;
    }
    let outcome = load.stop_and_verify(cluster).await?;
    ensure!(outcome.failed == 0, "{} requests failed at nodes that could reach a quorum", outcome.failed);
    Ok(Report { outcome, details: String::new() })
}
