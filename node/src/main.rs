//! `annulus-node`: `serve` runs one node of a ring, `dev` a whole ring on this machine, and `sidecar` a proxy on localhost.

use annulus_node::memory::available_bytes;
use annulus_node::open_files;
use annulus_replication::tasks::build_with_lasting_threads;
use anyhow::Context;
use clap::{Parser, Subcommand};
use std::fs::File;
use std::io::Write;
use std::path::Path;
use subcommands::{backup, copy};
use subcommands::{convert_rdb, dev, serve, sidecar};
use tokio::runtime::{Builder, Runtime};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

mod subcommands;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A node of Annulus, a leaderless, disk-backed, Redis-compatible key-value store.
#[derive(Parser)]
#[command(version = annulus_version::full(), about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run one node. The operator starts nodes with this command; to run a ring manually, use `dev`.
    Serve(Box<serve::Arguments>),
    /// Run a ring of real nodes on loopback, without Kubernetes.
    Dev(dev::Arguments),
    /// Proxy a cluster on localhost, so that the other containers of a pod need no password, certificate or cluster client.
    Sidecar(Box<annulus_sidecar::Arguments>),
    /// Convert a Redis RDB file to commands for `redis-cli --pipe`.
    ConvertRdb(convert_rdb::Arguments),
    /// Back up all keys of a running cluster to a directory or an object store, as RDB files that Redis can load.
    Backup(backup::Backup),
    /// Continuously archive the changes of a running cluster, so that it can be restored to any point in time.
    Archive(backup::Archive),
    /// Restore a backup, an archive or a Redis RDB file into an empty cluster, or selected keys into any cluster.
    Restore(backup::Restore),
    /// Copy a running Redis, Valkey or KeyDB into an empty cluster, and replicate its changes until you cut over.
    Copy(copy::Arguments),
    /// List the backups in a directory, as one JSON object per line.
    Backups(backup::Backups),
    /// Write a backup of any size to standard output, as one RDB file that Redis can load.
    ExportRdb(backup::ExportRdb),
}

fn main() -> anyhow::Result<()> {
    annulus_version::init(annulus_version::source_commit!());
    // The operator sets these variables to check a new volume.
    if let Ok(needed_mebibytes) = std::env::var("ANNULUS_CHECK_FREE_MIB") {
        check_free_space(Path::new("."), needed_mebibytes.parse().context("parsing ANNULUS_CHECK_FREE_MIB")?)?;
    }
    if std::env::var_os("ANNULUS_CHECK_WRITE").is_some() {
        check_write(Path::new("."))?;
    }
    let arguments = Arguments::parse();
    let filter = std::env::var("RUST_LOG").ok().and_then(|filter| filter.parse().ok());
    let use_color = std::io::IsTerminal::is_terminal(&std::io::stderr());
    let output = tracing_subscriber::fmt::layer().with_ansi(use_color).with_writer(std::io::stderr);
    // Only the filter may set a maximum level. With a higher one, each disabled message of a library would be matched against the filter.
    tracing_subscriber::registry().with(output).with(filter.unwrap_or_else(default_log_filter)).init();
    annulus_replication::invariant::count_panics();
    let files_max = open_files::raise_limit();
    // A sidecar does little work, and uses less memory with a single thread.
    let threads = matches!(arguments.command, Command::Sidecar(_)).then_some(1);
    let runtime = build_runtime(threads).context("starting the runtime")?;
    match arguments.command {
        Command::Serve(arguments) => runtime.block_on(serve::run(*arguments, files_max)),
        Command::Dev(arguments) => runtime.block_on(dev::run(arguments)),
        Command::Sidecar(arguments) => runtime.block_on(sidecar::run(*arguments, files_max)),
        Command::ConvertRdb(arguments) => convert_rdb::run(&arguments),
        Command::Backup(arguments) => backup::exit(runtime.block_on(arguments.run())),
        Command::Archive(arguments) => backup::exit(runtime.block_on(arguments.run())),
        Command::Restore(arguments) => backup::exit(runtime.block_on(arguments.run())),
        Command::Copy(arguments) => backup::exit(runtime.block_on(copy::run(arguments))),
        Command::ExportRdb(arguments) => backup::exit(runtime.block_on(arguments.run())),
        Command::Backups(arguments) => backup::exit(runtime.block_on(arguments.run())),
    }
}

/// Fails if the file system of `directory` has too little free space.
#[allow(clippy::useless_conversion, reason = "block counts have 32 bits on macOS")]
fn check_free_space(directory: &Path, needed_mebibytes: u64) -> anyhow::Result<()> {
    let disk = nix::sys::statvfs::statvfs(directory).context("reading the free space")?;
    let free = (u64::from(disk.blocks_available()) * disk.fragment_size()) >> 20;
    anyhow::ensure!(
        free >= needed_mebibytes,
        "its file system has {free} MiB free, but a node needs {needed_mebibytes} MiB"
    );
    Ok(())
}

/// Fails if this process cannot store data in `directory`.
fn check_write(directory: &Path) -> anyhow::Result<()> {
    write_and_remove_file(directory).map_err(|error| {
        anyhow::anyhow!("the node's user cannot write to it: {error}; check that its driver applies fsGroup")
    })
}

/// Writes a file durably, and removes it. The file gets a random name, because the volume may already contain
/// files.
fn write_and_remove_file(directory: &Path) -> std::io::Result<()> {
    let path = directory.join(format!("volume-check-{:016x}", rand::random::<u64>()));
    let mut file = File::create_new(&path)?;
    let written = file.write_all(&[1; 4096]).and_then(|()| file.sync_all());
    written.and(std::fs::remove_file(path))
}

/// Logs at level INFO, except for the lsm-tree crate, which at that level logs each tree that it opens or compacts.
///
/// On a host with many CPUs, `lsm_tree::tree` also warns for each tree that the cache's shards are too small for large filters. The
/// engine partitions the filters of all large tables, so that warning does not apply.
fn default_log_filter() -> Targets {
    Targets::new()
        .with_default(Level::INFO)
        .with_target("lsm_tree", Level::WARN)
        .with_target("lsm_tree::tree", Level::ERROR)
}

/// Memory to allow for each runtime thread, because the allocator reserves memory per thread. A container with too little memory
/// for two threads uses a single thread, even on a host with many CPUs.
const MEMORY_BYTES_PER_THREAD: u64 = 64 << 20;
/// Limits the threads for name lookups, long reads and file transfers. They never exit, so a burst must not start hundreds.
const BLOCKING_THREADS_PER_THREAD: usize = 64;

/// Builds a single-threaded runtime if only one thread is wanted, and a multi-threaded runtime otherwise. `TOKIO_WORKER_THREADS` says
/// how many threads are wanted. If it is not set, `threads` does. The default is one for each CPU, limited by the available memory.
fn build_runtime(threads: Option<usize>) -> std::io::Result<Runtime> {
    let configured = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|text| text.parse().ok());
    let threads = configured.or(threads).unwrap_or_else(|| {
        let threads_max = usize::try_from(available_bytes() / MEMORY_BYTES_PER_THREAD).unwrap_or(usize::MAX);
        std::thread::available_parallelism().map_or(1, usize::from).min(threads_max.max(1))
    });
    let mut builder = if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    let blocking_threads_max = BLOCKING_THREADS_PER_THREAD * threads;
    build_with_lasting_threads(
        builder.worker_threads(threads).max_blocking_threads(blocking_threads_max).enable_all(),
    )
}

#[test]
fn volume_must_have_free_space_and_be_writable() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    check_free_space(directory.path(), 1)?;
    check_write(directory.path())?;
    assert!(
        check_free_space(directory.path(), u64::MAX).is_err_and(|error| error.to_string().contains("MiB free"))
    );

    // Permissions do not bind root, but nobody can create a file in a removed directory. Its file system still reports free space.
    let handle = File::open(directory.path())?;
    std::fs::remove_dir(directory.path()).context("the check has left a file")?;
    let removed = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&handle));
    check_free_space(Path::new(&removed), 1)?;
    assert!(check_write(Path::new(&removed)).is_err_and(|error| error.to_string().contains("cannot write")));
    Ok(())
}

#[test]
fn runtime_has_the_chosen_number_of_threads() -> std::io::Result<()> {
    // Tokio's own default is one thread for each CPU.
    let threads = std::thread::available_parallelism()?.get() + 1;
    assert_eq!(build_runtime(Some(threads))?.metrics().num_workers(), threads);
    Ok(())
}

#[test]
fn command_line_is_compatible_with_earlier_releases() {
    released::check_compatibility(<Arguments as clap::CommandFactory>::command());
}

/// The operator's tests record these command lines, so that neither crate depends on the other.
#[test]
fn operator_passes_valid_arguments() {
    let recorded = include_str!("../../operator/tests/operator/node_arguments.txt");
    for line in recorded.lines().filter(|line| !line.starts_with('#')) {
        if let Err(error) = Arguments::try_parse_from(line.split(' ')) {
            let is_version = error.kind() == clap::error::ErrorKind::DisplayVersion;
            assert!(is_version, "the operator runs `{line}`, which the node rejects: {error}");
        }
    }
}

#[cfg(test)]
#[path = "../../tests/released/command_line.rs"]
mod released;
