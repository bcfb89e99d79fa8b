//! A rolling upgrade from an earlier release to the current version, a rollback, a second upgrade, and scaling with both versions.

use super::{Report, Scenario, sleep_seconds};
use crate::cluster::{Cluster, Wrapper};
use crate::mixed::MixedLoad;
use anyhow::ensure;
use nix::sys::signal::Signal;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Name of the scenario that requires the binary of an earlier release.
pub const UPGRADE: &str = "upgrade";

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![Scenario {
        name: UPGRADE,
        description: "rolling upgrade, rollback, second upgrade and scaling with both versions: no request may fail",
        nodes: 5,
        in_short_suite: false,
        allows_stale_reads: false,
        run: |cluster| Box::pin(upgrade_and_roll_back(cluster)),
    }]
}

async fn upgrade_and_roll_back(cluster: &mut Cluster) -> anyhow::Result<Report> {
    // `cluster.program` is the binary with which nodes are started. At first, it is the earlier release.
    let (released_program, current_program) = (cluster.program.clone(), cluster.current_program.clone());
    ensure!(released_program != current_program, "specify the binary of an earlier release with --released");
    let spare_nodes = cluster.scale_in(3).await?;
    // Starts clients that use a mix of data types, and that fail over to another node when theirs stops.
    let load = MixedLoad::start(cluster);
    for program in [&current_program, &released_program, &current_program] {
        sleep_seconds(1.0).await;
        cluster.program.clone_from(program);
        rolling_restart(cluster, 0..3).await?;
    }
    // Each version sends data to the other, and hands its leftovers over to it.
    cluster.program.clone_from(&released_program);
    rolling_restart(cluster, 0..1).await?;
    for (node, program) in spare_nodes.into_iter().zip([released_program, current_program]) {
        cluster.program = program;
        cluster.add(node)?;
    }
    cluster.settle().await?;
    wait_until_leftovers_are_deleted(cluster).await?;
    cluster.scale_in(3).await?;
    sleep_seconds(1.0).await;
    let outcome = load.stop_and_verify(cluster).await?;
    ensure!(outcome.failed == 0, "{} of {} requests failed", outcome.failed, outcome.requests);
    Ok(Report { outcome, details: "upgraded, rolled back, upgraded again and scaled".to_owned() })
}

/// Restarts the nodes gracefully, one at a time. Like the operator, waits until all hints are delivered before the next restart.
async fn rolling_restart(cluster: &mut Cluster, ordinals: Range<usize>) -> anyhow::Result<()> {
    for ordinal in ordinals {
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

async fn wait_until_leftovers_are_deleted(cluster: &Cluster) -> anyhow::Result<()> {
    let deadline = Instant::now() + Duration::from_secs(60);
    for ordinal in 0..cluster.nodes.len() {
        while cluster.status(ordinal).await?.leftover_partitions > 0 {
            ensure!(Instant::now() < deadline, "node-{ordinal} keeps data that has moved");
            sleep_seconds(0.1).await;
        }
    }
    Ok(())
}
