//! `annulus-node dev`: a ring of real nodes on this machine, each a process of its own, without Kubernetes.
//!
//! The supervisor does what the operator does on a cluster, with the same claim, moves and proof: it watches the nodes,
//! publishes rings, and starts and stops processes. Its wish and its last words are files in the directory, so that
//! `dev scale` and `dev status` are other processes.

mod authority;
mod files;
mod process;
mod report;
mod sample;
mod supervisor;

use anyhow::{Context, bail};
use clap::Subcommand;
use dynamo::ring::{COPY_BYTES_PER_SECOND, LEVEL_FIRST, LEVEL_NEWEST};
use files::{Directory, RequestedSize, Settings};
use std::path::PathBuf;

/// Flags of `dev`.
#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: Run,
}

#[derive(Subcommand)]
enum Command {
    /// Change the number of nodes of a running ring and watch the data move.
    Scale {
        /// Number of nodes from now on.
        nodes: usize,
        /// Replication factor n from now on; as before if absent.
        #[arg(long)]
        replication_factor: Option<u8>,
        /// Directory of the ring.
        #[arg(long)]
        dir: PathBuf,
        /// Return at once instead of when the data has moved.
        #[arg(long)]
        no_wait: bool,
    },
    /// Show the nodes of a running ring and what moves.
    Status {
        /// Directory of the ring.
        #[arg(long)]
        dir: PathBuf,
        /// As JSON.
        #[arg(long)]
        json: bool,
    },
}

/// Flags of a ring that is run.
#[derive(clap::Args)]
struct Run {
    /// How many nodes. A directory that already has a ring keeps the number it was scaled to last, unless this is
    /// given.
    #[arg(long)]
    nodes: Option<usize>,
    /// RESP port of node 0; node i has this port + i, and + 1000, + 2000, + 3000 for gRPC, peers and HTTP.
    #[arg(long, default_value_t = 7001)]
    resp_port: u16,
    /// Directory for the data of all nodes; made if it is not there.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Replication factor n of a new ring; at most the number of nodes.
    #[arg(long, default_value_t = 3)]
    replication_factor: u8,
    /// Replicas a read asks; a majority if absent.
    #[arg(long)]
    read: Option<u8>,
    /// Replicas that must have a write; a majority if absent.
    #[arg(long)]
    write: Option<u8>,
    /// Number of partitions of a new ring, a power of two.
    #[arg(long, default_value_t = 1024)]
    partitions: u32,
    /// Data level to create the ring with or raise it to. It is never lowered. Default: the newest for a new ring.
    #[arg(long, value_parser = clap::value_parser!(u32).range(i64::from(LEVEL_FIRST)..=i64::from(LEVEL_NEWEST)))]
    data_level: Option<u32>,
    /// Bytes a second that each node sends, and receives, at most by copying.
    #[arg(long, default_value_t = COPY_BYTES_PER_SECOND)]
    max_bytes_per_second: u64,
    /// Users of clients, in the format of a Redis ACL file. Absent: clients need no login.
    #[arg(long)]
    acl_file: Option<PathBuf>,
    /// Have the nodes speak unencrypted with each other, and offer no TLS to clients.
    #[arg(long)]
    insecure: bool,
    /// Write sample items, read and write them all the time, and say what can be tried.
    #[arg(long, conflicts_with = "acl_file")]
    sample_load: bool,
    /// Had an effect in earlier releases.
    #[arg(long, hide = true)]
    flush_allowed: bool,
    /// Had an effect in earlier releases.
    #[arg(long, hide = true)]
    parallel_moves: Option<usize>,
}

/// Runs a ring, or speaks with one that runs.
pub async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let reported = match arguments.command {
        Some(Command::Scale { nodes, replication_factor, dir, no_wait }) => {
            report::scale(&Directory::at(dir), nodes, replication_factor, no_wait).await
        }
        Some(Command::Status { dir, json }) => report::status(&Directory::at(dir), json),
        None => return supervise(arguments.run).await,
    };
    let has_no_reader = |error: &std::io::Error| error.kind() == std::io::ErrorKind::BrokenPipe;
    match reported {
        // Whoever read has seen enough, as `head` has.
        Err(error) if error.downcast_ref().is_some_and(has_no_reader) => Ok(()),
        reported => reported,
    }
}

async fn supervise(run: Run) -> anyhow::Result<()> {
    if run.flush_allowed {
        tracing::warn!("--flush-allowed has no effect: FLUSHALL is a right of users, see --acl-file");
    }
    if run.parallel_moves.is_some() {
        tracing::warn!("--parallel-moves has no effect: --max-bytes-per-second limits how fast data moves");
    }
    let Some(dir) = run.dir else { bail!("no data directory given; set --dir DIR") };
    let directory = Directory::create(dir).context("making the directory")?;
    let _lock = directory.lock()?;
    let n = run.replication_factor;
    let majority = n / 2 + 1;
    let settings = Settings {
        cluster: uuid::Uuid::new_v4(),
        resp_port: run.resp_port,
        partitions: run.partitions,
        n,
        r: run.read.unwrap_or(majority),
        w: run.write.unwrap_or(majority),
        copy_bytes_per_second: run.max_bytes_per_second,
        acl_file: run.acl_file.map(std::path::absolute).transpose()?,
        insecure: run.insecure,
        data_level: run.data_level,
    };
    let settings = directory.settings_or(settings)?;
    let kept = directory.wish();
    let n = kept.map_or(settings.n, |wish| wish.n);
    let nodes = run.nodes.or(kept.map(|wish| wish.nodes)).unwrap_or(usize::from(n));
    if nodes < usize::from(n) {
        bail!("{nodes} nodes cannot hold {n} replicas of each item; run at least {n} nodes");
    }
    directory.set_wish(RequestedSize { nodes, n })?;
    if run.sample_load {
        tokio::spawn(sample::run(directory.root().to_owned(), settings.clone()));
    }
    supervisor::run(directory, settings).await
}
