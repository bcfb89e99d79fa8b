//! The demo loads a three-node cluster, scales it to five nodes and back to three under reads and writes, and reads back every
//! acknowledged item. It prints its progress, and a table at the end.
//!
//! A [`Kvc`] is a handle to the `KeyValueCluster`. A cluster is *settled* when it has the desired number of nodes, all of them are
//! ready, and no data is moving. A [`Ledger`] records which writes were sent and which were acknowledged.

use annulus_operator::crd::KeyValueCluster;
use annulus_tests::kvc::{Kvc, is_settled};
use annulus_tests::ledger::{Ledger, Tally};
use annulus_tests::workload::{self, Counters, Shape, Workload};
use anyhow::{Context, ensure};
use clap::Parser;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// How long each client pauses between its requests while the cluster scales.
const REQUEST_INTERVAL: Duration = Duration::from_millis(2);
const INITIAL_NODES: i32 = 3;

/// Scale a cluster from 3 to 5 to 3 nodes under load, and count lost writes.
#[derive(Parser)]
struct Arguments {
    /// Manifest of the cluster.
    #[arg(long, default_value = "examples/cluster.yaml")]
    manifest: PathBuf,
    /// Namespace to run in.
    #[arg(long, default_value = "default")]
    namespace: String,
    /// Name of the cluster in the manifest.
    #[arg(long, default_value = "demo")]
    name: String,
    /// Number of items to write before scaling.
    #[arg(long, default_value_t = 20_000)]
    items: usize,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 1_000)]
    value_bytes: usize,
    /// The `host:port` to connect to, such as a port-forward (default: the cluster's Service).
    #[arg(long)]
    address: Option<String>,
    /// Timeout for each scaling operation, in seconds.
    #[arg(long, default_value_t = 600)]
    settle_seconds: u64,
}

/// The result of one scaling operation.
struct Scaling {
    /// Number of nodes before the operation.
    from: i32,
    /// Number of nodes after the operation.
    to: i32,
    seconds: f64,
    bytes_moved: i64,
    /// An estimate of the fewest bytes that must move to balance the new number of nodes.
    /// The size of the replicas that were assigned to other nodes. Clients write part of that directly to the new replicas.
    bytes_assigned: i64,
    bytes_minimum: i64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let started = Instant::now();
    let kvc = Kvc::new(kube::Client::try_default().await?, &arguments.namespace, &arguments.name);
    let manifest = std::fs::read_to_string(&arguments.manifest)
        .with_context(|| format!("reading {}", arguments.manifest.display()))?;
    let timeout = Duration::from_secs(arguments.settle_seconds);
    println!("kubectl apply -f {}", arguments.manifest.display());
    kvc.apply(&manifest).await?;
    kvc.wait_until_settled(INITIAL_NODES, timeout).await?;
    println!("3 nodes are ready after {:.1} s", started.elapsed().as_secs_f64());
    println!("clients log in with the credentials in Secret {}-user", kvc.name);
    let addresses = vec![kvc.address_with_credentials(arguments.address.as_deref()).await?];
    let shape = Shape { writers: 16, keys: arguments.items, value_bytes: arguments.value_bytes };
    let ledgers = write_initial_items(&addresses, shape).await?;

    let load = Workload::start(&addresses, shape, ledgers, REQUEST_INTERVAL).await?;
    let counters = load.counters.clone();
    let mut scalings = Vec::new();
    for (from, to) in [(3, 5), (5, 3)] {
        scalings.push(scale(&kvc, from, to, timeout, &counters).await?);
    }
    let ledger = load.stop().await?;
    println!("reading every acknowledged item back");
    let tally = workload::verify(&addresses, &ledger).await?;
    report(&ledger, &counters, &scalings, tally, started.elapsed());
    check_results(&counters, &scalings, tally)
}

/// Writes every key once, and returns the ledger of each writer.
async fn write_initial_items(addresses: &[String], shape: Shape) -> anyhow::Result<Vec<Ledger>> {
    println!("writing {} items of {} bytes", shape.keys, shape.value_bytes);
    let start = Instant::now();
    let ledgers = workload::load(addresses, shape).await?;
    let seconds = start.elapsed().as_secs_f64();
    let items: usize = ledgers.iter().map(|ledger| ledger.keys().count()).sum();
    println!("{items} items acknowledged in {seconds:.1} s ({:.0} writes/s)", items as f64 / seconds);
    Ok(ledgers)
}

async fn scale(kvc: &Kvc, from: i32, to: i32, timeout: Duration, counters: &Counters) -> anyhow::Result<Scaling> {
    println!("kubectl scale kvc/{} --replicas={to}   (reads and writes continue)", kvc.name);
    let start = Instant::now();
    kvc.scale(to).await?;
    let (mut last_line, mut bytes_assigned) = (String::new(), 0);
    let description = format!("settled with {to} nodes");
    let cluster = kvc
        .wait_until(&description, timeout, |cluster| {
            let rebalance = cluster.status.as_ref().and_then(|status| status.rebalance.as_ref());
            bytes_assigned = rebalance.map_or(bytes_assigned, |rebalance| rebalance.bytes_total);
            let line = progress_line(cluster, counters);
            if line != last_line {
                println!("{:6.1} s  {line}", start.elapsed().as_secs_f64());
                last_line = line;
            }
            // A node that gets a partition back would not copy the leftovers that it still has.
            let mut disks = cluster.status.iter().flat_map(|status| &status.disks);
            is_settled(cluster, to) && disks.all(|disk| disk.leftover_bytes.is_none())
        })
        .await?;
    let rebalance = cluster.status.and_then(|status| status.last_rebalance).context("no rebalance is reported")?;
    ensure!(rebalance.to == to, "the last rebalance went to {} nodes, not to {to}", rebalance.to);
    Ok(Scaling {
        from,
        to,
        seconds: start.elapsed().as_secs_f64(),
        bytes_moved: rebalance.bytes_moved,
        bytes_assigned,
        bytes_minimum: rebalance.bytes_minimum,
    })
}

/// Describes the progress of scaling. The line is printed whenever it changes, so it omits the number of requests.
fn progress_line(cluster: &KeyValueCluster, counters: &Counters) -> String {
    let status = cluster.status.clone().unwrap_or_default();
    let ring = status.ring.unwrap_or_default();
    let mut line = format!(
        "{:<11} ring epoch {}, {} members, {}/{} pods ready, retries {}, failed {}, bad reads {}",
        status.phase.unwrap_or_default(),
        ring.epoch,
        ring.members,
        status.ready_replicas,
        status.replicas,
        count(&counters.retries),
        count(&counters.failed),
        count(&counters.bad_reads),
    );
    if let Some(rebalance) = status.rebalance {
        line.push_str(&format!(
            "; {} partitions left, {:.1} of at most {:.1} MB copied",
            rebalance.partitions_left,
            rebalance.bytes_moved as f64 / 1e6,
            rebalance.bytes_total as f64 / 1e6
        ));
        if let Some(reason) = rebalance.blocked_by.first() {
            line.push_str(&format!("; waiting: {reason}"));
        }
    }
    line
}

fn count(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

fn moved_to_minimum_ratio(scaling: &Scaling) -> f64 {
    scaling.bytes_moved.max(scaling.bytes_assigned) as f64 / (scaling.bytes_minimum as f64).max(1.0)
}

fn report(ledger: &Ledger, counters: &Counters, scalings: &[Scaling], tally: Tally, elapsed: Duration) {
    println!("\n{:<34} {:>12}", "acknowledged items", ledger.keys().count());
    println!("{:<34} {:>12}", "lost", tally.lost);
    println!("{:<34} {:>12}", "wrong", tally.wrong + count(&counters.bad_reads));
    println!("{:<34} {:>12}", "requests while scaling", count(&counters.requests));
    println!("{:<34} {:>12}", "  failed", count(&counters.failed));
    println!("{:<34} {:>12}", "  retried by the client", count(&counters.retries));
    for scaling in scalings {
        let description = format!("{} -> {} nodes: bytes moved / minimum", scaling.from, scaling.to);
        println!("{description:<34} {:>12.3}", moved_to_minimum_ratio(scaling));
        println!("{:<34} {:>12.1}", format!("{} -> {} nodes: seconds", scaling.from, scaling.to), scaling.seconds);
    }
    println!("{:<34} {:>12.1}", "total seconds", elapsed.as_secs_f64());
    if let Ok(last) = counters.last_error.lock()
        && let Some(error) = last.as_ref()
    {
        println!("the last error a client saw: {error}");
    }
}

fn check_results(counters: &Counters, scalings: &[Scaling], tally: Tally) -> anyhow::Result<()> {
    ensure!(tally.lost == 0, "{} acknowledged items are lost", tally.lost);
    ensure!(tally.wrong == 0 && count(&counters.bad_reads) == 0, "some reads returned wrong values");
    ensure!(count(&counters.failed) == 0, "{} requests failed while scaling", count(&counters.failed));
    for scaling in scalings {
        ensure!(
            moved_to_minimum_ratio(scaling) <= 1.1,
            "scaling from {} to {} nodes moved {:.3} times the minimum number of bytes",
            scaling.from,
            scaling.to,
            moved_to_minimum_ratio(scaling)
        );
    }
    Ok(())
}
