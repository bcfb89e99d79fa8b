//! A cluster is backed up under load, lost with all its volumes, and restored into a cluster of a different size.

use crate::harness::{LIMIT, clean_up, cluster, load, manifest};
use annulus_operator::crd::{JobPhase, KeyValueCluster, KeyValueClusterStatus};
use annulus_tests::kvc::{Kvc, kubectl_ok, sibling_binary};
use annulus_tests::workload::{self, connect};
use anyhow::{Context, ensure};
use redis::AsyncCommands;
use redis::aio::ConnectionManager;
use std::sync::atomic::Ordering;
use std::time::Instant;
use tokio::process::Command;

const CLAIM: &str = "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: archive}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

/// Keys of types that the workload does not write: the command that writes each, and the one that reads it.
pub const OTHERS: [(&str, &str); 6] = [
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
    kubectl_ok(&["-n", &kvc.namespace, "apply", "-f", "-"], CLAIM).await?;
    let (addresses, workload) = load(&kvc).await?;
    let mut client = connect(&addresses[0]).await?;
    for (write, _) in OTHERS {
        say(&mut client, write).await?;
    }
    client.set::<_, _, ()>("cart:1", "three pears").await?;
    let began = Instant::now();
    kvc.patch(r#"{"spec": {"backup": {"now": "under-load"}}}"#).await?;
    kvc.until("backed up", LIMIT, |cluster| backed_up(cluster, "under-load")).await?;
    println!("backed up under load after {:.0} s", began.elapsed().as_secs_f64());
    let failed = workload.counters.failed.load(Ordering::Relaxed);
    ensure!(failed == 0, "{failed} requests failed: {:?}", workload.counters.last_error);

    let ledger = workload.stop().await?;
    client.set::<_, _, ()>("cart:1", "nothing").await?;
    println!("{}", annulus(&kvc, &["backup", "kv", "--name", "at-rest"]).await?);
    let backups = annulus(&kvc, &["backups", "kv"]).await?;
    println!("{backups}");
    ensure!(backups.contains("under-load") && backups.contains("at-rest"), "not all backups are listed");
    let (before, keys) = (others(&mut client).await?, say(&mut client, "DBSIZE").await?);

    // Delete everything except the claim with the backups.
    kubectl_ok(&["-n", &kvc.namespace, "delete", "kvc", "kv", "--wait=true", "--timeout=120s"], "").await?;
    let volumes = ["-n", &kvc.namespace, "delete", "pvc", "-l", "annulus.dev/cluster=kv", "--timeout=120s"];
    kubectl_ok(&volumes, "").await?;

    let spec = "replicas: 5\npartitions: 64\nstorage: {size: 1Gi}\nbackup: {to: pvc://archive/kv}\n\
                restore: {from: pvc://archive/kv/latest}";
    let began = Instant::now();
    kvc.apply(&manifest("kv", spec)).await?;
    let closed = |cluster: &KeyValueCluster| {
        cluster.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Restoring"))
    };
    kvc.until("restoring", LIMIT, closed).await?;
    kvc.settled(5, LIMIT).await?;
    println!("restored after {:.0} s", began.elapsed().as_secs_f64());
    let addresses = vec![kvc.login(None).await?];
    let mut client = connect(&addresses[0]).await?;
    let tally = workload::verify(&addresses, &ledger).await?;
    ensure!(tally.acknowledged > 0 && tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    ensure!(say(&mut client, "DBSIZE").await? == keys, "another number of keys");
    ensure!(others(&mut client).await? == before, "items of other types differ");

    let restore = ["restore", "kv", "--from", "under-load", "--keys", "cart:*"];
    println!("{}", annulus(&kvc, &restore).await?);
    ensure!(client.get::<_, String>("cart:1").await? == "three pears");
    ensure!(others(&mut client).await? == before, "more was restored than was asked for");

    client.del::<_, ()>("cart:1").await?;
    client.set::<_, _, ()>("item:0:0", "newer").await?;
    println!("{}", annulus(&kvc, &["restore", "kv", "--from", "under-load", "--only-missing"]).await?);
    ensure!(client.get::<_, String>("cart:1").await? == "three pears");
    ensure!(client.get::<_, String>("item:0:0").await? == "newer", "a newer write was replaced");
    clean_up(&kvc).await
}

/// Follows the status message's instructions after a total data loss exactly, while backups continue.
#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn lost_data_is_restored_from_the_last_backup_before_the_loss() -> anyhow::Result<()> {
    let kvc = cluster("lost-and-restored", 3, "backup: {to: pvc://archive/kv, keep: 2}").await?;
    kubectl_ok(&["-n", &kvc.namespace, "apply", "-f", "-"], CLAIM).await?;
    let (addresses, workload) = load(&kvc).await?;
    let ledger = workload.stop().await?;
    println!("{}", annulus(&kvc, &["backup", "kv", "--name", "whole"]).await?);
    let everything = ["-n", &kvc.namespace, "delete", "--wait=false", "pvc,pod", "-l", "annulus.dev/cluster=kv"];
    kubectl_ok(&everything, "").await?;
    let serves = |status: &KeyValueClusterStatus| {
        status.ready_replicas == 3 && status.lost_data.is_some() && status.waiting.len() == 1
    };
    let lost = kvc.until("served again", LIMIT, |kvc| kvc.status.as_ref().is_some_and(serves)).await?;
    for name in ["rest-1", "rest-2", "rest-3"] {
        println!("{}", annulus(&kvc, &["backup", "kv", "--name", name]).await?);
    }
    let backups = annulus(&kvc, &["backups", "kv"]).await?;
    println!("{backups}");
    ensure!(backups.contains("whole") && !backups.contains("rest-1") && backups.contains("after data loss"));

    let said = lost.status.context("it has no status")?.waiting.concat();
    let commands = said.split("kubectl annulus ").skip(1).map(|rest| {
        rest.split([',', ';']).next().and_then(|command| command.split(" --namespace").next()).unwrap_or_default()
    });
    for command in commands {
        println!("kubectl annulus {command}: {}", annulus(&kvc, &command.split(' ').collect::<Vec<_>>()).await?);
    }
    kvc.settled(3, LIMIT).await?;
    let tally = workload::verify(&addresses, &ledger).await?;
    ensure!(tally.acknowledged > 0 && tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    clean_up(&kvc).await
}

/// Whether the backup with this name has succeeded. After a failure this stays false, so the test times out with a status that
/// says why.
pub fn backed_up(cluster: &KeyValueCluster, name: &str) -> bool {
    let backup = cluster.status.as_ref().and_then(|status| status.backup.as_ref());
    let done = backup.and_then(|backup| backup.last_success.as_ref());
    done.is_some_and(|done| done.phase == JobPhase::Succeeded && done.name.as_deref() == Some(name))
}

pub async fn others(client: &mut ConnectionManager) -> anyhow::Result<Vec<String>> {
    let mut read = Vec::new();
    for (_, command) in OTHERS {
        read.push(say(client, command).await?);
    }
    Ok(read)
}

/// Executes a command and formats its reply. The members of a set are sorted.
pub async fn say(client: &mut ConnectionManager, command: &str) -> anyhow::Result<String> {
    let mut words = command.split(' ');
    let mut request = redis::cmd(words.next().unwrap_or_default());
    for word in words {
        request.arg(word);
    }
    let answer: redis::Value = request.query_async(client).await?;
    Ok(match answer {
        redis::Value::Array(items) if command.starts_with("SMEMBERS") => {
            let mut items: Vec<String> = items.iter().map(|item| format!("{item:?}")).collect();
            items.sort();
            items.join(" ")
        }
        answer => format!("{answer:?}"),
    })
}

/// Runs `kubectl annulus`, and returns its output.
pub async fn annulus(kvc: &Kvc, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(sibling_binary("kubectl-annulus")?);
    let output = command.args(["--namespace", &kvc.namespace]).args(arguments).output().await?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "kubectl annulus {} failed: {said}", arguments.join(" "));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
