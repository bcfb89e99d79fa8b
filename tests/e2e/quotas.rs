//! Tests nodes, the archiver, backups and restores in a namespace with a `LimitRange` and a `ResourceQuota`.

use crate::backups::is_backed_up;
use crate::following::{CLAIM, has_condition};
use crate::harness::{
    WAIT_TIMEOUT, clean_up, cluster_in, fresh_namespace, load, manifest, verify_without_errors,
    wait_for_condition, wait_for_event,
};
use annulus_operator::crd::KeyValueCluster;
use annulus_tests::kvc::{Kvc, kubectl_ok};
use annulus_tests::workload::connect;
use anyhow::ensure;
use redis::AsyncCommands;

const NAMESPACE: &str = "quotas";
const LIMIT_RANGE: &str = r#"apiVersion: v1
kind: LimitRange
metadata: {name: ratio}
spec: {limits: [{type: Container, maxLimitRequestRatio: {memory: "2"}}]}
"#;

/// Returns a quota on the total of the memory limits.
fn quota(memory: &str) -> String {
    format!(
        "apiVersion: v1\nkind: ResourceQuota\nmetadata: {{name: small}}\nspec: {{hard: {{limits.memory: {memory}}}}}\n"
    )
}

/// Returns whether the archive has a recovery point.
pub fn is_archived(cluster: &KeyValueCluster) -> bool {
    let archive = cluster.status.as_ref().and_then(|status| status.backup.as_ref()?.archive.as_ref());
    archive.is_some_and(|archive| archive.progress.up_to.is_some())
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn jobs_satisfy_a_limit_range_and_report_an_exceeded_quota() -> anyhow::Result<()> {
    fresh_namespace(NAMESPACE).await?;
    kubectl_ok(&["-n", NAMESPACE, "apply", "-f", "-"], &format!("{LIMIT_RANGE}---\n{CLAIM}")).await?;
    // The nodes have the default of 1Gi.
    let kvc = cluster_in(NAMESPACE, 3, "backup: {to: pvc://archive/kv, continuous: {}}").await?;
    let (addresses, workload) = load(&kvc).await?;
    connect(&addresses[0]).await?.set::<_, _, ()>("cart", "pears").await?;
    kvc.wait_until("archived", WAIT_TIMEOUT, is_archived).await?;

    // The nodes and the archiver leave 512Mi, and the backup has a limit of 1Gi.
    kvc.apply(&quota("4608Mi")).await?;
    kvc.patch(r#"{"spec": {"backup": {"now": "one"}}}"#).await?;
    wait_for_condition(
        &kvc,
        "Degraded",
        "True JobRefused: Kubernetes refuses to create the pod of Job kv-backup-",
    )
    .await?;
    wait_for_condition(&kvc, "Ready", "exceeded quota: small").await?;
    ensure!(!has_condition(&kvc.get().await?, "Ready"), "the cluster is ready although its backup cannot start");
    wait_for_event(&kvc, "JobRefused").await?;
    kvc.patch(r#"{"spec": {"jobResources": {"limits": {"memory": "512Mi"}}}}"#).await?;
    kvc.wait_until("backed up", WAIT_TIMEOUT, |cluster| is_backed_up(cluster, "one")).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    verify_without_errors(&addresses, workload).await?;

    // A restore whose own resources violate the LimitRange says so, and continues with the default.
    kubectl_ok(&["-n", NAMESPACE, "delete", "resourcequota", "small"], "").await?;
    let copy = Kvc::new(kvc.client(), NAMESPACE, "copy");
    let spec = "replicas: 1\nreplicationFactor: 1\npartitions: 16\nrestore: {from: pvc://archive/kv/one}\n\
                jobResources: {requests: {memory: 100Mi}, limits: {memory: 1Gi}}";
    copy.apply(&manifest("copy", spec)).await?;
    wait_for_condition(&copy, "Ready", "refuses to create its pod: memory max limit to request ratio").await?;
    copy.patch(r#"{"spec": {"jobResources": null}}"#).await?;
    copy.wait_until_settled(1, WAIT_TIMEOUT).await?;
    let cart: String = connect(&copy.address_with_credentials(None).await?).await?.get("cart").await?;
    ensure!(cart == "pears", "the restored value is {cart}");
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn refused_pods_start_once_the_quota_is_raised_or_they_fit() -> anyhow::Result<()> {
    fresh_namespace("refused").await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, "refused", "kv");
    kvc.apply(&quota("512Mi")).await?;
    kvc.apply(&manifest("kv", "replicas: 1\nreplicationFactor: 1\npartitions: 16")).await?;
    wait_for_condition(&kvc, "Ready", "refuses to create 1 of the pods").await?;
    kvc.patch(r#"{"spec": {"resources": {"limits": {"memory": "512Mi"}}}}"#).await?;
    kvc.wait_until_settled(1, WAIT_TIMEOUT).await?;

    kvc.patch(r#"{"spec": {"replicas": 2}}"#).await?;
    wait_for_condition(&kvc, "Ready", "refuses to create 1 of the pods").await?;
    kvc.apply(&quota("1Gi")).await?;
    kvc.wait_until_settled(2, WAIT_TIMEOUT).await?;
    clean_up(&kvc).await
}
