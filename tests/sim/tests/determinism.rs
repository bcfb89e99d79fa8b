//! The same seed reproduces a simulation run bit for bit, and different seeds give different runs.

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like the tests themselves")]

use std::collections::BTreeSet;
use std::process::Command;

/// Runs the simulation with a seed, and returns its summary line: `seed=… trace=…` and statistics. `trace` is a hash of the run.
fn run(seed: u64) -> String {
    let program = env!("CARGO_BIN_EXE_annulus-sim");
    let output = Command::new(program).args(["one", "--seed", &seed.to_string()]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let line = text.lines().next().unwrap_or_default().to_owned();
    assert!(line.contains("trace="), "seed {seed} ended with {}: {}", output.status, text);
    line
}

#[test]
fn three_seeds_replay_bit_for_bit() {
    // The seed selects the kinds of faults, and each of these three selects a different mix.
    let seeds = [1, 5, 9];
    let lines = seeds.map(run);
    for (seed, first) in seeds.into_iter().zip(&lines) {
        assert_eq!(run(seed), *first);
    }
    let traces: BTreeSet<&str> = lines.iter().filter_map(|line| line.split_whitespace().nth(1)).collect();
    assert_eq!(traces.len(), lines.len(), "different seeds must give different runs");
}
