//! Upgrades a cluster under load while one pod gets too little CPU time, before and after its restart.

use crate::harness::{
    Failures, WAIT_TIMEOUT, clean_up, cluster, fresh_namespace, load, manifest, node_process, verify,
    wait_for_condition,
};
use annulus_tests::kvc::{Kvc, kubectl_ok};
use anyhow::ensure;
use kube::ResourceExt;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// If this pod were healthy, it would restart last.
const SICK_POD: &str = "kv-0";
const STOPPED_FOR: Duration = Duration::from_millis(500);
const RUNNING_FOR: Duration = Duration::from_millis(50);

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn starved_pod_is_reported_and_does_not_block_an_upgrade() -> anyhow::Result<()> {
    let kvc = cluster("sick", 3, "").await?;
    let (addresses, workload) = load(&kvc).await?;
    tokio::select! {
        never = starve(&kvc) => match never {},
        result = upgrade_while_sick(&kvc) => result?,
    }
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    // Some clients are connected to the sick pod, and quorums need it while another pod restarts.
    verify(&addresses, workload, Failures::Some).await?;
    clean_up(&kvc).await
}

async fn upgrade_while_sick(kvc: &Kvc) -> anyhow::Result<()> {
    wait_until_reported(kvc).await?;
    let events = ["-n", &kvc.namespace, "get", "events", "-o", "jsonpath={.items[*].message}"];
    let events = kubectl_ok(&events, "").await?;
    ensure!(events.contains(&format!("{SICK_POD} is sick")), "no Event names the sick pod: {events}");

    let (mut old_pods, mut restarted, started) = (kvc.pods().await?, Vec::new(), Instant::now());
    kvc.patch(r#"{"spec": {"podTemplate": {"env": [{"name": "RUST_LOG", "value": "info"}]}}}"#).await?;
    while !old_pods.is_empty() {
        let waiting = kvc.get().await?.status.map(|status| status.waiting);
        ensure!(started.elapsed() < WAIT_TIMEOUT, "only {restarted:?} have restarted; waiting: {waiting:?}");
        sleep(Duration::from_millis(500)).await;
        let pods = kvc.pods().await?;
        let replaced = old_pods.extract_if(.., |old| pods.iter().all(|pod| pod.uid() != old.uid()));
        restarted.extend(replaced.map(|pod| pod.name_any()));
    }
    wait_for_condition(kvc, "Progressing", "False Settled").await?;
    println!("{restarted:?} have restarted after {:.0} s", started.elapsed().as_secs_f64());
    ensure!(restarted[0] == SICK_POD, "the sick pod did not restart first");
    wait_until_reported(kvc).await
}

async fn wait_until_reported(kvc: &Kvc) -> anyhow::Result<()> {
    kvc.wait_until("reporting the sick pod", WAIT_TIMEOUT, |cluster| {
        cluster.status.as_ref().is_some_and(|status| {
            status.ready_replicas == 3
                && status.phase.as_deref() == Some("Degraded")
                && status.sick_nodes.iter().any(|sick| sick.node == SICK_POD && sick.reason == "SlowCpu")
        })
    })
    .await
    .map(drop)
}

/// Repeatedly pauses the sick pod's current process, until the future is dropped.
async fn starve(kvc: &Kvc) -> Infallible {
    loop {
        if let Ok(pid) = node_process(kvc, SICK_POD).await {
            let process = ResumeOnDrop(Pid::from_raw(pid));
            while kill(process.0, Signal::SIGSTOP).is_ok() {
                sleep(STOPPED_FOR).await;
                let _ = kill(process.0, Signal::SIGCONT);
                sleep(RUNNING_FOR).await;
            }
        }
        sleep(STOPPED_FOR).await;
    }
}

struct ResumeOnDrop(Pid);

impl Drop for ResumeOnDrop {
    fn drop(&mut self) {
        let _ = kill(self.0, Signal::SIGCONT);
    }
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn cluster_that_is_created_while_dns_is_down_is_not_ready_and_says_why() -> anyhow::Result<()> {
    crate::hosts::require_local()?;
    let set_dns_port = async |port: u16| {
        let patch = format!(r#"[{{"op": "replace", "path": "/ports/0/port", "value": {port}}}]"#);
        kubectl_ok(&["-n", "kube-system", "patch", "endpointslice/kube-dns-1", "--type=json", "-p", &patch], "")
            .await
    };
    fresh_namespace("no-dns").await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, "no-dns", "kv");
    set_dns_port(54).await?;
    let explained = async {
        kvc.apply(&manifest("kv", "replicas: 3")).await?;
        let wait = ["-n", "no-dns", "wait", "--for=condition=Ready", "kvc/kv", "--timeout=30s"];
        ensure!(kubectl_ok(&wait, "").await.is_err(), "the cluster was ready");
        wait_for_condition(&kvc, "Ready", "kv-0 is sick: it cannot connect to any member").await?;
        wait_for_condition(&kvc, "Ready", "lookup").await?;
        let log = kubectl_ok(&["-n", "no-dns", "logs", "kv-0"], "").await?;
        ensure!(log.contains("lookup"), "{log}");
        Ok(())
    };
    let explained = explained.await;
    set_dns_port(53).await?;
    explained?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    clean_up(&kvc).await
}
