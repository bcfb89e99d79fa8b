//! Authentication with users from a Secret: either a Secret that the test provides, or the one that the operator generates.
//!
//! [`Kvc`] is a test's handle on a `KeyValueCluster`.

use crate::harness::{WAIT_TIMEOUT, clean_up, cluster, connect_once, fresh_namespace, manifest};
use annulus_tests::kvc::{Kvc, kubectl_ok};
use anyhow::{Context, bail, ensure};
use redis::RedisError;
use std::time::{Duration, Instant};

const USERS_SECRET: &str = "kv-users";
/// Maximum time from the creation of the pods until the status names the missing Secret.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time until a Service routes to ready nodes.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(10);
const USERS: &str = "user default off\nuser app on >swordfish ~app:* +@all\n";
/// The `userinfo` argument that adds no credentials to an address.
const NO_USERINFO: &str = "";
const NO_STDIN: &str = "";

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn users_come_from_a_secret_and_a_missing_secret_is_reported() -> anyhow::Result<()> {
    fresh_namespace("users").await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, "users", "kv");
    let spec = format!(
        "replicas: 3\npartitions: 256\nstorage: {{size: 1Gi}}\nauth: {{secretName: {USERS_SECRET}}}\ntls: {{clients: Optional}}"
    );
    kvc.apply(&manifest("kv", &spec)).await?;
    let (message, elapsed) = wait_for_missing_secret_message(&kvc).await?;
    println!("after {:.1} s status says: {message}", elapsed.as_secs_f64());

    let literal = format!("--from-literal=users.acl={USERS}");
    kubectl_ok(&["-n", "users", "create", "secret", "generic", USERS_SECRET, &literal], NO_STDIN).await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    let address = kvc.address().await?;
    let unauthenticated = command_error(&address, NO_USERINFO, "SET app:1 x").await?;
    ensure!(unauthenticated.contains("NOAUTH"), "an unauthenticated client got {unauthenticated:?}");
    let wrong = connect(&address, "app:wrong@").await.map(drop);
    let refused = wrong.as_ref().is_err_and(|error| error.kind() == redis::ErrorKind::AuthenticationFailed);
    ensure!(refused, "a wrong password: {wrong:?}");
    ensure!(
        command_error(&address, "app:swordfish@", "SET other:1 x").await?.contains("NOPERM"),
        "the user can write keys outside its pattern"
    );
    let mut connection = connect(&address, "app:swordfish@").await?;
    redis::cmd("SET").arg("app:1").arg("x").query_async::<()>(&mut connection).await?;
    let read: String = redis::cmd("GET").arg("app:1").query_async(&mut connection).await?;
    ensure!(read == "x", "read {read:?}");
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn default_user_gets_a_new_password_when_its_secret_is_deleted() -> anyhow::Result<()> {
    let (namespace, replicas, extra_spec) = ("user", 3, "");
    let kvc = cluster(namespace, replicas, extra_spec).await?;
    ensure!(
        command_error(&kvc.address().await?, NO_USERINFO, "SET a x").await?.contains("NOAUTH"),
        "an unauthenticated client can write"
    );
    // `user:password@address`, with the credentials from the generated Secret. `None` selects the Service's address.
    let old_endpoint = kvc.address_with_credentials(None).await?;
    let mut old_connection = connect(&old_endpoint, NO_USERINFO).await?;
    redis::cmd("SET").arg("a").arg("x").query_async::<()>(&mut old_connection).await?;
    let pod_uids =
        async || anyhow::Ok(kvc.pods().await?.into_iter().map(|pod| pod.metadata.uid).collect::<Vec<_>>());
    let pod_uids_before = pod_uids().await?;

    kubectl_ok(&["-n", &kvc.namespace, "delete", "secret", "kv-user"], NO_STDIN).await?;
    let started = Instant::now();
    let new_endpoint = loop {
        match kvc.address_with_credentials(None).await {
            Ok(endpoint) if endpoint != old_endpoint => break endpoint,
            _ => ensure!(started.elapsed() < WAIT_TIMEOUT, "the credentials were not rotated"),
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    };
    println!("new credentials after {:.1} s", started.elapsed().as_secs_f64());
    // Each connection goes to a random node, so 20 successes in a row indicate that all nodes have the new password.
    let mut successes = 0;
    while successes < 20 {
        let is_rotated = connect(&new_endpoint, NO_USERINFO).await.is_ok()
            && connect(&old_endpoint, NO_USERINFO)
                .await
                .is_err_and(|error| error.kind() == redis::ErrorKind::AuthenticationFailed);
        successes = if is_rotated { successes + 1 } else { 0 };
        ensure!(started.elapsed() < WAIT_TIMEOUT, "the nodes did not apply the new password");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("applied on all nodes after {:.1} s", started.elapsed().as_secs_f64());
    let read = redis::cmd("GET").arg("a").query_async::<String>(&mut old_connection).await;
    ensure!(read.is_err(), "a client with the old password is still connected: {read:?}");
    ensure!(pod_uids().await? == pod_uids_before, "pods were restarted");
    clean_up(&kvc).await
}

/// Returns the status message about the missing Secret, and the time from the creation of the pods until it appeared.
async fn wait_for_missing_secret_message(kvc: &Kvc) -> anyhow::Result<(String, Duration)> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !kvc.pods().await.is_ok_and(|pods| !pods.is_empty()) {
        ensure!(Instant::now() < deadline, "there are no pods");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let started = Instant::now();
    loop {
        let status = kvc.get().await?.status.unwrap_or_default();
        let status_json = serde_json::to_string(&status)?;
        if let Some(condition) =
            status.conditions.iter().find(|condition| condition.message.contains(USERS_SECRET))
        {
            return Ok((condition.message.clone(), started.elapsed()));
        }
        if started.elapsed() > MESSAGE_TIMEOUT {
            bail!("status does not name the missing Secret: {status_json}");
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Connects, and retries while the Service refuses connections. `userinfo` is `user:password@`, or empty.
async fn connect(address: &str, userinfo: &str) -> Result<redis::aio::MultiplexedConnection, RedisError> {
    let client = redis::Client::open(format!("redis://{userinfo}{address}/"))?;
    let started = Instant::now();
    loop {
        match connect_once(&client).await {
            Err(error) if error.is_connection_refusal() && started.elapsed() < SERVICE_TIMEOUT => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            reply => return reply,
        }
    }
}

/// Returns the error from connecting or from executing the command, and fails if there is none.
async fn command_error(address: &str, userinfo: &str, command: &str) -> anyhow::Result<String> {
    let mut words = command.split(' ');
    let mut cmd = redis::cmd(words.next().context("no command")?);
    words.for_each(|word| {
        cmd.arg(word);
    });
    let reply = match connect(address, userinfo).await {
        Ok(mut connection) => cmd.query_async::<redis::Value>(&mut connection).await,
        Err(error) => Err(error),
    };
    match reply {
        Ok(value) => bail!("{command} as {userinfo:?} returned {value:?}"),
        Err(error) => Ok(format!("{} {error}", error.code().unwrap_or_default())),
    }
}
