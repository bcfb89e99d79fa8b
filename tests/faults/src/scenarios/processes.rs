//! Scenarios in which node processes are killed or paused.
//!
//! Nodes are identified by their ordinals. `Load::start` connects clients to the given nodes. `Cluster::spawn` restarts a node, here
//! without a wrapper such as `strace`, and `Cluster::settle` waits until the ring has recovered.

use super::{Report, Scenario, sleep_seconds};
use crate::cluster::{Cluster, Wrapper};
use crate::load::Load;
use anyhow::ensure;
use nix::sys::signal::Signal;

/// Maximum request latency on the healthy nodes while a node is paused. Failure detection takes up to a second, and the remaining
/// time allows for a busy machine.
const LATENCY_MAX_MS: f64 = 2000.0;

/// Name of the scenario whose nodes have only IPv6 addresses.
pub const IPV6: &str = "ipv6";

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario {
            name: "kill",
            description: "kill -9 and restart of each node in turn",
            nodes: 3,
            in_short_suite: true,
            allows_stale_reads: false,
            run: |cluster| Box::pin(kill_each_node(cluster)),
        },
        Scenario {
            name: IPV6,
            description: "the kill scenario, with IPv6-only nodes",
            nodes: 3,
            in_short_suite: false,
            allows_stale_reads: false,
            run: |cluster| Box::pin(kill_each_node(cluster)),
        },
        Scenario {
            name: "kill-all",
            description: "kill -9 of all nodes at once, twice",
            nodes: 3,
            in_short_suite: false,
            allows_stale_reads: false,
            run: |cluster| Box::pin(kill_all_nodes(cluster)),
        },
        Scenario {
            name: "pause",
            description: "SIGSTOP of a node for 30 s: requests avoid it, and it catches up after SIGCONT",
            nodes: 3,
            in_short_suite: false,
            allows_stale_reads: false,
            run: |cluster| Box::pin(pause_node(cluster)),
        },
        Scenario {
            name: "two-of-three",
            description: "five nodes, n = 3: two are killed and stay down for 5 s; writes continue on fallbacks",
            nodes: 5,
            in_short_suite: true,
            allows_stale_reads: true,
            run: |cluster| Box::pin(two_nodes_down(cluster)),
        },
    ]
}

async fn kill_each_node(cluster: &mut Cluster) -> anyhow::Result<Report> {
    let load = Load::start(cluster, &[0, 1, 2]).await?;
    for ordinal in 0..3 {
        sleep_seconds(0.7).await;
        cluster.kill(ordinal)?;
        sleep_seconds(0.7).await;
        cluster.spawn(ordinal, &Wrapper::None)?;
        cluster.settle().await?;
    }
    Ok(Report { outcome: load.stop_and_verify(cluster).await?, details: String::new() })
}

async fn kill_all_nodes(cluster: &mut Cluster) -> anyhow::Result<Report> {
    let load = Load::start(cluster, &[0, 1, 2]).await?;
    for _ in 0..2 {
        sleep_seconds(1.5).await;
        (0..3).try_for_each(|ordinal| cluster.kill(ordinal))?;
        (0..3).try_for_each(|ordinal| cluster.spawn(ordinal, &Wrapper::None))?;
        cluster.settle().await?;
    }
    Ok(Report { outcome: load.stop_and_verify(cluster).await?, details: String::new() })
}

async fn pause_node(cluster: &mut Cluster) -> anyhow::Result<Report> {
    let load = Load::start(cluster, &[0, 1]).await?;
    sleep_seconds(1.0).await;
    let before_ms = load.take_latency_max_ms();
    cluster.signal(2, Signal::SIGSTOP)?;
    sleep_seconds(30.0).await;
    let during_ms = load.take_latency_max_ms();
    cluster.signal(2, Signal::SIGCONT)?;
    sleep_seconds(3.0).await;
    let after_ms = load.take_latency_max_ms();
    let outcome = load.stop_and_verify(cluster).await?;
    ensure!(outcome.failed == 0, "{} requests failed on healthy nodes", outcome.failed);
    ensure!(during_ms < LATENCY_MAX_MS, "a request took {during_ms:.0} ms while the node was paused");
    let details =
        format!("longest request {before_ms:.0} ms before, {during_ms:.0} ms during, {after_ms:.0} ms after");
    Ok(Report { outcome, details })
}

async fn two_nodes_down(cluster: &mut Cluster) -> anyhow::Result<Report> {
    let load = Load::start(cluster, &[0, 1, 2]).await?;
    sleep_seconds(1.0).await;
    cluster.kill(3)?;
    cluster.kill(4)?;
    // Requests in flight at the crash may be delayed until the failure is detected.
    sleep_seconds(1.5).await;
    let (detecting_ms, requests_before) = (load.take_latency_max_ms(), load.requests());
    sleep_seconds(5.0).await;
    let (during_ms, requests) = (load.take_latency_max_ms(), load.requests() - requests_before);
    let hints: u64 = {
        let mut hints = 0;
        for ordinal in 0..3 {
            hints += cluster.status(ordinal).await?.hints;
        }
        hints
    };
    for ordinal in [3, 4] {
        cluster.spawn(ordinal, &Wrapper::None)?;
    }
    let outcome = load.stop_and_verify(cluster).await?;
    ensure!(outcome.failed == 0, "{} requests failed on healthy nodes", outcome.failed);
    ensure!(requests > 0 && hints > 0, "nothing was written during the outage, or no fallback stored a hint");
    let details = format!(
        "longest request {detecting_ms:.0} ms during failure detection, {during_ms:.0} ms afterwards; {hints} hints held and delivered"
    );
    Ok(Report { outcome, details })
}
