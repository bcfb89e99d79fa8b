//! Tests with a spare host. The first two replace every host under load, as managed Kubernetes does: it adds a host, drains an old one,
//! and deletes it at once.

mod successors;

use crate::failure_domains::clients::Acknowledged;
use crate::harness::{
    WAIT_TIMEOUT, clean_up, cluster, eventually, kill_operator, load, verify_without_errors, wait_for_condition,
};
use crate::hosts;
use annulus_tests::kvc::kubectl_ok;
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// The hosts are replaced in a cycle: each deleted one returns empty as the next spare.
const HOSTS: [&str; 4] = ["node-4", "node-1", "node-2", "node-3"];

#[tokio::test]
#[ignore = "needs a Kubernetes: make provider"]
async fn provider_replaces_the_hosts_of_three_pods() -> anyhow::Result<()> {
    replace_all_hosts(3).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make provider"]
async fn provider_replaces_the_hosts_of_six_pods() -> anyhow::Result<()> {
    replace_all_hosts(6).await
}

async fn replace_all_hosts(replicas: i32) -> anyhow::Result<()> {
    hosts::require_local()?;
    kubectl_ok(&["cordon", HOSTS[0]], "").await?;
    let kvc = cluster(&format!("provider-{replicas}"), replicas, "").await?;
    kvc.patch(r#"{"spec": {"storage": {"onHostChange": "Rebuild"}}}"#).await?;
    let (addresses, workload) = load(&kvc).await?;
    kubectl_ok(&[&["cordon"], &HOSTS[1..]].concat(), "").await?;
    kubectl_ok(&["uncordon", HOSTS[0]], "").await?;
    for host in &HOSTS[1..] {
        let started = Instant::now();
        // A provider would force the drain after its timeout.
        kubectl_ok(&["drain", host, "--force", "--delete-emptydir-data", "--timeout=240s"], "").await?;
        println!("{host} was drained in {} s", started.elapsed().as_secs());
        hosts::lose(host).await?;
        // Unlike a provider, the test reuses the host's name, so no claim may still refer to it.
        eventually(async || {
            let path = r"jsonpath={.items[*].metadata.annotations.volume\.kubernetes\.io/selected-node}";
            let used = kubectl_ok(&["-n", &kvc.namespace, "get", "pvc", "-o", path], "").await?;
            ensure!(!used.contains(host), "{:?}", kvc.get().await?.status.map(|status| status.waiting));
            Ok(())
        })
        .await?;
        hosts::start_empty(host).await?;
    }
    kvc.wait_until_settled(replicas, WAIT_TIMEOUT).await?;
    wait_for_condition(&kvc, "FaultTolerant", "True").await?;
    verify_without_errors(&addresses, workload).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make provider"]
async fn host_can_crash_while_three_pods_change_their_volumes() -> anyhow::Result<()> {
    hosts::require_local()?;
    let kvc = cluster("hand-off", 3, "rebalance: {maxBytesPerSecond: 65536}").await?;
    let (addresses, workload) = load(&kvc).await?;
    kvc.patch(r#"{"spec": {"storage": {"size": "768Mi"}}}"#).await?;
    wait_for_condition(&kvc, "Rebalancing", "True").await?;
    verify_without_errors(&addresses, workload).await?;
    let mut pods = hosts::pods_by_host(&kvc).await?.into_iter();
    let (host, _) = pods.find(|(_, pods)| pods == &["kv-1"]).context("kv-1 shares its host")?;
    let mut writes = Acknowledged::default();
    let crash = async {
        hosts::crash(&host).await?;
        tokio::time::sleep(Duration::from_secs(15)).await;
        ensure!(kvc.ring().await?.target.is_some(), "the hand-off finished before the crash");
        hosts::start(&host).await
    };
    writes.write_during(&kvc, &host, crash).await?;
    kvc.patch(r#"{"spec": {"rebalance": null}}"#).await?;
    kvc.wait_until_settled(3, 3 * WAIT_TIMEOUT).await?;
    eventually(async || {
        let path = "jsonpath={.items[*].spec.resources.requests.storage}";
        let sizes = kubectl_ok(&["-n", &kvc.namespace, "get", "pvc", "-o", path], "").await?;
        ensure!(sizes == "768Mi 768Mi 768Mi", "{sizes}");
        Ok(())
    })
    .await?;
    writes.verify(&kvc).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make provider"]
async fn pods_of_the_production_example_resume_beside_an_empty_host() -> anyhow::Result<()> {
    let example = include_str!("../../examples/production.yaml").replace("sessions", "kv");
    let example = kubectl_ok(&["create", "--dry-run=client", "-o", "json", "-f", "-"], &example).await?;
    let template = serde_json::from_str::<Value>(&example)?["spec"]["podTemplate"].take();
    kubectl_ok(&["cordon", HOSTS[0]], "").await?;
    let kvc = cluster("resume", 6, &format!("podTemplate: {template}")).await;
    kubectl_ok(&["uncordon", HOSTS[0]], "").await?;
    let kvc = kvc?;
    kvc.patch(&json!({"spec": {"hibernate": true}}).to_string()).await?;
    wait_for_condition(&kvc, "Ready", "True Hibernated").await?;
    kvc.patch(&json!({"spec": {"hibernate": null}}).to_string()).await?;
    kvc.wait_until_settled(6, WAIT_TIMEOUT).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make provider"]
async fn countdown_to_a_replacement_survives_restarts_of_the_operator() -> anyhow::Result<()> {
    hosts::require_local()?;
    let kvc = cluster("countdown", 3, "replaceAfter: 60s").await?;
    let ((host, pods), ring) = (hosts::most_crowded(&kvc).await?, kvc.ring().await?);
    hosts::lose(&host).await?;
    let restarts = async {
        loop {
            tokio::time::sleep(Duration::from_secs(40)).await;
            kill_operator().await?;
        }
    };
    let replaced = tokio::select! {
        replaced = hosts::wait_until_replaced(&kvc, &pods, &ring) => replaced,
        error = restarts => error,
    };
    hosts::start_empty(&host).await?;
    replaced?;
    clean_up(&kvc).await
}
