//! Creates a cluster in its own namespace, loads it with data, and runs a workload on it.
//!
//! `Kvc` is a handle to a `KeyValueCluster`. The last argument of `kubectl` and `kubectl_ok` is the standard input. Only
//! `kubectl_ok` fails if the command exits with an error.

use annulus_tests::kvc::{Kvc, kubectl, kubectl_ok};
use annulus_tests::ledger::Ledger;
use annulus_tests::workload::{self, Shape, Workload};
use anyhow::{Context, ensure};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, RedisResult};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Timeout for any cluster operation.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Minimum number of requests for a meaningful result.
const REQUESTS_MIN: u64 = 1_000;

/// How long each writer of the workload sleeps between requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);

/// The default size of a workload.
pub const SHAPE: Shape = Shape { writers: 8, keys: 2_000, value_bytes: 1_000 };

/// Returns a `KeyValueCluster` manifest with these lines in its spec.
pub fn manifest(name: &str, spec: &str) -> String {
    let spec: String = spec.lines().map(|line| format!("  {}\n", line.trim_end())).collect();
    format!("apiVersion: annulus.dev/v1alpha1\nkind: KeyValueCluster\nmetadata: {{name: {name}}}\nspec:\n{spec}")
}

/// Creates a cluster of `replicas` nodes in a fresh namespace named after the test, and waits until it is ready.
pub async fn cluster(test: &str, replicas: i32, extra_spec: &str) -> anyhow::Result<Kvc> {
    fresh_namespace(test).await?;
    cluster_in(test, replicas, extra_spec).await
}

/// Like [`cluster`], in a namespace that exists.
pub async fn cluster_in(test: &str, replicas: i32, extra_spec: &str) -> anyhow::Result<Kvc> {
    let kvc = Kvc::new(kube::Client::try_default().await?, test, "kv");
    let spec = format!("replicas: {replicas}\npartitions: 256\nstorage: {{size: 1Gi}}\n{extra_spec}");
    kvc.apply(&manifest("kv", &spec)).await?;
    kvc.wait_until_settled(replicas, WAIT_TIMEOUT).await?;
    Ok(kvc)
}

/// Waits until a condition of the current spec, formatted as `STATUS REASON: MESSAGE`, contains `expected`.
pub async fn wait_for_condition(kvc: &Kvc, kind: &str, expected: &str) -> anyhow::Result<()> {
    let mut text = String::new();
    kvc.wait_until(&format!("{kind} with {expected:?}"), WAIT_TIMEOUT, |cluster| {
        let mut conditions = cluster.status.iter().flat_map(|status| &status.conditions);
        let found = conditions
            .find(|found| found.type_ == kind && found.observed_generation == cluster.metadata.generation);
        text =
            found.map(|found| format!("{} {}: {}", found.status, found.reason, found.message)).unwrap_or_default();
        text.contains(expected)
    })
    .await?;
    println!("{kind}: {text}");
    Ok(())
}

/// Waits until the cluster has an Event with this reason.
pub async fn wait_for_event(kvc: &Kvc, reason: &str) -> anyhow::Result<()> {
    let selector = format!("--field-selector=reason={reason},involvedObject.kind=KeyValueCluster");
    eventually(async || {
        let events = kubectl_ok(&["-n", &kvc.namespace, "get", "events", &selector, "-o", "name"], "").await?;
        ensure!(!events.is_empty(), "there is no Event {reason}");
        Ok(())
    })
    .await
}

/// Repeats `check` until it succeeds or `WAIT_TIMEOUT` has passed.
pub async fn eventually(mut check: impl AsyncFnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let started = std::time::Instant::now();
    loop {
        match check().await {
            Err(_) if started.elapsed() < WAIT_TIMEOUT => tokio::time::sleep(Duration::from_secs(1)).await,
            outcome => return outcome,
        }
    }
}

/// Creates an empty namespace, after deleting the namespace of that name if an earlier run has left it.
pub async fn fresh_namespace(name: &str) -> anyhow::Result<()> {
    kubectl_ok(&["delete", "namespace", name, "--ignore-not-found", "--wait=true", "--timeout=120s"], "").await?;
    kubectl_ok(&["create", "namespace", name], "").await?;
    // Enforce the strictest Pod Security Standard.
    let restricted = "pod-security.kubernetes.io/enforce=restricted";
    kubectl_ok(&["label", "namespace", name, restricted], "").await.map(drop)
}

/// Opens a connection that does not reconnect, with a longer timeout than the `redis` crate's default of 500 ms.
pub async fn connect_once(client: &Client) -> RedisResult<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(REPLY_TIMEOUT))
        .set_response_timeout(Some(REPLY_TIMEOUT));
    client.get_multiplexed_async_connection_with_config(&config).await
}

/// Removes the cluster and its namespace, so that the next test has the machine to itself.
pub async fn clean_up(kvc: &Kvc) -> anyhow::Result<()> {
    kubectl(&["-n", &kvc.namespace, "delete", "kvc", &kvc.name, "--wait=true", "--timeout=120s"], "").await?;
    kubectl_ok(&["delete", "namespace", &kvc.namespace, "--wait=true", "--timeout=180s"], "").await?;
    Ok(())
}

/// Force-deletes pods without a grace period. `selection` has the `kubectl` arguments that select them: names, or `-l` and a label.
pub async fn delete_pod(namespace: &str, selection: &[&str]) -> anyhow::Result<()> {
    let force = ["-n", namespace, "delete", "pod", "--grace-period=0", "--force"];
    kubectl_ok(&[&force, selection].concat(), "").await.map(drop)
}

/// Force-deletes the operator's pod. Its Deployment starts another.
pub async fn kill_operator() -> anyhow::Result<()> {
    delete_pod("annulus-system", &["-l", "app.kubernetes.io/name=annulus-operator"]).await
}

/// Loads the cluster with data, and starts reads and writes. Returns the addresses to connect to, and the running workload.
pub async fn load(kvc: &Kvc) -> anyhow::Result<(Vec<String>, Workload)> {
    load_with_shape(kvc, SHAPE).await
}

/// Like [`load`], with a workload of the given size.
pub async fn load_with_shape(kvc: &Kvc, shape: Shape) -> anyhow::Result<(Vec<String>, Workload)> {
    let address_override = None;
    let addresses = vec![kvc.address_with_credentials(address_override).await?];
    // Each writer's ledger records which of its writes were sent, and which were acknowledged.
    let ledgers = workload::load(&addresses, shape).await?;
    let workload = Workload::start(&addresses, shape, ledgers, REQUEST_INTERVAL).await?;
    Ok((addresses, workload))
}

/// Whether requests may fail during a test.
pub enum Failures {
    /// Every request must succeed. The workload may retry it, as standard clients do.
    None,
    /// Requests may fail, because a node is forcibly removed.
    Some,
}

/// Stops the workload, reads all keys back, and checks that none is lost or wrong.
pub async fn verify(addresses: &[String], workload: Workload, failures: Failures) -> anyhow::Result<()> {
    let counters = workload.counters.clone();
    // The tested operation may have been brief, so wait for enough requests to show its effect.
    let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
    while counters.requests.load(Ordering::Relaxed) < REQUESTS_MIN && std::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let ledger: Ledger = workload.stop().await?;
    // The numbers of acknowledged, lost and wrong keys.
    let tally = workload::verify(addresses, &ledger).await?;
    let read = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
    let last_error = counters.last_error.lock().ok().and_then(|last| last.clone());
    println!(
        "{tally:?}, requests {}, retries {}, failed {}, bad reads {}, last error {last_error:?}",
        read(&counters.requests),
        read(&counters.retries),
        read(&counters.failed),
        read(&counters.bad_reads)
    );
    ensure!(tally.acknowledged as usize >= SHAPE.keys, "only {} keys were acknowledged", tally.acknowledged);
    ensure!(tally.lost == 0 && tally.wrong == 0, "{tally:?}");
    ensure!(read(&counters.bad_reads) == 0, "{} reads were stale or wrong", read(&counters.bad_reads));
    ensure!(read(&counters.requests) >= REQUESTS_MIN, "the workload hardly ran");
    if matches!(failures, Failures::None) {
        ensure!(read(&counters.failed) == 0, "{} requests failed: {last_error:?}", read(&counters.failed));
    }
    Ok(())
}

/// Like [`verify`], and also checks that no reply was an error, even one after which a retry succeeded.
pub async fn verify_without_errors(addresses: &[String], workload: Workload) -> anyhow::Result<()> {
    let counters = workload.counters.clone();
    verify(addresses, workload, Failures::None).await?;
    let errors = counters.error_replies.lock().map(|errors| errors.clone()).unwrap_or_default();
    ensure!(errors.is_empty(), "error replies: {errors:#?}");
    Ok(())
}

/// Returns the PID of the node in a pod. Requires the kubelet to run on this machine.
pub async fn node_process(kvc: &Kvc, pod: &str) -> anyhow::Result<i32> {
    let belongs_to_pod = |args_and_env: &str| {
        args_and_env.contains(&format!("--name {pod} ")) || args_and_env.contains(&format!("POD_NAME={pod} "))
    };
    let found = processes(kvc).await?.into_iter().find(|(_, args_and_env)| belongs_to_pod(args_and_env));
    found.map(|(pid, _)| pid).with_context(|| format!("no process of {pod} runs on this machine"))
}

/// Returns the processes of a cluster's nodes and Jobs on this machine: each PID, with its arguments and environment.
pub async fn processes(kvc: &Kvc) -> anyhow::Result<Vec<(i32, String)>> {
    let uid = kvc.get().await?.metadata.uid.context("the cluster has no UID")?;
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        let path = entry?.path();
        let Some(pid) = path.file_name().and_then(|name| name.to_str()).and_then(|name| name.parse().ok()) else {
            continue;
        };
        let read =
            |file| String::from_utf8_lossy(&std::fs::read(path.join(file)).unwrap_or_default()).replace('\0', " ");
        let command = read("cmdline");
        if command.contains("annulus-node") && command.contains(&uid) {
            found.push((pid, command + &read("environ")));
        }
    }
    Ok(found)
}
