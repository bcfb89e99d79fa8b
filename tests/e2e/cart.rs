//! The shopping cart of `docs/siblings.md`, through a sidecar, while the ring scales out and in.

use crate::harness::{WAIT_TIMEOUT, clean_up, cluster, connect_once};
use crate::sidecar::{PORT, load_shell_image, require_injection, template};
use annulus_tests::kvc::kubectl_ok;
use anyhow::{Context, ensure};
use redis::aio::MultiplexedConnection;
use redis::{Value, from_redis_value};
use std::collections::{BTreeSet, HashMap};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};

const CARTS: usize = 16;
const CLIENTS: usize = 4;

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn cart_behind_a_sidecar_keeps_every_item_while_the_ring_scales() -> anyhow::Result<()> {
    require_injection().await?;
    load_shell_image()?;
    let kvc = cluster("cart", 3, "").await?;
    let template = template("kv", "", "Always", "sleep infinity");
    kvc.apply(&format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: web}}\nspec:\n  selector: {{matchLabels: {{app: web}}}}\n  {template}"
    ))
    .await?;
    kubectl_ok(&["-n", &kvc.namespace, "rollout", "status", "deployment/web", "--timeout=120s"], "").await?;
    // The sidecar listens only on its pod's localhost.
    let mut forward = tokio::process::Command::new("kubectl")
        .args(["-n", &kvc.namespace, "port-forward", "deployment/web", &format!(":{PORT}")])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(forward.stdout.take().context("no output")?).lines();
    let line = lines.next_line().await?.context("kubectl port-forward has failed")?;
    let address = line.split(' ').nth(2).context("no address")?;
    let client = redis::Client::open(format!("redis://{address}"))?;

    let is_done = AtomicBool::new(false);
    let scale = async {
        let scaled = async {
            for replicas in [5, 3] {
                kvc.scale(replicas).await?;
                kvc.wait_until_settled(replicas, WAIT_TIMEOUT).await?;
            }
            anyhow::Ok(())
        };
        let result = scaled.await;
        is_done.store(true, Relaxed);
        result
    };
    let shoppers = (0..CLIENTS).map(|shopper| shop(&client, shopper, &is_done));
    let (scaled, results) = tokio::join!(scale, futures::future::try_join_all(shoppers));
    scaled?;
    let results = results?;
    let mut connection = connect_once(&client).await?;
    for cart in 0..CARTS {
        let rounds =
            |shopper: usize| (cart..results[shopper].0).step_by(CARTS).map(move |round| item(shopper, round));
        let (items, ..) = get(&mut connection, cart).await?;
        ensure!(items == (0..CLIENTS).flat_map(rounds).collect(), "cart {cart} has {items:?}");
    }
    let (items, merges) = results.iter().fold((0, 0), |sum, result| (sum.0 + result.0, sum.1 + result.1));
    println!("all {items} items are in their carts, after {merges} merges and no error");
    ensure!(merges > 0, "no puts were concurrent");
    clean_up(&kvc).await
}

fn item(shopper: usize, round: usize) -> String {
    format!("{shopper}-{round}")
}

/// Adds an item to one cart after another, and tolerates no error. Returns the number of items, and of gets with several siblings.
async fn shop(client: &redis::Client, shopper: usize, is_done: &AtomicBool) -> anyhow::Result<(usize, usize)> {
    let (mut connection, mut round, mut merges) = (connect_once(client).await?, 0, 0);
    while !is_done.load(Relaxed) {
        let (mut items, context, siblings) = get(&mut connection, round % CARTS).await?;
        items.insert(item(shopper, round));
        tokio::time::sleep(Duration::from_millis(20)).await;
        let (key, value) = (format!("cart:{}", round % CARTS), serde_json::to_string(&items)?);
        redis::cmd("ANNULUS").arg(&["PUT", &key, &value, "CONTEXT", &context]).exec_async(&mut connection).await?;
        (round, merges) = (round + 1, merges + usize::from(siblings > 1));
    }
    Ok((round, merges))
}

/// Returns the merged items of a cart, their context, and the number of siblings.
async fn get(
    connection: &mut MultiplexedConnection,
    cart: usize,
) -> anyhow::Result<(BTreeSet<String>, String, usize)> {
    type Reply = (Value, Value, Value, Vec<HashMap<String, Value>>, Value, String);
    let reply: Reply =
        redis::cmd("ANNULUS").arg("GET").arg(format!("cart:{cart}")).query_async(connection).await?;
    let (mut items, (.., siblings, _, context)) = (BTreeSet::new(), reply);
    for sibling in &siblings {
        let value: String = from_redis_value(sibling["value"].clone())?;
        items.extend(serde_json::from_str::<Vec<String>>(&value)?);
    }
    Ok((items, context, siblings.len()))
}
