//! Measures the cost of rebalancing: the bytes moved relative to the minimum, the transfer rate relative to its limit, and the effect
//! on clients.

mod clients;

use crate::keys::KeySpace;
use crate::ring::Ring;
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

/// Scales a ring while clients read and write, and prints the measurements of each change.
///
/// # Errors
/// Fails if the ring does not settle, or a request fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let data_dir = tempfile::tempdir().context("creating a directory for the data")?;
    let keys = KeySpace::new(arguments.keys, arguments.value_bytes);
    let (&first, changes) = arguments.sizes.split_first().context("--sizes is empty")?;
    let limit = arguments.max_bytes_per_second;
    let ring =
        Ring::start(data_dir.path().to_owned(), first, PORT, arguments.partitions, limit, arguments.insecure)?;
    fill(&ring, &keys)?;
    // No change removes the first three nodes.
    let addresses: Vec<String> = ring.status()?.nodes.iter().take(3).map(|node| node.resp.clone()).collect();
    let clients = Clients::start(&addresses, &keys, arguments.clients)?;
    println!("nodes/n       moved MiB  moved/min  seconds   MiB/s  of limit  {P99_HEADINGS}");
    let mut before = first;
    for &size in changes {
        let (change, impact) = ClientImpact::measure(&clients, arguments.seconds, || ring.scale(size))?;
        // In a scale-out, only the new nodes receive data. Otherwise all remaining nodes do.
        let receivers = if size.0 > before.0 { size.0 - before.0 } else { size.0 };
        println!(
            "{:<12} {:>10.1} {:>10.3} {:>8.1} {:>7.1} {:>7.0} %  {impact}",
            format!("{}/{} -> {}/{}", before.0, before.1, size.0, size.1),
            change.moved as f64 / MIB,
            if change.moved == 0 { 1.0 } else { change.moved as f64 / change.minimum as f64 },
            change.seconds,
            change.rate() / MIB,
            100.0 * change.rate() / (receivers as f64 * limit as f64),
        );
        impact.ensure_nothing_failed()?;
        before = size;
    }
    Ok(())
}

/// Writes every key once.
fn fill(ring: &Ring, keys: &KeySpace) -> anyhow::Result<()> {
    let status = ring.status()?;
    let node = status.nodes.first().context("the ring has no nodes")?;
    let mut connection = connect(&node.resp)?;
    let all: Vec<u32> = (0..u32::try_from(keys.count())?).collect();
    for batch in all.chunks(FILL_BATCH) {
        let mut pipeline = redis::pipe();
        for &key in batch {
            pipeline.set(KeySpace::key(key), keys.value(u64::from(key))).ignore();
        }
        // The nodes share one disk, and refuse writes when it falls behind, so retry.
        wait_until_ready("the ring to accept writes", || Ok(pipeline.query::<()>(&mut connection)?))?;
    }
    // Let flushes and compactions finish, so that they do not affect the measurements.
    ring.wait_until_idle()
}
