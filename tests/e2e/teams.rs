//! Two teams have a namespace each, and a `KeyValueCluster` allows users from only one of these namespaces. Each team declares a
//! `KeyValueUser`, and its application connects with the Secret that the operator creates for that user.

mod newcomers;

use crate::harness::{WAIT_TIMEOUT, clean_up, cluster, connect_once, fresh_namespace};
use annulus_tests::kvc::{kubectl, kubectl_ok};
use anyhow::{Context, ensure};
use std::time::{Duration, Instant};

/// The Service picks one of three nodes for each connection. This many connections almost certainly reach all three.
const CONNECTIONS: usize = 20;
const NO_STDIN: &str = "";

/// Creates or updates the `KeyValueUser` `shop`, with these ACL rules, in the team's namespace.
async fn apply_user(team: &str, rules: &str) -> anyhow::Result<()> {
    let user = format!(
        "apiVersion: annulus.dev/v1alpha1\nkind: KeyValueUser\nmetadata: {{name: shop}}\nspec:\n  cluster: {{name: kv, namespace: teams}}\n  rules: \"{rules}\"\n"
    );
    kubectl_ok(&["-n", team, "apply", "-f", "-"], &user).await.map(drop)
}

async fn wait_until_user_is_ready(team: &str) -> anyhow::Result<()> {
    let started = Instant::now();
    kubectl_ok(&["-n", team, "wait", "kvuser/shop", "--for=condition=Ready", "--timeout=300s"], NO_STDIN).await?;
    println!("{team} is admitted after {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// Returns the URL that the application gets from its Secret.
async fn redis_url(team: &str) -> anyhow::Result<String> {
    let template = "go-template={{.data.REDIS_URL | base64decode}}";
    kubectl_ok(&["-n", team, "get", "secret", "shop-kvuser", "-o", template], NO_STDIN).await
}

/// Executes a command on a new connection. Returns the error message, which is empty if the command succeeds.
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

/// Waits until the [`command_error`] of `command` satisfies `expected` on `CONNECTIONS` consecutive connections.
async fn wait_for_all_nodes(url: &str, command: &str, expected: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    let (started, mut consecutive_matches) = (Instant::now(), 0);
    while consecutive_matches < CONNECTIONS {
        let message = command_error(url, command).await?;
        consecutive_matches = if expected(&message) { consecutive_matches + 1 } else { 0 };
        ensure!(started.elapsed() < WAIT_TIMEOUT, "{command} still returns {message:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("all nodes reply to {command} as expected after {:.0} s", started.elapsed().as_secs_f64());
    Ok(())
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn users_work_only_in_namespaces_that_the_cluster_allows() -> anyhow::Result<()> {
    let (namespace, replicas) = ("teams", 3);
    let kvc = cluster(namespace, replicas, "auth: {namespaces: [{name: team-a, keyPrefix: \"shop:\"}]}").await?;
    for team in ["team-a", "team-b"] {
        fresh_namespace(team).await?;
        apply_user(team, "~shop:* +@all").await?;
    }
    wait_until_user_is_ready("team-a").await?;
    println!("{}", kubectl_ok(&["get", "kvuser", "--all-namespaces", "-o", "wide"], NO_STDIN).await?);
    kubectl_ok(&["-n", namespace, "wait", "kvc", "--all", "--for=condition=TenantsIsolated"], NO_STDIN).await?;
    let old_url = redis_url("team-a").await?;
    for _ in 0..CONNECTIONS {
        ensure!(command_error(&old_url, "SET shop:1 x").await?.is_empty(), "a node rejects a user that is ready");
    }
    ensure!(
        command_error(&old_url, "SET other x").await?.contains("NOPERM"),
        "the user can write keys outside its pattern"
    );
    ensure!(command_error(&old_url, "FLUSHALL").await?.contains("NOPERM"), "a team can delete other teams' keys");
    let condition = "jsonpath={.status.conditions[0].reason}: {.status.conditions[0].message}";
    let message = kubectl_ok(&["-n", "team-b", "get", "kvuser", "shop", "-o", condition], NO_STDIN).await?;
    println!("{message}");
    ensure!(message.starts_with("NotAllowed: ") && redis_url("team-b").await.is_err(), "{message}");

    apply_user("team-a", "~shop:* +@read").await?;
    wait_until_user_is_ready("team-a").await?;
    for _ in 0..CONNECTIONS {
        let message = command_error(&old_url, "SET shop:1 x").await?;
        ensure!(message.contains("NOPERM"), "the old rules still apply: {message:?}");
    }

    // Deleting the Secret rotates the password.
    kubectl_ok(&["-n", "team-a", "delete", "secret", "shop-kvuser"], NO_STDIN).await?;
    let started = Instant::now();
    let new_url = loop {
        match redis_url("team-a").await {
            Ok(url) if url != old_url => break url,
            _ => ensure!(started.elapsed() < WAIT_TIMEOUT, "the password was not rotated"),
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    };
    println!("new password after {:.0} s", started.elapsed().as_secs_f64());
    wait_for_all_nodes(&new_url, "GET shop:1", str::is_empty).await?;
    ensure!(
        command_error(&old_url, "GET shop:1").await?.is_empty(),
        "the old password expired before applications could restart"
    );

    kubectl_ok(&["-n", "team-a", "delete", "kvuser", "shop", "--wait=true", "--timeout=10s"], NO_STDIN).await?;
    wait_for_all_nodes(&new_url, "GET shop:1", |message| !message.is_empty()).await?;
    let secret_lookup = kubectl(&["-n", "team-a", "get", "secret", "shop-kvuser"], NO_STDIN).await?;
    ensure!(!secret_lookup.status.success(), "the Secret was not deleted");
    for team in ["team-a", "team-b"] {
        kubectl_ok(&["delete", "namespace", team, "--wait=true", "--timeout=120s"], NO_STDIN)
            .await
            .context(team)?;
    }
    clean_up(&kvc).await
}
