//! Measures the cost of rebalancing: the bytes moved relative to the theoretical minimum, the transfer rate relative to
//! `--max-bytes-per-second`, and the effect on clients.

mod clients;

use crate::keys::KeySpace;
use crate::ring::{Launcher, Ring};
use crate::systems::{connect, wait_until_ready};
use anyhow::Context;
use clients::{ClientImpact, Clients, P99_HEADINGS};
use dynamo::ring::COPY_BYTES_PER_SECOND;

/// Port of the first node.
const PORT: u16 = 17301;
const MIB: f64 = (1 << 20) as f64;
/// Number of writes per pipeline while loading the keys.
const FILL_BATCH: usize = 128;

/// Arguments of `moves`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of keys.
    #[arg(long, default_value_t = 350_000)]
    keys: usize,
    /// Size of each value, in bytes.
    #[arg(long, default_value_t = 4000)]
    value_bytes: usize,
    /// Number of partitions.
    #[arg(long, default_value_t = 256)]
    partitions: u32,
    /// Number of clients that read and write during the rebalance.
    #[arg(long, default_value_t = 8)]
    clients: usize,
    /// How long to measure the clients before and after each change, in seconds.
    #[arg(long, default_value_t = 10.0)]
    seconds: f64,
    /// Maximum rate at which each node sends and receives moved data, in bytes per second.
    #[arg(long, default_value_t = COPY_BYTES_PER_SECOND)]
    max_bytes_per_second: u64,
    /// Disable TLS between nodes.
    #[arg(long)]
    insecure: bool,
    /// Successive sizes of the ring, each as NODES/REPLICATION_FACTOR.
    #[arg(long, value_delimiter = ' ', default_value = "3/3 4/3 3/3", value_parser = parse_size)]
    sizes: Vec<(usize, u8)>,
}

/// Parses `NODES/REPLICATION_FACTOR`.
fn parse_size(text: &str) -> anyhow::Result<(usize, u8)> {
    let (nodes, n) = text.split_once('/').context("expected NODES/REPLICATION_FACTOR")?;
    Ok((nodes.parse()?, n.parse()?))
}

/// Scales a ring while clients read and write, and prints the measurements of each rebalance.
///
/// # Errors
/// Fails if the ring does not start, a rebalance does not finish, or a request fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let data_dir = tempfile::tempdir().context("creating a directory for the data")?;
    let keys = KeySpace::new(arguments.keys, arguments.value_bytes);
    let (&initial_size, later_sizes) = arguments.sizes.split_first().context("--sizes is empty")?;
    let limit = arguments.max_bytes_per_second;
    let ring = Launcher::new(data_dir.path(), PORT)
        .option("--nodes", initial_size.0)
        .option("--replication-factor", initial_size.1)
        .option("--partitions", arguments.partitions)
        .option("--max-bytes-per-second", limit)
        .flags(arguments.insecure.then_some("--insecure"))
        .start()?;
    fill(&ring, &keys)?;
    // Clients connect only to the first three nodes, which the default `--sizes` never remove. `resp` is a node's Redis address.
    let addresses: Vec<String> = ring.status()?.nodes.iter().take(3).map(|node| node.resp.clone()).collect();
    let clients = Clients::start(&addresses, &keys, arguments.clients)?;
    println!("nodes/n       moved MiB  moved/min  seconds   MiB/s  of limit  {P99_HEADINGS}");
    let (mut old_nodes, mut old_n) = initial_size;
    for &(nodes, n) in later_sizes {
        let (rebalance, impact) = ClientImpact::measure(&clients, arguments.seconds, || ring.scale((nodes, n)))?;
        // The rate limit applies to each receiver. In a scale-out, only the new nodes receive data. Otherwise, all remaining nodes do.
        let receivers = if nodes > old_nodes { nodes - old_nodes } else { nodes };
        println!(
            "{:<12} {:>10.1} {:>10.3} {:>8.1} {:>7.1} {:>7.0} %  {impact}",
            format!("{old_nodes}/{old_n} -> {nodes}/{n}"),
            rebalance.moved as f64 / MIB,
            if rebalance.moved == 0 { 1.0 } else { rebalance.moved as f64 / rebalance.minimum as f64 },
            rebalance.seconds,
            rebalance.rate() / MIB,
            100.0 * rebalance.rate() / (receivers as f64 * limit as f64),
        );
        impact.ensure_nothing_failed()?;
        (old_nodes, old_n) = (nodes, n);
    }
    Ok(())
}

/// Writes every key once.
pub fn fill(ring: &Ring, keys: &KeySpace) -> anyhow::Result<()> {
    let status = ring.status()?;
    let node = status.nodes.first().context("the ring has no nodes")?;
    let mut connection = connect(&node.resp)?;
    let all: Vec<u32> = (0..u32::try_from(keys.count())?).collect();
    for batch in all.chunks(FILL_BATCH) {
        let mut pipeline = redis::pipe();
        for &key in batch {
            pipeline.set(KeySpace::key(key), keys.value(u64::from(key))).ignore();
        }
        // The nodes share one disk, and refuse writes when that disk falls behind. `wait_until_ready` retries the pipeline.
        wait_until_ready("the ring to accept writes", || Ok(pipeline.query::<()>(&mut connection)?))?;
    }
    // Let memtable flushes and compactions finish, so that they do not affect the measurements.
    ring.wait_until_idle()
}
