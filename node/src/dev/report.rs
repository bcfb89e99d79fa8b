//! `dev scale` and `dev status`: set the desired size of a running ring, and print its status.

use super::files::{Directory, RequestedSize, Status};
use anyhow::bail;
use std::io::{Write, stdout};
use std::time::Duration;

/// Interval between polls of a ring that is being scaled.
const LOOK_PAUSE: Duration = Duration::from_millis(300);
/// Number of polls without progress after which the reasons for waiting are printed.
const HELD_UP_LOOKS: u32 = 10;

/// Writes the desired size and, unless `no_wait` is set, waits until the ring has reached it.
pub async fn scale(directory: &Directory, nodes: usize, n: Option<u8>, no_wait: bool) -> anyhow::Result<()> {
    let Some(before) = directory.status()?.wish else { bail!("the ring has not started yet") };
    let wish = RequestedSize { nodes, n: n.unwrap_or(before.n) };
    if wish.n == 0 || nodes < usize::from(wish.n) {
        bail!("{nodes} nodes cannot hold {} replicas of each key", wish.n);
    }
    directory.set_wish(wish)?;
    writeln!(stdout(), "{} -> {nodes} nodes, n = {}", before.nodes, wish.n)?;
    if no_wait {
        return Ok(());
    }
    let (mut last, mut waited, mut unchanged) = (String::new(), 0, 0);
    loop {
        tokio::time::sleep(LOOK_PAUSE).await;
        let status = directory.status()?;
        if status.wish != Some(wish) {
            waited += 1;
            if waited > 100 {
                bail!(
                    "the ring was not scaled: it is still set to {:?}; is `annulus-node dev` running?",
                    status.wish
                );
            }
            continue;
        }
        let now = progress(&status);
        unchanged = if now == last { unchanged + 1 } else { 0 };
        match unchanged {
            0 => writeln!(stdout(), "{now}")?,
            // Short waits are normal, and are not reported.
            HELD_UP_LOOKS => print_waits(&status)?,
            _ => {}
        }
        last = now;
        if status.settled {
            return Ok(());
        }
    }
}

/// Prints the nodes and the progress of rebalancing.
pub fn status(directory: &Directory, json: bool) -> anyhow::Result<()> {
    let status = directory.status()?;
    if json {
        return Ok(writeln!(stdout(), "{}", serde_json::to_string_pretty(&status)?)?);
    }
    writeln!(stdout(), "{}", progress(&status))?;
    print_waits(&status)?;
    writeln!(
        stdout(),
        "node            pid resp               epoch       keys          bytes   hints partitions"
    )?;
    for node in &status.nodes {
        let pid = node.pid.map_or_else(|| String::from("-"), |pid| pid.to_string());
        let epoch = if node.answers { node.epoch.to_string() } else { String::from("silent") };
        writeln!(
            stdout(),
            "{:<10} {pid:>8} {:<16} {epoch:>7} {:>10} {:>14} {:>7} {:>10}",
            node.name,
            node.resp,
            node.keys,
            node.bytes,
            node.hints,
            node.listed_partitions
        )?;
    }
    Ok(())
}

fn progress(status: &Status) -> String {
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

fn print_waits(status: &Status) -> std::io::Result<()> {
    match status.waiting.as_slice() {
        [] => Ok(()),
        waiting => writeln!(stdout(), "waiting for: {}", waiting.join(", ")),
    }
}
