//! Benchmarks of Annulus, each beside its peer or its limit in one run.
//!
//! What is compared runs in turns, A B A B, on the same machine within the same minutes, so that a busy neighbour or a
//! throttled disk falls on both. Read the ratios; the absolute numbers are the machine's.

mod commands;
mod compare;
mod isolation;
mod keys;
mod large;
mod load;
mod moves;
mod process;
mod proto;
mod queues;
mod report;
mod ring;
mod sessions;
mod sizes;
mod systems;
mod transactions;

use clap::{Parser, Subcommand};
use std::process::ExitCode;

/// The node's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(name = "annulus-bench", about, version)]
struct Arguments {
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Common commands from a plain client, beside Redis and Kvrocks.
    Commands(commands::Arguments),
    /// Annulus beside Redis Cluster and etcd under the same loads.
    Compare(compare::Arguments),
    /// What job queues and caches ask for, beside Redis: workers that wait, a group with many consumers, and a flush.
    Queues(queues::Arguments),
    /// Atomic transactions over several hash slots, beside execution slot by slot and beside a hash tag.
    Transactions(transactions::Arguments),
    /// Well-behaved clients beside one that misbehaves: their throughput, their errors, and the memory of the nodes.
    Isolation(isolation::Arguments),
    /// What nodes cost in rings of several sizes: idle, and when keys are deleted.
    Sizes(sizes::Arguments),
    /// Changes of a ring under load: what is moved beside the least possible, how fast, and what clients notice.
    Moves(moves::Arguments),
    /// Disk use beside live data while expiring keys are written at full speed.
    Sessions(sessions::Arguments),
    /// Data larger than memory, on a local disk and on a slow one, beside Kvrocks. Needs root.
    Large(large::Arguments),
}

fn main() -> ExitCode {
    match run(Arguments::parse().benchmark) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Without a backtrace, behind which the end of a log would not show it.
            eprintln!("Error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(benchmark: Benchmark) -> anyhow::Result<()> {
    match benchmark {
        Benchmark::Commands(arguments) => commands::run(&arguments),
        Benchmark::Moves(arguments) => moves::run(&arguments),
        Benchmark::Sessions(arguments) => sessions::run(&arguments),
        Benchmark::Isolation(arguments) => isolation::run(&arguments),
        Benchmark::Large(arguments) => large::run(&arguments),
        Benchmark::Transactions(arguments) => transactions::run(&arguments),
        Benchmark::Sizes(arguments) => sizes::run(&arguments),
        Benchmark::Compare(arguments) => runtime()?.block_on(compare::run(&arguments)),
        Benchmark::Queues(arguments) => runtime()?.block_on(queues::run(&arguments)),
    }
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().enable_all().build()
}
