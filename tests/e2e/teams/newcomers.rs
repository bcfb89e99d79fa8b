//! Adds tenants whose keys an existing tenant has, while that tenant keeps writing.

use super::{CONNECTIONS, NO_STDIN, apply_user, command_error, redis_url, wait_until_user_is_ready};
use crate::harness::{
    clean_up, cluster, connect_once, eventually, fresh_namespace, wait_for_condition, wait_for_event,
};
use annulus_tests::kvc::{Kvc, kubectl_ok};
use anyhow::{Context, ensure};
use redis::AsyncCommands;
use serde_json::json;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Lists `team-a` with its prefix, and `team-b` with these databases.
async fn add_newcomer(kvc: &Kvc, databases: &[i32]) -> anyhow::Result<()> {
    let namespaces = json!([{"name": "team-a", "keyPrefix": "shop:"}, {"name": "team-b", "databases": databases}]);
    kvc.patch(&json!({"spec": {"auth": {"namespaces": namespaces}}}).to_string()).await
}

/// Waits until the cluster and the user of `team-b` report that it is refused.
async fn expect_refusal(kvc: &Kvc, expected: &str) -> anyhow::Result<()> {
    wait_for_condition(
        kvc,
        "TenantsIsolated",
        &format!("False TenantRefused: team-b in spec.auth.namespaces {expected}"),
    )
    .await?;
    eventually(async || {
        let path = "jsonpath={.status.conditions[0].reason}: {.status.conditions[0].message}";
        let status = kubectl_ok(&["-n", "team-b", "get", "kvuser", "shop", "-o", path], NO_STDIN).await?;
        ensure!(status.starts_with("NamespaceRefused") && status.contains(expected), "{status}");
        Ok(())
    })
    .await?;
    ensure!(redis_url("team-b").await.is_err(), "the newcomer has credentials");
    Ok(())
}

/// Increments a counter on one connection, which neither retries nor reconnects.
async fn count(url: &str, is_done: &AtomicBool) -> anyhow::Result<()> {
    let mut connection = connect_once(&redis::Client::open(url)?).await?;
    for expected in (1_i64..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        let found: i64 = connection.incr("shop:count", 1).await.context("the existing tenant was disturbed")?;
        ensure!(found == expected, "the counter is {found} instead of {expected}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn new_tenant_waits_while_the_existing_one_keeps_working() -> anyhow::Result<()> {
    let kvc = cluster("teams", 3, "auth: {namespaces: [{name: team-a, keyPrefix: \"shop:\"}]}").await?;
    for (team, rules) in [("team-a", "~shop:* +@all"), ("team-b", "~* +@all")] {
        fresh_namespace(team).await?;
        apply_user(team, rules).await?;
    }
    wait_until_user_is_ready("team-a").await?;
    let url = redis_url("team-a").await?;
    let in_database_3 = format!("{}/3", url.trim_end_matches("/0"));
    ensure!(command_error(&in_database_3, "SET shop:b x").await?.is_empty(), "team-a cannot use database 3");

    let is_done = AtomicBool::new(false);
    let edits = async {
        add_newcomer(&kvc, &[3]).await?;
        expect_refusal(&kvc, "waits for database 3, which team-a may be using").await?;
        wait_for_event(&kvc, "TenantRefused").await?;
        add_newcomer(&kvc, &[0, 1]).await?;
        expect_refusal(&kvc, "waits for database 0, in which team-a already has").await?;
        // A changed users file would reach the nodes within seconds.
        tokio::time::sleep(Duration::from_secs(15)).await;
        wait_for_condition(&kvc, "Ready", "True").await?;

        // An unused database is handed over.
        add_newcomer(&kvc, &[4]).await?;
        wait_until_user_is_ready("team-b").await?;
        wait_for_condition(&kvc, "TenantsIsolated", "True").await?;
        is_done.store(true, Ordering::Relaxed);
        Ok(())
    };
    tokio::try_join!(edits, count(&url, &is_done), count(&in_database_3, &is_done))?;
    let newcomer = redis_url("team-b").await?;
    for _ in 0..CONNECTIONS {
        ensure!(command_error(&newcomer, "SET shop:b y").await?.is_empty(), "the newcomer cannot write");
        ensure!(command_error(&newcomer, "SELECT 3").await?.contains("NOPERM"), "the newcomer can use database 3");
        ensure!(command_error(&url, "SELECT 4").await?.contains("NOPERM"), "both tenants can use database 4");
    }
    let value: String = connect_once(&redis::Client::open(in_database_3)?).await?.get("shop:b").await?;
    ensure!(value == "x", "shop:b is {value}");
    kubectl_ok(&["delete", "namespace", "team-a", "team-b", "--timeout=120s"], NO_STDIN).await?;
    clean_up(&kvc).await
}
