//! A cluster is backed up under load, lost with all its volumes, and restored into a cluster of a different size.
//!
//! `cluster` creates the `KeyValueCluster` `kv` in a namespace of its own, and `load` starts a workload on it. The workload's *ledger*
//! records its acknowledged writes, which must all be readable after a restore.

use crate::harness::{WAIT_TIMEOUT, clean_up, cluster, load, manifest};
use annulus_operator::crd::{JobPhase, KeyValueCluster, KeyValueClusterStatus};
use annulus_tests::kvc::{Kvc, kubectl_ok, sibling_binary};
use annulus_tests::workload::{self, connect};
use anyhow::{Context, ensure};
use redis::AsyncCommands;
use redis::aio::ConnectionManager;
use std::sync::atomic::Ordering;
use std::time::Instant;
use tokio::process::Command;

/// The PVC that holds the backups.
const ARCHIVE_PVC: &str = "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: archive}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

/// Keys of types that the workload does not write: for each key, a command that writes it and a command that reads it.
pub const TYPED_KEYS: [(&str, &str); 6] = [
    ("HSET h a 1 b 2", "HGETALL h"),
    ("RPUSH l x y z", "LRANGE l 0 -1"),
    ("SADD s a b c", "SMEMBERS s"),
    ("ZADD z 1 a 2.5 b", "ZRANGE z 0 -1 WITHSCORES"),
    ("XADD x 5-1 field value", "XRANGE x - +"),
    ("SET expires value PXAT 4000000000000", "PEXPIRETIME expires"),
];

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn backup_under_load_restores_into_a_cluster_of_another_size() -> anyhow::Result<()> {
    let kvc = cluster("backups", 3, "backup: {to: pvc://archive/kv, keep: 3}").await?;
    kubectl_ok(&["-n", &kvc.namespace, "apply", "-f", "-"], ARCHIVE_PVC).await?;
    let (addresses, workload) = load(&kvc).await?;
    let mut client = connect(&addresses[0]).await?;
    for (write, _) in TYPED_KEYS {
        execute(&mut client, write).await?;
    }
    client.set::<_, _, ()>("cart:1", "three pears").await?;
    let started = Instant::now();
    // Setting `now` requests a backup with that name.
    kvc.patch(r#"{"spec": {"backup": {"now": "under-load"}}}"#).await?;
    kvc.wait_until("backed up", WAIT_TIMEOUT, |cluster| is_backed_up(cluster, "under-load")).await?;
    println!("backed up under load after {:.0} s", started.elapsed().as_secs_f64());
    let failed = workload.counters.failed.load(Ordering::Relaxed);
    ensure!(failed == 0, "{failed} requests failed: {:?}", workload.counters.last_error);

    let ledger = workload.stop().await?;
    client.set::<_, _, ()>("cart:1", "nothing").await?;
    println!("{}", run_plugin(&kvc, &["backup", "kv", "--name", "at-rest"]).await?);
    let backups = run_plugin(&kvc, &["backups", "kv"]).await?;
    println!("{backups}");
    ensure!(backups.contains("under-load") && backups.contains("at-rest"), "not all backups are listed");
    let (typed_values, key_count) = (read_typed_keys(&mut client).await?, execute(&mut client, "DBSIZE").await?);

    // Delete everything except the PVC with the backups.
    kubectl_ok(&["-n", &kvc.namespace, "delete", "kvc", "kv", "--wait=true", "--timeout=120s"], "").await?;
    let volumes = ["-n", &kvc.namespace, "delete", "pvc", "-l", "annulus.dev/cluster=kv", "--timeout=120s"];
    kubectl_ok(&volumes, "").await?;

    let spec = "replicas: 5\npartitions: 64\nstorage: {size: 1Gi}\nbackup: {to: pvc://archive/kv}\n\
                restore: {from: pvc://archive/kv/latest}";
    let started = Instant::now();
    kvc.apply(&manifest("kv", spec)).await?;
    let is_restoring = |cluster: &KeyValueCluster| {
        cluster.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Restoring"))
    };
    kvc.wait_until("restoring", WAIT_TIMEOUT, is_restoring).await?;
    kvc.wait_until_settled(5, WAIT_TIMEOUT).await?;
    println!("restored after {:.0} s", started.elapsed().as_secs_f64());
    // `None` selects the address of the cluster's Service.
    let addresses = vec![kvc.address_with_credentials(None).await?];
    let mut client = connect(&addresses[0]).await?;
    let tally = workload::verify(&addresses, &ledger).await?;
    ensure!(tally.acknowledged > 0 && tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    ensure!(execute(&mut client, "DBSIZE").await? == key_count, "the number of keys differs");
    ensure!(read_typed_keys(&mut client).await? == typed_values, "the values of TYPED_KEYS differ");

    let restore = ["restore", "kv", "--from", "under-load", "--keys", "cart:*"];
    println!("{}", run_plugin(&kvc, &restore).await?);
    ensure!(client.get::<_, String>("cart:1").await? == "three pears");
    ensure!(read_typed_keys(&mut client).await? == typed_values, "more was restored than was requested");

    client.del::<_, ()>("cart:1").await?;
    // This is one of the workload's keys, so the backup has an older value for it.
    client.set::<_, _, ()>("item:0:0", "newer").await?;
    println!("{}", run_plugin(&kvc, &["restore", "kv", "--from", "under-load", "--only-missing"]).await?);
    ensure!(client.get::<_, String>("cart:1").await? == "three pears");
    ensure!(client.get::<_, String>("item:0:0").await? == "newer", "a newer write was replaced");
    clean_up(&kvc).await
}

/// Deletes all volumes, takes more backups of the now empty cluster, and then runs exactly the commands that the status recommends.
#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn lost_data_is_restored_from_the_last_backup_before_the_loss() -> anyhow::Result<()> {
    let kvc = cluster("lost-and-restored", 3, "backup: {to: pvc://archive/kv, keep: 2}").await?;
    kubectl_ok(&["-n", &kvc.namespace, "apply", "-f", "-"], ARCHIVE_PVC).await?;
    let (addresses, workload) = load(&kvc).await?;
    let ledger = workload.stop().await?;
    println!("{}", run_plugin(&kvc, &["backup", "kv", "--name", "whole"]).await?);
    let everything = ["-n", &kvc.namespace, "delete", "--wait=false", "pvc,pod", "-l", "annulus.dev/cluster=kv"];
    kubectl_ok(&everything, "").await?;
    // Wait until `status.waiting` has only one message left. It reports the loss, and contains the commands for recovery.
    let is_serving = |status: &KeyValueClusterStatus| {
        status.ready_replicas == 3 && status.lost_data.is_some() && status.waiting.len() == 1
    };
    let lost =
        kvc.wait_until("serving again", WAIT_TIMEOUT, |kvc| kvc.status.as_ref().is_some_and(is_serving)).await?;
    for name in ["rest-1", "rest-2", "rest-3"] {
        println!("{}", run_plugin(&kvc, &["backup", "kv", "--name", name]).await?);
    }
    let backups = run_plugin(&kvc, &["backups", "kv"]).await?;
    println!("{backups}");
    // `keep: 2` has pruned `rest-1`, but not the last backup from before the loss.
    ensure!(backups.contains("whole") && !backups.contains("rest-1") && backups.contains("after data loss"));

    let message = lost.status.context("the cluster has no status")?.waiting.concat();
    let commands = message.split("kubectl annulus ").skip(1).map(|rest| {
        rest.split([',', ';']).next().and_then(|command| command.split(" --namespace").next()).unwrap_or_default()
    });
    for command in commands {
        println!(
            "kubectl annulus {command}: {}",
            run_plugin(&kvc, &command.split(' ').collect::<Vec<_>>()).await?
        );
    }
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    let tally = workload::verify(&addresses, &ledger).await?;
    ensure!(tally.acknowledged > 0 && tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    clean_up(&kvc).await
}

/// Whether the backup with this name has succeeded. If it fails, the caller's wait times out and prints the status, which has the
/// reason.
pub fn is_backed_up(cluster: &KeyValueCluster, name: &str) -> bool {
    let backup = cluster.status.as_ref().and_then(|status| status.backup.as_ref());
    let done = backup.and_then(|backup| backup.last_success.as_ref());
    done.is_some_and(|done| done.phase == JobPhase::Succeeded && done.name.as_deref() == Some(name))
}

pub async fn read_typed_keys(client: &mut ConnectionManager) -> anyhow::Result<Vec<String>> {
    let mut read = Vec::new();
    for (_, command) in TYPED_KEYS {
        read.push(execute(client, command).await?);
    }
    Ok(read)
}

/// Executes a command and formats its reply. The members of a set are sorted.
pub async fn execute(client: &mut ConnectionManager, command: &str) -> anyhow::Result<String> {
    let mut words = command.split(' ');
    let mut request = redis::cmd(words.next().unwrap_or_default());
    for word in words {
        request.arg(word);
    }
    let reply: redis::Value = request.query_async(client).await?;
    Ok(match reply {
        redis::Value::Array(items) if command.starts_with("SMEMBERS") => {
            let mut items: Vec<String> = items.iter().map(|item| format!("{item:?}")).collect();
            items.sort();
            items.join(" ")
        }
        reply => format!("{reply:?}"),
    })
}

/// Runs `kubectl annulus`, and returns its output.
pub async fn run_plugin(kvc: &Kvc, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(sibling_binary("kubectl-annulus")?);
    let output = command.args(["--namespace", &kvc.namespace]).args(arguments).output().await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "kubectl annulus {} failed: {stderr}", arguments.join(" "));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn plugin_asks_before_it_replaces_keys_stops_on_ctrl_c_and_prints_the_undo() -> anyhow::Result<()> {
    let kvc = cluster("undo", 3, "backup: {to: pvc://archive/kv, continuous: {interval: 30s}}").await?;
    kubectl_ok(&["-n", &kvc.namespace, "apply", "-f", "-"], ARCHIVE_PVC).await?;
    let mut client = connect(&kvc.address_with_credentials(None).await?).await?;
    client.set::<_, _, ()>("key", "old").await?;
    kvc.wait_until("archived", WAIT_TIMEOUT, crate::quotas::is_archived).await?;
    run_plugin(&kvc, &["backup", "kv"]).await?;
    client.set::<_, _, ()>("key", "new").await?;
    let plugin = sibling_binary("kubectl-annulus")?;
    let restore = format!("{} --namespace undo restore kv --keys key", plugin.display());
    let shell = async |line: String| {
        let output = Command::new("sh").args(["-c", &format!("{line} 2>&1")]).output().await?;
        anyhow::Ok(String::from_utf8(output.stdout)?)
    };
    let declined = shell(format!("echo n | script --quiet --command '{restore}' /dev/null")).await?;
    ensure!(
        ["of this cluster", "Restore, and replace 1 keys?", "cancelled"]
            .iter()
            .all(|text| declined.contains(text)),
        "{declined}"
    );
    let interrupted = shell(format!("timeout --signal INT 1 {restore}")).await?;
    tokio::time::sleep(std::time::Duration::from_secs(40)).await;
    ensure!(interrupted.contains("cancelled") && client.get::<_, String>("key").await? == "new", "{interrupted}");

    let accepted = shell(format!("echo y | script --quiet --command '{restore}' /dev/null")).await?;
    ensure!(client.get::<_, String>("key").await? == "old", "{accepted}");
    let undo = accepted.rsplit("to undo, run kubectl annulus").next().unwrap_or_default().trim();
    ensure!(undo.contains("restore kv --namespace undo --until"), "{accepted}");
    let undone = shell(format!("{} {undo}", plugin.display())).await?;
    ensure!(client.get::<_, String>("key").await? == "new", "{undone}");
    clean_up(&kvc).await
}
