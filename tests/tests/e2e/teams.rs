//! Two teams have a namespace each, and a cluster admits only one of them. Users are `KeyValueUser` resources, and applications
//! connect with their Secrets.

use crate::harness::{LIMIT, clean_up, cluster, connect_once, fresh_namespace};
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

async fn ready(team: &str) -> anyhow::Result<()> {
    let began = Instant::now();
    kubectl_ok(&["-n", team, "wait", "kvuser/shop", "--for=condition=Ready", "--timeout=300s"], "").await?;
    println!("{team} is let in after {:.0} s", began.elapsed().as_secs_f64());
    Ok(())
}

/// Returns the URL that the application gets from its Secret.
async fn redis_url(team: &str) -> anyhow::Result<String> {
    let path = "go-template={{.data.REDIS_URL | base64decode}}";
    kubectl_ok(&["-n", team, "get", "secret", "shop-kvuser", "-o", path], "").await
}

/// Executes a command on a new connection. Returns its error, or an empty string.
async fn refusal(url: &str, command: &str) -> anyhow::Result<String> {
    let client = redis::Client::open(url)?;
    let answer = async {
        let mut connection = connect_once(&client).await?;
        let mut words = command.split(' ');
        let mut request = redis::cmd(words.next().unwrap_or_default());
        for word in words {
            request.arg(word);
        }
        request.exec_async(&mut connection).await
    };
    Ok(answer.await.err().map(|error| format!("{} {error}", error.code().unwrap_or_default())).unwrap_or_default())
}

/// Waits until the replies of all nodes satisfy `expected`.
async fn until(url: &str, command: &str, expected: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    let (began, mut answers) = (Instant::now(), 0);
    while answers < CONNECTIONS {
        let said = refusal(url, command).await?;
        answers = if expected(&said) { answers + 1 } else { 0 };
        ensure!(began.elapsed() < LIMIT, "{command} is still answered with {said:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("all nodes answer {command} as they should after {:.0} s", began.elapsed().as_secs_f64());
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
    ready("team-a").await?;
    println!("{}", kubectl_ok(&["get", "kvuser", "--all-namespaces", "-o", "wide"], "").await?);
    let first = redis_url("team-a").await?;
    for _ in 0..CONNECTIONS {
        ensure!(refusal(&first, "SET shop:1 x").await?.is_empty(), "a node does not let in a user that is ready");
    }
    ensure!(refusal(&first, "SET other x").await?.contains("NOPERM"), "any key will do");
    ensure!(refusal(&first, "FLUSHALL").await?.contains("NOPERM"), "a team may delete what others have");
    let condition = "jsonpath={.status.conditions[0].reason}: {.status.conditions[0].message}";
    let said = kubectl_ok(&["-n", "team-b", "get", "kvuser", "shop", "-o", condition], "").await?;
    println!("{said}");
    ensure!(said.starts_with("NotAllowed: ") && redis_url("team-b").await.is_err(), "{said}");

    apply("team-a", "~shop:* +@read").await?;
    ready("team-a").await?;
    for _ in 0..CONNECTIONS {
        let said = refusal(&first, "SET shop:1 x").await?;
        ensure!(said.contains("NOPERM"), "the rules from before are in force: {said:?}");
    }

    kubectl_ok(&["-n", "team-a", "delete", "secret", "shop-kvuser"], "").await?;
    let began = Instant::now();
    let second = loop {
        match redis_url("team-a").await {
            Ok(url) if url != first => break url,
            _ => ensure!(began.elapsed() < LIMIT, "there is no other password"),
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    };
    println!("another password after {:.0} s", began.elapsed().as_secs_f64());
    until(&second, "GET shop:1", str::is_empty).await?;
    ensure!(refusal(&first, "GET shop:1").await?.is_empty(), "applications had no time to restart");

    kubectl_ok(&["-n", "team-a", "delete", "kvuser", "shop", "--wait=true", "--timeout=10s"], "").await?;
    until(&second, "GET shop:1", |said| !said.is_empty()).await?;
    let left = kubectl(&["-n", "team-a", "get", "secret", "shop-kvuser"], "").await?;
    ensure!(!left.status.success(), "the Secret has stayed");
    for team in ["team-a", "team-b"] {
        kubectl_ok(&["delete", "namespace", team, "--wait=true", "--timeout=120s"], "").await.context(team)?;
    }
    clean_up(&kvc).await
}
