//! A rolling upgrade from an earlier release to the current version, a rollback, and a second upgrade.

use super::{Found, Scenario, seconds};
use crate::cluster::{Cluster, Under};
use crate::mixed::Mixed;
use anyhow::ensure;
use nix::sys::signal::Signal;

/// Name of the scenario that requires the binary of an earlier release.
pub const UPGRADE: &str = "upgrade";

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![Scenario {
        name: UPGRADE,
        about: "each node of a ring is stopped and goes on as another version, then all go back: no request may fail",
        nodes: 3,
        short: false,
        stale_reads: false,
        run: |cluster| Box::pin(there_and_back(cluster)),
    }]
}

async fn there_and_back(cluster: &mut Cluster) -> anyhow::Result<Found> {
    let (released, today) = (cluster.program.clone(), cluster.today.clone());
    ensure!(released != today, "name the program of a release with --released");
    let load = Mixed::start(cluster);
    for program in [&today, &released, &today] {
        seconds(1.0).await;
        cluster.program.clone_from(program);
        restart(cluster).await?;
    }
    seconds(1.0).await;
    let outcome = load.judge(cluster).await?;
    ensure!(outcome.failed == 0, "{} of {} requests failed", outcome.failed, outcome.requests);
    Ok(Found { outcome, note: "there, back, and there again".to_owned() })
}

/// Restarts each node gracefully, and waits until its hints are delivered before the next, as the operator does.
async fn restart(cluster: &mut Cluster) -> anyhow::Result<()> {
    for ordinal in 0..cluster.nodes.len() {
        cluster.signal(ordinal, Signal::SIGTERM)?;
        cluster.ended(ordinal).await?;
        cluster.spawn(ordinal, &Under::Nothing)?;
        cluster.settle().await?;
        // Both versions serve side by side.
        seconds(0.7).await;
    }
    Ok(())
}
