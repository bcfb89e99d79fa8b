//! `kubectl annulus`: what a cluster's ring looks like, what moves, and what waits; backups and restores.
//!
//! Put on the PATH as `kubectl-annulus`, it is a kubectl plugin. It reads the resource and the ring document through the
//! API server, with the caller's own rights.

mod backups;
mod cluster;
mod explain;
mod loss;
mod report;
mod show;

use clap::{Parser, Subcommand};
use cluster::Source;
use std::io::{ErrorKind, IsTerminal, Write};
use std::time::Duration;

/// Shows Annulus clusters.
#[derive(Parser)]
#[command(name = "kubectl-annulus", bin_name = "kubectl annulus", version, about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// Namespace of the cluster; the context's if absent.
    #[arg(short, long, global = true)]
    namespace: Option<String>,
    /// Context of the kubeconfig; the current one if absent.
    #[arg(long, global = true)]
    context: Option<String>,
    /// Show again every second, until interrupted.
    #[arg(short, long, global = true)]
    watch: bool,
}

#[derive(Subcommand)]
enum Command {
    /// How the cluster is, and what waits for what.
    Status {
        /// Name of the KeyValueCluster.
        name: String,
    },
    /// The members and how many partitions each owns and holds.
    Ring {
        /// Name of the KeyValueCluster.
        name: String,
    },
    /// Partitions that move now, from which members to which.
    Moves {
        /// Name of the KeyValueCluster.
        name: String,
    },
    /// What the cluster is doing and why: what is wanted, what is, what each step waits for, what happened lately.
    Explain {
        /// Name of the KeyValueCluster.
        name: String,
    },
    /// The URL with which applications connect, from the Secret that the operator created.
    Url {
        /// Name of the KeyValueCluster.
        name: String,
    },
    /// Everything that support needs, to be redirected into a file: objects, ring, events and logs, without secrets.
    Report {
        /// Name of the KeyValueCluster.
        name: String,
    },
    /// Where a key lives: its slot, partition, preference list and fallbacks.
    Where {
        /// Name of the KeyValueCluster.
        name: String,
        /// The key.
        key: String,
    },
    /// Make a backup now, and wait for its end.
    Backup {
        /// Name of the KeyValueCluster, whose spec.backup says where backups go.
        name: String,
        /// Name of the backup; the time if absent.
        #[arg(long = "name", value_name = "BACKUP")]
        backup: Option<String>,
    },
    /// List the backups.
    Backups {
        /// Name of the KeyValueCluster.
        name: String,
        /// Where they are, such as s3://BUCKET/FOLDER; as spec.backup.to says if absent.
        #[arg(long, value_name = "URL")]
        at: Option<String>,
        /// Secret with credentials and endpoint for that place.
        #[arg(long, value_name = "SECRET", requires = "at")]
        secret_name: Option<String>,
    },
    /// Bring keys of a backup back into a running cluster.
    Restore {
        /// Name of the KeyValueCluster.
        name: String,
        /// Name of one of the cluster's own backups, or a URL such as s3://BUCKET/FOLDER/NAME.
        #[arg(long, value_name = "BACKUP", default_value = "latest")]
        from: String,
        /// Secret with credentials and endpoint for that URL.
        #[arg(long, value_name = "SECRET")]
        secret_name: Option<String>,
        /// Which keys, as a pattern of Redis, such as 'cart:*'. They replace what the cluster has under the same names.
        #[arg(long, value_name = "PATTERN", required_unless_present = "only_missing")]
        keys: Option<String>,
        /// Only keys that the cluster does not have, so that nothing is replaced. Keys that were deleted since the backup come back.
        #[arg(long)]
        only_missing: bool,
    },
    /// Confirm that data of which all copies were lost is lost, once it is restored or given up.
    ConfirmLoss {
        /// Name of the KeyValueCluster.
        name: String,
    },
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let source = Source::connect(arguments.namespace, arguments.context).await?;
    let mut shown = String::new();
    loop {
        let text = match &arguments.command {
            // These do something, once.
            Command::Backup { name, backup } => {
                print(&backups::backup(&source, name, backup.as_deref()).await?)?;
                return Ok(());
            }
            Command::Restore { name, from, secret_name, keys, only_missing } => {
                let (secret_name, keys) = (secret_name.as_deref(), keys.as_deref());
                print(&backups::restore(&source, name, from, secret_name, keys, *only_missing).await?)?;
                return Ok(());
            }
            Command::Backups { name, at, secret_name } => {
                print(&backups::list(&source, name, at.as_deref(), secret_name.as_deref()).await?)?;
                return Ok(());
            }
            Command::ConfirmLoss { name } => {
                print(&loss::confirm(&source, name).await?)?;
                return Ok(());
            }
            Command::Status { name } => source.with_context(&show::status(&source.resource(name).await?)),
            Command::Ring { name } => show::ring(&source.ring(name).await?),
            Command::Moves { name } => show::moves(&source.ring(name).await?),
            Command::Explain { name } => {
                let (resource, told) = (source.resource(name).await?, source.events(name).await?);
                // There may be none yet; that is among what is explained.
                source.with_context(&explain::explain(&resource, source.ring(name).await.ok().as_ref(), &told))
            }
            Command::Url { name } => source.url(name).await?,
            Command::Report { name } => report::report(&source, name).await?,
            Command::Where { name, key } => show::whereabouts(source.ring(name).await?, key)?,
        };
        if text != shown {
            // On a terminal in the place of what was shown before; a file is to have it all.
            let over = if arguments.watch && std::io::stdout().is_terminal() { "\x1b[H\x1b[2J" } else { "" };
            print(&format!("{over}{text}"))?;
            shown = text;
        }
        if !arguments.watch {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Prints a text. The program ends when nobody reads on, as `head` does not.
fn print(text: &str) -> std::io::Result<()> {
    match writeln!(std::io::stdout(), "{text}") {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        printed => printed,
    }
}

#[test]
fn the_command_line_accepts_what_releases_did() {
    released::keep(<Arguments as clap::CommandFactory>::command());
}

#[cfg(test)]
#[path = "../../tests/released/command_line.rs"]
mod released;
