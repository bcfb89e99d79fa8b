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
        short: false,
        allows_stale_reads: false,
        run: |cluster| Box::pin(upgrade_and_roll_back(cluster)),
    }]
}

async fn upgrade_and_roll_back(cluster: &mut Cluster) -> anyhow::Result<Report> {
    let (released, current_program) = (cluster.program.clone(), cluster.current_program.clone());
    ensure!(released != current_program, "specify the binary of an earlier release with --released");
    let load = MixedLoad::start(cluster);
    for program in [&current_program, &released, &current_program] {
        sleep_seconds(1.0).await;
        cluster.program.clone_from(program);
        rolling_restart(cluster).await?;
    }
    sleep_seconds(1.0).await;
    let outcome = load.stop_and_verify(cluster).await?;
    ensure!(outcome.failed == 0, "{} of {} requests failed", outcome.failed, outcome.requests);
    Ok(Report { outcome, details: "upgraded, rolled back and upgraded again".to_owned() })
}

/// Restarts each node gracefully, and waits until its hints are delivered before the next, as the operator does.
async fn rolling_restart(cluster: &mut Cluster) -> anyhow::Result<()> {
    for ordinal in 0..cluster.nodes.len() {
        cluster.signal(ordinal, Signal::SIGTERM)?;
        cluster.wait_for_exit(ordinal).await?;
        cluster.spawn(ordinal, &Wrapper::None)?;
        cluster.settle().await?;
        // Both versions serve side by side.
        sleep_seconds(0.7).await;
    }
    Ok(())
}
