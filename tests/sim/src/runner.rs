//! Runs the deterministic simulation with many random seeds in parallel. Each run is a separate process, in which *checkers* report
//! violations of the guarantees.

use annulus_sim::fault_injection::{BUGS, Bug};
use annulus_sim::planted::IS_PLANTED;
use annulus_sim::scripted::ScriptedScenario;
use anyhow::Context;
use clap::ValueEnum;
use std::collections::BTreeMap;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

const NO_BUG: Option<&Bug> = None;

/// Runs consecutive seeds, `jobs` at a time, until `seeds_max` have run or `seconds` have passed. Fails if any run finds a violation.
pub fn run_seeds(
    first_seed: u64,
    seeds_max: Option<u64>,
    seconds: Option<u64>,
    scripted: Option<ScriptedScenario>,
    jobs: usize,
) -> anyhow::Result<()> {
    let started = uptime()?;
    let next_seed = AtomicU64::new(first_seed);
    let stop = AtomicBool::new(false);
    let totals = Mutex::new(Totals::default());
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let seed = next_seed.fetch_add(1, Ordering::Relaxed);
                    let is_time_up =
                        seconds.is_some_and(|limit| uptime().map_or(true, |now| now - started > limit as f64));
                    if is_time_up || seeds_max.is_some_and(|count| seed >= first_seed + count) {
                        return;
                    }
                    match run_one(seed, scripted, NO_BUG) {
                        Ok(run) => lock(&totals).add(seed, run),
                        Err(error) => {
                            eprintln!("seed {seed} could not be run: {error:#}");
                            stop.store(true, Ordering::Relaxed);
                        }
                    }
                }
            });
        }
    });
    let totals = lock(&totals);
    let elapsed = uptime()? - started;
    println!(
        "{} seeds in {elapsed:.1} s, {:.2} seeds/s; {:.0} s simulated; {}",
        totals.seeds,
        totals.seeds as f64 / elapsed.max(0.01),
        totals.sum("simulated_ms") as f64 / 1000.0,
        [
            "operations",
            "acknowledged",
            "reads",
            "transactions",
            "written",
            "epochs",
            "faults",
            "marked",
            "unmarked",
            "events"
        ]
        .map(|name| format!("{} {name}", totals.sum(name)))
        .join(", ")
    );
    anyhow::ensure!(!stop.load(Ordering::Relaxed), "a run could not be executed");
    anyhow::ensure!(
        totals.failed.is_empty(),
        "{} seeds failed: {:?}; replay one with: make sim SEED={}",
        totals.failed.len(),
        totals.failed,
        totals.failed[0]
    );
    Ok(())
}

/// Prints the trace and the number of findings of the first `seeds` seeds, and of seed 1 of each scripted scenario, in that order.
pub fn print_digests(seeds: u64, jobs: usize) -> anyhow::Result<()> {
    let scripted = ScriptedScenario::value_variants().iter().map(|&scripted| (1, Some(scripted)));
    let runs: Vec<_> = (1..=seeds).map(|seed| (seed, None)).chain(scripted).collect();
    let (next_run, outputs) = (AtomicUsize::new(0), Mutex::new(BTreeMap::new()));
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                let indexes = std::iter::repeat_with(|| next_run.fetch_add(1, Ordering::Relaxed));
                for index in indexes.take_while(|&index| index < runs.len()) {
                    let output = run_one(runs[index].0, runs[index].1, NO_BUG);
                    lock(&outputs).insert(index, output);
                }
            });
        }
    });
    for ((seed, scripted), output) in runs.iter().zip(std::mem::take(&mut *lock(&outputs)).into_values()) {
        let RunOutput { stats, findings } = output?;
        let name = scripted.map_or_else(|| seed.to_string(), |scripted| format!("{scripted:?}"));
        println!("{name} trace={} findings={}", stats["trace"], findings.len());
    }
    Ok(())
}

/// Tests the checkers with *planted* bugs: deliberate bugs that can be enabled one at a time. For each bug whose name contains
/// `name_filter`, runs seeds until a checker detects the bug. Fails if a bug is not detected within `seeds_max` runs.
pub fn find_planted_bugs(seeds_max: usize, name_filter: &str, jobs: usize) -> anyhow::Result<()> {
    anyhow::ensure!(IS_PLANTED, "this build has no planted bugs; run make planted");
    let bugs: Vec<Bug> = BUGS.iter().copied().filter(|bug| bug.name.contains(name_filter)).collect();
    let next_bug = AtomicUsize::new(0);
    let missed = Mutex::new(Vec::new());
    println!("{:<36} {:<46} {:>5}  checker", "bug", "guarantee violated", "seed");
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(bug) = bugs.get(next_bug.fetch_add(1, Ordering::Relaxed)) {
                    // `bug.seeds()` yields the seeds whose runs check the guarantee that this bug violates.
                    let found = bug.seeds().take(seeds_max).find_map(|seed| match detecting_checker(seed, bug) {
                        Ok(checker) => Some((seed, checker?)),
                        Err(error) => {
                            missed.lock().unwrap_or_else(PoisonError::into_inner).push(bug.name);
                            Some((seed, format!("error: {error:#}")))
                        }
                    });
                    let (first_seed, checker) = match found {
                        Some((seed, checker)) => (seed.to_string(), checker),
                        None => {
                            missed.lock().unwrap_or_else(PoisonError::into_inner).push(bug.name);
                            (String::from("-"), format!("not found in {seeds_max} seeds"))
                        }
                    };
                    println!("{:<36} {:<46} {first_seed:>5}  {checker}", bug.name, bug.guarantee);
                }
            });
        }
    });
    let missed = missed.into_inner().unwrap_or_else(PoisonError::into_inner);
    anyhow::ensure!(missed.is_empty(), "not found: {}", missed.join(", "));
    Ok(())
}

/// Returns the checker that detects a bug with this seed, if any does. Fails if the seed has a violation even without the bug.
fn detecting_checker(seed: u64, bug: &Bug) -> anyhow::Result<Option<String>> {
    let findings = run_one(seed, bug.scripted, Some(bug))?.findings;
    // Ignore `run-terminates`. A bug may keep a scripted scenario from reaching its intended situation, and that
    // failure does not show that a checker detects the bug.
    let mut checkers = findings.into_iter().map(|(checker, _)| checker);
    let Some(checker) = checkers.find(|checker| checker != "run-terminates") else { return Ok(None) };
    anyhow::ensure!(
        run_one(seed, bug.scripted, NO_BUG)?.findings.is_empty(),
        "the seed also fails without the bug"
    );
    Ok(Some(checker))
}

/// The output of one run.
struct RunOutput {
    /// Statistics by name.
    stats: BTreeMap<String, String>,
    /// Each violation: the checker and a description.
    findings: Vec<(String, String)>,
}

/// Runs one seed in a process of its own, with `bug` enabled if there is one.
fn run_one(seed: u64, scripted: Option<ScriptedScenario>, bug: Option<&Bug>) -> anyhow::Result<RunOutput> {
    // Start this binary through `/proc`, because a concurrent build may be replacing the file at its usual path.
    let mut command = Command::new("/proc/self/exe");
    command.args(["one", "--seed", &seed.to_string()]);
    if let Some(bug) = bug {
        command.env("ANNULUS_PLANTED", bug.name);
    }
    if let Some(scripted) = scripted.and_then(|scripted| scripted.to_possible_value()) {
        command.args(["--scenario", scripted.get_name()]);
    }
    let output = command.output().context("starting")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines = text.lines();
    // The first line has the statistics as `name=value`. A completed run always includes `trace`, the hash of its events.
    let first_line = lines.next().unwrap_or_default();
    let stats: BTreeMap<String, String> = first_line
        .split_whitespace()
        .filter_map(|word| word.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    anyhow::ensure!(
        stats.contains_key("trace"),
        "the process exited with {} and printed: {text}{}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    let findings = lines
        .filter_map(|line| line.strip_prefix("finding ")?.split_once(": "))
        .map(|(checker, message)| (checker.to_owned(), message.to_owned()))
        .collect();
    Ok(RunOutput { stats, findings })
}

#[derive(Default)]
struct Totals {
    /// Number of seeds that have run.
    seeds: u64,
    /// The sum of each statistic over all runs.
    sums: BTreeMap<String, u64>,
    /// The seeds whose runs found a violation.
    failed: Vec<u64>,
}

impl Totals {
    fn add(&mut self, seed: u64, run: RunOutput) {
        self.seeds += 1;
        for (name, value) in &run.stats {
            *self.sums.entry(name.clone()).or_default() += value.parse::<u64>().unwrap_or(0);
        }
        if !run.findings.is_empty() {
            self.failed.push(seed);
        }
        for (checker, message) in &run.findings {
            println!("seed {seed}: {checker}: {message}");
        }
    }

    fn sum(&self, name: &str) -> u64 {
        self.sums.get(name).copied().unwrap_or(0)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the seconds since boot. The standard library's clocks are simulated in this binary, so they cannot measure real time.
fn uptime() -> anyhow::Result<f64> {
    let text = std::fs::read_to_string("/proc/uptime").context("reading /proc/uptime")?;
    let seconds = text.split_whitespace().next().context("/proc/uptime is empty")?;
    seconds.parse().context("/proc/uptime is not a number")
}
