//! `annulus-node`: `serve` is one node of a ring, `dev` a whole ring of nodes on this machine, `sidecar` the store on localhost.

use annulus_node::memory::available_bytes;
use anyhow::Context;
use clap::{Parser, Subcommand};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

#[cfg(feature = "backup")]
mod backup;
mod convert_rdb;
#[cfg(feature = "backup")]
mod copy;
mod dev;
mod serve;
mod sidecar;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A node of an Annulus ring: a peer-to-peer, always-writable key-value store that speaks Redis.
#[derive(Parser)]
#[command(version, about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Serve as one node. The operator starts nodes like this; by hand, `dev` is what you want.
    Serve(Box<serve::Arguments>),
    /// Run a ring of real nodes on loopback, without Kubernetes.
    Dev(dev::Arguments),
    /// Offer a cluster on localhost to the other containers of a pod, which then need no password, certificate or cluster client.
    Sidecar(Box<annulus_sidecar::Arguments>),
    /// Turn a file that Redis has saved into commands for `redis-cli --pipe`.
    ConvertRdb(convert_rdb::Arguments),
    /// Write all keys of a running cluster into a folder or an object store, as files that any Redis reads.
    #[cfg(feature = "backup")]
    Backup(backup::Backup),
    /// Put a backup, or a file that Redis has saved, into an empty cluster; or single keys of it into any cluster.
    #[cfg(feature = "backup")]
    Restore(backup::Restore),
    /// Copy a running Redis, Valkey or KeyDB into an empty cluster, and follow its changes until applications are switched.
    #[cfg(feature = "backup")]
    Copy(copy::Arguments),
    /// List the backups in a folder, one a line, as JSON.
    #[cfg(feature = "backup")]
    Backups(backup::Backups),
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let filter = std::env::var("RUST_LOG").ok().and_then(|filter| filter.parse().ok());
    tracing_subscriber::fmt()
        .with_max_level(Level::TRACE)
        .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
        .with_writer(std::io::stderr)
        .finish()
        .with(filter.unwrap_or_else(default_log_filter))
        .init();
    // What a sidecar does is little, and takes less memory with a single thread.
    let threads = matches!(arguments.command, Command::Sidecar(_)).then_some(1);
    let runtime = runtime(threads).context("starting the runtime")?;
    match arguments.command {
        Command::Serve(arguments) => runtime.block_on(serve::run(*arguments)),
        Command::Dev(arguments) => runtime.block_on(dev::run(arguments)),
        Command::Sidecar(arguments) => runtime.block_on(sidecar::run(*arguments)),
        Command::ConvertRdb(arguments) => convert_rdb::run(&arguments),
        #[cfg(feature = "backup")]
        Command::Backup(arguments) => backup::exit(runtime.block_on(arguments.run())),
        #[cfg(feature = "backup")]
        Command::Restore(arguments) => backup::exit(runtime.block_on(arguments.run())),
        #[cfg(feature = "backup")]
        Command::Copy(arguments) => backup::exit(runtime.block_on(copy::run(arguments))),
        #[cfg(feature = "backup")]
        Command::Backups(arguments) => backup::exit(runtime.block_on(arguments.run())),
    }
}

/// At level INFO, lsm-tree logs each tree that it opens or compacts.
fn default_log_filter() -> Targets {
    Targets::new().with_default(Level::INFO).with_target("lsm_tree", Level::WARN)
}

/// Each thread keeps some memory for itself. A small container on a large host gets no more than it has room for.
const MEMORY_BYTES_BY_THREAD: u64 = 64 << 20;

/// So many threads, or as many as there are processors, or as `TOKIO_WORKER_THREADS` says. A single one needs no scheduler that moves
/// tasks between threads.
fn runtime(threads: Option<usize>) -> std::io::Result<tokio::runtime::Runtime> {
    let told = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|told| told.parse().ok());
    let threads = told.or(threads).unwrap_or_else(|| {
        let room = usize::try_from(available_bytes() / MEMORY_BYTES_BY_THREAD).unwrap_or(usize::MAX);
        std::thread::available_parallelism().map_or(1, usize::from).min(room.max(1))
    });
    if threads == 1 {
        return tokio::runtime::Builder::new_current_thread().enable_all().build();
    }
    tokio::runtime::Builder::new_multi_thread().enable_all().build()
}

#[test]
fn the_command_line_accepts_what_releases_did() {
    released::keep(<Arguments as clap::CommandFactory>::command());
}

#[cfg(test)]
#[path = "../../tests/released/command_line.rs"]
mod released;
