//! Two teams have a namespace each, and a cluster admits only one of them. Users are `KeyValueUser` resources, and applications
//! connect with their Secrets.

use crate::harness::{WAIT_TIMEOUT, clean_up, cluster, connect_once, fresh_namespace};
use annulus_tests::kvc::{kubectl, kubectl_ok};
use anyhow::{Context, ensure};
use std::time::{Duration, Instant};

/// The Service picks one of three nodes for each connection. This many connections reach all of them.
const CONNECTIONS: usize = 20;

async fn apply(team: &str, rules: &str) -> anyhow::Result<()> {
    let user = format!(
        "apiVersion: annulus.dev/v1alpha1\nkind: KeyValueUser\nmetadata: {{name: shop}}\nspec:\n  cluster: {{name: kv, namespace: teams}}\n  rules: \"{rules}\"\n"
    );
    kubectl_ok(&["-n", team, "apply", "-f", "-"], &user).await.map(drop)
}

async fn wait_until_ready(team: &str) -> anyhow::Result<()> {
    let started = Instant::now();
    kubectl_ok(&["-n", team, "wait", "kvuser/shop", "--for=condition=Ready", "--timeout=300s"], "").await?;
    println!("{team} is admitted after {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// Returns the URL that the application gets from its Secret.
async fn redis_url(team: &str) -> anyhow::Result<String> {
    let path = "go-template={{.data.REDIS_URL | base64decode}}";
    kubectl_ok(&["-n", team, "get", "secret", "shop-kvuser", "-o", path], "").await
}

/// Executes a command on a new connection. Returns its error, or an empty string.
async fn command_error(url: &str, command: &str) -> anyhow::Result<String> {
    let client = redis::Client::open(url)?;
    let reply = async {
        let mut connection = connect_once(&client).await?;
        let mut words = command.split(' ');
        let mut request = redis::cmd(words.next().unwrap_or_default());
        for word in words {
            request.arg(word);
        }
        request.exec_async(&mut connection).await
    };
    Ok(reply.await.err().map(|error| format!("{} {error}", error.code().unwrap_or_default())).unwrap_or_default())
}

/// Waits until the replies of all nodes satisfy `expected`.
async fn wait_until(url: &str, command: &str, expected: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    let (started, mut answers) = (Instant::now(), 0);
    while answers < CONNECTIONS {
        let message = command_error(url, command).await?;
        answers = if expected(&message) { answers + 1 } else { 0 };
        ensure!(started.elapsed() < WAIT_TIMEOUT, "{command} still returns {message:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("all nodes reply to {command} as expected after {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn users_work_only_in_namespaces_that_the_cluster_allows() -> anyhow::Result<()> {
    let kvc = cluster("teams", 3, "auth: {namespaces: [{name: team-a, keyPrefix: \"shop:\"}]}").await?;
    for team in ["team-a", "team-b"] {
        fresh_namespace(team).await?;
        apply(team, "~shop:* +@all").await?;
    }
    wait_until_ready("team-a").await?;
    println!("{}", kubectl_ok(&["get", "kvuser", "--all-namespaces", "-o", "wide"], "").await?);
    let first = redis_url("team-a").await?;
    for _ in 0..CONNECTIONS {
        ensure!(command_error(&first, "SET shop:1 x").await?.is_empty(), "a node rejects a user that is ready");
    }
    ensure!(
        command_error(&first, "SET other x").await?.contains("NOPERM"),
        "the user can write keys outside its pattern"
    );
    ensure!(command_error(&first, "FLUSHALL").await?.contains("NOPERM"), "a team can delete other teams' keys");
    let condition = "jsonpath={.status.conditions[0].reason}: {.status.conditions[0].message}";
    let message = kubectl_ok(&["-n", "team-b", "get", "kvuser", "shop", "-o", condition], "").await?;
    println!("{message}");
    ensure!(message.starts_with("NotAllowed: ") && redis_url("team-b").await.is_err(), "{message}");

    apply("team-a", "~shop:* +@read").await?;
    wait_until_ready("team-a").await?;
    for _ in 0..CONNECTIONS {
        let message = command_error(&first, "SET shop:1 x").await?;
        ensure!(message.contains("NOPERM"), "the old rules still apply: {message:?}");
    }

    kubectl_ok(&["-n", "team-a", "delete", "secret", "shop-kvuser"], "").await?;
    let started = Instant::now();
    let second = loop {
        match redis_url("team-a").await {
            Ok(url) if url != first => break url,
            _ => ensure!(started.elapsed() < WAIT_TIMEOUT, "the password was not rotated"),
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    };
    println!("new password after {:.0} s", started.elapsed().as_secs_f64());
    wait_until(&second, "GET shop:1", str::is_empty).await?;
    ensure!(
        command_error(&first, "GET shop:1").await?.is_empty(),
        "the old password expired before applications could restart"
    );

    kubectl_ok(&["-n", "team-a", "delete", "kvuser", "shop", "--wait=true", "--timeout=10s"], "").await?;
    wait_until(&second, "GET shop:1", |message| !message.is_empty()).await?;
    let left = kubectl(&["-n", "team-a", "get", "secret", "shop-kvuser"], "").await?;
    ensure!(!left.status.success(), "the Secret was not deleted");
    for team in ["team-a", "team-b"] {
        kubectl_ok(&["delete", "namespace", team, "--wait=true", "--timeout=120s"], "").await.context(team)?;
    }
    clean_up(&kvc).await
}
