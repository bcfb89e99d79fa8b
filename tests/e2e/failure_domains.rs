//! Crashes and drains the hosts of clusters that have more pods than hosts. Needs three hosts, each in its own zone.

pub mod clients;

use crate::harness::{WAIT_TIMEOUT, clean_up, cluster, fresh_namespace, wait_for_condition};
use crate::hosts;
use annulus_tests::kvc::{Kvc, kubectl, kubectl_ok};
use anyhow::ensure;
use clients::Acknowledged;
use std::time::Duration;

/// How long a crashed host stays down. It exceeds the clients' timeout.
const OUTAGE: Duration = Duration::from_secs(12);

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e-short"]
async fn host_with_two_of_six_pods_can_crash() -> anyhow::Result<()> {
    hosts::require_local()?;
    let kvc = cluster("crash", 6, "").await?;
    wait_until_tolerant(&kvc).await?;
    let ((host, pods), mut writes) = (hosts::most_crowded(&kvc).await?, Acknowledged::default());
    ensure!(pods.len() >= 2, "{host} has only {pods:?}");
    writes.write_during(&kvc, &host, crash(&kvc, &host)).await?;
    writes.verify(&kvc).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e-hosts"]
async fn any_host_can_crash_lose_its_volumes_and_be_drained() -> anyhow::Result<()> {
    hosts::require_local()?;
    fresh_namespace("hosts").await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, "hosts", "demo");
    kvc.apply(include_str!("../../examples/cluster.yaml")).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    let mut writes = Acknowledged::default();
    for (replicas, balance) in [(5, "5 pods have the capacity of 3"), (6, "True")] {
        kvc.scale(replicas).await?;
        wait_until_tolerant(&kvc).await?;
        wait_for_condition(&kvc, "Balanced", balance).await?;
        for host in hosts::pods_by_host(&kvc).await?.keys() {
            writes.write_during(&kvc, host, crash(&kvc, host)).await?;
        }
        let (host, pods) = hosts::most_crowded(&kvc).await?;
        writes.write_during(&kvc, &host, hosts::destroy_volumes(&kvc, &pods)).await?;
        wait_until_tolerant(&kvc).await?;
        for host in hosts::pods_by_host(&kvc).await?.keys() {
            writes.write_during(&kvc, host, drain(&kvc, host)).await?;
        }
        writes.verify(&kvc).await?;
    }
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e-hosts"]
async fn cluster_that_ignores_hosts_is_warned_switched_and_drained_with_five_replicas() -> anyhow::Result<()> {
    let kvc = cluster("switch", 5, "failureDomain: Pod").await?;
    wait_for_condition(&kvc, "FaultTolerant", "without a majority; set spec.failureDomain to Host").await?;
    let ((host, _), mut writes) = (hosts::most_crowded(&kvc).await?, Acknowledged::default());
    let changes = async {
        for patch in [r#"{"spec": {"failureDomain": "Host"}}"#, r#"{"spec": {"replicationFactor": 5}}"#] {
            kvc.patch(patch).await?;
            wait_until_tolerant(&kvc).await?;
        }
        drain(&kvc, &host).await
    };
    writes.write_during(&kvc, &host, changes).await?;
    writes.verify(&kvc).await?;
    clean_up(&kvc).await
}

async fn wait_until_tolerant(kvc: &Kvc) -> anyhow::Result<()> {
    kvc.wait_until_settled(kvc.get().await?.spec.replicas, WAIT_TIMEOUT).await?;
    wait_for_condition(kvc, "FaultTolerant", "True").await
}

/// Crashes a host, starts it again, and waits until its nodes are back.
async fn crash(kvc: &Kvc, host: &str) -> anyhow::Result<()> {
    let restarts = async || {
        let pods = kvc.pods().await?.into_iter();
        let pods =
            pods.filter(|pod| pod.spec.as_ref().is_some_and(|spec| spec.node_name.as_deref() == Some(host)));
        let containers = pods.map(|pod| pod.status?.container_statuses?.pop().filter(|container| container.ready));
        anyhow::Ok(containers.map(|container| Some(container?.restart_count)).collect::<Vec<_>>())
    };
    let before = restarts().await?;
    hosts::crash(host).await?;
    tokio::time::sleep(OUTAGE).await;
    hosts::start(host).await?;
    // The cluster's status is outdated if the operator ran on the same host.
    let restarted = async {
        while restarts().await?.iter().zip(&before).any(|(now, before)| now <= before) {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        wait_until_tolerant(kvc).await
    };
    tokio::time::timeout(WAIT_TIMEOUT, restarted).await?
}

/// Drains a host, checks that no other pod can be evicted meanwhile, and returns the host to service.
async fn drain(kvc: &Kvc, host: &str) -> anyhow::Result<()> {
    let mut others = hosts::pods_by_host(kvc).await?;
    println!("draining {:?} from {host}", others.remove(host).unwrap_or_default());
    let drained = async {
        kubectl_ok(&["drain", host, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=180s"], "")
            .await?;
        for pod in others.values().flatten() {
            let path = format!("/api/v1/namespaces/{}/pods/{pod}/eviction", kvc.namespace);
            let eviction =
                serde_json::json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}});
            let output = kubectl(&["create", "--raw", &path, "-f", "-"], &eviction.to_string()).await?;
            ensure!(String::from_utf8_lossy(&output.stderr).contains("disruption budget"), "{pod}: {output:?}");
        }
        wait_for_condition(kvc, "FaultTolerant", "False ReplicasDown").await
    };
    let result = drained.await;
    kubectl_ok(&["uncordon", host], "").await?;
    result?;
    wait_until_tolerant(kvc).await
}
