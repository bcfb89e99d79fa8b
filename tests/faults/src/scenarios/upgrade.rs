//! A rolling upgrade from an earlier release to the current version, a rollback, and a second upgrade.

use super::{Report, Scenario, sleep_seconds};
use crate::cluster::{Cluster, Wrapper};
use crate::mixed::MixedLoad;
use anyhow::ensure;
use nix::sys::signal::Signal;

/// Name of the scenario that requires the binary of an earlier release.
pub const UPGRADE: &str = "upgrade";

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![Scenario {
        name: UPGRADE,
        description: "rolling upgrade, rollback and second upgrade: no request may fail",
        nodes: 3,
        in_short_suite: false,
        allows_stale_reads: false,
        run: |cluster| Box::pin(upgrade_and_roll_back(cluster)),
    }]
}

async fn upgrade_and_roll_back(cluster: &mut Cluster) -> anyhow::Result<Report> {
    // `cluster.program` is the binary with which nodes are started. At first, it is the earlier release.
    let (released_program, current_program) = (cluster.program.clone(), cluster.current_program.clone());
    ensure!(released_program != current_program, "specify the binary of an earlier release with --released");
    // Starts clients that use a mix of data types, and that fail over to another node when theirs stops.
    let load = MixedLoad::start(cluster);
    for program in [&current_program, &released_program, &current_program] {
        sleep_seconds(1.0).await;
        cluster.program.clone_from(program);
        rolling_restart(cluster).await?;
    }
    sleep_seconds(1.0).await;
    let outcome = load.stop_and_verify(cluster).await?;
    ensure!(outcome.failed == 0, "{} of {} requests failed", outcome.failed, outcome.requests);
    Ok(Report { outcome, details: "upgraded, rolled back and upgraded again".to_owned() })
}

/// Restarts the nodes gracefully, one at a time. Like the operator, waits until all hints are delivered before the next restart.
async fn rolling_restart(cluster: &mut Cluster) -> anyhow::Result<()> {
    for ordinal in 0..cluster.nodes.len() {
        cluster.signal(ordinal, Signal::SIGTERM)?;
        cluster.wait_for_exit(ordinal).await?;
        // Run the node directly, without a wrapper that injects faults.
        cluster.spawn(ordinal, &Wrapper::None)?;
        cluster.settle().await?;
        // Let both versions serve side by side for a while.
        sleep_seconds(0.7).await;
    }
    Ok(())
}
