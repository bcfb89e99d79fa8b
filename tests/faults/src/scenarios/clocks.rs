//! A fault scenario in which the clocks of two nodes are off by a day. No request may fail.

use super::{Report, Scenario, connection, sleep_seconds};
use crate::cluster::{Cluster, Wrapper};
use crate::load::Load;
use anyhow::ensure;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![Scenario {
        name: "clock",
        description: "one clock jumps a day ahead and one a day back, then they swap offsets, then both are corrected",
        nodes: 3,
        in_short_suite: false,
        allows_stale_reads: false,
        run: |cluster| Box::pin(off_by_a_day(cluster)),
    }]
}

const DAY_SECONDS: i64 = 86_400;

async fn off_by_a_day(cluster: &mut Cluster) -> anyhow::Result<Report> {
    // Restart nodes 1 and 2 with fake wall clocks. `set_clock` sets the offset of a node's clock from the real time, in seconds.
    for ordinal in [1, 2] {
        cluster.kill(ordinal)?;
        cluster.set_clock(ordinal, 0)?;
        cluster.spawn(ordinal, &Wrapper::FakeClock)?;
    }
    cluster.settle().await?;
    // Clients write through all nodes, including those with wrong clocks, and the keys are read back from every node.
    let load = Load::start(cluster, &[0, 1, 2]).await?;
    for (ahead, behind) in [(1, 2), (2, 1)] {
        sleep_seconds(1.0).await;
        cluster.set_clock(ahead, DAY_SECONDS)?;
        cluster.set_clock(behind, -DAY_SECONDS)?;
        sleep_seconds(2.0).await;
        for (ordinal, expected) in [(ahead, DAY_SECONDS), (behind, -DAY_SECONDS)] {
            let offset = clock_offset_seconds(cluster, ordinal)?;
            ensure!(
                (offset - expected).abs() < 60,
                "the clock of node {ordinal} is off by {offset} s, not by {expected} s"
            );
        }
    }
    (1..3).try_for_each(|ordinal| cluster.set_clock(ordinal, 0))?;
    let outcome = load.stop_and_verify(cluster).await?;
    ensure!(outcome.failed == 0, "{} requests failed, although only the clocks were wrong", outcome.failed);
    Ok(Report { outcome, details: String::new() })
}

/// Returns the offset of a node's clock from the local clock, in seconds.
fn clock_offset_seconds(cluster: &Cluster, ordinal: usize) -> anyhow::Result<i64> {
    let (seconds, _): (String, String) = redis::cmd("TIME").query(&mut connection(cluster, ordinal)?)?;
    let local_seconds = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_secs();
    Ok(seconds.parse::<i64>()? - i64::try_from(local_seconds)?)
}
