//! A standby cluster applies the primary's backups and is promoted: in a planned switchover, and after the primary is lost.

use crate::backups::{OTHERS, annulus, backed_up, others, say};
use crate::harness::{LIMIT, clean_up, cluster, delete_pod, fresh_namespace, load, manifest, processes};
use crate::hosts;
use annulus_operator::crd::{KeyValueCluster, KeyValueClusterStatus};
use annulus_tests::kvc::{Kvc, kubectl_ok};
use annulus_tests::promise::{self, Held, Writers, now_ms, rounds};
use annulus_tests::ring::signal;
use annulus_tests::workload::{self, connect};
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

pub const CLAIM: &str = "apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: archive}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn standby_applies_backups_and_is_promoted() -> anyhow::Result<()> {
    let first = cluster("following", 3, "backup: {to: pvc://archive/kv, keep: 3}").await?;
    kubectl_ok(&["-n", &first.namespace, "apply", "-f", "-"], CLAIM).await?;
    let (addresses, workload) = load(&first).await?;
    let mut client = connect(&addresses[0]).await?;
    say(&mut client, "SET cart:1 pears").await?;
    println!("{}", annulus(&first, &["backup", "kv"]).await?);

    let second = Kvc::new(first.client(), &first.namespace, "second");
    let spec =
        "replicas: 3\npartitions: 64\nstorage: {size: 1Gi}\nrestore: {from: pvc://archive/kv, follow: true}";
    second.apply(&manifest("second", spec)).await?;
    let following = second.until("following", LIMIT, |cluster| has_phase(cluster, "Following")).await?;
    ensure!(is(&following, "Ready") && !is(&following, "Available"), "{:?}", following.status);

    for (write, _) in OTHERS {
        say(&mut client, write).await?;
    }
    let ledger = workload.stop().await?;
    say(&mut client, "DEL cart:1").await?;
    println!("{}", annulus(&first, &["backup", "kv", "--name", "last"]).await?);
    let (before, keys) = (others(&mut client).await?, say(&mut client, "DBSIZE").await?);
    second.patch(r#"{"spec": {"restore": {"from": "pvc://archive/kv/last", "follow": null}}}"#).await?;
    second.settled(3, LIMIT).await?;
    let addresses = vec![second.login(None).await?];
    let mut there = connect(&addresses[0]).await?;
    ensure!(say(&mut there, "DBSIZE").await? == keys, "another number of keys");
    ensure!(others(&mut there).await? == before, "items of other types differ");
    ensure!(say(&mut there, "EXISTS cart:1").await? == "int(0)", "it was deleted");
    let tally = workload::verify(&addresses, &ledger).await?;
    ensure!(tally.acknowledged > 0 && tally.lost == 0 && tally.wrong == 0, "{tally:?}");

    println!("{}", annulus(&first, &["backup", "kv"]).await?);
    let closed = first.until("closed", LIMIT, |cluster| !is(cluster, "Available")).await?;
    let said = closed.status.context("it has no status")?.waiting.concat();
    ensure!(said.contains("records a failover to"), "{said}");
    let until_gone = Instant::now() + LIMIT;
    while say(&mut client, "PING").await.is_ok() {
        ensure!(Instant::now() < until_gone, "a client of the first cluster is still connected");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    kubectl_ok(&["-n", &second.namespace, "delete", "kvc", "second", "--wait=true", "--timeout=120s"], "").await?;
    clean_up(&first).await
}

/// In each round, the promoted cluster is the next to be lost. `FOLLOW_ROUNDS` sets the number of rounds.
#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn a_region_is_lost_under_load_and_the_other_one_keeps_its_promise() -> anyhow::Result<()> {
    const NAMESPACE: &str = "regions";
    if !hosts::can_be_lost() {
        return Ok(());
    }
    fresh_namespace(NAMESPACE).await?;
    kubectl_ok(&["-n", NAMESPACE, "apply", "-f", "-"], CLAIM).await?;
    let client = kube::Client::try_default().await?;
    let create = async |number: u32, more: &str| {
        let kvc = Kvc::new(client.clone(), NAMESPACE, &format!("region-{number}"));
        let backup = format!("backup: {{to: pvc://archive/{}, keep: 3}}", kvc.name);
        let spec = format!("replicas: 3\npartitions: 16\nstorage: {{size: 1Gi}}\n{backup}\n{more}");
        kvc.apply(&manifest(&kvc.name, &spec)).await.map(|()| kvc)
    };
    let mut first = create(0, "").await?;
    first.settled(3, LIMIT).await?;
    for round in 1..=rounds()? {
        let second =
            create(round, &format!("restore: {{from: pvc://archive/{}, follow: true}}", first.name)).await?;
        println!("round {round}: {}", lose_a_region(&first, &second).await?);
        first = second;
    }
    clean_up(&first).await
}

/// Kills the primary under load, promotes the standby, and returns a summary of the measurements.
async fn lose_a_region(first: &Kvc, second: &Kvc) -> anyhow::Result<String> {
    let address = first.login(None).await?;
    redis::cmd("FLUSHALL").exec(&mut promise::connect(&address)?)?;
    let writers = Writers::start(&[address])?;
    let mut asked_ms = 0;
    let lost = async {
        second.until("following", LIMIT, |cluster| has_phase(cluster, "Following")).await?;
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..20_000))).await;
        anyhow::Ok(())
    };
    tokio::select! {
        lost = lost => lost?,
        failed = back_up(first, &mut asked_ms) => failed?,
    }
    let (lost_ms, killed) = (now_ms()?, processes(first).await?);
    ensure!(killed.len() >= 3, "only {} processes of the first cluster were found", killed.len());
    // Ignore errors, because a backup process may have exited since.
    killed.iter().for_each(|(pid, _)| drop(signal(*pid, Signal::SIGKILL)));
    let written = writers.end()?;
    remove(first).await?;

    let (told_ms, address) = (up_to_ms(&second.get().await?)?, second.login(None).await?);
    ensure!(promise::connect(&address).is_err(), "a client is let in while the cluster follows");
    let switched = Instant::now();
    second.patch(r#"{"spec": {"restore": {"follow": null}}}"#).await?;
    // The guarantee must hold for the very first client.
    let held = loop {
        if let Ok(mut client) = promise::connect(&address) {
            break Held::read(&mut client)?;
        }
        ensure!(switched.elapsed() < LIMIT, "clients are not let in: {:?}", second.get().await?.status);
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let switch_seconds = switched.elapsed().as_secs();
    let up_to_ms = up_to_ms(&second.settled(3, LIMIT).await?)?;
    ensure!(up_to_ms >= told_ms, "it has gone back from {told_ms} to {up_to_ms}");
    ensure!(
        up_to_ms / 1000 >= asked_ms / 1000,
        "a backup after {asked_ms} is complete, but it has one of {up_to_ms}"
    );
    written.check(&held, up_to_ms)?;
    Ok(format!(
        "{:.0} changes a second, {} processes killed, {} s lost, clients let in after {switch_seconds} s",
        written.rate,
        killed.len(),
        lost_ms.saturating_sub(up_to_ms) / 1000
    ))
}

/// Takes backups continuously. Sets `asked_ms` to the time at which the last completed backup was requested.
async fn back_up(kvc: &Kvc, asked_ms: &mut u64) -> anyhow::Result<()> {
    loop {
        let at_ms = now_ms()?;
        kvc.patch(&format!(r#"{{"spec": {{"backup": {{"now": "at-{at_ms}"}}}}}}"#)).await?;
        kvc.until("backed up", LIMIT, |cluster| backed_up(cluster, &format!("at-{at_ms}"))).await?;
        *asked_ms = at_ms;
    }
}

/// Deletes a cluster with its pods and volumes, so that no part of it restarts.
async fn remove(kvc: &Kvc) -> anyhow::Result<()> {
    let own = format!("annulus.dev/cluster={}", kvc.name);
    kubectl_ok(&["-n", &kvc.namespace, "delete", "kvc", &kvc.name, "--timeout=120s"], "").await?;
    delete_pod(&kvc.namespace, &["-l", &own]).await?;
    kubectl_ok(&["-n", &kvc.namespace, "delete", "pvc", "-l", &own, "--wait=false"], "").await.map(drop)
}

/// Returns the recovery point, `status.restore.upTo`, in milliseconds since 1970.
fn up_to_ms(cluster: &KeyValueCluster) -> anyhow::Result<u64> {
    let restore = cluster.status.as_ref().and_then(|status| status.restore.as_ref());
    let up_to = restore.and_then(|restore| restore.up_to.as_ref()).context("the status has no upTo")?;
    Ok(u64::try_from(up_to.0.as_millisecond())?)
}

pub fn has_phase(cluster: &KeyValueCluster, phase: &str) -> bool {
    cluster.status.as_ref().is_some_and(|status: &KeyValueClusterStatus| status.phase.as_deref() == Some(phase))
}

pub fn is(cluster: &KeyValueCluster, condition: &str) -> bool {
    let conditions = cluster.status.iter().flat_map(|status| &status.conditions);
    conditions.into_iter().any(|found| found.type_ == condition && found.status == "True")
}
