//! Backups that a standby must not or cannot apply. `follow.rs` explains the terms.

use crate::backup::{ONE_NODE, PUBLIC_KEY, SECRET_KEY, connect, report, run_tool, run_tool_with_env};
use crate::follow::{ALLOW_DISCARD, BackgroundTool};
use annulus_tests::capacity::eventually;
use annulus_tests::ring::{Ring, supervise};
use anyhow::{Context, ensure};
use redis::Commands;
use std::time::Duration;

/// The key pair that replaces `PUBLIC_KEY` and `SECRET_KEY`.
pub(crate) const NEW_PUBLIC_KEY: &str = "age18afukjhehns3pwgh5rx0zq2c4hla220tr3c5skwz57et5qqh09dqqaez5u";
pub(crate) const NEW_SECRET_KEY: &str =
    "AGE-SECRET-KEY-1SZLGZGNYPHARZQ3LN9QE7NLVRLH5DQFFAQCPA3KPC6FVQEQYCHVSVGTQ6W";

#[test]
#[ignore = "slow: make unit-long"]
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

#[test]
#[ignore = "slow: make unit-system"]
fn backups_in_quick_succession_are_ordered_by_time_not_by_name() -> anyhow::Result<()> {
    let (primary, standby, directory) = (Ring::start(&ONE_NODE)?, Ring::start(&ONE_NODE)?, tempfile::tempdir()?);
    let url = format!("file://{}", directory.path().display());
    let mut previous_start = serde_json::Value::Null;
    for name in ["f", "e", "d", "c", "b", "a"] {
        let _: () = connect(&primary, 0)?.set("key", name)?;
        ensure!(run_tool(&primary, &["backup", "--to", &url, "--name", name])?.status.success());
        let manifest = std::fs::read(directory.path().join(name).join("manifest.json"))?;
        let start = serde_json::from_slice::<serde_json::Value>(&manifest)?["beganAt"].take();
        ensure!(start != previous_start, "two backups started at {start}");
        previous_start = start;
    }
    BackgroundTool::follow(&standby, &url)?.wait_until_applied(&url, "a")?;
    ensure!(run_tool_with_env(&standby, &["restore", "--from", &url], &ALLOW_DISCARD)?.status.success());
    ensure!(connect(&standby, 0)?.get::<_, String>("key")? == "a");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn standby_continues_after_the_encryption_key_is_rotated() -> anyhow::Result<()> {
    let (primary, standby, directory) = (Ring::start(&ONE_NODE)?, Ring::start(&ONE_NODE)?, tempfile::tempdir()?);
    let url = format!("file://{}", directory.path().display());
    let back_up = |name: &str, key: &str| {
        let _: () = connect(&primary, 0)?.set("key", name)?;
        let arguments = ["backup", "--to", &url, "--name", name];
        ensure!(run_tool_with_env(&primary, &arguments, &[("ANNULUS_BACKUP_RECIPIENT", key)])?.status.success());
        Ok(())
    };
    let follow = |key: &str| {
        let arguments = ["restore", "--from", &url, "--follow", "--anew"];
        BackgroundTool::start_with_env(&standby, &arguments, &[("ANNULUS_BACKUP_IDENTITY", key)])
    };
    let value = |ring: &Ring| anyhow::Ok(connect(ring, 0)?.get::<_, String>("key")?);
    back_up("old", PUBLIC_KEY)?;
    let mut follower = follow(SECRET_KEY)?;
    follower.wait_until_applied(&url, "old")?;
    back_up("new", NEW_PUBLIC_KEY)?;
    // After a retryable error, Kubernetes starts another pod, which reads the Secret again.
    let exit_status = eventually(Duration::from_secs(60), || {
        follower.process.try_wait()?.context("the follower is still running")
    })?;
    ensure!(exit_status.code() == Some(1) && value(&standby)? == "old", "the follower exited with {exit_status}");
    follow(NEW_SECRET_KEY)?.wait_until_applied(&url, "new")?;
    ensure!(value(&standby)? == "new");

    // The earlier backup still needs the earlier key.
    let arguments = ["restore", "--from", &format!("{url}/old"), "--keys", "*"];
    let refused = run_tool_with_env(&primary, &arguments, &[("ANNULUS_BACKUP_IDENTITY", NEW_SECRET_KEY)])?;
    ensure!(report(&refused)?["message"].to_string().contains(PUBLIC_KEY) && value(&primary)? == "new");
    let restored = run_tool_with_env(&primary, &arguments, &[("ANNULUS_BACKUP_IDENTITY", SECRET_KEY)])?;
    ensure!(restored.status.success() && value(&primary)? == "old");
    Ok(())
}
