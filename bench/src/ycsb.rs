//! Compares Annulus with Apache Cassandra under the core workloads of YCSB. Both have three nodes, three copies and quorums, and no TLS.
//! The client is in `bench/ycsb/`.

use crate::report::{median, median_and_range, ratio_and_range};
use crate::ring::Launcher;
use crate::rounds::Rounds;
use crate::systems::{Cassandra, CommitLogSync};
use anyhow::{Context, ensure};
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

const PORT: u16 = 17981;
/// About the resident memory of a Cassandra node.
const MEMORY_BYTES: u64 = 3 << 30;
/// Each row's table and workload, as the client names them.
const ROWS: [(&str, &str); 9] = [
    ("value", "insert"),
    ("value", "A"),
    ("value", "C"),
    ("hash", "insert"),
    ("hash", "A"),
    ("hash", "B"),
    ("hash", "C"),
    ("hash", "F"),
    ("unique", "insert"),
];
/// Number of clients in the first half of the warm-up. More would leave little CPU time to the JVM's compiler.
const WARM_UP_CLIENTS: u32 = 8;

/// Arguments of `ycsb`.
#[derive(clap::Args)]
pub struct Arguments {
    /// The directory that bench/ycsb/install.sh prints.
    installation: PathBuf,
    /// Cassandra's settings of `commitlog_sync`. Each gets new clusters.
    #[arg(long, value_delimiter = ',', default_value = "batch,group,periodic")]
    sync: Vec<CommitLogSync>,
    /// Number of clients.
    #[arg(long, default_value_t = 64)]
    clients: u32,
    /// Number of records that the workloads read and update, in each table.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(2..))]
    records: u32,
    /// Time for which Cassandra runs the workloads before they are measured.
    #[arg(long, default_value_t = 480.0)]
    warm_up_seconds: f64,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Number of measurements of each workload on each system. The median and the range are reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

struct Store {
    protocol: &'static str,
    addresses: Vec<String>,
}

/// The output of the client.
#[derive(serde::Deserialize)]
struct Measurement {
    rate: f64,
    p99_ms: f64,
}

/// Prints a Markdown table.
///
/// # Errors
/// Fails if a system cannot be started, or a request fails.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    println!(
        "| sync | workload | Annulus, operations per second | p99, ms | Cassandra | p99, ms | Annulus ÷ Cassandra |"
    );
    println!("|---|---|---:|---:|---:|---:|---:|");
    arguments.sync.iter().try_for_each(|&sync| arguments.compare(sync))
}

impl Arguments {
    fn compare(&self, sync: CommitLogSync) -> anyhow::Result<()> {
        let directory = tempfile::tempdir().context("creating a directory for the data")?;
        let libraries = self.installation.join("lib").canonicalize().context("finding Cassandra")?;
        let cluster = Cassandra::start(&libraries, directory.path(), sync)?;
        let cassandra = Store { protocol: "cql", addresses: cluster.addresses.clone() };
        self.warm_up(&cassandra)?;
        self.load(&cassandra)?;
        let launcher = Launcher::new(directory.path().join("annulus"), PORT).flags(["--insecure"]);
        let ring = launcher.variable("ANNULUS_MEMORY_BYTES", MEMORY_BYTES).start()?;
        let annulus = Store { protocol: "resp", addresses: ring.status()?.addresses() };
        self.load(&annulus)?;
        for row @ (table, workload) in ROWS {
            let (name, mut rounds) = (format!("{table} {workload}"), Rounds::start(self.rounds)?);
            while rounds.needs_more() {
                let measure = |store| self.run_client(store, row, self.clients);
                rounds.record([measure(&annulus)?, measure(&cassandra)?])?;
            }
            let rounds = rounds.finish(&name);
            let [ours, theirs] = [0, 1].map(|store| {
                let rate = median_and_range(rounds.iter().map(|round| round[store].rate), 0);
                format!("{rate} | {:.0}", median(rounds.iter().map(|round| round[store].p99_ms).collect()))
            });
            let ratio = ratio_and_range(rounds.iter().map(|[ours, theirs]| (ours.rate, theirs.rate)));
            println!("| {sync:?} | {name} | {ours} | {theirs} | {ratio} |");
        }
        Ok(())
    }

    /// Writes the initial records. Cassandra first discards those of its warm-up.
    fn load(&self, store: &Store) -> anyhow::Result<()> {
        ["value", "hash"]
            .into_iter()
            .try_for_each(|table| self.run_client(store, (table, "load"), self.clients).map(drop))
    }

    fn warm_up(&self, store: &Store) -> anyhow::Result<()> {
        let (started, seconds) = (Instant::now(), self.warm_up_seconds);
        self.load(store)?;
        let elapsed = || started.elapsed().as_secs_f64();
        ROWS.into_iter().cycle().take_while(|_| elapsed() < seconds).try_for_each(|row| {
            self.run_client(store, row, if elapsed() < seconds / 2.0 { WARM_UP_CLIENTS } else { self.clients })
                .map(drop)
        })
    }

    fn run_client(
        &self,
        store: &Store,
        (table, workload): (&str, &str),
        clients: u32,
    ) -> anyhow::Result<Measurement> {
        let mut command = Command::new(self.installation.join("client"));
        command.args(["-protocol", store.protocol, "-table", table, "-workload", workload]);
        command.args([
            format!("-clients={clients}"),
            format!("-records={}", self.records),
            format!("-duration={}s", self.seconds),
        ]);
        let output = command.args(&store.addresses).output().context("running the YCSB client")?;
        ensure!(
            output.status.success(),
            "{} {table} {workload}: {}",
            store.protocol,
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}
