//! Users from a Secret. Every client must authenticate, as the operator's user or a manually declared one, and the status names a
//! missing Secret.

use crate::harness::{WAIT_TIMEOUT, clean_up, cluster, connect_once, fresh_namespace, manifest};
use annulus_tests::kvc::{Kvc, kubectl_ok};
use anyhow::{Context, bail, ensure};
use redis::RedisError;
use std::time::{Duration, Instant};

const SECRET: &str = "kv-users";
/// Maximum time until the status explains a stall.
const REASON_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time until a Service routes to ready nodes.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(10);
const USERS: &str = "user default off\nuser app on >swordfish ~app:* +@all\n";

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn users_come_from_a_secret_and_a_missing_secret_is_reported() -> anyhow::Result<()> {
    fresh_namespace("users").await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, "users", "kv");
    let spec = format!(
        "replicas: 3\npartitions: 256\nstorage: {{size: 1Gi}}\nauth: {{secretName: {SECRET}}}\ntls: {{clients: Optional}}"
    );
    kvc.apply(&manifest("kv", &spec)).await?;
    let (message, elapsed) = wait_for_reason(&kvc).await?;
    println!("after {:.1} s status says: {message}", elapsed.as_secs_f64());

    let literal = format!("--from-literal=users.acl={USERS}");
    kubectl_ok(&["-n", "users", "create", "secret", "generic", SECRET, &literal], "").await?;
    kvc.wait_until_settled(3, WAIT_TIMEOUT).await?;
    let address = kvc.address().await?;
    let unauthenticated = command_error(&address, "", "SET app:1 x").await?;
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
    let kvc = cluster("user", 3, "").await?;
    ensure!(
        command_error(&kvc.address().await?, "", "SET a x").await?.contains("NOAUTH"),
        "an unauthenticated client can write"
    );
    let first = kvc.address_with_credentials(None).await?;
    let mut early = connect(&first, "").await?;
    redis::cmd("SET").arg("a").arg("x").query_async::<()>(&mut early).await?;
    let pods = async || anyhow::Ok(kvc.pods().await?.into_iter().map(|pod| pod.metadata.uid).collect::<Vec<_>>());
    let before = pods().await?;

    kubectl_ok(&["-n", &kvc.namespace, "delete", "secret", "kv-user"], "").await?;
    let started = Instant::now();
    let second = loop {
        match kvc.address_with_credentials(None).await {
            Ok(endpoint) if endpoint != first => break endpoint,
            _ => ensure!(started.elapsed() < WAIT_TIMEOUT, "the credentials were not rotated"),
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    };
    println!("new credentials after {:.1} s", started.elapsed().as_secs_f64());
    // Each connection goes to a random node, so this checks that all nodes have the new password.
    let mut successes = 0;
    while successes < 20 {
        let known = connect(&second, "").await.is_ok() && connect(&first, "").await.is_err();
        successes = if known { successes + 1 } else { 0 };
        ensure!(started.elapsed() < WAIT_TIMEOUT, "the nodes did not apply the new password");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("applied on all nodes after {:.1} s", started.elapsed().as_secs_f64());
    let read = redis::cmd("GET").arg("a").query_async::<String>(&mut early).await;
    ensure!(read.is_err(), "a client with the old password is still connected: {read:?}");
    ensure!(pods().await? == before, "pods were restarted");
    clean_up(&kvc).await
}

/// Returns the status message about the missing Secret, and how long after the pods it appeared.
async fn wait_for_reason(kvc: &Kvc) -> anyhow::Result<(String, Duration)> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !kvc.pods().await.is_ok_and(|pods| !pods.is_empty()) {
        ensure!(Instant::now() < deadline, "there are no pods");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let started = Instant::now();
    loop {
        let status = kvc.get().await?.status.unwrap_or_default();
        let message = serde_json::to_string(&status)?;
        if let Some(condition) = status.conditions.iter().find(|condition| condition.message.contains(SECRET)) {
            return Ok((condition.message.clone(), started.elapsed()));
        }
        if started.elapsed() > REASON_TIMEOUT {
            bail!("status does not name the missing Secret: {message}");
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn connect(address: &str, user: &str) -> Result<redis::aio::MultiplexedConnection, RedisError> {
    let client = redis::Client::open(format!("redis://{user}{address}/"))?;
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
async fn command_error(address: &str, user: &str, command: &str) -> anyhow::Result<String> {
    let mut words = command.split(' ');
    let mut cmd = redis::cmd(words.next().context("no command")?);
    words.for_each(|word| {
        cmd.arg(word);
    });
    let reply = match connect(address, user).await {
        Ok(mut connection) => cmd.query_async::<redis::Value>(&mut connection).await,
        Err(error) => Err(error),
    };
    match reply {
        Ok(value) => bail!("{command} as {user:?} returned {value:?}"),
        Err(error) => Ok(format!("{} {error}", error.code().unwrap_or_default())),
    }
}
