//! `annulus-node dev`: a ring of real nodes on this machine, each in its own process, without Kubernetes.
//!
//! This process is the *supervisor*, which takes the role of the operator and shares its decision logic. It monitors the nodes,
//! sends them new versions of the ring, and starts and stops their processes. The requested size and the latest status are files in
//! the ring's directory, so that `dev scale` and `dev status` can run as separate processes. The module `report` implements these two
//! commands, and `sample` implements `--sample-load`.

mod certificate_authority;
mod files;
mod process;
mod report;
mod sample;
mod supervisor;

use anyhow::{Context, bail};
use clap::Subcommand;
use dynamo::ring::{COPY_BYTES_PER_SECOND, EvictionOrder};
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
    /// Change the number of nodes of a running ring, and show the progress of rebalancing.
    Scale {
        /// New number of nodes.
        nodes: usize,
        /// New replication factor n. Default: unchanged.
        #[arg(long)]
        replication_factor: Option<u8>,
        /// Directory of the ring.
        #[arg(long)]
        dir: PathBuf,
        /// Return immediately instead of waiting for rebalancing to finish.
        #[arg(long)]
        no_wait: bool,
    },
    /// Show the nodes of a running ring and the progress of rebalancing.
    Status {
        /// Directory of the ring.
        #[arg(long)]
        dir: PathBuf,
        /// Print the status as JSON.
        #[arg(long)]
        json: bool,
    },
}

/// Flags for running a ring.
#[derive(clap::Args)]
struct Run {
    /// Number of nodes. Default: the last size of the ring in --dir, or the replication factor for a new ring.
    #[arg(long)]
    nodes: Option<usize>,
    /// RESP port of node 0. Node i uses this port + i, and adds 1000 for gRPC, 2000 for peers and 3000 for HTTP.
    #[arg(long, default_value_t = 7001)]
    resp_port: u16,
    /// Accept clients on all IPv4 addresses, as a container with published ports requires. Without --acl-file, anyone who can reach
    /// them has all permissions. The peer ports, and the addresses that cluster clients are given, stay on loopback.
    #[arg(long)]
    all_interfaces: bool,
    /// Directory for the data of all nodes. It is created if it does not exist.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Replication factor n of a new ring. It must not exceed the number of nodes.
    #[arg(long, default_value_t = 3)]
    replication_factor: u8,
    /// Read quorum r: the number of replicas that a read queries. Default: a majority.
    #[arg(long)]
    read: Option<u8>,
    /// Write quorum w: the number of replicas that must store a write before it is acknowledged. Default: a majority.
    #[arg(long)]
    write: Option<u8>,
    /// Number of partitions of a new ring. It must be a power of two.
    #[arg(long, default_value_t = 1024)]
    partitions: u32,
    /// Rate limit for copying data between nodes, in bytes per second. It applies to each node, in each direction.
    #[arg(long, default_value_t = COPY_BYTES_PER_SECOND)]
    max_bytes_per_second: u64,
    /// Evict keys before the disks fill: any key (`allkeys`), or only keys with an expiry (`volatile`). The order is least recently used
    /// (`lru`, and its alias `lfu`), least recently modified (`lrm`), or soonest expiry (`ttl`). Default: no eviction.
    #[arg(long, value_name = "POLICY", value_parser = EvictionOrder::NAMES.map(|(name, _)| name))]
    eviction: Option<String>,
    /// Log the names of changed keys, which `annulus-node archive` requires.
    #[arg(long)]
    key_log: bool,
    /// Redis ACL file that defines the users. Without it, clients do not have to authenticate.
    #[arg(long)]
    acl_file: Option<PathBuf>,
    /// Disable TLS, both between nodes and for clients.
    #[arg(long)]
    insecure: bool,
    /// Load sample keys, read and write them continuously, and print some commands to try.
    #[arg(long, conflicts_with = "acl_file")]
    sample_load: bool,
}

/// Runs a ring, or executes a subcommand on a running one.
pub async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let result = match arguments.command {
        Some(Command::Scale { nodes, replication_factor, dir, no_wait }) => {
            report::scale(&Directory::new(dir), nodes, replication_factor, no_wait).await
        }
        Some(Command::Status { dir, json }) => report::status(&Directory::new(dir), json),
        None => return supervise(arguments.run).await,
    };
    let is_broken_pipe = |error: &std::io::Error| error.kind() == std::io::ErrorKind::BrokenPipe;
    match result {
        // The reader has closed the pipe, as `head` does. That is not an error.
        Err(error) if error.downcast_ref().is_some_and(is_broken_pipe) => Ok(()),
        result => result,
    }
}

/// Prepares the ring's directory and settings, and runs the supervisor.
async fn supervise(run: Run) -> anyhow::Result<()> {
    let Some(dir) = run.dir else { bail!("no data directory given; set --dir DIR") };
    if let Some(path) = &run.acl_file {
        annulus_redis::check_acl_file(path).with_context(|| format!("reading the ACL file {}", path.display()))?;
    }
    let directory = Directory::create(dir).context("creating the directory")?;
    // Once the lock is held, the status counts as current.
    if directory.check_running().is_err() {
        directory.remove_status()?;
    }
    let _lock = directory.lock().await?;
    let n = run.replication_factor;
    let majority = n / 2 + 1;
    let settings = Settings {
        cluster: uuid::Uuid::new_v4(),
        resp_port: run.resp_port,
        all_interfaces: run.all_interfaces,
        partitions: run.partitions,
        n,
        r: run.read.unwrap_or(majority),
        w: run.write.unwrap_or(majority),
        copy_bytes_per_second: run.max_bytes_per_second,
        acl_file: run.acl_file.map(std::path::absolute).transpose()?,
        insecure: run.insecure,
        key_log: run.key_log,
        eviction: run.eviction.and_then(|name| EvictionOrder::from_name(name.as_bytes())),
    };
    // An existing ring keeps its cluster ID, partition count and replication factor, whatever the flags say.
    let settings = directory.load_or_store_settings(settings)?;
    // The size that an earlier run or `dev scale` requested, if any.
    let stored = directory.requested_size();
    let n = stored.map_or(settings.n, |requested| requested.n);
    let nodes = run.nodes.or(stored.map(|requested| requested.nodes)).unwrap_or(usize::from(n));
    if nodes < usize::from(n) {
        bail!("{nodes} nodes cannot hold {n} replicas of each key; run at least {n} nodes");
    }
    directory.set_requested_size(RequestedSize { nodes, n })?;
    if run.sample_load {
        tokio::spawn(sample::run(directory.root().to_owned(), settings.clone()));
    }
    supervisor::run(directory, settings).await
}
