//! Simulates the permanent loss of hosts (Kubernetes nodes), together with their volumes. This works only in the local Kubernetes
//! cluster that the scripts in `tests/cluster` run. A `Kvc` is a test's handle to a `KeyValueCluster`.

use crate::harness::{WAIT_TIMEOUT, delete_pod};
use annulus_operator::crd::KeyValueCluster;
use annulus_tests::kvc::{Kvc, kubectl_ok};
use anyhow::{Context, ensure};
use dynamo::ring::Ring;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::process::Command;

/// Fails unless the hosts are processes on this machine.
pub fn require_local() -> anyhow::Result<()> {
    let is_local = std::env::var("ANNULUS_TARGET").as_deref() == Ok("local");
    ensure!(is_local, "this test needs the Kubernetes of tests/cluster; run it with ANNULUS_TARGET=local");
    Ok(())
}

/// Crashes a host, and deletes its Node object to signal that it will not return.
pub async fn lose(name: &str) -> anyhow::Result<()> {
    let no_stdin = "";
    crash(name).await?;
    kubectl_ok(&["delete", "node", name, "--wait=true", "--timeout=60s"], no_stdin).await.map(drop)
}

/// Kills all processes of a host.
pub async fn crash(name: &str) -> anyhow::Result<()> {
    run_node_script("crash", name).await
}

/// Destroys the volumes of `pods`, and waits until their nodes have been rebuilt.
pub async fn destroy_volumes(kvc: &Kvc, pods: &[String]) -> anyhow::Result<()> {
    let ring = kvc.ring().await?;
    for pod in pods {
        kubectl_ok(&["-n", &kvc.namespace, "delete", "pvc", &format!("data-{pod}"), "--wait=false"], "").await?;
    }
    delete_pod(&kvc.namespace, &pods.iter().map(String::as_str).collect::<Vec<_>>()).await?;
    wait_until_replaced(kvc, pods, &ring).await?;
    let is_rebuilt =
        |cluster: &KeyValueCluster| cluster.status.as_ref().is_some_and(|status| status.rebalance.is_none());
    kvc.wait_until("rebuilt", WAIT_TIMEOUT, is_rebuilt).await.map(drop)
}

/// Starts a crashed or removed host again.
pub async fn start(name: &str) -> anyhow::Result<()> {
    run_node_script("start", name).await
}

/// Starts a removed host again as a new one, without its volumes.
pub async fn start_empty(name: &str) -> anyhow::Result<()> {
    run_node_script("erase", name).await?;
    start(name).await
}

/// Waits until each of `lost_pods` is in the ring with another incarnation than in `old_ring`.
pub async fn wait_until_replaced(kvc: &Kvc, lost_pods: &[String], old_ring: &Ring) -> anyhow::Result<()> {
    let incarnation = |ring: &Ring, pod: &str| {
        ring.members.iter().find(|member| member.name == pod).map(|member| member.incarnation)
    };
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        if let Ok(ring) = kvc.ring().await {
            let is_replaced = |pod: &String| {
                incarnation(&ring, pod).is_some_and(|current| Some(current) != incarnation(old_ring, pod))
            };
            if lost_pods.iter().all(is_replaced) {
                return Ok(());
            }
        }
        ensure!(
            Instant::now() < deadline,
            "{lost_pods:?} were not recreated; waiting: {:?}",
            kvc.get().await?.status.map(|status| status.waiting)
        );
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Returns the host with the most pods, and the names of those pods.
pub async fn most_crowded(kvc: &Kvc) -> anyhow::Result<(String, Vec<String>)> {
    pods_by_host(kvc).await?.into_iter().max_by_key(|(_, pods)| pods.len()).context("no pods")
}

/// Returns the names of the pods on each host.
pub async fn pods_by_host(kvc: &Kvc) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
    let mut hosts: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for pod in kvc.pods().await? {
        let host = pod.spec.and_then(|spec| spec.node_name).context("a pod without a host")?;
        hosts.entry(host).or_default().extend(pod.metadata.name);
    }
    Ok(hosts)
}

async fn run_node_script(action: &str, name: &str) -> anyhow::Result<()> {
    let script = std::path::absolute("cluster/node.sh")?;
    run_outside(&[&script.to_string_lossy(), action, name]).await
}

/// Runs a command where the hosts run. This test runs inside the cluster's network namespace, so `nsenter` starts the command in the
/// namespaces of the process `ANNULUS_OUTSIDE_PID`.
pub async fn run_outside(arguments: &[&str]) -> anyhow::Result<()> {
    let outside_pid = std::env::var("ANNULUS_OUTSIDE_PID").context("not run by in-cluster.sh")?;
    let mut command = Command::new("nsenter");
    command.args([format!("--net=/proc/{outside_pid}/ns/net"), format!("--mount=/proc/{outside_pid}/ns/mnt")]);
    let status = command.arg("--").args(arguments).status().await.context("starting nsenter")?;
    ensure!(status.success(), "{arguments:?} failed");
    Ok(())
}
