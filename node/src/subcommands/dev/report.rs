//! `dev scale` and `dev status`: set the desired size of a running ring, and print its status.
//!
//! These commands communicate with the `annulus-node dev` process through files in the ring's `Directory`. The ring is *settled* when
//! it has reached the requested size.

use super::files::{Directory, RequestedSize, Status};
use anyhow::bail;
use std::io::{Write, stdout};
use std::time::Duration;

/// Interval between polls of a ring that is being scaled.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Number of polls without progress after which the reasons for waiting are printed.
const STALLED_POLLS: u32 = 10;
/// Maximum number of polls to wait for the `annulus-node dev` process to acknowledge the request in its status.
const UNACKNOWLEDGED_POLLS_MAX: u32 = 100;

/// Writes the desired size and, unless `no_wait` is set, waits until the ring has reached it. `n` is the new replication
/// factor; `None` keeps the current one.
pub async fn scale(directory: &Directory, nodes: usize, n: Option<u8>, no_wait: bool) -> anyhow::Result<()> {
    // `no_wait` only stores the size. A stopped ring takes it at its next start, unless `--nodes` overrides it.
    if !no_wait {
        directory.check_running()?;
    }
    let Some(before) = directory.status()?.requested else { bail!("the ring has not started yet") };
    let requested = RequestedSize { nodes, n: n.unwrap_or(before.n) };
    if requested.n == 0 || nodes < usize::from(requested.n) {
        bail!("{nodes} nodes cannot hold {} replicas of each key", requested.n);
    }
    directory.set_requested_size(requested)?;
    writeln!(stdout(), "{} -> {nodes} nodes, n = {}", before.nodes, requested.n)?;
    if no_wait {
        return Ok(());
    }
    let mut last_line = String::new();
    let mut unacknowledged_polls = 0;
    let mut unchanged_polls = 0;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        directory.check_running()?;
        let status = directory.status()?;
        if status.requested != Some(requested) {
            unacknowledged_polls += 1;
            if unacknowledged_polls > UNACKNOWLEDGED_POLLS_MAX {
                let RequestedSize { nodes, n } = status.requested.unwrap_or(before);
                bail!("the ring was not scaled: it is still set to {nodes} nodes, n = {n}");
            }
            continue;
        }
        let line = format_progress(&status);
        unchanged_polls = if line == last_line { unchanged_polls + 1 } else { 0 };
        match unchanged_polls {
            0 => writeln!(stdout(), "{line}")?,
            // Short waits are normal, and are not reported.
            STALLED_POLLS => print_wait_reasons(&status)?,
            _ => {}
        }
        last_line = line;
        if status.settled {
            return Ok(());
        }
    }
}

/// Prints the nodes and the progress of rebalancing.
pub fn status(directory: &Directory, json: bool) -> anyhow::Result<()> {
    directory.check_running()?;
    let status = directory.status()?;
    if json {
        return Ok(writeln!(stdout(), "{}", serde_json::to_string_pretty(&status)?)?);
    }
    writeln!(stdout(), "{}", format_progress(&status))?;
    print_wait_reasons(&status)?;
    writeln!(
        stdout(),
        "node            pid resp               epoch       keys          bytes   hints partitions"
    )?;
    for node in &status.nodes {
        let pid = node.pid.map_or_else(|| String::from("-"), |pid| pid.to_string());
        let epoch = if node.is_responding { node.epoch.to_string() } else { String::from("down") };
        writeln!(
            stdout(),
            "{:<10} {pid:>8} {:<16} {epoch:>7} {:>10} {:>14} {:>7} {:>10}",
            node.name,
            node.resp,
            node.keys,
            node.bytes,
            node.hints,
            node.assigned_partitions
        )?;
    }
    for node in status.nodes.iter().filter(|node| !node.symptoms.is_empty()) {
        writeln!(stdout(), "sick: {}: {}", node.name, node.symptoms.join(", and "))?;
    }
    Ok(())
}

fn format_progress(status: &Status) -> String {
    let Status { epoch, partitions_left, bytes_moved, bytes_minimum, .. } = status;
    let megabytes = |bytes: &u64| *bytes as f64 / 1e6;
    if status.settled {
        return format!("epoch {epoch}: settled");
    }
    if *partitions_left == 0 {
        return format!("epoch {epoch}: nodes are starting or stopping, no partitions are moving");
    }
    format!(
        "epoch {epoch}: {partitions_left} partitions left to move, {:.1} MB moved of at least {:.1}",
        megabytes(bytes_moved),
        megabytes(bytes_minimum)
    )
}

fn print_wait_reasons(status: &Status) -> std::io::Result<()> {
    match status.waiting.as_slice() {
        [] => Ok(()),
        waiting => writeln!(stdout(), "waiting for: {}", waiting.join(", ")),
    }
}
