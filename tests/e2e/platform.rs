//! Tests features for platform teams: volume growth and eviction, Secrets in the format that Helm charts expect, and a standby cluster
//! behind a restrictive `NetworkPolicy`.
//!
//! `Kvc` is a handle to a `KeyValueCluster`. `cluster(namespace, nodes, extra_spec)` creates one named `kv`, and waits until it is
//! ready. The last argument of `kubectl` and `kubectl_ok` is the standard input. `address_with_credentials(None)` uses the address of
//! the cluster's Service.

use crate::backups::{execute, run_plugin};
use crate::following::{CLAIM, has_condition, has_phase};
use crate::harness::{WAIT_TIMEOUT, clean_up, cluster, connect_once, eventually, fresh_namespace, manifest};
use annulus_operator::crd::{KeyValueCluster, NodeDisk};
use annulus_tests::capacity::Filler;
use annulus_tests::kvc::{Kvc, kubectl, kubectl_ok};
use annulus_tests::workload::connect;
use anyhow::{Context, ensure};
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, ResourceExt};

/// A `KeyValueUser` that may access databases 1 and 2, and the Secret with its password.
const USER_MANIFESTS: &str = "apiVersion: v1
kind: Secret
metadata: {name: chosen}
stringData: {password: swordfish}
---
apiVersion: annulus.dev/v1alpha1
kind: KeyValueUser
metadata: {name: harbor}
spec:
  cluster: {name: kv}
  rules: 'db=1,2 ~* &* +@all -@admin'
  passwordFrom: {secretName: chosen, key: password}
  secretTemplate:
    data: {REDIS_USERNAME: $(user), REDIS_PASSWORD: $(password)}
    labels: {team: registry}
";

/// Denies all ingress in the namespace, except to the port for Redis clients.
const NETWORK_POLICY: &str = "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-redis}
spec:
  podSelector: {}
  ingress: [{ports: [{port: 6379}]}]
";

/// Sends a command on a new connection, and returns the result in `Debug` format: `Ok(…)` or `Err(…)`.
async fn send_command(endpoint: &str, line: &str) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    let reply = async {
        let mut connection = connect_once(&redis::Client::open(format!("redis://{endpoint}"))?).await?;
        redis::cmd(words[0]).arg(&words[1..]).query_async::<redis::Value>(&mut connection).await
    };
    format!("{:?}", reply.await)
}

async fn allow_expansion(is_allowed: bool) -> anyhow::Result<()> {
    let patch = format!(r#"{{"allowVolumeExpansion": {is_allowed}}}"#);
    kubectl_ok(&["patch", "storageclass", "standard", "-p", &patch], "").await.map(drop)
}

fn all_disks(cluster: &KeyValueCluster, check: impl Fn(&NodeDisk) -> bool) -> bool {
    cluster.status.as_ref().is_some_and(|status| status.disks.len() == 3 && status.disks.iter().all(check))
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn disk_use_is_reported_volumes_grow_and_a_cache_evicts() -> anyhow::Result<()> {
    const WRITTEN_BYTES: i64 = 140 << 20;
    fresh_namespace("growing").await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, "growing", "kv");
    let spec = |max: &str| manifest("kv", &format!("partitions: 64\nstorage: {{size: 512Mi, maxSize: {max}}}"));
    let refusal = kvc.apply(&spec("100Mi")).await.err().context("a maxSize below size was accepted")?;
    ensure!(format!("{refusal:#}").contains("spec.storage.maxSize must be"), "{refusal:#}");
    kvc.apply(&spec("2Gi")).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    let endpoint = kvc.address_with_credentials(None).await?;
    // Write enough data to make the volumes grow.
    Filler::connect(&endpoint)?.write(WRITTEN_BYTES.try_into()?, WAIT_TIMEOUT)?;
    let shows_written_data =
        |disk: &NodeDisk| disk.live_bytes > WRITTEN_BYTES / 2 && disk.capacity_bytes == 512 << 20;
    kvc.wait_until("reporting its disks", WAIT_TIMEOUT, |cluster| all_disks(cluster, shows_written_data)).await?;
    let table = kubectl_ok(&["-n", "growing", "get", "kvc"], "").await?;
    println!("{table}");
    ensure!(table.contains("DISK") && table.contains('%'), "no disk use is shown");

    // At first, the storage class does not allow volume expansion. The status reports that, and the operator attempts none.
    let is_reported =
        |cluster: &KeyValueCluster| has_phase(cluster, "Running") && !has_condition(cluster, "Valid");
    kvc.wait_until("reporting that maxSize has no effect", WAIT_TIMEOUT, is_reported).await?;
    let events = kubectl_ok(&["-n", "growing", "get", "events"], "").await?;
    ensure!(!events.contains("VolumeGrown"), "{events}");
    // Once expansion is allowed, the PVCs request more space. The test environment does not actually resize the volumes.
    allow_expansion(true).await?;
    let get_pvc_sizes =
        ["-n", "growing", "get", "pvc", "-o", "jsonpath={.items[*].spec.resources.requests.storage}"];
    let grown = eventually(async || {
        let sizes = kubectl_ok(&get_pvc_sizes, "").await?;
        ensure!(sizes.split(' ').all(|size| ["1Gi", "1073741824"].contains(&size.trim())), "{sizes}");
        Ok(())
    })
    .await;
    allow_expansion(false).await?;
    grown?;
    ensure!(kvc.get().await?.spec.storage.size == "512Mi", "the spec was changed");

    // `allkeys-lrm` evicts the least recently modified keys.
    kvc.patch(r#"{"spec": {"eviction": {"policy": "allkeys-lrm", "thresholdPercent": 10}}}"#).await?;
    let has_evicted = |disk: &NodeDisk| disk.live_bytes < WRITTEN_BYTES / 2;
    kvc.wait_until("evicting", WAIT_TIMEOUT, |cluster| all_disks(cluster, has_evicted)).await?;
    let policy = send_command(&endpoint, "CONFIG GET maxmemory-policy").await;
    ensure!(policy.contains("allkeys-lrm"), "{policy}");
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn secrets_follow_templates_and_a_user_has_its_own_password_and_databases() -> anyhow::Result<()> {
    let kvc = cluster("charts", 3, "auth: {secretTemplate: {data: {connection: $(REDIS_URL)}}}").await?;
    let secrets: Api<Secret> = Api::namespaced(kvc.client(), "charts");
    let data = secrets.get("kv-user").await?.data.unwrap_or_default();
    ensure!(
        data.contains_key("connection") && data.get("connection") == data.get("REDIS_URL"),
        "the key `connection` is missing or differs from REDIS_URL"
    );

    // A user that is created while the cluster is paused becomes ready only after the cluster resumes.
    kvc.patch(r#"{"spec": {"paused": true}}"#).await?;
    kvc.wait_until("paused", WAIT_TIMEOUT, |cluster| has_phase(cluster, "Paused")).await?;
    kubectl_ok(&["-n", "charts", "apply", "-f", "-"], USER_MANIFESTS).await?;
    let wait = async |until: &str| {
        kubectl_ok(&["-n", "charts", "wait", "kvuser/harbor", "--timeout=300s", &format!("--for={until}")], "")
            .await
    };
    wait("jsonpath={.status.conditions[0].reason}=Paused").await?;
    kvc.patch(r#"{"spec": {"paused": false}}"#).await?;
    wait("condition=Ready").await?;
    let secret = secrets.get("harbor-kvuser").await?;
    ensure!(secret.labels().contains_key("team"), "{:?}", secret.labels());
    let data = secret.data.unwrap_or_default();
    let text = |key: &str| data.get(key).map(|value| String::from_utf8_lossy(&value.0).into_owned());
    ensure!(text("REDIS_USERNAME").as_deref() == Some("charts.harbor"), "{:?}", text("REDIS_USERNAME"));
    ensure!(text("REDIS_PASSWORD").as_deref() == Some("swordfish"), "the password differs");

    let endpoint = format!("charts.harbor:swordfish@{}", kvc.address().await?);
    for (database, line, is_allowed) in
        [(1, "SET a b", true), (2, "FLUSHDB", true), (0, "GET a", false), (1, "FLUSHALL", false)]
    {
        let reply = send_command(&format!("{endpoint}/{database}"), line).await;
        ensure!(reply.starts_with("Ok(") == is_allowed, "{line} in database {database}: {reply}");
    }
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn nodes_of_a_standby_and_of_a_replaced_cluster_refuse_writes() -> anyhow::Result<()> {
    let primary = cluster("standby", 3, "backup: {to: pvc://archive/kv, keep: 3}").await?;
    // `CLAIM` is the PVC `archive`, which stores the backups.
    kubectl_ok(&["-n", "standby", "apply", "-f", "-"], &format!("{CLAIM}---\n{NETWORK_POLICY}")).await?;
    execute(&mut connect(&primary.address_with_credentials(None).await?).await?, "SET cart pears").await?;
    // `kubectl annulus backup kv`
    run_plugin(&primary, &["backup", "kv"]).await?;
    let standby = Kvc::new(primary.client(), "standby", "second");
    let spec = "partitions: 64\nstorage: {size: 1Gi}\nrestore: {from: pvc://archive/kv, follow: true}";
    standby.apply(&manifest("second", spec)).await?;
    let has_recovery_point = |cluster: &KeyValueCluster| {
        let restore = cluster.status.as_ref().and_then(|status| status.restore.as_ref());
        has_phase(cluster, "Following") && restore.is_some_and(|restore| restore.up_to.is_some())
    };
    standby.wait_until("following", WAIT_TIMEOUT, has_recovery_point).await?;
    let refuses_writes = async |kvc: &Kvc| {
        for pod in kvc.pods().await? {
            let address = pod.status.and_then(|status| status.pod_ip).context("a pod has no address")?;
            let endpoint = kvc.address_with_credentials(Some(&format!("{address}:6379"))).await?;
            let (read, written) =
                (send_command(&endpoint, "GET cart").await, send_command(&endpoint, "SET other value").await);
            ensure!(read.contains("pears") && written.to_uppercase().contains("READONLY"), "{read}, {written}");
        }
        Ok(())
    };
    refuses_writes(&standby).await?;

    // Promote the standby. The primary learns of the promotion from its next backup, and then refuses writes.
    standby.patch(r#"{"spec": {"restore": {"follow": null}}}"#).await?;
    standby.wait_until("available", WAIT_TIMEOUT, |cluster| has_condition(cluster, "Available")).await?;
    execute(&mut connect(&standby.address_with_credentials(None).await?).await?, "SET other value").await?;
    run_plugin(&primary, &["backup", "kv"]).await?;
    primary.wait_until("unavailable", WAIT_TIMEOUT, |cluster| !has_condition(cluster, "Available")).await?;
    eventually(async || refuses_writes(&primary).await).await?;
    kubectl(&["-n", "standby", "delete", "kvc", "second", "--timeout=120s"], "").await?;
    clean_up(&primary).await
}
