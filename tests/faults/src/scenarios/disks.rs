//! Disks that lose power, fail, fill up, are replaced, or are rolled back.

use super::{Found, Scenario, connection, seconds};
use crate::cluster::{Cluster, Under};
use crate::load::{Load, Outcome};
use crate::plain;
use annulus_proto::v1::standby;
use anyhow::{Context, ensure};
use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// Number of power failures of each disk in the control experiment. If the programs are not stopped first, 2 to 4% of the
/// failures lose data.
const PLAIN_TIMES: u32 = 60;

/// Maximum time for a node to respond after it starts.
const START_MAX: Duration = Duration::from_secs(60);

pub(super) fn scenarios() -> Vec<Scenario> {
    let scenario = |name, about, short, run| Scenario { name, about, nodes: 3, short, stale_reads: false, run };
    let going_back = |name, about, run| Scenario { name, about, nodes: 3, short: false, stale_reads: true, run };
    vec![
        scenario("power-loss", "the power of one node fails, and comes back", false, |cluster| {
            Box::pin(power_lost(cluster, &[1]))
        }),
        scenario("power-loss-all", "the power of all nodes fails at once, and comes back", true, |cluster| {
            Box::pin(power_lost(cluster, &[0, 1, 2]))
        }),
        scenario(
            "power-loss-plain",
            "the same for programs that only append and sync, again and again: the suite's own yardstick",
            false,
            |cluster| Box::pin(plain_power_lost(cluster)),
        ),
        scenario("disk-gone", "the disk of a node is gone while it runs, and comes back", false, |cluster| {
            Box::pin(disk_gone(cluster))
        }),
        scenario("fsync-error", "every fdatasync of a node fails from some time on", true, |cluster| {
            Box::pin(sync_failed(cluster))
        }),
        scenario("kill-at-fsync", "kill -9 of a node within its 20th, 60th, 200th fdatasync", false, |cluster| {
            Box::pin(killed_at_sync(cluster))
        }),
        scenario("disk-full", "the disk of a node fills up, and is emptied", false, |cluster| {
            Box::pin(disk_filled(cluster))
        }),
        scenario(
            "disk-full-restart",
            "a node whose disk is full starts again: it is read, and takes writes when there is room",
            false,
            |cluster| Box::pin(restarted_while_full(cluster)),
        ),
        going_back(
            "damaged-journal",
            "a page of a node's journal is overwritten: the node serves nobody until the others have filled it",
            |cluster| Box::pin(journal_damaged(cluster)),
        ),
        going_back(
            "lost-disk",
            "a node comes back with an empty disk: another incarnation, filled by the others",
            |cluster| Box::pin(disk_lost(cluster)),
        ),
        going_back("rolled-back-disk", "a node comes back with the disk of some time ago", |cluster| {
            Box::pin(disk_rolled_back(cluster))
        }),
    ]
}

async fn power_lost(cluster: &mut Cluster, ordinals: &[usize]) -> anyhow::Result<Found> {
    // Slow syncs leave a lot of written but unsynced data when the power fails.
    let slow = Under::Strace("fdatasync:delay_enter=20000".to_owned());
    for ordinal in 0..3 {
        cluster.kill(ordinal)?;
        cluster.spawn(ordinal, &slow)?;
    }
    cluster.settle().await?;
    let load = Load::start(cluster, &[0, 1, 2]).await?;
    for _ in 0..2 {
        seconds(1.5).await;
        cluster.lose_power(ordinals)?;
        for &ordinal in ordinals {
            cluster.spawn(ordinal, &slow)?;
        }
        cluster.settle().await?;
    }
    Ok(Found { outcome: load.judge(cluster).await?, note: "each sync takes 20 ms longer".to_owned() })
}

/// The control experiment. No node is involved, so any loss is caused by the test setup.
async fn plain_power_lost(cluster: &mut Cluster) -> anyhow::Result<Found> {
    let all = [0, 1, 2];
    all.iter().try_for_each(|&ordinal| cluster.kill(ordinal))?;
    let mut outcome = Outcome::default();
    for time in 0..PLAIN_TIMES {
        let outputs = all.map(|ordinal| cluster.spawn_plain(ordinal));
        // Vary the delay, so that the power fails both between syncs and during them.
        seconds(0.1 + f64::from(time % 7) * 0.021).await;
        cluster.lose_power(&all)?;
        for (node, output) in cluster.nodes.iter().zip(outputs) {
            let (durable, syncs) = plain::said(output?)?;
            outcome.requests += syncs;
            outcome.acknowledged += 1;
            outcome.lost += u64::from(plain::records(&node.plain_file())? < durable);
        }
    }
    Ok(Found { outcome, note: "synced, and looked for after each power failure of each disk".to_owned() })
}

async fn disk_gone(cluster: &mut Cluster) -> anyhow::Result<Found> {
    let load = Load::start(cluster, &[0, 1]).await?;
    for _ in 0..2 {
        seconds(1.0).await;
        cluster.nodes[2].disk.lose_power()?;
        seconds(2.0).await;
        cluster.kill(2)?;
        cluster.nodes[2].disk.restore_power()?;
        cluster.spawn(2, &Under::Nothing)?;
        cluster.settle().await?;
    }
    let outcome = load.judge(cluster).await?;
    ensure!(outcome.failed == 0, "{} requests of the others' clients failed", outcome.failed);
    Ok(Found { outcome, note: String::new() })
}

async fn sync_failed(cluster: &mut Cluster) -> anyhow::Result<Found> {
    let load = Load::start(cluster, &[0, 1]).await?;
    cluster.kill(2)?;
    cluster.spawn(2, &Under::Strace("fdatasync:error=EIO:when=100+".to_owned()))?;
    seconds(5.0).await;
    // After a failed sync, the state of the disk is unknown, so the node must neither read from it nor acknowledge writes.
    let status = cluster.status(2).await;
    let note = match &status {
        Ok(_) => "the node goes on answering, and takes no writes".to_owned(),
        Err(_) => "the node has ended".to_owned(),
    };
    if status.is_ok() {
        let mut connection = connection(cluster, 2)?;
        let refused =
            redis::cmd("ANNULUS").arg("CONSISTENCY").arg(1).arg(1).arg("STRICT").query::<()>(&mut connection);
        refused.context("choosing w = 1")?;
        let written = redis::cmd("SET").arg("after-the-error").arg("x").query::<()>(&mut connection);
        let refused = written.is_err() || read_elsewhere(cluster, "after-the-error")?;
        ensure!(refused, "a node whose disk has failed has acknowledged a write by itself");
    }
    cluster.kill(2)?;
    cluster.spawn(2, &Under::Nothing)?;
    let outcome = load.judge(cluster).await?;
    ensure!(outcome.failed == 0, "{} requests of the others' clients failed", outcome.failed);
    Ok(Found { outcome, note })
}

/// Whether the other nodes have a key, in which case it was they who stored the write.
fn read_elsewhere(cluster: &Cluster, key: &str) -> anyhow::Result<bool> {
    Ok(redis::cmd("GET").arg(key).query::<Option<String>>(&mut connection(cluster, 0)?)?.is_some())
}

async fn killed_at_sync(cluster: &mut Cluster) -> anyhow::Result<Found> {
    let load = Load::start(cluster, &[0, 1]).await?;
    for when in [20, 60, 200] {
        cluster.kill(2)?;
        cluster.spawn(2, &Under::Strace(format!("fdatasync:signal=KILL:when={when}")))?;
        cluster.ended(2).await?;
        cluster.spawn(2, &Under::Nothing)?;
        cluster.settle().await?;
    }
    let outcome = load.judge(cluster).await?;
    ensure!(outcome.failed == 0, "{} requests of the others' clients failed", outcome.failed);
    Ok(Found { outcome, note: String::new() })
}

async fn disk_filled(cluster: &mut Cluster) -> anyhow::Result<Found> {
    let load = Load::start(cluster, &[0, 1]).await?;
    seconds(1.0).await;
    // Leave less free space than the reserve.
    cluster.nodes[2].disk.fill_but(8)?;
    seconds(4.0).await;
    let mut connection = connection(cluster, 2)?;
    redis::cmd("ANNULUS").arg("CONSISTENCY").arg(1).arg(3).arg("STRICT").query::<()>(&mut connection)?;
    let refused = redis::cmd("SET").arg("while-full").arg("x").query::<()>(&mut connection);
    let said = refused.err().context("a write to all three was acknowledged, of which one is full")?.to_string();
    cluster.nodes[2].disk.make_room()?;
    let outcome = load.judge(cluster).await?;
    ensure!(outcome.failed == 0, "{} requests of the others' clients failed", outcome.failed);
    Ok(Found { outcome, note: format!("w = 3, strict, while it was full: {said}") })
}

async fn restarted_while_full(cluster: &mut Cluster) -> anyhow::Result<Found> {
    let load = Load::start(cluster, &[0, 1]).await?;
    let set = |cluster: &Cluster, ordinal, key: &str| {
        let mut connection = connection(cluster, ordinal)?;
        redis::cmd("ANNULUS").arg("CONSISTENCY").arg(1).arg(3).arg("STRICT").query::<()>(&mut connection)?;
        anyhow::Ok(redis::cmd("SET").arg(key).arg("x").query::<()>(&mut connection)?)
    };
    set(cluster, 0, "before")?;
    cluster.nodes[2].disk.fill_but(8)?;
    for _ in 0..2 {
        cluster.kill(2)?;
        cluster.spawn(2, &Under::Nothing)?;
        let status = first_status(cluster, 2).await?;
        ensure!(status.disk_full && status.standby.is_none(), "it does not say that its disk is full");
        ensure!(read_alone(cluster, 2, "before").await?, "a node with a full disk cannot be read");
        set(cluster, 2, "while-full").err().context("a full node has acknowledged a write")?;
        let mut connection = connection(cluster, 2)?;
        redis::cmd("SET").arg("past-it").arg("x").query::<()>(&mut connection).context("the others have room")?;
    }
    cluster.nodes[2].disk.make_room()?;
    // The node has opened its store read-only, and now exits so that it is restarted.
    cluster.ended(2).await?;
    cluster.spawn(2, &Under::Nothing)?;
    cluster.settle().await?;
    set(cluster, 2, "after").context("there is room again")?;
    let outcome = load.judge(cluster).await?;
    ensure!(outcome.failed == 0, "{} requests of the others' clients failed", outcome.failed);
    Ok(Found { outcome, note: "read at that node alone after each of two starts".to_owned() })
}

/// Waits until a node responds, and returns its status.
async fn first_status(cluster: &Cluster, ordinal: usize) -> anyhow::Result<annulus_proto::v1::NodeStatus> {
    let began = Instant::now();
    loop {
        match cluster.status(ordinal).await {
            Err(error) if began.elapsed() > START_MAX => return Err(error),
            Err(_) => seconds(0.1).await,
            status => return status,
        }
    }
}

/// Whether a node has a key locally. Retries, because a node that has just started may be waiting for its peers.
async fn read_alone(cluster: &Cluster, ordinal: usize, key: &str) -> anyhow::Result<bool> {
    let read = || {
        let mut connection = connection(cluster, ordinal)?;
        redis::cmd("ANNULUS").arg("CONSISTENCY").arg(1).arg(2).arg("SLOPPY").query::<()>(&mut connection)?;
        anyhow::Ok(redis::cmd("GET").arg(key).query::<Option<String>>(&mut connection)?.is_some())
    };
    let began = Instant::now();
    loop {
        match read() {
            Err(error) if began.elapsed() > START_MAX => return Err(error),
            Err(_) => seconds(0.1).await,
            found => return found,
        }
    }
}

async fn journal_damaged(cluster: &mut Cluster) -> anyhow::Result<Found> {
    let load = Load::start(cluster, &[0, 1]).await?;
    seconds(1.0).await;
    let before = incarnations(cluster)?;
    cluster.kill(2)?;
    damage_journal(&cluster.nodes[2].disk.mount.join("data/data/0.jnl"))?;
    cluster.spawn(2, &Under::Nothing)?;
    let standby = first_status(cluster, 2).await?.standby.context("a node serves damaged data")?;
    ensure!(standby.reason() == standby::Reason::Damaged, "{}", standby.message);
    cluster.settle().await?;
    let after = incarnations(cluster)?;
    ensure!(before.intersection(&after).count() == 2 && after.len() == 3, "the node came back as the same one");
    let outcome = load.judge(cluster).await?;
    ensure!(outcome.failed == 0, "{} requests of the others' clients failed", outcome.failed);
    Ok(Found { outcome, note: "filled again under another incarnation".to_owned() })
}

/// Overwrites a page in the middle of a journal's data.
fn damage_journal(journal: &Path) -> anyhow::Result<()> {
    let written = std::fs::read(journal)?.iter().rposition(|&byte| byte != 0).context("an empty journal")?;
    let file = OpenOptions::new().write(true).open(journal)?;
    file.write_all_at(&[0xa5; 4096], written as u64 / 2)?;
    Ok(file.sync_all()?)
}

async fn disk_lost(cluster: &mut Cluster) -> anyhow::Result<Found> {
    let load = Load::start(cluster, &[0, 1]).await?;
    let before = incarnations(cluster)?;
    cluster.kill(2)?;
    cluster.nodes[2].disk.replace()?;
    cluster.spawn(2, &Under::Nothing)?;
    cluster.settle().await?;
    let after = incarnations(cluster)?;
    ensure!(before.intersection(&after).count() == 2 && after.len() == 3, "the node came back as the same one");
    let outcome = load.judge(cluster).await?;
    ensure!(outcome.failed == 0, "{} requests of the others' clients failed", outcome.failed);
    Ok(Found { outcome, note: "under another incarnation".to_owned() })
}

fn incarnations(cluster: &Cluster) -> anyhow::Result<BTreeSet<uuid::Uuid>> {
    Ok(cluster.published()?.members.iter().map(|member| member.incarnation).collect())
}

async fn disk_rolled_back(cluster: &mut Cluster) -> anyhow::Result<Found> {
    // Clients use this node, so that it coordinates writes and issues its own dots before and after the rollback.
    let load = Load::start(cluster, &[2]).await?;
    seconds(1.0).await;
    cluster.kill(2)?;
    cluster.nodes[2].disk.snapshot()?;
    cluster.spawn(2, &Under::Nothing)?;
    cluster.settle().await?;
    seconds(2.0).await;
    cluster.kill(2)?;
    cluster.nodes[2].disk.roll_back()?;
    cluster.spawn(2, &Under::Nothing)?;
    cluster.settle().await?;
    seconds(2.0).await;
    Ok(Found { outcome: load.judge(cluster).await?, note: "two seconds of its own writes forgotten".to_owned() })
}
