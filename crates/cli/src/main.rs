//! `kubectl annulus`: shows a cluster's status, ring and rebalancing, and runs backups and restores.
//!
//! The binary is a kubectl plugin when it is on the PATH as `kubectl-annulus`. It reads the `KeyValueCluster`, and the
//! `ConfigMap` that holds the cluster's ring, from the API server. It uses the caller's own permissions.

mod backups;
mod cluster;
mod explain;
mod latency;
mod listing;
mod loss;
mod node;
mod report;
mod show;
mod top;

use clap::{Parser, Subcommand};
use cluster::Kubernetes;
use std::io::{ErrorKind, IsTerminal, Write};
use std::time::Duration;

/// Inspect, back up and restore Annulus clusters.
#[derive(Parser)]
#[command(name = "kubectl-annulus", bin_name = "kubectl annulus", version = annulus_version::full(), about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// Namespace of the cluster (default: the context's namespace).
    #[arg(short, long, global = true)]
    namespace: Option<String>,
    /// The kubeconfig context to use (default: the current context).
    #[arg(long, global = true)]
    context: Option<String>,
    /// Refresh the output every second, until interrupted.
    #[arg(short, long, global = true)]
    watch: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Show the cluster's status and what the operator is waiting for.
    Status {
        /// Name of the KeyValueCluster.
        name: String,
    },
    /// Show the ring's members, and how many partitions each one owns and stores.
    Ring {
        /// Name of the KeyValueCluster.
        name: String,
    },
    /// Show the partitions that are moving, with their old and new replicas.
    Moves {
        /// Name of the KeyValueCluster.
        name: String,
    },
    /// Explain what the cluster is doing and why: desired and actual state, pending steps, recent events, and why requests are slow.
    Explain {
        /// Name of the KeyValueCluster.
        name: String,
    },
    /// Print the connection URL for applications, from the Secret that the operator generated.
    Url {
        /// Name of the KeyValueCluster.
        name: String,
    },
    /// Print a support bundle with objects, ring, events and logs, but no secrets. Redirect it to a file.
    Report {
        /// Name of the KeyValueCluster.
        name: String,
    },
    /// Show where a key is stored: its hash slot, partition, preference list and fallback nodes.
    Where {
        /// Name of the KeyValueCluster.
        name: String,
        /// The key to locate.
        key: String,
    },
    /// Show the keys with the most requests in the last ten seconds, and the largest and longest requests.
    Top(top::Arguments),
    /// Take a backup now, and wait for it to complete.
    Backup {
        /// Name of the KeyValueCluster. Its spec.backup sets the destination.
        name: String,
        /// Backup name (default: the name of the backup's Job).
        #[arg(long = "name", value_name = "BACKUP")]
        backup: Option<String>,
    },
    /// List the RDB backups, and the times to which the archives can be restored, with their flushes.
    Backups(listing::Arguments),
    /// Restore keys from a backup, or from the archive, into a running cluster. No key is deleted.
    Restore(backups::RestoreArguments),
    /// Acknowledge data loss and clear the DataLost condition, after you have restored the data or accepted its loss.
    ConfirmLoss {
        /// Name of the KeyValueCluster.
        name: String,
    },
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    annulus_version::init(annulus_version::source_commit!());
    // If a sandbox forbids this, the current limit is enough for all but the largest clusters.
    let _ = rlimit::increase_nofile_limit(u64::MAX);
    let arguments = Arguments::parse();
    let kubernetes = Kubernetes::connect(arguments.namespace, arguments.context).await?;
    let mut last_output = String::new();
    loop {
        let text = match &arguments.command {
            // The first four commands run only once, even with `--watch`.
            Command::Backup { name, backup } => {
                print(&backups::backup(&kubernetes, name, backup.as_deref()).await?)?;
                return Ok(());
            }
            Command::Restore(restore) => return Ok(print(&backups::restore(&kubernetes, restore).await?)?),
            Command::Backups(list) => return listing::list(&kubernetes, list).await,
            Command::ConfirmLoss { name } => {
                print(&loss::confirm(&kubernetes, name).await?)?;
                return Ok(());
            }
            // `with_context` adds the caller's `--context` flag to the kubectl commands that the text suggests.
            Command::Status { name } => kubernetes.with_context(&show::status(&kubernetes.resource(name).await?)),
            Command::Ring { name } => show::ring(&kubernetes.ring(name).await?),
            Command::Moves { name } => show::moves(&kubernetes.ring(name).await?),
            Command::Explain { name } => {
                let resource = kubernetes.resource(name).await?;
                let events = kubernetes.events(name).await?;
                // A missing ring is not an error here: the explanation says that there is none yet.
                let ring = kubernetes.ring(name).await.ok();
                // With `--watch`, the figures would change the output every second.
                let latency =
                    if arguments.watch { String::new() } else { latency::explain(&kubernetes, name).await };
                kubernetes.with_context(&explain::explain(&resource, ring.as_ref(), &events)) + &latency
            }
            Command::Url { name } => kubernetes.default_user_entry(name, "REDIS_URL").await?,
            Command::Top(arguments) => top::top(&kubernetes, arguments).await?,
            Command::Report { name } => report::report(&kubernetes, name).await?,
            Command::Where { name, key } => {
                show::key_placement(&kubernetes.resource(name).await?, kubernetes.ring(name).await?, key)?
            }
        };
        if text != last_output {
            // On a terminal, replace the previous output. If the output is redirected, append to it.
            let clear_screen =
                if arguments.watch && std::io::stdout().is_terminal() { "\x1b[H\x1b[2J" } else { "" };
            print(&format!("{clear_screen}{text}"))?;
            last_output = text;
        }
        if !arguments.watch {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Prints a line. Exits successfully if the reader has closed the pipe, as `head` does.
fn print(text: &str) -> std::io::Result<()> {
    match writeln!(std::io::stdout(), "{text}") {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        printed => printed,
    }
}

/// Checks that the subcommands and flags of earlier releases are still accepted.
#[test]
fn command_line_is_compatible_with_earlier_releases() {
    released::check_compatibility(<Arguments as clap::CommandFactory>::command());
}

#[cfg(test)]
#[path = "../../../tests/released/command_line.rs"]
mod released;
