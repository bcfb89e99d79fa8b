//! A fault scenario in which the clocks of two nodes are off by a day. No request may fail.

use super::{Report, Scenario, connection, sleep_seconds};
use crate::cluster::{Cluster, Wrapper};
use crate::load::Load;
use anyhow::ensure;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![Scenario {
        name: "clock",
        description: "one node starts a day ahead and one a day behind; their clocks are corrected, and then jump",
        nodes: 3,
        in_short_suite: false,
        allows_stale_reads: false,
        run: |cluster| Box::pin(off_by_a_day(cluster)),
    }]
}

const DAY_SECONDS: i64 = 86_400;

async fn off_by_a_day(cluster: &mut Cluster) -> anyhow::Result<Report> {
    // All nodes restart, so none has a confirmed time to share. No two clocks agree, so no majority corrects them.
    set_clocks(cluster, DAY_SECONDS)?;
    (0..3).try_for_each(|ordinal| cluster.kill(ordinal))?;
    cluster.spawn(0, &Wrapper::None)?;
    (1..3).try_for_each(|ordinal| cluster.spawn(ordinal, &Wrapper::FakeClock))?;
    cluster.settle().await?;
    // Clients write through all nodes, including those with wrong clocks, and the keys are read back from every node.
    let load = Load::start(cluster, &[0, 1, 2]).await?;
    // Once a majority has confirmed their time, the nodes ignore further jumps.
    for (system_offset, offset_in_use) in [(DAY_SECONDS, DAY_SECONDS), (0, 0), (-DAY_SECONDS, 0), (0, 0)] {
        set_clocks(cluster, system_offset)?;
        sleep_seconds(3.0).await;
        for (ordinal, expected) in [(1, offset_in_use), (2, -offset_in_use)] {
            let offset = clock_offset_seconds(cluster, ordinal)?;
            ensure!(
                (offset - expected).abs() < 60,
                "the clock of node {ordinal} is off by {offset} s, not by {expected} s"
            );
        }
    }
    let outcome = load.stop_and_verify(cluster).await?;
    ensure!(outcome.failed == 0, "{} requests failed, although only the clocks were wrong", outcome.failed);
    Ok(Report { outcome, details: String::new() })
}

/// Sets the system clock of node 1 ahead by `seconds`, and that of node 2 behind.
fn set_clocks(cluster: &Cluster, seconds: i64) -> anyhow::Result<()> {
    cluster.set_clock(1, seconds)?;
    cluster.set_clock(2, -seconds)
}

/// Returns the offset of a node's clock from the local clock, in seconds.
fn clock_offset_seconds(cluster: &Cluster, ordinal: usize) -> anyhow::Result<i64> {
    let (seconds, _): (String, String) = redis::cmd("TIME").query(&mut connection(cluster, ordinal)?)?;
    let local_seconds = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_secs();
    Ok(seconds.parse::<i64>()? - i64::try_from(local_seconds)?)
}
