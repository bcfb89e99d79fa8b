//! Backups that a standby must not or cannot apply. `follow.rs` explains the terms.

use crate::backup::{ONE_NODE, connect, report, run_tool, run_tool_with_env};
use crate::follow::{ALLOW_DISCARD, BackgroundTool};
use annulus_tests::ring::{Ring, supervise};
use anyhow::ensure;
use redis::Commands;

#[test]
fn standby_skips_a_backup_without_a_consistent_cut() -> anyhow::Result<()> {
    let (mut primary, standby, directory) =
        (Ring::start(&ONE_NODE)?, Ring::start(&ONE_NODE)?, tempfile::tempdir()?);
    let url = format!("file://{}", directory.path().display());
    let _: () = connect(&primary, 0)?.set("key", "first")?;
    ensure!(run_tool(&primary, &["backup", "--to", &url, "--name", "first"])?.status.success());
    let _: () = connect(&primary, 0)?.set("key", "second")?;
    // A node with a full disk takes no snapshots.
    primary.stop()?;
    let full_disk = [("ANNULUS_DISK_RESERVE_BYTES", "1000000000000000")];
    primary.supervisor = supervise(primary.dir.path(), primary.resp_port, &full_disk, &[])?;
    let output = run_tool(&primary, &["backup", "--to", &url, "--name", "second", "--keep", "1"])?;
    ensure!(output.status.success() && report(&output)?["message"].to_string().contains("not a point-in-time"));

    let follower = BackgroundTool::follow(&standby, &url)?;
    let progress = follower.wait_until("a backup is applied", |progress| progress["upTo"].is_string())?;
    ensure!(progress["name"] == "first", "{progress}");
    drop(follower);
    let promoted = run_tool_with_env(&standby, &["restore", "--from", &url], &ALLOW_DISCARD)?;
    ensure!(
        promoted.status.success() && report(&promoted)?["message"].to_string().contains("part of a transaction")
    );
    ensure!(connect(&standby, 0)?.get::<_, String>("key")? == "first");
    Ok(())
}
