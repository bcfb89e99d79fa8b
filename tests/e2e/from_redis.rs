//! Live migration: a new cluster copies a running Redis, to which applications keep writing until the cutover.
//! `Kvc` is a handle to the `KeyValueCluster` under test.

use crate::backups::{TYPED_KEYS, execute, read_typed_keys, run_plugin};
use crate::harness::{WAIT_TIMEOUT, clean_up, fresh_namespace, manifest};
use annulus_operator::crd::KeyValueCluster;
use annulus_tests::kvc::{Kvc, kubectl_ok};
use annulus_tests::redis_server::RedisServer;
use annulus_tests::workload::connect;
use anyhow::{Context, ensure};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use redis::cmd;
use std::time::Instant;

const REPLICAS: i32 = 3;
/// Number of string keys in the source.
const KEYS: usize = 5_000;
/// The password of the source's user `copy`, with which the cluster logs in.
const SOURCE_PASSWORD: &str = "swordfish";

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn cluster_copies_a_running_redis_and_admits_clients_after_cutover() -> anyhow::Result<()> {
    let (kvc, source) = start_source("from-redis", SOURCE_PASSWORD).await?;
    let mut source_client = connect(&format!("127.0.0.1:{}", source.port)).await?;
    // Each entry of `TYPED_KEYS` has the commands that write and read one key, such as a hash or a list.
    for (write, _read) in TYPED_KEYS {
        execute(&mut source_client, write).await?;
    }
    let mut keys = redis::pipe();
    for number in 0..KEYS {
        keys.set(format!("key:{number}"), number).ignore();
    }
    keys.exec_async(&mut source_client).await?;

    let started = Instant::now();
    create_cluster(&kvc, &source).await?;
    kvc.wait_until("equal to the source", WAIT_TIMEOUT, status_contains("all keys are equal")).await?;
    println!("all keys are equal after {:.0} s", started.elapsed().as_secs_f64());

    execute(&mut source_client, "SET key:1 newer").await?;
    execute(&mut source_client, "DEL key:2").await?;
    let started = Instant::now();
    // Setting this key on the source triggers the cutover.
    cmd("SET").arg(&["annulus:switch", "1"]).exec_async(&mut source_client).await?;
    kvc.wait_until_settled(REPLICAS, WAIT_TIMEOUT).await?;
    println!("clients are admitted {:.0} s after the cutover", started.elapsed().as_secs_f64());
    // `None` selects the address of the cluster's Service.
    let mut cluster_client = connect(&kvc.address_with_credentials(None).await?).await?;
    ensure!(
        read_typed_keys(&mut cluster_client).await? == read_typed_keys(&mut source_client).await?,
        "the keys of `TYPED_KEYS` differ between the cluster and the source"
    );
    for key in ["key:1", "key:2", "key:3", "key:4999"] {
        let read = format!("GET {key}");
        ensure!(
            execute(&mut cluster_client, &read).await? == execute(&mut source_client, &read).await?,
            "{key} differs"
        );
    }
    let count = execute(&mut cluster_client, "DBSIZE").await?;
    ensure!(count == format!("int({})", KEYS - 1 + TYPED_KEYS.len()), "unexpected DBSIZE: {count}");
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn wrong_source_password_is_reported_until_corrected() -> anyhow::Result<()> {
    let (kvc, source) = start_source("wrong-password", "sailfish").await?;
    create_cluster(&kvc, &source).await?;
    let is_reported = |cluster: &KeyValueCluster| {
        let mut conditions = cluster.status.iter().flat_map(|status| &status.conditions);
        let failed = |condition: &Condition| {
            (condition.type_.as_str(), condition.reason.as_str()) == ("Progressing", "RestoreFailed")
        };
        conditions.any(|condition| failed(condition) && condition.status == "False")
    };
    let failed_cluster = kvc.wait_until("reporting the problem", WAIT_TIMEOUT, is_reported).await?;
    let message = run_plugin(&kvc, &["status", "kv"]).await?; // kubectl annulus status kv
    println!("{message}");
    ensure!(message.contains("WRONGPASS"), "the status does not name the error: {message}");

    // As docs/troubleshooting.md describes, correct the Secret and delete the Job that copies the data.
    kvc.apply(&login_secret(SOURCE_PASSWORD)).await?;
    let restore = failed_cluster.status.and_then(|status| status.restore).context("the status has no restore")?;
    kubectl_ok(&["-n", &kvc.namespace, "delete", "job", &restore.job.job], "").await?;
    kvc.wait_until("equal to the source", WAIT_TIMEOUT, status_contains("all keys are equal")).await?;
    clean_up(&kvc).await
}

/// Starts a Redis on this machine, and creates a namespace with the Secret from which the cluster reads its login to that Redis.
/// The login succeeds only if `password_in_secret` is `SOURCE_PASSWORD`.
async fn start_source(namespace: &str, password_in_secret: &str) -> anyhow::Result<(Kvc, RedisServer)> {
    fresh_namespace(namespace).await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, namespace, "kv");
    kvc.apply(&login_secret(password_in_secret)).await?;
    let source = RedisServer::start(&["--bind", "0.0.0.0", "--protected-mode", "no"])?;
    let mut client = connect(&format!("127.0.0.1:{}", source.port)).await?;
    execute(&mut client, &format!("ACL SETUSER copy on >{SOURCE_PASSWORD} ~* &* +@all")).await?;
    Ok((kvc, source))
}

fn login_secret(password: &str) -> String {
    let data = format!("{{REDIS_USERNAME: copy, REDIS_PASSWORD: {password}}}");
    format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: old}}\nstringData: {data}\n")
}

/// Creates a cluster that copies its data from `source`.
async fn create_cluster(kvc: &Kvc, source: &RedisServer) -> anyhow::Result<()> {
    // The kubelet runs on this machine, so pods reach the source at the address of a Kubernetes node.
    let address = "jsonpath={.items[0].status.addresses[?(@.type=='InternalIP')].address}";
    let host = kubectl_ok(&["get", "nodes", "-o", address], "").await?;
    let restore = format!("restore: {{from: 'redis://{host}:{}', secretName: old}}", source.port);
    kvc.apply(&manifest("kv", &format!("replicas: {REPLICAS}\npartitions: 64\nstorage: {{size: 1Gi}}\n{restore}")))
        .await
}

/// Returns a check that a cluster's status contains this text.
fn status_contains(text: &str) -> impl Fn(&KeyValueCluster) -> bool {
    move |cluster| serde_json::to_string(&cluster.status).is_ok_and(|status| status.contains(text))
}
