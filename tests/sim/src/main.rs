//! The command line of `annulus-sim`, the deterministic cluster simulator. A seed determines the requests and faults of a run. Each
//! seed runs in its own process, so that no state carries over between runs.

use annulus_sim::marks::MarkCounts;
use annulus_sim::scenario::Scenario;
use annulus_sim::scripted::ScriptedScenario;
use annulus_sim::world::{self, Outcome};
use clap::{Parser, Subcommand};
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::path::{Path, PathBuf};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

mod runner;

/// Deterministic simulation of whole Annulus rings.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run one seed in this process.
    One {
        /// The seed to run.
        #[arg(long)]
        seed: u64,
        /// Run this scripted scenario instead of random requests and faults.
        #[arg(long = "scenario", value_name = "SCENARIO")]
        scripted: Option<ScriptedScenario>,
        /// Print events as they happen.
        #[arg(long)]
        verbose: bool,
    },
    /// Copy the repository in the current directory, and plant the deliberate bugs in the copy.
    Plant {
        /// The directory of the copy.
        copy: PathBuf,
    },
    /// Enable each deliberate bug in turn, and report the first seed that detects it.
    Planted {
        /// Maximum number of seeds to try for each bug.
        #[arg(long, default_value_t = 400)]
        seeds: usize,
        /// Enable only bugs whose name contains this text.
        #[arg(long, default_value = "")]
        only: String,
        /// Number of parallel runs.
        #[arg(long, default_value_t = 2)]
        jobs: usize,
    },
    /// Run a number of seeds.
    Run {
        /// Number of seeds.
        #[arg(long, default_value_t = 100)]
        seeds: u64,
        /// Run this scripted scenario with each seed.
        #[arg(long = "scenario", value_name = "SCENARIO")]
        scripted: Option<ScriptedScenario>,
        /// The first seed.
        #[arg(long, default_value_t = 1)]
        first: u64,
        /// Number of parallel runs.
        #[arg(long, default_value_t = 2)]
        jobs: usize,
    },
    /// Print the hash of all events for some seeds, and for each scripted scenario. A change that only moves code keeps them.
    Digests {
        /// Number of seeds.
        #[arg(long, default_value_t = 48)]
        seeds: u64,
        /// Number of parallel runs.
        #[arg(long, default_value_t = 2)]
        jobs: usize,
    },
    /// Run seeds for a given time.
    Soak {
        /// Duration in minutes.
        #[arg(long)]
        minutes: u64,
        /// The first seed.
        #[arg(long, default_value_t = 1_000_000)]
        first: u64,
        /// Number of parallel runs.
        #[arg(long, default_value_t = 2)]
        jobs: usize,
    },
}

fn main() {
    let (no_seed_limit, no_time_limit) = (None, None);
    let result = match Arguments::parse().command {
        Command::One { seed, scripted, verbose } => run_one(seed, scripted, verbose),
        Command::Plant { copy } => annulus_sim::planted::plant(Path::new("."), &copy),
        Command::Planted { seeds, only, jobs } => runner::find_planted_bugs(seeds, &only, jobs),
        Command::Run { seeds, scripted, first, jobs } => {
            runner::run_seeds(first, Some(seeds), no_time_limit, scripted, jobs)
        }
        Command::Digests { seeds, jobs } => runner::print_digests(seeds, jobs),
        Command::Soak { minutes, first, jobs } => {
            runner::run_seeds(first, no_seed_limit, Some(minutes * 60), None, jobs)
        }
    };
    // Print the error without a backtrace, which would show only this function.
    if let Err(error) = result {
        eprintln!("{error:#}");
        std::process::exit(1);
    }
}

/// Runs a seed, and prints a one-line summary followed by any *findings*: the violations that the checkers have detected.
fn run_one(seed: u64, scripted: Option<ScriptedScenario>, verbose: bool) -> anyhow::Result<()> {
    let filter = std::env::var("RUST_LOG")
        .ok()
        .map(|filter| filter.parse::<tracing_subscriber::filter::Targets>())
        .transpose()?;
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false).without_time();
    let marks = MarkCounts::default();
    tracing_subscriber::registry().with(marks.layer()).with(log.with_filter(filter.unwrap_or_default())).init();
    // `mad_turmoil` replaces the operating system's random numbers and clocks with simulated ones.
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(seed));
    // Use a new thread: each thread draws the random keys for its `HashMap`s once, and they must come from the seeded generator.
    let thread = std::thread::Builder::new().name("world".to_owned()).stack_size(16 << 20).spawn(move || {
        let _clock = mad_turmoil::time::SimClocksGuard::init();
        world::run(scripted.map_or_else(|| Scenario::from_seed(seed), |scripted| scripted.scenario(seed)), verbose)
    })?;
    let outcome = thread.join().map_err(|_| anyhow::anyhow!("seed {seed}: the run panicked"))?;
    print_summary(seed, &outcome, &marks);
    if !outcome.findings.is_empty() {
        std::process::exit(1);
    }
    Ok(())
}

fn print_summary(seed: u64, outcome: &Outcome, marks: &MarkCounts) {
    let (marked, unmarked) = marks.get();
    let faults: u32 = outcome.faults.values().sum();
    println!(
        "seed={seed} trace={:016x} events={} simulated_ms={} operations={} acknowledged={} reads={} transactions={} written={} epochs={} faults={faults} marked={marked} unmarked={unmarked} findings={}",
        outcome.trace,
        outcome.events,
        outcome.simulated.as_millis(),
        outcome.operations,
        outcome.acknowledged,
        outcome.reads,
        outcome.transactions,
        outcome.written,
        outcome.epochs,
        outcome.findings.len(),
    );
    for finding in &outcome.findings {
        println!("finding {}: {}", finding.checker, finding.message);
    }
}
