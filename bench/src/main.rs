//! Benchmarks of Annulus, each measured against its baseline in the same run.
//!
//! Annulus and the baseline run alternately on one machine, so that a noisy neighbour or a throttled disk affects both.
//! Compare the ratios: the absolute numbers depend on the machine.
//!
//! Each variant of `Benchmark` is implemented by the module of the same name, or by `cache`. The other modules are helpers.

mod archive;
mod cache;
mod commands;
mod compare;
mod databases;
mod demand;
mod growth;
mod isolation;
mod keys;
mod large;
mod load;
mod moves;
mod pipelines;
mod process;
mod proto;
mod queues;
mod quota;
mod report;
mod ring;
mod rounds;
mod sessions;
mod sizes;
mod sizing;
mod systems;
mod transactions;
mod trips;
mod ycsb;

use clap::{Parser, Subcommand};
use std::process::ExitCode;

/// Uses the same allocator as the node.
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
    /// Compare common commands with Redis and Kvrocks, using a non-cluster client.
    Commands(commands::Arguments),
    /// Compare Annulus with Redis Cluster and etcd under the same workloads.
    Compare(compare::Arguments),
    /// Compare with Apache Cassandra under the workloads of YCSB.
    Ycsb(ycsb::Arguments),
    /// Compare job queue and cache workloads with Redis: blocked workers, a large consumer group, and FLUSHDB.
    Queues(queues::Arguments),
    /// Compare atomic cross-slot transactions with slot-by-slot execution, and with keys that share a hash tag.
    Transactions(transactions::Arguments),
    /// Compare pipelined and multiplexed connections with and without the order of writes across keys.
    Pipelines(pipelines::Arguments),
    /// Measure how a misbehaving client affects the throughput and errors of other clients, and the nodes' memory.
    Isolation(isolation::Arguments),
    /// Compare DBSIZE and scans of a small database with and without many keys in another database.
    Databases(databases::Arguments),
    /// Measure CPU and memory use in rings of several sizes, while idle and while keys are deleted.
    Sizes(sizes::Arguments),
    /// Measure the CPU time, network traffic and disk writes of single commands.
    Sizing(sizing::Arguments),
    /// Count the round trips between nodes and the disk syncs for which a client waits.
    Trips(trips::Arguments),
    /// Measure throughput and CPU time by ring size, for standalone, sidecar and cluster clients. Needs root.
    Growth(growth::Arguments),
    /// Scale a ring under load, and measure the bytes moved, the transfer rate and the clients' latency.
    Moves(moves::Arguments),
    /// Measure rings that are saturated or overloaded, and what scaling out does for them. Needs root.
    Demand(demand::Arguments),
    /// Measure what a continuous archive costs clients, the lag of a standby, and the speedup from parallel workers.
    Archive(archive::Arguments),
    /// Compare disk use with the size of the live data, while expiring keys are written at full speed.
    Sessions(sessions::Arguments),
    /// Compare the CPU time of removing an expired key with that of writing it.
    Expiry(cache::ExpiryArguments),
    /// Compare the CPU time of a SET with and without an eviction, and the hit rate with that of Redis. Needs root.
    Eviction(cache::EvictionArguments),
    /// Compare with Kvrocks on data larger than memory, on a local disk and on a slow one. Needs root.
    Large(large::Arguments),
}

fn main() -> ExitCode {
    // Some benchmarks open thousands of connections. They report an error if the limit is too low for that.
    let _ = rlimit::increase_nofile_limit(u64::MAX);
    match run(Arguments::parse().benchmark) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Omit the backtrace, which would push the message out of the tail of a log.
            eprintln!("Error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(benchmark: Benchmark) -> anyhow::Result<()> {
    match benchmark {
        Benchmark::Commands(arguments) => commands::run(&arguments),
        Benchmark::Ycsb(arguments) => ycsb::run(&arguments),
        Benchmark::Archive(arguments) => archive::run(&arguments),
        Benchmark::Moves(arguments) => moves::run(&arguments),
        Benchmark::Sessions(arguments) => sessions::run(&arguments),
        Benchmark::Expiry(arguments) => cache::run_expiry(&arguments),
        Benchmark::Eviction(arguments) => cache::run_eviction(&arguments),
        Benchmark::Isolation(arguments) => isolation::run(&arguments),
        Benchmark::Databases(arguments) => databases::run(&arguments),
        Benchmark::Large(arguments) => large::run(&arguments),
        Benchmark::Transactions(arguments) => transactions::run(&arguments),
        Benchmark::Pipelines(arguments) => pipelines::run(&arguments),
        Benchmark::Sizes(arguments) => sizes::run(&arguments),
        Benchmark::Sizing(arguments) => sizing::run(&arguments),
        Benchmark::Trips(arguments) => trips::run(&arguments),
        Benchmark::Demand(arguments) => demand::run(&arguments),
        Benchmark::Growth(arguments) => runtime()?.block_on(growth::run(&arguments)),
        Benchmark::Compare(arguments) => runtime()?.block_on(compare::run(&arguments)),
        Benchmark::Queues(arguments) => runtime()?.block_on(queues::run(&arguments)),
    }
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().enable_all().build()
}
